//! The calls that the controller and the CLI make to the API server, and through it to the nodes.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::client::{DeleteOptions, Object, Scope};
use client::impersonation::impersonating;
use client::local_volumes::{ERROR_ANNOTATION, PROGRESS_ANNOTATION};
use client::{Cache, Client, EventType, Key, Patch, Recorder, local_volumes};
use daemon::Channel;
use futures::StreamExt as _;
use futures::future::select;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::restore::Requester;
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio_util::io::ReaderStream;
use volume_inventory::Volume;
use wire::apiserver as pb;
use wire::apiserver::transfer_input::Input;
use wire::apiserver::volumes_client::VolumesClient;

use crate::claims::is_outside;
use crate::error::{Error, Result};

/// The name of the controller in managed fields and events.
pub(crate) const COMPONENT: &str = "volume-controller";

/// The largest message of a transfer.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for the error of one side of a copy, after the other has failed.
const PEER_ERROR_TIMEOUT: Duration = Duration::from_secs(1);

/// A claim or snapshot to copy.
pub(crate) struct DataSource {
    pub(crate) node: String,
    pub(crate) source: pb::VolumeSource,
    pub(crate) capacity_bytes: i64,
    /// `None` for a snapshot that an administrator has imported without its mode.
    pub(crate) is_block: Option<bool>,
}

/// Reaches the volumes of a cluster through its API and its nodes, with the rights of an administrator.
#[derive(Clone)]
pub struct VolumeClient {
    pub(crate) client: Client,
    /// The connection of `client`.
    pub(crate) objects: Channel,
    /// The connection for bulk data.
    pub(crate) data: Channel,
}

/// Keeps only the message of a failed call to a node.
#[must_use]
pub fn node_error(status: tonic::Status) -> Error {
    use tonic::Code::{Aborted, Cancelled, Unavailable, Unknown};

    match status.code() {
        Aborted | Cancelled | Unavailable | Unknown => {
            Error::Disconnected(status.message().to_owned())
        }
        _ => Error::Node(status.message().to_owned()),
    }
}

impl VolumeClient {
    /// Uses `objects` for API objects, and `data` for the bulk data of volumes.
    #[must_use]
    pub fn new(objects: Channel, data: Channel) -> Self {
        Self { client: Client::new(objects.clone(), COMPONENT), objects, data }
    }

    /// Returns the client for API objects.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the connection for bulk data.
    #[must_use]
    pub fn data(&self) -> &Channel {
        &self.data
    }

    pub(crate) fn nodes(&self) -> VolumesClient<Channel> {
        VolumesClient::new(self.data.clone())
    }

    /// Reads an object that may not exist.
    pub(crate) async fn find<T: Object>(&self, namespace: &str, name: &str) -> Result<Option<T>> {
        match self.client.get(namespace, name).await {
            Err(error) if error.is_not_found() => Ok(None),
            result => Ok(Some(result?)),
        }
    }

    /// Lists the objects of a namespace, or of all if that is empty.
    pub(crate) async fn list<T: Object>(&self, namespace: &str) -> Result<Vec<T>> {
        let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
        Ok(self.client.list(&scope).await?.0)
    }

    pub(crate) async fn create_if_missing<T: Object>(&self, object: &T) -> Result<()> {
        match self.client.create(object).await {
            Err(error) if !error.is_already_exists() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Deletes an object, unless it is gone or has been recreated.
    pub(crate) async fn delete<T: Object>(&self, metadata: &ObjectMeta) -> Result<()> {
        let key = Key::from_meta(metadata);
        let options = DeleteOptions {
            uid: metadata.uid.clone().unwrap_or_default(),
            ..DeleteOptions::default()
        };
        match self.client.delete::<T>(&key.namespace, &key.name, options).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Merges `status` into that of an object, unless the object has been recreated.
    pub(crate) async fn patch_status<T: Object>(
        &self,
        metadata: &ObjectMeta,
        status: Value,
    ) -> Result<()> {
        let key = Key::from_meta(metadata);
        let patch = Patch::Merge(json!({"metadata": {"uid": metadata.uid}, "status": status}));
        Ok(self.client.patch_status::<T>(&key.namespace, &key.name, patch).await.map(drop)?)
    }

    /// Returns a connection with the rights of `user`.
    pub(crate) fn impersonating(&self, user: &Requester) -> Result<Self> {
        let Requester { username, groups, extra } = user;
        let channel = impersonating(self.objects.clone(), username, groups, extra)?;
        Ok(Self::new(channel.clone(), channel))
    }

    /// Reads a local volume.
    ///
    /// # Errors
    /// If the PersistentVolume does not exist, or belongs to another driver.
    pub async fn volume(&self, name: &str) -> Result<Volume> {
        let object = self.client.get::<PersistentVolume>("", name).await?;
        Volume::new(&object).ok_or_else(|| Error::NotLocal(name.to_owned()))
    }

    /// Lists the local volumes that are bound or waiting to be.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn volumes(&self) -> Result<Vec<Volume>> {
        Ok(volume_inventory::list(&self.client).await?)
    }

    /// Reads the local volume of a claim.
    ///
    /// # Errors
    /// If the claim does not exist, or is not bound to a local volume.
    pub async fn volume_of(&self, key: &Key) -> Result<Volume> {
        let claim = self.client.get::<PersistentVolumeClaim>(&key.namespace, &key.name).await?;
        let name = claim.spec.and_then(|spec| spec.volume_name).filter(|name| !name.is_empty());
        let volume = self.volume(&name.ok_or_else(|| Error::Unbound(key.clone()))?).await?;

        // A tenant's claim can name any volume.
        if volume.claim_uid() != claim.metadata.uid.as_deref() {
            return Err(Error::BoundElsewhere {
                claim: key.clone(),
                volume: volume.name().to_owned(),
            });
        }
        Ok(volume)
    }

    /// Returns the pods of a namespace that have not finished.
    pub(crate) async fn active_pods(&self, namespace: &str) -> Result<Vec<Pod>> {
        let fields = "status.phase!=Succeeded,status.phase!=Failed".to_owned();
        let scope = Scope { namespace: namespace.to_owned(), fields, ..Scope::default() };
        Ok(self.client.list::<Pod>(&scope).await?.0)
    }

    /// Returns the pods that use a claim and have not finished.
    pub(crate) async fn pods_using(&self, claim: &Key) -> Result<Vec<Pod>> {
        let mut pods = self.active_pods(&claim.namespace).await?;
        pods.retain(|pod| local_volumes::claim_names(pod).contains(&claim.name));
        Ok(pods)
    }

    /// Deletes the pods of a claim that are bound to another node than `node`, which may be dead.
    pub(crate) async fn delete_stranded_pods(&self, claim: &Key, node: &str) -> Result<()> {
        for pod in self.pods_using(claim).await?.iter().filter(|pod| is_outside(pod, node)) {
            self.force_delete_pod(pod).await?;
        }
        Ok(())
    }

    pub(crate) async fn force_delete_pod(&self, pod: &Pod) -> Result<()> {
        let key = Key::from_meta(&pod.metadata);
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let options =
            DeleteOptions { uid, grace_period_seconds: Some(0), ..DeleteOptions::default() };

        match self.client.delete::<Pod>(&key.namespace, &key.name, options).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        }
    }

    pub(crate) async fn inspect(&self, volume: &Volume, node: &str) -> Result<pb::VolumeState> {
        Ok(self.nodes().inspect(volume.request(node, "")).await.map_err(node_error)?.into_inner())
    }

    pub(crate) async fn prepare(
        &self,
        request: pb::VolumeRequest,
        source: Option<pb::VolumeSource>,
    ) -> Result<()> {
        let pb::VolumeRequest { node, volume, operation } = request;
        let request = pb::PrepareVolumeRequest { node, volume, operation, source };
        self.nodes().prepare(request).await.map(drop).map_err(node_error)
    }

    /// Sets annotations of a volume. A `null` removes one.
    pub(crate) async fn annotate(&self, volume: &Volume, annotations: Value) -> Result<()> {
        let patch =
            json!({"metadata": {"uid": volume.object.metadata.uid, "annotations": annotations}});
        self.client.patch::<PersistentVolume>("", volume.name(), Patch::Merge(patch)).await?;
        Ok(())
    }

    /// Shows why work on a volume has failed. The caller has logged it.
    pub(crate) async fn show_error(&self, volume: &Volume, message: &str) {
        let annotations = json!({ERROR_ANNOTATION: message, PROGRESS_ANNOTATION: null});
        let _only_informative = self.annotate(volume, annotations).await;
    }

    /// Records a warning on the claim of a volume, where its tenant can see it.
    pub(crate) async fn warn_claim(
        &self,
        events: &Recorder,
        claim: &Key,
        reason: &str,
        message: &str,
    ) {
        if let Ok(Some(claim)) =
            self.find::<PersistentVolumeClaim>(&claim.namespace, &claim.name).await
        {
            events.record(
                client::plan::object_reference(&claim),
                EventType::Warning,
                reason,
                message,
            );
        }
    }

    /// Applies a merge patch, unless the object has changed since it was read.
    pub(crate) async fn patch_unchanged<T: Object>(
        &self,
        object: &T,
        mut patch: Value,
    ) -> Result<T> {
        let key = Key::from_meta(object.metadata());
        patch["metadata"]["resourceVersion"] = json!(object.metadata().resource_version);
        Ok(self.client.patch(&key.namespace, &key.name, Patch::Merge(patch)).await?)
    }

    /// Runs `work`, and shows `activity` with the bytes that it counts in the volume's annotation.
    pub(crate) async fn with_progress<T>(
        &self,
        volume: &Volume,
        activity: &str,
        bytes: &AtomicU64,
        work: impl Future<Output = T>,
    ) -> T {
        let show = |text: String| self.annotate(volume, json!({PROGRESS_ANNOTATION: text}));
        report_progress(activity, bytes, show, work).await
    }

    /// Runs a tool on a node, connected to `peer`, and adds what passes to `bytes`.
    pub(crate) async fn transfer(
        &self,
        start: pb::TransferStart,
        peer: DuplexStream,
        bytes: &Arc<AtomicU64>,
    ) -> Result<()> {
        let (from_peer, mut to_peer) = tokio::io::split(peer);
        let counter = bytes.clone();
        let data = ReaderStream::with_capacity(from_peer, CHUNK_BYTES).map(move |data| {
            let data = data.unwrap_or_default();
            counter.fetch_add(data.len() as u64, Ordering::Relaxed);
            Input::Data(data)
        });

        let input = futures::stream::iter([Input::Start(start)]).chain(data);
        let input = input.map(|input| pb::TransferInput { input: Some(input) });
        let mut output = self.nodes().transfer(input).await.map_err(node_error)?.into_inner();

        // An empty message reports success.
        while let Some(pb::TransferOutput { data }) = output.message().await.map_err(node_error)? {
            if data.is_empty() {
                return Ok(to_peer.shutdown().await?);
            }
            bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
            let _peer_has_finished = to_peer.write_all(&data).await;
        }
        Err(Error::Disconnected("the connection to the node was lost".to_owned()))
    }

    /// Copies data from one node to another, and adds what passes to `bytes`.
    pub(crate) async fn rsync(
        &self,
        sender: pb::TransferStart,
        receiver: pb::TransferStart,
        bytes: &Arc<AtomicU64>,
    ) -> Result<()> {
        let (sender_end, receiver_end) = tokio::io::duplex(CHUNK_BYTES);
        let uncounted = Arc::default();

        let sent = pin!(self.transfer(sender, sender_end, &uncounted));
        let received = pin!(self.transfer(receiver, receiver_end, bytes));
        let (first, other) = select(sent, received).await.factor_first();
        let Err(error) = first else { return other.await };

        // One failure causes the other, and either may be reported first.
        match tokio::time::timeout(PEER_ERROR_TIMEOUT, other).await {
            Ok(Err(other)) => Err(Error::BothSides(Box::new(error), Box::new(other))),
            _ => Err(error),
        }
    }
}

/// Runs `work`, and keeps calling `show` with `activity` and the bytes that it counts.
pub(crate) async fn report_progress<T, Shown: Future>(
    activity: &str,
    bytes: &AtomicU64,
    show: impl Fn(String) -> Shown,
    work: impl Future<Output = T>,
) -> T {
    let report = async {
        loop {
            let text = match bytes.load(Ordering::Relaxed) >> 20 {
                0 => activity.to_owned(),
                mebibytes => format!("{activity}: {mebibytes} MiB sent"),
            };
            drop(Box::pin(show(text)).await);
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    };

    tokio::select! {
        result = work => result,
        never = report => never,
    }
}

/// Returns the local volumes in a cache.
pub(crate) fn cached_volumes(cache: &Cache) -> Vec<Volume> {
    cache.list().iter().filter_map(|object| Volume::new(object)).collect()
}

/// Returns the first message of a transfer.
pub(crate) fn transfer_start(
    node: &str,
    kind: pb::transfer_start::Kind,
    subject: pb::VolumeSource,
) -> pb::TransferStart {
    pb::TransferStart {
        node: node.to_owned(),
        kind: kind.into(),
        subject: Some(subject),
        ..Default::default()
    }
}

pub(crate) fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
