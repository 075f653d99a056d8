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

#[cfg(test)]
mod tests {
    use testkit::fake_api::FakeApi;
    use tokio::net::TcpListener;
    use wire::apiserver::objects_server::ObjectsServer;

    use super::*;

    #[tokio::test]
    async fn shutdown_notice_fails_over_from_a_stopped_api_server() {
        let api = FakeApi::new();
        api.put("ironclad.io", "hosts", json!(Host::new("n1", Default::default())));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let urls = format!("http://127.0.0.1:1,http://{}", listener.local_addr().unwrap());
        let routes = tonic::service::Routes::new(ObjectsServer::new(api.clone()));
        let ctx = Context::new(Default::default());
        ctx.tasks
            .spawn_critical("API", daemon::net::server::serve(listener, None, routes, ctx.clone()));

        let mut config = Config { server: urls.parse().unwrap(), ..Config::default() };
        config.host.node_name = "n1".into();
        let written = tokio::time::timeout(TIMEOUT, write(&config, ctx.clock.now().into())).await;
        written.unwrap().unwrap();

        let host = api.get("ironclad.io", "hosts", "", "n1").unwrap();
        assert!(host["status"]["shutdownTime"].is_string());
    }
}
