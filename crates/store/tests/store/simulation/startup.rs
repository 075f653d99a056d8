//! The start of a simulated member through the production code that bootstraps, joins and recovers,
//! and the damage that its files may suffer before that.
//!
//! Only the backend (sled) and the `MemberList` call are replaced.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bytes::Bytes;
use daemon::Disk as _;
use futures::FutureExt as _;
use store::Config;
use store::apply::StateMachine;
use store::config::InitialClusterState;
use store::membership::Identity;
use store::mvcc::{Backend, Error, Revision, RevisionEvents};
use store::server::join::{self, MemberList, PeerClient};
use store::server::paths::DataDir;
use store::server::recovery::{Recovery, RecoveryError};
use store::server::startup::{self, StateBackend};
use store::storage::backend::BackendError;
use store::storage::data_dir::reject_lost_directory;
use store::storage::wal::WalEnd;
use testkit::sim::{Rng, SimDisk};

use super::member::{LOG, SIZES, SNAPSHOTS};

const DATA_DIR: &str = "/member";
const MEMBER_FILE: &str = "/member/member";

/// The file that the production backend writes when it is opened.
const STATE_MARK: &str = "/member/state.mark";

/// The file outside the data directory that shows that a host has been a member.
const CLUSTER_ID_FILE: &str = "/pki/cluster-id";

/// Returns the settings of the member `name`. `members` are the names in `initial_cluster`.
pub fn member_config(name: &str, members: &[String], state: InitialClusterState) -> Config {
    let members: Vec<String> =
        members.iter().map(|name| format!("{name}=http://{name}:2380")).collect();
    let mut config = Config {
        name: name.to_owned(),
        data_dir: DATA_DIR.into(),
        cluster_id_file: Some(CLUSTER_ID_FILE.into()),
        initial_cluster: Some(members.join(",")),
        initial_cluster_state: state,
        ..Config::default()
    };

    config.peer.listen = "0.0.0.0:2380".parse().ok();
    config.peer.advertise.0 = vec![format!("http://{name}:2380")];
    config
}

/// The responses of the peers that a starting member can reach, by URL.
pub struct ReachablePeers(pub BTreeMap<String, MemberList>);

impl PeerClient for ReachablePeers {
    async fn member_list(&self, url: &str) -> anyhow::Result<MemberList> {
        self.0.get(url).cloned().context("unreachable")
    }

    async fn wait_before_retry(&mut self) -> anyhow::Result<()> {
        anyhow::bail!("stopped while joining")
    }
}

/// The backend. As in production, it keeps its state only across a clean stop.
#[derive(Default)]
pub struct SimBackend(pub Option<StateMachine>);

/// A simulated member keeps all values in memory.
impl Backend for SimBackend {
    fn values(&self, wanted: &[(Revision, u32)]) -> Vec<Option<Bytes>> {
        ().values(wanted)
    }

    fn changes(&self, from: i64, to: i64, bytes_max: usize) -> Result<Vec<RevisionEvents>, Error> {
        ().changes(from, to, bytes_max)
    }
}

impl StateBackend for SimBackend {
    fn last_applied_index(&self) -> Result<u64, BackendError> {
        Ok(self.0.as_ref().map_or(0, |state| state.entry_id.index))
    }

    fn load_verified(&self) -> Result<Option<StateMachine>, BackendError> {
        Ok(self.0.clone())
    }

    fn rebuild_from(
        &mut self,
        applied: &mut StateMachine,
        _snapshots: &Path,
    ) -> Result<(), BackendError> {
        self.0 = Some(applied.clone());
        Ok(())
    }
}

/// Why a member did not start.
#[derive(Debug)]
pub enum StartError {
    /// It reports that it has lost data, and needs an operator.
    DataLoss(String),
    /// No peer could tell it its ID yet.
    CannotJoin,
    Other(anyhow::Error),
}

impl From<anyhow::Error> for StartError {
    fn from(error: anyhow::Error) -> Self {
        let text = format!("{error:#}");
        let is_data_loss = daemon::PermanentError::is_cause_of(&error)
            || error.downcast_ref().is_some_and(RecoveryError::is_data_loss)
            || text.contains("has already been bootstrapped");

        if is_data_loss {
            Self::DataLoss(text)
        } else if text.contains("stopped while joining") || text.contains("add it first") {
            Self::CannotJoin
        } else {
            Self::Other(error)
        }
    }
}

/// Opens a member's data directory, with the same steps as `store::open`.
pub fn open(
    disk: &SimDisk,
    config: &Config,
    peers: &mut ReachablePeers,
    backend: &mut SimBackend,
) -> anyhow::Result<(Identity, Recovery<SimDisk>)> {
    reject_lost_directory(disk, config)?;
    let bootstrap = join::resolve_identity(disk, config, peers).now_or_never();
    let bootstrap = bootstrap.expect("simulated peers respond at once")?;

    let dir = DataDir::new(Path::new(DATA_DIR));
    disk.create_dir(Path::new(SNAPSHOTS))?;
    disk.replace(Path::new(STATE_MARK), b"open")?;

    let recovered = startup::recover_intact(disk, &dir, SIZES, &bootstrap, backend)?;
    startup::record_started(disk, &dir, &bootstrap, bootstrap.identity)?;

    disk.create_dir(Path::new("/pki"))?;
    disk.replace(Path::new(CLUSTER_ID_FILE), b"id")?;
    Ok((bootstrap.identity, recovered))
}

/// Deletes or corrupts some files of a stopped member. Returns a description of the damage.
///
/// Bits are flipped only after a clean stop. After a crash, a damaged last write cannot be told from
/// a torn one.
pub fn damage_files(disk: &SimDisk, backend: &mut SimBackend, rng: &mut Rng) -> String {
    let list = |dir: &str| disk.list(Path::new(dir)).expect("a simulated disk lists its files");
    let segments = list(LOG);
    let snapshots = list(SNAPSHOTS);

    let deleted: Vec<PathBuf> = match rng.in_range(0..9) {
        0 => vec![MEMBER_FILE.into()],
        1 => vec![WalEnd::path(Path::new(LOG))],
        2 => segments.last().cloned().into_iter().collect(),
        3 => rng.pick(&segments).cloned().into_iter().collect(),
        4 => segments,
        5 => rng.pick(&snapshots).cloned().into_iter().collect(),
        6 => snapshots,
        7 if backend.0.is_some() => {
            let segment = rng.pick(&segments).expect("a member that has run has a WAL");
            let byte = rng.index(disk.read(segment).map_or(1, |bytes| bytes.len().max(1)));
            let _empty_file = disk.flip_bit(segment, byte, 0);
            return format!("flipped a bit in byte {byte} of {}", segment.display());
        }
        _ => {
            backend.0 = None;
            [list(DATA_DIR), segments, snapshots].concat()
        }
    };

    for path in &deleted {
        disk.remove(path).expect("the file exists");
        disk.sync_dir(path.parent().expect("it is in a directory")).expect("the power is on");
    }
    format!("deleted {deleted:?}")
}
