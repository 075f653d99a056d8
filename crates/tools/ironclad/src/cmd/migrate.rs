//! `ironclad migrate`: copies a Kubernetes cluster from its etcd into a new data directory.

use std::path::PathBuf;

use daemon::net::tls::TlsFiles;
use host::settings::Overrides;
use migrate::MigrateOptions;

use crate::settings_flags::{ClusterFlags, HostFlags};

/// Arguments of `migrate`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  sudo ironclad migrate --from-etcd https://127.0.0.1:2379 --pki /etc/kubernetes/pki --dry-run

The source is only read. Start the new cluster afterwards with 'ironclad up'.")]
pub(crate) struct Args {
    /// Client URLs of the source cluster's etcd
    #[arg(long, value_name = "URL,…", value_delimiter = ',', required = true)]
    from_etcd: Vec<String>,
    /// Directory with the source's ca.crt, ca.key and sa.key, such as /etc/kubernetes/pki
    #[arg(long, value_name = "DIR")]
    pki: PathBuf,
    /// The source's EncryptionConfiguration, if it encrypts values at rest
    #[arg(long, value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Report what would and would not be copied, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// CA that verifies etcd [default: etcd/ca.crt in --pki]
    #[arg(long, value_name = "FILE")]
    etcd_cacert: Option<PathBuf>,
    /// Client certificate for etcd [default: apiserver-etcd-client.crt in --pki]
    #[arg(long, value_name = "FILE")]
    etcd_cert: Option<PathBuf>,
    /// Key of that certificate [default: apiserver-etcd-client.key in --pki]
    #[arg(long, value_name = "FILE")]
    etcd_key: Option<PathBuf>,
    /// Data directory of the new cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    host: HostFlags,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// Runs the command.
pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    let mut overrides = Overrides::from(args.host);
    args.cluster.add_to(&mut overrides);

    // The migration saves these flags for daemons that it does not link.
    let data_dir = host::data_dir::DataDir::new(args.data_dir.as_deref());
    launcher::config::HostConfig::load(&data_dir, &overrides)?;

    migrate::run(&MigrateOptions {
        etcd_urls: args.from_etcd,
        etcd_tls: TlsFiles { ca: args.etcd_cacert, cert: args.etcd_cert, key: args.etcd_key },
        pki: args.pki,
        encryption_config: args.encryption_provider_config,
        data_dir: args.data_dir,
        dry_run: args.dry_run,
        overrides,
    })
}
