//! A node with a full disk loses no data, reports the problem, and recovers when space is freed.
//!
//! Also holds the fault injection helpers shared by the namespace and Docker tests.
#![allow(clippy::disallowed_methods)] // Test code.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use auth::User;
use auth::cert_dir::{read_pair, write_pair};
use auth::csr::{CertificateRequest, generate_csr};
use auth::identity::AUTHENTICATED;
use auth::pki::{CertKeyPair, CertificateAuthority, LEAF_VALIDITY, Subject};
use client::client::DeleteOptions;
use client::{Client, Patch};
use integration_tests::host::Trial;
use integration_tests::load::{LoadGenerator, expose};
use integration_tests::{Cluster, host};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;
use testkit::wait::{eventually, eventually_within};

use crate::cluster::multi_node::config_map;

const DAY_S: i64 = 86400;
const DISK_MOUNT_OPTIONS: &str = "size=800m,nr_inodes=30000";

/// Time allowed for the cluster to notice that the disk is full or has space again.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(45);

/// Free space below the store's reserve.
pub(crate) const LOW_FREE_BYTES: u64 = 32 << 20;

/// How long the disk stays full: enough for the cluster to react.
const DISK_FULL_DURATION: Duration = Duration::from_secs(12);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_recovers_from_a_full_disk", || {
            on_small_disk(|disk| host::block_on(recovers_from_full_disk(disk)))
        }),
        ("root_restarts_without_free_blocks_or_inodes", || {
            on_small_disk(|disk| host::block_on(restarts_on_exhausted_disk(disk)))
        }),
    ])
}

fn on_small_disk(test: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = dir.path().display().to_string();
    host::output("mount", &["-t", "tmpfs", "-o", DISK_MOUNT_OPTIONS, "disk", &disk])?;
    let result = test(dir.path());
    host::output("umount", &[&disk])?;
    result
}

async fn restarts_on_exhausted_disk(disk: &Path) -> anyhow::Result<()> {
    let cluster = Cluster::from_dir(disk.join("data")).with_args(&["--no-node"]);
    cluster.up()?;
    cluster.client()?.create(&config_map("before")).await?;
    let is_serving = async || Ok(cluster.client()?.get::<ConfigMap>("default", "before").await?);

    // The restarted process reports its saved flags to a log that cannot grow.
    let fill = "fallocate --length $(df --output=avail -B1 $0 | tail -n 1) $0/filler
                ! cat /dev/zero >>$0/data/ironclad.log";
    host::output("sh", &["-c", fill, &disk.to_string_lossy()])?;
    let pid_file = cluster.dir().join("ironclad.pid");
    let crashed = host::read_pid(&pid_file)?;
    host::kill(&[crashed])?;
    eventually("the watchdog restarts the cluster", async || {
        ensure!(host::read_pid(&pid_file)? != crashed);
        is_serving().await
    })
    .await?;

    std::fs::remove_file(disk.join("filler"))?;
    cluster.run_cli(&["down"])?;
    let created = (0..).take_while(|number| File::create(disk.join(format!("{number}"))).is_ok());
    ensure!(created.count() > 0);
    cluster.up()?;
    is_serving().await.map(drop)
}

/// Returns libfaketime variables that shift the clock by `ahead_s` seconds. containerd is
/// unaffected because it bypasses libc.
pub(crate) fn clock_skew_env(ahead_s: i32) -> [String; 4] {
    [
        "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1".into(),
        format!("FAKETIME={ahead_s:+}"),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
        "FAKETIME_DISABLE_SHM=1".into(),
    ]
}

/// Returns a one-year certificate that the CA in `pki` issued `days` days ago.
pub(crate) fn backdated_certificate(
    pki: &Path,
    subject: &Subject,
    days: i64,
) -> anyhow::Result<CertKeyPair> {
    let ca = read_pair(pki, "ca")?.context("no CA")?;
    let issued_at = jiff::Timestamp::now().as_second() - days * DAY_S;
    Ok(CertificateAuthority::load(&ca)?.issue(subject, issued_at, LEAF_VALIDITY)?)
}

/// Replaces the client certificate `name` in `pki` with one for the same user and groups, which the
/// CA in `ca_pki` issued `days` days ago for one year.
pub(crate) fn backdate(ca_pki: &Path, pki: &Path, name: &str, days: i64) -> anyhow::Result<()> {
    let current = read_pair(pki, name)?.context("no certificate")?;
    let mut user = User::from_certificate(&auth::pki::der(&current.cert)?).context("no user")?;
    user.groups.retain(|group| group != AUTHENTICATED);

    let generated = generate_csr(&Subject::client(&user.name, None))?;
    let mut request = CertificateRequest::parse(generated.request.as_bytes())?;
    request.groups = user.groups;

    let ca = CertificateAuthority::load(&read_pair(ca_pki, "ca")?.context("no CA")?)?;
    let issued_at = jiff::Timestamp::now().as_second() - days * DAY_S;
    let cert = ca.sign(&request, &["client auth".to_owned()], issued_at, LEAF_VALIDITY)?;
    Ok(write_pair(pki, name, &CertKeyPair { cert, key: generated.key })?)
}

/// Waits until a certificate is valid for more than 300 days.
pub(crate) async fn wait_for_renewal(certificate: &Path) -> anyhow::Result<()> {
    eventually("the certificate is renewed", async || {
        let not_after =
            auth::pki::validity_period(&std::fs::read_to_string(certificate)?)?.not_after;
        ensure!(not_after > jiff::Timestamp::now().as_second() + 300 * DAY_S, "{certificate:?}");
        Ok(())
    })
    .await
}

/// Checks that only large writes are rejected, and that an object with a finalizer can be deleted.
async fn check_api_on_full_disk(client: &Client) -> anyhow::Result<()> {
    let mut large = config_map("large");
    large.data = Some([("data".to_owned(), "x".repeat(100_000))].into());
    let rejection = client.create(&large).await.err().context("a large write was accepted")?;
    ensure!(rejection.to_string().contains("database space exceeded"), "{rejection}");

    let mut held = config_map("held");
    held.metadata.finalizers = Some(vec!["example.com/hold".to_owned()]);
    client.create(&held).await?;
    client.delete::<ConfigMap>("default", "held", DeleteOptions::default()).await?;
    let release = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    client.patch::<ConfigMap>("default", "held", release).await?;
    ensure!(client.get::<ConfigMap>("default", "held").await.is_err_and(|e| e.is_not_found()));
    Ok(())
}

/// Grows `file` until `leave` bytes of the disk are free.
pub(crate) fn fill(file: &Path, leave: u64) -> anyhow::Result<()> {
    let mut file = File::create(file)?;
    let mut size = 1 << 20;
    while size > 0 {
        let disk = nix::sys::statvfs::fstatvfs(&file)?;
        if leave > 0 && disk.blocks_available() * disk.fragment_size() <= leave {
            break;
        }

        match file.write_all(&vec![0; size]) {
            Err(error) if error.kind() == ErrorKind::StorageFull => size /= 2,
            written => written?,
        }
    }

    Ok(())
}

/// Creates ConfigMaps until one is accepted, and returns its name.
pub(crate) async fn write_until_accepted(client: &Client, prefix: &str) -> anyhow::Result<String> {
    let mut attempt = 0;
    eventually_within(DETECTION_TIMEOUT, &format!("a {prefix} write is accepted"), async || {
        let name = format!("{prefix}-{attempt}");
        attempt += 1;

        client.create(&config_map(&name)).await?;
        Ok(name)
    })
    .await
}

async fn recovers_from_full_disk(disk: &Path) -> anyhow::Result<()> {
    let cluster = Cluster::from_dir(disk.join("cluster"));
    std::fs::create_dir(cluster.dir())?;
    cluster.configure("node-agent", "eviction_pressure_transition_period_s = 5")?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let container = json!({
        "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
        "env": [{"name": "ROUND", "value": "0"}],
    });
    let labels = json!({"app": "web"});
    let deployment = json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels},
            "spec": {"terminationGracePeriodSeconds": 1, "containers": [container]},
        }},
    });
    watcher.create::<Deployment>(deployment).await?;
    watcher.wait_for_ready_pods("web", 2).await?;
    watcher.client.create(&config_map("kept")).await?;

    let load = LoadGenerator::start(&expose(&watcher, "web").await?);
    let fillers = ["most", "rest"].map(|name| disk.join(name));
    fill(&fillers[0], 0)?;
    tokio::time::sleep(DISK_FULL_DURATION).await;

    // Evictions have freed a little.
    fill(&fillers[1], 0)?;
    check_api_on_full_disk(&watcher.client).await?;

    cluster.run_cli(&["restart"])?;
    write_until_accepted(&watcher.client, "restarted").await?;
    fillers.iter().try_for_each(std::fs::remove_file)?;
    write_until_accepted(&watcher.client, "free").await?;

    // After an eviction the Service has no backend, so failures are tolerated.
    let _evicted = load.report("the only node has a full disk, and may evict its pods").await;

    // After recovery, a rollout completes and earlier data is intact.
    let template = &mut watcher.get::<Deployment>("default", "web").context("no deployment")?["spec"]
        ["template"];
    template["spec"]["containers"][0]["env"][0]["value"] = json!("1");

    // The store may notice a write that failed on the full disk only now, and restart once more.
    let patch = json!({"spec": {"template": template}});
    eventually("the Deployment is updated", async || {
        watcher.merge_patch::<Deployment>("web", patch.clone()).await
    })
    .await?;
    watcher.wait_for_rollout("web").await?;
    eventually("the ConfigMap from before the disk was full is readable", async || {
        Ok(watcher.client.get::<ConfigMap>("default", "kept").await?)
    })
    .await?;
    drop(watcher);
    cluster.purge()
}
