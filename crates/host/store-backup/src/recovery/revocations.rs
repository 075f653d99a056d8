//! Keeps a restore from undoing a revocation. See ADR 54.
//!
//! A backup cannot know what was revoked after it. The store that it replaces does, so its decisions
//! are carried over. Without that store, every credential that can be issued again is revoked.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use collect_btree::CollectBTree as _;
use host::data_dir::DataDir;
use host::settings::Settings;
use pki::key_rotation::{ROTATED_FILES, SERIAL_FILE};
use serde_json::Value;
use storage_format::encryption::offline::OfflineEncryption;
use store::offline::StoreState;

use super::stored_object::{decode, edit_object, encode};
use crate::archive::Backup;
use crate::contents::{self, PKI_DIR};
use crate::namespace::load_keys;
pub use plan::Revocations;
use plan::{Change, Objects};

/// Has a new random value after each restore that has undone revocations on purpose. A store knows all
/// that a backup does only if both have the same.
const TRUST_EPOCH_KEY: &[u8] = b"/ironclad/trust-epoch";

/// Returns the state that a restore of `backup` replaces, if it is known to be a later state of the
/// same cluster. It is not on a new host, in another copy of the cluster, or if the store is damaged.
pub(super) fn read_current(
    data_dir: &DataDir,
    store_dir: &Path,
    backup: &Backup,
) -> Option<Backup> {
    if !store::has_data(store_dir) {
        return None;
    }

    let state = StoreState::read_member(store_dir).ok()?;
    let current = contents::collect(data_dir, &Settings::load(data_dir).ok()?, state).ok()?;
    let is_later = current.manifest.restore_id == backup.manifest.restore_id
        && current.manifest.revision >= backup.manifest.revision
        && trust_epoch(&current.state) == trust_epoch(&backup.state);
    is_later.then_some(current)
}

fn trust_epoch(state: &StoreState) -> Option<&[u8]> {
    state.entries().find(|(key, _)| *key == TRUST_EPOCH_KEY).map(|(_, value)| value)
}

/// Records that `state` is restored with all its credentials, whichever were revoked later.
pub(super) fn begin_trust_epoch(state: &mut StoreState) -> anyhow::Result<()> {
    state.write(TRUST_EPOCH_KEY.into(), Some(uuid::Uuid::new_v4().to_string().into()))
}

/// Gives `backup` the CA and the service account key of the last rotation that this host or the
/// backup `rotated` has seen. Returns whether that is a later one.
pub(super) fn keep_rotated_keys(
    backup: &mut Backup,
    data_dir: &DataDir,
    rotated: Option<&Backup>,
) -> bool {
    let entry = |file: &str| format!("{PKI_DIR}/{file}");
    let serial = |files: &BTreeMap<String, Vec<u8>>| -> Option<i64> {
        String::from_utf8_lossy(files.get(&entry(SERIAL_FILE))?).trim().parse().ok()
    };

    let read = |file| Some((entry(file), std::fs::read(data_dir.pki().join(file)).ok()?));
    let own = ROTATED_FILES.into_iter().filter_map(read).collect_map();
    let is_complete = |files: &&BTreeMap<String, Vec<u8>>| {
        contents::REQUIRED_FILES.iter().all(|file| files.contains_key(*file))
    };

    let sources = rotated.map(|later| &later.files).into_iter().chain([&own]).filter(is_complete);
    let latest = sources.max_by_key(|files| serial(files));
    let Some(latest) = latest.filter(|files| serial(files) > serial(&backup.files)) else {
        return false;
    };

    for path in ROTATED_FILES.map(entry) {
        backup.files.remove(&path);
        backup.files.extend(latest.get(&path).map(|contents| (path, contents.clone())));
    }
    true
}

/// Changes the objects of `backup`, so that no credential works that does not in `current`.
pub(super) async fn apply(
    backup: &mut Backup,
    current: Option<&Backup>,
    has_later_keys: bool,
) -> anyhow::Result<Revocations> {
    let current = match current {
        Some(current) => Some(read_objects(current).await),
        None => None,
    };
    let plan = plan::plan(&read_objects(backup).await, current.as_ref(), has_later_keys);

    let encryption = load_keys(backup).await.ok().flatten();
    let stored = backup.state.entries().collect_map();
    let mut writes = Vec::new();
    for (key, change) in plan.changes {
        let value = match (&change, stored.get(key.as_bytes())) {
            (Change::Replace(object), _) => {
                Some(encode(key.as_bytes(), object, encryption.as_ref())?)
            }
            (Change::Metadata(field, value), Some(stored)) => {
                let edit = |object: &mut Value| {
                    object["metadata"][field] = value.clone();
                };
                Some(edit_object(key.as_bytes(), stored, encryption.as_ref(), edit).await?)
            }
            (Change::Delete | Change::Metadata(..), _) => None,
        };
        writes.push((key, value));
    }

    for (key, value) in writes {
        backup.state.write(key.into(), value)?;
    }

    if !plan.new_uids.is_empty() {
        update_owners(&mut backup.state, &plan.new_uids, encryption.as_ref()).await?;
    }
    Ok(plan.revocations)
}

/// Gives owner references the `new_uids`, so that the garbage collector deletes no dependent.
async fn update_owners(
    state: &mut StoreState,
    new_uids: &BTreeMap<String, Value>,
    encryption: Option<&OfflineEncryption>,
) -> anyhow::Result<()> {
    let update = |object: &mut Value| {
        let owners = object.pointer_mut("/metadata/ownerReferences").and_then(Value::as_array_mut);
        for owner in owners.into_iter().flatten() {
            if let Some(new) = owner["uid"].as_str().and_then(|old| new_uids.get(old)) {
                owner["uid"] = new.clone();
            }
        }
    };

    // Some keys hold no object.
    let mut writes = Vec::new();
    for (key, stored) in state.entries() {
        if let Ok(value) = edit_object(key, stored, encryption, update).await
            && value != stored
        {
            writes.push((key.to_vec(), value));
        }
    }
    writes.into_iter().try_for_each(|(key, value)| state.write(key.into(), Some(value)))
}

/// Returns the objects that decide which credentials are valid.
async fn read_objects(backup: &Backup) -> Objects {
    let encryption = load_keys(backup).await.ok().flatten();
    let mut objects = Objects::default();

    for (key, value) in backup.state.entries() {
        let path = String::from_utf8_lossy(key);
        if Objects::is_relevant(&path) {
            objects.insert(&path, decode(key, value, encryption.as_ref()).await.ok());
        }
    }
    objects
}
