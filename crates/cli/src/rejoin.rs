//! Lets a worker whose client certificate has expired join its cluster again with a new token.
//!
//! The worker keeps its name, pods and data. Its old key proves that it is the same node.

use anyhow::ensure;

use crate::join::{self, JoinFlags};
use crate::layout::DataDir;
use crate::member::NodeCredentials;

/// Enrolls the worker again if it needs that and `invitation` has a token. Returns whether it did.
pub(crate) fn rejoin_if_expired(
    invitation: &JoinFlags,
    data_dir: &DataDir,
) -> anyhow::Result<bool> {
    // Control-plane hosts have the CA's key and issue their own certificates.
    let worker =
        NodeCredentials::open(data_dir)?.filter(|member| member.config.initial_cluster.is_none());
    let Some(worker) = worker else { return Ok(false) };
    if invitation.server.is_none() || worker.check_node_certificate().is_ok() {
        return Ok(false);
    }

    let name = &worker.config.node;
    ensure!(
        !invitation.control_plane && invitation.node_name.as_ref().is_none_or(|new| new == name),
        "{} belongs to the worker {name:?}. To change its name or role, run 'ironclad down \
         --purge' first",
        data_dir.dir().display()
    );

    join::enroll(invitation, data_dir)?;
    Ok(true)
}
