//! Encrypts and decrypts stored values without an API server, for `ironclad migrate` and backups.

use std::path::Path;

use api::catalog::Catalog;
use config_file::ConfigFile;
use daemon::Clock;
use wire::mvccpb::KeyValue;

use super::config::EncryptionConfiguration;
use super::keyring::Keyring;
use super::transformers::{describe_key, is_encrypted};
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
        let provider_config = Some(path.to_owned());
        let settings = EncryptionConfig { provider_config, ..EncryptionConfig::default() };
        let encryption = Encryption::load(&settings, &Catalog::builtin(), Clock::system()).await?;

        encryption.current().transformers.kms_health()?;
        Ok(Self(encryption))
    }

    /// Returns the digest that an API server with this file reports.
    #[must_use]
    pub fn digest(&self) -> String {
        self.0.current().digest()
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

/// Returns the first key, such as `aesgcm:key1`, that one of the stored `values` names and that the
/// `EncryptionConfiguration` in `config` lacks. An invalid configuration lacks every key.
pub fn find_missing_key<'a>(
    config: &[u8],
    values: impl Iterator<Item = &'a [u8]>,
) -> Option<String> {
    let file = ConfigFile::from_text("encryption", "", String::from_utf8_lossy(config));
    let resources = file.parse::<EncryptionConfiguration>().map(|config| config.resources);

    let mut known = Vec::new();
    for provider in resources.iter().flatten().flat_map(|resource| &resource.providers) {
        known.extend(provider.kms.iter().map(|kms| format!("kms:{}", kms.name)));

        for (name, config) in [
            ("aesgcm", &provider.aesgcm),
            ("aescbc", &provider.aescbc),
            ("secretbox", &provider.secretbox),
        ] {
            let keys = config.iter().flat_map(|config| &config.keys);
            known.extend(keys.map(|key| format!("{name}:{}", key.name)));
        }
    }

    // A configured name may itself contain colons and any other character.
    let describe = |key: &String| {
        let (provider, name) = key.split_once(':').unwrap_or_default();
        describe_key(format!("k8s:enc:{provider}:v1:{name}:").as_bytes())
    };
    let known: Vec<String> = known.iter().map(describe).collect();

    values.filter(|value| is_encrypted(value)).map(describe_key).find(|key| !known.contains(key))
}

/// Writes the managed key file of a new cluster.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn create_key_file(path: &Path) -> anyhow::Result<()> {
    write_key_file(path, &Keyring::generate()?.to_yaml())
}
