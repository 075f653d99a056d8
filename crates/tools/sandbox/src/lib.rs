//! `ironclad sandbox`: runs a command against a temporary control plane with simulated nodes.
//! Comparable to controller-runtime's envtest, but with the scheduler and all controllers.
//!
//! `control_plane` runs the daemons in this process, with the keys from `credentials`. It reads no
//! configuration from the host. `readiness` waits until the cluster is usable, and `preload` applies
//! the user's manifests, in which `webhooks` redirects webhooks to the command. `command` then runs
//! the command with its `environment`. A second process, in `cleanup`, owns the sandbox's directory
//! and stops leftover `processes`, even if this process is killed.
//!
//! `envtest` offers the store and the API server alone, in place of envtest's binaries.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use daemon::Context;
use tokio_util::sync::CancellationToken;

pub mod cleanup;
mod command;
mod control_plane;
mod credentials;
mod environment;
pub mod envtest;
mod preload;
mod processes;
mod readiness;
mod webhooks;

use cleanup::SandboxDirectory;
use command::RunningCommand;
pub use command::SpawnError;
use credentials::Credentials;
use environment::Environment;
pub use preload::Manifest;
use webhooks::WebhookServer;

/// The exit code if the sandbox itself fails, as for `env`, `timeout` and `docker run`.
pub const FAILURE_EXIT_CODE: u8 = 125;

/// How long the daemons get to stop before their files are deleted.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// What to run, and in which cluster.
#[derive(Debug)]
pub struct Options {
    /// The command and its arguments. If it is empty, the user's shell runs.
    pub command: Vec<OsString>,
    /// The number of simulated nodes.
    pub nodes: usize,
    /// The objects to apply before the command starts.
    pub manifests: Vec<Manifest>,
    /// The maximum time until the command starts.
    pub start_timeout: Duration,
}

/// Runs the command in a new sandbox, and returns its exit code, or 128+N for signal N. `on_ready`
/// gets the path of the kubeconfig just before the command starts.
///
/// Call this before the process starts any thread, because it blocks the signals that it forwards.
///
/// # Errors
///
/// Fails with a [`SpawnError`] if the command cannot be run, and with other errors if the control
/// plane fails or rejects a manifest.
pub fn run(options: &Options, on_ready: impl FnOnce(&Path)) -> anyhow::Result<u8> {
    command::forwarded_signals().thread_block()?;
    daemon::net::tls::install_provider();
    let mut directory = SandboxDirectory::create()?;

    let runtime = daemon::runtime()?;
    let result = runtime.block_on(async {
        let ctx = Context::new(CancellationToken::new());
        let work = start_and_run(options, &mut directory, on_ready, &ctx);
        let result = ctx.shutdown.run_until_cancelled(work).await;
        let failure = ctx.tasks.take_failure();

        // An operator in the background may need the API server to shut down.
        directory.stop_processes();
        ctx.shutdown.cancel();
        let _data_is_discarded = tokio::time::timeout(SHUTDOWN_TIMEOUT, ctx.tasks.join()).await;

        match failure {
            Some(error) => Err(error.context("the sandbox's control plane failed")),
            None => result.unwrap_or_else(|| Err(anyhow!("the sandbox's control plane stopped"))),
        }
    });

    runtime.shutdown_background();
    result
}

async fn start_and_run(
    options: &Options,
    directory: &mut SandboxDirectory,
    on_ready: impl FnOnce(&Path),
    ctx: &Context,
) -> anyhow::Result<u8> {
    let mut signals = command::receive_signals()?;
    let credentials = Credentials::create(directory.path(), &ctx.clock)?;
    let webhooks = WebhookServer::reserve(credentials.ca())?;

    let start = async {
        let cluster =
            control_plane::start(directory.path(), &credentials, options.nodes, ctx).await?;
        readiness::wait_for_cluster(&cluster, options.nodes).await?;
        preload::apply(&cluster.client, &options.manifests, &webhooks).await
    };
    tokio::select! {
        Some(received) = signals.recv() => return Ok(command::exit_code_for(received.signal)),
        result = tokio::time::timeout(options.start_timeout, start) => result.ok().context(
            "the sandbox did not become ready in time. Raise --start-timeout, or see what it \
             waits for with --log info",
        )??,
    }

    tracing::info!("sandbox is ready");
    on_ready(&credentials.kubeconfig());

    let environment = Environment::new(directory.path(), &credentials, webhooks.port());
    let command = RunningCommand::spawn(&options.command, &environment)?;
    directory.track_command(command.pid());
    command.wait(signals).await
}
