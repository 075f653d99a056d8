//! Assesses custom resources, and other kinds without a rule of their own, by the conventional
//! status conditions and by the workloads that they own.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIServiceSpec;

use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, EvidenceSource, Finding, Health};
use crate::object::{Condition, Object, ObjectRef};
use crate::text;

/// Conditions that are true for a working object.
const POSITIVE_CONDITIONS: &[&str] = &[
    "Ready",
    "Available",
    "Established",
    "NamesAccepted",
    "Accepted",
    "Programmed",
    "Synced",
    "Healthy",
    "Succeeded",
];

/// Conditions that are true for a broken object.
const NEGATIVE_CONDITIONS: &[&str] = &["Degraded", "Failed", "Stalled", "Denied"];

pub(super) fn assess(cluster: &CachedCluster, object: &Object) -> Assessment {
    let this = &object.reference;
    let conditions = object.conditions();
    let is_positive = |c: &&Condition| POSITIVE_CONDITIONS.contains(&c.type_.as_str());
    let failure = conditions.iter().find(|condition| match condition.status.as_str() {
        "True" => NEGATIVE_CONDITIONS.contains(&condition.type_.as_str()),
        "False" => is_positive(condition),
        _ => false,
    });

    let owned = [
        cluster.owned::<Deployment>(object),
        cluster.owned::<StatefulSet>(object),
        cluster.owned::<DaemonSet>(object),
        cluster.owned::<ReplicaSet>(object),
        cluster.owned::<CronJob>(object),
        cluster.owned::<Job>(object),
        cluster.owned::<Service>(object),
        cluster.owned::<PersistentVolumeClaim>(object),
        cluster.owned::<Pod>(object),
    ];
    let owned = owned.iter().flatten().flatten();
    let mut findings =
        cluster.follow_all(owned.filter(|child| failure.is_some() || !child.is_finished()));

    if let Some(condition) = failure.filter(|_| findings.is_empty()) {
        let cause = format!("{this} reports {}.", text::clause(&condition.to_string()));
        let finding = Finding::new("ConditionFailed", this, cause)
            .events(cluster.last_warning(object))
            .fix("Inspect it, and the log of its controller", command::describe(this));
        findings.push(finding);
    }

    let Some(main) = failure.or(conditions.iter().find(is_positive)) else {
        return Assessment::new("it exists, and has no status conditions to check", findings);
    };
    let floor = if main.status == "Unknown" { Health::Progressing } else { Health::Healthy };
    Assessment::new(format!("{} is {}", main.type_, main.status), findings).at_least(floor)
}

pub(super) fn assess_api_service(cluster: &CachedCluster, api: &Object) -> Assessment {
    let this = &api.reference;
    let available = api.condition("Available");
    let is_available = available.as_ref().is_some_and(Condition::is_true);
    let Some(backend) = api.spec::<APIServiceSpec>().service.filter(|_| !is_available) else {
        return Assessment::healthy("available");
    };

    let namespace = backend.namespace.unwrap_or_default();
    let name = backend.name.unwrap_or_default();
    let cause =
        format!("{this} is unavailable, because its Service {namespace}/{name} does not respond.");
    let finding = Finding::new("APIServiceUnavailable", this, cause)
        .evidence(EvidenceSource::Status, available)
        .advice("Start the extension API server")
        .fix("If it was uninstalled, delete the APIService", command::delete(this));

    let mut findings = cluster.follow(&ObjectRef::new::<Service>(&namespace, &name));
    findings.push(finding);
    Assessment::new("unavailable", findings)
}
