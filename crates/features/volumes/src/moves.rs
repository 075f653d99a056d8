//! Carries out VolumeMoves.
//!
//! - `plan` checks a request, and chooses its volumes and its target.
//! - `steps` decides the next step from what was observed.
//! - This module observes and performs, through the calls in `backend`.
//!
//! Three rules make it safe to crash, to read stale objects, and to run beside a former leader:
//!
//! - A phase is never entered twice, and each step first confirms what it has observed with
//!   conditional writes. So a move is either committed or cancelled, never both.
//! - A move locks each PersistentVolume with a finalizer that has its UID, and changes only those
//!   that it has locked, with conditional writes. Their node label names the authoritative copy.
//! - Each call to a node carries the UID, and a node unseals or deletes only that move's copy.

mod abandoned;
mod backend;
mod cause;
mod lock;
mod plan;
#[cfg(test)]
mod simulation;
mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::local_volumes::LocalVolume;
use client::operation::{Next, Operation};
use client::{Cache, Key};
use collect_btree::CollectBTree as _;
use daemon::keyed_limiter::Limits;
use daemon::{Clock, KeyedLimiter};
use jiff::Timestamp;
use kinds::condition::{self, Condition};
use kinds::volume_move::{
    COMPLETE, CopyProgress, FAILED, MovePhase, MoveReason, MoveResult, MovedVolume, STALLED,
    VolumeMove, VolumeMoveStatus,
};

pub(crate) use abandoned::AbandonedLocks;
use backend::{Backend, CopyPass, NodeCall};
use cause::Cause;
pub(crate) use lock::without_locks;
use plan::Plan;
use steps::{FINALIZER, Observed, ObservedVolume, Step};

use crate::error::{Error, Result};

/// How many first copies run at once. The last copy never waits, because its pods are stopped.
const COPY_LIMITS: Limits = Limits::queued(4, 2);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How often a status is written again after a conflict.
const MAX_CONFLICT_RETRIES: usize = 3;

/// The operation that runs all VolumeMoves.
pub(crate) struct Moves<B> {
    backend: B,
    /// Has the VolumeMoves.
    cache: Cache,
    clock: Clock,
    /// When this host last restored the cluster from a backup.
    restored_at: Option<Timestamp>,
    copies: KeyedLimiter,
}

/// What a user can change about a move.
#[derive(Clone, PartialEq)]
pub(crate) struct Request {
    uid: Option<String>,
    generation: Option<i64>,
    is_deleted: bool,
}

impl Request {
    fn of(object: &VolumeMove) -> Self {
        Self {
            uid: object.metadata.uid.clone(),
            generation: object.metadata.generation,
            is_deleted: object.metadata.deletion_timestamp.is_some(),
        }
    }
}

impl<B: Backend> Operation for Moves<B> {
    const NAME: &'static str = "volume move";

    type Id = Key;
    type Revision = Request;
    type Observed = Option<Observed>;
    type Step = Step;
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<Key, Request> {
        let mut moves = self.cache.list::<VolumeMove>();
        moves.retain(|object| {
            object.status.phase != MovePhase::Finished || steps::has_finalizer(object)
        });
        moves
            .iter()
            .map(|object| (Key::from_meta(&object.metadata), Request::of(object)))
            .collect_map()
    }

    async fn observe(&self, key: &Key) -> Result<Option<Observed>> {
        let Some(object) = self.backend.read_move(key).await? else { return Ok(None) };
        let created = object.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let is_from_backup = created < self.restored_at;

        let mut plan = None;
        let mut volumes = Vec::new();
        match object.status.phase {
            MovePhase::Pending => {
                let survey = self.backend.survey(&object).await?;
                plan = Some(plan::plan(&object, &survey, self.clock.now()));
            }
            MovePhase::Finished => {}
            _ => {
                for moved in &object.status.volumes {
                    volumes.push(self.observe_volume(&object, moved).await?);
                }
            }
        }
        Ok(Some(Observed { object, is_from_backup, plan, volumes }))
    }

    fn next_step(observed: &Option<Observed>) -> Next<Step> {
        observed.as_ref().map_or(Next::Done, steps::next_step)
    }

    fn limiter(&self, observed: &Option<Observed>, step: &Step) -> Option<(&KeyedLimiter, String)> {
        let namespace = observed.as_ref()?.object.metadata.namespace.clone()?;
        matches!(step, Step::CopyWhileRunning).then_some((&self.copies, namespace))
    }

    async fn perform(&self, observed: &Option<Observed>, step: Step) -> Result<()> {
        let Some(observed) = observed else { return Ok(()) };
        let reason = match &step {
            Step::Stall(cause) => cause.reason,
            Step::CopyWhileRunning | Step::CopyRestAndVerify | Step::FinishTarget => {
                MoveReason::CopyFailed
            }
            Step::EvictPods => MoveReason::EvictionFailed,
            _ => MoveReason::RequestFailed,
        };

        // These writes change nothing, and fail if the observation is stale.
        for volume in observed.volumes.iter().flat_map(|volume| &volume.volume) {
            self.backend.write_volume(&volume.object).await?;
        }
        self.update_status(&observed.object, |_| {}).await?;

        let result = self.perform_step(observed, step).await;
        if let Err(error) = &result {
            let cause = Cause::new(reason, error.to_string());
            let stall = |status: &mut VolumeMoveStatus| {
                status.progress = None;
                self.set_condition(status, STALLED, &cause);
            };
            let _logged_by_the_runner = self.update_status(&observed.object, stall).await;
        }
        result
    }
}

impl<B: Backend> Moves<B> {
    pub(crate) fn new(
        backend: B,
        cache: Cache,
        clock: Clock,
        restored_at: Option<Timestamp>,
    ) -> Self {
        Self { backend, cache, clock, restored_at, copies: KeyedLimiter::new(COPY_LIMITS) }
    }

    async fn observe_volume(
        &self,
        object: &VolumeMove,
        moved: &MovedVolume,
    ) -> Result<ObservedVolume> {
        let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
        let claim_key = Key::new(namespace, &moved.claim_name);
        let volume = self.backend.read_volume(&moved.volume_name).await?;
        let claim = self.backend.read_claim(&claim_key).await?;
        let claim = claim.filter(|claim| claim.metadata.uid.as_ref() == Some(&moved.claim_uid));

        // A node finds its copy of a deleted volume by the name alone.
        let name = &moved.volume_name;
        let local = volume.as_ref().map_or_else(
            || LocalVolume { id: name.clone(), directory: name.clone(), ..LocalVolume::default() },
            |volume| volume.local.clone(),
        );

        Ok(ObservedVolume {
            source: self.backend.inspect(&local, &moved.source_node).await?,
            target: self.backend.inspect(&local, &object.status.target_node).await?,
            pods: if claim.is_some() { self.backend.pods(&claim_key).await? } else { Vec::new() },
            is_locked: volume.as_ref().is_some_and(|volume| lock::is_held_by(volume, uid(object))),
            moved: moved.clone(),
            volume,
            claim,
            local,
        })
    }

    async fn perform_step(&self, observed: &Observed, step: Step) -> Result<()> {
        let object = &observed.object;
        let target = &object.status.target_node;

        match step {
            Step::Start(plan) => self.start(object, plan).await,
            Step::CopyWhileRunning => {
                self.copy_all(observed, CopyPass::WhileRunning).await?;
                self.enter(object, MovePhase::Copied).await
            }
            Step::SealSource => self.seal_source(observed).await,
            Step::EvictPods => {
                for pod in observed.pods_to_evict() {
                    self.backend.evict(pod).await?;
                }
                self.update_status(object, clear_stall).await
            }
            Step::CopyRestAndVerify => {
                self.copy_all(observed, CopyPass::Verifying).await?;
                self.enter(object, MovePhase::Verified).await
            }
            Step::FinishTarget => {
                for volume in &observed.volumes {
                    self.backend.call(NodeCall::Finish, &volume.local, target, uid(object)).await?;
                }
                self.enter(object, MovePhase::Committed).await
            }
            Step::SwitchToTarget => self.switch_to_target(observed).await,

            Step::Succeed => {
                let succeed = |status: &mut VolumeMoveStatus| {
                    set_phase(status, MovePhase::CleaningUp);
                    status.result = Some(MoveResult::Moved);
                };
                self.update_status(object, succeed).await
            }
            Step::Abort(cause) => self.fail(object, MovePhase::Cancelling, &cause).await,
            Step::GiveUp(cause) => self.fail(object, MovePhase::CleaningUp, &cause).await,
            Step::Reject(cause) => self.fail(object, MovePhase::Finished, &cause).await,
            Step::SwitchToSource => {
                for (moved, volume) in observed.locked() {
                    self.backend.write_volume(&lock::assign(volume, &moved.source_node)).await?;
                }
                Ok(())
            }
            Step::UnsealSource => self.unseal_source(observed).await,

            Step::UnlockVolumes => {
                for (_, volume) in observed.locked() {
                    self.backend.write_volume(&lock::unlock(volume, uid(object))).await?;
                }
                Ok(())
            }
            Step::DeleteSpareCopies(copies) => {
                for copy in copies {
                    self.backend
                        .call(NodeCall::Discard, &copy.local, &copy.node, uid(object))
                        .await?;
                }
                self.finish(object).await
            }
            Step::RemoveFinalizer => {
                let mut object = self.read_unchanged(object).await?;
                object.metadata.finalizers.get_or_insert_default().retain(|name| name != FINALIZER);
                self.backend.write_move(&object).await
            }

            Step::Stall(cause) => Err(Error::Stalled(cause.message)),
            Step::ClearStall => self.update_status(object, clear_stall).await,
        }
    }

    async fn start(&self, object: &VolumeMove, plan: Plan) -> Result<()> {
        let mut latest = self.read_unchanged(object).await?;
        if !steps::has_finalizer(&latest) {
            latest.metadata.finalizers.get_or_insert_default().push(FINALIZER.to_owned());
            self.backend.write_move(&latest).await?;
        }

        // Of two moves that want the same volumes, the one that gets the first gets all.
        let mut volumes = Vec::from_iter(&plan.volumes);
        volumes.sort_by_key(|volume| volume.name());
        for volume in volumes {
            self.backend.write_volume(&lock::lock(volume, uid(object))).await?;
        }

        let record = |status: &mut VolumeMoveStatus| {
            set_phase(status, MovePhase::Copying);
            status.target_node.clone_from(&plan.target);
            status.volumes = plan.moved_volumes();
        };
        self.update_status(object, record).await
    }

    async fn copy_all(&self, observed: &Observed, pass: CopyPass) -> Result<()> {
        let object = &observed.object;
        let target = &object.status.target_node;

        for volume in &observed.volumes {
            let report = |sent_bytes| {
                self.update_status(object, move |status| {
                    let claim_name = volume.moved.claim_name.clone();
                    status.progress = Some(CopyProgress { claim_name, sent_bytes });
                    if sent_bytes > 0 {
                        clear_stall(status);
                    }
                })
            };
            report(0).await?;
            self.backend
                .call(NodeCall::Prepare, &volume.actual_size(), target, uid(object))
                .await?;

            let bytes = Arc::<AtomicU64>::default();
            let source = &volume.moved.source_node;
            let reporting = async {
                loop {
                    tokio::time::sleep(PROGRESS_INTERVAL).await;
                    let _only_informative = report(bytes.load(Ordering::Relaxed)).await;
                }
            };
            tokio::select! {
                biased;
                copied = self.backend.copy(pass, &volume.local, source, target, &bytes) => copied?,
                () = reporting => {}
            }
        }
        Ok(())
    }

    /// Afterwards, the replacements of the pods are scheduled to the target, and wait there.
    async fn seal_source(&self, observed: &Observed) -> Result<()> {
        let object = &observed.object;
        for (moved, volume) in observed.locked() {
            self.backend
                .call(NodeCall::Seal, &volume.local, &moved.source_node, uid(object))
                .await?;
            self.backend.write_volume(&lock::attract(volume, &object.status.target_node)).await?;
        }
        self.enter(object, MovePhase::Sealed).await
    }

    async fn switch_to_target(&self, observed: &Observed) -> Result<()> {
        let target = &observed.object.status.target_node;
        let mut switched = Vec::new();

        // The source may have reclaimed a deleted volume already, and the target never would.
        for (moved, volume) in observed.locked() {
            if volume.node == *target || !volume.is_deleted() {
                self.backend.write_volume(&lock::assign(volume, target)).await?;
                switched.push(&moved.volume_name);
            }
        }

        let record = |status: &mut VolumeMoveStatus| {
            set_phase(status, MovePhase::Switched);
            for moved in &mut status.volumes {
                moved.switched = switched.contains(&&moved.volume_name);
            }
        };
        self.update_status(&observed.object, record).await
    }

    async fn unseal_source(&self, observed: &Observed) -> Result<()> {
        let object = &observed.object;
        for volume in observed.volumes.iter().filter(|volume| volume.is_locked) {
            let source = &volume.moved.source_node;
            if volume.source != steps::CopyState::NodeRemoved {
                self.backend.call(NodeCall::Unseal, &volume.local, source, uid(object)).await?;
            }

            // These pods are not ready, and the target may be dead.
            for pod in volume.pods_outside(source) {
                self.backend.force_delete(pod).await?;
            }
        }

        let record = |status: &mut VolumeMoveStatus| {
            set_phase(status, MovePhase::CleaningUp);
            status.volumes.iter_mut().for_each(|moved| moved.switched = false);
        };
        self.update_status(object, record).await
    }

    async fn fail(&self, object: &VolumeMove, phase: MovePhase, cause: &Cause) -> Result<()> {
        let record = |status: &mut VolumeMoveStatus| {
            set_phase(status, phase);
            self.set_condition(status, FAILED, cause);
            status.result = Some(match cause.reason {
                MoveReason::Cancelled => MoveResult::Cancelled,
                _ => MoveResult::Failed,
            });
        };
        self.update_status(object, record).await
    }

    async fn finish(&self, object: &VolumeMove) -> Result<()> {
        let record = |status: &mut VolumeMoveStatus| {
            set_phase(status, MovePhase::Finished);
            if status.result == Some(MoveResult::Moved) {
                let message = format!("the data is on node {}", status.target_node);
                self.set_condition(status, COMPLETE, &Cause::new(MoveReason::Moved, message));
            }
        };
        self.update_status(object, record).await
    }

    async fn enter(&self, object: &VolumeMove, phase: MovePhase) -> Result<()> {
        self.update_status(object, |status| set_phase(status, phase)).await
    }

    fn set_condition(&self, status: &mut VolumeMoveStatus, type_: &str, cause: &Cause) {
        let condition = Condition::new(type_, true, cause.reason, &cause.message, self.clock.now());
        condition::set(&mut status.conditions, condition);
    }

    /// Reads a move again. Fails if its request or its phase has changed.
    async fn read_unchanged(&self, observed: &VolumeMove) -> Result<VolumeMove> {
        let latest = self.backend.read_move(&Key::from_meta(&observed.metadata)).await?;
        let latest = latest.ok_or(Error::MoveDeleted)?;
        if Request::of(&latest) != Request::of(observed)
            || latest.status.phase != observed.status.phase
        {
            return Err(Error::MoveChanged);
        }
        Ok(latest)
    }

    /// Changes the status, unless the request or the phase has changed since `observed`.
    async fn update_status(
        &self,
        observed: &VolumeMove,
        change: impl Fn(&mut VolumeMoveStatus),
    ) -> Result<()> {
        let mut retries = 0;
        loop {
            let mut latest = self.read_unchanged(observed).await?;
            change(&mut latest.status);

            match self.backend.write_status(&latest).await {
                Err(error) if error.is_conflict() && retries < MAX_CONFLICT_RETRIES => retries += 1,
                result => return Ok(result?),
            }
        }
    }
}

fn uid(object: &VolumeMove) -> &str {
    object.metadata.uid.as_deref().unwrap_or_default()
}

fn set_phase(status: &mut VolumeMoveStatus, phase: MovePhase) {
    status.phase = phase;
    status.progress = None;
    clear_stall(status);
}

fn clear_stall(status: &mut VolumeMoveStatus) {
    status.conditions.retain(|condition| condition.type_ != STALLED);
}
