//! `ironclad csi-controller`: runs the CSI controller for one driver.

use std::path::PathBuf;

use csi_controller::Config;

/// Arguments of `csi-controller`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run this command in the driver's pod. See docs/examples/csi-controller.yaml."
)]
pub(crate) struct Args {
    /// Path of the CSI driver's socket
    #[arg(long, value_name = "PATH", default_value = "/csi/csi.sock")]
    csi_address: PathBuf,
    /// Directory with the service account's token, ca.crt and namespace files
    #[arg(long, value_name = "DIR")]
    #[arg(default_value = "/var/run/secrets/kubernetes.io/serviceaccount")]
    account_dir: PathBuf,
}

impl From<Args> for Config {
    fn from(args: Args) -> Self {
        Self { csi_address: args.csi_address, account_dir: args.account_dir }
    }
}

/// Runs the command until it receives a termination signal.
pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    daemon::telemetry::init(&daemon::telemetry::LogConfig::default())?;
    daemon::block_on(csi_controller::run(&args.into()))
}
