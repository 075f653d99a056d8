//! What systemd is told of a service: that it is ready, that it is alive, that it ends. Without systemd nobody listens.

use std::time::Duration;

use sd_notify::NotifyState;

use crate::context::Context;

/// Tells of this process until shutdown. That it is alive is told by a task like all others: where none gets its turn, systemd
/// starts the service again.
pub async fn tell(ctx: Context) {
    let ready = async {
        ctx.health.complete().await;
        say(&NotifyState::Ready);
        std::future::pending::<()>().await;
    };
    let alive = async {
        let period = sd_notify::watchdog_enabled().map_or(Duration::MAX, |limit| limit / 2);
        loop {
            tokio::time::sleep(period).await;
            say(&NotifyState::Watchdog);
        }
    };
    tokio::select! {
        () = ctx.shutdown.cancelled() => say(&NotifyState::Stopping),
        () = ready => {}
        () = alive => {}
    }
}

fn say(state: &NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(state)) {
        tracing::warn!(%error, %state, "systemd was not told");
    }
}
