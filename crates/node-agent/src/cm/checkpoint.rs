//! Writes the JSON checkpoints of the resource managers.

use std::path::Path;

use serde::Serialize;

/// Why a checkpoint was not written.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The state cannot be serialized.
    #[error(transparent)]
    Encode(#[from] serde_json::Error),
    /// The file cannot be written.
    #[error(transparent)]
    Write(Box<dyn std::error::Error + Send + Sync>),
}

/// Replaces the checkpoint at `path` with `state`.
pub(crate) fn write(path: &Path, state: &impl Serialize) -> Result<(), CheckpointError> {
    let text = serde_json::to_string(state)?;
    auth::cert_dir::write_file(path, &text).map_err(|error| CheckpointError::Write(error.into()))
}
