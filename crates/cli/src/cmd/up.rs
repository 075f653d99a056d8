//! `ironclad up`: starts a cluster with all daemons in one process.

use std::net::SocketAddr;
use std::path::PathBuf;

use cluster::options::ControlPlaneOptions;

/// Arguments of `up`.
#[derive(Debug, Clone, clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each bool is a command-line flag.
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready
    #[arg(long)]
    detach: bool,
    /// Run only the control plane, without a node on this host
    #[arg(long)]
    no_node: bool,
    /// Run only the store and the API server
    #[arg(long)]
    api_only: bool,
    /// Service CIDR: IPv4, IPv6, or both separated by a comma [default: the previous value, or
    /// 10.96.0.0/16]
    #[arg(long, value_name = "CIDR", default_value = "", hide_default_value = true)]
    service_cidr: String,
    /// Pod CIDR, of the same IP families [default: the previous value, or 10.244.0.0/16]
    #[arg(long, value_name = "CIDR", default_value = "", hide_default_value = true)]
    pod_cidr: String,
    /// Address pools for LoadBalancer Services, such as 192.0.2.64/27 or 192.0.2.10-192.0.2.20
    /// [default: the previous value, or the node IPs]
    #[arg(long, value_name = "RANGE,…", value_delimiter = ',')]
    load_balancer_pools: Vec<String>,
    /// Address and port on which the API server listens
    #[arg(long, value_name = "ADDR:PORT", default_value = "0.0.0.0:6443")]
    api_listen: SocketAddr,
    /// Use an external etcd at these comma-separated URLs instead of the built-in store
    #[arg(long, value_name = "URL,…")]
    store_endpoints: Option<String>,
    /// Use an existing containerd at this socket instead of starting one
    #[arg(long, value_name = "SOCKET")]
    containerd_address: Option<PathBuf>,
    /// Service proxy mode: nftables, ipvs or userspace
    #[arg(long, value_name = "MODE", default_value = "nftables", value_parser = parse_proxy_mode)]
    proxy_mode: proxy::ProxyMode,
    /// Static token file with lines of token,user,uid[,"group,…"]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Scheduler configuration file (KubeSchedulerConfiguration)
    #[arg(long, value_name = "FILE")]
    scheduler_profiles: Option<PathBuf>,
    /// Name of this node [default: the previous name, or the hostname]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Start even if the store has lost acknowledged writes, and continue with the remaining data
    #[arg(long)]
    accept_data_loss: bool,
    /// Log filter, such as info or warn,store=debug
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
}

impl From<Args> for ControlPlaneOptions {
    fn from(args: Args) -> Self {
        Self {
            data_dir: args.data_dir,
            detach: args.detach,
            no_node: args.no_node,
            api_only: args.api_only,
            service_cidr: args.service_cidr,
            pod_cidr: args.pod_cidr,
            load_balancer_pools: args.load_balancer_pools,
            api_listen: args.api_listen,
            store_endpoints: args.store_endpoints,
            containerd_address: args.containerd_address,
            proxy_mode: args.proxy_mode,
            token_file: args.token_file,
            scheduler_profiles: args.scheduler_profiles,
            node_name: args.node_name,
            accept_data_loss: args.accept_data_loss,
            log: args.log,
        }
    }
}

/// Parses a proxy mode.
pub(crate) fn parse_proxy_mode(text: &str) -> Result<proxy::ProxyMode, serde_json::Error> {
    serde_json::from_value(text.into())
}

/// Runs the command.
pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    cluster::up::start(args.into())
}
