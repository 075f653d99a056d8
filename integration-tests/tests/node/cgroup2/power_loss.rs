//! The machine loses its power with pods on it. When it is back, so is all that the cluster had taken note of, and what should run
//! runs.

use anyhow::{Context as _, ensure};
use integration_tests::{Cluster, Seen, container, host, vm};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod};
use serde_json::json;

const NOTES: usize = 20;
const JUMP_S: i64 = 3600;

/// Moves the machine's clock by so many seconds.
fn set_clock(seconds: i64) -> anyhow::Result<()> {
    let now = jiff::Timestamp::now().as_second();
    host::output("date", &["-s", &format!("@{}", now + seconds)]).map(drop)
}

/// Has a pod write to its volume and go on running; the power goes right after the last note was taken.
pub(crate) async fn before(seen: Seen) -> anyhow::Result<()> {
    let claim = json!({
        "metadata": {"name": "files", "namespace": "default"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });
    seen.create::<PersistentVolumeClaim>(claim).await?;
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
    seen.create::<Deployment>(deployment).await?;
    seen.ready_pods("web", 1).await?;
    for n in 0..NOTES {
        let note = json!({"metadata": {"name": format!("note-{n}"), "namespace": "default"}});
        seen.create::<ConfigMap>(note).await?;
    }
    vm::cut_power()
}

/// What there has to be when the power is back.
pub(crate) async fn after(cluster: &Cluster) -> anyhow::Result<()> {
    let seen = cluster.seen().await?;
    for n in 0..NOTES {
        let name = format!("note-{n}");
        seen.client.get::<ConfigMap>("default", &name).await.context(name)?;
    }
    seen.until("the pod runs again", |seen| {
        let pods = seen.pods("web");
        let again =
            |pod| integration_tests::ready(pod) && container(pod, "web")["restartCount"] == 1;
        (pods.len() == 1 && pods.iter().all(again)).then_some(())
    })
    .await?;
    // Image and volume are as they were; and it takes no harm from a clock that jumps.
    set_clock(JUMP_S)?;
    let mut new = super::pod("new", &json!({}), &["/demo", "write", "/files/word", "there"]);
    new["spec"]["volumes"] =
        json!([{"name": "files", "persistentVolumeClaim": {"claimName": "files"}}]);
    new["spec"]["containers"][0]["volumeMounts"] =
        json!([{"name": "files", "mountPath": "/files"}]);
    seen.create::<Pod>(new).await?;
    seen.ended("new").await?;
    set_clock(-JUMP_S)?;
    // Those that are to run once have ended with the machine, and what they had to themselves is free.
    seen.until("pods that are not started again have failed", |seen| {
        let phase = |name: &str| Some(seen.one::<Pod>("default", name)?["status"]["phase"].clone());
        (phase("guaranteed")? == "Failed" && phase("left")? == "Failed").then_some(())
    })
    .await?;
    let pins = std::fs::read_to_string(cluster.dir().join("node/pins.json"))?;
    ensure!(pins == "{}", "still given away: {pins}");
    drop(seen);
    leaves_nothing(cluster)
}

/// Removes the cluster, and looks whether something of it is left.
pub(crate) fn leaves_nothing(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.purge()?;
    let left = host::cgroups(&["pod".to_owned()]);
    ensure!(left.is_empty(), "cgroups are left: {left:?}");
    let mounts = std::fs::read_to_string("/proc/mounts")?;
    let dir = cluster.dir().display().to_string();
    ensure!(!mounts.contains("nfs4") && !mounts.contains(&dir), "mounts are left: {mounts}");
    Ok(())
}
