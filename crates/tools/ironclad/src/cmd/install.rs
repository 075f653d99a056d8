//! `ironclad install` and `ironclad uninstall`: manage the systemd services.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::ensure;
use host::layout::Layout;
use launcher::systemd::Target;
use launcher::systemd::install::InstallOptions;

use super::down::PurgeFlags;
use super::join::JoinFlags;
use crate::settings_flags::{ClusterFlags, HostFlags};

/// Arguments of `install`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --server, creates a new cluster with one systemd service per daemon. With the \
         flags that `ironclad token create` prints, joins this host to an existing \
         cluster.\n\nTo upgrade, run `ironclad upgrade` from a newer build. Pods keep running."
)]
pub(crate) struct Args {
    /// Daemons to install, which is rejected: a host's daemons are installed together
    #[arg(value_name = "DAEMON", hide = true)]
    only: Vec<String>,

    #[command(flatten)]
    invitation: JoinFlags,

    /// Run one service per daemon, or all in one; converts a running host [default: as now, or
    /// services]
    #[arg(long, value_name = "LAYOUT")]
    layout: Option<LayoutFlag>,

    /// Same as --layout one-process
    #[arg(long, conflicts_with = "layout")]
    one_process: bool,

    /// IP address of this host, or one per IP family. Unlike --node-ip, it is replaced by the
    /// detected address if the host loses it
    #[arg(long, value_name = "IP,…", value_delimiter = ',', conflicts_with_all = ["control_plane", "node_ip"])]
    address: Vec<IpAddr>,
    #[command(flatten)]
    target: TargetFlags,
    #[command(flatten)]
    host: HostFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// The values of `--layout`.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum LayoutFlag {
    Services,
    OneProcess,
}

impl Args {
    /// Returns the data directory of the host or disk image to install to.
    pub(super) fn data_dir(&self) -> host::data_dir::DataDir {
        Target::from(self.target.clone()).data_dir()
    }
}

impl From<Args> for InstallOptions {
    fn from(args: Args) -> Self {
        let mut flags = args.host.into();
        args.cluster.add_to(&mut flags);
        let layout = args.layout.or(args.one_process.then_some(LayoutFlag::OneProcess));

        Self {
            invitation: args.invitation.into(),
            layout: layout.map(|layout| match layout {
                LayoutFlag::Services => Layout::UnitPerDaemon,
                LayoutFlag::OneProcess => Layout::OneUnit,
            }),
            addresses: args.address.into_iter().collect(),
            flags,
            target: args.target.into(),
        }
    }
}

/// Arguments of `uninstall`.
#[derive(Debug, clap::Args)]
pub(crate) struct UninstallArgs {
    /// Also leave the control plane, stop all pods, and delete configuration, certificates and data
    #[arg(long)]
    purge: bool,
    #[command(flatten)]
    purge_options: PurgeFlags,
    #[command(flatten)]
    target: TargetFlags,
}

/// The host or disk image to install to.
#[derive(Debug, Clone, clap::Args)]
struct TargetFlags {
    /// Operate on the offline disk image mounted at this directory instead of this host
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Print what would be done without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl From<TargetFlags> for Target {
    fn from(args: TargetFlags) -> Self {
        Self { root: args.root, dry_run: args.dry_run }
    }
}

/// Runs `install`.
pub(crate) fn install(args: Args) -> anyhow::Result<()> {
    ensure!(
        args.only.is_empty(),
        "a host's daemons are installed together. To leave some out, pass --no-node, --api-only or \
         --disable. Nothing was changed."
    );

    launcher::systemd::install::install(&args.into())
}

/// Runs `uninstall`.
pub(crate) fn uninstall(args: UninstallArgs) -> anyhow::Result<()> {
    let purge = args.purge.then(|| args.purge_options.into());
    launcher::systemd::uninstall::uninstall(&args.target.into(), purge)
}
