//! The requests that other threads send to the Raft thread.

use crate::entry::EntryId;
use crate::error::RequestError;
use crate::membership::MembershipChange;
use crate::mvcc::Reply;
use crate::raft::replica::ReplicaInput;
use crate::storage::backend::Rewrite;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// Delivers the result of a proposal.
#[derive(Debug)]
pub struct ReplySender {
    sender: oneshot::Sender<Result<Reply, RequestError>>,
    /// The proposal stays charged until it is applied or has failed, even if its caller gives up.
    _memory: Option<OwnedSemaphorePermit>,
}

impl ReplySender {
    /// Creates a sender that holds `memory`, and its receiver.
    #[must_use]
    pub fn channel(
        memory: Option<OwnedSemaphorePermit>,
    ) -> (Self, oneshot::Receiver<Result<Reply, RequestError>>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender, _memory: memory }, receiver)
    }

    /// Sends the result, unless the caller has given up.
    pub fn send(self, result: Result<Reply, RequestError>) {
        let _receiver_dropped = self.sender.send(result);
    }
}

/// Signals that a linearizable read may proceed.
pub type ReadIndexSender = oneshot::Sender<Result<(), RequestError>>;

/// A request to the Raft thread.
#[derive(Debug)]
pub enum RaftRequest {
    /// Proposes operations, each as its own entry.
    Propose(Vec<(Vec<u8>, ReplySender)>),
    /// Proposes an operation only if this member is still the leader in the given term.
    ProposeAsLeader(u64, Vec<u8>, ReplySender),
    /// Proposes a membership change. Only the leader accepts it.
    ConfChange(MembershipChange, ReplySender),
    /// Requests a `ReadIndex` for a linearizable read.
    ReadIndex(ReadIndexSender),
    /// Delivers a peer message or snapshot event.
    Step(ReplicaInput),
    /// Runs one step of a defragmentation.
    Defragment(DefragmentStep),
    /// Stops the thread.
    Stop,
}

/// The steps of a defragmentation that must run in the write pipeline.
#[derive(Debug)]
pub enum DefragmentStep {
    /// Rewrites the backend after it has received all applied entries.
    RewriteBackend(oneshot::Sender<Rewrite>),
    /// Starts a new WAL segment. Responds with the highest index in the earlier ones, or with
    /// `None` if the disk is full.
    SealWal(oneshot::Sender<Option<u64>>),
    /// Drops the log entries that two new snapshots cover, from the disk and from memory.
    ReleaseWal {
        /// The older snapshot.
        older: EntryId,
        /// The newer snapshot.
        newer: EntryId,
        /// Signals completion.
        done: oneshot::Sender<()>,
    },
}
