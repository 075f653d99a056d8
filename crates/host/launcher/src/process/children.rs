//! Runs the DNS server and the Ingress controller as child processes.
//!
//! They keep serving when this process crashes or restarts. Its successor starts new ones, which
//! take over their sockets. Only a deliberate stop ends them.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail};
use daemon::Context;
use daemon::handover::current_instance;
use host::data_dir::DataDir;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use node_agent::host::priority;

use super::embedded::supervise;
use crate::plan::{Daemon, HostPlan};
use crate::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a child may take to exit after SIGTERM, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How often an inherited child, such as a predecessor that drains its connections, is checked.
const REAP_INTERVAL: Duration = Duration::from_secs(1);

/// Starts `daemon` if the plan has it, and otherwise stops one that an earlier plan had.
pub(super) async fn start(
    plan: &HostPlan,
    daemon: Daemon,
    progress: &Progress,
    ctx: &Context,
) -> anyhow::Result<()> {
    let name = daemon.handover_name(plan.data_dir());
    if !plan.daemons().contains(&daemon) {
        return stop(&name).await;
    }

    let plan_file = plan.write_file(daemon)?;
    supervise(daemon.display_name(), progress, ctx, move |daemon_ctx| {
        run(daemon, plan_file.clone(), name.clone(), daemon_ctx)
    });
    Ok(())
}

/// Runs one child until it exits or shutdown begins.
async fn run(daemon: Daemon, plan_file: PathBuf, name: String, ctx: Context) -> anyhow::Result<()> {
    let mut command =
        tokio::process::Command::from(host::process::self_command_as(&daemon.binary_name()));
    command.arg("--plan").arg(plan_file).args(["--handover", &name]).stdin(Stdio::null());

    // A group of its own keeps the terminal's signals from it.
    let mut child = priority::spawn_with_traffic_priority(command.process_group(0))
        .context("cannot start its process")?;
    let pid = child.id().map(|pid| Pid::from_raw(pid.cast_signed()));

    let report_ready = async {
        while current_instance(&name).await != pid {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        ctx.health.started();
        ctx.shutdown.cancelled().await;
    };

    tokio::select! {
        status = child.wait() => bail!("its process ended with {}; see the log", status?),
        _ = ctx.shutdown.run_until_cancelled(report_ready) => {}
    }

    // One that has not taken over would do so later, with settings that may be outdated by then.
    if current_instance(&name).await != pid {
        child.kill().await?;
    }
    Ok(())
}

/// Collects the exit status of each child that this process started before it re-executed itself.
/// Call it before any new child starts.
pub(super) fn reap_inherited(ctx: &Context) {
    for process in procfs::process::all_processes().into_iter().flatten().flatten() {
        if process.stat().is_ok_and(|stat| stat.ppid == Pid::this().as_raw()) {
            let reap = reap(Pid::from_raw(process.pid));
            ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(reap));
        }
    }
}

async fn reap(pid: Pid) {
    while waitpid(pid, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive) {
        tokio::time::sleep(REAP_INTERVAL).await;
    }
}

/// Stops the children of `data_dir`, and waits until their ports are free.
pub(crate) async fn stop_all(data_dir: &DataDir) -> anyhow::Result<()> {
    let daemons = Daemon::ALL.into_iter().filter(|daemon| daemon.serves_applications());
    let stops = daemons.map(async |daemon| stop(&daemon.handover_name(data_dir)).await);
    futures::future::try_join_all(stops).await.map(drop)
}

async fn stop(name: &str) -> anyhow::Result<()> {
    let Some(pid) = current_instance(name).await else { return Ok(()) };

    // The link is gone as soon as the process has exited, even if it has not been reaped.
    let exited = async || {
        while std::fs::read_link(format!("/proc/{pid}/exe")).is_ok() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let _already_gone = kill(pid, signal);
        if tokio::time::timeout(STOP_TIMEOUT, exited()).await.is_ok() {
            return Ok(());
        }
    }
    bail!("process {pid} ({name}) does not exit")
}

/// While this exists, a process that is told to stop leaves its children to its successor.
#[derive(Debug)]
pub(crate) struct RestartGuard {
    _lock: Option<File>,
}

impl RestartGuard {
    /// Announces a restart. A host without a node has no children.
    pub(crate) fn new(data_dir: &DataDir) -> Self {
        Self { _lock: File::open(data_dir.node_dir()).ok().filter(|dir| dir.lock_shared().is_ok()) }
    }

    /// Returns whether any process has announced a restart.
    pub(super) fn exists(data_dir: &DataDir) -> bool {
        File::open(data_dir.node_dir()).is_ok_and(|dir| dir.try_lock().is_err())
    }
}
