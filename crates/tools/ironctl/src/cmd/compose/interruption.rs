//! Lets a command clean up when it is asked to stop.

use anyhow::bail;
use tokio::signal::unix::{SignalKind, signal};

/// Runs `work` until the user or the system asks the process to stop.
pub(super) async fn until_signal<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hang_up = signal(SignalKind::hangup())?;

    tokio::select! {
        biased;
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hang_up.recv() => {}
        result = Box::pin(work) => return result,
    }
    bail!("the command was interrupted. It is safe to run it again")
}
