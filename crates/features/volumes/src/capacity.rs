//! Publishes each node's free space as CSIStorageCapacity objects, so that the scheduler puts a
//! volume of a fixed size only where it fits.
//!
//! Upstream: the capacity controller of external-provisioner (KEP-1472).

use std::collections::BTreeMap;
use std::time::Duration;

use apimachinery::quantity::Quantity;
use client::client::{DeleteOptions, Scope};
use client::local_volumes::{ClassParameters, DRIVER, HOSTNAME_LABEL, NODE_LABEL, VolumeFormat};
use client::operation::{Next, Operation};
use client::{Cache, Key, Kind, Patch};
use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSIStorageCapacity, StorageClass};
use serde_json::json;
use volume_inventory::Volume;
use wire::apiserver::GetVolumeCapacityRequest;

use crate::cluster::{VolumeClient, cached_volumes, node_error};
use crate::error::{Error, Result};

const NAMESPACE: &str = "kube-system";

const INTERVAL: Duration = Duration::from_secs(60);
const MEBIBYTE: i64 = 1 << 20;

/// Smaller changes are not written, in percent.
const TOLERANCE_PERCENT: i64 = 2;

/// The operation that keeps the objects of each node up to date.
pub(crate) struct Capacity {
    pub(crate) cluster: VolumeClient,
    /// Has the StorageClasses and the local volumes.
    pub(crate) core: Cache,
    /// Has the CSINodes.
    pub(crate) nodes: Cache,
}

/// One StorageClass on one node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClassOnNode {
    class: String,
    /// The class's directory, or empty for the node's own.
    root: String,
    /// The size of the volumes there that the node has not created yet.
    promised_bytes: i64,
}

/// The free space of a node, and what is published about it.
pub(crate) struct Observed {
    node: String,
    /// By StorageClass.
    free_bytes: BTreeMap<String, i64>,
    published: Vec<CSIStorageCapacity>,
    /// When to look again.
    interval: Duration,
}

/// The objects that are out of date.
#[derive(Debug)]
pub(crate) struct Update {
    /// The free bytes to publish, by StorageClass.
    changed: Vec<(String, i64)>,
    /// The names of the objects whose class is gone.
    stale: Vec<String>,
}

impl Operation for Capacity {
    const NAME: &'static str = "storage capacity";

    type Id = String;
    type Revision = Vec<ClassOnNode>;
    type Observed = Observed;
    type Step = Update;
    type Error = Error;

    fn outstanding(&self) -> BTreeMap<String, Vec<ClassOnNode>> {
        let volumes = self.unfilled_images();
        let nodes = nodes_with_driver(&self.nodes).into_iter();
        nodes.map(|node| (node.clone(), self.classes_on(&node, &volumes))).collect_map()
    }

    async fn observe(&self, node: &String) -> Result<Observed> {
        let labels = format!("{NODE_LABEL}={node}");
        let scope = Scope { namespace: NAMESPACE.to_owned(), labels, ..Scope::default() };
        let (published, _) = self.cluster.client.list(&scope).await?;

        let classes = self.classes_on(node, &self.unfilled_images());
        let mut free_bytes = BTreeMap::new();
        for ClassOnNode { class, root, promised_bytes } in classes {
            let request = GetVolumeCapacityRequest { node: node.clone(), root };
            let reply = self.cluster.nodes().get_capacity(request).await.map_err(node_error)?;
            let bytes = reply.get_ref().available_bytes.saturating_sub(promised_bytes);
            free_bytes.insert(class, bytes.max(0) / MEBIBYTE * MEBIBYTE);
        }

        let interval = daemon::jitter(INTERVAL);
        Ok(Observed { node: node.clone(), free_bytes, published, interval })
    }

    fn next_step(Observed { free_bytes, published, interval, .. }: &Observed) -> Next<Update> {
        let is_current = |class: &String, bytes: i64| {
            let old = published.iter().find(|object| object.storage_class_name == *class);
            let old = old.and_then(|object| Quantity::parse(&object.capacity.as_ref()?.0).ok());
            old.map(Quantity::value)
                .is_some_and(|old| (old - bytes).abs() <= old / 100 * TOLERANCE_PERCENT)
        };
        let mut changed = Vec::from_iter(free_bytes.clone());
        changed.retain(|(class, bytes)| !is_current(class, *bytes));

        let stale =
            published.iter().filter(|object| !free_bytes.contains_key(&object.storage_class_name));
        let stale = Vec::from_iter(stale.filter_map(|object| object.metadata.name.clone()));
        if changed.is_empty() && stale.is_empty() {
            Next::Wait(*interval)
        } else {
            Next::Step(Update { changed, stale })
        }
    }

    async fn perform(&self, observed: &Observed, update: Update) -> Result<()> {
        for (class, bytes) in update.changed {
            apply(&self.cluster, &observed.node, &class, bytes).await?;
        }
        for name in update.stale {
            let options = DeleteOptions::default();
            self.cluster.client.delete::<CSIStorageCapacity>(NAMESPACE, &name, options).await?;
        }

        // A node that reports another size each time must not cause a stream of writes.
        tokio::time::sleep(observed.interval).await;
        Ok(())
    }
}

impl Capacity {
    /// Returns the volumes of a fixed size that occupy no space yet.
    fn unfilled_images(&self) -> Vec<Volume> {
        let mut volumes = cached_volumes(&self.core);
        volumes.retain(|volume| {
            volume.local.format() != VolumeFormat::Directory && !volume.has_data()
        });
        volumes
    }

    fn classes_on(&self, node: &str, unfilled: &[Volume]) -> Vec<ClassOnNode> {
        let mut classes = Vec::new();
        for class in
            self.core.list::<StorageClass>().iter().filter(|class| class.provisioner == DRIVER)
        {
            // An invalid class gets a capacity too, so that its claims reach the provisioner's error.
            let parameters = ClassParameters::parse(DRIVER, class.parameters.iter().flatten());
            let root = parameters.map(|parameters| parameters.root).unwrap_or_default();

            let promised =
                unfilled.iter().filter(|volume| volume.node == node && volume.local.root == root);
            let promised_bytes =
                promised.map(|volume| volume.local.capacity_bytes).fold(0, i64::saturating_add);
            let class = class.metadata.name.clone().unwrap_or_default();
            classes.push(ClassOnNode { class, root, promised_bytes });
        }

        classes.sort();
        classes
    }
}

pub(crate) fn nodes_with_driver(cache: &Cache) -> Vec<String> {
    let mut nodes = cache.list::<CSINode>();
    nodes.retain(|node| node.spec.drivers.iter().any(|driver| driver.name == DRIVER));
    nodes.iter().filter_map(|node| node.metadata.name.clone()).collect()
}

async fn apply(cluster: &VolumeClient, node: &str, class: &str, bytes: i64) -> Result<()> {
    let uid = cluster.client.get::<Node>("", node).await?.metadata.uid;
    let digest =
        aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, format!("{node}/{class}").as_bytes());
    let key = Key::new(NAMESPACE, format!("local-{}", &hex::encode(digest)[..16]));

    let body = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "CSIStorageCapacity",
        "metadata": {
            "name": key.name,
            "labels": {NODE_LABEL: node},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid}],
        },
        "storageClassName": class,
        "nodeTopology": {"matchLabels": {HOSTNAME_LABEL: node}},
        "capacity": format!("{}Mi", bytes / MEBIBYTE),
    });
    let kind = Kind::of::<CSIStorageCapacity>();
    cluster.client.patch_raw(&kind, &key, Patch::Apply { body, force: true }).await?;
    Ok(())
}
