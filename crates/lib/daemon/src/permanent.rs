//! Failures that restarting the daemon cannot fix.

use std::process::ExitCode;

/// The exit status after a [`PermanentError`]: `EX_CONFIG` of sysexits(3).
///
/// The systemd units list it in `RestartPreventExitStatus`.
const EXIT_STATUS: u8 = 78;

/// A failure that needs an operator, such as a member's removal from the control plane.
///
/// Supervisors do not restart a daemon that fails with this error anywhere in its chain of causes.
/// The message says what happened and what to do next.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PermanentError(pub String);

impl PermanentError {
    /// Returns whether a child process exited because of a `PermanentError`.
    #[must_use]
    pub fn is_exit_status(status: std::process::ExitStatus) -> bool {
        status.code() == Some(EXIT_STATUS.into())
    }

    /// Returns whether `error` is, or was caused by, a `PermanentError`.
    #[must_use]
    pub fn is_cause_of(error: &anyhow::Error) -> bool {
        error.chain().any(|cause| cause.is::<Self>())
    }
}

/// Returns the exit code of a process that failed with `error`: 78 if it is permanent, otherwise 1.
pub fn exit_code(error: &anyhow::Error) -> ExitCode {
    if PermanentError::is_cause_of(error) { ExitCode::from(EXIT_STATUS) } else { ExitCode::FAILURE }
}
