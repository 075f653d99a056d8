//! Prepares the state of a backup for a cluster whose volumes have moved on since.
//!
//! Each local PersistentVolume comes back on hold. So no pod, on any node, starts on it before the
//! volume controller has found its newest copy. On a new host, each namespace also gets a request for the
//! objects of its newest recovery point, which holds its pods.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use bytes::Bytes;
use jiff::Timestamp;
use kinds::NamespaceRestore;
use kinds::restore::{HOLDS_PODS_LABEL, NamespaceRestoreSpec, RestoreOptions};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use storage_format::encryption::offline::OfflineEncryption;
use well_known::annotations::{POPULATE_FROM, RECOVERY};
use well_known::labels::VOLUME_NODE;

use super::stored_object::{decode, edit_object, encode};
use crate::archive::Backup;
use crate::namespace::load_keys;

/// The value of the annotation `ironclad.io/populate-from` that holds a volume for its recovery.
pub const RECOVERY_HOLD: &str = "recovery";

const VOLUMES_PREFIX: &[u8] = b"/registry/persistentvolumes/";
const NAMESPACES_PREFIX: &[u8] = b"/registry/namespaces/";
const RESTORES_PREFIX: &[u8] = b"/registry/ironclad.io/namespacerestores/";

/// The operations that must not run a second time, and the reports about another time.
const DROPPED_PREFIXES: [&[u8]; 6] = [
    b"/registry/ironclad.io/problems/",
    b"/registry/ironclad.io/clusterproblems/",
    b"/registry/ironclad.io/backupreports/",
    b"/registry/ironclad.io/clusterrecoverypoints/",
    RESTORES_PREFIX,
    b"/registry/ironclad.io/volumerestores/",
];

/// The value of the annotation `ironclad.io/recovery`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RecoveryOptions {
    /// The node of the host that a new one has replaced.
    pub replaced_node: Option<String>,
    /// The directory of the backup file, which may also have the backups of volumes.
    pub directory: Option<PathBuf>,
    /// Use the backups from before this time, instead of the newest data.
    pub time: Option<Timestamp>,
    /// Use those backups although nodes have or may have newer data.
    pub decline_newer: bool,
    /// The revision of the cluster's backup, until the namespace has the objects that match its data.
    pub objects_revision: Option<i64>,
}

impl RecoveryOptions {
    /// Returns the restore of a namespace that the flags of the cluster's restore stand for.
    #[must_use]
    pub fn request(&self, namespace: &str) -> NamespaceRestoreSpec {
        NamespaceRestoreSpec {
            namespace: namespace.to_owned(),
            directory: self.directory.as_ref().map(|dir| dir.display().to_string()),
            options: RestoreOptions {
                time: self.time.map(kinds::Time),
                decline_all: self.decline_newer,
                delete_unmanaged_pods: true,
                ..RestoreOptions::default()
            },
            ..NamespaceRestoreSpec::default()
        }
    }

    /// Returns the options for a namespace that the backup has with the objects of an earlier one, at `revision`.
    fn with_objects_of(&self, revision: Option<i64>) -> Self {
        Self { objects_revision: revision.or(self.objects_revision), ..self.clone() }
    }

    /// Returns the restore that gives a namespace its newest objects. A host that has survived goes back to
    /// the backup on purpose, and the objects of `kube-system` must fit the release that runs.
    fn catch_up(&self, namespace: &str, held_at: Option<i64>) -> Option<NamespaceRestore> {
        if (self.replaced_node.is_none() && held_at.is_none()) || namespace == "kube-system" {
            return None;
        }

        let after_revision = Some(held_at.or(self.objects_revision)?);
        let spec = NamespaceRestoreSpec { after_revision, ..self.request(namespace) };
        let mut restore = NamespaceRestore { spec, ..NamespaceRestore::default() };

        let uid = uuid::Uuid::new_v4().to_string();
        let prefix = format!("recovery-{namespace}-");
        let metadata = &mut restore.metadata;
        metadata.name = Some(format!("{prefix}{uid:.5}"));
        metadata.generate_name = Some(prefix);
        metadata.uid = Some(uid);
        metadata.generation = Some(1);
        metadata.labels = Some([(HOLDS_PODS_LABEL.to_owned(), namespace.to_owned())].into());
        Some(restore)
    }
}

/// Puts all local volumes of `backup` on hold, and replaces its requests for backups and restores.
pub(super) async fn hold(backup: &mut Backup, options: &RecoveryOptions) -> anyhow::Result<()> {
    // A KMS plugin may not run yet, and is rarely needed for PersistentVolumes.
    let encryption = load_keys(backup).await.ok().flatten();
    let held = held_namespaces(backup, encryption.as_ref()).await?;
    let now = apimachinery::time::format(daemon::Clock::system().now());
    let mut writes = Vec::new();

    for (key, value) in backup.state.entries() {
        if let Some(namespace) = key.strip_prefix(NAMESPACES_PREFIX)
            && let namespace = str::from_utf8(namespace)?
            && let Some(restore) = options.catch_up(namespace, held.get(namespace).copied())
        {
            let name = restore.metadata.name.as_deref().unwrap_or_default();
            let namespace_key = key;
            let key = [RESTORES_PREFIX, name.as_bytes()].concat();

            let mut object = serde_json::to_value(&restore)?;
            object["apiVersion"] = "ironclad.io/v1".into();
            object["kind"] = "NamespaceRestore".into();
            object["metadata"]["creationTimestamp"] = now.as_str().into();

            // The hold must not outlast its namespace.
            if let Ok(owner) = decode(namespace_key, value, encryption.as_ref()).await {
                let uid = &owner["metadata"]["uid"];
                object["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Namespace", "name": namespace, "uid": uid}]);
            }
            let value = encode(&key, &object, encryption.as_ref())?;
            writes.push((key.into(), Some(value)));
        }

        let new_value = if DROPPED_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            None
        } else if key.starts_with(VOLUMES_PREFIX) {
            let hold = |volume: &mut Value| hold_volume(volume, options, &held);
            let held = edit_object(key, value, encryption.as_ref(), hold).await;
            Some(held.with_context(|| format!("cannot read {}", String::from_utf8_lossy(key)))?)
        } else {
            continue;
        };
        writes.push((Bytes::copy_from_slice(key), new_value));
    }

    writes.into_iter().try_for_each(|(key, value)| backup.state.write(key, value))
}

/// Returns the namespaces that a restore on a new host still held when `backup` was taken, each with the revision
/// that its objects are from.
async fn held_namespaces(
    backup: &Backup,
    encryption: Option<&OfflineEncryption>,
) -> anyhow::Result<BTreeMap<String, i64>> {
    let mut held = BTreeMap::new();
    for (key, value) in backup.state.entries().filter(|(key, _)| key.starts_with(RESTORES_PREFIX)) {
        let restore = decode(key, value, encryption).await?;
        let namespace = restore["metadata"]["labels"][HOLDS_PODS_LABEL].as_str();
        held.extend(namespace.map(str::to_owned).zip(restore["spec"]["afterRevision"].as_i64()));
    }
    Ok(held)
}

fn hold_volume(volume: &mut Value, options: &RecoveryOptions, held: &BTreeMap<String, i64>) {
    if volume["metadata"]["labels"][VOLUME_NODE].is_string()
        && let Some(namespace) = volume["spec"]["claimRef"]["namespace"].as_str()
    {
        let options = json!(options.with_objects_of(held.get(namespace).copied()));
        let annotations = &mut volume["metadata"]["annotations"];
        annotations[POPULATE_FROM] = RECOVERY_HOLD.into();
        annotations[RECOVERY] = options.to_string().into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_host_asks_for_newer_objects() {
        for (replaced_node, namespace, held_at, expected) in [
            (Some("n1"), "shop", None, Some(7)),
            (Some("n1"), "kube-system", None, None),
            (None, "shop", None, None),
            // The backup is from a host on which the namespace still had the objects of an earlier one.
            (Some("n1"), "shop", Some(3), Some(3)),
            (None, "shop", Some(3), Some(3)),
        ] {
            let options = RecoveryOptions {
                replaced_node: replaced_node.map(str::to_owned),
                objects_revision: Some(7),
                ..RecoveryOptions::default()
            };
            let restore = options.catch_up(namespace, held_at);
            assert_eq!(restore.and_then(|restore| restore.spec.after_revision), expected);
        }
    }
}
