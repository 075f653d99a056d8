//! The attach/detach controller for CSI volumes.
//!
//! Creates a VolumeAttachment for each volume that a node's pods use and maintains
//! `status.volumesAttached`. A volume is detached once its last pod has left the node and the node
//! reports it unmounted, or has been NotReady for too long.
//!
//! Upstream: `pkg/controller/volume/attachdetach`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::informer::Delta;
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    AttachedVolume, CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim,
};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::protection::pod_pvc_keys;
use crate::controllers::node_lifecycle::{is_out_of_service, unready_since};
use crate::pod_control::is_terminal;
use crate::slim_pod::Pod;

/// Seconds to wait for a NotReady node to unmount a volume before force-detaching it.
const MAX_WAIT_FOR_UNMOUNT_SECONDS: i64 = 360;

/// The desired and actual attachments of one node.
#[derive(Debug)]
pub struct AttachDetachState {
    node_name: String,
    node: Option<Arc<Node>>,
    /// Volumes that should be attached, keyed by VolumeAttachment name.
    desired: BTreeMap<String, VolumeToAttach>,
    attachments: Vec<Arc<VolumeAttachment>>,
    /// The PersistentVolumes of `attachments` that still exist, keyed by name.
    volumes: BTreeMap<String, Arc<PersistentVolume>>,
}

/// A volume that should be attached, and the node's pods that use it.
#[derive(Debug)]
struct VolumeToAttach {
    volume: Arc<PersistentVolume>,
    pods: Vec<Arc<Pod>>,
    /// The volume does not allow multi-attach and is attached to another node.
    attached_elsewhere: bool,
}

/// Attaches CSI volumes to nodes and detaches them.
#[derive(Debug)]
pub struct AttachDetachController;

/// Indexes VolumeAttachments by node name.
pub fn index_by_node(attachment: &VolumeAttachment) -> Vec<String> {
    vec![attachment.spec.node_name.clone()]
}

/// Indexes VolumeAttachments by PersistentVolume name.
pub fn index_by_volume(attachment: &VolumeAttachment) -> Vec<String> {
    attachment.spec.source.persistent_volume_name.iter().cloned().collect()
}

fn node_of_pod(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the nodes of the pods that use the changed PVC.
fn nodes_of_claim(cache: &Cache, changed: &Delta<'_>) -> Vec<Key> {
    let pods = cache.by_index::<Pod>("claim", &changed.key.to_string());
    pods.iter().filter_map(|pod| node_of_pod(pod)).map(|node| Key::new("", node)).collect()
}

fn csi_source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// Returns the VolumeAttachment name. It must match upstream's, because the node agent looks
/// attachments up by name.
fn attachment_name(csi: &CSIPersistentVolumeSource, node: &str) -> String {
    let hash = Sha256::digest(format!("{}{}{node}", csi.volume_handle, csi.driver));
    format!("csi-{}", hex::encode(hash))
}

/// Returns the unique volume name used in node status.
fn unique_name(csi: &CSIPersistentVolumeSource) -> String {
    format!("kubernetes.io/csi/{}^{}", csi.driver, csi.volume_handle)
}

/// Indexes pods that use PVCs by node, so that a node update need not parse its other pods.
pub(crate) fn index_pvc_pods_by_node(pod: &Pod) -> Vec<String> {
    let node = node_of_pod(pod).filter(|_| !pod_pvc_keys(pod).is_empty());
    node.into_iter().map(str::to_owned).collect()
}

impl Controller for AttachDetachController {
    const NAME: &'static str = "persistentvolume-attach-detach";
    type State = AttachDetachState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Node"),
        Trigger::keys("Pod", |_, changed| {
            let pods = [changed.old_as::<Pod>(), changed.new_as::<Pod>()];
            let pvc_pods = pods.into_iter().flatten().filter(|pod| !pod_pvc_keys(pod).is_empty());
            pvc_pods.filter_map(node_of_pod).map(|node| Key::new("", node)).collect()
        }),
        Trigger::keys("VolumeAttachment", |cache, changed| {
            let Some(attachment) = changed.latest_as::<VolumeAttachment>() else {
                return Vec::new();
            };

            // Other nodes may be waiting for this volume to detach.
            let volumes = index_by_volume(attachment);
            let claims = volumes.iter().filter_map(|name| cache.get::<PersistentVolume>("", name));
            let claims =
                claims.flat_map(|volume| super::persistent_volume::index_by_claim(&volume));
            let waiting = claims.flat_map(|claim| cache.by_index::<Pod>("claim", &claim));
            let waiting: Vec<Arc<Pod>> = waiting.collect();
            let nodes = waiting.iter().filter_map(|pod| node_of_pod(pod));

            nodes.chain([attachment.spec.node_name.as_str()]).map(|n| Key::new("", n)).collect()
        }),
        Trigger::keys("PersistentVolumeClaim", nodes_of_claim),
    ];

    // Reconcile serially, so that a single-attach volume is never given to two nodes.
    const MAX_CONCURRENT_RECONCILES: usize = 1;

    fn observe(cache: &Cache, key: &Key) -> Option<AttachDetachState> {
        let node = cache.get_by_key::<Node>(key);
        let attachments = cache.by_index::<VolumeAttachment>("node", &key.name);
        let mut desired: BTreeMap<String, VolumeToAttach> = BTreeMap::new();

        for pod in cache
            .by_index::<Pod>("node-with-claims", &key.name)
            .iter()
            .filter(|pod| !is_terminal(pod))
        {
            for claim in pod_pvc_keys(pod) {
                let Some(volume) = volume_of_claim(cache, &claim) else { continue };
                let Some(csi) = csi_source(&volume).filter(|csi| is_attach_required(cache, csi))
                else {
                    continue;
                };

                let to_attach =
                    desired.entry(attachment_name(csi, &key.name)).or_insert_with(|| {
                        let attached_elsewhere = is_multi_attach_forbidden(&volume)
                            && is_attached_elsewhere(cache, &volume, &key.name);
                        VolumeToAttach {
                            volume: volume.clone(),
                            pods: Vec::new(),
                            attached_elsewhere,
                        }
                    });
                to_attach.pods.push(pod.clone());
            }
        }

        if desired.is_empty()
            && attachments.is_empty()
            && volumes_attached(node.as_deref()).is_empty()
        {
            return None;
        }

        let names = attachments.iter().flat_map(|attachment| index_by_volume(attachment));
        let volumes = names
            .filter_map(|name| Some((name.clone(), cache.get::<PersistentVolume>("", &name)?)));
        let volumes = volumes.collect_map();

        Some(AttachDetachState { node_name: key.name.clone(), node, desired, attachments, volumes })
    }

    fn reconcile(state: &AttachDetachState, now: Timestamp) -> Plan {
        let previously_attached = volumes_attached(state.node.as_deref());
        let mut now_attached: BTreeSet<String> = BTreeSet::new();
        let mut events = Vec::new();
        let mut to_detach = Vec::new();

        for attachment in &state.attachments {
            let name = attachment.metadata.name.clone().unwrap_or_default();
            let volume =
                index_by_volume(attachment).first().and_then(|name| state.volumes.get(name));
            let unique_volume = volume.and_then(|volume| csi_source(volume)).map(unique_name);
            let to_attach = state.desired.get(&name);

            if attachment.metadata.deletion_timestamp.is_some() {
                continue;
            }

            if to_attach.is_none() && !state.is_in_use(unique_volume.as_deref(), now) {
                // Leave attachments that this controller did not create.
                to_detach.extend(name.starts_with("csi-").then_some(attachment));
                continue;
            }

            let status = attachment.status.as_ref();
            if status.is_some_and(|s| s.attached) {
                events.extend(
                    to_attach
                        .filter(|_| {
                            unique_volume.as_ref().is_some_and(|u| !previously_attached.contains(u))
                        })
                        .map(|to_attach| {
                            (
                                to_attach,
                                EventType::Normal,
                                "SuccessfulAttachVolume",
                                "Attach succeeded",
                                String::new(),
                            )
                        }),
                );

                now_attached.extend(unique_volume);
            } else if let Some(error) = status.and_then(|s| s.attach_error.as_ref()) {
                let detail = format!(": {}", error.message.as_deref().unwrap_or_default());
                events.extend(to_attach.map(|to_attach| {
                    (to_attach, EventType::Warning, "FailedAttachVolume", "Attach failed", detail)
                }));
            }
        }

        let mut plan = Plan::new();
        if let Some(node) = state.node.as_deref().filter(|_| now_attached != previously_attached) {
            // Update node status first, so that the node stops mounting the volume before it is
            // detached.
            let volumes = now_attached
                .iter()
                .map(|name| AttachedVolume { name: name.clone(), device_path: String::new() });
            plan = plan.status(node, json!({"volumesAttached": volumes.collect::<Vec<_>>()}));
        }

        plan = plan.push_each(to_detach, |attachment| Action::delete(&**attachment));
        plan = state.requeue_for_force_detach(state.create_attachments(plan), now);

        for (to_attach, event_type, reason, outcome, detail) in events {
            let volume = to_attach.volume.metadata.name.as_deref().unwrap_or_default();
            let message = format!("AttachVolume.{outcome} for volume {volume:?} {detail}");
            plan = plan.push_each(&to_attach.pods, |pod| {
                Action::event(&**pod, event_type, reason, message.clone())
            });
        }

        plan
    }
}

impl AttachDetachState {
    /// Creates the missing VolumeAttachments, or reports a Multi-Attach error.
    fn create_attachments(&self, mut plan: Plan) -> Plan {
        let exists =
            |name: &String| self.attachments.iter().any(|a| a.metadata.name.as_ref() == Some(name));
        for (name, to_attach) in self.desired.iter().filter(|(name, _)| !exists(name)) {
            let volume = to_attach.volume.metadata.name.clone().unwrap_or_default();
            if to_attach.attached_elsewhere {
                let message = format!(
                    "Multi-Attach error for volume {volume:?} Volume is already exclusively attached to \
                     one node and can't be attached to another"
                );

                plan = plan.push_each(&to_attach.pods, |pod| {
                    Action::event(&**pod, EventType::Warning, "FailedAttachVolume", message.clone())
                });
                continue;
            }

            let mut attachment = VolumeAttachment::default();
            attachment.metadata.name = Some(name.clone());
            attachment.spec.attacher =
                csi_source(&to_attach.volume).map(|c| c.driver.clone()).unwrap_or_default();
            attachment.spec.node_name.clone_from(&self.node_name);
            attachment.spec.source.persistent_volume_name = Some(volume);
            plan = plan.push(Action::create(&attachment));
        }

        plan
    }

    /// Requeues for the force-detach deadline of a NotReady node, which no watch event signals.
    fn requeue_for_force_detach(&self, plan: Plan, now: Timestamp) -> Plan {
        let Some(since) = self.node.as_deref().and_then(unready_since) else { return plan };
        match u64::try_from(since.as_second() + MAX_WAIT_FOR_UNMOUNT_SECONDS - now.as_second()) {
            Ok(remaining) => plan.requeue_after(Duration::from_secs(remaining + 1)),
            Err(_) => plan,
        }
    }

    /// Returns whether the node may still have the volume mounted.
    fn is_in_use(&self, unique_volume: Option<&str>, now: Timestamp) -> bool {
        let Some(node) = self.node.as_deref().filter(|node| !is_out_of_service(node)) else {
            return false;
        };

        let used = node.status.iter().flat_map(|s| s.volumes_in_use.iter().flatten());
        let unmount_timed_out = unready_since(node).is_some_and(|since| {
            now.as_second() - since.as_second() > MAX_WAIT_FOR_UNMOUNT_SECONDS
        });

        !unmount_timed_out && used.into_iter().any(|name| Some(name.as_str()) == unique_volume)
    }
}

/// Returns the volume names in the node's `status.volumesAttached`.
fn volumes_attached(node: Option<&Node>) -> BTreeSet<String> {
    let status = node.and_then(|node| node.status.as_ref());
    let attached = status.iter().flat_map(|s| s.volumes_attached.iter().flatten());
    attached.map(|volume| volume.name.clone()).collect_set()
}

fn volume_of_claim(cache: &Cache, claim: &str) -> Option<Arc<PersistentVolume>> {
    let (namespace, name) = claim.split_once('/')?;
    let claim = cache.get::<PersistentVolumeClaim>(namespace, name)?;
    let bound = claim.status.as_ref()?.phase.as_deref() == Some("Bound");
    cache
        .get::<PersistentVolume>("", claim.spec.as_ref()?.volume_name.as_deref().filter(|_| bound)?)
}

/// Returns `true` unless the CSIDriver sets `attachRequired: false`.
fn is_attach_required(cache: &Cache, csi: &CSIPersistentVolumeSource) -> bool {
    let driver = cache.get::<CSIDriver>("", &csi.driver);
    driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
}

fn is_multi_attach_forbidden(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|s| s.access_modes.as_deref()).unwrap_or_default();
    !modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

fn is_attached_elsewhere(cache: &Cache, volume: &PersistentVolume, node: &str) -> bool {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let attachments = cache.by_index::<VolumeAttachment>("volume", name);
    attachments.iter().any(|attachment| attachment.spec.node_name != node)
}

#[cfg(test)]
mod tests {
    use client::InformerSpec;
    use client::informer::namespace_index;
    use serde_json::Value;

    use super::*;

    /// A fake cluster with a ReadWriteOnce volume and a pod on node `a` that uses it.
    struct Cluster {
        attach_required: bool,
        pods: Vec<Value>,
        attachments: Vec<VolumeAttachment>,
        node: Node,
    }

    fn pod(node: &str) -> Value {
        json!({"metadata": {"name": "p", "namespace": "ns"}, "spec": {"nodeName": node, "containers": [],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}})
    }

    fn cluster() -> Cluster {
        let node = json!({"metadata": {"name": "a", "uid": "a"}, "status": {}});
        Cluster {
            attach_required: true,
            pods: vec![pod("a")],
            attachments: Vec::new(),
            node: client::json::from_value(node).unwrap(),
        }
    }

    const UNIQUE: &str = "kubernetes.io/csi/d.example.com^h";

    impl Cluster {
        fn cache(&self) -> Cache {
            let volume = json!({"metadata": {"name": "pv"}, "spec": {"accessModes": ["ReadWriteOnce"],
                "claimRef": {"namespace": "ns", "name": "c"},
                "csi": {"driver": "d.example.com", "volumeHandle": "h"}}});
            let claim = json!({"metadata": {"name": "c", "namespace": "ns"}, "spec": {"volumeName": "pv"},
                "status": {"phase": "Bound"}});
            let driver = json!({"metadata": {"name": "d.example.com"},
                "spec": {"attachRequired": self.attach_required}});
            let pods = self.pods.iter().map(|pod| client::json::from_value(pod.clone()).unwrap());

            Cache::fake()
                .with_objects(InformerSpec::all(), vec![self.node.clone()])
                .with_objects(
                    InformerSpec::all()
                        .index("node-with-claims", index_pvc_pods_by_node)
                        .index("claim", pod_pvc_keys),
                    pods.collect(),
                )
                .with_objects(
                    InformerSpec::all(),
                    vec![client::json::from_value::<PersistentVolume>(volume).unwrap()],
                )
                .with_objects(
                    InformerSpec::all().index("namespace", namespace_index),
                    vec![client::json::from_value::<PersistentVolumeClaim>(claim).unwrap()],
                )
                .with_objects(
                    InformerSpec::all(),
                    vec![client::json::from_value::<CSIDriver>(driver).unwrap()],
                )
                .with_objects(
                    InformerSpec::all()
                        .index("node", index_by_node)
                        .index("volume", index_by_volume),
                    self.attachments.clone(),
                )
        }

        /// Reconciles a node, applies the plan and returns its actions as text.
        fn step(&mut self, node: &str) -> Vec<String> {
            let Some(state) = AttachDetachController::observe(&self.cache(), &Key::new("", node))
            else {
                return Vec::new();
            };

            let plan =
                AttachDetachController::reconcile(&state, Timestamp::from_second(1000).unwrap());
            let lines = plan.actions.iter().map(ToString::to_string).collect();

            for action in plan.actions {
                match action.op {
                    client::plan::Op::Create { body, .. } => {
                        self.attachments
                            .push(client::json::from_value(body.as_ref().clone()).unwrap());
                    }
                    client::plan::Op::Delete { .. } => self.attachments.clear(),
                    client::plan::Op::Status { patch, .. } => {
                        let mut status = json!(self.node.status);
                        status["volumesAttached"] = patch["status"]["volumesAttached"].clone();
                        self.node.status = client::json::from_value(status).unwrap();
                    }
                    _ => {}
                }
            }

            lines
        }

        fn driver_attaches(&mut self) {
            self.attachments[0].status =
                client::json::from_value(json!({"attached": true})).unwrap();
        }
    }

    #[test]
    fn volume_stays_attached_until_unmounted() {
        let none: [&str; 0] = [];
        let mut cluster = cluster();

        // The suffix is the SHA-256 of "hd.example.coma".
        let name = "csi-9d65d95941904e356c43f037135d0af69f0b0ef909acc804b265b6b8b69bf1e9";
        assert_eq!(cluster.step("a"), [format!("create volumeattachments.storage.k8s.io {name}")]);
        assert_eq!(cluster.step("a"), none, "should wait for the driver to attach");
        cluster.driver_attaches();
        assert_eq!(cluster.step("a"), ["status nodes a", "event p SuccessfulAttachVolume"]);
        assert_eq!(cluster.step("a"), none);
        assert_eq!(volumes_attached(Some(&cluster.node)), BTreeSet::from([UNIQUE.to_owned()]));

        // The pod is deleted, but the node has not unmounted the volume yet.
        cluster.pods.clear();
        cluster.node.status.as_mut().unwrap().volumes_in_use = Some(vec![UNIQUE.to_owned()]);
        assert_eq!(cluster.step("a"), none);
        cluster.node.status.as_mut().unwrap().volumes_in_use = None;

        let gone = cluster.step("a");
        assert_eq!(gone[0], "status nodes a", "node status must be updated before the detach");
        assert!(gone[1].starts_with("delete volumeattachments"), "{gone:?}");
        assert_eq!(cluster.step("a"), none);
    }

    #[test]
    fn single_attach_volume_waits_for_detach() {
        let mut cluster = cluster();
        cluster.step("a");
        cluster.pods = vec![pod("b")];
        assert_eq!(cluster.step("b"), ["event p FailedAttachVolume"]);
        cluster.step("a");
        assert!(cluster.step("b")[0].starts_with("create volumeattachments"));
    }

    #[test]
    fn out_of_service_taint_forces_detach() {
        let mut cluster = cluster();
        cluster.step("a");
        cluster.driver_attaches();
        cluster.step("a");
        cluster.pods.clear();
        cluster.node.status.as_mut().unwrap().volumes_in_use = Some(vec![UNIQUE.to_owned()]);

        let taints = json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]);
        cluster.node.spec = client::json::from_value(json!({"taints": taints})).unwrap();
        assert_eq!(cluster.step("a").len(), 2);
    }

    #[test]
    fn attach_is_skipped_when_driver_does_not_require_it() {
        let mut cluster = cluster();
        cluster.attach_required = false;
        assert!(cluster.step("a").is_empty());
    }
}
