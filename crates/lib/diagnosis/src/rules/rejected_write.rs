//! Reports the writes that the cluster's daemons keep having rejected. The object itself then looks
//! fine, or stuck for no reason.

use apimachinery::meta::split_api_version;
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::Event;

use super::template::{TemplateOwner, is_workload};
use crate::cluster::{CachedCluster, Lookup, Purpose};
use crate::finding::{Assessment, Finding, Health};
use crate::object::{GroupKind, Object, ObjectRef};
use crate::reader::REJECTED_WRITE_REASON;

/// No daemon waits longer before it repeats a write.
pub const MAX_RETRY_SECONDS: u32 = 1200;

/// How far an Event can lag behind the last rejection.
const EVENT_LAG_SECONDS: i64 = 40;

/// Has the Events of cluster-scoped objects, because a tenant may write those of `default`.
pub const CLUSTER_EVENT_NAMESPACE: &str = "kube-system";

/// Returns the findings of a namespace, or of all objects if that is empty.
pub(crate) fn in_namespace(cluster: &CachedCluster, namespace: &str) -> Vec<Finding> {
    let events = cluster.rejected_writes(namespace).into_iter();
    let findings = events.take_while(|_| !cluster.is_exhausted()).filter_map(|event| {
        let object = subject(&event)?;

        // Each namespace has its own scan.
        let is_for_all = namespace.is_empty() && cluster.purpose == Purpose::Show;
        if object.namespace != namespace && !is_for_all {
            return None;
        }
        explain(cluster, &event.field(&[]), &object)
    });
    findings.collect()
}

/// Returns the findings of one object, and of the pods that it controls.
pub(super) fn of_object(cluster: &CachedCluster, object: &ObjectRef) -> Vec<Finding> {
    let mut findings = in_namespace(cluster, &object.namespace);
    findings.retain(|finding| finding.affected.contains(object));
    findings
}

/// Adds `rejected` to the other findings, in place of the mild symptoms of the same objects.
pub(super) fn with_symptoms_replaced(
    mut rejected: Vec<Finding>,
    others: impl IntoIterator<Item = Finding>,
) -> Vec<Finding> {
    let origins = rejected.iter().filter_map(|f| f.path.last().cloned()).collect_set();
    let is_symptom = |finding: &Finding| {
        finding.severity < Health::Failing
            && finding.path.last().is_some_and(|origin| origins.contains(origin))
    };

    rejected.extend(others.into_iter().filter(|finding| !is_symptom(finding)));
    rejected
}

/// A tenant can write Events too, so one speaks only for its own namespace.
fn subject(event: &Object) -> Option<ObjectRef> {
    let field = |name| event.field::<String>(&["involvedObject", name]);
    let namespace = field("namespace");
    let expected = if namespace.is_empty() { CLUSTER_EVENT_NAMESPACE } else { &namespace };

    let api_version = field("apiVersion");
    let kind = GroupKind::new(split_api_version(&api_version).0, &field("kind"));
    (event.namespace() == expected).then(|| kind.named(&namespace, &field("name")))
}

/// Returns whether the daemon can be expected to try again. Its delays grow with each attempt.
fn is_ongoing(cluster: &CachedCluster, event: &Event) -> bool {
    let (Some(first), Some(last)) = (&event.first_timestamp, &event.last_timestamp) else {
        return false;
    };

    let lasted = last.0.as_second() - first.0.as_second();
    let patience = (lasted + lasted / 4 + EVENT_LAG_SECONDS).min(MAX_RETRY_SECONDS.into());
    cluster.is_within(last.0, patience)
}

fn explain(cluster: &CachedCluster, event: &Event, reference: &ObjectRef) -> Option<Finding> {
    if !is_ongoing(cluster, event) {
        return None;
    }

    let uid = event.involved_object.uid.as_deref().unwrap_or_default();
    let object = match cluster.get(reference) {
        Lookup::Found(object) if object.metadata.uid != uid => return None,
        Lookup::Missing if !uid.is_empty() => return None,
        lookup => lookup.found(),
    };

    // The rules of a workload say more about a pod that it cannot create, and know if it still needs it.
    let write = event.action.as_deref().unwrap_or_default();
    let is_creation = write.starts_with("create ") && !write.contains('/');
    if is_creation && is_workload(reference) {
        let known = cluster.assess(reference);
        if known.health == Health::Healthy || !known.findings.is_empty() {
            return None;
        }
    }

    let root = match &object {
        Some(object) => TemplateOwner::of(cluster, object).reference,
        None => reference.clone(),
    };
    let cause = format!(
        "The API server keeps rejecting the cluster's own request to {write} for {root}, so its \
         state may be outdated or stuck."
    );
    let daemon = event.reporting_instance.as_deref().unwrap_or_default();
    let message = event.message.as_deref().unwrap_or_default();

    let mut finding = Finding::new(REJECTED_WRITE_REASON, &root, cause)
        .degraded()
        .events([format!("{daemon} was rejected {} times: {message}", event.count.unwrap_or(1))])
        .advice("Correct the admission policy, webhook, quota or role that the rejection names")
        .advice("If it names none, recreate the object, and report this as a bug of Ironclad")
        .affecting(reference);
    // The object's last change is no suspect.
    finding.limit_to_advice();
    if root != *reference {
        finding = finding.affecting(&root);
    }

    let Some(object) = object else { return Some(finding) };
    super::mute(cluster, &object, Assessment::new("", [finding])).findings.pop()
}
