//! Asks the nodes for all data of volumes on their disks, with or without a PersistentVolume.

use std::collections::BTreeMap;
use std::time::Duration;

use client::Client;
use client::client::Scope;
use client::local_volumes::{self, ClassParameters, DRIVER};
use daemon::Channel;
use futures::StreamExt as _;
use k8s_openapi::api::storage::v1::{CSINode, StorageClass};
use sha2::{Digest as _, Sha256};
use wire::apiserver::volumes_client::VolumesClient;
use wire::apiserver::{ListCopiesRequest, VolumeCopy};

const NODE_CONCURRENCY: usize = 32;
/// How long a node may take to list its directories, and to find the last write in some of them.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const SCAN_TIMEOUT: Duration = Duration::from_secs(300);

/// What the nodes have reported. It is as trustworthy as each node.
#[derive(Debug, Clone, Default)]
pub struct NodeCopies {
    /// The copies on each node that has responded.
    pub by_node: BTreeMap<String, Vec<VolumeCopy>>,
    /// The names of the other nodes.
    pub unreachable: Vec<String>,
}

impl NodeCopies {
    /// Returns each copy with its node.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &VolumeCopy)> {
        self.by_node.iter().flat_map(|(node, copies)| copies.iter().map(move |copy| (node, copy)))
    }
}

/// Returns what `--from` and `--decline` call the data on `node` with this identity.
#[must_use]
pub fn copy_id(node: &str, identity: &str) -> String {
    format!("{node}/{:.8}", hex::encode(Sha256::digest(identity)))
}

/// Lists the copies on all nodes. Only those of a `namespace` have the time of their last write.
///
/// # Errors
/// If the nodes or the StorageClasses cannot be listed.
pub async fn ask_nodes(
    client: &Client,
    channel: &Channel,
    namespace: Option<&str>,
) -> Result<NodeCopies, client::Error> {
    let (mut classes, _) = client.list::<StorageClass>(&Scope::default()).await?;
    classes.retain(|class| local_volumes::is_built_in(&class.provisioner));
    let mut roots = Vec::from_iter(classes.iter().filter_map(|class| {
        let parameters =
            ClassParameters::parse(&class.provisioner, class.parameters.iter().flatten());
        Some(parameters.ok()?.root)
    }));
    roots.retain(|root| !root.is_empty());

    let (mut nodes, _) = client.list::<CSINode>(&Scope::default()).await?;
    nodes.retain(|node| node.spec.drivers.iter().any(|driver| driver.name == DRIVER));

    let ask = |node: CSINode| {
        let node = node.metadata.name.unwrap_or_default();
        let request = ListCopiesRequest {
            node: node.clone(),
            namespace: String::new(),
            roots: roots.clone(),
        };
        async move { (node, ask_node(channel, request, namespace).await) }
    };
    let mut responses = futures::stream::iter(nodes).map(ask).buffered(NODE_CONCURRENCY);

    let mut found = NodeCopies::default();
    while let Some((node, response)) = responses.next().await {
        match response {
            Some(copies) => drop(found.by_node.insert(node, copies)),
            None => found.unreachable.push(node),
        }
    }
    Ok(found)
}

async fn ask_node(
    channel: &Channel,
    mut request: ListCopiesRequest,
    namespace: Option<&str>,
) -> Option<Vec<VolumeCopy>> {
    let mut nodes = VolumesClient::new(channel.clone());
    let listed = tokio::time::timeout(LIST_TIMEOUT, nodes.list_copies(request.clone())).await;
    let copies = listed.ok()?.ok()?.into_inner().copies;

    let Some(namespace) = namespace else { return Some(copies) };
    if !copies.iter().any(|copy| copy.namespace.is_empty() || copy.namespace == namespace) {
        return Some(Vec::new());
    }

    namespace.clone_into(&mut request.namespace);
    let scanned = tokio::time::timeout(SCAN_TIMEOUT, nodes.list_copies(request)).await;
    Some(scanned.ok()?.ok()?.into_inner().copies)
}
