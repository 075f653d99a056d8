//! Serves the VolumeSnapshot API for local volumes.
//!
//! This does the work of both upstream's snapshot controller and its csi-snapshotter sidecar. It uses
//! their object names and writes what they would write, so their controller can run beside it.
//!
//! A snapshot's handle is `NODE/ID`. It stays on that node when its volume moves.

pub(crate) mod jobs;
pub(crate) mod resources;

use client::client::{DeleteOptions, Object, Scope};
use client::local_volumes::{self, DRIVER, VolumeFormat};
use client::{Cache, Key, Kind, Patch};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use serde_json::{Value, json};
use volume_inventory::Volume;
use wire::apiserver::{VolumeSnapshotRequest, VolumeSource, volume_source};

use crate::cluster::{DataSource, VolumeClient, node_error};
use crate::error::{Error, Result, ResultExt as _};
use resources::{
    CustomResourceDefinition, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent,
};

const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
const IS_DEFAULT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";

/// Keeps a VolumeSnapshot while a claim waits to be filled from it.
const SOURCE_FINALIZER: &str = "ironclad.io/snapshot-source-protection";
/// Keeps a VolumeSnapshotContent until its data is deleted. Upstream's controller adds it too.
const CONTENT_FINALIZER: &str =
    "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";

const NANOSECONDS: i64 = 1_000_000_000;

/// Returns whether the API server serves the three kinds.
pub(crate) fn is_api_installed(cache: &Cache) -> bool {
    ["volumesnapshots", "volumesnapshotcontents", "volumesnapshotclasses"].iter().all(|plural| {
        let crd =
            cache.get::<CustomResourceDefinition>("", &format!("{plural}.snapshot.storage.k8s.io"));
        let conditions = crd.as_ref().and_then(|crd| crd.status["conditions"].as_array());
        conditions
            .into_iter()
            .flatten()
            .any(|condition| condition["type"] == "Established" && condition["status"] == "True")
    })
}

pub(crate) fn has_finalizer(object: &impl Object, finalizer: &str) -> bool {
    object.metadata().finalizers.iter().flatten().any(|name| name == finalizer)
}

fn is_deleted(object: &impl Object) -> bool {
    object.metadata().deletion_timestamp.is_some()
}

impl VolumeSnapshot {
    fn content_name(&self) -> String {
        let imported = self.spec.source.volume_snapshot_content_name.clone();
        imported.unwrap_or_else(|| {
            format!("snapcontent-{}", self.metadata.uid.as_deref().unwrap_or_default())
        })
    }

    fn reflects(&self, content: &VolumeSnapshotContent) -> bool {
        self.status.bound_volume_snapshot_content_name == content.metadata.name
            && self.status.ready_to_use == content.status.ready_to_use
            && self.status.error.message == content.status.error.message
    }
}

impl VolumeSnapshotContent {
    fn snapshot_key(&self) -> Key {
        let reference = &self.spec.volume_snapshot_ref;
        Key::new(&reference.namespace, &reference.name)
    }

    fn is_bound_to(&self, snapshot: &VolumeSnapshot) -> bool {
        snapshot.metadata.uid.as_ref() == Some(&self.spec.volume_snapshot_ref.uid)
    }

    /// Returns the node and the ID of the snapshot.
    fn location(&self) -> Option<(&str, &str)> {
        self.status
            .snapshot_handle
            .as_ref()
            .or(self.spec.source.snapshot_handle.as_ref())?
            .split_once('/')
    }
}

/// Returns whether a claim still waits for the data of a snapshot.
fn awaits(
    claim: &PersistentVolumeClaim,
    volume: Option<&PersistentVolume>,
    snapshot: &Key,
) -> bool {
    let source = claim.spec.as_ref().and_then(|spec| spec.data_source_ref.as_ref());
    claim.metadata.namespace.as_ref() == Some(&snapshot.namespace)
        && source
            .is_some_and(|source| source.kind == "VolumeSnapshot" && source.name == snapshot.name)
        && volume
            .is_none_or(|volume| Volume::new(volume).is_some_and(|volume| volume.is_populating()))
}

fn cached_volume(
    core: &Cache,
    claim: &PersistentVolumeClaim,
) -> Option<std::sync::Arc<PersistentVolume>> {
    core.get("", claim.spec.as_ref()?.volume_name.as_deref()?)
}

/// Returns whether a VolumeSnapshot is ours and not up to date. `core` has the claims and volumes.
pub(crate) fn snapshot_needs_sync(snapshot: &VolumeSnapshot, cache: &Cache, core: &Cache) -> bool {
    let key = Key::from_meta(&snapshot.metadata);
    if is_deleted(snapshot) {
        let is_awaited = |claim: &PersistentVolumeClaim| {
            awaits(claim, cached_volume(core, claim).as_deref(), &key)
        };
        return has_finalizer(snapshot, SOURCE_FINALIZER)
            && !core.list().iter().any(|claim| is_awaited(claim));
    }

    if let Some(content) = cache.get::<VolumeSnapshotContent>("", &snapshot.content_name()) {
        let is_synced = has_finalizer(snapshot, SOURCE_FINALIZER) && snapshot.reflects(&content);
        return content.spec.driver == DRIVER && !is_synced;
    }

    // A snapshot whose content was lost is not taken again, because that would be other data.
    let Some(claim) = &snapshot.spec.source.persistent_volume_claim_name else { return false };
    let class = snapshot.spec.volume_snapshot_class_name.as_ref();
    let class = class.and_then(|name| cache.get::<VolumeSnapshotClass>("", name));
    let volume = core.get(&key.namespace, claim).and_then(|claim| cached_volume(core, &claim));
    let is_ours = match class {
        Some(class) => class.driver == DRIVER,
        None => volume.is_some_and(|volume| local_volumes::describe(&volume).is_some()),
    };
    is_ours && snapshot.status.bound_volume_snapshot_content_name.is_none()
}

/// Returns the claims whose snapshots are being taken.
pub(crate) fn source_claims(cache: &Cache) -> Vec<Key> {
    let source = |snapshot: &VolumeSnapshot| {
        let is_pending = has_finalizer(snapshot, SOURCE_FINALIZER)
            && !snapshot.status.ready_to_use
            && !is_deleted(snapshot);
        let claim =
            snapshot.spec.source.persistent_volume_claim_name.as_ref().filter(|_| is_pending)?;
        Some(Key::new(snapshot.metadata.namespace.as_ref()?, claim))
    };
    cache.list().iter().filter_map(|snapshot| source(snapshot)).collect()
}

/// Returns whether a VolumeSnapshotContent is ours, and must be taken or deleted.
pub(crate) fn content_needs_sync(content: &VolumeSnapshotContent, cache: &Cache) -> bool {
    let snapshot = cache.get_by_key::<VolumeSnapshot>(&content.snapshot_key());
    content.spec.driver == DRIVER && next_step(content, snapshot.as_deref()).is_some()
}

#[derive(Debug, PartialEq, Eq)]
enum ContentStep {
    Create,
    DeleteObject,
    DeleteData,
}

fn next_step(
    content: &VolumeSnapshotContent,
    snapshot: Option<&VolumeSnapshot>,
) -> Option<ContentStep> {
    let snapshot = snapshot.filter(|snapshot| content.is_bound_to(snapshot));
    let is_needed = snapshot
        .is_some_and(|snapshot| !is_deleted(snapshot) || has_finalizer(snapshot, SOURCE_FINALIZER));
    let is_released = !is_needed && !content.spec.volume_snapshot_ref.uid.is_empty();

    if is_deleted(content) {
        (!is_needed && has_finalizer(content, CONTENT_FINALIZER)).then_some(ContentStep::DeleteData)
    } else if is_released && content.spec.deletion_policy == "Delete" {
        Some(ContentStep::DeleteObject)
    } else {
        (!content.status.ready_to_use && !is_released).then_some(ContentStep::Create)
    }
}

/// Creates the default VolumeSnapshotClass of the driver.
pub(crate) async fn create_class(cluster: &VolumeClient) -> Result<()> {
    let class = json!({
        "apiVersion": API_VERSION, "kind": "VolumeSnapshotClass",
        "metadata": {"name": "local", "annotations": {IS_DEFAULT_CLASS: "true"}},
        "driver": DRIVER, "deletionPolicy": "Delete",
    });
    cluster
        .client
        .create_raw(&Kind::of::<VolumeSnapshotClass>(), "", class.to_string().into())
        .await?;
    Ok(())
}

/// Adds a finalizer, or removes it.
pub(crate) async fn set_finalizer<T: Object>(
    cluster: &VolumeClient,
    object: T,
    finalizer: &str,
    is_set: bool,
) -> Result<T> {
    if has_finalizer(&object, finalizer) == is_set {
        return Ok(object);
    }

    let mut finalizers = object.metadata().finalizers.clone().unwrap_or_default();
    finalizers.retain(|name| name != finalizer);
    finalizers.extend(is_set.then(|| finalizer.to_owned()));
    cluster.patch_unchanged(&object, json!({"metadata": {"finalizers": finalizers}})).await
}

async fn patch_status<T: Object>(cluster: &VolumeClient, object: &T, status: Value) -> Result<()> {
    let key = Key::from_meta(object.metadata());
    let patch = json!({"metadata": {"uid": object.metadata().uid}, "status": status});
    cluster.client.patch_status::<T>(&key.namespace, &key.name, Patch::Merge(patch)).await?;
    Ok(())
}

/// Shows the error of `result` in an object's status, unless it is there already.
async fn report_error<T: Object, R>(
    cluster: &VolumeClient,
    object: &T,
    shown: Option<&String>,
    result: Result<R>,
    now: Timestamp,
) -> Result<R> {
    let message = result.as_ref().err().map(|error| error.to_string());
    if message.is_some() && message.as_ref() != shown {
        let error = json!({"message": message, "time": apimachinery::time::format(now)});
        patch_status(cluster, object, json!({"readyToUse": false, "error": error})).await?;
    }
    result
}

/// Binds a VolumeSnapshot to its content, and copies the content's status.
pub(crate) async fn sync_snapshot(cluster: &VolumeClient, key: &Key, now: Timestamp) -> Result<()> {
    let Some(snapshot) = cluster.find::<VolumeSnapshot>(&key.namespace, &key.name).await? else {
        return Ok(());
    };
    let is_live = !is_deleted(&snapshot);
    let snapshot = set_finalizer(cluster, snapshot, SOURCE_FINALIZER, is_live).await?;
    if !is_live {
        return Ok(());
    }

    let bound = bind(cluster, &snapshot).await;
    let content =
        report_error(cluster, &snapshot, snapshot.status.error.message.as_ref(), bound, now)
            .await?;
    if snapshot.reflects(&content) {
        return Ok(());
    }

    let ready = content.status.ready_to_use;
    let error = content
        .status
        .error
        .message
        .map(|message| json!({"message": message, "time": apimachinery::time::format(now)}));
    let mut status = json!({"boundVolumeSnapshotContentName": content.metadata.name, "readyToUse": ready, "error": error});
    if ready {
        let created = Timestamp::from_second(content.status.creation_time / NANOSECONDS)?;
        status["creationTime"] = apimachinery::time::format(created).into();
        status["restoreSize"] = format_bytes(content.status.restore_size).into();
    }
    patch_status(cluster, &snapshot, status).await
}

/// Formats a size as a quantity with the largest binary suffix that divides it.
fn format_bytes(bytes: i64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    let unit = units.into_iter().find(|(shift, _)| bytes > 0 && bytes % (1 << shift) == 0);
    unit.map_or(bytes.to_string(), |(shift, suffix)| format!("{}{suffix}", bytes >> shift))
}

async fn bind(cluster: &VolumeClient, snapshot: &VolumeSnapshot) -> Result<VolumeSnapshotContent> {
    let name = snapshot.content_name();
    let content = match cluster.find::<VolumeSnapshotContent>("", &name).await? {
        Some(content) => content,
        None => create_content(cluster, snapshot).await?,
    };
    if content.is_bound_to(snapshot) {
        return Ok(content);
    }

    // A tenant's snapshot can name any content, so the content must name the snapshot too.
    if !content.spec.volume_snapshot_ref.uid.is_empty()
        || content.snapshot_key() != Key::from_meta(&snapshot.metadata)
    {
        return Err(Error::ForeignContent(name.clone()));
    }
    cluster
        .patch_unchanged(
            &content,
            json!({"spec": {"volumeSnapshotRef": {"uid": snapshot.metadata.uid}}}),
        )
        .await
}

async fn create_content(
    cluster: &VolumeClient,
    snapshot: &VolumeSnapshot,
) -> Result<VolumeSnapshotContent> {
    let key = Key::from_meta(&snapshot.metadata);
    let claim = snapshot.spec.source.persistent_volume_claim_name.as_ref();
    let claim = claim.filter(|_| snapshot.status.bound_volume_snapshot_content_name.is_none());
    let claim = claim.ok_or(Error::NoContent)?;
    let volume = cluster.volume_of(&Key::new(&key.namespace, claim)).await?;

    let class = match &snapshot.spec.volume_snapshot_class_name {
        Some(name) => cluster.client.get::<VolumeSnapshotClass>("", name).await?,
        None => {
            let (classes, _) =
                cluster.client.list::<VolumeSnapshotClass>(&Scope::default()).await?;
            let is_default = |class: &VolumeSnapshotClass| {
                local_volumes::annotation(&class.metadata, IS_DEFAULT_CLASS) == Some("true")
            };
            let class =
                classes.into_iter().find(|class| class.driver == DRIVER && is_default(class));
            class.ok_or(Error::NoDefaultClass { driver: DRIVER })?
        }
    };
    if let Some(parameter) = class.parameters.keys().next() {
        return Err(Error::UnknownParameter(parameter.clone()));
    }

    let is_block = volume.local.format() == VolumeFormat::Block;
    let content = json!({
        "apiVersion": API_VERSION, "kind": "VolumeSnapshotContent",
        "metadata": {"name": snapshot.content_name(), "finalizers": [CONTENT_FINALIZER]},
        "spec": {
            "driver": DRIVER,
            "deletionPolicy": class.deletion_policy,
            "volumeSnapshotClassName": class.metadata.name,
            "source": {"volumeHandle": volume.name()},
            "sourceVolumeMode": if is_block { "Block" } else { "Filesystem" },
            "volumeSnapshotRef": {
                "apiVersion": API_VERSION, "kind": "VolumeSnapshot",
                "namespace": key.namespace, "name": key.name, "uid": snapshot.metadata.uid,
            },
        },
    });

    match cluster
        .client
        .create_raw(&Kind::of::<VolumeSnapshotContent>(), "", content.to_string().into())
        .await
    {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => Ok(cluster.client.get("", &snapshot.content_name()).await?),
    }
}

/// Takes or deletes the snapshot of a VolumeSnapshotContent.
pub(crate) async fn sync_content(cluster: &VolumeClient, name: &str, now: Timestamp) -> Result<()> {
    let Some(content) = cluster.find::<VolumeSnapshotContent>("", name).await? else {
        return Ok(());
    };
    let key = content.snapshot_key();
    let snapshot = cluster.find::<VolumeSnapshot>(&key.namespace, &key.name).await?;

    match next_step(&content, snapshot.as_ref()) {
        None => Ok(()),
        Some(ContentStep::Create) => {
            let content = set_finalizer(cluster, content, CONTENT_FINALIZER, true).await?;
            let taken = take_snapshot(cluster, &content, now).await;
            let status =
                report_error(cluster, &content, content.status.error.message.as_ref(), taken, now)
                    .await?;
            patch_status(cluster, &content, status).await
        }
        Some(ContentStep::DeleteObject) => {
            let content = set_finalizer(cluster, content, CONTENT_FINALIZER, true).await?;
            let options = DeleteOptions {
                uid: content.metadata.uid.unwrap_or_default(),
                ..DeleteOptions::default()
            };
            Ok(cluster.client.delete::<VolumeSnapshotContent>("", name, options).await.map(drop)?)
        }
        Some(ContentStep::DeleteData) => {
            if content.spec.deletion_policy == "Delete" {
                delete_data(cluster, &content).await?;
            }
            set_finalizer(cluster, content, CONTENT_FINALIZER, false).await.map(drop)
        }
    }
}

/// Returns the status of a content whose snapshot exists.
async fn take_snapshot(
    cluster: &VolumeClient,
    content: &VolumeSnapshotContent,
    now: Timestamp,
) -> Result<Value> {
    let status = |handle: &str, created_seconds: i64, bytes: i64| {
        json!({
            "snapshotHandle": handle, "readyToUse": true, "error": null,
            "creationTime": created_seconds * NANOSECONDS, "restoreSize": bytes,
        })
    };
    if let Some(handle) = &content.spec.source.snapshot_handle {
        content.location().ok_or(Error::InvalidHandle)?;
        return Ok(status(handle, now.as_second(), 0));
    }

    let volume =
        cluster.volume(content.spec.source.volume_handle.as_deref().unwrap_or_default()).await?;
    if !volume.has_data() {
        return Err(Error::NoData(volume.claim.clone()));
    }
    let snapshot_id = content.metadata.uid.clone().unwrap_or_default();
    let handle = format!("{}/{snapshot_id}", volume.node);

    let request =
        VolumeSnapshotRequest { node: volume.node, snapshot_id, volume: Some(volume.local) };
    let reply = cluster.nodes().create_snapshot(request).await.map_err(node_error)?.into_inner();
    Ok(status(&handle, reply.created_seconds, reply.capacity_bytes))
}

async fn delete_data(cluster: &VolumeClient, content: &VolumeSnapshotContent) -> Result<()> {
    let (node, snapshot_id) = match content.location() {
        Some((node, id)) => (node.to_owned(), id.to_owned()),
        // The node may have finished the snapshot without the controller learning of it.
        None => {
            let Some(name) = &content.spec.source.volume_handle else { return Ok(()) };
            let Some(volume) = cluster.find("", name).await?.as_ref().and_then(Volume::new) else {
                return Ok(());
            };
            (volume.node, content.metadata.uid.clone().unwrap_or_default())
        }
    };

    if cluster.find::<Node>("", &node).await?.is_some() {
        let request = VolumeSnapshotRequest { node, snapshot_id, volume: None };
        cluster.nodes().delete_snapshot(request).await.map_err(node_error)?;
    }
    Ok(())
}

/// Finds the data of a VolumeSnapshot that is ready.
pub(crate) async fn as_data_source(cluster: &VolumeClient, key: &Key) -> Result<DataSource> {
    let snapshot = cluster.client.get::<VolumeSnapshot>(&key.namespace, &key.name).await;
    let snapshot = snapshot.with_context(|| format!("cannot read VolumeSnapshot {key}"))?;
    let content = cluster.find::<VolumeSnapshotContent>("", &snapshot.content_name()).await?;
    let content =
        content.filter(|content| content.is_bound_to(&snapshot) && content.status.ready_to_use);
    let content = content.ok_or_else(|| Error::SnapshotNotReady(key.clone()))?;

    let location = content.location().filter(|_| content.spec.driver == DRIVER);
    let (node, id) = location.ok_or_else(|| Error::ForeignSnapshot(key.clone()))?;
    Ok(DataSource {
        node: node.to_owned(),
        source: VolumeSource { source: Some(volume_source::Source::SnapshotId(id.to_owned())) },
        capacity_bytes: content.status.restore_size,
        is_block: content.spec.source_volume_mode.as_ref().map(|mode| mode == "Block"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_is_deleted_only_when_its_snapshot_no_longer_needs_it() {
        use ContentStep::{Create, DeleteData, DeleteObject};
        let live = json!({"uid": "u"});
        let awaited = json!({"uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [SOURCE_FINALIZER]});
        let recreated = json!({"uid": "other"});
        let deleted_content =
            json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [CONTENT_FINALIZER]});

        // Columns: the content's metadata, policy and reference, the snapshot's metadata, the step.
        for (metadata, policy, uid, snapshot, expected) in [
            (json!({}), "Delete", "u", Some(&live), Some(Create)),
            (json!({}), "Delete", "", None, Some(Create)),
            (json!({}), "Delete", "u", None, Some(DeleteObject)),
            (json!({}), "Delete", "u", Some(&recreated), Some(DeleteObject)),
            (json!({}), "Retain", "u", None, None),
            (deleted_content.clone(), "Delete", "u", Some(&live), None),
            (deleted_content.clone(), "Delete", "u", Some(&awaited), None),
            (deleted_content.clone(), "Delete", "u", None, Some(DeleteData)),
        ] {
            let content = json!({"metadata": metadata, "spec": {"deletionPolicy": policy, "volumeSnapshotRef": {"uid": uid}}});
            let parsed = client::json::from_value(content.clone()).unwrap();
            let snapshot = snapshot
                .map(|metadata| client::json::from_value(json!({"metadata": metadata})).unwrap());
            assert_eq!(next_step(&parsed, snapshot.as_ref()), expected, "{content} {snapshot:?}");
        }
    }
}
