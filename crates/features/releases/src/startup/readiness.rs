//! Judges a service that has been applied: whether it has become ready, and has stayed so.

use std::time::Duration;

use component_helpers::rollout::rollout_status;
use compose::{JobOutcome, Manifest, Service};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kinds::Time;
use kinds::compose_release::{ServiceChange, ServiceState, ServiceStatus};
use well_known::annotations::{RESTART, ROLLED_BACK};

use super::{Pass, Trust, is_routing};
use crate::action::Writes;
use crate::error::ServiceFailure;
use crate::pods::{self, containers, has_exited_for_good, is_active, is_running, waiting_reason};

/// How long the new containers of a release must stay ready if they have passed a health check or
/// listen. Rails, Django or a JVM can take six seconds to reach their first fatal error.
const CHECKED_MONITOR: Duration = Duration::from_secs(10);

/// The same for containers that are ready only because they run.
const UNCHECKED_MONITOR: Duration = Duration::from_secs(15);

/// The same for such containers of a version that has worked before.
const PROVEN_MONITOR: Duration = Duration::from_secs(3);

/// A container that has restarted within this time may be between two crashes.
const RECENT_RESTART: SignedDuration = SignedDuration::from_secs(30);

/// How long a service that should listen may take for that, after its rollout has stopped waiting.
const LISTEN_GRACE: Duration = Duration::from_secs(60);

/// With `on-failure`, this many more restarts come within the time of the tolerated ones.
const FAST_RETRIES: i32 = 6;

/// How long a container's health may take to reach the API server, and to be seen.
const HEALTH_GRACE: Duration = Duration::from_secs(10);

/// The reasons of a waiting container that waiting does not help with.
const FATAL_REASONS: [&str; 4] =
    ["ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "CreateContainerConfigError"];

type Verdict<T = ()> = Result<T, ServiceFailure>;

pub(super) fn has_failed(container: &ContainerStatus) -> bool {
    waiting_reason(container)
        .is_some_and(|reason| reason == "CrashLoopBackOff" || FATAL_REASONS.contains(&reason))
}

/// A node's wrong clock can only make a release watch for longer, or as long as for any other pod.
pub(super) fn has_just_restarted(container: &ContainerStatus, now: Timestamp) -> bool {
    let running = container.state.as_ref().and_then(|state| state.running.as_ref());
    let started_at = running.and_then(|running| running.started_at.as_ref());
    container.restart_count > 0
        && started_at.is_none_or(|time| now.duration_since(time.0) < RECENT_RESTART)
}

/// Returns on how many nodes a DaemonSet should run.
fn desired_nodes(workload: &Manifest) -> Option<i32> {
    let Manifest::DaemonSet(set) = workload else { return None };
    Some(set.status.as_ref()?.desired_number_scheduled)
}

fn has_completed(workload: &Manifest, pods: &[&Pod]) -> bool {
    let has_succeeded = |pod: &&Pod| {
        containers(pod).any(|container| has_exited_for_good(pod, container) == Some(0))
    };

    // No controller scales a DaemonSet down.
    let have_all_succeeded = !pods.is_empty()
        && desired_nodes(workload) == i32::try_from(pods.len()).ok()
        && pods.iter().all(has_succeeded);
    workload.has_finished()
        || workload.job_outcome() == Some(JobOutcome::Complete)
        || have_all_succeeded
}

/// A workload's status can lag behind its pods, so both must agree. A missed progress deadline does not
/// count, because the release's own may be longer.
fn is_rolled_out(workload: &Manifest, pods: &[&Pod]) -> bool {
    let is_ready = |pod: &&Pod| {
        containers(pod).next().is_some() && containers(pod).all(|container| container.ready)
    };
    let Some(wanted) = workload.replicas().or(desired_nodes(workload)) else { return false };

    pods.len() >= usize::try_from(wanted).unwrap_or(0)
        && pods.iter().all(is_ready)
        && rollout_status(&workload.to_json().into()).is_ok_and(|status| status.done)
}

impl Pass<'_> {
    /// Updates the state of a service from its workload and its new pods.
    pub(super) fn watch(
        &self,
        service: &Service,
        status: &mut ServiceStatus,
        all: &[ServiceStatus],
        writes: &mut Writes,
    ) -> Verdict {
        let workload = self.observed.live(&service.workload).ok_or(ServiceFailure::Deleted)?;
        if workload.job_outcome() == Some(JobOutcome::Failed) {
            return Err(ServiceFailure::JobFailed);
        }
        if let Some(reason) = workload.annotation(ROLLED_BACK) {
            return Err(ServiceFailure::RolledBack(reason.to_owned()));
        }
        if service.is_scheduled() {
            if status.state != ServiceState::Ready {
                writes.log(&format!("{} is scheduled", service.name));
                self.enter(status, ServiceState::Ready);
            }
            return Ok(());
        }

        let pods = Vec::from_iter(self.observed.pods_of(&service.name).filter(|pod| {
            (is_active(pod) || service.is_job())
                && !status.old_pods.iter().any(|old| old == pods::uid(pod))
        }));
        if has_completed(workload, &pods) {
            let has_run = !service.workload.is_stopped();
            status.has_touched_data |= has_run && status.change >= ServiceChange::Recreated;
            self.announce(status, "has completed", writes);
            self.enter(status, ServiceState::Completed);
            return Ok(());
        }

        // After a failed update, the pods from before it are both old and current.
        let active =
            Vec::from_iter(self.observed.pods_of(&service.name).filter(|pod| is_active(pod)));
        if is_rolled_out(workload, &active) {
            return self.monitor(service, workload, &active, status, writes);
        }
        self.check_pods(service, &pods, status, all)
    }

    fn announce(&self, status: &ServiceStatus, state: &str, writes: &mut Writes) {
        let name = &status.name;
        if status.is_monitored {
            let seconds = self.observed.since(status.start_time).as_secs();
            writes.log(&format!("{name} {state} after {seconds}s"));
        } else {
            writes.log(&format!("{name} {state}"));
        }
    }

    /// Returns how long the containers of a service must stay ready.
    fn monitor_time(&self, service: &Service, status: &ServiceStatus) -> Duration {
        let is_checked = service.health_deadline_seconds.is_some()
            || self.observed.listening.get(&service.name) == Some(&true);
        let chosen = self.observed.request.spec.monitor_seconds.or(service.monitor_seconds);

        let time = match (self.trust, chosen, is_checked) {
            (Trust::Proven, _, true) => Duration::ZERO,
            (Trust::Proven, _, false) => PROVEN_MONITOR,
            (Trust::Untried, Some(seconds), _) => Duration::from_secs(seconds.into()),
            (Trust::Untried, None, true) => CHECKED_MONITOR,
            (Trust::Untried, None, false) => UNCHECKED_MONITOR,
        };
        // One that has crashed before may only take a little longer this time.
        if status.restarts > 0 { time * 2 } else { time }
    }

    /// Watches a service whose pods are all ready.
    fn monitor(
        &self,
        service: &Service,
        workload: &Manifest,
        pods: &[&Pod],
        status: &mut ServiceStatus,
        writes: &mut Writes,
    ) -> Verdict {
        let name = &service.name;
        let counts =
            pods.iter().flat_map(|pod| containers(pod)).map(|container| container.restart_count);
        let restarts = counts.sum();

        if !matches!(status.state, ServiceState::Monitoring | ServiceState::Ready) {
            self.apply_all(service.objects.iter().filter(|object| is_routing(object)), writes);
            if desired_nodes(workload) == Some(0) {
                writes.warn(&format!("{name} runs nowhere, because no node meets its constraints"));
            }
            self.announce(
                status,
                if pods.is_empty() { "has no containers" } else { "is ready" },
                writes,
            );

            status.restarts = restarts;
            let is_monitored = status.is_monitored && !pods.is_empty();
            self.enter(
                status,
                if is_monitored { ServiceState::Monitoring } else { ServiceState::Ready },
            );
            return Ok(());
        }

        // It has crashed and come back between two looks.
        if restarts > status.restarts {
            status.restarts = restarts;
            status.is_monitored = true;
            self.enter(status, ServiceState::Monitoring);
            return if self.is_overdue(status) { Err(ServiceFailure::CrashLoop) } else { Ok(()) };
        }

        let ready_for = self.observed.since(status.state_time);
        if status.state == ServiceState::Ready || ready_for < self.monitor_time(service, status) {
            return Ok(());
        }
        if self.observed.listening.get(name) == Some(&false) {
            if status.must_listen {
                return if ready_for < LISTEN_GRACE {
                    Ok(())
                } else {
                    Err(ServiceFailure::NotListening)
                };
            }
            writes.warn(&format!(
                "{name} listens on none of its ports, or only on its own localhost"
            ));
        }
        self.enter(status, ServiceState::Ready);
        Ok(())
    }

    /// Records the progress of pods that are not all ready. Fails if they will not become so.
    fn check_pods(
        &self,
        service: &Service,
        pods: &[&Pod],
        status: &mut ServiceStatus,
        all: &[ServiceStatus],
    ) -> Verdict {
        let mut codes = pods.iter().flat_map(|pod| {
            containers(pod).filter_map(|container| has_exited_for_good(pod, container))
        });
        if let Some(code) = codes.find(|code| *code != 0) {
            return Err(ServiceFailure::Exited(code));
        }

        let containers = Vec::from_iter(pods.iter().flat_map(|pod| containers(pod)));
        let mut reasons = containers.iter().filter_map(|container| waiting_reason(container));
        if let Some(reason) = reasons.find(|reason| FATAL_REASONS.contains(reason)) {
            return Err(ServiceFailure::CannotStart(reason.to_owned()));
        }

        // It may crash only because another service is not ready yet, so then it gets another try.
        let backing_off = containers.iter().filter(|container| has_failed(container));
        let restarts = backing_off.map(|container| container.restart_count).max().unwrap_or(0);
        let is_starting = |other: &ServiceStatus| {
            use ServiceState::{Applying, Running, Starting};
            other.name != service.name && matches!(other.state, Applying | Starting | Running)
        };
        if all.iter().any(is_starting) {
            status.tolerated_restarts = status.tolerated_restarts.max(restarts);
        }
        let has_fast_retries = pods.iter().any(|pod| RESTART.is_set(&pod.metadata));
        if restarts > status.tolerated_restarts + if has_fast_retries { FAST_RETRIES } else { 0 } {
            return Err(ServiceFailure::CrashLoop);
        }

        let state =
            if containers.iter().any(|container| container.restart_count > 0 && !container.ready) {
                ServiceState::Crashing
            } else if containers.iter().any(|container| is_running(container)) {
                ServiceState::Running
            } else {
                ServiceState::Starting
            };
        // Another service may have taken longer than the timeout since this one was ready.
        if status.state == ServiceState::Ready {
            status.start_time = Some(Time(self.observed.now));
        }
        if state != status.state {
            self.enter(status, state);
        }
        status.is_monitored = true;

        if let Some(seconds) = service.health_deadline_seconds
            && state == ServiceState::Running
            && !service.is_job()
            && !containers.iter().any(|container| container.ready)
            && self.observed.since(status.state_time)
                > Duration::from_secs(seconds.into()) + HEALTH_GRACE
        {
            return Err(ServiceFailure::Unhealthy);
        }
        if self.is_overdue(status) { Err(ServiceFailure::TimedOut) } else { Ok(()) }
    }
}
