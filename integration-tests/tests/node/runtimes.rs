//! Container runtime features: registry mirrors, image pull credentials, image GC, runtime
//! handlers, restarts and streams.

use anyhow::{Context as _, ensure};
use client::client::DeleteOptions;
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, container_status, host, uid};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use k8s_openapi::api::node::v1::RuntimeClass;
use serde_json::{Value, json};
use testkit::wait::eventually;

use crate::clients::kubectl::registry;
use crate::node::pods::pod;

pub(crate) fn trials() -> Vec<Trial> {
    let mut missing = host::missing_prerequisites();
    missing.extend(host::missing_kubectl());

    host::trials_each(vec![
        (
            host::missing_prerequisites(),
            ("root_node_pulls_from_mirrors_and_verifies_credentials", || {
                host::block_on(pulls_from_mirrors())
            }),
        ),
        (
            host::missing_prerequisites(),
            ("root_node_runs_handlers_and_restarts_all_containers", || {
                host::block_on(runs_handlers_and_restarts())
            }),
        ),
        (
            host::missing_prerequisites(),
            ("root_node_finishes_container_starts_before_it_restarts", || {
                host::block_on(restarts_during_a_container_start("USR1"))
            }),
        ),
        (
            host::missing_prerequisites(),
            ("root_node_repeats_container_starts_after_a_crash", || {
                host::block_on(restarts_during_a_container_start("KILL"))
            }),
        ),
        (
            missing,
            ("root_node_nests_mounts_and_serves_many_streams", || {
                host::block_on(nests_mounts_and_serves_streams())
            }),
        ),
    ])
}

async fn wait_for_container(
    watcher: &ClusterWatcher,
    name: &str,
    condition: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    watcher
        .wait_for(name, |watcher| {
            watcher.get::<Pod>("default", name).filter(|pod| condition(container_status(pod, "c")))
        })
        .await
}

async fn pulls_from_mirrors() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    // Configure an authenticated registry as the mirror of `images.example`.
    let served = registry::serve("ann", "secret")?;
    let (mirror, _) = served.split_once('/').context("no host")?;
    let dir = cluster.dir().join("registries");
    std::fs::create_dir_all(dir.join("images.example"))?;

    std::fs::write(
        dir.join("images.example/hosts.toml"),
        format!("server = \"http://{mirror}\"\n[host.\"http://{mirror}\"]"),
    )?;

    cluster.configure(
        "node-agent",
        &format!(
            "registries_dir = {dir:?}\nimage_minimum_gc_age_s = 0\nimage_maximum_gc_age_s = 1"
        ),
    )?;

    cluster.up()?;
    let watcher = cluster.watcher().await?;
    for password in ["wrong", "secret"] {
        let logins = json!({"auths": {"*.example": {"username": "ann", "password": password}}});
        let metadata = json!({"name": password, "namespace": "default"});
        watcher.create::<Secret>(
            json!({"metadata": metadata, "stringData": {".dockerconfigjson": logins.to_string()}}),
        )
        .await?;
    }

    // Once pulled, the image is available only to pods that have valid credentials for it.
    for (name, secrets, policy, reason) in [
        ("owner", json!([{"name": "wrong"}, {"name": "secret"}]), "IfNotPresent", "Completed"),
        ("friend", json!([{"name": "secret"}]), "Never", "Completed"),
        ("guesser", json!([{"name": "wrong"}]), "IfNotPresent", "ImagePullBackOff"),
        ("stranger", json!([]), "Never", "ErrImageNeverPull"),
    ] {
        let mut pod = pod(name, json!({"restartPolicy": "Never", "imagePullSecrets": secrets}));
        pod["spec"]["containers"] = json!([{"name": "c", "image": "images.example/web:1", "imagePullPolicy": policy, "args": ["echo"]}]);
        watcher.create::<Pod>(pod).await?;
        wait_for_container(&watcher, name, |c| c["state"].to_string().contains(reason)).await?;
    }

    // Image GC removes unused images after the maximum age, but keeps those that cannot be pulled
    // again.
    ensure!(
        cluster.run_cli(&["image", "ls"])?.contains("images.example/web"),
        "it is gone too soon"
    );

    cluster.run_cli(&["delete", "pod", "owner", "friend", "guesser", "stranger"])?;
    eventually("the image is removed", async || {
        let images = cluster.run_cli(&["image", "ls"])?;
        ensure!(!images.contains("images.example") && images.contains("ironclad/demo"), "{images}");
        Ok(())
    })
    .await?;

    cluster.check_log(&[])
}

async fn restarts_during_a_container_start(signal: &str) -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    let dir = cluster.dir().display();

    // This runtime signals the daemons during its second start. The first is the sandbox's.
    let runtime = cluster.dir().join("slow-runtime");
    let script = format!(
        r#"#!/bin/sh
case " $* " in *" start "*)
  if ! mkdir {dir}/sandbox-started && mkdir {dir}/container-started; then
    kill -{signal} $(cat {dir}/ironclad.pid) && touch {dir}/was-signalled && sleep 3 || exit
  fi 2>/dev/null
esac
exec runc "$@"
"#
    );
    std::fs::write(&runtime, script)?;
    std::fs::set_permissions(&runtime, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    cluster.configure("node-agent", &format!("runtime_handlers.slow = {runtime:?}"))?;
    cluster.up()?;

    let watcher = cluster.watcher().await?;
    watcher
        .create::<RuntimeClass>(json!({"metadata": {"name": "slow"}, "handler": "slow"}))
        .await?;
    let containers = json!([{"name": "c", "args": ["echo"]}]);
    let spec =
        json!({"runtimeClassName": "slow", "restartPolicy": "Never", "containers": containers});
    watcher.create::<Pod>(pod("job", spec)).await?;

    if signal == "KILL" {
        let has_crashed = async || {
            ensure!(cluster.dir().join("was-signalled").exists(), "no container has started");
            Ok(())
        };
        eventually("the daemons crash", has_crashed).await?;
        cluster.up()?;
    }
    watcher.wait_for_success("job").await.map(drop)
}

async fn runs_handlers_and_restarts() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    // Add a runtime handler while containerd is already running.
    cluster.kill()?;
    let program = cluster.dir().join("own-runtime");
    let marker_file = cluster.dir().join("used");
    std::fs::write(
        &program,
        format!("#!/bin/sh\ntouch {}\nexec runc \"$@\"\n", marker_file.display()),
    )?;
    std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    cluster
        .configure("node-agent", &format!("runtime_handlers.own = \"{}\"", program.display()))?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    for handler in ["own", "runc"] {
        watcher
            .create::<RuntimeClass>(json!({"metadata": {"name": handler}, "handler": handler}))
            .await?;

        let mounts = json!([{"name": "v", "mountPath": "/v", "subPath": "./below"}]);
        let spec = json!({"runtimeClassName": handler, "restartPolicy": "Never", "volumes": [{"name": "v", "emptyDir": {}}],
            "containers": [{"name": "c", "args": ["write", "/v/file", "text"], "volumeMounts": mounts}]});
        watcher.create::<Pod>(pod(handler, spec)).await?;

        let terminated_pod =
            wait_for_container(&watcher, handler, |c| c["state"]["terminated"]["exitCode"] == 0)
                .await?;
        let dir = cluster.dir().join("node/pods").join(uid(&terminated_pod));

        let freed = async || {
            (dir.exists() && !dir.join("volumes").exists())
                .then_some(())
                .context("the volumes still exist")
        };
        eventually("the terminated pod's volumes are removed", freed).await?;
    }
    ensure!(marker_file.exists(), "the handler's program did not run");

    check_liveness_restart(&watcher).await?;

    // `RestartAllContainers` must work after the pod's ConfigMap is deleted.
    watcher
        .create::<ConfigMap>(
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
    watcher.create::<Pod>(pod("restart-all", spec)).await?;
    let before =
        &wait_for_container(&watcher, "restart-all", |c| c["ready"] == true).await?["status"];
    watcher.client.delete::<ConfigMap>("default", "m", DeleteOptions::default()).await?;
    let sidecar_id =
        before["initContainerStatuses"][1]["containerID"].as_str().context("no sidecar")?;
    for pid in host::container_processes(sidecar_id)? {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL)?;
    }
    let after = &wait_for_container(&watcher, "restart-all", |c| {
        c["ready"] == true && c["restartCount"] == 1
    })
    .await?["status"];
    ensure!(
        after["initContainerStatuses"][0]["restartCount"] == 1 && after["podIP"] == before["podIP"],
        "{after:#}"
    );
    cluster.check_log(&[])
}

/// A container killed by its liveness probe is restarted under `OnFailure`, even if it exits
/// with 0.
async fn check_liveness_restart(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    let probe = json!({"tcpSocket": {"port": 1}, "initialDelaySeconds": 1, "failureThreshold": 1});
    let server = json!({"name": "c", "env": [{"name": "DRAIN_SECONDS", "value": "0"}], "livenessProbe": probe});
    watcher
        .create::<Pod>(pod("unwell", json!({"restartPolicy": "OnFailure", "containers": [server]})))
        .await?;

    wait_for_container(watcher, "unwell", |c| {
        c["restartCount"] == 1 && c["lastState"]["terminated"]["exitCode"] == 0
    })
    .await
    .map(drop)
}

async fn nests_mounts_and_serves_streams() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    // Mount busybox as the shell tools, and an emptyDir below a read-only ConfigMap volume.
    let mounts = [
        ("box", "/bin/sh"),
        ("box", "/bin/tar"),
        ("box", "/bin/test"),
        ("outer", "/a"),
        ("inner", "/a/b/c"),
    ];
    let shell = |name, script: &str| {
        pod(
            name,
            json!({
                "restartPolicy": "OnFailure", "terminationGracePeriodSeconds": 0,
                "volumes": [{"name": "box", "hostPath": {"path": "/bin/busybox"}}, {"name": "inner", "emptyDir": {}},
                    {"name": "outer", "configMap": {"name": "kube-root-ca.crt"}}, {"name": "unused", "secret": {"secretName": "missing"}}],
                "containers": [{"name": "c", "command": ["sh", "-c", script], "env": [{"name": "CODE", "value": "0"}],
                    "readinessProbe": {"exec": {"command": ["/demo", "exit", "$(CODE)"]}},
                    "volumeMounts": mounts.map(|(name, path_of)| json!({"name": name, "mountPath": path_of}))}],
            }),
        )
    };
    // `logs --restarts` follows a container across a restart.
    watcher.create::<Pod>(shell(
        "twice",
        "cd /a/b/c; [ -e ran ] && echo second && exit; echo first; : >ran; /demo sleep 2; exit 1",
    ))
    .await?;
    watcher.create::<Pod>(shell("box", "/demo sleep 600")).await?;
    let output = cluster.run_cli(&["logs", "twice", "-f", "--restarts"])?;
    ensure!(output == "first\nsecond\n", "{output:?}");
    watcher.wait_for_ready_pods("box", 1).await?;

    // Each exec waits until all 100 have started.
    let script = "cd /tmp; : >$$; until set -- *; [ $# = 100 ]; do /demo sleep 2; done; echo $#";
    std::thread::scope(|scope| {
        let sessions = [(); 100]
            .map(|()| scope.spawn(|| cluster.run_cli(&["exec", "box", "--", "sh", "-c", script])));
        sessions.into_iter().try_for_each(|session| {
            ensure!(session.join().expect("it does not panic")? == "100\n");
            Ok(())
        })
    })?;

    // `kubectl cp` copies 32 MiB into the pod and back.
    let path_of = |name: &str| cluster.dir().join(name).display().to_string();
    let bytes: Vec<u8> = (0..8_u32 << 20).flat_map(u32::to_le_bytes).collect();
    std::fs::write(path_of("there"), &bytes)?;
    for [from, to] in
        [[&path_of("there"), "box:/a/b/c/file"], ["box:/a/b/c/file", &path_of("back")]]
    {
        host::output("kubectl", &["--kubeconfig", &path_of("admin.kubeconfig"), "cp", from, to])?;
    }
    ensure!(std::fs::read(path_of("back"))? == bytes, "another file has come back");
    cluster.check_log(&[])
}
