//! The password of a cluster's backups, and those that it has imported from other clusters.
#![allow(deprecated)] // age prefers post-quantum keys, but these are never shared.

use age::x25519::Identity;
use aws_lc_rs::hmac;
use client::Key;
use client::client::Scope;
use host::settings::BackupConfig;
use k8s_openapi::api::core::v1::Secret;
use kinds::cluster_config::{PASSWORD_SECRET, SECRET_NAMESPACE};
use serde_json::json;
use shell::command;
use store_backup::target::Target;

use crate::catalog::CatalogReader;
use crate::cluster::VolumeClient;
use crate::error::{Error, Result};

const PASSWORD_KEY: &str = "password";

/// How the name of the Secret with another cluster's password starts.
pub(crate) const IMPORTED_PREFIX: &str = "ironclad-backup-password-";

/// Opens the repositories, objects and images that one cluster has backed up.
#[derive(Clone)]
pub struct Password(String);

impl Password {
    pub(crate) fn text(&self) -> &str {
        &self.0
    }

    /// Returns a secret that reveals neither the password nor the secret for another `purpose`.
    pub(crate) fn derive(&self, purpose: &str) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes()), purpose.as_bytes())
    }

    /// Returns a public name for it.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{:.16}", hex::encode(self.derive("id")))
    }

    /// Returns the age key for the files of one `purpose`.
    ///
    /// # Errors
    /// Only if age changes its format.
    pub fn age_identity(&self, purpose: &str) -> Result<Identity> {
        let prefix = bech32::Hrp::parse("AGE-SECRET-KEY-")?;
        let encoded =
            bech32::encode_upper::<bech32::Bech32>(prefix, self.derive(purpose).as_ref())?;
        encoded.parse().map_err(Error::AgeIdentity)
    }

    fn from_secret(secret: Secret) -> Result<Self> {
        let value = secret.data.and_then(|mut data| data.remove(PASSWORD_KEY)).unwrap_or_default();
        let text = String::from_utf8(value.0).unwrap_or_default();
        let name = secret.metadata.name.unwrap_or_default();

        if text.trim().is_empty() {
            return Err(Error::EmptyPassword {
                secret: Key::new(SECRET_NAMESPACE, &name),
                key: PASSWORD_KEY,
            });
        }
        Ok(text.trim().into())
    }

    /// Keeps a Secret of this name that exists already.
    async fn store(&self, cluster: &VolumeClient, name: &str) -> Result<()> {
        let secret = json!({
            "metadata": {"namespace": SECRET_NAMESPACE, "name": name},
            "stringData": {PASSWORD_KEY: self.0},
            "immutable": true,
        });
        cluster.create_if_missing::<Secret>(&client::json::from_value(secret)?).await
    }
}

impl From<&str> for Password {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

/// Returns the cluster's password, and generates it on first use.
///
/// # Errors
/// If the Secret has been deleted since a backup was taken.
pub async fn own(cluster: &VolumeClient, config: &BackupConfig) -> Result<Password> {
    if let Some(secret) = cluster.find(SECRET_NAMESPACE, PASSWORD_SECRET).await? {
        return Password::from_secret(secret);
    }

    if has_backups(cluster, config).await? {
        let remedy = command!(
            "kubectl create secret generic -n {} {} --from-file {}=FILE",
            SECRET_NAMESPACE,
            PASSWORD_SECRET,
            PASSWORD_KEY
        );
        return Err(Error::PasswordMissing { remedy: remedy.to_string() });
    }
    Password(hex::encode(rand::random::<[u8; 32]>())).store(cluster, PASSWORD_SECRET).await?;
    Password::from_secret(cluster.client.get(SECRET_NAMESPACE, PASSWORD_SECRET).await?)
}

/// Returns whether an existing volume has a backup.
async fn has_backups(cluster: &VolumeClient, config: &BackupConfig) -> Result<bool> {
    let volumes = cluster.volumes().await?;
    if volumes.is_empty() {
        return Ok(false);
    }

    let catalog = CatalogReader::default().read(&Target::open(config)?, "").await?;
    Ok(catalog
        .backups()
        .any(|(_, backup)| volumes.iter().any(|volume| volume.name() == backup.volume)))
}

/// Returns the cluster's password and the imported ones.
pub(crate) async fn all(cluster: &VolumeClient) -> Result<Vec<Password>> {
    let scope = Scope {
        namespace: SECRET_NAMESPACE.to_owned(),
        fields: "type=Opaque".to_owned(),
        ..Scope::default()
    };
    let (mut secrets, _) = cluster.client.list::<Secret>(&scope).await?;
    secrets.retain(|secret| {
        let name = secret.metadata.name.as_deref().unwrap_or_default();
        name == PASSWORD_SECRET || name.starts_with(IMPORTED_PREFIX)
    });
    secrets.into_iter().map(Password::from_secret).collect()
}

/// Lets the cluster restore what another one has backed up.
///
/// # Errors
/// If an API request fails.
pub async fn import(cluster: &VolumeClient, password: &Password) -> Result<()> {
    if all(cluster).await?.iter().any(|known| known.id() == password.id()) {
        return Ok(());
    }
    password.store(cluster, &format!("{IMPORTED_PREFIX}{}", password.id())).await
}

/// Returns the password that a backup of a cluster has.
///
/// # Errors
/// If the backup is older than the password.
pub async fn in_archive(backup: &store_backup::archive::Backup) -> Result<Password> {
    let objects = store_backup::namespace::read_objects(backup, SECRET_NAMESPACE).await?;
    let secret = objects
        .into_iter()
        .find(|object| object["kind"] == "Secret" && object["metadata"]["name"] == PASSWORD_SECRET);
    let secret = secret.ok_or(Error::BackupWithoutPassword)?;
    Password::from_secret(client::json::from_value(secret)?)
}
