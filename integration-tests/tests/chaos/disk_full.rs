//! A node whose disk is full loses nothing, says what is wrong, and goes on by itself when there is room again.
//!
//! Also the faults that tests in namespaces and in the lab have in common.
#![allow(clippy::disallowed_methods)] // a test as a whole

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use auth::pki::{Authority, LEAF_LIFE, Pair, Subject};
use client::Client;
use integration_tests::load::{Load, expose};
use integration_tests::store_cluster::soon;
use integration_tests::{Cluster, host};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use libtest_mimic::Trial;
use serde_json::json;

use crate::cluster::multi_node::map;

const DAY_S: i64 = 86400;
const DISK: &str = "size=400m";
/// How long the cluster may take to notice that there is room, or none.
const NOTICED: Duration = Duration::from_secs(45);
/// Less than the store wants to be free.
const LITTLE_BYTES: u64 = 32 << 20;
/// Long enough for a failed process to begin anew on a full disk, and for the cluster to have something to say.
const FULL: Duration = Duration::from_secs(12);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_outlives_a_full_disk", || {
        let dir = tempfile::tempdir()?;
        let disk = dir.path().display().to_string();
        host::output("mount", &["-t", "tmpfs", "-o", DISK, "disk", &disk])?;
        let ended = host::block_on(full_disk(dir.path()));
        host::output("umount", &[&disk])?;
        ended
    })])
}

/// Variables that put a clock so many seconds ahead. Only for our daemons: containerd asks the kernel itself.
pub(crate) fn wrong_clock(ahead_s: i32) -> [String; 4] {
    [
        "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1".into(),
        format!("FAKETIME={ahead_s:+}"),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
        "FAKETIME_DISABLE_SHM=1".into(),
    ]
}

/// A certificate for a year, which the authority in `pki` gave so many days ago.
pub(crate) fn aged(pki: &Path, subject: &Subject, days: i64) -> anyhow::Result<Pair> {
    let authority = auth::cert_dir::read_pair(pki, "ca")?.context("no authority")?;
    let then = jiff::Timestamp::now().as_second() - days * DAY_S;
    Ok(Authority::load(&authority)?.issue(subject, then, LEAF_LIFE)?)
}

/// Waits until a certificate has most of its year before it.
pub(crate) async fn renewed(certificate: &Path) -> anyhow::Result<()> {
    soon("the certificate is renewed", async || {
        let (_, until) = auth::pki::life(&std::fs::read_to_string(certificate)?)?;
        ensure!(until > jiff::Timestamp::now().as_second() + 300 * DAY_S, "{certificate:?}");
        Ok(())
    })
    .await
}

/// Lets a file take most of a store's disk, and waits until writes are refused for that reason.
pub(crate) async fn crowd_out(client: &Client, filler: &Path) -> anyhow::Result<()> {
    fill(filler, LITTLE_BYTES)?;
    let refusal = written(client, "full", false).await?;
    ensure!(refusal.contains("database space exceeded"), "refused with {refusal}");
    Ok(())
}

/// Writes until there is only so much room, in bytes.
fn fill(file: &Path, leave: u64) -> anyhow::Result<()> {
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

/// Writes notes until one is taken, or one is refused, and returns its name or the refusal.
pub(crate) async fn written(client: &Client, prefix: &str, taken: bool) -> anyhow::Result<String> {
    let deadline = Instant::now() + NOTICED;
    for n in 0.. {
        let name = format!("{prefix}-{n}");
        match client.create(&map(&name)).await.map(drop).map_err(anyhow::Error::from) {
            Ok(()) if taken => return Ok(name),
            Err(error) if !taken => return Ok(format!("{error:#}")),
            result => ensure!(Instant::now() < deadline, "{prefix}: still {result:?}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(String::new())
}

async fn full_disk(disk: &Path) -> anyhow::Result<()> {
    let cluster = Cluster::of(disk.join("cluster"));
    std::fs::create_dir(cluster.dir())?;
    std::fs::write(
        cluster.dir().join("node-agent.toml"),
        "eviction_pressure_transition_period_s = 5",
    )?;
    cluster.up()?;
    let seen = cluster.seen().await?;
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
    seen.create::<Deployment>(deployment).await?;
    seen.ready_pods("web", 2).await?;
    seen.client.create(&map("kept")).await?;

    let load = Load::start(&expose(&seen, "web").await?);
    let fillers = ["most", "rest"].map(|name| disk.join(name));
    crowd_out(&seen.client, &fillers[0]).await?;
    // Now the store cannot go on at all, and its process begins anew until it can.
    fill(&fillers[1], 0)?;
    tokio::time::sleep(FULL).await;
    fillers.iter().try_for_each(std::fs::remove_file)?;
    written(&seen.client, "free", true).await?;
    // Then the Service has no healthy backend.
    let _evicted = load.report("the only node has a full disk, and may evict its pods").await;

    let template =
        &mut seen.one::<Deployment>("default", "web").context("no deployment")?["spec"]["template"];
    template["spec"]["containers"][0]["env"][0]["value"] = json!("1");
    seen.merge::<Deployment>("web", json!({"spec": {"template": template}})).await?;
    seen.rolled_out("web").await?;
    seen.client.get::<ConfigMap>("default", "kept").await.context("what was written before")?;
    drop(seen);
    cluster.purge()
}
