//! Time, memory and disk of large simulated clusters, with 30 pods per node.

use std::time::{Duration, Instant};

use anyhow::ensure;
use client::Client;
use client::client::Scope;
use futures::{StreamExt as _, TryStreamExt as _};
use integration_tests::{Cluster, SimulatedNodes, binary_path};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Event, Node};
use tokio::time::sleep;

use crate::chart::{self, Sample};
use crate::usage::{Usage, report};
use crate::workloads::{create_application, start_control_plane};

const NODES_PER_DEPLOYMENT: u32 = 10;
const REPLICAS: u32 = 300;
const CONCURRENT_CREATES: usize = 10;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(1200);

/// Time for the controllers to finish before memory is read, and the addition to it for each node.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const SETTLE_TIME_PER_NODE: Duration = Duration::from_millis(10);

/// Measures a cluster of each size, and draws the results.
pub(crate) async fn run(node_counts: &[u32]) -> anyhow::Result<()> {
    let mut samples = Vec::new();
    for &nodes in node_counts {
        ensure!(nodes >= NODES_PER_DEPLOYMENT, "use at least {NODES_PER_DEPLOYMENT} nodes");
        samples.push(measure(nodes).await?);
    }

    let path = binary_path("ironclad")?.with_file_name("footprint.svg");
    std::fs::write(&path, chart::render(&samples))?;
    println!("Wrote the chart to {}", path.display());
    Ok(())
}

async fn measure(nodes: u32) -> anyhow::Result<Sample> {
    let deployments = nodes / NODES_PER_DEPLOYMENT;
    let pods = deployments * REPLICAS;
    let scenario = format!("{nodes} nodes, {pods} pods");

    let cluster = start_control_plane()?;
    let client = cluster.client()?;
    let _simulator = SimulatedNodes::start(cluster.dir(), &["--count", &nodes.to_string()])?;
    wait_for_count("nodes", nodes, async || untainted_nodes(&client).await).await?;

    let started_at = Instant::now();
    create_applications(&client, deployments).await?;
    wait_for_count("pods", pods, async || ready_pods(&client).await).await?;
    let ready_s = started_at.elapsed().as_secs_f64();
    report(&format!("{scenario}: time until Ready"), format_args!("{ready_s:.0} s"));

    let running = settled_usage(&cluster, nodes, &format!("{scenario}: memory")).await?;
    report(&format!("{scenario}: disk"), format_args!("{:.0} MiB", running.store_mib));

    let log = cluster.log()?;
    let lags = log.matches("timed out waiting for the cache").count();
    let relists = log.matches("watch expired").count();
    report(&format!("{scenario}: informer timeouts, relists"), format_args!("{lags}, {relists}"));

    cluster.run_cli(&["down"])?;
    measure_start(&cluster, nodes, &format!("{scenario}, restart")).await?;
    cluster.kill()?;
    measure_start(&cluster, nodes, &format!("{scenario}, kill -9")).await?;

    let unreachable = unreachable_nodes(&cluster.client()?).await?;
    report(&format!("{scenario}: nodes marked unreachable"), format_args!("{unreachable}"));

    Ok(Sample { nodes, ready_s, resident_mib: running.resident_mib })
}

async fn create_applications(client: &Client, count: u32) -> anyhow::Result<()> {
    let create =
        async |number| create_application(client, &format!("app-{number}"), REPLICAS).await;
    futures::stream::iter(0..count)
        .map(create)
        .buffer_unordered(CONCURRENT_CREATES)
        .try_collect()
        .await
}

/// Counts the nodes that were marked as unreachable, although they kept sending heartbeats.
async fn unreachable_nodes(client: &Client) -> anyhow::Result<usize> {
    let scope = Scope { fields: "reason=NodeNotReady".into(), ..Scope::default() };
    let (events, _revision) = client.list::<Event>(&scope).await?;
    Ok(events.len())
}

async fn measure_start(cluster: &Cluster, nodes: u32, scenario: &str) -> anyhow::Result<()> {
    let started_at = Instant::now();
    cluster.up()?;
    let elapsed_s = started_at.elapsed().as_secs_f64();
    report(&format!("{scenario}: time to start"), format_args!("{elapsed_s:.0} s"));

    // The scheduler and the controllers fill their caches after the API server is ready.
    let client = cluster.client()?;
    let pods = ready_pods(&client).await?;
    create_application(&client, &format!("probe-{pods}"), 1).await?;
    wait_for_count("pods", pods + 1, async || ready_pods(&client).await).await?;

    let elapsed_s = started_at.elapsed().as_secs_f64();
    report(&format!("{scenario}: new pod Ready after"), format_args!("{elapsed_s:.0} s"));

    settled_usage(cluster, nodes, &format!("{scenario}: memory")).await.map(drop)
}

/// Waits for the controllers, then reports the memory.
async fn settled_usage(cluster: &Cluster, nodes: u32, measurement: &str) -> anyhow::Result<Usage> {
    sleep(SETTLE_TIME + SETTLE_TIME_PER_NODE * nodes).await;

    let usage = Usage::of(cluster)?;
    let Usage { resident_mib, peak_mib, .. } = usage;
    report(measurement, format_args!("{resident_mib:.0} MiB (peak {peak_mib:.0} MiB)"));
    Ok(usage)
}

async fn wait_for_count(
    what: &str,
    expected: u32,
    count: impl AsyncFn() -> anyhow::Result<u32>,
) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let mut next_progress = PROGRESS_INTERVAL;

    loop {
        let ready = count().await?;
        if ready == expected {
            return Ok(());
        }

        ensure!(started_at.elapsed() < TIMEOUT, "only {ready} of {expected} {what} became ready");
        if started_at.elapsed() > next_progress {
            eprintln!("  {ready} of {expected} {what} are ready");
            next_progress += PROGRESS_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn only_field(path: &str) -> Scope {
    Scope { projection: vec![path.to_owned()], ..Scope::default() }
}

async fn untainted_nodes(client: &Client) -> anyhow::Result<u32> {
    let (nodes, _revision) = client.list::<Node>(&only_field("spec.taints")).await?;
    let taints = nodes.into_iter().map(|node| node.spec?.taints);
    Ok(taints.filter(|taints| taints.as_ref().is_none_or(Vec::is_empty)).count().try_into()?)
}

async fn ready_pods(client: &Client) -> anyhow::Result<u32> {
    let (deployments, _revision) =
        client.list::<Deployment>(&only_field("status.readyReplicas")).await?;
    let counts = deployments.into_iter().filter_map(|deployment| deployment.status?.ready_replicas);
    Ok(counts.sum::<i32>().try_into()?)
}
