//! The receiving side of the peer transport.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};
use wire::store::peer_server::{Peer, PeerServer};
use wire::store::{Batch, Chunk, Ended, Head, Nothing, Received};

use super::{
    CHUNKS_MAX, CLUSTER_HEADER, FROM_HEADER, MESSAGE_BYTES_MAX, REMOVED_MESSAGE,
    REPLACED_BY_HEADER, REPLACED_MESSAGE, TO_HEADER, Transport, TransportInner, hex,
    parse_id_header, total_bytes,
};
use crate::entry::EntryId;
use crate::raft::replica::ReplicaInput;
use crate::storage::snapshot;

/// Maximum number of callers from other clusters that are logged, each once.
const FOREIGN_CALLERS_MAX: usize = 64;

type EndStream = Pin<Box<dyn Stream<Item = Result<Ended, Status>> + Send>>;

/// The gRPC service that receives Raft messages and snapshots.
#[derive(Clone)]
pub struct PeerService {
    shared: Arc<TransportInner>,
    /// Callers from other clusters that were already logged, as (cluster ID, member ID).
    foreign_callers: Arc<Mutex<BTreeSet<(u64, u64)>>>,
    /// Allows only one incoming snapshot at a time.
    snapshot_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Transport {
    /// Returns the gRPC service for peers.
    #[must_use]
    pub fn listener(&self) -> PeerServer<PeerService> {
        let service = PeerService {
            shared: self.shared.clone(),
            foreign_callers: Arc::default(),
            snapshot_lock: Arc::default(),
        };
        PeerServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

impl PeerService {
    /// Verifies the cluster and recipient IDs and returns the sender's ID. Unknown senders are
    /// accepted: one may have joined, and even become leader, while this member was offline.
    fn verify_sender(&self, metadata: &MetadataMap) -> Result<u64, Status> {
        let local = self.shared.identity;
        let ids = (
            parse_id_header(metadata, CLUSTER_HEADER),
            parse_id_header(metadata, FROM_HEADER),
            parse_id_header(metadata, TO_HEADER),
        );

        let (Some(cluster), Some(from), Some(to)) = ids else {
            return Err(Status::invalid_argument(
                "request metadata lacks the cluster and member IDs",
            ));
        };

        if cluster != local.cluster {
            let remote = hex(cluster);
            let local = hex(local.cluster);
            if self.is_new_foreign_caller(cluster, from) {
                tracing::warn!(
                    from = hex(from),
                    remote,
                    local,
                    "rejected request from a member of another cluster"
                );
            }

            // The caller may have joined after the backup was taken, but still call a member in it.
            let peer_table = self.shared.peer_table.read();
            if peer_table.replaced.contains(&from) || peer_table.replaced.contains(&to) {
                return Err(Status::failed_precondition(REPLACED_MESSAGE));
            }

            let message = format!("cluster ID mismatch: this is {local}, not {remote}");
            return Err(Status::failed_precondition(message));
        }

        if self.shared.peer_table.read().removed.contains(&from) {
            return Err(Status::failed_precondition(REMOVED_MESSAGE));
        }

        if to != local.member {
            let message =
                format!("member ID mismatch: this is {}, not {}", hex(local.member), hex(to));
            return Err(Status::failed_precondition(message));
        }

        Ok(from)
    }

    /// Returns whether to log this caller from another cluster, which will keep retrying.
    fn is_new_foreign_caller(&self, cluster: u64, from: u64) -> bool {
        let mut foreign_callers = self.foreign_callers.lock();
        foreign_callers.len() < FOREIGN_CALLERS_MAX && foreign_callers.insert((cluster, from))
    }

    async fn receive_messages(
        self,
        from: u64,
        mut batches: Streaming<Batch>,
    ) -> Result<Ended, Status> {
        let received = self.shared.metrics.received(from);
        while let Some(batch) = batches.message().await? {
            received.inc_by(total_bytes(&batch.messages));
            for message in batch.messages {
                self.shared.deliver(ReplicaInput::Message(message)).await;
            }
        }

        Ok(Ended {})
    }

    async fn receive_snapshot(
        &self,
        from: u64,
        mut chunks: Streaming<Chunk>,
    ) -> Result<(), Status> {
        let first = chunks.message().await?;
        let (head, data) = first.map(|first| (first.head, first.data)).unwrap_or_default();
        let Head { index, term, message } = head.ok_or_else(missing_header)?;
        let entry_id = EntryId { index, term };
        let (chunk_data, mut chunk_receiver) = tokio::sync::mpsc::channel(CHUNKS_MAX);
        let dir = self.shared.snapshots.clone();

        let writing = self.shared.ctx.tasks.spawn_blocking(move || {
            let chunk_data = std::iter::from_fn(|| chunk_receiver.blocking_recv());
            snapshot::receive(&daemon::SystemDisk, &dir, entry_id, chunk_data)
        });

        let mut next = Some(data);
        while let Some(data) = next {
            if chunk_data.send(data).await.is_err() {
                break; // The writer failed. Its error is reported below.
            }
            next = chunks.message().await?.map(|chunk| chunk.data);
        }

        drop(chunk_data);
        let members = writing.await.map_err(|error| Status::internal(error.to_string()))?;
        let members = members.map_err(|error| {
            tracing::warn!(from = hex(from), index, %error, "failed to store received snapshot");
            Status::internal(error.to_string())
        })?;
        tracing::info!(from = hex(from), index, "received snapshot");
        self.shared.deliver(ReplicaInput::SnapshotReceived(entry_id, members, message)).await;

        Ok(())
    }
}

fn missing_header() -> Status {
    Status::invalid_argument("the first chunk has no header")
}

#[tonic::async_trait]
impl Peer for PeerService {
    type MessagesStream = EndStream;

    async fn messages(
        &self,
        request: Request<Streaming<Batch>>,
    ) -> Result<Response<EndStream>, Status> {
        let from = self.verify_sender(request.metadata())?;
        let shutdown = self.shared.ctx.shutdown.clone().cancelled_owned();
        let receiving =
            futures::stream::once(self.clone().receive_messages(from, request.into_inner()));
        Ok(Response::new(Box::pin(receiving.take_until(shutdown))))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<Chunk>>,
    ) -> Result<Response<Received>, Status> {
        let from = self.verify_sender(request.metadata())?;
        let _guard = self.snapshot_lock.lock().await;
        let shutdown = self.shared.ctx.shutdown.clone();

        tokio::select! {
            () = shutdown.cancelled() => Err(Status::unavailable("shutting down")),
            received = self.receive_snapshot(from, request.into_inner()) => {
                received.map(|()| Response::new(Received {}))
            }
        }
    }

    async fn probe(&self, request: Request<Nothing>) -> Result<Response<Nothing>, Status> {
        self.verify_sender(request.metadata())?;

        let replaced_by = request.metadata().get(REPLACED_BY_HEADER);
        if let Some(address) = replaced_by.and_then(|address| address.to_str().ok()) {
            self.shared.replaced_by.send_replace(Some(address.to_owned()));
        }
        Ok(Response::new(Nothing {}))
    }
}
