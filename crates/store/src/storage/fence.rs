//! The marker that keeps a member stopped once a reset or restore has replaced its cluster.
//!
//! The former members could otherwise form a quorum among themselves, and be a second cluster with
//! the same CA, whenever they cannot reach the recovered host.

use std::path::Path;

use daemon::{Disk as _, PermanentError, SystemDisk};

/// The marker's name in the data directory. It holds the address of the recovered host.
pub(crate) const MARKER: &str = "replaced";

/// Checks that the member in `dir` has not been fenced.
///
/// # Errors
/// Returns an error that says how to join again.
pub fn check_not_replaced(dir: &Path) -> Result<(), PermanentError> {
    let marker = dir.join(MARKER);
    if !marker.exists() {
        return Ok(());
    }

    let address = std::fs::read_to_string(marker);
    Err(replaced_error(dir, address.as_deref().map_or("another host", str::trim)))
}

/// Fences the member in `dir`, whose cluster the host at `address` has replaced. Returns the error
/// with which the member exits.
pub(crate) fn mark_replaced(dir: &Path, address: &str) -> PermanentError {
    let marker = dir.join(MARKER);
    if let Err(error) = SystemDisk.replace(&marker, format!("{address}\n").as_bytes()) {
        tracing::warn!(%error, path = %marker.display(), "failed to record that the cluster was replaced");
    }

    replaced_error(dir, address)
}

fn replaced_error(dir: &Path, address: &str) -> PermanentError {
    PermanentError(format!(
        "the control plane at {address} was reset or restored, and this host is no longer a member \
         of it. Stop Ironclad here, then run the command that 'ironclad token create \
         --control-plane' prints on {address}. If that host is the one that is wrong, stop it, and \
         delete {} on each former member.",
        dir.join(MARKER).display()
    ))
}
