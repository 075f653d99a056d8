//! Decides what a request will do, before it changes anything.

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;
use compose::{Application, Manifest, Project, Service, VolumeOrigin};
use kinds::Time;
use kinds::compose_command::ServiceAction;
use kinds::compose_release::{
    ComposeReleaseSpec, Origin, ReleasePhase, ServiceChange, ServiceStatus,
};
use kinds::restore::RestoreOptions;
use well_known::annotations::{FINISHED_AT, RESTART};

use crate::action::Writes;
use crate::data::bind_paths;
use crate::error::{Error, Result};
use crate::history::application_of;
use crate::observed::Observed;
use crate::pods::{containers, has_exited_for_good};
use crate::preflight::Changes;
use crate::request::Purpose;

/// Returns the spec of a rollback with the manifests of release `number`.
pub(crate) fn with_target(observed: &Observed, number: u32) -> Result<ComposeReleaseSpec> {
    let target = observed.history.succeeded(number)?.spec.clone();

    // The project's folder has not moved back.
    let current = observed.history.current().map(|release| release.spec.origin.clone());
    Ok(ComposeReleaseSpec {
        origin: Origin { commit: target.origin.commit, ..current.unwrap_or_default() },
        images: target.images,
        hosts: target.hosts,
        inputs: target.inputs,
        application: target.application,
        ..observed.request.spec.clone()
    })
}

/// Returns the whole project as the request leaves it.
pub(crate) fn whole_application(observed: &Observed) -> Result<Application> {
    let number = match observed.request.purpose {
        Purpose::Deploy => return application_of(&observed.request.spec),
        Purpose::Command(_) => return observed.history.deployed(),
        Purpose::RollBack(number) => number,
    };

    // The next release that began has noted which of the target's services had run to their end.
    let later = observed.history.0.iter().filter(|release| release.spec.number > number);
    let mut statuses = later.map(|release| &release.status);
    let successor = statuses.find(|status| {
        status.phase > ReleasePhase::Pending && status.phase != ReleasePhase::Rejected
    });
    let finished = match successor {
        Some(status) => status.finished_before.clone(),
        None if observed.request.status.phase == ReleasePhase::Pending => {
            finished_services(observed)
        }
        None => observed.request.status.finished_before.clone(),
    };

    let mut application = application_of(&observed.request.spec)?;
    keep_finished(&mut application, &finished, observed);
    Ok(application)
}

/// Keeps the named services from running again, and marks them as finished.
pub(crate) fn keep_finished(application: &mut Application, names: &[String], observed: &Observed) {
    for service in application.services.iter_mut().filter(|service| names.contains(&service.name)) {
        if service.workload.replicas().is_some() {
            service.workload.stop();
            service.workload.annotate(FINISHED_AT, Time::from(observed.now).0.to_string());
        }
    }
}

fn finished_services(observed: &Observed) -> Vec<String> {
    let finished = observed.workloads().filter(|workload| workload.has_finished());
    finished.map(|workload| workload.name().to_owned()).collect()
}

/// Returns the services that the request starts.
///
/// # Errors
/// If the request contradicts the project's releases or volumes.
pub(crate) fn selection(observed: &Observed) -> Result<Application> {
    let request = &observed.request;
    if request.purpose == Purpose::Command(ServiceAction::Stop) {
        return Ok(Application::default());
    }

    // Starting the services of a failed release would repeat its migration, or deploy the rest of it.
    let current = observed.history.current();
    if request.is_command() && observed.history.working().is_none() {
        return Err(if current.is_some() { Error::LastReleaseFailed } else { Error::NoReleases });
    }
    if !request.is_command()
        && let Some(newer) = current.filter(|other| other.spec.number > request.spec.number)
    {
        return Err(Error::Outdated(newer.spec.number));
    }

    let mut application = whole_application(observed)?;
    let named = &request.spec.services;
    if let Some(unknown) = named.iter().find(|name| application.service(name).is_none()) {
        return Err(Error::UnknownService(unknown.clone()));
    }

    if let Purpose::RollBack(number) = request.purpose {
        observed.history.succeeded(number)?;
        check_volumes_of_target(observed, &application)?;
        application.services.retain(|service| !service.is_job());
    } else if !named.is_empty() {
        application.services.retain(|service| named.contains(&service.name));
    }

    // Only a client creates claims, because a missing one must not come back empty.
    application.retain(&application.service_names());
    for claim in application.claims() {
        let live = observed.live(claim).ok_or_else(|| Error::Missing(claim.id()))?;
        if live.is_terminating() {
            return Err(Error::VolumeTerminating(claim.name().to_owned()));
        }
    }
    Ok(application)
}

/// Fails if an earlier release would not find its data.
fn check_volumes_of_target(observed: &Observed, application: &Application) -> Result<()> {
    let spec = &observed.request.spec;

    // 0.2.0 kept these files in its containers.
    for claim in &observed.objects {
        if let Some(VolumeOrigin::Anonymous { service, target }) = VolumeOrigin::of(claim)
            && spec.images.get(&service).is_some_and(|image| image.id.is_empty())
        {
            return Err(Error::LacksVolume { service, target });
        }
    }

    let Some(folder) = &observed.folder else { return Ok(()) };
    let mut paths = bind_paths(application, &Project::files_claim(&spec.project)).into_iter();
    match paths.find(|path| !folder.entries.iter().any(|entry| path.starts_with(entry))) {
        Some(path) => Err(Error::BindGone(path)),
        None => Ok(()),
    }
}

/// Returns whether a service runs to its end, or may. Only running a new one shows that.
fn may_be_one_shot(observed: &Observed, service: &Service) -> bool {
    let live = observed.live(&service.workload);
    if service.is_job() || live.is_some_and(Manifest::has_finished) {
        return !service.workload.is_stopped();
    }

    let has_data = observed.claims().next().is_some() || service.has_data;
    let has_exited = observed
        .pods_of(&service.name)
        .any(|pod| containers(pod).any(|container| has_exited_for_good(pod, container).is_some()));
    has_data
        && service.workload.pod_annotation(RESTART.name).is_some()
        && (live.is_none() || has_exited)
}

/// Returns the services whose files have changed since their containers last started for good.
fn with_new_files(observed: &Observed) -> BTreeSet<String> {
    let failed = observed.history.since_success().iter();
    let delivered = failed.filter(|release| release.status.has_replaced_files);
    let specs = delivered.map(|release| &release.spec).chain([&observed.request.spec]);
    specs.flat_map(|spec| spec.services_with_new_files.iter().cloned()).collect_set()
}

/// Returns the first status of each service.
fn plan_services(
    observed: &Observed,
    application: &Application,
    changes: &Changes,
) -> Vec<ServiceStatus> {
    let request = &observed.request;
    let new_files = if request.is_command() { BTreeSet::new() } else { with_new_files(observed) };
    let mut renewed = &changes.replaced | &new_files;
    renewed.extend(request.spec.recreated_services.iter().cloned());
    let renewed = application.with_restarted_dependants(renewed);

    let plan = |service: &Service| {
        let name = &service.name;
        let change = if changes.replaced.contains(name) {
            ServiceChange::Replaced
        } else if renewed.contains(name) {
            ServiceChange::Recreated
        } else if changes.concern(name) {
            ServiceChange::Reconfigured
        } else {
            ServiceChange::None
        };

        // A one-shot service that is the same as before may still make a changed one migrate.
        let risks_data = if may_be_one_shot(observed, service) {
            !application.with_dependencies([name.clone()].into()).is_disjoint(&renewed)
        } else {
            new_files.contains(name) || (service.has_data && renewed.contains(name))
        };
        ServiceStatus { name: name.clone(), change, risks_data, ..ServiceStatus::default() }
    };
    application.services.iter().map(plan).collect()
}

/// Begins a request whose `application` has passed the checks. `restores` are those of a rollback.
pub(crate) fn begin(
    observed: &Observed,
    application: &Application,
    changes: &Changes,
    restores: Vec<RestoreOptions>,
) -> Result<Writes> {
    let request = &observed.request;
    let mut writes = Writes::new(observed);
    let status = &mut writes.status;
    status.services = plan_services(observed, application, changes);
    status.restores = restores;

    status.finished_before = finished_services(observed);
    for workload in observed.workloads().filter(|workload| !workload.has_finished()) {
        let list = if workload.is_stopped() {
            &mut status.stopped_before
        } else {
            &mut status.running_before
        };
        list.push(workload.name().to_owned());
    }

    let deployed = observed.service_names();
    match request.purpose {
        Purpose::Deploy => status.removed_services.clone_from(&request.spec.removed_services),
        Purpose::RollBack(_) => {
            let kept = whole_application(observed)?.service_names();
            status.removed_services = (&deployed - &kept).into_iter().collect();
            if request.spec.with_data {
                status.stopped_services = deployed.into_iter().collect();
            }
        }
        Purpose::Command(ServiceAction::Start) => {}
        Purpose::Command(_) if request.spec.services.is_empty() => {
            status.stopped_services = deployed.into_iter().collect();
        }
        Purpose::Command(_) => status.stopped_services.clone_from(&request.spec.services),
    }

    let may_change_data = status.services.iter().any(|service| service.risks_data)
        || application.services.iter().any(|service| may_be_one_shot(observed, service));
    let needs_snapshot = request.purpose == Purpose::Deploy
        && may_change_data
        && !request.spec.skip_snapshot
        && observed.bound_claims().next().is_some();
    if needs_snapshot {
        if let Some(claim) = observed.foreign_claims.first() {
            return Err(Error::ForeignVolume(claim.clone()));
        }
        writes.log("Taking a snapshot of the volumes. --no-snapshot skips that");
        writes.enter(ReleasePhase::Snapshotting, observed.now);
    } else {
        start_changes(observed, &mut writes);
    }
    Ok(writes)
}

/// Enters the first phase that changes anything.
pub(crate) fn start_changes(observed: &Observed, writes: &mut Writes) {
    let spec = &observed.request.spec;
    let status = &mut writes.status;

    let phase = if spec.awaited_client.is_some() {
        for service in &mut status.services {
            service.has_touched_data = spec.services_with_new_files.contains(&service.name);
            status.has_replaced_files |= service.has_touched_data;
        }
        status.may_have_changed_data = status.has_replaced_files;
        ReleasePhase::Delivering
    } else if status.stopped_services.is_empty() && status.restores.is_empty() {
        ReleasePhase::Deploying
    } else {
        ReleasePhase::Stopping
    };
    writes.enter(phase, observed.now);
}
