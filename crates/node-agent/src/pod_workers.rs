//! The pod workers: one task per pod that observes the runtime, asks `pod::sync` for the next
//! actions, performs them and reports the status.
//!
//! A worker is woken by pod updates, container exits, probe results and its own timers. Its state,
//! including its `PodLifecycle`, is in memory only; after a restart it starts from what the runtime
//! and the pod's status report.
//!
//! `dispatcher` starts the workers and sends them updates through `registry`. Each sync runs in a
//! `sync_pod` span that names the pod and has a random `sync_id`.
//!
//! Upstream: `pkg/kubelet/pod_workers.go`.

mod actions;
mod allocation;
pub(crate) mod dispatcher;
mod lifecycle;
pub(crate) mod namespace_holds;
pub(crate) mod registry;
mod runtime_status;
pub mod start;
pub(crate) mod start_limiter;
mod status;
mod stop;
mod volume_refresh;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::{Client, EventType, Recorder};
use daemon::{Backoff, Context};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;
use well_known::annotations::NETWORK_OF;

use crate::allocation::AllocationManager;
use crate::cm::dra::DraManager;
use crate::cm::pod_cgroups::PodCgroupManager;
use crate::events::object_ref;
use crate::logs::deleted_pods::DeletedPodLogs;
use crate::logs::symlinks;
use crate::metrics::KubeletMetrics;
use crate::pod::eviction::EVICTED_REASON;
use crate::pod::node_info::NodeInfo;
use crate::pod::restart::{KillReason, should_restart};
use crate::pod::restart_limit::{ExitOutcome, exit_outcome};
use crate::pod::sync::{
    PodAction, PodActions, active_deadline_remaining, compute_orphan_actions, compute_pod_actions,
    is_done,
};
use crate::pod::{PodFailure, PodState, RuntimePod, RuntimeState, containers, find_container};
use crate::prober::manager::{ProbeManager, Prober};
use crate::runtime::{Error, Runtime};
use crate::static_pods::StaticPods;
use crate::status_manager::StatusManager;
use crate::volumes::VolumeManager;
use crate::volumes::watch_manager::{StaleFlag, WatchManager};
use allocation::PodAllocation;
use lifecycle::PodLifecycle;
use registry::{PodUpdates, WorkerRegistry};
use start::{ContainerStarter, StarterDependencies};
use status::ReportedStatus;
use volume_refresh::VolumeRefresh;

const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(20);

/// How often a failed cleanup is repeated before it is left to the next relist.
const CLEANUP_RETRIES: u32 = 10;

/// How long a shutdown waits for a container start that is in progress. A daemon has ten seconds to
/// stop.
const START_DRAIN_TIMEOUT: Duration = Duration::from_secs(8);

/// How often a pod is synced when nothing has happened.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);

/// How often a pod that is waiting for admission, such as for preemption victims to exit, is
/// synced.
const ADMISSION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often a deferred resize is retried.
const RESIZE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How often a pod checks whether the pod whose network it has joined was replaced.
const NETWORK_OWNER_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum number of consecutive syncs without a pause. Exceeding it indicates a bug.
const MAX_CONSECUTIVE_SYNCS: u32 = 200;

/// The components that pod workers call. Only `pod_workers` uses this struct.
pub(crate) struct WorkerDependencies {
    pub(crate) node: Arc<NodeInfo>,
    pub(crate) client: Client,
    pub(crate) runtime: Runtime,
    pub(crate) events: Recorder,
    pub(crate) workers: Arc<WorkerRegistry>,
    pub(crate) static_pods: Arc<StaticPods>,
    pub(crate) allocation: AllocationManager,
    pub(crate) cgroups: Arc<PodCgroupManager>,
    pub(crate) dra: Arc<DraManager>,
    pub(crate) volumes: VolumeManager,
    pub(crate) deleted_pod_logs: Arc<DeletedPodLogs>,
    pub(crate) watch_manager: Arc<WatchManager>,
    pub(crate) starter: Arc<StarterDependencies>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) status_manager: StatusManager,
    pub(crate) metrics: KubeletMetrics,
    pub(crate) ctx: Context,
}

/// What the worker does after a sync.
enum PodSyncResult {
    /// Sync again at once, because actions were performed.
    Again,
    /// Wait for an update, or at most this long.
    Wait(Option<Duration>),
    /// The pod has left the node, so the worker exits.
    Removed,
}

/// Syncs one pod until it has been removed from the node.
struct PodWorker {
    deps: Arc<WorkerDependencies>,
    uid: String,
    updates: Arc<PodUpdates>,
    lifecycle: PodLifecycle,
    /// The input of `pod::sync` and `pod::status` that neither the pod nor the runtime has.
    state: PodState,
    probes: ProbeManager,
    starter: ContainerStarter,
    last_sync: LastSync,
    status: ReportedStatus,
    containers: ContainerRecords,
    volumes: VolumeRefresh,
    resources: PodAllocation,
}

/// What one sync leaves for the next.
#[derive(Default)]
struct LastSync {
    /// The pod that was synced. `None` before the first sync.
    pod: Option<Arc<Pod>>,
    /// The pod and its runtime state, if the sync had nothing to do.
    idle: Option<(Arc<Pod>, RuntimePod)>,
    /// Whether to resync early, because an operation was attempted whose failure would not wake the
    /// worker.
    resync_soon: bool,
}

/// What the worker has done or learned about the pod's container instances.
#[derive(Default)]
struct ContainerRecords {
    /// The termination messages that have been read, by container ID.
    termination_messages: HashMap<String, String>,
    /// The last instance for which a `BackOff` event was recorded, by container name.
    reported_crashes: HashMap<String, String>,
    /// The started `preStop` hooks, by container ID. Each token is cancelled when its hook
    /// finishes.
    pre_stop_hooks: HashMap<String, CancellationToken>,
    /// The IDs of the containers that are known to have died of SIGKILL.
    killed: HashSet<String>,
    /// The number of OOM kills in the pod's cgroup when the last of those died.
    oom_kills: u64,
    /// The IDs of the containers whose background stop has finished.
    stopped: Arc<Mutex<Vec<String>>>,
}

impl PodWorker {
    fn new(deps: Arc<WorkerDependencies>, uid: String, updates: Arc<PodUpdates>) -> Self {
        let volumes_stale = StaleFlag::new(updates.wake.clone());
        let probes = ProbeManager::new(deps.prober.clone(), updates.wake.clone());
        let starter = ContainerStarter::new(deps.starter.clone(), volumes_stale.clone());
        let state = PodState { start_time: Some(deps.ctx.clock.now()), ..PodState::default() };

        Self {
            status: ReportedStatus::new(deps.ctx.clock.monotonic()),
            deps,
            uid,
            updates,
            lifecycle: PodLifecycle::SyncPod,
            state,
            probes,
            starter,
            last_sync: LastSync::default(),
            containers: ContainerRecords::default(),
            volumes: VolumeRefresh { stale: volumes_stale, refreshed_at: None },
            resources: PodAllocation::default(),
        }
    }

    /// Runs until the pod has been cleaned up, or until shutdown.
    async fn run(mut self) {
        let shutdown = self.deps.ctx.shutdown.clone();
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut consecutive_syncs = 0;

        loop {
            let span = self.new_sync_span();
            let operation = if self.last_sync.pod.is_none() { "create" } else { "sync" };
            let started = self.deps.ctx.clock.monotonic();

            // An abandoned container start would fail a pod whose `restartPolicy` is `Never`.
            let cancellation_point = self.starter.cancellation_point();
            let stopped = async {
                shutdown.cancelled().await;
                let _hung = tokio::time::timeout(START_DRAIN_TIMEOUT, cancellation_point).await;
            };
            let result = tokio::select! {
                biased;
                () = stopped => return,
                result = self.sync_pod().instrument(span.clone()) => result,
            };
            consecutive_syncs += 1;

            let duration = self.deps.ctx.clock.monotonic().saturating_sub(started);
            self.deps.metrics.record_pod_sync(operation, duration);

            let wait = match result {
                Ok(PodSyncResult::Removed) => return,
                Ok(PodSyncResult::Again) if consecutive_syncs < MAX_CONSECUTIVE_SYNCS => continue,
                Ok(PodSyncResult::Again) => MAX_BACKOFF,
                Ok(PodSyncResult::Wait(wait)) => {
                    backoff.reset();
                    let max_wait = if std::mem::take(&mut self.last_sync.resync_soon) {
                        volume_refresh::VOLUME_POLL_INTERVAL
                    } else {
                        RESYNC_PERIOD
                    };
                    wait.unwrap_or(max_wait).min(max_wait)
                }
                Err(error) => {
                    tracing::warn!(parent: &span, %error, "failed to sync pod");
                    backoff.delay()
                }
            };

            drop(span);
            consecutive_syncs = 0;
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = self.updates.wake.notified() => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Returns the span for one sync. `sync_pod` records the `pod` field.
    fn new_sync_span(&self) -> tracing::Span {
        tracing::info_span!(
            "sync_pod",
            pod = tracing::field::Empty,
            pod_uid = %self.uid,
            sync_id = %format_args!("{:016x}", rand::random::<u64>()),
        )
    }

    /// Runs one sync of the pod. Corresponds to the kubelet's `syncPod`.
    async fn sync_pod(&mut self) -> Result<PodSyncResult, Error> {
        let initial_pod = self.updates.desired_pod();
        if let Some(pod) = &initial_pod {
            record_pod_in_span(crate::pod::namespace(pod), crate::pod::name(pod));
        }

        // Report exits first, so that endpoints drop the pod before the runtime has cleaned up.
        self.report_early_exits();
        let mut runtime_pod = self.runtime_status().await?;
        let now = self.deps.ctx.clock.now();
        let Some(pod) = self.updates.desired_pod() else {
            if initial_pod.is_none() && !runtime_pod.name.is_empty() {
                record_pod_in_span(&runtime_pod.namespace, &runtime_pod.name);
            }
            return self.sync_orphaned_pod(&runtime_pod, now).await;
        };

        self.restore_removed_containers(&pod, &mut runtime_pod, now);
        self.handle_eviction(&pod);
        self.state.suspend_grace_seconds = *self.updates.suspend_grace_seconds.lock();
        if self.admit_pod(&pod, &runtime_pod).is_pending() {
            return Ok(PodSyncResult::Wait(Some(ADMISSION_POLL_INTERVAL)));
        }

        let pod = self.with_admitted_resources(pod);
        self.state.probes = self.probes.results();
        self.state.observe_deletion(&pod, now);

        self.enforce_active_deadline(&pod, &runtime_pod, now);
        self.handle_pod_update(&pod);
        self.record_backoff_events(&pod, &runtime_pod, now);
        self.check_network_owner(&pod, &runtime_pod).await;

        let actions = compute_pod_actions(&pod, &runtime_pod, &self.state, now);
        self.lifecycle = self.lifecycle.advance(&pod, &self.state, &actions);
        if actions.is_terminated {
            // Release the devices before reporting termination, because other pods may then be
            // given them.
            self.release_resources(&pod).await?;
        } else if actions.steps.is_empty()
            && self.state.stopping.is_empty()
            && runtime_pod.has_running_containers()
        {
            self.resize_pod_cgroup(&pod);
        }

        self.report_status(&pod, &runtime_pod, now);
        let is_suspended = self.state.suspend_grace_seconds.is_some()
            && actions.steps.is_empty()
            && !runtime_pod.has_running_containers();
        self.updates.is_suspended.store(is_suspended, Ordering::SeqCst);

        // Do this after reporting, so that `ErrImagePull` is visible once. That status update
        // triggers the next sync.
        self.mark_image_pull_backoff(&pod, now);
        let is_active = self.lifecycle == PodLifecycle::SyncPod;
        self.probes.sync_probes(&pod, &runtime_pod, is_active);

        if actions.steps.is_empty()
            || (self.lifecycle == PodLifecycle::Deleted
                && actions.steps == [PodAction::FinishDeletion])
        {
            // A container needs its token and its configuration for as long as it runs.
            if self.lifecycle.has_volumes() && runtime_pod.has_running_containers() {
                self.refresh_volumes(&pod, &runtime_pod).await;
            }
            if actions.is_terminated {
                self.release_volumes(&pod).await?;
            }

            let wait = self.next_sync_delay(&actions, &pod, now);
            self.last_sync.idle = Some((pod, runtime_pod));
            return Ok(PodSyncResult::Wait(wait));
        }

        if actions.steps.iter().any(|step| matches!(step, PodAction::CreateSandbox { .. })) {
            // Creating the sandbox also sets up the volumes from fresh data.
            self.volumes.refreshed_at = Some(self.deps.ctx.clock.monotonic());
        }

        self.execute_actions(&pod, &runtime_pod, actions, now).await?;
        Ok(PodSyncResult::Again)
    }

    /// Finds the containers that must restart to follow the pod whose network they share.
    async fn check_network_owner(&mut self, pod: &Pod, runtime_pod: &RuntimePod) {
        match Box::pin(self.deps.runtime.containers_in_replaced_network(pod, runtime_pod)).await {
            Ok(ids) => self.state.in_replaced_network = ids,
            Err(error) => tracing::debug!(%error, "failed to find the owner of the pod's network"),
        }
    }

    /// Marks the pod as failed if it has run for longer than `activeDeadlineSeconds`.
    fn enforce_active_deadline(&mut self, pod: &Pod, runtime_pod: &RuntimePod, now: Timestamp) {
        const REASON: &str = "DeadlineExceeded";
        const MESSAGE: &str = "Pod was active on the node longer than the specified deadline";

        let remaining = active_deadline_remaining(pod, &self.state, now);
        let has_expired = remaining.is_some_and(|remaining| !remaining.is_positive());
        if has_expired && !is_done(pod, runtime_pod) && self.state.evicted.is_none() {
            self.state.evicted =
                Some(PodFailure { reason: REASON.to_owned(), message: MESSAGE.to_owned() });
            self.record_event(pod, None, EventType::Normal, REASON, MESSAGE);
        }
    }

    /// Tears down the volumes of a terminated pod, because other pods may be waiting for them.
    async fn release_volumes(&mut self, pod: &Pod) -> Result<(), Error> {
        self.deps.watch_manager.unregister_pod(&self.uid);

        // Wait until the terminal phase is stored, because an agent restart would otherwise revive
        // the pod. Evictions do not wait: a full disk may also block the store.
        let may_release_early =
            self.state.evicted.as_ref().is_none_or(|failure| failure.reason == EVICTED_REASON);
        if self.lifecycle == PodLifecycle::Terminated
            && (may_release_early || crate::pod::sync::has_terminal_phase(pod))
        {
            let released = self.deps.volumes.tear_down(&self.uid).await;
            released.map_err(Error::other)?;
            self.lifecycle = PodLifecycle::Finished;
        }

        Ok(())
    }

    /// Releases the pod's exclusive CPUs, memory, devices and ResourceClaims.
    async fn release_resources(&self, pod: &Pod) -> Result<(), Error> {
        self.deps.allocation.release_exclusive_resources(&self.uid);
        self.deps.dra.unprepare_resources(&self.uid).await.map_err(|error| {
            let message = format!("unprepare dynamic resources: {error}");
            self.record_event(
                pod,
                None,
                EventType::Warning,
                "FailedKillPod",
                format!("error killing pod: {message}"),
            );

            Error::other(message)
        })
    }

    /// Returns the time until the next timer-driven sync, if one is needed.
    fn next_sync_delay(&self, actions: &PodActions, pod: &Pod, now: Timestamp) -> Option<Duration> {
        let deadline = active_deadline_remaining(pod, &self.state, now)
            .filter(|remaining| remaining.is_positive());
        let waits = [actions.resync_after, deadline];
        let soonest = waits.into_iter().flatten().min().and_then(|w| Duration::try_from(w).ok());
        let refresh = self.next_refresh(pod);
        let deferred =
            self.state.resize_rejection.as_ref().filter(|error| error.reason == "Deferred");
        let shares_network = NETWORK_OF.is_set(&pod.metadata) && !actions.is_terminated;
        let network = shares_network.then_some(NETWORK_OWNER_POLL_INTERVAL);

        [soonest, refresh, network, deferred.map(|_| RESIZE_POLL_INTERVAL)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Stops and removes a pod that exists only in the runtime.
    async fn sync_orphaned_pod(
        &mut self,
        runtime_pod: &RuntimePod,
        now: Timestamp,
    ) -> Result<PodSyncResult, Error> {
        self.probes.stop_all();
        self.deps.watch_manager.unregister_pod(&self.uid);

        let actions = compute_orphan_actions(runtime_pod, &self.state, now);
        if actions.steps.is_empty() {
            return Ok(PodSyncResult::Wait(None));
        }

        for step in actions.steps {
            match step {
                PodAction::Stop { id, name, grace_seconds, .. } => {
                    let grace = Duration::from_secs(u64::try_from(grace_seconds).unwrap_or(0));
                    tracing::info!(name, "stopping container of orphaned pod");
                    self.spawn_stop(runtime_pod, id, grace, None);
                }
                PodAction::StopSandbox { id } => self.deps.runtime.stop_sandbox(&id).await?,
                PodAction::RemoveSandbox { id } => self.deps.runtime.remove_sandbox(&id).await?,
                PodAction::RemoveContainer { id } => {
                    self.deps.runtime.remove_container(&id).await?
                }
                PodAction::ForgetOrphan => {
                    self.clean_up().await;
                    return Ok(PodSyncResult::Removed);
                }
                PodAction::CreateSandbox { .. }
                | PodAction::Start { .. }
                | PodAction::Resize { .. }
                | PodAction::FinishDeletion => {}
            }
        }

        Ok(PodSyncResult::Again)
    }

    /// Removes the pod's volumes, cgroups, logs and assignments. Failures are retried briefly,
    /// and then after the next relist.
    async fn clean_up(&self) {
        let deps = &self.deps;

        // Just after a restart, a volume's CSI driver may not have registered again yet.
        let mut removed = self.remove_pod_files_and_cgroups().await;
        for _ in 0..CLEANUP_RETRIES {
            if removed.is_ok() || deps.ctx.shutdown.is_cancelled() {
                break;
            }

            tokio::time::sleep(INITIAL_BACKOFF).await;
            removed = self.remove_pod_files_and_cgroups().await;
        }
        if let Err(error) = removed {
            tracing::warn!(%error, "failed to clean up pod");
        }

        deps.allocation.release_exclusive_resources(&self.uid);
        if let Err(error) = deps.dra.unprepare_resources(&self.uid).await {
            tracing::warn!(%error, "failed to unprepare pod's ResourceClaims");
        }

        deps.workers.unindex_containers(&self.uid);
        deps.allocation.remove_pod(&self.uid);
        self.probes.remove_metrics(&self.uid);
    }

    async fn remove_pod_files_and_cgroups(&self) -> std::io::Result<()> {
        let deps = &self.deps;
        deps.volumes.remove_pod_files(&self.uid).await?;
        deps.cgroups.remove_pod_cgroup(&self.uid).await?;
        self.retire_logs().await?;
        deps.volumes.remove_pod_dir(&self.uid)
    }

    /// Moves the pod's logs to those of the deleted pods, where log collectors do not look.
    async fn retire_logs(&self) -> std::io::Result<()> {
        let deps = self.deps.clone();
        let uid = self.uid.clone();
        let moving = self.deps.ctx.tasks.spawn_blocking(move || {
            if let Some(dir) = symlinks::find_pod_log_dir(&deps.node.log_dir, &uid)
                && let Err(error) = deps.deleted_pod_logs.keep(&dir, &uid)
            {
                tracing::warn!(%error, pod_uid = uid, "failed to keep the logs of a deleted pod");
            }
            symlinks::remove_pod_logs(&deps.node.log_dir, &uid)
        });
        moving.await.map_err(std::io::Error::other)?
    }

    /// Reacts to changes in the pod since the previous sync.
    fn handle_pod_update(&mut self, pod: &Arc<Pod>) {
        let Some(previous_pod) = self.last_sync.pod.replace(pod.clone()) else {
            return self.deps.watch_manager.register_pod(pod, &self.volumes.stale);
        };

        let old = &previous_pod.metadata;
        let new = &pod.metadata;
        if old.labels != new.labels
            || old.annotations != new.annotations
            || previous_pod.spec != pod.spec
        {
            // Downward API volumes may show these fields.
            self.volumes.stale.set();
        }

        // A new image or new resources reset the container's backoff.
        let previous_containers = previous_pod.spec.iter().flat_map(containers);
        for ((_, old), (_, new)) in previous_containers.zip(pod.spec.iter().flat_map(containers)) {
            if old.image != new.image || old.resources != new.resources {
                self.state.backoff.remove(&new.name);
                self.state.retry_at.remove(&new.name);
            }
        }
    }

    /// Turns `ErrImagePull` into `ImagePullBackOff` while a failed pull is backing off.
    fn mark_image_pull_backoff(&mut self, pod: &Pod, now: Timestamp) {
        let mut backoff_events = Vec::new();
        for (name, waiting) in &mut self.state.waiting {
            let is_backing_off = self.state.retry_at.get(name).is_some_and(|at| *at > now);
            if is_backing_off && waiting.reason == "ErrImagePull" {
                let image = pod.spec.iter().flat_map(containers).find(|(_, c)| c.name == *name);
                let image = image.and_then(|(_, c)| c.image.clone()).unwrap_or_default();
                waiting.reason = "ImagePullBackOff".to_owned();

                let message = format!("Back-off pulling image {image:?}");
                waiting.message = format!("{message}: ErrImagePull: {}", waiting.message);
                backoff_events.push((name.clone(), message));
            }
        }

        for (name, message) in backoff_events {
            self.record_event(pod, Some(&name), EventType::Normal, "BackOff", message);
            self.record_event(
                pod,
                Some(&name),
                EventType::Warning,
                "Failed",
                "Error: ImagePullBackOff",
            );
        }
    }

    /// Records one `BackOff` event for each exited instance whose restart is delayed.
    fn record_backoff_events(&mut self, pod: &Pod, runtime_pod: &RuntimePod, now: Timestamp) {
        let backing_off = self.state.backoff.iter().filter_map(|(name, backoff)| {
            let instance = runtime_pod
                .latest(name)
                .filter(|instance| instance.state == RuntimeState::Exited)?;
            backoff.remaining(instance.finished_at?, now)?;

            let spec =
                pod.spec.as_ref().filter(|_| instance.stop_reason != Some(KillReason::Ending))?;
            let (container_type, container) = find_container(pod, name)?;
            let is_unreported = self.containers.reported_crashes.get(name) != Some(&instance.id);

            let restarts = match exit_outcome(pod, runtime_pod, &self.state, instance, now) {
                Some(outcome) => outcome == ExitOutcome::Restart,
                None => should_restart(spec, container_type, &container, instance),
            };
            (is_unreported && restarts).then(|| (name.clone(), instance.id.clone()))
        });

        for (name, id) in backing_off.collect::<Vec<_>>() {
            let namespace = crate::pod::namespace(pod);
            let pod_name = crate::pod::name(pod);
            let message = format!(
                "Back-off restarting failed container {name} in pod {pod_name}_{namespace}({})",
                self.uid
            );
            self.record_event(pod, Some(&name), EventType::Warning, "BackOff", message);
            self.containers.reported_crashes.insert(name, id);
        }
    }

    fn record_event(
        &self,
        pod: &Pod,
        container: Option<&str>,
        event_type: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        self.deps.events.record(object_ref(pod, container), event_type, reason, message);
    }
}

/// Records `namespace/name` in the current `sync_pod` span.
fn record_pod_in_span(namespace: &str, name: &str) {
    tracing::Span::current().record("pod", format_args!("{namespace}/{name}"));
}
