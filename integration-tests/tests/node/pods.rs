//! What a pod's spec says of its containers' life, resources and volumes, on a real node that is killed in between.
#![allow(clippy::disallowed_methods)] // a test as a whole, which measures itself

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::Patch;
use client::client::{Delete, Scope};
use futures::StreamExt as _;
use integration_tests::{Cluster, Seen, container, host, ready, uid};
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use k8s_openapi::api::node::v1::RuntimeClass;
use libtest_mimic::Trial;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::sync::Notify;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status};
use wire::devices as plugin;
use wire::devices::device_plugin_server::{DevicePlugin, DevicePluginServer};
use wire::devices::registration_client::RegistrationClient;

const TOY: &str = "example.com/toy";
const IMAGE: &str = "ironclad/demo:0.1.0";

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_resizes_pods_in_place", || host::block_on(resizes())),
        ("root_node_refuses_ends_and_evicts_by_the_rules", || host::block_on(rules())),
        ("root_node_mounts_images_and_leaves_nothing", || host::block_on(images())),
        ("root_node_runs_pods_of_its_own", || host::block_on(statics())),
        ("root_node_gives_containers_devices_of_plugins", || host::block_on(devices())),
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

/// Asks for other resources, as `kubectl patch --subresource resize` does.
async fn resize(seen: &Seen, container: &str, resources: Value) -> anyhow::Result<()> {
    let patch = json!({"spec": {"containers": [{"name": container, "resources": resources}]}});
    seen.client.patch::<Pod>("default", "sized", "resize", Patch::Strategic(patch)).await?;
    Ok(())
}

/// Waits until a container has these resources by the pod's status, and nothing is left to do.
async fn resized(seen: &Seen, name: &str, resources: &Value) -> anyhow::Result<Value> {
    seen.until(&format!("{name} has {resources}"), |seen| {
        let pod = seen.one::<Pod>("default", "sized")?;
        let has = container(&pod, name)["resources"] == *resources;
        let waits = ["PodResizePending", "PodResizeInProgress"];
        let done = waits.iter().all(|kind| condition(&pod, kind).is_none());
        (has && done && ready(&pod)).then_some(pod)
    })
    .await
}

/// What the kernel holds a container to: processor quota in microseconds, and bytes of memory.
fn bounds(pod: &Value, name: &str) -> anyhow::Result<(i64, i64)> {
    let id = container(pod, name)["containerID"].as_str().context("no container")?;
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

async fn resizes() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut seen = cluster.seen().await?;
    let of = |cpu: &str, memory: &str| {
        let list = json!({"cpu": cpu, "memory": memory});
        json!({"limits": list, "requests": list})
    };
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [
        {"name": "a", "resources": of("100m", "50Mi"), "env": [{"name": "PORT", "value": "8081"}]},
        {"name": "b", "resources": of("100m", "50Mi"), "resizePolicy": policy},
    ]});
    seen.create::<Pod>(pod("sized", spec)).await?;
    resized(&seen, "a", &of("100m", "50Mi")).await?;

    resize(&seen, "a", of("200m", "80Mi")).await?;
    let pod = resized(&seen, "a", &of("200m", "80Mi")).await?;
    ensure!(bounds(&pod, "a")? == (20_000, 80 << 20), "{:?}", bounds(&pod, "a"));
    ensure!(container(&pod, "a")["restartCount"] == 0, "{}", pod["status"]);
    ensure!(container(&pod, "a")["allocatedResources"]["cpu"] == "200m", "{}", pod["status"]);

    // One that is restarted for it may become larger than the whole pod was, and smaller.
    for (restarts, cpu, memory, bytes) in
        [(1, "400m", "150Mi", 150 << 20), (2, "50m", "60Mi", 60 << 20)]
    {
        resize(&seen, "b", of(cpu, memory)).await?;
        let pod = resized(&seen, "b", &of(cpu, memory)).await?;
        ensure!(container(&pod, "b")["restartCount"] == restarts, "{}", pod["status"]);
        let quota_us = if restarts == 1 { 40_000 } else { 5_000 };
        ensure!(bounds(&pod, "b")? == (quota_us, bytes), "{:?}", bounds(&pod, "b"));
    }

    ensure!(resize(&seen, "a", of("900", "80Mi")).await.is_err(), "more than the node has");
    // More than is left: all stays as it is, also over the agent's death.
    let node = seen.one::<Node>("", "n1").context("no node")?;
    let cpu = apimachinery::quantity::Quantity::parse(
        node["status"]["allocatable"]["cpu"].as_str().unwrap_or_default(),
    );
    let most = format!("{}m", cpu.map_err(anyhow::Error::msg)?.milli_value() - 400);
    let other = json!({"terminationGracePeriodSeconds": 0, "containers": [{"name": "a", "resources": of(&most, "50Mi")}]});
    seen.create::<Pod>(self::pod("other", other)).await?;
    seen.ready_pods("other", 1).await?;
    resize(&seen, "a", of("500m", "80Mi")).await?;
    for round in 0..2 {
        let pod = seen
            .until("the resize is deferred", |seen| {
                let pod = seen.one::<Pod>("default", "sized")?;
                let pending = condition(&pod, "PodResizePending")?;
                (pending["reason"] == "Deferred").then_some(pod)
            })
            .await?;
        ensure!(container(&pod, "a")["resources"] == of("200m", "80Mi"), "{}", pod["status"]);
        ensure!(bounds(&pod, "a")? == (20_000, 80 << 20), "{:?}", bounds(&pod, "a"));
        if round == 0 {
            cluster.kill()?;
            cluster.up()?;
            seen = cluster.seen().await?;
        }
    }
    seen.client.delete::<Pod>("default", "other", Delete::default()).await?;
    resized(&seen, "a", &of("500m", "80Mi")).await?;
    resize(&seen, "a", of("100m", "70Mi")).await?;
    let pod = resized(&seen, "a", &of("100m", "70Mi")).await?;
    ensure!(bounds(&pod, "a")? == (10_000, 70 << 20), "{:?}", bounds(&pod, "a"));
    ensure!(container(&pod, "a")["restartCount"] == 0, "{}", pod["status"]);
    cluster.check_log(&[])
}

/// Waits for the event of a pod that has this reason; returns its text.
async fn event(seen: &Seen, pod: &str, reason: &str) -> anyhow::Result<String> {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let events = seen.client.list::<Event>(&Scope::default()).await?.0;
        let mut about = events.iter().filter(|e| e.involved_object.name.as_deref() == Some(pod));
        if let Some(event) = about.find(|e| e.reason.as_deref() == Some(reason)) {
            return Ok(event.message.clone().unwrap_or_default());
        }
        ensure!(Instant::now() < deadline, "no event {reason} of {pod}: {events:#?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn failed(seen: &Seen, name: &str, reason: &str) -> anyhow::Result<Value> {
    seen.until(&format!("{name} fails: {reason}"), |seen| {
        let pod = seen.one::<Pod>("default", name)?;
        (pod["status"]["phase"] == "Failed" && pod["status"]["reason"] == reason).then_some(pod)
    })
    .await
}

/// A pod with users of its own has them where the runtime gives them, and else does not start and says why.
async fn own_users(seen: &Seen) -> anyhow::Result<()> {
    let node = seen.client.list::<Node>(&Scope::default()).await?.0.remove(0);
    let handlers = node.status.and_then(|status| status.runtime_handlers).unwrap_or_default();
    let mut features = handlers.iter().filter_map(|handler| handler.features.as_ref());
    let spec = json!({"hostUsers": false, "containers": [{"name": "c"}]});
    seen.create::<Pod>(pod("own-users", spec)).await?;
    if !features.any(|has| has.user_namespaces == Some(true)) {
        let text = event(seen, "own-users", "FailedCreatePodSandBox").await?;
        ensure!(text.ends_with("runtime does not support user namespaces"), "{text}");
        return Ok(());
    }
    seen.ready_pods("own-users", 1).await?;
    let pod = seen.one::<Pod>("default", "own-users").context("it is gone")?;
    let id = container(&pod, "c")["containerID"].as_str().unwrap_or_default();
    let groups = host::cgroups(&[id.rsplit('/').next().unwrap_or_default().to_owned()]);
    let processes =
        groups.iter().find_map(|dir| std::fs::read_to_string(dir.join("cgroup.procs")).ok());
    let process = processes.as_ref().and_then(|all| all.lines().next()).context("no process")?;
    let users = std::fs::read_to_string(format!("/proc/{process}/uid_map"))?;
    ensure!(users.split_whitespace().eq(["0", "65536", "65536"]), "{users}");
    Ok(())
}

async fn rules() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    // Users of a pod's own have to get to its files.
    std::fs::set_permissions(cluster.dir(), PermissionsExt::from_mode(0o755))?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    let sleeps = || json!([{"name": "c", "command": ["/demo", "sleep", "3600"]}]);

    // A volume that outgrows its limit; looked at only now and then, so it begins first.
    let writes = json!({"restartPolicy": "Never", "containers": [{"name": "c",
        "command": ["/demo", "write", "/v/note", "x".repeat(100_000)],
        "volumeMounts": [{"name": "v", "mountPath": "/v"}]}, {"name": "d", "command": ["/demo", "sleep", "3600"]}],
        "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "10k"}}]});
    seen.create::<Pod>(pod("grows", writes)).await?;

    // What the node does not take.
    let sysctls = json!([{"name": "kernel.msgmax", "value": "10000000000"}]);
    let spec = json!({"containers": sleeps(), "securityContext": {"sysctls": sysctls}});
    seen.create::<Pod>(pod("sysctl", spec)).await?;
    let pod_ = failed(&seen, "sysctl", "SysctlForbidden").await?;
    let want = "Pod was rejected: forbidden sysctl: \"kernel.msgmax\" not allowlisted";
    ensure!(pod_["status"]["message"] == want, "{}", pod_["status"]);
    let huge = json!([{"name": "c", "resources": {"requests": {"cpu": "900"}}}]);
    let spec = json!({"containers": huge, "nodeName": "n1"});
    seen.create::<Pod>(pod("huge", spec)).await?;
    failed(&seen, "huge", "OutOfcpu").await?;

    // A handler that the runtime does not have.
    seen.create::<RuntimeClass>(json!({"metadata": {"name": "odd"}, "handler": "no-such"})).await?;
    let spec = json!({"containers": sleeps(), "runtimeClassName": "odd"});
    seen.create::<Pod>(pod("odd", spec)).await?;
    let text = event(&seen, "odd", "FailedCreatePodSandBox").await?;
    ensure!(text.contains("no runtime for \"no-such\" is configured"), "{text}");

    own_users(&seen).await?;

    // A container's own rules decide over its restart.
    let rule = |code: i32| json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [code]}}]);
    let spec = json!({"restartPolicy": "Never", "containers": [
        {"name": "again", "command": ["/demo", "exit", "42"], "restartPolicy": "Never", "restartPolicyRules": rule(42)},
        {"name": "once", "command": ["/demo", "exit", "3"], "restartPolicy": "Never", "restartPolicyRules": rule(42)},
    ]});
    seen.create::<Pod>(pod("ruled", spec)).await?;
    let ruled = seen
        .until("one of them is restarted", |seen| {
            let pod = seen.one::<Pod>("default", "ruled")?;
            (container(&pod, "again")["restartCount"].as_i64() >= Some(1)).then_some(pod)
        })
        .await?;
    ensure!(container(&ruled, "once")["restartCount"] == 0, "{}", ruled["status"]);
    event(&seen, "ruled", "BackOff").await?;

    // A second deletion with less grace cuts the first one short.
    let hook = json!({"preStop": {"sleep": {"seconds": 60}}});
    let mut spec = json!({"terminationGracePeriodSeconds": 70, "containers": sleeps()});
    spec["containers"][0]["lifecycle"] = hook;
    seen.create::<Pod>(pod("slow", spec)).await?;
    seen.ready_pods("slow", 1).await?;
    seen.client.delete::<Pod>("default", "slow", Delete::default()).await?;
    event(&seen, "slow", "Killing").await?;
    let (begun, sooner) = (Instant::now(), Some(1));
    let sooner = Delete { grace_period_s: sooner, ..Delete::default() };
    seen.client.delete::<Pod>("default", "slow", sooner).await?;
    seen.until("it is gone", |s| s.one::<Pod>("default", "slow").is_none().then_some(())).await?;
    ensure!(begun.elapsed() < Duration::from_secs(10), "gone after {:?}", begun.elapsed());

    let grown = failed(&seen, "grows", "Evicted").await?;
    let text = grown["status"]["message"].as_str().unwrap_or_default();
    ensure!(text.starts_with("Usage of EmptyDir volume \"v\" exceeds the limit"), "{text}");
    cluster.check_log(&["pod not synced yet"])?;
    // The hook that still sleeps holds nothing up.
    cluster.purge()
}

async fn images() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut seen = cluster.seen().await?;
    mounted_below(&cluster, &seen).await?;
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
    seen.create::<Pod>(pod("image", spec)).await?;
    let running = seen.ready_pods("image", 1).await?.remove(0);
    let text = cluster.printed(&running, "reads")?;
    ensure!(text.contains("nobody:x:65534:65534") && text.contains("root:x:0:\n"), "{text}");
    ensure!(text.contains("written"), "{text}");
    let mounted = || -> anyhow::Result<usize> {
        let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
        let dir = cluster.dir().display().to_string();
        let ours = |line: &&str| {
            let kinds = ["kubernetes.io~image", "volume-subpaths"];
            line.contains(&dir) && kinds.iter().any(|kind| line.contains(kind))
        };
        Ok(mounts.lines().filter(ours).count())
    };
    ensure!(mounted()? == 4, "{} mounts", mounted()?);

    // Killed while it ends the pod: what is left of it goes with the next start.
    seen.client.delete::<Pod>("default", "image", Delete::default()).await?;
    cluster.kill()?;
    cluster.up()?;
    seen = cluster.seen().await?;
    seen.until("it is gone", |s| s.one::<Pod>("default", "image").is_none().then_some(())).await?;
    let dir = cluster.dir().join("node/pods").join(uid(&running));
    let deadline = Instant::now() + Duration::from_secs(10);
    let left = |dir: &Path| dir.exists() || !host::cgroups(&[uid(&running).to_owned()]).is_empty();
    while left(&dir) || mounted()? > 0 {
        ensure!(Instant::now() < deadline, "something of {} is left", dir.display());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.check_log(&[])
}

/// What is mounted below a read-only volume can be written, unless all below it is to be read-only.
async fn mounted_below(cluster: &Cluster, seen: &Seen) -> anyhow::Result<()> {
    let volume = cluster.dir().join("volume");
    let below = volume.join("below").display().to_string();
    std::fs::create_dir_all(&below)?;
    host::output("mount", &["-t", "tmpfs", "below", &below])?;
    let look = async {
        for (name, mode, ends) in
            [("open", "Disabled", "Succeeded"), ("closed", "Enabled", "Failed")]
        {
            let mount = json!({"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": mode});
            let writes = json!({"name": "c", "volumeMounts": [mount], "command": ["/demo", "write", "/v/below/file", "x"]});
            let volume = json!({"name": "v", "hostPath": {"path": volume}});
            let spec =
                json!({"restartPolicy": "Never", "containers": [writes], "volumes": [volume]});
            seen.create::<Pod>(pod(name, spec)).await?;
            let what = format!("{name} ends");
            let ended = seen.until(&what, |seen| {
                let pod = seen.one::<Pod>("default", name)?;
                matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
                    .then_some(pod)
            });
            let status = ended.await?["status"].clone();
            let shown = &status["containerStatuses"][0]["volumeMounts"][0]["recursiveReadOnly"];
            ensure!(status["phase"] == ends && shown == mode, "{name}: {status}");
        }
        Ok(())
    };
    let looked = look.await;
    host::output("umount", &["-l", &below])?;
    looked
}

/// A pod from a file of the node: shown by a mirror, which comes back when it is deleted, and gone with its file.
async fn statics() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    let dir = cluster.dir().join("node/static-pods");
    std::fs::create_dir_all(&dir)?;
    let mut own =
        pod("own", json!({"terminationGracePeriodSeconds": 1, "containers": [{"name": "c"}]}));
    (own["apiVersion"], own["kind"]) = (json!("v1"), json!("Pod"));
    std::fs::write(dir.join("own.json"), own.to_string())?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    let first = seen.ready_pods("own", 1).await?.remove(0);
    let note = "kubernetes.io/config.mirror";
    ensure!(first["metadata"]["annotations"][note].is_string(), "{first}");
    let id = container(&first, "c")["containerID"].clone();

    let name = first["metadata"]["name"].as_str().context("no name")?;
    seen.client.delete::<Pod>("default", name, Delete::default()).await?;
    let again = seen
        .until("another mirror shows the same container", |seen| {
            let pod = seen.pods("own").into_iter().find(|pod| uid(pod) != uid(&first))?;
            ready(&pod).then_some(pod)
        })
        .await?;
    ensure!(container(&again, "c")["containerID"] == id, "{}", again["status"]);

    std::fs::remove_file(dir.join("own.json"))?;
    seen.until("it goes with its file", |s| s.pods("own").is_empty().then_some(())).await?;
    let id = id.as_str().unwrap_or_default().rsplit('/').next().unwrap_or_default().to_owned();
    let deadline = Instant::now() + Duration::from_secs(10);
    while !host::cgroups(std::slice::from_ref(&id)).is_empty() {
        ensure!(Instant::now() < deadline, "its container still runs");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // It is begun before the network is there.
    cluster.check_log(&["cni plugin not initialized"])
}

/// A plugin with three toys, of which one is broken. The one that it likes best breaks when that is told.
struct Toys(Arc<Notify>);

#[tonic::async_trait]
impl DevicePlugin for Toys {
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
        let (first, then, breaks) = (list("Healthy"), list("Unhealthy"), self.0.clone());
        let then = futures::stream::once(async move {
            breaks.notified().await;
            Ok(then)
        });
        let all = futures::stream::iter([Ok(first)]).chain(then).chain(futures::stream::pending());
        Ok(Response::new(Box::pin(all)))
    }

    async fn allocate(
        &self,
        request: Request<plugin::AllocateRequest>,
    ) -> Result<Response<plugin::AllocateResponse>, Status> {
        let of = |asked: plugin::ContainerAllocateRequest| plugin::ContainerAllocateResponse {
            envs: [("TOYS".to_owned(), asked.devices_ids.join(" "))].into(),
            devices: vec![plugin::DeviceSpec {
                container_path: "/dev/toy".into(),
                host_path: "/dev/null".into(),
                permissions: "rw".into(),
            }],
            ..Default::default()
        };
        let container_responses = request.into_inner().container_requests.into_iter().map(of);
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
        let last = |mut asked: plugin::ContainerPreferredAllocationRequest| {
            let count = usize::try_from(asked.allocation_size).unwrap_or(0);
            let first = asked.available_device_i_ds.len().saturating_sub(count);
            let device_i_ds = asked.available_device_i_ds.split_off(first);
            plugin::ContainerPreferredAllocationResponse { device_i_ds }
        };
        let container_responses = request.into_inner().container_requests.into_iter().map(last);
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

async fn devices() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let seen = cluster.seen().await?;
    let dir = cluster.dir().join("node/device-plugins");
    let incoming = UnixListenerStream::new(UnixListener::bind(dir.join("toys.sock"))?);
    let breaks = Arc::new(Notify::new());
    let toys = DevicePluginServer::new(Toys(breaks.clone()));
    let serving = tonic::transport::Server::builder().add_service(toys);
    let serving = tokio::spawn(serving.serve_with_incoming(incoming));
    let door = Endpoint::try_from(format!("unix://{}", dir.join("kubelet.sock").display()))?;
    let request = plugin::RegisterRequest {
        version: "v1beta1".into(),
        endpoint: "toys.sock".into(),
        resource_name: TOY.into(),
        options: None,
    };
    RegistrationClient::new(door.connect().await?).register(request).await?;
    seen.until("the node has toys", |seen| {
        let node = seen.one::<Node>("", "n1")?;
        let has = |list: &str| node["status"][list][TOY].as_str().map(str::to_owned);
        (has("capacity")? == "3" && has("allocatable")? == "2").then_some(())
    })
    .await?;

    let plays = |name: &str, command: Value| {
        let container = json!({"name": "c", "command": command, "resources": {"limits": {TOY: 1}}});
        pod(
            name,
            json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [container]}),
        )
    };
    seen.create::<Pod>(plays("first", json!(["/demo", "env"]))).await?;
    let first = seen.ended("first").await?;
    ensure!(cluster.printed(&first, "c")?.contains("TOYS=ball"), "no toy");
    // It has ended, so that the next one gets what it had.
    seen.create::<Pod>(plays("second", json!(["/demo", "cat", "/dev/toy"]))).await?;
    seen.ended("second").await?;

    // Whoever has a device hears that it is broken.
    seen.create::<Pod>(plays("third", json!(["/demo", "sleep", "600"]))).await?;
    let health = async |wanted: &str| {
        let status =
            json!([{"name": TOY, "resources": [{"resourceID": "ball", "health": wanted}]}]);
        let is = |pod: &Value| container(pod, "c")["allocatedResourcesStatus"] == status;
        let has = |seen: &Seen| seen.pods("third").first().filter(|pod| is(pod)).map(drop);
        seen.until(&format!("its toy is {wanted}"), has).await
    };
    health("Healthy").await?;
    breaks.notify_one();
    health("Unhealthy").await?;
    serving.abort();
    cluster.check_log(&[])
}
