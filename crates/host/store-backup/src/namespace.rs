//! Reads the objects of one namespace or resource from a backup.

use anyhow::{Context as _, ensure};
use host::data_dir::ENCRYPTION_KEY_FILE;
use serde_json::Value;
use storage_format::encryption::offline::OfflineEncryption;
use wire::mvccpb::KeyValue;

use crate::archive::Backup;
use crate::contents::{PKI_DIR, named_file_entry};

/// Returns the Namespace `name` and the objects in it, decrypted, as they were stored.
///
/// # Errors
/// If the backup has no such namespace, or one of its objects cannot be decrypted or decoded.
pub async fn read_objects(backup: &Backup, name: &str) -> anyhow::Result<Vec<Value>> {
    // A key ends with `NAMESPACE/NAME`. A resource may have the namespace's name too.
    let mut objects = read_keys(backup, |key| key.rsplit('/').nth(1) == Some(name)).await?;
    objects.retain(|object| object["metadata"]["namespace"] == name);
    objects.extend(
        read_keys(backup, |key| key.strip_prefix("/registry/namespaces/") == Some(name)).await?,
    );

    ensure!(!objects.is_empty(), "the backup has no namespace {name:?}");
    Ok(objects)
}

/// Returns the objects whose keys start with `/registry/RESOURCE/`.
///
/// # Errors
/// If one cannot be decrypted or decoded.
pub async fn read_resource(backup: &Backup, resource: &str) -> anyhow::Result<Vec<Value>> {
    let prefix = format!("/registry/{resource}/");
    if !backup.state.entries().any(|(key, _)| key.starts_with(prefix.as_bytes())) {
        return Ok(Vec::new());
    }
    read_keys(backup, |key| key.starts_with(&prefix)).await
}

async fn read_keys(
    backup: &Backup,
    is_wanted: impl Fn(&str) -> bool,
) -> anyhow::Result<Vec<Value>> {
    let encryption = load_keys(backup).await.context("cannot load the backup's encryption keys")?;
    let mut objects = Vec::new();

    for (key, value) in backup.state.entries() {
        let path = String::from_utf8_lossy(key);
        if !is_wanted(&path) {
            continue;
        }

        let mut record = KeyValue {
            key: key.to_vec().into(),
            value: value.to_vec().into(),
            ..KeyValue::default()
        };
        if let Some(encryption) = &encryption {
            encryption
                .decrypt(&mut record)
                .await
                .with_context(|| format!("cannot decrypt {path}"))?;
        }

        let Some(stored) = storage_format::codec::decode_stored_object(key, &record.value)? else {
            continue;
        };
        objects.push(serde_json::from_slice(&stored.json)?);
    }
    Ok(objects)
}

pub(crate) async fn load_keys(backup: &Backup) -> anyhow::Result<Option<OfflineEncryption>> {
    let setting = ["apiserver", "encryption", "provider_config"].map(String::from);
    let entries = [named_file_entry(&setting), format!("{PKI_DIR}/{ENCRYPTION_KEY_FILE}")];
    let Some(config) = entries.iter().find_map(|entry| backup.files.get(entry)) else {
        return Ok(None);
    };

    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, config)?;
    OfflineEncryption::load(file.path()).await.map(Some)
}
