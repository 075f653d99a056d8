//! Performs the actions that `pod::sync` computed for a pod.

use std::sync::Arc;
use std::time::Duration;

use client::EventType;
use client::client::DeleteOptions;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;

use super::PodWorker;
use super::lifecycle::PodLifecycle;
use super::start::{ContainerPlacement, SandboxFailure};
use crate::pod::backoff::CrashLoopBackoff;
use crate::pod::limits::{POD_TOO_LARGE, SetupError};
use crate::pod::sync::{PodAction, PodActions, active_deadline_remaining};
use crate::pod::{RuntimePod, RuntimeState, find_container};
use crate::runtime::Error;

impl PodWorker {
    /// Performs the computed actions in order.
    pub(super) async fn execute_actions(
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
                        let backoff = self.state.backoff.entry(name.clone());
                        let backoff = backoff.or_insert_with(|| {
                            CrashLoopBackoff::for_pod(pod, self.deps.node.max_restart_delay)
                        });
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
                self.lifecycle = PodLifecycle::Deleted;
                Ok(())
            }
        }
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
