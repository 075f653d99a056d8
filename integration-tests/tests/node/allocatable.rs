//! A node keeps a part of itself from pods: they get no more than the rest, and go when it runs short.
#![allow(clippy::disallowed_methods)] // a test as a whole

use anyhow::{Context as _, ensure};
use integration_tests::{Cluster, host};
use k8s_openapi::api::core::v1::{Node, Pod};
use libtest_mimic::Trial;
use serde_json::{Value, json};

/// More memory than a machine has available while something runs on it.
const SHORT: &str = r#"
eviction_hard = { "memory.available" = "99.99%" }
"#;
const SETTINGS: &str = r#"
pod_pids_limit = 30
system_reserved = { cpu = "500m", memory = "1Gi" }
"#;
const GIB: i64 = 1 << 30;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![("root_node_keeps_a_part_for_itself", || host::block_on(reserve()))])
}

fn pod(name: &str, command: &[&str], resources: &Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "default", "labels": {"app": name}}, "spec": {
        "nodeName": "n1", "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "c", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
            "command": command, "resources": resources,
        }],
    }})
}

/// The value in one of the files (of either version) that the cgroup of this name has, below the cluster's.
fn says(cluster: &Cluster, name: &str, files: [&str; 2]) -> anyhow::Result<i64> {
    let own = cluster.dir().file_name().context("a name")?.to_string_lossy().into_owned();
    let groups = host::cgroups(std::slice::from_ref(&own)).into_iter();
    let groups =
        groups.filter(|dir| dir.file_name().is_some_and(|n| n.to_string_lossy().contains(&own)));
    let files = groups.flat_map(|dir| files.map(|file| dir.join(name).join(file)));
    let text = files.filter_map(|file| std::fs::read_to_string(file).ok()).next();
    Ok(text.with_context(|| format!("{name:?} has no such file"))?.trim().parse()?)
}

async fn reserve() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    let settings = cluster.dir().join("node-agent.toml");
    std::fs::write(&settings, SETTINGS)?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    let node = seen.one::<Node>("", "n1").context("no node")?;
    let of = |list: &str, name: &str| {
        apimachinery::quantity::Quantity::parse(node["status"][list][name].as_str()?).ok()
    };
    let kept = |name: &str| Some((of("capacity", name)?, of("allocatable", name)?));
    let (all, left) = kept("cpu").context("no cpu")?;
    ensure!(all.milli_value() - left.milli_value() == 500, "{}", node["status"]);
    let (all, left) = kept("memory").context("no memory")?;
    ensure!(all.value() - left.value() == GIB + (100 << 20), "{}", node["status"]);

    seen.create::<Pod>(pod("forks", &["/demo", "fork"], &json!({}))).await?;
    seen.create::<Pod>(pod(
        "modest",
        &["/demo", "sleep", "600"],
        &json!({"requests": {"cpu": "100m"}}),
    ))
    .await?;
    let counted = seen.until("the limit is reached", |seen| {
        let pod = seen.one::<Pod>("default", "forks")?;
        cluster.printed(&pod, "c").ok().filter(|text| text.contains("processes"))
    });
    let counted = counted.await?;
    let count: u32 = counted.split(' ').next().unwrap_or_default().parse()?;
    // The runtime has a thread of its own in there while it starts the container.
    ensure!((25..=30).contains(&count), "{count} processes, of 30 that it may have");
    seen.ready_pods("modest", 1).await?;
    // What BestEffort pods weigh together, what the others do, and all of them.
    let shares = |name: &str| says(&cluster, name, ["cpu.shares", "cpu.weight"]);
    let (idle, asked, whole) = (shares("besteffort")?, shares("burstable")?, shares("")?);
    ensure!(idle < asked && asked < whole, "weights of {idle}, {asked} and {whole}");
    let most = says(&cluster, "", ["memory.limit_in_bytes", "memory.max"])?;
    ensure!(all.value() - most == GIB, "pods may have {most} bytes of {}", all.value());

    drop(seen);
    cluster.kill()?;
    std::fs::write(&settings, SHORT)?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    let failed = async |name: &str, why: &str| {
        seen.until(&format!("{name}: {why}"), |seen| {
            let pod = seen.one::<Pod>("default", name)?;
            let status = &pod["status"];
            let said = status["message"].as_str().is_some_and(|text| text.starts_with(why));
            (status["reason"] == "Evicted" && said).then_some(())
        })
        .await
    };
    failed("forks", "The node was low on resource: memory. ").await?;
    seen.create::<Pod>(pod("late", &["/demo", "sleep", "600"], &json!({}))).await?;
    failed("late", "Pod was rejected: The node had condition: [MemoryPressure]. ").await?;
    seen.until("the node says so", |seen| {
        let node = seen.one::<Node>("", "n1")?;
        let conditions = node["status"]["conditions"].as_array()?;
        let is = |c: &Value| c["type"] == "MemoryPressure" && c["status"] == "True";
        conditions.iter().any(is).then_some(())
    })
    .await?;
    drop(seen);
    cluster.purge()
}
