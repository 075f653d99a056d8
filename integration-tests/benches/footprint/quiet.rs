//! What a small cluster uses while it is idle, and what remains after a burst of writes.

use std::time::Duration;

use client::client::{DeleteOptions, Object};
use client::{Client, Patch};
use integration_tests::Cluster;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::{Value, from_value, json};
use tokio::time::sleep;

use crate::usage::{Usage, report, report_change, report_memory_change};
use crate::workloads::{NAMESPACE, start_control_plane};

/// How long startup work may take to subside.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// The length of a quiet period. It includes two compactions of the store.
const REST_TIME: Duration = Duration::from_secs(720);

const NAME: &str = "churn";

/// Measures the disk writes of an idle one-node cluster.
pub(crate) async fn idle_writes() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    sleep(SETTLE_TIME).await;

    let before = Usage::of(&cluster)?;
    sleep(REST_TIME).await;
    let after = Usage::of(&cluster)?;

    let rate = (after.written_bytes - before.written_bytes) / 1000.0 / REST_TIME.as_secs_f64();
    report("Idle one-node cluster: disk writes", format_args!("{rate:.1} kB/s"));
    report_memory_change("Idle one-node cluster", before, after);
    Ok(())
}

/// Rewrites a ConfigMap of 100 kB 3,900 times, and measures what remains after its deletion.
pub(crate) async fn after_rewrites() -> anyhow::Result<()> {
    let patch =
        |_| json!({"data": {"value": Alphanumeric.sample_string(&mut rand::rng(), 100_000)}});
    let [before, after] =
        measure_burst::<ConfigMap>(3900, Duration::from_millis(200), patch).await?;

    let scenario = "12 minutes after 3,900 ConfigMap rewrites";
    report_memory_change(scenario, before, after);
    report_change(&format!("{scenario}: disk"), before.store_mib, after.store_mib);
    Ok(())
}

/// Renews a Lease 10,000 times, and measures what remains.
pub(crate) async fn after_lease_renewals() -> anyhow::Result<()> {
    let patch = |number| json!({"spec": {"holderIdentity": format!("holder-{number}")}});
    let [before, after] = measure_burst::<Lease>(10_000, Duration::from_millis(25), patch).await?;

    report_change("12 minutes after 10,000 Lease renewals: heap", before.heap_mib, after.heap_mib);
    Ok(())
}

/// Creates an object, patches it `count` times and deletes it. Returns the usage before that, and
/// after the following quiet period.
async fn measure_burst<T: Object>(
    count: u32,
    interval: Duration,
    patch: fn(u32) -> Value,
) -> anyhow::Result<[Usage; 2]> {
    let cluster = start_control_plane()?;
    sleep(SETTLE_TIME).await;
    let before = Usage::of(&cluster)?;

    let client: Client = cluster.client()?;
    let object: T = from_value(json!({"metadata": {"namespace": NAMESPACE, "name": NAME}}))?;
    client.create(&object).await?;

    let mut ticks = tokio::time::interval(interval);
    for number in 0..count {
        ticks.tick().await;
        client.patch::<T>(NAMESPACE, NAME, Patch::Merge(patch(number))).await?;
    }

    client.delete::<T>(NAMESPACE, NAME, DeleteOptions::default()).await?;
    sleep(REST_TIME).await;
    Ok([before, Usage::of(&cluster)?])
}
