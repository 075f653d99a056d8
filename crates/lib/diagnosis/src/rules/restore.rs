//! Reports a `VolumeRestore` or `NamespaceRestore` that is stalled, or has left objects out. See ADR 50.

use std::rc::Rc;

use k8s_openapi::api::core::v1::Namespace;
use kinds::condition::{find, find_true};
use kinds::recovery_point::RecoveryPointSpec;
use kinds::restore::{
    HOLDS_PODS_LABEL, NamespaceRestoreSpec, OBJECTS_MATCH, RestorePhase, RestoreReason,
    RestoreStatus, STALLED, is_left_incomplete,
};
use kinds::{NamespaceRestore, RecoveryPoint, VolumeRestore};
use shell::command;

use super::conditions;
use crate::cluster::CachedCluster;
use crate::finding::{Assessment, Finding};
use crate::object::{GroupKind, Object, ObjectRef};
use crate::text;

/// How often a restore may fail while a new host is starting.
const STARTUP_FAILURES: u32 = 3;

fn holds_pods(restore: &Object) -> bool {
    restore.metadata.labels.contains_key(HOLDS_PODS_LABEL)
}

pub(super) fn is_restore(object: &Object) -> bool {
    object.reference.is::<VolumeRestore>() || object.reference.is::<NamespaceRestore>()
}

pub(super) fn assess(cluster: &CachedCluster, object: &Object) -> Assessment {
    match current_finding(cluster, object) {
        Some(finding) => Assessment::new("has not restored everything", [finding]),
        None => conditions::assess(cluster, object),
    }
}

/// Returns what a restore still means for its namespace. The failure of one that has changed
/// nothing, or that a later one has made up for, is only history.
pub(super) fn current_finding(cluster: &CachedCluster, object: &Object) -> Option<Finding> {
    let this = &object.reference;
    let NamespaceRestore { spec, status, .. } = parse(object);
    let namespace = spec.written_namespace()?;

    if let Some(stalled) = find_true(&status.conditions, STALLED) {
        let cause = format!(
            "The restore of namespace {namespace} is stalled: {}.",
            text::clause(&stalled.message)
        );
        let finding = Finding::new("RestoreStalled", this, cause)
            .degraded()
            .advice("Remove that cause. The restore then continues by itself");
        let has_stopped_pods = status.phase >= RestorePhase::Switching
            || (holds_pods(object) && status.failures >= STARTUP_FAILURES);
        return Some(finding.progressing_if(!has_stopped_pods));
    }

    let outcome = status.outcome()?;
    if !is_left_incomplete(&spec, &status) {
        return failed_catch_up(object, &spec, &status);
    }

    // A repeat would put the old Secrets into the namespace of the next tenant with that name.
    let current = cluster.get(&ObjectRef::new::<Namespace>("", namespace));
    let is_gone = current.is_missing();
    let is_recreated = current.found().is_some_and(|current| {
        current.metadata.creation_timestamp > outcome.last_transition_time.0
    });
    if is_gone || (is_recreated && !is_continued(cluster, namespace, &spec, &status)) {
        return None;
    }

    let cause = format!(
        "The last restore of namespace {namespace} is incomplete: {}.",
        text::clause(&outcome.message)
    );
    let mut finding = Finding::new("RestoreIncomplete", this, cause).degraded();
    if let Some(point) = &status.recovery_point
        && spec.namespace == namespace
    {
        let repeat = command!("ironclad backup restore -n {} --from {}", namespace, point);
        finding = finding
            .fix("Remove that cause, and create what is missing from the same point", repeat);
    }
    Some(finding.fix("If you need nothing more, delete the restore", crate::command::delete(this)))
}

/// Reports a restore that keeps the pods of a namespace waiting, because it has failed to bring their objects.
fn failed_catch_up(
    object: &Object,
    spec: &NamespaceRestoreSpec,
    status: &RestoreStatus,
) -> Option<Finding> {
    if !holds_pods(object) || find(&status.conditions, OBJECTS_MATCH).is_none() {
        return None;
    }

    let namespace = &spec.namespace;
    let outcome = status.outcome()?;
    let cause = format!(
        "The pods of namespace {namespace} wait, because its newest objects were not restored: {}.",
        text::clause(&outcome.message)
    );
    let mut finding = Finding::new("RestoreFailed", &object.reference, cause);

    // Otherwise the cause names the choice.
    if outcome.reason != RestoreReason::Unsuitable {
        let repeat = command!("ironclad backup restore -n {} --replace", namespace);
        finding = finding.fix("Remove that cause, and restore the newest point", repeat);
    }
    let finding = finding.fix(
        "To start the pods as they are, delete the restore",
        crate::command::delete(&object.reference),
    );
    Some(finding)
}

/// Explains a container that a restore holds. `waiting` is the finding for one that has not failed.
pub(super) fn explain_hold(cluster: &CachedCluster, namespace: &str, waiting: Finding) -> Finding {
    let restores = of_administrators(cluster, namespace);
    let mut holds = restores.iter().filter(|restore| holds_pods(restore));
    holds.find_map(|restore| current_finding(cluster, restore)).unwrap_or(waiting)
}

/// Returns whether a recreated namespace continues the one that a restore wrote to. It then lists
/// the points of that one.
fn is_continued(
    cluster: &CachedCluster,
    namespace: &str,
    spec: &NamespaceRestoreSpec,
    status: &RestoreStatus,
) -> bool {
    let points = cluster.list_if_allowed(&GroupKind::of::<RecoveryPoint>(), namespace);
    let mut ids = points.iter().filter_map(|point| point.spec::<RecoveryPointSpec>().existing);

    // The point of a copy under another name is never listed there.
    ids.any(|id| spec.namespace != namespace || status.recovery_point.as_ref() == Some(&id))
}

/// Lists the `NamespaceRestore`s that write to a namespace.
pub(super) fn of_administrators(cluster: &CachedCluster, namespace: &str) -> Vec<Rc<Object>> {
    // Tenants may not list them, and are told that this was not checked.
    let mut restores = cluster.list::<NamespaceRestore>("").unwrap_or_default();
    restores.retain(|restore| {
        restore.spec::<NamespaceRestoreSpec>().written_namespace() == Some(namespace)
    });
    restores
}

/// Reads either kind. A `VolumeRestore` has the same options and status.
fn parse(object: &Object) -> NamespaceRestore {
    let mut restore =
        NamespaceRestore { spec: object.spec(), status: object.status(), ..Default::default() };
    if !object.namespace().is_empty() {
        restore.spec.namespace = object.namespace().to_owned();
    }
    restore
}
