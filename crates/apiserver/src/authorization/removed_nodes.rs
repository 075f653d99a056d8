//! Which nodes an administrator has removed, and which of their certificates are revoked. Their Hosts
//! say both.
//!
//! Release 0.2.0 kept the removed nodes in a ConfigMap, which counts for as long as it exists. The host agent
//! copies it to the Hosts, but only after the API server has begun to serve.

use apimachinery::value::Value;
use auth::User;
use auth::node_component::{
    CONTROL_PLANE_CREDENTIAL_ID, REMOVED_NODES, REQUIRE_CREDENTIAL_IDS, bound_node, credential_id,
};

use crate::storage::cacher::WatchCache;
use crate::storage::cacher::watcher_index::WatchScope;

const HOSTS: &str = "ironclad.io/hosts";

/// Why a removed node's request is rejected.
pub(crate) const REMOVED_MESSAGE: &str = "this node was removed from the cluster. To add it again, \
     run the command that 'ironclad token create' prints";

/// Why a request with a revoked certificate is rejected.
pub(crate) const REVOKED_MESSAGE: &str = "this node's certificate is revoked: the node was removed, \
     another host has joined under its name, or the cluster was restored. To join again, run the \
     command that 'ironclad token create' prints";

/// Returns whether `holder` is the user of a node's certificate whose credential ID is not the one
/// that its Host records. The authorizer answers a removed node, which may see that its Node is gone.
pub(crate) fn is_certificate_revoked(cache: &WatchCache, holder: &User) -> bool {
    let Some(node) = holder.node().or_else(|| bound_node(holder)) else { return false };
    let presented = credential_id(&holder.groups).unwrap_or_default();

    let is_valid = match cache.resource(HOSTS).get(node) {
        Some(entry) => is_valid_for(&entry.parsed()["spec"], presented),
        None if presented.is_empty() => !requires_credential_ids(cache),
        None => presented == CONTROL_PLANE_CREDENTIAL_ID,
    };
    !is_valid && !is_removed(cache, node)
}

fn requires_credential_ids(cache: &WatchCache) -> bool {
    cache.resource("configmaps").get(&format!("kube-system/{REQUIRE_CREDENTIAL_IDS}")).is_some()
}

/// Returns whether only `host` rejects the certificates of its name that have no credential ID. A Node
/// would get a new Host, which accepts them.
pub(crate) fn is_only_record(cache: &WatchCache, host: &Value) -> bool {
    let spec = &host["spec"];
    let rejects =
        spec["removed"].as_bool() == Some(true) || !spec["credentialID"].text().is_empty();
    let has_node = cache.resource("minions").get(apimachinery::meta::name(host)).is_some();
    rejects && (has_node || !requires_credential_ids(cache))
}

/// Returns whether the Host with `spec` accepts a credential ID, which is empty if the certificate has none.
fn is_valid_for(spec: &Value, presented: &str) -> bool {
    let recorded = spec["credentialID"].text();
    if presented != CONTROL_PLANE_CREDENTIAL_ID {
        return presented == recorded;
    }

    // A Host that follows from a Node is a worker's until the host agent has registered.
    recorded.is_empty()
        || (spec["role"].text() == "ControlPlane" && spec["hasNode"].as_bool() == Some(true))
}

fn legacy_key() -> String {
    format!("kube-system/{REMOVED_NODES}")
}

/// Returns whether the removal of `node` has at least begun.
pub(crate) fn is_recorded(cache: &WatchCache, node: &str) -> bool {
    let host = cache.resource(HOSTS).get(node);
    let legacy = cache.resource("configmaps").get(&legacy_key());

    host.is_some_and(|entry| entry.parsed()["spec"]["removed"].as_bool() == Some(true))
        || legacy.is_some_and(|entry| entry.parsed()["data"].has(node))
}

/// Returns whether `ironclad node delete` has removed `node`. Until its Node is deleted, it still
/// needs its rights for the drain.
pub(crate) fn is_removed(cache: &WatchCache, node: &str) -> bool {
    is_recorded(cache, node)
        && cache
            .resource("minions")
            .get(node)
            .is_none_or(|entry| apimachinery::meta::deletion_timestamp(&entry.parse()).is_some())
}

/// Returns once [`is_removed`] holds for `node`.
pub(crate) async fn wait_until_removed(cache: &WatchCache, node: &str) {
    let next_change = |resource: &str, key: &str| {
        let objects = cache.resource(resource);
        objects.register_idle(i64::MAX, &WatchScope::Keys(key.into()))
    };

    loop {
        // Registering first leaves no gap in which a change is missed.
        let changes = [
            next_change("minions", node),
            next_change(HOSTS, node),
            next_change("configmaps", &legacy_key()),
        ];
        if is_removed(cache, node) {
            return;
        }
        let _changed_or_relisted = futures::future::select_all(changes.into_iter().flatten()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_plane_host_does_not_readmit_the_worker_that_had_its_name() {
        for (role, recorded, presented, is_valid) in [
            ("ControlPlane", "revoked", CONTROL_PLANE_CREDENTIAL_ID, true),
            ("ControlPlane", "revoked", "", false),
            ("ControlPlane", "", "", true),
            ("Worker", "", CONTROL_PLANE_CREDENTIAL_ID, true),
            ("Worker", "join", CONTROL_PLANE_CREDENTIAL_ID, false),
            ("Worker", "join", "join", true),
            ("Worker", "join", "", false),
        ] {
            let spec = serde_json::json!({"role": role, "hasNode": true, "credentialID": recorded});
            assert_eq!(
                is_valid_for(&spec.into(), presented),
                is_valid,
                "{role} {recorded} {presented}"
            );
        }
    }
}
