//! A store of several members is repaired as an operator would do it: a machine takes another's place under load, and
//! members that were away or are new learn some hundred MiB from a snapshot.
#![allow(clippy::disallowed_methods)] // a test as a whole

use std::io::BufRead as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use integration_tests::clients::{Writers, agree, channel, has_all, leader};
use integration_tests::store_cluster::{Members, soon};
use integration_tests::{host, program};
use libtest_mimic::Trial;
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::request_op::Request as Op;
use wire::etcdserverpb::{
    MemberAddRequest, MemberListRequest, PutRequest, RequestOp, StatusRequest, TxnRequest,
};

const FIRST: [usize; 3] = [0, 1, 2];
/// The large store: so many transactions of so many values.
const TXNS: usize = 150;
const TXN_VALUES: usize = 100;
const VALUE_BYTES: usize = 12 << 10;
/// What a member may take beyond what it had while it sends all of that, which is 175 MiB: some pieces on the wire,
/// buffers, and what sled's cache gains by reading on; 14 to 50 were seen.
const SENDING_MIB_MAX: u64 = 80;

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("store_member_is_replaced_under_load", || host::block_on(replaced())),
        host::trial("store_snapshots_of_any_size_are_streamed", || host::block_on(streamed())),
    ]
}

async fn replaced() -> anyhow::Result<()> {
    let mut members = Members::prepare(4)?;
    for at in FIRST {
        members.begin(at, "new", &FIRST)?;
    }
    // The hardest case: the member that goes leads.
    let old = leader(&members, &FIRST).await?;
    let stay: Vec<usize> = FIRST.into_iter().filter(|at| *at != old).collect();
    let endpoints: Vec<String> = stay.iter().map(|at| members.endpoint(*at)).collect();
    let writers = Writers::start(&endpoints);
    writers.go_on("the cluster begins").await?;
    let mut cluster = ClusterClient::new(channel(&endpoints[0])?);
    let listed = cluster.member_list(MemberListRequest { linearizable: true }).await?.into_inner();
    let name = Members::name(old);
    let id = listed.members.iter().find(|m| m.name == name).context("no such member")?.id;

    let mut command = Command::new(program("ironclad-store")?)
        .args(["member", "replace", &format!("{id:x}")])
        .args(["--peer-urls", &members.peer_url(3), "--endpoints", &endpoints.join(",")])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()?;
    let said = std::io::BufReader::new(command.stdout.take().context("no output")?);
    let (lines, mut heard) = tokio::sync::mpsc::unbounded_channel();
    let listening = std::thread::spawn(move || {
        for line in said.lines().map_while(Result::ok) {
            if lines.send(line).is_err() {
                break;
            }
        }
    });
    let added = heard.recv().await.context("it says nothing")?;
    ensure!(added.starts_with("added member ") && added.contains("existing"), "it says {added:?}");
    writers.go_on("with a learner that does not run").await?;
    members.begin(3, "existing", &[0, 1, 2, 3])?;
    let mut last = added;
    while let Some(line) = heard.recv().await {
        last = line;
    }
    let done = command.wait()?;
    ensure!(done.success() && last.contains("is gone"), "{done}: {last}");
    ensure!(listening.join().is_ok(), "its output broke");
    let end = members.ended(old).await?;
    ensure!(members.log(old)?.contains("removed from the cluster"), "it ended otherwise: {end}");
    writers.go_on("with the new member").await?;
    let written = writers.stop().await;
    let now = [stay[0], stay[1], 3];
    for at in now {
        has_all(&members.endpoint(at), &written).await?;
    }
    agree(&members, &now).await?;
    let listed = cluster.member_list(MemberListRequest { linearizable: true }).await?.into_inner();
    let voters = listed.members.iter().filter(|m| !m.is_learner && m.id != id).count();
    ensure!(voters == 3 && listed.members.len() == 3, "{:?}", listed.members);
    members.check_logs(&["removed from the cluster"])
}

async fn streamed() -> anyhow::Result<()> {
    let mut members = Members::prepare(4)?;
    for at in FIRST {
        members.begin(at, "new", &FIRST)?;
    }
    let first = leader(&members, &FIRST).await?;
    let away = (first + 1) % FIRST.len();
    members.kill(away)?;
    fill(&members.endpoint(first)).await?;
    // What the log held is in snapshots now: nobody can follow it from the beginning.
    let before = settled(&members, first).await?;
    members.start(away)?;
    let follows = arrives(&members, first, away, before).await?;
    agree(&members, &FIRST).await?;

    let peer_ur_ls = vec![members.peer_url(3)];
    let mut cluster = ClusterClient::new(channel(&members.endpoint(first))?);
    cluster.member_add(MemberAddRequest { peer_ur_ls, is_learner: true }).await?;
    let before = settled(&members, first).await?;
    members.begin(3, "existing", &[0, 1, 2, 3])?;
    let learns = arrives(&members, first, 3, before).await?;
    soon("the learner has all of it", async || {
        let mut ours = MaintenanceClient::new(channel(&members.endpoint(first))?);
        let mut its = MaintenanceClient::new(channel(&members.endpoint(3))?);
        let (ours, its) =
            (ours.status(StatusRequest {}).await?, its.status(StatusRequest {}).await?);
        let (ours, its) =
            (ours.into_inner().raft_applied_index, its.into_inner().raft_applied_index);
        ensure!(its >= ours, "{its} of {ours}");
        Ok(())
    })
    .await?;
    println!("the sender took {follows} and {learns} MiB more while it sent");
    ensure!(follows <= SENDING_MIB_MAX && learns <= SENDING_MIB_MAX, "{follows}, {learns} MiB");
    members.check_logs(&[])
}

/// What a member takes once it has written down what it was told.
async fn settled(members: &Members, at: usize) -> anyhow::Result<u64> {
    let mut last = 0;
    soon("its memory settles", async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let now = members.resident_mib(at)?;
        let before = std::mem::replace(&mut last, now);
        ensure!(now.abs_diff(before) <= 1, "{before} MiB, then {now}");
        Ok(now)
    })
    .await
}

/// Waits until a member has begun again from a snapshot; returns how many MiB the sender took at most beyond `before`.
async fn arrives(members: &Members, from: usize, to: usize, before: u64) -> anyhow::Result<u64> {
    let mut most = 0;
    soon("a snapshot arrives", async || {
        most = most.max(members.resident_mib(from)?.saturating_sub(before));
        let log = members.log(to)?;
        ensure!(log.contains("begin again from a snapshot"), "none yet");
        Ok(())
    })
    .await?;
    Ok(most)
}

async fn fill(endpoint: &str) -> anyhow::Result<()> {
    let mut client = KvClient::new(channel(endpoint)?);
    for number in 0..TXNS {
        let value = Bytes::from(vec![u8::try_from(number % 251)?; VALUE_BYTES]);
        let put = |at: usize| {
            let key = Bytes::from(format!("large/{number:04}/{at:03}"));
            let put = PutRequest { key, value: value.clone(), ..Default::default() };
            RequestOp { request: Some(Op::RequestPut(put)) }
        };
        let success = (0..TXN_VALUES).map(put).collect();
        let txn = TxnRequest { success, ..Default::default() };
        let answer = tokio::time::timeout(Duration::from_secs(20), client.txn(txn)).await??;
        ensure!(answer.into_inner().succeeded, "not written");
    }
    Ok(())
}
