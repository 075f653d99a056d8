//! Determines a member's identity at startup, either by bootstrapping a new cluster or by joining
//! an existing one.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use daemon::net::tls::ClientTls;
use daemon::{Backoff, Context, Disk, SystemDisk};
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::{Member, MemberListRequest};

use crate::apply::StateMachine;
use crate::config::{Config, InitialClusterState};
use crate::entry::EntryId;
use crate::membership::bootstrap::{cluster_id, member_id};
use crate::membership::{Identity, Membership};
use crate::server::paths::DataDir;
use crate::storage::backend::DiskBackend;
use crate::storage::data_dir::exists;
use crate::storage::snapshot;
use crate::storage::wal::{self, WalEnd};

/// Marker file that exists while a restore or import is in progress.
pub(crate) const INCOMPLETE_MARKER: &str = "incomplete";

/// The file in a data directory that holds the cluster ID, the member ID and the `Stage`.
pub(crate) const MEMBER_FILE: &str = "member";

/// Timeout for one `MemberList` call.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// How many times every member is tried when joining.
const JOIN_ROUNDS_MAX: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Whether a member has ever opened its WAL. It tells an interrupted first start from deleted data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It has not, so it cannot have acknowledged anything.
    New,
    /// It has.
    Started,
}

/// The contents of the member file.
#[derive(Clone, Copy)]
struct MemberFile {
    identity: Identity,
    stage: Stage,
}

/// The identity and initial state of a starting member.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    /// The cluster and member IDs.
    pub identity: Identity,
    /// The members of the cluster being joined. Empty if the data directory has the membership.
    pub existing_members: Membership,
    /// The initial state, used if there is no data yet.
    pub initial_state: StateMachine,
    /// The stage in the member file; `None` if the file is missing although there is data.
    pub stage: Option<Stage>,
}

/// The other members, as a starting member reaches them.
pub trait PeerClient {
    /// Returns the membership that the peer at `url` knows.
    fn member_list(&self, url: &str) -> impl Future<Output = anyhow::Result<MemberList>> + Send;

    /// Waits before the peers are tried again. Fails if the start must be abandoned.
    fn wait_before_retry(&mut self) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Reaches the peers over gRPC.
pub(crate) struct GrpcPeerClient<'a> {
    tls: Option<&'a ClientTls>,
    backoff: Backoff,
    ctx: &'a Context,
}

impl<'a> GrpcPeerClient<'a> {
    pub(crate) fn new(tls: Option<&'a ClientTls>, ctx: &'a Context) -> Self {
        Self { tls, backoff: Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX), ctx }
    }
}

impl PeerClient for GrpcPeerClient<'_> {
    async fn member_list(&self, url: &str) -> anyhow::Result<MemberList> {
        fetch_members(url, self.tls).await
    }

    async fn wait_before_retry(&mut self) -> anyhow::Result<()> {
        let delay = tokio::time::sleep(self.backoff.delay());
        self.ctx.shutdown.run_until_cancelled(delay).await.context("stopped while joining")
    }
}

/// Determines this member's identity, asking its peers if necessary.
///
/// # Errors
/// Fails if the configuration contradicts the data directory, or the cluster does not list this
/// member.
pub async fn resolve_identity(
    disk: &impl Disk,
    config: &Config,
    peers: &mut impl PeerClient,
) -> anyhow::Result<Bootstrap> {
    let dir = config.data_dir.as_path();
    ensure!(
        !exists(disk, &dir.join(INCOMPLETE_MARKER)),
        "{}: a restore or import into this directory did not finish; run it again, or \
             remove the directory",
        dir.display()
    );

    let file = dir.join(MEMBER_FILE);
    let recorded = read_member_file(disk, &file)?;
    let recorded_identity = recorded.map(|recorded| recorded.identity);
    let stage = determine_stage(disk, &DataDir::new(dir), recorded)?;

    // Until its first snapshot arrives, a joining member has no peer addresses on disk and must ask
    // again.
    let joining = config.initial_cluster_state == InitialClusterState::Existing
        && snapshot::list(disk, &dir.join("snapshots"))?.is_empty();
    let bootstrap_info = if joining {
        Bootstrap { stage, ..join(config, peers).await? }
    } else {
        let (identity, members) = new_cluster(config, recorded_identity)?;
        if recorded_identity.is_none() && stage.is_some() {
            ensure_not_bootstrapped(config, identity, peers).await?;
        }

        let initial_state = StateMachine {
            members,
            entry_id: EntryId { index: 1, term: 1 },
            ..StateMachine::default()
        };
        Bootstrap { identity, existing_members: Membership::default(), initial_state, stage }
    };

    if let Some(recorded_identity) = recorded_identity {
        ensure!(
            recorded_identity == bootstrap_info.identity,
            "{}: the data belongs to member {:x} of cluster {:x}, but the configuration is \
                 for member {:x} of cluster {:x}",
            dir.display(),
            recorded_identity.member,
            recorded_identity.cluster,
            bootstrap_info.identity.member,
            bootstrap_info.identity.cluster
        );
    }

    if stage == Some(Stage::New) {
        write_member_file(disk, &file, bootstrap_info.identity, Stage::New)?;
    }

    Ok(bootstrap_info)
}

/// Determines `Bootstrap::stage` from the member file and the files beside it.
fn determine_stage(
    disk: &impl Disk,
    dir: &DataDir,
    recorded: Option<MemberFile>,
) -> anyhow::Result<Option<Stage>> {
    let snapshots = snapshot::list(disk, &dir.snapshots)?;
    let has_run = wal::has_segments(disk, &dir.wal)?
        || exists(disk, &WalEnd::path(&dir.wal))
        || DiskBackend::exists(disk, &dir.root);

    Ok(match recorded.map(|recorded| recorded.stage) {
        None if has_run || !snapshots.is_empty() => None,
        None => Some(Stage::New),
        stage => stage,
    })
}

/// Returns the identity and initial membership for a new cluster. All members compute the same
/// membership, so it needs no replication.
fn new_cluster(
    config: &Config,
    recorded_identity: Option<Identity>,
) -> anyhow::Result<(Identity, Membership)> {
    let token = &config.initial_cluster_token;
    let initial = config.initial_members()?;
    let as_member = |initial: crate::membership::bootstrap::InitialMember| Member {
        id: member_id(&initial.urls, token, None),
        name: initial.name,
        peer_ur_ls: initial.urls,
        ..Member::default()
    };

    let mut members: Vec<Member> = initial.into_iter().map(as_member).collect();
    let local_id = members.iter().find(|member| member.name == config.name).map_or(0, |m| m.id);
    let derived = Identity { cluster: cluster_id(members.iter().map(|m| m.id)), member: local_id };

    let identity = match recorded_identity {
        Some(recorded_identity) => recorded_identity,
        // Only members that bootstrap together must derive the same IDs. Random IDs ensure that a
        // cluster recreated at the same address is not mistaken for the old one by its members.
        None if config.peer.listen.is_none() || config.initial_cluster.is_none() => {
            Identity { cluster: rand::random::<u64>() | 1, member: rand::random::<u64>() | 1 }
        }
        None => derived,
    };

    if let [sole_member] = &mut members[..] {
        sole_member.id = identity.member;
    }

    Ok((identity, Membership::new(members)))
}

/// Writes the member file of a restored store and returns its membership. The cluster ID differs
/// from the original's, but is the same for all members restored from one snapshot.
///
/// # Errors
/// Fails if the member configuration is invalid or disk I/O fails.
pub fn init_restored_member(
    config: &Config,
    source_id: EntryId,
    revision: i64,
) -> anyhow::Result<Membership> {
    let (identity, members) = new_cluster(config, None)?;
    let source_hash =
        source_id.index ^ source_id.term.rotate_left(32) ^ revision.cast_unsigned().rotate_left(16);
    let cluster = cluster_id([identity.cluster, source_hash]);
    let dir = config.data_dir.as_path();
    SystemDisk.create_dir(dir)?;
    write_member_file(
        &SystemDisk,
        &dir.join(MEMBER_FILE),
        Identity { cluster, ..identity },
        Stage::New,
    )?;

    Ok(members)
}

/// Looks up this member's ID in the member list of the cluster being joined.
async fn join(config: &Config, peers: &mut impl PeerClient) -> anyhow::Result<Bootstrap> {
    let local_urls = config.peer.urls()?;
    for _ in 0..JOIN_ROUNDS_MAX {
        for url in other_peer_urls(config)? {
            match peers.member_list(&url).await {
                Err(error) => {
                    tracing::info!(
                        url,
                        error = format!("{error:#}"),
                        "failed to fetch the member list from a peer"
                    );
                }
                Ok(MemberList { cluster, members }) => {
                    let local_member =
                        members.members.iter().find(|member| member.peer_ur_ls == local_urls);
                    let local_member = local_member.with_context(|| {
                        format!(
                            "cluster {cluster:x} has no member at {}; add it first",
                            local_urls.join(",")
                        )
                    })?;

                    let identity = Identity { cluster, member: local_member.id };
                    tracing::info!(
                        cluster = format!("{cluster:x}"),
                        member = format!("{:x}", local_member.id),
                        "joining a cluster"
                    );

                    return Ok(Bootstrap {
                        identity,
                        existing_members: members,
                        initial_state: StateMachine::default(),
                        stage: None,
                    });
                }
            }
        }

        peers.wait_before_retry().await?;
    }

    let members = config.initial_cluster.as_deref().unwrap_or_default();
    bail!("cannot fetch the member list from any of {members}")
}

/// Rejects bootstrapping a member that already ran. It has lost its votes along with its data and
/// must not return as new.
async fn ensure_not_bootstrapped(
    config: &Config,
    identity: Identity,
    peers: &impl PeerClient,
) -> anyhow::Result<()> {
    for url in other_peer_urls(config)? {
        // An unreachable peer may be bootstrapping too.
        let Ok(MemberList { cluster, members }) = peers.member_list(&url).await else { continue };
        ensure!(
            cluster == identity.cluster,
            "{url} is of cluster {cluster:x}, but initial_cluster and its token make {:x}; a member \
             that was added to a cluster needs initial_cluster_state existing",
            identity.cluster
        );

        let listed_member = members.get(identity.member);
        ensure!(
            listed_member.is_some_and(|member| member.client_ur_ls.is_empty()),
            "member {:x} has already been bootstrapped, but its data are gone: remove it from the \
             cluster and add it again",
            identity.member
        );
    }

    Ok(())
}

fn other_peer_urls(config: &Config) -> anyhow::Result<Vec<String>> {
    let initial = config.initial_members()?;
    Ok(initial.into_iter().filter(|n| n.name != config.name).flat_map(|n| n.urls).collect())
}

/// The membership that a peer reports.
#[derive(Debug, Clone)]
pub struct MemberList {
    /// The cluster ID.
    pub cluster: u64,
    /// The members.
    pub members: Membership,
}

async fn fetch_members(url: &str, tls: Option<&ClientTls>) -> anyhow::Result<MemberList> {
    let mut client = ClusterClient::new(daemon::net::channel::connect(url, tls)?);
    let call = client.member_list(MemberListRequest { linearizable: false });
    let response =
        tokio::time::timeout(MEMBER_LIST_TIMEOUT, call).await.context("request timed out")?;
    let response = response.map_err(|status| anyhow::anyhow!("{}", status.message()))?.into_inner();
    let cluster = response.header.context("response has no header")?.cluster_id;

    Ok(MemberList { cluster, members: Membership::new(response.members) })
}

/// Returns the IDs in the member file of `dir`, unless that is missing or damaged.
pub(crate) fn recorded_identity(dir: &Path) -> Option<Identity> {
    read_member_file(&SystemDisk, &dir.join(MEMBER_FILE)).ok().flatten().map(|file| file.identity)
}

fn read_member_file(disk: &impl Disk, path: &Path) -> anyhow::Result<Option<MemberFile>> {
    if !exists(disk, path) {
        return Ok(None);
    }

    let bytes = disk.read(path)?;
    let text = String::from_utf8_lossy(&bytes);
    let mut fields = text.split_whitespace();
    let mut next_hex = || fields.next().and_then(|w| u64::from_str_radix(w, 16).ok());

    // The file holds the format version, the cluster ID and the member ID in hex, and then the
    // stage.
    if let (Some(1), Some(cluster), Some(member)) = (next_hex(), next_hex(), next_hex()) {
        let stage = if fields.next() == Some("new") { Stage::New } else { Stage::Started };
        return Ok(Some(MemberFile { identity: Identity { cluster, member }, stage }));
    }

    bail!("{}: not a member file of format 1", path.display());
}

/// Writes the member file.
pub(crate) fn write_member_file(
    disk: &impl Disk,
    path: &Path,
    identity: Identity,
    stage: Stage,
) -> anyhow::Result<()> {
    if let Some(dir) = path.parent() {
        disk.create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }

    let stage = if stage == Stage::New { "new" } else { "started" };
    let text = format!("1 {:016x} {:016x} {stage}\n", identity.cluster, identity.member);
    Ok(disk.replace(path, text.as_bytes())?)
}

/// Default revision bump on restore, beyond any revision that clients of the old store may have
/// seen.
pub(crate) const RESTORE_REVISION_BUMP: i64 = 1_000_000_000;
