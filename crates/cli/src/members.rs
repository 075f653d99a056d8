//! This machine's store as a member among those of other machines.
//!
//! Members know each other by an authority of their own: who has one of its certificates belongs to the store. The same
//! certificates open it to etcd's tools.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, bail};
use auth::cert_dir::{Cluster, write_file};
use auth::pki::Subject;
use daemon::net::tls::{ClientTls, TlsFiles};
use daemon::{Backoff, Channel, Context};
use tonic::Code;
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, StatusRequest,
};

use crate::layout::Layout;
use crate::{address, servers};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MOST: Duration = Duration::from_secs(2);
/// How long a new member may take to catch up with the others.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// How long others that join at the same time may take.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a member has to say how it is.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The member's certificate.
const CERTIFICATE: &str = "member";
/// Where its address is written down, for commands.
const OWN_ADDRESS: &str = "address";

fn client_url(address: &str) -> String {
    format!("https://{}:{CLIENT_PORT}", address::in_url(address))
}

fn peer_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, PEER_PORT))
}

/// The authority of members, made where it is missing.
fn authority(layout: &Layout, ctx: &Context) -> anyhow::Result<Cluster> {
    crate::identity::open_pki(&layout.store_pki(), ctx)
}

/// Settings of the member on this machine, whose address is `own`. `initial` are the members of a cluster that it joins.
pub(crate) fn config(
    layout: &Layout,
    own: IpAddr,
    initial: Option<&str>,
    ctx: &Context,
) -> anyhow::Result<store::Config> {
    let hosts = [own.to_string(), "127.0.0.1".to_owned(), "localhost".to_owned()];
    let subject = Subject::client("ironclad-store", None).serving(hosts);
    authority(layout, ctx)?.pair(CERTIFICATE, &subject, true)?;
    write_file(&layout.store_pki().join(OWN_ADDRESS), &own.to_string())?;
    let file = |name: &str| layout.store_pki().join(name).display().to_string();
    let files = TlsFiles {
        ca: file("ca.crt"),
        cert: file(&format!("{CERTIFICATE}.crt")),
        key: file(&format!("{CERTIFICATE}.key")),
    };
    let tls = || "files".to_owned();
    let defaults = store::Config::default();
    Ok(store::Config {
        name: own.to_string(),
        data_dir: layout.store().display().to_string(),
        initial_cluster: initial.unwrap_or_default().to_owned(),
        initial_cluster_state: if initial.is_some() { "existing" } else { "new" }.to_owned(),
        client: store::config::Client {
            listen: SocketAddr::new(own, CLIENT_PORT).to_string(),
            tls: tls(),
            files: files.clone(),
            ..defaults.client
        },
        peer: store::config::Peer {
            listen: SocketAddr::new(own, PEER_PORT).to_string(),
            tls: tls(),
            files,
            ..defaults.peer
        },
        ..defaults
    })
}

/// The members' service of the store on another machine.
fn members_at(layout: &Layout, address: &str) -> anyhow::Result<ClusterClient<Channel>> {
    Ok(ClusterClient::new(channel(layout, address)?))
}

/// A way to the store at an address, as a member.
pub(crate) fn channel(layout: &Layout, address: &str) -> anyhow::Result<Channel> {
    let read = |name: &str| {
        let path = layout.store_pki().join(name);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    };
    let identity = (read(&format!("{CERTIFICATE}.crt"))?, read(&format!("{CERTIFICATE}.key"))?);
    let tls = ClientTls { ca: read("ca.crt")?, identity: Some(identity), server_name: None };
    daemon::net::channel::connect(&client_url(address), Some(&tls))
}

/// Makes the store on this machine, with the address `own`, known to the one at `first` as a member that is to come. Returns
/// all members in the form of the setting `initial_cluster`.
pub(crate) async fn announce(
    layout: &Layout,
    own: IpAddr,
    first: &str,
    ctx: &Context,
) -> anyhow::Result<String> {
    config(layout, own, None, ctx)?;
    let mut members = members_at(layout, first)?;
    let url = peer_url(own);
    let list = MemberListRequest { linearizable: true };
    let mut all =
        members.member_list(list).await.context("ask for the members")?.into_inner().members;

    // A member that has run at this address had data that this host no longer has. Taking over its
    // ID with an empty log would break Raft's guarantees, so it is replaced.
    let is_former = |member: &wire::etcdserverpb::Member| {
        member.peer_ur_ls.contains(&url) && !member.name.is_empty()
    };
    if let Some(position) = all.iter().position(is_former) {
        let mut former = MaintenanceClient::new(channel(layout, &own.to_string())?);
        let status = tokio::time::timeout(STATUS_TIMEOUT, former.status(StatusRequest {})).await;
        if matches!(status, Ok(Ok(_))) {
            bail!("a member of the control plane is already running at {own}");
        }

        let request = MemberRemoveRequest { id: all.remove(position).id };
        members.member_remove(request).await.context("cannot remove this host's former member")?;
    }

    if !all.iter().any(|member| member.peer_ur_ls.contains(&url)) {
        all = add(&mut members, &url, ctx).await.context("add this machine to the store")?;
    }
    let named = all.iter().map(|member| {
        let is_own = member.peer_ur_ls.contains(&url);
        let name = if is_own { own.to_string() } else { format!("{:x}", member.id) };
        let urls = member.peer_ur_ls.iter();
        urls.map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
    });
    Ok(named.collect::<Vec<_>>().join(","))
}

/// Adds a member that only learns at first. The store has one such at a time, so that the next one waits.
async fn add(
    members: &mut ClusterClient<Channel>,
    url: &str,
    ctx: &Context,
) -> anyhow::Result<Vec<wire::etcdserverpb::Member>> {
    let began = ctx.clock.monotonic();
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    loop {
        let add = MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner: true };
        match members.member_add(add).await {
            Ok(added) => return Ok(added.into_inner().members),
            Err(error) if !matches!(error.code(), Code::FailedPrecondition | Code::Unavailable) => {
                return Err(error.into());
            }
            Err(error) if ctx.clock.monotonic().saturating_sub(began) > ADD_TIMEOUT => {
                return Err(anyhow::Error::from(error).context(
                    "another machine may have joined and not been started: `ironclad cluster status` shows it",
                ));
            }
            Err(_) => tokio::time::sleep(backoff.delay()).await,
        }
    }
}

/// Waits until the member on this machine counts: it begins as one that only learns.
pub(crate) async fn promote(
    store: Channel,
    layout: &Layout,
    own: IpAddr,
    ctx: &Context,
) -> anyhow::Result<()> {
    let mut itself = ClusterClient::new(store);
    let began = ctx.clock.monotonic();
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    let url = peer_url(own);
    // One that learns answers no such question.
    while itself.member_list(MemberListRequest { linearizable: false }).await.is_err() {
        if let Err(error) = promoted(layout, &url).await {
            let error = format!("{error:#}");
            if ctx.clock.monotonic().saturating_sub(began) > CATCH_UP_TIMEOUT {
                bail!("the store does not take this machine as a member: {error}");
            }
            tracing::debug!(error, "not a member that counts yet");
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => bail!("stopped before the store had caught up"),
            () = tokio::time::sleep(backoff.delay()) => {}
        }
    }
    Ok(())
}

async fn promoted(layout: &Layout, url: &str) -> anyhow::Result<()> {
    let known = std::fs::read_to_string(layout.member()).context("read where the others are")?;
    let place: crate::member::Place = serde_json::from_str(&known)?;
    let others = place.initial_cluster.unwrap_or_default();
    let mut last = anyhow::anyhow!("no other member is known");
    for other in others.split(',').filter_map(|named| named.split_once('=')).map(|(_, url)| url) {
        if other == url {
            continue;
        }
        let asked = async {
            let mut members = members_at(layout, host(other))?;
            let list = MemberListRequest { linearizable: true };
            let all = members.member_list(list).await?.into_inner().members;
            let own = all.iter().find(|member| member.peer_ur_ls.iter().any(|known| known == url));
            let own = own.context("the store has let go of this machine")?;
            if own.is_learner {
                members.member_promote(MemberPromoteRequest { id: own.id }).await?;
            }
            anyhow::Ok(())
        };
        match asked.await {
            Ok(()) => return Ok(()),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// A member as others see it.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) address: String,
    /// How it is, or why it does not say.
    pub(crate) state: Result<State, String>,
}

/// What a member says of itself.
#[derive(Debug)]
pub(crate) struct State {
    /// `leader`, `follower` or `learner`.
    pub(crate) role: &'static str,
    pub(crate) version: String,
    /// Alarms, and that it has no leader.
    pub(crate) errors: Vec<String>,
}

/// All members; none where the store is not open to others.
pub(crate) async fn all(layout: &Layout) -> anyhow::Result<Vec<Member>> {
    if !layout.store_pki().join(format!("{CERTIFICATE}.crt")).exists() {
        return Ok(Vec::new());
    }
    let list = MemberListRequest { linearizable: false };
    let known = members_at(layout, &nearest(layout)?)?.member_list(list).await;
    let mut members = Vec::new();
    for member in known.context("ask for the members")?.into_inner().members {
        let address = member.peer_ur_ls.first().map(|url| host(url).to_owned()).unwrap_or_default();
        let asked = async {
            let mut member = MaintenanceClient::new(channel(layout, &address)?);
            anyhow::Ok(member.status(StatusRequest {}).await?.into_parts())
        };
        let state = match tokio::time::timeout(STATUS_TIMEOUT, asked).await {
            Ok(Ok((headers, status, _))) => {
                let leads = status.leader == member.id;
                let role = match (status.is_learner, leads) {
                    (true, _) => "learner",
                    (_, true) => "leader",
                    _ => "follower",
                };
                let release =
                    headers.get(store::RELEASE_HEADER).and_then(|text| text.to_str().ok());
                Ok(State {
                    role,
                    version: release.unwrap_or("?").to_owned(),
                    errors: status.errors,
                })
            }
            Ok(Err(error)) => Err(error.root_cause().to_string()),
            Err(_) => Err("does not answer".to_owned()),
        };
        members.push(Member { address, state });
    }
    members.sort_by(|a, b| a.address.cmp(&b.address));
    Ok(members)
}

/// Returns the address of this host's member, or `None` if its store was never open to others.
pub(crate) fn own_address(layout: &Layout) -> Option<String> {
    std::fs::read_to_string(layout.store_pki().join(OWN_ADDRESS)).ok()
}

/// The address of the member on this machine, or of another if that is away.
fn nearest(layout: &Layout) -> anyhow::Result<String> {
    let path = layout.store_pki().join(OWN_ADDRESS);
    let own = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let mut urls = vec![client_url(&own)];
    urls.extend(servers::known(layout).iter().map(|url| client_url(host(url))));
    servers::reachable_first(&mut urls);
    Ok(host(&urls[0]).to_owned())
}

/// The host of `https://host:port`.
pub(crate) fn host(url: &str) -> &str {
    let host = url.trim_start_matches("https://").rsplit_once(':').map_or("", |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Removes the member on the machine with this address, if there is one, by way of the members that are left.
pub(crate) async fn remove(layout: &Layout, address: IpAddr) -> anyhow::Result<bool> {
    if !layout.store_pki().join("ca.crt").exists() {
        return Ok(false);
    }
    let mut members = members_at(layout, &nearest(layout)?)?;
    let list = MemberListRequest { linearizable: true };
    let all = members.member_list(list).await.context("ask for the members")?.into_inner().members;
    let url = peer_url(address);
    let Some(gone) = all.iter().find(|member| member.peer_ur_ls.contains(&url)) else {
        return Ok(false);
    };
    members
        .member_remove(MemberRemoveRequest { id: gone.id })
        .await
        .context("remove the member")?;
    Ok(true)
}

/// Tells the store where this machine's member is, where that has changed: a store that was alone had no address.
pub(crate) async fn settle(store: Channel, own: IpAddr, ctx: Context) {
    let mut members = ClusterClient::new(store);
    let url = peer_url(own);
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    while !ctx.shutdown.is_cancelled() {
        let settled = async {
            let list = MemberListRequest { linearizable: false };
            let answer = members.member_list(list).await?.into_inner();
            let id = answer.header.unwrap_or_default().member_id;
            let itself = answer.members.iter().find(|member| member.id == id);
            if itself.is_some_and(|member| member.peer_ur_ls != [url.clone()]) {
                let update = MemberUpdateRequest { id, peer_ur_ls: vec![url.clone()] };
                members.member_update(update).await?;
                tracing::info!(url, "the store knows this machine's address");
            }
            Ok::<(), tonic::Status>(())
        };
        match settled.await {
            Ok(()) => return,
            Err(error) => tracing::info!(%error, "the store does not know our address yet"),
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}
