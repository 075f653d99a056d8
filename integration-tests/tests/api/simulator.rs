//! The behavior of `ironclad simulate nodes`.

use anyhow::ensure;
use client::Patch;
use integration_tests::{Cluster, SimulatedNodes};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use testkit::wait::eventually;

#[tokio::test]
async fn simulated_node_recovers_after_it_was_marked_unreachable() -> anyhow::Result<()> {
    let cluster = Cluster::new()?;
    cluster.up()?;
    let client = cluster.client()?;
    let options = ["--count", "1", "--prefix", "n", "--renew", "1s"];
    let _simulator = SimulatedNodes::start(cluster.dir(), &options)?;

    let is_ready = async || {
        let status = client.get::<Node>("", "n0").await?.status.unwrap_or_default();
        let mut conditions = status.conditions.iter().flatten();
        ensure!(conditions.any(|ready| ready.type_ == "Ready" && ready.status == "True"));
        Ok(())
    };
    eventually("the node registers", is_ready).await?;

    let unknown = json!({"type": "Ready", "status": "Unknown", "reason": "NodeStatusUnknown"});
    let patch = Patch::Strategic(json!({"status": {"conditions": [unknown]}}));
    client.patch_status::<Node>("", "n0", patch).await?;

    eventually("the node is Ready again", is_ready).await
}
