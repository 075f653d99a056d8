//! Chooses the next step of a request, from its phase.

use std::collections::BTreeSet;
use std::time::Duration;

use client::operation::Next;
use collect_btree::CollectBTree as _;
use kinds::Time;
use kinds::compose_command::ServiceAction;
use kinds::compose_release::ReleasePhase;
use kinds::recovery_point::{BackupState, PointPhase, PointVolume};
use kinds::restore::{RestorePhase, RestoreReason};

use crate::action::{Action, Step, Writes};
use crate::error::{Error, Result};
use crate::observed::Observed;
use crate::request::Purpose;
use crate::startup::{Pass, Trust};
use crate::{begin, outcome, shutdown};

/// How long a release waits for the volume controller to begin.
const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(120);

/// How long a release waits for a client that does not renew its Lease.
const CLIENT_PATIENCE: Duration = Duration::from_secs(45);

pub(crate) fn next_step(observed: &Observed) -> Next<Step> {
    let request = &observed.request;
    let phase = request.status.phase;
    if phase.is_finished() {
        return Next::Done;
    }

    if let Some(number) = observed.preempted_by {
        return outcome::fail(observed, &Error::Preempted(number)).into_next(observed);
    }

    // A restore cannot be interrupted, and a return is what a cancellation asks for.
    let is_cancelled = request.spec.cancel
        && phase != ReleasePhase::Restoring
        && request.status.message.is_empty();

    let mut writes = Writes::new(observed);
    let result = match (phase, request.purpose) {
        _ if is_cancelled => Err(Error::Cancelled),
        (ReleasePhase::Pending, Purpose::RollBack(number))
            if request.spec.application.is_empty() =>
        {
            match begin::with_target(observed, number) {
                Ok(spec) => return Next::Step(Step::CopyTarget(Box::new(spec))),
                Err(error) => Err(error),
            }
        }
        (ReleasePhase::Pending, _) => return Next::Step(Step::Check),
        (ReleasePhase::Snapshotting, _) => take_snapshot(observed, &mut writes),
        (ReleasePhase::Delivering, _) => await_client(observed, &mut writes),
        (ReleasePhase::Stopping, _) => stop(observed, &mut writes),
        (ReleasePhase::Restoring, _) => restore(observed, &mut writes),
        (ReleasePhase::Returning, _) => return_to_previous(observed, &mut writes),
        _ => deploy(observed, &mut writes),
    };

    match result {
        Ok(()) => writes.into_next(observed),
        Err(error) => outcome::fail(observed, &error).into_next(observed),
    }
}

fn take_snapshot(observed: &Observed, writes: &mut Writes) -> Result<()> {
    let Some(point) = &observed.snapshot else {
        writes.actions.push(Action::TakeSnapshot(observed.history.snapshot_trigger()));
        return Ok(());
    };

    let has_waited = observed.since(writes.status.phase_time) > SNAPSHOT_PATIENCE;
    match point.status.phase {
        PointPhase::Pending if has_waited => {
            let cause = "the volume controller has not begun, see 'ironclad status'";
            return Err(Error::SnapshotFailed(cause.to_owned()));
        }
        PointPhase::Pending | PointPhase::Running => return Ok(()),
        PointPhase::Failed => return Err(Error::SnapshotFailed(point.status.message.clone())),
        PointPhase::Complete | PointPhase::Partial => {}
    }

    // A claim that the point lacks has opted out of backups, or has never been mounted.
    let own =
        |volume: &&PointVolume| observed.bound_claims().any(|claim| claim == volume.claim_name);
    let mut volumes = point.status.volumes.iter().filter(own);
    if let Some(failed) = volumes.find(|volume| volume.state > BackupState::Unknown) {
        return Err(Error::SnapshotFailed(format!("{}: {}", failed.claim_name, failed.message)));
    }
    writes.status.recovery_point = Some(observed.request.snapshot_name());
    begin::start_changes(observed, writes);
    Ok(())
}

fn await_client(observed: &Observed, writes: &mut Writes) -> Result<()> {
    let Some(client) = &observed.request.spec.awaited_client else {
        writes.enter(ReleasePhase::Deploying, observed.now);
        return Ok(());
    };

    let lease =
        observed.lease.as_ref().filter(|lease| lease.holder_identity.as_ref() == Some(client));
    let renewal = lease.and_then(|lease| lease.renew_time.as_ref()).ok_or(Error::ClientGone)?;

    // The client's clock is not this one's.
    let heartbeat = renewal.0.to_string();
    if heartbeat != writes.status.client_heartbeat {
        writes.status.client_heartbeat = heartbeat;
        writes.status.phase_time = Some(Time(observed.now));
    }
    if observed.since(writes.status.phase_time) > CLIENT_PATIENCE {
        return Err(Error::ClientGone);
    }
    Ok(())
}

fn stop(observed: &Observed, writes: &mut Writes) -> Result<()> {
    let request = &observed.request;
    let names = request.status.stopped_services.iter().cloned().collect_set();

    // A damaged release costs only the order.
    let order = observed.history.deployed().unwrap_or_default();
    if let Some(name) = shutdown::advance(observed, &order, &names, writes) {
        let is_overdue = observed.since(request.status.phase_time) > request.timeout();
        return if is_overdue { Err(Error::DoesNotStop(name)) } else { Ok(()) };
    }
    names.iter().for_each(|name| writes.log(&format!("{name} stopped")));

    let phase = if request.purpose == Purpose::Command(ServiceAction::Stop) {
        ReleasePhase::Succeeded
    } else if request.status.restores.is_empty() {
        ReleasePhase::Deploying
    } else {
        writes.log("Restoring the volumes");
        writes.status.may_have_changed_data = true;
        ReleasePhase::Restoring
    };
    writes.enter(phase, observed.now);
    Ok(())
}

fn restore(observed: &Observed, writes: &mut Writes) -> Result<()> {
    let Some(options) = observed.request.status.restores.last() else {
        if writes.status.message.is_empty() {
            writes.enter(ReleasePhase::Deploying, observed.now);
        } else {
            // The data is as it was before this release.
            writes.status.may_have_changed_data = false;
            writes.enter(ReleasePhase::Returning, observed.now);
        }
        return Ok(());
    };

    let Some(restore) = &observed.restore else {
        writes.actions.push(Action::Restore(options.clone()));
        return Ok(());
    };
    if restore.phase == RestorePhase::Finished
        && let Some(outcome) = restore.outcome()
    {
        if outcome.reason != RestoreReason::Restored {
            return Err(Error::RestoreFailed(outcome.message.clone()));
        }
        for volume in &restore.volumes {
            writes.log(&format!("persistentvolumeclaim/{} restored", volume.claim_name));
        }
        restore.notes.iter().for_each(|note| writes.log(note));
        writes.log("The data that they had is in the trash, or was moved aside in the folder");
        writes.status.restores.pop();
    }
    Ok(())
}

fn deploy(observed: &Observed, writes: &mut Writes) -> Result<()> {
    let request = &observed.request;
    let application = begin::whole_application(observed)?;
    let is_rollback = request.spec.rollback_to.is_some();
    let pass = Pass {
        observed,
        application: &application,
        removed: request.status.removed_services.iter().cloned().collect_set(),
        abandoned: if is_rollback { observed.service_names() } else { BTreeSet::new() },
        stamp: request.uid().to_owned(),
        trust: if request.is_command() { Trust::Proven } else { Trust::Untried },
    };

    let mut services = request.status.services.clone();
    let is_done = pass.advance(&mut services, writes)?;
    writes.status.services = services;
    outcome::note_data_changes(request.purpose, &mut writes.status);

    if is_done {
        if !request.is_command() {
            writes.actions.push(Action::Prune(application));
        }
        writes.enter(ReleasePhase::Succeeded, observed.now);
    }
    Ok(())
}

fn return_to_previous(observed: &Observed, writes: &mut Writes) -> Result<()> {
    let request = &observed.request;
    let application = outcome::previous_application(observed)?;
    let touched = outcome::touched_services(&request.status);
    let pass = Pass {
        observed,
        application: &application,
        removed: &touched - &application.service_names(),
        abandoned: touched,
        stamp: format!("{}-return", request.uid()),
        trust: Trust::Proven,
    };

    let mut services = request.status.returning_services.clone();
    let is_done = pass.advance(&mut services, writes)?;
    writes.status.returning_services = services;

    if is_done {
        writes.actions.push(Action::Prune(application));
        writes.enter(ReleasePhase::RolledBack, observed.now);
    }
    Ok(())
}
