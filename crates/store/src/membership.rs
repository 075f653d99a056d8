//! Cluster membership: the member list and validated changes to it. Changes are replicated, so
//! every member computes the same list.
//!
//! Error messages match etcd's because clients compare them. Upstream: etcd's `membership` package.

pub mod bootstrap;

use std::collections::BTreeSet;

use prost::Message;
use wire::etcdserverpb::Member;

/// Maximum number of learners when they are added one at a time, as in etcd.
const LEARNERS_MAX: usize = 1;

/// Maximum number of learners when several are added in one change.
const BATCH_LEARNERS_MAX: usize = 7;

/// Maximum number of steps in one change.
const STEPS_MAX: usize = 32;

/// The current and former members of the cluster.
#[derive(Clone, PartialEq, Message)]
pub struct Membership {
    /// The current members, sorted by ID.
    #[prost(message, repeated, tag = "1")]
    pub members: Vec<Member>,
    /// IDs of removed members, which are never reused.
    #[prost(uint64, repeated, tag = "2")]
    pub removed: Vec<u64>,
    /// The voters of the old configuration during joint consensus. While this is non-empty,
    /// decisions need a quorum of both configurations.
    #[prost(uint64, repeated, tag = "3")]
    pub outgoing: Vec<u64>,
    /// Members that a joint change removes. They remain learners until a quorum of the remaining
    /// voters has persisted the commit, because voters that forgot it in a crash would need them
    /// again.
    #[prost(uint64, repeated, tag = "4")]
    pub leaving: Vec<u64>,
    /// The members of the earlier clusters that this one replaced through a reset or restore.
    #[prost(uint64, repeated, tag = "5")]
    pub replaced: Vec<u64>,
}

/// A membership change, whose steps are applied atomically.
#[derive(Clone, PartialEq, Message)]
pub struct MembershipChange {
    /// The steps, in order.
    #[prost(message, repeated, tag = "1")]
    pub steps: Vec<MembershipStep>,
}

/// One step of a membership change.
#[derive(Clone, PartialEq, Message)]
pub struct MembershipStep {
    /// The operation to apply.
    #[prost(oneof = "MemberOp", tags = "1, 2, 3, 4, 5")]
    pub op: Option<MemberOp>,
}

/// An operation on one member.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum MemberOp {
    /// Adds a voter or learner.
    #[prost(message, tag = "1")]
    Add(Member),
    /// Promotes a learner to voter.
    #[prost(uint64, tag = "2")]
    Promote(u64),
    /// Removes a member.
    #[prost(uint64, tag = "3")]
    Remove(u64),
    /// Updates a member's peer URLs.
    #[prost(message, tag = "4")]
    Update(Member),
    /// Publishes a member's name and client URLs.
    #[prost(message, tag = "5")]
    Publish(Member),
}

/// The reason that a membership change was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// No member has this ID.
    #[error("etcdserver: member not found")]
    NotFound,
    /// A current or removed member has this ID.
    #[error("etcdserver: member ID already exist")]
    Exists,
    /// Another member has this peer URL.
    #[error("etcdserver: Peer URLs already exists")]
    AddressExists,
    /// The member is already a voter.
    #[error("etcdserver: can only promote a learner member")]
    NotLearner,
    /// The learner has not caught up with the leader.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    /// The learner limit is reached.
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// Too few started members would remain for a quorum.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    NotEnoughStarted,
    /// Too many voters are unreachable.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    /// The change has no steps, or too many.
    #[error("etcdserver: bad request")]
    Empty,
}

impl MembershipChange {
    /// Creates a change with one step per operation.
    #[must_use]
    pub fn from_ops(steps: impl IntoIterator<Item = MemberOp>) -> Self {
        Self { steps: steps.into_iter().map(|op| MembershipStep { op: Some(op) }).collect() }
    }

    /// Iterates over the operations in order.
    pub fn ops(&self) -> impl Iterator<Item = &MemberOp> {
        self.steps.iter().filter_map(|step| step.op.as_ref())
    }

    /// Counts the steps that alter the Raft configuration. More than one requires joint consensus.
    fn conf_change_count(&self) -> usize {
        self.ops().filter(|op| !matches!(op, MemberOp::Update(_) | MemberOp::Publish(_))).count()
    }
}

impl Membership {
    /// Creates a membership from a list, sorting it by ID.
    #[must_use]
    pub fn new(mut members: Vec<Member>) -> Self {
        members.sort_by_key(|member| member.id);
        Self { members, ..Self::default() }
    }

    /// Returns the member with this ID.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the IDs of the voters that are not leaving.
    #[must_use]
    pub fn voters(&self) -> Vec<u64> {
        self.ids(|member| !member.is_learner && !self.leaving.contains(&member.id))
    }

    /// Returns the Raft configuration for this membership.
    #[must_use]
    pub fn raft_config(&self) -> RaftConfiguration {
        // Leaving members keep voting while the configuration is joint.
        let (learners_next, demoted): (Vec<u64>, Vec<u64>) =
            self.leaving.iter().partition(|id| self.outgoing.contains(*id));
        let learners = self.ids(|member| member.is_learner);

        RaftConfiguration {
            voters: self.voters(),
            outgoing: self.outgoing.clone(),
            learners: [learners, demoted].concat(),
            learners_next,
        }
    }

    fn ids(&self, predicate: impl Fn(&&Member) -> bool) -> Vec<u64> {
        self.members.iter().filter(predicate).map(|member| member.id).collect()
    }

    /// Returns whether the cluster is in a joint configuration.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Validates a change without applying it.
    ///
    /// # Errors
    /// Returns the error that `apply` would.
    pub fn check(&self, change: &MembershipChange) -> Result<(), MemberError> {
        self.clone().apply(change)
    }

    /// Translates a change into Raft configuration changes.
    #[must_use]
    pub fn raft_changes(&self, change: &MembershipChange) -> Vec<RoleChange> {
        let joint = change.conf_change_count() > 1;
        let is_voter = |id: &u64| self.voters().contains(id);
        let to_role_change = |op: &MemberOp| match op {
            MemberOp::Add(new) if new.is_learner => Some(RoleChange::Learner(new.id)),
            MemberOp::Add(new) => Some(RoleChange::Voter(new.id)),
            MemberOp::Promote(id) => Some(RoleChange::Voter(*id)),
            MemberOp::Remove(id) if joint && is_voter(id) => Some(RoleChange::Learner(*id)),
            MemberOp::Remove(id) => Some(RoleChange::Removed(*id)),
            MemberOp::Update(_) | MemberOp::Publish(_) => None,
        };
        change.ops().filter_map(to_role_change).collect()
    }

    fn check_step(&self, op: &MemberOp, learners_max: usize) -> Result<(), MemberError> {
        let existing = |id: u64| self.get(id).ok_or(MemberError::NotFound);
        match op {
            MemberOp::Add(new) => {
                if self.get(new.id).is_some() || self.removed.contains(&new.id) {
                    return Err(MemberError::Exists);
                }

                self.check_addresses(new)?;
                let learners = self.members.iter().filter(|member| member.is_learner).count();
                if new.is_learner && learners >= learners_max {
                    return Err(MemberError::TooManyLearners);
                }

                Ok(())
            }
            MemberOp::Promote(id) if !existing(*id)?.is_learner => Err(MemberError::NotLearner),
            MemberOp::Promote(_) => Ok(()),
            MemberOp::Remove(id) => existing(*id).map(drop),
            MemberOp::Update(member) => {
                existing(member.id)?;
                self.check_addresses(member)
            }
            MemberOp::Publish(member) => existing(member.id).map(drop),
        }
    }

    fn check_addresses(&self, new: &Member) -> Result<(), MemberError> {
        let others = self.members.iter().filter(|member| member.id != new.id);
        let used_urls: BTreeSet<&String> = others.flat_map(|member| &member.peer_ur_ls).collect();
        if new.peer_ur_ls.iter().any(|url| used_urls.contains(url)) {
            return Err(MemberError::AddressExists);
        }

        Ok(())
    }

    /// Applies a change. A joint configuration lasts until `leave_joint`.
    ///
    /// # Errors
    /// Fails, leaving the membership unchanged, if any step is invalid.
    pub fn apply(&mut self, change: &MembershipChange) -> Result<(), MemberError> {
        if change.ops().next().is_none() || change.steps.len() > STEPS_MAX {
            return Err(MemberError::Empty);
        }

        let mut new = self.clone();
        let learners_max = if change.steps.len() > 1 { BATCH_LEARNERS_MAX } else { LEARNERS_MAX };
        if change.conf_change_count() > 1 {
            new.outgoing = self.voters();
        }

        for op in change.ops() {
            new.check_step(op, learners_max)?;
            new.apply_step(op.clone());
        }

        *self = new;
        Ok(())
    }

    fn apply_step(&mut self, op: MemberOp) {
        match op {
            MemberOp::Add(new) => {
                self.members.push(new);
                self.members.sort_by_key(|member| member.id);
            }
            MemberOp::Promote(id) => self.update_member(id, |member| member.is_learner = false),
            MemberOp::Remove(id) if self.outgoing.contains(&id) => self.leaving.push(id),
            MemberOp::Remove(id) => {
                self.members.retain(|member| member.id != id);
                self.leaving.retain(|leaving| *leaving != id);
                self.removed.push(id);
            }
            MemberOp::Update(new) => {
                self.update_member(new.id, |member| member.peer_ur_ls = new.peer_ur_ls)
            }
            MemberOp::Publish(new) => self.update_member(new.id, |member| {
                member.name = new.name;
                member.client_ur_ls = new.client_ur_ls;
            }),
        }
    }

    /// Leaves joint consensus, so that the old quorum is no longer needed.
    pub fn leave_joint(&mut self) {
        self.outgoing.clear();
    }

    fn update_member(&mut self, id: u64, change: impl FnOnce(&mut Member)) {
        if let Some(member) = self.members.iter_mut().find(|member| member.id == id) {
            change(member);
        }
    }
}

/// The Raft configuration: voters and learners. Mirrors `ConfState`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftConfiguration {
    /// The voters of the cluster.
    pub voters: Vec<u64>,
    /// The voters of the old configuration during joint consensus.
    pub outgoing: Vec<u64>,
    /// The non-voting members.
    pub learners: Vec<u64>,
    /// The outgoing voters that become learners when joint consensus ends.
    pub learners_next: Vec<u64>,
}

/// A change to one member's role in the Raft configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoleChange {
    /// Makes the member a voter.
    Voter(u64),
    /// Makes the member a learner.
    Learner(u64),
    /// Removes the member.
    Removed(u64),
}

/// The IDs of this member and its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster ID.
    pub cluster: u64,
    /// The member ID.
    pub member: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, url: &str, is_learner: bool) -> Member {
        Member { id, peer_ur_ls: vec![url.to_owned()], is_learner, ..Member::default() }
    }

    #[test]
    fn membership_changes_follow_etcd_rules() {
        let mut members = Membership::new(vec![member(2, "b", false), member(1, "a", false)]);
        assert_eq!(members.voters(), [1, 2]);

        for (op, expected) in [
            (MemberOp::Add(member(3, "a", false)), Err(MemberError::AddressExists)),
            (MemberOp::Add(member(1, "c", false)), Err(MemberError::Exists)),
            (MemberOp::Add(member(3, "c", true)), Ok(())),
            (MemberOp::Add(member(4, "d", true)), Err(MemberError::TooManyLearners)),
            (MemberOp::Promote(1), Err(MemberError::NotLearner)),
            (MemberOp::Promote(9), Err(MemberError::NotFound)),
            (MemberOp::Promote(3), Ok(())),
            (MemberOp::Remove(2), Ok(())),
            (MemberOp::Remove(2), Err(MemberError::NotFound)),
            (MemberOp::Add(member(2, "e", false)), Err(MemberError::Exists)),
            (MemberOp::Update(member(1, "c", false)), Err(MemberError::AddressExists)),
            (MemberOp::Update(member(1, "f", false)), Ok(())),
        ] {
            assert_eq!(
                members.apply(&MembershipChange::from_ops([op.clone()])),
                expected,
                "{op:?}"
            );
        }

        assert_eq!((members.voters(), members.removed.clone()), (vec![1, 3], vec![2]));
        let bytes = members.encode_to_vec();
        assert_eq!(Membership::decode(bytes.as_slice()), Ok(members));
    }

    #[test]
    fn multi_step_change_is_atomic() {
        let new = |id: u64| MemberOp::Add(member(id, &format!("new {id}"), true));
        let mut members =
            Membership::new((1..=3).map(|id| member(id, &id.to_string(), false)).collect());
        let before = members.clone();

        for (steps, error) in [
            (vec![new(4), new(4)], MemberError::Exists),
            (vec![new(4), MemberOp::Add(member(5, "new 4", true))], MemberError::AddressExists),
            (vec![new(4), MemberOp::Promote(3)], MemberError::NotLearner),
            (vec![MemberOp::Remove(1), MemberOp::Remove(9)], MemberError::NotFound),
            (vec![], MemberError::Empty),
        ] {
            assert_eq!(members.apply(&MembershipChange::from_ops(steps)), Err(error));
            assert_eq!(members, before);
        }

        members.apply(&MembershipChange::from_ops([new(4), new(5), new(6)])).unwrap();
        members.leave_joint();

        let moved = (4..=6).map(MemberOp::Promote).chain((1..=3).map(MemberOp::Remove));
        let moved = MembershipChange::from_ops(moved);
        let seats = members.raft_changes(&moved);

        assert_eq!(
            seats,
            [4, 5, 6]
                .map(RoleChange::Voter)
                .into_iter()
                .chain([1, 2, 3].map(RoleChange::Learner))
                .collect::<Vec<_>>()
        );

        members.apply(&moved).unwrap();
        let voters = vec![4, 5, 6];
        let old = vec![1, 2, 3];

        let seats = RaftConfiguration {
            voters: voters.clone(),
            outgoing: old.clone(),
            learners: vec![],
            learners_next: old.clone(),
        };
        assert_eq!(members.raft_config(), seats);
        members.leave_joint();

        let seats = RaftConfiguration { voters, learners: old, ..RaftConfiguration::default() };
        assert_eq!(members.raft_config(), seats);

        // A second joint change must not turn leaving members back into voters.
        let mut again = members.clone();
        again.apply(&MembershipChange::from_ops([new(7), new(8)])).unwrap();
        assert_eq!(
            (again.raft_config().learners, again.raft_config().learners_next),
            (vec![7, 8, 1, 2, 3], vec![])
        );

        members.apply(&MembershipChange::from_ops([MemberOp::Remove(2)])).unwrap();
        assert_eq!((members.leaving, members.removed), (vec![1, 3], vec![2]));
    }
}
