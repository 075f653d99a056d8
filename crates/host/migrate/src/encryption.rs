//! Decrypts the source's values, and encrypts them for the new cluster before they reach its disk.

use std::path::Path;

use anyhow::Context as _;
use host::data_dir::DataDir;
use host::settings::Settings;
use storage_format::encryption::offline::{OfflineEncryption, create_key_file};
use wire::mvccpb::KeyValue;

use super::report::{Report, Section};

/// Decrypts `records` with the source's `EncryptionConfiguration`. Those that it cannot read are
/// reported and removed.
pub(super) fn decrypt(
    records: &mut Vec<KeyValue>,
    config_file: &Path,
    report: &mut Report,
) -> anyhow::Result<()> {
    daemon::block_on(async {
        let encryption = OfflineEncryption::load(config_file).await;
        let encryption = encryption.context("cannot use --encryption-provider-config")?;

        for mut record in std::mem::take(records) {
            match encryption.decrypt(&mut record).await {
                Ok(()) => records.push(record),
                Err(error) => {
                    let finding = format!("A value cannot be read: {error}");
                    report.add_key(
                        Section::Blockers,
                        finding,
                        &String::from_utf8_lossy(&record.key),
                    );
                }
            }
        }

        Ok(())
    })
}

/// Returns the new cluster's own `EncryptionConfiguration`, if it has one.
pub(super) fn provider_config(settings: &Settings) -> anyhow::Result<Option<std::path::PathBuf>> {
    Ok(settings
        .daemon::<storage_format::config::OfflineConfig>("apiserver")?
        .encryption
        .provider_config)
}

/// Encrypts `records` with the configured providers, or else with a new managed key.
pub(super) fn encrypt(
    records: &mut [KeyValue],
    data_dir: &DataDir,
    settings: &Settings,
) -> anyhow::Result<()> {
    let config_file = match provider_config(settings)? {
        Some(path) => path,
        None => {
            create_key_file(&data_dir.encryption_key_file())?;
            data_dir.encryption_key_file()
        }
    };

    daemon::block_on(async {
        let encryption = OfflineEncryption::load(&config_file).await?;
        records.iter_mut().try_for_each(|record| encryption.encrypt(record))
    })
}
