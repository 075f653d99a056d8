//! `ironclad install` and `ironclad uninstall`: manage the systemd services.

use std::net::IpAddr;
use std::path::PathBuf;

use launcher::install::{InstallOptions, InstallTarget, UninstallOptions, daemon_names};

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
    /// Install only these daemons, such as `scheduler`
    #[arg(value_name = "DAEMON", value_parser = daemon_names())]
    only: Vec<String>,
    #[command(flatten)]
    invitation: JoinFlags,
    /// Run all daemons in a single `ironclad` service; also converts a cluster created by `ironclad
    /// up`
    #[arg(long, conflicts_with_all = ["address", "only"])]
    one_process: bool,
    /// Only renew expiring certificates and restart the affected daemons (a timer does this daily)
    #[arg(long, conflicts_with_all = ["server", "address", "only", "one_process"])]
    certificates: bool,
    /// Only refresh the list of API servers and renew a worker's certificates (a timer does this
    /// every minute)
    #[arg(long, exclusive = true)]
    discover: bool,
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

impl Args {
    /// Returns the data directory of the host or disk image to install to.
    pub(super) fn data_dir(&self) -> host::data_dir::DataDir {
        let root = self.target.root.clone().unwrap_or_else(|| "/".into());
        host::data_dir::DataDir::new(Some(root.join("var/lib/ironclad").as_path()))
    }
}

impl From<Args> for InstallOptions {
    fn from(args: Args) -> Self {
        let mut overrides = args.host.into();
        args.cluster.add_to(&mut overrides);

        Self {
            only: args.only,
            invitation: args.invitation.into(),
            one_process: args.one_process,
            certificates: args.certificates,
            discover: args.discover,
            address: args.address,
            overrides,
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

impl From<UninstallArgs> for UninstallOptions {
    fn from(args: UninstallArgs) -> Self {
        Self {
            purge: args.purge,
            purge_options: args.purge_options.into(),
            target: args.target.into(),
        }
    }
}

/// The host or disk image to install to.
#[derive(Debug, clap::Args)]
struct TargetFlags {
    /// Operate on the offline disk image mounted at this directory instead of this host
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Print what would be done without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl From<TargetFlags> for InstallTarget {
    fn from(args: TargetFlags) -> Self {
        Self { root: args.root, dry_run: args.dry_run }
    }
}

/// Runs `install`.
pub(crate) fn install(args: Args) -> anyhow::Result<()> {
    launcher::install::install(&args.into())
}

/// Runs `uninstall`.
pub(crate) fn uninstall(args: UninstallArgs) -> anyhow::Result<()> {
    launcher::install::uninstall(&args.into())
}
