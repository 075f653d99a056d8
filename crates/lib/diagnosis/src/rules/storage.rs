//! Assesses PersistentVolumeClaims and PersistentVolumes.

use std::collections::BTreeMap;
use std::rc::Rc;

use apimachinery::history::UNDELETED_FROM_ANNOTATION;
use apimachinery::quantity::Quantity;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::{
    Namespace, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
    PersistentVolumeSpec, PersistentVolumeStatus, Pod,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource;
use kinds::recovery_point::{LastBackup, RecoveryPoint};
use kinds::volume_move::{STALLED, VolumeMove};
use serde_json::json;
use shell::command;

use super::claims::{failed_expansion, uses_claim};
use super::{missing, pod, template};
use crate::cluster::{CachedCluster, Lookup, Purpose};
use crate::command;
use crate::finding::{Assessment, EvidenceSource, Finding, Fix, Health};
use crate::object::{GroupKind, Object, ObjectRef, selector_matches};
use crate::text;

/// How long an external provisioner may take before the claim needs attention.
const PROVISIONING_GRACE_SECONDS: i64 = 20;

const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Returns the pods that use a claim.
pub(super) fn consumers(cluster: &CachedCluster, claim: &Object) -> Vec<Rc<Object>> {
    let mut pods = cluster.list::<Pod>(claim.namespace()).unwrap_or_default();
    pods.retain(|pod| uses_claim(pod, &claim.reference));
    pods
}

pub(super) fn assess_claim(cluster: &CachedCluster, claim: &Object) -> Assessment {
    let spec: PersistentVolumeClaimSpec = claim.spec();
    let volume = ObjectRef::new::<PersistentVolume>("", spec.volume_name.as_deref().unwrap_or(""));

    match claim.phase().as_str() {
        "Bound" => {
            let finding = failed_copy(cluster, &volume)
                .or_else(|| stalled_move(cluster, claim))
                .or_else(|| missing_data(cluster, claim, &volume.name))
                .or_else(|| failed_expansion(claim))
                .or_else(|| failed_backup(cluster, claim, &volume.name));
            return Assessment::new(format!("bound to {volume}"), finding);
        }
        "Lost" => {
            let cause = format!("{} has lost its {volume}.", claim.reference);
            let finding = Finding::new("VolumeLost", &claim.reference, cause)
                .events(cluster.last_warning(claim))
                .advice("Recreate the PersistentVolume with the same name and storage");
            return Assessment::new("lost", [finding]);
        }
        _ => {}
    }

    let event = cluster.events(claim).into_iter().next();
    let finding = if volume.name.is_empty() {
        not_undeleted(cluster, claim, &spec).or_else(|| unprovisioned(cluster, claim, &spec))
    } else if cluster.get(&volume).is_missing() {
        Some(missing::not_found(cluster, &volume).fixes([missing::create(&volume)]))
    } else {
        no_matching_volume(cluster, claim, &spec)
    };

    match (finding, event) {
        (None, Some(event)) if event.reason.starts_with("WaitFor") => {
            Assessment::progressing("it binds when a pod that uses it is scheduled")
        }
        (finding, event) => Assessment::new("not bound", finding.map(|f| f.events(event)))
            .at_least(Health::Progressing),
    }
}

/// Reports a local volume that the volume controller cannot fill.
fn failed_copy(cluster: &CachedCluster, volume: &ObjectRef) -> Option<Finding> {
    let Lookup::Found(object) = cluster.get(volume) else { return None };
    let cause = format!(
        "The data of {volume} cannot be copied: {}.",
        object.annotation("ironclad.io/error")?
    );
    let finding = Finding::new("VolumeCopyFailed", volume, cause);
    Some(finding.advice("Remove the cause. Ironclad keeps trying, as 'ironclad volume list' shows"))
}

/// Reports a VolumeMove of the claim that keeps failing.
fn stalled_move(cluster: &CachedCluster, claim: &Object) -> Option<Finding> {
    let moves = cluster.list_if_allowed(&GroupKind::of::<VolumeMove>(), claim.namespace());
    moves.iter().find_map(|object| {
        let parsed: VolumeMove = object.field(&[]);
        let stalled = parsed.status.true_condition(STALLED)?;
        if !parsed.is_moving(claim.name()) {
            return None;
        }

        let cause = format!(
            "The move of {} is stalled: {}.",
            claim.reference,
            text::clause(&stalled.message)
        );
        let finding = Finding::new("VolumeMoveStalled", &object.reference, cause).degraded();
        Some(finding.advice("Remove the cause, or cancel the move. Ironclad keeps trying"))
    })
}

/// Returns why a backup has failed, for use inside a sentence. The output of a hook counts as a log.
pub(super) fn backup_error<'a>(cluster: &CachedCluster, message: &'a str) -> &'a str {
    let clause = text::clause(message);
    if cluster.purpose == Purpose::Show || !clause.contains("-backup hook of pod ") {
        return clause;
    }
    clause.split_once(": \"").map_or(clause, |(error, _output)| error)
}

/// Reports a volume whose last backup has failed, is damaged or is overdue.
pub(super) fn failed_backup(
    cluster: &CachedCluster,
    claim: &Object,
    volume: &str,
) -> Option<Finding> {
    if claim.annotation("ironclad.io/backup").as_deref() == Some("false") {
        return None;
    }

    let points = cluster.list_if_allowed(&GroupKind::of::<RecoveryPoint>(), claim.namespace());
    let points: Vec<RecoveryPoint> = points.iter().map(|point| point.field(&[])).collect();
    let now = cluster.now_until(points.iter().flat_map(LastBackup::deadlines));
    let problem = LastBackup::of(volume, &points, now).problem?;

    let cause =
        format!("{} is not backed up: {}.", claim.reference, backup_error(cluster, &problem));
    let finding = Finding::new("VolumeNotBackedUp", &claim.reference, cause).degraded();
    Some(finding.advice("Remove the cause, and take a backup with 'ironclad backup create'"))
}

/// Reports a bound volume whose data has disappeared, which only the Events of its pods show.
fn missing_data(cluster: &CachedCluster, claim: &Object, volume: &str) -> Option<Finding> {
    let pods = cluster.list_if_allowed(&GroupKind::of::<Pod>(), claim.namespace());
    let is_waiting =
        |pod: &Object| !pod.is_ready() && matches!(&*pod.phase(), "Pending" | "Running");

    let mut waiting =
        pods.iter().filter(|pod| is_waiting(pod) && uses_claim(pod, &claim.reference));
    waiting.find_map(|consumer| pod::waits_for_volume_data(cluster, consumer, volume))
}

/// Reports an undeleted claim that has not got its data back.
fn not_undeleted(
    cluster: &CachedCluster,
    claim: &Object,
    spec: &PersistentVolumeClaimSpec,
) -> Option<Finding> {
    let this = &claim.reference;
    let has_source = spec.data_source.is_some() || spec.data_source_ref.is_some();
    claim.annotation(UNDELETED_FROM_ANNOTATION).filter(|uids| !uids.is_empty() && !has_source)?;

    let Some(event) = cluster.last_event(claim, &["UndeleteFailed"]) else {
        let cause = format!("{this} was undeleted, and waits for its volume to return.");
        let finding = Finding::new("Undeleting", this, cause)
            .progressing_if(cluster.is_younger_than(claim, PROVISIONING_GRACE_SECONDS))
            .advice("Check that the node with its data is running");
        return Some(finding);
    };

    // Removing the annotation gives up the data, so it is not offered as a command.
    let (problem, advice) = event.message.split_once(". ").unwrap_or((&event.message, ""));
    let cause = format!("{this} was undeleted without its data: {}.", text::clause(problem));
    Some(Finding::new("UndeleteFailed", this, cause).advice(advice))
}

fn unprovisioned(
    cluster: &CachedCluster,
    claim: &Object,
    spec: &PersistentVolumeClaimSpec,
) -> Option<Finding> {
    let this = &claim.reference;
    let class =
        ObjectRef::new::<StorageClass>("", spec.storage_class_name.as_deref().unwrap_or(""));
    if class.name.is_empty() {
        return no_matching_volume(cluster, claim, spec);
    }

    match cluster.get(&class) {
        Lookup::Found(class) if class.field::<String>(&["provisioner"]) == NO_PROVISIONER => {
            return no_matching_volume(cluster, claim, spec);
        }
        Lookup::Missing => {
            // Static volumes may name a class that has no object.
            let volumes = cluster.list::<PersistentVolume>("").unwrap_or_default();
            let class_of =
                |volume: &Rc<Object>| volume.spec::<PersistentVolumeSpec>().storage_class_name;
            if volumes.iter().any(|volume| class_of(volume) == spec.storage_class_name) {
                return no_matching_volume(cluster, claim, spec);
            }

            let fix =
                recreate_claim(cluster, claim, "Name an existing class, or none for the default");
            return Some(missing::not_found(cluster, &class).fixes([fix]));
        }
        Lookup::Found(_) | Lookup::Unreadable => {}
    }

    if let Some(event) = cluster.last_event(claim, &["ProvisioningFailed", "FailedBinding"]) {
        let cause = format!("{this} cannot be provisioned: {}.", text::clause(&event.message));
        let fix = recreate_claim(cluster, claim, "Request what the StorageClass can provide");
        return Some(Finding::new("ProvisioningFailed", this, cause).fixes([fix]));
    }

    let provisioner = claim.annotation("volume.kubernetes.io/storage-provisioner")?;
    let cause = format!("The provisioner {provisioner:?} of {class} has not created a volume.");
    let finding = Finding::new("ProvisionerNotRunning", &class, cause)
        .progressing_if(cluster.is_younger_than(claim, PROVISIONING_GRACE_SECONDS))
        .fix(
            "Check that its CSI driver is installed and running",
            command!("ironclad get csidrivers"),
        )
        .fixes([recreate_claim(cluster, claim, "Use another StorageClass")]);
    Some(finding)
}

/// Returns the fix for an unbound claim, whose spec cannot be changed. Neither can the template of
/// a StatefulSet, which would create the same claim again.
fn recreate_claim(cluster: &CachedCluster, claim: &Object, description: &str) -> Fix {
    let this = &claim.reference;
    let sets = cluster.list_if_allowed(&GroupKind::of::<StatefulSet>(), claim.namespace());
    let origin = sets.iter().find_map(|set| {
        let templates = set.spec::<StatefulSetSpec>().volume_claim_templates?;
        let mut prefixes = templates.into_iter().filter_map(|template| template.metadata.name);
        let pod = prefixes.find_map(|prefix| this.name.strip_prefix(&format!("{prefix}-")))?;
        let ordinal = pod.strip_prefix(set.name())?.strip_prefix('-')?;
        ordinal.parse::<u32>().is_ok().then(|| (&set.reference, this.sibling::<Pod>(pod)))
    });
    let Some((set, pod)) = origin else { return template::recreate(this, description) };

    let steps = command!(
        "kubectl delete --cascade=orphan {} && kubectl delete --ignore-not-found {} && \
         kubectl delete {} && kubectl apply -n {} -f FILE",
        command::target(set),
        command::target(&pod),
        command::target(this),
        this.namespace
    );
    let description = format!(
        "{description}, in the volumeClaimTemplates of {set}. Then recreate it with this claim \
         and its pod. Its other pods and claims stay"
    );
    Fix::new(description, steps)
}

/// Explains a claim that needs an existing volume. Returns `None` if one fits.
fn no_matching_volume(
    cluster: &CachedCluster,
    claim: &Object,
    spec: &PersistentVolumeClaimSpec,
) -> Option<Finding> {
    let this = &claim.reference;
    let mut volumes = match cluster.list::<PersistentVolume>("") {
        Some(volumes) => volumes,
        None => {
            cluster.last_event(claim, &["FailedBinding", "VolumeMismatch"]).map(|_| Vec::new())?
        }
    };
    volumes.retain(|volume| spec.volume_name.as_deref().is_none_or(|name| name == volume.name()));

    // The volume that was meant for the claim comes first.
    let class_of = |volume: &Object| volume.field::<String>(&["spec", "storageClassName"]);
    let class = spec.storage_class_name.clone().unwrap_or_default();
    volumes.sort_by_cached_key(|volume| (class_of(volume) != class, volume.phase() == "Bound"));

    let mismatches = volumes.iter().map(|volume| {
        mismatch(claim, spec, volume).map(|reason| format!("{} {reason}", volume.reference))
    });
    let mismatches: Vec<String> = mismatches.collect::<Option<_>>()?;

    let meant =
        volumes.first().filter(|volume| spec.volume_name.is_some() || class_of(volume) == class);
    let cause = match meant.and(mismatches.first()) {
        Some(mismatch) => format!("{this} cannot bind, because {mismatch}."),
        None if class.is_empty() => format!(
            "No PersistentVolume matches {this}, and its empty storageClassName turns \
             provisioning off."
        ),
        None => format!(
            "No PersistentVolume matches {this}, and its StorageClass {class:?} provisions none."
        ),
    };
    let finding = Finding::new("NoMatchingVolume", this, cause)
        .evidence(EvidenceSource::Spec, mismatches.iter().take(3))
        .fixes(meant.and_then(|volume| reuse_released(cluster, claim, volume)))
        .advice("Create a PersistentVolume with the claim's class, size and access modes");

    // A volume that the claim names may have data, and be deleted with the claim.
    let provision = || recreate_claim(cluster, claim, "Name a StorageClass that has a provisioner");
    Some(finding.fixes(spec.volume_name.is_none().then(provision)))
}

/// Suggests giving a claim the data that an earlier claim of the same namespace has left.
fn reuse_released(cluster: &CachedCluster, claim: &Object, volume: &Object) -> Option<Fix> {
    let former = volume.spec::<PersistentVolumeSpec>().claim_ref?;
    if volume.phase() != "Released" || former.namespace.as_deref() != Some(claim.namespace()) {
        return None;
    }

    // A volume that was released before this namespace existed has an earlier tenant's data.
    let released = volume.status::<PersistentVolumeStatus>().last_phase_transition_time?;
    let namespace = cluster.get(&ObjectRef::new::<Namespace>("", claim.namespace())).found()?;
    if released.0 < namespace.metadata.creation_timestamp {
        return None;
    }

    let holder = json!({"name": claim.name(), "uid": null, "resourceVersion": null});
    Some(Fix::new(
        format!("To use the data of the deleted claim {:?}, reset the claimRef", former.name?),
        command::patch(&volume.reference, &json!({"spec": {"claimRef": holder}})),
    ))
}

/// Returns why a volume cannot satisfy a claim. Upstream: `FindMatchingVolume`.
fn mismatch(claim: &Object, wanted: &PersistentVolumeClaimSpec, volume: &Object) -> Option<String> {
    let offered: PersistentVolumeSpec = volume.spec();
    let size = |amounts: Option<&BTreeMap<String, resource::Quantity>>| {
        let storage = amounts.and_then(|amounts| Quantity::parse(&amounts.get("storage")?.0).ok());
        storage.unwrap_or(Quantity::ZERO)
    };

    let capacity = size(offered.capacity.as_ref());
    let request = size(wanted.resources.as_ref().and_then(|r| r.requests.as_ref()));
    let class = offered.storage_class_name.unwrap_or_default();
    let modes = offered.access_modes.unwrap_or_default();
    let is_taken = offered.claim_ref.is_some_and(|holder| {
        holder.name.as_deref() != Some(claim.name())
            || holder.namespace.as_deref() != Some(claim.namespace())
            || holder.uid.is_some_and(|uid| uid != claim.metadata.uid)
    });

    Some(if is_taken {
        format!("is {} and reserved for another claim", volume.phase())
    } else if class != wanted.storage_class_name.as_deref().unwrap_or_default() {
        format!("has the class {class:?}")
    } else if capacity.value() < request.value() {
        format!("has {capacity}, less than the requested {request}")
    } else if let Some(mode) = wanted.access_modes.iter().flatten().find(|m| !modes.contains(m)) {
        format!("lacks the access mode {mode}")
    } else if offered.volume_mode != wanted.volume_mode {
        "has another volumeMode".to_owned()
    } else if wanted.selector.iter().any(|s| !selector_matches(s, &volume.metadata.labels)) {
        "does not match the claim's selector".to_owned()
    } else {
        return None;
    })
}

pub(super) fn assess_volume(cluster: &CachedCluster, volume: &Object) -> Assessment {
    let this = &volume.reference;
    let status: PersistentVolumeStatus = volume.status();

    match status.phase.as_deref().unwrap_or("Pending") {
        "Failed" => {
            let finding = Finding::new(
                "ReclaimFailed",
                this,
                format!("{this} cannot be reclaimed."),
            )
            .degraded()
            .status(status.message.unwrap_or_default())
            .fix(
                "If its data is no longer needed, clean up its storage by hand, then delete it",
                command::delete(this),
            );
            Assessment::new("failed", [finding])
        }
        "Bound" => {
            let claim_field = |field| volume.field::<String>(&["spec", "claimRef", field]);
            let claim = ObjectRef::new::<PersistentVolumeClaim>(
                &claim_field("namespace"),
                &claim_field("name"),
            );
            let claim = cluster.get(&claim).found();
            Assessment::new(
                "bound",
                claim.and_then(|claim| missing_data(cluster, &claim, volume.name())),
            )
        }
        "Released" => Assessment::healthy("released; no claim can bind it while it has a claimRef"),
        phase => Assessment::healthy(phase.to_lowercase()),
    }
}
