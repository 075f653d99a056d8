//! Tests that a reset stops the former members of the cluster, and that nothing else does.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use daemon::{Context, PermanentError};
use store::Config;
use store::config::Peer;
use store::mvcc::Op;
use store::offline::{StoreState, check_not_replaced};
use store::proposal::Proposer;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;
use wire::etcdserverpb::PutRequest;

use crate::running_store::RunningStore;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Three members that have run together and are stopped.
struct Cluster {
    dirs: [TempDir; 3],
    addresses: [SocketAddr; 3],
}

impl Cluster {
    async fn bootstrap() -> Self {
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = listeners.map(|listener| listener.local_addr().unwrap());
        let cluster = Self { dirs: [(); 3].map(|()| tempfile::tempdir().unwrap()), addresses };

        let members = tokio::join!(cluster.start(0), cluster.start(1), cluster.start(2));
        tokio::join!(members.0.stop(), members.1.stop(), members.2.stop());
        cluster
    }

    /// Returns the settings of a cluster's only member, at the address of member `index`.
    fn sole_member_config(&self, index: usize) -> Config {
        let peer = Peer { listen: Some(self.addresses[index].into()), ..Peer::default() };
        Config { name: index.to_string(), peer, ..Config::default() }
    }

    fn config(&self, index: usize) -> Config {
        let member = |index: usize| format!("{index}=http://{}", self.addresses[index]);
        Config {
            data_dir: self.dir(index).to_owned(),
            initial_cluster: Some([0, 1, 2].map(member).join(",")),
            ..self.sole_member_config(index)
        }
    }

    fn dir(&self, index: usize) -> &Path {
        self.dirs[index].path()
    }

    async fn start(&self, index: usize) -> RunningStore {
        RunningStore::start_with(self.dir(index), self.config(index)).await.unwrap()
    }

    async fn expect_fenced_at_start(&self, index: usize) {
        let ctx = Context::new(CancellationToken::new());
        let config = self.config(index);
        let opened = tokio::time::timeout(TIMEOUT, store::open(&config, &ctx)).await;

        ctx.shutdown.cancel();
        let _reported_by_open = ctx.tasks.join().await;
        assert_fenced(&opened.unwrap().err().unwrap());
    }

    /// Resets member 0 into the new directory `dir`, and starts it at its old address.
    async fn start_reset_member(&self, dir: &Path) -> RunningStore {
        StoreState::read_member(self.dir(0)).unwrap().create_sole_member(dir, 0).unwrap();
        RunningStore::start_with(dir, self.sole_member_config(0)).await.unwrap()
    }
}

fn assert_fenced(error: &anyhow::Error) {
    let message = format!("{error:#}");
    assert!(PermanentError::is_cause_of(error), "{message}");
    assert!(message.contains("at 127.0.0.1 was reset or restored"), "{message}");
}

async fn assert_accepts_writes(store: &RunningStore) {
    let put = Op::Put(PutRequest { key: "key".into(), ..Default::default() });
    store.server().propose(&Proposer::Store, &put).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn former_member_does_not_start_after_a_reset() {
    let cluster = Cluster::bootstrap().await;
    let dir = tempfile::tempdir().unwrap();
    let recovered = cluster.start_reset_member(dir.path()).await;

    cluster.expect_fenced_at_start(1).await;
    assert_accepts_writes(&recovered).await;
    recovered.stop().await;

    // The member stays stopped without the recovered host, until an operator deletes the marker.
    cluster.expect_fenced_at_start(1).await;
    std::fs::remove_file(cluster.dir(1).join("replaced")).unwrap();
    let members = tokio::join!(cluster.start(1), cluster.start(2));
    tokio::join!(members.0.stop(), members.1.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn running_members_stop_for_a_reset_but_not_for_an_unrelated_store() {
    let cluster = Cluster::bootstrap().await;

    let empty = tempfile::tempdir().unwrap();
    let unrelated = RunningStore::start_with(empty.path(), cluster.sole_member_config(0)).await;
    let members = tokio::join!(cluster.start(1), cluster.start(2));
    assert_accepts_writes(&members.0).await;
    unrelated.unwrap().stop().await;

    let dir = tempfile::tempdir().unwrap();
    let recovered = cluster.start_reset_member(dir.path()).await;
    for (index, member) in [(1, members.0), (2, members.1)] {
        tokio::time::timeout(TIMEOUT, member.ctx.shutdown.cancelled()).await.unwrap();
        assert_fenced(&member.ctx.tasks.join().await.unwrap_err());
        assert!(check_not_replaced(cluster.dir(index)).is_err());
    }

    assert_accepts_writes(&recovered).await;
    recovered.stop().await;
}
