//! Committed Raft log entries, as the state machine receives them.

use crate::membership::{MemberError, Membership};
use bytes::Bytes;

/// Identifies a Raft entry, such as the last one in a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// The log index.
    pub index: u64,
    /// The term.
    pub term: u64,
}

/// A committed entry.
#[derive(Debug, Clone)]
pub struct CommittedEntry {
    /// The entry's index and term.
    pub entry_id: EntryId,
    /// The ID of the local request waiting for this entry, if any.
    pub request_id: Option<u64>,
    /// The decoded payload.
    pub payload: EntryPayload,
}

/// The decoded payload of a committed entry.
#[derive(Debug, Clone)]
pub enum EntryPayload {
    /// A no-op, such as a new leader's first entry.
    Noop,
    /// An encoded state machine operation.
    Operation(Bytes),
    /// The new membership, or the reason that the change was rejected.
    Members(Result<Membership, MemberError>),
}
