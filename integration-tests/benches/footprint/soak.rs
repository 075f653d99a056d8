//! `just soak`: replaces real pods at a steady rate, and fails if resource usage is too high or
//! keeps growing. `integration_tests::soak` has the criterion.

use std::time::{Duration, Instant};

use anyhow::ensure;
use client::Client;
use client::client::{DeleteOptions, Scope};
use integration_tests::Cluster;
use integration_tests::soak::{MIN_MINUTES, RESOURCES, cap_violations, growth, growth_violations};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};

use crate::usage::{Usage, disk_mib, report};
use crate::workloads::{NAMESPACE, create_application};

const REPLICAS: u32 = 10;
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);

/// The size of each ConfigMap that an injected leak creates.
const LEAKED_CONFIG_MAP_BYTES: usize = 256 << 10;

/// By default, Events, the history and the logs of deleted pods accumulate for longer than a soak
/// lasts, and would look like a leak. With these flags, they reach their limits in its first third.
const SHORT_RETENTION: [&str; 6] = [
    "--set",
    "apiserver.store.event_ttl_s=300",
    "--set",
    "apiserver.history.max_size_mb=1",
    "--set",
    "node-agent.deleted_pod_logs_retention_s=300",
];

/// Logs in the data directory. They grow until they are rotated, which takes hours, so their size
/// is printed but not compared.
const ROTATED_LOGS: [&str; 4] = [
    "ironclad.log",
    "ironclad.log.previous",
    "node/containerd/containerd.log",
    "node/containerd/containerd.log.previous",
];

pub(crate) async fn run(minutes: u32, mut leak: Option<InjectedLeak>) -> anyhow::Result<()> {
    ensure!(minutes >= MIN_MINUTES, "a soak needs at least {MIN_MINUTES} minutes");

    let cluster = Cluster::with_node()?.with_args(&SHORT_RETENTION);
    cluster.up()?;
    let client = cluster.client()?;
    create_application(&client, "soak", REPLICAS).await?;

    let started_at = Instant::now();
    let mut ticks = tokio::time::interval(REPLACEMENT_INTERVAL);
    let mut samples = Vec::new();
    let mut replaced = 0;

    let names = RESOURCES.map(|resource| resource.name);
    println!("minute, pods replaced, {}, logs (MiB)", names.join(", "));
    for minute in 1..=minutes {
        if let Some(leak) = &mut leak {
            leak.grow(&cluster, minute).await?;
        }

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

        let violations = cap_violations(&sample);
        ensure!(violations.is_empty(), "usage is too high: {}", violations.join("; "));
    }

    // A restart would have reset the usage.
    ensure!(cluster.log()?.matches("cluster started").count() <= 1, "the cluster has restarted");

    for (name, rise) in names.into_iter().zip(growth(&samples)) {
        report(&format!("Growth of {name} in the last two thirds"), format_args!("{rise:+.1}"));
    }

    let violations = growth_violations(&samples);
    ensure!(violations.is_empty(), "usage keeps growing: {}", violations.join("; "));
    Ok(())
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

/// A leak that is injected through the API, to show that the soak fails. It also leaves one
/// connection open every two minutes.
pub(crate) struct InjectedLeak {
    config_maps_per_minute: u32,
    clients: Vec<Client>,
}

impl InjectedLeak {
    pub(crate) fn new(config_maps_per_minute: u32) -> Self {
        Self { config_maps_per_minute, clients: Vec::new() }
    }

    /// Leaks one minute's worth of heap, disk and file descriptors.
    async fn grow(&mut self, cluster: &Cluster, minute: u32) -> anyhow::Result<()> {
        let client = cluster.client()?;
        for index in 0..self.config_maps_per_minute {
            // Random data, because the store and the watch cache compress values.
            let data = (0..LEAKED_CONFIG_MAP_BYTES).map(|_| rand::random::<u8>()).collect();
            let mut config_map = ConfigMap {
                binary_data: Some([("data".to_owned(), ByteString(data))].into()),
                ..ConfigMap::default()
            };
            config_map.metadata.namespace = Some(NAMESPACE.to_owned());
            config_map.metadata.name = Some(format!("leak-{minute}-{index}"));

            client.create(&config_map).await?;
        }

        if minute.is_multiple_of(2) {
            self.clients.push(client);
        }
        Ok(())
    }
}
