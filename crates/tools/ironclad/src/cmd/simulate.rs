//! `ironclad simulate`: runs fake nodes for load tests.

use std::time::Duration;

use ironctl::context::ConnectionFlags;
use simulator::Config;

/// Simulate cluster components for load testing
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SimulateCommand {
    /// Register fake nodes and simulate their pods until interrupted
    Nodes(SimulateNodesArgs),
}

/// Arguments of `simulate nodes`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  ironclad simulate nodes --count 1000\n  ironclad simulate nodes --count 50 \
     --zones 3 --start 500ms --failing 5 --seed 7\n\nOn interrupt, the nodes and their pods are \
     removed unless --keep is set."
)]
pub(crate) struct SimulateNodesArgs {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Number of nodes
    #[arg(long, default_value_t = 100)]
    count: usize,
    /// Prefix of the node names, which end in a number
    #[arg(long, default_value = "sim-")]
    prefix: String,
    /// CPU capacity of each node
    #[arg(long, default_value = "32")]
    cpu: String,
    /// Memory capacity of each node
    #[arg(long, default_value = "128Gi")]
    memory: String,
    /// Maximum number of pods per node
    #[arg(long, default_value_t = 110)]
    pods: u32,
    /// Number of zones to spread the nodes over
    #[arg(long, default_value_t = 3)]
    zones: usize,
    /// Average time for a pod to start
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = ironctl::parse_duration)]
    start: Duration,
    /// Average time for a deleted pod to terminate
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = ironctl::parse_duration)]
    stop: Duration,
    /// Average run time of a Job's pod
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = ironctl::parse_duration)]
    run: Duration,
    /// Percentage of container runs that fail
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    failing: u8,
    /// Lease renewal interval
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = ironctl::parse_duration)]
    renew: Duration,
    /// Random seed for delays and failures
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Open a watch of its pods for each node, as real nodes do
    #[arg(long)]
    watch_per_node: bool,
    /// Keep the nodes on exit
    #[arg(long)]
    keep: bool,
}

impl From<SimulateNodesArgs> for Config {
    fn from(args: SimulateNodesArgs) -> Self {
        Self {
            count: args.count,
            prefix: args.prefix,
            cpu: args.cpu,
            memory: args.memory,
            pods: args.pods,
            zones: args.zones,
            start: args.start,
            stop: args.stop,
            run: args.run,
            failing: args.failing,
            renew: args.renew,
            seed: args.seed,
            watches_per_node: args.watch_per_node,
            keep: args.keep,
        }
    }
}

/// Runs the command.
pub(crate) fn main(command: SimulateCommand) -> anyhow::Result<()> {
    let SimulateCommand::Nodes(args) = command;
    let cluster = args.connection.selection().resolve()?;
    daemon::block_on(cluster.open())?;
    simulator::run(&args.into(), || cluster.channel())
}
