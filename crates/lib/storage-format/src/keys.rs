//! The storage key layout, identical to upstream's: `/registry/<resource>/<namespace>/<name>`.

use api::resource::Resource;
use bytes::Bytes;

/// The prefix of all Kubernetes keys.
pub const ROOT: &str = "/registry/";

/// Returns the storage key of an object.
pub fn object_key(resource: &Resource, namespace: &str, name: &str) -> Bytes {
    let mut key = prefix(resource, namespace);
    key.push_str(name);
    key.into()
}

/// Returns the key prefix of a resource, within `namespace` if that is not empty.
pub fn prefix(resource: &Resource, namespace: &str) -> String {
    let mut key = String::with_capacity(64);
    key.push_str(ROOT);
    key.push_str(&resource.storage_prefix);
    key.push('/');

    if resource.namespaced && !namespace.is_empty() {
        key.push_str(namespace);
        key.push('/');
    }

    key
}

/// Returns the exclusive range end for all keys that start with `prefix`.
pub fn prefix_range_end(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();

    // Prefixes end in '/', so the increment cannot overflow.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// Returns an object's key in its resource cache: `namespace/name`, or `name` if it is
/// cluster-scoped.
pub fn cache_key(resource: &Resource, namespace: &str, name: &str) -> String {
    if resource.namespaced { format!("{namespace}/{name}") } else { name.to_owned() }
}

/// Returns whether a key belongs to the Leases of node heartbeats or of leader election.
pub fn is_system_lease(key: &[u8]) -> bool {
    key.starts_with(b"/registry/leases/kube-node-lease/")
        || key.starts_with(b"/registry/leases/kube-system/")
}

/// The storage prefix of CustomResourceDefinitions.
pub const CRDS_PREFIX: &str = "apiextensions.k8s.io/customresourcedefinitions";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_end_sorts_after_all_prefixed_keys() {
        let end = prefix_range_end("/registry/pods/");
        assert!(end.as_ref() > b"/registry/pods/\xff".as_slice());
        assert!(end.as_ref() <= b"/registry/pods0".as_slice());
    }
}
