//! Prepares a former control-plane host for joining again, without touching its pods and volumes.
//!
//! Its store is of no use if the cluster was reset or restored, if the member was removed, or if
//! the store's files were lost. A fresh join command then sets the store aside.

use std::time::Duration;

use anyhow::Context as _;
use host::address::{parse_server, url_host};
use host::data_dir::DataDir;
use host::data_dir::join_config::JoinConfig;
use host::settings::Settings;
use membership::members;
use pki::enrollment::{self, Invitation};
use store::offline::{MEMBER_ENTRIES, member_identity};
use wire::etcdserverpb::MemberListRequest;
use wire::etcdserverpb::cluster_client::ClusterClient;

use super::StoppedHost;
use super::transaction::Transaction;

/// Time limit for listing the members of the cluster that is to be joined.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sets this host's store aside if `invitation` is for its own cluster, but that cluster no longer
/// has this member. The host can then enroll like a new one. Otherwise nothing changes.
///
/// # Errors
/// If the store must be replaced, but Ironclad is running or the join token is invalid.
pub fn discard_stale_member(invitation: &Invitation, data_dir: &DataDir) -> anyhow::Result<()> {
    let (Some(server), true) = (&invitation.server, invitation.control_plane) else {
        return Ok(());
    };
    if !data_dir.has_cluster() || !data_dir.store_pki().join("ca.key").exists() {
        return Ok(());
    }

    // A boot script may repeat its join command while the server is down. Another cluster's store
    // fails here too, because it has another CA.
    if !is_stale(data_dir, server).unwrap_or(false) {
        return Ok(());
    }

    enrollment::check_control_plane_token(invitation)?;
    let host = StoppedHost::lock(data_dir)?;
    let mut transaction = Transaction::new(data_dir, &host.store_dir, "rejoin");

    if let Some(joined) = JoinConfig::read(data_dir)? {
        transaction.write(&data_dir.node_name_file(), joined.node.as_bytes())?;
    }
    for name in MEMBER_ENTRIES {
        transaction.remove(&host.store_dir.join(name));
    }

    // The cluster ID stays until the host has enrolled, so that `up` cannot create a new cluster.
    for file in [
        data_dir.join_config_file(),
        data_dir.kubeconfig(),
        data_dir.servers_file(),
        data_dir.store_members_file(),
        data_dir.encryption_key_file(),
    ] {
        transaction.remove(&file);
    }

    host::progress!(
        "This host is no longer a member of the control plane, and joins as a new one."
    );
    for dir in transaction.commit()? {
        host::progress!("Its old data is in {}.", dir.display());
    }
    Ok(())
}

/// Returns whether the store at `server` has a quorum, and does not have this host's member.
fn is_stale(data_dir: &DataDir, server: &str) -> anyhow::Result<bool> {
    daemon::net::tls::install_provider();
    let (host, port) = parse_server(server)?;
    let store_dir = Settings::load(data_dir)?.store_dir().context("the store is external")?;

    let list_members = async |address: &str| {
        let mut client = ClusterClient::new(members::channel(data_dir, address)?);
        let request = client.member_list(MemberListRequest { linearizable: true });
        anyhow::Ok(tokio::time::timeout(MEMBER_LIST_TIMEOUT, request).await??.into_inner())
    };

    let response = daemon::block_on(async {
        if let Ok(response) = list_members(&host).await {
            return Ok(response);
        }

        // The store does not listen on a virtual IP or behind a load balancer.
        let url = format!("https://{}:{port}", url_host(&host));
        let member = enrollment::find_member(&url, data_dir);
        list_members(&tokio::time::timeout(MEMBER_LIST_TIMEOUT, member).await??).await
    })?;

    let cluster_id = response.header.context("the response has no header")?.cluster_id;
    Ok(match member_identity(&store_dir) {
        Some(own) => {
            own.cluster != cluster_id || response.members.iter().all(|m| m.id != own.member)
        }
        // Without a cluster ID, the host has enrolled and has yet to start for the first time.
        None => data_dir.cluster_id_file().exists(),
    })
}
