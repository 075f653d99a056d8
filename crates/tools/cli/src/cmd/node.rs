//! `ironclad node`: cordons, uncordons, drains and deletes nodes.

use daemon::outln;
use std::time::Duration;

use anyhow::{Context as _, bail};
use auth::node_component::REMOVED_NODES;
use client::client::{DeleteOptions, Scope};
use client::{Client, Patch};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use operations::drain::{self, DrainError, DrainOptions};
use operations::drain_plan::{Outcome, plan_drain};
use volume_controller::moves::UnmanagedPods;

use crate::context::{ClusterFlags, Session};
use crate::printers::Table;
use daemon::block_on;
use host::data_dir::DataDir;
use membership::members;

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// How long to wait for the store to elect a leader after a member has left.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The `node` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum NodeCommand {
    /// Mark nodes as unschedulable
    Cordon(NodeArgs),
    /// Mark nodes as schedulable
    Uncordon(NodeArgs),
    /// Cordon nodes and evict their pods, respecting PodDisruptionBudgets
    Drain {
        #[command(flatten)]
        args: DrainArgs,
        /// Show where each pod would go and what would block the drain, and change nothing
        #[arg(long, conflicts_with = "move_volumes")]
        dry_run: bool,
    },
    /// Drain and delete nodes; run `ironclad down --purge` on each host afterwards
    #[command(aliases = ["remove", "rm"])]
    Delete(DrainArgs),
}

/// Arguments of `node cordon` and `node uncordon`.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// Node names
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Arguments of `node drain` and `node delete`.
#[derive(Debug, clap::Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    named: NodeArgs,
    /// Also evict pods that have no controller to recreate them
    #[arg(long)]
    force: bool,
    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// First move the node's local volumes, and their pods with them, to other nodes
    #[arg(long)]
    move_volumes: bool,
    /// Seconds that pods get to terminate [default: the pod's own grace period]
    #[arg(long, value_name = "SECONDS")]
    grace_period: Option<i64>,
    /// Maximum time to wait for each node, or 0 for no limit
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = crate::parse_duration)]
    timeout: Duration,
}

impl DrainArgs {
    fn options(&self) -> DrainOptions {
        DrainOptions {
            force: self.force,
            delete_emptydir_data: self.delete_emptydir_data,
            grace_period_seconds: self.grace_period,
            timeout: Some(self.timeout).filter(|timeout| !timeout.is_zero()),
        }
    }
}

/// Runs the commands.
pub(crate) fn main(command: &NodeCommand) -> anyhow::Result<()> {
    let NodeArgs { target, nodes } = match command {
        NodeCommand::Cordon(named) | NodeCommand::Uncordon(named) => named,
        NodeCommand::Drain { args, .. } | NodeCommand::Delete(args) => &args.named,
    };

    block_on(async {
        let session = Session::open(target).await?;
        let client = &session.client;

        match command {
            NodeCommand::Cordon(_) => cordon_all(client, nodes).await?,
            NodeCommand::Uncordon(_) => {
                for node in nodes {
                    let changed = drain::uncordon(client, node).await?;
                    outln!("node/{node} {}uncordoned", if changed { "" } else { "already " });
                }
            }
            NodeCommand::Drain { args, dry_run: true } => print_plan(&session, args).await?,
            NodeCommand::Drain { args, dry_run: false } => {
                cordon_all(client, nodes).await?;
                for node in nodes {
                    drain_node(&session, node, args).await?;
                }
            }
            NodeCommand::Delete(args) => {
                check_removable(&session, nodes).await?;

                // A compromised node can hold up its drain, and must then be deleted directly.
                for node in nodes {
                    let recorded = record_removal(client, node).await;
                    recorded.context("cannot keep the node from registering again")?;
                }

                cordon_all(client, nodes).await?;
                for node in nodes {
                    drain_node(&session, node, args).await?;
                    remove(client, node, session.local.as_ref()).await?;
                }
            }
        }

        Ok(())
    })
}

/// Rejects the removal of a control-plane node from another host, which cannot reach the store and
/// would leave the node's member in the quorum.
async fn check_removable(session: &Session, names: &[String]) -> anyhow::Result<()> {
    for name in names {
        let node = session.client.get::<Node>("", name).await?;
        if node.metadata.labels.is_some_and(|labels| labels.contains_key(CONTROL_PLANE_LABEL)) {
            session.require_local(&format!("removing the control-plane node {name}"))?;
        }
    }

    Ok(())
}

/// Deletes a node and, on a control-plane host, removes its store member.
async fn remove(client: &Client, name: &str, data_dir: Option<&DataDir>) -> anyhow::Result<()> {
    let node = client.get::<Node>("", name).await?;

    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let mut internal = addresses.filter(|address| address.type_ == "InternalIP");

    // Nodes report their own addresses, so ignore one that another node also reports.
    let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
    let others = nodes.iter().filter(|other| other.metadata.name != node.metadata.name);
    let other_addresses: Vec<_> =
        others.filter_map(|other| other.status.as_ref()?.addresses.as_ref()).flatten().collect();

    if let Some(address) = internal
        .next()
        .filter(|internal_ip| !other_addresses.contains(internal_ip))
        .and_then(|internal_ip| internal_ip.address.parse().ok())
        && let Some(data_dir) = data_dir
        && members::remove(data_dir, address).await?
    {
        outln!("node/{name} left the control plane");
    }

    delete_node(client, name).await?;
    outln!("node/{name} removed");
    Ok(())
}

/// Keeps a node from registering again with the certificate that it has.
async fn record_removal(client: &Client, name: &str) -> Result<(), client::Error> {
    let mut removed = ConfigMap::default();
    removed.metadata.namespace = Some("kube-system".to_owned());
    removed.metadata.name = Some(REMOVED_NODES.to_owned());
    if let Err(error) = client.create(&removed).await
        && !error.is_already_exists()
    {
        return Err(error);
    }

    let patch = Patch::Merge(serde_json::json!({"data": {name: "removed"}}));
    client.patch::<ConfigMap>("kube-system", REMOVED_NODES, patch).await.map(drop)
}

/// Deletes a Node. If its member was the store's leader, the others are electing a new one.
async fn delete_node(client: &Client, name: &str) -> Result<(), client::Error> {
    let deadline = tokio::time::Instant::now() + ELECTION_TIMEOUT;
    loop {
        match client.delete::<Node>("", name, DeleteOptions::default()).await {
            Err(error) if error.is_unavailable() && tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
            }
            // An attempt that seemed to fail may have succeeded.
            Err(error) if error.is_not_found() => return Ok(()),
            result => return result.map(drop),
        }
    }
}

async fn cordon_all(client: &Client, nodes: &[String]) -> anyhow::Result<()> {
    for node in nodes {
        let changed = drain::cordon(client, node).await?;
        outln!("node/{node} {}cordoned", if changed { "" } else { "already " });
    }

    Ok(())
}

async fn drain_node(session: &Session, node: &str, args: &DrainArgs) -> anyhow::Result<()> {
    if args.move_volumes {
        let unmanaged = if args.force { UnmanagedPods::Delete } else { UnmanagedPods::Keep };
        super::volume::evacuate(&session.volumes(), node, unmanaged).await?;
    }

    drain::drain(&session.client, node, &args.options(), |event| outln!("{event}"))
        .await
        .map_err(flatten)?;
    outln!("node/{node} drained");
    Ok(())
}

/// Prints the dry run of a drain. Fails if the drain would be blocked or leave pods Pending.
async fn print_plan(session: &Session, args: &DrainArgs) -> anyhow::Result<()> {
    let scheduler = session.placement_client();
    let plan = plan_drain(&session.client, scheduler, &args.named.nodes, &args.options()).await;
    let pods = plan.map_err(flatten)?.pods;

    let mut rows = vec![["NODE", "POD", "EVICTION", "RESULT"].map(str::to_owned).to_vec()];
    let mut notes = Vec::new();
    for plan in &pods {
        let pod = &plan.pod;
        let eviction = match plan.outcome {
            Outcome::Skipped(_) => "skipped",
            _ if !plan.blockers.is_empty() => "blocked",
            _ if plan.delayed_by.is_some() => "delayed",
            _ => "allowed",
        };
        let result = plan.outcome.to_string();
        rows.push(vec![plan.node.clone(), pod.to_string(), eviction.to_owned(), result]);

        notes.extend(plan.blockers.iter().map(|blocker| format!("{pod}: {blocker}")));
        notes.extend(plan.delayed_by.iter().map(|pdb| {
            format!("{pod}: PodDisruptionBudget {pdb} delays it until a replacement is ready")
        }));
    }

    let nodes = session.resolve_resource("nodes").await?;
    for name in &args.named.nodes {
        let node = session.get(&nodes, name).await?;
        let ready = apimachinery::meta::condition(&node, "Ready");

        if ready.and_then(|ready| ready.str_at(&["status"])) == Some("Unknown") {
            notes.push(format!(
                "node/{name} is unreachable: evicted pods stay Terminating, and StatefulSet pods \
                 do not move, until it returns or is removed"
            ));
        }
    }

    if !pods.is_empty() {
        outln!("{}", Table::default().format_rows(&rows));
    }
    if !notes.is_empty() {
        outln!("{}\n", notes.join("\n"));
    }

    let blocked = pods.iter().filter(|pod| !pod.blockers.is_empty()).count();
    let pending =
        pods.iter().filter(|pod| matches!(pod.outcome, Outcome::Unschedulable(_))).count();
    if blocked + pending > 0 {
        bail!(
            "{blocked} pod(s) would block the drain and {pending} would become Pending (dry run)"
        );
    }

    for node in &args.named.nodes {
        outln!("node/{node} can be drained (dry run)");
    }

    Ok(())
}

/// Unwraps an API error, so that it is reported like those of other commands.
fn flatten(error: DrainError) -> anyhow::Error {
    match error {
        DrainError::Api(error) => error.into(),
        other => other.into(),
    }
}
