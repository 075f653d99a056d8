//! The `main` function shared by all daemons, from argument parsing to the exit code.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use tokio_util::sync::CancellationToken;

use crate::config::{Action, Args, Config, FullConfig, load, parse_args};
use crate::context::Context;
use crate::handover::{self, background};
use crate::runtime::{block_on, runtime, wait_for_shutdown_signal};
use crate::telemetry;

/// How long tasks may take to exit after shutdown, besides the drain period of a handover.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How much longer an instance that has been replaced keeps draining after a signal.
const INTERRUPTED_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the daemon `name` until it receives a signal or fails. Call this from `main`.
pub fn start<C, F, R>(name: &'static str, run: F) -> ExitCode
where
    C: Config,
    F: FnOnce(C, Context) -> R,
    R: Future<Output = anyhow::Result<()>>,
{
    crate::private_files::tighten_umask();

    let parsed = parse_args(std::env::args().skip(1));
    match parsed.map_err(anyhow::Error::from).and_then(|args| run_action(name, &args, run)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            telemetry::print_fatal_error(&format!("ironclad-{name}: {error:#}"));
            crate::exit_code(&error)
        }
    }
}

fn run_action<C, F, R>(name: &'static str, args: &Args, run: F) -> anyhow::Result<()>
where
    C: Config,
    F: FnOnce(C, Context) -> R,
    R: Future<Output = anyhow::Result<()>>,
{
    anyhow::ensure!(
        args.handover.is_none() || C::SUPPORTS_HANDOVER,
        "this daemon does not support --handover; see --help"
    );

    match args.action {
        Action::Version => println!("ironclad-{name} {}", crate::version::RELEASE),
        Action::Help => print_help::<C>(name),
        Action::Background => {
            let socket = args.handover.as_deref().context("--background needs --handover NAME")?;
            block_on(background::replace_instance(socket))?;
        }
        Action::Detach => background::spawn_detached()?,
        Action::Check => {
            let config = load::<C>(name, args)?;
            telemetry::check_filter(&config.log.filter)?;
            config.daemon.check_files()?;
        }
        Action::Print => print!("{}", load::<C>(name, args)?.to_toml(name)?),
        Action::Run => {
            let config = load::<C>(name, args)?;
            telemetry::init(&config.log)?;
            telemetry::log_release(&format!("ironclad-{name}"));
            config.tls_policy.install();
            config.connections.install();
            return runtime()?.block_on(supervise(config, args.handover.as_deref(), run));
        }
    }

    Ok(())
}

async fn supervise<C, F, R>(
    config: FullConfig<C>,
    handover_socket: Option<&str>,
    run: F,
) -> anyhow::Result<()>
where
    C: Config,
    F: FnOnce(C, Context) -> R,
    R: Future<Output = anyhow::Result<()>>,
{
    let ctx = Context::new(CancellationToken::new());
    ctx.health.starting();
    match handover_socket {
        Some(name) => handover::start(name, &ctx).await,
        None => drop(ctx.tasks.spawn(crate::systemd::run_notifier(ctx.clone()))),
    }

    if let Some(address) = &config.health.listen {
        crate::net::health_endpoints::start(address, &ctx).await?;
    }
    let stop = ctx.shutdown.clone();
    let health = ctx.health.clone();
    let shutdown_delay = config.health.shutdown_delay();
    ctx.tasks.spawn(async move {
        tokio::select! {
            () = wait_for_shutdown_signal() => {
                stop.run_until_cancelled(health.drain(shutdown_delay)).await;
                stop.cancel();
            }
            () = stop.cancelled() => {}
        }
    });
    let run_result = run(config.daemon, ctx.clone()).await;
    if run_result.is_ok() {
        ctx.shutdown.cancelled().await;
    }
    ctx.shutdown.cancel();
    let joined = tokio::select! {
        joined = ctx.tasks.join() => joined,
        () = wait_for_join_deadline(&ctx) => Ok(()),
    };

    exit_result(run_result, joined)
}

/// Combines the results of a daemon's startup and of its critical tasks. A task that fails during
/// startup interrupts it, and only the task's error says why.
fn exit_result(startup: anyhow::Result<()>, tasks: anyhow::Result<()>) -> anyhow::Result<()> {
    match (startup, tasks) {
        (_, Err(task)) if crate::PermanentError::is_cause_of(&task) => Err(task),
        (Err(startup), Err(task)) => Err(startup.context(format!("{task:#}"))),
        (startup, tasks) => startup.and(tasks),
    }
}

/// Waits until the process must exit although some of its tasks still run.
async fn wait_for_join_deadline(ctx: &Context) {
    if !ctx.sockets.is_handed_over() {
        return tokio::time::sleep(JOIN_TIMEOUT).await;
    }

    tokio::select! {
        () = tokio::time::sleep(ctx.sockets.drain_limits().timeout + JOIN_TIMEOUT) => {}
        () = wait_for_shutdown_signal() => tokio::time::sleep(INTERRUPTED_DRAIN_TIMEOUT).await,
    }
}

/// The help for the flags of a daemon that supports hot restarts.
const HANDOVER_HELP: &str = "--handover NAME    Take over the sockets of the instance that serves this abstract socket\n  \
    --background       With --handover: start a new instance, and exit once it has taken over\n  ";

fn print_help<C: Config>(name: &str) {
    let handover_help = if C::SUPPORTS_HANDOVER { HANDOVER_HELP } else { "" };
    let env = name.to_uppercase().replace('-', "_");
    println!(
        "ironclad-{name}, an Ironclad daemon\n\nUsage: ironclad-{name} [--config FILE] \
             [--set KEY=VALUE]...\n\n  --config FILE      Read the [{name}] section of a TOML file\n  \
             --plan FILE        Like --config, but ignore the environment. The systemd units use \
             it\n  \
             --set KEY=VALUE    Override one setting, such as log.filter=debug (repeatable)\n  \
             {handover_help}--print-config     Print the effective settings as TOML and exit\n  \
             --check            Validate the settings and the files that they name\n  --version, --help\n\nIn \
             increasing precedence, settings come from the defaults, the file, the \
             environment\n(IRONCLAD_{env}__KEY, with __ between levels) and --set. Unknown keys \
             are errors."
    );
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn interrupted_startup_reports_the_failed_task() {
        let result = exit_result(Err(anyhow!("stopped")), Err(anyhow!("disk error")));
        assert_eq!(format!("{:#}", result.unwrap_err()), "disk error: stopped");
    }
}
