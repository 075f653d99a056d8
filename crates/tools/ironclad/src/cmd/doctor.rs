//! `ironclad doctor`: checks this host, and writes a support bundle.

use std::path::PathBuf;

use anyhow::{Context as _, bail};
use daemon::outln;
use host::data_dir::DataDir;
use host::doctor::{self, Finding, Severity};
use host::settings::Overrides;
use launcher::config::HostConfig;
use launcher::preflight::{self, Intent};
use launcher::support_bundle::{self, BundleFile};

use crate::cmd::status;
use crate::settings_flags::{ConfigFlags, add_flag};

/// Arguments of `doctor`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The exit code is 1 if a check fails, except with --bundle. Flags given here \
         are not saved."
)]
pub(crate) struct Args {
    /// Data directory of the cluster [default: /var/lib/ironclad for root]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Also write a support archive without secrets [default: ironclad-support-<time>.tar.gz]
    #[arg(long, value_name = "FILE")]
    #[allow(clippy::option_option)] // This is how clap declares a flag with an optional value.
    bundle: Option<Option<PathBuf>>,
    /// Check the host for a control plane without a node
    #[arg(long)]
    no_node: bool,
    /// Check the host for joining a cluster as a worker
    #[arg(long, conflicts_with = "no_node")]
    worker: bool,
    #[command(flatten)]
    config: ConfigFlags,
}

/// Runs the command.
pub(crate) fn main(args: Args) -> anyhow::Result<()> {
    let data_dir = DataDir::new(args.data_dir.as_deref());
    data_dir.check_visible()?;

    let mut overrides = Overrides::from(args.config);
    add_flag(&mut overrides, "--no-node", "cluster.mode", args.no_node.then_some("no-node"));
    let intent = if args.worker { Intent::JoinAsWorker } else { Intent::Start };

    let settings = HostConfig::load(&data_dir, &overrides);
    let findings = match &settings {
        Ok(settings) => doctor::check_host(&preflight::requirements(settings, intent)),
        Err(error) if args.bundle.is_none() => bail!("{error:#}"),
        // The error may quote a secret from the file.
        Err(_) => vec![Finding {
            check: "config",
            severity: Severity::Failure,
            message: "the configuration is invalid".to_owned(),
            fix: Some("Correct the error that 'ironclad config show' prints.".to_owned()),
        }],
    };

    let report: String = findings.iter().map(|finding| format!("{finding}\n")).collect();
    daemon::print_stdout(&report);
    if let Some(path) = args.bundle {
        return write_bundle(&data_dir, settings.ok().as_ref(), report, path);
    }

    match findings.iter().filter(|finding| finding.severity == Severity::Failure).count() {
        0 => Ok(()),
        1 => bail!("1 check failed"),
        count => bail!("{count} checks failed"),
    }
}

fn write_bundle(
    data_dir: &DataDir,
    settings: Option<&HostConfig>,
    doctor_report: String,
    path: Option<PathBuf>,
) -> anyhow::Result<()> {
    let time = daemon::Clock::system().now().strftime("%Y%m%d-%H%M%S");
    let path = path.unwrap_or_else(|| format!("ironclad-support-{time}.tar.gz").into());

    let version = format!("ironclad {} {}\n", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH);
    let files = vec![
        BundleFile::new("version.txt", Ok(version)),
        BundleFile::new("doctor.txt", Ok(doctor_report)),
        BundleFile::new("status.txt", status::report(data_dir).map(|report| report.text)),
    ];

    support_bundle::write(data_dir, settings, files, &path)
        .with_context(|| format!("cannot write {}", path.display()))?;
    outln!("Wrote {}. It has no credentials, but names hosts, addresses and pods.", path.display());
    Ok(())
}
