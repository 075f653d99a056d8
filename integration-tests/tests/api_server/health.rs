//! The API server's health endpoints while its store is down, and while it drains.

use anyhow::ensure;
use http_body_util::BodyExt as _;
use hyper::Method;
use integration_tests::apiservers::ApiServers;
use integration_tests::host;
use integration_tests::host::Trial;
use testkit::wait::eventually;

pub(crate) fn trials() -> Vec<Trial> {
    vec![host::trial("api_server_health_follows_the_store_and_shutdown", || {
        host::block_on(health_follows_the_store_and_shutdown())
    })]
}

/// Requests `path` on a new connection, and checks the status code and a part of the body.
async fn expect(servers: &ApiServers, path: &str, code: u16, text: &str) -> anyhow::Result<()> {
    let response = servers.rest(0).await?.open(Method::GET, path, "").await?;
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    let body = String::from_utf8_lossy(&body);

    ensure!(status == code && body.contains(text), "{path}: {status} {body}");
    Ok(())
}

async fn health_follows_the_store_and_shutdown() -> anyhow::Result<()> {
    let mut servers = ApiServers::prepare(1)?;
    servers.settings.push("health.shutdown_delay_s=4".to_owned());
    servers.start_store()?;
    servers.start_server(0)?;
    servers.wait_until_ready(0).await?;

    for (path, code, text) in [
        ("/livez", 200, "ok"),
        ("/healthz?verbose", 200, "[+]ping ok\n[+]log ok\n[+]etcd ok\n"),
        ("/readyz?verbose", 200, "[+]informer-sync ok\n[+]shutdown ok\nreadyz check passed\n"),
        ("/readyz?verbose&exclude=etcd", 200, "[+]etcd excluded: ok\n"),
        ("/readyz?verbose&exclude=x", 200, "cannot be excluded: no matches for \"x\"\n"),
        ("/healthz/poststarthook/rbac/bootstrap-roles", 200, "ok"),
        ("/livez/autoregister-completion", 200, "ok"),
        ("/metrics/slis", 200, r#"kubernetes_healthcheck{name="etcd",type="livez"} 1"#),
        ("/livez/shutdown", 404, "not found"),
    ] {
        expect(&servers, path, code, text).await?;
    }

    servers.kill_store()?;
    for (path, code, text) in [
        ("/readyz", 500, "[-]etcd-readiness failed: reason withheld\n"),
        ("/livez", 500, "[-]etcd failed: reason withheld\n"),
        ("/metrics/slis", 200, r#"kubernetes_healthcheck{name="etcd",type="livez"} 0"#),
        ("/readyz/etcd", 500, "error getting data from etcd"),
        ("/livez?exclude=etcd", 200, "ok"),
        ("/readyz?exclude=etcd&exclude=etcd-readiness", 200, "ok"),
    ] {
        expect(&servers, path, code, text).await?;
    }
    servers.start_store()?;
    servers.wait_until_ready(0).await?;

    // A draining server is not ready, but alive, and accepts new connections.
    servers.signal_server(0, nix::sys::signal::SIGTERM)?;
    eventually("readiness fails", async || {
        expect(&servers, "/readyz", 500, "[-]shutdown failed").await
    })
    .await?;
    expect(&servers, "/livez", 200, "ok").await?;
    expect(&servers, "/api/v1/namespaces/default", 200, "Active").await?;

    eventually("the server exits", async || {
        ensure!(servers.rest(0).await.is_err());
        Ok(())
    })
    .await
}
