//! `ironclad status`: shows whether each component on this host works, and what the other hosts have
//! reported. Without a cluster on this host, `cluster_health` shows only the reports.

use std::time::Duration;

use anyhow::{bail, ensure};
use change_history::{History, HistoryError};
use client::Client;
use host::component_status::{ComponentStatus, State, names};
use host::connection::local_admin_channel;
use host::data_dir::DataDir;
use host::facts::HostFacts;
use host::layout::Layout;
use ironctl::cmd::cluster_health::{self, Report};
use ironctl::context::ClusterFlags;
use ironctl::printers::Table;
use kinds::backup_report::{Check, CheckState};
use launcher::status::HostStatus;
use wire::apiserver::ListChangesRequest;

/// How long listing the cluster's nodes and pods may take.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `status`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The exit code is 0 only if every enabled component works and, except on a \
         worker, no Problem is open. Away from the cluster's hosts, a kubeconfig is enough.

To look closer:
  ironclad why             Workloads, nodes and connections
  ironclad cluster status  The control plane's members and quorum
  ironclad doctor          This host's requirements, also while the cluster is stopped"
)]
pub(crate) struct Args {
    #[command(flatten)]
    target: ClusterFlags,
}

/// Runs the command.
pub(crate) fn main(args: &Args) -> anyhow::Result<()> {
    daemon::net::tls::install_provider();
    let Some(data_dir) = crate::host_selection::local_data_dir(&args.target)? else {
        return cluster_health::show_status(&args.target);
    };
    let Report { text, problem_list, problems, listed } = report(&data_dir)?;
    daemon::print_stdout(&(text + &problem_list));

    let flag = data_dir.flag();
    let next_step = if problems.iter().any(|name| name == "store") {
        format!("Run 'ironclad cluster status{flag}' to check the control plane")
    } else if problems == ["volume backups"] {
        format!("Run 'ironclad volume list{flag}' to see each volume")
    } else if problems == ["images"] || problems == ["settings"] || problems == ["upgrade"] {
        "See the line above".to_owned()
    } else if problems.len() == listed {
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
            if let Some(step) = upgrades::installer_progress(data_dir) {
                bail!("the daemons are stopped during an upgrade of this host: {step}.");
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
        let is_api_up =
            components.iter().any(|row| row.name == names::API_SERVER && row.is_healthy());
        if is_api_up {
            components.extend(volume_backups(data_dir).await?);
            components.extend(optional_rows(pushed_images(data_dir)).await);
            components.extend(optional_rows(broken_history(data_dir)).await);
        }

        let heading = ["COMPONENT", "STATUS", "DETAIL"].map(str::to_owned).to_vec();
        let rows =
            components.iter().map(|c| vec![c.name.clone(), c.state.to_string(), c.detail.clone()]);
        text += &Table::default()
            .format_rows(&std::iter::once(heading).chain(rows).collect::<Vec<_>>());

        let unhealthy = components.into_iter().filter(|component| !component.is_healthy());
        let mut report = Report {
            text,
            problems: unhealthy.map(|component| component.name).collect(),
            ..Report::default()
        };

        report.problems.dedup();

        // A worker may not list nodes or pods, and the table already shows a failed API server.
        let summary = async {
            let own_name =
                cluster_health::within_timeout(add_summary(data_dir, &mut report)).await?;
            report.add_problems(local_admin_channel(data_dir)?, "", own_name.as_deref()).await
        };
        if let Err(error) = summary.await
            && is_api_up
            && !host::facts::is_worker(data_dir)?
        {
            report.text +=
                &format!("\nThe other hosts and the nodes were not checked: {error:#}\n");
            report.problems.push("the rest of the cluster".to_owned());
        }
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

async fn volume_backups(data_dir: &DataDir) -> anyhow::Result<Vec<ComponentStatus>> {
    if host::facts::is_worker(data_dir)? {
        return Ok(Vec::new());
    }

    let row = |check: Check| {
        let state = match check.state {
            CheckState::Ok => State::Ok,
            CheckState::Warning => State::Warning,
            CheckState::Disabled => State::Disabled,
            CheckState::Degraded => State::Degraded,
        };
        ComponentStatus::new(&check.name, state, check.message)
    };
    let client = Client::new(local_admin_channel(data_dir)?, "ironclad");
    Ok(ironctl::cmd::backup_checks::check_now(&client).await.into_iter().map(row).collect())
}

async fn pushed_images(data_dir: &DataDir) -> anyhow::Result<Option<ComponentStatus>> {
    let config = host::settings::Settings::load(data_dir)?.backup;
    images::status(&super::backup::volumes::connect(data_dir)?, &config).await
}

fn log_location(data_dir: &DataDir) -> String {
    if Layout::of(data_dir).uses_systemd() {
        return "journalctl -u 'ironclad*'".to_owned();
    }
    data_dir.log_file().display().to_string()
}

/// Adds the other hosts, and the numbers of nodes and pods in the whole cluster. Returns this host's name.
async fn add_summary(data_dir: &DataDir, report: &mut Report) -> anyhow::Result<Option<String>> {
    let client = Client::new(local_admin_channel(data_dir)?, "ironclad");

    // This host was just probed. One that has never reported has only its Node.
    let own = host::settings::Settings::load(data_dir)
        .and_then(|settings| HostFacts::observe(&settings))
        .ok();
    if let Some(own) = &own {
        let mut others = cluster_health::list_hosts(&client).await?;
        let this_host = others.iter().find(|host| host.name() == own.node_name);
        if let Some(problem) = this_host.and_then(cluster_health::rejected_settings) {
            report.text += &format!("\n{}: {problem}\n", own.node_name);
            report.problems.push("settings".to_owned());
        }

        others.retain(|host| host.name() != own.node_name && host.status.heartbeat_time.is_some());
        if !others.is_empty() {
            report.text += "\n";
            report.add_hosts(&others);
        }
    }
    report.add_nodes_and_pods(&client).await?;
    Ok(own.map(|own| own.node_name))
}
