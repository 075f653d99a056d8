//! Reads which blobs the `Image` objects need, and which the nodes have.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use client::Kind;
use client::client::Scope;
use collect_btree::CollectBTree as _;
use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::{Namespace, Node};
use kinds::Image;
use oci::Digest;
use oci::blob_store::BlobStore;
use oci::registry::{SEARCHED_NODES, storage_nodes, store_name};
use wire::apiserver::BlobKey;
use wire::apiserver::blobs_client::BlobsClient;

use volumes::VolumeClient;

/// How long a node may take to list its blobs.
const LIST_TIMEOUT: Duration = Duration::from_secs(8);

/// The bounds of [`Inventory::copy_timeout`].
const MIN_BYTES_PER_SECOND: u64 = 100_000;
const MIN_COPY_TIME: Duration = Duration::from_secs(60);
const MAX_COPY_TIME: Duration = Duration::from_secs(4 * 3600);

/// A blob or a manifest of one namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlobId {
    pub(crate) store: String,
    pub(crate) digest: Digest,
}

impl BlobId {
    pub(crate) fn namespace(&self) -> &str {
        self.store.split_once('_').unwrap_or_default().0
    }

    /// Returns the blob's store on a node.
    pub(crate) fn on(&self, cluster: &VolumeClient, node: &str) -> BlobStore {
        BlobStore::new(cluster.data().clone(), node, &self.store)
    }
}

impl fmt::Display for BlobId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "blob {:.12} of namespace {}", self.digest.hex(), self.namespace())
    }
}

/// What one node has.
pub(crate) struct NodeBlobs {
    pub(crate) name: String,
    /// The size of each blob in bytes.
    pub(crate) blobs: BTreeMap<BlobId, u64>,
}

/// The state of the registry.
#[derive(Default)]
pub(crate) struct Inventory {
    pub(crate) needed: BTreeSet<BlobId>,
    /// The storage nodes that have responded, in their order.
    pub(crate) nodes: Vec<NodeBlobs>,
    pub(crate) ready_nodes: usize,
    /// The stores of rehearsals, which are not backed up.
    pub(crate) scratch_stores: BTreeSet<String>,
}

/// Lists all images. 0.2.0 had no schema, and one invalid object must not hide the others.
pub(crate) async fn list_images(cluster: &VolumeClient) -> anyhow::Result<Vec<Image>> {
    let (objects, _) = cluster.client().list_raw(&Kind::of::<Image>(), &Scope::default()).await?;
    Ok(objects.iter().filter_map(|object| client::client::parse(object).ok()).collect())
}

async fn list_node(cluster: &VolumeClient, name: String) -> Option<NodeBlobs> {
    let list = async {
        let request = BlobKey { node: name.clone(), ..BlobKey::default() };
        let blobs = BlobsClient::new(cluster.data().clone()).list(request).await?;
        blobs.into_inner().try_collect::<Vec<_>>().await
    };

    let blobs = tokio::time::timeout(LIST_TIMEOUT, list).await.ok()?.ok()?.into_iter();
    let blobs = blobs.filter_map(|listed| {
        Some((BlobId { store: listed.store, digest: listed.digest.parse().ok()? }, listed.bytes))
    });
    Some(NodeBlobs { name, blobs: blobs.collect_map() })
}

impl Inventory {
    /// Asks no node if there is no image.
    pub(crate) async fn read(cluster: &VolumeClient) -> anyhow::Result<Self> {
        let images = list_images(cluster).await?;
        if images.is_empty() { Ok(Self::default()) } else { Self::of(cluster, images).await }
    }

    /// `images` must be all of them.
    pub(crate) async fn of(cluster: &VolumeClient, images: Vec<Image>) -> anyhow::Result<Self> {
        let (namespaces, _) = cluster.client().list::<Namespace>(&Scope::default()).await?;
        let stores = namespaces
            .iter()
            .map(|namespace| (&namespace.metadata.name, store_name(&namespace.metadata)))
            .collect_map();

        let is_scratch = |namespace: &&Namespace| {
            namespace
                .metadata
                .labels
                .as_ref()
                .is_some_and(|labels| labels.contains_key(well_known::labels::REHEARSAL))
        };
        let scratch_stores = namespaces
            .iter()
            .filter(is_scratch)
            .map(|namespace| store_name(&namespace.metadata))
            .collect_set();

        let mut needed = BTreeSet::new();
        for Image { metadata, spec } in images {
            let Some(store) = stores.get(&metadata.namespace) else { continue };
            let digests = spec.blobs.into_iter().chain([spec.manifest.digest]);
            needed.extend(digests.map(|digest| BlobId { store: store.clone(), digest }));
        }

        let projection = ["metadata", "status.conditions"].map(str::to_owned).into();
        let (nodes, _) =
            cluster.client().list::<Node>(&Scope { projection, ..Scope::default() }).await?;
        let mut names = storage_nodes(nodes);
        let ready_nodes = names.len();
        names.truncate(SEARCHED_NODES);

        let nodes =
            futures::future::join_all(names.into_iter().map(|name| list_node(cluster, name))).await;
        Ok(Self {
            needed,
            nodes: nodes.into_iter().flatten().collect(),
            ready_nodes,
            scratch_stores,
        })
    }

    /// Returns the needed blobs that belong into the backup target.
    pub(crate) fn to_archive(&self) -> BTreeSet<BlobId> {
        self.needed
            .iter()
            .filter(|blob| !self.scratch_stores.contains(&blob.store))
            .cloned()
            .collect_set()
    }

    /// Returns the names of the nodes that have a blob.
    pub(crate) fn holders(&self, blob: &BlobId) -> Vec<String> {
        let holders = self.nodes.iter().filter(|node| node.blobs.contains_key(blob));
        holders.map(|node| node.name.clone()).collect()
    }

    /// Returns the needed blobs that no node has.
    pub(crate) fn lost(&self) -> impl Iterator<Item = &BlobId> {
        self.needed.iter().filter(|blob| self.holders(blob).is_empty())
    }

    /// Returns how long copying a blob may take, so that a stalled node holds up no other blob for good.
    pub(crate) fn copy_timeout(&self, blob: &BlobId) -> Duration {
        let bytes = self.nodes.iter().find_map(|node| node.blobs.get(blob));
        let transfer =
            bytes.map_or(MAX_COPY_TIME, |bytes| Duration::from_secs(bytes / MIN_BYTES_PER_SECOND));
        MIN_COPY_TIME + transfer.min(MAX_COPY_TIME)
    }

    /// Returns the size of one copy of all needed blobs.
    pub(crate) fn needed_bytes(&self) -> u64 {
        self.needed
            .iter()
            .filter_map(|blob| self.nodes.iter().find_map(|node| node.blobs.get(blob)))
            .sum()
    }
}
