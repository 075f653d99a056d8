//! Encryption at rest: the providers of an `EncryptionConfiguration`, and the file they come from.
//!
//! The file is either the administrator's own, or the key file that `ironclad secrets-encrypt`
//! manages through the commands in [`protocol`]. Both are reloaded when they change.
//!
//! Upstream: `k8s.io/apiserver/pkg/server/options/encryptionconfig`.

mod cipher;
mod config;
pub mod keyring;
mod kms;
pub mod offline;
pub mod protocol;
pub mod transformers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use api::catalog::Catalog;
use arc_swap::ArcSwap;
use config_file::{ConfigFile, ConfigFileError};
use daemon::{Clock, Context};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, RwLock, RwLockReadGuard};

pub use config::Key;
pub use keyring::KeyringError;
pub use kms::KmsError;
pub use transformers::{DecryptError, PLAINTEXT};

use crate::config::EncryptionConfig;
use config::EncryptionConfiguration;
use keyring::Keyring;
use protocol::KeySource;
use transformers::{BuiltinResources, Transformers};

/// How often the file is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The configuration that is in effect.
#[derive(Default)]
pub struct LoadedConfig {
    /// `None` if there is no file.
    config: Option<EncryptionConfiguration>,
    /// The providers that encrypt and decrypt values.
    pub transformers: Transformers,
}

impl LoadedConfig {
    /// Returns a digest that is the same on API servers with the same configuration.
    pub fn digest(&self) -> String {
        let digest = Sha256::digest(serde_json::to_vec(&self.config).unwrap_or_default());
        hex::encode(digest)
    }

    /// Interprets the configuration as managed keys.
    pub fn keyring(&self) -> Result<Keyring, KeyringError> {
        self.config.as_ref().map_or_else(|| Ok(Keyring::unencrypted()), Keyring::from_config)
    }
}

/// The encryption settings of one API server.
pub struct Encryption {
    /// Where the keys come from.
    pub source: KeySource,
    /// The file that holds the keys, unless `source` is `None`.
    pub path: PathBuf,
    current: ArcSwap<LoadedConfig>,
    /// Held while the file is changed or reloaded.
    update_lock: Mutex<()>,
    /// Read-locked from the encryption of a value until its commit.
    writes: RwLock<()>,
    builtin: Arc<BuiltinResources>,
    clock: Clock,
}

impl std::fmt::Debug for Encryption {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Encryption").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Encryption {
    /// Loads the file that `settings` name. Only the managed key file may be absent.
    pub async fn load(
        settings: &EncryptionConfig,
        catalog: &Catalog,
        clock: Clock,
    ) -> anyhow::Result<Self> {
        let (source, path) = key_source(settings);
        let encryption = Self {
            source,
            path,
            current: ArcSwap::default(),
            update_lock: Mutex::default(),
            writes: RwLock::default(),
            builtin: Arc::new(BuiltinResources::new(catalog)),
            clock,
        };

        // An unhealthy KMS plugin does not stop the start, because it may itself be starting.
        if let Some(loaded) = encryption.read_if_changed()? {
            loaded.transformers.poll_kms().await;
            encryption.current.store(Arc::new(loaded));
        }
        Ok(encryption)
    }

    /// Checks what [`Self::load`] reads, without contacting a KMS plugin.
    pub fn check_files(settings: &EncryptionConfig) -> Result<(), ConfigFileError> {
        let (source, path) = key_source(settings);
        let Some(file) = read_file(source, &path, AbsentKeys::Allowed)? else { return Ok(()) };

        let config: EncryptionConfiguration = file.parse()?;
        config.validate().map_err(|invalid| file.invalid(&invalid.field, invalid.reason))
    }

    /// Returns the configuration that is in effect.
    pub fn current(&self) -> Arc<LoadedConfig> {
        self.current.load_full()
    }

    /// Returns whether a file has been loaded.
    pub fn is_configured(&self) -> bool {
        self.current.load().config.is_some()
    }

    /// Returns whether the configuration has providers for the object at `storage_key`.
    pub fn covers(&self, storage_key: &[u8]) -> bool {
        self.current.load().transformers.covers(storage_key)
    }

    /// Delays the completion of a key change until the guard is dropped. After that completion, no
    /// value with the previous key is still on its way to the store.
    pub async fn begin_write(&self) -> RwLockReadGuard<'_, ()> {
        self.writes.read().await
    }

    /// Returns the contents of the file, unless they are those in effect.
    fn read_if_changed(&self) -> anyhow::Result<Option<LoadedConfig>> {
        let absent = if self.is_configured() { AbsentKeys::Lost } else { AbsentKeys::Allowed };
        let Some(file) = read_file(self.source, &self.path, absent)? else { return Ok(None) };

        let config: EncryptionConfiguration = file.parse()?;
        if self.current.load().config.as_ref() == Some(&config) {
            return Ok(None);
        }

        let transformers = Transformers::new(&config, self.builtin.clone(), &self.clock)
            .map_err(|invalid| file.invalid(&invalid.field, invalid.reason))?;
        Ok(Some(LoadedConfig { config: Some(config), transformers }))
    }

    /// Puts a changed file into effect, and returns whether it had changed. The caller holds
    /// `update_lock`.
    async fn reload(&self) -> anyhow::Result<bool> {
        let Some(loaded) = self.read_if_changed()? else { return Ok(false) };
        loaded.transformers.poll_kms().await;
        loaded.transformers.kms_health()?;

        let write_keys = loaded.transformers.write_keys().join(", ");
        self.current.store(Arc::new(loaded));
        drop(self.writes.write().await);

        tracing::info!(write_keys, "loaded the encryption configuration");
        Ok(true)
    }

    /// Reloads the file and polls the KMS plugins now. On failure, the old keys stay in effect.
    pub async fn refresh(&self) -> anyhow::Result<()> {
        let _update = self.update_lock.lock().await;
        self.reload().await?;

        // A reload that was cancelled has not waited for the writes.
        drop(self.writes.write().await);
        let current = self.current();
        current.transformers.poll_kms().await;
        Ok(current.transformers.kms_health()?)
    }

    /// Changes the managed keys. They are durable before any value is encrypted with them.
    pub async fn update_keyring(
        &self,
        change: impl FnOnce(&mut Keyring) -> Result<(), KeyringError>,
    ) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.source == KeySource::Managed,
            "this API server has no managed keys: encryption.provider_config is set, or \
             encryption.key_file is not"
        );

        let _update = self.update_lock.lock().await;
        self.reload().await?;

        let before = self.current().keyring()?;
        let mut keyring = before.clone();
        change(&mut keyring)?;
        if keyring != before {
            write_key_file(&self.path, &keyring.to_yaml())?;
            self.reload().await?;
        }

        Ok(())
    }

    /// Waits until all KMS plugins are healthy, because startup writes objects. Call it after
    /// [`Self::start`], which polls them.
    pub async fn wait_for_kms(&self) {
        let health = || self.current().transformers.kms_health();
        let Err(error) = health() else { return };
        tracing::warn!(%error, "waiting for the KMS plugin");

        while health().is_err() {
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
    }

    /// Reloads the file and polls the KMS plugins until shutdown.
    pub fn start(self: &Arc<Self>, ctx: &Context) {
        if self.source == KeySource::None {
            return;
        }

        let reloads = Family::<[(&'static str, &'static str); 1], Counter>::default();
        ctx.metrics.register(
            "apiserver_encryption_config_controller_automatic_reloads",
            "Number of reloads of the encryption configuration, by status",
            reloads.clone(),
        );

        let encryption = self.clone();
        ctx.tasks.spawn_loop("encryption configuration", async move {
            let mut last_error = None;
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                encryption.current().transformers.poll_kms_if_due().await;

                let _update = encryption.update_lock.lock().await;
                let result = encryption.reload().await.map_err(|error| format!("{error:#}"));
                match &result {
                    Ok(true) => drop(reloads.get_or_create(&[("status", "success")]).inc()),
                    Err(error) if last_error.as_ref() != Some(error) => {
                        reloads.get_or_create(&[("status", "failure")]).inc();
                        tracing::error!(error, "failed to reload the encryption configuration");
                    }
                    Ok(false) | Err(_) => {}
                }
                last_error = result.err();
            }
        });
    }
}

/// Returns where the keys come from, and the path of their file.
fn key_source(settings: &EncryptionConfig) -> (KeySource, PathBuf) {
    match (&settings.provider_config, &settings.key_file) {
        (Some(provider_config), _) => (KeySource::ProviderConfig, provider_config.clone()),
        (None, Some(key_file)) => (KeySource::Managed, key_file.clone()),
        (None, None) => (KeySource::None, PathBuf::new()),
    }
}

/// What it means if the managed key file does not exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AbsentKeys {
    /// It may not have been created yet.
    Allowed,
    Lost,
}

/// Reads the file of `source`. Returns `None` if there is none.
fn read_file(
    source: KeySource,
    path: &Path,
    absent: AbsentKeys,
) -> Result<Option<ConfigFile>, ConfigFileError> {
    let setting = match source {
        KeySource::None => return Ok(None),
        KeySource::Managed if absent == AbsentKeys::Allowed && is_absent(path) => return Ok(None),
        KeySource::Managed => "encryption.key_file",
        KeySource::ProviderConfig => "encryption.provider_config",
    };
    ConfigFile::read(setting, path).map(Some)
}

/// Returns whether `path` is known not to exist, as opposed to being inaccessible.
fn is_absent(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

/// Replaces the managed key file atomically and durably, creating its directory if needed.
///
/// # Errors
/// Fails if the directory is not writable.
pub fn write_key_file(path: &Path, contents: &str) -> anyhow::Result<()> {
    if let Some(dir) = path.parent().filter(|dir| is_absent(dir)) {
        let create = || {
            daemon::private_files::create_dir(dir)?;
            dir.parent().map_or(Ok(()), |parent| std::fs::File::open(parent)?.sync_all())
        };
        create().with_context(|| format!("cannot create {}", dir.display()))?;
    }

    Ok(auth::cert_dir::write_file(path, contents)?)
}

/// Implements the API server's `fuzzing::encryption`.
#[doc(hidden)]
pub async fn fuzz(data: &[u8]) {
    let (text, value) = match memchr::memchr(0, data) {
        Some(end) => (&data[..end], &data[end + 1..]),
        None => (data, &[][..]),
    };
    let _envelope = kms::decode_envelope(value);

    let file = ConfigFile::from_text("", "", String::from_utf8_lossy(text));
    let Ok(config) = file.parse::<EncryptionConfiguration>() else { return };
    let _keyring = Keyring::from_config(&config);
    let Ok(transformers) = Transformers::new(&config, Arc::default(), &Clock::system()) else {
        return;
    };

    // A KMS provider would connect to the socket that the input names.
    if !transformers.has_kms() {
        let _value = transformers.decrypt(b"/registry/a.b/c/d", value.to_vec().into()).await;
    }
}
