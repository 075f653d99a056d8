//! Restart tests: acknowledged writes survive both clean shutdowns and crashes.

use store::Config;
use store::mvcc::{Error, Op, Reply};
use store::proposal::Proposer;
use store::server::Server;
use wire::etcdserverpb::alarm_request::AlarmAction;
use wire::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
    RangeRequest,
};

use crate::running_store::RunningStore;

fn config() -> Config {
    Config { snapshot_entries: 20, ..Config::default() }
}

async fn open_store(dir: &std::path::Path) -> RunningStore {
    RunningStore::start_with(dir, config()).await.unwrap()
}

async fn put(server: &Server, n: u32) {
    let request = PutRequest {
        key: format!("k{}", n % 7).into(),
        value: n.to_string().into(),
        ..Default::default()
    };
    assert!(matches!(server.propose(&Proposer::Store, &Op::Put(request)).await, Ok(Reply::Put(_))));
}

fn value(server: &Server, key: &'static str) -> String {
    let request = RangeRequest { key: key.into(), ..Default::default() };
    let kvs = server.range(&Proposer::Store, &request).unwrap().kvs;
    String::from_utf8_lossy(&kvs[0].value).into_owned()
}

fn copy(from: &std::path::Path, to: &std::path::Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for item in std::fs::read_dir(from)? {
        let path = item?.path();
        std::fs::copy(&path, to.join(path.file_name().unwrap()))?;
    }

    Ok(())
}

/// Copies a running member's files as a crash would leave them. Snapshots are copied last because
/// they may be newer than the WAL, but not older. Retries if one is replaced meanwhile.
fn crash_copy(dir: &std::path::Path) -> tempfile::TempDir {
    loop {
        let crashed = tempfile::tempdir().unwrap();

        // The end marker is copied first, because it is never ahead of the WAL.
        std::fs::copy(dir.join("log.end"), crashed.path().join("log.end")).unwrap();

        let parts = ["log", "snapshots"];
        if parts.iter().all(|part| copy(&dir.join(part), &crashed.path().join(part)).is_ok()) {
            std::fs::copy(dir.join("member"), crashed.path().join("member")).unwrap();
            return crashed;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_restart_preserves_state() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path()).await;
    for n in 0..100 {
        put(store.server(), n).await;
    }

    store.stop().await;
    let store = open_store(dir.path()).await;
    assert_eq!(value(store.server(), "k1"), "99");
    put(store.server(), 100).await;
    assert_eq!(store.server().current_header().revision, 102);
    store.stop().await;
}

/// A sole member rations its reserve: first for small writes, then only for those to existing keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_leaves_room_for_small_writes_and_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let full = Config { disk_reserve_bytes: u64::MAX, ..config() };
    let store = RunningStore::start_with(dir.path(), full).await.unwrap();
    let server = store.server();
    let put = |key: String, bytes: usize| {
        Op::Put(PutRequest { key: key.into(), value: vec![0; bytes].into(), ..Default::default() })
    };
    let write = async |op: Op| server.propose_with_quota(&Proposer::Store, &op).await.map(drop);

    assert!(server.check_disk_space());
    assert_eq!(write(put("large".into(), 100_000)).await, Err(Error::NoSpace.into()));

    let mut created = 0;
    while write(put(created.to_string(), 16_000)).await.is_ok() {
        created += 1;
    }
    assert!((400..600).contains(&created), "{created}");

    write(put("0".into(), 16_100)).await.unwrap();
    let delete = DeleteRangeRequest { key: "0".into(), ..Default::default() };
    server.propose(&Proposer::Store, &Op::Delete(delete)).await.unwrap();
    store.stop().await;

    // Restart with the normal disk reserve.
    let store = open_store(dir.path()).await;
    let server = store.server();
    let op = put("large".into(), 100_000);
    server.propose_with_quota(&Proposer::Store, &op).await.unwrap();

    // An alarm raised by another member is not cleared by this one.
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: server.identity.member + 1,
        alarm: AlarmType::Nospace.into(),
    };
    server.propose(&Proposer::Store, &Op::Alarm(alarm)).await.unwrap();

    let rejected = server.propose_with_quota(&Proposer::Store, &op).await;
    assert_eq!(rejected, Err(Error::NoSpace.into()), "another member's alarm must block writes");
    store.stop().await;
}

/// Recovers from the WAL and snapshots alone, as after a power loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovers_from_wal_and_snapshots_alone() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path()).await;
    let grant = Op::Grant(LeaseGrantRequest { id: 9, ttl: 600 });
    store.server().propose(&Proposer::Store, &grant).await.unwrap();

    for n in 0..100 {
        put(store.server(), n).await;
        if n % 10 != 9 {
            continue;
        }

        // After every tenth write, recover from a copy of the files.
        let crashed = crash_copy(dir.path());
        let recovered = open_store(crashed.path()).await;
        let key: &'static str = ["k0", "k1", "k2", "k3", "k4", "k5", "k6"][n as usize % 7];
        assert_eq!(value(recovered.server(), key), n.to_string());
        assert_eq!(recovered.server().current_header().revision, i64::from(n) + 2);
        assert_eq!(recovered.server().applied.read().mvcc.leases().iter().count(), 1);
        recovered.stop().await;
    }

    store.stop().await;
}

/// The fixture is a killed member with format 2 WAL and snapshots. It holds 60 puts of seven keys,
/// a leased key, a delete, a compaction, a user and a final put. It has no end marker, so its member
/// file has the stage `new`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn format_2_files_are_readable_and_writable() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = std::path::Path::new("tests/format2");
    for part in ["log", "snapshots"] {
        copy(&fixture.join(part), &dir.path().join(part)).unwrap();
    }

    std::fs::copy(fixture.join("member"), dir.path().join("member")).unwrap();
    for puts in 0..2 {
        let store = open_store(dir.path()).await;
        let server = store.server();
        let keys = [("k0", "v56"), ("k2", "v58"), ("leased", "x"), ("last", "one")];

        for (key, expected) in keys {
            assert_eq!(value(server, key), expected, "{key}");
        }

        assert_eq!(server.current_header().revision, 64 + puts);
        let applied = server.applied.read().clone();
        assert_eq!(applied.mvcc.compacted(), 40);
        assert_eq!(applied.mvcc.leases().iter().count(), 1);
        assert_eq!(applied.auth.users.keys().collect::<Vec<_>>(), ["root"]);

        // New entries are appended in the current format.
        put(server, 1).await;
        store.stop().await;
    }
}

/// Returns the names of the entries of `dir` that hold `marker` in any file.
fn entries_containing(dir: &std::path::Path, marker: &[u8]) -> Vec<String> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let is_found = if entry.path().is_dir() {
            !entries_containing(&entry.path(), marker).is_empty()
        } else {
            let bytes = std::fs::read(entry.path()).unwrap();
            bytes.windows(marker.len()).any(|window| window == marker)
        };

        names.extend(is_found.then(|| entry.file_name().into_string().unwrap()));
    }

    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragment_erases_compacted_values_from_all_files() {
    // It has no repetitions, so LZ4 stores it literally.
    const MARKER: &[u8] = b"Zq8Xw3Vn5Tb1Ry7Pm";
    let dir = tempfile::tempdir().unwrap();
    let large_value = "x".repeat(100_000);
    let put_large = async |server: &Server, prefix: &[u8]| {
        let value = [prefix, large_value.as_bytes()].concat().into();
        let request = PutRequest { key: "secret".into(), value, ..Default::default() };
        server.propose(&Proposer::Store, &Op::Put(request)).await.unwrap();
    };

    // The value reaches every kind of file.
    let store = open_store(dir.path()).await;
    put_large(store.server(), MARKER).await;
    for n in 0..30 {
        put(store.server(), n).await;
    }
    store.stop().await;
    assert_eq!(entries_containing(dir.path(), MARKER), ["log", "snapshots", "state"]);

    let store = open_store(dir.path()).await;
    let server = store.server();
    put_large(server, b"").await;
    let revision = server.current_header().revision;
    let compact = Op::Compact(CompactionRequest { revision, physical: false });
    server.propose(&Proposer::Store, &compact).await.unwrap();

    store::server::defragment::run(server, &store.ctx).await.unwrap();
    assert_eq!(entries_containing(dir.path(), MARKER), [""; 0]);
    assert_eq!(server.current_header().revision, revision);

    // Nothing is lost by a clean stop, by a crash, or by a crash that damages the newer snapshot.
    put(server, 99).await;
    let crashed = crash_copy(dir.path());
    let damaged = crash_copy(dir.path());
    let snapshots = std::fs::read_dir(damaged.path().join("snapshots")).unwrap();
    std::fs::write(snapshots.map(|entry| entry.unwrap().path()).max().unwrap(), "").unwrap();
    store.stop().await;

    for dir in [dir, crashed, damaged] {
        let store = open_store(dir.path()).await;
        assert_eq!(value(store.server(), "k1"), "99");
        assert!(value(store.server(), "secret") == large_value);
        store.stop().await;
        assert_eq!(entries_containing(dir.path(), MARKER), [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_proposals_are_bounded_by_bytes_but_small_ones_pass() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_store(dir.path()).await;
    let server = store.server();
    let value = vec![0; 1 << 20].into();
    let large = Op::Put(PutRequest { key: "large".into(), value, ..Default::default() });

    // Stand in for proposals that wait for a slow disk.
    let pending = u32::try_from(store::server::PENDING_PROPOSAL_BYTES_MAX).unwrap() - (3 << 19);
    let _pending = server.proposal_memory.try_acquire_many(pending).unwrap();
    let results = server.propose_all(&Proposer::Store, vec![Ok(&large), Ok(&large)]).await;
    assert!(results[0].is_ok());
    assert_eq!(results[1].as_ref().unwrap_err().to_string(), "etcdserver: too many requests");

    // The memory returns with the result.
    let _rest = server.proposal_memory.acquire_many(3 << 19).await.unwrap();
    put(server, 1).await;

    drop((_pending, _rest));
    store.stop().await;
}
