//! Removes this host from the store's Raft membership before its data is purged.
//!
//! A member whose data is deleted still counts toward the quorum. Purging one of two members
//! without this step, or one of three while another is down, would stop the whole control plane.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use daemon::Channel;
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::{Member, MemberListRequest, MemberRemoveRequest};

use crate::layout::Layout;
use crate::members::{self, host};
use crate::{servers, target};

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
pub(crate) fn leave_control_plane(layout: &Layout, force: bool) -> anyhow::Result<()> {
    daemon::net::tls::install_provider();

    let result = match members::own_address(layout) {
        Some(own_address) => target::block(leave(layout, &own_address)),
        None if store::has_data(&layout.store()) && recorded_members(layout).len() > 1 => {
            Err(anyhow!(
                "its certificates in {} are missing; restore them, or run 'ironclad node remove \
                 NODE' on another control-plane host and use --force here",
                layout.store_pki().display()
            ))
        }
        None => Ok(()),
    };

    match result {
        Ok(()) => Ok(()),
        Err(error) if force => {
            eprintln!("warning: this host may still be a member of the control plane: {error:#}");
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

async fn leave(layout: &Layout, own_address: &str) -> anyhow::Result<()> {
    // A running store knows the membership even without a quorum.
    let mut others = match list_members(layout, own_address, Consistency::Local).await {
        Ok(members) => members.iter().map(|member| address(member).to_owned()).collect(),
        Err(_) => recorded_members(layout),
    };
    others.remove(own_address);
    if others.is_empty() {
        return Ok(());
    }

    let mut last_error = None;
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(RETRY_DELAY).await;
        }

        // This host is asked last: it exits as soon as it is removed, perhaps before it responds.
        for via in others.iter().map(String::as_str).chain([own_address]) {
            match remove_via(layout, via, own_address).await {
                Ok(()) => return Ok(()),
                Err(error) if via == own_address => drop(error),
                Err(error) => last_error = Some(anyhow!("{via}: {}", error.root_cause())),
            }
        }
    }

    Err(last_error.unwrap_or_else(|| anyhow!("no member responded")))
}

/// Asks the member at `via` to remove the member at `own_address`, if it has not been removed yet.
async fn remove_via(layout: &Layout, via: &str, own_address: &str) -> anyhow::Result<()> {
    let members = list_members(layout, via, Consistency::Quorum).await?;

    let Some(own) = members.iter().find(|member| address(member) == own_address) else {
        return Ok(());
    };
    let remaining_voters: Vec<&Member> =
        members.iter().filter(|member| member.id != own.id && !member.is_learner).collect();
    if remaining_voters.is_empty() {
        return Ok(());
    }

    // The leader checks this too, but takes several seconds to notice that a member has stopped.
    let probes = remaining_voters
        .iter()
        .map(|member| list_members(layout, address(member), Consistency::Quorum));
    let healthy = futures::future::join_all(probes).await.iter().flatten().count();
    ensure!(
        healthy > remaining_voters.len() / 2,
        "only {healthy} of the {} remaining members respond",
        remaining_voters.len()
    );

    let mut client = connect(layout, via)?;
    with_timeout(client.member_remove(MemberRemoveRequest { id: own.id })).await?;
    say!("Removed this host ({own_address}) from the control plane.");
    Ok(())
}

/// Whether a member list must be confirmed by a quorum.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Local,
    Quorum,
}

async fn list_members(
    layout: &Layout,
    via: &str,
    consistency: Consistency,
) -> anyhow::Result<Vec<Member>> {
    let request = MemberListRequest { linearizable: consistency == Consistency::Quorum };
    let mut client = connect(layout, via)?;
    Ok(with_timeout(client.member_list(request)).await?.into_inner().members)
}

fn connect(layout: &Layout, address: &str) -> anyhow::Result<ClusterClient<Channel>> {
    Ok(ClusterClient::new(members::channel(layout, address)?))
}

async fn with_timeout<T>(call: impl Future<Output = tonic::Result<T>>) -> anyhow::Result<T> {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, call).await.ok();
    let response = response.context("no response, probably because there is no quorum")?;
    response.map_err(|status| anyhow!("{}", status.message()))
}

fn address(member: &Member) -> &str {
    member.peer_ur_ls.first().map_or("", |url| host(url))
}

/// Returns the addresses of the members that this host knew when it last ran.
pub(crate) fn recorded_members(layout: &Layout) -> BTreeSet<String> {
    if let Ok(addresses) = std::fs::read_to_string(layout.store_members()) {
        return addresses.lines().map(str::to_owned).collect();
    }

    // Older releases and separate daemons do not write that file. The API servers run on the same
    // hosts as the members, and a host that joined knows the members of that time.
    let mut urls = servers::known(layout);
    let joined = crate::member::Member::open(layout).ok().flatten();
    let initial_cluster =
        joined.and_then(|member| member.place.initial_cluster).unwrap_or_default();
    let peer_urls = initial_cluster.split(',').filter_map(|entry| entry.split_once('='));
    urls.extend(peer_urls.map(|(_name, url)| url.to_owned()));

    urls.iter().map(|url| host(url).to_owned()).collect()
}

/// Keeps the list of members on disk up to date until shutdown, for a purge of the stopped host.
pub(crate) async fn record_members(store: store::Store, layout: Layout, ctx: daemon::Context) {
    let mut members = store.engine().members.subscribe();

    loop {
        let addresses: Vec<String> = members
            .borrow_and_update()
            .all
            .iter()
            .map(|member| address(member).to_owned())
            .collect();

        // A single member may still be registered under a former address, which is not a peer.
        let contents = if addresses.len() > 1 { addresses.join("\n") } else { String::new() };
        let path = layout.store_members();
        if std::fs::read_to_string(&path).ok().as_ref() != Some(&contents)
            && let Err(error) = auth::cert_dir::write_file(&path, &contents)
        {
            tracing::info!(%error, "failed to record the store's members");
        }

        match ctx.shutdown.run_until_cancelled(members.changed()).await {
            Some(Ok(())) => {}
            Some(Err(_)) | None => return,
        }
    }
}
