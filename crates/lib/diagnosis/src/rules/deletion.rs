//! Explains objects and namespaces whose deletion does not finish.

use std::rc::Rc;

use k8s_openapi::api::core::v1::{
    Namespace, NamespaceSpec, PersistentVolumeClaim, PersistentVolumeSpec, Pod,
};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::json;
use shell::command;

use super::{node, storage};
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, EvidenceSource, Finding, Health};
use crate::object::{Condition, GroupKind, Object, ObjectRef};
use crate::text;

/// How long after its `deletionTimestamp` an object may remain before it needs attention.
const DELETION_GRACE_SECONDS: i64 = 10;

/// Maximum number of finalizers that are explained for one object.
const MAX_FINALIZERS: usize = 10;

pub(super) fn assess(cluster: &CachedCluster, object: &Object) -> Assessment {
    // A pod's timestamp is the end of its grace period, so it can lie in the future.
    let due = object.metadata.deletion_timestamp.unwrap_or_default();
    let overdue_seconds = cluster.seconds_since(due);
    let is_recent = overdue_seconds < DELETION_GRACE_SECONDS;

    let mut findings = Vec::new();
    if object.reference.is::<Pod>() {
        findings.extend(terminating_pod(cluster, object, is_recent));
    }
    if object.reference.is::<Namespace>() {
        findings.extend(terminating_namespace(cluster, object));
    }
    if overdue_seconds >= 0 {
        for (index, name) in object.metadata.finalizers.iter().enumerate().take(MAX_FINALIZERS) {
            findings.extend(finalizer(cluster, object, index, name));
        }
    }

    // Findings that were inherited from another object keep their severity.
    let findings = findings.into_iter().map(|finding| {
        if finding.root != object.reference {
            return finding;
        }
        finding
            .degraded()
            .progressing_if(is_recent)
            .status(format!("Deletion was due {}", cluster.ago(due)))
    });

    let summary = match overdue_seconds {
        ..0 => format!("being deleted, with {}s of its grace period left", -overdue_seconds),
        _ => "being deleted".to_owned(),
    };
    Assessment::new(summary, findings).at_least(Health::Progressing)
}

fn finalizer(cluster: &CachedCluster, object: &Object, index: usize, name: &str) -> Vec<Finding> {
    let this = &object.reference;

    // Removing a built-in finalizer loses data or leaks objects, so it is never suggested.
    match name {
        "kubernetes.io/pvc-protection" => {
            let pods = storage::consumers(cluster, object);
            let mut pods = pods
                .iter()
                .filter(|pod| pod.field::<Option<String>>(&["spec", "nodeName"]).is_some());
            pods.next().map(|pod| in_use(cluster, this, name, &pod.reference)).unwrap_or_default()
        }
        "kubernetes.io/pv-protection" => {
            let claim = object.spec::<PersistentVolumeSpec>().claim_ref.unwrap_or_default();
            let claim = claim.namespace.zip(claim.name).filter(|_| object.phase() == "Bound");
            let claim = claim.map(|(namespace, name)| {
                ObjectRef::new::<PersistentVolumeClaim>(&namespace, &name)
            });
            claim.map(|claim| in_use(cluster, this, name, &claim)).unwrap_or_default()
        }
        "foregroundDeletion" => {
            let is_dependent = |other: &&Rc<Object>| {
                other.metadata.owner_references.iter().any(|owner| owner.uid == object.metadata.uid)
            };
            cluster
                .follow_all(terminating_in(cluster, object.namespace()).iter().filter(is_dependent))
        }
        "customresourcecleanup.apiextensions.k8s.io" => {
            let group = object.field(&["spec", "group"]);
            let kind = GroupKind { group, kind: object.field(&["spec", "names", "kind"]) };
            cluster.follow_all(&cluster.list_kind(&kind, "").unwrap_or_default())
        }
        _ => {
            // The test keeps the patch from removing another finalizer if the list has changed.
            let path = format!("/metadata/finalizers/{index}");
            let removal = json!([{"op": "test", "path": path, "value": name}, {"op": "remove", "path": path}]);

            let finding = Finding::new(
                "FinalizerPending",
                this,
                format!("The finalizer {name:?} blocks the deletion of {this}."),
            )
            .events(cluster.last_warning(object))
            .advice("Start or repair the controller that handles this finalizer")
            .fix(
                "If it is gone for good, remove the finalizer, which skips its cleanup",
                command::patch(this, &removal),
            );
            vec![finding]
        }
    }
}

fn in_use(
    cluster: &CachedCluster,
    object: &ObjectRef,
    finalizer: &str,
    user: &ObjectRef,
) -> Vec<Finding> {
    if cluster.get(user).found().is_some_and(|user| user.is_terminating()) {
        return cluster.follow(user);
    }

    let finding = Finding::new(
        "StillInUse",
        object,
        format!("{object} is not deleted while {user} uses it."),
    )
    .spec(format!("It has the finalizer {finalizer}"))
    .fix("If the volume's data is no longer needed, delete its user", command::delete(user));
    vec![finding]
}

fn terminating_pod(cluster: &CachedCluster, pod: &Object, is_recent: bool) -> Vec<Finding> {
    // The node agent sets the grace period to zero once the containers have stopped.
    let grace_seconds: i64 = pod.field(&["metadata", "deletionGracePeriodSeconds"]);
    let node_name: String = pod.field(&["spec", "nodeName"]);
    if grace_seconds == 0 || node_name.is_empty() {
        return Vec::new();
    }

    let mut findings = node::outage(cluster, &node_name);
    findings.retain(|finding| finding.severity == Health::Failing);

    if findings.is_empty() && !is_recent {
        let cause =
            format!("Node {node_name:?} has not confirmed that {} has stopped.", pod.reference);
        let finding = Finding::new("TerminationStalled", &pod.reference, cause)
            .events(cluster.last_warning(pod))
            .fix("Check the node's components, on its host", command!("sudo ironclad status"));
        findings.push(finding);
    }

    findings
}

fn terminating_namespace(cluster: &CachedCluster, namespace: &Object) -> Vec<Finding> {
    let this = &namespace.reference;
    let conditions: Vec<_> =
        namespace.conditions().into_iter().filter(Condition::is_true).collect();
    let contents = terminating_in(cluster, namespace.name());
    let mut findings = cluster.follow_all(&contents);

    if conditions.iter().any(|condition| condition.type_ == "NamespaceDeletionDiscoveryFailure") {
        findings.extend(cluster.follow_all(&cluster.list::<APIService>("").unwrap_or_default()));
    }

    let finalizers = namespace.spec::<NamespaceSpec>().finalizers.unwrap_or_default();
    if let Some(name) = finalizers.iter().find(|name| *name != "kubernetes") {
        let cause =
            format!("The finalizer {name:?} in spec.finalizers blocks the deletion of {this}.");
        let finding = Finding::new("FinalizerPending", this, cause)
            .advice("Start or repair the controller that handles this finalizer")
            .fix(
                "If it is gone for good, save the Namespace as JSON without it, and send that",
                command!("kubectl replace --raw /api/v1/namespaces/{}/finalize -f FILE", this.name),
            );
        findings.push(finding);
    }

    if let Some(first) = conditions.first().filter(|_| findings.is_empty() && contents.is_empty()) {
        let cause = format!("{this} is not empty yet: {}.", text::clause(&first.message));
        let finding = Finding::new("NamespaceNotEmpty", this, cause)
            .evidence(EvidenceSource::Status, &conditions)
            .advice("Delete the remaining objects, and check for webhooks that deny it");
        findings.push(finding);
    }

    findings
}

/// Returns the objects of all kinds that are being deleted in a namespace, or in the cluster.
fn terminating_in(cluster: &CachedCluster, namespace: &str) -> Vec<Rc<Object>> {
    let kinds =
        cluster.kinds().into_iter().filter(|kind| kind.is_namespaced || namespace.is_empty());
    let objects = kinds.flat_map(|served| cluster.list_if_allowed(&served.kind, namespace));
    objects.filter(|object| object.is_terminating()).collect()
}
