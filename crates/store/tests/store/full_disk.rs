//! Three members accept writes for as long as two of them have disk space.

use std::net::TcpListener;
use std::sync::atomic::Ordering;

use anyhow::ensure;
use store::Config;
use store::config::Peer;
use store::error::RequestError;
use store::mvcc::{Error, Op};
use store::proposal::Proposer;
use store::raft::replica::ReplicaInput;
use store::raft::request::RaftRequest;
use testkit::wait::eventually;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::{PutRequest, StatusRequest};

use crate::running_store::RunningStore;

/// Values of `disk_reserve_bytes`.
const FULL: u64 = u64::MAX;
const ROOMY: u64 = 0;

async fn put(member: &RunningStore) -> Result<(), RequestError> {
    let put = Op::Put(PutRequest { key: "key".into(), ..Default::default() });
    member.server().propose_with_quota(&Proposer::Store, &put).await.map(drop)
}

async fn expect_writes(
    member: &RunningStore,
    voters_with_room: usize,
    expected: Result<(), RequestError>,
) {
    let check = async || {
        ensure!(member.server().voters_with_room().len() == voters_with_room);
        ensure!(put(member).await == expected);
        Ok(())
    };
    eventually("the outcome of a write", check).await.unwrap();
}

async fn reports_full_disk(member: &RunningStore) -> bool {
    let channel = daemon::net::channel::in_memory(member.store.routes(), ());
    let status = MaintenanceClient::new(channel).status(StatusRequest {}).await.unwrap();
    status.metadata().contains_key(store::DISK_FULL_HEADER)
}

async fn expect_to_give_up_leadership(member: &RunningStore) {
    let server = member.server();
    let id = server.identity.member;
    let term = server.term.load(Ordering::Relaxed);

    let elected = async || {
        if server.term.load(Ordering::Relaxed) == term {
            server.send_request(RaftRequest::Step(ReplicaInput::Transfer(id)))?;
            anyhow::bail!("no election yet");
        }
        ensure!(![0, id].contains(&server.leader.load(Ordering::Relaxed)));
        Ok(())
    };
    eventually("another member leads again", elected).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_block_writes_only_without_a_quorum_that_has_room() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.map(|listener| listener.local_addr().unwrap());
    let peers = [0, 1, 2].map(|index| format!("{index}=http://{}", addresses[index]));

    let start = async |index: usize, disk_reserve_bytes| {
        let config = Config {
            name: index.to_string(),
            peer: Peer { listen: Some(addresses[index].into()), ..Peer::default() },
            initial_cluster: Some(peers.join(",")),
            disk_reserve_bytes,
            ..Config::default()
        };
        RunningStore::start_with(dirs[index].path(), config).await.unwrap()
    };

    let (first, second, third) = tokio::join!(start(0, FULL), start(1, ROOMY), start(2, ROOMY));
    for member in [&first, &second, &third] {
        expect_writes(member, 2, Ok(())).await;
    }
    assert!(reports_full_disk(&first).await && !reports_full_disk(&third).await);
    assert_eq!(third.server().applied.read().mvcc.alarms().count(), 0);
    expect_to_give_up_leadership(&first).await;

    second.stop().await;
    let second = start(1, FULL).await;
    expect_writes(&third, 1, Err(Error::NoSpace.into())).await;

    // The alarm clears although no client writes through that member.
    first.stop().await;
    let first = start(0, ROOMY).await;
    expect_writes(&third, 2, Ok(())).await;

    first.server().linearizable_read().await.unwrap();
    assert_eq!(first.server().current_header().revision, third.server().current_header().revision);
    tokio::join!(first.stop(), second.stop(), third.stop());
}
