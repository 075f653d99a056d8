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
        send_state(&NotifyState::Ready);
        std::future::pending::<()>().await;
    };

    let watchdog = async {
        let period = sd_notify::watchdog_enabled().map_or(Duration::MAX, |limit| limit / 2);
        loop {
            tokio::time::sleep(period).await;
            send_state(&NotifyState::Watchdog);
        }
    };

    tokio::select! {
        () = ctx.shutdown.cancelled() => send_state(&NotifyState::Stopping),
        () = ready => {}
        () = watchdog => {}
    }
}

fn send_state(state: &NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(state)) {
        tracing::warn!(%error, %state, "failed to notify systemd");
    }
}
