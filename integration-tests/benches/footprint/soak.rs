//! `just soak`: replaces real pods at a steady rate, and fails if resource usage keeps growing.

use std::time::{Duration, Instant};

use anyhow::ensure;
use client::Client;
use client::client::{DeleteOptions, Scope};
use integration_tests::Cluster;
use k8s_openapi::api::core::v1::Pod;

use crate::usage::{Usage, disk_mib, report};
use crate::workloads::{NAMESPACE, create_application};

const REPLICAS: u32 = 10;
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

/// The first third of the run fills the histories, which takes two compactions.
const MIN_MINUTES: u32 = 30;

/// How far the minimum of the last third of the run may exceed that of the middle third. A leak
/// raises the minimum, whereas the store's peaks depend on the timing of its snapshots.
const TOLERANCE: f64 = 1.15;

/// Memory is the heap, because pages of the binary that the kernel drops could hide a leak.
const COLUMNS: [&str; 4] = ["heap (MiB)", "store (MiB)", "other files (MiB)", "file descriptors"];

/// Logs in the data directory. They grow until they are rotated, which takes hours, so their size
/// is printed but not compared.
const ROTATED_LOGS: [&str; 4] = [
    "ironclad.log",
    "ironclad.log.previous",
    "node/containerd/containerd.log",
    "node/containerd/containerd.log.previous",
];

/// One value for each of `COLUMNS`.
type Sample = [f64; COLUMNS.len()];

pub(crate) async fn run(minutes: u32) -> anyhow::Result<()> {
    ensure!(minutes >= MIN_MINUTES, "a soak needs at least {MIN_MINUTES} minutes");

    // By default, Events accumulate for an hour, which would hide a leak for the whole run.
    let cluster = Cluster::with_node()?.with_args(&["--set", "apiserver.store.event_ttl_s=300"]);
    cluster.up()?;
    let client = cluster.client()?;
    create_application(&client, "soak", REPLICAS).await?;

    let started_at = Instant::now();
    let mut ticks = tokio::time::interval(REPLACEMENT_INTERVAL);
    let mut samples = Vec::new();
    let mut replaced = 0;

    println!("minute, pods replaced, {}, logs (MiB)", COLUMNS.join(", "));
    for minute in 1..=minutes {
        let replaced_before = replaced;
        while started_at.elapsed() < SAMPLE_INTERVAL * minute {
            ticks.tick().await;
            replaced += u32::from(delete_oldest_pod(&client).await?);
        }
        ensure!(replaced > replaced_before, "no pod was running in minute {minute}");

        let Usage { heap_mib, store_mib, file_descriptors, .. } = Usage::of(&cluster)?;
        let logs_mib = rotated_logs_mib(&cluster)?;
        let other_mib = disk_mib(cluster.dir())? - store_mib - logs_mib;

        let sample = [heap_mib, store_mib, other_mib, file_descriptors];
        let values = sample.map(|value| format!("{value:.0}")).join(", ");
        println!("{minute}, {replaced}, {values}, {logs_mib:.0}");
        samples.push(sample);
    }

    // A restart would have reset the usage.
    ensure!(cluster.log()?.matches("cluster started").count() <= 1, "the cluster has restarted");
    check_is_flat(&samples)
}

/// Deletes the oldest running pod. Returns `false` if there is none.
async fn delete_oldest_pod(client: &Client) -> anyhow::Result<bool> {
    let running = Scope {
        namespace: NAMESPACE.into(),
        fields: "status.phase=Running".into(),
        ..Scope::default()
    };
    let (pods, _revision) = client.list::<Pod>(&running).await?;

    let active =
        pods.into_iter().map(|pod| pod.metadata).filter(|meta| meta.deletion_timestamp.is_none());
    let oldest = active.min_by_key(|meta| meta.creation_timestamp.clone());
    let Some(name) = oldest.and_then(|meta| meta.name) else { return Ok(false) };

    client.delete::<Pod>(NAMESPACE, &name, DeleteOptions::default()).await?;
    Ok(true)
}

fn rotated_logs_mib(cluster: &Cluster) -> anyhow::Result<f64> {
    let paths = ROTATED_LOGS.map(|log| cluster.dir().join(log));
    paths.iter().filter(|path| path.exists()).map(|path| disk_mib(path)).sum()
}

fn minimum(samples: &[Sample], column: usize) -> f64 {
    samples.iter().map(|sample| sample[column]).fold(f64::INFINITY, f64::min)
}

fn check_is_flat(samples: &[Sample]) -> anyhow::Result<()> {
    let third = samples.len() / 3;
    let mut growing = Vec::new();

    for (column, name) in COLUMNS.into_iter().enumerate() {
        let middle = minimum(&samples[third..2 * third], column);
        let last = minimum(&samples[2 * third..], column);

        report(
            &format!("Minimum {name}, middle and last third"),
            format_args!("{middle:.0} -> {last:.0}"),
        );
        if last > middle * TOLERANCE {
            growing.push(name);
        }
    }

    ensure!(growing.is_empty(), "still growing: {}", growing.join(", "));
    Ok(())
}
