//! `--background`: starts a new instance and waits until it has taken over, for systemd's
//! `ExecReload=`.
//!
//! The new instance is a grandchild whose parent exits at once, so that it is systemd's child when
//! it sends `MAINPID=`. systemd does not wait for any other main process when it stops the unit.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::signal::unix::{SignalKind, signal};

use super::current_instance;
use crate::config::{BACKGROUND_FLAG, DETACH_FLAG};

/// How long the new instance may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts a copy of this process, and returns once it serves the handover socket `name`.
///
/// # Errors
/// If the copy exits or is not ready in time, or if this process gets a signal. No copy runs then.
pub(crate) async fn replace_instance(name: &str) -> anyhow::Result<()> {
    // systemd sets this for a reload command. A copy without the sockets could not replace it.
    if let Some(main_pid) = std::env::var("MAINPID").ok().and_then(|pid| pid.parse().ok()) {
        ensure!(
            current_instance(name).await == Some(Pid::from_raw(main_pid)),
            "the service's process {main_pid} does not serve the handover socket {name}. Restart \
             the service instead of reloading it"
        );
    }

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    // The copy inherits this pipe, which therefore closes when the copy exits.
    let mut command = tokio::process::Command::from(own_command()?);
    command.arg(DETACH_FLAG).stdout(Stdio::piped());
    let mut parent = command.spawn().context("cannot start the new instance")?;
    let mut output = BufReader::new(parent.stdout.take().context("no standard output")?).lines();

    let pid = output.next_line().await?.and_then(|line| line.parse().ok());
    let pid = Pid::from_raw(pid.context("cannot start the new instance")?);
    parent.wait().await?;

    let taken_over = async {
        while current_instance(name).await != Some(pid) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let exited = async { while let Ok(Some(_)) = output.next_line().await {} };

    let failure = tokio::select! {
        () = taken_over => return Ok(()),
        () = exited => bail!("the new instance exited before it was ready. Its log says why"),
        _ = terminate.recv() => "was interrupted".to_owned(),
        _ = interrupt.recv() => "was interrupted".to_owned(),
        () = tokio::time::sleep(READY_TIMEOUT) => {
            format!("was not ready after {} seconds", READY_TIMEOUT.as_secs())
        }
    };
    if current_instance(name).await == Some(pid) {
        return Ok(());
    }

    let _may_have_exited = kill(pid, Signal::SIGKILL);
    bail!("the new instance {failure}, and was stopped. Check that it can reach the API server")
}

/// Starts a copy of this process and prints its PID, for [`replace_instance`].
///
/// # Errors
/// If the binary cannot be executed.
#[allow(clippy::zombie_processes)] // This process exits, and systemd adopts the copy.
pub(crate) fn spawn_detached() -> anyhow::Result<()> {
    let copy = own_command()?.process_group(0).spawn().context("cannot start the new instance")?;
    println!("{}", copy.id());
    Ok(())
}

/// Returns this process's command line, without the flags of this module.
fn own_command() -> anyhow::Result<Command> {
    let mut arguments = std::env::args_os();
    let name = PathBuf::from(arguments.next().unwrap_or_default());

    // `ps` shows the path that was executed, and the multi-call binary reads its first argument.
    let binary = if name.is_absolute() { name.clone() } else { std::env::current_exe()? };
    let mut command = Command::new(binary);
    command.arg0(name).stdin(Stdio::null());
    command.args(arguments.filter(|flag| flag != BACKGROUND_FLAG && flag != DETACH_FLAG));
    Ok(command)
}
