//! Goes back to the previous revision of the `ClusterConfig` if a start with a new one fails before
//! the host agent can judge it.

use std::time::Duration;

use daemon::{Clock, Context};
use host::data_dir::DataDir;
use host::settings::Overrides;
use host::settings::shared::{START_TIMEOUT, SharedRecord};

use crate::config::HostConfig;

/// The host agent judges an attempt first, because it can name the daemon that does not work.
const DEADLINE: Duration = START_TIMEOUT.saturating_add(Duration::from_secs(30));

const TIMED_OUT: &str = "the daemons did not start in time";

/// Makes the next start use the previous values, if this one was an attempt. Returns whether it was.
pub(crate) fn reject(data_dir: &DataDir, reason: &str) -> bool {
    let record = SharedRecord::read(data_dir).unwrap_or_default();
    if record.attempt.is_none() {
        return false;
    }

    host::warning!("going back to the cluster's previous settings: {reason}");
    record.rejecting(reason.to_owned()).write(data_dir).is_ok()
}

fn time_left(data_dir: &DataDir) -> Option<Duration> {
    let attempt = SharedRecord::read(data_dir).ok()?.attempt?;
    Some(DEADLINE.saturating_sub(attempt.age(Clock::system().now())))
}

/// Rejects an attempt whose values do not load, or that has kept crashing until its deadline.
pub(crate) fn reject_if_failed(data_dir: &DataDir) {
    let Some(time_left) = time_left(data_dir) else { return };
    match HostConfig::load(data_dir, &Overrides::default()) {
        Err(error) => reject(data_dir, &format!("{error:#}")),
        Ok(_) => time_left.is_zero() && reject(data_dir, TIMED_OUT),
    };
}

/// Returns the reason to go back once this start's attempt has reached its deadline. Without an
/// attempt, or once that is accepted, it never returns.
pub(crate) async fn wait_for_deadline(data_dir: &DataDir) -> &'static str {
    while let Some(time_left) = time_left(data_dir) {
        if time_left.is_zero() {
            return TIMED_OUT;
        }
        tokio::time::sleep(time_left).await;
    }
    std::future::pending().await
}

/// Fails the single process at the deadline, even if its start hangs.
pub(crate) fn fail_at_deadline(data_dir: DataDir, ctx: &Context) {
    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn_critical("new settings", async move {
        let reason = shutdown.run_until_cancelled(wait_for_deadline(&data_dir)).await;
        reason.map_or(Ok(()), |reason| Err(anyhow::anyhow!(reason)))
    });
}

/// Has the host try again the values that it has rejected. Their cause may have been fixed.
pub(crate) fn forget_rejection(data_dir: &DataDir) -> anyhow::Result<()> {
    let mut record = SharedRecord::read(data_dir)?;
    match record.rejected.take() {
        Some(_) => record.write(data_dir),
        None => Ok(()),
    }
}
