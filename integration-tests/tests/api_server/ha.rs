//! Multiple API server processes over one store: read-after-write consistency, isolation from
//! abusive clients, and durability across crashes.
#![allow(clippy::disallowed_methods)] // Test code.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use hyper::Method;
use integration_tests::apiservers::{ApiServers, RestClient, Target, WatchStream};
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::store_cluster::WAIT_TIMEOUT;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

/// Concurrent clients, and the rounds that each runs.
const CLIENTS: usize = 8;
const ROUNDS: usize = 25;

/// Writes that must be acknowledged between one kill and the next.
const WRITES_BETWEEN: usize = 40;

/// Stalled connections of each kind.
const STALLED_CONNECTIONS: usize = 60;

/// Idle watches, and watches whose client does not read.
const IDLE_WATCHES: usize = 10_000;
const WATCHES_PER_CONNECTION: usize = 1000;
const SLOW_WATCHES: usize = 1000;

/// Number and size of the objects that the slow watchers fall behind on.
const LARGE_OBJECTS: usize = 100;
const LARGE_BYTES: usize = 100 << 10;

/// Allowed memory growth. Buffering per watcher would take 10 GB.
const GROWTH_MIB_MAX: u64 = 1000;

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("api_servers_read_each_others_writes", || {
            host::block_on(reads_are_consistent())
        }),
        host::trial("api_servers_compact_history", || {
            host::block_on(compaction_expires_old_revisions())
        }),
        host::trial(
            "api_servers_lose_no_writes_when_killed",
            || host::block_on(no_write_is_lost()),
        ),
        host::trial("api_server_bounds_partial_requests", || {
            host::block_on(partial_requests_are_bounded())
        }),
        host::trial("api_server_bounds_bodies", || host::block_on(bodies_are_bounded())),
        host::trial("api_server_bounds_watches", || host::block_on(watches_are_bounded())),
    ]
}

fn config_map(name: &str, value: &str) -> String {
    let metadata = json!({"name": name});
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"key": value}})
        .to_string()
}

async fn create(rest: &RestClient, name: &str, value: &str) -> anyhow::Result<()> {
    let (code, response) =
        rest.request(Method::POST, CONFIG_MAPS_PATH, config_map(name, value)).await?;
    ensure!(code == 201, "create {name}: {code} {response}");
    Ok(())
}

fn name(object: &Value) -> String {
    object["metadata"]["name"].as_str().unwrap_or_default().to_owned()
}

fn version(object: &Value) -> String {
    object["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned()
}

/// Compaction expires old continue tokens and keeps current objects.
async fn compaction_expires_old_revisions() -> anyhow::Result<()> {
    let mut servers = ApiServers::prepare(2)?;
    servers.settings.push("store.compaction_interval_s=1".into());
    servers.start_store()?;

    for index in 0..2 {
        servers.start_server(index)?;
        servers.wait_until_ready(index).await?;
    }

    let rest = servers.rest(0).await?;
    for name in ["a", "b", "c"] {
        create(&rest, name, "first").await?;
    }

    let (_, page) = rest.request(Method::GET, &format!("{CONFIG_MAPS_PATH}?limit=1"), "").await?;
    let token = page["metadata"]["continue"].as_str().context("one page")?.to_owned();
    let next = format!("{CONFIG_MAPS_PATH}?limit=1&continue={token}");

    let too_old = async || {
        let (code, response) = rest.request(Method::GET, &next, "").await?;
        ensure!(code == 410 && response["reason"] == "Expired", "{code} {response}");
        Ok(())
    };
    eventually("the page is too old", too_old).await?;

    let (code, list) = rest.request(Method::GET, CONFIG_MAPS_PATH, "").await?;
    let names: Vec<String> = list["items"].as_array().into_iter().flatten().map(name).collect();
    ensure!(
        code == 200 && ["a", "b", "c"].iter().all(|n| names.iter().any(|x| x == n)),
        "{names:?}"
    );

    create(&servers.rest(1).await?, "d", "first").await
}

/// A write acknowledged by one server is visible to gets, lists and patches on the other.
async fn reads_are_consistent() -> anyhow::Result<()> {
    let servers = ApiServers::start(2).await?;
    let connections = [servers.rest(0).await?, servers.rest(1).await?];
    let mut clients = JoinSet::new();

    for client in 0..CLIENTS {
        let writer = connections[client % 2].clone();
        let reader = connections[(client + 1) % 2].clone();
        clients.spawn(async move {
            for round in 0..ROUNDS {
                let name = format!("c{client}-{round}");
                let path = format!("{CONFIG_MAPS_PATH}/{name}");
                create(&writer, &name, "first").await?;

                let (code, found) = reader.request(Method::GET, &path, "").await?;
                ensure!(code == 200 && found["data"]["key"] == "first", "{name}: {code} {found}");

                let change = json!({"data": {"key": "second"}}).to_string();
                let (code, changed) = reader.request(Method::PATCH, &path, change).await?;
                ensure!(code == 200, "{name}: {code} {changed}");

                let (_, list) = writer.request(Method::GET, CONFIG_MAPS_PATH, "").await?;
                let items = list["items"].as_array().context("no items")?;
                let shown = items.iter().find(|item| item["metadata"]["name"] == name.as_str());

                ensure!(
                    shown.is_some_and(|map| map["data"]["key"] == "second"),
                    "{name} in a list"
                );

                let (code, _) = writer.request(Method::DELETE, &path, "").await?;
                ensure!(code == 200, "{name}: {code}");

                let (code, _) = reader.request(Method::GET, &path, "").await?;
                ensure!(code == 404, "{name} is still there: {code}");
            }

            Ok(())
        });
    }

    while let Some(done) = clients.join_next().await {
        done??;
    }

    Ok(())
}

/// State shared by the writers.
#[derive(Default)]
struct WriterState {
    acknowledged: Mutex<BTreeSet<String>>,
    stop: AtomicBool,
}

/// Writes until stopped, failing over between servers.
async fn write(client: usize, targets: Vec<Target>, state: Arc<WriterState>) -> anyhow::Result<()> {
    let mut connection = None;
    let mut turn = client;
    for number in 0.. {
        if state.stop.load(Ordering::Relaxed) {
            break;
        }

        let name = format!("w{client}-{number}");
        let written = async {
            let rest = match connection.take() {
                Some(rest) => rest,
                None => targets[turn % targets.len()].rest().await?,
            };
            create(&rest, &name, "x").await?;

            anyhow::Ok(rest)
        };

        match written.await {
            Ok(rest) => {
                state.acknowledged.lock().insert(name);
                connection = Some(rest);
            }
            Err(_) => {
                turn += 1;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    Ok(())
}

/// Watches ConfigMaps from resource version `from`, resuming whenever the watch closes.
async fn follow(
    target: Target,
    from: String,
    seen: Arc<Mutex<BTreeSet<String>>>,
    expired: Arc<AtomicUsize>,
) {
    let mut resource_version = from;
    loop {
        let session = async {
            let rest = target.rest().await?;
            let path = format!(
                "{CONFIG_MAPS_PATH}?watch=1&allowWatchBookmarks=true&resourceVersion={resource_version}"
            );
            let mut events = WatchStream::watch(&rest, &path).await?;

            loop {
                let event = events.next().await?;
                if event["type"] == "ERROR" {
                    ensure!(event["object"]["code"] == 410, "{event}");
                    expired.fetch_add(1, Ordering::Relaxed);

                    let (_, list) = rest.request(Method::GET, CONFIG_MAPS_PATH, "").await?;
                    seen.lock().extend(list["items"].as_array().into_iter().flatten().map(name));
                    resource_version = version(&list);
                    return anyhow::Ok(());
                }

                resource_version = version(&event["object"]);
                if event["type"] == "ADDED" {
                    ensure!(seen.lock().insert(name(&event["object"])), "twice: {event}");
                }
            }
        };

        if session.await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Kills each server and the store while clients write and watch.
async fn no_write_is_lost() -> anyhow::Result<()> {
    let mut servers = ApiServers::start(2).await?;
    let targets = vec![servers.target(0, "h2")?, servers.target(1, "h2")?];
    let (_, list) = servers.rest(0).await?.request(Method::GET, CONFIG_MAPS_PATH, "").await?;
    let state = Arc::new(WriterState::default());
    let mut writers = JoinSet::new();
    let mut watchers = JoinSet::new();

    // Start the writers, and one watcher per server.
    for client in 0..CLIENTS {
        writers.spawn(write(client, targets.clone(), state.clone()));
    }

    let expired = Arc::new(AtomicUsize::new(0));
    let mut seen = Vec::new();
    for target in &targets {
        let seen_by_watcher = Arc::new(Mutex::new(BTreeSet::new()));
        watchers.spawn(follow(
            target.clone(),
            version(&list),
            seen_by_watcher.clone(),
            expired.clone(),
        ));
        seen.push(seen_by_watcher);
    }

    let wait_for_writes = async |description: &str| {
        let before = state.acknowledged.lock().len();
        let written = async || {
            let now = state.acknowledged.lock().len();
            ensure!(now >= before + WRITES_BETWEEN, "{now} of {before} and more");
            Ok(())
        };
        eventually(description, written).await
    };

    // Kill each server in turn, and then the store. Writes must keep succeeding.
    for index in 0..2 {
        wait_for_writes("clients write").await?;
        servers.kill_server(index)?;
        wait_for_writes("clients write through the other one").await?;
        servers.start_server(index)?;
        servers.wait_until_ready(index).await?;
        wait_for_writes("clients write to both").await?;
        servers.kill_store()?;
        servers.start_store()?;
    }

    wait_for_writes("clients write at last").await?;
    state.stop.store(true, Ordering::Relaxed);

    while let Some(done) = writers.join_next().await {
        done??;
    }

    // Every acknowledged write is listed by both servers and was delivered to both watchers.
    let acknowledged = state.acknowledged.lock().clone();
    for (index, seen) in seen.iter().enumerate() {
        let rest = servers.rest(index).await?;
        let (_, list) = rest.request(Method::GET, CONFIG_MAPS_PATH, "").await?;
        let stored: BTreeSet<String> =
            list["items"].as_array().into_iter().flatten().map(name).collect();
        let lost: Vec<&String> = acknowledged.difference(&stored).collect();

        ensure!(lost.is_empty(), "server {index} lost {lost:?}");
        let all_seen = async || {
            let missing = acknowledged.difference(&*seen.lock()).count();
            ensure!(missing == 0, "{missing} of {} not seen", acknowledged.len());
            Ok(())
        };
        eventually("the watcher has seen all", all_seen).await?;
    }

    println!("{} writes, {} watches expired", acknowledged.len(), expired.load(Ordering::Relaxed));
    Ok(())
}

/// Checks that normal requests succeed. `during` names the test phase.
async fn ensure_responsive(rest: &RestClient, during: &str) -> anyhow::Result<()> {
    for number in 0..20 {
        let name = format!("{during}-{number}");
        create(rest, &name, "x").await?;
        let (code, _) =
            rest.request(Method::DELETE, &format!("{CONFIG_MAPS_PATH}/{name}"), "").await?;
        ensure!(code == 200, "{name}: {code}");
    }

    Ok(())
}

/// Reads until the server closes the connection.
async fn wait_for_close(
    mut io: impl tokio::io::AsyncRead + Unpin,
    description: &str,
) -> anyhow::Result<()> {
    let mut discarded = Vec::new();
    // A reset counts as closed.
    let end = tokio::time::timeout(WAIT_TIMEOUT, io.read_to_end(&mut discarded)).await;
    end.map(drop).with_context(|| format!("{description} is still open"))
}

/// Sends TLS handshakes, headers and bodies that never complete.
async fn partial_requests_are_bounded() -> anyhow::Result<()> {
    let servers = ApiServers::start(1).await?;
    let rest = servers.rest(0).await?;
    let target = servers.target(0, "http/1.1")?;
    ensure_responsive(&rest, "before").await?;

    let before = servers.resident_mib(0)?;
    let mut handshakes = Vec::new();
    let mut partial_headers = Vec::new();
    let mut bodies = Vec::new();
    let name = "x".repeat(8 << 10);
    let head = format!("GET /api HTTP/1.1\r\nHost: x\r\nX-Half: {name}");
    let body =
        format!("POST {CONFIG_MAPS_PATH} HTTP/1.1\r\nHost: x\r\nContent-Length: 2097152\r\n\r\n");

    for _ in 0..STALLED_CONNECTIONS {
        let mut connection = tokio::net::TcpStream::connect(servers.address(0)).await?;
        // The start of a TLS ClientHello.
        connection.write_all(b"\x16\x03\x01\x02\x00\x01\x00").await?;
        handshakes.push(connection);

        let mut connection = target.dial().await?;
        connection.write_all(head.as_bytes()).await?;
        connection.flush().await?;
        partial_headers.push(connection);

        let mut connection = target.dial().await?;
        connection.write_all(body.as_bytes()).await?;

        // The server may reject the request and close the connection mid-write.
        let _ignored = connection.write_all(&vec![b' '; 1 << 20]).await;
        let _ignored = connection.flush().await;
        bodies.push(connection);
    }

    ensure_responsive(&rest, "meanwhile").await?;
    let after = servers.resident_mib(0)?;
    ensure!(after < before + GROWTH_MIB_MAX, "{before} MiB became {after} MiB");
    println!("{before} MiB before, {after} MiB with {STALLED_CONNECTIONS} of each kind");

    // The server closes stalled handshakes. A unit test of `daemon` has the 90 s of a partial header.
    for connection in handshakes {
        wait_for_close(connection, "a partial handshake").await?;
    }

    drop((partial_headers, bodies));
    ensure_responsive(&rest, "after").await
}

/// Sends bodies that are too large, too deeply nested, or have too many elements.
async fn bodies_are_bounded() -> anyhow::Result<()> {
    let servers = ApiServers::start(1).await?;
    let rest = servers.rest(0).await?;
    ensure_responsive(&rest, "before").await?;

    let before = servers.resident_mib(0)?;
    let body_prefix = r#"{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"},"data":"#;
    let many = format!("{body_prefix}[{}0]}}", "0,".repeat(1_400_000));

    let cases = [
        ("too large", " ".repeat((3 << 20) + 1), 413),
        ("too deep", format!("{body_prefix}{}", "[".repeat(1 << 20)), 400),
        ("deep objects", format!("{body_prefix}{}", r#"{"a":"#.repeat(1 << 18)), 400),
        ("many items", many, 400),
        ("cut off", format!("{body_prefix}{{"), 400),
    ];

    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let rest = if client % 2 == 0 { rest.clone() } else { servers.rest(0).await? };
        let cases = cases.clone();
        clients.spawn(async move {
            for (description, body, wanted) in cases {
                let (code, _) = rest
                    .request(Method::POST, CONFIG_MAPS_PATH, body)
                    .await
                    .context(description)?;
                // Concurrent requests may exceed the in-flight limit.
                ensure!(code == wanted || code == 429, "{description}: {code}");
            }

            Ok(())
        });
    }

    ensure_responsive(&servers.rest(0).await?, "meanwhile").await?;
    while let Some(done) = clients.join_next().await {
        done??;
    }

    // Without concurrent load, each body gets its exact status.
    for (description, body, wanted) in cases {
        let (code, _) =
            rest.request(Method::POST, CONFIG_MAPS_PATH, body).await.context(description)?;
        ensure!(code == wanted, "{description}: {code}, not {wanted}");
    }

    let after = servers.resident_mib(0)?;
    ensure!(after < before + GROWTH_MIB_MAX, "{before} MiB became {after} MiB");
    println!("{before} MiB before, {after} MiB after");
    Ok(())
}

/// Opens many idle and slow watches.
async fn watches_are_bounded() -> anyhow::Result<()> {
    let servers = ApiServers::start(1).await?;
    let rest = servers.rest(0).await?;
    ensure_responsive(&rest, "before").await?;

    let before = servers.resident_mib(0)?;
    let mut idle_watches = Vec::new();

    // Open idle watches on a resource that never changes.
    for _ in 0..IDLE_WATCHES / WATCHES_PER_CONNECTION {
        let idle = servers.rest(0).await?;
        for _ in 0..WATCHES_PER_CONNECTION {
            let path = "/api/v1/secrets?watch=1&resourceVersion=0";
            idle_watches.push((idle.open(Method::GET, path, "").await?, idle.clone()));
        }
    }

    let with_idle = servers.resident_mib(0)?;
    let (_, list) = rest.request(Method::GET, CONFIG_MAPS_PATH, "").await?;
    let path = format!("{CONFIG_MAPS_PATH}?watch=1&resourceVersion={}", version(&list));
    let mut fast_watch = WatchStream::watch(&servers.rest(0).await?, &path).await?;
    let mut slow = Vec::new();

    // Open watches that never read, each on its own connection.
    for _ in 0..SLOW_WATCHES {
        let connection = servers.rest(0).await?;
        slow.push((WatchStream::watch(&connection, &path).await?, connection));
    }

    // Write large objects. The slow watchers must not hold up the one that reads.
    let started_at = Instant::now();
    let value = "x".repeat(LARGE_BYTES);
    for number in 0..LARGE_OBJECTS {
        create(&rest, &format!("large-{number:03}"), &value).await?;
        let event =
            tokio::time::timeout(WAIT_TIMEOUT, fast_watch.next()).await.context("no event")??;
        ensure!(name(&event["object"]) == format!("large-{number:03}"), "another: {number}");
    }

    let with_slow = servers.resident_mib(0)?;
    println!(
        "{before} MiB, {with_idle} MiB with {IDLE_WATCHES} idle, {with_slow} MiB with {SLOW_WATCHES} slow, {:?}",
        started_at.elapsed()
    );

    ensure!(with_slow < before + GROWTH_MIB_MAX, "{before} MiB became {with_slow} MiB");

    // A slow watcher that resumes reading has missed no event.
    let (mut slow_watch, _link) = slow.pop().context("no slow one")?;
    for number in 0..LARGE_OBJECTS {
        let event =
            tokio::time::timeout(WAIT_TIMEOUT, slow_watch.next()).await.context("no event")??;
        ensure!(name(&event["object"]) == format!("large-{number:03}"), "another: {number}");
    }

    ensure_responsive(&rest, "after").await
}
