//! Tells the cluster that the host is rebooting, so that its absence is no Problem for a while.

use std::time::Duration;

use client::{Client, Patch};
use daemon::Context;
use kinds::{Host, Time};
use serde_json::json;

use crate::config::Config;

/// How long the announcement may delay the shutdown. The store may have to elect a leader first.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Waits until the agent stops, and announces that if the whole system is shutting down.
pub(crate) async fn announce(config: Config, ctx: Context) {
    ctx.shutdown.cancelled().await;

    let announcing = async {
        if !is_system_stopping().await {
            return;
        }
        if let Err(error) = write(&config, ctx.clock.now().into()).await {
            tracing::warn!(%error, "failed to announce the shutdown");
        }
    };
    let _no_api_server = tokio::time::timeout(TIMEOUT, announcing).await;
}

async fn is_system_stopping() -> bool {
    let mut systemctl = tokio::process::Command::new("systemctl");
    systemctl.arg("is-system-running").env_remove("NOTIFY_SOCKET").kill_on_drop(true);
    systemctl.output().await.is_ok_and(|output| output.stdout.starts_with(b"stopping"))
}

/// This opens a channel of its own, because the host's own API server is stopping too.
async fn write(config: &Config, time: Time) -> anyhow::Result<()> {
    let client =
        Client::new(config.server.connect(config.tls.client()?.as_ref())?, "ironclad-host-agent");
    let patch = || Patch::Merge(json!({"status": {"shutdownTime": time}}));

    // Each failure moves this channel on to the next server.
    while client.patch_status::<Host>("", &config.host.node_name, patch()).await.is_err() {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}
