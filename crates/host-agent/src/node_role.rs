//! Labels control-plane nodes with their role, which `NodeRestriction` forbids a node to do itself.
//!
//! Upstream: kubeadm's `mark-control-plane` phase. As in k3s, the node gets no taint.

use std::time::Duration;

use client::{Client, Patch};
use daemon::{Backoff, Channel, Context};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Labels the Node called `name` as soon as it is registered. `channel` needs admin rights.
pub(crate) async fn mark_control_plane(name: String, channel: Channel, ctx: Context) {
    let client = Client::new(channel, "ironclad");
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);

    let mark = async {
        while let Err(error) = add_label(&client, &name).await {
            tracing::debug!(%error, node = name, "failed to set the control-plane role, will retry");
            tokio::time::sleep(backoff.delay()).await;
        }
    };
    ctx.shutdown.run_until_cancelled(mark).await;
}

/// Adds the label, unless the Node has it with any value.
async fn add_label(client: &Client, name: &str) -> Result<(), client::Error> {
    let labels = client.get::<Node>("", name).await?.metadata.labels.unwrap_or_default();
    if labels.contains_key(CONTROL_PLANE_LABEL) {
        return Ok(());
    }

    let patch = Patch::Merge(json!({"metadata": {"labels": {CONTROL_PLANE_LABEL: ""}}}));
    client.patch::<Node>("", name, patch).await.map(drop)
}
