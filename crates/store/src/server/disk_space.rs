//! Keeps one member's full disk from stopping a cluster of several.
//!
//! Such a member records [`DISK_FULL_ALARM`] and gives up leadership. It follows for as long as it
//! can write its WAL, and then exits. Writes are rejected only if no quorum of voters has room.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Server;
use crate::error::RequestError;
use crate::mvcc::DISK_FULL_ALARM;
use crate::raft::replica::ReplicaInput;
use crate::raft::request::RaftRequest;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps this member's alarm current, also while no client writes through it.
pub(crate) async fn monitor(server: &Server) {
    loop {
        if let Err(error) = report(server).await {
            tracing::debug!(%error, "failed to report the state of the disk, will retry");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn report(server: &Server) -> Result<(), RequestError> {
    let local_id = server.identity.member;
    let is_full = !server.is_sole_voter() && server.check_disk_space();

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
