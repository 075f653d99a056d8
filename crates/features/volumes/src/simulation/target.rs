//! What restic and the maintenance steps do to a target.

use std::sync::Arc;

use jiff::Timestamp;

use crate::backups::retention::Step;
use crate::catalog::{Catalog, FileInfo, RepositoryState, VolumeBackup};

/// The pack that all snapshots of a repository need. restic never writes it again.
const SHARED_PACK: &str = "data/first";

fn snapshot_file(id: &str) -> String {
    format!("snapshots/{id}")
}

pub(super) fn is_restorable(target: &Catalog, backup: &VolumeBackup) -> bool {
    target.repositories.get(&backup.repository).is_some_and(|repository| {
        repository.files.contains_key(SHARED_PACK)
            && repository.files.contains_key(&snapshot_file(&backup.snapshot))
    })
}

pub(super) fn upload(target: &mut Catalog, backup: &VolumeBackup) {
    let repository =
        target.repositories.entry(backup.repository.clone()).or_insert_with(|| RepositoryState {
            files: [(SHARED_PACK.to_owned(), FileInfo::default())].into(),
            ..RepositoryState::default()
        });
    repository.files.insert(snapshot_file(&backup.snapshot), FileInfo::default());
    check(repository, backup.captured_at);
}

fn check(repository: &mut RepositoryState, now: Timestamp) {
    let record = &mut repository.record;
    record.damage = (!repository.files.contains_key(SHARED_PACK)).then(String::new);
    record.files.clone_from(&repository.files);
    record.checked_at = Some(now);
}

pub(super) fn lose_file(target: &mut Catalog, index: usize) {
    let count = target.repositories.len().max(1);
    if let Some(repository) = target.repositories.values_mut().nth(index % count) {
        let files = &mut repository.files;
        if let Some(path) = files.keys().cycle().nth(index / count).cloned() {
            files.remove(&path);
        }
    }
}

pub(super) fn maintain(target: &mut Catalog, step: Step, now: Timestamp) {
    let repositories = &mut target.repositories;
    let mut expired = Vec::new();

    match step {
        Step::Check { repository } => check(repositories.get_mut(&repository).unwrap(), now),
        Step::MarkUnused { repository, since } => {
            repositories.get_mut(&repository).unwrap().record.unused_since = since
        }
        Step::ExpireVolumes { point, volumes } => {
            let stored = target.points.iter_mut().find(|stored| stored.id == point.id).unwrap();
            expired.extend(
                Arc::make_mut(stored)
                    .volumes
                    .extract_if(.., |backup| volumes.contains(&backup.volume)),
            );
        }
        Step::ExpirePoint(point) => {
            expired.clone_from(&point.volumes);
            target.points.retain(|stored| stored.id != point.id);
        }
        Step::Forget { repository, snapshots } => {
            let repository = repositories.get_mut(&repository).unwrap();
            for snapshot in snapshots {
                repository.files.remove(&snapshot_file(&snapshot));
                repository.tombstones.remove(&snapshot);
            }
            check(repository, now);
        }
        Step::Delete { repository } => drop(repositories.remove(&repository)),
    }

    for backup in expired {
        repositories.entry(backup.repository).or_default().tombstones.insert(backup.snapshot);
    }
}
