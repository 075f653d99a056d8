//! The Secrets through which the control plane passes data to all hosts that serve traffic.
//!
//! A selected worker may read only Secrets of one type in `kube-system`. One has the
//! [`SharedState`], and some have the `claim_records`. The others are copies of what routes name,
//! without any other keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::{Cache, Key};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::json;
use well_known::annotations::COPY_OF;
use well_known::ingress_nodes::{NAMESPACE, SECRET_COPY_TYPE};

use crate::config::RoutingSettings;
use crate::inputs::secrets::{DataRef, is_for_workers};
use crate::writes::{Change, Write};

const STATE_NAME: &str = "ironclad-ingress";
const STATE_KEY: &str = "state.json";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SharedState {
    pub(super) settings: RoutingSettings,
    /// Whether the HostnameClaims have replaced the records of earlier releases.
    pub(super) has_claims: bool,
    pub(super) acme_thumbprint: Option<String>,
}

/// Parses the Secret with the [`SharedState`]. Returns `None` if it is missing or invalid.
pub(super) fn read<T: serde::de::DeserializeOwned>(core: &Cache) -> Option<T> {
    let secret = core.get::<Secret>(NAMESPACE, STATE_NAME)?;
    serde_json::from_slice(&secret.data.as_ref()?.get(STATE_KEY)?.0).ok()
}

impl SharedState {
    pub(super) fn write(&self) -> Write {
        let data = [(STATE_KEY.to_owned(), ByteString(json!(self).to_string().into_bytes()))];
        apply(STATE_NAME, &data.into(), "the settings of the control plane")
    }
}

/// Returns the writes after which there are copies of `sources`, and no others.
pub(super) fn copy_writes<'a>(
    core: &Cache,
    sources: impl Iterator<Item = (&'a DataRef, &'a Option<Arc<Secret>>)>,
) -> Vec<Write> {
    let mut writes = Vec::new();
    let mut wanted = BTreeSet::from([STATE_NAME.to_owned()]);

    for (reference, source) in sources {
        let Some(source) = source else { continue };
        let name = reference.copy_name();
        let data = source.data.clone().unwrap_or_default();
        if core
            .get::<Secret>(NAMESPACE, &name)
            .is_none_or(|copy| copy.data.clone().unwrap_or_default() != data)
        {
            writes.push(apply(&name, &data, &format!("{} {}", reference.kind, reference.key)));
        }
        wanted.insert(name);
    }

    let is_obsolete = |secret: &&Arc<Secret>| {
        let name = secret.metadata.name.as_deref().unwrap_or_default();
        is_for_workers(secret) && name.starts_with(STATE_NAME) && !wanted.contains(name)
    };
    writes.extend(
        core.list::<Secret>().iter().filter(is_obsolete).map(|copy| Write::delete(&**copy)),
    );
    writes
}

/// Returns the namespace of the object that [`copy_writes`] has copied.
pub(super) fn source_namespace(copy: &ObjectMeta) -> Option<&str> {
    let (_kind, key) = copy.annotations.as_ref()?.get(COPY_OF)?.split_once(' ')?;
    Some(key.split_once('/')?.0)
}

/// The API server rejects this for a Secret of another type, which therefore stays as it is.
pub(super) fn apply(name: &str, data: &BTreeMap<String, ByteString>, source: &str) -> Write {
    let body = json!({
        "apiVersion": "v1", "kind": "Secret", "type": SECRET_COPY_TYPE, "data": data,
        "metadata": {"namespace": NAMESPACE, "name": name, "annotations": {COPY_OF: source}},
    });
    Write::new::<Secret>(Key::new(NAMESPACE, name), Change::Apply { body, force: true })
}
