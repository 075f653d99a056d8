//! The layout of a member's data directory.

use std::path::{Path, PathBuf};

/// The paths within a member's data directory.
#[derive(Debug)]
pub struct DataDir {
    pub(crate) root: PathBuf,
    pub(crate) wal: PathBuf,
    pub(crate) snapshots: PathBuf,
}

impl DataDir {
    /// Returns the paths below `root`.
    #[must_use]
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), wal: root.join("log"), snapshots: root.join("snapshots") }
    }
}
