//! `ironclad certificate`: lists, renews, rotates and revokes the cluster's credentials.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use daemon::{Context, block_on, outln};
use host::data_dir::DataDir;
use ironctl::printers::Table;
use pki::admin_credentials;
use pki::certificates::coordinator::{self, KeyKind, RotateOptions};
use pki::certificates::{self, CertificateInfo};
use tokio_util::sync::CancellationToken;

/// How long `list` waits for the API server. The certificates themselves are read from disk.
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// The `certificate` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CertificateCommand {
    /// List this host's certificates and when they expire
    List(HostArgs),
    /// Renew this host's certificates now, with new keys
    Rotate(HostArgs),
    /// Replace the cluster's CA on all hosts
    RotateCa(RotateArgs),
    /// Replace the key that signs service account tokens
    RotateServiceAccountKey(RotateArgs),
    /// Revoke every copy of the admin kubeconfig, and issue a new one
    RevokeAdmin(HostArgs),
}

/// The arguments that select a cluster on this host.
#[derive(Debug, clap::Args)]
pub(crate) struct HostArgs {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

impl HostArgs {
    fn data_dir(&self) -> DataDir {
        DataDir::new(self.data_dir.as_deref())
    }
}

/// Arguments of `certificate rotate-ca` and `certificate rotate-service-account-key`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The first run switches to a new key and keeps trusting the old one. A run \
    with --finish retires the old one. Both are safe to interrupt and repeat. Pods keep running."
)]
pub(crate) struct RotateArgs {
    #[command(flatten)]
    host: HostArgs,
    /// Stop trusting the old key
    #[arg(long)]
    finish: bool,
    /// Continue although nodes, pods or Secrets still depend on the old key
    #[arg(long)]
    force: bool,
    /// How long to wait for all hosts and nodes
    #[arg(long, value_name = "DURATION", default_value = "20m", value_parser = ironctl::parse_duration)]
    timeout: Duration,
}

/// Runs the commands.
pub(crate) fn main(command: &CertificateCommand) -> anyhow::Result<()> {
    daemon::net::tls::install_provider();

    match command {
        CertificateCommand::List(args) => list(&args.data_dir()),
        CertificateCommand::Rotate(args) => renew(&args.data_dir()),
        CertificateCommand::RotateCa(args) => rotate(args, KeyKind::Ca),
        CertificateCommand::RotateServiceAccountKey(args) => rotate(args, KeyKind::ServiceAccount),
        CertificateCommand::RevokeAdmin(args) => revoke_admin(&args.data_dir()),
    }
}

fn list(data_dir: &DataDir) -> anyhow::Result<()> {
    let now = daemon::Clock::system().now();
    let or_none = |text: String| if text.is_empty() { "<none>".to_owned() } else { text };
    let row = |info: CertificateInfo| {
        let days = info.expires.duration_since(now).as_hours() / 24;
        vec![
            info.file,
            or_none(info.subject),
            or_none(info.groups.join(",")),
            info.expires.strftime("%Y-%m-%d").to_string(),
            if info.expires > now { format!("{days}d") } else { "expired".to_owned() },
            info.issuer.unwrap_or_else(|| "<other>".to_owned()),
        ]
    };

    let heading = ["FILE", "SUBJECT", "GROUPS", "EXPIRES", "REMAINING", "CA"].map(str::to_owned);
    let mut rows = vec![heading.to_vec()];
    rows.extend(certificates::list(data_dir)?.into_iter().map(row));
    daemon::print_stdout(&Table::default().format_rows(&rows));

    let key_ids = certificates::service_account_key_ids(data_dir)?;
    let Some((signing, others)) = key_ids.split_first() else { return Ok(()) };
    outln!("\nService account key {signing} signs tokens.");
    for id in others {
        outln!("Service account key {id} is also trusted.");
    }

    let rotation = block_on(async {
        tokio::time::timeout(API_TIMEOUT, coordinator::describe_rotation(data_dir)).await?
    });
    match rotation {
        Ok(Some(description)) => outln!("{description}"),
        Ok(None) => {}
        Err(error) => eprintln!("warning: cannot check for a rotation in progress: {error:#}"),
    }
    Ok(())
}

fn rotate(args: &RotateArgs, kind: KeyKind) -> anyhow::Result<()> {
    let options =
        RotateOptions { kind, finish: args.finish, force: args.force, timeout: args.timeout };

    let data_dir = args.host.data_dir();
    let outcome = block_on(async {
        let ctx = Context::new(CancellationToken::new());
        coordinator::rotate(&data_dir, options, &ctx).await
    })?;
    if outcome == coordinator::RotateOutcome::Unchanged {
        return Ok(());
    }

    let backup = store_backup::create_after_rotation(&data_dir).context(
        "the rotation succeeded, but the backup with the new key failed. Take one with 'ironclad backup create'",
    )?;
    match backup {
        Some(backup) => outln!("Took a backup with the new key: {}", backup.path.display()),
        None => {
            outln!("Take a backup now. On a new host, an earlier one would bring back the old key.")
        }
    }
    Ok(())
}

fn revoke_admin(data_dir: &DataDir) -> anyhow::Result<()> {
    block_on(admin_credentials::revoke(data_dir))?;

    outln!(
        "Revoked all copies of the admin kubeconfig, and wrote a new {}.\nCopies in system:masters, \
         such as super-admin.kubeconfig, stay valid until 'ironclad certificate rotate-ca'.",
        data_dir.kubeconfig().display()
    );
    Ok(())
}

/// Gives all certificates of this host new keys now, and restarts its daemons. Pods keep running.
fn renew(data_dir: &DataDir) -> anyhow::Result<()> {
    /// How long a running host may take to renew its certificates and restart.
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(180);

    certificates::request_renewal(data_dir)?;
    if data_dir.running_pid().is_none() && host::layout::active_services(data_dir).is_empty() {
        outln!("Ironclad is not running. It will renew the certificates when it starts.");
        return Ok(());
    }

    daemon::block_on(async {
        let renewed = tokio::time::timeout(TIMEOUT, certificates::wait_for_renewal(data_dir)).await;
        renewed.ok().with_context(|| {
            format!(
                "the certificates have not been renewed yet. Ironclad keeps trying: see 'ironclad \
                 status{}'",
                data_dir.flag()
            )
        })?;
        launcher::readiness::wait_until_ready(data_dir, TIMEOUT).await
    })?;

    outln!("Renewed this host's certificates. The old ones stay valid until they expire.");
    Ok(())
}
