//! Encrypts and decrypts stored values without an API server, for `ironclad migrate`.

use std::path::Path;

use api::catalog::Catalog;
use daemon::Clock;
use wire::mvccpb::KeyValue;

use super::keyring::Keyring;
use super::{DecryptError, Encryption, write_key_file};
use crate::config::EncryptionConfig;

/// The providers of one `EncryptionConfiguration` file.
#[derive(Debug)]
pub struct OfflineEncryption(Encryption);

impl OfflineEncryption {
    /// Loads the file. With a KMS provider, it can be used only on the current runtime.
    ///
    /// # Errors
    /// Fails if the file is invalid or a KMS plugin is unhealthy.
    pub async fn load(path: &Path) -> anyhow::Result<Self> {
        let provider_config = path.display().to_string();
        let settings = EncryptionConfig { provider_config, ..EncryptionConfig::default() };
        let encryption = Encryption::load(&settings, &Catalog::builtin(), Clock::system()).await?;

        encryption.current().transformers.kms_health()?;
        Ok(Self(encryption))
    }

    /// Replaces the record's value with its plaintext.
    ///
    /// # Errors
    /// Fails if no provider can read the value, which then stays as it is.
    pub async fn decrypt(&self, record: &mut KeyValue) -> Result<(), DecryptError> {
        let current = self.0.current();
        record.value = current.transformers.decrypt(&record.key, record.value.clone()).await?.value;
        Ok(())
    }

    /// Replaces the record's value with its stored form.
    ///
    /// # Errors
    /// Fails if the provider does.
    pub fn encrypt(&self, record: &mut KeyValue) -> anyhow::Result<()> {
        record.value = self.0.current().transformers.encrypt(&record.key, record.value.clone())?;
        Ok(())
    }
}

/// Writes the managed key file of a new cluster.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn create_key_file(path: &Path) -> anyhow::Result<()> {
    write_key_file(path, &Keyring::generate()?.to_yaml())
}
