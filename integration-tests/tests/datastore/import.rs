//! `ironclad-store import` copies the data of a real etcd.
#![allow(clippy::disallowed_methods)] // Test code.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use integration_tests::etcd::{self, ChildGuard, start_store};
use integration_tests::host::Trial;
use integration_tests::store_cluster::etcdctl;
use integration_tests::{binary_path, check_log, host};
use testkit::wait::eventually;
use wire::etcdserverpb::auth_client::AuthClient;
use wire::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use wire::etcdserverpb::kv_client::KvClient;
use wire::etcdserverpb::lease_client::LeaseClient;
use wire::etcdserverpb::request_op::Request as Operation;
use wire::etcdserverpb::watch_client::WatchClient;
use wire::etcdserverpb::watch_request::RequestUnion;
use wire::etcdserverpb::{
    AuthenticateRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};

const KEYS: usize = 3000;

/// Writes per transaction. etcd allows 128.
const WRITES: usize = 100;
/// Each lease's ID and TTL in seconds.
const LEASES: [(i64, i64); 3] = [(0x11, 600), (0x22, 3600), (0x33, 100_000)];

pub(crate) fn trials() -> Vec<Trial> {
    let trial = |name: &str, test: fn() -> anyhow::Result<()>| {
        host::trial(name, test).requires("etcd", etcd::is_installed())
    };

    vec![
        trial("store_imports_the_data_of_an_etcd", || host::block_on(imports_keys_and_leases())),
        trial("store_imports_the_users_of_an_etcd", || host::block_on(imports_users())),
    ]
}

fn run_store_cli(args: &[&str]) -> anyhow::Result<String> {
    host::output(&binary_path("ironclad-store")?.display().to_string(), args)
}

fn channel(endpoint: &str) -> anyhow::Result<daemon::Channel> {
    daemon::net::channel::connect(endpoint, None)
}

fn put(key: String, value: &[u8], lease: i64) -> PutRequest {
    let key = Bytes::from(key);
    let value = Bytes::copy_from_slice(value);
    PutRequest { key, value, lease, ..PutRequest::default() }
}

async fn range_all(endpoint: &str) -> anyhow::Result<RangeResponse> {
    let zero = Bytes::from_static(&[0]);
    let request = RangeRequest { key: zero.clone(), range_end: zero, ..RangeRequest::default() };
    let mut client = KvClient::new(channel(endpoint)?).max_decoding_message_size(usize::MAX);
    Ok(client.range(request).await?.into_inner())
}

/// Returns each lease's ID and granted TTL.
async fn leases(endpoint: &str) -> anyhow::Result<Vec<(i64, i64)>> {
    let mut client = LeaseClient::new(channel(endpoint)?);
    let listed = client.lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
    let mut granted = Vec::new();

    for lease in listed {
        let request = LeaseTimeToLiveRequest { id: lease.id, keys: false };
        let response = client.lease_time_to_live(request).await?.into_inner();
        ensure!(response.ttl > 0 && response.ttl <= response.granted_ttl, "{response:?}");
        granted.push((response.id, response.granted_ttl));
    }

    granted.sort_unstable();
    Ok(granted)
}

/// Writes a mix of keys: overwritten, transactional, leased, large, empty and deleted.
async fn fill(endpoint: &str) -> anyhow::Result<()> {
    let mut lease = LeaseClient::new(channel(endpoint)?);
    for (id, ttl) in LEASES {
        lease.lease_grant(LeaseGrantRequest { id, ttl }).await?;
    }

    let mut kv = KvClient::new(channel(endpoint)?);
    let indices: Vec<usize> = (0..KEYS).collect();
    for batch in indices.chunks(WRITES) {
        let operation = |n: &usize| {
            let lease = LEASES.get(n % 7).map_or(0, |(id, _)| *id);
            let put = put(format!("/registry/pods/{n:05}"), &[b'v'; 200], lease);
            RequestOp { request: Some(Operation::RequestPut(put)) }
        };

        let success = batch.iter().map(operation).collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
    }

    for n in 0..200 {
        kv.put(put(format!("/registry/pods/{:05}", n % 50), &[b'w'; 10], 0)).await?;
    }

    kv.put(put("large".into(), &[7; 1 << 20], 0)).await?;
    kv.put(put("empty".into(), &[], LEASES[0].0)).await?;

    let key = "/registry/pods/01".into();
    let range_end = "/registry/pods/02".into();
    kv.delete_range(DeleteRangeRequest { key, range_end, prev_kv: false }).await?;

    // Recreate a deleted key, so that its version restarts at 1.
    kv.put(put("/registry/pods/01000".into(), b"again", 0)).await?;
    let key = Bytes::from_static(b"/registry/pods/02000");
    kv.delete_range(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }).await?;
    Ok(())
}

async fn imports_keys_and_leases() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (source, from) = etcd::start_etcd(dir.path()).await?;
    fill(&from).await?;
    let data = format!("data_dir={}", dir.path().join("data").display());
    check_interrupted_import(dir.path(), &data).await?;
    run_store_cli(&["import", "--from", &from, "--set", &data])?;
    let second_import = run_store_cli(&["import", "--from", &from, "--set", &data]);
    ensure!(second_import.is_err(), "imported over a store");
    let before = range_all(&from).await?;
    let lease_ttls = leases(&from).await?;
    drop(source);

    // Keys and leases are identical, and the revision has advanced by one.
    let (_store, endpoint) = start_store(dir.path(), &data)?;
    let after = eventually("the store responds", async || range_all(&endpoint).await).await?;
    let revision = |r: &RangeResponse| r.header.as_ref().map_or(0, |header| header.revision);
    let old = revision(&before);
    let new = revision(&after);
    ensure!(before.kvs.len() == KEYS + 2 - 1000, "{} keys to import", before.kvs.len());
    ensure!(before.kvs == after.kvs, "the imported keys differ");
    ensure!(new == old + 1, "revision {new} after {old}");
    ensure!(
        lease_ttls == LEASES && leases(&endpoint).await? == lease_ttls,
        "the imported leases differ"
    );

    // A watch cannot resume from the old revision, only from the next one.
    let watch = |start_revision: i64| WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "new".into(),
            start_revision,
            ..WatchCreateRequest::default()
        })),
    };
    let mut client = WatchClient::new(channel(&endpoint)?);
    let (requests, request) = tokio::sync::mpsc::channel(2);
    requests.send(watch(old)).await?;
    let request = tokio_stream::wrappers::ReceiverStream::new(request);
    let mut responses = client.watch(request).await?.into_inner();
    ensure!(responses.message().await?.is_some_and(|m| m.created), "the watch does not begin");
    let cancellation = responses.message().await?.context("no end")?;
    ensure!(cancellation.canceled && cancellation.compact_revision == new, "{cancellation:?}");
    requests.send(watch(new)).await?;
    ensure!(responses.message().await?.is_some_and(|m| m.created), "the watch does not begin");

    // Revisions and versions continue from the imported values.
    let mut kv = KvClient::new(channel(&endpoint)?);
    let is_fifth = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Version.into(),
        key: "/registry/pods/00000".into(),
        target_union: Some(TargetUnion::Version(5)),
        ..Compare::default()
    };
    let success =
        vec![RequestOp { request: Some(Operation::RequestPut(put("new".into(), b"", 0))) }];
    let txn = TxnRequest { compare: vec![is_fifth], success, ..TxnRequest::default() };
    ensure!(kv.txn(txn).await?.into_inner().succeeded, "a version is another");
    let event = responses.message().await?.context("no event")?;
    let mod_revision = event.events.first().and_then(|e| e.kv.as_ref()).map(|kv| kv.mod_revision);
    ensure!(mod_revision == Some(new + 1), "{event:?}");
    check_log(&std::fs::read_to_string(dir.path().join("store.log"))?, &[])
}

/// After a killed import, the store refuses to start and the import can be retried.
async fn check_interrupted_import(dir: &Path, data: &str) -> anyhow::Result<()> {
    // A source that accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let from = format!("http://{}", silent.local_addr()?);
    let mut import = ChildGuard(
        Command::new(binary_path("ironclad-store")?)
            .args(["import", "--from", &from, "--set", data])
            .stdin(Stdio::null())
            .spawn()?,
    );

    eventually("the import has begun", async || {
        ensure!(dir.join("data/incomplete").exists(), "not yet");
        Ok(())
    })
    .await?;

    import.0.kill()?;
    import.0.wait()?;

    let (mut store, _) = start_store(dir, data)?;
    let status =
        eventually("the store exits", async || store.0.try_wait()?.context("running")).await?;
    ensure!(!status.success(), "the store started on an incomplete import");

    let log = std::fs::read_to_string(dir.join("store.log"))?;
    ensure!(
        log.contains("did not finish; run it again"),
        "the log does not give the reason:\n{log}"
    );

    Ok(())
}

async fn imports_users() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (source, from) = etcd::start_etcd(dir.path()).await?;
    let ctl = |args: &[&str]| etcdctl(&from, args);
    // Set up users and a role in etcd, and enable authentication.
    ctl(&["put", "/app/a", "1"])?;
    ctl(&["user", "add", "root:secret"])?;
    ctl(&["user", "grant-role", "root", "root"])?;
    ctl(&["user", "add", "app:other"])?;
    ctl(&["role", "add", "reader"])?;
    ctl(&["role", "grant-permission", "reader", "read", "/app/", "/app0"])?;
    ctl(&["user", "grant-role", "app", "reader"])?;
    ctl(&["auth", "enable"])?;

    let data = format!("data_dir={}", dir.path().join("data").display());
    let password = dir.path().join("password");
    std::fs::write(&password, "wrong\n")?;
    let password_file = password.display().to_string();
    let expect_rejected = |args: &[&str], expected: &str| {
        let full_args = [&["import", "--from", &from, "--set", &data], args].concat();
        let output = run_store_cli(&full_args)
            .err()
            .map(|error| format!("{error:#}"))
            .context("the import was not rejected")?;
        ensure!(output.contains(expected), "{args:?}: {output}");

        Ok(())
    };
    // The import needs root's password, and `--without-passwords` because other passwords are lost.
    expect_rejected(&[], "--user and --password-file")?;
    let login = ["--user", "root", "--password-file", &password_file];
    expect_rejected(&login, "log in as root: etcdserver: authentication failed")?;
    std::fs::write(&password, "secret\n")?;
    expect_rejected(&login, "need new ones: app;")?;
    run_store_cli(
        &[&["import", "--from", &from, "--set", &data, "--without-passwords"], &login[..]].concat(),
    )?;
    drop(source);

    // Roles and data are imported, but only root can log in.
    let (_store, endpoint) = start_store(dir.path(), &data)?;
    let log_in = async |name: &str, password: &str| {
        let name = name.to_owned();
        let password = password.to_owned();
        let mut client = AuthClient::new(channel(&endpoint)?);
        let response = client.authenticate(AuthenticateRequest { name, password }).await?;
        anyhow::Ok(response.into_inner().token)
    };
    eventually("root logs in", async || log_in("root", "secret").await).await?;
    ensure!(log_in("app", "other").await.is_err(), "a password was imported unexpectedly");
    ensure!(log_in("app", "").await.is_err(), "an empty password was accepted");
    ensure!(range_all(&endpoint).await.is_err(), "an unauthenticated read succeeded");
    let as_root = |args: &[&str]| etcdctl(&endpoint, &[&["--user=root:secret"], args].concat());
    let role = as_root(&["role", "get", "reader"])?.concat().concat();
    ensure!(role.contains("[/app/, /app0)") || role.contains("[/app//app0)"), "{role}");
    let user = as_root(&["user", "get", "app"])?.concat().concat();
    ensure!(user.contains("Roles: reader"), "{user}");
    let read = as_root(&["get", "/app/a"])?.concat();
    ensure!(read == ["/app/a", "1"], "{read:?}");
    Ok(())
}
