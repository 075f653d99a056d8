//! State machine operations and their encoding in Raft entries: a type byte followed by protobuf.

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use wire::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, TxnRequest,
};

use crate::proposal::{AuthChange, AuthInfo, Proposer};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const TXN: u8 = 3;
const COMPACT: u8 = 4;
const GRANT: u8 = 5;
const REVOKE: u8 = 6;
const ALARM: u8 = 7;
const AUTH: u8 = 8;

/// Prefix byte of an operation that the store itself proposed. Anonymous clients have no prefix.
const STORE_PREFIX: u8 = 64;
/// Prefix byte of an authenticated user's operation, followed by the auth revision and user name.
const USER_PREFIX: u8 = 65;

/// An operation that changes the state.
#[derive(Debug, Clone, PartialEq)]
pub enum Op {
    /// Write one key.
    Put(PutRequest),
    /// Delete a range of keys.
    Delete(DeleteRangeRequest),
    /// Compare, then do one list of operations or the other.
    Txn(TxnRequest),
    /// Compact old revisions.
    Compact(CompactionRequest),
    /// Grant a lease. The ID is already chosen.
    Grant(LeaseGrantRequest),
    /// Revoke a lease and delete its keys.
    Revoke(LeaseRevokeRequest),
    /// Raise or clear an alarm.
    Alarm(AlarmRequest),
    /// Change users and roles.
    Auth(AuthChange),
}

/// A failure to decode an operation.
#[derive(Debug, thiserror::Error)]
pub enum OpError {
    /// The type is unknown, possibly because a later release wrote it.
    #[error("unknown kind of operation {0}")]
    Kind(u8),
    /// The entry has no type byte.
    #[error("empty operation")]
    Empty,
    /// The proposer prefix is malformed.
    #[error("malformed proposer prefix")]
    Caller,
    /// The message does not parse.
    #[error("operation: {0}")]
    Message(#[from] prost::DecodeError),
}

impl Op {
    /// Encodes the operation. The WAL, peers and state machine share the result.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Put(m) => encode_tagged(PUT, m),
            Self::Delete(m) => encode_tagged(DELETE, m),
            Self::Txn(m) => encode_tagged(TXN, m),
            Self::Compact(m) => encode_tagged(COMPACT, m),
            Self::Grant(m) => encode_tagged(GRANT, m),
            Self::Revoke(m) => encode_tagged(REVOKE, m),
            Self::Alarm(m) => encode_tagged(ALARM, m),
            Self::Auth(m) => encode_tagged(AUTH, m),
        }
    }

    /// Encodes the operation, prefixed with its proposer.
    #[must_use]
    pub fn encode_with_proposer(&self, proposer: &Proposer) -> Vec<u8> {
        let op = self.encode();
        let mut bytes = Vec::with_capacity(op.len() + 32);
        match proposer {
            Proposer::Client(caller) if caller.revision == 0 => return op,
            Proposer::Store => bytes.push(STORE_PREFIX),
            Proposer::Client(AuthInfo { user, revision }) => {
                bytes.push(USER_PREFIX);
                bytes.put_u64_le(*revision);
                // The request size limit keeps the length far below `u32::MAX`.
                bytes.put_u32_le(u32::try_from(user.len()).unwrap_or(u32::MAX));
                bytes.put_slice(user.as_bytes());
            }
        }

        bytes.extend_from_slice(&op);
        bytes
    }

    /// Decodes an operation and its proposer.
    ///
    /// # Errors
    /// Fails if the entry was not produced by `encode_with_proposer`.
    pub fn decode_with_proposer(mut entry: Bytes) -> Result<(Proposer, Self), OpError> {
        let proposer = match entry.first() {
            Some(&STORE_PREFIX) => {
                entry.advance(1);
                Proposer::Store
            }
            Some(&USER_PREFIX) => {
                entry.advance(1);
                Proposer::Client(decode_auth_info(&mut entry).ok_or(OpError::Caller)?)
            }
            _ => Proposer::anonymous(),
        };
        Ok((proposer, Self::decode(entry)?))
    }

    /// Decodes an operation. Keys and values are slices of `entry`.
    ///
    /// # Errors
    /// Fails if the entry was not produced by `encode`.
    pub fn decode(mut entry: Bytes) -> Result<Self, OpError> {
        if entry.is_empty() {
            return Err(OpError::Empty);
        }

        Ok(match entry.get_u8() {
            PUT => Self::Put(PutRequest::decode(entry)?),
            DELETE => Self::Delete(DeleteRangeRequest::decode(entry)?),
            TXN => Self::Txn(TxnRequest::decode(entry)?),
            COMPACT => Self::Compact(CompactionRequest::decode(entry)?),
            GRANT => Self::Grant(LeaseGrantRequest::decode(entry)?),
            REVOKE => Self::Revoke(LeaseRevokeRequest::decode(entry)?),
            ALARM => Self::Alarm(AlarmRequest::decode(entry)?),
            AUTH => Self::Auth(AuthChange::decode(entry)?),
            other => return Err(OpError::Kind(other)),
        })
    }
}

fn decode_auth_info(entry: &mut Bytes) -> Option<AuthInfo> {
    let revision = entry.try_get_u64_le().ok()?;
    let len = entry.try_get_u32_le().ok()? as usize;
    if entry.len() < len {
        return None;
    }

    let user = String::from_utf8(entry.split_to(len).to_vec()).ok()?;
    Some(AuthInfo { user, revision })
}

fn encode_tagged(kind: u8, message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + message.encoded_len());
    bytes.push(kind);
    message.encode_raw(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposer_round_trips_with_operation() {
        let op = Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        let ann = AuthInfo { user: "ann".into(), revision: 7 };
        for proposer in [Proposer::Store, Proposer::anonymous(), Proposer::Client(ann)] {
            let entry = Bytes::from(op.encode_with_proposer(&proposer));
            assert_eq!(Op::decode_with_proposer(entry.clone()).unwrap(), (proposer, op.clone()));
            for cut in 0..entry.len() - 3 {
                assert!(Op::decode_with_proposer(entry.slice(..cut)).is_err(), "cut at {cut}");
            }
        }

        assert_eq!(op.encode_with_proposer(&Proposer::anonymous()), op.encode());
    }
}
