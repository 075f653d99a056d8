//! Starts a single-member etcd or store for differential tests. Both are killed when dropped.
#![allow(clippy::disallowed_methods)] // Test code.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use testkit::wait::eventually;
use wire::etcdserverpb::RangeRequest;
use wire::etcdserverpb::kv_client::KvClient;

use crate::binary_path;

/// Returns whether `etcd` and `etcdctl` are installed.
#[must_use]
pub fn is_installed() -> bool {
    crate::host::command_succeeds("etcd", &["--version"])
        && crate::host::command_succeeds("etcdctl", &["version"])
}

/// A process that is killed when dropped.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ended = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// Starts etcd with its data under `dir` and returns its endpoint once it serves reads.
///
/// # Errors
///
/// Fails if it does not start.
pub async fn start_etcd(dir: &Path) -> anyhow::Result<(ChildGuard, String)> {
    let client = format!("http://127.0.0.1:{}", crate::ports::reserve()?);
    let peer = format!("http://127.0.0.1:{}", crate::ports::reserve()?);

    let child = Command::new("etcd")
        .arg("--data-dir")
        .arg(dir.join("etcd"))
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("default={peer}")])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(dir.join("etcd.log"))?)
        .spawn()
        .context("etcd")?;

    let running = ChildGuard(child);
    eventually("etcd responds", async || check_serving(&client).await).await?;
    Ok((running, client))
}

/// Starts a store with the data directory setting `data` and returns its endpoint without waiting.
/// It logs to `store.log` in `dir`.
///
/// # Errors
///
/// Fails if it cannot be spawned.
pub fn start_store(dir: &Path, data: &str) -> anyhow::Result<(ChildGuard, String)> {
    let port = crate::ports::reserve()?;
    let listen = format!("client.listen=127.0.0.1:{port}");
    let child = Command::new(binary_path("ironclad-store")?)
        .args(["--set", data, "--set", &listen])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(dir.join("store.log"))?)
        .spawn()?;
    Ok((ChildGuard(child), format!("http://127.0.0.1:{port}")))
}

/// Checks that a server serves a read.
///
/// # Errors
///
/// Fails if the read fails.
pub async fn check_serving(endpoint: &str) -> anyhow::Result<()> {
    let mut client = KvClient::new(daemon::net::channel::connect(endpoint, None)?);
    client.range(RangeRequest { key: "x".into(), ..RangeRequest::default() }).await?;
    Ok(())
}
