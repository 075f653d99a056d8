//! Decides the next step of a move. Everything here is pure.

use std::time::Duration;

use client::local_volumes::LocalVolume;
use client::operation::Next;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kinds::volume_move::{
    CancelMode, FAILED, MovePhase, MoveReason, MovedVolume, STALLED, VolumeMove,
};
use volume_inventory::Volume;

use super::cause::Cause;
use super::lock;
use super::plan::Plan;
use crate::claims::{actual_bytes, is_outside, is_ready_on};

/// Keeps a deleted VolumeMove until it has cleaned up.
pub(super) const FINALIZER: &str = "ironclad.io/volume-move-cleanup";

/// How often the source is checked while its pods stop. This adds to their downtime.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the pods are checked while the source keeps its copy.
pub(super) const READY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// What a node has of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CopyState {
    /// The Node does not exist any more.
    NodeRemoved,
    /// The node cannot be asked, for this reason.
    Unknown(String),
    /// It has no copy, or an incomplete one.
    Missing,
    /// It has a complete copy that no process uses.
    Idle,
    InUse,
}

impl CopyState {
    /// Returns why the copy on `node` cannot be relied on, if it cannot.
    fn fault(&self, node: &str) -> Option<Cause> {
        let (reason, message) = match self {
            Self::Idle | Self::InUse => return None,
            Self::Missing => {
                (MoveReason::DataMissing, format!("the data is missing on node {node}"))
            }
            Self::NodeRemoved => (MoveReason::NodeUnavailable, format!("node {node} was removed")),
            Self::Unknown(error) => (MoveReason::NodeUnavailable, error.clone()),
        };
        Some(Cause::new(reason, message))
    }
}

/// A move, and everything that its next step depends on.
#[derive(Debug)]
pub(crate) struct Observed {
    pub(super) object: VolumeMove,
    /// Whether the move is older than the last restore of the cluster.
    pub(super) is_from_backup: bool,
    /// Set in the phase `Pending`.
    pub(super) plan: Option<Result<Plan, Cause>>,
    pub(super) volumes: Vec<ObservedVolume>,
}

/// One volume of a move that has started.
#[derive(Debug)]
pub(super) struct ObservedVolume {
    pub(super) moved: MovedVolume,
    /// `None` once the PersistentVolume is gone.
    pub(super) volume: Option<Volume>,
    /// Whether this move has the volume's lock.
    pub(super) is_locked: bool,
    pub(super) local: LocalVolume,
    /// `None` if the claim is gone, even if another one has its name.
    pub(super) claim: Option<PersistentVolumeClaim>,
    pub(super) pods: Vec<Pod>,
    pub(super) source: CopyState,
    pub(super) target: CopyState,
}

/// A copy that is not authoritative.
#[derive(Debug)]
pub(crate) struct SpareCopy {
    pub(super) local: LocalVolume,
    pub(super) node: String,
}

/// One action of a move. Each can be interrupted and repeated.
#[derive(Debug)]
pub(crate) enum Step {
    /// Lock the volumes, and record the plan.
    Start(Plan),
    CopyWhileRunning,
    SealSource,
    EvictPods,
    CopyRestAndVerify,
    /// Flush the target's copies to disk, and commit the move.
    FinishTarget,
    SwitchToTarget,
    /// Decide that the source's copies are no longer needed.
    Succeed,

    /// Fail a move that has not started.
    Reject(Cause),
    /// Decide to return to the source.
    Abort(Cause),
    /// Fail, and leave the volumes where they are.
    GiveUp(Cause),
    SwitchToSource,
    UnsealSource,

    UnlockVolumes,
    /// Delete these copies, and finish.
    DeleteSpareCopies(Vec<SpareCopy>),
    RemoveFinalizer,

    /// Report why no step is possible.
    Stall(Cause),
    ClearStall,
}

pub(super) fn has_finalizer(object: &VolumeMove) -> bool {
    object.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER)
}

pub(super) fn next_step(observed: &Observed) -> Next<Step> {
    let phase = observed.object.status.phase;
    if phase < MovePhase::Committed {
        match observed.reason_to_stop() {
            Some(cause) if phase == MovePhase::Pending => return Next::Step(Step::Reject(cause)),
            Some(cause) => return Next::Step(Step::Abort(cause)),
            None => {}
        }

        // Without the source's data, the target may have the only copy.
        if let Some(cause) = observed.source_fault() {
            return Next::Step(Step::Stall(cause));
        }
    }

    let is_in_use = observed.volumes.iter().any(|volume| volume.source == CopyState::InUse);
    Next::Step(match phase {
        MovePhase::Pending => match observed.plan.clone() {
            Some(Ok(plan)) => Step::Start(plan),
            Some(Err(cause)) => Step::Reject(cause),
            None => return Next::Done,
        },
        MovePhase::Copying => Step::CopyWhileRunning,
        MovePhase::Copied => Step::SealSource,
        MovePhase::Sealed if !observed.pods_to_evict().is_empty() => Step::EvictPods,
        // Only the node knows when the last process has exited.
        MovePhase::Sealed if is_in_use => return observed.wait(STOP_POLL_INTERVAL),
        MovePhase::Sealed => Step::CopyRestAndVerify,
        MovePhase::Verified => Step::FinishTarget,
        MovePhase::Committed => Step::SwitchToTarget,
        MovePhase::Switched => return after_switch(observed),
        MovePhase::Cancelling if observed.points_away_from_source() => Step::SwitchToSource,
        MovePhase::Cancelling => Step::UnsealSource,
        // The next move need not wait for a node that is down.
        MovePhase::CleaningUp if observed.locked().next().is_some() => Step::UnlockVolumes,
        MovePhase::CleaningUp => {
            spare_copies(observed).map_or_else(Step::Stall, Step::DeleteSpareCopies)
        }
        MovePhase::Finished if has_finalizer(&observed.object) => Step::RemoveFinalizer,
        MovePhase::Finished => return Next::Done,
    })
}

/// The source keeps its copies until the target has shown that it works.
fn after_switch(observed: &Observed) -> Next<Step> {
    let VolumeMove { metadata, spec, status } = &observed.object;
    let target = &status.target_node;
    let live = || observed.volumes.iter().filter(|volume| !volume.is_given_up());
    let fault = live().find_map(|volume| volume.target.fault(target));

    // A pod may have been scheduled just before the node affinity changed.
    let has_stray_pods = !observed.pods_to_evict().is_empty();
    let is_ready = live().all(|volume| {
        volume.pods.is_empty() || volume.pods.iter().any(|pod| is_ready_on(pod, target))
    });

    Next::Step(if let Some(cause) = observed.lost_lock() {
        Step::GiveUp(cause)
    } else if fault.is_none() && is_ready && !has_stray_pods {
        Step::Succeed
    } else if spec.cancel == Some(CancelMode::Force) {
        let message = format!("the move was cancelled. What pods wrote on {target} stays there");
        let cancel = Step::Abort(Cause::new(MoveReason::Cancelled, message));
        observed.source_fault().map_or(cancel, Step::Stall)
    } else if let Some(cause) = fault {
        Step::Stall(cause)
    } else if has_stray_pods {
        Step::EvictPods
    } else if metadata.deletion_timestamp.is_some() {
        Step::Succeed
    } else {
        return observed.wait(READY_POLL_INTERVAL);
    })
}

/// Returns the copies to delete, or why that must wait. A copy that may be the only one stays.
fn spare_copies(observed: &Observed) -> Result<Vec<SpareCopy>, Cause> {
    let status = &observed.object.status;
    let mut copies = Vec::new();

    // These copies may be newer than the backup that has replaced them.
    let failure = status.true_condition(FAILED);
    if failure.is_some_and(|failure| failure.reason == MoveReason::VolumeReassigned) {
        return Ok(copies);
    }

    for volume in &observed.volumes {
        let source = (&volume.moved.source_node, &volume.source);
        let target = (&status.target_node, &volume.target);
        let ((kept_node, kept), (spare_node, spare)) =
            if volume.moved.switched { (target, source) } else { (source, target) };

        // A later move may have taken the volume to either node, or to a third.
        let current_node = volume.volume.as_ref().map(|current| &current.node);
        let needs_kept = if volume.is_given_up() {
            // A target that has lost the data has put nothing into its trash.
            volume.moved.switched
        } else {
            current_node == Some(kept_node)
        };
        match (kept, spare) {
            _ if current_node == Some(spare_node) => {}
            (_, CopyState::NodeRemoved) => {}
            (CopyState::Missing | CopyState::NodeRemoved, _) if needs_kept => {}
            (CopyState::Unknown(error), _) if needs_kept => {
                return Err(Cause::new(MoveReason::NodeUnavailable, error));
            }
            (_, CopyState::Unknown(error)) => {
                return Err(Cause::new(MoveReason::NodeUnavailable, error));
            }
            _ => copies.push(SpareCopy { local: volume.local.clone(), node: spare_node.clone() }),
        }
    }
    Ok(copies)
}

impl Observed {
    /// Returns the volumes that this move may change.
    pub(super) fn locked(&self) -> impl Iterator<Item = (&MovedVolume, &Volume)> {
        let locked = self.volumes.iter().filter(|volume| volume.is_locked);
        locked.filter_map(|volume| Some((&volume.moved, volume.volume.as_ref()?)))
    }

    /// Returns the pods that are on another node than the target, and are not terminating yet.
    pub(super) fn pods_to_evict(&self) -> Vec<&Pod> {
        let target = &self.object.status.target_node;
        let mut pods =
            Vec::from_iter(self.volumes.iter().flat_map(|volume| volume.pods_outside(target)));

        pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
        pods.sort_by_key(|pod| pod.metadata.name.as_deref());
        pods.dedup_by_key(|pod| pod.metadata.name.clone());
        pods
    }

    /// Returns why a move that is not committed must not go on.
    fn reason_to_stop(&self) -> Option<Cause> {
        let VolumeMove { metadata, spec, .. } = &self.object;
        let deleted =
            self.volumes.iter().find(|volume| volume.claim.is_none() || volume.is_deleted());

        if let Some(cause) = self.lost_lock() {
            Some(cause)
        } else if spec.cancel.is_some() || metadata.deletion_timestamp.is_some() {
            Some(Cause::new(MoveReason::Cancelled, "the move was cancelled"))
        } else if self.is_from_backup {
            let message = "the cluster was restored from a backup. Create another VolumeMove";
            Some(Cause::new(MoveReason::ClusterRestored, message))
        } else {
            let message = format!("claim {} or its volume was deleted", deleted?.moved.claim_name);
            Some(Cause::new(MoveReason::ClaimDeleted, message))
        }
    }

    fn lost_lock(&self) -> Option<Cause> {
        let moved = &self.volumes.iter().find(|volume| !volume.is_locked)?.moved;
        let message = format!(
            "the volume of claim {} was restored or reassigned. The copies on {} and {} are kept. \
             Delete those that you do not need",
            moved.claim_name, moved.source_node, self.object.status.target_node
        );
        Some(Cause::new(MoveReason::VolumeReassigned, message))
    }

    fn source_fault(&self) -> Option<Cause> {
        self.volumes.iter().find_map(|volume| volume.source.fault(&volume.moved.source_node))
    }

    fn points_away_from_source(&self) -> bool {
        self.locked()
            .any(|(moved, volume)| lock::assign(volume, &moved.source_node) != volume.object)
    }

    fn wait(&self, interval: Duration) -> Next<Step> {
        match self.object.status.true_condition(STALLED) {
            Some(_) => Next::Step(Step::ClearStall),
            None => Next::Wait(interval),
        }
    }
}

impl ObservedVolume {
    /// Returns the pods that are bound to another node than `node`.
    pub(super) fn pods_outside(&self, node: &str) -> Vec<&Pod> {
        self.pods.iter().filter(|pod| is_outside(pod, node)).collect()
    }

    /// Describes the volume with the size that it has reached.
    pub(super) fn actual_size(&self) -> LocalVolume {
        let bytes = self.claim.as_ref().and_then(actual_bytes);
        LocalVolume {
            capacity_bytes: bytes.unwrap_or(self.local.capacity_bytes),
            ..self.local.clone()
        }
    }

    /// A PersistentVolume that is deleted stays in use for as long as its claim exists.
    fn is_given_up(&self) -> bool {
        self.is_deleted() && self.claim.is_none()
    }

    /// A volume with the policy `Retain` outlives its claim.
    fn is_deleted(&self) -> bool {
        self.volume.as_ref().is_none_or(Volume::is_deleted)
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::moves::plan::tests::volume;

    #[test]
    fn deleting_a_volume_whose_target_is_lost_keeps_the_copy_on_the_source() {
        let mut volume = volume("a", "n2");
        volume.object.metadata.deletion_timestamp = Some(Time(jiff::Timestamp::UNIX_EPOCH));
        let volume = ObservedVolume {
            moved: MovedVolume { source_node: "n1".into(), switched: true, ..Default::default() },
            local: volume.local.clone(),
            volume: Some(volume),
            is_locked: true,
            claim: Some(PersistentVolumeClaim::default()),
            pods: Vec::new(),
            source: CopyState::Idle,
            target: CopyState::NodeRemoved,
        };

        let mut object = VolumeMove::default();
        object.status.target_node = "n2".into();
        let mut observed =
            Observed { object, is_from_backup: false, plan: None, volumes: vec![volume] };
        assert!(matches!(after_switch(&observed), Next::Step(Step::Stall(_))));

        observed.volumes[0].claim = None;
        observed.volumes[0].volume = None;
        for lost in [CopyState::NodeRemoved, CopyState::Missing] {
            observed.volumes[0].target = lost;
            assert!(spare_copies(&observed).unwrap().is_empty());
        }
    }
}
