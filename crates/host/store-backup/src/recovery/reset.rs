//! `ironclad cluster reset`: makes this host the only control-plane member, with the data it has.
//!
//! k3s calls this `--cluster-reset`, and etcd `--force-new-cluster`. The store gets a new Raft
//! cluster ID, so a former member that comes back cannot exchange entries with it.

use anyhow::{Context as _, bail, ensure};
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use store::offline::StoreState;

use super::survivors::OtherMembers;
use super::transaction::Transaction;
use super::{Recovered, StoppedHost, check_stopped, stage_sole_member};

/// The flags of `cluster reset`.
#[derive(Debug, Clone, Copy, Default)]
pub struct ResetOptions {
    /// Continue although other members respond.
    pub force: bool,
    /// The administrator's word that no quorum went on without this member.
    pub stopped_last: bool,
}

/// Resets the membership of a stopped control-plane host.
///
/// # Errors
/// If the host is running or has no intact store. Without `force`, also if the quorum is not lost,
/// or if another survivor has more data. Without `stopped_last`, also if it has other members.
pub fn run(data_dir: &DataDir, options: ResetOptions) -> anyhow::Result<Recovered> {
    host::compatibility::check_release(data_dir)?;
    check_stopped(data_dir)?;
    ensure!(
        data_dir.has_cluster(),
        "no cluster found in {}. Check --data-dir.",
        data_dir.dir().display()
    );
    let is_worker = JoinConfig::read(data_dir)?.is_some_and(|host| host.initial_cluster.is_none());
    ensure!(!is_worker, "this host is a worker. Run this command on a control-plane host.");

    let host = StoppedHost::lock(data_dir)?;
    let state = StoreState::read_member(&host.store_dir).with_context(|| {
        format!(
            "the store in {} is unusable, so reset another control-plane host or restore a backup",
            host.store_dir.display()
        )
    })?;

    let others = OtherMembers::probe(data_dir)?;
    if !options.force {
        super::check_not_left_behind(data_dir)?;
        check_quorum_is_lost(data_dir, &others, &state)?;
    }

    ensure!(
        options.stopped_last || !others.exist(),
        "this host cannot know whether the others went on without it, and revoked a credential. If \
         it ran until they were lost, pass --stopped-last. Otherwise run 'ironclad backup create \
         --offline' and restore that file, which revokes all credentials. Nothing was changed"
    );

    let keys = state.key_count();
    let mut transaction = Transaction::new(data_dir, &host.store_dir, "reset");
    stage_sole_member(&mut transaction, data_dir, &host.store_dir, state)?;

    let old_data = transaction.commit()?;
    Ok(Recovered {
        keys,
        old_data,
        former_members: others.addresses(),
        encryption_config: None,
        revoked_grants: Vec::new(),
        revocations: None,
        notifies_as_copy: false,
    })
}

fn check_quorum_is_lost(
    data_dir: &DataDir,
    others: &OtherMembers,
    state: &StoreState,
) -> anyhow::Result<()> {
    if others.would_have_quorum() {
        bail!(
            "the quorum is not lost: the store is running on {}. Start this host with '{}'. A reset \
             would create a second cluster; if you mean that, pass --force.",
            others.running().join(", "),
            host::layout::start_command(data_dir)
        );
    }

    if let Some(address) = others.ahead_of(state.raft_index()) {
        bail!(
            "the member at {address} has writes that this host lacks. Reset that host instead, or \
             pass --force to lose them."
        );
    }
    Ok(())
}
