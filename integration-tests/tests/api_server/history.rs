//! The history of every API server matches an independent watch, or marks what it lacks.
#![allow(clippy::disallowed_methods)] // Test code.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use hyper::Method;
use integration_tests::apiservers::{ApiServers, Target, WatchStream};
use integration_tests::host::{self, Trial};
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::wait::eventually;
use tokio::task::JoinSet;
use wire::apiserver::change::Operation;
use wire::apiserver::history_client::HistoryClient;
use wire::apiserver::list_changes_reply::Item;
use wire::apiserver::{Change, Gap, ListChangesRequest, ObjectKey, PurgeRequest, gap};

const PATH: &str = "/api/v1/namespaces/default/configmaps";

/// Concurrent writers, and the number of objects that they share.
const WRITERS: usize = 6;
const OBJECTS: usize = 4;

/// Writes that must be seen between one kill and the next.
const WRITES_BETWEEN: usize = 60;

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("history_matches_a_watch_through_kills", || host::block_on(matches_a_watch())),
        host::trial("history_marks_compacted_changes_and_repeats_purges", || {
            host::block_on(marks_compacted_changes())
        }),
    ]
}

/// One write to a ConfigMap, as a watch or the history reports it.
#[derive(Debug, PartialEq)]
struct Write {
    operation: Operation,
    name: String,
    /// The data after an update, or before a deletion.
    data: Value,
}

async fn start(servers: &mut ApiServers, index: usize) -> anyhow::Result<()> {
    let dir = servers.pki().with_file_name(format!("history{index}"));
    servers.settings.push(format!("history.dir={}", dir.display()));
    servers.start_server(index)?;
    servers.settings.pop();
    servers.wait_until_ready(index).await
}

fn client(servers: &ApiServers, index: usize) -> anyhow::Result<HistoryClient<daemon::Channel>> {
    let url = format!("https://{}", servers.address(index));
    Ok(HistoryClient::new(integration_tests::channel(&url, &servers.pki(), "admin")?))
}

fn config_map(name: &str) -> Option<ObjectKey> {
    let [resource, namespace, name] = ["configmaps", "default", name].map(str::to_owned);
    Some(ObjectKey { group: String::new(), resource, namespace, name })
}

/// Returns a server's changes of ConfigMaps, oldest first, and its gaps other than its start.
async fn history(servers: &ApiServers, index: usize) -> anyhow::Result<(Vec<Change>, Vec<Gap>)> {
    let request = ListChangesRequest {
        object: config_map(""),
        limit: 5000,
        versions: true,
        ..Default::default()
    };
    let mut replies = client(servers, index)?.list_changes(request).await?.into_inner();

    let mut changes = Vec::new();
    let mut gaps = Vec::new();
    while let Some(reply) = replies.message().await? {
        match reply.item.context("an empty reply")? {
            Item::Change(change) => changes.insert(0, change),
            Item::Gap(gap) => gaps.extend((gap.from_millis > 0).then_some(gap)),
        }
    }
    Ok((changes, gaps))
}

fn recorded_write(change: &Change) -> Write {
    let json = if change.operation() == Operation::Delete { &change.before } else { &change.after };
    let data = serde_json::from_slice::<Value>(json).unwrap_or_default()["data"].take();
    let name = change.object.clone().unwrap_or_default().name;
    Write { operation: change.operation(), name, data }
}

/// Creates, changes and deletes the shared objects for ever, through servers that may be down.
async fn write_continuously(targets: Vec<Target>, writer: usize) {
    for round in 0..usize::MAX {
        let Ok(rest) = targets[(writer + round) % targets.len()].rest().await else { continue };
        let name = format!("c{}", (writer * 7 + round) % OBJECTS);
        let path = format!("{PATH}/{name}");
        let data = |step| json!({"metadata": {"name": name}, "data": {"by": format!("{writer}-{round}-{step}")}});

        let _any = rest.request(Method::POST, PATH, data(0).to_string()).await;
        for step in 1..4 {
            let _any = rest.request(Method::PATCH, &path, data(step).to_string()).await;
        }
        let _any = rest.request(Method::DELETE, &path, "").await;
    }
}

/// Collects the writes after `revision` by their revisions, and reconnects when the watch ends.
async fn watch(target: Target, mut revision: i64, seen: Arc<Mutex<BTreeMap<i64, Write>>>) {
    loop {
        let Ok(rest) = target.rest().await else { continue };
        let path = format!("{PATH}?watch=true&resourceVersion={revision}");
        let Ok(mut events) = WatchStream::watch(&rest, &path).await else { continue };

        while let Ok(mut event) = events.next().await {
            let metadata = event["object"]["metadata"].take();
            let data = event["object"]["data"].take();
            let (operation, data) = match event["type"].as_str() {
                Some("ADDED") => (Operation::Create, Value::Null),
                Some("MODIFIED") => (Operation::Update, data),
                Some("DELETED") => (Operation::Delete, data),
                _ => break,
            };

            let text = |field: &str| metadata[field].as_str().unwrap_or_default().to_owned();
            revision = text("resourceVersion").parse().unwrap_or(revision);
            seen.lock().insert(revision, Write { operation, name: text("name"), data });
        }
    }
}

/// The third server only serves the watch, so that its cache is never refilled.
async fn matches_a_watch() -> anyhow::Result<()> {
    let mut servers = ApiServers::prepare(3)?;
    servers.start_store()?;
    for index in 0..3 {
        start(&mut servers, index).await?;
        history(&servers, index).await?;
    }

    let (_, list) = servers.rest(2).await?.request(Method::GET, PATH, "").await?;
    let revision = list["metadata"]["resourceVersion"].as_str().context("no version")?.parse()?;
    let seen = Arc::new(Mutex::new(BTreeMap::new()));
    let mut watcher = JoinSet::new();
    watcher.spawn(watch(servers.target(2, "h2")?, revision, seen.clone()));

    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let targets = vec![servers.target(0, "h2")?, servers.target(1, "h2")?];
        writers.spawn(write_continuously(targets, writer));
    }
    let more_writes = async || {
        let wanted = seen.lock().len() + WRITES_BETWEEN;
        eventually("more writes", async || {
            ensure!(seen.lock().len() >= wanted);
            Ok(())
        })
        .await
    };

    for index in [0, 1, 0] {
        more_writes().await?;
        servers.kill_server(index)?;
        more_writes().await?;
        start(&mut servers, index).await?;
    }

    more_writes().await?;
    servers.kill_store()?;
    servers.start_store()?;
    more_writes().await?;
    writers.shutdown().await;

    for index in 0..3 {
        // A write that was in flight reaches the watch and the journal at different times.
        eventually("the history equals the watch", async || {
            let (changes, gaps) = history(&servers, index).await?;
            let recorded: BTreeMap<_, _> =
                changes.iter().map(|change| (change.id, recorded_write(change))).collect();
            let seen = seen.lock();

            let differing = seen.iter().find(|(id, write)| recorded.get(id) != Some(write));
            ensure!(differing.is_none(), "server {index} lacks {differing:?}");
            ensure!(recorded.len() == seen.len() && gaps.is_empty(), "server {index}: {gaps:?}");
            ensure!(changes.iter().all(|change| change.user == "kubernetes-admin"));
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn marks_compacted_changes() -> anyhow::Result<()> {
    let mut servers = ApiServers::prepare(2)?;
    servers.start_store()?;
    for index in 0..2 {
        start(&mut servers, index).await?;
        history(&servers, index).await?;
    }

    let rest = servers.rest(0).await?;
    let create = async |name: &str| {
        let body = json!({"metadata": {"name": name}}).to_string();
        ensure!(rest.request(Method::POST, PATH, body).await?.0 == 201);
        Ok(())
    };
    let compact = async || {
        let compacted = rest.request(Method::POST, "/ironclad/v1/encryption/compact", "{}").await?;
        ensure!(compacted.0 == 200, "{compacted:?}");
        Ok(())
    };
    let summary = |changes: &[Change]| {
        let writes = changes.iter().map(recorded_write);
        writes
            .map(|write| format!("{:?} {}", write.operation, write.name))
            .collect::<Vec<_>>()
            .join(", ")
    };

    // A compaction while nothing changes leaves no gap.
    create("kept").await?;
    create("purged").await?;
    history(&servers, 1).await?;
    servers.kill_server(1)?;
    compact().await?;
    start(&mut servers, 1).await?;
    ensure!(history(&servers, 1).await?.1.is_empty());

    servers.kill_server(1)?;
    client(&servers, 0)?.purge(PurgeRequest { object: config_map("purged") }).await?;
    create("missed").await?;
    compact().await?;
    create("later").await?;
    start(&mut servers, 1).await?;

    let (complete, gaps) = history(&servers, 0).await?;
    ensure!(summary(&complete) == "Create kept, Purge purged, Create missed, Create later");
    ensure!(gaps.is_empty(), "{gaps:?}");

    let (partial, gaps) = history(&servers, 1).await?;
    ensure!(summary(&partial) == "Create kept, Create later", "{}", summary(&partial));
    let [gap] = gaps.as_slice() else { anyhow::bail!("{gaps:?}") };
    ensure!(gap.cause() == gap::Cause::NotRecorded);
    ensure!((gap.from_millis..=gap.until_millis).contains(&complete[2].time_millis), "{gap:?}");
    Ok(())
}
