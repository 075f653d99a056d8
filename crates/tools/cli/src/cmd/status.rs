//! `ironclad status`: shows whether each component on this host works.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{bail, ensure};
use client::Client;
use client::client::Scope;
use host::component_status::{ComponentStatus, State, names};
use host::connection::local_admin_channel;
use host::data_dir::DataDir;
use host::layout::Layout;
use k8s_openapi::api::core::v1::{Node, Pod};
use launcher::progress::{NodeSummary, PodSummary, nodes_line, pods_line, restarts_line};
use launcher::status::HostStatus;
use operations::history::{History, HistoryError};
use volume_controller::summary;
use wire::apiserver::ListChangesRequest;

use crate::printers::Table;

/// How long listing the cluster's nodes and pods may take.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `status`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The exit code is 0 only if every enabled component works and, on a \
         control-plane host, all nodes are Ready.

To look closer:
  ironclad why             Workloads, nodes and connections
  ironclad cluster status  The control plane's members and quorum
  ironclad doctor          This host's requirements, also while the cluster is stopped")]
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// The status of a running host.
pub(crate) struct Report {
    pub(crate) text: String,
    /// The names of whatever does not work.
    problems: Vec<String>,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    let Report { text, problems } = report(&data_dir)?;
    daemon::print_stdout(&text);

    let flag = data_dir.flag();
    let next_step = if problems.iter().any(|name| name == "store") {
        format!("Run 'ironclad cluster status{flag}' to check the control plane")
    } else if problems == ["volume backups"] {
        format!("Run 'ironclad volume list{flag}' to see each volume")
    } else if problems == ["images"] || problems == ["upgrade"] {
        "See the line above".to_owned()
    } else if problems.iter().all(|name| name.ends_with(" nodes") || name == "Helm charts") {
        format!("Run 'ironclad why{flag}' to find the cause")
    } else {
        format!("Run 'ironclad doctor{flag}' to check the host")
    };
    ensure!(problems.is_empty(), "not healthy: {}. {next_step}.", problems.join(", "));
    Ok(())
}

/// Tests the components of this host. Fails if the cluster is not running.
pub(crate) fn report(data_dir: &DataDir) -> anyhow::Result<Report> {
    data_dir.check_visible()?;
    let dir = data_dir.dir().display();
    if let Some(watchdog) = data_dir.restarting_pid() {
        bail!(
            "the cluster process in {dir} is not running, and its watchdog (process {watchdog}) is \
             about to restart it. See {}. To keep it stopped, run 'ironclad down{}'.",
            log_location(data_dir),
            data_dir.flag()
        );
    }

    let mut text = match data_dir.running_pid() {
        Some(pid) => format!("process     {pid}\nlog         {}\n", log_location(data_dir)),
        None if Layout::of(data_dir) == Layout::UnitPerDaemon => {
            format!(
                "process     one systemd service per daemon\nlog         {}\n",
                log_location(data_dir)
            )
        }
        None if data_dir.has_cluster() => {
            if let Some(step) = upgrade::status::of_host(data_dir) {
                bail!("the daemons are stopped during an upgrade of {}.", step.detail);
            }
            bail!(
                "the cluster in {dir} is stopped. Start it with '{}'.",
                host::layout::start_command(data_dir)
            )
        }
        None => {
            bail!("no cluster found in {dir}. Start one with 'ironclad up', or pass --data-dir.")
        }
    };
    text += &format!("data        {dir}\n\n");

    daemon::block_on(async {
        let mut components = HostStatus::collect(data_dir).await.components;

        // A worker may not list volumes, and the table already shows a failed API server.
        let is_api_up = components.iter().any(|it| it.name == names::API_SERVER && it.is_healthy());
        if is_api_up {
            components.extend(optional_rows(volume_backups(data_dir)).await);
            components.extend(optional_rows(pushed_images(data_dir)).await);
            components.extend(optional_rows(failed_charts(data_dir)).await);
            components.extend(optional_rows(broken_history(data_dir)).await);
        }

        let heading = ["COMPONENT", "STATUS", "DETAIL"].map(str::to_owned).to_vec();
        let rows =
            components.iter().map(|c| vec![c.name.clone(), c.state.to_string(), c.detail.clone()]);
        text += &Table::default()
            .format_rows(&std::iter::once(heading).chain(rows).collect::<Vec<_>>());

        let unhealthy = components.into_iter().filter(|component| !component.is_healthy());
        let mut report =
            Report { text, problems: unhealthy.map(|component| component.name).collect() };

        report.problems.dedup();

        // A worker may not list nodes or pods, and the table already shows a failed API server.
        let _best_effort =
            tokio::time::timeout(SUMMARY_TIMEOUT, add_summary(data_dir, &mut report)).await;
        Ok(report)
    })
}

/// Returns the rows of a check, or none if it fails or takes too long.
async fn optional_rows<T: Default>(check: impl Future<Output = anyhow::Result<T>>) -> T {
    tokio::time::timeout(SUMMARY_TIMEOUT, check).await.ok().and_then(Result::ok).unwrap_or_default()
}

async fn broken_history(data_dir: &DataDir) -> anyhow::Result<Option<ComponentStatus>> {
    let request = ListChangesRequest { limit: 1, automatic: true, ..ListChangesRequest::default() };
    Ok(match History::new(local_admin_channel(data_dir)?).list(request).await {
        Err(HistoryError::Broken(why)) => {
            Some(ComponentStatus::new("history", State::Warning, why))
        }
        _ => None,
    })
}

async fn volume_backups(data_dir: &DataDir) -> anyhow::Result<Option<ComponentStatus>> {
    let config = host::settings::Settings::load(data_dir)?.backup;
    let volumes =
        operations::volumes::list_bound(super::backup::volumes::connect(data_dir)?.client())
            .await?;
    Ok(summary::status(&volumes, &config, daemon::Clock::system().now()))
}

async fn pushed_images(data_dir: &DataDir) -> anyhow::Result<Option<ComponentStatus>> {
    let config = host::settings::Settings::load(data_dir)?.backup;
    image_controller::status(&super::backup::volumes::connect(data_dir)?, &config).await
}

async fn failed_charts(data_dir: &DataDir) -> anyhow::Result<Vec<ComponentStatus>> {
    let client = Client::new(local_admin_channel(data_dir)?, "ironclad");
    launcher::status::failed_charts(&client).await
}

fn log_location(data_dir: &DataDir) -> String {
    if Layout::of(data_dir).uses_systemd() {
        return "journalctl -u 'ironclad*'".to_owned();
    }
    data_dir.log_file().display().to_string()
}

/// Returns whether a Ready node reports that it has no tunnel to an API server.
fn lacks_tunnel(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref());
    NodeSummary::from(node).ready
        && conditions.and_then(launcher::status::missing_tunnels).is_some()
}

/// Adds the numbers of nodes and pods in the whole cluster.
async fn add_summary(data_dir: &DataDir, report: &mut Report) -> anyhow::Result<()> {
    let client = Client::new(local_admin_channel(data_dir)?, "ironclad");
    let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
    let without_tunnel = nodes.iter().filter(|node| lacks_tunnel(node)).count();
    let nodes: Vec<NodeSummary> = nodes.iter().map(NodeSummary::from).collect();
    report.text += &format!("\n{}\n", nodes_line(&nodes));

    if without_tunnel > 0 {
        report.problems.push(format!("the tunnels of {without_tunnel} of {} nodes", nodes.len()));
    }

    let not_ready = nodes.iter().filter(|node| !node.ready).count();
    if not_ready > 0 {
        report.problems.push(format!("{not_ready} of {} nodes", nodes.len()));
    }

    let (pods, _) = client.list::<Pod>(&Scope::default()).await?;
    let pods: Vec<PodSummary> = pods.iter().map(PodSummary::from).collect();
    for line in std::iter::once(pods_line(&pods)).chain(restarts_line(&pods)) {
        report.text += &format!("{line}\n");
    }
    Ok(())
}
