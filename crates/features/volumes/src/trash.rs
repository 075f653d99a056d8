//! Gives undeleted claims their volumes back from the nodes' trash.
//!
//! For such a claim, the controller only recreates the PersistentVolume under its old name, so its
//! backups continue. The node takes every volume that has a PersistentVolume out of its trash.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::quantity::Quantity;
use client::local_volumes::{self, CREATE_ANNOTATION, VolumeFormat};
use client::operation::{Next, OnChange, Operation};
use client::plan::object_reference;
use client::undeleted_claims::{self, FAILED_REASON, NAMESPACE_UID_ANNOTATION};
use client::{Cache, EventType, Key, Recorder};
use collect_btree::CollectBTree as _;
use daemon::Backoff;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource;
use volume_inventory::trash::{TrashAction, TrashEntry, TrashReport, ask_nodes};
use well_known::annotations::FOLDER;

use crate::cluster::{VolumeClient, cached_volumes};
use crate::error::{Error, Result};

/// A search asks every node, and tenants can start one, so there is a pause after each.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// How often the search is repeated for a claim whose data was not found.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// A claim whose data can only be in the trash.
pub(crate) struct WaitingClaim {
    claim: Arc<PersistentVolumeClaim>,
    class: Arc<StorageClass>,
}

/// Leaves out a claim while its former or new PersistentVolume exists. The former one is rebound if
/// it is retained, and otherwise its data has not reached the trash.
fn waiting_claims(cache: &Cache) -> Vec<WaitingClaim> {
    let mut claims = cache.list::<PersistentVolumeClaim>();
    claims.retain(|claim| {
        undeleted_claims::is_waiting(claim) && claim.metadata.deletion_timestamp.is_none()
    });
    if claims.is_empty() {
        return Vec::new();
    }

    let volumes = cached_volumes(cache);
    let claims_with_volumes: BTreeSet<(&Key, &str)> = volumes
        .iter()
        .filter_map(|volume| Some((&volume.claim, volume.claim_uid()?)))
        .collect_set();

    let waiting = |claim: Arc<PersistentVolumeClaim>| {
        let class = claim.spec.as_ref()?.storage_class_name.as_deref()?;
        let class = cache.get::<StorageClass>("", class)?;
        let key = Key::from_meta(&claim.metadata);
        let has_volume = undeleted_claims::former_uids(&claim.metadata)
            .chain(claim.metadata.uid.as_deref())
            .any(|uid| claims_with_volumes.contains(&(&key, uid)));
        (local_volumes::is_built_in(&class.provisioner) && !has_volume)
            .then_some(WaitingClaim { claim, class })
    };
    claims.into_iter().filter_map(waiting).collect()
}

/// The operation that recreates the PersistentVolumes of undeleted claims. One search serves all.
pub(crate) struct Undeleter {
    pub(crate) cluster: VolumeClient,
    /// Has the claims, the StorageClasses and the local volumes.
    pub(crate) cache: Cache,
    pub(crate) events: Recorder,
}

impl Operation for Undeleter {
    const NAME: &'static str = "volume undelete";
    const ON_CHANGE: OnChange = OnChange::Finish;

    type Id = ();
    /// The UIDs of the waiting claims.
    type Revision = BTreeSet<String>;
    type Observed = Vec<WaitingClaim>;
    type Step = ();
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<(), BTreeSet<String>> {
        let waiting = waiting_claims(&self.cache);
        [(
            (),
            waiting.iter().filter_map(|waiting| waiting.claim.metadata.uid.clone()).collect_set(),
        )]
        .into()
    }

    async fn observe(&self, (): &()) -> Result<Vec<WaitingClaim>> {
        Ok(waiting_claims(&self.cache))
    }

    fn next_step(waiting: &Vec<WaitingClaim>) -> Next<()> {
        if waiting.is_empty() { Next::Wait(RETRY_INTERVAL) } else { Next::Step(()) }
    }

    async fn perform(&self, claims: &Vec<WaitingClaim>, (): ()) -> Result<()> {
        let Self { cluster, events, .. } = self;

        // A node that learned which claims are wanted could offer them, and attract their pods.
        let all = Key::default();
        let report = ask_nodes(&cluster.client, &cluster.data, TrashAction::List, &all).await?;

        let mut failures = 0;
        for waiting in claims {
            if let Err(error) = recreate_volume(cluster, waiting, &report).await {
                let message = undeleted_claims::failure_message(&error);
                events.record(
                    object_reference(&*waiting.claim),
                    EventType::Warning,
                    FAILED_REASON,
                    message,
                );
                failures += 1;
            }
        }

        tokio::time::sleep(SEARCH_PAUSE).await;
        if failures != 0 {
            return Err(Error::NotUndeleted { failures });
        }
        Ok(())
    }

    fn backoff(&self, (): &()) -> Backoff {
        Backoff::new(RETRY_INTERVAL, RETRY_INTERVAL)
    }
}

async fn recreate_volume(
    cluster: &VolumeClient,
    WaitingClaim { claim, class }: &WaitingClaim,
    report: &TrashReport,
) -> Result<()> {
    let key = Key::from_meta(&claim.metadata);
    let namespace = cluster.client.get::<Namespace>("", &key.namespace).await?;
    let is_wanted = |entry: &&TrashEntry| entry.former_claim().is_undeleted_as(claim, &namespace);

    let Some(entry) = report.entries.iter().rfind(is_wanted) else {
        if let Some(error) = report.errors.first() {
            return Err(Error::TrashUnknown(error.to_string()));
        }
        return Err(Error::NotInTrash);
    };

    cluster.client.create(&build_volume(claim, class, entry)?).await?;
    tracing::info!(claim = %key, node = entry.node, "recreated the volume of an undeleted claim");
    Ok(())
}

/// Leaves out the volume's directory, which the node remembers.
fn build_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    TrashEntry { node, volume: trashed }: &TrashEntry,
) -> Result<PersistentVolume> {
    // Each class has its own quota, and may be on its own disk.
    let former_class = &trashed.storage_class;
    if !former_class.is_empty() && class.metadata.name.as_ref() != Some(former_class) {
        return Err(Error::DeletedClass(former_class.clone()));
    }

    let mut volume = local_volumes::build_volume(&trashed.id, claim, class, node, None)?;
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.remove(CREATE_ANNOTATION);
    annotations.insert(NAMESPACE_UID_ANNOTATION.to_owned(), trashed.namespace_uid.clone());

    // Admission guards only a folder that it can see.
    if !trashed.folder.is_empty() {
        annotations.insert(FOLDER.name.to_owned(), trashed.folder.clone());
    }

    let requested =
        local_volumes::describe(&volume).ok_or_else(|| Error::NotLocal(trashed.id.clone()))?;
    if requested.format() != trashed.format() {
        return Err(Error::DeletedFormat);
    }

    // An image that is too small is expanded like any other. A larger one would evade the quota.
    let size = Quantity::parse(&trashed.capacity_bytes.to_string()).unwrap_or(Quantity::ZERO);
    if trashed.format() != VolumeFormat::Directory && size.value() != requested.capacity_bytes {
        if size.value() >= requested.capacity_bytes {
            return Err(Error::DeletedSize(size.to_string()));
        }
        let capacity = [("storage".to_owned(), resource::Quantity(size.to_string()))];
        volume.spec.get_or_insert_default().capacity = Some(capacity.into());
    }
    Ok(volume)
}

#[cfg(test)]
mod tests {
    use client::local_volumes::DRIVER;
    use serde_json::{from_value, json};
    use volume_inventory::Volume;
    use wire::apiserver::TrashedVolume;

    use super::*;

    #[test]
    fn recreated_volume_keeps_its_name_and_size_and_is_never_created_empty() {
        let build = |request: &str, format: VolumeFormat| {
            let claim = json!({
                "metadata": {"namespace": "shop", "name": "db", "uid": "new"},
                "spec": {"resources": {"requests": {"storage": request}}},
            });
            let class = json!({"metadata": {"name": "limited"}, "provisioner": DRIVER});
            let volume = TrashedVolume {
                id: "pvc-old".into(),
                format: format.into(),
                capacity_bytes: 2 << 30,
                ..TrashedVolume::default()
            };
            let entry = TrashEntry { node: "n2".into(), volume };
            build_volume(&from_value(claim).unwrap(), &from_value(class).unwrap(), &entry)
        };

        let volume = Volume::new(&build("3Gi", VolumeFormat::Ext4).unwrap()).unwrap();
        assert_eq!((volume.name(), &*volume.node), ("pvc-old", "n2"));
        assert_eq!(volume.local.capacity_bytes, 2 << 30);
        assert!(volume.has_data());

        assert!(build("1Gi", VolumeFormat::Ext4).is_err(), "it would evade the quota");
        assert!(build("2Gi", VolumeFormat::Block).is_err());
    }

    #[test]
    fn volume_returns_only_to_its_own_storage_class() {
        let claim = json!({
            "metadata": {"namespace": "shop", "name": "db", "uid": "new"},
            "spec": {"resources": {"requests": {"storage": "1Gi"}}},
        });
        let claim = from_value(claim).unwrap();
        let class = json!({"metadata": {"name": "slow"}, "provisioner": DRIVER});
        let class = from_value(class).unwrap();

        // 0.2.0 recorded no class.
        for (former_class, is_restored) in [("slow", true), ("fast", false), ("", true)] {
            let volume = TrashedVolume {
                id: "pvc-old".into(),
                format: VolumeFormat::Ext4.into(),
                capacity_bytes: 1 << 30,
                storage_class: former_class.into(),
                ..TrashedVolume::default()
            };
            let entry = TrashEntry { node: "n2".into(), volume };
            assert_eq!(build_volume(&claim, &class, &entry).is_ok(), is_restored, "{former_class}");
        }
    }
}
