//! Takes backups at the configured interval, and exports their metrics.
//!
//! Each backup runs in a child process. It holds a copy of the store in memory, and must not be
//! able to take the control plane down with it.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use daemon::{Backoff, Context};
use host::data_dir::DataDir;
use host::settings::{BackupConfig, Settings};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

use super::encryption::Encryption;
use super::history::{self, History, Observation};
use super::name::Trigger;
use super::{CreateOptions, publish};

/// How often the schedule is checked, and the metric updated for manual backups.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

const MIN_RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// Time limit of one backup with its upload.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);

/// Starts the schedule, unless it is turned off.
pub fn start(data_dir: &DataDir, config: &BackupConfig, ctx: &Context) {
    let interval_s = config.interval_s;
    if interval_s == 0 {
        return;
    }

    let scheduler = Scheduler {
        data_dir: data_dir.clone(),
        config: config.clone(),
        last_success: Gauge::default(),
        failures: Counter::default(),
    };

    ctx.metrics.register(
        "ironclad_backup_last_success_timestamp_seconds",
        "Unix time of this host's last good backup, or 0",
        scheduler.last_success.clone(),
    );
    ctx.metrics.register(
        "ironclad_backup_failures",
        "Scheduled backups or uploads that failed",
        scheduler.failures.clone(),
    );
    ctx.tasks.spawn_loop("backups", scheduler.run(ctx.clock.clone()));
}

/// Takes the scheduled backup if it is due, and uploads it if that is outstanding. This is the
/// child process, `ironclad backup create --scheduled`.
///
/// # Errors
/// If the backup or the upload fails. A failed upload is retried without taking another backup,
/// which would displace an older one.
pub fn run_once(data_dir: &DataDir, settings: &Settings) -> anyhow::Result<()> {
    let config = &settings.backup;
    let encryption = Encryption::from_config(config);
    let history = History::read(data_dir);

    // A file from before the cluster had a recovery key must not leave the host.
    let lacks_encryption = encryption.is_enabled()
        && history
            .pending_upload
            .as_ref()
            .is_some_and(|file| file.extension() != Some("age".as_ref()));

    if lacks_encryption || history.is_due(config.interval_s, daemon::Clock::system().now()) {
        let options = CreateOptions { trigger: Trigger::Scheduled, output: None, encryption };
        let backup = super::create(settings, &options)?;

        History::update(data_dir, |history| {
            history.last_scheduled = Some(backup.manifest.created_at);
            history.pending_upload = Some(backup.path);
        });
    }

    let pending = History::read(data_dir).pending_upload.filter(|file| file.exists());
    if let Some(file) = pending {
        publish::publish(&file, config, data_dir)?;
    }

    History::update(data_dir, |history| history.pending_upload = None);
    Ok(())
}

/// Has this host take its next scheduled backup soon.
pub fn make_due(data_dir: &DataDir) {
    History::update(data_dir, |history| history.last_scheduled = None);
}

/// Allows one early backup when the target is new or has lost the last one. If that does not help,
/// more would only displace the older backups.
#[derive(Default)]
struct CatchUp {
    has_tried: bool,
}

impl CatchUp {
    fn begin_if_needed(&mut self, observed: &Observation) -> bool {
        match observed {
            Observation::NoneYet(_) | Observation::Lost(_) if !self.has_tried => {
                self.has_tried = true;
                return true;
            }
            Observation::Intact(_) => self.has_tried = false,
            _ => {}
        }
        false
    }
}

struct Scheduler {
    data_dir: DataDir,
    config: BackupConfig,
    last_success: Gauge,
    failures: Counter,
}

impl Scheduler {
    async fn run(self, clock: daemon::Clock) {
        let interval = Duration::from_secs(self.config.interval_s);
        let mut backoff =
            Backoff::new(MIN_RETRY_DELAY.min(interval), MAX_RETRY_DELAY.min(interval));

        let host_age = history::host_age(&self.data_dir, clock.now());
        let delay = History::read(&self.data_dir).initial_delay(host_age);
        let mut earliest_attempt = clock.monotonic() + delay.min(interval);

        let mut catch_up = CatchUp::default();
        let mut observer = publish::Observer::default();

        loop {
            let observed = observer.observe(&self.config, &self.data_dir).await;
            let mut history = History::read(&self.data_dir);

            if catch_up.begin_if_needed(&observed)
                && history.last_scheduled.is_some()
                && history.pending_upload.is_none()
            {
                make_due(&self.data_dir);
                history.last_scheduled = None;
            }

            self.last_success.set(history.last_success.map_or(0, |time| time.as_second()));

            // A child that was killed after its work, as by a restart, leaves only its error.
            let is_unfinished = history.pending_upload.is_some() || history.error.is_some();
            let has_work = history.is_due(self.config.interval_s, clock.now()) || is_unfinished;
            if !has_work || clock.monotonic() < earliest_attempt {
                tokio::time::sleep(CHECK_INTERVAL.min(interval / 2)).await;
                continue;
            }

            let error = run_child(&self.data_dir, "--scheduled")
                .await
                .err()
                .map(|error| format!("{error:#}"));
            if let Some(error) = &error {
                tracing::warn!(error, "scheduled backup failed, will retry");
                self.failures.inc();
            } else {
                tracing::info!("took a scheduled backup");
                backoff.reset();
            }

            // Wait after a success too: it may not have been recorded, on a full disk.
            earliest_attempt = clock.monotonic() + backoff.delay();
            History::update(&self.data_dir, |history| history.error = error);
        }
    }
}

/// Takes a manual backup of the cluster's state in a child process, and brings it into the target.
///
/// # Errors
/// If the child fails.
pub async fn take_manual(data_dir: &DataDir) -> anyhow::Result<()> {
    run_child(data_dir, "--state-only").await
}

async fn run_child(data_dir: &DataDir, mode: &str) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::from(host::process::self_command_as("ironclad"));
    command.args(["backup", "create", mode, "--data-dir"]);
    command.arg(data_dir.dir());
    command.stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(BACKUP_TIMEOUT, command.output()).await.ok();
    let output = output.context("the backup timed out")?.context("cannot start the backup")?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    match stderr.lines().rev().find_map(|line| line.strip_prefix("error: ")) {
        Some(message) => ensure!(output.status.success(), "{message}"),
        None => ensure!(output.status.success(), "the backup ended with {}", output.status),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_backup_is_replaced_once_until_a_good_one_is_seen() {
        let lost = Observation::Lost(String::new());
        let intact = Observation::Intact(jiff::Timestamp::UNIX_EPOCH);

        let mut catch_up = CatchUp::default();
        let begun = [&lost, &lost, &intact, &lost].map(|seen| catch_up.begin_if_needed(seen));
        assert_eq!(begun, [true, false, false, true]);
    }
}
