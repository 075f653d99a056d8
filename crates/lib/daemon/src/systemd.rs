//! systemd notifications (`sd_notify`): readiness, watchdog and stopping. They do nothing outside
//! systemd.

use std::time::Duration;

use sd_notify::NotifyState;

use crate::context::Context;

/// Reports the process state to systemd until shutdown. Watchdog pings come from an ordinary task,
/// so systemd restarts the service if the runtime stalls.
pub async fn run_notifier(ctx: Context) {
    let ready = async {
        ctx.health.wait_until_ready().await;
        notify_ready();
        std::future::pending::<()>().await;
    };

    tokio::select! {
        () = ctx.shutdown.cancelled() => notify_stopping(),
        () = ready => {}
        () = feed_watchdog(watchdog_timeout()) => {}
    }
}

/// Returns the unit's `WatchdogSec`, if systemd started this process as the main one.
pub(crate) fn watchdog_timeout() -> Option<Duration> {
    sd_notify::watchdog_enabled()
}

/// Pings the watchdog twice per `timeout`. Never returns.
pub(crate) async fn feed_watchdog(timeout: Option<Duration>) {
    let period = timeout.map_or(Duration::MAX, |timeout| timeout / 2);
    loop {
        tokio::time::sleep(period).await;
        send_state(&NotifyState::Watchdog);
    }
}

/// Reports that startup is complete.
pub(crate) fn notify_ready() {
    send_state(&NotifyState::Ready);
}

/// Reports that the service stops. With `NotifyAccess=all`, systemd believes this of any process.
pub(crate) fn notify_stopping() {
    send_state(&NotifyState::Stopping);
}

/// Makes this process the unit's main one. systemd accepts that while the unit runs or reloads.
pub(crate) fn notify_main_process() {
    send_state(&NotifyState::MainPid(std::process::id()));

    // Half of the timeout may have passed since the previous main process pinged.
    send_state(&NotifyState::Watchdog);
}

fn send_state(state: &NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(state)) {
        tracing::warn!(%error, %state, "failed to notify systemd");
    }
}
