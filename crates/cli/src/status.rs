//! `ironclad status`, and waiting for a cluster to become ready.

use std::path::PathBuf;
use std::time::Duration;

use client::Client;
use client::client::Scope;
use k8s_openapi::api::core::v1::{Node, Pod};

use wire::apiserver::StatsRequest;
use wire::apiserver::node_client::NodeClient;

use crate::board::{NodeSummary, PodSummary, nodes_line, pods_line, restarts_line};
use crate::kubeconfig;
use crate::layout::DataDir;
use crate::target::local_admin_channel;

/// Arguments of `status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    let process = match data_dir.running_pid() {
        Some(pid) => pid.to_string(),
        None if crate::install::is_installed(&data_dir) => "one systemd service per daemon".into(),
        None => {
            crate::say!(
                "No cluster is running in {}. Start one with 'ironclad up'.",
                data_dir.dir().display()
            );
            return Ok(());
        }
    };

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let client = Client::new(local_admin_channel(&data_dir)?, "ironclad");
        let server = kubeconfig::read_admin(&data_dir.kubeconfig())?.server;
        let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
        let (pods, _) = client.list::<Pod>(&Scope::default()).await?;
        crate::say!("process     {process}");
        crate::say!("data        {}", data_dir.dir().display());
        crate::say!("API         {server}");
        crate::say!("kubeconfig  {}", data_dir.kubeconfig().display());

        let nodes: Vec<NodeSummary> = nodes.iter().map(NodeSummary::from).collect();
        let pods: Vec<PodSummary> = pods.iter().map(PodSummary::from).collect();
        crate::say!("{}", nodes_line(&nodes));
        crate::say!("{}", pods_line(&pods));

        if let Some(restarted) = restarts_line(&pods) {
            crate::say!("{restarted}");
        }

        Ok(())
    })
}

/// Waits until the API server responds and `node` is Ready, printing what it waits for. An empty
/// name means any node, and `None` means no node.
pub(crate) async fn wait_until_ready(data_dir: &DataDir, node: Option<&str>) -> anyhow::Result<()> {
    let mut last_printed = "";
    loop {
        let waiting = match probe(data_dir, node).await {
            Ok(None) => return Ok(()),
            Ok(Some(pending)) => pending,
            // The kubeconfig does not exist yet, or the server is not listening.
            Err(_) => "the API server",
        };

        if waiting != last_printed {
            crate::say!("waiting for {waiting} …");
            last_printed = waiting;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns what is not ready yet, or `None` if everything is.
async fn probe(data_dir: &DataDir, wanted: Option<&str>) -> anyhow::Result<Option<&'static str>> {
    let channel = local_admin_channel(data_dir)?;
    let client = Client::new(channel.clone(), "ironclad");
    let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
    let Some(wanted) = wanted else { return Ok(None) };
    let is_match = |node: &NodeSummary| node.ready && (wanted.is_empty() || node.name == wanted);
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
