//! Node Allocatable: reserved resources, PID limits, QoS cgroup weights and memory pressure
//! eviction.
#![allow(clippy::disallowed_methods)] // Test code.

use anyhow::{Context as _, ensure};
use integration_tests::host::Trial;
use integration_tests::{Cluster, host};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

/// An eviction threshold that any running host is below.
const MEMORY_PRESSURE_SETTINGS: &str = r#"
eviction_hard = { "memory.available" = "99.99%" }
"#;
const SETTINGS: &str = r#"
pod_pids_limit = 30
system_reserved = { cpu = "500m", memory = "1Gi" }
"#;
const GIB: i64 = 1 << 30;

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![(
        "root_node_enforces_allocatable",
        || host::block_on(enforces_allocatable()),
    )])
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

/// Reads the cgroup v1 or v2 control file of the cgroup `name` under the cluster's root.
fn read_cgroup_value(cluster: &Cluster, name: &str, files: [&str; 2]) -> anyhow::Result<i64> {
    let cluster_name = cluster.dir().file_name().context("a name")?.to_string_lossy().into_owned();
    let groups = host::cgroups(std::slice::from_ref(&cluster_name)).into_iter();
    let groups = groups
        .filter(|dir| dir.file_name().is_some_and(|n| n.to_string_lossy().contains(&cluster_name)));
    let files = groups.flat_map(|dir| files.map(|file| dir.join(name).join(file)));
    let text = files.filter_map(|file| std::fs::read_to_string(file).ok()).next();

    Ok(text.with_context(|| format!("{name:?} has no such file"))?.trim().parse()?)
}

async fn enforces_allocatable() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.configure("node-agent", SETTINGS)?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    // Allocatable is capacity minus the reservation and, for memory, the 100 MiB eviction
    // threshold.
    let node = watcher.get::<Node>("", "n1").context("no node")?;
    let quantity = |list: &str, name: &str| {
        apimachinery::quantity::Quantity::parse(node["status"][list][name].as_str()?).ok()
    };
    let capacity_and_allocatable =
        |name: &str| Some((quantity("capacity", name)?, quantity("allocatable", name)?));
    let (capacity, allocatable) = capacity_and_allocatable("cpu").context("no cpu")?;
    ensure!(capacity.milli_value() - allocatable.milli_value() == 500, "{}", node["status"]);
    let (capacity, allocatable) = capacity_and_allocatable("memory").context("no memory")?;
    ensure!(capacity.value() - allocatable.value() == GIB + (100 << 20), "{}", node["status"]);

    // A pod that keeps forking stops at the PID limit.
    watcher.create::<Pod>(pod("forks", &["/demo", "fork"], &json!({}))).await?;
    watcher
        .create::<Pod>(pod(
            "modest",
            &["/demo", "sleep", "600"],
            &json!({"requests": {"cpu": "100m"}}),
        ))
        .await?;
    let fork_output = watcher.wait_for("the limit is reached", |watcher| {
        let pod = watcher.get::<Pod>("default", "forks")?;
        cluster.container_log(&pod, "c").ok().filter(|text| text.contains("processes"))
    });
    let fork_output = fork_output.await?;
    let count: u32 = fork_output.split(' ').next().unwrap_or_default().parse()?;

    // The runtime uses a PID in the cgroup while it starts the container.
    ensure!((25..=30).contains(&count), "{count} processes, of 30 that it may have");
    watcher.wait_for_ready_pods("modest", 1).await?;

    // CPU weights of BestEffort pods, Burstable pods and all pods.
    let shares = |name: &str| read_cgroup_value(&cluster, name, ["cpu.shares", "cpu.weight"]);
    let best_effort = shares("besteffort")?;
    let burstable = shares("burstable")?;
    let total = shares("")?;
    ensure!(
        best_effort < burstable && burstable < total,
        "weights of {best_effort}, {burstable} and {total}"
    );
    let memory_limit = read_cgroup_value(&cluster, "", ["memory.limit_in_bytes", "memory.max"])?;
    ensure!(
        capacity.value() - memory_limit == GIB,
        "pods may have {memory_limit} bytes of {}",
        capacity.value()
    );

    // Restart under memory pressure. A running pod is evicted and a new one is rejected.
    drop(watcher);
    cluster.kill()?;
    cluster.configure("node-agent", MEMORY_PRESSURE_SETTINGS)?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let wait_for_eviction = async |name: &str, message: &str| {
        watcher
            .wait_for(&format!("{name}: {message}"), |watcher| {
                let pod = watcher.get::<Pod>("default", name)?;
                let status = &pod["status"];
                let has_message =
                    status["message"].as_str().is_some_and(|text| text.starts_with(message));
                (status["reason"] == "Evicted" && has_message).then_some(())
            })
            .await
    };
    wait_for_eviction("forks", "The node was low on resource: memory. ").await?;
    watcher.create::<Pod>(pod("late", &["/demo", "sleep", "600"], &json!({}))).await?;
    wait_for_eviction("late", "Pod was rejected: The node had condition: [MemoryPressure]. ")
        .await?;
    watcher
        .wait_for("the node reports MemoryPressure", |watcher| {
            let node = watcher.get::<Node>("", "n1")?;
            let conditions = node["status"]["conditions"].as_array()?;
            let is_memory_pressure =
                |c: &Value| c["type"] == "MemoryPressure" && c["status"] == "True";
            conditions.iter().any(is_memory_pressure).then_some(())
        })
        .await?;
    drop(watcher);
    cluster.purge()
}
