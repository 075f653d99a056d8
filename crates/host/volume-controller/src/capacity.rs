//! Publishes each node's free space as CSIStorageCapacity objects, so that the scheduler puts a
//! volume of a fixed size only where it fits.
//!
//! Upstream: the capacity controller of external-provisioner (KEP-1472).

use apimachinery::quantity::Quantity;
use client::client::{DeleteOptions, Scope};
use client::local_volumes::{HOSTNAME_LABEL, NODE_LABEL};
use client::{Key, Kind, Patch};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use serde_json::json;
use wire::apiserver::GetVolumeCapacityRequest;

use crate::cluster::{Cluster, node_error};

const NAMESPACE: &str = "kube-system";

/// Smaller changes are not written, in percent.
const TOLERANCE_PERCENT: i64 = 2;

/// One StorageClass on one node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClassOnNode {
    pub(crate) class: String,
    /// The class's directory, or empty for the node's own.
    pub(crate) root: String,
    /// The size of the volumes there that the node has not created yet.
    pub(crate) promised_bytes: i64,
}

/// Updates the objects of one node.
pub(crate) async fn publish(
    cluster: &Cluster,
    node: &str,
    classes: &[ClassOnNode],
) -> anyhow::Result<()> {
    let labels = format!("{NODE_LABEL}={node}");
    let scope = Scope { namespace: NAMESPACE.to_owned(), labels, ..Scope::default() };
    let (mut existing, _) = cluster.client.list::<CSIStorageCapacity>(&scope).await?;

    for ClassOnNode { class, root, promised_bytes } in classes {
        let request = GetVolumeCapacityRequest { node: node.to_owned(), root: root.clone() };
        let reply = cluster.nodes().get_capacity(request).await.map_err(node_error)?;
        let bytes = (reply.get_ref().available_bytes - promised_bytes).max(0);

        let old = existing.extract_if(.., |it| it.storage_class_name == *class).next();
        let old_bytes =
            old.and_then(|it| Quantity::parse(&it.capacity?.0).ok()).map(Quantity::value);
        if old_bytes.is_none_or(|old| (old - bytes).abs() > old / 100 * TOLERANCE_PERCENT) {
            apply(cluster, node, class, bytes).await?;
        }
    }

    for stale in existing {
        let name = stale.metadata.name.unwrap_or_default();
        cluster
            .client
            .delete::<CSIStorageCapacity>(NAMESPACE, &name, DeleteOptions::default())
            .await?;
    }
    Ok(())
}

async fn apply(cluster: &Cluster, node: &str, class: &str, bytes: i64) -> anyhow::Result<()> {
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
        "capacity": format!("{}Mi", bytes >> 20),
    });
    let kind = Kind::of::<CSIStorageCapacity>();
    cluster.client.patch_raw(&kind, &key, Patch::Apply { body, force: true }).await?;
    Ok(())
}
