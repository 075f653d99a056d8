//! `ironclad up`: starts a cluster with all daemons in one process.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use daemon::PermanentError;

use crate::board::Progress;
use crate::identity::{self, StoreLocation};
use crate::join::API_PORT;
use crate::layout::DataDir;
use crate::member::{JoinConfig, NodeCredentials};
use crate::{cluster, node, process, status};

/// Arguments of `up`.
#[derive(Debug, Clone, clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each bool is a command-line flag.
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Run in the background and return once the node is ready
    #[arg(long)]
    detach: bool,
    /// Run only the control plane, without a node on this host
    #[arg(long)]
    pub(crate) no_node: bool,
    /// Run only the store and the API server
    #[arg(long)]
    pub(crate) api_only: bool,
    /// Service CIDR: IPv4, IPv6, or both separated by a comma [default: the previous value, or
    /// 10.96.0.0/16]
    #[arg(long, value_name = "CIDR", default_value = "", hide_default_value = true)]
    pub(crate) service_cidr: String,
    /// Pod CIDR, of the same IP families [default: the previous value, or 10.244.0.0/16]
    #[arg(long, value_name = "CIDR", default_value = "", hide_default_value = true)]
    pub(crate) pod_cidr: String,
    /// Address pools for LoadBalancer Services, such as 192.0.2.64/27 or 192.0.2.10-192.0.2.20
    /// [default: the previous value, or the node IPs]
    #[arg(long, value_name = "RANGE,…", value_delimiter = ',')]
    pub(crate) load_balancer_pools: Vec<String>,
    /// Address and port on which the API server listens
    #[arg(long, value_name = "ADDR:PORT", default_value = "0.0.0.0:6443")]
    pub(crate) api_listen: SocketAddr,
    /// Use an external etcd at these comma-separated URLs instead of the built-in store
    #[arg(long, value_name = "URL,…")]
    pub(crate) store_endpoints: Option<String>,
    /// Use an existing containerd at this socket instead of starting one
    #[arg(long, value_name = "SOCKET")]
    pub(crate) containerd_address: Option<PathBuf>,
    /// Service proxy mode: nftables, ipvs or userspace
    #[arg(long, value_name = "MODE", default_value = "nftables", value_parser = node::parse_proxy_mode)]
    pub(crate) proxy_mode: proxy::ProxyMode,
    /// Static token file with lines of token,user,uid[,"group,…"]
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Scheduler configuration file (KubeSchedulerConfiguration)
    #[arg(long, value_name = "FILE")]
    pub(crate) scheduler_profiles: Option<PathBuf>,
    /// Name of this node [default: the previous name, or the hostname]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// Start even if the store has lost acknowledged writes, and continue with the remaining data
    #[arg(long)]
    pub(crate) accept_data_loss: bool,
    /// Log filter, such as info or warn,store=debug
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
}

impl Args {
    /// Returns the arguments for a host that has joined an existing control plane.
    pub(crate) fn for_joined_host(
        config: &JoinConfig,
        containerd_address: Option<PathBuf>,
        proxy_mode: proxy::ProxyMode,
    ) -> Self {
        Self {
            data_dir: None,
            detach: false,
            no_node: false,
            api_only: false,
            service_cidr: config.service_cidr.clone(),
            pod_cidr: config.pod_cidr.clone(),
            load_balancer_pools: config.load_balancer_pools.clone(),
            api_listen: (Ipv4Addr::UNSPECIFIED, API_PORT).into(),
            store_endpoints: None,
            containerd_address,
            proxy_mode,
            token_file: None,
            scheduler_profiles: None,
            node_name: Some(config.node.clone()),
            accept_data_loss: false,
            log: String::new(),
        }
    }

    /// Fills in the CIDRs and pools that were not given from the previous start, or from the
    /// defaults.
    fn load_saved_cidrs(&mut self, data_dir: &DataDir) -> anyhow::Result<()> {
        let file = data_dir.cidrs_file();
        let defaults = proxy::Config::default();
        let (services, pods, pools) = match std::fs::read(&file) {
            Ok(text) => {
                serde_json::from_slice(&text).with_context(|| format!("read {}", file.display()))?
            }
            Err(_) => (defaults.service_cidr, defaults.pod_cidr, Vec::new()),
        };

        for (given, before) in [(&mut self.service_cidr, services), (&mut self.pod_cidr, pods)] {
            if given.is_empty() {
                *given = before;
            }
        }

        if self.load_balancer_pools.is_empty() {
            self.load_balancer_pools = pools;
        }

        self.load_balancer_pools.retain(|pool| !pool.is_empty());
        Ok(())
    }

    /// Saves the CIDRs and pools for `load_saved_cidrs`. Skips the write if nothing changed,
    /// because the disk may be full.
    fn save_cidrs(&self, data_dir: &DataDir) -> std::io::Result<()> {
        let text =
            serde_json::to_vec(&(&self.service_cidr, &self.pod_cidr, &self.load_balancer_pools))?;
        let file = data_dir.cidrs_file();
        let temporary = data_dir.cidrs_file().with_extension("new");

        if std::fs::read(&file).is_ok_and(|before| before == text) {
            return Ok(());
        }

        std::fs::write(&temporary, text)?;
        std::fs::File::open(&temporary)?.sync_data()?;
        std::fs::rename(temporary, file)
    }

    pub(crate) fn store_location(&self) -> StoreLocation {
        if self.store_endpoints.is_some() { StoreLocation::External } else { StoreLocation::Local }
    }

    pub(crate) fn wants_node(&self) -> bool {
        !self.no_node && !self.api_only
    }
}

/// Runs the command.
pub(crate) fn main(mut args: Args) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    if let Some(pid) = data_dir.running_pid() {
        if args.detach {
            say!("The cluster in {} is already running (process {pid}).", data_dir.dir().display());
            return Ok(());
        }
        bail!("the cluster in {} is already running (process {pid})", data_dir.dir().display());
    }
    args.load_saved_cidrs(&data_dir)?;

    // Reject invalid CIDRs before creating anything.
    let pod_cidr = args.pod_cidr.clone();
    let service_cidr = args.service_cidr.clone();
    let pools = args.load_balancer_pools.clone();
    let mut controller_config = controller_manager::Config {
        pod_cidr: pod_cidr.clone(),
        load_balancer_pools: pools,
        ..controller_manager::Config::default()
    };
    daemon::Config::validate(&mut controller_config)?;
    let mode = args.proxy_mode;
    let mut proxy_config =
        proxy::Config { pod_cidr, service_cidr, mode, ..proxy::Config::default() };
    daemon::Config::validate(&mut proxy_config)?;

    reject_joined_host(&data_dir)?;
    identity::check_local_state(&data_dir, args.store_location())?;
    data_dir.prepare()?;
    args.save_cidrs(&data_dir).context("save the cluster's CIDRs")?;
    if args.detach { detach(&args, &data_dir) } else { run(&args, &data_dir) }
}

/// Stops `up` from bootstrapping a new cluster on a host that has joined one.
fn reject_joined_host(data_dir: &DataDir) -> anyhow::Result<()> {
    if let Some(member) = NodeCredentials::open(data_dir)?
        && !store::has_data(&data_dir.store())
    {
        bail!(PermanentError(format!(
            "{} belongs to node {} of the cluster at {}. Start it with 'ironclad join', or use \
             another --data-dir for a new cluster.",
            data_dir.dir().display(),
            member.config.node,
            member.config.servers.join(", ")
        )));
    }

    Ok(())
}

fn run(args: &Args, data_dir: &DataDir) -> anyhow::Result<()> {
    process::run(data_dir, &args.log, async |ctx| {
        let progress = Progress::new(&ctx.clock);
        ctx.tasks.spawn(progress.clone().show(data_dir.clone(), args.wants_node(), ctx.child()));
        cluster::run(args, None, data_dir, &progress, ctx).await
    })
}

fn detach(args: &Args, data_dir: &DataDir) -> anyhow::Result<()> {
    let node = args.wants_node().then_some(args.node_name.as_deref().unwrap_or_default());
    process::detach(data_dir, status::wait_until_ready(data_dir, node))?;
    say!("The cluster is ready. Try:\n  export KUBECONFIG={}", data_dir.kubeconfig().display());
    say!("  kubectl get nodes");
    Ok(())
}
