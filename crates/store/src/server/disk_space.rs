//! Keeps a full disk from stopping the cluster.
//!
//! A member with peers records [`DISK_FULL_ALARM`] and gives up leadership. It follows for as long as it
//! can write its WAL, and then exits. Writes are rejected only if no quorum of voters has room.
//!
//! A sole voter rations the space that its WAL has reserved, so that its owner can see what has filled
//! the disk, and delete it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use wire::etcdserverpb::PutRequest;

use super::Server;
use crate::error::RequestError;
use crate::mvcc::{DISK_FULL_ALARM, Error};
use crate::raft::replica::ReplicaInput;
use crate::raft::request::RaftRequest;
use crate::storage::wal::RESERVE_BYTES;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// By how much one write may grow the data of a sole voter whose disk is full.
const MAX_GROWTH_BYTES: usize = 16 << 10;

/// Once this much of the reserve is used, the rest is for deletions, and the updates that those need.
const NEW_KEYS_BYTES: u64 = RESERVE_BYTES / 4;

impl Server {
    /// Checks a put against what is left of a sole voter's disk.
    ///
    /// # Errors
    /// If the disk is full, and the put is too large or no longer may create a key.
    pub fn check_room_for(&self, put: &PutRequest) -> Result<(), RequestError> {
        if !self.disk_full.load(Ordering::Relaxed) || !self.is_sole_voter() {
            return Ok(());
        }

        let applied = self.applied.read();
        let history = applied.mvcc.index().history(&put.key);
        let current = history.and_then(|history| history.live_at(applied.mvcc.revision()));
        let max_bytes = match current {
            Some(version) => version.size as usize + MAX_GROWTH_BYTES,
            None if self.reserve_used_bytes.load(Ordering::Relaxed) < NEW_KEYS_BYTES => {
                MAX_GROWTH_BYTES
            }
            None => return Err(Error::NoSpace.into()),
        };

        if put.value.len() > max_bytes {
            return Err(Error::NoSpace.into());
        }
        Ok(())
    }
}

/// Keeps this member's alarm current, also while no client writes through it. It also has the backend write its
/// buffers, which fails once the disk is full.
pub(crate) async fn monitor(server: &Server) {
    loop {
        if server.backend.has_buffered_writes() {
            let backend = server.backend.clone();
            let _fails_the_next_commit_too =
                tokio::task::spawn_blocking(move || backend.flush()).await;
        }
        if let Err(error) = report(server).await {
            tracing::debug!(%error, "failed to report the state of the disk, will retry");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn report(server: &Server) -> Result<(), RequestError> {
    let local_id = server.identity.member;
    let is_full = server.check_disk_space() && !server.is_sole_voter();

    let is_recorded = server.applied.read().mvcc.has_full_disk(local_id);
    if is_full != is_recorded {
        server.set_alarm(local_id, DISK_FULL_ALARM, is_full).await?;
    }

    if is_full && server.leader.load(Ordering::Relaxed) == local_id {
        let transfer = ReplicaInput::TransferToAnyOf(server.voters_with_room());
        server.send_request(RaftRequest::Step(transfer))?;
    }
    Ok(())
}
