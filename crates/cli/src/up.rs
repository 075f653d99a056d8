//! `ironclad up`: all daemons in one process, and the wait until the node is ready.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use daemon::PermanentError;

use crate::board::Board;
use crate::identity::{self, StoreLocation};
use crate::join::API_PORT;
use crate::layout::Layout;
use crate::member::{Member, Place};
use crate::{cluster, node, process, status};

/// Arguments of `up`.
#[derive(Debug, Clone, clap::Args)]
#[allow(clippy::struct_excessive_bools)] // a command line
pub(crate) struct Args {
    /// Where the cluster keeps everything [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Return once the node is ready; the cluster goes on in the background
    #[arg(long)]
    detach: bool,
    /// A control plane without a node on this machine
    #[arg(long)]
    pub(crate) no_node: bool,
    /// Only the store and the API server
    #[arg(long)]
    pub(crate) api_only: bool,
    /// Range of the Services' addresses, of IPv4 or IPv6, or one of each with a comma between [default: as last time, or 10.96.0.0/16]
    #[arg(long, value_name = "CIDR", default_value = "", hide_default_value = true)]
    pub(crate) service_cidr: String,
    /// Range of the pods' addresses, of the same families [default: as last time, or 10.244.0.0/16]
    #[arg(long, value_name = "CIDR", default_value = "", hide_default_value = true)]
    pub(crate) pod_cidr: String,
    /// Addresses for Services of type LoadBalancer: ranges like 192.0.2.64/27 or 192.0.2.10-192.0.2.20 [default: as last time, or the nodes' own]
    #[arg(long, value_name = "RANGE,…", value_delimiter = ',')]
    pub(crate) load_balancer_pools: Vec<String>,
    /// Address and port of the API
    #[arg(long, value_name = "ADDR:PORT", default_value = "0.0.0.0:6443")]
    pub(crate) api_listen: SocketAddr,
    /// An etcd v3 store to use in place of our own: URLs, comma-separated
    #[arg(long, value_name = "URL,…")]
    pub(crate) store_endpoints: Option<String>,
    /// A containerd to use in place of one of our own
    #[arg(long, value_name = "SOCKET")]
    pub(crate) containerd_address: Option<PathBuf>,
    /// How this node serves Services: nftables, ipvs or userspace
    #[arg(long, value_name = "MODE", default_value = "nftables", value_parser = node::mode)]
    pub(crate) proxy_mode: proxy::Mode,
    /// File of static tokens: token,user,uid[,"group,…"]
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// How pods are placed: a KubeSchedulerConfiguration, as kube-scheduler reads it
    #[arg(long, value_name = "FILE")]
    pub(crate) scheduler_profiles: Option<PathBuf>,
    /// Name of this node [default: the one it had here, or the machine's]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// Start even if the store has lost acknowledged writes, and continue with the remaining data
    #[arg(long)]
    pub(crate) accept_data_loss: bool,
    /// What is logged, as a tracing filter
    #[arg(long, value_name = "FILTER", default_value = "info")]
    log: String,
}

impl Args {
    /// Those of a machine that has joined the control plane of others.
    pub(crate) fn joined(
        place: &Place,
        containerd_address: Option<PathBuf>,
        proxy_mode: proxy::Mode,
    ) -> Self {
        Self {
            data_dir: None,
            detach: false,
            no_node: false,
            api_only: false,
            service_cidr: place.service_cidr.clone(),
            pod_cidr: place.pod_cidr.clone(),
            load_balancer_pools: place.load_balancer_pools.clone(),
            api_listen: (Ipv4Addr::UNSPECIFIED, API_PORT).into(),
            store_endpoints: None,
            containerd_address,
            proxy_mode,
            token_file: None,
            scheduler_profiles: None,
            node_name: Some(place.node.clone()),
            accept_data_loss: false,
            log: String::new(),
        }
    }

    /// Where no ranges are given, takes those that the cluster's objects have their addresses from.
    fn recall(&mut self, layout: &Layout) -> anyhow::Result<()> {
        let (file, usual) = (layout.ranges(), proxy::Config::default());
        let (services, pods, pools) = match std::fs::read(&file) {
            Ok(text) => {
                serde_json::from_slice(&text).with_context(|| format!("read {}", file.display()))?
            }
            Err(_) => (usual.service_cidr, usual.pod_cidr, Vec::new()),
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

    /// Writes them down for [`Args::recall`]; not again, as the disk may be full.
    fn remember(&self, layout: &Layout) -> std::io::Result<()> {
        let text =
            serde_json::to_vec(&(&self.service_cidr, &self.pod_cidr, &self.load_balancer_pools))?;
        let (file, unfinished) = (layout.ranges(), layout.ranges().with_extension("new"));
        if std::fs::read(&file).is_ok_and(|before| before == text) {
            return Ok(());
        }
        std::fs::write(&unfinished, text)?;
        std::fs::File::open(&unfinished)?.sync_data()?;
        std::fs::rename(unfinished, file)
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
    let layout = Layout::new(args.data_dir.as_deref());
    if let Some(pid) = layout.running() {
        if args.detach {
            say!("The cluster in {} is running already (process {pid}).", layout.dir().display());
            return Ok(());
        }
        bail!("the cluster in {} is running already (process {pid})", layout.dir().display());
    }
    args.recall(&layout)?;
    // A range that is none is refused before anything is made.
    let (pod_cidr, service_cidr) = (args.pod_cidr.clone(), args.service_cidr.clone());
    let pools = args.load_balancer_pools.clone();
    let mut dealt = controller_manager::Config {
        pod_cidr: pod_cidr.clone(),
        load_balancer_pools: pools,
        ..controller_manager::Config::default()
    };
    daemon::Config::check(&mut dealt)?;
    let mode = args.proxy_mode;
    let mut served = proxy::Config { pod_cidr, service_cidr, mode, ..proxy::Config::default() };
    daemon::Config::check(&mut served)?;

    reject_joined_host(&layout)?;
    identity::check_local_state(&layout, args.store_location())?;
    layout.prepare()?;
    args.remember(&layout).context("write down the ranges")?;
    if args.detach { detach(&args, &layout) } else { run(&args, &layout) }
}

/// Stops `up` from bootstrapping a new cluster on a host that has joined one.
fn reject_joined_host(layout: &Layout) -> anyhow::Result<()> {
    if let Some(member) = Member::open(layout)?
        && !store::has_data(&layout.store())
    {
        bail!(PermanentError(format!(
            "{} belongs to node {} of the cluster at {}. Start it with 'ironclad join', or use \
             another --data-dir for a new cluster.",
            layout.dir().display(),
            member.place.node,
            member.place.servers.join(", ")
        )));
    }
    Ok(())
}

fn run(args: &Args, layout: &Layout) -> anyhow::Result<()> {
    process::run(layout, &args.log, async |ctx| {
        let board = Board::new(&ctx.clock);
        ctx.tasks.job(board.clone().show(layout.clone(), args.wants_node(), ctx.child()));
        cluster::run(args, None, layout, &board, ctx).await
    })
}

fn detach(args: &Args, layout: &Layout) -> anyhow::Result<()> {
    let node = args.wants_node().then_some(args.node_name.as_deref().unwrap_or_default());
    process::detach(layout, status::wait(layout, node))?;
    say!("The cluster is ready. Try:\n  export KUBECONFIG={}", layout.kubeconfig().display());
    say!("  kubectl get nodes");
    Ok(())
}
