//! Decides what follows a failure: nothing, or the return to the previous release.

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;
use compose::Application;
use kinds::ComposeRelease;
use kinds::compose_release::{
    ComposeReleaseStatus, FailurePolicy, ReleasePhase, ServiceChange, ServiceState, ServiceStatus,
};
use kinds::condition::printable;

use crate::action::{Action, Writes};
use crate::begin::keep_finished;
use crate::data::{DataReturn, Files};
use crate::error::{Error, Result, ServiceFailure};
use crate::history::application_of;
use crate::observed::Observed;
use crate::pods::{self, containers, has_run};
use crate::request::Purpose;

/// Returns the manifests of the release that ran before, with what was stopped then stopped.
pub(crate) fn previous_application(observed: &Observed) -> Result<Application> {
    let status = &observed.request.status;
    let release = observed.history.working().ok_or(Error::NoEarlierRelease)?;
    let mut application = application_of(&release.spec)?;

    // After `down`, nothing of it ran.
    let lists = [&status.running_before, &status.stopped_before, &status.finished_before];
    application.retain(&lists.into_iter().flatten().cloned().collect_set());
    if application.services.is_empty() {
        return Err(Error::NoEarlierRelease);
    }

    keep_finished(&mut application, &status.finished_before, observed);
    for service in &mut application.services {
        if status.stopped_before.contains(&service.name) {
            service.workload.stop();
        }
    }
    Ok(application)
}

/// Returns the services that are no longer as they were before the request.
pub(crate) fn touched_services(status: &ComposeReleaseStatus) -> BTreeSet<String> {
    let started = status.services.iter().filter(|service| service.state != ServiceState::Waiting);
    let others = status.removed_services.iter().chain(&status.stopped_services);
    started.map(|service| &service.name).chain(others).cloned().collect_set()
}

/// Ends the request, or begins its return to the previous release.
pub(crate) fn fail(observed: &Observed, error: &Error) -> Writes {
    let request = &observed.request;
    let mut writes = Writes::new(observed);

    // The first cause stays the one that the user must fix.
    if !request.status.message.is_empty() {
        let message = format!("{}. The return has failed too: {error}", request.status.message);
        writes.status.message = printable(&message);
        writes.enter(ReleasePhase::Failed, observed.now);
        return writes;
    }
    writes.status.message = printable(&error.to_string());

    if let Error::Service { service, cause } = error {
        let workloads = observed.workloads().filter(|workload| workload.name() == service);
        writes.actions.extend(workloads.cloned().map(Action::Explain));
        clear_service_that_never_ran(observed, service, cause, &mut writes.status);
    }

    let policy = request.spec.on_failure;
    let has_changed_nothing = match request.status.phase {
        ReleasePhase::Pending | ReleasePhase::Snapshotting => true,
        ReleasePhase::Delivering => {
            !request.status.has_replaced_files && policy != FailurePolicy::Stay
        }
        _ => false,
    };
    let may_return =
        !request.is_command() && !request.spec.with_data && !matches!(error, Error::Preempted(_));

    let phase = if has_changed_nothing {
        ReleasePhase::Rejected
    } else if may_return && let Some(phase) = plan_return(observed, &mut writes) {
        phase
    } else {
        ReleasePhase::Failed
    };
    writes.enter(phase, observed.now);
    writes
}

/// A container that could not even start, as with a mistyped command, has changed no data.
fn clear_service_that_never_ran(
    observed: &Observed,
    name: &str,
    cause: &ServiceFailure,
    status: &mut ComposeReleaseStatus,
) {
    let has_new_files = status.has_replaced_files;
    let Some(service) = status.services.iter_mut().find(|service| service.name == name) else {
        return;
    };
    let is_new = |uid: &str| !service.old_pods.iter().any(|old| old == uid);
    let new_pods = observed.pods_of(name).filter(|pod| is_new(pods::uid(pod)));
    let containers = Vec::from_iter(new_pods.flat_map(containers));

    // After a timeout, a container may start at any moment.
    let never_ran = !containers.is_empty()
        && !containers.iter().any(|container| has_run(container))
        && !matches!(cause, ServiceFailure::TimedOut);
    if never_ran && !has_new_files {
        service.has_touched_data = false;
        note_data_changes(observed.request.purpose, status);
    }
}

/// Updates `may_have_changed_data`. A rollback or a command runs a version that knows the data, or that
/// the user has chosen for it.
pub(crate) fn note_data_changes(purpose: Purpose, status: &mut ComposeReleaseStatus) {
    if purpose == Purpose::Deploy {
        status.may_have_changed_data =
            status.services.iter().any(|service| service.has_touched_data);
    }
}

/// Returns the first phase of the return to the previous release, if that is possible and allowed.
fn plan_return(observed: &Observed, writes: &mut Writes) -> Option<ReleasePhase> {
    let spec = &observed.request.spec;
    let previous = previous_application(observed).ok()?;
    let status = &mut writes.status;
    let is_safe = !status.services.iter().any(|service| service.has_touched_data);

    // Only a restore takes uploaded files back.
    let phase = match spec.on_failure {
        FailurePolicy::Stay => return None,
        _ if is_safe => ReleasePhase::Returning,
        FailurePolicy::Return if !status.has_replaced_files => ReleasePhase::Returning,
        FailurePolicy::ReturnIfSafe | FailurePolicy::Return => return None,
        FailurePolicy::ReturnWithData => {
            let point = status.recovery_point.as_ref().and(observed.snapshot.as_ref())?;
            let files = if observed.folder.is_some() { Files::Linked } else { Files::Uploaded };
            let mut history = observed.history.clone();
            history.0.push(ComposeRelease {
                spec: spec.clone(),
                status: status.clone(),
                ..Default::default()
            });
            let data = DataReturn::plan(&spec.project, &history, &previous, point, files);

            status.restores = data.ok()?.restores;
            status.stopped_services = observed.service_names().into_iter().collect();
            ReleasePhase::Stopping
        }
    };

    // A migration does not run again.
    let touched = touched_services(status);
    let returning =
        previous.services.iter().filter(|own| touched.contains(&own.name) && !own.is_job());
    let returning = returning.map(|service| {
        let forward = status.services.iter().find(|forward| forward.name == service.name);
        let change = match forward {
            Some(own) if own.state == ServiceState::Waiting => ServiceChange::None,
            Some(own) if own.change == ServiceChange::Recreated => ServiceChange::None,
            Some(own) => own.change,
            None => ServiceChange::None,
        };
        ServiceStatus { name: service.name.clone(), change, ..ServiceStatus::default() }
    });
    status.returning_services = returning.collect();

    let number = observed.history.working()?.spec.number;
    writes.log(&format!("Returning to release {number}"));
    Some(phase)
}
