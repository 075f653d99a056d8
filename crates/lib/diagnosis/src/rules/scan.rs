//! Finds everything that needs attention in a namespace or in the cluster.

use k8s_openapi::api::core::v1::{Namespace, Pod};

use super::template::is_workload;
use super::{rejected_write, restore, traffic};
use crate::cluster::{CachedCluster, Purpose};
use crate::finding::{Assessment, Finding, Health, merge};
use crate::object::{GroupKind, Object, ObjectRef};
use crate::text;

/// The built-in kinds whose objects are all assessed. Dependents come before what they depend on,
/// so that each finding has its longest path.
const ASSESSED_KINDS: &[&str] = &[
    "Ingress",
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "CronJob",
    "Job",
    "ReplicaSet",
    "ReplicationController",
    "Service",
    "HorizontalPodAutoscaler",
    "Pod",
    "PersistentVolumeClaim",
    "PersistentVolume",
    "Node",
    "APIService",
    "MutatingWebhookConfiguration",
    "ValidatingWebhookConfiguration",
];

/// Built-in kinds that are not searched for stuck deletions. Listing every Secret would alarm the
/// readers of an audit log, and the others are numerous.
const SKIPPED_KINDS: &[&str] = &["Secret", "Event", "Lease"];

/// The kinds of `ironclad.io` that can describe the present. The others keep the results of past operations.
const OWN_KINDS: &[&str] = &[
    "Host",
    "AccessGrant",
    "BackupReport",
    "ComposeRelease",
    "NotificationReport",
    "VolumeRestore",
    "NamespaceRestore",
];

/// Returns the findings that need attention. An empty `namespace` selects the whole cluster or, for
/// [`Purpose::Record`], only what is in no namespace.
pub(crate) fn problems(cluster: &CachedCluster, namespace: &str) -> Vec<Finding> {
    let rank = |kind: &GroupKind| ASSESSED_KINDS.iter().position(|name| *name == kind.kind);
    let mut kinds = cluster.kinds();
    kinds.retain(|served| served.is_namespaced || namespace.is_empty());
    kinds.retain(|served| {
        served.kind.group != kinds::GROUP || OWN_KINDS.contains(&&*served.kind.kind)
    });
    if cluster.purpose == Purpose::Record {
        kinds.retain(|served| served.is_namespaced != namespace.is_empty());
        // This runs all the time, so it does not search the other kinds for stuck deletions.
        kinds.retain(|served| {
            served.is_custom || rank(&served.kind).is_some() || served.kind.is::<Namespace>()
        });
    }
    kinds.sort_by_key(|served| rank(&served.kind).unwrap_or(usize::MAX));

    // List everything first, so that the rules need no further requests for these kinds.
    let mut objects = Vec::new();
    for served in kinds {
        if served.is_custom {
            objects.extend(cluster.list_if_allowed(&served.kind, namespace));
        } else if rank(&served.kind).is_some() {
            objects.extend(cluster.list_kind(&served.kind, namespace).unwrap_or_default());
        } else if !SKIPPED_KINDS.contains(&served.kind.kind.as_str()) {
            let listed = cluster.list_if_allowed(&served.kind, namespace);
            objects.extend(listed.into_iter().filter(|object| object.is_terminating()));
        }
    }

    // The scan of the cluster records these.
    if cluster.purpose != Purpose::Record && !namespace.is_empty() {
        objects.extend(restore::of_administrators(cluster, namespace));
    }
    objects.retain(|object| {
        !restore::is_restore(object) || restore::current_finding(cluster, object).is_some()
    });

    let current = objects.iter().filter(|object| !is_covered_by_controller(cluster, object));
    let findings = current.flat_map(|object| cluster.follow(&object.reference));
    let rejected = rejected_write::in_namespace(cluster, namespace);
    let findings = rejected_write::with_symptoms_replaced(rejected, findings);
    let findings = merge(findings.into_iter().filter(Finding::needs_attention));

    // A deleted namespace has no scan of its own, so that of the cluster reports its routes.
    let mut deleted_routes = traffic::deleted_routes(cluster, namespace);
    if cluster.purpose == Purpose::Record && namespace.is_empty() {
        deleted_routes.retain(|finding| {
            let namespace = cluster.get(&ObjectRef::new::<Namespace>("", &finding.root.namespace));
            namespace.found().is_none_or(|namespace| namespace.is_terminating())
        });
    }
    merge(findings.into_iter().chain(deleted_routes))
}

/// Returns whether an object is left to its controller's rule, which knows whether it has been
/// superseded by a later run or revision.
fn is_covered_by_controller(cluster: &CachedCluster, object: &Object) -> bool {
    let Some(controller) = object.controller().filter(|_| !object.is_terminating()) else {
        return false;
    };

    let is_replica = object.reference.is::<Pod>() || is_workload(&object.reference);
    object.is_finished()
        || (is_replica && is_workload(&controller) && cluster.get(&controller).found().is_some())
}

pub(super) fn assess_namespace(cluster: &CachedCluster, namespace: &Object) -> Assessment {
    let findings = problems(cluster, namespace.name());
    if findings.is_empty() {
        return Assessment::healthy("no problems found in it");
    }

    let summary = format!("{} in it", text::count(findings.len(), "problem"));
    Assessment::new(summary, findings).at_most(Health::Degraded)
}
