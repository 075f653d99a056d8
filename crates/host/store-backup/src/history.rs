//! The outcome of this host's recent backups, for the schedule, the metrics and `ironclad status`.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use apimachinery::time::human_duration;
use host::component_status::{ComponentStatus, State};
use host::data_dir::DataDir;
use host::settings::BackupConfig;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

const COMPONENT: &str = "backups";

/// How long a new host runs before its first backup, which would otherwise be empty.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(600);

/// How long a host may exist without any backup before `status` reports it.
const FIRST_BACKUP_DEADLINE: Duration = Duration::from_secs(1800);

/// Returns how long this host has belonged to its cluster, or zero if it has not started yet.
pub fn host_age(data_dir: &DataDir, now: Timestamp) -> Duration {
    let joined_at = data_dir.cluster_id_file().metadata().and_then(|file| file.modified());
    let age = joined_at.ok().and_then(|time| SystemTime::from(now).duration_since(time).ok());
    age.unwrap_or_default()
}

/// The contents of `backup-status.json`. Losing the file only causes an early backup.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct History {
    /// When the last good backup of any kind was taken.
    pub(super) last_success: Option<Timestamp>,
    /// When the last good scheduled backup was taken.
    pub(super) last_scheduled: Option<Timestamp>,
    /// That backup, until it has been uploaded.
    pub(super) pending_upload: Option<PathBuf>,
    /// Why the last scheduled backup or upload failed, if it did.
    pub(super) error: Option<String>,
    /// An encryption key that the last backup needs and lacks. No backup expires meanwhile.
    pub(super) missing_key: Option<String>,
    /// The last backup that was read back from the target.
    pub(super) verified: Option<VerifiedBackup>,
    /// The last backup before an upgrade.
    last_upgrade: Option<UpgradeBackup>,
    /// The last such backup that another build took. It does not expire, because repeated attempts
    /// would otherwise delete all that the previous release can restore.
    pub(super) previous_build_backup: Option<PathBuf>,
}

/// A file in the target, as it was when it was read back.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VerifiedBackup {
    pub(super) target: String,
    pub(super) file: String,
    pub(super) bytes: u64,
    pub(super) modified_millis: i64,
}

/// What the target has of this host's last backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// It was taken at this time, and is unchanged since it was read back.
    Intact(Timestamp),
    /// The target with this location has not received one.
    NoneYet(String),
    /// The file with this location is missing or has changed.
    Lost(String),
    /// The target cannot be used, for this reason.
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
struct UpgradeBackup {
    /// The build that took it.
    build: String,
    path: PathBuf,
}

impl History {
    /// Reads the history of the host. A missing or damaged file counts as an empty history.
    #[must_use]
    pub fn read(data_dir: &DataDir) -> Self {
        let json = std::fs::read(data_dir.backup_status_file()).unwrap_or_default();
        serde_json::from_slice(&json).unwrap_or_default()
    }

    /// Returns the last backup that was read back, if it went to the target at `location`.
    pub(super) fn verified_in(self, location: &str) -> Option<VerifiedBackup> {
        self.verified.filter(|backup| backup.target == location)
    }

    /// Notes that `build` has taken the backup at `path` before an upgrade.
    pub(super) fn record_upgrade_backup(&mut self, build: &str, path: PathBuf) {
        let last = self.last_upgrade.replace(UpgradeBackup { build: build.to_owned(), path });
        if let Some(last) = last.filter(|last| last.build != build) {
            self.previous_build_backup = Some(last.path);
        }
    }

    /// Changes the file. A failure is only logged, because no backup depends on it.
    pub(super) fn update(data_dir: &DataDir, change: impl FnOnce(&mut Self)) {
        let mut history = Self::read(data_dir);
        change(&mut history);

        let written =
            serde_json::to_string_pretty(&history).map_err(anyhow::Error::from).and_then(|json| {
                host::data_dir::write_if_changed(&data_dir.backup_status_file(), &json)
            });
        if let Err(error) = written {
            tracing::warn!(error = format!("{error:#}"), "failed to record the backup status");
        }
    }

    /// Returns whether a scheduled backup is due. One from the future means that the clock was set.
    pub(super) fn is_due(&self, interval_s: u64, now: Timestamp) -> bool {
        let age_s = self.last_scheduled.map(|last| now.as_second() - last.as_second());
        age_s.is_none_or(|age_s| age_s.unsigned_abs() >= interval_s)
    }

    /// Returns how much longer the first scheduled backup waits. A restart does not prolong that.
    pub(super) fn initial_delay(&self, host_age: Duration) -> Duration {
        match self.last_scheduled {
            Some(_) => Duration::ZERO,
            None => FIRST_BACKUP_DELAY.saturating_sub(host_age),
        }
    }

    /// Returns the row of `ironclad status`.
    pub fn status(
        &self,
        observed: &Observation,
        config: &BackupConfig,
        host_age: Duration,
        now: Timestamp,
    ) -> ComponentStatus {
        let age_of = |time: Timestamp| (now.as_second() - time.as_second()).max(0);

        // The schedule may have run since the target was looked at.
        let age_s = match observed {
            Observation::Intact(taken) => self.last_success.max(Some(*taken)).map(age_of),
            _ => self.last_success.map(age_of),
        };
        let age = match observed {
            Observation::Intact(taken) => {
                format!("the last good backup is {} old", human_duration(age_of(*taken)))
            }
            Observation::NoneYet(target) => format!("no backup yet in {target}"),
            Observation::Lost(file) => format!(
                "{file} is missing or has changed. Take another backup with 'ironclad backup create'"
            ),
            Observation::Failed(error) => error.clone(),
        };
        let is_stale = match age_s {
            Some(age_s) => age_s.unsigned_abs() / 2 > config.interval_s,
            None => host_age > FIRST_BACKUP_DEADLINE,
        };

        match &self.error {
            _ if config.interval_s == 0 => ComponentStatus::new(COMPONENT, State::Disabled, age),
            _ if matches!(observed, Observation::Lost(_) | Observation::Failed(_)) => {
                ComponentStatus::new(COMPONENT, State::Degraded, age)
            }
            Some(error) => {
                ComponentStatus::new(COMPONENT, State::Degraded, format!("{age}; {error}"))
            }
            None if self.missing_key.is_some() => {
                let detail = format!(
                    "{age}, but lacks an encryption key, so older ones are kept. See 'ironclad secrets-encrypt status'"
                );
                ComponentStatus::new(COMPONENT, State::Degraded, detail)
            }
            None if is_stale => {
                let detail = format!(
                    "{age}; the schedule is not running. Take one with 'ironclad backup create'"
                );
                ComponentStatus::new(COMPONENT, State::Degraded, detail)
            }
            None if matches!(observed, Observation::NoneYet(_)) => {
                ComponentStatus::new(COMPONENT, State::Warning, age)
            }
            None => ComponentStatus::new(COMPONENT, State::Ok, age),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_that_ran_after_the_last_look_at_the_target_is_running() {
        let config = BackupConfig { interval_s: 60, ..BackupConfig::default() };
        let time = |second| Timestamp::from_second(second).unwrap();

        for (last_success, expected) in [(90, State::Ok), (0, State::Degraded)] {
            let history = History { last_success: Some(time(last_success)), ..History::default() };
            let status =
                history.status(&Observation::Intact(time(0)), &config, Duration::MAX, time(140));
            assert_eq!(status.state, expected);
        }
    }

    #[test]
    fn last_upgrade_backup_of_the_previous_build_stays_pinned() {
        let mut history = History::default();
        let mut pinned_after = |build, path: &str| {
            history.record_upgrade_backup(build, path.into());
            history.previous_build_backup.clone().unwrap_or_default()
        };

        assert_eq!(pinned_after("old", "1"), PathBuf::new());
        assert_eq!(pinned_after("old", "2"), PathBuf::new());
        assert_eq!(pinned_after("new", "3"), PathBuf::from("2"));
        assert_eq!(pinned_after("new", "4"), PathBuf::from("2"));
        assert_eq!(pinned_after("newer", "5"), PathBuf::from("4"));
    }

    #[test]
    fn status_is_degraded_after_a_failure_or_two_missed_backups() {
        let now = Timestamp::from_second(1_800_000_000).unwrap();
        let hours_ago = |hours: i64| Timestamp::from_second(now.as_second() - hours * 3600).ok();

        let lacks_key = History { missing_key: Some("old".to_owned()), ..History::default() };
        let status = lacks_key.status(
            &Observation::Intact(now),
            &BackupConfig::default(),
            Duration::ZERO,
            now,
        );
        assert_eq!(status.state, State::Degraded);

        for (host_age_s, last_success, error, expected) in [
            (300, None, None, State::Warning),
            (3600, None, None, State::Degraded),
            (100_000, hours_ago(13), None, State::Ok),
            (100_000, hours_ago(25), None, State::Degraded),
            (100_000, hours_ago(1), Some("the disk is full".to_owned()), State::Degraded),
        ] {
            let history = History { last_success, error, ..History::default() };
            let observed =
                last_success.map_or(Observation::NoneYet(String::new()), Observation::Intact);
            assert_eq!(
                history
                    .status(
                        &observed,
                        &BackupConfig::default(),
                        Duration::from_secs(host_age_s),
                        now
                    )
                    .state,
                expected,
                "{history:?}"
            );
        }
    }
}
