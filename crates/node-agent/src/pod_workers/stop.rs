//! Ending containers: first their preStop hooks, then their processes, within their grace.

use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

use super::{Worker, about, find, pre_stop};
use crate::pod::runtime_config::signal;
use crate::pod::sync::Why;
use crate::pod::{Container, RuntimePod, State, restart_policy};

/// Clients, the conformance suite among them, count on a pod being ready right after they have changed its image.
const CHANGE_PAUSE: Duration = Duration::from_secs(1);
/// Before the runtime is asked again to stop what it could not.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

impl Worker {
    pub(super) fn stop_one(
        &mut self,
        pod: &Arc<Pod>,
        seen: &RuntimePod,
        id: String,
        name: &str,
        grace_s: i64,
        why: Why,
    ) {
        let own = find(pod, name).and_then(|(_, container)| container.restart_policy);
        let once = own.as_deref().or(pod.spec.as_ref().map(restart_policy)) == Some("Never");
        let text = match why {
            Why::Liveness | Why::Startup if once => format!("Stopping container {name}"),
            Why::Ending | Why::Sandbox | Why::Anew => format!("Stopping container {name}"),
            Why::Liveness => format!("Container {name} failed liveness probe, will be restarted"),
            Why::Startup => format!("Container {name} failed startup probe, will be restarted"),
            Why::Changed => format!("Container {name} definition changed, will be restarted"),
            Why::Resized => format!("Container {name} resize requires restart"),
        };
        self.local.stopped_for.insert(id.clone(), why);
        let sooner = self.local.stopping.contains_key(&id);
        if !sooner {
            self.tell(pod, Some(name), "Normal", "Killing", text);
        }
        let grace = Duration::from_secs(u64::try_from(grace_s).unwrap_or(0));
        // Sidecars end last, but hear of it with the first.
        for run in seen.containers.iter().filter(|run| run.id == id || why == Why::Ending) {
            if run.state == State::Running && grace_s > 0 && !self.hooks.contains_key(&run.id) {
                self.begin_hook(pod, seen, run, grace);
            }
        }
        let hook = self.hooks.get(&id).filter(|_| !sooner).cloned();
        self.stop(seen, id, grace, hook);
    }

    /// Runs a container's preStop hook beside us, if it has one.
    fn begin_hook(&mut self, pod: &Pod, seen: &RuntimePod, run: &Container, grace: Duration) {
        let found = find(pod, &run.name).filter(|(_, c)| c.lifecycle.is_some());
        let Some((_, container)) = found else { return };
        let (shared, id) = (self.shared.clone(), run.id.clone());
        let ip = seen.sandboxes.first().and_then(|s| s.ips.first());
        let ip = ip.or(shared.node.ips.first()).cloned().unwrap_or_default();
        let (about, over) = (about(pod, Some(&run.name)), CancellationToken::new());
        self.hooks.insert(id.clone(), over.clone());
        self.shared.ctx.tasks.job(async move {
            let hook = pre_stop(&shared, &container, &id, &ip, grace, about);
            if shared.ctx.shutdown.run_until_cancelled(hook).await.is_some() {
                over.cancel();
            }
        });
    }

    /// Ends a container beside us: waits for its hook, then ends its process, all within `grace`.
    pub(super) fn stop(
        &mut self,
        seen: &RuntimePod,
        id: String,
        grace: Duration,
        hook: Option<CancellationToken>,
    ) {
        let run = seen.containers.iter().find(|run| run.id == id);
        let signal = run.and_then(|run| signal(&run.stop_signal));
        let shared = self.shared.clone();
        let now = shared.ctx.clock.now();
        let end =
            SignedDuration::try_from(grace).ok().and_then(|grace| now.checked_add(grace).ok());
        self.local.stopping.insert(id.clone(), end.unwrap_or(now));
        let inbox = self.inbox.clone();
        let tasks = shared.ctx.tasks.clone();
        let is_changed = self.local.stopped_for.get(&id) == Some(&Why::Changed);
        // The next agent begins it anew.
        let shutdown = shared.ctx.shutdown.clone();
        let stop = async move {
            if is_changed {
                tokio::time::sleep(CHANGE_PAUSE).await;
            }
            let begun = shared.ctx.clock.monotonic();
            if let Some(over) = hook {
                tokio::time::timeout(grace, over.cancelled()).await.unwrap_or(());
            }
            let left = grace.saturating_sub(shared.ctx.clock.monotonic().saturating_sub(begun));
            // Whatever time the hook took, the process gets a moment of its own.
            let left = if grace.is_zero() { left } else { left.max(Duration::from_secs(2)) };
            let stopped = match signal {
                Some(signal) => shared.runtime.stop_by(&id, signal, left).await,
                None => shared.runtime.stop_container(&id, left).await,
            };
            if let Err(error) = stopped {
                tracing::warn!(container = id, %error, "container not stopped");
                tokio::time::sleep(daemon::jitter(RETRY_PAUSE)).await;
            }
            inbox.stopped.lock().push(id);
            inbox.wake.notify_one();
        };
        tasks.job(async move {
            shutdown.run_until_cancelled(stop).await.unwrap_or(());
        });
    }
}
