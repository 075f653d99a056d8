//! Where a node gets images from and for whom, what it runs them with, and what it does when containers end.

use anyhow::{Context as _, ensure};
use client::transport::Delete;
use integration_tests::members::soon;
use integration_tests::{Cluster, Seen, container, machine, uid};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use k8s_openapi::api::node::v1::RuntimeClass;
use libtest_mimic::Trial;
use serde_json::{Value, json};

use crate::kubectl::registry;
use crate::pods::pod;

pub(crate) fn trials() -> Vec<Trial> {
    machine::trials(vec![
        ("root_node_pulls_from_mirrors_for_who_has_the_password", || machine::block_on(pulls())),
        ("root_node_runs_handlers_and_begins_pods_anew", || machine::block_on(lives())),
    ])
}

async fn until(seen: &Seen, name: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    seen.until(name, |seen| {
        seen.one::<Pod>("default", name).filter(|pod| holds(container(pod, "c")))
    })
    .await
}

async fn pulls() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    let served = registry::serve(&machine::images().join("ironclad-demo"), "ann", "secret")?;
    let (mirror, _) = served.split_once('/').context("no host")?;
    let dir = cluster.dir().join("registries");
    std::fs::create_dir_all(dir.join("images.example"))?;
    std::fs::write(
        dir.join("images.example/hosts.toml"),
        format!("server = \"http://{mirror}\"\n[host.\"http://{mirror}\"]"),
    )?;
    std::fs::write(
        cluster.dir().join("node-agent.toml"),
        format!("registries_dir = \"{}\"", dir.display()),
    )?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    for password in ["wrong", "secret"] {
        let logins = json!({"auths": {"*.example": {"username": "ann", "password": password}}});
        let metadata = json!({"name": password, "namespace": "default"});
        seen.create::<Secret>(
            json!({"metadata": metadata, "stringData": {".dockerconfigjson": logins.to_string()}}),
        )
        .await?;
    }
    for (name, secrets, policy, reason) in [
        ("owner", json!([{"name": "wrong"}, {"name": "secret"}]), "IfNotPresent", "Completed"),
        ("friend", json!([{"name": "secret"}]), "Never", "Completed"),
        ("guesser", json!([{"name": "wrong"}]), "IfNotPresent", "ImagePull"),
        ("stranger", json!([]), "Never", "ErrImageNeverPull"),
    ] {
        let mut pod = pod(name, json!({"restartPolicy": "Never", "imagePullSecrets": secrets}));
        pod["spec"]["containers"] = json!([{"name": "c", "image": "images.example/web:1", "imagePullPolicy": policy, "args": ["echo"]}]);
        seen.create::<Pod>(pod).await?;
        until(&seen, name, |c| c["state"].to_string().contains(reason)).await?;
    }
    cluster.check_log(&[])
}

async fn lives() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    // A handler that is named when containerd runs already.
    cluster.kill()?;
    let (program, used) = (cluster.dir().join("own-runtime"), cluster.dir().join("used"));
    std::fs::write(&program, format!("#!/bin/sh\ntouch {}\nexec runc \"$@\"\n", used.display()))?;
    std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    std::fs::write(
        cluster.dir().join("node-agent.toml"),
        format!("runtime_handlers.own = \"{}\"", program.display()),
    )?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    for handler in ["own", "runc"] {
        seen.create::<RuntimeClass>(json!({"metadata": {"name": handler}, "handler": handler}))
            .await?;
        let mounts = json!([{"name": "v", "mountPath": "/v", "subPath": "./below"}]);
        let spec = json!({"runtimeClassName": handler, "restartPolicy": "Never", "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "c", "args": ["write", "/v/file", "text"], "volumeMounts": mounts}]});
        seen.create::<Pod>(pod(handler, spec)).await?;
        let ended = until(&seen, handler, |c| c["state"]["terminated"]["exitCode"] == 0).await?;
        let dir = cluster.dir().join("node/pods").join(uid(&ended));
        let freed = async || {
            (dir.exists() && !dir.join("volumes").exists()).then_some(()).context("it has them")
        };
        soon("a pod that has ended gives up its volumes", freed).await?;
    }
    ensure!(used.exists(), "the handler's program did not run");

    // Its ConfigMap is gone by the time that it begins anew, and is not needed for that.
    seen.create::<ConfigMap>(
        json!({"metadata": {"name": "m", "namespace": "default"}, "data": {"k": "v"}}),
    )
    .await?;
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [137]}}]);
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 0,
        "volumes": [{"name": "v", "configMap": {"name": "m", "items": [{"key": "k", "path": "./k"}]}}],
        "initContainers": [
            {"name": "first", "args": ["cat", "/v/k"], "volumeMounts": [{"name": "v", "mountPath": "/v"}]},
            {"name": "side", "args": ["sleep", "600"], "restartPolicy": "Always", "restartPolicyRules": rules},
        ],
        "containers": [{"name": "c", "args": ["sleep", "600"]}]});
    seen.create::<Pod>(pod("anew", spec)).await?;
    let before = &until(&seen, "anew", |c| c["ready"] == true).await?["status"];
    seen.client.delete::<ConfigMap>("default", "m", Delete::default()).await?;
    let side = before["initContainerStatuses"][1]["containerID"].as_str().context("no sidecar")?;
    for pid in machine::container_processes(side)? {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL)?;
    }
    let after =
        &until(&seen, "anew", |c| c["ready"] == true && c["restartCount"] == 1).await?["status"];
    ensure!(
        after["initContainerStatuses"][0]["restartCount"] == 1 && after["podIP"] == before["podIP"],
        "{after:#}"
    );
    cluster.check_log(&[])
}
