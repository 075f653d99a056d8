//! Checks a new move, and chooses its volumes and its target.

use std::collections::BTreeMap;
use std::time::Duration;

use apimachinery::selector::LabelSelector;
use apimachinery::time::human_duration;
use client::Key;
use client::client::Scope;
use client::scheduling_helpers::{matches_node_selector_and_affinity, tolerates};
use collect_btree::CollectBTree as _;
use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kinds::recovery_point::{LastBackup, RecoveryPoint};
use kinds::volume_move::{MAX_VOLUMES, MoveReason, MovedVolume, VolumeMove};
use serde_json::Value;
use shell::command;
use volume_inventory::Volume;
use wire::apiserver::GetVolumeCapacityRequest;

use super::cause::Cause;
use super::lock;
use crate::claims::connected_claims;
use crate::cluster::{VolumeClient, is_ready};
use crate::error::Result;

/// How many nodes are asked for their free space at once, and how long each may take.
const NODE_CONCURRENCY: usize = 32;
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(5);

/// What to do about pods that no controller would recreate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UnmanagedPods {
    /// Reject the move.
    Keep,
    /// Delete them.
    Delete,
}

/// What a plan is made from.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The claim's volume, and then its companions. Empty if the claim has no local volume.
    pub(super) volumes: Vec<Volume>,
    /// Whether the claim is deleted with its pod.
    pub(super) is_ephemeral: bool,
    /// The pods of these volumes.
    pub(super) pods: Vec<Consumer>,
    pub(super) pdbs: Vec<PodDisruptionBudget>,
    pub(super) points: Vec<RecoveryPoint>,
    pub(super) nodes: Vec<Node>,
    /// The free space of the nodes that have reported it. It is read only to choose a target.
    pub(super) free_bytes: BTreeMap<String, i64>,
}

/// A pod that uses one of the volumes.
#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) pod: Pod,
    /// Whether its controller would put its replacement on a fixed node.
    pub(super) is_pinned: bool,
}

/// A move that has passed the checks.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(super) target: String,
    /// Those that are not on the target yet.
    pub(super) volumes: Vec<Volume>,
}

impl Plan {
    pub(super) fn moved_volumes(&self) -> Vec<MovedVolume> {
        let record = |volume: &Volume| MovedVolume {
            claim_name: volume.claim.name.clone(),
            claim_uid: volume.claim_uid().unwrap_or_default().to_owned(),
            volume_name: volume.name().to_owned(),
            source_node: volume.node.clone(),
            switched: false,
        };
        self.volumes.iter().map(record).collect()
    }
}

/// Returns what a move must do, or the first reason why it cannot start.
pub(super) fn plan(object: &VolumeMove, survey: &Survey, now: Timestamp) -> Result<Plan, Cause> {
    let VolumeMove { metadata, spec, .. } = object;
    let not_movable = |message| Cause::new(MoveReason::ClaimNotMovable, message);
    let Some(first) = survey.volumes.first() else {
        let claim = &spec.claim_name;
        return Err(not_movable(format!("claim {claim} does not exist, or has no local volume")));
    };
    if survey.is_ephemeral {
        return Err(not_movable(format!(
            "{} is ephemeral, so evicting its pod would delete it",
            first.claim
        )));
    }
    if let Some(linked) = survey
        .volumes
        .iter()
        .find(|volume| volume.annotation(well_known::annotations::FOLDER.name).is_some())
    {
        return Err(not_movable(format!(
            "{} is a folder of its node, which a Compose project mounts",
            linked.claim
        )));
    }
    if survey.volumes.len() > MAX_VOLUMES {
        return Err(not_movable(format!("its pods use more than {MAX_VOLUMES} local volumes")));
    }

    let uid = metadata.uid.as_deref().unwrap_or_default();
    let is_busy = |volume: &&Volume| volume.is_locked() && !lock::is_held_by(volume, uid);
    if let Some(Volume { claim, .. }) = survey.volumes.iter().find(is_busy) {
        let message = format!("{claim} is part of another move. Wait for that, or cancel it");
        return Err(Cause::new(MoveReason::VolumeBusy, message));
    }

    let unmanaged =
        if spec.delete_unmanaged_pods { UnmanagedPods::Delete } else { UnmanagedPods::Keep };
    let target = match &spec.target_node {
        Some(target) => target.clone(),
        None => survey.choose_target(&first.node)?,
    };

    let volumes =
        Vec::from_iter(survey.volumes.iter().filter(|volume| volume.node != target).cloned());
    for volume in &volumes {
        survey.check_source(volume, &target, now)?;
    }
    if !volumes.is_empty() {
        survey.check_node(&target)?;
        survey.check_pods(unmanaged)?;
        survey.check_pdbs()?;
    }
    if let Some(Volume { claim, .. }) = volumes.iter().find(|volume| !volume.has_data()) {
        let message = format!("{claim} has no data yet. Wait until a pod has started with it");
        return Err(not_movable(message));
    }
    Ok(Plan { target, volumes })
}

impl Survey {
    fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.metadata.name.as_deref() == Some(name))
    }

    fn check_source(&self, volume: &Volume, target: &str, now: Timestamp) -> Result<(), Cause> {
        let Volume { node, claim, .. } = volume;
        if self.node(node).is_some_and(is_ready) {
            return Ok(());
        }

        let message = match LastBackup::of(volume.name(), &self.points, now).time {
            None => {
                format!("node {node} is not Ready, and {claim} has no backup. Bring the node back")
            }
            Some(last) => format!(
                "node {node} is not Ready. The last backup of {claim} is {} old. To give up \
                 everything written since, make sure that the node is off, and run '{}'",
                human_duration((now.as_second() - last.as_second()).max(0)),
                command!(
                    "ironclad volume move -n {} {} --to {} --from-backup",
                    claim.namespace,
                    claim.name,
                    target
                )
            ),
        };
        Err(Cause::new(MoveReason::SourceNotReady, message))
    }

    /// Checks that the pods would come back somewhere else.
    fn check_pods(&self, unmanaged: UnmanagedPods) -> Result<(), Cause> {
        for Consumer { pod, is_pinned } in &self.pods {
            let key = Key::from_meta(&pod.metadata);
            let message = if *is_pinned {
                format!("the template of pod {key} sets nodeName. Remove that first")
            } else if controller_of(pod).is_none() && unmanaged == UnmanagedPods::Keep {
                format!(
                    "pod {key} uses the volume, and no controller would recreate it. To delete it, \
                     pass --force or set spec.deleteUnmanagedPods"
                )
            } else {
                continue;
            };
            return Err(Cause::new(MoveReason::PodNotMovable, message));
        }
        Ok(())
    }

    /// Checks that the pods can stop together. The replacement of the first waits for the move.
    fn check_pdbs(&self) -> Result<(), Cause> {
        for pdb in &self.pdbs {
            let Some(selector) = pdb.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else {
                continue;
            };
            let Ok(selector) = LabelSelector::from_object(&serde_json::json!(selector).into())
            else {
                continue;
            };
            let pods = self.pods.iter().map(|consumer| &consumer.pod.metadata).filter(|pod| {
                selector.matches_with(|key| pod.labels.as_ref()?.get(key).map(String::as_str))
            });

            let count = pods.map(|pod| &pod.name).collect_set().len();
            let allowed = pdb
                .status
                .as_ref()
                .and_then(|status| status.disruptions_allowed)
                .unwrap_or_default();
            if count > usize::try_from(allowed).unwrap_or_default().max(1) {
                let message = format!(
                    "{count} pods must stop together, but PodDisruptionBudget {} allows {allowed}. Change it first",
                    Key::from_meta(&pdb.metadata)
                );
                return Err(Cause::new(MoveReason::PodNotMovable, message));
            }
        }
        Ok(())
    }

    /// Checks that the pods could be scheduled to a node.
    fn check_node(&self, name: &str) -> Result<(), Cause> {
        let unsuitable = |message: String| Err(Cause::new(MoveReason::TargetUnsuitable, message));
        let Some(node) = self.node(name) else {
            return unsuitable(format!("node {name} was not found"));
        };

        let node_spec = node.spec.clone().unwrap_or_default();
        if !is_ready(node) {
            return unsuitable(format!("node {name} is not Ready"));
        }
        if node_spec.unschedulable == Some(true) {
            let uncordon = command!("ironclad node uncordon {}", name);
            return unsuitable(format!("node {name} is cordoned. Run '{uncordon}'"));
        }

        for Consumer { pod, .. } in &self.pods {
            let key = Key::from_meta(&pod.metadata);
            let Some(spec) = &pod.spec else { continue };
            if !matches_node_selector_and_affinity(spec, node) {
                return unsuitable(format!(
                    "the node selector or affinity of pod {key} excludes node {name}"
                ));
            }

            let tolerations = spec.tolerations.as_deref().unwrap_or_default();
            let mut taints = node_spec.taints.iter().flatten();
            let untolerated = taints
                .find(|taint| taint.effect != "PreferNoSchedule" && !tolerates(tolerations, taint));
            if let Some(taint) = untolerated {
                let taint = &taint.key;
                return unsuitable(format!(
                    "pod {key} does not tolerate the taint {taint} of node {name}"
                ));
            }
        }
        Ok(())
    }

    /// Returns the suitable node with the most free space, other than `source`.
    fn choose_target(&self, source: &str) -> Result<String, Cause> {
        let names = self.nodes.iter().filter_map(|node| node.metadata.name.as_deref());
        let mut candidates = Vec::new();
        let mut problems = Vec::new();

        for name in names.filter(|name| *name != source) {
            match (self.check_node(name), self.free_bytes.get(name)) {
                (Ok(()), Some(bytes)) => candidates.push((bytes, name)),
                (Ok(()), None) => {
                    problems.push(format!("node {name} does not report its free space"))
                }
                (Err(cause), _) => problems.push(cause.message),
            }
        }

        let problem = problems.first().map_or("there is no other node", String::as_str);
        let message = format!("no node can take the volume: {problem}");
        let best = candidates.into_iter().max().map(|(_, name)| name.to_owned());
        best.ok_or(Cause::new(MoveReason::TargetUnsuitable, message))
    }
}

fn controller_of(pod: &Pod) -> Option<&OwnerReference> {
    pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// Reads what [`plan`] needs.
pub(super) async fn survey(cluster: &VolumeClient, object: &VolumeMove) -> Result<Survey> {
    let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
    let claim = cluster.find::<PersistentVolumeClaim>(namespace, &object.spec.claim_name).await?;
    let Some(claim) = claim else { return Ok(Survey::default()) };

    // A tenant's claim can name any volume, so the volume must name the claim too.
    let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    let volume = cluster.volumes().await?.into_iter().find(|volume| {
        named == Some(volume.name()) && volume.claim_uid() == claim.metadata.uid.as_deref()
    });
    let Some(volume) = volume else { return Ok(Survey::default()) };

    let mut survey = survey_volumes(cluster, with_companions(cluster, volume).await?).await?;
    survey.is_ephemeral = client::local_volumes::is_ephemeral(&claim);
    survey.pdbs = cluster.list(namespace).await?;
    survey.points = cluster.list(namespace).await?;

    if object.spec.target_node.is_none() {
        let ready = survey.nodes.iter().filter(|node| is_ready(node));
        let names = Vec::from_iter(ready.filter_map(|node| node.metadata.name.clone()));
        let requests = futures::stream::iter(names)
            .map(|name| free_bytes(cluster, name, &survey.volumes))
            .buffer_unordered(NODE_CONCURRENCY);
        let replies: Vec<_> = requests.collect().await;
        survey.free_bytes = replies.into_iter().flatten().collect_map();
    }
    Ok(survey)
}

async fn survey_volumes(cluster: &VolumeClient, volumes: Vec<Volume>) -> Result<Survey> {
    let mut pods = Vec::new();
    for volume in volumes.iter().take(MAX_VOLUMES) {
        for pod in cluster.pods_using(&volume.claim).await? {
            pods.push(Consumer { is_pinned: is_pinned(cluster, &pod).await, pod });
        }
    }

    let (nodes, _) = cluster.client.list::<Node>(&Scope::default()).await?;
    Ok(Survey { volumes, pods, nodes, ..Survey::default() })
}

/// Returns `node` with the least free space among the directories of `volumes`.
async fn free_bytes(
    cluster: &VolumeClient,
    node: String,
    volumes: &[Volume],
) -> Option<(String, i64)> {
    let mut nodes = cluster.nodes();
    let mut least = i64::MAX;
    for volume in volumes.iter().take(MAX_VOLUMES) {
        let request =
            GetVolumeCapacityRequest { node: node.clone(), root: volume.local.root.clone() };
        let reply = tokio::time::timeout(CAPACITY_TIMEOUT, nodes.get_capacity(request)).await;
        least = least.min(reply.ok()?.ok()?.get_ref().available_bytes);
    }
    Some((node, least))
}

async fn is_pinned(cluster: &VolumeClient, pod: &Pod) -> bool {
    let Some(owner) = controller_of(pod) else { return false };
    let (group, version) = owner.api_version.rsplit_once('/').unwrap_or(("", &owner.api_version));
    let resource = format!("{}s", owner.kind.to_lowercase());
    let kind = client::Kind { group: group.to_owned(), version: version.to_owned(), resource };

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let owner = cluster.client.get_raw(&kind, namespace, &owner.name).await.ok();
    let owner = owner.and_then(|owner| serde_json::from_slice::<Value>(&owner.json).ok());
    owner.is_some_and(|owner| owner["spec"]["template"]["spec"]["nodeName"].is_string())
}

/// Returns `volume` and the other local volumes of its pods, which can only move together.
async fn with_companions(cluster: &VolumeClient, volume: Volume) -> Result<Vec<Volume>> {
    let pods = cluster.active_pods(&volume.claim.namespace).await?;
    Ok(group(volume, cluster.volumes().await?, &pods))
}

fn group(volume: Volume, mut others: Vec<Volume>, pods: &[Pod]) -> Vec<Volume> {
    others.retain(|other| {
        let phase = other.object.status.as_ref().and_then(|status| status.phase.as_deref());
        other.claim.namespace == volume.claim.namespace
            && other.name() != volume.name()
            && phase == Some("Bound")
    });

    // A generic ephemeral volume is deleted with its pod, so it is no companion.
    let claims_of_pods = pods.iter().map(|pod| {
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let sources = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
        Vec::from_iter(sources.map(|source| source.claim_name.clone()))
    });

    let connected = connected_claims(&volume.claim.name, &Vec::from_iter(claims_of_pods));
    others.retain(|other| connected.contains(&other.claim.name));
    std::iter::once(volume).chain(others).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use client::json::from_value;
    use client::local_volumes::{self, CREATE_ANNOTATION, NODE_LABEL, PROVISIONED_BY};
    use serde_json::json;

    use super::*;

    /// Returns the volume of the claim `shop/NAME`. Its name and the claim's UID are `name` too.
    pub(in crate::moves) fn volume(name: &str, node: &str) -> Volume {
        let object = json!({
            "metadata": {
                "name": name, "labels": {NODE_LABEL: node},
                "annotations": {PROVISIONED_BY: local_volumes::DIRECTORY_PROVISIONER},
            },
            "spec": {
                "local": {"path": name}, "nodeAffinity": local_volumes::node_affinity(node),
                "claimRef": {"namespace": "shop", "name": name, "uid": name},
            },
            "status": {"phase": "Bound"},
        });
        Volume::new(&from_value(object).unwrap()).unwrap()
    }

    pub(in crate::moves) fn node(name: &str) -> Node {
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        from_value(json!({"metadata": {"name": name}, "spec": {}, "status": status})).unwrap()
    }

    fn pod(claims: &[&str]) -> Pod {
        let mount =
            |name: &&str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        let owner =
            json!({"apiVersion": "v1", "kind": "Job", "name": "j", "uid": "j", "controller": true});
        let spec = json!({"containers": [], "volumes": Vec::from_iter(claims.iter().map(mount))});
        from_value(json!({"metadata": {"ownerReferences": [owner]}, "spec": spec})).unwrap()
    }

    #[test]
    fn volumes_that_pods_connect_move_together() {
        let others = Vec::from(["a", "b", "c", "d"].map(|name| volume(name, "n1")));
        let pods = [pod(&["b", "c"]), pod(&["a", "b"]), pod(&["d"])];

        let group = group(volume("a", "n1"), others, &pods);
        assert_eq!(Vec::from_iter(group.iter().map(Volume::name)), ["a", "b", "c"]);
    }

    #[test]
    fn move_goes_to_the_emptiest_suitable_node_or_names_its_obstacle() {
        use MoveReason::*;
        type Change = fn(&mut Survey, &mut VolumeMove);

        fn cordon(survey: &mut Survey, index: usize) {
            survey.nodes[index].spec.get_or_insert_default().unschedulable = Some(true);
        }
        fn link_folder(survey: &mut Survey) {
            let annotations = survey.volumes[0].object.metadata.annotations.get_or_insert_default();
            annotations.insert(well_known::annotations::FOLDER.name.to_owned(), "{}".to_owned());
        }
        fn orphan(survey: &mut Survey) {
            survey.pods[0].pod.metadata.owner_references = None;
        }
        fn lock_for(survey: &mut Survey, uid: &str) {
            survey.volumes[1].object = lock::lock(&survey.volumes[1], uid);
        }

        let cases: [(Change, Result<&str, MoveReason>); 17] = [
            (
                |survey, _| {
                    survey.pods[0].pod.metadata.name = Some("first".into());
                    survey.pods.push(Consumer { pod: pod(&["a"]), is_pinned: false });
                    survey.pdbs.push(from_value(json!({"spec": {"selector": {}}})).unwrap());
                },
                Err(PodNotMovable),
            ),
            (|survey, _| survey.is_ephemeral = true, Err(ClaimNotMovable)),
            (|survey, _| link_folder(survey), Err(ClaimNotMovable)),
            (|_, _| {}, Ok("n3")),
            (|survey, _| cordon(survey, 2), Ok("n2")),
            (|_, object| object.spec.target_node = Some("n2".into()), Ok("n2")),
            (|_, object| object.spec.target_node = Some("n4".into()), Err(TargetUnsuitable)),
            (|survey, _| survey.free_bytes.clear(), Err(TargetUnsuitable)),
            (
                |survey, _| {
                    let selector = [("disk".to_owned(), "fast".to_owned())];
                    survey.pods[0].pod.spec.get_or_insert_default().node_selector =
                        Some(selector.into());
                },
                Err(TargetUnsuitable),
            ),
            (|survey, _| survey.nodes[0].status = None, Err(SourceNotReady)),
            (|survey, _| survey.volumes.clear(), Err(ClaimNotMovable)),
            (
                |survey, _| {
                    let annotations =
                        survey.volumes[1].object.metadata.annotations.as_mut().unwrap();
                    annotations.insert(CREATE_ANNOTATION.into(), "first-use".into());
                },
                Err(ClaimNotMovable),
            ),
            (|survey, _| lock_for(survey, "other"), Err(VolumeBusy)),
            (|survey, _| lock_for(survey, "own"), Ok("n3")),
            (|survey, _| survey.pods[0].is_pinned = true, Err(PodNotMovable)),
            (|survey, _| orphan(survey), Err(PodNotMovable)),
            (
                |survey, object| {
                    orphan(survey);
                    object.spec.delete_unmanaged_pods = true;
                },
                Ok("n3"),
            ),
        ];

        for (index, (change, expected)) in cases.into_iter().enumerate() {
            let mut survey = Survey {
                volumes: vec![volume("a", "n1"), volume("b", "n1")],
                is_ephemeral: false,
                pdbs: Vec::new(),
                points: Vec::new(),
                pods: vec![Consumer { pod: pod(&["a", "b"]), is_pinned: false }],
                nodes: ["n1", "n2", "n3"].map(node).into(),
                free_bytes: [("n1".into(), 9), ("n2".into(), 1), ("n3".into(), 2)].into(),
            };
            let mut object = VolumeMove::default();
            object.metadata.uid = Some("own".into());
            change(&mut survey, &mut object);

            let plan = plan(&object, &survey, Timestamp::UNIX_EPOCH);
            let outcome = plan.as_ref().map(|plan| &*plan.target).map_err(|cause| cause.reason);
            assert_eq!(outcome, expected, "case {index}");
        }
    }
}
