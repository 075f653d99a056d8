//! Power loss with running pods: after the reboot, acknowledged writes are intact and pods restart.

use anyhow::{Context as _, ensure};
use integration_tests::{Cluster, ClusterWatcher, container_status, host, vm};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use serde_json::json;

const CONFIG_MAPS: usize = 20;
const CLOCK_JUMP_SECONDS: i64 = 3600;

/// Shifts the system clock by `seconds`.
fn shift_clock(seconds: i64) -> anyhow::Result<()> {
    let now = jiff::Timestamp::now().as_second();
    host::output("date", &["-s", &format!("@{}", now + seconds)]).map(drop)
}

/// Starts a pod with a volume, then cuts the power right after the last acknowledged write.
pub(crate) async fn write_then_cut_power(watcher: ClusterWatcher) -> anyhow::Result<()> {
    let claim = json!({
        "metadata": {"name": "files", "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });
    watcher.create::<PersistentVolumeClaim>(claim).await?;

    let mut template = super::pod("web", &json!({}), &["/demo", "sleep", "600"]);
    let files = json!([{"name": "files", "mountPath": "/files"}]);
    template["metadata"] = json!({"labels": {"app": "web"}});
    template["spec"]["restartPolicy"] = json!("Always");
    template["spec"]["containers"][0]["volumeMounts"] = files;
    template["spec"]["volumes"] =
        json!([{"name": "files", "persistentVolumeClaim": {"claimName": "files"}}]);

    let deployment = json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template},
    });
    watcher.create::<Deployment>(deployment).await?;
    watcher.wait_for_ready_pods("web", 1).await?;

    for n in 0..CONFIG_MAPS {
        let config_map = json!({"metadata": {"name": format!("note-{n}"), "namespace": "default"}});
        watcher.create::<ConfigMap>(config_map).await?;
    }

    vm::cut_power()
}

/// Checks the cluster after the reboot.
pub(crate) async fn check_recovery(cluster: &Cluster) -> anyhow::Result<()> {
    let watcher = cluster.watcher().await?;
    for n in 0..CONFIG_MAPS {
        let name = format!("note-{n}");
        watcher.client.get::<ConfigMap>("default", &name).await.context(name)?;
    }

    watcher
        .wait_for("the pod runs again", |watcher| {
            let pods = watcher.pods("web");
            let has_restarted = |pod| {
                integration_tests::is_ready(pod)
                    && container_status(pod, "web")["restartCount"] == 1
            };
            (pods.len() == 1 && pods.iter().all(has_restarted)).then_some(())
        })
        .await?;

    // The image and volume are intact, and a clock jump does no harm.
    shift_clock(CLOCK_JUMP_SECONDS)?;
    let mut new = super::pod("new", &json!({}), &["/demo", "write", "/files/word", "there"]);
    new["spec"]["volumes"] =
        json!([{"name": "files", "persistentVolumeClaim": {"claimName": "files"}}]);
    new["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "files", "mountPath": "/files"}]);
    watcher.create::<Pod>(new).await?;
    watcher.wait_for_success("new").await?;
    shift_clock(-CLOCK_JUMP_SECONDS)?;

    // Pods with `restartPolicy: Never` have failed, and their exclusive CPUs are released.
    watcher
        .wait_for("pods that are not started again have failed", |watcher| {
            let phase =
                |name: &str| Some(watcher.get::<Pod>("default", name)?["status"]["phase"].clone());
            (phase("guaranteed")? == "Failed" && phase("left")? == "Failed").then_some(())
        })
        .await?;

    let pins = std::fs::read_to_string(cluster.dir().join("node/pins.json"))?;
    ensure!(pins == "{}", "CPUs or memory are still pinned: {pins}");
    drop(watcher);
    check_clean_purge(cluster)
}

/// Purges the cluster and checks that no cgroups or mounts remain.
pub(crate) fn check_clean_purge(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.purge()?;
    let left = host::cgroups(&["pod".to_owned()]);
    ensure!(left.is_empty(), "cgroups are left: {left:?}");

    let mounts = std::fs::read_to_string("/proc/mounts")?;
    let dir = cluster.dir().display().to_string();
    ensure!(!mounts.contains("nfs4") && !mounts.contains(&dir), "mounts are left: {mounts}");
    Ok(())
}
