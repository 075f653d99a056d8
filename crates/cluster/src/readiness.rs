//! Waits for a cluster to become ready.

use crate::connection::local_admin_channel;
use crate::data_dir::DataDir;
use crate::progress::NodeSummary;
use client::Client;
use client::client::Scope;
use daemon::outln;
use k8s_openapi::api::core::v1::Node;
use std::time::Duration;
use wire::apiserver::StatsRequest;
use wire::apiserver::node_client::NodeClient;

/// Waits until the API server responds and `node` is Ready, printing what it waits for. An empty
/// name means any node, and `None` means no node.
pub(crate) async fn wait_until_ready(data_dir: &DataDir, node: Option<&str>) -> anyhow::Result<()> {
    let mut last_printed = "";
    loop {
        let pending_component = match probe(data_dir, node).await {
            Ok(None) => return Ok(()),
            Ok(Some(pending)) => pending,
            // The kubeconfig does not exist yet, or the server is not listening.
            Err(_) => "the API server",
        };

        if pending_component != last_printed {
            outln!("waiting for {pending_component} …");
            last_printed = pending_component;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns what is not ready yet, or `None` if everything is.
async fn probe(
    data_dir: &DataDir,
    node_name: Option<&str>,
) -> anyhow::Result<Option<&'static str>> {
    let channel = local_admin_channel(data_dir)?;
    let client = Client::new(channel.clone(), "ironclad");
    let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
    let Some(node_name) = node_name else { return Ok(None) };
    let is_match =
        |node: &NodeSummary| node.ready && (node_name.is_empty() || node.name == node_name);
    let Some(node) = nodes.iter().map(NodeSummary::from).find(is_match) else {
        return Ok(Some("the node"));
    };

    // The Ready condition may be left over from before a restart, so check that the node agent
    // responds.
    let page = "metrics/resource".to_owned();
    let request = StatsRequest { page, node: node.name, only_cpu_and_memory: true };
    let responded = NodeClient::new(channel).stats(request).await.is_ok();
    Ok((!responded).then_some("the node"))
}
