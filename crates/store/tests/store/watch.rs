//! Tests of historical watches through the gRPC services of an in-process member.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio_stream::StreamExt;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};

use crate::running_store::RunningStore;

fn create_request(
    key: &'static [u8],
    range_end: &'static [u8],
    start_revision: i64,
) -> WatchRequest {
    let create = WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision,
        ..Default::default()
    };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_from_first_revision_replays_all_events() {
    let dir = tempfile::tempdir().unwrap();
    let RunningStore { store: member, ctx } = RunningStore::start(dir.path()).await.unwrap();
    let channel = daemon::net::channel::in_memory(member.routes(), ());

    for value in ["1", "2"] {
        let put = PutRequest { key: "a".into(), value: value.into(), ..Default::default() };
        KvClient::new(channel.clone()).put(put).await.unwrap();
    }

    // The second watch has an empty range and must not consume a watch ID.
    let requests = [
        create_request(b"a", b"", 1),
        create_request(b"d", b"b", 1),
        create_request(b"a", b"\0", 3),
    ];
    let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
    let mut stream = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    let mut received = vec![Vec::new(), Vec::new()];

    while received[0].len() + received[1].len() < 3 {
        let next = tokio::time::timeout(Duration::from_secs(10), stream.message());
        let response = next.await.expect("an event in time").unwrap().unwrap();
        for event in response.events {
            let kv = event.kv.unwrap();
            received[usize::try_from(response.watch_id).unwrap()].push((kv.mod_revision, kv.value));
        }
    }

    let first_event = (2, "1".into());
    let second_event = (3, "2".into());
    assert_eq!(received, [vec![first_event, second_event.clone()], vec![second_event]]);
    ctx.shutdown.cancel();
    drop(stream);
    ctx.tasks.join().await.unwrap();
}

/// Large values are evicted once newer ones fill memory. Watches, deletes and reads must still see
/// them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prev_kv_is_delivered_for_evicted_values() {
    let dir = tempfile::tempdir().unwrap();
    let RunningStore { store: member, ctx } = RunningStore::start(dir.path()).await.unwrap();
    let channel = daemon::net::channel::in_memory(member.routes(), ());
    let mut kv = KvClient::new(channel.clone());

    let put = |key: &str, value: Vec<u8>| PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..Default::default()
    };

    for key in ["put", "deleted"] {
        kv.put(put(key, vec![1; 4000])).await.unwrap();
    }
    // Write 40 MiB more, so that the first two values are evicted.
    for n in 0..40 {
        kv.put(put(&format!("x{n}"), vec![2; 1 << 20])).await.unwrap();
    }

    let watch = |from| {
        let mut request = create_request(b"a", b"x", from);
        if let Some(RequestUnion::CreateRequest(create)) = &mut request.request_union {
            create.prev_kv = true;
        }
        request
    };

    // The first watcher receives live events. The second replays them from memory.
    let (sender, receiver) = tokio::sync::mpsc::channel(2);
    sender.send(watch(0)).await.unwrap();

    let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut stream = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().unwrap().created);

    let first = kv.put(put("put", vec![3])).await.unwrap().into_inner().header.unwrap().revision;
    let deleted = DeleteRangeRequest { key: "deleted".into(), ..Default::default() };
    assert_eq!(kv.delete_range(deleted).await.unwrap().into_inner().deleted, 1);
    sender.send(watch(first)).await.unwrap();

    let mut received = [Vec::new(), Vec::new()];
    while received[0].len() + received[1].len() < 4 {
        let next = tokio::time::timeout(Duration::from_secs(10), stream.message());
        let response = next.await.expect("an event in time").unwrap().unwrap();
        for event in response.events {
            let prev = event.prev_kv.unwrap();
            received[usize::try_from(response.watch_id).unwrap()].push((prev.key, prev.value));
        }
    }

    let old = |key: &'static str| (key.into(), vec![1; 4000].into());
    assert_eq!(received[0], [old("put"), old("deleted")]);
    assert_eq!(received[1], received[0]);

    // A read at an earlier revision also finds the evicted value.
    let old = RangeRequest { key: "put".into(), revision: first - 1, ..Default::default() };
    let reply = kv.range(old).await.unwrap().into_inner();
    assert_eq!(reply.kvs[0].value, vec![1; 4000]);
    ctx.shutdown.cancel();
    drop(stream);
    ctx.tasks.join().await.unwrap();
}

/// A backend read failure must cancel the watch, because silence would look like an absence of
/// changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_is_canceled_when_backend_loses_history() {
    let dir = tempfile::tempdir().unwrap();
    let writer = RunningStore::start(dir.path()).await.unwrap();
    let mut kv = KvClient::new(daemon::net::channel::in_memory(writer.store.routes(), ()));

    // The values are incompressible, so that they fill many of sled's pages.
    let mut random = StdRng::seed_from_u64(7);
    let mut value = || {
        let mut value = vec![7; 3 << 10];
        random.fill_bytes(&mut value[1..]);
        value.into()
    };

    for n in 0..50 {
        let puts = (0..100).map(|m| PutRequest {
            key: format!("k{n}-{m}").into(),
            value: value(),
            ..Default::default()
        });

        let success = puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) });
        kv.txn(TxnRequest { success: success.collect(), ..Default::default() }).await.unwrap();
    }

    // sled evicts pages lazily, so its cache may hold every value. A restart empties it, because
    // the member loads only the events.
    drop(kv);
    writer.stop().await;
    let RunningStore { store: member, ctx } = RunningStore::start(dir.path()).await.unwrap();
    let channel = daemon::net::channel::in_memory(member.routes(), ());

    // Destroy the backend's files under the running member.
    let zeroed_bytes = zero_files(&dir.path().join("state")).unwrap();
    assert!(zeroed_bytes > 10 << 20, "only {zeroed_bytes} bytes of state were on disk");

    let requests =
        tokio_stream::iter([create_request(b"k", b"l", 1)]).chain(tokio_stream::pending());
    let mut stream = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    let mut last_revision = 1;

    // Every event before the end must be intact and in order, without gaps.
    let end_reason = async {
        // The member may also shut down on finding the damage, and clients then fail over.
        while let Ok(Some(response)) = stream.message().await {
            if response.canceled {
                assert_eq!(response.compact_revision, 0, "{response:?}");
                return response.cancel_reason;
            }

            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                assert!(
                    (last_revision..=last_revision + 1).contains(&kv.mod_revision),
                    "{last_revision}, then {kv:?}"
                );

                last_revision = kv.mod_revision;
                assert!(kv.value.len() == 3 << 10 && kv.value[0] == 7, "{kv:?}");
            }

            if last_revision == 51 {
                return String::new();
            }
        }

        "the member ended".to_owned()
    };

    let end_reason = tokio::time::timeout(Duration::from_secs(30), end_reason).await;

    // Shut down before any panic, because the runtime waits for the member's threads.
    ctx.shutdown.cancel();
    let end_reason =
        end_reason.unwrap_or_else(|_| panic!("no end in time, after {last_revision} revisions"));
    assert!(!end_reason.is_empty(), "no error after {last_revision} revisions");
    drop(stream);

    // The backend cannot close cleanly any more, so ignore the error.
    drop(ctx.tasks.join().await);
}

/// Zeroes every file under `dir` and returns the total size in bytes.
fn zero_files(dir: &std::path::Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let length = entry.metadata()?.len();
        if entry.file_type()?.is_dir() {
            bytes += zero_files(&entry.path())?;
        } else {
            let file = std::fs::OpenOptions::new().write(true).open(entry.path())?;
            file.set_len(0)?;
            file.set_len(length)?;
            bytes += length;
        }
    }

    Ok(bytes)
}
