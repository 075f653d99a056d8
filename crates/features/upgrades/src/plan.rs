//! The rules of an upgrade: what a host accepts, in which order the hosts go, and when a step ends.

use std::fmt;
use std::time::Duration;

use kinds::cluster_upgrade::{
    ClusterUpgrade, ClusterUpgradeSpec, Package, SignedRelease, UpgradePhase,
};
use kinds::host::{Host, HostRelease, HostRole, HostUpgradePhase, UpgradeProgress};
use oci::Digest;

use crate::release::{self, ReleaseError, Version};

/// How long a step may take beyond the installation and its reversal: downloads, mostly.
const STEP_ALLOWANCE: Duration = Duration::from_secs(20 * 60);

/// The least time that a host gets to notice its step. Its API server may just have restarted.
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// What the hosts are to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Goal {
    Install {
        version: Version,
        release: SignedRelease,
        allow_downgrade: bool,
    },
    /// The hosts that run this version return to their previous one.
    RollBack {
        from: Version,
    },
}

/// What one host must do to reach a goal.
#[derive(Debug, Clone, PartialEq, Eq)]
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
    StoreFormat(String),
    #[error(
        "its previous release {0} cannot run beside this one. Restore the backup from before the \
         upgrade with that release instead"
    )]
    TooOld(String),
}

impl Goal {
    /// Reads a spec, without checking the signature.
    pub(crate) fn of(spec: &ClusterUpgradeSpec) -> Result<Self, ReleaseError> {
        let Some(release) = spec.release.clone() else {
            let from = release::parse_version(spec.rollback_from.as_deref().unwrap_or_default())?;
            return Ok(Self::RollBack { from });
        };

        let version = release::version(&release)?;
        Ok(Self::Install { version, release, allow_downgrade: spec.allow_downgrade })
    }

    pub(crate) fn version(&self) -> &Version {
        let (Self::Install { version, .. } | Self::RollBack { from: version }) = self;
        version
    }

    /// Returns whether a host that runs the version `running` needs no change.
    pub(crate) fn is_reached_by(&self, running: &str) -> bool {
        match self {
            Self::Install { version, .. } => version.to_string() == running,
            Self::RollBack { from } => from.to_string() != running,
        }
    }

    /// Decides whether a host accepts the goal. The coordinator calls this with each report, to fail
    /// early. Each host calls it with its own files, and trusts nothing else.
    pub(crate) fn change_for(
        &self,
        role: HostRole,
        host: &HostRelease,
    ) -> Result<Change, Rejection> {
        if let Some(obstacle) = &host.obstacle {
            return Err(Rejection::Obstacle(obstacle.clone()));
        }

        let Self::Install { version, release, allow_downgrade } = self else {
            let previous = host.previous.as_ref().ok_or(Rejection::NoPrevious)?;
            if !previous.has_upgrade_api {
                return Err(Rejection::TooOld(previous.version.clone()));
            }
            if role == HostRole::ControlPlane && previous.store_format != host.store_format {
                return Err(Rejection::StoreFormat(previous.version.clone()));
            }
            return Ok(Change::RollBack(release::parse_version(&previous.version)?));
        };

        let package = release::verified_package(release, version, host)?;
        let current = release::parse_version(&host.version)?;
        if *version < current && !allow_downgrade {
            return Err(ReleaseError::Downgrade { current, release: version.clone() }.into());
        }
        Ok(Change::Install(version.clone(), package))
    }

    /// Returns whether the control plane gets an older release. What a worker reports does not count.
    fn goes_back(&self, hosts: &[&Host]) -> bool {
        let Self::Install { version, .. } = self else { return true };
        let control_plane = hosts.iter().filter(|host| host.is_control_plane());
        control_plane
            .filter_map(|host| release::parse_version(&host.status.release.as_ref()?.version).ok())
            .any(|running| running > *version)
    }

    /// Divides hosts into steps: one control-plane host, or up to `batch_size` workers. No worker may
    /// be newer than an API server.
    pub(crate) fn steps<'a>(&self, hosts: &[&'a Host], batch_size: usize) -> Vec<Vec<&'a Host>> {
        let mut order = [(HostRole::ControlPlane, 1), (HostRole::Worker, batch_size.max(1))];
        if self.goes_back(hosts) {
            order.reverse();
        }

        let mut steps = Vec::new();
        for (role, size) in order {
            let of_role =
                Vec::from_iter(hosts.iter().copied().filter(|host| host.spec.role == role));
            steps.extend(of_role.chunks(size).map(<[_]>::to_vec));
        }
        steps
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

/// What a running upgrade needs from one host now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// Identifies the upgrade in the host's reports.
    pub(crate) uid: String,
    pub(crate) goal: Goal,
    pub(crate) task: Task,
    pub(crate) host_timeout_s: u32,
}

/// The part of an upgrade that a host is asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Task {
    /// Copy all packages, so that this host's API server can serve the others.
    Prepare {
        packages: Vec<Digest>,
        takes_backup: bool,
    },
    Install,
}

impl Assignment {
    /// Returns what `upgrade` needs from the host `name`. A control-plane host passes the ID of its
    /// store, so that it ignores an upgrade from a backup.
    pub(crate) fn of(upgrade: &ClusterUpgrade, name: &str, store_id: Option<&str>) -> Option<Self> {
        let ClusterUpgrade { spec, status, .. } = upgrade;
        if spec.abort || is_restored(upgrade, store_id) || !upgrade.active_hosts().contains(&name) {
            return None;
        }

        let task = match status.phase {
            UpgradePhase::Preparing => Task::Prepare {
                packages: status.packages.iter().map(|package| package.digest.clone()).collect(),
                takes_backup: status.preparing_hosts.first().is_some_and(|first| first == name),
            },
            _ => Task::Install,
        };
        Some(Self {
            uid: upgrade.uid().to_owned(),
            goal: Goal::of(spec).ok()?,
            task,
            host_timeout_s: spec.host_timeout_seconds,
        })
    }
}

/// Returns whether the store was restored or reset since `upgrade` has started.
pub(crate) fn is_restored(upgrade: &ClusterUpgrade, store_id: Option<&str>) -> bool {
    upgrade.status.store_id.as_deref().zip(store_id).is_some_and(|(then, now)| then != now)
}

/// One step of a running upgrade.
#[derive(Debug)]
pub(crate) struct StepState<'a> {
    /// The phase that completes the step: `Prepared` or `Done`.
    pub(crate) wanted: HostUpgradePhase,
    /// The step's hosts, and what each has reported about this upgrade.
    pub(crate) reports: Vec<(&'a str, Option<&'a UpgradeProgress>)>,
    pub(crate) elapsed: Duration,
    pub(crate) host_timeout_s: u32,
}

/// How a step has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StepOutcome {
    Complete,
    Failed(String),
}

impl StepState<'_> {
    /// Returns `None` while the step goes on. A host that loses power reports nothing.
    pub(crate) fn outcome(&self) -> Option<StepOutcome> {
        let host_timeout = Duration::from_secs(self.host_timeout_s.into());
        let response_timeout = host_timeout.max(MIN_RESPONSE_TIMEOUT);
        let is_response_overdue =
            self.wanted == HostUpgradePhase::Done && self.elapsed > response_timeout;
        let mut unfinished = Vec::new();

        for (name, progress) in &self.reports {
            match progress {
                None if is_response_overdue => {
                    return Some(StepOutcome::Failed(format!(
                        "{name} has not responded for {}s. If it is down, leave it out with --skip",
                        response_timeout.as_secs()
                    )));
                }
                None => unfinished.push(format!("{name} (no response)")),
                Some(UpgradeProgress { phase: HostUpgradePhase::Failed, message, .. }) => {
                    return Some(StepOutcome::Failed(format!("{name}: {message}")));
                }
                Some(progress)
                    if [self.wanted, HostUpgradePhase::Done].contains(&progress.phase) => {}
                Some(progress) => unfinished.push(format!("{name} ({})", progress.message)),
            }
        }

        let Some(host) = unfinished.first() else { return Some(StepOutcome::Complete) };
        let timeout = 2 * host_timeout + STEP_ALLOWANCE;
        let reason = format!("waited {} minutes for {host}", timeout.as_secs() / 60);
        (self.elapsed > timeout).then_some(StepOutcome::Failed(reason))
    }
}

/// Measures how long an upgrade has been at one step. Each coordinator has its own, because the
/// hosts' clocks may differ.
#[derive(Debug, Default)]
pub(crate) struct StepTimer(parking_lot::Mutex<Option<(String, Duration)>>);

impl StepTimer {
    /// Returns the time since the first call with this `step`. `now` is monotonic.
    pub(crate) fn elapsed(&self, step: String, now: Duration) -> Duration {
        let mut current = self.0.lock();
        current.take_if(|(timed, _)| *timed != step);
        now.saturating_sub(current.get_or_insert((step, now)).1)
    }
}

#[cfg(test)]
mod tests;
