//! Follows references between objects, across namespaces only where that is allowed.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use client::client::Object;
use client::{Cache, Key};
use k8s_openapi::api::core::v1::Namespace;

use super::resources::{AllowedNamespaces, GROUP, Reference, ReferenceGrant};
use super::status::{Check, Failure};
use crate::inputs::Inputs;
use crate::inputs::secrets::DataRef;
use crate::routing::Origin;

/// The Gateway API's objects, and what they refer to.
pub(super) struct References<'a> {
    pub(super) inputs: &'a Inputs<'a>,
    cache: &'a Cache,
    grants: HashMap<String, Vec<Arc<ReferenceGrant>>>,
}

/// The reasons with which a condition reports a bad reference.
#[derive(Clone, Copy)]
pub(super) struct Reasons {
    pub(super) wrong_kind: &'static str,
    pub(super) invalid: &'static str,
}

/// Lists the objects of a kind, oldest first. There are none if its CRD is not installed.
pub(super) fn list<T: Object>(cache: &Cache) -> Vec<Arc<T>> {
    let mut objects = if cache.has_kind(T::KIND) { cache.list::<T>() } else { Vec::new() };
    objects.sort_by_key(|object| object.metadata().creation_timestamp.as_ref().map(|time| time.0));
    objects
}

impl<'a> References<'a> {
    pub(super) fn new(cache: &'a Cache, inputs: &'a Inputs<'a>) -> Self {
        let mut grants: HashMap<_, Vec<_>> = HashMap::new();
        for grant in list::<ReferenceGrant>(cache) {
            grants
                .entry(grant.metadata.namespace.clone().unwrap_or_default())
                .or_default()
                .push(grant);
        }
        Self { inputs, cache, grants }
    }

    /// Returns the key of the target, if it is a core object of `kind` that `from` may use.
    pub(super) fn resolve(
        &self,
        from: &Origin,
        target: &Reference,
        kind: &str,
        wrong_kind: &'static str,
    ) -> Check<Key> {
        if !target.is_core(kind) {
            let message = format!("{:?} must be a {kind}, not a {}.", target.name, target.kind);
            return Err(Failure::new(wrong_kind, message));
        }

        let key = target.key(&from.namespace);
        let is_source = |source: &Reference| {
            source.group == GROUP
                && source.kind == from.kind
                && source.namespace.as_deref() == Some(&from.namespace)
        };
        let is_target = |target: &Reference| {
            target.is_core(kind) && (target.name.is_empty() || target.name == key.name)
        };
        let mut grants = self.grants.get(&key.namespace).into_iter().flatten();

        if *key.namespace == *from.namespace
            || grants.any(|grant| {
                grant.spec.from.iter().any(is_source) && grant.spec.to.iter().any(is_target)
            })
        {
            return Ok(key);
        }
        let message = format!(
            "No ReferenceGrant in {} allows the use of {kind} {:?}.",
            key.namespace, key.name
        );
        Err(Failure::new("RefNotPermitted", message))
    }

    /// Concatenates the valid CA bundles among `targets`. Also returns the first failure.
    pub(super) fn ca_bundles(
        &self,
        from: &Origin,
        targets: &[Reference],
        reasons: Reasons,
    ) -> (String, Check) {
        let mut bundles = String::new();
        let mut outcome = Ok(());

        for target in targets {
            let is_secret = target.is_core("Secret");
            let key = self.resolve(
                from,
                target,
                if is_secret { "Secret" } else { "ConfigMap" },
                reasons.wrong_kind,
            );
            let bundle = key.and_then(|key| {
                let data = if is_secret { DataRef::secret(key) } else { DataRef::config_map(key) };
                self.inputs.ca_bundle(&data).map_err(|error| Failure::new(reasons.invalid, error))
            });

            match bundle {
                Ok(bundle) => bundles += &bundle,
                Err(failure) => outcome = outcome.and(Err(failure)),
            }
        }
        (bundles, outcome)
    }

    /// Returns whether an object in `owner` lets those of `namespace` attach. `default` is the value
    /// of an absent `from`.
    pub(super) fn allows(
        &self,
        allowed: &AllowedNamespaces,
        default: &str,
        owner: &str,
        namespace: &str,
    ) -> bool {
        match allowed.from.as_deref().unwrap_or(default) {
            "All" => true,
            "Same" => owner == namespace,
            "Selector" if allowed.selector.is_object() => {
                let selector =
                    apimachinery::codec::json::parse(allowed.selector.to_string().as_bytes());
                let selector =
                    selector.ok().and_then(|parsed| LabelSelector::from_object(&parsed).ok());

                let namespace = self.cache.get::<Namespace>("", namespace);
                let labels =
                    namespace.as_ref().and_then(|namespace| namespace.metadata.labels.as_ref());
                selector.zip(labels).is_some_and(|(selector, labels)| {
                    selector.matches_with(|key| labels.get(key).map(String::as_str))
                })
            }
            _ => false,
        }
    }
}
