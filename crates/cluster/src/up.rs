//! `ironclad up`: starts a cluster with all daemons in one process.

use daemon::outln;

use anyhow::{Context as _, bail};
use daemon::PermanentError;

use crate::credentials::NodeCredentials;
use crate::data_dir::DataDir;
use crate::options::ControlPlaneOptions;
use crate::progress::Progress;
use crate::{control_plane, identity, supervisor};

/// Starts a cluster, and returns when it stops or, with `detach`, when it is ready.
pub fn start(mut args: ControlPlaneOptions) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    if let Some(pid) = data_dir.running_pid() {
        if args.detach {
            outln!(
                "The cluster in {} is already running (process {pid}).",
                data_dir.dir().display()
            );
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
    args.save_cidrs(&data_dir).context("cannot save the cluster's CIDRs")?;
    if args.detach { detach(&args, &data_dir) } else { run(&args, &data_dir) }
}

/// Stops `up` from bootstrapping a new cluster on a host that has joined one.
fn reject_joined_host(data_dir: &DataDir) -> anyhow::Result<()> {
    if let Some(credentials) = NodeCredentials::open(data_dir)?
        && !store::has_data(&data_dir.store_dir())
    {
        bail!(PermanentError(format!(
            "{} belongs to node {} of the cluster at {}. Start it with 'ironclad join', or use \
             another --data-dir for a new cluster.",
            data_dir.dir().display(),
            credentials.config.node,
            credentials.config.servers.join(", ")
        )));
    }

    Ok(())
}

fn run(args: &ControlPlaneOptions, data_dir: &DataDir) -> anyhow::Result<()> {
    supervisor::run(data_dir, &args.log, async |ctx| {
        let progress = Progress::new(&ctx.clock);
        ctx.tasks.spawn(progress.clone().show(data_dir.clone(), args.wants_node(), ctx.child()));
        control_plane::run(args, None, data_dir, &progress, ctx).await
    })
}

fn detach(args: &ControlPlaneOptions, data_dir: &DataDir) -> anyhow::Result<()> {
    let node = args.wants_node().then_some(args.node_name.as_deref().unwrap_or_default());
    supervisor::detach(data_dir, crate::readiness::wait_until_ready(data_dir, node))?;
    outln!("The cluster is ready. Try:\n  export KUBECONFIG={}", data_dir.kubeconfig().display());
    outln!("  kubectl get nodes");
    Ok(())
}
