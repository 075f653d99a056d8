//! Jepsen-style chaos test of a three-member store. Members are killed, paused, partitioned and run
//! out of disk while clients read, write, watch and hold leases. The recorded history is then
//! checked.
//!
//! `SEED=n` selects the faults and their targets, and `SECONDS=n` sets the minimum duration. The
//! test runs in real time, so a seed does not reproduce the outcome.
#![allow(clippy::disallowed_methods, unreachable_pub)] // Test code.

mod checks;
mod clients;
mod nemesis;

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::store_cluster::WAIT_TIMEOUT;
use integration_tests::store_netns::{MEMBERS, NetnsStoreCluster};
use testkit::sim::Rng;
use tokio::task::JoinSet;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::{HashKvRequest, LeaseLeasesRequest, PutRequest};

use checks::WatchedEvents;
use clients::{Change, Clients, MemberPicker};
use nemesis::Nemesis;
use testkit::wait::eventually;

/// The default seed, used in CI.
const SEED: u64 = 1;

/// Concurrent clients of each kind.
const WORKERS: usize = 6;
const LEASE_HOLDERS: usize = 3;
const WATCHERS: usize = 3;

/// Warnings that the injected faults are expected to cause.
const EXPECTED_WARNINGS: &[&str] = &["disk full state changed"];

pub(crate) fn trials() -> Vec<Trial> {
    let missing = host::missing_among(&["root", "iproute2 and nftables"]);
    let test = ("root_store_chaos_preserves_consistency", chaos as fn() -> _);
    host::trials_unless_missing(&missing, vec![test])
}

fn chaos() -> anyhow::Result<()> {
    let mut cluster = NetnsStoreCluster::build()?;
    let result = host::block_on(run_faults_and_check(&mut cluster));
    if result.is_err() {
        for index in 0..MEMBERS {
            eprintln!("== m{index}\n{}", cluster.log(index).unwrap_or_default());
        }
    }

    result
}

fn env_or(name: &str, default: u64) -> anyhow::Result<u64> {
    match std::env::var(name) {
        Ok(text) => text.parse().with_context(|| format!("{name}={text}")),
        Err(_) => Ok(default),
    }
}

async fn run_faults_and_check(cluster: &mut NetnsStoreCluster) -> anyhow::Result<()> {
    daemon::net::tls::install_provider();
    let seed = env_or("SEED", SEED)?;
    let seconds = env_or("SECONDS", 0)?;
    eprintln!("SEED={seed}");
    let mut rng = Rng::new(seed);
    // Start the members and the clients.
    for index in 0..MEMBERS {
        cluster.start(index)?;
    }
    let channels = (0..MEMBERS).map(|index| cluster.channel(index)).collect::<Result<_, _>>()?;
    let clients = Clients::new(channels);
    let mut workers = JoinSet::new();
    let mut watchers = JoinSet::new();
    for _ in 0..WATCHERS {
        watchers.spawn(clients.clone().watch(MemberPicker::new(rng.fork())));
    }
    for _ in 0..WORKERS {
        workers.spawn(clients.clone().run_operations(MemberPicker::new(rng.fork())));
    }
    for _ in 0..LEASE_HOLDERS {
        workers.spawn(clients.clone().hold_leases(MemberPicker::new(rng.fork())));
    }
    clients.wait_for_progress("the cluster accepts writes", async || Ok(())).await?;

    // Inject every fault once, then repeat with double faults until the time is up.
    let started_at = Instant::now();
    let mut nemesis = Nemesis { cluster, clients: &clients, rng, double_faults: false };
    nemesis.force_snapshot_install().await?;
    nemesis.round().await?;
    while started_at.elapsed() < Duration::from_secs(seconds) {
        nemesis.double_faults = true;
        nemesis.round().await?;
    }
    // Stop the clients and check their observations against the store's history.
    clients.stop();
    workers.join_all().await;
    let (history, watched) = settle(&clients, watchers).await?;
    let recorded = clients.observations();
    eprintln!(
        "{} changes, {} writes acknowledged, {} answers, {} reads of several keys, {} leases",
        history.len(),
        recorded.written.len(),
        recorded.stamps.len(),
        recorded.ranges.len(),
        recorded.leases.len()
    );
    let violations = checks::violations(&recorded, &history, &watched);
    ensure!(violations.is_empty(), "SEED={seed}:\n{}", violations.join("\n"));
    for index in 0..MEMBERS {
        integration_tests::check_log(&cluster.log(index)?, EXPECTED_WARNINGS)
            .with_context(|| format!("m{index}"))?;
    }
    Ok(())
}

/// Waits until all leases have expired and all members agree. Returns the store's history and each
/// watcher's events.
async fn settle(
    clients: &Clients,
    watchers: JoinSet<WatchedEvents>,
) -> anyhow::Result<(Vec<Change>, Vec<WatchedEvents>)> {
    eventually("leases end", async || {
        let mut client = LeaseClient::new(clients.channel(0));
        let left = client.lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
        ensure!(left.is_empty(), "{} are left", left.len());
        Ok(())
    })
    .await?;

    let final_revision = eventually("a last write", async || {
        let end = Bytes::from_static(b"end");
        let put = PutRequest { key: end.clone(), value: end, ..Default::default() };
        let response = KvClient::new(clients.channel(0)).put(put).await?.into_inner();
        Ok(response.header.context("no header")?.revision)
    })
    .await?;
    clients.set_final_revision(final_revision);

    eventually("the members' hashes match", async || {
        let mut hashes = Vec::new();
        for index in 0..MEMBERS {
            let mut client = MaintenanceClient::new(clients.channel(index));
            let response =
                client.hash_kv(HashKvRequest { revision: final_revision }).await?.into_inner();
            hashes.push(response.hash);
        }

        ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "hashes {hashes:?}");
        Ok(())
    })
    .await?;

    let mut histories = Vec::new();
    for index in 0..MEMBERS {
        histories.push(
            tokio::time::timeout(WAIT_TIMEOUT, read_history(clients, index, final_revision))
                .await??,
        );
    }

    for (index, changes) in histories.iter().enumerate() {
        ensure!(*changes == histories[0], "m{index} has a different history than m0");
    }

    let watched = tokio::time::timeout(WAIT_TIMEOUT, watchers.join_all());
    Ok((histories.swap_remove(0), watched.await.context("watchers do not catch up")?))
}

/// Reads a member's complete history through a watch.
async fn read_history(
    clients: &Clients,
    index: usize,
    final_revision: i64,
) -> anyhow::Result<Vec<Change>> {
    let mut watch = clients::watch(clients.channel(index), 1).await?;
    let mut changes: Vec<Change> = Vec::new();
    while changes.last().is_none_or(|change| change.0 < final_revision) {
        let response = watch.message().await?.context("the watch closed")?;
        ensure!(!response.canceled, "cancelled: {}", response.cancel_reason);
        changes.extend(response.events.into_iter().map(clients::change));
    }

    Ok(changes)
}
