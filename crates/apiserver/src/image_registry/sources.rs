//! Tells a node where to get the image of one of its pods, and passes the blobs through.
//!
//! A pushed image comes from the storage nodes. Any other comes from a peer that has pulled it. A
//! *sibling* is a peer with a pod of the same namespace that uses the image.

use std::time::Duration;

use apimachinery::meta;
use apimachinery::value::Value;
use auth::User;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
use memchr::memmem;
use oci::blob_store::BlobStream;
use oci::reference::canonical_reference;
use oci::registry::{HOST, PushedImage};
use oci_distribution::{ErrorCode, RegistryBackend as _, RegistryError};
use rand::seq::SliceRandom as _;
use wire::apiserver::image_cache_client::ImageCacheClient;
use wire::apiserver::{FindImageRequest, ImageLocation, PodImage, ReadImageRequest};

use super::{ImageRegistry, attributes};
use crate::authorization::removed_nodes::{REMOVED_MESSAGE, is_removed};

/// How many pods of the namespace, and how many nodes, are searched for an image's name.
const MAX_SEARCHED_OBJECTS: usize = 1000;
/// How many siblings are considered.
const MAX_SIBLINGS: usize = 100;
/// How many peers are asked at once, and how long they may take.
const MAX_ASKED_PEERS: usize = 8;
const FIND_TIMEOUT: Duration = Duration::from_secs(2);

fn uses_image(pod: &Value, image: &str) -> bool {
    let spec = &pod["spec"];
    let lists = ["containers", "initContainers", "ephemeralContainers"];

    // A node creates mirror pods itself, in any namespace.
    meta::annotation(pod, "kubernetes.io/config.mirror").is_none()
        && (lists
            .iter()
            .flat_map(|list| spec[*list].items())
            .any(|container| container["image"].text() == image)
            || spec["volumes"]
                .items()
                .iter()
                .any(|volume| volume["image"]["reference"].text() == image))
}

fn node_of(pod: &Value) -> &str {
    pod["spec"]["nodeName"].text()
}

impl ImageRegistry {
    /// Returns the pod of a request, if it is on the user's node and uses the image.
    async fn own_pod(&self, user: &User, request: &PodImage) -> Result<Value, RegistryError> {
        let storage = &self.objects.storage;
        if user.node().is_some_and(|node| is_removed(&storage.cache, node)) {
            return Err(ErrorCode::Denied.with(REMOVED_MESSAGE));
        }

        let pods = storage.resource("", "v1", "pods");
        let pod = storage.get_consistent(&pods, &request.namespace, &request.pod).await?;

        let is_own =
            |pod: &Value| user.node().is_some_and(|node| !node.is_empty() && node == node_of(pod));
        let pod = pod
            .map(|entry| entry.parse())
            .filter(|pod| is_own(pod) && uses_image(pod, &request.image));
        pod.ok_or_else(|| {
            ErrorCode::Denied
                .with("a node gets only the images of the pods that are scheduled to it")
        })
    }

    /// A pod may use the images of its namespace, and those that its ServiceAccount may pull.
    async fn authorize_pod(&self, pod: &Value, name: &str) -> Result<PushedImage, RegistryError> {
        let image = PushedImage::parse(name).ok_or_else(|| {
            ErrorCode::NameInvalid
                .with(format!("a pushed image is named {HOST}/NAMESPACE/NAME:TAG"))
        })?;

        let owner = &image.repository.namespace;
        let account =
            User::service_account(meta::namespace(pod), pod["spec"]["serviceAccountName"].text());
        if owner != meta::namespace(pod)
            && !self.authorizer.allows(&account, &attributes("pull", owner)).await
        {
            return Err(ErrorCode::Denied.with(format!(
                "access denied: {} may not pull the images of namespace {owner}",
                account.name
            )));
        }
        Ok(image)
    }

    /// Resolves a pushed image, or finds a peer that has another one.
    pub(crate) async fn locate(
        &self,
        user: &User,
        request: &PodImage,
    ) -> Result<ImageLocation, RegistryError> {
        let pod = self.own_pod(user, request).await?;
        if !PushedImage::has_host(&request.image) {
            let location = self.find_peer(node_of(&pod), request).await;
            return location
                .ok_or_else(|| ErrorCode::ManifestUnknown.with("no peer has the image"));
        }

        let image = self.authorize_pod(&pod, &request.image).await?;
        self.objects.storage.wait_for_catalog().await;
        let spec = self.find(&image.repository, &image.version).ok_or_else(|| {
            ErrorCode::ManifestUnknown
                .with(format!("{image} was not found in the cluster's registry"))
        })?;

        Ok(ImageLocation {
            media_type: spec.manifest.media_type,
            digest: spec.manifest.digest.to_string(),
            bytes: spec.manifest.size,
            ..Default::default()
        })
    }

    /// Returns the scheduled pods of the namespace that use the image, oldest first.
    fn pods_with_image(&self, request: &PodImage) -> Vec<Value> {
        let pods = self.objects.storage.cache.resource("pods");
        let entries = pods.list(&format!("{}/", request.namespace), "").into_iter();
        let name = memmem::Finder::new(&request.image);

        let mentions = entries
            .take(MAX_SEARCHED_OBJECTS)
            .filter(|(_, entry)| name.find(&entry.json()).is_some());
        let pods = mentions.map(|(_, entry)| entry.parse());
        let pods = pods.filter(|pod| !node_of(pod).is_empty() && uses_image(pod, &request.image));

        let mut pods = Vec::from_iter(pods.take(MAX_SIBLINGS));
        pods.sort_by(|a, b| meta::creation_timestamp(a).cmp(&meta::creation_timestamp(b)));
        pods
    }

    /// Returns the other Ready nodes, in random order but with those that report the image first.
    fn likely_peers(&self, own_node: &str, image: &str) -> Vec<String> {
        let mut peers =
            Vec::from_iter(self.storage_nodes().iter().filter(|node| *node != own_node).cloned());
        peers.shuffle(&mut rand::rng());

        let nodes = self.objects.storage.cache.resource("minions");
        let name = canonical_reference(image);
        let reports_image = |peer: &String| {
            nodes
                .get(peer)
                .is_some_and(|node| memmem::find(&node.json(), name.as_bytes()).is_some())
        };

        let searched = peers.len().min(MAX_SEARCHED_OBJECTS);
        peers[..searched].sort_by_cached_key(|peer| !reports_image(peer));
        peers
    }

    async fn find_peer(&self, own_node: &str, request: &PodImage) -> Option<ImageLocation> {
        let peers = self.likely_peers(own_node, &request.image);
        if peers.is_empty() {
            return None;
        }

        let pods = self.pods_with_image(request);
        let (siblings, others): (Vec<_>, Vec<_>) =
            peers.into_iter().partition(|peer| pods.iter().any(|pod| node_of(pod) == peer));
        if let Some(location) = self.ask_peers(&siblings, &request.image).await {
            return Some(ImageLocation { is_sibling: true, ..location });
        }
        if let Some(location) = self.ask_peers(&others, &request.image).await {
            return Some(location);
        }

        // Of the pods that start together, the node of the first one pulls, and the others wait.
        let first = pods.iter().find(|pod| pod["status"]["phase"].text() == "Pending")?;
        let leader = siblings.iter().find(|peer| *peer == node_of(first))?;
        let location = self.ask_peer(leader, &request.image, true).await?;
        Some(ImageLocation { is_sibling: true, ..location })
    }

    async fn ask_peers(&self, peers: &[String], image: &str) -> Option<ImageLocation> {
        let mut answers = FuturesUnordered::new();
        for peer in peers.iter().take(MAX_ASKED_PEERS) {
            answers.push(tokio::time::timeout(FIND_TIMEOUT, self.ask_peer(peer, image, false)));
        }

        while let Some(answer) = answers.next().await {
            if let Ok(Some(location)) = answer {
                return Some(location);
            }
        }
        None
    }

    async fn ask_peer(&self, peer: &str, image: &str, wait: bool) -> Option<ImageLocation> {
        let mut cache = ImageCacheClient::new(self.nodes.channel(peer).ok()?);
        let location = cache.find(FindImageRequest { image: image.to_owned(), wait }).await.ok()?;
        Some(ImageLocation { peer: peer.to_owned(), is_sibling: false, ..location.into_inner() })
    }

    /// Streams a manifest or a blob to a node.
    pub(crate) async fn read_for_node(
        &self,
        user: &User,
        request: ReadImageRequest,
    ) -> Result<BlobStream, RegistryError> {
        let pod_image = request.pod_image.clone().unwrap_or_default();
        let pod = self.own_pod(user, &pod_image).await?;

        // Nodes have slots of their own, which the namespace's pushes cannot use up.
        let permit = self.admit(&format!("{}/pods", pod_image.namespace)).await?;
        let chunks = if PushedImage::has_host(&pod_image.image) {
            let image = self.authorize_pod(&pod, &pod_image.image).await?;
            let blobs = self.open(&image.repository.namespace).await?;
            let blob = blobs.find(&request.digest.parse()?).await?;

            if request.check_only {
                futures::stream::empty().boxed()
            } else {
                blobs.read(&blob, 0, 0).await?
            }
        } else {
            let mut peer = ImageCacheClient::new(self.nodes.dedicated_channel(&request.peer)?);
            let chunks = peer
                .read(request)
                .await
                .map_err(|status| ErrorCode::Denied.with(status.message()))?;
            chunks.into_inner().map_ok(|chunk| chunk.data).boxed()
        };

        let hold_permit = move |status: tonic::Status| {
            let _permit = &permit;
            tonic::Status::failed_precondition(status.message())
        };
        Ok(chunks.map_err(hold_permit).boxed())
    }
}
