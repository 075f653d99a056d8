//! Fault injection for the store chaos test.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use daemon::Channel;
use integration_tests::store_cluster::WAIT_TIMEOUT;
use integration_tests::store_netns::{MEMBERS, NetnsStoreCluster, Partition};
use nix::sys::signal::Signal;
use testkit::sim::Rng;
use testkit::wait::eventually;
use tokio::task::JoinSet;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::{DeleteRangeRequest, StatusRequest};

use super::clients::{Clients, REQUEST_TIMEOUT};

/// How long a fault lasts after writes resume, in milliseconds.
const HOLD_MS: std::ops::Range<u64> = 500..3000;

/// How long the disk stays completely full.
const DISK_FULL_DURATION: Duration = Duration::from_secs(2);

/// More entries than members retain for a lagging follower, and the clients that write them.
const LAG_ENTRIES: usize = 2 * store::raft::replica::CATCH_UP_ENTRIES;
const LAG_CLIENTS: usize = 64;

/// A kind of injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Kill(FaultTarget),
    Stop(FaultTarget),
    Partition(FaultTarget, Partition),
    FullDisk,
    KillAll,
}

/// The member that a fault targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultTarget {
    Leader,
    Random,
}

/// All faults. Each round shuffles them.
pub const FAULTS: [Fault; 11] = [
    Fault::Kill(FaultTarget::Leader),
    Fault::Kill(FaultTarget::Random),
    Fault::Stop(FaultTarget::Leader),
    Fault::Stop(FaultTarget::Random),
    Fault::Partition(FaultTarget::Leader, Partition::Both),
    Fault::Partition(FaultTarget::Leader, Partition::Inbound),
    Fault::Partition(FaultTarget::Leader, Partition::Outbound),
    Fault::Partition(FaultTarget::Random, Partition::Both),
    Fault::Partition(FaultTarget::Random, Partition::Outbound),
    Fault::FullDisk,
    Fault::KillAll,
];

/// Injects faults into the cluster.
pub struct Nemesis<'a> {
    pub cluster: &'a mut NetnsStoreCluster,
    pub clients: &'a Clients,
    pub rng: Rng,
    /// Sometimes kills a second member during a fault.
    pub double_faults: bool,
}

impl Nemesis<'_> {
    /// Injects every fault in random order and checks recovery after each.
    pub async fn round(&mut self) -> anyhow::Result<()> {
        let mut faults = FAULTS.to_vec();
        while !faults.is_empty() {
            let fault = faults.swap_remove(self.rng.index(faults.len()));
            let index = match fault {
                Fault::Kill(target) | Fault::Stop(target) | Fault::Partition(target, _) => {
                    self.pick_member(target).await?
                }
                Fault::FullDisk | Fault::KillAll => self.rng.index(MEMBERS),
            };
            eprintln!("{fault:?} of m{index}");
            self.inject(fault, index).await.with_context(|| format!("{fault:?} of m{index}"))?;
        }

        Ok(())
    }

    /// Injects `fault` into member `index`, checks that writes continue, and then undoes it.
    async fn inject(&mut self, fault: Fault, index: usize) -> anyhow::Result<()> {
        match fault {
            Fault::Kill(_) => self.cluster.kill(index)?,
            Fault::Stop(_) => self.cluster.signal(index, Signal::SIGSTOP)?,
            Fault::Partition(_, direction) => self.cluster.partition(index, direction)?,
            Fault::FullDisk => return self.full_disk(index).await,
            Fault::KillAll => {
                for member in 0..MEMBERS {
                    self.cluster.kill(member)?;
                }
                for member in 0..MEMBERS {
                    self.cluster.start(member)?;
                }

                return self.clients.wait_for_progress("all were killed", async || Ok(())).await;
            }
        }

        self.clients.wait_for_progress("the other members accept writes", async || Ok(())).await?;
        if self.double_faults && self.rng.chance(40) {
            let other = (index + 1 + self.rng.index(MEMBERS - 1)) % MEMBERS;
            eprintln!("and m{other} is killed");
            self.cluster.kill(other)?;
            self.cluster.start(other)?;
        }

        tokio::time::sleep(Duration::from_millis(self.rng.in_range(HOLD_MS))).await;
        match fault {
            Fault::Kill(_) => self.cluster.start(index)?,
            Fault::Stop(_) => self.cluster.signal(index, Signal::SIGCONT)?,
            _ => self.cluster.heal_partition(index)?,
        }

        self.clients.wait_for_progress("writes succeed after recovery", async || Ok(())).await?;
        let clients = self.clients;
        eventually("the member has restarted", async || status(clients, index).await.map(drop))
            .await
    }

    /// Kills a member and restarts it after the log is compacted, so that it must install a
    /// snapshot.
    pub async fn force_snapshot_install(&mut self) -> anyhow::Result<()> {
        let index = self.rng.index(MEMBERS);
        eprintln!("m{index} lags behind");
        self.cluster.kill(index)?;

        let clients = self.clients;
        clients.wait_for_progress("the other members accept writes", async || Ok(())).await?;

        let remaining = Arc::new(AtomicUsize::new(LAG_ENTRIES));
        let mut writing = JoinSet::new();
        for client in 0..LAG_CLIENTS {
            let remaining = remaining.clone();
            let via_member = (index + 1 + client % (MEMBERS - 1)) % MEMBERS;
            writing
                .spawn(append_noop_entries(KvClient::new(clients.channel(via_member)), remaining));
        }

        tokio::time::timeout(WAIT_TIMEOUT, writing.join_all()).await.context("entries")?;
        self.cluster.start(index)?;
        eventually("the member installs a snapshot", async || {
            status(clients, index).await?;
            ensure!(
                self.cluster.log(index)?.contains("installing snapshot from the leader"),
                "it did not"
            );

            Ok(())
        })
        .await
    }

    /// Fills a member's disk below its reserve, then completely, then frees it.
    async fn full_disk(&mut self, index: usize) -> anyhow::Result<()> {
        let clients = self.clients;
        let rejected_before = self.clients.rejected.load(Ordering::Relaxed);
        self.cluster.fill_disk(index, NetnsStoreCluster::reserve_bytes() / 2)?;

        eventually("the member reports its disk, and does not lead", async || {
            let mut client = MaintenanceClient::new(clients.channel(index));
            let errors = client.status(StatusRequest {}).await?.into_inner().errors;
            ensure!(errors == ["its disk is full"] && leader(clients).await? != index);
            Ok(())
        })
        .await?;

        self.cluster.fill_disk(index, 0)?;
        tokio::time::sleep(DISK_FULL_DURATION).await;
        clients.wait_for_progress("writes continue on the others", async || Ok(())).await?;
        ensure!(
            clients.rejected.load(Ordering::Relaxed) == rejected_before,
            "a write was rejected"
        );
        self.cluster.free_disk(index)?;

        let cluster = &mut *self.cluster;
        clients
            .wait_for_progress("writes succeed after space is freed", async || {
                if let Some(exit_status) = cluster.exit_status(index)? {
                    eprintln!("m{index} exited: {exit_status}");
                    cluster.start(index)?;
                }
                Ok(())
            })
            .await?;

        eventually("the member has restarted", async || {
            // The member may exit only now, because of an earlier failed write.
            if cluster.exit_status(index)?.is_some() {
                cluster.start(index)?;
            }
            status(clients, index).await.map(drop)
        })
        .await
    }

    async fn pick_member(&mut self, target: FaultTarget) -> anyhow::Result<usize> {
        match target {
            FaultTarget::Leader => leader(self.clients).await,
            FaultTarget::Random => Ok(self.rng.index(MEMBERS)),
        }
    }
}

/// Appends no-op log entries by deleting a key that does not exist.
async fn append_noop_entries(mut client: KvClient<Channel>, remaining: Arc<AtomicUsize>) {
    let take = || remaining.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
    while take().is_ok() {
        let delete = DeleteRangeRequest { key: "nothing".into(), ..Default::default() };
        if client.delete_range(delete).await.is_err() {
            remaining.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns a member's ID, its leader's ID and its term.
async fn status(clients: &Clients, index: usize) -> anyhow::Result<(u64, u64, u64)> {
    let mut client = MaintenanceClient::new(clients.channel(index));
    let request = client.status(StatusRequest {});
    let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await??.into_inner();
    let member_id = response.header.as_ref().map_or(0, |header| header.member_id);
    Ok((member_id, response.leader, response.raft_term))
}

/// Waits for a leader and returns the one with the highest term.
async fn leader(clients: &Clients) -> anyhow::Result<usize> {
    eventually("a leader is elected", async || {
        let mut latest_leader = None;
        for index in 0..MEMBERS {
            let Ok((member_id, leader, term)) = status(clients, index).await else { continue };
            if member_id == leader {
                latest_leader = latest_leader.max(Some((term, index)));
            }
        }

        latest_leader.map(|(_, index)| index).context("no leader")
    })
    .await
}
