//! Lists a target, and reads its manifests.

use std::collections::HashMap;
use std::sync::Arc;

use client::Key;
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::recovery_point::Trigger;
use object_store::ObjectMeta as StoredFile;
use parking_lot::Mutex;
use serde::Deserialize;
use store_backup::target::Target;

use super::{
    CHECKS_DIR, Catalog, CheckRecord, FileInfo, IMAGES_DIR, LEGACY_INDEX_DIR, POINTS_DIR, Point,
    REPOSITORIES_DIR, RepositoryState, TOMBSTONES_DIR, VolumeBackup,
};
use crate::error::Result;

/// A larger file beside the manifests is not ours.
const MAX_FILE_BYTES: u64 = 256 << 20;
const MAX_CACHED_FILES: usize = 50_000;
/// The fewest characters in the ID of a point.
const MIN_ID_CHARS: usize = 36;

/// An entry of the index of 0.2.0.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LegacyBackup {
    snapshot: String,
    created_at: Timestamp,
    trigger: Trigger,
    volume: String,
    node: String,
    claim: PersistentVolumeClaim,
}

impl From<LegacyBackup> for Point {
    fn from(legacy: LegacyBackup) -> Self {
        let LegacyBackup { snapshot, created_at, trigger, volume, node, claim } = legacy;
        let key = Key::from_meta(&claim.metadata);
        let repository = format!("{key}/{volume}");

        Self {
            id: snapshot.clone(),
            name: format!("volume-{snapshot:.8}"),
            created_at,
            trigger,
            namespace: ObjectMeta { name: Some(key.namespace), ..ObjectMeta::default() },
            volumes: vec![VolumeBackup {
                claim,
                volume,
                node,
                repository,
                snapshot,
                captured_at: created_at,
                ..VolumeBackup::default()
            }],
            ..Self::default()
        }
    }
}

/// What a file beside the manifests is.
#[derive(Debug, Clone)]
enum Contents {
    Manifest(Arc<Point>),
    /// The objects of a point, with this digest.
    Objects(String),
    Unknown,
}

/// Reads catalogs. It lists the target each time, and downloads a manifest only if that has changed.
#[derive(Debug, Default)]
pub struct CatalogReader {
    cache: Mutex<HashMap<String, (StoredFile, Contents)>>,
}

pub(crate) fn sha256(data: &[u8]) -> String {
    hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, data))
}

/// Returns whether restic could have chosen this file name.
pub(crate) fn is_digest(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl CatalogReader {
    /// Reads what `target` has of a namespace, or of all if that is empty.
    ///
    /// # Errors
    /// If the target fails. A stray or damaged file is part of the result.
    pub async fn read(&self, target: &Target, namespace: &str) -> Result<Catalog> {
        let catalog = self.read_once(target, namespace).await?;

        // Retention may have deleted files between two listings.
        let seems_damaged = catalog.backups().any(|(_, backup)| catalog.is_damaged(backup));
        if seems_damaged { self.read_once(target, namespace).await } else { Ok(catalog) }
    }

    /// A file is read before those that were written before it, so a running backup loses none.
    async fn read_once(&self, target: &Target, namespace: &str) -> Result<Catalog> {
        let mut catalog = Catalog { location: target.location.clone(), ..Catalog::default() };
        for dir in [POINTS_DIR, LEGACY_INDEX_DIR] {
            for file in target.list_files(&format!("{dir}/{namespace}")).await? {
                self.add_manifest(&mut catalog, target, file).await?;
            }
        }
        super::order::sort(&mut catalog.points);

        for file in target.list_files(&format!("{CHECKS_DIR}/{namespace}")).await? {
            let name = file
                .location
                .as_ref()
                .split_once('/')
                .and_then(|(_, name)| name.strip_suffix(".json"));
            match name {
                Some(name) => {
                    catalog.repositories.entry(name.to_owned()).or_default().record =
                        read_record(target, name).await?
                }
                None => catalog.stray_files.push(file.location.into()),
            }
        }
        add_repositories(&mut catalog, target, namespace).await?;

        if catalog.points.iter().any(|point| !point.images.is_empty()) {
            let blobs = target.list_files(IMAGES_DIR).await?;
            catalog.images =
                blobs.into_iter().map(|file| (file.location.into(), file.size)).collect_map();
        }
        Ok(catalog)
    }

    async fn add_manifest(
        &self,
        catalog: &mut Catalog,
        target: &Target,
        file: StoredFile,
    ) -> Result<()> {
        let path = file.location.to_string();
        match self.contents(target, &file).await? {
            None => {}
            Some(Contents::Manifest(point)) => catalog.points.push(point),
            Some(Contents::Objects(digest)) => drop(catalog.objects.insert(path, digest)),
            Some(Contents::Unknown) => {
                let is_id = |id: &str| {
                    id.len() >= MIN_ID_CHARS
                        && id.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
                };
                if file
                    .location
                    .filename()
                    .and_then(|name| name.strip_suffix(".json"))
                    .is_some_and(is_id)
                {
                    catalog.damaged_manifests.insert(
                        path.clone(),
                        Timestamp::from_second(file.last_modified.timestamp())?,
                    );
                }
                catalog.stray_files.push(path);
            }
        }
        Ok(())
    }

    /// Returns `None` if the file has just been deleted.
    async fn contents(&self, target: &Target, file: &StoredFile) -> Result<Option<Contents>> {
        let path = file.location.as_ref();
        let extension = file.location.extension();
        if file.size > MAX_FILE_BYTES || !matches!(extension, Some("json" | "objects")) {
            return Ok(Some(Contents::Unknown));
        }

        let key = format!("{}/{path}", target.location);
        if let Some((cached, contents)) = self.cache.lock().get(&key)
            && cached == file
        {
            return Ok(Some(contents.clone()));
        }

        let Some(data) = target.read(path).await? else { return Ok(None) };
        let point = if path.starts_with(LEGACY_INDEX_DIR) {
            serde_json::from_slice::<LegacyBackup>(&data).map(Point::from)
        } else {
            serde_json::from_slice(&data)
        };
        let contents = match point {
            Ok(point) if point.manifest_path() == path => Contents::Manifest(Arc::new(point)),
            _ if extension == Some("objects") => Contents::Objects(sha256(&data)),
            _ => Contents::Unknown,
        };

        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED_FILES {
            cache.clear();
        }
        cache.insert(key, (file.clone(), contents.clone()));
        Ok(Some(contents))
    }
}

/// Lists one repository.
pub(crate) async fn read_repository(target: &Target, name: &str) -> Result<RepositoryState> {
    let record = read_record(target, name).await?;
    let mut catalog = Catalog::default();
    add_repositories(&mut catalog, target, name).await?;
    Ok(RepositoryState { record, ..catalog.repositories.remove(name).unwrap_or_default() })
}

/// A missing or damaged record only causes another check.
async fn read_record(target: &Target, name: &str) -> Result<CheckRecord> {
    let json = target.read(&format!("{CHECKS_DIR}/{name}.json")).await?;
    Ok(serde_json::from_slice(&json.unwrap_or_default()).unwrap_or_default())
}

async fn add_repositories(catalog: &mut Catalog, target: &Target, prefix: &str) -> Result<()> {
    for file in target.list_files(&format!("{REPOSITORIES_DIR}/{prefix}")).await? {
        let parts = Vec::from_iter(file.location.as_ref().split('/').skip(1));
        let (name, inner) = parts.split_at(parts.len().min(3));
        let repository = catalog.repositories.entry(name.join("/"));

        let is_restic_file = match inner {
            ["locks", _] => continue,
            [TOMBSTONES_DIR, snapshot] if is_digest(snapshot) => {
                repository.or_default().tombstones.insert((*snapshot).to_owned());
                continue;
            }
            ["index" | "keys" | "snapshots", name] | ["data", _, name] => is_digest(name),
            _ => inner == ["config"],
        };

        if is_restic_file {
            let info =
                FileInfo { bytes: file.size, modified_seconds: file.last_modified.timestamp() };
            repository.or_default().files.insert(inner.join("/"), info);
        } else {
            catalog.stray_files.push(file.location.to_string());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::catalog::Integrity;

    #[tokio::test]
    async fn backup_of_0_2_0_is_read_beside_stray_and_damaged_files() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::in_directory(dir.path()).unwrap();
        let snapshot = sha256(b"");
        let entry = json!({
            "snapshot": snapshot, "createdAt": "2026-12-31T00:00:00Z", "trigger": "manual",
            "volume": "pvc-1", "node": "n1", "claim": {"metadata": {"namespace": "shop", "name": "db"}},
        });

        for (path, data) in [
            (format!("volume-index/shop/db/pvc-1/{snapshot}.json"), entry.to_string()),
            (format!("volumes/shop/db/pvc-1/snapshots/{snapshot}"), String::new()),
            (format!("recovery-points/shop/{snapshot}.json"), "{".to_owned()),
            ("volume-index/.DS_Store".to_owned(), String::new()),
            ("volumes/shop/db/pvc-1/keys/Thumbs.db".to_owned(), String::new()),
        ] {
            target.write(&path, data.into()).await.unwrap();
        }

        let catalog = CatalogReader::default().read(&target, "").await.unwrap();
        assert_eq!(
            catalog.integrity(catalog.points[0].backup_of("db").unwrap()),
            Integrity::Unchecked
        );
        assert_eq!((catalog.stray_files.len(), catalog.damaged_manifests.len()), (3, 1));
    }
}
