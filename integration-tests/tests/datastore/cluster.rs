//! A multi-member store as real processes: crashes, leadership transfer, membership changes and
//! backups under client writes.
#![allow(clippy::disallowed_methods)] // Test code.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use integration_tests::clients::{
    Writers, channel, count, ensure_has_keys, put, status, wait_for_equal_hashes, wait_for_leader,
};
use integration_tests::host;
use integration_tests::host::Trial;
use integration_tests::store_cluster::{StoreCluster, etcdctl};
use testkit::wait::eventually;
use tokio_stream::wrappers::ReceiverStream;
use wire::etcdserverpb::alarm_request::AlarmAction;
use wire::etcdserverpb::cluster_client::ClusterClient;
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::maintenance_client::MaintenanceClient;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{
    AlarmRequest, AlarmType, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest,
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest, PutRequest,
    StatusRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
};

/// The initial members.
const INITIAL_MEMBERS: [usize; 3] = [0, 1, 2];

/// Maximum time for a leadership transfer, which must not wait for an election.
const HAND_OVER_MAX: Duration = Duration::from_secs(10);

pub(crate) fn trials() -> Vec<Trial> {
    vec![
        host::trial("store_loses_no_writes_when_members_are_killed", || {
            host::block_on(loses_no_writes())
        }),
        host::trial("store_snapshot_restores_into_a_new_cluster", || {
            host::block_on(snapshot_restores())
        }),
        host::trial("store_members_are_added_and_removed", || {
            host::block_on(members_are_added_and_removed())
        }),
        host::trial("store_progress_notifications_are_linearizable", || {
            host::block_on(progress_notifications_are_linearizable())
        }),
        host::trial(
            "store_rejects_peers_of_another_ca",
            || host::block_on(rejects_foreign_peers()),
        ),
        host::trial("etcdctl_inspects_and_changes_membership", || {
            host::block_on(etcdctl_manages_membership())
        })
        .requires("etcdctl", has_etcdctl()),
    ]
}

fn has_etcdctl() -> bool {
    host::command_succeeds("etcdctl", &["version"])
}

fn start_three_members() -> anyhow::Result<StoreCluster> {
    let mut members = StoreCluster::prepare(4)?;
    for index in INITIAL_MEMBERS {
        members.bootstrap(index, "new", &INITIAL_MEMBERS)?;
    }
    Ok(members)
}

async fn loses_no_writes() -> anyhow::Result<()> {
    let mut members = start_three_members()?;
    let endpoints: Vec<String> =
        INITIAL_MEMBERS.iter().map(|index| members.endpoint(*index)).collect();
    let writers = Writers::start(&endpoints);
    writers.wait_for_progress("the cluster accepts writes").await?;

    // Kill and restart each member in turn.
    for index in INITIAL_MEMBERS {
        members.kill(index)?;
        writers.wait_for_progress(&format!("without member {index}")).await?;
        members.start(index)?;
        writers.wait_for_progress(&format!("with member {index} again")).await?;
    }

    // Also kill the leader twice, since the members above may all have been followers.
    for _ in 0..2 {
        let index = wait_for_leader(&members, &INITIAL_MEMBERS).await?;
        members.kill(index)?;
        writers.wait_for_progress("without its leader").await?;
        members.start(index)?;
        eventually("the member has restarted", async || status(&members.endpoint(index)).await)
            .await?;
    }

    // Every member has every acknowledged write.
    let written = writers.stop().await;
    for endpoint in &endpoints {
        ensure_has_keys(endpoint, &written).await?;
    }

    wait_for_equal_hashes(&members, &INITIAL_MEMBERS).await?;
    // The same holds after all members are killed at once.
    for index in INITIAL_MEMBERS {
        members.kill(index)?;
    }
    for index in INITIAL_MEMBERS {
        members.start(index)?;
    }
    for endpoint in &endpoints {
        ensure_has_keys(endpoint, &written).await?;
    }

    wait_for_equal_hashes(&members, &INITIAL_MEMBERS).await?;
    check_leases(&endpoints).await?;

    // A member that lost its data must not rejoin and vote again.
    members.kill(0)?;
    members.delete_data(0)?;
    members.start(0)?;
    ensure!(!members.wait_for_exit(0).await?.success(), "the member started without its data");

    ensure!(
        members.log(0)?.contains("has already been bootstrapped"),
        "the log does not give the reason"
    );

    members.check_logs(&["torn write"])
}

/// Grants, renews and inspects a lease through different members.
async fn check_leases(endpoints: &[String]) -> anyhow::Result<()> {
    let lease_client =
        |lease_client: usize| channel(&endpoints[lease_client]).map(LeaseClient::new);
    let grant = LeaseGrantRequest { ttl: 600, id: 7 };
    eventually("a lease is granted", async || Ok(lease_client(0)?.lease_grant(grant).await?))
        .await?;

    for member in 0..endpoints.len() {
        let request = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }]);
        let response =
            lease_client(member)?.lease_keep_alive(request).await?.into_inner().message().await?;

        ensure!(
            response.as_ref().is_some_and(|a| a.ttl == 600),
            "renewed through {member}: {response:?}"
        );

        let requested = LeaseTimeToLiveRequest { id: 7, keys: false };
        let left = lease_client(member)?.lease_time_to_live(requested).await?.into_inner();
        ensure!((590..=600).contains(&left.ttl), "seen through {member}: {left:?}");
    }

    Ok(())
}

/// Raises the NOSPACE alarm for a member.
async fn raise_no_space_alarm(endpoint: &str, member_id: u64) -> anyhow::Result<()> {
    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Nospace.into();
    let alarm = AlarmRequest { action, member_id, alarm };
    MaintenanceClient::new(channel(endpoint)?).alarm(alarm).await?;
    Ok(())
}

async fn members_are_added_and_removed() -> anyhow::Result<()> {
    let mut members = start_three_members()?;
    let old_leader = wait_for_leader(&members, &INITIAL_MEMBERS).await?;
    for number in 0..200 {
        put(&members.endpoint(old_leader), &format!("data/{number:03}"), "x").await?;
    }

    // A stopping leader transfers leadership, and writes continue at once.
    let started_at = Instant::now();
    members.terminate(old_leader)?;
    let others: Vec<usize> =
        INITIAL_MEMBERS.into_iter().filter(|index| *index != old_leader).collect();
    let new_leader = wait_for_leader(&members, &others).await?;
    put(&members.endpoint(others[0]), "data/after", "x").await?;
    ensure!(started_at.elapsed() < HAND_OVER_MAX, "the hand-over took {:?}", started_at.elapsed());
    ensure!(members.wait_for_exit(old_leader).await?.success(), "the member exited with an error");
    ensure!(
        members.log(old_leader)?.contains("transferred leadership"),
        "leadership was not transferred"
    );
    members.start(old_leader)?;
    eventually("the member has restarted", async || status(&members.endpoint(old_leader)).await)
        .await?;

    // Add a learner through a follower. It catches up from a snapshot and is promoted.
    let follower = members.endpoint(old_leader);
    let peer_ur_ls = vec![members.peer_url(3)];
    let add = MemberAddRequest { peer_ur_ls, is_learner: true };
    let mut again = add.clone();
    again.peer_ur_ls.push("https://127.0.0.1:1".to_owned());
    let mut cluster = ClusterClient::new(channel(&follower)?);
    let added = cluster.member_add(add).await?.into_inner();
    let new = added.member.context("no member")?;
    ensure!(new.is_learner && added.members.len() == 4, "added {:?}", added.members);
    let again = cluster.member_add(again).await.err().context("it was added twice")?;
    ensure!(again.message() == "etcdserver: Peer URLs already exists", "{again}");
    members.bootstrap(3, "existing", &[0, 1, 2, 3])?;
    let all_members = [0, 1, 2, 3];
    eventually("the learner has caught up", async || {
        let status = status(&members.endpoint(3)).await?;
        ensure!(status.is_learner, "the learner is already a voter");
        Ok(())
    })
    .await?;
    let rejected = count(&members.endpoint(3), "data/").await.err().context("a learner read")?;
    ensure!(format!("{rejected}").contains("rpc not supported for learner"), "{rejected}");
    ensure!(members.log(3)?.contains("installing snapshot from the leader"), "no snapshot came");
    eventually("the learner is promoted", async || {
        Ok(cluster.clone().member_promote(MemberPromoteRequest { id: new.id }).await?)
    })
    .await?;
    eventually("the promoted member serves reads", async || {
        let key_count = count(&members.endpoint(3), "data/").await?;
        ensure!(key_count == 201, "{key_count} keys");
        Ok(())
    })
    .await?;
    wait_for_equal_hashes(&members, &all_members).await?;

    // Remove the leader. It exits, and its NOSPACE alarm is cleared.
    let listed = cluster.member_list(MemberListRequest { linearizable: true }).await?.into_inner();
    let next_name = StoreCluster::name(new_leader);
    let leaving = listed.members.iter().find(|m| m.name == next_name).context("no such member")?.id;
    raise_no_space_alarm(&members.endpoint(3), leaving).await?;
    ensure!(
        put(&members.endpoint(3), "data/refused", "x").await.is_err(),
        "a write succeeded despite the NOSPACE alarm"
    );
    cluster.member_remove(MemberRemoveRequest { id: leaving }).await?;
    members.wait_for_exit(new_leader).await?;
    let log = members.log(new_leader)?;
    ensure!(
        log.contains("removed from the cluster"),
        "the log does not give the reason for the exit:\n{log}"
    );
    let left: Vec<usize> = all_members.into_iter().filter(|index| *index != new_leader).collect();
    wait_for_leader(&members, &left).await?;
    eventually("writes succeed", async || put(&members.endpoint(3), "data/last", "x").await)
        .await?;
    wait_for_equal_hashes(&members, &left).await?;

    // A removed member cannot restart.
    members.start(new_leader)?;
    ensure!(!members.wait_for_exit(new_leader).await?.success(), "a removed member runs");
    members.check_logs(&["removed from the cluster"])
}

async fn etcdctl_manages_membership() -> anyhow::Result<()> {
    let mut members = start_three_members()?;
    wait_for_leader(&members, &INITIAL_MEMBERS).await?;
    let endpoints = members.endpoints();
    eventually("all members have published their client URLs", async || {
        let listed = etcdctl(&endpoints, &["member", "list"])?;
        ensure!(listed.len() == 3 && listed.iter().all(|m| m[1] == "started"), "{listed:?}");
        ensure!(listed.iter().all(|m| m[4].starts_with("http://127.0.0.1:")), "{listed:?}");
        Ok(())
    })
    .await?;
    // Inspect the members and move the leadership to a follower.
    let status = etcdctl(&members.endpoint(0), &["endpoint", "status", "--cluster"])?;
    ensure!(status.len() == 3, "{status:?}");
    let follower = status.iter().find(|s| s[4] == "false").context("all lead")?[1].clone();
    etcdctl(&endpoints, &["move-leader", &follower])?;
    let status = etcdctl(&endpoints, &["endpoint", "status"])?;
    let is_leader = |s: &&Vec<String>| s[4] == "true";
    ensure!(status.iter().find(is_leader).is_some_and(|s| s[1] == follower), "{status:?}");
    etcdctl(&members.endpoint(1), &["put", "key", "value"])?;
    let read = etcdctl(&members.endpoint(2), &["get", "key"])?.concat();
    ensure!(read == ["key", "value"], "{read:?}");

    // Add a member, check that its data matches, and remove it again.
    let url = format!("--peer-urls={}", members.peer_url(3));
    etcdctl(&endpoints, &["member", "add", "m3", &url])?;
    members.bootstrap(3, "existing", &[0, 1, 2, 3])?;
    let new = eventually("the new member is started", async || {
        let listed = etcdctl(&endpoints, &["member", "list"])?;
        let new = listed.into_iter().find(|m| m[2] == "m3" && m[1] == "started");
        new.context("not started yet")
    })
    .await?;
    eventually("the new member responds", async || etcdctl(&members.endpoint(3), &["get", "key"]))
        .await?;
    let hashes = etcdctl(&members.endpoint(0), &["endpoint", "hashkv", "--cluster"])?;
    ensure!(hashes.len() == 4 && hashes.iter().all(|h| h[1] == hashes[0][1]), "{hashes:?}");
    etcdctl(&endpoints, &["member", "remove", &new[0]])?;
    members.wait_for_exit(3).await?;
    let left = etcdctl(&endpoints, &["member", "list"])?;
    ensure!(left.len() == 3, "{left:?}");
    members.check_logs(&["removed from the cluster"])
}

/// A peer with no certificate, or one from another CA, is rejected, and both sides log it.
async fn rejects_foreign_peers() -> anyhow::Result<()> {
    daemon::net::tls::install_provider();
    let mut members = StoreCluster::prepare(3)?;
    let foreign_pki = members.generate_ca("theirs")?;
    members.bootstrap(0, "new", &INITIAL_MEMBERS)?;
    members.bootstrap(1, "new", &INITIAL_MEMBERS)?;
    members.bootstrap_with_pki(2, "new", &INITIAL_MEMBERS, "theirs")?;
    wait_for_leader(&members, &[0, 1]).await?;
    eventually("two write", async || put(&members.endpoint(0), "key", "x").await).await?;
    eventually("both sides log the rejected handshake", async || {
        let ours = members.log(0)?;
        let stranger = members.log(2)?;
        ensure!(ours.contains("TLS handshake failed"), "the listening side:\n{ours}");
        ensure!(!stranger.contains("reached a member"), "it was reached:\n{stranger}");
        ensure!(stranger.contains("cannot reach a member"), "the calling side:\n{stranger}");

        Ok(())
    })
    .await?;
    ensure!(
        put(&members.endpoint(2), "key", "y").await.is_err(),
        "a member with a foreign CA accepted a write"
    );

    // The peer port accepts only client certificates from the cluster's own CA.
    let read = |file: &str| std::fs::read_to_string(foreign_pki.with_file_name("pki").join(file));
    let stranger = |file: &str| std::fs::read_to_string(foreign_pki.join(file));
    let trusted =
        daemon::net::tls::ClientIdentity { cert: read("node-m.crt")?, key: read("node-m.key")? };
    let foreign = daemon::net::tls::ClientIdentity {
        cert: stranger("node-m.crt")?,
        key: stranger("node-m.key")?,
    };
    for (identity, accepted) in [(Some(trusted), true), (Some(foreign), false), (None, false)] {
        let tls = daemon::net::tls::ClientTls { ca: read("ca.crt")?, identity, server_name: None };
        let channel = daemon::net::channel::connect(&members.peer_url(0), Some(&tls))?;
        let listed = ClusterClient::new(channel).member_list(MemberListRequest::default()).await;
        ensure!(listed.is_ok() == accepted, "expected accepted={accepted}, got {listed:?}");
    }
    members.check_logs(&[])
}

/// A progress notification covers every write that any member has acknowledged. None is sent
/// without a quorum.
async fn progress_notifications_are_linearizable() -> anyhow::Result<()> {
    let mut members = start_three_members()?;
    wait_for_leader(&members, &INITIAL_MEMBERS).await?;

    let mut watches = Vec::new();
    for index in INITIAL_MEMBERS {
        // Two members may elect a leader before the third is listening.
        let endpoint = members.endpoint(index);
        eventually("a first write", async || put(&endpoint, "k", "x").await).await?;

        let (requests, request) = tokio::sync::mpsc::channel(4);
        let create = WatchCreateRequest { key: "elsewhere".into(), ..Default::default() };
        requests.send(watch_request(RequestUnion::CreateRequest(create))).await?;

        let mut client = WatchClient::new(channel(&members.endpoint(index))?);
        let response = client.watch(ReceiverStream::new(request)).await?;
        ensure!(response.metadata().contains_key("ironclad-progress"), "{:?}", response.metadata());

        let mut responses = response.into_inner();
        ensure!(
            responses.message().await?.is_some_and(|m| m.created),
            "no watch at member {index}"
        );
        watches.push((requests, responses));
    }

    // Write through one member and request progress from the next.
    let progress = || watch_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    for round in 0..300 {
        let mut writer = KvClient::new(channel(&members.endpoint(round % INITIAL_MEMBERS.len()))?);
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        let written = writer.put(put).await?.into_inner().header.map_or(0, |h| h.revision);
        let (requests, responses) = &mut watches[(round + 1) % INITIAL_MEMBERS.len()];
        requests.send(progress()).await?;

        let notification = responses.message().await?.context("the watch closed")?;
        let revision = notification.header.map_or(0, |header| header.revision);
        ensure!(revision >= written, "round {round}: {revision} after {written}");
    }

    // Without a quorum, the watch fails instead of reporting progress.
    members.kill(0)?;
    members.kill(1)?;

    let (requests, responses) = &mut watches[2];
    requests.send(progress()).await?;

    let alone = tokio::time::timeout(HAND_OVER_MAX, responses.message()).await?;
    ensure!(alone.is_err(), "a member without quorum sent a progress notification: {alone:?}");
    Ok(())
}

fn watch_request(request: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(request) }
}

/// A backup restores into a new cluster with the revision bumped.
async fn snapshot_restores() -> anyhow::Result<()> {
    let members = start_three_members()?;
    let endpoint = members.endpoint(1);
    eventually("a first write", async || put(&endpoint, "kept/0", "x").await).await?;
    for n in 1..30 {
        put(&endpoint, &format!("kept/{n}"), "x").await?;
    }
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("backup");
    let data = dir.path().join("data");
    let file = file.display().to_string();
    let data = format!("data_dir={}", data.display());
    let tool = integration_tests::binary_path("ironclad-store")?.display().to_string();
    // Save a snapshot with etcdctl, if it is installed, and with the store's own CLI.
    if has_etcdctl() {
        etcdctl(&endpoint, &["snapshot", "save", &file])?;
        host::output(&tool, &["snapshot", "verify", &file])?;
        std::fs::remove_file(&file)?;
    }
    let listen = endpoint.rsplit('/').next().unwrap_or(&endpoint);
    let from = format!("client.listen={listen}");
    host::output(&tool, &["snapshot", "save", &file, "--set", &from])?;
    // A truncated backup fails verification.
    let backup = std::fs::read(&file)?;
    std::fs::write(format!("{file}.cut"), &backup[..backup.len() - 1])?;
    let rejected = host::output(&tool, &["snapshot", "verify", &format!("{file}.cut")]);
    ensure!(rejected.is_err(), "a truncated backup passed verification");
    // Restore with a revision bump. Restoring over existing data fails.
    let restore = ["snapshot", "restore", &file, "--raise", "5000", "--set", &data];
    host::output(&tool, &restore)?;
    ensure!(host::output(&tool, &restore).is_err(), "restored over a store");
    drop(members);

    // The restored store has every key and accepts writes.
    let port = integration_tests::ports::reserve()?;
    let listen = format!("client.listen=127.0.0.1:{port}");
    let mut child = std::process::Command::new(&tool)
        .args(["--set", &data, "--set", &listen, "--set", "client.tls=none"])
        .stderr(std::process::Stdio::null())
        .spawn()?;
    let endpoint = format!("http://127.0.0.1:{port}");
    let checked = async {
        let key_count =
            eventually("the restored store responds", async || count(&endpoint, "kept/").await);
        ensure!(key_count.await? == 30, "keys are missing");

        let status = MaintenanceClient::new(channel(&endpoint)?).status(StatusRequest {}).await?;
        let revision = status.into_inner().header.map_or(0, |header| header.revision);
        ensure!(revision > 5000, "revision {revision}");
        put(&endpoint, "kept/new", "x").await
    }
    .await;
    child.kill()?;
    child.wait()?;
    checked
}
