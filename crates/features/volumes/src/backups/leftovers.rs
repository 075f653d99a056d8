//! Finds data of a volume that no backup has, on another node than the volume's.
//!
//! A restore passes over it if that node was down, or had joined after the cluster's backup.

use collect_btree::CollectBTree as _;
use kinds::backup_report::{Check, CheckState};
use kinds::condition::printable;
use shell::command;
use volume_inventory::copies::{self, NodeCopies, copy_id};
use volume_inventory::{BoundVolume, Volume};
use wire::apiserver::VolumeCopy;
use wire::apiserver::volume_copy::State;

use crate::catalog::Catalog;
use crate::cluster::VolumeClient;
use crate::error::Result;

/// Returns the row of `ironclad status`, if there is such data.
pub(super) async fn check(
    cluster: &VolumeClient,
    volumes: &[BoundVolume],
    copies: &NodeCopies,
    catalogs: &[Catalog],
) -> Result<Option<Check>> {
    // A move has two copies, and a recovery reports its doubts itself.
    let settled = volumes.iter().map(|bound| &bound.volume);
    let mut suspects =
        Vec::from_iter(settled.filter(|volume| volume.has_data() && !volume.is_locked()));
    suspects.retain(|volume| leftovers(volume, copies).next().is_some());

    for namespace in suspects.iter().map(|volume| volume.claim.namespace.as_str()).collect_set() {
        let scanned = copies::ask_nodes(&cluster.client, &cluster.data, Some(namespace)).await?;
        for volume in suspects.iter().filter(|volume| volume.claim.namespace == namespace) {
            let unsaved =
                leftovers(volume, &scanned).find(|(node, copy)| !is_saved(node, copy, catalogs));
            if let Some((node, copy)) = unsaved {
                return Ok(Some(report(volume, node, copy)));
            }
        }
    }
    Ok(None)
}

fn leftovers<'a>(
    volume: &'a Volume,
    copies: &'a NodeCopies,
) -> impl Iterator<Item = (&'a String, &'a VolumeCopy)> {
    copies.iter().filter(|(node, copy)| {
        **node != volume.node && copy.volume_id == volume.name() && copy.state() == State::Idle
    })
}

fn is_saved(node: &str, copy: &VolumeCopy, catalogs: &[Catalog]) -> bool {
    catalogs.iter().flat_map(Catalog::backups).any(|(point, backup)| {
        let captured_at = backup.captured_at.checked_add(point.correction);
        backup.node == node
            && !point.correction.is_negative()
            && backup.identity.as_ref() == Some(&copy.identity)
            && captured_at.is_ok_and(|time| copy.last_write_millis <= time.as_millisecond())
    })
}

fn report(volume: &Volume, node: &str, copy: &VolumeCopy) -> Check {
    let claim = &volume.claim;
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
