//! The rules that assess each kind.
//!
//! A rule prefers the current state of objects to Events, which expire and can describe a problem
//! that is already fixed. Where only a message has the cause, the rule matches the wording of
//! upstream Kubernetes, which Ironclad's components share.

mod admission;
mod autoscaler;
mod backups;
pub(crate) mod change;
mod claims;
mod conditions;
pub(crate) mod connection;
mod deletion;
mod disruption;
mod dns;
mod gateway;
mod grant;
mod host;
mod ingress;
mod job;
pub(crate) mod missing;
pub(crate) mod network_policy;
mod node;
pub(crate) mod pod;
mod ports;
pub(crate) mod published;
mod rbac;
pub(crate) mod rejected_write;
mod release;
mod restore;
pub(crate) mod scan;
mod selector;
pub(crate) mod service;
pub(crate) mod sockets;
mod storage;
pub(crate) mod template;
mod traffic;
mod upgrade;
mod workload;

use well_known::annotations::WHY_IGNORE;

use crate::cluster::{CachedCluster, Rule};
use crate::finding::{Assessment, Finding, Health};
use crate::object::{Object, ObjectRef};

/// Assesses an object with the rule for its kind.
pub(crate) fn assess(cluster: &CachedCluster, object: &Object) -> Assessment {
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
        ("networking.k8s.io", "NetworkPolicy") => network_policy::assess,
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => rbac::assess_binding,
        (kinds::GROUP, "Host") => host::assess,
        (kinds::GROUP, "AccessGrant") => grant::assess,
        (kinds::GROUP, "BackupReport") => backups::assess,
        (kinds::GROUP, "ComposeRelease") => release::assess,
        (kinds::GROUP, "NotificationReport") => host::assess_notifications,
        (kinds::GROUP, "VolumeRestore" | "NamespaceRestore") => restore::assess,
        ("policy", "PodDisruptionBudget") => disruption::assess,
        ("apiregistration.k8s.io", "APIService") => conditions::assess_api_service,
        (
            "admissionregistration.k8s.io",
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration",
        ) => admission::assess_webhooks,
        _ => conditions::assess,
    };

    let mut assessment = rule(cluster, object);
    if let Some(backends) = route_backends(object) {
        assessment = traffic::assess(cluster, object, &backends, assessment);
    }
    mute(cluster, object, assessment)
}

/// Returns the distinct Services of an Ingress or a route, and `None` for other kinds.
fn route_backends(object: &Object) -> Option<Vec<ObjectRef>> {
    let kind = &object.reference.kind;
    let mut backends = match (kind.group.as_str(), kind.kind.as_str()) {
        ("networking.k8s.io", "Ingress") => ingress::backends(object),
        (gateway::GROUP, "HTTPRoute" | "GRPCRoute") => gateway::backends(object),
        _ => return None,
    };

    backends.sort();
    backends.dedup();
    Some(backends)
}

/// Adds the checks that read Secrets or logs even if nothing has failed. They are done only for the
/// object that the user asked about.
pub(crate) fn look_closer(
    cluster: &CachedCluster,
    object: &Object,
    known: Assessment,
) -> Assessment {
    // An object is also progressing until its controller has seen it, which explains nothing.
    let is_unexplained = known.health == Health::Progressing && known.findings.is_empty();

    let mut findings = Vec::new();
    if known.health == Health::Healthy || is_unexplained {
        findings.extend(pod::check_next_start(cluster, object));
    }

    if let Some(pod) = template::newest_pod(cluster, object) {
        let visible = traffic::caused_by(cluster, &object.reference);
        let inspected = pod::inspect(cluster, &pod).into_iter();
        findings.extend(
            inspected
                .filter(|finding| visible.is_empty() || finding.reason != pod::REPEATING_ERROR),
        );
        findings.extend(visible);

        if known.health == Health::Healthy {
            findings.extend(service::refused_by(cluster, &pod));
            findings.extend(autoscaler::of_workload(cluster, &object.reference));
        }
    }

    let published = published::is_published(object).then(|| vec![object.reference.clone()]);
    if known.health < Health::Failing
        && let Some(backends) = route_backends(object).or(published)
    {
        findings.extend(traffic::logged_note(cluster, &backends));
    }

    // Replicas and dependents have the same root, so this finds what is already explained.
    findings.retain(|new| {
        known
            .findings
            .iter()
            .all(|finding| finding.root != new.root || finding.reason != new.reason)
    });
    let findings = findings.into_iter().map(|finding| finding.affecting(&object.reference));
    let added = mute(cluster, object, Assessment::new("", findings));

    let rejected = Assessment::new("", rejected_write::of_object(cluster, &object.reference));

    let health = known.health.max(added.health.min(Health::Degraded)).max(rejected.health);
    let findings = known.findings.into_iter().chain(added.findings);
    let findings = rejected_write::with_symptoms_replaced(rejected.findings, findings);
    Assessment { health, ..Assessment::new(known.summary, findings) }
}

/// Turns findings into notes if the object, or the workload that causes them, has the annotation
/// for that.
fn mute(cluster: &CachedCluster, object: &Object, assessment: Assessment) -> Assessment {
    let is_muted = |finding: &Finding| {
        let root = Some(&finding.root)
            .filter(|root| template::is_workload(root))
            .and_then(|root| cluster.get(root).found());
        let objects = root.as_deref().into_iter().chain([object]);
        let mut ignored = objects.filter_map(|object| WHY_IGNORE.get(object)).flatten();
        ignored.any(|reason| reason == "true" || reason == finding.reason)
    };
    if !assessment.findings.iter().any(is_muted) {
        return assessment;
    }

    let findings = assessment
        .findings
        .into_iter()
        .map(|finding| if is_muted(&finding) { finding.intended() } else { finding });
    Assessment::new(assessment.summary, findings).at_most(assessment.health)
}
