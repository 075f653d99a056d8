//! Every call that a move makes. The simulation replaces them with a model of the cluster.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use client::client::Scope;
use client::local_volumes::LocalVolume;
use client::{Key, Subresource};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kinds::VolumeMove;
use serde_json::json;
use volume_inventory::Volume;
use wire::apiserver::transfer_start::Kind;
use wire::apiserver::{VolumeRequest, VolumeSource, volume_source};

use super::plan::{self, Survey};
use super::steps::CopyState;
use crate::cluster::{VolumeClient, is_ready, node_error, transfer_start};
use crate::error::{Result, ResultExt as _};

/// How long a node may take to describe a copy. A silent target must not hold up a cancellation.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The methods of the `Volumes` service that change one copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeCall {
    Prepare,
    Finish,
    Seal,
    Unseal,
    Discard,
}

/// The two copies of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyPass {
    /// Compares sizes and times, while pods write to the source.
    WhileRunning,
    /// Compares checksums.
    Verifying,
}

/// The API server and the nodes. Each write fails if its object has changed since it was read.
#[tonic::async_trait]
pub(crate) trait Backend: Send + Sync + 'static {
    async fn read_move(&self, key: &Key) -> Result<Option<VolumeMove>>;
    /// The list must be up to date.
    async fn list_moves(&self, namespace: &str) -> Result<Vec<VolumeMove>>;
    async fn write_move(&self, object: &VolumeMove) -> Result<()>;
    async fn write_status(&self, object: &VolumeMove) -> Result<(), client::Error>;

    async fn read_claim(&self, key: &Key) -> Result<Option<PersistentVolumeClaim>>;
    async fn read_volume(&self, name: &str) -> Result<Option<Volume>>;
    async fn write_volume(&self, object: &PersistentVolume) -> Result<()>;
    async fn survey(&self, object: &VolumeMove) -> Result<Survey>;

    /// Returns the pods that use a claim and have not finished.
    async fn pods(&self, claim: &Key) -> Result<Vec<Pod>>;
    /// Respects PodDisruptionBudgets.
    async fn evict(&self, pod: &Pod) -> Result<()>;
    /// Does not wait for the pod's node.
    async fn force_delete(&self, pod: &Pod) -> Result<()>;

    async fn inspect(&self, volume: &LocalVolume, node: &str) -> Result<CopyState>;
    /// `operation` is the UID of the move.
    async fn call(
        &self,
        call: NodeCall,
        volume: &LocalVolume,
        node: &str,
        operation: &str,
    ) -> Result<()>;
    /// Copies into a prepared volume, and adds what it sends to `bytes`.
    async fn copy(
        &self,
        pass: CopyPass,
        volume: &LocalVolume,
        source: &str,
        target: &str,
        bytes: &Arc<AtomicU64>,
    ) -> Result<()>;
}

fn request(volume: &LocalVolume, node: &str, operation: &str) -> VolumeRequest {
    let volume = Some(volume.clone());
    VolumeRequest { node: node.to_owned(), volume, operation: operation.to_owned() }
}

#[tonic::async_trait]
impl Backend for VolumeClient {
    async fn read_move(&self, key: &Key) -> Result<Option<VolumeMove>> {
        self.find(&key.namespace, &key.name).await
    }

    async fn list_moves(&self, namespace: &str) -> Result<Vec<VolumeMove>> {
        let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
        Ok(self.client.list(&scope).await?.0)
    }

    async fn write_move(&self, object: &VolumeMove) -> Result<()> {
        let patch = json!({"metadata": {"finalizers": object.metadata.finalizers}});
        self.patch_unchanged(object, patch).await.map(drop)
    }

    async fn write_status(&self, object: &VolumeMove) -> Result<(), client::Error> {
        self.client.update_subresource(object, Subresource::Status).await.map(drop)
    }

    async fn read_claim(&self, key: &Key) -> Result<Option<PersistentVolumeClaim>> {
        self.find(&key.namespace, &key.name).await
    }

    async fn read_volume(&self, name: &str) -> Result<Option<Volume>> {
        Ok(self.find::<PersistentVolume>("", name).await?.as_ref().and_then(Volume::new))
    }

    async fn write_volume(&self, object: &PersistentVolume) -> Result<()> {
        Ok(self.client.update(object).await.map(drop)?)
    }

    async fn survey(&self, object: &VolumeMove) -> Result<Survey> {
        plan::survey(self, object).await
    }

    async fn pods(&self, claim: &Key) -> Result<Vec<Pod>> {
        self.pods_using(claim).await
    }

    async fn evict(&self, pod: &Pod) -> Result<()> {
        let key = Key::from_meta(&pod.metadata);
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"namespace": key.namespace, "name": key.name},
            "deleteOptions": {"preconditions": {"uid": pod.metadata.uid}},
        });

        let kind = client::Kind::of::<Pod>();
        let body = eviction.to_string().into();
        match self.client.post_raw(&kind, &key, Subresource::Eviction, body).await {
            Err(error) if !error.is_not_found() && !error.is_conflict() => {
                Err(error).with_context(|| format!("cannot evict pod {key}"))
            }
            _ => Ok(()),
        }
    }

    async fn force_delete(&self, pod: &Pod) -> Result<()> {
        self.force_delete_pod(pod).await
    }

    async fn inspect(&self, volume: &LocalVolume, node: &str) -> Result<CopyState> {
        match self.find::<Node>("", node).await? {
            None => return Ok(CopyState::NodeRemoved),
            Some(object) if is_ready(&object) => {}
            Some(_) => return Ok(CopyState::Unknown(format!("node {node} is not Ready"))),
        }

        let mut nodes = self.nodes();
        let reply = nodes.inspect(request(volume, node, ""));
        Ok(match tokio::time::timeout(INSPECT_TIMEOUT, reply).await {
            Ok(Ok(state)) if !state.get_ref().has_data => CopyState::Missing,
            Ok(Ok(state)) if state.get_ref().in_use => CopyState::InUse,
            Ok(Ok(_)) => CopyState::Idle,
            Ok(Err(status)) => CopyState::Unknown(status.message().to_owned()),
            Err(_) => CopyState::Unknown(format!("node {node} does not respond")),
        })
    }

    async fn call(
        &self,
        call: NodeCall,
        volume: &LocalVolume,
        node: &str,
        operation: &str,
    ) -> Result<()> {
        let request = request(volume, node, operation);
        let mut nodes = self.nodes();
        let reply = match call {
            NodeCall::Prepare => return self.prepare(request, None).await,
            NodeCall::Finish => nodes.finish(request).await,
            NodeCall::Seal => nodes.seal(request).await,
            NodeCall::Unseal => nodes.unseal(request).await,
            NodeCall::Discard => nodes.discard(request).await,
        };
        reply.map(drop).map_err(node_error)
    }

    async fn copy(
        &self,
        pass: CopyPass,
        volume: &LocalVolume,
        source: &str,
        target: &str,
        bytes: &Arc<AtomicU64>,
    ) -> Result<()> {
        let subject = VolumeSource { source: Some(volume_source::Source::Volume(volume.clone())) };
        let receiving = match pass {
            CopyPass::WhileRunning => Kind::ReceiveStorage,
            CopyPass::Verifying => Kind::VerifyStorage,
        };

        let sender = transfer_start(source, Kind::SendStorage, subject.clone());
        self.rsync(sender, transfer_start(target, receiving, subject), bytes).await
    }
}
