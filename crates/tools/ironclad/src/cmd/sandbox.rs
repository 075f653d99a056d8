//! `ironclad sandbox`: runs a command against a temporary control plane.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use daemon::telemetry::{self, LogConfig};
use ironctl::cmd::apply::ManifestFiles;
use sandbox::{FAILURE_EXIT_CODE, Manifest, Options, SpawnError};

/// Maximum number of simulated nodes.
const MAX_NODES: i64 = 1000;

/// Stems of the files that Kubebuilder puts beside its manifests, and that hold no API objects.
const KUSTOMIZE_FILES: [&str; 2] = ["kustomization", "kustomizeconfig"];

/// Arguments of `sandbox`.
#[derive(Debug, clap::Args)]
#[command(after_help = "The command gets KUBECONFIG. Pods are simulated: no containers run.
The exit code is the command's, or 125 if the sandbox fails.

Examples:
  ironclad sandbox -- cargo test
  ironclad sandbox --nodes 3 -f config/crd/bases -- pytest
  ironclad sandbox")]
pub(crate) struct Args {
    #[command(flatten)]
    files: ManifestFiles,
    /// Number of simulated nodes
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u16).range(0..=MAX_NODES))]
    nodes: u16,
    /// Maximum time to start the cluster and apply the manifests
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = ironctl::parse_duration)]
    start_timeout: Duration,
    /// Print the control plane's log to standard error, at a level such as info or debug
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// The command and its arguments [default: $SHELL]
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Runs the command, and returns the exit code for this process.
pub(crate) fn main(args: Args) -> ExitCode {
    ExitCode::from(run(args).unwrap_or_else(|error| {
        ironctl::print_error(&error);
        error.downcast_ref().map_or(FAILURE_EXIT_CODE, SpawnError::exit_code)
    }))
}

fn run(args: Args) -> anyhow::Result<u8> {
    if let Some(filter) = args.log {
        telemetry::check_filter(&filter)?;
        telemetry::init(&LogConfig { filter, ..LogConfig::default() })?;
    }

    let options = Options {
        manifests: read_manifests(&args.files)?,
        nodes: args.nodes.into(),
        start_timeout: args.start_timeout,
        command: args.command,
    };

    sandbox::run(&options, |kubeconfig| {
        if options.command.is_empty() {
            // A shell profile that sets KUBECONFIG would silently select a real cluster.
            eprintln!(
                "The sandbox is ready. Exit this shell to delete it.\n\
                 In another terminal, or if your shell profile sets KUBECONFIG, first run:\n  \
                 export KUBECONFIG={}",
                kubeconfig.display()
            );
        }
    })
}

fn read_manifests(files: &ManifestFiles) -> anyhow::Result<Vec<Manifest>> {
    let mut objects = files.objects()?;
    objects.retain(|(file, _)| {
        !KUSTOMIZE_FILES.iter().any(|stem| Path::new(file).file_stem() == Some(stem.as_ref()))
    });
    ensure!(
        files.filename.is_empty() || !objects.is_empty(),
        "found no objects in the given manifests. Add -R to read subdirectories"
    );

    Ok(objects.into_iter().map(|(file, object)| Manifest { file, object }).collect())
}
