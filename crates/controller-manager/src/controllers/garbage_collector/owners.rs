//! Checks with the API server whether an owner exists, because watches of different resources are
//! not ordered.

use client::{Client, Key, Kind};
use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;
use wire::apiserver as pb;

use super::OwnerRef;

/// The reason that a garbage collection action could not be completed.
#[derive(Debug)]
pub(super) enum GcError {
    /// An API request failed.
    Api(client::Error),
    /// The owner's kind is not in discovery. It may be served later, so the owner is assumed to
    /// exist.
    UnknownKind,
}

impl From<client::Error> for GcError {
    fn from(error: client::Error) -> Self {
        Self::Api(error)
    }
}

#[derive(Debug)]
struct RestMapping {
    kind_name: String,
    kind: Kind,
    namespaced: bool,
}

/// Maps kinds to API resources.
#[derive(Debug, Default)]
pub(super) struct OwnerResolver(Mutex<Vec<RestMapping>>);

impl OwnerResolver {
    pub(super) fn set(&self, kinds: &[pb::ResourceKind]) {
        let mapping = |k: &pb::ResourceKind| {
            let r = k.resource.clone()?;
            let kind = Kind { group: r.group, version: r.version, resource: r.resource };
            Some(RestMapping { kind_name: k.kind.clone(), kind, namespaced: k.namespaced })
        };
        *self.0.lock() = kinds.iter().filter_map(mapping).collect();
    }

    /// Returns the owner's resource in any version, and whether it is namespaced.
    fn find(&self, owner: &OwnerRef) -> Option<(Kind, bool)> {
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let mappings = self.0.lock();
        let mapping =
            mappings.iter().find(|p| p.kind.group == group && p.kind_name == owner.kind)?;
        Some((mapping.kind.clone(), mapping.namespaced))
    }

    /// Builds the object reference for an event.
    pub(super) fn reference(&self, kind: &Kind, key: &Key, uid: &str) -> ObjectReference {
        let api_version = format!("{}/{}", kind.group, kind.version);
        ObjectReference {
            api_version: Some(api_version.trim_start_matches('/').to_owned()),
            kind: self.0.lock().iter().find(|p| p.kind == *kind).map(|p| p.kind_name.clone()),
            namespace: Some(key.namespace.clone()),
            name: Some(key.name.clone()),
            uid: Some(uid.to_owned()),
            ..ObjectReference::default()
        }
    }

    /// Returns whether the owner of an object in `namespace` exists.
    pub(super) async fn owner_exists(
        &self,
        client: &Client,
        owner: &OwnerRef,
        namespace: &str,
    ) -> Result<bool, GcError> {
        let (kind, namespaced) = self.find(owner).ok_or(GcError::UnknownKind)?;
        if namespaced && namespace.is_empty() {
            // A cluster-scoped object cannot have a namespaced owner. The reference is
            // unresolvable, so keep the object.
            return Ok(true);
        }

        let namespace = if namespaced { namespace } else { "" };
        match client.get_raw(&kind, namespace, &owner.name).await {
            Ok(object) => Ok(object.uid == owner.uid),
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
