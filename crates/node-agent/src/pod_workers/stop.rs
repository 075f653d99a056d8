//! Stops containers: runs the `preStop` hook and then signals the process, within the grace period.
//!
//! Upstream: `killContainer` in `pkg/kubelet/kuberuntime`.

use std::sync::Arc;
use std::time::Duration;

use client::{EventType, Recorder};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::PodWorker;
use crate::events::object_ref;
use crate::pod::restart::KillReason;
use crate::pod::runtime_config::signal_number;
use crate::pod::{RuntimeContainer, RuntimePod, RuntimeState, find_container, restart_policy};
use crate::prober::handlers::{HandlerTarget, run_hook};
use crate::runtime::Runtime;
use crate::secret_arguments::SecretArguments;

/// Delays the restart after an image change. Clients, including the conformance tests, expect the
/// pod to still be ready right after the update.
const IMAGE_CHANGE_DELAY: Duration = Duration::from_secs(1);

/// The delay before retrying a failed stop.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl PodWorker {
    /// Records a `Killing` event, starts the `preStop` hooks and stops the container.
    pub(super) fn kill_container(
        &mut self,
        pod: &Arc<Pod>,
        runtime_pod: &RuntimePod,
        id: String,
        name: &str,
        grace_seconds: i64,
        reason: KillReason,
    ) {
        let container_policy =
            find_container(pod, name).and_then(|(_, container)| container.restart_policy);
        let never_restarts =
            container_policy.as_deref().or(pod.spec.as_ref().map(restart_policy)) == Some("Never");

        let message = match reason {
            KillReason::Liveness | KillReason::Startup if never_restarts => {
                format!("Stopping container {name}")
            }
            KillReason::Ending | KillReason::Sandbox | KillReason::RestartAll => {
                format!("Stopping container {name}")
            }
            KillReason::Liveness => {
                format!("Container {name} failed liveness probe, will be restarted")
            }
            KillReason::Startup => {
                format!("Container {name} failed startup probe, will be restarted")
            }
            KillReason::Changed => {
                format!("Container {name} definition changed, will be restarted")
            }
            KillReason::Resized => format!("Container {name} resize requires restart"),
        };

        self.state.stop_reasons.insert(id.clone(), reason);
        let already_stopping = self.state.stopping.contains_key(&id);
        if !already_stopping {
            self.record_event(pod, Some(name), EventType::Normal, "Killing", message);
        }

        let grace = Duration::from_secs(u64::try_from(grace_seconds).unwrap_or(0));

        // Sidecars stop last, but their hooks start together with the first container's.
        for instance in runtime_pod
            .containers
            .iter()
            .filter(|instance| instance.id == id || reason == KillReason::Ending)
        {
            if instance.state == RuntimeState::Running
                && grace_seconds > 0
                && !self.containers.pre_stop_hooks.contains_key(&instance.id)
            {
                self.start_pre_stop_hook(pod, runtime_pod, instance, grace);
            }
        }

        let hook = self.containers.pre_stop_hooks.get(&id).filter(|_| !already_stopping).cloned();
        self.spawn_stop(runtime_pod, id, grace, hook);
    }

    /// Starts a container's `preStop` hook in the background, if it has one.
    fn start_pre_stop_hook(
        &mut self,
        pod: &Pod,
        runtime_pod: &RuntimePod,
        instance: &RuntimeContainer,
        grace: Duration,
    ) {
        let with_lifecycle =
            find_container(pod, &instance.name).filter(|(_, c)| c.lifecycle.is_some());
        let Some((_, container)) = with_lifecycle else { return };
        let deps = self.deps.clone();
        let id = instance.id.clone();
        let ip = runtime_pod.sandboxes.first().and_then(|s| s.ips.first());
        let ip = ip.or(deps.node.ips.first()).cloned().unwrap_or_default();
        let event_ref = object_ref(pod, Some(&instance.name));
        let secrets = SecretArguments::load(&deps.volumes.pod_dir(&self.uid), &instance.name);
        let hook_done = CancellationToken::new();

        self.containers.pre_stop_hooks.insert(id.clone(), hook_done.clone());
        self.deps.ctx.tasks.spawn(
            async move {
                let target =
                    HandlerTarget { id: &id, container: &container, ip: &ip, secrets: &secrets };
                let hook = run_pre_stop_hook(&deps.runtime, &deps.events, target, grace, event_ref);
                if deps.ctx.shutdown.run_until_cancelled(hook).await.is_some() {
                    hook_done.cancel();
                }
            }
            .in_current_span(),
        );
    }

    /// Stops a container in the background: waits for its hook, then stops its process, all within
    /// `grace`.
    pub(super) fn spawn_stop(
        &mut self,
        runtime_pod: &RuntimePod,
        id: String,
        grace: Duration,
        hook: Option<CancellationToken>,
    ) {
        let instance = runtime_pod.containers.iter().find(|instance| instance.id == id);
        let signal = instance.and_then(|instance| signal_number(&instance.stop_signal));
        let deps = self.deps.clone();
        let now = deps.ctx.clock.now();
        let deadline =
            SignedDuration::try_from(grace).ok().and_then(|grace| now.checked_add(grace).ok());

        self.state.stopping.insert(id.clone(), deadline.unwrap_or(now));
        let stopped_containers = self.containers.stopped.clone();
        let wake = self.updates.wake.clone();
        let tasks = deps.ctx.tasks.clone();
        let is_changed = self.state.stop_reasons.get(&id) == Some(&KillReason::Changed);

        // On shutdown the stop is abandoned. The next agent starts it again.
        let shutdown = deps.ctx.shutdown.clone();
        let stop = async move {
            if is_changed {
                tokio::time::sleep(IMAGE_CHANGE_DELAY).await;
            }

            let started = deps.ctx.clock.monotonic();
            if let Some(hook_done) = hook {
                tokio::time::timeout(grace, hook_done.cancelled()).await.unwrap_or(());
            }

            let remaining =
                grace.saturating_sub(deps.ctx.clock.monotonic().saturating_sub(started));

            // The process gets a minimum grace period, however long the hook took.
            let remaining =
                if grace.is_zero() { remaining } else { remaining.max(Duration::from_secs(2)) };
            let stopped = match signal {
                Some(signal) => {
                    deps.runtime.stop_container_with_signal(&id, signal, remaining).await
                }
                None => deps.runtime.stop_container(&id, remaining).await,
            };

            if let Err(error) = stopped {
                tracing::warn!(container = id, %error, "failed to stop container");
                tokio::time::sleep(daemon::jitter(RETRY_DELAY)).await;
            }

            stopped_containers.lock().push(id);
            wake.notify_one();
        };

        tasks.spawn(
            async move {
                shutdown.run_until_cancelled(stop).await.unwrap_or(());
            }
            .in_current_span(),
        );
    }
}

async fn run_pre_stop_hook(
    runtime: &Runtime,
    events: &Recorder,
    target: HandlerTarget<'_>,
    grace: Duration,
    event_ref: ObjectReference,
) {
    let HandlerTarget { id, container, .. } = target;
    let Some(hook) = container.lifecycle.as_ref().and_then(|l| l.pre_stop.as_ref()) else { return };
    let hook = run_hook(runtime, hook, target);
    let message = match tokio::time::timeout(grace, hook).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the hook did not finish within the grace period".to_owned(),
    };

    // Keep the hook's output out of events, because it may contain secrets.
    tracing::info!(container = id, error = message, "preStop hook failed");
    events.record(event_ref, EventType::Warning, "FailedPreStopHook", "PreStopHook failed");
}
