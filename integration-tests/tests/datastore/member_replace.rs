//! Store repair: replacing a member under load, and catching up lagging or new members from a large
//! streamed snapshot.
#![allow(clippy::disallowed_methods)] // Test code.

use std::io::BufRead as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use integration_tests::clients::{
    Writers, channel, ensure_has_keys, wait_for_equal_hashes, wait_for_leader,
};
use integration_tests::host::Trial;
use integration_tests::store_cluster::StoreCluster;
use integration_tests::{binary_path, host};
use testkit::wait::eventually;
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::request_op::Request as Op;
use wire::etcdserverpb::{
    MemberAddRequest, MemberListRequest, PutRequest, RequestOp, StatusRequest, TxnRequest,
};

const INITIAL_MEMBERS: [usize; 3] = [0, 1, 2];

/// Size of the large data set: transactions, and values per transaction.
const TXNS: usize = 150;
const TXN_VALUES: usize = 100;
const VALUE_BYTES: usize = 12 << 10;

/// Allowed memory growth of the sender during the 175 MiB snapshot. In-flight chunks, buffers and
/// sled's cache have used 14 to 50 MiB.
const SENDING_MIB_MAX: u64 = 80;

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("store_member_is_replaced_under_load", || host::block_on(member_is_replaced())),
        host::trial("store_snapshots_of_any_size_are_streamed", || {
            host::block_on(snapshots_are_streamed())
        }),
    ]
}

async fn member_is_replaced() -> anyhow::Result<()> {
    let mut members = StoreCluster::prepare(4)?;
    for index in INITIAL_MEMBERS {
        members.bootstrap(index, "new", &INITIAL_MEMBERS)?;
    }

    // Replace the leader, which is the hardest case.
    let old = wait_for_leader(&members, &INITIAL_MEMBERS).await?;
    let survivors: Vec<usize> = INITIAL_MEMBERS.into_iter().filter(|index| *index != old).collect();
    let endpoints: Vec<String> = survivors.iter().map(|index| members.endpoint(*index)).collect();
    let writers = Writers::start(&endpoints);
    writers.wait_for_progress("the cluster accepts writes").await?;
    let mut cluster = ClusterClient::new(channel(&endpoints[0])?);
    let listed = cluster.member_list(MemberListRequest { linearizable: true }).await?.into_inner();
    let name = StoreCluster::name(old);
    let id = listed.members.iter().find(|m| m.name == name).context("no such member")?.id;

    // Run `member replace`. It adds a learner and waits for it to start.
    let mut command = Command::new(binary_path("ironclad-store")?)
        .args(["member", "replace", &format!("{id:x}")])
        .args(["--peer-urls", &members.peer_url(3), "--endpoints", &endpoints.join(",")])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let stdout = std::io::BufReader::new(command.stdout.take().context("no output")?);
    let (lines, mut output_lines) = tokio::sync::mpsc::unbounded_channel();
    let reader_thread = std::thread::spawn(move || {
        for line in stdout.lines().map_while(Result::ok) {
            if lines.send(line).is_err() {
                break;
            }
        }
    });
    let added = output_lines.recv().await.context("the command printed nothing")?;
    ensure!(
        added.starts_with("added member ") && added.contains("existing"),
        "unexpected output {added:?}"
    );
    writers.wait_for_progress("with a learner that does not run").await?;
    // Start the new member. The command then promotes it and removes the old one.
    members.bootstrap(3, "existing", &[0, 1, 2, 3])?;
    let mut last = added;
    while let Some(line) = output_lines.recv().await {
        last = line;
    }
    let exit_status = command.wait()?;
    ensure!(exit_status.success() && last.contains("was removed"), "{exit_status}: {last}");
    ensure!(reader_thread.join().is_ok(), "its output broke");
    let end = members.wait_for_exit(old).await?;
    ensure!(members.log(old)?.contains("removed from the cluster"), "it ended otherwise: {end}");
    writers.wait_for_progress("with the new member").await?;
    // The new membership has every acknowledged write.
    let written = writers.stop().await;
    let new_members = [survivors[0], survivors[1], 3];
    for index in new_members {
        ensure_has_keys(&members.endpoint(index), &written).await?;
    }
    wait_for_equal_hashes(&members, &new_members).await?;
    let listed = cluster.member_list(MemberListRequest { linearizable: true }).await?.into_inner();
    let voters = listed.members.iter().filter(|m| !m.is_learner && m.id != id).count();
    ensure!(voters == 3 && listed.members.len() == 3, "{:?}", listed.members);
    members.check_logs(&["removed from the cluster"])
}

async fn snapshots_are_streamed() -> anyhow::Result<()> {
    let mut members = StoreCluster::prepare(4)?;
    for index in INITIAL_MEMBERS {
        members.bootstrap(index, "new", &INITIAL_MEMBERS)?;
    }
    let leader = wait_for_leader(&members, &INITIAL_MEMBERS).await?;
    let lagging = (leader + 1) % INITIAL_MEMBERS.len();
    members.kill(lagging)?;
    fill(&members.endpoint(leader)).await?;

    // The log has been compacted, so members can only catch up from a snapshot.
    let before = stable_memory_mib(&members, leader).await?;
    members.start(lagging)?;
    let follower_growth = wait_for_snapshot(&members, leader, lagging, before).await?;
    wait_for_equal_hashes(&members, &INITIAL_MEMBERS).await?;

    // A new learner also catches up from a snapshot.
    let peer_ur_ls = vec![members.peer_url(3)];
    let mut cluster = ClusterClient::new(channel(&members.endpoint(leader))?);
    cluster.member_add(MemberAddRequest { peer_ur_ls, is_learner: true }).await?;
    let before = stable_memory_mib(&members, leader).await?;
    members.bootstrap(3, "existing", &[0, 1, 2, 3])?;
    let learner_growth = wait_for_snapshot(&members, leader, 3, before).await?;
    eventually("the learner has all of it", async || {
        let mut ours = MaintenanceClient::new(channel(&members.endpoint(leader))?);
        let mut learner = MaintenanceClient::new(channel(&members.endpoint(3))?);
        let ours = ours.status(StatusRequest {}).await?;
        let learner = learner.status(StatusRequest {}).await?;
        let ours = ours.into_inner().raft_applied_index;
        let learner = learner.into_inner().raft_applied_index;

        ensure!(learner >= ours, "{learner} of {ours}");
        Ok(())
    })
    .await?;
    println!("the sender took {follower_growth} and {learner_growth} MiB more while it sent");
    ensure!(
        follower_growth <= SENDING_MIB_MAX && learner_growth <= SENDING_MIB_MAX,
        "{follower_growth}, {learner_growth} MiB"
    );
    members.check_logs(&[])
}

/// Returns a member's resident memory in MiB once it is stable.
async fn stable_memory_mib(members: &StoreCluster, index: usize) -> anyhow::Result<u64> {
    let mut last = 0;
    eventually("its memory settles", async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let now = members.resident_mib(index)?;
        let before = std::mem::replace(&mut last, now);
        ensure!(now.abs_diff(before) <= 1, "{before} MiB, then {now}");
        Ok(now)
    })
    .await
}

/// Waits until member `to` installs a snapshot. Returns the sender's peak memory growth over
/// `before`, in MiB.
async fn wait_for_snapshot(
    members: &StoreCluster,
    from: usize,
    to: usize,
    before: u64,
) -> anyhow::Result<u64> {
    let mut peak = 0;
    eventually("a snapshot arrives", async || {
        peak = peak.max(members.resident_mib(from)?.saturating_sub(before));
        let log = members.log(to)?;
        ensure!(log.contains("installing snapshot from the leader"), "none yet");
        Ok(())
    })
    .await?;

    Ok(peak)
}

async fn fill(endpoint: &str) -> anyhow::Result<()> {
    let mut client = KvClient::new(channel(endpoint)?);
    for number in 0..TXNS {
        let value = Bytes::from(vec![u8::try_from(number % 251)?; VALUE_BYTES]);
        let put = |index: usize| {
            let key = Bytes::from(format!("large/{number:04}/{index:03}"));
            let put = PutRequest { key, value: value.clone(), ..Default::default() };
            RequestOp { request: Some(Op::RequestPut(put)) }
        };

        let success = (0..TXN_VALUES).map(put).collect();
        let txn = TxnRequest { success, ..Default::default() };
        let response = tokio::time::timeout(Duration::from_secs(20), client.txn(txn)).await??;
        ensure!(response.into_inner().succeeded, "not written");
    }

    Ok(())
}
