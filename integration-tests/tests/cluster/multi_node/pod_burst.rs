//! A Deployment that is far too large for the cluster must not overload the control plane.

use std::time::{Duration, Instant};

use anyhow::ensure;
use integration_tests::Cluster;
use k8s_openapi::api::apps::v1::Deployment;
use serde_json::json;

use super::{JoinedHost, NEAR, add_host, join_command};
use crate::controllers::daemonset_statefulset::workload;

const REPLICAS: i32 = 1337;

/// Two nodes with the default `max_pods`.
const CAPACITY: i32 = 220;
const TIMEOUT: Duration = Duration::from_secs(400);

pub(super) async fn keeps_leases() -> anyhow::Result<()> {
    let near = add_host(NEAR)?;
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let _worker = JoinedHost::new("worker", near, &join_command(&cluster)?)?;

    let client = cluster.client()?;
    let deployment = workload("burst", &json!({"replicas": REPLICAS}));
    client.create::<Deployment>(&serde_json::from_value(deployment)?).await?;

    let deadline = Instant::now() + TIMEOUT;
    loop {
        let status = client.get::<Deployment>("default", "burst").await?.status;
        let ready = status.and_then(|status| status.ready_replicas).unwrap_or(0);
        ensure!(!cluster.log()?.contains("lost leader lease"), "a lease was lost at {ready} pods");

        if ready == CAPACITY {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "only {ready} pods are ready");
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}
