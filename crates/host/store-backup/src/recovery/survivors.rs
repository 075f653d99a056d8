//! Finds out which other control-plane hosts still run, before this one leaves them behind.

use host::data_dir::DataDir;
use host::recorded_members::{own_address, recorded_members};
use membership::members::{self, MemberReport, MemberStatusError};

/// The other members that this host knew when it last ran.
pub(super) struct OtherMembers(Vec<MemberReport>);

impl OtherMembers {
    /// Asks each of them for its status.
    pub(super) fn probe(data_dir: &DataDir) -> anyhow::Result<Self> {
        daemon::net::tls::install_provider();

        let mut addresses = recorded_members(data_dir);
        if addresses.len() == 1 {
            addresses.clear();
        }
        addresses.remove(&own_address(data_dir).unwrap_or_default());

        daemon::block_on(async {
            let probes = addresses.into_iter().map(|address| members::probe(data_dir, address));
            Ok(Self(futures::future::join_all(probes).await))
        })
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        self.0.iter().map(|member| member.address.clone()).collect()
    }

    /// Returns whether there are any. They may then have gone on without this member, and revoked a
    /// credential. Nothing on this host can tell.
    pub(super) fn exist(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns the addresses of the members whose stores run, with or without a quorum.
    pub(super) fn running(&self) -> Vec<&str> {
        let is_running = |member: &&MemberReport| {
            matches!(member.state, Ok(_) | Err(MemberStatusError::WaitingForQuorum))
        };
        self.0.iter().filter(is_running).map(|member| member.address.as_str()).collect()
    }

    /// Returns whether this host and the running members are a quorum.
    pub(super) fn would_have_quorum(&self) -> bool {
        let members = self.0.len() + 1;
        self.exist() && self.running().len() + 1 > members / 2
    }

    /// Returns a member that has a leader, but not in the Raft cluster `cluster_id`.
    pub(super) fn in_another_cluster(&self, cluster_id: u64) -> Option<&str> {
        let has_left = |member: &&MemberReport| {
            member
                .state
                .as_ref()
                .is_ok_and(|state| state.has_leader && state.cluster_id != cluster_id)
        };
        self.0.iter().find(has_left).map(|member| member.address.as_str())
    }

    /// Returns a member that has committed entries after `raft_index`.
    pub(super) fn ahead_of(&self, raft_index: u64) -> Option<&str> {
        let is_ahead = |member: &&MemberReport| {
            member.state.as_ref().is_ok_and(|state| state.raft_index > raft_index)
        };
        self.0.iter().find(is_ahead).map(|member| member.address.as_str())
    }
}
