//! The rules that assess each kind.
//!
//! A rule prefers the current state of objects to Events, which expire and can describe a problem
//! that is already fixed. Where only a message has the cause, the rule matches the wording of
//! upstream Kubernetes, which Ironclad's components share.

mod admission;
mod autoscaler;
mod conditions;
mod deletion;
mod disruption;
mod gateway;
mod ingress;
mod job;
pub(crate) mod missing;
pub(crate) mod network_policy;
mod node;
pub(crate) mod pod;
pub(crate) mod scan;
pub(crate) mod service;
mod storage;
pub(crate) mod template;
mod workload;

use crate::cluster::{Cluster, Rule};
use crate::finding::Assessment;
use crate::object::Object;

/// Assesses an object with the rule for its kind.
pub(crate) fn assess(cluster: &Cluster, object: &Object) -> Assessment {
    let kind = &object.reference.kind;

    let rule: Rule = match (kind.group.as_str(), kind.kind.as_str()) {
        _ if object.is_terminating() => deletion::assess,
        ("", "Namespace") => scan::assess_namespace,
        ("", "Node") => node::assess,
        ("", "PersistentVolume") => storage::assess_volume,
        ("", "PersistentVolumeClaim") => storage::assess_claim,
        ("", "Pod") => pod::assess,
        ("", "ResourceQuota") => admission::assess_quota,
        ("", "Service") => service::assess,
        ("", "Endpoints") | ("discovery.k8s.io", "EndpointSlice") => service::assess_endpoints,
        ("", "ReplicationController") | ("apps", "ReplicaSet") => workload::assess_replica_set,
        ("apps", "DaemonSet") => workload::assess_daemon_set,
        ("apps", "Deployment") => workload::assess_deployment,
        ("apps", "StatefulSet") => workload::assess_stateful_set,
        ("autoscaling", "HorizontalPodAutoscaler") => autoscaler::assess,
        ("batch", "CronJob") => job::assess_cron_job,
        ("batch", "Job") => job::assess_job,
        (gateway::GROUP, "Gateway" | "ListenerSet") => gateway::assess_listeners,
        (gateway::GROUP, kind) if kind.ends_with("Route") => gateway::assess_route,
        (gateway::GROUP, "BackendTLSPolicy") => gateway::assess_policy,
        ("networking.k8s.io", "Ingress") => ingress::assess,
        ("policy", "PodDisruptionBudget") => disruption::assess,
        ("apiregistration.k8s.io", "APIService") => conditions::assess_api_service,
        (
            "admissionregistration.k8s.io",
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration",
        ) => admission::assess_webhooks,
        _ => conditions::assess,
    };

    rule(cluster, object)
}
