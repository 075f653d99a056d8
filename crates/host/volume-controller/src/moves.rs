//! Moves a volume to another node.
//!
//! 1. Copy the data while the pods run.
//! 2. Seal the source, point the node affinity at the target, and evict the pods. Their
//!    replacements wait on the target.
//! 3. Copy the rest, and compare all checksums.
//! 4. Switch the node label. This one write decides which copy is authoritative.
//! 5. Delete the source once a pod is ready on the target.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use apimachinery::quantity::Quantity;
use client::client::DeleteOptions;
use client::local_volumes::{
    self, ERROR_ANNOTATION, NODE_LABEL, POPULATE_ANNOTATION, PROGRESS_ANNOTATION,
};
use client::scheduling_helpers::{matches_node_selector_and_affinity, tolerates};
use client::{Key, Subresource};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use operations::volumes::Volume;
use serde_json::{Value, json};
use shell::command;
use wire::apiserver::transfer_start::Kind;

use crate::cluster::{Cluster, is_ready, node_error, transfer_start};
use crate::populate::BACKUP_DIR_ANNOTATION;
use crate::repository::VolumeBackup;

/// Names the target, from the request until the switch.
const MOVE_TO_ANNOTATION: &str = "ironclad.io/move-to";
/// Says that the first copy is complete, so that the volumes of one pod stop it only once.
const COPIED_ANNOTATION: &str = "ironclad.io/move-copied";
/// Asks to undo a move before its switch.
const CANCEL_ANNOTATION: &str = "ironclad.io/move-cancelled";
/// Names the source, from the switch until its copy is deleted.
const MOVED_FROM_ANNOTATION: &str = "ironclad.io/moved-from";
/// Keeps a deleted volume until its second copy is deleted too.
const FINALIZER: &str = "ironclad.io/volume-move";

/// The progress of a volume whose first copy is complete.
pub const WAITING_FOR_COMPANIONS: &str = "waiting for the other volumes of its pods";

const OPERATION: &str = "move";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the pods are checked while the source's copy is kept.
const READY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The part of a move that is outstanding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The source is authoritative, and is being copied to this node.
    Copying(String),
    /// The move to this node is being undone.
    Cancelling(String),
    /// The target is authoritative, and this node still has its old copy.
    CleaningUp(String),
}

impl Volume {
    /// Returns the phase of the volume's move, if it has one.
    #[must_use]
    pub fn move_phase(&self) -> Option<Phase> {
        let is_cancelled = self.is_deleted() || self.annotation(CANCEL_ANNOTATION).is_some();
        match self.annotation(MOVE_TO_ANNOTATION).map(str::to_owned) {
            Some(target) if is_cancelled || target == self.node => Some(Phase::Cancelling(target)),
            Some(target) => Some(Phase::Copying(target)),
            None => self
                .annotation(MOVED_FROM_ANNOTATION)
                .map(|source| Phase::CleaningUp(source.to_owned())),
        }
    }

    fn finalizers_without_move(&self) -> Vec<&str> {
        let finalizers = self.object.metadata.finalizers.iter().flatten();
        finalizers.map(String::as_str).filter(|name| *name != FINALIZER).collect()
    }
}

/// What to do about pods that no controller would recreate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnmanagedPods {
    /// Reject the move.
    Keep,
    /// Delete them.
    Delete,
}

/// Returns `volume` and the other local volumes of its pods, which can only move together.
///
/// # Errors
/// If an API request fails.
pub async fn with_companions(cluster: &Cluster, volume: Volume) -> anyhow::Result<Vec<Volume>> {
    let mut others = cluster.volumes().await?;
    others.retain(|it| it.claim.namespace == volume.claim.namespace && it.name() != volume.name());
    others.retain(|it| {
        it.object.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
    });

    let mut group = vec![volume];
    let mut next = 0;
    while let Some(volume) = group.get(next) {
        let pods = cluster.pods_using(&volume.claim).await?;

        // A generic ephemeral volume is deleted with its pod.
        let volumes = pods
            .iter()
            .flat_map(|pod| pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()));
        let claims: Vec<String> = volumes
            .filter_map(|it| Some(it.persistent_volume_claim.as_ref()?.claim_name.clone()))
            .collect();
        group.extend(others.extract_if(.., |it| claims.contains(&it.claim.name)));
        next += 1;
    }
    Ok(group)
}

/// Checks that the pods of a volume would come back on `target`.
///
/// # Errors
/// With the first reason why they would not.
pub async fn check_target(
    cluster: &Cluster,
    volume: &Volume,
    target: &str,
    unmanaged: UnmanagedPods,
) -> anyhow::Result<()> {
    let node = cluster.client.get::<Node>("", target).await?;
    let node_spec = node.spec.clone().unwrap_or_default();
    ensure!(is_ready(&node), "node {target} is not Ready");
    ensure!(
        node_spec.unschedulable != Some(true),
        "node {target} is cordoned. Run '{}'",
        command!("ironclad node uncordon {}", target)
    );

    for pod in cluster.pods_using(&volume.claim).await? {
        let key = Key::from_meta(&pod.metadata);
        let is_managed =
            pod.metadata.owner_references.iter().flatten().any(|it| it.controller == Some(true));
        ensure!(
            is_managed || unmanaged == UnmanagedPods::Delete,
            "pod {key} uses the volume, and no controller would recreate it. To delete it, pass --force"
        );

        ensure!(
            !is_pinned(cluster, &pod).await,
            "the template of pod {key} sets nodeName. Remove that first"
        );

        let spec = pod.spec.unwrap_or_default();
        ensure!(
            matches_node_selector_and_affinity(&spec, &node),
            "the node selector or affinity of pod {key} excludes node {target}"
        );
        let tolerations = spec.tolerations.unwrap_or_default();
        let mut taints =
            node_spec.taints.iter().flatten().filter(|taint| taint.effect != "PreferNoSchedule");
        if let Some(taint) = taints.find(|taint| !tolerates(&tolerations, taint)) {
            bail!("pod {key} does not tolerate the taint {} of node {target}", taint.key);
        }
    }
    Ok(())
}

/// Returns whether the pod's controller would put its replacement on a fixed node.
async fn is_pinned(cluster: &Cluster, pod: &Pod) -> bool {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let Some(owner) = owners.find(|owner| owner.controller == Some(true)) else { return false };
    let (group, version) = owner.api_version.rsplit_once('/').unwrap_or(("", &owner.api_version));
    let resource = format!("{}s", owner.kind.to_lowercase());
    let kind = client::Kind { group: group.to_owned(), version: version.to_owned(), resource };

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let owner = cluster.client.get_raw(&kind, namespace, &owner.name).await.ok();
    let owner = owner.and_then(|it| serde_json::from_slice::<Value>(&it.json).ok());
    owner.is_some_and(|owner| owner["spec"]["template"]["spec"]["nodeName"].is_string())
}

/// Returns the node with the most free space to which all `volumes` can move.
///
/// # Errors
/// If there is none.
pub async fn choose_target(
    cluster: &Cluster,
    volumes: &[Volume],
    unmanaged: UnmanagedPods,
) -> anyhow::Result<String> {
    let (nodes, _) = cluster.client.list::<Node>(&Default::default()).await?;
    let mut candidates = Vec::new();
    let mut problems = Vec::new();

    for node in nodes.into_iter().filter_map(|node| node.metadata.name) {
        let free_bytes = async {
            let mut least = i64::MAX;
            for volume in volumes {
                check_target(cluster, volume, &node, unmanaged).await?;
                let request = wire::apiserver::GetVolumeCapacityRequest {
                    node: node.clone(),
                    root: volume.local.root.clone(),
                };
                let capacity = cluster.nodes().get_capacity(request).await.map_err(node_error)?;
                least = least.min(capacity.get_ref().available_bytes);
            }
            anyhow::Ok(least)
        };

        match free_bytes.await {
            Ok(bytes) => candidates.push((bytes, node)),
            Err(_) if volumes.iter().any(|volume| volume.node == node) => {}
            Err(error) => problems.push(format!("{error:#}")),
        }
    }

    let problem = problems.first().map_or("there is no other node", String::as_str);
    candidates
        .into_iter()
        .max()
        .map(|(_, node)| node)
        .with_context(|| format!("no node can take the volume: {problem}"))
}

/// Asks the controller to move a volume. Repeating the request changes nothing.
///
/// # Errors
/// If the volume has no data yet, or is part of another move.
pub async fn request(cluster: &Cluster, volume: &Volume, target: &str) -> anyhow::Result<()> {
    let claim = &volume.claim;
    match volume.move_phase() {
        Some(Phase::Copying(node)) if node == target => return Ok(()),
        Some(Phase::Copying(node) | Phase::Cancelling(node)) => {
            bail!("{claim} is moving to {node}. Wait for that, or pass --cancel")
        }
        _ if volume.node == target => return Ok(()),
        Some(Phase::CleaningUp(node)) if node != target => bail!(
            "{node} keeps its copy of {claim} until a pod is ready on {}. Wait for that, or move it back",
            volume.node
        ),
        _ => ensure!(
            volume.has_data(),
            "{claim} has no data yet. Wait until a pod has started with it"
        ),
    }

    let finalizers = [volume.finalizers_without_move(), vec![FINALIZER]].concat();
    let annotations =
        json!({MOVE_TO_ANNOTATION: target, ERROR_ANNOTATION: null, PROGRESS_ANNOTATION: null});
    let patch = json!({"metadata": {"annotations": annotations, "finalizers": finalizers}});
    cluster.patch_unchanged(&volume.object, patch).await.map(drop)
}

/// Asks the controller to undo a move that has not switched to its target.
///
/// # Errors
/// If it has.
pub async fn cancel(cluster: &Cluster, volume: &Volume) -> anyhow::Result<()> {
    match volume.move_phase() {
        // A restore of the cluster may have forgotten the move that sealed the volume.
        None => cluster
            .nodes()
            .unseal(volume.request(&volume.node, ""))
            .await
            .map(drop)
            .map_err(node_error),
        Some(Phase::CleaningUp(source)) => bail!(
            "{} is on {} already. Move it back, or add --force to return to the copy on {source}, \
             which gives up everything written since",
            volume.claim,
            volume.node
        ),
        // This conflicts with the switch, so only one of the two happens.
        Some(_) => {
            let patch = json!({"metadata": {"annotations": {CANCEL_ANNOTATION: "true"}}});
            cluster.patch_unchanged(&volume.object, patch).await.map(drop)
        }
    }
}

/// Makes the copy on `node` authoritative without copying anything, even if it has no data. Pods on
/// another node are deleted without waiting for it. What that node has is never deleted.
///
/// # Errors
/// If `node` cannot be reached.
pub async fn reassign(cluster: &Cluster, volume: &Volume, node: &str) -> anyhow::Result<()> {
    cluster.nodes().unseal(volume.request(node, "")).await.map_err(node_error)?;
    cluster.patch_unchanged(&volume.object, reassignment(volume, node)).await?;
    delete_stranded_pods(cluster, &volume.claim, node).await
}

fn reassignment(volume: &Volume, node: &str) -> Value {
    let mut patch = end_of_move(volume, node);
    patch["metadata"]["annotations"][MOVED_FROM_ANNOTATION] = json!(null);
    patch["metadata"]["annotations"][POPULATE_ANNOTATION] = json!(null);
    patch["metadata"]["finalizers"] = json!(volume.finalizers_without_move());
    patch
}

/// Gives up a volume's data, and has the controller restore `backup` on `target` in its place.
/// Pods on another node are deleted without waiting for it. What that node has is never deleted.
///
/// # Errors
/// If `target` has data of the volume.
pub async fn replace_with_backup(
    cluster: &Cluster,
    volume: &Volume,
    target: &str,
    backup: &VolumeBackup,
    backup_dir: Option<&std::path::Path>,
) -> anyhow::Result<()> {
    ensure!(
        !cluster.inspect(volume, target).await?.has_data,
        "node {target} has data of {} in its directory {}. Move that away first, or choose another node",
        volume.claim,
        volume.local.directory
    );

    let mut patch = reassignment(volume, target);
    let annotations = &mut patch["metadata"]["annotations"];
    annotations[local_volumes::CREATE_ANNOTATION] = json!(null);
    annotations[POPULATE_ANNOTATION] = backup.name().into();
    annotations[BACKUP_DIR_ANNOTATION] = json!(backup_dir);
    annotations[local_volumes::LAST_BACKUP_ANNOTATION] =
        apimachinery::time::format(backup.created_at).into();
    annotations[client::local_volumes::BACKUP_ERROR_ANNOTATION] = json!(null);

    // The volume may have been expanded after the backup that the cluster was restored from.
    if actual_bytes(&backup.claim) > Some(volume.local.capacity_bytes) {
        patch["spec"]["capacity"] =
            json!(backup.claim.status.as_ref().map(|status| &status.capacity));
    }
    cluster.patch_unchanged(&volume.object, patch).await?;

    delete_stranded_pods(cluster, &volume.claim, target).await
}

/// Returns the size that a claim's volume has reached. An expansion may be pending or impossible.
fn actual_bytes(claim: &PersistentVolumeClaim) -> Option<i64> {
    let capacity = claim.status.as_ref()?.capacity.as_ref()?.get("storage")?;
    Quantity::parse(&capacity.0).ok().map(Quantity::value)
}

/// Deletes the pods of a claim that are bound to another node than `node`, which may be dead.
pub(crate) async fn delete_stranded_pods(
    cluster: &Cluster,
    claim: &Key,
    node: &str,
) -> anyhow::Result<()> {
    for pod in cluster.pods_using(claim).await?.iter().filter(|pod| is_elsewhere(pod, node)) {
        let key = Key::from_meta(&pod.metadata);
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let options =
            DeleteOptions { uid, grace_period_seconds: Some(0), ..DeleteOptions::default() };
        match cluster.client.delete::<Pod>(&key.namespace, &key.name, options).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

/// Does the outstanding part of the move of the volume `name`.
pub(crate) async fn run(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let volume = cluster.volume(name).await?;
    match volume.move_phase() {
        Some(Phase::Copying(target)) => copy_and_switch(cluster, &volume, &target).await,
        Some(Phase::Cancelling(target)) => undo(cluster, &volume, &target).await,
        Some(Phase::CleaningUp(source)) => clean_up(cluster, &volume, &source).await,
        None => Ok(()),
    }
}

async fn copy_and_switch(cluster: &Cluster, volume: &Volume, target: &str) -> anyhow::Result<()> {
    let source = &volume.node;
    let sender = || transfer_start(source, Kind::SendStorage, volume.as_source());
    let receiver = |kind| transfer_start(target, kind, volume.as_source());
    let still_wanted = async || {
        let latest = cluster.volume(volume.name()).await?;
        ensure!(
            latest.move_phase() == volume.move_phase() && latest.node == *source,
            "the move was cancelled"
        );
        Ok(latest)
    };

    // The target may have the last copy, from an earlier move.
    check_data(cluster, volume).await?;
    let claim = cluster.find(&volume.claim.namespace, &volume.claim.name).await?;
    let mut sized = volume.clone();
    sized.local.capacity_bytes =
        claim.as_ref().and_then(actual_bytes).unwrap_or(volume.local.capacity_bytes);
    cluster.prepare(sized.request(target, OPERATION), None).await?;

    let affinity = json!(volume.object.spec.as_ref().map(|spec| &spec.node_affinity));
    if affinity != local_volumes::node_affinity(target) {
        cluster
            .copy(volume, &format!("copying to {target}"), sender(), receiver(Kind::ReceiveStorage))
            .await?;
        wait_for_companions(cluster, volume).await?;
    }

    cluster.nodes().seal(volume.request(source, "")).await.map_err(node_error)?;
    let patch = json!({
        "metadata": {"annotations": {PROGRESS_ANNOTATION: "stopping its pods", ERROR_ANNOTATION: null}},
        "spec": {"nodeAffinity": local_volumes::node_affinity(target)},
    });
    cluster.patch_unchanged(&still_wanted().await?.object, patch).await?;

    // Only the node knows when the last process has exited.
    loop {
        evict_pods_elsewhere(cluster, &volume.claim, target).await?;
        if !cluster.inspect(volume, source).await?.in_use {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    cluster
        .copy(volume, "copying the rest and verifying", sender(), receiver(Kind::VerifyStorage))
        .await?;
    cluster.nodes().finish(volume.request(target, OPERATION)).await.map_err(node_error)?;

    let mut switch = end_of_move(volume, target);
    switch["metadata"]["annotations"][MOVED_FROM_ANNOTATION] = json!(source);
    cluster.patch_unchanged(&still_wanted().await?.object, switch).await.map(drop)
}

async fn wait_for_companions(cluster: &Cluster, volume: &Volume) -> anyhow::Result<()> {
    let is_copying = |it: &Volume| {
        matches!(it.move_phase(), Some(Phase::Copying(_)))
            && it.annotation(COPIED_ANNOTATION).is_none()
    };
    cluster.annotate(volume, json!({COPIED_ANNOTATION: "true"})).await?;

    while with_companions(cluster, volume.clone()).await?[1..].iter().any(is_copying) {
        cluster.annotate(volume, json!({PROGRESS_ANNOTATION: WAITING_FOR_COMPANIONS})).await?;
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Fails unless the authoritative copy is there. Call it before changing the other one.
async fn check_data(cluster: &Cluster, volume: &Volume) -> anyhow::Result<()> {
    let is_safe = volume.is_deleted() || cluster.inspect(volume, &volume.node).await?.has_data;
    ensure!(is_safe, "the data is missing on node {}", volume.node);
    Ok(())
}

/// Returns the patch that makes `node` authoritative.
fn end_of_move(volume: &Volume, node: &str) -> Value {
    let annotations = json!({
        MOVE_TO_ANNOTATION: null, COPIED_ANNOTATION: null, CANCEL_ANNOTATION: null,
        PROGRESS_ANNOTATION: null, ERROR_ANNOTATION: null,
    });
    json!({
        "metadata": {"uid": volume.object.metadata.uid, "labels": {NODE_LABEL: node}, "annotations": annotations},
        "spec": {"nodeAffinity": local_volumes::node_affinity(node)},
    })
}

async fn undo(cluster: &Cluster, volume: &Volume, target: &str) -> anyhow::Result<()> {
    let source = &volume.node;
    let patch = json!({"spec": {"nodeAffinity": local_volumes::node_affinity(source)}});
    let object = cluster.patch_unchanged(&volume.object, patch).await?;
    if !volume.is_deleted() {
        cluster.nodes().unseal(volume.request(source, "")).await.map_err(node_error)?;
    }

    // These pods have never started, and the target may be dead.
    delete_stranded_pods(cluster, &volume.claim, source).await?;
    if target != source
        && cluster.is_node_ready(target).await?
        && check_data(cluster, volume).await.is_ok()
    {
        cluster.nodes().discard(volume.request(target, OPERATION)).await.map_err(node_error)?;
    }

    let mut patch = end_of_move(volume, source);
    if volume.annotation(MOVED_FROM_ANNOTATION).is_none() {
        patch["metadata"]["finalizers"] = json!(volume.finalizers_without_move());
    }
    cluster.patch_unchanged(&object, patch).await.map(drop)
}

async fn clean_up(cluster: &Cluster, volume: &Volume, source: &str) -> anyhow::Result<()> {
    // A pod may have been scheduled just before the node affinity changed.
    evict_pods_elsewhere(cluster, &volume.claim, &volume.node).await?;

    let pods = cluster.pods_using(&volume.claim).await?;
    let is_ready_here = |pod: &Pod| {
        let mut conditions =
            pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        !is_elsewhere(pod, &volume.node)
            && conditions.any(|it| it.type_ == "Ready" && it.status == "True")
    };
    if !volume.is_deleted() && !pods.is_empty() && !pods.iter().any(is_ready_here) {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
        return Ok(());
    }

    if cluster.find::<Node>("", source).await?.is_some() {
        // Without an operation, the node deletes only a sealed copy.
        check_data(cluster, volume).await?;
        cluster.nodes().discard(volume.request(source, "")).await.map_err(node_error)?;
    }
    let annotations =
        json!({MOVED_FROM_ANNOTATION: null, ERROR_ANNOTATION: null, PROGRESS_ANNOTATION: null});
    let patch = json!({"metadata": {"annotations": annotations, "finalizers": volume.finalizers_without_move()}});
    cluster.patch_unchanged(&volume.object, patch).await.map(drop)
}

fn is_elsewhere(pod: &Pod, node: &str) -> bool {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.node_name.as_deref())
        .is_some_and(|it| !it.is_empty() && it != node)
}

/// Evicts the pods of a claim that are bound to another node than `node`.
async fn evict_pods_elsewhere(cluster: &Cluster, claim: &Key, node: &str) -> anyhow::Result<()> {
    let mut pods = cluster.pods_using(claim).await?;
    pods.retain(|pod| is_elsewhere(pod, node) && pod.metadata.deletion_timestamp.is_none());

    for pod in pods {
        let key = Key::from_meta(&pod.metadata);
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"namespace": key.namespace, "name": key.name},
            "deleteOptions": {"preconditions": {"uid": pod.metadata.uid}},
        });

        let kind = client::Kind::of::<Pod>();
        match cluster
            .client
            .post_raw(&kind, &key, Subresource::Eviction, eviction.to_string().into())
            .await
        {
            Err(error) if !error.is_not_found() && !error.is_conflict() => {
                bail!("cannot evict pod {key}: {error}")
            }
            _ => {}
        }
    }
    Ok(())
}
