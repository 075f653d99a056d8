//! Manages this host's membership in the store's Raft cluster.
//!
//! Members authenticate with a dedicated CA. The same certificates give etcd tools access to the
//! store.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail};
use auth::pki::Subject;
use collect_btree::CollectBTree as _;
use daemon::net::tls::{ClientIdentity, ClientTls};
use daemon::{Backoff, Channel, Context};
use host::apiserver_endpoints;
use host::data_dir::join_config::{JoinConfig, NOT_JOINED_MESSAGE};
use host::data_dir::{DataDir, write_if_changed};
use host::recorded_members::{
    self, ADDRESS_FILE, PEER_PORT, client_url, host, member_host, own_address, recorded_members,
};
use kinds::host::StoreRole;
use shell::command;
use tonic::Code;
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, StatusRequest,
};

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// How long a learner may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

/// How long to wait for other joining hosts, since only one learner is allowed at a time.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a joining host waits for a member that may only be restarting.
const SILENT_MEMBER_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout of a member's status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a host agent in its own process reads the list of members.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// File name of the member's certificate in the store's PKI directory.
pub const CERTIFICATE: &str = "member";

fn peer_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, PEER_PORT))
}

/// Returns the subject of the certificate of a member that other hosts reach at `address`.
#[must_use]
pub fn certificate_subject(address: Option<IpAddr>) -> Subject {
    let subject = Subject::client("ironclad-store", None).serving(["127.0.0.1", "localhost"]);
    subject.serving(address.map(|address| address.to_string()))
}

/// Records the address of this host's member, for commands and for the key rotation's record.
///
/// # Errors
/// If the file cannot be written.
pub fn record_address(data_dir: &DataDir, address: IpAddr) -> anyhow::Result<()> {
    write_if_changed(&data_dir.store_pki().join(ADDRESS_FILE), &address.to_string()).map(drop)
}

/// Connects to this host's member, which must run as its own process.
///
/// # Errors
/// If the member's certificate cannot be read.
pub fn own_channel(data_dir: &DataDir) -> anyhow::Result<Channel> {
    channel(data_dir, "127.0.0.1")
}

/// Keeps the list of members on disk up to date, for a store in another process. Never returns.
pub async fn poll_members(store: Channel, data_dir: DataDir) {
    let mut client = ClusterClient::new(store);

    loop {
        let request = client.member_list(MemberListRequest { linearizable: false });
        if let Ok(Ok(response)) = tokio::time::timeout(STATUS_TIMEOUT, request).await {
            recorded_members::record(&data_dir, &response.into_inner().members);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the addresses of all members, as a quorum confirms them.
///
/// # Errors
/// If the request fails.
pub async fn addresses(store: Channel) -> anyhow::Result<BTreeSet<IpAddr>> {
    let request = MemberListRequest { linearizable: true };
    let members = ClusterClient::new(store).member_list(request).await?.into_inner().members;
    Ok(members.iter().filter_map(|member| member_host(member).parse().ok()).collect_set())
}

/// Returns a membership client for the store at `address`.
fn cluster_client(data_dir: &DataDir, address: &str) -> anyhow::Result<ClusterClient<Channel>> {
    Ok(ClusterClient::new(channel(data_dir, address)?))
}

/// Connects to the store at `address` with the member certificate.
///
/// # Errors
/// If the member certificate cannot be loaded, or the address is invalid.
pub fn channel(data_dir: &DataDir, address: &str) -> anyhow::Result<Channel> {
    connect(data_dir, &client_url(address))
}

fn connect(data_dir: &DataDir, url: &str) -> anyhow::Result<Channel> {
    let read = |name: &str| {
        let path = data_dir.store_pki().join(name);
        std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    };

    let identity = ClientIdentity {
        cert: read(&format!("{CERTIFICATE}.crt"))?,
        key: read(&format!("{CERTIFICATE}.key"))?,
    };
    let tls = ClientTls { ca: read("ca.crt")?, identity: Some(identity), server_name: None };
    daemon::net::channel::connect(url, Some(&tls))
}

/// Registers this host as a learner through the member at `existing_member`. Returns all members in
/// `initial_cluster` format.
///
/// # Errors
/// If a member already runs at `own_ip`, the host would be added to a member that is down, or the
/// store is unreachable or rejects the change.
pub async fn register_learner(
    data_dir: &DataDir,
    own_ip: IpAddr,
    existing_member: &str,
    ctx: &Context,
) -> anyhow::Result<String> {
    let pki = crate::identity::open_pki(&data_dir.store_pki())?;
    pki.reissue_certificate(CERTIFICATE, &certificate_subject(Some(own_ip)))?;
    record_address(data_dir, own_ip)?;

    let mut client = cluster_client(data_dir, existing_member)?;
    let url = peer_url(own_ip);
    let list = MemberListRequest { linearizable: true };
    let mut all_members = client
        .member_list(list)
        .await
        .context("cannot list the store members")?
        .into_inner()
        .members;

    if !all_members.iter().any(|member| member.peer_ur_ls.contains(&url)) {
        check_voters_respond(data_dir, &all_members, ctx).await?;
    }

    // A member that has run at this address had data that this host no longer has. Taking over its
    // ID with an empty log would break Raft's guarantees, so it is replaced.
    let is_former = |member: &wire::etcdserverpb::Member| {
        member.peer_ur_ls.contains(&url) && !member.name.is_empty()
    };
    if let Some(position) = all_members.iter().position(is_former) {
        let mut former = MaintenanceClient::new(channel(data_dir, &own_ip.to_string())?);
        let status = tokio::time::timeout(STATUS_TIMEOUT, former.status(StatusRequest {})).await;
        if matches!(status, Ok(Ok(_))) {
            bail!("a member of the control plane is already running at {own_ip}");
        }

        let request = MemberRemoveRequest { id: all_members.remove(position).id };
        client.member_remove(request).await.context("cannot remove this host's former member")?;
    }

    if !all_members.iter().any(|member| member.peer_ur_ls.contains(&url)) {
        all_members = add_learner(&mut client, &url, ctx)
            .await
            .context("cannot add this host to the store")?;
    }
    let entries = all_members.iter().map(|member| {
        let is_own = member.peer_ur_ls.contains(&url);
        let name = if is_own { own_ip.to_string() } else { format!("{:x}", member.id) };
        let urls = member.peer_ur_ls.iter();
        urls.map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
    });
    Ok(entries.collect::<Vec<_>>().join(","))
}

/// Keeps a replacement from joining beside the member that it replaces. Four members of which one
/// is lost tolerate no further failure, whereas three would.
async fn check_voters_respond(
    data_dir: &DataDir,
    members: &[wire::etcdserverpb::Member],
    ctx: &Context,
) -> anyhow::Result<()> {
    let voters = members.iter().filter(|member| !member.is_learner);
    let mut silent = Vec::from_iter(voters.map(|member| member_host(member).to_owned()));

    // A single member has just responded, and may be registered under a former address.
    if silent.len() < 2 {
        return Ok(());
    }

    let started = ctx.clock.monotonic();
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let probes = silent.into_iter().map(|address| probe(data_dir, address));
        let reports = futures::future::join_all(probes).await.into_iter();
        silent =
            reports.filter(|report| report.state.is_err()).map(|report| report.address).collect();

        let Some(address) = silent.first() else { return Ok(()) };
        if ctx.clock.monotonic().saturating_sub(started) > SILENT_MEMBER_TIMEOUT {
            bail!(
                "the control-plane host at {address} does not respond, and would still count toward \
                 the quorum. Start it, or if it is lost, run '{}' on a control-plane host. \
                 Then join again",
                command!("ironclad node delete {}", address)
            );
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Adds a learner, retrying while another learner is still catching up.
async fn add_learner(
    client: &mut ClusterClient<Channel>,
    url: &str,
    ctx: &Context,
) -> anyhow::Result<Vec<wire::etcdserverpb::Member>> {
    let started = ctx.clock.monotonic();
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        let add = MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: true };
        match client.member_add(add).await {
            Ok(added) => return Ok(added.into_inner().members),
            Err(error) if !matches!(error.code(), Code::FailedPrecondition | Code::Unavailable) => {
                return Err(error.into());
            }
            Err(error) if ctx.clock.monotonic().saturating_sub(started) > ADD_TIMEOUT => {
                return Err(anyhow::Error::from(error).context(
                    "another host may have joined without starting. Check 'ironclad cluster status'",
                ));
            }
            Err(_) => tokio::time::sleep(backoff.delay()).await,
        }
    }
}

/// Waits until the local member has been promoted from learner to voter.
///
/// # Errors
/// If the member does not catch up in time, or on shutdown.
pub async fn wait_until_promoted(
    store: Channel,
    data_dir: &DataDir,
    own_ip: IpAddr,
    ctx: &Context,
) -> anyhow::Result<()> {
    let mut local = ClusterClient::new(store);
    let started = ctx.clock.monotonic();
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    let url = peer_url(own_ip);

    // A learner rejects this request.
    while local.member_list(MemberListRequest { linearizable: false }).await.is_err() {
        if let Err(error) = try_promote(data_dir, &url).await {
            let error = format!("{error:#}");
            if ctx.clock.monotonic().saturating_sub(started) > CATCH_UP_TIMEOUT {
                bail!("the store did not promote this host to a voting member: {error}");
            }
            tracing::debug!(error, "not a voting member yet");
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => bail!("stopped before the store had caught up"),
            () = tokio::time::sleep(backoff.delay()) => {}
        }
    }

    Ok(())
}

/// Asks the other members in turn to promote the learner with peer URL `url`.
async fn try_promote(data_dir: &DataDir, url: &str) -> anyhow::Result<()> {
    let joined = JoinConfig::read(data_dir)?.context(NOT_JOINED_MESSAGE)?;
    let initial_cluster = joined.initial_cluster.unwrap_or_default();
    let mut last_error = anyhow::anyhow!("no other member is known");

    for other_url in
        initial_cluster.split(',').filter_map(|entry| entry.split_once('=')).map(|(_, url)| url)
    {
        if other_url == url {
            continue;
        }

        let attempt = async {
            let mut client = cluster_client(data_dir, host(other_url))?;
            let request = MemberListRequest { linearizable: true };
            let all_members = client.member_list(request).await?.into_inner().members;
            let own_member =
                all_members.iter().find(|member| member.peer_ur_ls.iter().any(|peer| peer == url));
            let own_member =
                own_member.context("this host was removed from the store's membership")?;

            if own_member.is_learner {
                client.member_promote(MemberPromoteRequest { id: own_member.id }).await?;
            }

            anyhow::Ok(())
        };

        match attempt.await {
            Ok(()) => return Ok(()),
            Err(error) => last_error = error,
        }
    }

    Err(last_error)
}

/// The address and status of a store member.
#[derive(Debug)]
pub struct MemberReport {
    /// The address of the member's host.
    pub address: String,
    /// The member's status, or why it could not be read.
    pub state: Result<MemberStatus, MemberStatusError>,
}

/// Why the status of a member could not be read.
#[derive(Debug, thiserror::Error)]
pub enum MemberStatusError {
    /// The connection or the request failed. Displays only the root cause, to fit a table cell.
    #[error("{}", .0.root_cause())]
    Request(anyhow::Error),
    /// The member did not respond in time.
    #[error("not responding")]
    Timeout,
    /// The member has started, but serves no clients until it has seen a leader.
    #[error("starting, waiting for a quorum")]
    WaitingForQuorum,
}

/// The status that a member reports.
#[derive(Debug)]
pub struct MemberStatus {
    /// Its role in the Raft cluster.
    pub role: StoreRole,
    /// The Ironclad release that the member runs.
    pub version: String,
    /// The ID of its Raft cluster, which a reset or restore changes.
    pub cluster_id: u64,
    /// The index of the last Raft entry that it knows to be committed.
    pub raft_index: u64,
    /// Whether it has a leader, and therefore a quorum.
    pub has_leader: bool,
    /// Whether its disk is full, so that it may exit at any write.
    pub is_disk_full: bool,
    /// Active alarms, and an error if there is no leader.
    pub errors: Vec<String>,
}

/// Returns the status of all members, or an empty list if the store accepts no peers.
pub async fn member_reports(data_dir: &DataDir) -> anyhow::Result<Vec<MemberReport>> {
    if own_address(data_dir).is_none() {
        return Ok(Vec::new());
    }

    let listed = async {
        let mut client = cluster_client(data_dir, &reachable_member(data_dir)?)?;
        let request = client.member_list(MemberListRequest { linearizable: false });
        anyhow::Ok(tokio::time::timeout(STATUS_TIMEOUT, request).await??.into_inner().members)
    };

    // If no member serves clients, use the members that this host knew last.
    let addresses: BTreeSet<String> = match listed.await {
        Ok(members) => members.iter().map(|member| member_host(member).to_owned()).collect_set(),
        Err(_) => recorded_members(data_dir).into_iter().chain(own_address(data_dir)).collect_set(),
    };

    let probes = addresses.into_iter().map(|address| probe(data_dir, address));
    Ok(futures::future::join_all(probes).await)
}

/// Asks the member at `address` for its status.
pub async fn probe(data_dir: &DataDir, address: String) -> MemberReport {
    let state = match tokio::time::timeout(STATUS_TIMEOUT, read_status(data_dir, &address)).await {
        Ok(Ok(status)) => Ok(status),
        Ok(Err(_)) if serves_peers(data_dir, &address).await => {
            Err(MemberStatusError::WaitingForQuorum)
        }
        Ok(Err(error)) => Err(MemberStatusError::Request(error)),
        Err(_) => Err(MemberStatusError::Timeout),
    };

    MemberReport { address, state }
}

async fn read_status(data_dir: &DataDir, address: &str) -> anyhow::Result<MemberStatus> {
    let mut member = MaintenanceClient::new(channel(data_dir, address)?);
    let (headers, status, _) = member.status(StatusRequest {}).await?.into_parts();

    let header = status.header.unwrap_or_default();
    let is_leader = header.member_id == status.leader;
    let role = match (status.is_learner, is_leader) {
        (true, _) => StoreRole::Learner,
        (_, true) => StoreRole::Leader,
        _ => StoreRole::Follower,
    };

    let release = headers.get(store::RELEASE_HEADER).and_then(|text| text.to_str().ok());
    Ok(MemberStatus {
        role,
        version: release.unwrap_or("?").to_owned(),
        cluster_id: header.cluster_id,
        raft_index: status.raft_index,
        has_leader: status.leader != 0,
        is_disk_full: headers.contains_key(store::DISK_FULL_HEADER),
        errors: status.errors,
    })
}

/// Returns whether a member responds on the peer port at `address`.
async fn serves_peers(data_dir: &DataDir, address: &str) -> bool {
    let Ok(channel) = address
        .parse()
        .map_err(anyhow::Error::from)
        .and_then(|ip| connect(data_dir, &peer_url(ip)))
    else {
        return false;
    };

    let mut client = ClusterClient::new(channel);
    let request = client.member_list(MemberListRequest { linearizable: false });
    matches!(tokio::time::timeout(STATUS_TIMEOUT, request).await, Ok(Ok(_)))
}

/// Returns the address of the local member, or of another if it is unreachable.
fn reachable_member(data_dir: &DataDir) -> anyhow::Result<String> {
    let own_ip = own_address(data_dir).context("this host has no member of the store")?;
    let mut urls = vec![client_url(&own_ip)];
    urls.extend(apiserver_endpoints::saved_urls(data_dir).iter().map(|url| client_url(host(url))));
    apiserver_endpoints::reachable_first(&mut urls);

    Ok(host(&urls[0]).to_owned())
}

/// Updates the local member's peer URL if it changed. A store that ran alone has none.
pub async fn sync_peer_url(store: Channel, own_ip: IpAddr) {
    let mut client = ClusterClient::new(store);
    let url = peer_url(own_ip);
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);

    loop {
        let attempt = async {
            let request = MemberListRequest { linearizable: false };
            let response = client.member_list(request).await?.into_inner();
            let id = response.header.unwrap_or_default().member_id;
            let local = response.members.iter().find(|member| member.id == id);

            if local.is_some_and(|member| member.peer_ur_ls != [url.clone()]) {
                let update = MemberUpdateRequest { id, peer_ur_ls: vec![url.clone()] };
                client.member_update(update).await?;
                tracing::info!(url, "updated this member's peer URL");
            }

            Ok::<(), tonic::Status>(())
        };

        match attempt.await {
            Ok(()) => return,
            Err(error) => {
                tracing::info!(%error, "the store does not know this member's peer URL yet, will retry")
            }
        }

        tokio::time::sleep(backoff.delay()).await;
    }
}
