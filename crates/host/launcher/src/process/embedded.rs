//! Keeps a daemon running inside this process, and reports its health.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use daemon::{Backoff, Context};

use crate::progress::Progress;

/// How often a daemon's readiness is read while it starts, and afterwards.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(10);

const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(2);

const DAEMON_INITIAL_BACKOFF: Duration = Duration::from_millis(200);

const DAEMON_MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Runs a daemon in this process, and restarts it with backoff whenever it exits before shutdown.
pub(crate) fn supervise<F, R>(name: &'static str, progress: &Progress, ctx: &Context, run: F)
where
    F: Fn(Context) -> R + Send + Sync + 'static,
    R: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let parent_ctx = ctx.clone();
    let progress = progress.clone();
    let run = Arc::new(run);

    ctx.tasks.spawn_critical(name, async move {
        let mut backoff = Backoff::new(DAEMON_INITIAL_BACKOFF, DAEMON_MAX_BACKOFF);
        loop {
            let daemon_ctx = parent_ctx.embedded_daemon(name);
            daemon_ctx.health.starting();
            progress.starting(name);

            // Use a separate task, so that a panic stops only this daemon.
            let running = daemon_ctx.tasks.spawn(run(daemon_ctx.clone()));
            let outcome = tokio::select! {
                outcome = running => outcome.map_err(anyhow::Error::from).and_then(|result| result),
                () = daemon_ctx.shutdown.cancelled() => Ok(()),
                never = report_health(name, &progress, &daemon_ctx) => match never {},
            };
            daemon_ctx.shutdown.cancel();

            let joined = daemon_ctx.tasks.join().await;
            if parent_ctx.shutdown.is_cancelled() {
                return Ok(());
            }

            let error = outcome.and(joined).err().map(|e| format!("{e:#}")).unwrap_or_default();
            progress.exited(name, &error);
            tracing::error!(daemon = name, error, "daemon exited, restarting");

            tokio::select! {
                () = parent_ctx.shutdown.cancelled() => return Ok(()),
                () = tokio::time::sleep(backoff.delay()) => {}
            }
        }
    });
}

/// Copies a daemon's readiness to `progress` whenever it changes.
async fn report_health(name: &'static str, progress: &Progress, ctx: &Context) -> Infallible {
    while !ctx.health.has_started() {
        tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
    }

    let mut reported = None;
    loop {
        let failing = ctx.health.failing_checks();
        if reported.as_ref() != Some(&failing) {
            match failing.is_empty() {
                true => progress.running(name),
                false => progress.failing(name, format!("failing checks: {}", failing.join(", "))),
            }
        }

        reported = Some(failing);
        tokio::time::sleep(HEALTH_POLL_INTERVAL).await;
    }
}
