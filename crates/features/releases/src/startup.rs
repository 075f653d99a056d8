//! Applies each service once its dependencies are ready, and watches it until it has stayed ready.

mod readiness;

use std::collections::BTreeSet;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use compose::{
    Application, Condition, Dependency, JobOutcome, Manifest, ManifestKind, Service,
    writable_mounts,
};
use k8s_openapi::api::core::v1::Pod;
use kinds::Time;
use kinds::compose_release::{ServiceChange, ServiceState, ServiceStatus};
use well_known::annotations::APPLIED_BY;

use crate::action::{Action, Writes};
use crate::error::{Error, Result, ServiceFailure};
use crate::observed::Observed;
use crate::pods::{self, containers, has_exited_for_good, is_active, service_of};

/// `service_started` also waits this long for readiness, so that the dependant need not crash first.
const STARTED_GRACE: Duration = Duration::from_secs(20);

/// The restarts that are tolerated before a service has failed. The third comes after 30 seconds.
const TOLERATED_RESTARTS: i32 = 2;

/// Whether the services of a pass have run before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trust {
    /// They are another version than the one that ran last.
    Untried,
    /// They ran last, and had succeeded.
    Proven,
}

/// One pass over some services: that of a request, or that of its return to the previous release.
pub(crate) struct Pass<'a> {
    pub(crate) observed: &'a Observed,
    /// It may have more services than the pass starts.
    pub(crate) application: &'a Application,
    /// The services that are deleted first.
    pub(crate) removed: BTreeSet<String>,
    /// The services whose unfinished Jobs are deleted first.
    pub(crate) abandoned: BTreeSet<String>,
    /// The value of [`APPLIED_BY`] on the workloads that the pass has applied.
    pub(crate) stamp: String,
    pub(crate) trust: Trust,
}

/// Returns whether an object sends traffic to a service.
fn is_routing(manifest: &Manifest) -> bool {
    matches!(manifest.kind(), ManifestKind::Service | ManifestKind::Ingress)
}

/// Returns whether the old pods of a workload run until the new ones are ready.
pub(crate) fn is_rolling(workload: &Manifest) -> bool {
    let Manifest::Deployment(deployment) = workload else { return false };
    let strategy = deployment.spec.strategy.as_ref();
    strategy.is_some_and(|strategy| strategy.type_.as_deref() == Some("RollingUpdate"))
}

/// Returns whether `live` must be deleted before a service's workload can take effect.
fn is_in_the_way(live: &Manifest, service: &Service, change: ServiceChange) -> bool {
    let claim_names = |workload: &Manifest| {
        Vec::from_iter(workload.claim_templates().iter().map(|claim| claim.metadata.name.clone()))
    };

    // A Job's template is immutable. As with Docker, a one-shot service that has exited runs again.
    let is_spent =
        service.is_job() && (live.job_outcome().is_some() || change >= ServiceChange::Recreated);
    live.is_terminating()
        || live.kind() != service.workload.kind()
        || claim_names(live) != claim_names(&service.workload)
        || is_spent
}

fn is_settled(status: &ServiceStatus) -> bool {
    matches!(status.state, ServiceState::Ready | ServiceState::Completed)
}

impl Pass<'_> {
    /// Advances all `services`, and returns whether they have all stayed ready or completed.
    ///
    /// # Errors
    /// For the first service that will not.
    pub(crate) fn advance(
        &self,
        services: &mut [ServiceStatus],
        writes: &mut Writes,
    ) -> Result<bool> {
        if services.iter().all(|status| status.state == ServiceState::Waiting) {
            if !self.remove_surplus(writes)? {
                return Ok(false);
            }
            self.apply_shared(services, writes);
        }

        for index in 0..services.len() {
            let mut status = services[index].clone();
            let name = status.name.clone();
            let service = self
                .application
                .service(&name)
                .ok_or_else(|| Error::UnknownService(name.clone()))?;

            let result = match status.state {
                ServiceState::Waiting => self.wait_for_turn(service, &mut status, services),
                ServiceState::Applying => self.apply(service, &mut status, writes),
                ServiceState::Completed => Ok(()),
                _ => self.watch(service, &mut status, services, writes),
            };
            result.map_err(|cause| Error::Service { service: name, cause })?;
            services[index] = status;
        }
        Ok(services.iter().all(is_settled))
    }

    fn enter(&self, status: &mut ServiceStatus, state: ServiceState) {
        status.state = state;
        status.state_time = Some(Time(self.observed.now));
    }

    fn is_overdue(&self, status: &ServiceStatus) -> bool {
        self.observed.since(status.start_time) > self.observed.request.timeout()
    }

    /// Returns whether nothing is left of what the pass deletes first.
    fn remove_surplus(&self, writes: &mut Writes) -> Result<bool> {
        let is_surplus = |object: &&Manifest| {
            let Some(name) = object.service() else { return false };
            let is_unfinished = object.kind() == ManifestKind::Job
                && object.job_outcome() != Some(JobOutcome::Complete);
            (self.removed.contains(name) && !object.is_claim())
                || (self.abandoned.contains(name) && is_unfinished)
        };
        let surplus = Vec::from_iter(self.observed.objects.iter().filter(is_surplus));
        let Some(first) = surplus.first() else { return Ok(true) };

        let request = &self.observed.request;
        if self.observed.since(request.status.phase_time) > request.timeout() {
            return Err(Error::StillTerminating(first.id()));
        }

        // No pod may run without its NetworkPolicies.
        let has_workloads = surplus.iter().any(|object| object.is_workload());
        let next = surplus.iter().filter(|object| object.is_workload() == has_workloads);
        next.for_each(|object| writes.delete(object));
        Ok(false)
    }

    fn apply_shared(&self, services: &[ServiceStatus], writes: &mut Writes) {
        // Every name must resolve before a container starts, because proxies resolve theirs only once.
        let started = services.iter().filter_map(|status| self.application.service(&status.name));
        let new_names = started.flat_map(|service| &service.objects).filter(|manifest| {
            manifest.kind() == ManifestKind::Service && self.observed.live(manifest).is_none()
        });
        self.apply_all(self.application.shared.iter().chain(new_names), writes);
    }

    /// A release has only the names of its Secrets, and its client has created them and the claims.
    fn apply_all<'m>(&self, manifests: impl Iterator<Item = &'m Manifest>, writes: &mut Writes) {
        let own = manifests.filter(|manifest| !manifest.is_claim() && !manifest.is_configuration());
        writes.actions.extend(own.cloned().map(Action::Apply));
    }

    fn is_met(&self, dependency: &Dependency, all: &[ServiceStatus]) -> bool {
        let Some(status) = all.iter().find(|status| status.name == dependency.service) else {
            return true;
        };
        match status.state {
            ServiceState::Monitoring | ServiceState::Ready | ServiceState::Completed => true,
            ServiceState::Running if dependency.condition == Condition::Started => {
                // Docker does not wait for a health check here, which may need the dependant.
                let other = self.application.service(&status.name);
                other.is_some_and(|other| other.health_deadline_seconds.is_some())
                    || self.observed.since(status.state_time) > STARTED_GRACE
            }
            _ => false,
        }
    }

    /// Returns whether a pod has one of the volumes of `service`, which its own service gives up.
    fn is_former_user(&self, pod: &Pod, service: &Service, all: &[ServiceStatus]) -> bool {
        let is_in_pass = all.iter().any(|status| status.name == service_of(pod));
        let Some(other) = self.application.service(service_of(pod)) else { return false };

        let wanted = service.workload.writable_mounts();
        let kept = other.workload.writable_mounts();
        let held = pod.spec.as_ref().map(writable_mounts).unwrap_or_default();
        is_in_pass
            && is_active(pod)
            && held.keys().any(|claim| wanted.contains_key(claim) && !kept.contains_key(claim))
    }

    /// Notes which pods a service replaces, as soon as it may start. That is written before any of its
    /// objects, so a crash cannot hide that it may have changed data.
    fn wait_for_turn(
        &self,
        service: &Service,
        status: &mut ServiceStatus,
        all: &[ServiceStatus],
    ) -> std::result::Result<(), ServiceFailure> {
        // A schedule runs only a release whose other services work.
        let is_next = if service.is_scheduled() {
            let is_scheduled =
                |name: &str| self.application.service(name).is_some_and(Service::is_scheduled);
            all.iter().all(|other| is_settled(other) || is_scheduled(&other.name))
        } else {
            service.dependencies.iter().all(|dependency| self.is_met(dependency, all))
        };
        if !is_next {
            return Ok(());
        }

        status.start_time.get_or_insert(Time(self.observed.now));
        if self.observed.pods.iter().any(|pod| self.is_former_user(pod, service, all)) {
            return if self.is_overdue(status) { Err(ServiceFailure::VolumeInUse) } else { Ok(()) };
        }

        // The cause of an earlier failure may be fixed, and a pod can back off for five minutes.
        let is_renewed = status.change >= ServiceChange::Recreated;
        let (old, kept): (Vec<&Pod>, Vec<&Pod>) =
            self.observed.pods_of(&service.name).partition(|pod| {
                is_renewed
                    || !is_active(pod)
                    || containers(pod).any(|container| {
                        readiness::has_failed(container)
                            || has_exited_for_good(pod, container).is_some()
                    })
            });
        let kept = Vec::from_iter(kept.into_iter().flat_map(containers));
        let restarts = kept.iter().map(|container| container.restart_count).max();

        status.old_pods = old.iter().map(|pod| pods::uid(pod).to_owned()).collect();
        status.tolerated_restarts = restarts.unwrap_or(0) + TOLERATED_RESTARTS;
        status.is_monitored = is_renewed
            || kept
                .iter()
                .any(|container| readiness::has_just_restarted(container, self.observed.now));
        status.must_listen =
            service.objects.iter().any(|object| object.kind() == ManifestKind::Ingress)
                || self.observed.listening.get(&service.name) == Some(&true);
        status.has_touched_data |= status.risks_data;
        self.enter(status, ServiceState::Applying);
        Ok(())
    }

    fn apply(
        &self,
        service: &Service,
        status: &mut ServiceStatus,
        writes: &mut Writes,
    ) -> std::result::Result<(), ServiceFailure> {
        let live = self.observed.live(&service.workload);
        let is_applied = live.is_some_and(|live| live.annotation(APPLIED_BY) == Some(&self.stamp));

        if !is_applied {
            let own = self.observed.workloads().filter(|other| other.name() == service.name);
            let outdated =
                Vec::from_iter(own.filter(|other| is_in_the_way(other, service, status.change)));
            if !outdated.is_empty() {
                outdated.into_iter().for_each(|workload| writes.delete(workload));
                return if self.is_overdue(status) {
                    Err(ServiceFailure::TimedOut)
                } else {
                    Ok(())
                };
            }

            // The old pods may have another port, and keep their traffic until the new ones are ready.
            let overlaps = !status.old_pods.is_empty() && is_rolling(&service.workload);
            self.apply_all(
                service.objects.iter().filter(|object| !overlaps || !is_routing(object)),
                writes,
            );

            if let (Some(live), Some(time)) = (live, status.start_time)
                && status.change == ServiceChange::Recreated
                && !status.old_pods.is_empty()
                && !service.is_scheduled()
            {
                writes.actions.push(Action::Recreate(live.clone(), time.0));
            }
            let mut workload = service.workload.clone();
            workload.annotate(APPLIED_BY, self.stamp.clone());
            writes.actions.push(Action::Apply(workload));
        }

        if status.change < ServiceChange::Recreated && !service.is_job() && !service.is_scheduled()
        {
            let old = status.old_pods.iter().map(String::as_str).collect_set();
            for pod in
                self.observed.pods_of(&service.name).filter(|pod| old.contains(pods::uid(pod)))
            {
                let name = pod.metadata.name.clone().unwrap_or_default();
                writes.actions.push(Action::DeletePod { name, uid: pods::uid(pod).to_owned() });
            }
        }
        self.enter(status, ServiceState::Starting);
        Ok(())
    }
}
