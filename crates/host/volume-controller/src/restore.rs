//! Restores one claim, one namespace, or the volumes of a lost host.
//!
//! Each only creates or annotates objects, and the controller then copies the data. Nothing that
//! exists is overwritten, so a restore can be repeated.

use anyhow::{Context as _, bail, ensure};
use backup::recovery::restore::ReplacedHost;
use client::client::Scope;
use client::local_volumes::{self, ERROR_ANNOTATION, annotation};
use client::{Key, Kind};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use oci::registry::STORE_ANNOTATION;
use operations::volumes::Volume;
use serde_json::{Value, json};
use shell::command;
use well_known::annotations::POPULATE_FROM_DIRECTORY;
use well_known::annotations::RESTORED_FROM;

use crate::cluster::{Cluster, is_ready};
use crate::config::Config;
use crate::reassign::{reassign, replace_with_backup};
use crate::repository::{Target, VolumeBackup};

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The annotations that tie a claim to its former volume and node.
const BINDING_ANNOTATIONS: [&str; 4] = [
    local_volumes::LAST_BACKUP_ANNOTATION,
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
    "volume.kubernetes.io/selected-node",
];

/// The kinds that start pods. They are restored last.
const WORKLOAD_KINDS: [&str; 8] = [
    "CronJob",
    "DaemonSet",
    "Deployment",
    "Job",
    "Pod",
    "ReplicaSet",
    "ReplicationController",
    "StatefulSet",
];

/// Where a backup is restored to.
#[derive(Debug, Clone, Default)]
pub struct Destination {
    /// The claim.
    pub claim: Key,
    /// The node. The default is the one that had the volume, if it is Ready.
    pub node: Option<String>,
    /// The StorageClass of a new claim. The default is that of the old one.
    pub class: Option<String>,
}

/// Starts restoring a backup into a new claim, or into one whose data is missing. Returns the name
/// of the PersistentVolume.
///
/// # Errors
/// If the claim exists and has data, or no node is Ready.
pub async fn restore_claim(
    cluster: &Cluster,
    target: &Target,
    backup: &VolumeBackup,
    to: &Destination,
) -> anyhow::Result<String> {
    let key = &to.claim;
    let existing = cluster.find::<PersistentVolumeClaim>(&key.namespace, &key.name).await?;
    let claim = match existing {
        Some(claim) => claim,
        None => {
            let claim = new_claim(backup, to);
            local_class(cluster, &claim).await?;
            choose_node(cluster, backup, to).await?;
            cluster.client.create(&claim).await?
        }
    };

    // The claim may be left from an interrupted restore, or from one that found no backup.
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.clone()).unwrap_or_default();
    let is_for_backup =
        name == backup.volume || annotation(&claim.metadata, RESTORED_FROM) == Some(&backup.name());
    if is_for_backup && cluster.find::<PersistentVolume>("", &name).await?.is_none() {
        let class = local_class(cluster, &claim).await?;
        let node = choose_node(cluster, backup, to).await?;
        let mut volume =
            local_volumes::build_volume(&name, &claim, &class, &node, Some(&backup.name()))?;

        let dir = target
            .dir
            .as_ref()
            .map(|dir| (POPULATE_FROM_DIRECTORY.to_owned(), dir.display().to_string()));
        volume.metadata.annotations.get_or_insert_default().extend(dir);
        cluster.client.create(&volume).await?;
        return Ok(name);
    }

    let volume =
        cluster.volume_of(key).await.with_context(|| format!("claim {key} already exists"))?;
    if volume.annotation(local_volumes::POPULATE_ANNOTATION) == Some(&backup.name()) {
        return Ok(name);
    }

    ensure!(
        cluster.is_node_ready(&volume.node).await?,
        "claim {key} is on node {}, which is not Ready. If that is lost, run '{}'",
        volume.node,
        command!("ironclad volume move -n {} {} --from-backup --to NODE", key.namespace, key.name)
    );
    ensure!(
        !cluster.inspect(&volume, &volume.node).await?.has_data,
        "claim {key} exists and has data. Choose another name with --to, or delete the claim first"
    );
    ensure!(
        to.class.is_none() && to.node.as_ref().is_none_or(|node| *node == volume.node),
        "claim {key} exists, so its node and StorageClass cannot be chosen"
    );
    replace_with_backup(cluster, &volume, &volume.node, backup, target.dir.as_deref()).await?;
    Ok(name)
}

/// Chooses the newest of a claim's `backups`, which are sorted by age.
///
/// # Errors
/// If the claim has been recreated. The newest backup may then be of an empty volume.
pub fn newest_backup(backups: &[VolumeBackup]) -> anyhow::Result<Option<&VolumeBackup>> {
    let Some(newest) = backups.last() else { return Ok(None) };
    let is_continuation = annotation(&newest.claim.metadata, RESTORED_FROM).is_some();

    match backups.iter().rfind(|backup| backup.volume != newest.volume) {
        Some(former) if !is_continuation => bail!(
            "claim {} has been recreated. Pass '--backup {}' for the last backup of its former \
             volume, or '--backup {}' for that of its latest one",
            newest.claim_key(),
            former.short_id(),
            newest.short_id()
        ),
        _ => Ok(Some(newest)),
    }
}

/// Returns whether a claim does not exist, or its node reports that it has no complete data.
///
/// # Errors
/// If an API request fails.
pub async fn is_data_gone(cluster: &Cluster, claim: &Key) -> anyhow::Result<bool> {
    if cluster.find::<PersistentVolumeClaim>(&claim.namespace, &claim.name).await?.is_none() {
        return Ok(true);
    }

    let Ok(volume) = cluster.volume_of(claim).await else { return Ok(false) };
    Ok(cluster.inspect(&volume, &volume.node).await.is_ok_and(|state| !state.has_data))
}

fn new_claim(backup: &VolumeBackup, to: &Destination) -> PersistentVolumeClaim {
    let old = backup.claim.clone();
    let mut claim = PersistentVolumeClaim { spec: old.spec, ..PersistentVolumeClaim::default() };
    claim.metadata.namespace = Some(to.claim.namespace.clone());
    claim.metadata.name = Some(to.claim.name.clone());

    // A copy must not look like part of the original's Helm release or StatefulSet.
    if to.claim.name == backup.claim_key().name {
        claim.metadata.labels = old.metadata.labels;
        claim.metadata.annotations = old.metadata.annotations;
    }
    let annotations = claim.metadata.annotations.get_or_insert_default();
    annotations.retain(|name, _| !BINDING_ANNOTATIONS.contains(&name.as_str()));
    annotations.insert(RESTORED_FROM.to_owned(), backup.name());

    // Naming the volume keeps the provisioner from creating an empty one.
    let spec = claim.spec.get_or_insert_default();
    spec.volume_name = Some(format!("pvc-{}", uuid::Uuid::new_v4()));
    spec.storage_class_name = to.class.clone().or(spec.storage_class_name.take());
    if let Some(capacity) = old.status.and_then(|status| status.capacity) {
        spec.resources.get_or_insert_default().requests = Some(capacity);
    }
    spec.data_source = None;
    spec.data_source_ref = None;
    spec.selector = None;
    claim
}

async fn local_class(
    cluster: &Cluster,
    claim: &PersistentVolumeClaim,
) -> anyhow::Result<StorageClass> {
    let name =
        claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()).unwrap_or_default();
    let class = cluster.find::<StorageClass>("", name).await?;
    let class = class.filter(|class| local_volumes::is_built_in(&class.provisioner));
    let class = class.with_context(|| {
        format!("{name:?} is not a StorageClass of local volumes. Pass --storage-class")
    })?;

    local_volumes::build_volume("check", claim, &class, "", None)?;
    Ok(class)
}

async fn choose_node(
    cluster: &Cluster,
    backup: &VolumeBackup,
    to: &Destination,
) -> anyhow::Result<String> {
    let (mut nodes, _) = cluster.client.list::<Node>(&Scope::default()).await?;
    nodes.retain(|node| {
        is_ready(node) && node.spec.as_ref().is_none_or(|spec| spec.unschedulable != Some(true))
    });
    let mut names: Vec<String> = nodes.into_iter().filter_map(|node| node.metadata.name).collect();

    match &to.node {
        Some(node) if names.contains(node) => Ok(node.clone()),
        Some(node) => bail!("node {node} does not exist, is not Ready, or is cordoned"),
        None if names.contains(&backup.node) => Ok(backup.node.clone()),
        // The same choice for all claims keeps those of one pod together.
        None => names.drain(..).min().context("no node is Ready"),
    }
}

/// What restoring a namespace has done with one object.
#[derive(Debug)]
pub enum Outcome {
    /// It was missing, and has been created.
    Created,
    /// It exists, and has not been changed.
    Kept,
    /// The claim has been created, and this PersistentVolume is being filled from this backup.
    Restoring(String, Box<VolumeBackup>),
    /// The claim has been created, but its volume has no backup. Its pods wait.
    NoBackup,
    /// It could not be created.
    Failed(anyhow::Error),
}

/// Creates those `objects` of a namespace that are missing: claims first, and workloads last.
/// `report` receives the kind and name of each, with the outcome.
///
/// # Errors
/// If the namespace or a claim cannot be created. A StatefulSet would replace the claim with an
/// empty one.
pub async fn restore_namespace(
    cluster: &Cluster,
    target: &Target,
    objects: Vec<Value>,
    mut report: impl FnMut(&str, Outcome),
) -> anyhow::Result<()> {
    let resources = cluster.client.resources().await?;
    let mut objects: Vec<Value> = objects.into_iter().filter_map(prepare_object).collect();
    objects.sort_by_key(|object| match text(&object["kind"]) {
        "Namespace" => 0,
        "PersistentVolumeClaim" => 1,
        kind if !WORKLOAD_KINDS.contains(&kind) => 2,
        _ => 3,
    });

    for object in objects {
        let kind = text(&object["kind"]);
        let key =
            Key::new(text(&object["metadata"]["namespace"]), text(&object["metadata"]["name"]));
        let (group, version) = text(&object["apiVersion"]).rsplit_once('/').unwrap_or(("", "v1"));
        let served = resources
            .iter()
            .filter(|served| served.kind == kind)
            .filter_map(|served| served.resource.as_ref());
        let resource = served.clone().find(|served| served.group == group).map(|served| Kind {
            group: group.to_owned(),
            version: version.to_owned(),
            resource: served.resource.clone(),
        });

        let create = async || {
            let resource =
                resource.context("the cluster does not serve this kind. Install its CRD")?;
            match cluster
                .client
                .create_raw(&resource, &key.namespace, object.to_string().into())
                .await
            {
                Err(error) if error.is_already_exists() => Ok(Outcome::Kept),
                // Allocating a Service's node port fails before its name is checked.
                Err(_)
                    if cluster
                        .client
                        .get_raw(&resource, &key.namespace, &key.name)
                        .await
                        .is_ok() =>
                {
                    Ok(Outcome::Kept)
                }
                result => anyhow::Ok(result.map(|_| Outcome::Created)?),
            }
        };

        let label = format!("{}/{}", kind.to_lowercase(), key.name);
        let outcome = match kind {
            "Namespace" => create().await.with_context(|| format!("cannot create {label}"))?,
            "PersistentVolumeClaim" => {
                let restored = restore_listed_claim(
                    cluster,
                    target,
                    &key,
                    text(&object["spec"]["volumeName"]),
                    create,
                );
                restored.await.with_context(|| format!("cannot restore {label}"))?
            }
            _ => create().await.unwrap_or_else(Outcome::Failed),
        };
        report(&label, outcome);
    }
    Ok(())
}

async fn restore_listed_claim(
    cluster: &Cluster,
    target: &Target,
    key: &Key,
    volume: &str,
    create: impl AsyncFnOnce() -> anyhow::Result<Outcome>,
) -> anyhow::Result<Outcome> {
    let backup = target.list(Some(key)).await?.into_iter().rfind(|backup| backup.volume == volume);
    let existing = cluster.find::<PersistentVolumeClaim>(&key.namespace, &key.name).await?;

    let is_pending = |claim: &PersistentVolumeClaim| {
        claim.status.as_ref().is_none_or(|status| status.phase.as_deref() == Some("Pending"))
            && claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_some())
    };
    if existing.as_ref().is_some_and(|claim| !is_pending(claim)) {
        return Ok(Outcome::Kept);
    }

    let Some(backup) = backup else {
        // The claim still names its old volume, so it gets no empty one.
        let outcome = create().await?;
        return Ok(if volume.is_empty() { outcome } else { Outcome::NoBackup });
    };
    let to = Destination { claim: key.clone(), ..Destination::default() };
    Ok(Outcome::Restoring(restore_claim(cluster, target, &backup, &to).await?, Box::new(backup)))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn remove_keys(value: &mut Value, keys: &[&str]) {
    if let Some(map) = value.as_object_mut() {
        map.retain(|key, _| !keys.contains(&key.as_str()));
    }
}

/// Turns a stored object into one that can be created. Returns `None` if a controller recreates it,
/// or if it has finished.
fn prepare_object(mut object: Value) -> Option<Value> {
    let kind = text(&object["kind"]).to_owned();
    let metadata = &object["metadata"];
    let owner = metadata["ownerReferences"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|owner| owner["controller"] == true);

    // An operator would replace its claims and its passwords with new ones.
    let holds_state = matches!(&*kind, "PersistentVolumeClaim" | "Secret" | "ConfigMap");
    let is_generated = owner.is_some_and(|owner| !holds_state || owner["kind"] == "Pod")
        || matches!(&*kind, "Event" | "Lease" | "VolumeSnapshot" | "VolumeMove")
        || metadata["labels"]["endpoints.kubernetes.io/managed-by"].is_string()
        || metadata["name"] == "kube-root-ca.crt"
        || object["type"] == "kubernetes.io/service-account-token";
    let has_finished = match &*kind {
        "Pod" => matches!(text(&object["status"]["phase"]), "Succeeded" | "Failed"),
        "Job" => object["status"]["conditions"].as_array().into_iter().flatten().any(|condition| {
            matches!(text(&condition["type"]), "Complete" | "Failed")
                && condition["status"] == "True"
        }),
        _ => false,
    };
    if is_generated
        || has_finished
        || (kind != "Namespace" && metadata["deletionTimestamp"].is_string())
    {
        return None;
    }

    // The namespace gets a new UID, and keeps its pushed images.
    if kind == "Namespace" && metadata["annotations"][STORE_ANNOTATION].is_null() {
        object["metadata"]["annotations"][STORE_ANNOTATION] = metadata["uid"].clone();
    }

    remove_keys(&mut object, &["status"]);
    let kept = ["name", "namespace", "labels", "annotations", "managedFields"];
    object["metadata"].as_object_mut()?.retain(|key, _| kept.contains(&key.as_str()));

    let mut remove = |pointer: &str, keys: &[&str]| {
        object.pointer_mut(pointer).into_iter().for_each(|value| remove_keys(value, keys));
    };
    match &*kind {
        "PersistentVolumeClaim" => remove("/metadata/annotations", &BINDING_ANNOTATIONS),
        "Pod" => remove("/spec", &["nodeName", "priority", "ephemeralContainers"]),
        "Job" => {
            let uid_labels = ["controller-uid", "batch.kubernetes.io/controller-uid"];
            remove("/metadata/labels", &uid_labels);
            remove("/spec/template/metadata/labels", &uid_labels);
            remove("/spec/selector/matchLabels", &uid_labels);
        }
        _ => {}
    }
    if kind == "Service" && object["spec"]["clusterIP"] != json!("None") {
        remove_keys(&mut object["spec"], &["clusterIP", "clusterIPs"]);
    }
    Some(object)
}

/// Restores the missing volumes of the host that this one replaces, once.
pub(crate) async fn recover_host(cluster: &Cluster, config: &Config) -> anyhow::Result<()> {
    let file = config.data_dir.restore_volumes_file();
    let Ok(json) = std::fs::read(&file) else { return Ok(()) };
    let replaced: ReplacedHost = serde_json::from_slice(&json)?;
    let own_node = &config.node_name;

    // One of several control-plane hosts may only be stopped, and come back with its data.
    let scope = Scope { labels: CONTROL_PLANE_LABEL.to_owned(), ..Scope::default() };
    let (hosts, _) = cluster.client.list::<Node>(&scope).await?;
    let was_alone = hosts
        .iter()
        .filter_map(|host| host.metadata.name.as_ref())
        .all(|name| name == own_node || *name == replaced.node);

    let target = Target::beside(replaced.backup_dir.as_deref(), &config.backup)?;
    let mut volumes = cluster.volumes().await?;
    volumes
        .retain(|volume| volume.node == *own_node || (volume.node == replaced.node && was_alone));

    let mut failures = 0;
    for volume in volumes {
        if let Err(error) =
            recover_volume(cluster, &target, &volume, own_node, &replaced.node).await
        {
            cluster
                .annotate(
                    &volume,
                    json!({ERROR_ANNOTATION: format!("cannot restore it: {error:#}")}),
                )
                .await?;
            failures += 1;
        }
    }

    ensure!(failures == 0, "{failures} volumes of the replaced host are not restored yet");

    // Later, only the configured target is searched.
    if replaced.backup_dir.is_some() {
        config.images.recover(cluster, &config.backup, target).await?;
    }
    Ok(std::fs::remove_file(file)?)
}

/// The PersistentVolume is as old as the cluster's backup, and the volume's backups may be newer.
async fn recover_volume(
    cluster: &Cluster,
    target: &Target,
    volume: &Volume,
    own_node: &str,
    old_node: &str,
) -> anyhow::Result<()> {
    if cluster.inspect(volume, own_node).await?.has_data {
        let needs_update =
            volume.node != own_node || (volume.error().is_some() && !volume.is_locked());
        return if needs_update { reassign(cluster, volume, own_node).await } else { Ok(()) };
    }

    // A claim that has opted out may still have a backup from long ago.
    let claim =
        cluster.find::<PersistentVolumeClaim>(&volume.claim.namespace, &volume.claim.name).await?;
    let is_backed_up = claim.is_none_or(|claim| local_volumes::is_backed_up(&claim));
    let backups = target.list(Some(&volume.claim)).await?;
    let Some(backup) =
        backups.iter().rfind(|backup| is_backed_up && backup.volume == volume.name())
    else {
        ensure!(
            !is_backed_up || volume.last_backup().is_none(),
            "its backups are not in {}",
            target.location
        );

        // Its pods report the missing data.
        return cluster.annotate(volume, json!({ERROR_ANNOTATION: null})).await;
    };
    if volume.annotation(local_volumes::POPULATE_ANNOTATION) == Some(&backup.name())
        && volume.node == own_node
    {
        return cluster.delete_stranded_pods(&volume.claim, own_node).await;
    }

    // It has moved to a node that still exists, and has the newest data.
    if ![own_node, old_node].contains(&backup.node.as_str())
        && cluster.find::<Node>("", &backup.node).await?.is_some()
        && cluster.inspect(volume, &backup.node).await?.has_data
    {
        return reassign(cluster, volume, &backup.node).await;
    }
    replace_with_backup(cluster, volume, own_node, backup, target.dir.as_deref()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_objects_that_nothing_recreates_are_restored() {
        let owned = |owner: &str| json!({"name": "a", "ownerReferences": [{"kind": owner, "controller": true}]});
        for (object, is_restored) in [
            (json!({"kind": "Deployment", "metadata": {"name": "a"}}), true),
            (json!({"kind": "ReplicaSet", "metadata": owned("Deployment")}), false),
            (json!({"kind": "VolumeMove", "metadata": {"name": "a"}}), false),
            (json!({"kind": "Secret", "metadata": owned("Cluster")}), true),
            (json!({"kind": "PersistentVolumeClaim", "metadata": owned("StatefulSet")}), true),
            (json!({"kind": "PersistentVolumeClaim", "metadata": owned("Pod")}), false),
            (
                json!({"kind": "Job", "metadata": {}, "status": {"conditions": [{"type": "Complete", "status": "True"}]}}),
                false,
            ),
        ] {
            assert_eq!(prepare_object(object.clone()).is_some(), is_restored, "{object}");
        }
    }

    #[test]
    fn restored_service_gets_a_new_cluster_ip_unless_it_is_headless() {
        for (ip, expected) in [("10.43.0.9", json!({})), ("None", json!({"clusterIP": "None"}))] {
            let service = json!({"kind": "Service", "metadata": {"name": "a", "uid": "u"}, "spec": {"clusterIP": ip}});
            let restored = prepare_object(service).unwrap();
            assert_eq!(
                restored,
                json!({"kind": "Service", "metadata": {"name": "a"}, "spec": expected})
            );
        }
    }
}
