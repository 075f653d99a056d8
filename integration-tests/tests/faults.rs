//! A node whose disk is full loses nothing, says what is wrong, and goes on by itself when there is room again.
#![allow(clippy::disallowed_methods)] // a test as a whole

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use integration_tests::load::{Load, expose};
use integration_tests::{Cluster, Seen, machine};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::ConfigMap;
use libtest_mimic::Trial;
use serde_json::{Value, json};

const DISK: &str = "size=400m";
/// How long the cluster may take to notice that there is room, or none.
const NOTICED: Duration = Duration::from_secs(45);
/// Less than the store wants to be free.
const LITTLE_BYTES: u64 = 32 << 20;
/// Long enough for a failed process to begin anew on a full disk, and for the cluster to have something to say.
const FULL: Duration = Duration::from_secs(12);

pub(crate) fn trials() -> Vec<Trial> {
    machine::trials(vec![("root_node_outlives_a_full_disk", || {
        let dir = tempfile::tempdir()?;
        let disk = dir.path().display().to_string();
        machine::output("mount", &["-t", "tmpfs", "-o", DISK, "disk", &disk])?;
        let ended = machine::block_on(full_disk(dir.path()));
        machine::output("umount", &[&disk])?;
        ended
    })])
}

fn note(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "data": {"a": "b"}})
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

/// Writes notes until one is taken, or one is refused, and returns the refusal.
async fn written(seen: &Seen, prefix: &str, taken: bool) -> anyhow::Result<String> {
    let deadline = Instant::now() + NOTICED;
    for n in 0.. {
        match seen.create::<ConfigMap>(note(&format!("{prefix}-{n}"))).await {
            Ok(()) if taken => return Ok(String::new()),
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
    seen.create::<ConfigMap>(note("kept")).await?;

    let load = Load::start(&expose(&seen, "web").await?);
    let fillers = ["most", "rest"].map(|name| disk.join(name));
    fill(&fillers[0], LITTLE_BYTES)?;
    let refusal = written(&seen, "full", false).await?;
    ensure!(refusal.contains("database space exceeded"), "refused with {refusal}");
    // Now the store cannot go on at all, and its process begins anew until it can.
    fill(&fillers[1], 0)?;
    tokio::time::sleep(FULL).await;
    fillers.iter().try_for_each(std::fs::remove_file)?;
    written(&seen, "free", true).await?;
    load.report("the only node has a full disk, and may evict its pods").await;

    let template =
        &mut seen.one::<Deployment>("default", "web").context("no deployment")?["spec"]["template"];
    template["spec"]["containers"][0]["env"][0]["value"] = json!("1");
    seen.merge::<Deployment>("web", json!({"spec": {"template": template}})).await?;
    seen.rolled_out("web").await?;
    seen.client.get::<ConfigMap>("default", "kept").await.context("what was written before")?;
    drop(seen);
    cluster.purge()
}
