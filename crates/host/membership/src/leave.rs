//! Removes a host from the store's Raft membership: a lost one, or this one before its data is
//! purged.
//!
//! A member whose data is deleted still counts toward the quorum. Purging one of two members
//! without this step, or one of three while another is down, would stop the whole control plane.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use collect_btree::CollectBTree as _;
use daemon::Channel;
use host::data_dir::DataDir;
use host::recorded_members::{self, member_host, recorded_members};
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::{Member, MemberListRequest, MemberRemoveRequest};

use crate::members;

/// How long one member may take to respond to one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// How often the removal is tried. An election, or a member that has just been stopped, makes the
/// first attempt fail.
const ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Leaves the control plane if this host is one of several members.
///
/// # Errors
/// Fails if there are other members and the removal cannot be committed, unless `force` is set.
pub fn leave_control_plane(data_dir: &DataDir, force: bool) -> anyhow::Result<()> {
    daemon::net::tls::install_provider();

    let result = match recorded_members::own_address(data_dir) {
        Some(own_address) => daemon::block_on(async {
            if leave(data_dir, &own_address, &own_address).await? {
                host::progress!("Removed this host ({own_address}) from the control plane.");
            }
            Ok(())
        }),
        None if store::has_data(&data_dir.store_dir()) && recorded_members(data_dir).len() > 1 => {
            Err(anyhow!(
                "its certificates in {} are missing; restore them, or run 'ironclad node delete \
                 NODE' on another control-plane host and use --force here",
                data_dir.store_pki().display()
            ))
        }
        None => Ok(()),
    };

    match result {
        Ok(()) => Ok(()),
        Err(error) if force => {
            host::warning!("this host may still be a member of the control plane: {error:#}");
            Ok(())
        }
        Err(error) => Err(anyhow!(
            "cannot remove this host from the control plane: {error:#}. Nothing was deleted, \
             because the other members could lose their quorum. Make sure that this host and the \
             other control-plane hosts are running, then try again. If you are deleting the whole \
             cluster, add --force."
        )),
    }
}

/// Removes the member at `address`, unless it is the only one or has been removed already.
///
/// # Errors
/// If the remaining members would have no quorum, or the removal cannot be committed.
pub async fn remove_member(data_dir: &DataDir, address: IpAddr) -> anyhow::Result<()> {
    let own_address = recorded_members::own_address(data_dir);
    let own_address = own_address.context("this host has no member of the store")?;
    leave(data_dir, &own_address, &address.to_string()).await.map(drop)
}

/// Removes the member at `departing` through any member that responds. Returns `false` if it is the
/// only one, or no member.
async fn leave(data_dir: &DataDir, own_address: &str, departing: &str) -> anyhow::Result<bool> {
    // A running store knows the membership even without a quorum.
    let mut others = match list_members(data_dir, own_address, Consistency::Local).await {
        Ok(members) => members.iter().map(|member| member_host(member).to_owned()).collect_set(),
        Err(_) => recorded_members(data_dir),
    };
    others.remove(departing);
    if others.is_empty() {
        return Ok(false);
    }

    let mut last_error = None;
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(RETRY_DELAY).await;
        }

        // The departing member is asked last: it exits as soon as it is removed, perhaps before it
        // responds.
        for member_address in others.iter().map(String::as_str).chain([departing]) {
            match remove_via(data_dir, member_address, departing).await {
                Ok(is_removed) => return Ok(is_removed),
                Err(error) if member_address == departing => drop(error),
                Err(error) => {
                    last_error = Some(anyhow!("{member_address}: {}", error.root_cause()))
                }
            }
        }
    }

    Err(last_error.unwrap_or_else(|| anyhow!("no member responded")))
}

/// Asks the member at `member_address` to remove the one at `departing`. Returns `false` if there
/// is nothing to do.
async fn remove_via(
    data_dir: &DataDir,
    member_address: &str,
    departing: &str,
) -> anyhow::Result<bool> {
    let members = list_members(data_dir, member_address, Consistency::Quorum).await?;

    let Some(departing) = members.iter().find(|member| member_host(member) == departing) else {
        return Ok(false);
    };
    let remaining_voters: Vec<&Member> =
        members.iter().filter(|member| member.id != departing.id && !member.is_learner).collect();
    if remaining_voters.is_empty() {
        return Ok(false);
    }

    // The leader checks this too, but takes several seconds to notice that a member has stopped.
    let probes = remaining_voters
        .iter()
        .map(|member| list_members(data_dir, member_host(member), Consistency::Quorum));
    let healthy = futures::future::join_all(probes).await.iter().flatten().count();
    ensure!(
        healthy > remaining_voters.len() / 2,
        "only {healthy} of the {} remaining members respond",
        remaining_voters.len()
    );

    let mut client = connect(data_dir, member_address)?;
    with_timeout(client.member_remove(MemberRemoveRequest { id: departing.id })).await?;
    Ok(true)
}

/// Whether a member list must be confirmed by a quorum.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Local,
    Quorum,
}

async fn list_members(
    data_dir: &DataDir,
    member_address: &str,
    consistency: Consistency,
) -> anyhow::Result<Vec<Member>> {
    let request = MemberListRequest { linearizable: consistency == Consistency::Quorum };
    let mut client = connect(data_dir, member_address)?;
    Ok(with_timeout(client.member_list(request)).await?.into_inner().members)
}

fn connect(data_dir: &DataDir, address: &str) -> anyhow::Result<ClusterClient<Channel>> {
    Ok(ClusterClient::new(members::channel(data_dir, address)?))
}

async fn with_timeout<T>(call: impl Future<Output = tonic::Result<T>>) -> anyhow::Result<T> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, call).await.ok();
    let response = response.context("no response, probably because there is no quorum")?;
    response.map_err(|status| anyhow!("{}", status.message()))
}
