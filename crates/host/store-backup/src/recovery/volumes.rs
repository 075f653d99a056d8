//! Prepares the state of a backup for a cluster whose volumes have moved on since.
//!
//! Each local PersistentVolume comes back on hold. So no pod, on any node, starts on it before the
//! volume controller has found its newest copy.

use std::path::PathBuf;

use anyhow::Context as _;
use bytes::Bytes;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use well_known::annotations::{POPULATE_FROM, RECOVERY};
use well_known::labels::VOLUME_NODE;

use super::stored_object::edit_object;
use crate::archive::Backup;
use crate::namespace::load_keys;

/// The value of the annotation `ironclad.io/populate-from` that holds a volume for its recovery.
pub const RECOVERY_HOLD: &str = "recovery";

const VOLUMES_PREFIX: &[u8] = b"/registry/persistentvolumes/";

/// The operations that must not run a second time, and the reports about another time.
const DROPPED_PREFIXES: [&[u8]; 6] = [
    b"/registry/ironclad.io/problems/",
    b"/registry/ironclad.io/clusterproblems/",
    b"/registry/ironclad.io/backupreports/",
    b"/registry/ironclad.io/clusterrecoverypoints/",
    b"/registry/ironclad.io/namespacerestores/",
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

/// Puts all local volumes of `backup` on hold, and drops its requests for backups and restores.
pub(super) async fn hold(backup: &mut Backup, options: &RecoveryOptions) -> anyhow::Result<()> {
    // A KMS plugin may not run yet, and is rarely needed for PersistentVolumes.
    let encryption = load_keys(backup).await.ok().flatten();
    let options = serde_json::to_string(options)?;
    let mut writes = Vec::new();

    for (key, value) in backup.state.entries() {
        let new_value = if DROPPED_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            None
        } else if key.starts_with(VOLUMES_PREFIX) {
            let hold = |volume: &mut Value| hold_volume(volume, &options);
            let held = edit_object(key, value, encryption.as_ref(), hold).await;
            Some(held.with_context(|| format!("cannot read {}", String::from_utf8_lossy(key)))?)
        } else {
            continue;
        };
        writes.push((Bytes::copy_from_slice(key), new_value));
    }

    writes.into_iter().try_for_each(|(key, value)| backup.state.write(key, value))
}

/// `options` is the JSON of the [`RecoveryOptions`].
fn hold_volume(volume: &mut Value, options: &str) {
    if volume["metadata"]["labels"][VOLUME_NODE].is_string()
        && volume["spec"]["claimRef"].is_object()
    {
        let annotations = &mut volume["metadata"]["annotations"];
        annotations[POPULATE_FROM] = RECOVERY_HOLD.into();
        annotations[RECOVERY] = options.into();
    }
}
