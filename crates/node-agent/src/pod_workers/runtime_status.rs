//! Reads a pod's state from the runtime and merges in the exit events that the runtime has not
//! caught up with yet.

use std::time::Duration;

use well_known::annotations::RESTART;

use super::PodWorker;
use crate::host::cgroup;
use crate::pod::sync::compute_pod_actions;
use crate::pod::{RuntimeContainer, RuntimePod, RuntimeState};
use crate::runtime::{Error, RuntimeEvent};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(4);
const EXIT_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

impl PodWorker {
    /// Returns the pod's runtime state, waiting briefly for it to reflect the exits that events
    /// have reported.
    pub(super) async fn runtime_status(&mut self) -> Result<RuntimePod, Error> {
        for id in self.containers.stopped.lock().drain(..) {
            self.state.stopping.remove(&id);
        }

        let mut waited = Duration::ZERO;
        let mut runtime_pod = loop {
            let mut runtime_pod = self.deps.runtime.pod(&self.uid).await?;
            let mut exits = self.updates.exits();
            let is_stale = |container: &RuntimeContainer| {
                container.state == RuntimeState::Running && exits.contains_key(&container.id)
            };
            let is_lagging = runtime_pod.containers.iter().any(is_stale)
                || runtime_pod.sandboxes.iter().any(|s| s.ready && exits.contains_key(&s.id));

            if !is_lagging || waited >= EXIT_WAIT_TIMEOUT {
                self.last_sync.resync_soon |= is_lagging;

                // The exits may already be in the pod's status, so never show these containers as
                // running again.
                for container in runtime_pod
                    .containers
                    .iter_mut()
                    .filter(|container| container.state == RuntimeState::Running)
                {
                    exits
                        .remove(&container.id)
                        .into_iter()
                        .for_each(|exit| container.mark_exited(exit));
                }

                // Keep exits that arrived during this call for the next sync.
                self.updates.acknowledge_exits(&exits);
                break runtime_pod.order_ips(&self.deps.node.ips);
            }

            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            waited += EXIT_POLL_INTERVAL;
        };

        // Merge in what only this worker knows: stop reasons, resized limits and termination
        // messages. Forget removed containers.
        self.deps.workers.index_containers(&self.uid, &runtime_pod);
        self.state
            .resized
            .retain(|id, _| runtime_pod.containers.iter().any(|container| container.id == *id));
        self.state
            .stop_reasons
            .retain(|id, _| runtime_pod.containers.iter().any(|container| container.id == *id));

        for container in &mut runtime_pod.containers {
            container.stop_reason = self.state.stop_reasons.get(&container.id).copied();
            if let Some(limits) = self.state.resized.get(&container.id) {
                container.limits.clone_from(limits);
            }
        }

        for container in runtime_pod
            .containers
            .iter_mut()
            .filter(|container| container.state == RuntimeState::Exited)
        {
            self.mark_oom_killed(container);
            let message = self.containers.termination_messages.entry(container.id.clone());
            let message = message.or_insert_with(|| {
                crate::logs::termination_message::read_termination_message(container)
            });

            if !message.is_empty() {
                container.message.clone_from(message);
            }
        }

        self.containers
            .killed
            .retain(|id| runtime_pod.containers.iter().any(|container| container.id == *id));
        self.containers
            .pre_stop_hooks
            .retain(|id, _| runtime_pod.containers.iter().any(|container| container.id == *id));
        self.containers
            .termination_messages
            .retain(|id, _| runtime_pod.containers.iter().any(|container| container.id == *id));

        Ok(runtime_pod)
    }

    /// Reports container exits as soon as their events arrive, so that Services stop routing to the
    /// pod. The runtime reports them only after cleanup.
    ///
    /// The termination of the whole pod is not reported early, because a terminal status cannot be
    /// amended.
    pub(super) fn report_early_exits(&mut self) {
        let Some((pod, mut runtime_pod)) = self.last_sync.idle.take() else { return };
        let exits = self.updates.exits();

        // Whether such an exit is final depends on the current state of the sandbox.
        if RESTART.is_set(&pod.metadata) {
            return;
        }

        let mut any_exited = false;

        for container in runtime_pod
            .containers
            .iter_mut()
            .filter(|container| container.state == RuntimeState::Running)
        {
            let Some(exit) = exits.get(&container.id) else { continue };
            container.mark_exited(*exit);
            self.mark_oom_killed(container);
            container.message =
                crate::logs::termination_message::read_termination_message(container);
            any_exited = true;
        }

        // Skip this if the pod has changed, so that other writers' status updates are not
        // overwritten.
        let newest = self.updates.desired_pod();
        let is_unchanged = newest.is_some_and(|newest| newest.metadata == pod.metadata);
        let now = self.deps.ctx.clock.now();

        if any_exited
            && is_unchanged
            && !compute_pod_actions(&pod, &runtime_pod, &self.state, now).is_terminated
        {
            self.report_status(&pod, &runtime_pod, now);
        }
    }

    /// Sets the reason `OOMKilled` if the container died of SIGKILL (exit code 137) after an OOM
    /// kill.
    fn mark_oom_killed(&mut self, container: &mut RuntimeContainer) {
        if container.exit_code != 137 {
            return;
        }

        // systemd can remove the container's cgroup before the runtime has read its OOM event. The
        // pod's cgroup counts the kill too.
        if self.containers.killed.insert(container.id.clone()) {
            let oom_kills = cgroup::pod_oom_kills(&self.deps.node.cgroup_root, &self.uid);
            let previous = std::mem::replace(&mut self.containers.oom_kills, oom_kills);
            if oom_kills > previous && container.stop_reason.is_none() {
                let container = container.id.clone();
                self.updates.record_runtime_event(RuntimeEvent::Oom { container });
            }
        }

        if self.updates.had_oom_event(&container.id) {
            container.reason = "OOMKilled".to_owned();
        }
    }
}
