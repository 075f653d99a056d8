//! The etcd Maintenance service: alarms, status, hashes, snapshots, leadership transfer and
//! downgrade.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::Stream;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use wire::etcdserverpb::alarm_request::AlarmAction;
use wire::etcdserverpb::downgrade_request::DowngradeAction;
use wire::etcdserverpb::maintenance_server::Maintenance;
use wire::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};

use super::errors::{mvcc_status, no_leader, not_leader, unexpected_reply};
use super::{LEADER_POLL_INTERVAL, LEADER_TIMEOUT, Services, VERSION};
use crate::error::RequestError;
use crate::mvcc::{self, Error, Op, Reply};
use crate::raft::replica::ReplicaInput;
use crate::raft::request::RaftRequest;
use crate::server::defragment::{self, DefragmentError};
use crate::storage::backup;

/// The only valid downgrade target for `VERSION`.
const DOWNGRADE_TARGET: (u64, u64) = (3, 5);

/// Number of snapshot chunks buffered for a slow client.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// How long a chunk may wait for the client. A running backup keeps compacted data on disk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum average transfer rate in bytes per second. Slower backups are aborted.
const RATE_BYTES_MIN: u64 = 256 << 10;

type SnapshotChunks = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Maintenance for Services {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        self.ensure_voter()?;
        let proposer = self.authenticate_request(&request).await?;
        let request = request.into_inner();

        if request.action() == AlarmAction::Get {
            self.server.linearizable_read().await?;
            let applied = self.server.applied.read();
            applied.auth.require_user(&proposer).map_err(RequestError::Auth)?;

            let alarms = applied.mvcc.alarms();
            let alarms = alarms
                .map(|(member_id, alarm)| AlarmMember { member_id, alarm: alarm.into() })
                .collect();
            let header = Some(self.server.header(applied.mvcc.revision()));
            return Ok(Response::new(AlarmResponse { header, alarms }));
        }

        match self.server.propose(&proposer, &Op::Alarm(request)).await? {
            Reply::Alarm(mut response) => {
                self.server.fill_header(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(unexpected_reply()),
        }
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        self.require_user(request).await?;
        let server = &self.server;
        let is_disk_full = server.is_full_among_peers();
        let disk_error = is_disk_full.then(|| "its disk is full".to_owned());

        let applied = server.applied.read();
        let to_i64 = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        let in_use = applied.mvcc.bytes() as u64;

        let errors = applied
            .mvcc
            .alarms()
            .map(|(member, alarm)| format!("memberID:{member} alarm:{} ", alarm.as_str_name()));

        let leader = server.leader.load(Ordering::Relaxed);
        let no_leader_error = (leader == 0).then(|| no_leader().message().to_owned());
        let mut response = Response::new(StatusResponse {
            header: Some(server.header(applied.mvcc.revision())),
            version: VERSION.to_owned(),
            db_size: to_i64(server.backend.size_on_disk().max(in_use)),
            leader,
            raft_index: server.committed.load(Ordering::Relaxed),
            raft_term: server.term.load(Ordering::Relaxed),
            raft_applied_index: applied.entry_id.index,
            errors: no_leader_error.into_iter().chain(errors).chain(disk_error).collect(),
            db_size_in_use: to_i64(in_use),
            is_learner: applied.members.get(server.identity.member).is_some_and(|m| m.is_learner),
            storage_version: VERSION.to_owned(),
            db_size_quota: to_i64(server.quota_bytes),
            downgrade_info: Some(DowngradeInfo::default()),
        });

        let release = tonic::metadata::MetadataValue::from_static(env!("CARGO_PKG_VERSION"));
        response.metadata_mut().insert(crate::RELEASE_HEADER, release);
        if is_disk_full {
            response.metadata_mut().insert(crate::DISK_FULL_HEADER, 1_u32.into());
        }
        Ok(response)
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.ensure_voter()?;
        self.require_admin(request).await?;

        defragment::run(&self.server, &self.ctx).await.map_err(|error| match error {
            DefragmentError::Request(error) => error.into(),
            DefragmentError::Disk(_) => Status::internal(error.to_string()),
            DefragmentError::Busy => Status::unavailable(error.to_string()),
        })?;
        Ok(Response::new(DefragmentResponse { header: Some(self.server.current_header()) }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.ensure_voter()?;
        self.require_admin(request).await?;
        let HistoryHash { hash, revision, .. } = compute_hash(self, 0).await?;
        let header = Some(self.server.header(revision));
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        self.ensure_voter()?;
        let requested_revision = self.require_admin(request).await?.revision;
        let HistoryHash { hash, revision, compact_revision } =
            compute_hash(self, requested_revision).await?;

        Ok(Response::new(HashKvResponse {
            header: Some(self.server.header(revision)),
            hash,
            compact_revision,
            hash_revision: if requested_revision == 0 { revision } else { requested_revision },
        }))
    }

    type SnapshotStream = SnapshotChunks;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<SnapshotChunks>, Status> {
        self.require_admin(request).await?;
        self.server.linearizable_read().await?;

        let server = self.server.clone();
        let (sender, receiver) = tokio::sync::mpsc::channel(CHUNK_QUEUE_CAPACITY);
        let runtime = tokio::runtime::Handle::current();

        self.ctx.tasks.spawn_blocking(move || {
            let mut rebuild_pending = server.rebuild_pending.subscribe();
            let _rebuild_guard = server.rebuild_lock.read();
            let _backend_guard = server.backend.read_guard();

            // The clone shares keys and values, so it is cheap and a slow client blocks no writer.
            let applied = server.applied.read().clone();
            let started = server.clock.monotonic();
            let mut sent_bytes = 0;

            let sent = backup::write(&applied, &*server.backend, |chunk| {
                sent_bytes += chunk.blob.len() as u64;
                if is_too_slow(server.clock.monotonic().saturating_sub(started), sent_bytes) {
                    return Err(io::Error::other("the client is too slow"));
                }
                runtime.block_on(send_chunk(chunk, &sender, &mut rebuild_pending))
            });

            if let Err(error) = sent {
                tracing::info!(%error, "snapshot stream aborted");
            }
        });

        Ok(Response::new(Box::pin(chunk_stream(receiver))))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        self.ensure_voter()?;
        let target = self.require_admin(request).await?.target_id;
        let server = &self.server;
        let leader = || server.leader.load(Ordering::Relaxed);

        if leader() != server.identity.member {
            return Err(not_leader());
        }
        if !server.applied.read().members.voters().contains(&target) {
            return Err(Status::failed_precondition("etcdserver: bad leader transferee"));
        }

        server.send_request(RaftRequest::Step(ReplicaInput::Transfer(target)))?;
        let transfer = async {
            while leader() != target {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };

        if tokio::time::timeout(LEADER_TIMEOUT, transfer).await.is_err() {
            let message = "etcdserver: request timed out, leader transfer took too long";
            return Err(Status::unavailable(message));
        }

        Ok(Response::new(MoveLeaderResponse { header: Some(server.current_header()) }))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        self.ensure_voter()?;
        let request = self.require_admin(request).await?;
        self.server.linearizable_read().await?;
        validate_downgrade(&request)?;

        let header = Some(self.server.current_header());
        Ok(Response::new(DowngradeResponse { header, version: VERSION.to_owned() }))
    }
}

/// Validates a downgrade request as etcd does. Enabling one always fails, because no older release
/// uses a different protocol version.
fn validate_downgrade(request: &DowngradeRequest) -> Result<(), Status> {
    if request.action() == DowngradeAction::Cancel {
        return Err(Status::failed_precondition("etcdserver: no inflight downgrade job"));
    }

    let mut numbers = request.version.split('.').map(str::parse::<u64>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        let message = "etcdserver: wrong downgrade target version format";
        return Err(Status::invalid_argument(message));
    };

    if (major, minor) != DOWNGRADE_TARGET {
        return Err(Status::invalid_argument("etcdserver: invalid downgrade target version"));
    }

    if request.action() == DowngradeAction::Enable {
        let message = "etcdserver: this store has no older version to downgrade to";
        return Err(Status::failed_precondition(message));
    }

    Ok(())
}

/// Returns whether a client that received `bytes` in `elapsed` is below the minimum rate.
fn is_too_slow(elapsed: Duration, bytes: u64) -> bool {
    elapsed > CHUNK_TIMEOUT + Duration::from_secs(bytes / RATE_BYTES_MIN)
}

/// Sends a chunk to the client. Aborts on timeout, or if a snapshot from the leader is waiting to
/// replace the backend.
async fn send_chunk(
    chunk: backup::BackupChunk,
    sender: &Sender<backup::BackupChunk>,
    rebuild_pending: &mut watch::Receiver<bool>,
) -> io::Result<()> {
    tokio::select! {
        sent = tokio::time::timeout(CHUNK_TIMEOUT, sender.send(chunk)) => match sent {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::Error::other("the client disconnected")),
            Err(_) => Err(io::Error::other("the client is too slow")),
        },
        _ = rebuild_pending.wait_for(|rebuild_pending| *rebuild_pending) => {
            Err(io::Error::other("a snapshot from the leader replaced the state"))
        }
    }
}

/// Streams the chunks, ending with an error if the backup is incomplete.
fn chunk_stream(
    chunks: Receiver<backup::BackupChunk>,
) -> impl Stream<Item = Result<SnapshotResponse, Status>> + Send {
    let initial_state = (chunks, true);
    futures::stream::unfold(initial_state, |(mut chunks, has_more)| async move {
        if !has_more {
            return None;
        }

        let Some(chunk) = chunks.recv().await else {
            let message = "etcdserver: the snapshot stream was interrupted, retry the request";
            return Some((Err(Status::unavailable(message)), (chunks, false)));
        };

        let backup::BackupChunk { blob, remaining_bytes } = chunk;
        let version = VERSION.to_owned();
        let response = SnapshotResponse { header: None, remaining_bytes, blob, version };
        Some((Ok(response), (chunks, remaining_bytes > 0)))
    })
}

/// A hash of the key-value history, and the state that it was computed on.
struct HistoryHash {
    hash: u32,
    /// The current revision.
    revision: i64,
    compact_revision: i64,
}

/// Hashes the history up to `requested_revision` (0 for the current revision).
async fn compute_hash(services: &Services, requested_revision: i64) -> Result<HistoryHash, Status> {
    let state = services.server.applied.read().mvcc.clone();
    let revision = state.revision();
    let compacted = state.compacted();

    if requested_revision > revision {
        return Err(mvcc_status(Error::FutureRevision));
    }
    if requested_revision > 0 && requested_revision < compacted {
        return Err(mvcc_status(Error::Compacted));
    }

    let hash_revision = if requested_revision == 0 { revision } else { requested_revision };
    let server = services.server.clone();
    let hashed = services
        .ctx
        .tasks
        .spawn_blocking(move || mvcc::hash(&state, &*server.backend, hash_revision))
        .await;
    let hash = hashed.map_err(|error| Status::internal(error.to_string()))?.map_err(mvcc_status)?;

    Ok(HistoryHash { hash, revision, compact_revision: compacted })
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    fn chunk(remaining_bytes: u64) -> backup::BackupChunk {
        backup::BackupChunk { blob: bytes::Bytes::from_static(b"x"), remaining_bytes }
    }

    #[test]
    fn snapshot_enforces_minimum_transfer_rate() {
        let minute = Duration::from_secs(60);
        let hour = Duration::from_secs(3600);
        assert!(!is_too_slow(CHUNK_TIMEOUT, 0));
        assert!(is_too_slow(minute, 1 << 20));
        assert!(!is_too_slow(minute, 1 << 30));
        assert!(!is_too_slow(hour, 1 << 30));
        assert!(is_too_slow(2 * hour, 1 << 30));
    }

    #[test]
    fn downgrade_is_validated_but_never_enabled() {
        for (action, version, message) in [
            (DowngradeAction::Validate, "3.5.0", None),
            (DowngradeAction::Validate, "3.5", None),
            (DowngradeAction::Validate, "3.4.0", Some("invalid downgrade target version")),
            (DowngradeAction::Validate, "x", Some("wrong downgrade target version format")),
            (DowngradeAction::Enable, "3.5.0", Some("no older version")),
            (DowngradeAction::Enable, "3.6.0", Some("invalid downgrade target version")),
            (DowngradeAction::Cancel, "", Some("no inflight downgrade job")),
        ] {
            let request = DowngradeRequest { action: action.into(), version: version.into() };
            let error =
                validate_downgrade(&request).err().map(|status| status.message().to_owned());
            assert_eq!(error.is_some(), message.is_some(), "{request:?}");
            assert!(error.is_none_or(|text| text.contains(message.unwrap_or(""))), "{request:?}");
        }
    }

    #[tokio::test]
    async fn stalled_backup_does_not_block_snapshot_install() {
        let (sender, _unread) = tokio::sync::mpsc::channel(1);
        let replacing = watch::Sender::new(false);
        let mut rebuild_pending = replacing.subscribe();
        send_chunk(chunk(1), &sender, &mut rebuild_pending).await.unwrap();

        let full = send_chunk(chunk(0), &sender, &mut rebuild_pending);
        tokio::pin!(full);
        assert!(futures::poll!(&mut full).is_pending());
        replacing.send_replace(true);
        assert!(full.await.is_err());
    }

    #[tokio::test]
    async fn incomplete_backup_ends_with_error() {
        for (last, complete) in [(0, true), (1, false)] {
            let (sender, chunks) = tokio::sync::mpsc::channel(2);
            sender.send(chunk(2)).await.unwrap();
            sender.send(chunk(last)).await.unwrap();
            drop(sender);

            let responses: Vec<_> = chunk_stream(chunks).collect().await;
            assert_eq!(responses.iter().all(Result::is_ok), complete, "{responses:?}");
        }
    }
}
