//! Runs the user's command, forwards signals to it and converts its exit status.
//!
//! The command stays in the sandbox's process group, so terminals and job control work as usual.

use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt as _;

use nix::errno::Errno;
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawnp};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;

use crate::environment::Environment;

/// Returns the signals that are meant for the command.
pub(crate) fn forwarded_signals() -> SigSet {
    use Signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
    SigSet::from_iter([SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2])
}

/// Returns the exit code that shells report for a process that `signal` terminated.
pub(crate) fn exit_code_for(signal: Signal) -> u8 {
    128 + signal as u8
}

/// The command could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot run {binary}: {}", .errno.desc())]
pub struct SpawnError {
    binary: String,
    errno: Errno,
}

impl SpawnError {
    /// Returns 127 if the command was not found, and otherwise 126, as shells do.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        if self.errno == Errno::ENOENT { 127 } else { 126 }
    }
}

/// A signal that this process received.
pub(crate) struct ReceivedSignal {
    pub(crate) signal: Signal,
    /// A key such as Ctrl-C sent it to the whole process group, which includes the command.
    is_from_keyboard: bool,
}

/// Receives the [`forwarded_signals`], which all threads must have blocked.
pub(crate) fn receive_signals() -> std::io::Result<mpsc::Receiver<ReceivedSignal>> {
    // Tokio's signal handlers do not tell who sent a signal.
    let source = SignalFd::with_flags(&forwarded_signals(), SfdFlags::SFD_CLOEXEC)?;
    let (sender, receiver) = mpsc::channel(1);

    std::thread::Builder::new().name("signals".to_owned()).spawn(move || {
        while let Ok(Some(info)) = source.read_signal()
            && let Ok(signal) = Signal::try_from(info.ssi_signo.cast_signed())
        {
            let is_from_keyboard =
                info.ssi_code == nix::libc::SI_KERNEL && signal != Signal::SIGHUP;
            if sender.blocking_send(ReceivedSignal { signal, is_from_keyboard }).is_err() {
                break;
            }
        }
    })?;

    Ok(receiver)
}

/// The user's command or shell.
pub(crate) struct RunningCommand {
    pid: Pid,
    is_shell: bool,
    child_events: tokio::signal::unix::Signal,
}

impl RunningCommand {
    /// Starts `command`, or the user's shell if it is empty.
    pub(crate) fn spawn(command: &[OsString], environment: &Environment) -> anyhow::Result<Self> {
        let is_shell = command.is_empty();
        let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
        let shell = [shell.unwrap_or_else(|| "/bin/sh".into())];
        let arguments = c_strings(if is_shell { &shell } else { command }.iter().cloned())?;
        let variables = c_strings(environment.assignments())?;

        // `std::process::Command` would pass on this process's blocked signals.
        let mut attributes = PosixSpawnAttr::init()?;
        attributes.set_sigmask(&SigSet::empty())?;
        attributes.set_sigdefault(&Signal::SIGPIPE.into())?;
        attributes.set_flags(
            PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK | PosixSpawnFlags::POSIX_SPAWN_SETSIGDEF,
        )?;

        let child_events = tokio::signal::unix::signal(SignalKind::child())?;
        let actions = PosixSpawnFileActions::init()?;
        let binary = &arguments[0];
        let pid = posix_spawnp(binary, &actions, &attributes, &arguments, &variables)
            .map_err(|errno| SpawnError { binary: binary.to_string_lossy().into_owned(), errno })?;

        Ok(Self { pid, is_shell, child_events })
    }

    pub(crate) fn pid(&self) -> Pid {
        self.pid
    }

    /// Forwards signals until the command exits, and returns its exit code.
    pub(crate) async fn wait(
        mut self,
        mut signals: mpsc::Receiver<ReceivedSignal>,
    ) -> anyhow::Result<u8> {
        loop {
            match waitpid(self.pid, Some(WaitPidFlag::WNOHANG))? {
                WaitStatus::Exited(_, code) => return Ok(code.try_into()?),
                WaitStatus::Signaled(_, signal, _) => return Ok(exit_code_for(signal)),
                _ => {}
            }

            tokio::select! {
                _ = self.child_events.recv() => {}
                Some(received) = signals.recv() => self.forward(&received),
            }
        }
    }

    fn forward(&self, received: &ReceivedSignal) {
        let signal = match received.signal {
            // Many test runners skip their teardown on a second interrupt.
            _ if received.is_from_keyboard => return,
            // Interactive shells ignore SIGTERM.
            Signal::SIGTERM if self.is_shell => Signal::SIGHUP,
            signal => signal,
        };

        if let Err(error) = kill(self.pid, signal) {
            tracing::warn!(%error, %signal, "failed to forward a signal");
        }
    }
}

fn c_strings(texts: impl Iterator<Item = OsString>) -> Result<Vec<CString>, std::ffi::NulError> {
    texts.map(|text| CString::new(text.into_vec())).collect()
}
