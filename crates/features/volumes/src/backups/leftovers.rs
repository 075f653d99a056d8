//! Finds data of a volume that no backup has, on another node than the volume's.
//!
//! A restore passes over it if that node was down, or had joined after the cluster's backup.

use client::Key;
use collect_btree::CollectBTree as _;
use kinds::backup_report::{Check, CheckState};
use kinds::condition::printable;
use shell::command;
use volume_inventory::BoundVolume;
use volume_inventory::copies::{self, NodeCopies, copy_id};
use wire::apiserver::VolumeCopy;
use wire::apiserver::volume_copy::State;

use crate::catalog::Catalog;
use crate::cluster::VolumeClient;
use crate::error::Result;
use crate::restores::survey::VolumeInfo;

/// Returns the row of `ironclad status`, if there is such data.
pub(super) async fn check(
    cluster: &VolumeClient,
    volumes: &[BoundVolume],
    copies: &NodeCopies,
    catalogs: &[Catalog],
) -> Result<Option<Check>> {
    // A move has two copies, and a recovery reports its doubts itself.
    let bound = volumes.iter().map(|bound| &bound.volume);
    let settled = bound.filter(|volume| volume.has_data() && !volume.is_locked());
    let mut suspects = Vec::from_iter(settled.map(|volume| VolumeInfo {
        name: volume.name().to_owned(),
        node: volume.node.clone(),
        claim: volume.claim.clone(),
        ..VolumeInfo::default()
    }));
    suspects.retain(|volume| leftovers(volume, copies).next().is_some());
    if suspects.is_empty() {
        return Ok(None);
    }

    // An earlier claim of the same name may have left a volume that is retained on purpose.
    let mut retained = cluster.volumes().await?;
    retained.retain(|volume| suspects.iter().all(|suspect| suspect.name != volume.name()));

    for namespace in suspects.iter().map(|volume| volume.claim.namespace.as_str()).collect_set() {
        let mut scanned =
            copies::ask_nodes(&cluster.client, &cluster.data, Some(namespace)).await?;
        for copies in scanned.by_node.values_mut() {
            copies.retain(|copy| retained.iter().all(|volume| volume.name() != copy.volume_id));
        }

        let mut own = suspects.iter().filter(|volume| volume.claim.namespace == namespace);
        if let Some(check) = own.find_map(|volume| find_unsaved(volume, &scanned, catalogs)) {
            return Ok(Some(check));
        }
    }
    Ok(None)
}

/// Reports the first leftover of `volume` that no backup has. `copies` must have their last writes.
pub(crate) fn find_unsaved(
    volume: &VolumeInfo,
    copies: &NodeCopies,
    catalogs: &[Catalog],
) -> Option<Check> {
    let (node, copy) =
        leftovers(volume, copies).find(|(node, copy)| !is_saved(node, copy, catalogs))?;
    Some(report(&volume.claim, node, copy))
}

/// The claim may have got another volume since the cluster's backup, so its name counts too.
fn leftovers<'a>(
    volume: &'a VolumeInfo,
    copies: &'a NodeCopies,
) -> impl Iterator<Item = (&'a String, &'a VolumeCopy)> {
    copies.iter().filter(|(node, copy)| {
        let is_of_claim = copy.volume_id == volume.name
            || (copy.namespace == volume.claim.namespace && copy.claim == volume.claim.name);
        **node != volume.node && is_of_claim && copy.state() == State::Idle
    })
}

fn is_saved(node: &str, copy: &VolumeCopy, catalogs: &[Catalog]) -> bool {
    catalogs.iter().any(|catalog| {
        catalog.backups().any(|(point, backup)| {
            backup.node == node
                && point.correction.is_zero()
                && backup.identity.as_ref() == Some(&copy.identity)
                && copy.last_write_millis <= backup.captured_at.as_millisecond()
                && !catalog.is_damaged(backup)
        })
    })
}

fn report(claim: &Key, node: &str, copy: &VolumeCopy) -> Check {
    let restore = command!(
        "ironclad volume restore -n {} {} --replace --from {}",
        claim.namespace,
        claim.name,
        copy_id(node, &copy.identity)
    );
    let message = format!(
        "node {node} has data of {claim} that no backup has, and that its pods do not use. To use it, run {}. Otherwise delete {} there",
        restore.in_sentence(),
        copy.path
    );
    Check {
        name: "volume copies".to_owned(),
        state: CheckState::Degraded,
        message: printable(&message),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;

    use super::*;
    use crate::catalog::{FileInfo, Point, RepositoryState, VolumeBackup};

    /// Returns a target with a backup of the data `old` on `worker`, from one second after the epoch.
    fn catalog() -> Catalog {
        let backup = VolumeBackup {
            node: "worker".to_owned(),
            identity: Some("old".to_owned()),
            captured_at: Timestamp::from_second(1).unwrap(),
            ..VolumeBackup::default()
        };
        let mut repository = RepositoryState::default();
        repository.files.insert(format!("snapshots/{}", backup.snapshot), FileInfo::default());

        Catalog {
            repositories: [(backup.repository.clone(), repository)].into(),
            points: vec![Arc::new(Point { volumes: vec![backup], ..Point::default() })],
            ..Catalog::default()
        }
    }

    #[test]
    fn only_unused_data_that_no_backup_has_is_reported() {
        let volume = VolumeInfo {
            name: "pvc-1".to_owned(),
            node: "server".to_owned(),
            claim: Key::new("shop", "db"),
            ..VolumeInfo::default()
        };
        let is_reported = |node: &str, copy: &VolumeCopy, catalog: Catalog| {
            let by_node = [(node.to_owned(), vec![copy.clone()])].into();
            find_unsaved(&volume, &NodeCopies { by_node, ..Default::default() }, &[catalog])
                .is_some()
        };
        let saved = VolumeCopy {
            volume_id: "pvc-1".to_owned(),
            state: State::Idle.into(),
            identity: "old".to_owned(),
            namespace: "shop".to_owned(),
            claim: "db".to_owned(),
            last_write_millis: 1000,
            ..VolumeCopy::default()
        };
        let written = VolumeCopy { last_write_millis: 1001, ..saved.clone() };
        let recreated = VolumeCopy { volume_id: "pvc-2".to_owned(), ..written.clone() };

        for (node, copy, expected) in [
            ("worker", saved.clone(), false),
            ("worker", written.clone(), true),
            ("server", written.clone(), false),
            ("worker", VolumeCopy { identity: "new".to_owned(), ..saved.clone() }, true),
            ("worker", VolumeCopy { state: State::Trashed.into(), ..written }, false),
            ("worker", recreated.clone(), true),
            ("worker", VolumeCopy { claim: "other".to_owned(), ..recreated }, false),
        ] {
            assert_eq!(is_reported(node, &copy, catalog()), expected, "{node} {copy:?}");
        }

        let damaged = Catalog { repositories: Default::default(), ..catalog() };
        assert!(is_reported("worker", &saved, damaged));
    }
}
