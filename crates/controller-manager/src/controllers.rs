//! The controllers, one module each.

pub mod aggregation;
pub mod attach;
pub mod autoscaler;
pub mod balancer;
pub mod bootstrap;
pub mod cronjob;
pub mod csr;
pub mod daemonset;
pub mod deployment;
pub mod devices;
pub mod disruption;
pub mod endpoints;
pub mod endpointslice;
pub mod ephemeral;
pub mod eviction;
pub mod garbage;
pub mod ipam;
pub mod job;
pub mod migration;
pub mod namespace;
pub mod nodes;
pub mod podgc;
pub mod policies;
pub mod protection;
pub mod quota;
pub mod replicaset;
pub mod serviceaccount;
pub mod servicecidr;
pub mod statefulset;
pub mod tokens;
pub mod ttl;
pub mod volumes;

/// An object after a merge patch.
#[cfg(test)]
fn merged<T: serde::Serialize + serde::de::DeserializeOwned>(
    object: &T,
    change: &serde_json::Value,
) -> T {
    let tree =
        |value: &serde_json::Value| api::codec::json::parse(value.to_string().as_bytes()).unwrap();
    let mut object = tree(&serde_json::json!(object));
    api::patch::merge::apply(&mut object, tree(change));
    serde_json::from_slice(&object.to_bytes()).unwrap()
}
