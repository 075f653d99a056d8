//! Watchers relist after the store was replaced by an older copy of its files, which assigns the
//! same revisions a second time. After a restart of the API server, they resume.
#![allow(clippy::disallowed_methods)] // Test code.

use anyhow::{Context as _, ensure};
use client::{Cache, InformerSpec};
use hyper::Method;
use integration_tests::apiservers::{ApiServers, WatchStream};
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::store_cluster::WAIT_TIMEOUT;
use k8s_openapi::api::core::v1::ConfigMap;
use nix::sys::signal::Signal;
use serde_json::json;
use testkit::wait::eventually;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

/// Number of writes that the restore undoes. It exceeds the writes of a starting API server.
const LOST_WRITES: usize = 30;

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("watchers_resume_after_an_api_server_restart", || {
            host::block_on(watchers_resume())
        }),
        host::trial("watchers_that_are_ahead_of_a_restored_store_relist", || {
            host::block_on(watchers_ahead_relist())
        }),
        host::trial("watchers_relist_although_a_restored_store_has_caught_up", || {
            host::block_on(caught_up_watchers_relist())
        }),
    ]
}

/// Creates `count` ConfigMaps through a server, and returns the last revision.
async fn create(
    servers: &ApiServers,
    index: usize,
    prefix: &str,
    count: usize,
) -> anyhow::Result<i64> {
    let rest = servers.rest(index).await?;
    let mut revision = 0;

    for number in 0..count {
        let body = json!({"metadata": {"name": format!("{prefix}-{number}")}}).to_string();
        let (code, created) = rest.request(Method::POST, CONFIG_MAPS_PATH, body).await?;
        ensure!(code == 201, "{code} {created}");
        revision =
            created["metadata"]["resourceVersion"].as_str().context("no version")?.parse()?;
    }
    Ok(revision)
}

/// Starts the store and the first of two servers, and copies the store with one ConfigMap in it.
async fn start_and_copy_store() -> anyhow::Result<ApiServers> {
    let mut servers = ApiServers::prepare(2)?;
    servers.start_store()?;
    servers.start_server(0)?;
    servers.wait_until_ready(0).await?;
    create(&servers, 0, "kept", 1).await?;

    servers.kill_store()?;
    let dir = servers.store_dir().display().to_string();
    host::output("cp", &["-a", &dir, &format!("{dir}.copy")])?;
    servers.start_store()?;
    wait_for_list(&servers, 0, 1).await?;
    Ok(servers)
}

fn restore_store(servers: &mut ApiServers) -> anyhow::Result<()> {
    servers.kill_store()?;
    let dir = servers.store_dir();
    std::fs::remove_dir_all(&dir)?;
    std::fs::rename(dir.with_extension("copy"), dir)?;
    servers.start_store()
}

/// Waits until a server lists `count` ConfigMaps, none of which the restore has undone.
async fn wait_for_list(servers: &ApiServers, index: usize, count: usize) -> anyhow::Result<()> {
    eventually("the watch cache follows the store", async || {
        let (_, list) =
            servers.rest(index).await?.request(Method::GET, CONFIG_MAPS_PATH, "").await?;
        let items = list["items"].as_array().context("no list")?;
        ensure!(items.len() == count && !list.to_string().contains("lost-"), "{list}");
        Ok(())
    })
    .await
}

fn start_informer(address: &str, servers: &ApiServers) -> anyhow::Result<Cache> {
    let client = integration_tests::connect(&format!("https://{address}"), &servers.pki())?;
    let spec = InformerSpec::all().namespace("default");
    let ctx = daemon::Context::new(CancellationToken::new());
    Ok(Cache::builder(client).kind::<ConfigMap>(spec).start(&ctx))
}

/// Waits until the informer has `count` ConfigMaps, of which `lost` were created after the copy.
async fn wait_for_informer(cache: &Cache, count: usize, lost: usize) -> anyhow::Result<()> {
    eventually("the informer follows the store", async || {
        let keys = cache.keys("ConfigMap");
        let lost_keys = keys.iter().filter(|key| key.name.starts_with("lost-"));
        ensure!(keys.len() == count && lost_keys.count() == lost, "{keys:?}");
        Ok(())
    })
    .await
}

async fn expect_expiry(watch: &mut WatchStream) -> anyhow::Result<()> {
    let event = tokio::time::timeout(WAIT_TIMEOUT, watch.next()).await.context("no event")??;
    ensure!(event["type"] == "ERROR" && event["object"]["code"] == 410, "{event}");
    Ok(())
}

/// An informer and a REST watch miss writes while their server is down. The informer has seen the
/// history ID change before.
async fn watchers_resume() -> anyhow::Result<()> {
    let mut servers = ApiServers::prepare(2)?;
    servers.start_store()?;
    servers.start_server(0)?;
    servers.wait_until_ready(0).await?;
    create(&servers, 0, "doomed", 1).await?;

    let cache = start_informer(&servers.address(0), &servers)?;
    wait_for_informer(&cache, 1, 0).await?;
    let (deletions, mut was_relisted) = tokio::sync::mpsc::unbounded_channel();
    cache.on_change::<ConfigMap>(move |change| {
        if change.new.is_none() {
            let _test_has_ended = deletions.send(change.missing_from_relist);
        }
    });

    servers.start_server(1)?;
    servers.wait_until_ready(1).await?;
    let revision = create(&servers, 0, "seen", 1).await?;
    wait_for_informer(&cache, 2, 0).await?;

    servers.kill_server(0)?;
    let path = format!("{CONFIG_MAPS_PATH}/doomed-0");
    let (code, status) = servers.rest(1).await?.request(Method::DELETE, &path, "").await?;
    ensure!(code == 200, "{status}");
    create(&servers, 1, "missed", 2).await?;
    servers.start_server(0)?;
    servers.wait_until_ready(0).await?;

    wait_for_informer(&cache, 3, 0).await?;
    ensure!(was_relisted.recv().await == Some(false), "the informer has relisted");

    let path = format!("{CONFIG_MAPS_PATH}?watch=1&resourceVersion={revision}");
    let mut watch = WatchStream::watch(&servers.rest(0).await?, &path).await?;
    for expected in [["DELETED", "doomed-0"], ["ADDED", "missed-0"], ["ADDED", "missed-1"]] {
        let event =
            tokio::time::timeout(WAIT_TIMEOUT, watch.next()).await.context("no event")??;
        ensure!(
            json!([event["type"], event["object"]["metadata"]["name"]]) == json!(expected),
            "{event}"
        );
    }
    Ok(())
}

async fn watchers_ahead_relist() -> anyhow::Result<()> {
    let mut servers = start_and_copy_store().await?;
    let cache = start_informer(&servers.address(0), &servers)?;
    let revision = create(&servers, 0, "lost", LOST_WRITES).await?;
    wait_for_informer(&cache, 1 + LOST_WRITES, LOST_WRITES).await?;

    let rest = servers.rest(0).await?;
    let path = format!("{CONFIG_MAPS_PATH}?watch=1&resourceVersion={revision}");
    let mut open_watch = WatchStream::watch(&rest, &path).await?;

    restore_store(&mut servers)?;

    wait_for_list(&servers, 0, 1).await?;
    expect_expiry(&mut open_watch).await.context("the open watch")?;
    expect_expiry(&mut WatchStream::watch(&rest, &path).await?).await.context("a resumed watch")?;

    create(&servers, 0, "new", 1).await?;
    wait_for_informer(&cache, 2, 0).await
}

/// Forwards connections to `target`. Dropping the future closes them.
async fn forward(listener: &TcpListener, target: String) -> anyhow::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let (mut client, _) = listener.accept().await?;
        let mut server = TcpStream::connect(&target).await?;
        connections
            .spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
    }
}

async fn caught_up_watchers_relist() -> anyhow::Result<()> {
    let mut servers = start_and_copy_store().await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let cache = start_informer(&listener.local_addr()?.to_string(), &servers)?;
    let lost_revision = create(&servers, 0, "lost", LOST_WRITES).await?;
    tokio::select! {
        result = forward(&listener, servers.address(0)) => result?,
        result = wait_for_informer(&cache, 1 + LOST_WRITES, LOST_WRITES) => result?,
    }

    // Neither the informer nor the first server sees the store until it has passed their revision.
    servers.signal_server(0, Signal::SIGSTOP)?;
    restore_store(&mut servers)?;
    servers.start_server(1)?;
    servers.wait_until_ready(1).await?;
    let new_count = 2 * LOST_WRITES;
    ensure!(create(&servers, 1, "new", new_count).await? > lost_revision);

    tokio::select! {
        result = forward(&listener, servers.address(1)) => result?,
        result = wait_for_informer(&cache, 1 + new_count, 0) => result?,
    }
    servers.signal_server(0, Signal::SIGCONT)?;
    wait_for_list(&servers, 0, 1 + new_count).await
}
