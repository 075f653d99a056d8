//! The controllers, one module each.

pub mod admission_policy_status;
pub mod bootstrap;
pub mod certificates;
pub mod clusterrole_aggregation;
pub mod cronjob;
pub mod csr;
pub mod daemonset;
pub mod deployment;
pub mod device_taint_eviction;
pub mod device_taint_rule;
pub mod disruption;
pub mod endpoints;
pub mod endpointslice;
pub mod finished_workload;
pub mod garbage_collector;
pub mod host_lifecycle;
pub mod job;
pub mod namespace;
pub mod node_ipam;
pub mod node_lifecycle;
pub mod pod_autoscaler;
pub mod podgc;
pub mod reloader;
pub mod replicaset;
pub mod resource_claim;
pub mod resource_quota;
pub mod service_lb;
pub mod serviceaccount;
pub mod servicecidr;
pub mod statefulset;
pub mod storage_version_migrator;
pub mod taint_eviction;
pub mod ttl;
pub mod volume;

/// Returns a copy of `object` with a JSON merge patch applied.
#[cfg(test)]
fn apply_merge_patch<T: serde::Serialize + serde::de::DeserializeOwned>(
    object: &T,
    patch: &serde_json::Value,
) -> T {
    let tree = |value: &serde_json::Value| {
        apimachinery::codec::json::parse(value.to_string().as_bytes()).unwrap()
    };
    let mut object = tree(&serde_json::json!(object));
    apimachinery::patch::merge::apply(&mut object, tree(patch));

    serde_json::from_slice(&object.to_bytes()).unwrap()
}
