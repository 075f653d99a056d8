//! The Raft peer transport over gRPC: messages, snapshots, and channels for forwarding to the
//! leader.
//!
//! Each peer has one sender task that keeps a stream of message batches open. Sending never blocks:
//! messages that overflow the queue are dropped, and Raft retransmits. Snapshots use a separate
//! call so that they do not delay heartbeats.
//!
//! Upstream: etcd's `rafthttp`.

mod metrics;
mod serve;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use bytes::Bytes;
use daemon::net::channel::KeepAlive;
use daemon::net::tls::ClientTls;
use daemon::{Backoff, Channel, Context};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};
use wire::store::peer_client::PeerClient;
use wire::store::{Batch, Chunk, Head, Nothing};

use crate::membership::{Identity, Membership};
use crate::raft::node::OutgoingMessage;
use crate::raft::replica::ReplicaInput;
use crate::raft::request::RaftRequest;
use crate::storage::snapshot;

use metrics::PeerMetrics;
pub use serve::PeerService;

/// Maximum bytes queued per peer.
const QUEUE_BYTES_MAX: usize = 32 << 20;

/// Bytes after which a batch is full.
const BATCH_BYTES: usize = 1 << 20;

/// gRPC message size limit. A batch can end with one large message.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Size of a snapshot chunk in bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// Number of snapshot chunks buffered for sending.
const CHUNKS_MAX: usize = 4;

/// Timeout for a peer's first response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long `Transport::probe_members` waits. An unreachable peer delays a start by this much.
const MEMBER_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between round-trip time probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
const KEEPALIVE: KeepAlive =
    KeepAlive { interval: Duration::from_secs(1), timeout: Duration::from_secs(2) };

/// Initial reconnect backoff.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(800);

/// Retry delay when the Raft thread's queue is full.
const QUEUE_RETRY_DELAY: Duration = Duration::from_millis(1);

const CLUSTER_HEADER: &str = "ironclad-cluster";
const FROM_HEADER: &str = "ironclad-from";
const TO_HEADER: &str = "ironclad-to";

/// In a probe: the address of the host whose cluster has replaced that of the sender and recipient.
const REPLACED_BY_HEADER: &str = "ironclad-replaced-by";

/// The error returned to a member of a cluster that the responder's has replaced.
const REPLACED_MESSAGE: &str = "the cluster has been replaced by a reset or restore";

/// The error returned to a member that was removed while it was offline.
pub(crate) const REMOVED_MESSAGE: &str = "the member has been permanently removed from the cluster";

/// Returns the error with which a member exits after its removal. Restarting it cannot help.
pub(crate) fn removed_error() -> daemon::PermanentError {
    daemon::PermanentError(format!(
        "{REMOVED_MESSAGE}. Delete its data with 'ironclad down --purge', or 'ironclad uninstall --purge' \
         under systemd. The host can then join again."
    ))
}

/// A cloneable handle to the peer transport.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<TransportInner>,
}

struct TransportInner {
    identity: Identity,
    tls: Option<ClientTls>,
    raft_requests: SyncSender<RaftRequest>,
    snapshots: PathBuf,
    ctx: Context,
    peer_table: RwLock<PeerTable>,
    metrics: PeerMetrics,
    /// Cancelled when a peer reports that this member was removed.
    removed: CancellationToken,
    /// The address of a host whose cluster has replaced this member's.
    replaced_by: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct PeerTable {
    peers: BTreeMap<u64, Peer>,
    removed: Vec<u64>,
    replaced: Vec<u64>,
}

struct Peer {
    urls: Vec<String>,
    /// The channel to the URL that last responded.
    channel: Arc<Mutex<Channel>>,
    queue: Arc<PeerQueue>,
    stop: CancellationToken,
}

impl Transport {
    /// Creates a transport without peers. Incoming events go to `raft_requests`, and snapshot files
    /// are read from and written to `snapshots`. Sending stops when `ctx` shuts down.
    #[must_use]
    pub fn new(
        identity: Identity,
        tls: Option<ClientTls>,
        raft_requests: SyncSender<RaftRequest>,
        snapshots: PathBuf,
        ctx: Context,
    ) -> Self {
        let peer_table = RwLock::default();
        let removed = CancellationToken::new();
        let metrics = PeerMetrics::new(&ctx.metrics);

        let shared = TransportInner {
            identity,
            tls,
            raft_requests,
            snapshots,
            ctx,
            peer_table,
            metrics,
            removed,
            replaced_by: watch::Sender::new(None),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Sets the removed and replaced members, whose calls are rejected.
    pub fn update_former_members(&self, members: &Membership) {
        let mut peer_table = self.shared.peer_table.write();
        peer_table.removed.clone_from(&members.removed);
        peer_table.replaced.clone_from(&members.replaced);
    }

    /// Updates the peer list: starts senders for new members and stops those of removed or
    /// re-addressed ones.
    ///
    /// # Errors
    /// Fails if a peer URL or the TLS configuration is invalid.
    pub fn update_peers(&self, members: &Membership) -> anyhow::Result<()> {
        self.update_former_members(members);

        let shared = &self.shared;
        let mut peer_table = shared.peer_table.write();

        let unchanged = |id: &u64, peer: &Peer| {
            members.get(*id).is_some_and(|member| member.peer_ur_ls == peer.urls)
        };

        peer_table.peers.retain(|id, peer| {
            let unchanged = unchanged(id, peer);
            if !unchanged {
                peer.stop.cancel();
            }
            unchanged
        });

        for member in members.members.iter().filter(|member| member.id != shared.identity.member) {
            if peer_table.peers.contains_key(&member.id) || member.peer_ur_ls.is_empty() {
                continue;
            }

            let channels: Vec<Channel> = member
                .peer_ur_ls
                .iter()
                .map(|url| shared.connect(url))
                .collect::<Result<_, _>>()?;

            let peer = Peer {
                urls: member.peer_ur_ls.clone(),
                channel: Arc::new(Mutex::new(channels[0].clone())),
                queue: Arc::default(),
                stop: shared.ctx.shutdown.child_token(),
            };

            let queue = peer.queue.clone();
            let stop = peer.stop.clone();
            let active_channel = peer.channel.clone();
            let urls = peer.urls.clone();
            let sender = shared.clone();
            let id = member.id;

            peer_table.peers.insert(id, peer);
            shared.ctx.tasks.spawn(async move {
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = sender.run_sender(id, &urls, &channels, &queue, &active_channel) => {}
                }
            });
        }

        Ok(())
    }

    /// Queues a message for best-effort delivery.
    pub fn send(&self, message: OutgoingMessage) {
        let to = message.to;
        let dropped = {
            let peer_table = self.shared.peer_table.read();
            let peer = peer_table.peers.get(&to);
            match (peer, message.snapshot) {
                (None, _) => true,
                (Some(peer), None) => !peer.queue.push(message.bytes),
                (Some(peer), Some(_)) => {
                    self.send_snapshot(message, peer);
                    false
                }
            }
        };

        if dropped {
            self.shared.try_deliver(ReplicaInput::Unreachable(to));
        }
    }

    fn send_snapshot(&self, message: OutgoingMessage, peer: &Peer) {
        let shared = self.shared.clone();
        let channel = peer.channel.lock().clone();
        let stop = peer.stop.clone();

        self.shared.ctx.tasks.spawn(async move {
            let to = message.to;
            let sent = tokio::select! {
                () = stop.cancelled() => return,
                sent = shared.stream_snapshot(message, channel) => sent,
            };

            match &sent {
                Ok(index) => tracing::info!(to = hex(to), index, "sent a snapshot"),
                Err(error) => {
                    tracing::info!(
                        to = hex(to),
                        error = error.message(),
                        "failed to send snapshot"
                    );
                }
            }

            shared.deliver(ReplicaInput::SnapshotSent(to, sent.is_ok())).await;
        });
    }

    /// Returns a channel to a peer, for forwarding requests.
    #[must_use]
    pub fn channel(&self, id: u64) -> Option<Channel> {
        self.shared.peer_table.read().peers.get(&id).map(|peer| peer.channel.lock().clone())
    }

    /// Completes when a peer reports that this member was removed.
    pub async fn removed(&self) {
        self.shared.removed.cancelled().await;
    }

    /// Calls every other member once. This finds out whether the cluster has been replaced, and tells
    /// them if that is already known.
    pub async fn probe_members(&self, members: &Membership) {
        let shared = &self.shared;
        let others = members.members.iter().filter(|member| member.id != shared.identity.member);

        let mut probes = Vec::new();
        for member in others {
            for url in &member.peer_ur_ls {
                probes.push(shared.probe_member(member.id, url));
            }
        }

        let all = futures::future::join_all(probes);
        let _some_unreachable = tokio::time::timeout(MEMBER_PROBE_TIMEOUT, all).await;
    }

    /// Returns the address of the host whose cluster has replaced this member's, if a peer has
    /// reported one.
    #[must_use]
    pub fn replaced_by(&self) -> Option<String> {
        self.shared.replaced_by.borrow().clone()
    }

    /// Completes when [`Self::replaced_by`] has an address.
    pub async fn replaced(&self) {
        let mut replaced_by = self.shared.replaced_by.subscribe();
        // We hold the sender, so the channel stays open.
        let _replaced = replaced_by.wait_for(Option::is_some).await;
    }
}

impl TransportInner {
    async fn probe_member(&self, id: u64, url: &str) {
        // `update_peers` reports an invalid URL.
        let Ok(channel) = self.connect(url) else { return };

        let mut request = self.peer_request(id, Nothing {});
        let replaced_by = self.replaced_by.borrow().clone();
        if let Some(address) = replaced_by.and_then(|address| address.parse().ok()) {
            request.metadata_mut().insert(REPLACED_BY_HEADER, address);
        }

        if let Err(status) = self.client(channel).probe(request).await
            && is_replaced_status(&status)
        {
            self.record_replacement(url);
        }
    }

    /// Records that the store at `url` has replaced this member's cluster.
    fn record_replacement(&self, url: &str) {
        let authority = url.split_once("://").map_or(url, |(_scheme, authority)| authority);
        let host = authority.rsplit_once(':').map_or(authority, |(host, _port)| host);
        self.replaced_by.send_replace(Some(host.to_owned()));
    }

    fn connect(&self, url: &str) -> anyhow::Result<Channel> {
        daemon::net::channel::connect_with(url, self.tls.as_ref(), KEEPALIVE)
    }

    fn client(&self, channel: Channel) -> PeerClient<Channel> {
        PeerClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn peer_request<T>(&self, to: u64, body: T) -> Request<T> {
        let mut request = Request::new(body);
        set_peer_headers(request.metadata_mut(), self.identity, to);
        request
    }

    /// Streams messages to one peer forever, cycling through its URLs with backoff.
    async fn run_sender(
        &self,
        id: u64,
        urls: &[String],
        channels: &[Channel],
        queue: &Arc<PeerQueue>,
        active_channel: &Mutex<Channel>,
    ) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut logged = false;
        for (url, channel) in urls.iter().zip(channels).cycle() {
            let (reached, end_status) =
                self.stream_messages(id, channel, queue, active_channel).await;
            if reached {
                backoff.reset();
                logged = false;
            }

            self.deliver(ReplicaInput::Unreachable(id)).await;
            self.metrics.failed(id);

            let error = end_status.message();
            let to = hex(id);
            let rejected = end_status.code() == tonic::Code::FailedPrecondition;

            if rejected && error == REMOVED_MESSAGE {
                self.removed.cancel();
            } else if is_replaced_status(&end_status) {
                self.record_replacement(url);
            } else if rejected && !logged {
                tracing::warn!(to, error, "peer rejected the connection");
            } else if !logged {
                tracing::info!(to, error, "cannot reach a member");
            }

            logged = true;
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// Streams queued messages until an error. Returns whether the peer was reached, and the error.
    async fn stream_messages(
        &self,
        id: u64,
        channel: &Channel,
        queue: &Arc<PeerQueue>,
        active_channel: &Mutex<Channel>,
    ) -> (bool, Status) {
        let generation = queue.start_stream();
        let stream_state = (queue.clone(), self.metrics.sent(id));
        let batches = futures::stream::unfold(stream_state, move |(queue, sent)| async move {
            let messages = queue.next(generation).await?;
            sent.inc_by(total_bytes(&messages));
            Some((Batch { messages }, (queue, sent)))
        });

        let mut client = self.client(channel.clone());
        let call = client.messages(self.peer_request(id, batches));
        match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
            Err(_) => (false, Status::deadline_exceeded("request timed out")),
            Ok(Err(status)) => (false, status),
            Ok(Ok(response)) => {
                tracing::info!(to = hex(id), "reached a member");
                active_channel.lock().clone_from(channel);

                let mut active_channel = response.into_inner();
                let end_status = tokio::select! {
                    end_status = active_channel.message() => end_status,
                    never = self.probe(id, channel) => match never {},
                };

                (
                    true,
                    end_status
                        .err()
                        .unwrap_or_else(|| Status::unavailable("the peer closed the stream")),
                )
            }
        }
    }

    /// Periodically measures the round-trip time to a peer. Liveness is detected by the message
    /// stream instead.
    async fn probe(&self, id: u64, channel: &Channel) -> Infallible {
        loop {
            let start = self.ctx.clock.monotonic();
            let mut client = self.client(channel.clone());
            let response = client.probe(self.peer_request(id, Nothing {}));

            if let Ok(Ok(_)) = tokio::time::timeout(RESPONSE_TIMEOUT, response).await {
                self.metrics.round_trip(id, self.ctx.clock.monotonic().saturating_sub(start));
            }

            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    async fn stream_snapshot(
        &self,
        message: OutgoingMessage,
        channel: Channel,
    ) -> Result<u64, Status> {
        let entry_id = message.snapshot.unwrap_or_default();
        let path = self.snapshots.join(snapshot::file_name(entry_id));
        let head = Head { index: entry_id.index, term: entry_id.term, message: message.bytes };
        let (chunk_sender, chunk_receiver) = tokio::sync::mpsc::channel(CHUNKS_MAX);

        let reading = self.ctx.tasks.spawn_blocking(move || {
            let mut head = Some(head);
            snapshot::read_chunks(&daemon::SystemDisk, &path, CHUNK_BYTES, |data| {
                // The receiver is dropped if the call fails.
                chunk_sender.blocking_send(Chunk { head: head.take(), data }).is_ok()
            })
        });

        let request = self.peer_request(message.to, ReceiverStream::new(chunk_receiver));
        let sent = self.client(channel).snapshot(request).await;
        let read = reading.await.map_err(|error| Status::internal(error.to_string()))?;
        read.map_err(|error| Status::internal(format!("read the snapshot: {error}")))?;

        sent.map(|_| entry_id.index)
    }

    /// Delivers an input to the Raft thread, applying backpressure while its queue is full.
    async fn deliver(&self, input: ReplicaInput) {
        let mut request = RaftRequest::Step(input);
        while let Err(TrySendError::Full(returned)) = self.raft_requests.try_send(request) {
            request = returned;
            tokio::time::sleep(QUEUE_RETRY_DELAY).await;
        }
    }

    /// Delivers an input to the Raft thread, or drops it if the queue is full.
    fn try_deliver(&self, input: ReplicaInput) {
        let _busy = self.raft_requests.try_send(RaftRequest::Step(input));
    }
}

/// The outgoing message queue of one peer.
#[derive(Default)]
struct PeerQueue {
    state: Mutex<QueueState>,
    notify: Notify,
}

#[derive(Default)]
struct QueueState {
    messages: Vec<Bytes>,
    bytes: usize,
    generation: u64,
}

impl PeerQueue {
    /// Adds a message. Returns `false` if the queue is full.
    fn push(&self, message: Bytes) -> bool {
        {
            let mut state = self.state.lock();
            if state.bytes + message.len() > QUEUE_BYTES_MAX {
                return false;
            }

            state.bytes += message.len();
            state.messages.push(message);
        }

        self.notify.notify_one();
        true
    }

    /// Starts a new stream generation, which ends the previous stream and discards stale messages.
    fn start_stream(&self) -> u64 {
        let generation = {
            let mut state = self.state.lock();
            *state = QueueState { generation: state.generation + 1, ..QueueState::default() };
            state.generation
        };
        self.notify.notify_waiters();

        generation
    }

    /// Waits for the next batch. Returns `None` if a newer stream has started.
    async fn next(&self, generation: u64) -> Option<Vec<Bytes>> {
        loop {
            let notify = self.notify.notified();
            {
                let mut state = self.state.lock();
                if state.generation != generation {
                    // The notification may have been meant for the newer stream.
                    self.notify.notify_one();
                    return None;
                }

                if !state.messages.is_empty() {
                    return Some(state.take());
                }
            }

            notify.await;
        }
    }
}

impl QueueState {
    fn take(&mut self) -> Vec<Bytes> {
        let mut bytes = 0;
        let last_index = self.messages.iter().position(|message| {
            bytes += message.len();
            bytes >= BATCH_BYTES
        });

        let rest = last_index.map_or_else(Vec::new, |at| self.messages.split_off(at + 1));
        let batch = std::mem::replace(&mut self.messages, rest);
        self.bytes -= batch.iter().map(Bytes::len).sum::<usize>();
        batch
    }
}

fn is_replaced_status(status: &Status) -> bool {
    status.code() == tonic::Code::FailedPrecondition && status.message() == REPLACED_MESSAGE
}

fn total_bytes(messages: &[Bytes]) -> u64 {
    messages.iter().map(|message| message.len() as u64).sum()
}

fn hex(id: u64) -> String {
    format!("{id:x}")
}

fn set_peer_headers(metadata: &mut MetadataMap, identity: Identity, to: u64) {
    for (key, id) in
        [(CLUSTER_HEADER, identity.cluster), (FROM_HEADER, identity.member), (TO_HEADER, to)]
    {
        if let Ok(value) = hex(id).parse() {
            metadata.insert(key, value);
        }
    }
}

fn parse_id_header(metadata: &MetadataMap, key: &str) -> Option<u64> {
    u64::from_str_radix(metadata.get(key)?.to_str().ok()?, 16).ok()
}

#[cfg(test)]
mod tests;
