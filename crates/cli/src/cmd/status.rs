//! `ironclad status`: shows the state of the cluster on this host.

use daemon::outln;
use std::path::PathBuf;

use client::Client;
use client::client::Scope;
use k8s_openapi::api::core::v1::{Node, Pod};

use cluster::connection::local_admin_channel;
use cluster::data_dir::DataDir;
use cluster::kubeconfig;
use cluster::progress::{NodeSummary, PodSummary, nodes_line, pods_line, restarts_line};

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
        None if cluster::install::is_installed(&data_dir) => {
            "one systemd service per daemon".into()
        }
        None => {
            outln!(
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
        outln!("process     {process}");
        outln!("data        {}", data_dir.dir().display());
        outln!("API         {server}");
        outln!("kubeconfig  {}", data_dir.kubeconfig().display());

        let nodes: Vec<NodeSummary> = nodes.iter().map(NodeSummary::from).collect();
        let pods: Vec<PodSummary> = pods.iter().map(PodSummary::from).collect();
        outln!("{}", nodes_line(&nodes));
        outln!("{}", pods_line(&pods));

        if let Some(restarted) = restarts_line(&pods) {
            outln!("{restarted}");
        }

        Ok(())
    })
}
