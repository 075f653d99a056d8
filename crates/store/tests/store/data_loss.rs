//! A member with damaged files starts with all acknowledged writes, or does not start and names the file.

use std::fs;
use std::path::{Path, PathBuf};

use rand::Rng as _;
use store::Config;
use store::membership::{MemberOp, MembershipChange};
use store::mvcc::Op;
use store::proposal::Proposer;
use tempfile::TempDir;
use wire::etcdserverpb::{Member, PutRequest, RangeRequest};

use crate::running_store::RunningStore;

const KEYS: usize = 30;
const SEGMENT: &str = "log/00000001.wal";

/// Damages a data directory.
type Damage = fn(&Path);

/// A label, and the function that damages the directory.
type Fault = (&'static str, Damage);

impl RunningStore {
    async fn start_accepting_loss(dir: &Path) -> anyhow::Result<Self> {
        Self::start_with(dir, Config { accept_data_loss: true, ..Config::default() }).await
    }

    async fn put(&self, number: usize, value_bytes: usize) {
        let mut value = vec![0; value_bytes];
        rand::rng().fill_bytes(&mut value);
        let key = format!("k{number:03}").into();
        let put = PutRequest { key, value: value.into(), ..Default::default() };
        self.store.server().propose(&Proposer::Store, &Op::Put(put)).await.unwrap();
    }

    /// Reads every value and returns the number of keys.
    fn key_count(&self) -> usize {
        let request = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        self.store.server().range(&Proposer::Store, &request).unwrap().kvs.len()
    }
}

/// A data directory with `KEYS` keys, after a clean stop and as `kill -9` would have left it.
struct Fixture {
    stopped: TempDir,
    killed: TempDir,
}

async fn fixture(value_bytes: usize) -> Fixture {
    let stopped = tempfile::tempdir().unwrap();
    let running = RunningStore::start(stopped.path()).await.unwrap();
    for number in 0..KEYS {
        running.put(number, value_bytes).await;
    }

    let killed = copy_of(stopped.path());
    running.stop().await;
    Fixture { stopped, killed }
}

fn copy_of(dir: &Path) -> TempDir {
    fn copy(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for path in list_dir(from) {
            let target = to.join(path.file_name().unwrap());
            if path.is_dir() {
                copy(&path, &target);
            } else {
                // A running store may delete a state file during the copy.
                let _ = fs::copy(&path, &target);
            }
        }
    }

    let target = tempfile::tempdir().unwrap();
    copy(dir, target.path());
    target
}

fn list_dir(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn remove(dir: &Path, names: &[&str]) {
    for path in names.iter().map(|name| dir.join(name)) {
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
    }
}

/// Edits a file. `change` also gets the length without trailing zeros.
fn edit_file(path: &Path, change: impl FnOnce(&mut Vec<u8>, usize)) {
    let mut bytes = fs::read(path).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    change(&mut bytes, used);
    fs::write(path, bytes).unwrap();
}

fn truncate_wal(dir: &Path) {
    edit_file(&dir.join(SEGMENT), |bytes, used| bytes.truncate(used / 2));
}

/// Tries to start the store. Returns the error, or a description of the unexpected success.
async fn start_error(dir: &Path) -> String {
    match RunningStore::start(dir).await {
        Ok(running) => {
            let keys = running.key_count();
            running.stop().await;
            format!("started with {keys} keys")
        }
        Err(error) => format!("{error:#}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_wal_data_is_rejected_and_the_file_is_named() {
    // Columns: the file that the error must name, the damage.
    let faults: [Fault; 10] = [
        (SEGMENT, truncate_wal),
        (SEGMENT, |dir| edit_file(&dir.join(SEGMENT), |bytes, used| bytes[used / 2..].fill(0))),
        (SEGMENT, |dir| edit_file(&dir.join(SEGMENT), |bytes, used| bytes.truncate(used - 9))),
        (SEGMENT, |dir| edit_file(&dir.join(SEGMENT), |bytes, _| bytes.clear())),
        ("log", |dir| remove(dir, &[SEGMENT])),
        ("log", |dir| remove(dir, &["log"])),
        ("log", |dir| {
            let others = list_dir(dir).into_iter().filter(|path| !path.ends_with("member"));
            others.for_each(|path| remove(dir, &[path.to_str().unwrap()]));
        }),
        ("member", |dir| remove(dir, &["member"])),
        ("log.end", |dir| remove(dir, &["log.end"])),
        ("log.end", |dir| fs::write(dir.join("log.end"), [7; 36]).unwrap()),
    ];
    let fixture = fixture(100).await;

    for (number, (file, fault)) in faults.into_iter().enumerate() {
        for original in [&fixture.stopped, &fixture.killed] {
            let dir = copy_of(original.path());
            fault(dir.path());

            // The first attempt must not erase the evidence.
            for _ in 0..2 {
                let error = start_error(dir.path()).await;
                let path = format!("{}:", dir.path().join(file).display());
                assert!(error.starts_with(&path), "fault {number}: {error}");
                assert!(error.contains("--accept-data-loss"), "fault {number}: {error}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_last_segment_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let running = RunningStore::start(dir.path()).await.unwrap();
    let put = PutRequest { key: "k".into(), value: vec![1; 1 << 20].into(), ..Default::default() };
    while !dir.path().join("log/00000002.wal").exists() {
        running.store.server().propose(&Proposer::Store, &Op::Put(put.clone())).await.unwrap();
    }
    running.put(0, 10).await;
    running.stop().await;

    remove(dir.path(), &["log/00000002.wal", "state"]);
    let error = start_error(dir.path()).await;
    assert!(error.contains("00000002.wal: WAL segment is missing"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn torn_last_write_recovers_after_a_crash_but_not_after_a_clean_stop() {
    let fixture = fixture(100).await;
    let tear = |dir: &Path| edit_file(&dir.join(SEGMENT), |bytes, used| bytes[used - 20..].fill(0));

    // After a crash, only the torn write is lost, and later writes survive a rebuild from the WAL.
    tear(fixture.killed.path());
    for expected in [KEYS - 1, KEYS] {
        let running = RunningStore::start(fixture.killed.path()).await.unwrap();
        assert_eq!(running.key_count(), expected);
        running.put(KEYS, 100).await;
        running.stop().await;
        remove(fixture.killed.path(), &["state"]);
    }

    // After a clean stop, every write was acknowledged, so the same damage is data loss.
    tear(fixture.stopped.path());
    assert!(start_error(fixture.stopped.path()).await.contains(SEGMENT));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepted_loss_keeps_the_remaining_data_and_never_reuses_revisions() {
    let fixture = fixture(100).await;
    // Columns: original directory, damage, expected number of surviving keys.
    let cases: [(&TempDir, Damage, std::ops::RangeInclusive<usize>); 5] = [
        // After a clean stop, the applied state still has everything.
        (&fixture.stopped, |dir| remove(dir, &["log"]), KEYS..=KEYS),
        (&fixture.killed, |dir| remove(dir, &["member"]), KEYS..=KEYS),
        (&fixture.killed, truncate_wal, 1..=KEYS - 1),
        (&fixture.killed, |dir| remove(dir, &["log"]), 0..=0),
        (&fixture.killed, |dir| remove(dir, &["log", "snapshots", "state"]), 0..=0),
    ];

    for (number, (original, fault, expected)) in cases.into_iter().enumerate() {
        let dir = copy_of(original.path());
        fault(dir.path());
        assert!(start_error(dir.path()).await.contains("--accept-data-loss"));

        let running = RunningStore::start_accepting_loss(dir.path()).await.unwrap();
        let keys = running.key_count();
        assert!(expected.contains(&keys), "case {number}: {keys} keys");
        let compacted = running.store.server().applied.read().mvcc.compacted();
        assert!(compacted > 1_000_000, "case {number}: watchers would not relist");
        running.put(KEYS, 100).await;
        running.stop().await;

        // Snapshot and WAL are complete again.
        remove(dir.path(), &["state"]);
        let running = RunningStore::start(dir.path()).await.unwrap();
        assert_eq!(running.key_count(), keys + 1, "case {number}");
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loss_cannot_be_accepted_by_a_member_with_peers() {
    let dir = tempfile::tempdir().unwrap();
    let running = RunningStore::start(dir.path()).await.unwrap();
    let peer_ur_ls = vec!["http://127.0.0.1:1".to_owned()];
    let learner = Member { id: 7, is_learner: true, peer_ur_ls, ..Member::default() };
    running
        .store
        .server()
        .propose_conf_change(MembershipChange::from_ops([MemberOp::Add(learner)]))
        .await
        .unwrap();
    running.stop().await;

    // The membership change itself is among the lost entries.
    remove(dir.path(), &["log", "state"]);
    let error = RunningStore::start_accepting_loss(dir.path()).await.err().unwrap();
    assert!(format!("{error:#}").contains("the cluster has other members"), "{error:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_state_files_are_rebuilt() {
    // Columns: case name, damage.
    let faults: [Fault; 5] = [
        ("one blob", |dir| fs::remove_file(&list_dir(&dir.join("state/blobs"))[0]).unwrap()),
        ("all blobs", |dir| remove(dir, &["state/blobs"])),
        ("db bit", |dir| edit_file(&dir.join("state/db"), |bytes, used| bytes[used / 2] ^= 16)),
        ("db half", |dir| edit_file(&dir.join("state/db"), |bytes, used| bytes.truncate(used / 2))),
        ("conf", |dir| edit_file(&dir.join("state/conf"), |bytes, used| bytes[used / 2] ^= 16)),
    ];
    let fixture = fixture(60_000).await;

    for (name, fault) in faults {
        let dir = copy_of(fixture.stopped.path());
        fault(dir.path());

        let running = RunningStore::start(dir.path()).await.expect(name);
        assert_eq!(running.key_count(), KEYS, "{name}");
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_snapshots_are_replaced_from_the_state() {
    let dir = fixture(100).await.stopped;

    for missing in ["snapshots", "state"] {
        remove(dir.path(), &[missing]);
        let running = RunningStore::start(dir.path()).await.unwrap();
        assert_eq!(running.key_count(), KEYS);
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_reuse_the_wal_segment_and_the_state() {
    let dir = tempfile::tempdir().unwrap();
    // A rebuild of the state directory would delete this file.
    let sentinel = dir.path().join("state/witness");

    for number in 0..5 {
        let running = RunningStore::start(dir.path()).await.unwrap();
        assert_eq!(sentinel.exists(), number > 0, "the state was rebuilt after a clean stop");
        fs::write(&sentinel, "").unwrap();
        running.put(number, 2000).await;
        running.stop().await;
    }
    assert_eq!(list_dir(&dir.path().join("log")), [dir.path().join(SEGMENT)]);

    remove(dir.path(), &["state"]);
    let running = RunningStore::start(dir.path()).await.unwrap();
    assert_eq!(running.key_count(), 5);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_store_on_the_same_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let running = RunningStore::start(dir.path()).await.unwrap();
    let error = start_error(dir.path()).await;
    running.stop().await;

    assert!(error.contains("another store process"), "{error}");
}
