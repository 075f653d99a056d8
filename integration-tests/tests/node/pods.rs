//! Pod lifecycle, resources and volumes on a real node, including across node crashes.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::client::{DeleteOptions, Scope};
use client::{Patch, Subresource};
use futures::StreamExt as _;
use integration_tests::host::Trial;
use integration_tests::{Cluster, ClusterWatcher, container_status, host, is_ready, uid};
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use k8s_openapi::api::node::v1::RuntimeClass;
use serde_json::{Value, json};
use testkit::wait::eventually_within;
use tokio::net::UnixListener;
use tokio::sync::Notify;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status};
use wire::devices as plugin;
use wire::devices::device_plugin_server::{DevicePlugin, DevicePluginServer};
use wire::devices::registration_client::RegistrationClient;

const DEVICE_RESOURCE: &str = "example.com/toy";
const IMAGE: &str = "ironclad/demo:0.1.0";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_resizes_pods_in_place", || host::block_on(resizes_pods_in_place())),
        ("root_node_admits_restarts_and_evicts_pods", || {
            host::block_on(admits_restarts_and_evicts())
        }),
        ("root_node_mounts_and_cleans_up_image_volumes", || host::block_on(mounts_image_volumes())),
        ("root_node_runs_static_pods", || host::block_on(runs_static_pods())),
        (
            "root_node_allocates_device_plugin_devices",
            || host::block_on(allocates_plugin_devices()),
        ),
    ])
}

pub(crate) fn pod(name: &str, mut spec: Value) -> Value {
    for list in ["containers", "initContainers"] {
        for container in spec[list].as_array_mut().into_iter().flatten() {
            container["image"] = json!(IMAGE);
            container["imagePullPolicy"] = json!("IfNotPresent");
        }
    }

    json!({"metadata": {"name": name, "namespace": "default", "labels": {"app": name}}, "spec": spec})
}

fn condition<'a>(pod: &'a Value, kind: &str) -> Option<&'a Value> {
    pod["status"]["conditions"].as_array()?.iter().find(|c| c["type"] == kind)
}

/// Requests a resize, as `kubectl patch --subresource resize` does.
async fn resize(watcher: &ClusterWatcher, container: &str, resources: Value) -> anyhow::Result<()> {
    let patch = json!({"spec": {"containers": [{"name": container, "resources": resources}]}});
    watcher
        .client
        .patch_subresource::<Pod>("default", "sized", Subresource::Resize, Patch::Strategic(patch))
        .await?;
    Ok(())
}

/// Waits until a container's status shows these resources and no resize is pending.
async fn wait_for_resize(
    watcher: &ClusterWatcher,
    name: &str,
    resources: &Value,
) -> anyhow::Result<Value> {
    watcher
        .wait_for(&format!("{name} has {resources}"), |watcher| {
            let pod = watcher.get::<Pod>("default", "sized")?;
            let has = container_status(&pod, name)["resources"] == *resources;
            let resize_conditions = ["PodResizePending", "PodResizeInProgress"];
            let done = resize_conditions.iter().all(|kind| condition(&pod, kind).is_none());
            (has && done && is_ready(&pod)).then_some(pod)
        })
        .await
}

/// Returns a container's cgroup CPU quota in microseconds and memory limit in bytes.
fn cgroup_limits(pod: &Value, name: &str) -> anyhow::Result<(i64, i64)> {
    let id = container_status(pod, name)["containerID"].as_str().context("no container")?;
    let id = id.rsplit('/').next().unwrap_or_default().to_owned();
    let groups = host::cgroups(&[id]);

    let read = |files: [&str; 2]| -> anyhow::Result<i64> {
        let texts = groups.iter().flat_map(|dir| files.map(|file| dir.join(file)));
        let text = texts.filter_map(|path| std::fs::read_to_string(path).ok()).next();
        let text = text.with_context(|| format!("no {files:?} in {groups:?}"))?;
        Ok(text.split_whitespace().next().unwrap_or_default().parse()?)
    };
    Ok((read(["cpu.cfs_quota_us", "cpu.max"])?, read(["memory.limit_in_bytes", "memory.max"])?))
}

async fn resizes_pods_in_place() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut watcher = cluster.watcher().await?;
    let resources_of = |cpu: &str, memory: &str| {
        let list = json!({"cpu": cpu, "memory": memory});
        json!({"limits": list, "requests": list})
    };
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [
        {"name": "a", "resources": resources_of("100m", "50Mi"), "env": [{"name": "PORT", "value": "8081"}]},
        {"name": "b", "resources": resources_of("100m", "50Mi"), "resizePolicy": policy},
    ]});
    watcher.create::<Pod>(pod("sized", spec)).await?;
    wait_for_resize(&watcher, "a", &resources_of("100m", "50Mi")).await?;

    // By default, a resize changes the cgroup without restarting the container.
    resize(&watcher, "a", resources_of("200m", "80Mi")).await?;
    let pod = wait_for_resize(&watcher, "a", &resources_of("200m", "80Mi")).await?;
    ensure!(cgroup_limits(&pod, "a")? == (20_000, 80 << 20), "{:?}", cgroup_limits(&pod, "a"));
    ensure!(container_status(&pod, "a")["restartCount"] == 0, "{}", pod["status"]);
    ensure!(
        container_status(&pod, "a")["allocatedResources"]["cpu"] == "200m",
        "{}",
        pod["status"]
    );

    // A container with the `RestartContainer` policy can grow beyond the pod's old limit, and
    // shrink.
    for (restarts, cpu, memory, bytes) in
        [(1, "400m", "150Mi", 150 << 20), (2, "50m", "60Mi", 60 << 20)]
    {
        resize(&watcher, "b", resources_of(cpu, memory)).await?;
        let pod = wait_for_resize(&watcher, "b", &resources_of(cpu, memory)).await?;
        ensure!(container_status(&pod, "b")["restartCount"] == restarts, "{}", pod["status"]);
        let quota_us = if restarts == 1 { 40_000 } else { 5_000 };
        ensure!(cgroup_limits(&pod, "b")? == (quota_us, bytes), "{:?}", cgroup_limits(&pod, "b"));
    }

    ensure!(
        resize(&watcher, "a", resources_of("900", "80Mi")).await.is_err(),
        "more than the node has"
    );

    // A resize beyond the free capacity is deferred, also across an agent crash.
    let node = watcher.get::<Node>("", "n1").context("no node")?;
    let cpu = apimachinery::quantity::Quantity::parse(
        node["status"]["allocatable"]["cpu"].as_str().unwrap_or_default(),
    );
    let filler_cpu = format!("{}m", cpu.map_err(anyhow::Error::msg)?.milli_value() - 400);
    let filler_spec = json!({"terminationGracePeriodSeconds": 0, "containers": [{"name": "a", "resources": resources_of(&filler_cpu, "50Mi")}]});
    watcher.create::<Pod>(self::pod("other", filler_spec)).await?;
    watcher.wait_for_ready_pods("other", 1).await?;
    resize(&watcher, "a", resources_of("500m", "80Mi")).await?;
    for round in 0..2 {
        let pod = watcher
            .wait_for("the resize is deferred", |watcher| {
                let pod = watcher.get::<Pod>("default", "sized")?;
                let pending = condition(&pod, "PodResizePending")?;
                (pending["reason"] == "Deferred").then_some(pod)
            })
            .await?;

        ensure!(
            container_status(&pod, "a")["resources"] == resources_of("200m", "80Mi"),
            "{}",
            pod["status"]
        );

        ensure!(cgroup_limits(&pod, "a")? == (20_000, 80 << 20), "{:?}", cgroup_limits(&pod, "a"));
        if round == 0 {
            cluster.kill()?;
            cluster.up()?;
            watcher = cluster.watcher().await?;
        }
    }
    // Freeing capacity completes the deferred resize.
    watcher.client.delete::<Pod>("default", "other", DeleteOptions::default()).await?;
    wait_for_resize(&watcher, "a", &resources_of("500m", "80Mi")).await?;
    resize(&watcher, "a", resources_of("100m", "70Mi")).await?;
    let pod = wait_for_resize(&watcher, "a", &resources_of("100m", "70Mi")).await?;
    ensure!(cgroup_limits(&pod, "a")? == (10_000, 70 << 20), "{:?}", cgroup_limits(&pod, "a"));
    ensure!(container_status(&pod, "a")["restartCount"] == 0, "{}", pod["status"]);
    cluster.check_log(&[])
}

/// Waits for a pod event with this reason and returns its message.
async fn wait_for_event(
    watcher: &ClusterWatcher,
    pod: &str,
    reason: &str,
) -> anyhow::Result<String> {
    eventually_within(Duration::from_secs(30), &format!("event {reason} of {pod}"), async || {
        let events = watcher.client.list::<Event>(&Scope::default()).await?.0;
        let mut pod_events =
            events.iter().filter(|e| e.involved_object.name.as_deref() == Some(pod));
        let event = pod_events.find(|e| e.reason.as_deref() == Some(reason));
        Ok(event.with_context(|| format!("{events:#?}"))?.message.clone().unwrap_or_default())
    })
    .await
}

async fn wait_for_failure(
    watcher: &ClusterWatcher,
    name: &str,
    reason: &str,
) -> anyhow::Result<Value> {
    watcher
        .wait_for(&format!("{name} fails: {reason}"), |watcher| {
            let pod = watcher.get::<Pod>("default", name)?;
            (pod["status"]["phase"] == "Failed" && pod["status"]["reason"] == reason).then_some(pod)
        })
        .await
}

/// A pod with `hostUsers: false` gets a user namespace if the runtime supports it, and otherwise
/// fails with an event.
async fn check_user_namespaces(watcher: &ClusterWatcher) -> anyhow::Result<()> {
    let node = watcher.client.list::<Node>(&Scope::default()).await?.0.remove(0);
    let handlers = node.status.and_then(|status| status.runtime_handlers).unwrap_or_default();
    let mut features = handlers.iter().filter_map(|handler| handler.features.as_ref());
    let spec = json!({"hostUsers": false, "containers": [{"name": "c"}]});
    watcher.create::<Pod>(pod("own-users", spec)).await?;

    if !features.any(|has| has.user_namespaces == Some(true)) {
        let text = wait_for_event(watcher, "own-users", "FailedCreatePodSandBox").await?;
        ensure!(text.ends_with("runtime does not support user namespaces"), "{text}");
        return Ok(());
    }

    watcher.wait_for_ready_pods("own-users", 1).await?;
    let pod = watcher.get::<Pod>("default", "own-users").context("the object is deleted")?;
    let id = container_status(&pod, "c")["containerID"].as_str().unwrap_or_default();
    let groups = host::cgroups(&[id.rsplit('/').next().unwrap_or_default().to_owned()]);
    let processes =
        groups.iter().find_map(|dir| std::fs::read_to_string(dir.join("cgroup.procs")).ok());
    let process = processes.as_ref().and_then(|all| all.lines().next()).context("no process")?;
    let users = std::fs::read_to_string(format!("/proc/{process}/uid_map"))?;

    ensure!(users.split_whitespace().eq(["0", "65536", "65536"]), "{users}");
    Ok(())
}

async fn admits_restarts_and_evicts() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;

    // Remapped users must be able to reach the pod's files.
    std::fs::set_permissions(cluster.dir(), PermissionsExt::from_mode(0o755))?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let sleeps = || json!([{"name": "c", "command": ["/demo", "sleep", "3600"]}]);

    // An emptyDir over its size limit. Start it first, because usage is only checked periodically.
    let writes = json!({"restartPolicy": "Never", "containers": [{"name": "c",
        "command": ["/demo", "write", "/v/note", "x".repeat(100_000)],
        "volumeMounts": [{"name": "v", "mountPath": "/v"}]}, {"name": "d", "command": ["/demo", "sleep", "3600"]}],
        "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "10k"}}]});
    watcher.create::<Pod>(pod("grows", writes)).await?;

    // Pods that node admission rejects.
    let sysctls = json!([{"name": "kernel.msgmax", "value": "10000000000"}]);
    let spec = json!({"containers": sleeps(), "securityContext": {"sysctls": sysctls}});
    watcher.create::<Pod>(pod("sysctl", spec)).await?;
    let rejected_pod = wait_for_failure(&watcher, "sysctl", "SysctlForbidden").await?;
    let want = "Pod was rejected: forbidden sysctl: \"kernel.msgmax\" not allowlisted";
    ensure!(rejected_pod["status"]["message"] == want, "{}", rejected_pod["status"]);
    let huge = json!([{"name": "c", "resources": {"requests": {"cpu": "900"}}}]);
    let spec = json!({"containers": huge, "nodeName": "n1"});
    watcher.create::<Pod>(pod("huge", spec)).await?;
    wait_for_failure(&watcher, "huge", "OutOfcpu").await?;

    // A RuntimeClass handler that the runtime does not have.
    watcher
        .create::<RuntimeClass>(json!({"metadata": {"name": "odd"}, "handler": "no-such"}))
        .await?;
    let spec = json!({"containers": sleeps(), "runtimeClassName": "odd"});
    watcher.create::<Pod>(pod("odd", spec)).await?;
    let text = wait_for_event(&watcher, "odd", "FailedCreatePodSandBox").await?;
    ensure!(text.contains("no runtime for \"no-such\" is configured"), "{text}");

    check_user_namespaces(&watcher).await?;

    // `restartPolicyRules` decide whether a container restarts.
    let rule = |code: i32| json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [code]}}]);
    let spec = json!({"restartPolicy": "Never", "containers": [
        {"name": "again", "command": ["/demo", "exit", "42"], "restartPolicy": "Never", "restartPolicyRules": rule(42)},
        {"name": "once", "command": ["/demo", "exit", "3"], "restartPolicy": "Never", "restartPolicyRules": rule(42)},
    ]});
    watcher.create::<Pod>(pod("ruled", spec)).await?;
    let ruled = watcher
        .wait_for("one of them is restarted", |watcher| {
            let pod = watcher.get::<Pod>("default", "ruled")?;
            (container_status(&pod, "again")["restartCount"].as_i64() >= Some(1)).then_some(pod)
        })
        .await?;
    ensure!(container_status(&ruled, "once")["restartCount"] == 0, "{}", ruled["status"]);
    wait_for_event(&watcher, "ruled", "BackOff").await?;

    // A second delete with a shorter grace period overrides the first.
    let hook = json!({"preStop": {"sleep": {"seconds": 60}}});
    let mut spec = json!({"terminationGracePeriodSeconds": 70, "containers": sleeps()});
    spec["containers"][0]["lifecycle"] = hook;
    watcher.create::<Pod>(pod("slow", spec)).await?;
    watcher.wait_for_ready_pods("slow", 1).await?;
    watcher.client.delete::<Pod>("default", "slow", DeleteOptions::default()).await?;
    wait_for_event(&watcher, "slow", "Killing").await?;
    let started_at = Instant::now();
    let options = Some(1);
    let options = DeleteOptions { grace_period_seconds: options, ..DeleteOptions::default() };
    watcher.client.delete::<Pod>("default", "slow", options).await?;
    watcher
        .wait_for("the object is deleted", |s| {
            s.get::<Pod>("default", "slow").is_none().then_some(())
        })
        .await?;
    ensure!(
        started_at.elapsed() < Duration::from_secs(10),
        "gone after {:?}",
        started_at.elapsed()
    );

    // By now, the pod with the oversized emptyDir has been evicted.
    let grown = wait_for_failure(&watcher, "grows", "Evicted").await?;
    let text = grown["status"]["message"].as_str().unwrap_or_default();
    ensure!(text.starts_with("Usage of EmptyDir volume \"v\" exceeds the limit"), "{text}");
    cluster.check_log(&["failed to sync pod"])?;

    // The sleeping preStop hook must not block the purge.
    cluster.purge()
}

async fn mounts_image_volumes() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut watcher = cluster.watcher().await?;
    check_recursive_read_only(&cluster, &watcher).await?;
    // Mount an image volume, whole and by `subPath`, and an emptyDir by `subPathExpr`.
    let mounts = json!([
        {"name": "image", "mountPath": "/image"},
        {"name": "image", "mountPath": "/part", "subPath": "etc"},
        {"name": "own", "mountPath": "/own"},
    ]);
    let part = json!([{"name": "own", "mountPath": "/part", "subPathExpr": "$(WHERE)/new"}]);
    let spec = json!({
        "terminationGracePeriodSeconds": 1,
        "initContainers": [
            {"name": "writes", "volumeMounts": part, "env": [{"name": "WHERE", "value": "here"}],
                "command": ["/demo", "write", "/part/file", "written"]},
            {"name": "reads", "volumeMounts": mounts,
                "command": ["/demo", "cat", "/image/etc/passwd", "/part/group", "/own/here/new/file"]},
        ],
        "containers": [{"name": "c", "volumeMounts": mounts}],
        "volumes": [{"name": "image", "image": {"reference": IMAGE, "pullPolicy": "IfNotPresent"}},
            {"name": "own", "emptyDir": {}}],
    });
    watcher.create::<Pod>(pod("image", spec)).await?;
    let running = watcher.wait_for_ready_pods("image", 1).await?.remove(0);
    let text = cluster.container_log(&running, "reads")?;
    ensure!(text.contains("nobody:x:65534:65534") && text.contains("root:x:0:\n"), "{text}");
    ensure!(text.contains("written"), "{text}");
    let mounted = || -> anyhow::Result<usize> {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
        let dir = cluster.dir().display().to_string();
        let is_pod_mount = |line: &&str| {
            let kinds = ["kubernetes.io~image", "volume-subpaths"];
            line.contains(&dir) && kinds.iter().any(|kind| line.contains(kind))
        };
        Ok(mounts.lines().filter(is_pod_mount).count())
    };
    ensure!(mounted()? == 4, "{} mounts", mounted()?);

    // Crash during pod termination. The next start must clean up.
    watcher.client.delete::<Pod>("default", "image", DeleteOptions::default()).await?;
    cluster.kill()?;
    cluster.up()?;
    watcher = cluster.watcher().await?;
    watcher
        .wait_for("the object is deleted", |s| {
            s.get::<Pod>("default", "image").is_none().then_some(())
        })
        .await?;
    let dir = cluster.dir().join("node/pods").join(uid(&running));
    eventually_within(Duration::from_secs(10), "the pod is cleaned up", async || {
        ensure!(!dir.exists(), "{} exists", dir.display());
        let cgroups = host::cgroups(&[uid(&running).to_owned()]);
        ensure!(cgroups.is_empty(), "{cgroups:?}");
        let mounts = mounted()?;
        ensure!(mounts == 0, "{mounts} mounts");
        Ok(())
    })
    .await?;
    cluster.check_log(&[])
}

/// Submounts of a read-only volume stay writable unless `recursiveReadOnly` is enabled.
async fn check_recursive_read_only(
    cluster: &Cluster,
    watcher: &ClusterWatcher,
) -> anyhow::Result<()> {
    let volume = cluster.dir().join("volume");
    let below = volume.join("below").display().to_string();
    std::fs::create_dir_all(&below)?;
    host::output("mount", &["-t", "tmpfs", "below", &below])?;

    let check = async {
        for (name, mode, expected_phase) in
            [("open", "Disabled", "Succeeded"), ("closed", "Enabled", "Failed")]
        {
            let mount = json!({"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": mode});
            let writes = json!({"name": "c", "volumeMounts": [mount], "command": ["/demo", "write", "/v/below/file", "x"]});
            let volume = json!({"name": "v", "hostPath": {"path": volume}});
            let spec =
                json!({"restartPolicy": "Never", "containers": [writes], "volumes": [volume]});

            watcher.create::<Pod>(pod(name, spec)).await?;
            let description = format!("{name} ends");
            let ended = watcher.wait_for(&description, |watcher| {
                let pod = watcher.get::<Pod>("default", name)?;
                matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
                    .then_some(pod)
            });

            let status = ended.await?["status"].clone();
            let reported_mode =
                &status["containerStatuses"][0]["volumeMounts"][0]["recursiveReadOnly"];
            ensure!(status["phase"] == expected_phase && reported_mode == mode, "{name}: {status}");
        }

        Ok(())
    };

    let result = check.await;
    host::output("umount", &["-l", &below])?;
    result
}

/// A static pod has a mirror pod, which is recreated when deleted and removed with the manifest.
async fn runs_static_pods() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    let dir = cluster.dir().join("node/static-pods");
    std::fs::create_dir_all(&dir)?;
    let mut manifest =
        pod("own", json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "c"}]}));
    (manifest["apiVersion"], manifest["kind"]) = (json!("v1"), json!("Pod"));
    std::fs::write(dir.join("own.json"), manifest.to_string())?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let first = watcher.wait_for_ready_pods("own", 1).await?.remove(0);
    let annotation = "kubernetes.io/config.mirror";
    ensure!(first["metadata"]["annotations"][annotation].is_string(), "{first}");
    let id = container_status(&first, "c")["containerID"].clone();

    let name = first["metadata"]["name"].as_str().context("no name")?;
    watcher.client.delete::<Pod>("default", name, DeleteOptions::default()).await?;
    let new_mirror = watcher
        .wait_for("another mirror shows the same container", |watcher| {
            let pod = watcher.pods("own").into_iter().find(|pod| uid(pod) != uid(&first))?;
            is_ready(&pod).then_some(pod)
        })
        .await?;
    ensure!(container_status(&new_mirror, "c")["containerID"] == id, "{}", new_mirror["status"]);

    std::fs::remove_file(dir.join("own.json"))?;
    watcher
        .wait_for("the mirror pod is deleted with its manifest", |s| {
            s.pods("own").is_empty().then_some(())
        })
        .await?;
    let id = id.as_str().unwrap_or_default().rsplit('/').next().unwrap_or_default().to_owned();
    eventually_within(Duration::from_secs(10), "the container exits", async || {
        let cgroups = host::cgroups(std::slice::from_ref(&id));
        ensure!(cgroups.is_empty(), "{cgroups:?}");
        Ok(())
    })
    .await?;

    // The static pod starts before CNI is configured.
    cluster.check_log(&["cni plugin not initialized"])
}

/// A device plugin with three devices, one unhealthy. Its preferred device turns unhealthy when
/// notified.
struct FakeDevicePlugin(Arc<Notify>);

#[tonic::async_trait]
impl DevicePlugin for FakeDevicePlugin {
    type ListAndWatchStream =
        futures::stream::BoxStream<'static, Result<plugin::ListAndWatchResponse, Status>>;

    async fn list_and_watch(
        &self,
        _: Request<plugin::Empty>,
    ) -> Result<Response<Self::ListAndWatchStream>, Status> {
        let device = |id: &str, health: &str| plugin::Device {
            id: id.into(),
            health: health.into(),
            topology: None,
        };

        let list = |ball: &str| plugin::ListAndWatchResponse {
            devices: vec![
                device("ape", "Healthy"),
                device("ball", ball),
                device("car", "Unhealthy"),
            ],
        };

        let first = list("Healthy");
        let update = list("Unhealthy");
        let make_unhealthy = self.0.clone();

        let update = futures::stream::once(async move {
            make_unhealthy.notified().await;
            Ok(update)
        });

        let responses =
            futures::stream::iter([Ok(first)]).chain(update).chain(futures::stream::pending());
        Ok(Response::new(Box::pin(responses)))
    }

    async fn allocate(
        &self,
        request: Request<plugin::AllocateRequest>,
    ) -> Result<Response<plugin::AllocateResponse>, Status> {
        let allocate_one = |container_request: plugin::ContainerAllocateRequest| {
            plugin::ContainerAllocateResponse {
                envs: [("TOYS".to_owned(), container_request.devices_ids.join(" "))].into(),
                devices: vec![plugin::DeviceSpec {
                    container_path: "/dev/toy".into(),
                    host_path: "/dev/null".into(),
                    permissions: "rw".into(),
                }],
                ..Default::default()
            }
        };

        let container_responses =
            request.into_inner().container_requests.into_iter().map(allocate_one);
        let container_responses = container_responses.collect();
        Ok(Response::new(plugin::AllocateResponse { container_responses }))
    }

    async fn get_device_plugin_options(
        &self,
        _: Request<plugin::Empty>,
    ) -> Result<Response<plugin::DevicePluginOptions>, Status> {
        let get_preferred_allocation_available = true;
        let options = plugin::DevicePluginOptions {
            get_preferred_allocation_available,
            ..Default::default()
        };
        Ok(Response::new(options))
    }

    async fn get_preferred_allocation(
        &self,
        request: Request<plugin::PreferredAllocationRequest>,
    ) -> Result<Response<plugin::PreferredAllocationResponse>, Status> {
        let prefer_last = |mut container_request: plugin::ContainerPreferredAllocationRequest| {
            let count = usize::try_from(container_request.allocation_size).unwrap_or(0);
            let first = container_request.available_device_i_ds.len().saturating_sub(count);
            let device_i_ds = container_request.available_device_i_ds.split_off(first);
            plugin::ContainerPreferredAllocationResponse { device_i_ds }
        };

        let container_responses =
            request.into_inner().container_requests.into_iter().map(prefer_last);
        let container_responses = container_responses.collect();
        Ok(Response::new(plugin::PreferredAllocationResponse { container_responses }))
    }

    async fn pre_start_container(
        &self,
        _: Request<plugin::PreStartContainerRequest>,
    ) -> Result<Response<plugin::PreStartContainerResponse>, Status> {
        Err(Status::unimplemented("nobody asked for this"))
    }
}

async fn allocates_plugin_devices() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    // Register the plugin through the kubelet socket. Only healthy devices are allocatable.
    let dir = cluster.dir().join("node/device-plugins");
    let incoming = UnixListenerStream::new(UnixListener::bind(dir.join("toys.sock"))?);
    let make_unhealthy = Arc::new(Notify::new());
    let device_plugin = DevicePluginServer::new(FakeDevicePlugin(make_unhealthy.clone()));
    let serving = tonic::transport::Server::builder().add_service(device_plugin);
    let serving = tokio::spawn(serving.serve_with_incoming(incoming));
    let kubelet_socket =
        Endpoint::try_from(format!("unix://{}", dir.join("kubelet.sock").display()))?;
    let request = plugin::RegisterRequest {
        version: "v1beta1".into(),
        endpoint: "toys.sock".into(),
        resource_name: DEVICE_RESOURCE.into(),
        options: None,
    };
    RegistrationClient::new(kubelet_socket.connect().await?).register(request).await?;
    watcher
        .wait_for("the Node advertises the devices", |watcher| {
            let node = watcher.get::<Node>("", "n1")?;
            let has =
                |list: &str| node["status"][list][DEVICE_RESOURCE].as_str().map(str::to_owned);
            (has("capacity")? == "3" && has("allocatable")? == "2").then_some(())
        })
        .await?;

    let device_pod = |name: &str, command: Value| {
        let container =
            json!({"name": "c", "command": command, "resources": {"limits": {DEVICE_RESOURCE: 1}}});
        pod(
            name,
            json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [container]}),
        )
    };
    watcher.create::<Pod>(device_pod("first", json!(["/demo", "env"]))).await?;
    let first = watcher.wait_for_success("first").await?;
    ensure!(cluster.container_log(&first, "c")?.contains("TOYS=ball"), "no device was allocated");

    // The first pod has exited, so the next one gets its device.
    watcher.create::<Pod>(device_pod("second", json!(["/demo", "cat", "/dev/toy"]))).await?;
    watcher.wait_for_success("second").await?;

    // Device health is reported in the pod's status.
    watcher.create::<Pod>(device_pod("third", json!(["/demo", "sleep", "600"]))).await?;
    let wait_for_health = async |wanted: &str| {
        let status = json!([{"name": DEVICE_RESOURCE, "resources": [{"resourceID": "ball", "health": wanted}]}]);
        let has_health =
            |pod: &Value| container_status(pod, "c")["allocatedResourcesStatus"] == status;
        let has = |watcher: &ClusterWatcher| {
            watcher.pods("third").first().filter(|pod| has_health(pod)).map(drop)
        };

        watcher.wait_for(&format!("the device is {wanted}"), has).await
    };
    wait_for_health("Healthy").await?;
    make_unhealthy.notify_one();
    wait_for_health("Unhealthy").await?;
    serving.abort();
    cluster.check_log(&[])
}
