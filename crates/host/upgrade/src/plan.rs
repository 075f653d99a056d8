//! The plan of an upgrade, and the decisions that follow from it and from the hosts' reports.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use host::facts::Role;
use oci::Digest;
use serde::{Deserialize, Serialize};

use crate::release::{Package, Release, ReleaseError, Version};
use crate::report::{Host, HostReport, Phase, ReleaseInfo};

/// How long a step may take beyond the installation and its reversal: downloads, mostly.
const STEP_ALLOWANCE: Duration = Duration::from_secs(20 * 60);

/// The least time that a host gets to notice its turn. Its API server may just have restarted.
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// An upgrade or a rollback. Other releases read it, so add only optional fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// Random. Each attempt has its own.
    pub(crate) id: String,
    pub(crate) goal: Goal,
    pub(crate) stage: Stage,
    /// The names of the control-plane hosts.
    pub(crate) control_plane: BTreeSet<String>,
    /// The addresses of the store members that must work before one of them restarts.
    pub(crate) members: Vec<String>,
    /// The hosts that are left alone.
    pub(crate) skipped: BTreeSet<String>,
    /// How many workers upgrade at once.
    pub(crate) batch_size: usize,
    /// How long a host may take to become ready, in seconds.
    pub(crate) host_timeout_s: u32,
}

/// What the hosts are to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Goal {
    Install {
        version: Version,
        release: Release,
        /// The packages that were uploaded.
        files: BTreeSet<Digest>,
        allow_downgrade: bool,
    },
    /// The hosts that run this version return to their previous one.
    RollBack { from: Version },
}

/// How far the cluster is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// Each control-plane host gets all packages, so that any of them can serve the others.
    Distributing,
    /// It is the turn of these hosts.
    Turn {
        role: Role,
        hosts: BTreeSet<String>,
    },
    Done,
    Failed {
        reason: String,
    },
    /// The operator has stopped it, or has dismissed its failure.
    Aborted,
}

/// What one host must do to reach a goal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Install(Version, Package),
    RollBack(Version),
}

impl Change {
    pub(crate) fn version(&self) -> &Version {
        let (Self::Install(version, _) | Self::RollBack(version)) = self;
        version
    }
}

/// Why a host cannot reach a goal.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("{0}")]
    Obstacle(String),
    #[error(transparent)]
    Release(#[from] ReleaseError),
    #[error(
        "it has no previous release, because 'ironclad cluster upgrade' did not install this one. \
         Pass the earlier release and --allow-downgrade instead"
    )]
    NoPrevious,
    #[error(
        "{0} cannot read the store's files any more. Restore the backup from before the upgrade \
         with that release instead"
    )]
    StoreFormat(Version),
}

impl Goal {
    pub(crate) fn is_reached_by(&self, report: &HostReport) -> bool {
        match self {
            Self::Install { version, .. } => report.current.version == *version,
            Self::RollBack { from } => report.current.version != *from,
        }
    }

    /// Decides whether a host accepts the goal. The command calls this with each report, to fail
    /// early. Each host calls it with its own files, and trusts nothing else.
    pub(crate) fn change_for(&self, role: Role, report: &HostReport) -> Result<Change, Rejection> {
        if let Some(obstacle) = &report.obstacle {
            return Err(Rejection::Obstacle(obstacle.clone()));
        }
        let current = &report.current;

        let Self::Install { version, release, allow_downgrade, .. } = self else {
            let ReleaseInfo { version, store_format } =
                report.previous.clone().ok_or(Rejection::NoPrevious)?;
            if role == Role::ControlPlane && store_format != current.store_format {
                return Err(Rejection::StoreFormat(version));
            }
            return Ok(Change::RollBack(version));
        };

        let package = release.verified_package(&report.keys, version, &report.package)?;
        if *version < current.version && !allow_downgrade {
            let current = current.version.clone();
            return Err(ReleaseError::Downgrade { current, release: version.clone() }.into());
        }
        Ok(Change::Install(version.clone(), package))
    }

    /// Returns the order of the hosts. No worker may be newer than an API server.
    fn order(&self) -> [Role; 2] {
        match self {
            Self::Install { allow_downgrade: false, .. } => [Role::ControlPlane, Role::Worker],
            _ => [Role::Worker, Role::ControlPlane],
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Install { version, .. } => write!(formatter, "upgrade to {version}"),
            Self::RollBack { from } => write!(formatter, "rollback from {from}"),
        }
    }
}

impl Plan {
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Distributing | Stage::Turn { .. })
    }

    /// Returns whether the current stage needs something from a host.
    pub(crate) fn involves(&self, role: Role, name: &str) -> bool {
        match &self.stage {
            Stage::Distributing => role == Role::ControlPlane && self.control_plane.contains(name),
            Stage::Turn { role: current, hosts } => role == *current && hosts.contains(name),
            _ => false,
        }
    }

    /// Returns how long one stage may last. A host that loses power reports nothing.
    pub(crate) fn stage_timeout(&self) -> Duration {
        2 * Duration::from_secs(self.host_timeout_s.into()) + STEP_ALLOWANCE
    }

    /// Returns how long a host may take to begin its turn.
    fn response_timeout(&self) -> Duration {
        Duration::from_secs(self.host_timeout_s.into()).max(MIN_RESPONSE_TIMEOUT)
    }

    /// Returns the hosts that have yet to reach the goal, in the batches in which they will.
    pub(crate) fn batches<'a>(&self, hosts: &'a [Host]) -> Vec<Vec<&'a Host>> {
        let is_pending = |host: &&Host| {
            let phase = host.report.progress_with(&self.id).map(|progress| progress.phase);
            !self.skipped.contains(&host.name)
                && !self.goal.is_reached_by(&host.report)
                && phase != Some(Phase::Done)
        };

        let mut batches = Vec::new();
        for role in self.goal.order() {
            let pending =
                Vec::from_iter(hosts.iter().filter(|h| h.role == role).filter(is_pending));
            let size = if role == Role::Worker { self.batch_size.max(1) } else { 1 };
            batches.extend(pending.chunks(size).map(<[_]>::to_vec));
        }
        batches
    }

    /// Returns the stage that follows the current one, or `None` while that is still going on.
    pub(crate) fn next_stage(&self, hosts: &[Host], elapsed: Duration) -> Option<Stage> {
        if !self.is_running() {
            return None;
        }

        let mut unfinished = Vec::new();
        for host in hosts.iter().filter(|host| self.involves(host.role, &host.name)) {
            let Some(progress) = host.report.progress_with(&self.id) else {
                if matches!(self.stage, Stage::Turn { .. }) && elapsed > self.response_timeout() {
                    let reason = format!(
                        "{} has not responded for {}s. If it is down, leave it out with --skip",
                        host.name,
                        self.response_timeout().as_secs()
                    );
                    return Some(Stage::Failed { reason });
                }

                unfinished.push(format!("{} (no response)", host.name));
                continue;
            };

            match progress.phase {
                Phase::Failed => {
                    let reason = format!("{}: {}", host.name, progress.message);
                    return Some(Stage::Failed { reason });
                }
                Phase::Done => {}
                Phase::Prepared if self.stage == Stage::Distributing => {}
                _ => unfinished.push(format!("{} ({})", host.name, progress.message)),
            }
        }

        if let Some(host) = unfinished.first() {
            let timeout = self.stage_timeout();
            let reason = format!("waited {} minutes for {host}", timeout.as_secs() / 60);
            return (elapsed > timeout).then_some(Stage::Failed { reason });
        }

        Some(self.batches(hosts).first().map_or(Stage::Done, |batch| Stage::Turn {
            role: batch[0].role,
            hosts: batch.iter().map(|host| host.name.clone()).collect(),
        }))
    }
}

#[cfg(test)]
mod tests;
