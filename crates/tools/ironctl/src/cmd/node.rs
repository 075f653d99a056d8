//! `ironclad node`: cordons, uncordons, drains and deletes nodes.

use std::time::Duration;

use anyhow::bail;
use client::Client;
use daemon::{block_on, outln};
use node_drain::plan::{Outcome, plan_drain};
use node_drain::{DrainError, DrainOptions};

use crate::context::{ClusterFlags, Session};
use crate::printers::Table;

/// The `node` commands.
#[derive(Debug, clap::Subcommand)]
pub enum NodeCommand {
    /// Mark nodes as unschedulable
    Cordon(NodeArgs),
    /// Mark nodes as schedulable
    Uncordon(NodeArgs),
    /// Cordon nodes and evict their pods, respecting PodDisruptionBudgets
    Drain {
        /// What to act on.
        #[command(flatten)]
        args: DrainArgs,
        /// Show where each pod would go and what would block the drain, and change nothing
        #[arg(long, conflicts_with = "move_volumes")]
        dry_run: bool,
    },
    /// Drain and delete nodes; run `ironclad down --purge` on each host afterwards
    #[command(aliases = ["remove", "rm"])]
    Delete(DeleteArgs),
}

/// Arguments of `node cordon` and `node uncordon`.
#[derive(Debug, clap::Args)]
pub struct NodeArgs {
    /// The cluster.
    #[command(flatten)]
    pub target: ClusterFlags,
    /// Node names
    #[arg(required = true, value_name = "NODE")]
    pub nodes: Vec<String>,
}

/// Arguments of `node drain` and `node delete`.
#[derive(Debug, clap::Args)]
pub struct DrainArgs {
    /// The nodes.
    #[command(flatten)]
    pub named: NodeArgs,
    /// Also evict pods that have no controller to recreate them
    #[arg(long)]
    pub force: bool,
    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// First move the node's local volumes, and their pods with them, to other nodes
    #[arg(long)]
    pub move_volumes: bool,
    /// Seconds that pods get to terminate [default: the pod's own grace period]
    #[arg(long, value_name = "SECONDS")]
    grace_period: Option<i64>,
    /// Maximum time to wait for each node, or 0 for no limit
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = crate::parse_duration)]
    timeout: Duration,
}

/// Arguments of `node delete`.
#[derive(Debug, clap::Args)]
#[command(after_help = "NODE can also be the address of a store member, to remove only that.")]
pub struct DeleteArgs {
    /// How to drain them.
    #[command(flatten)]
    pub drain: DrainArgs,
    /// Delete the node's pods without evicting them or waiting until they have stopped
    #[arg(long, conflicts_with = "move_volumes")]
    pub skip_drain: bool,
    /// Delete the node even if it has the only copy of a volume
    #[arg(long)]
    pub abandon_volumes: bool,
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
        NodeCommand::Drain { args, .. } => &args.named,
        NodeCommand::Delete(args) => &args.drain.named,
    };

    block_on(async {
        let session = Session::open(target).await?;
        let client = &session.client;

        match command {
            NodeCommand::Cordon(_) => cordon_all(client, nodes).await?,
            NodeCommand::Uncordon(_) => {
                for node in nodes {
                    let changed = node_drain::uncordon(client, node).await?;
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
            NodeCommand::Delete(_) => return Err(crate::needs_full_binary("node delete")),
        }

        Ok(())
    })
}

/// Cordons nodes, and prints each.
pub async fn cordon_all(client: &Client, nodes: &[String]) -> anyhow::Result<()> {
    for node in nodes {
        let changed = node_drain::cordon(client, node).await?;
        outln!("node/{node} {}cordoned", if changed { "" } else { "already " });
    }

    Ok(())
}

/// Evicts the pods of a cordoned node.
pub async fn drain_node(session: &Session, node: &str, args: &DrainArgs) -> anyhow::Result<()> {
    if args.move_volumes {
        super::volume::moves::evacuate(&session.client, node, args.force).await?;
    }

    node_drain::drain(&session.client, node, &args.options(), |event| outln!("{event}"))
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
