//! Tests of the peer transport between two members over real sockets.

use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, sync_channel};

use wire::etcdserverpb::Member;

use super::*;
use crate::entry::EntryId;
use crate::storage::snapshot::SnapshotWriter;

const TIMEOUT: Duration = Duration::from_secs(20);

struct TestPeer {
    transport: Transport,
    raft_requests: Arc<Mutex<Receiver<RaftRequest>>>,
    dir: tempfile::TempDir,
    address: SocketAddr,
    ctx: Context,
}

impl TestPeer {
    async fn new(cluster: u64, member: u64) -> Self {
        let listener =
            daemon::net::server::bind("127.0.0.1:0", daemon::net::server::Transport::PlainText)
                .await
                .unwrap();
        let address = listener.local_addr().unwrap();
        let ctx = Context::new(CancellationToken::new());
        let dir = tempfile::tempdir().unwrap();
        let (requests, receiver) = sync_channel(64);
        let identity = Identity { cluster, member };
        let transport =
            Transport::new(identity, None, requests, dir.path().to_owned(), ctx.clone());
        let routes = tonic::service::Routes::new(transport.listener()).prepare();

        ctx.tasks.spawn_critical(
            "peers",
            daemon::net::server::serve(listener, None, routes, ctx.clone()),
        );

        Self { transport, raft_requests: Arc::new(Mutex::new(receiver)), dir, address, ctx }
    }

    fn member(&self) -> Member {
        Member {
            id: self.transport.shared.identity.member,
            peer_ur_ls: vec![format!("http://{}", self.address)],
            ..Member::default()
        }
    }

    /// Waits for the next Raft input that `choose` accepts.
    async fn next_input<T: Send + 'static>(
        &self,
        select: impl Fn(ReplicaInput) -> Option<T> + Send + 'static,
    ) -> T {
        let receiver = self.raft_requests.clone();
        let waiting = self.ctx.tasks.spawn_blocking(move || {
            let receiver = receiver.lock();
            while let Ok(RaftRequest::Step(input)) = receiver.recv_timeout(TIMEOUT) {
                if let Some(chosen) = select(input) {
                    return chosen;
                }
            }

            panic!("timed out waiting for a Raft input");
        });
        waiting.await.unwrap()
    }
}

fn raft_message(to: u64, text: &'static str) -> OutgoingMessage {
    OutgoingMessage { to, bytes: Bytes::from_static(text.as_bytes()), snapshot: None }
}

fn message(input: ReplicaInput) -> Option<Bytes> {
    match input {
        ReplicaInput::Message(bytes) => Some(bytes),
        _ => None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transport_delivers_ordered_messages_and_snapshots() {
    let a = TestPeer::new(7, 1).await;
    let b = TestPeer::new(7, 2).await;
    let mut b_member = b.member();

    // The first URL is unreachable, so all traffic must fall back to the second.
    b_member.peer_ur_ls.insert(0, "http://127.0.0.1:1".to_owned());
    a.transport.update_peers(&Membership::new(vec![a.member(), b_member])).unwrap();

    // Messages sent before the stream is up may be dropped, so resend the first until it arrives.
    let received = b.next_input(message);
    tokio::pin!(received);
    let first = loop {
        a.transport.send(raft_message(2, "first"));
        tokio::select! {
            received = &mut received => break received,
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
        }
    };
    assert_eq!(first, "first");
    a.transport.send(raft_message(2, "second"));
    a.transport.send(raft_message(2, "third"));
    for expected in ["second", "third"] {
        let received = b.next_input(move |input| message(input).filter(|m| m != "first")).await;
        assert_eq!(received, expected);
    }

    // A snapshot of several chunks arrives intact, and both sides are told.
    let snapshot_id = EntryId { index: 9, term: 3 };
    let mut writer =
        SnapshotWriter::create(&daemon::SystemDisk, a.dir.path(), snapshot_id).unwrap();
    writer.write_block(b"summary").unwrap();
    writer.write_block(&prost::Message::encode_to_vec(&Membership::new(vec![a.member()]))).unwrap();
    writer.write_block(&vec![5; 3 * CHUNK_BYTES]).unwrap();
    writer.finish().unwrap();
    let bytes = Bytes::from_static(b"begin here");
    a.transport.send(OutgoingMessage { to: 2, bytes: bytes.clone(), snapshot: Some(snapshot_id) });
    let arrived = b.next_input(|input| match input {
        ReplicaInput::SnapshotReceived(snapshot_id, members, message) => {
            Some((snapshot_id, members, message))
        }
        _ => None,
    });
    assert_eq!(arrived.await, (snapshot_id, Membership::new(vec![a.member()]), bytes));
    let name = snapshot::file_name(snapshot_id);
    let read = |side: &TestPeer| std::fs::read(side.dir.path().join(&name)).unwrap();
    assert_eq!(read(&a), read(&b));
    let sent = a.next_input(|input| match input {
        ReplicaInput::SnapshotSent(to, arrived) => Some((to, arrived)),
        _ => None,
    });
    assert_eq!(sent.await, (2, true));
}

#[tokio::test(flavor = "multi_thread")]
async fn transport_rejects_mismatched_ids_and_removed_members() {
    let b = TestPeer::new(7, 2).await;
    let connect = async |identity: Identity, to: u64| {
        let channel =
            daemon::net::channel::connect(&format!("http://{}", b.address), None).unwrap();
        let mut request = Request::new(futures::stream::pending());
        set_peer_headers(request.metadata_mut(), identity, to);

        PeerClient::new(channel).messages(request).await.map(drop).map_err(|status| {
            assert_eq!(status.code(), tonic::Code::FailedPrecondition);
            status.message().to_owned()
        })
    };

    let rejected = |text: &str| Err(text.to_owned());
    let caller = Identity { cluster: 7, member: 1 };
    assert_eq!(connect(caller, 2).await, Ok(()));

    let foreign = Identity { cluster: 8, member: 1 };
    assert_eq!(connect(foreign, 2).await, rejected("cluster ID mismatch: this is 7, not 8"));
    assert_eq!(connect(caller, 3).await, rejected("member ID mismatch: this is 2, not 3"));

    // A member unknown to b may have joined while b was offline.
    let with_removed = |removed: u64| Membership {
        members: vec![b.member()],
        removed: vec![removed],
        ..Membership::default()
    };
    b.transport.update_peers(&with_removed(3)).unwrap();
    assert_eq!(connect(caller, 2).await, Ok(()));
    b.transport.update_peers(&with_removed(1)).unwrap();
    assert_eq!(connect(caller, 2).await, rejected(REMOVED_MESSAGE));
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_learns_of_removal() {
    let a = TestPeer::new(7, 1).await;
    let b = TestPeer::new(7, 2).await;
    b.transport
        .update_peers(&Membership {
            members: vec![b.member()],
            removed: vec![1],
            ..Membership::default()
        })
        .unwrap();

    a.transport.update_peers(&Membership::new(vec![a.member(), b.member()])).unwrap();
    tokio::time::timeout(TIMEOUT, a.transport.removed()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_member_tells_peers_that_cannot_reach_the_recovered_host() {
    let a = TestPeer::new(7, 1).await;
    let b = TestPeer::new(7, 2).await;
    let recovered = TestPeer::new(8, 9).await;
    let members = Membership::new(vec![b.member(), Member { id: 3, ..recovered.member() }]);

    a.transport.probe_members(&members).await;
    assert_eq!(a.transport.replaced_by(), None);

    // The backup is from before a and b joined.
    let replacing = Membership { replaced: vec![3], ..Membership::default() };
    recovered.transport.update_former_members(&replacing);
    a.transport.probe_members(&members).await;
    a.transport.probe_members(&members).await;

    assert_eq!(b.transport.replaced_by().as_deref(), Some("127.0.0.1"));
    assert_eq!(recovered.transport.replaced_by(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_peer_is_reported_and_full_queue_drops() {
    let a = TestPeer::new(7, 1).await;
    let offline =
        Member { id: 3, peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()], ..Member::default() };
    a.transport.update_peers(&Membership::new(vec![a.member(), offline])).unwrap();

    let unreachable = |input| matches!(input, ReplicaInput::Unreachable(3)).then_some(());
    a.next_input(unreachable).await;

    // The queue is bounded by bytes.
    let queue = PeerQueue::default();
    let half = Bytes::from(vec![0; QUEUE_BYTES_MAX / 2]);
    assert!(queue.push(half.clone()) && queue.push(half.clone()) && !queue.push(half));

    // Starting a new stream ends the previous one.
    let old = queue.start_stream();
    assert!(queue.push(Bytes::from_static(b"x")));
    assert_eq!(queue.next(old).await.unwrap(), ["x"]);

    let new = queue.start_stream();
    assert!(queue.next(old).await.is_none());
    assert!(queue.push(Bytes::from_static(b"y")));
    assert_eq!(queue.next(new).await.unwrap(), ["y"]);
}
