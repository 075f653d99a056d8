//! Dispatches pod updates from the API server and events from the runtime to the pod workers.
//!
//! Upstream: `syncLoop` in `pkg/kubelet`, and the PLEG.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use client::Key;
use daemon::{Backoff, Context};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::sync::Notify;

use crate::cm::allocatable::PressureTracker;
use crate::eviction;
use crate::images::gc::node_event_ref;
use crate::pod::uid;
use crate::pod_workers::{AgentState, PodWorker, WorkerInbox};
use crate::runtime::RuntimeEvent;
use crate::static_pods::{self, is_mirror};

/// How often the runtime is relisted to find changes that produced no event.
const RELIST_PERIOD: Duration = Duration::from_secs(60);

/// Delay before the first relist after subscribing to events. It finds changes from before the
/// subscription.
const INITIAL_RELIST_DELAY: Duration = Duration::from_millis(500);

/// How long static pods wait for the initial cache sync, which provides their Service environment
/// variables.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Records events for agent startup, node reboots and node condition changes.
fn record_node_events(agent_state: &AgentState) {
    let events = agent_state.events.clone();
    let name = agent_state.node.name.clone();
    events.record(node_event_ref(&name), "Normal", "Starting", "Starting kubelet.");

    let reasons = |node: Option<&Node>| -> Vec<String> {
        let conditions = node.and_then(|node| node.status.as_ref()?.conditions.as_ref());
        let kubelet_reasons = conditions
            .into_iter()
            .flatten()
            .filter_map(|c| c.reason.as_ref()?.strip_prefix("Kubelet"));
        kubelet_reasons.map(|reason| format!("Node{reason}")).collect()
    };

    let boot_id = |node: Option<&Node>| -> Option<String> {
        Some(node?.status.as_ref()?.node_info.as_ref()?.boot_id.clone()).filter(|id| !id.is_empty())
    };

    agent_state.cache.on_change::<Node>(move |change| {
        if let (Some(old), Some(new)) = (boot_id(change.old_as()), boot_id(change.new_as()))
            && old != new
        {
            let message = format!("Node {name} has been rebooted, boot id: {new}");
            events.record(node_event_ref(&name), "Warning", "Rebooted", message);
        }

        let old_reasons = reasons(change.old_as());
        for reason in reasons(change.new_as()).iter().filter(|now| !old_reasons.contains(now)) {
            let message = format!("Node {name} status is now: {reason}");
            events.record(node_event_ref(&name), "Normal", reason, message);
        }
    });
}

/// Starts pod workers and routes updates to them.
pub(crate) struct PodDispatcher {
    agent_state: Arc<AgentState>,
    /// Signals that the set of desired pods may have changed.
    changed: Arc<Notify>,
}

impl PodDispatcher {
    /// Starts the dispatcher's tasks. Until the pod informer has synced, only static pods are acted
    /// on.
    pub(crate) fn start(agent_state: Arc<AgentState>, data_dir: &Path, ctx: &Context) {
        record_node_events(&agent_state);
        let dispatcher = Arc::new(Self { agent_state, changed: Arc::default() });
        let this = dispatcher.clone();
        let changed = dispatcher.changed.clone();
        dispatcher.agent_state.cache.on_change::<Pod>(move |_| changed.notify_one());
        ctx.tasks.spawn_loop("pods", async move { this.run_pod_loop().await });

        if dispatcher.agent_state.static_pods.is_enabled() {
            let this = dispatcher.clone();
            ctx.tasks.spawn_loop("static pods", async move { this.run_static_pod_loop().await });
        }

        let this = dispatcher.clone();
        let dir = data_dir.to_owned();
        ctx.tasks.spawn_loop("eviction", async move { this.run_eviction_loop(&dir).await });
        ctx.tasks
            .spawn_loop("runtime events", async move { dispatcher.run_runtime_event_loop().await });
    }

    async fn run_pod_loop(self: &Arc<Self>) {
        let mut synced =
            tokio::time::timeout(CACHE_SYNC_TIMEOUT, self.agent_state.cache.wait_for_sync())
                .await
                .is_ok();
        self.relist().await;

        loop {
            self.dispatch_pods(if synced { self.agent_state.cache.list() } else { Vec::new() });
            tokio::select! {
                () = self.changed.notified() => {}
                () = self.agent_state.cache.wait_for_sync(), if !synced => {
                    synced = true;
                    self.relist().await;
                }
            }
        }
    }

    /// Sends each pod to its worker, and notifies the workers of pods that were deleted.
    fn dispatch_pods(self: &Arc<Self>, api_pods: Vec<Arc<Pod>>) {
        let (mirrors, mut pods): (Vec<_>, Vec<_>) =
            api_pods.into_iter().partition(|pod| is_mirror(pod));
        for (pod, mirror) in self.agent_state.static_pods.pods_with_mirrors(&mirrors) {
            // Wait for the previous static pod of this name, which may still hold its ports and
            // files.
            let key = Key::from_meta(&pod.metadata);
            let is_predecessor = |(of, inbox): (&String, &Arc<WorkerInbox>)| {
                inbox.static_key.get() == Some(&key)
                    && (of != uid(&pod) || inbox.terminating.is_cancelled())
            };

            if self.agent_state.inboxes.lock().iter().any(is_predecessor) {
                continue;
            }

            let inbox = self.get_or_start_worker(uid(&pod));
            inbox.static_key.get_or_init(|| key);

            let of = |mirror: &Option<Arc<Pod>>| mirror.as_ref().map(|m| uid(m).to_owned());
            let old = std::mem::replace(&mut *inbox.mirror.lock(), mirror.clone());
            if of(&old) != of(&mirror) {
                // A new mirror pod has no status yet.
                inbox.resend_status.store(true, Ordering::SeqCst);
                inbox.wake.notify_one();
            }

            pods.push(pod);
        }

        let pods: HashMap<String, Arc<Pod>> =
            pods.into_iter().map(|pod| (uid(&pod).to_owned(), pod)).collect();
        let workers: Vec<(String, Arc<WorkerInbox>)> = self
            .agent_state
            .inboxes
            .lock()
            .iter()
            .map(|(uid, inbox)| (uid.clone(), inbox.clone()))
            .collect();

        for (uid, inbox) in workers {
            if !pods.contains_key(&uid) && inbox.pod.lock().take().is_some() {
                inbox.terminating.cancel();
                inbox.wake.notify_one();
            }
        }

        for (uid, pod) in pods {
            let inbox = self.get_or_start_worker(&uid);
            if pod.metadata.deletion_timestamp.is_some() {
                inbox.terminating.cancel();
            }

            let mut slot = inbox.pod.lock();
            let revision = |pod: &Pod| pod.metadata.resource_version.clone();
            if slot.as_deref().map(revision) != Some(revision(&pod)) {
                *slot = Some(pod);
                drop(slot);
                inbox.wake.notify_one();
            }
        }
    }

    /// Returns the inbox of a pod, creating its worker if needed.
    fn get_or_start_worker(self: &Arc<Self>, uid: &str) -> Arc<WorkerInbox> {
        let mut inboxes = self.agent_state.inboxes.lock();
        if let Some(inbox) = inboxes.get(uid) {
            return inbox.clone();
        }

        let inbox = Arc::new(WorkerInbox::default());
        inboxes.insert(uid.to_owned(), inbox.clone());

        let worker = PodWorker::new(self.agent_state.clone(), uid.to_owned(), inbox.clone());
        let dispatcher = self.clone();
        let uid = uid.to_owned();
        let this = inbox.clone();

        self.agent_state.ctx.tasks.spawn(async move {
            // Wait until the caller has delivered the first update.
            this.wake.notified().await;
            worker.run().await;
            dispatcher.agent_state.inboxes.lock().remove(&uid);
            dispatcher.changed.notify_one();
        });

        inbox
    }

    /// Polls the static pod manifests and keeps their mirror pods up to date.
    async fn run_static_pod_loop(&self) {
        let agent_state = &self.agent_state;
        loop {
            if agent_state.static_pods.reload() {
                self.changed.notify_one();
            }

            let node = agent_state.cache.get::<Node>("", &agent_state.node.name);
            let api_pods = agent_state.cache.list::<Pod>();
            agent_state
                .static_pods
                .sync_mirror_pods(&agent_state.client, &api_pods, node.as_deref())
                .await;

            tokio::time::sleep(static_pods::FILE_CHECK_PERIOD).await;
        }
    }

    /// Periodically evicts pods that exceed their storage limits, and others when the node is under
    /// pressure.
    async fn run_eviction_loop(&self, data_dir: &Path) {
        let mut pressure = PressureTracker::default();

        // Until the pods are known, the images they need would look unused.
        self.agent_state.cache.wait_for_sync().await;
        loop {
            let evictions = eviction::synchronize(&self.agent_state, data_dir, &mut pressure).await;

            // Right after startup, a pod may not have a worker yet. Retry sooner in that case.
            let all_have_workers =
                evictions.iter().all(|of| self.agent_state.inboxes.lock().contains_key(&of.uid));
            let wait = if all_have_workers {
                eviction::MONITORING_PERIOD
            } else {
                eviction::MONITORING_PERIOD / 10
            };
            evictions.into_iter().for_each(|eviction| self.agent_state.evict(eviction));

            // Terminated pods no longer count towards the QoS cgroups' CPU weights.
            if let Err(error) = self.agent_state.update_qos_cgroups() {
                tracing::debug!(%error, "failed to update QoS cgroup weights");
            }

            tokio::time::sleep(daemon::jitter(wait)).await;
        }
    }

    /// Forwards runtime events to the workers and relists periodically, resubscribing after errors.
    async fn run_runtime_event_loop(self: &Arc<Self>) {
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        loop {
            let mut events = self.agent_state.runtime.events();
            let mut wait = INITIAL_RELIST_DELAY;

            // Keep one timer across events, or a busy node would never relist.
            let mut relist = Box::pin(tokio::time::sleep(wait));
            loop {
                let event = tokio::select! {
                    event = events.next() => event,
                    () = &mut relist => {
                        relist.set(tokio::time::sleep(RELIST_PERIOD));
                        if std::mem::replace(&mut wait, RELIST_PERIOD) == INITIAL_RELIST_DELAY {
                            self.agent_state.inboxes.lock().values().for_each(|inbox| inbox.wake.notify_one());
                        }
                        self.relist().await;
                        continue;
                    }
                };

                match event {
                    Some(Ok(event)) => {
                        backoff.reset();
                        self.dispatch_runtime_event(event).await;
                    }
                    Some(Err(error)) => {
                        tracing::warn!(%error, "runtime event stream failed");
                        break;
                    }
                    None => break,
                }
            }

            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// Delivers a container exit or OOM event to the worker of its pod.
    async fn dispatch_runtime_event(self: &Arc<Self>, event: RuntimeEvent) {
        let (RuntimeEvent::Exit { container, .. } | RuntimeEvent::Oom { container }) = &event;
        let mut owner = self.agent_state.pod_by_container.lock().get(container).cloned();
        if owner.is_none() {
            // The container exited before its worker had observed it.
            self.relist().await;
            owner = self.agent_state.pod_by_container.lock().get(container).cloned();
        }

        let inbox = owner.and_then(|uid| self.agent_state.inboxes.lock().get(&uid).cloned());
        let Some(inbox) = inbox else { return };
        match event {
            RuntimeEvent::Exit { container, exit_info: end } => {
                inbox.exits.lock().insert(container, end).is_none()
            }
            RuntimeEvent::Oom { container } => inbox.oom.lock().insert(container),
        };

        inbox.wake.notify_one();
    }

    /// Lists the runtime to rebuild the container-to-pod map, and starts workers to clean up
    /// orphaned pods.
    async fn relist(self: &Arc<Self>) {
        let pods = match self.agent_state.runtime.pods().await {
            Ok(pods) => pods,
            Err(error) => {
                tracing::warn!(%error, "failed to list pods in the runtime");
                return;
            }
        };

        let mut owners = HashMap::new();
        for (uid, pod) in &pods {
            owners.extend(pod.containers.iter().map(|c| (c.id.clone(), uid.clone())));
            owners.extend(pod.sandboxes.iter().map(|s| (s.id.clone(), uid.clone())));
        }

        *self.agent_state.pod_by_container.lock() = owners;
        if !self.agent_state.cache.is_synced() {
            return;
        }

        // An interrupted teardown may have left only files and cgroups.
        let mut uids = self.agent_state.volumes.pod_uids();
        uids.extend(pods.into_keys());
        uids.extend(self.agent_state.dra.pod_uids());
        uids.extend(self.agent_state.assignments.pod_uids());

        for uid in &uids {
            let has_worker = self.agent_state.inboxes.lock().contains_key(uid);
            let is_desired = self.agent_state.static_pods.contains(uid)
                || self.agent_state.cache.list::<Pod>().iter().any(|p| crate::pod::uid(p) == uid);

            if !has_worker && !is_desired {
                tracing::info!(pod = uid, "cleaning up orphaned pod");
                self.get_or_start_worker(uid).wake.notify_one();
            }
        }

        self.agent_state.remove_late_cgroups().await;
    }
}
