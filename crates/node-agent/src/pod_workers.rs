//! The pod workers: one task per pod that observes the runtime, asks `pod::sync` for the next
//! actions, performs them and reports the status.
//!
//! A worker is woken by pod updates, container exits, probe results and its own timers. Its state
//! is in memory only (`PodState`); after a restart it starts from what the runtime reports.
//!
//! `dispatcher` starts the workers and sends them updates through `registry`. Each sync runs in a
//! `sync_pod` span that names the pod and has a random `sync_id`.
//!
//! Upstream: `pkg/kubelet/pod_workers.go`.

mod allocation;
pub(crate) mod dispatcher;
pub(crate) mod registry;
mod runtime_status;
pub mod start;
pub(crate) mod start_limiter;
mod stop;
mod volume_refresh;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use client::EventType;
use client::client::{Client, DeleteOptions};
use client::events::Recorder;
use daemon::{Backoff, Context};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use crate::allocation::AllocationManager;
use crate::cm::dra::DraManager;
use crate::cm::pod_cgroups::PodCgroupManager;
use crate::events::object_ref;
use crate::metrics::KubeletMetrics;
use crate::pod::eviction::EVICTED_REASON;
use crate::pod::limits::{POD_TOO_LARGE, SetupError};
use crate::pod::restart::should_restart;
use crate::pod::runtime_config::NodeInfo;
use crate::pod::status::{generate_pod_status, resize_event, status_merge_patch};
use crate::pod::sync::{
    KillReason, PodAction, PodActions, active_deadline_remaining, compute_orphan_actions,
    compute_pod_actions, is_done,
};
use crate::pod::{PodFailure, PodState, RuntimePod, RuntimeState, containers, find_container};
use crate::prober::manager::{ProbeManager, Prober};
use crate::runtime::{Error, Runtime};
use crate::static_pods::StaticPods;
use crate::status_manager::{RejectionFlag, StatusManager};
use crate::volumes::VolumeManager;
use crate::volumes::watch_manager::{StaleFlag, WatchManager};
use registry::{PodUpdates, WorkerRegistry};
use start::{ContainerPlacement, ContainerStarter, SandboxFailure, StarterDependencies};

const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(20);

/// How often a failed cleanup is repeated before it is left to the next relist.
const CLEANUP_RETRIES: u32 = 10;

/// How often a pod is synced when nothing has happened.
const RESYNC_PERIOD: Duration = Duration::from_secs(60);

/// How often a pod that is waiting for admission, such as for preemption victims to exit, is
/// synced.
const ADMISSION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often a deferred resize is retried.
const RESIZE_POLL_INTERVAL: Duration = Duration::from_secs(2);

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
    state: PodState,
    /// The status that was last queued. `None` if the next patch must not rely on it.
    last_status: Option<PodStatus>,
    status_rejected: RejectionFlag,
    /// The UID of the mirror pod that `last_status` was queued for.
    last_mirror_uid: Option<String>,
    /// The pod and its runtime state after the last sync that had nothing to do.
    last_idle: Option<(Arc<Pod>, RuntimePod)>,
    probes: ProbeManager,
    termination_messages: HashMap<String, String>,
    /// The last instance for which a `BackOff` event was recorded, by container name.
    reported_crashes: HashMap<String, String>,
    /// The pod from the previous sync.
    previous_pod: Option<Arc<Pod>>,
    /// The limits applied to the pod cgroup after the last spec change.
    applied_pod_limits: Option<String>,
    /// The started `preStop` hooks, by container ID. Each token is cancelled when its hook
    /// finishes.
    pre_stop_hooks: HashMap<String, CancellationToken>,
    /// The IDs of the containers whose background stop has finished.
    stopped_containers: Arc<Mutex<Vec<String>>>,
    starter: ContainerStarter,
    /// When the worker started. `None` once the pod's start latency has been recorded.
    first_seen: Option<Duration>,
    deletion_finished: bool,
    /// Whether the pod's volumes have been torn down.
    volumes_released: bool,
    volumes_stale: StaleFlag,
    /// The UIDs of the pods that are being preempted for this one.
    preemption_victims: HashSet<String>,
    /// When the volumes were last refreshed. `None` for a newly adopted pod.
    volumes_refreshed_at: Option<Duration>,
    /// Whether to resync early, because an operation was attempted whose failure would not wake the
    /// worker.
    resync_soon: bool,
}

impl PodWorker {
    fn new(deps: Arc<WorkerDependencies>, uid: String, updates: Arc<PodUpdates>) -> Self {
        let volumes_stale = StaleFlag::new(updates.wake.clone());
        let probes = ProbeManager::new(deps.prober.clone(), updates.wake.clone());
        let starter = ContainerStarter::new(deps.starter.clone(), volumes_stale.clone());
        let state = PodState { start_time: Some(deps.ctx.clock.now()), ..PodState::default() };

        Self {
            first_seen: Some(deps.ctx.clock.monotonic()),
            deps,
            uid,
            updates,
            state,
            last_status: None,
            status_rejected: RejectionFlag::default(),
            last_mirror_uid: None,
            last_idle: None,
            probes,
            termination_messages: HashMap::new(),
            reported_crashes: HashMap::new(),
            previous_pod: None,
            applied_pod_limits: None,
            pre_stop_hooks: HashMap::new(),
            stopped_containers: Arc::default(),
            starter,
            deletion_finished: false,
            volumes_released: false,
            preemption_victims: HashSet::new(),
            volumes_stale,
            volumes_refreshed_at: None,
            resync_soon: false,
        }
    }

    /// Runs until the pod has been cleaned up, or until shutdown.
    async fn run(mut self) {
        let shutdown = self.deps.ctx.shutdown.clone();
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        let mut consecutive_syncs = 0;

        loop {
            let span = self.new_sync_span();
            let operation = if self.previous_pod.is_none() { "create" } else { "sync" };
            let started = self.deps.ctx.clock.monotonic();
            let result = tokio::select! {
                () = shutdown.cancelled() => return,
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
                    let max_wait = if std::mem::take(&mut self.resync_soon) {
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
        let runtime_pod = self.runtime_status().await?;
        let now = self.deps.ctx.clock.now();
        let Some(pod) = self.updates.desired_pod() else {
            if initial_pod.is_none() && !runtime_pod.name.is_empty() {
                record_pod_in_span(&runtime_pod.namespace, &runtime_pod.name);
            }
            return self.sync_orphaned_pod(&runtime_pod, now).await;
        };

        self.handle_eviction(&pod);
        if self.admit_pod(&pod, &runtime_pod).is_pending() {
            return Ok(PodSyncResult::Wait(Some(ADMISSION_POLL_INTERVAL)));
        }

        let pod = self.with_admitted_resources(pod);
        self.state.probes = self.probes.results();
        self.state.observe_deletion(&pod, now);

        self.enforce_active_deadline(&pod, &runtime_pod, now);
        self.handle_pod_update(&pod);
        self.record_backoff_events(&pod, &runtime_pod, now);

        let actions = compute_pod_actions(&pod, &runtime_pod, &self.state, now);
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

        // Do this after reporting, so that `ErrImagePull` is visible once. That status update
        // triggers the next sync.
        self.mark_image_pull_backoff(&pod, now);
        let is_active = pod.metadata.deletion_timestamp.is_none() && self.state.evicted.is_none();
        self.probes.sync_probes(&pod, &runtime_pod, is_active);

        if actions.steps.is_empty()
            || (self.deletion_finished && actions.steps == [PodAction::FinishDeletion])
        {
            if is_active && runtime_pod.has_running_containers() {
                self.refresh_volumes(&pod, &runtime_pod).await;
            }
            if actions.is_terminated {
                self.release_volumes(&pod).await?;
            }

            let wait = self.next_sync_delay(&actions, &pod, now);
            self.last_idle = Some((pod, runtime_pod));
            return Ok(PodSyncResult::Wait(wait));
        }

        if actions.steps.iter().any(|step| matches!(step, PodAction::CreateSandbox { .. })) {
            // Creating the sandbox also sets up the volumes from fresh data.
            self.volumes_refreshed_at = Some(self.deps.ctx.clock.monotonic());
        }

        self.execute_actions(&pod, &runtime_pod, actions, now).await?;
        Ok(PodSyncResult::Again)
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

    /// Records how long the pod took to start, when its status first leaves `Pending`.
    fn record_start_latency(&mut self, pod: &Pod, desired: &PodStatus) {
        let stored_phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let has_started = matches!(desired.phase.as_deref(), Some("Running" | "Succeeded"));

        if stored_phase == Some("Pending")
            && has_started
            && let Some(first_seen) = self.first_seen.take()
        {
            self.deps
                .metrics
                .record_pod_start(self.deps.ctx.clock.monotonic().saturating_sub(first_seen));
        }
    }

    /// Tears down the volumes of a terminated pod, because other pods may be waiting for them.
    async fn release_volumes(&mut self, pod: &Pod) -> Result<(), Error> {
        self.deps.watch_manager.unregister_pod(&self.uid);

        // Wait until the terminal phase is stored, because an agent restart would otherwise revive
        // the pod. Evictions do not wait: a full disk may also block the store.
        let may_release_early =
            self.state.evicted.as_ref().is_none_or(|failure| failure.reason == EVICTED_REASON);
        if !self.volumes_released
            && (may_release_early || crate::pod::sync::has_terminal_phase(pod))
        {
            let released = self.deps.volumes.tear_down(&self.uid).await;
            released.map_err(Error::other)?;
            self.volumes_released = true;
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

        [soonest, refresh, deferred.map(|_| RESIZE_POLL_INTERVAL)].into_iter().flatten().min()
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
        crate::logs::symlinks::remove_pod_logs(&deps.node.log_dir, &self.uid)?;
        deps.volumes.remove_pod_dir(&self.uid)
    }

    /// Reacts to changes in the pod since the previous sync.
    fn handle_pod_update(&mut self, pod: &Arc<Pod>) {
        let Some(previous_pod) = self.previous_pod.replace(pod.clone()) else {
            return self.deps.watch_manager.register_pod(pod, &self.volumes_stale);
        };

        let old = &previous_pod.metadata;
        let new = &pod.metadata;
        if old.labels != new.labels
            || old.annotations != new.annotations
            || previous_pod.spec != pod.spec
        {
            // Downward API volumes may show these fields.
            self.volumes_stale.set();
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
            let is_unreported = self.reported_crashes.get(name) != Some(&instance.id);

            (is_unreported && should_restart(spec, container_type, &container, instance))
                .then(|| (name.clone(), instance.id.clone()))
        });

        for (name, id) in backing_off.collect::<Vec<_>>() {
            let namespace = crate::pod::namespace(pod);
            let pod_name = crate::pod::name(pod);
            let message = format!(
                "Back-off restarting failed container {name} in pod {pod_name}_{namespace}({})",
                self.uid
            );
            self.record_event(pod, Some(&name), EventType::Warning, "BackOff", message);
            self.reported_crashes.insert(name, id);
        }
    }

    /// Computes the pod's status and queues a patch if it has changed.
    fn report_status(&mut self, pod: &Pod, runtime_pod: &RuntimePod, now: Timestamp) {
        // Start afresh after a rejected or lost patch, and for a new mirror pod, which has no status
        // yet.
        let mirror = self.updates.mirror_pod();
        let mirror_uid = mirror.as_deref().map(crate::pod::uid);
        let is_in_doubt = self.updates.take_status_in_doubt();
        if self.status_rejected.take()
            || is_in_doubt
            || mirror_uid != self.last_mirror_uid.as_deref()
        {
            self.last_status = None;
            self.last_mirror_uid = mirror_uid.map(str::to_owned);
        }

        let api_pod = mirror.as_deref().unwrap_or(pod);
        if mirror.is_none() && self.deps.static_pods.contains(&self.uid) {
            return; // The static pod has no mirror pod to update yet.
        }

        let mut desired = generate_pod_status(pod, runtime_pod, &self.state, &self.deps.node, now);
        self.record_start_latency(pod, &desired);
        let last_status = self.last_status.as_ref().or(pod.status.as_ref());

        // A terminated pod keeps its IPs, even if it finished before the cache showed them.
        let is_terminal = matches!(desired.phase.as_deref(), Some("Succeeded" | "Failed"));
        if let Some(last_status) = last_status.filter(|_| is_terminal && desired.pod_ip.is_none()) {
            desired.pod_ip.clone_from(&last_status.pod_ip);
            desired.pod_ips.clone_from(&last_status.pod_ips);
        }

        if let Some((reason, message)) = resize_event(pod, last_status, &desired) {
            self.record_event(pod, None, EventType::Normal, reason, message);
        }

        // The control plane may overwrite `Ready` after our write, if it has not yet seen the node
        // as ready.
        let is_ready = |status: &PodStatus| {
            status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
        };
        self.resync_soon |= is_ready(&desired) && !pod.status.as_ref().is_some_and(is_ready);

        if let Some(patch) = status_merge_patch(last_status, &desired) {
            self.deps.metrics.record_terminations(last_status, &desired);
            self.deps.status_manager.enqueue(api_pod, patch, self.status_rejected.clone());
            self.last_status = Some(desired);
            self.resync_soon = true;
        }
    }

    /// Performs the computed actions in order.
    async fn execute_actions(
        &mut self,
        pod: &Arc<Pod>,
        runtime_pod: &RuntimePod,
        actions: PodActions,
        now: Timestamp,
    ) -> Result<(), Error> {
        for step in actions.steps {
            tracing::debug!(?step, "executing pod action");
            match step {
                PodAction::CreateSandbox { attempt } => self.create_sandbox(pod, attempt).await?,
                PodAction::StopSandbox { id } => self.deps.runtime.stop_sandbox(&id).await?,
                PodAction::RemoveSandbox { id } => self.deps.runtime.remove_sandbox(&id).await?,
                PodAction::RemoveContainer { id } => {
                    if let Some(instance) =
                        runtime_pod.containers.iter().find(|instance| instance.id == id)
                        && let Err(error) = crate::logs::symlinks::remove_container_logs(
                            &self.deps.node.log_dir,
                            instance,
                        )
                    {
                        tracing::warn!(%error, container = id, "failed to remove container log");
                    }

                    self.deps.runtime.remove_container(&id).await?;
                }
                PodAction::Start { name, attempt, last_exit, sandbox } => {
                    if let Some(last_exit) = last_exit {
                        let backoff = self.state.backoff.entry(name.clone()).or_default();
                        backoff.record_restart(last_exit, now);
                    }

                    // The new instance may need a larger pod cgroup. The kernel may reject that
                    // until other containers have shrunk.
                    let _best_effort =
                        (attempt > 0).then(|| self.deps.cgroups.ensure_pod_cgroup(pod));
                    let updates = self.updates.clone();
                    let remaining = active_deadline_remaining(pod, &self.state, now)
                        .map_or(Duration::MAX, SignedDuration::unsigned_abs);

                    let cancellation_point = self.starter.cancellation_point();
                    let mut is_interrupted = false;
                    let cancelled = async {
                        let _expired = tokio::time::timeout(remaining, updates.interrupted()).await;
                        is_interrupted = true;
                        cancellation_point.await;
                    };

                    tokio::select! {
                        biased;
                        () = cancelled => {}
                        () = self.start_container(pod, runtime_pod, &name, attempt, &sandbox) => {}
                    }
                    if is_interrupted {
                        return Ok(());
                    }
                }
                PodAction::Stop { id, name, grace_seconds, reason } => {
                    self.kill_container(pod, runtime_pod, id, &name, grace_seconds, reason);
                }
                PodAction::Resize { id, name } => self.resize_container(pod, &id, &name).await?,
                PodAction::FinishDeletion => self.finish_deletion(pod).await?,
                PodAction::ForgetOrphan => {}
            }
        }

        Ok(())
    }

    /// Creates the pod's directory, cgroup and sandbox. A failure is recorded in the pod's state
    /// and as an event.
    async fn create_sandbox(&mut self, pod: &Arc<Pod>, attempt: u32) -> Result<(), Error> {
        if attempt > 0 {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            self.record_event(pod, None, EventType::Normal, "SandboxChanged", text);
        }

        if let Err(error) = self
            .deps
            .volumes
            .create_pod_dir(&self.uid)
            .and_then(|()| self.deps.cgroups.ensure_pod_cgroup(pod))
        {
            tracing::warn!(%error, "failed to create pod cgroup");
        }

        self.state.exceeded_limit = None;
        match self.starter.create_sandbox(pod, attempt).await {
            Ok(_) => {
                self.state.sandbox_error = None;
                Ok(())
            }
            Err(SandboxFailure { mut reason, error }) => {
                let message = error.to_string();
                if let SetupError::TooLarge(limit) = error {
                    reason = POD_TOO_LARGE;
                    self.state.exceeded_limit = Some(limit);
                }

                self.state.sandbox_error = Some(message.clone());
                self.record_event(pod, None, EventType::Warning, reason, message.clone());
                Err(Error::other(message))
            }
        }
    }

    /// Starts one container. A failure becomes its waiting reason and delays the next attempt.
    async fn start_container(
        &mut self,
        pod: &Arc<Pod>,
        runtime_pod: &RuntimePod,
        name: &str,
        attempt: u32,
        sandbox: &str,
    ) {
        let Some((container_type, container)) = find_container(pod, name) else { return };
        let ips = runtime_pod.sandboxes.first().map(|s| s.ips.clone()).unwrap_or_default();
        let placement = ContainerPlacement {
            sandbox,
            target_id: ephemeral_target_id(pod, name, runtime_pod),
            ips,
        };

        match self
            .starter
            .start_container(pod, container_type, &container, attempt, placement)
            .await
        {
            Ok(()) => {
                self.state.waiting.remove(name);
                self.state.retry_at.remove(name);
            }
            Err(failure) => {
                let retry_at = self.deps.ctx.clock.now().checked_add(failure.retry_after);
                if let Ok(retry_at) = retry_at {
                    self.state.retry_at.insert(name.to_owned(), retry_at);
                }
                if let Some(message) = failure.event_message() {
                    self.record_event(pod, Some(name), EventType::Warning, "Failed", message);
                }

                self.state.waiting.insert(name.to_owned(), failure.waiting);
            }
        }
    }

    /// Completes the deletion of a terminated pod in the API server.
    async fn finish_deletion(&mut self, pod: &Pod) -> Result<(), Error> {
        // The pod stays until its volumes are unmounted. Once it is gone, they may be detached, or
        // mounted by its replacement on another node.
        if let Err(error) = self.deps.volumes.tear_down(&self.uid).await {
            let message = format!("failed to tear down the pod's volumes: {error}");
            self.record_event(pod, None, EventType::Warning, "FailedUnmount", message.clone());
            return Err(Error::other(message));
        }
        if let Err(error) = self.deps.volumes.remove_pod_files(&self.uid).await {
            tracing::warn!(%error, "failed to remove pod files");
        }

        self.deps.status_manager.flush(&self.uid).await;
        let options = DeleteOptions {
            uid: self.uid.clone(),
            grace_period_seconds: Some(0),
            ..DeleteOptions::default()
        };

        let namespace = crate::pod::namespace(pod);
        let name = crate::pod::name(pod);
        match self.deps.client.delete::<Pod>(namespace, name, options).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(Error::other(error)),
            _ => {
                self.deletion_finished = true;
                Ok(())
            }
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

/// Returns the ID of the running container that an ephemeral container targets, if any.
fn ephemeral_target_id(pod: &Pod, name: &str, runtime_pod: &RuntimePod) -> Option<String> {
    let mut ephemeral = pod.spec.as_ref()?.ephemeral_containers.iter().flatten();
    let target = ephemeral.find(|c| c.name == name)?.target_container_name.as_deref()?;
    runtime_pod
        .latest(target)
        .filter(|instance| instance.state == RuntimeState::Running)
        .map(|instance| instance.id.clone())
}

/// Records `namespace/name` in the current `sync_pod` span.
fn record_pod_in_span(namespace: &str, name: &str) {
    tracing::Span::current().record("pod", format_args!("{namespace}/{name}"));
}
