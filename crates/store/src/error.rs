//! The errors that a client request can fail with. Their messages are etcd's.

use crate::auth::AuthError;
use crate::membership::MemberError;
use crate::mvcc::Error;

/// The reason that a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The MVCC store rejected it.
    #[error(transparent)]
    Mvcc(#[from] Error),
    /// The membership change is invalid.
    #[error(transparent)]
    Members(#[from] MemberError),
    /// The caller is unauthorized, or the auth change is invalid.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// The proposal was not committed in time. It may still be committed later.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// The leader changed, and the new leader's first entry committed without the proposal. It may
    /// still commit if it is in flight.
    #[error("etcdserver: request timed out, possibly due to previous leader failure")]
    LeaderLost,
    /// Too many requests are queued.
    #[error("etcdserver: too many requests")]
    TooMany,
    /// Only the leader accepts this request.
    #[error("etcdserver: not leader")]
    NotLeader,
    /// The member is shutting down.
    #[error("etcdserver: server stopped")]
    Stopped,
}

impl RequestError {
    /// Returns whether the state machine decided the outcome, as opposed to a replication failure.
    #[must_use]
    pub fn is_decided(&self) -> bool {
        matches!(self, Self::Mvcc(_) | Self::Members(_) | Self::Auth(_))
    }
}
