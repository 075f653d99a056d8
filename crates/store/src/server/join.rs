//! Who a member is when it starts for the first time: one of a new cluster, or one that a running cluster has added.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use daemon::net::tls::ClientTls;
use daemon::{Backoff, Context, Disk as _, SystemDisk};
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::{Member, MemberListRequest};

use crate::apply::Applied;
use crate::config::Config;
use crate::membership::Members;
use crate::membership::bootstrap::{cluster_id, member_id};
use crate::server::Identity;
use crate::server::startup::DataDir;
use crate::storage::backend::State;
use crate::storage::snapshot::{self, Mark};
use crate::storage::wal::{self, WalEnd};

/// A file in a data directory that a restore or an import has not filled yet.
pub(crate) const INCOMPLETE: &str = "incomplete";
/// The file in a data directory that holds the cluster ID, the member ID and the [`Stage`].
pub(crate) const MEMBER_FILE: &str = "member";
/// How long a member may take to answer who belongs to the cluster, and how often all are asked.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ROUNDS_MAX: usize = 20;
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Whether a member has ever opened its WAL. It tells an interrupted first start from deleted data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It has not, so it cannot have acknowledged anything.
    New,
    /// It has.
    Started,
    /// An older version wrote the member file and did not record this.
    Unrecorded,
}

/// The contents of the member file.
#[derive(Clone, Copy)]
struct MemberFile {
    identity: Identity,
    stage: Stage,
}

/// What a member knows when it opens its data.
#[derive(Debug, Clone)]
pub struct Start {
    /// Who it is.
    pub identity: Identity,
    /// Who belongs to the cluster that it joins; empty where its data say it.
    pub joins: Members,
    /// What it begins with, if there are no data yet.
    pub first: Applied,
    /// The stage in the member file; `None` if the file is missing although there is data.
    pub stage: Option<Stage>,
}

/// Finds out who this member is, if need be from the others.
///
/// # Errors
/// When its settings contradict its data, or the cluster does not know it.
pub async fn start(
    config: &Config,
    tls: Option<&ClientTls>,
    ctx: &Context,
) -> anyhow::Result<Start> {
    let dir = Path::new(&config.data_dir);
    ensure!(
        !dir.join(INCOMPLETE).exists(),
        "{}: a restore or an import to here did not end; run it again, or remove the directory",
        dir.display()
    );
    let file = dir.join(MEMBER_FILE);
    let recorded = read(&file)?;
    let known = recorded.map(|recorded| recorded.identity);
    let stage = stage(&DataDir::new(dir), recorded)?;
    // A member that joins is nobody until it got its first snapshot: the addresses of the others are not in its data.
    let joining = config.initial_cluster_state == "existing"
        && snapshot::list(&SystemDisk, &dir.join("snapshots"))?.is_empty();
    let start = if joining {
        Start { stage, ..join(config, tls, ctx).await? }
    } else {
        let (identity, members) = new_cluster(config, known)?;
        if known.is_none() && stage.is_some() {
            refuse_again(config, identity, tls).await?;
        }
        let first = Applied { members, mark: Mark { index: 1, term: 1 }, ..Applied::default() };
        Start { identity, joins: Members::default(), first, stage }
    };
    if let Some(known) = known {
        ensure!(
            known == start.identity,
            "{}: the data are of member {:x} of cluster {:x}, but the settings are of {:x} of {:x}",
            dir.display(),
            known.member,
            known.cluster,
            start.identity.member,
            start.identity.cluster
        );
    }
    if stage == Some(Stage::New) {
        write(&file, start.identity, Stage::New)?;
    }
    Ok(start)
}

/// Determines [`Start::stage`] from the member file and the files beside it.
fn stage(dir: &DataDir, recorded: Option<MemberFile>) -> anyhow::Result<Option<Stage>> {
    let snapshots = snapshot::list(&SystemDisk, &dir.snapshots)?;
    let has_run = wal::has_segments(&SystemDisk, &dir.wal)?
        || WalEnd::path(&dir.wal).exists()
        || State::exists(&dir.root);
    let has_only_initial_snapshot = matches!(snapshots[..], [(Mark { index: 1, .. }, _)]);

    Ok(match recorded.map(|recorded| recorded.stage) {
        None if has_run || !snapshots.is_empty() => None,
        None => Some(Stage::New),
        // An older version restored or imported this directory, and it was never started.
        Some(Stage::Unrecorded) if !has_run && has_only_initial_snapshot => Some(Stage::New),
        stage => stage,
    })
}

/// What every member of a new cluster begins with: the same members, at an entry that nobody has to replicate.
fn new_cluster(config: &Config, known: Option<Identity>) -> anyhow::Result<(Identity, Members)> {
    let (token, named) = (&config.initial_cluster_token, config.first_members()?);
    let as_member = |named: crate::membership::bootstrap::Named| Member {
        id: member_id(&named.urls, token, None),
        name: named.name,
        peer_ur_ls: named.urls,
        ..Member::default()
    };
    let mut all: Vec<Member> = named.into_iter().map(as_member).collect();
    let itself = all.iter().find(|member| member.name == config.name).map_or(0, |m| m.id);
    let derived = Identity { cluster: cluster_id(all.iter().map(|m| m.id)), member: itself };
    let identity = match known {
        Some(known) => known,
        // Only members that bootstrap together must derive the same IDs. Random IDs ensure that a
        // cluster recreated at the same address is not mistaken for the old one by its members.
        None if config.peer.listen.is_empty() || config.initial_cluster.is_empty() => {
            Identity { cluster: rand::random::<u64>() | 1, member: rand::random::<u64>() | 1 }
        }
        None => derived,
    };
    if let [alone] = &mut all[..] {
        alone.id = identity.member;
    }
    Ok((identity, Members::new(all)))
}

/// Writes who a member of a restored store is, and returns its members. The cluster is another than the one that was
/// saved, and the same for all members that are restored from the same state.
///
/// # Errors
/// When the settings do not say who belongs to it, or the disk fails.
pub fn restored(config: &Config, mark: Mark, revision: i64) -> anyhow::Result<Members> {
    let (identity, members) = new_cluster(config, None)?;
    let saved = mark.index ^ mark.term.rotate_left(32) ^ revision.cast_unsigned().rotate_left(16);
    let cluster = cluster_id([identity.cluster, saved]);
    let dir = Path::new(&config.data_dir);
    SystemDisk.create_dir(dir)?;
    write(&dir.join(MEMBER_FILE), Identity { cluster, ..identity }, Stage::New)?;
    Ok(members)
}

/// Asks the members of the cluster to join who this one is.
async fn join(config: &Config, tls: Option<&ClientTls>, ctx: &Context) -> anyhow::Result<Start> {
    let itself = config.peer.urls()?;
    let mut pauses = Backoff::new(PAUSE, PAUSE_MAX);
    for _ in 0..ROUNDS_MAX {
        for url in others(config)? {
            match ask(&url, tls).await {
                Err(error) => {
                    tracing::info!(url, error = format!("{error:#}"), "no answer from a member");
                }
                Ok((cluster, members)) => {
                    let found = members.all.iter().find(|member| member.peer_ur_ls == itself);
                    let found = found.with_context(|| {
                        format!(
                            "cluster {cluster:x} has no member at {}; add it first",
                            itself.join(",")
                        )
                    })?;
                    let identity = Identity { cluster, member: found.id };
                    tracing::info!(
                        cluster = format!("{cluster:x}"),
                        member = format!("{:x}", found.id),
                        "joining a cluster"
                    );
                    return Ok(Start {
                        identity,
                        joins: members,
                        first: Applied::default(),
                        stage: None,
                    });
                }
            }
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => bail!("stopped while joining"),
            () = tokio::time::sleep(pauses.delay()) => {}
        }
    }
    bail!("no member of {} says who belongs to the cluster", config.initial_cluster)
}

/// A member that lost its data has forgotten its votes and must not come back as if it were new.
async fn refuse_again(
    config: &Config,
    identity: Identity,
    tls: Option<&ClientTls>,
) -> anyhow::Result<()> {
    for url in others(config)? {
        // Who does not answer may be new, too.
        let Ok((cluster, members)) = ask(&url, tls).await else { continue };
        ensure!(
            cluster == identity.cluster,
            "{url} is of cluster {cluster:x}, but initial_cluster and its token make {:x}; a member \
             that was added to a cluster needs initial_cluster_state existing",
            identity.cluster
        );
        let known = members.get(identity.member);
        ensure!(
            known.is_some_and(|member| member.client_ur_ls.is_empty()),
            "member {:x} has already been bootstrapped, but its data are gone: remove it from the \
             cluster and add it again",
            identity.member
        );
    }
    Ok(())
}

fn others(config: &Config) -> anyhow::Result<Vec<String>> {
    let named = config.first_members()?;
    Ok(named.into_iter().filter(|n| n.name != config.name).flat_map(|n| n.urls).collect())
}

async fn ask(url: &str, tls: Option<&ClientTls>) -> anyhow::Result<(u64, Members)> {
    let mut client = ClusterClient::new(daemon::net::channel::connect(url, tls)?);
    let asking = client.member_list(MemberListRequest { linearizable: false });
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, asking).await.context("no answer in time")?;
    let answer = answer.map_err(|status| anyhow::anyhow!("{}", status.message()))?.into_inner();
    let cluster = answer.header.context("an answer without a header")?.cluster_id;
    Ok((cluster, Members::new(answer.members)))
}

fn read(path: &Path) -> anyhow::Result<Option<MemberFile>> {
    if !path.exists() {
        return Ok(None);
    }
    let text = std::fs::read_to_string(path)?;
    let mut words = text.split_whitespace();
    let mut number = || words.next().and_then(|w| u64::from_str_radix(w, 16).ok());
    if let (Some(1), Some(cluster), Some(member)) = (number(), number(), number()) {
        let stage = match words.next() {
            Some("new") => Stage::New,
            Some(_) => Stage::Started,
            None => Stage::Unrecorded,
        };
        return Ok(Some(MemberFile { identity: Identity { cluster, member }, stage }));
    }
    bail!("{}: not a member file of format 1", path.display());
}

/// Writes the member file. Older versions ignore the stage.
pub(crate) fn write(path: &Path, new: Identity, stage: Stage) -> anyhow::Result<()> {
    if let Some(dir) = path.parent() {
        SystemDisk.create_dir(dir).with_context(|| format!("create {}", dir.display()))?;
    }
    let stage = if stage == Stage::New { "new" } else { "started" };
    let text = format!("1 {:016x} {:016x} {stage}\n", new.cluster, new.member);
    Ok(SystemDisk.replace(path, text.as_bytes())?)
}
