//! Names the change that a failure followed, and how to undo it.

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use kinds::condition::printable;
use kinds::problem::{SuspectedChange, Verb};
use shell::command;

use super::{pod, template};
use crate::cluster::CachedCluster;
use crate::command::Remedy;
use crate::finding::{EvidenceSource, Finding, Fix};
use crate::object::{Object, ObjectRef};
use crate::reader::{Change, ChangeKind};
use crate::text;

/// Maximum number of findings that are matched with a change, and of objects for each.
const MAX_ATTRIBUTED_FINDINGS: usize = 5;
const MAX_SUSPECTS: usize = 12;

/// A change that cannot be tied to the failure is mentioned only if it is at most this old.
const RECENT_SECONDS: i64 = 24 * 3600;

/// A failure that starts within this time after a change is attributed to it.
const MAX_DELAY_SECONDS: i64 = 600;

/// The reasons whose root is a Node, although the fault is on its host.
const HOST_REASONS: [&str; 8] = [
    "NodeNotReady",
    "PodNetworkBroken",
    "PodEncryption",
    "NetworkUnavailable",
    "TunnelUnavailable",
    "DiskPressure",
    "MemoryPressure",
    "PIDPressure",
];

/// Adds to each problem the latest change that may have caused it.
pub(crate) fn attribute(cluster: &CachedCluster, findings: &mut [Finding]) {
    let problems =
        findings.iter_mut().filter(|finding| finding.needs_attention() && !finding.is_advice_only);

    for finding in problems.take(MAX_ATTRIBUTED_FINDINGS) {
        let Some((change, object)) = likeliest_change(cluster, finding) else { continue };

        let what = describe(&object, &change);
        let when = format!("{} ({})", change.time.strftime("%H:%M UTC"), cluster.ago(change.time));
        let undo = |condition: &str| {
            let effect = match change.kind {
                ChangeKind::Created => "Undo that change, which deletes the object",
                ChangeKind::Updated => "Undo that change",
                ChangeKind::Deleted => "Bring the deleted object back",
            };
            let command = command!("ironclad undo {}", change.id);
            let remedy = Remedy::new(command, Verb::Undo, &object, change.id.to_string());
            Fix::new(format!("{effect}{condition}"), remedy)
        };

        if is_terminating(cluster, &object) {
            // It cannot be brought back before it is gone.
            finding.add_change(format!("At {when}, {what}"));
        } else if follows(cluster, finding, &object, &change) {
            finding.add_change(format!("Failing since {when}, when {what}"));

            // Deleting a policy lifts all of its restrictions, so a narrower fix comes first.
            let position = if change.kind == ChangeKind::Created { finding.fixes.len() } else { 0 };
            finding.fixes.insert(position, undo(""));
        } else if cluster.is_within(change.time, RECENT_SECONDS) {
            finding.add_change(format!("At {when}, {what}"));
            finding.fixes.push(undo(", if it is the cause"));
        } else {
            continue;
        }

        let without_values = Change { summary: text::list(&change.fields), ..change };
        finding.change = Some(SuspectedChange {
            id: without_values.id,
            time: without_values.time.into(),
            description: printable(&describe(&object, &without_values)),
        });
    }
}

/// Returns the deletion of a finding's root, or else the latest relevant change of any suspect.
fn likeliest_change(cluster: &CachedCluster, finding: &Finding) -> Option<(Change, ObjectRef)> {
    let mut candidates = Vec::new();
    for object in suspects(cluster, finding) {
        // Without the root's own history, an innocent change would get the blame.
        let changes = cluster.changes(&object).or((object != finding.root).then(Vec::new))?;
        let relevant =
            changes.into_iter().find(|change| is_relevant(cluster, finding, &object, change));
        candidates.extend(relevant.map(|change| (change, object)));
    }

    candidates.into_iter().max_by_key(|(change, object)| {
        (change.kind == ChangeKind::Deleted && *object == finding.root, change.id)
    })
}

/// Returns the objects that users maintain and whose change can cause a finding.
fn suspects(cluster: &CachedCluster, finding: &Finding) -> Vec<ObjectRef> {
    let mut suspects = vec![finding.root.clone()];
    if is_terminating(cluster, &finding.root) {
        return suspects;
    }
    let on_path = finding.path.iter().filter_map(|object| cluster.get(object).found());

    // The end of the path refers to the root, and a change of that reference is a cause too.
    let referrer = on_path.clone().rfind(|object| object.reference != finding.root);
    suspects.extend(referrer.map(|object| top_owner(cluster, &object)));

    // A process may fail because of any configuration that it reads.
    let has_log = finding.evidence.iter().any(|evidence| evidence.source == EvidenceSource::Log);
    for pod in on_path.filter(|object| has_log && object.reference.is::<Pod>()) {
        suspects.extend(pod::configuration(&pod.reference, &pod.spec::<PodSpec>()));
    }

    suspects.dedup();
    suspects.truncate(MAX_SUSPECTS);
    suspects
}

fn is_terminating(cluster: &CachedCluster, object: &ObjectRef) -> bool {
    cluster.get(object).found().is_some_and(|object| object.is_terminating())
}

fn top_owner(cluster: &CachedCluster, object: &Object) -> ObjectRef {
    if object.reference.is::<Pod>() {
        return template::TemplateOwner::of(cluster, object).reference;
    }
    object.reference.clone()
}

fn is_relevant(
    cluster: &CachedCluster,
    finding: &Finding,
    object: &ObjectRef,
    change: &Change,
) -> bool {
    let is_missing = || cluster.get(object).is_missing();

    match change.kind {
        kind if is_terminating(cluster, object) => {
            kind == ChangeKind::Deleted && *object == finding.root
        }
        ChangeKind::Deleted => is_missing(),
        // Only these kinds break other objects by existing. Deleting anything else is no fix.
        ChangeKind::Created => {
            let restricts =
                matches!(&*object.kind.kind, "NetworkPolicy" | "ResourceQuota" | "LimitRange")
                    || object.kind.group == "admissionregistration.k8s.io";
            restricts && *object == finding.root && !finding.outlasts_root && !is_missing()
        }
        ChangeKind::Updated if finding.reason == "ScaledToZero" => {
            change.fields.iter().any(|field| field == "spec.replicas")
        }
        // Neither scaling nor a restart changes what a workload runs.
        ChangeKind::Updated if template::is_workload(object) => change.fields.iter().any(|field| {
            field.starts_with("spec.")
                && field != "spec.replicas"
                && !field.ends_with("/restartedAt")
                && can_cause(&finding.reason, field)
        }),
        // No change of a Node stops its agent or fills its disk.
        ChangeKind::Updated if HOST_REASONS.contains(&&*finding.reason) => false,
        // Time has done that.
        ChangeKind::Updated if finding.reason == "CertificateExpiring" => false,
        // Only their agents change these.
        ChangeKind::Updated if object.kind.group == kinds::GROUP => false,
        ChangeKind::Updated => {
            !is_missing() && change.fields.iter().any(|field| can_break(object, field))
        }
    }
}

/// Returns whether a field of a workload can cause a finding. A mistake in a pod template outlasts
/// the changes of its other fields, although each of them replaces the failing pods.
fn can_cause(reason: &str, field: &str) -> bool {
    let causes: &[&str] = match reason {
        "CommandMalformed" => &[".command", ".args", ".image"],
        "RunAsRoot" => &[".securityContext", ".image"],
        "VariableNotExpanded" | "VariableOverridden" => &[".env", ".command", ".args"],
        "SubPathNotFound" | "VolumeNotMounted" => &[".volume"],
        _ => return true,
    };

    let last_segment = field.rsplit('.').next().unwrap_or(field);
    let is_whole_container = last_segment.to_lowercase().contains("containers");
    is_whole_container || causes.iter().any(|cause| field.contains(cause))
}

/// Returns whether the cluster acts on a field. Most labels and annotations only describe an object.
fn can_break(object: &ObjectRef, field: &str) -> bool {
    if field.starts_with("metadata.labels") {
        return matches!(&*object.kind.kind, "Namespace" | "Node" | "Pod");
    }
    // `kubectl debug` adds these, and nothing can remove them.
    if field.starts_with("spec.ephemeralContainers") {
        return false;
    }
    let is_option = ["kubernetes.io/", "ironclad.io/"].iter().any(|domain| field.contains(domain));
    !field.starts_with("metadata.annotations")
        || (is_option && !field.contains("kubectl.kubernetes.io/"))
}

/// Returns whether a finding began with a change, as far as its objects tell.
fn follows(
    cluster: &CachedCluster,
    finding: &Finding,
    object: &ObjectRef,
    change: &Change,
) -> bool {
    if change.kind == ChangeKind::Deleted && *object == finding.root {
        return true;
    }

    // A pod that existed before the change may have failed before it, too.
    let pods = finding.affected.iter().filter(|object| object.is::<Pod>());
    let onsets = pods.filter_map(|pod| Some(cluster.get(pod).found()?.metadata.creation_timestamp));
    onsets.min().is_some_and(|onset| {
        (0..=MAX_DELAY_SECONDS).contains(&(onset.as_second() - change.time.as_second()))
    })
}

fn describe(object: &ObjectRef, change: &Change) -> String {
    let Change { user, summary, .. } = change;
    match change.kind {
        ChangeKind::Created => format!("{user} created {object}"),
        ChangeKind::Deleted => format!("{user} deleted {object}"),
        ChangeKind::Updated => format!("{user} changed {object}: {}", text::truncate(summary)),
    }
}
