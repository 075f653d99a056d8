//! The cluster's layer of a host's configuration: its copy of the `ClusterConfig`. See ADR 49.
//!
//! The host agent keeps the copy in `cluster-config.json`, so that the host starts without an API
//! server. Until there is one, the host's own layers apply, and give a new cluster its values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use client::Client;
use daemon::config::entry::{self, Entry, Source};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kinds::cluster_config::{
    ClusterSettings, KEYS, Revision, SECRET_KEYS, SECRET_NAME_KEY, SECRET_NAMESPACE, Values,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{BackupConfig, ClusterSection};
use crate::data_dir::{DataDir, write_if_changed};

/// How long a host's daemons may take to run with new values, before it goes back.
pub const START_TIMEOUT: Duration = Duration::from_secs(300);

/// Stands for the contents of a file that cannot be read. It differs from any value of the cluster.
const UNREADABLE: Value = Value::Null;

/// Which of the cluster's values override a host's own.
#[derive(Debug, Clone, Default)]
pub enum ClusterLayer {
    /// Those in the [`SharedRecord`].
    #[default]
    Recorded,
    /// These, to check them.
    Candidate(Box<SharedValues>),
    /// None, to recover with other credentials than the cluster had.
    Omitted,
}

/// A revision of the `ClusterConfig`, as one host applies it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SharedValues {
    /// The settings.
    pub revision: Revision,
    /// The Secret that they name. A worker has none.
    pub secret: SecretCopy,
    /// Whether the host takes no backups, and so leaves out their settings.
    pub is_worker: bool,
    /// The keys that do not apply to this host. See [`super::release_0_2`].
    pub kept_keys: BTreeSet<String>,
}

/// The contents of the backup's Secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SecretCopy {
    /// Its resource version.
    pub version: String,
    /// Its values, by the keys of [`SECRET_KEYS`].
    pub data: BTreeMap<String, String>,
}

impl fmt::Debug for SecretCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.data.keys()).finish()
    }
}

/// Why the Secret of a revision cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// It does not exist.
    #[error("the Secret {SECRET_NAMESPACE}/{0} does not exist")]
    Missing(String),
    /// A misspelled `passphrase` must not leave backups unencrypted.
    #[error(
        "the Secret {SECRET_NAMESPACE}/{name} has the key {key:?}. It may have access_key_id, \
         secret_access_key, ca.crt and passphrase, each with text"
    )]
    InvalidKey {
        /// The name of the Secret.
        name: String,
        /// The key.
        key: String,
    },
    /// The request has failed.
    #[error("cannot read the backup's Secret: {0}")]
    Unavailable(#[from] client::Error),
}

impl SharedValues {
    /// Returns what a worker applies of `revision`.
    #[must_use]
    pub fn for_worker(revision: Revision) -> Self {
        Self { revision, is_worker: true, ..Self::default() }
    }

    /// Returns what a control-plane host applies of `revision`.
    ///
    /// # Errors
    /// If the revision's Secret cannot be used.
    pub async fn with_secret(revision: Revision, client: &Client) -> Result<Self, SecretError> {
        let name = revision.settings.backup.secret_name.clone();
        let mut values = Self { revision, ..Self::default() };
        if name.is_empty() {
            return Ok(values);
        }

        let secret = match client.get::<Secret>(SECRET_NAMESPACE, &name).await {
            Err(error) if error.is_not_found() => return Err(SecretError::Missing(name)),
            found => found?,
        };
        values.secret.version = secret.metadata.resource_version.unwrap_or_default();

        for (key, bytes) in secret.data.unwrap_or_default() {
            let is_known = SECRET_KEYS.iter().any(|(_, known)| *known == key);
            match String::from_utf8(bytes.0) {
                Ok(text) if is_known && !text.is_empty() => values.secret.data.insert(key, text),
                _ => return Err(SecretError::InvalidKey { name, key }),
            };
        }
        Ok(values)
    }

    /// Splits the result of [`values_of`] into a spec and a Secret, which has no name yet.
    ///
    /// # Errors
    /// If a file was unreadable, or a value has the wrong type.
    pub fn from_values(values: &Values) -> anyhow::Result<Self> {
        let mut shared = Self::default();
        shared.revision.settings = serde_json::from_value(ClusterSettings::merge_patch(values))?;

        for (key, secret_key) in SECRET_KEYS {
            match values.get(key).map(Value::as_str) {
                None | Some(Some("")) => {}
                Some(Some(text)) => drop(shared.secret.data.insert(secret_key.into(), text.into())),
                Some(None) => bail!("cannot read the file that {key} names"),
            }
        }
        Ok(shared)
    }

    /// Returns the cluster-wide values among a host's `entries`.
    pub(super) fn from_entries(entries: &[Entry]) -> anyhow::Result<Self> {
        Self::from_values(&values_in(entries)?)
    }

    /// Returns the values in the form of [`values_of`], including those of the kept keys.
    #[must_use]
    pub fn values(&self) -> Values {
        let mut values = self.revision.settings.values();
        values.remove(SECRET_NAME_KEY);

        for (key, secret_key) in SECRET_KEYS {
            let text = self.secret.data.get(secret_key).cloned().unwrap_or_default();
            values.insert(key.to_owned(), text.into());
        }

        if self.is_worker {
            values.retain(|key, _| !key.starts_with("backup."));
        }
        values
    }

    /// Returns the keys for which a host with the `running` values must restart.
    #[must_use]
    pub fn changed_keys(&self, running: &Values) -> Vec<String> {
        let mut values = self.values();
        values
            .retain(|key, value| !self.kept_keys.contains(key) && running.get(key) != Some(value));
        values.into_keys().collect()
    }

    /// Writes the files that the settings name: the passphrase, and the bucket's CA.
    ///
    /// # Errors
    /// If one cannot be written.
    pub fn write_files(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        for (key, secret_key) in SECRET_KEYS {
            if is_file_key(key)
                && let Some(text) = self.secret.data.get(secret_key)
            {
                daemon::private_files::create_dir(&data_dir.backup_secrets_dir())?;
                write_if_changed(&self.file_of(key, data_dir), text)?;
            }
        }
        Ok(())
    }

    /// Each version has its own files, so that a check does not replace those that are in use.
    fn file_of(&self, key: &str, data_dir: &DataDir) -> PathBuf {
        data_dir.backup_secrets_dir().join(format!("{}.{key}", self.secret.version))
    }

    /// Returns the layer to stack on the host's `own` entries.
    pub(super) fn entries(&self, own: &[Entry], data_dir: &DataDir) -> anyhow::Result<Vec<Entry>> {
        let defaults = Self::default().values();
        let mut entries = Vec::new();

        // A host whose own target was removed must not fall back to local, unencrypted backups.
        let has_own_target = own.iter().any(|entry| is_target_key(&entry.key()));
        let is_kept =
            |key: &str| self.kept_keys.contains(key) && (has_own_target || !is_target_key(key));

        for (key, mut value) in self.values() {
            let is_default =
                defaults.get(&key) == Some(&value) && own.iter().all(|entry| entry.key() != key);
            if is_default || is_kept(&key) {
                continue;
            }

            if is_file_key(&key) && value != "" {
                value = serde_json::to_value(self.file_of(&key, data_dir))?;
            }
            entries.push(Entry::new(&key, toml::Value::try_from(value)?, Source::Cluster));
        }
        Ok(entries)
    }
}

/// The contents of `cluster-config.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedRecord {
    /// The last values with which the host has worked.
    pub accepted: Option<SharedValues>,
    /// The values that the host is starting with, until it accepts or rejects them.
    pub attempt: Option<Attempt>,
    /// The last values with which it did not start.
    pub rejected: Option<Rejection>,
}

/// A start with new values.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Attempt {
    /// The new values.
    pub values: SharedValues,
    /// When the host began to restart.
    pub start_time: Timestamp,
    /// The daemons that did not run before either, and so say nothing about the values.
    #[serde(default)]
    pub broken_daemons: BTreeSet<String>,
    /// The daemons that were healthy before, and must be again.
    #[serde(default)]
    pub healthy_daemons: BTreeSet<String>,
}

impl Attempt {
    /// Returns how long the attempt has lasted.
    #[must_use]
    pub fn age(&self, now: Timestamp) -> Duration {
        now.duration_since(self.start_time).try_into().unwrap_or_default()
    }
}

/// Values with which a host did not start. It tries them again only after `ironclad restart`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rejection {
    /// The values.
    pub values: SharedValues,
    /// What went wrong.
    pub message: String,
}

impl SharedRecord {
    /// Reads the file. A missing one has no values.
    ///
    /// # Errors
    /// If the file is unreadable or damaged.
    pub fn read(data_dir: &DataDir) -> anyhow::Result<Self> {
        super::read_json(&data_dir.cluster_config_file())
    }

    /// Saves the record, after the files that it names.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub fn write(&self, data_dir: &DataDir) -> anyhow::Result<()> {
        self.in_effect().map_or(Ok(()), |values| values.write_files(data_dir))?;
        let json = serde_json::to_string_pretty(self)?;
        write_if_changed(&data_dir.cluster_config_file(), &json).map(drop)
    }

    /// Returns the values that the next start uses.
    #[must_use]
    pub fn in_effect(&self) -> Option<&SharedValues> {
        self.attempt.as_ref().map(|attempt| &attempt.values).or(self.accepted.as_ref())
    }

    /// Returns the record of a host that works with `values`.
    #[must_use]
    pub fn accepting(&self, values: SharedValues) -> Self {
        Self { accepted: Some(values), attempt: None, rejected: self.rejected.clone() }
    }

    /// Returns the record of a host whose attempt has failed.
    #[must_use]
    pub fn rejecting(&self, message: String) -> Self {
        let values = self.attempt.as_ref().map(|attempt| attempt.values.clone());
        let rejected = values.map(|values| Rejection { values, message });
        Self { accepted: self.accepted.clone(), attempt: None, rejected }
    }
}

/// Returns whether a key concerns the bucket of the backups, or their encryption.
#[must_use]
pub fn is_target_key(key: &str) -> bool {
    key.starts_with("backup.s3.")
        || ["backup.recipients", "backup.passphrase_file", SECRET_NAME_KEY].contains(&key)
}

/// Returns whether the value of a key is a path, whose contents the cluster shares.
fn is_file_key(key: &str) -> bool {
    key.ends_with("_file")
}

/// Returns the cluster-wide values of a host's sections, with the contents of files in place of
/// their paths.
#[must_use]
pub fn values_of(cluster: &ClusterSection, backup: &BackupConfig) -> Values {
    let sections = json!({
        "cluster": serde_json::to_value(cluster).unwrap_or_default(),
        "backup": serde_json::to_value(backup).unwrap_or_default(),
    });
    let keys = KEYS.map(|(key, _)| key).into_iter().chain(SECRET_KEYS.map(|(key, _)| key));

    let mut values = Values::new();
    for key in keys {
        let Some(value) = sections.pointer(&format!("/{}", key.replace('.', "/"))) else {
            continue;
        };
        let value = match value.as_str() {
            Some(path) if is_file_key(key) && !path.is_empty() => {
                std::fs::read_to_string(path).map_or(UNREADABLE, Value::from)
            }
            _ => value.clone(),
        };
        values.insert(key.to_owned(), value);
    }
    values
}

fn values_in(entries: &[Entry]) -> anyhow::Result<Values> {
    let mut cluster: ClusterSection = entry::build(Some("cluster"), entries)?;
    cluster.normalize();
    Ok(values_of(&cluster, &entry::build(Some("backup"), entries)?))
}

/// Returns the host's `own` entries that have no effect, because `shared` has other values.
pub(super) fn overridden(own: &[Entry], shared: &SharedValues) -> anyhow::Result<Vec<Entry>> {
    let values = values_in(own)?;
    let given = |key: &String| {
        let entry = own.iter().rfind(|entry| entry.key() == *key)?;
        if matches!(entry.source, Source::Recorded(_)) { None } else { Some(entry.clone()) }
    };
    Ok(shared.changed_keys(&values).iter().filter_map(given).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_and_file_have_the_same_defaults() {
        let of_file = values_of(&ClusterSection::default(), &BackupConfig::default());
        assert_eq!(SharedValues::default().values(), of_file);
    }

    #[test]
    fn target_is_never_shared_without_its_passphrase() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "correct horse").unwrap();
        let backup =
            BackupConfig { passphrase_file: Some(file.path().into()), ..Default::default() };
        let share = || SharedValues::from_values(&values_of(&ClusterSection::default(), &backup));

        let shared = share().unwrap();
        assert_eq!(shared.secret.data["passphrase"], "correct horse");
        assert!(!format!("{shared:?} {}", json!(shared.revision)).contains("horse"));

        drop(file);
        assert!(share().unwrap_err().to_string().contains("backup.passphrase_file"));
    }
}
