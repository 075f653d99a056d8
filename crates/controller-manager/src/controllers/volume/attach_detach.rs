//! Volumes of CSI drivers that have to be attached: a VolumeAttachment for each that a node's pods use, which the driver
//! carries out, and the node's list of those that are attached.
//!
//! The node's agent waits for the attachment by its name, so that this is upstream's. A volume is let go when its last pod on
//! the node has gone and the node says that it uses it no longer, or cannot say so any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::informer::Changed;
use client::{Action, Cache, Controller, Key, Plan, Wake};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    AttachedVolume, CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, Pod,
};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::protection::claims_of;
use crate::controllers::node_lifecycle::{is_out_of_service, unready_since};
use crate::pod_control::is_ended;

/// For so long a node that is not ready may still write to a volume.
const UNMOUNT_MAX_S: i64 = 360;

/// A node, what its pods need to have attached, and what is.
#[derive(Debug)]
pub struct Seen {
    node_name: String,
    node: Option<Arc<Node>>,
    /// By the name of the attachment.
    needed: BTreeMap<String, Need>,
    attachments: Vec<Arc<VolumeAttachment>>,
    /// The volumes of these attachments, where they are still there.
    volumes: BTreeMap<String, Arc<PersistentVolume>>,
}

/// A volume that pods of the node use.
#[derive(Debug)]
struct Need {
    volume: Arc<PersistentVolume>,
    pods: Vec<Arc<Pod>>,
    /// Another node has it, and it can only be on one.
    taken: bool,
}

/// Attaches and detaches.
#[derive(Debug)]
pub struct VolumeAttachments;

/// Index of attachments: their node.
pub fn node_of(attachment: &VolumeAttachment) -> Vec<String> {
    vec![attachment.spec.node_name.clone()]
}

/// Index of attachments: their volume.
pub fn volume_of(attachment: &VolumeAttachment) -> Vec<String> {
    attachment.spec.source.persistent_volume_name.iter().cloned().collect()
}

fn node_of_pod(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// The nodes of the pods that hold a claim.
fn nodes_of_claim(cache: &Cache, changed: &Changed<'_>) -> Vec<Key> {
    let pods = cache.find::<Pod>("claim", &changed.key.to_string());
    pods.iter().filter_map(|pod| node_of_pod(pod)).map(|node| Key::new("", node)).collect()
}

fn csi(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// What the node's agent looks for.
fn attachment_name(csi: &CSIPersistentVolumeSource, node: &str) -> String {
    let hash = Sha256::digest(format!("{}{}{node}", csi.volume_handle, csi.driver));
    let digits = hash.iter().map(|byte| format!("{byte:02x}"));
    format!("csi-{}", digits.collect::<String>())
}

/// What a node's status calls a volume.
fn unique_name(csi: &CSIPersistentVolumeSource) -> String {
    format!("kubernetes.io/csi/{}^{}", csi.driver, csi.volume_handle)
}

/// Index of pods: the node of one that holds claims. The others need not be parsed at each change of their node.
pub(crate) fn claims_on(pod: &Pod) -> Vec<String> {
    let node = node_of_pod(pod).filter(|_| !claims_of(pod).is_empty());
    node.into_iter().map(str::to_owned).collect()
}

impl Controller for VolumeAttachments {
    const NAME: &'static str = "persistentvolume-attach-detach";
    type Seen = Seen;
    const WAKES: &'static [Wake] = &[
        Wake::own("Node"),
        Wake::keys("Pod", |_, changed| {
            let pods = [changed.old_as::<Pod>(), changed.new_as::<Pod>()];
            let holds = pods.into_iter().flatten().filter(|pod| !claims_of(pod).is_empty());
            holds.filter_map(node_of_pod).map(|node| Key::new("", node)).collect()
        }),
        Wake::keys("VolumeAttachment", |cache, changed| {
            let Some(attachment) = changed.any_as::<VolumeAttachment>() else { return Vec::new() };
            // Where it has gone from, others may wait for it.
            let volumes = volume_of(attachment);
            let claims = volumes.iter().filter_map(|name| cache.get::<PersistentVolume>("", name));
            let claims = claims.flat_map(|volume| super::persistent_volume::claim_of(&volume));
            let waiting = claims.flat_map(|claim| cache.find::<Pod>("claim", &claim));
            let waiting: Vec<Arc<Pod>> = waiting.collect();
            let nodes = waiting.iter().filter_map(|pod| node_of_pod(pod));
            nodes.chain([attachment.spec.node_name.as_str()]).map(|n| Key::new("", n)).collect()
        }),
        Wake::keys("PersistentVolumeClaim", nodes_of_claim),
    ];
    // What can be on one node only must not be given to two.
    const KEYS_MAX: usize = 1;

    fn observe(cache: &Cache, key: &Key) -> Option<Seen> {
        let node = cache.at::<Node>(key);
        let attachments = cache.find::<VolumeAttachment>("node", &key.name);
        let mut needed: BTreeMap<String, Need> = BTreeMap::new();
        for pod in cache.find::<Pod>("claims-on", &key.name).iter().filter(|pod| !is_ended(pod)) {
            for claim in claims_of(pod) {
                let Some(volume) = volume_of_claim(cache, &claim) else { continue };
                let Some(csi) = csi(&volume).filter(|csi| has_to_be_attached(cache, csi)) else {
                    continue;
                };
                let need = needed.entry(attachment_name(csi, &key.name)).or_insert_with(|| {
                    let taken = is_single(&volume) && is_elsewhere(cache, &volume, &key.name);
                    Need { volume: volume.clone(), pods: Vec::new(), taken }
                });
                need.pods.push(pod.clone());
            }
        }
        if needed.is_empty() && attachments.is_empty() && attached(node.as_deref()).is_empty() {
            return None;
        }
        let names = attachments.iter().flat_map(|attachment| volume_of(attachment));
        let volumes = names
            .filter_map(|name| Some((name.clone(), cache.get::<PersistentVolume>("", &name)?)));
        let volumes = volumes.collect();
        Some(Seen { node_name: key.name.clone(), node, needed, attachments, volumes })
    }

    fn reconcile(seen: &Seen, now: Timestamp) -> Plan {
        let before = attached(seen.node.as_deref());
        let mut there: BTreeSet<String> = BTreeSet::new();
        let (mut events, mut release) = (Vec::new(), Vec::new());
        for attachment in &seen.attachments {
            let name = attachment.metadata.name.clone().unwrap_or_default();
            let volume = volume_of(attachment).first().and_then(|name| seen.volumes.get(name));
            let unique = volume.and_then(|volume| csi(volume)).map(unique_name);
            let need = seen.needed.get(&name);
            if attachment.metadata.deletion_timestamp.is_some() {
                continue;
            }
            if need.is_none() && !seen.is_used(unique.as_deref(), now) {
                // Not one that somebody else made, for a volume of his own.
                release.extend(name.starts_with("csi-").then_some(attachment));
                continue;
            }
            let status = attachment.status.as_ref();
            if status.is_some_and(|s| s.attached) {
                events.extend(
                    need.filter(|_| unique.as_ref().is_some_and(|u| !before.contains(u))).map(
                        |need| {
                            (
                                need,
                                "Normal",
                                "SuccessfulAttachVolume",
                                "Attach succeeded",
                                String::new(),
                            )
                        },
                    ),
                );
                there.extend(unique);
            } else if let Some(error) = status.and_then(|s| s.attach_error.as_ref()) {
                let why = format!(": {}", error.message.as_deref().unwrap_or_default());
                events.extend(
                    need.map(|need| (need, "Warning", "FailedAttachVolume", "Attach failed", why)),
                );
            }
        }
        let mut plan = Plan::new();
        if let Some(node) = seen.node.as_deref().filter(|_| there != before) {
            // The node has to know before the volume goes from it.
            let volumes = there
                .iter()
                .map(|name| AttachedVolume { name: name.clone(), device_path: String::new() });
            plan = plan.status(node, json!({"volumesAttached": volumes.collect::<Vec<_>>()}));
        }
        plan = plan.each(release, |attachment| Action::delete(&**attachment));
        plan = seen.until_lost(seen.attach(plan), now);
        for (need, severity, reason, what, why) in events {
            let volume = need.volume.metadata.name.as_deref().unwrap_or_default();
            let text = format!("AttachVolume.{what} for volume {volume:?} {why}");
            plan =
                plan.each(&need.pods, |pod| Action::event(&**pod, severity, reason, text.clone()));
        }
        plan
    }
}

impl Seen {
    /// Makes the attachments that there are not yet.
    fn attach(&self, mut plan: Plan) -> Plan {
        let held =
            |name: &String| self.attachments.iter().any(|a| a.metadata.name.as_ref() == Some(name));
        for (name, need) in self.needed.iter().filter(|(name, _)| !held(name)) {
            let volume = need.volume.metadata.name.clone().unwrap_or_default();
            if need.taken {
                let text = format!(
                    "Multi-Attach error for volume {volume:?} Volume is already exclusively attached to \
                     one node and can't be attached to another"
                );
                plan = plan.each(&need.pods, |pod| {
                    Action::event(&**pod, "Warning", "FailedAttachVolume", text.clone())
                });
                continue;
            }
            let mut attachment = VolumeAttachment::default();
            attachment.metadata.name = Some(name.clone());
            attachment.spec.attacher =
                csi(&need.volume).map(|c| c.driver.clone()).unwrap_or_default();
            attachment.spec.node_name.clone_from(&self.node_name);
            attachment.spec.source.persistent_volume_name = Some(volume);
            plan = plan.push(Action::create(&attachment));
        }
        plan
    }

    /// Looks again when a node that is not ready loses its volumes: no event tells of that.
    fn until_lost(&self, plan: Plan, now: Timestamp) -> Plan {
        let Some(since) = self.node.as_deref().and_then(unready_since) else { return plan };
        match u64::try_from(since.as_second() + UNMOUNT_MAX_S - now.as_second()) {
            Ok(left) => plan.requeue_after(Duration::from_secs(left + 1)),
            Err(_) => plan,
        }
    }

    /// Whether the node may still have a volume mounted.
    fn is_used(&self, unique: Option<&str>, now: Timestamp) -> bool {
        let Some(node) = self.node.as_deref().filter(|node| !is_out_of_service(node)) else {
            return false;
        };
        let used = node.status.iter().flat_map(|s| s.volumes_in_use.iter().flatten());
        let lost = unready_since(node)
            .is_some_and(|since| now.as_second() - since.as_second() > UNMOUNT_MAX_S);
        !lost && used.into_iter().any(|name| Some(name.as_str()) == unique)
    }
}

/// The volumes of CSI drivers that a node's status lists as attached.
fn attached(node: Option<&Node>) -> BTreeSet<String> {
    let status = node.and_then(|node| node.status.as_ref());
    let all = status.iter().flat_map(|s| s.volumes_attached.iter().flatten());
    all.map(|volume| volume.name.clone()).collect()
}

fn volume_of_claim(cache: &Cache, claim: &str) -> Option<Arc<PersistentVolume>> {
    let (namespace, name) = claim.split_once('/')?;
    let claim = cache.get::<PersistentVolumeClaim>(namespace, name)?;
    let bound = claim.status.as_ref()?.phase.as_deref() == Some("Bound");
    cache
        .get::<PersistentVolume>("", claim.spec.as_ref()?.volume_name.as_deref().filter(|_| bound)?)
}

/// A driver says when there is nothing to attach.
fn has_to_be_attached(cache: &Cache, csi: &CSIPersistentVolumeSource) -> bool {
    let driver = cache.get::<CSIDriver>("", &csi.driver);
    driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
}

fn is_single(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|s| s.access_modes.as_deref()).unwrap_or_default();
    !modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

fn is_elsewhere(cache: &Cache, volume: &PersistentVolume, node: &str) -> bool {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let attachments = cache.find::<VolumeAttachment>("volume", name);
    attachments.iter().any(|attachment| attachment.spec.node_name != node)
}

#[cfg(test)]
mod tests {
    use client::Select;
    use client::informer::namespace_of;
    use serde_json::Value;

    use super::*;

    /// Nodes `a` and `b`, a volume that only one can have, and a pod on node `a` that uses it.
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
            node: serde_json::from_value(node).unwrap(),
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
            let pods = self.pods.iter().map(|pod| serde_json::from_value(pod.clone()).unwrap());
            Cache::fixed()
                .with(Select::all(), vec![self.node.clone()])
                .with(
                    Select::all().index("claims-on", claims_on).index("claim", claims_of),
                    pods.collect(),
                )
                .with(
                    Select::all(),
                    vec![serde_json::from_value::<PersistentVolume>(volume).unwrap()],
                )
                .with(
                    Select::all().index("namespace", namespace_of),
                    vec![serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()],
                )
                .with(Select::all(), vec![serde_json::from_value::<CSIDriver>(driver).unwrap()])
                .with(
                    Select::all().index("node", node_of).index("volume", volume_of),
                    self.attachments.clone(),
                )
        }

        /// What is done about a node, and carried out.
        fn step(&mut self, node: &str) -> Vec<String> {
            let Some(seen) = VolumeAttachments::observe(&self.cache(), &Key::new("", node)) else {
                return Vec::new();
            };
            let plan = VolumeAttachments::reconcile(&seen, Timestamp::from_second(1000).unwrap());
            let lines = plan.actions.iter().map(ToString::to_string).collect();
            for action in plan.actions {
                match action.op {
                    client::plan::Op::Create { body, .. } => {
                        self.attachments
                            .push(serde_json::from_value(body.as_ref().clone()).unwrap());
                    }
                    client::plan::Op::Delete { .. } => self.attachments.clear(),
                    client::plan::Op::Status { patch, .. } => {
                        let mut status = json!(self.node.status);
                        status["volumesAttached"] = patch["status"]["volumesAttached"].clone();
                        self.node.status = serde_json::from_value(status).unwrap();
                    }
                    _ => {}
                }
            }
            lines
        }

        fn driver_attaches(&mut self) {
            self.attachments[0].status = serde_json::from_value(json!({"attached": true})).unwrap();
        }
    }

    #[test]
    fn a_volume_is_attached_while_a_pod_uses_it() {
        let none: [&str; 0] = [];
        let mut cluster = cluster();
        // The digits are sha256 of "hd.example.coma".
        let name = "csi-9d65d95941904e356c43f037135d0af69f0b0ef909acc804b265b6b8b69bf1e9";
        assert_eq!(cluster.step("a"), [format!("create volumeattachments.storage.k8s.io {name}")]);
        assert_eq!(cluster.step("a"), none, "the driver has to do it now");
        cluster.driver_attaches();
        assert_eq!(cluster.step("a"), ["status nodes a", "event p SuccessfulAttachVolume"]);
        assert_eq!(cluster.step("a"), none);
        assert_eq!(attached(Some(&cluster.node)), BTreeSet::from([UNIQUE.to_owned()]));
        // The pod has gone, and the node is not done with the volume yet.
        cluster.pods.clear();
        cluster.node.status.as_mut().unwrap().volumes_in_use = Some(vec![UNIQUE.to_owned()]);
        assert_eq!(cluster.step("a"), none);
        cluster.node.status.as_mut().unwrap().volumes_in_use = None;
        let gone = cluster.step("a");
        assert_eq!(gone[0], "status nodes a", "the node is told first");
        assert!(gone[1].starts_with("delete volumeattachments"), "{gone:?}");
        assert_eq!(cluster.step("a"), none);
    }

    #[test]
    fn a_volume_of_one_node_is_waited_for() {
        let mut cluster = cluster();
        cluster.step("a");
        cluster.pods = vec![pod("b")];
        assert_eq!(cluster.step("b"), ["event p FailedAttachVolume"]);
        cluster.step("a");
        assert!(cluster.step("b")[0].starts_with("create volumeattachments"));
    }

    #[test]
    fn a_node_that_is_out_of_service_loses_its_volumes() {
        let mut cluster = cluster();
        cluster.step("a");
        cluster.driver_attaches();
        cluster.step("a");
        cluster.pods.clear();
        cluster.node.status.as_mut().unwrap().volumes_in_use = Some(vec![UNIQUE.to_owned()]);
        let taints = json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]);
        cluster.node.spec = serde_json::from_value(json!({"taints": taints})).unwrap();
        assert_eq!(cluster.step("a").len(), 2);
    }

    #[test]
    fn a_driver_may_have_nothing_to_attach() {
        let mut cluster = cluster();
        cluster.attach_required = false;
        assert!(cluster.step("a").is_empty());
    }
}
