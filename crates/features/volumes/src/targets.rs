//! The places where the leader finds backups, and the one that it writes to.

use std::path::Path;

use host::data_dir::{BACKUP_DIRECTORY, DataDir};
use host::settings::BackupConfig;
use store_backup::target::Target;
use store_backup::writer;

use crate::catalog::{Catalog, CatalogReader};
use crate::config::Config;
use crate::error::Result;

/// Returns the configured target, and then the directories that may have other backups.
///
/// # Errors
/// If the settings of one are invalid.
pub fn readable_targets(
    config: &BackupConfig,
    data_dir: &DataDir,
    directory: Option<&Path>,
) -> Result<Vec<Target>> {
    let default_dir = data_dir.dir().join(BACKUP_DIRECTORY);
    let mut targets = vec![Target::open(config)?];

    for dir in [&*config.dir, &default_dir].into_iter().chain(directory) {
        if targets.iter().all(|target| target.dir.as_deref() != Some(dir)) {
            targets.push(Target::in_directory(dir)?);
        }
    }
    Ok(targets)
}

/// Opens and reads targets.
pub(crate) struct Targets {
    config: Config,
    reader: CatalogReader,
}

impl Targets {
    pub(crate) fn new(config: &Config) -> Self {
        Self { config: config.clone(), reader: CatalogReader::default() }
    }

    /// Returns the configured target, if this cluster is its writer now.
    pub(crate) async fn writable(&self) -> Result<Target> {
        let target = Target::open(&self.config.backup)?;
        writer::require(&target, &self.config.data_dir).await?;
        Ok(target)
    }

    /// See [`readable_targets`].
    pub(crate) fn readable(&self, directory: Option<&Path>) -> Result<Vec<Target>> {
        readable_targets(&self.config.backup, &self.config.data_dir, directory)
    }

    /// Reads what `target` has of a namespace, or of all if that is empty.
    pub(crate) async fn read(&self, target: &Target, namespace: &str) -> Result<Catalog> {
        let mut catalog = self.reader.read(target, namespace).await?;
        if !target.is_off_host() {
            catalog.location = format!("{}:{}", self.config.node_name, target.location);
        }
        Ok(catalog)
    }
}
