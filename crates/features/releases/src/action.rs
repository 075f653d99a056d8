//! What the pure decisions ask the runner to do. Each action is safe to repeat.

use std::time::Duration;

use client::operation::Next;
use compose::{Application, Manifest};
use jiff::Timestamp;
use kinds::Time;
use kinds::compose_release::{ComposeReleaseSpec, ComposeReleaseStatus, ReleasePhase};
use kinds::condition::printable;
use kinds::recovery_point::Trigger;
use kinds::restore::RestoreOptions;

use crate::observed::Observed;

/// How often a request that waits for the cluster looks again.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The most lines in a status' log. The later ones are dropped.
const MAX_LOG_LINES: usize = 2000;

/// One write, with the rights of the request's author.
#[derive(Debug, Clone)]
pub(crate) enum Action {
    /// Creates or updates an object.
    Apply(Manifest),
    /// Begins to delete an object, unless it has another UID by now.
    Delete(Manifest),
    DeletePod {
        name: String,
        uid: String,
    },
    /// Scales a workload to 0, or suspends it.
    Stop(Manifest),
    /// Replaces the pods of a workload, once for each time.
    Recreate(Manifest, Timestamp),
    TakeSnapshot(Trigger),
    Restore(RestoreOptions),
    /// Deletes what neither this application nor a rollback needs.
    Prune(Application),
    /// Adds to the status why this workload fails.
    Explain(Manifest),
}

/// What a request does next.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// Gives a rollback the manifests of its target.
    CopyTarget(Box<ComposeReleaseSpec>),
    /// Asks the cluster whether it would accept the request, and begins it.
    Check,
    Write(Box<Writes>),
}

/// Actions in their order, and the status that is written after them.
#[derive(Debug, Clone)]
pub(crate) struct Writes {
    pub(crate) actions: Vec<Action>,
    pub(crate) status: ComposeReleaseStatus,
}

impl Writes {
    /// Returns what changes nothing.
    pub(crate) fn new(observed: &Observed) -> Self {
        let status =
            ComposeReleaseStatus { stalled: String::new(), ..observed.request.status.clone() };
        Self { actions: Vec::new(), status }
    }

    pub(crate) fn enter(&mut self, phase: ReleasePhase, now: Timestamp) {
        self.status.phase = phase;
        self.status.phase_time = Some(Time(now));
        if phase.is_finished() {
            self.status.completion_time = Some(now.into());
        }
    }

    /// Deletes an object, unless that has begun.
    pub(crate) fn delete(&mut self, object: &Manifest) {
        if !object.is_terminating() {
            self.actions.push(Action::Delete(object.clone()));
        }
    }

    pub(crate) fn log(&mut self, line: &str) {
        if self.status.log.len() < MAX_LOG_LINES {
            self.status.log.push(printable(line));
        }
    }

    pub(crate) fn warn(&mut self, line: &str) {
        let line = printable(line);
        if !self.status.warnings.contains(&line) {
            self.status.warnings.push(line);
        }
    }

    /// Returns a step, or a wait if there is nothing to write.
    pub(crate) fn into_next(self, observed: &Observed) -> Next<Step> {
        if self.actions.is_empty() && self.status == observed.request.status {
            return Next::Wait(POLL_INTERVAL);
        }
        Next::Step(Step::Write(Box::new(self)))
    }
}
