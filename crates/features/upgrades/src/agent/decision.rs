//! Decides what a host does next in an upgrade.

use std::time::Duration;

use client::operation::Next;
use kinds::host::{HostRelease, HostRole, HostUpgradePhase, UpgradeProgress};

use crate::plan::{Assignment, Change, Task};

/// The interval between looks at the host's files during an upgrade, and otherwise.
pub(super) const BUSY_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// What a host says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) release: HostRelease,
    pub(crate) progress: Option<UpgradeProgress>,
}

/// What the host's installer needs from the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Installer {
    /// There is no job, and no installer.
    Absent,
    /// There is a job, but no installer works on it.
    NeedsStart,
    Running,
    /// It waits to hear that this process, which runs the new release, has reached the cluster.
    NeedsConfirmation,
}

/// Whether the cluster has the host's current report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Publication {
    Current,
    Outdated,
    /// The host has no Host yet, or has not seen it.
    Impossible,
}

/// Everything that the next step depends on.
#[derive(Debug, Clone)]
pub(crate) struct Observed {
    pub(crate) role: HostRole,
    pub(crate) report: Report,
    pub(crate) publication: Publication,
    pub(crate) installer: Installer,
    pub(crate) assignment: Option<Assignment>,
    /// The UID of the upgrade whose package this process has staged.
    pub(crate) staged_for: Option<String>,
    /// Whether no upgrade is running, and old packages have not been deleted lately.
    pub(crate) is_cleanup_due: bool,
}

/// One action of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    Publish,
    /// Change the host's progress.
    Announce(HostUpgradePhase, String),
    /// Do the [`Task::Prepare`].
    Prepare,
    /// Download the package, and copy the running binary.
    Stage(Change),
    /// Take the turn to restart, and write the job.
    CreateJob(Change),
    StartInstaller,
    Confirm,
    CleanUp,
}

pub(crate) fn next_step(observed: &Observed) -> Next<Step> {
    match (observed.installer, observed.publication, &observed.assignment) {
        // This comes first, because going back must not need the cluster.
        (Installer::NeedsStart, _, _) => Next::Step(Step::StartInstaller),
        (_, Publication::Outdated, _) => Next::Step(Step::Publish),
        (Installer::NeedsConfirmation, Publication::Current, _) => Next::Step(Step::Confirm),
        (Installer::Running | Installer::NeedsConfirmation, _, _) => Next::Wait(BUSY_INTERVAL),
        (Installer::Absent, _, Some(assignment)) => {
            follow(observed, assignment).map_or(Next::Wait(BUSY_INTERVAL), Next::Step)
        }
        (Installer::Absent, _, None) if observed.is_cleanup_due => Next::Step(Step::CleanUp),
        (Installer::Absent, _, None) => Next::Wait(IDLE_INTERVAL),
    }
}

/// Returns the next step of an assignment, or `None` if the host has done its part.
fn follow(observed: &Observed, assignment: &Assignment) -> Option<Step> {
    use HostUpgradePhase::{Done, Failed, Prepared};

    let Assignment { uid, goal, task, .. } = assignment;
    let Report { release, progress } = &observed.report;
    let is_reached = goal.is_reached_by(&release.version);
    let is_preparing = matches!(task, Task::Prepare { .. });

    match progress.as_ref().filter(|progress| progress.uid == *uid).map(|progress| progress.phase) {
        // An external store cannot tell that it was restored, but the host remembers.
        Some(Done) if !is_reached => {
            let message = "it has gone back to another release since its step";
            return Some(Step::Announce(Failed, message.to_owned()));
        }
        Some(Done | Failed) => return None,
        Some(Prepared) if is_preparing => return None,
        _ => {}
    }

    let change = (!is_reached).then(|| goal.change_for(observed.role, release));
    Some(match change.transpose() {
        Err(rejection) => Step::Announce(Failed, rejection.to_string()),
        Ok(_) if is_preparing => Step::Prepare,
        Ok(None) => Step::Announce(Done, "needs no change".to_owned()),
        Ok(Some(change)) if observed.staged_for.as_ref() == Some(uid) => Step::CreateJob(change),
        Ok(Some(change)) => Step::Stage(change),
    })
}
