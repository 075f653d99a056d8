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

/// How far a peak in the last third of the run may exceed the peak in the middle third.
const TOLERANCE: f64 = 1.15;

/// Memory is the heap, because pages of the binary that the kernel drops could hide a leak.
const COLUMNS: [&str; 3] = ["heap (MiB)", "data directory (MiB)", "file descriptors"];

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

    println!("minute, pods replaced, {}", COLUMNS.join(", "));
    for minute in 1..=minutes {
        let replaced_before = replaced;
        while started_at.elapsed() < SAMPLE_INTERVAL * minute {
            ticks.tick().await;
            replaced += u32::from(delete_oldest_pod(&client).await?);
        }
        ensure!(replaced > replaced_before, "no pod was running in minute {minute}");

        let Usage { heap_mib, file_descriptors, .. } = Usage::of(&cluster)?;
        let disk_mib = disk_mib(cluster.dir())?;
        println!("{minute}, {replaced}, {heap_mib:.0}, {disk_mib:.0}, {file_descriptors}");
        samples.push([heap_mib, disk_mib, file_descriptors]);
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

fn check_is_flat(samples: &[[f64; 3]]) -> anyhow::Result<()> {
    let third = samples.len() / 3;
    let mut growing = Vec::new();

    for (column, name) in COLUMNS.into_iter().enumerate() {
        let peak = |part: &[[f64; 3]]| part.iter().map(|sample| sample[column]).fold(0.0, f64::max);
        let middle = peak(&samples[third..2 * third]);
        let last = peak(&samples[2 * third..]);

        report(
            &format!("Peak {name}, middle and last third"),
            format_args!("{middle:.0} -> {last:.0}"),
        );
        if last > middle * TOLERANCE {
            growing.push(name);
        }
    }

    ensure!(growing.is_empty(), "still growing: {}", growing.join(", "));
    Ok(())
}
