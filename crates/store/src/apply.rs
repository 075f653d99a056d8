//! The Raft state machine: applies committed entries and collects their effects in batches. Does no
//! I/O of its own.
//!
//! Upstream: etcd's `server/etcdserver/apply`.

use crate::auth::{AuthStore, TokenEffect};
use crate::entry::{CommittedEntry, EntryId, EntryPayload};
use crate::error::RequestError;
use crate::lessor::LeaseChange;
use crate::membership::Membership;
use crate::mvcc::{Backend, Error, MvccStore, Op, Reply, Revision, RevisionEvents};
use crate::proposal::AuthChange;

/// A batch with this many bytes of operations is flushed to the backend immediately.
const FLUSH_THRESHOLD_BYTES: usize = 1 << 20;
/// A batch with this many changes and removals is flushed to the backend immediately.
const FLUSH_THRESHOLD_CHANGES: usize = 2048;

/// A failure to apply a committed entry. The member must stop.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The entry at this index cannot be decoded.
    #[error("entry {0} cannot be read")]
    Entry(u64),
    /// A committed entry needs a value that the backend cannot read.
    #[error("the backend lost a value that entry {0} needs; restart the member to rebuild it")]
    Backend(u64),
}

/// The complete replicated state as of one log entry.
#[derive(Debug, Clone, Default)]
pub struct StateMachine {
    /// The keys and leases.
    pub mvcc: MvccStore,
    /// The cluster membership.
    pub members: Membership,
    /// Users, roles and permissions.
    pub auth: AuthStore,
    /// Index and term of the last applied entry.
    pub entry_id: EntryId,
}

/// The accumulated effects of consecutive applied entries.
#[derive(Debug, Default)]
pub struct ApplyBatch {
    /// Index and term of the last entry in the batch.
    pub entry_id: EntryId,
    /// Total encoded size of the operations, in bytes.
    pub bytes: usize,
    /// The store revision after the batch.
    pub revision: i64,
    /// The compaction revision after the batch.
    pub compacted: i64,
    /// Key changes to persist.
    pub changes: Vec<RevisionEvents>,
    /// Revisions that compaction removed.
    pub removed: Vec<Revision>,
    /// Leases granted and revoked, in order.
    pub leases: Vec<LeaseChange>,
    /// Alarms raised and cleared, in order.
    pub alarms: Vec<AlarmChange>,
    /// The members, if they changed.
    pub members: Option<Membership>,
    /// Users and roles, if they changed.
    pub auth: Option<AuthStore>,
    /// Auth token changes, including newly issued tokens.
    pub token_effects: Vec<TokenEffect>,
}

/// A change of one member's alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AlarmChange {
    /// The ID of the member.
    pub member: u64,
    /// The `AlarmType`, as its protobuf number.
    pub kind: i32,
    /// Whether the alarm is active after the change.
    pub raised: bool,
}

impl StateMachine {
    /// Applies one committed entry and records its effects in `batch`. Returns the response if the
    /// entry was a request.
    ///
    /// # Errors
    /// Fails if the entry cannot be decoded or a value it needs is corrupt. The member must then
    /// stop.
    pub fn apply(
        &mut self,
        committed: &CommittedEntry,
        backend: &dyn Backend,
        batch: &mut ApplyBatch,
    ) -> Result<Option<Result<Reply, RequestError>>, ApplyError> {
        assert!(committed.entry_id.index == self.entry_id.index + 1);
        self.entry_id = committed.entry_id;

        let reply = match &committed.payload {
            EntryPayload::Noop => None,
            EntryPayload::Members(Err(error)) => Some(Err(RequestError::Members(*error))),
            EntryPayload::Members(Ok(members)) => {
                self.members = members.clone();
                batch.members = Some(members.clone());
                Some(Ok(Reply::Members))
            }
            EntryPayload::Operation(data) => {
                batch.bytes += data.len();
                let op = Op::decode_with_proposer(data.clone());
                let (proposer, op) = op.map_err(|_| ApplyError::Entry(committed.entry_id.index))?;
                let authorized = self.auth.authorize(&proposer, &op, self.mvcc.leases());

                Some(match (authorized, &op) {
                    (Err(error), _) => Err(error.into()),
                    (Ok(()), Op::Auth(change)) => self.apply_auth_change(change, batch),
                    (Ok(()), op) => self.apply_op(op, backend, batch),
                })
            }
        };

        if matches!(reply, Some(Err(RequestError::Mvcc(Error::Corrupt)))) {
            // Other members can read the value, so continuing would make this member diverge.
            return Err(ApplyError::Backend(committed.entry_id.index));
        }

        batch.entry_id = self.entry_id;
        batch.revision = self.mvcc.revision();
        batch.compacted = self.mvcc.compacted();
        Ok(reply)
    }

    fn apply_auth_change(
        &mut self,
        change: &AuthChange,
        batch: &mut ApplyBatch,
    ) -> Result<Reply, RequestError> {
        let token_effect = self.auth.apply(change)?;
        if let TokenEffect::Issue(user, secret) = token_effect {
            // The index lets another member tell whether it has applied the entry that issued the
            // token.
            let token = format!("{secret}.{}", self.entry_id.index);
            batch.token_effects.push(TokenEffect::Issue(user, token.clone()));
            return Ok(Reply::Token(token));
        }

        batch.token_effects.push(token_effect);
        batch.auth = Some(self.auth.clone());
        Ok(Reply::Auth)
    }

    fn apply_op(
        &mut self,
        op: &Op,
        backend: &dyn Backend,
        batch: &mut ApplyBatch,
    ) -> Result<Reply, RequestError> {
        let alarms_before = matches!(op, Op::Alarm(_)).then(|| self.mvcc.metadata().alarms);
        let outcome = self.mvcc.apply(op, backend);
        batch.changes.extend(outcome.changes);
        batch.removed.extend(outcome.removed);

        match (op, &outcome.reply) {
            (Op::Grant(_), Ok(Reply::Grant(granted))) => {
                batch.leases.push(LeaseChange::Granted { id: granted.id, ttl_s: granted.ttl });
            }
            (Op::Revoke(request), Ok(_)) => {
                batch.leases.push(LeaseChange::Revoked { id: request.id })
            }
            (Op::Alarm(_), Ok(_)) => {
                let before = alarms_before.unwrap_or_default();
                let after = self.mvcc.metadata().alarms;
                let cleared = before.iter().filter(|a| !after.contains(a));
                batch.alarms.extend(cleared.map(|&(member, kind)| AlarmChange {
                    member,
                    kind,
                    raised: false,
                }));
                batch.alarms.extend(after.iter().map(|&(member, kind)| AlarmChange {
                    member,
                    kind,
                    raised: true,
                }));
            }
            _ => {}
        }

        Ok(outcome.reply?)
    }
}

impl ApplyBatch {
    /// Returns whether the batch is large enough to flush to the backend now.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.bytes >= FLUSH_THRESHOLD_BYTES
            || self.changes.len() + self.removed.len() >= FLUSH_THRESHOLD_CHANGES
    }

    /// Appends the effects of a later batch.
    pub fn merge(&mut self, next: Self) {
        // Removals only refer to earlier writes, and a backend batch preserves operation order.
        self.entry_id = next.entry_id;
        self.bytes += next.bytes;
        self.revision = next.revision;
        self.compacted = next.compacted;
        self.changes.extend(next.changes);
        self.removed.extend(next.removed);
        self.leases.extend(next.leases);
        self.alarms.extend(next.alarms);
        self.members = next.members.or_else(|| self.members.take());
        self.auth = next.auth.or_else(|| self.auth.take());
        self.token_effects.extend(next.token_effects);
    }
}
