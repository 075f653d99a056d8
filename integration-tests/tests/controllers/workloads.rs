//! Deployments, Jobs and pods on a real node: rollouts under load, restarts, probes, init
//! containers, volumes and autoscaling.
#![allow(clippy::disallowed_methods)] // Tests use the real clock.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::client::{DeleteOptions, Scope};
use client::{Kind, Patch};
use integration_tests::host::Trial;
use integration_tests::load::{LoadGenerator, fetch};
use integration_tests::{Cluster, ClusterWatcher, container_status, host, is_ready, name, uid};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};
use testkit::wait::eventually_within;

const IMAGE: &str = "ironclad/demo:0.1.0";

/// Minimum number of requests for the load to be meaningful.
const REQUESTS_MIN: u64 = 200;

/// Consecutive new responses after which the old pods count as gone.
const MIN_MATCHING_RESPONSES: usize = 20;

/// Maximum time from a failed readiness probe to removal from the Service.
const MAX_ENDPOINT_REMOVAL: Duration = Duration::from_secs(1);

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_rolls_out_without_a_failed_request", || {
            host::block_on(rolls_out_without_failures())
        }),
        ("root_node_restarts_exited_containers", || host::block_on(restarts_exited_containers())),
        ("root_node_probes_control_restarts_and_endpoints", || {
            host::block_on(probes_control_restarts_and_endpoints())
        }),
        ("root_node_starts_containers_in_order", || host::block_on(starts_containers_in_order())),
        ("root_node_gives_pods_env_and_volumes", || host::block_on(provides_env_and_volumes())),
        ("root_node_runs_jobs_to_completion", || host::block_on(runs_jobs_to_completion())),
        ("root_node_provisions_local_path_volumes", || host::block_on(provisions_local_volumes())),
        ("root_node_serves_metrics_and_autoscales", || host::block_on(autoscales_by_metrics())),
    ])
}

fn deployment(name: &str, replicas: u32, extra_fields: &Value) -> Value {
    let mut container = json!({
        "name": "web", "image": IMAGE, "imagePullPolicy": "IfNotPresent",
        "env": [
            {"name": "GREETING", "value": "one"},
            {"name": "DRAIN_SECONDS", "value": "2"},
            {"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        ],
        "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1},
    });

    for (key, value) in extra_fields.as_object().into_iter().flatten() {
        container[key] = value.clone();
    }

    json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [container], "terminationGracePeriodSeconds": 5},
            },
        },
    })
}

fn pod(name: &str, mut spec: Value) -> Value {
    for list in ["containers", "initContainers"] {
        for container in spec[list].as_array_mut().into_iter().flatten() {
            container["image"] = json!(IMAGE);
            container["imagePullPolicy"] = json!("IfNotPresent");
        }
    }

    spec["terminationGracePeriodSeconds"] = json!(2);
    let labels = json!({"app": name});
    json!({"metadata": {"name": name, "namespace": "default", "labels": labels}, "spec": spec})
}

/// Creates a Service on port 80 for the pods of `app` and returns its address.
async fn service(watcher: &ClusterWatcher, app: &str) -> anyhow::Result<String> {
    let ports = json!([{"port": 80, "targetPort": 8080}]);
    watcher
        .create::<Service>(json!({
            "metadata": {"name": app, "namespace": "default"},
            "spec": {"selector": {"app": app}, "ports": ports},
        }))
        .await?;

    let service = watcher.wait_for("the Service", |s| s.get::<Service>("default", app)).await?;
    Ok(format!("{}:80", service["spec"]["clusterIP"].as_str().context("no cluster IP")?))
}

/// Waits until the address responds, which is a few milliseconds after the first pod is ready.
async fn wait_for_response(address: &str) -> anyhow::Result<()> {
    let description = format!("{address} responds");
    eventually_within(Duration::from_secs(10), &description, async || fetch(address, "/").await)
        .await?;
    Ok(())
}

/// Waits until every backend returns `page`. After a rollout completes, the last old pod keeps
/// serving for a few milliseconds.
async fn wait_for_page(address: &str, page: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(10);
    let page = format!("\r\n\r\n{page}\n");
    let mut consecutive_matches = 0;

    while consecutive_matches < MIN_MATCHING_RESPONSES {
        let response = fetch(address, "/").await?;
        consecutive_matches = if response.contains(&page) { consecutive_matches + 1 } else { 0 };
        ensure!(Instant::now() < deadline, "wanted {page:?}, still answers {response:?}");
    }

    Ok(())
}

async fn rolls_out_without_failures() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Deployment>(deployment("web", 3, &Value::Null)).await?;
    let address = service(&watcher, "web").await?;
    let first = watcher.wait_for_ready_pods("web", 3).await?;
    wait_for_response(&address).await?;
    let load = LoadGenerator::start(&address);

    // Scale up and down under load.
    watcher.merge_patch::<Deployment>("web", json!({"spec": {"replicas": 5}})).await?;
    let scaled_pods = watcher.wait_for_ready_pods("web", 5).await?;
    ensure!(
        first.iter().all(|old| scaled_pods.iter().any(|p| uid(p) == uid(old))),
        "pods were replaced"
    );
    watcher.merge_patch::<Deployment>("web", json!({"spec": {"replicas": 3}})).await?;
    watcher.wait_for_rollout("web").await?;

    // Change the environment, then the image name. Each creates a new revision.
    let old = watcher.get::<Deployment>("default", "web").context("no Deployment")?;
    let env = json!([{"op": "replace", "path": "/spec/template/spec/containers/0/env/0/value", "value": "two"}]);
    watcher.client.patch::<Deployment>("default", "web", Patch::Json(env)).await?;
    watcher.wait_for_rollout("web").await?;
    wait_for_page(&address, "two").await?;
    let image = json!([{
        "op": "replace", "path": "/spec/template/spec/containers/0/image",
        "value": format!("docker.io/{IMAGE}"),
    }]);
    watcher.client.patch::<Deployment>("default", "web", Patch::Json(image)).await?;
    let deployment = watcher.wait_for_rollout("web").await?;
    ensure!(deployment["metadata"]["annotations"]["deployment.kubernetes.io/revision"] == "3");

    // Restore the old template, as `kubectl rollout undo --to-revision=1` does.
    let template = &old["spec"]["template"];
    let undo = json!([{"op": "replace", "path": "/spec/template", "value": template}]);
    watcher.client.patch::<Deployment>("default", "web", Patch::Json(undo)).await?;
    let deployment = watcher.wait_for_rollout("web").await?;
    wait_for_page(&address, "one").await?;
    ensure!(deployment["metadata"]["annotations"]["deployment.kubernetes.io/revision"] == "4");
    let sets = watcher.list::<ReplicaSet>();
    ensure!(sets.len() == 3, "a rollback must not create a ReplicaSet: {sets:#?}");

    let succeeded = load.stop().await?;
    println!("{succeeded} requests during three rollouts, none failed");
    ensure!(succeeded >= REQUESTS_MIN, "only {succeeded} requests");
    cluster.check_log(&[])
}

async fn restarts_exited_containers() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    watcher.create::<Deployment>(deployment("web", 2, &Value::Null)).await?;
    let pods = watcher.wait_for_ready_pods("web", 2).await?;

    // A killed container restarts in the same pod.
    let victim = &pods[0];
    let id = container_status(victim, "web")["containerID"].as_str().context("no container")?;
    host::kill(&host::container_processes(id)?)?;
    let restarted_pod = watcher
        .wait_for("the killed container runs again", |watcher| {
            let pod = watcher.get::<Pod>("default", name(victim))?;
            (container_status(&pod, "web")["restartCount"] == 1 && is_ready(&pod)).then_some(pod)
        })
        .await?;
    ensure!(uid(&restarted_pod) == uid(victim), "the pod was replaced");
    let termination = &container_status(&restarted_pod, "web")["lastState"]["terminated"];
    ensure!(termination["exitCode"] == 137 && termination["reason"] == "Error", "{termination}");
    ensure!(container_status(&restarted_pod, "web")["containerID"] != id, "the same container");

    // A deleted pod is replaced.
    watcher.client.delete::<Pod>("default", name(&pods[1]), DeleteOptions::default()).await?;
    let pods = watcher
        .wait_for("the deleted pod is replaced", |watcher| {
            let current_pods = watcher.pods("web");
            let gone = current_pods.iter().all(|p| uid(p) != uid(&pods[1]));
            (gone && current_pods.len() == 2 && current_pods.iter().all(is_ready))
                .then_some(current_pods)
        })
        .await?;
    ensure!(pods.iter().any(|p| uid(p) == uid(victim)), "the other pod was replaced too");
    cluster.check_log(&[])
}

/// Returns an exec probe that checks for a file in the `switch` volume.
fn file_probe(file: &str) -> Value {
    json!({"command": ["/demo", "cat", format!("/switch/{file}")]})
}

async fn probes_control_restarts_and_endpoints() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let scratch = tempfile::tempdir()?;
    let file = |name: &str| scratch.path().join(name);
    std::fs::write(file("live"), "")?;
    std::fs::write(file("ready"), "")?;
    let probe =
        |name: &str| json!({"exec": file_probe(name), "periodSeconds": 1, "failureThreshold": 1});
    let spec = json!({
        "containers": [{
            "name": "web",
            "readinessProbe": probe("ready"),
            "livenessProbe": probe("live"),
            "volumeMounts": [{"name": "switch", "mountPath": "/switch"}],
        }],
        "volumes": [{"name": "switch", "hostPath": {"path": scratch.path(), "type": "Directory"}}],
    });
    watcher.create::<Pod>(pod("web", spec)).await?;
    let address = service(&watcher, "web").await?;
    watcher.wait_for_ready_pods("web", 1).await?;
    wait_for_response(&address).await?;

    // A failed readiness probe removes the endpoint promptly, without a restart.
    std::fs::remove_file(file("ready"))?;
    watcher
        .wait_for("the pod is not ready", |watcher| {
            let pod = watcher.get::<Pod>("default", "web")?;
            (!is_ready(&pod)).then_some(())
        })
        .await?;
    let unready_at = Instant::now();
    let has_ready_endpoint = |watcher: &ClusterWatcher| {
        let slices = watcher.list::<EndpointSlice>();
        let mut endpoints = slices
            .iter()
            .filter(|s| s["metadata"]["labels"]["kubernetes.io/service-name"] == "web")
            .filter_map(|s| s["endpoints"].as_array())
            .flatten();
        endpoints.any(|e| e["conditions"]["ready"] == true)
    };
    watcher
        .wait_for("the pod is out of its slice", |watcher| {
            (!has_ready_endpoint(watcher)).then_some(())
        })
        .await?;
    let took = unready_at.elapsed();
    println!("out of the EndpointSlice {took:?} after the verdict");
    ensure!(took < MAX_ENDPOINT_REMOVAL, "out of the EndpointSlice only after {took:?}");
    while fetch(&address, "/").await.is_ok() {
        ensure!(
            unready_at.elapsed() < MAX_ENDPOINT_REMOVAL,
            "still served after {:?}",
            unready_at.elapsed()
        );
    }
    std::fs::write(file("ready"), "")?;
    watcher
        .wait_for("the pod is served again", |watcher| has_ready_endpoint(watcher).then_some(()))
        .await?;
    let pod = watcher.get::<Pod>("default", "web").context("no pod")?;
    ensure!(
        container_status(&pod, "web")["restartCount"] == 0,
        "an unready container was restarted"
    );

    // A failed liveness probe restarts the container.
    std::fs::remove_file(file("live"))?;
    let restarted = |watcher: &ClusterWatcher| {
        let pod = watcher.get::<Pod>("default", "web")?;
        (container_status(&pod, "web")["restartCount"].as_u64() > Some(0)).then_some(pod)
    };
    watcher.wait_for("the container is restarted", restarted).await?;
    std::fs::write(file("live"), "")?;
    watcher.wait_for_ready_pods("web", 1).await?;
    cluster.check_log(&[])
}

async fn starts_containers_in_order() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let state = json!([{"name": "state", "mountPath": "/state"}]);

    // Each step fails unless the earlier ones ran: the sidecar needs the file from `first`, and
    // `second` and `main` fetch it from the sidecar.
    let spec = json!({
        "restartPolicy": "Never",
        "initContainers": [
            {"name": "first", "command": ["/demo", "write", "/state/first", "1"], "volumeMounts": state},
            {
                "name": "side", "restartPolicy": "Always", "volumeMounts": state,
                "env": [{"name": "GREETING_FILE", "value": "/state/first"}, {"name": "DRAIN_SECONDS", "value": "0"}],
                "startupProbe": {"exec": {"command": ["/demo", "cat", "/state/first"]}, "periodSeconds": 1},
            },
            {"name": "second", "command": ["/demo", "get", "127.0.0.1:8080", "/"], "volumeMounts": state},
        ],
        "containers": [
            {"name": "main", "command": ["/demo", "get", "127.0.0.1:8080", "/"], "volumeMounts": state},
        ],
        "volumes": [{"name": "state", "emptyDir": {}}],
    });
    watcher.create::<Pod>(pod("steps", spec)).await?;
    let pod = watcher
        .wait_for("the pod has terminated", |watcher| {
            let pod = watcher.get::<Pod>("default", "steps")?;
            matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")).then_some(pod)
        })
        .await?;
    ensure!(pod["status"]["phase"] == "Succeeded", "{}", pod["status"]);
    for step in ["second", "main"] {
        let text = cluster.container_log(&pod, step)?;
        ensure!(text.contains("\n1\n"), "{step}: {text}");
    }
    let side = &container_status(&pod, "side")["state"]["terminated"];
    ensure!(side["exitCode"] == 0, "the sidecar is ended after the last container: {pod:#}");

    // A failing init container is retried and blocks the containers after it.
    let spec = json!({
        "initContainers": [{"name": "never", "command": ["/demo", "exit", "3"]}],
        "containers": [{"name": "main"}],
    });
    watcher.create::<Pod>(self::pod("stuck", spec)).await?;
    let stuck = watcher
        .wait_for("the init container is tried again", |watcher| {
            let pod = watcher.get::<Pod>("default", "stuck")?;
            (container_status(&pod, "never")["restartCount"] == 1).then_some(pod)
        })
        .await?;
    ensure!(stuck["status"]["phase"] == "Pending", "{}", stuck["status"]);
    let waiting = &container_status(&stuck, "main")["state"]["waiting"]["reason"];
    ensure!(waiting == "PodInitializing", "{waiting}");
    cluster.check_log(&[])
}

/// Returns a pod spec that uses every kind of env source and config volume.
fn full_pod_spec() -> Value {
    let field = |path: &str| json!({"fieldRef": {"fieldPath": path}});
    json!({
        "restartPolicy": "Never",
        "initContainers": [
            {"name": "env", "command": ["/demo", "env"],
                "envFrom": [{"prefix": "MAP_", "configMapRef": {"name": "settings"}}],
                "env": [
                    {"name": "COLOUR", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "colour"}}},
                    {"name": "WORD", "valueFrom": {"secretKeyRef": {"name": "password", "key": "word"}}},
                    {"name": "NODE", "valueFrom": field("spec.nodeName")},
                    {"name": "IP", "valueFrom": field("status.podIP")},
                    {"name": "BOTH", "value": "$(COLOUR)-$(WORD)"},
                ]},
            {"name": "write", "command": ["/demo", "write", "/empty/note", "kept"],
                "volumeMounts": [{"name": "empty", "mountPath": "/empty"}]},
        ],
        "containers": [{"name": "files",
            "command": ["/demo", "cat", "/map/colour", "/secret/word", "/about/labels", "/empty/note", "/token/token"],
            "volumeMounts": [
                {"name": "map", "mountPath": "/map"}, {"name": "secret", "mountPath": "/secret"},
                {"name": "about", "mountPath": "/about"}, {"name": "empty", "mountPath": "/empty"},
                {"name": "token", "mountPath": "/token"},
            ]}],
        "volumes": [
            {"name": "map", "configMap": {"name": "settings"}},
            {"name": "secret", "secret": {"secretName": "password"}},
            {"name": "about", "downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
            {"name": "empty", "emptyDir": {"medium": "Memory"}},
            {"name": "token", "projected": {"sources": [
                {"serviceAccountToken": {"path": "token", "audience": "vault", "expirationSeconds": 3600}},
            ]}},
        ],
    })
}

async fn provides_env_and_volumes() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;

    let watcher = cluster.watcher().await?;
    let meta = |name: &str| json!({"name": name, "namespace": "default"});
    let map = json!({"metadata": meta("settings"), "data": {"colour": "blue", "shape": "round"}});
    watcher.create::<ConfigMap>(map).await?;

    let secret = json!({"metadata": meta("password"), "stringData": {"word": "sesame"}});
    watcher.create::<Secret>(secret).await?;
    watcher.create::<Pod>(pod("full", full_pod_spec())).await?;

    let pod = watcher
        .wait_for("the pod has terminated", |watcher| {
            let pod = watcher.get::<Pod>("default", "full")?;
            matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")).then_some(pod)
        })
        .await?;
    ensure!(pod["status"]["phase"] == "Succeeded", "{}", pod["status"]);

    // Check what the containers printed: environment variables, then volume contents.
    let env = cluster.container_log(&pod, "env")?;
    let ip = format!("IP={}", pod["status"]["podIP"].as_str().context("no address")?);
    for line in
        ["MAP_shape=round", "COLOUR=blue", "WORD=sesame", "NODE=n1", &ip, "BOTH=blue-sesame"]
    {
        ensure!(env.lines().any(|l| l == line), "{line} is not in {env}");
    }

    ensure!(env.contains("KUBERNETES_SERVICE_HOST=10.96.0.1"), "{env}");
    let files = cluster.container_log(&pod, "files")?;
    ensure!(files.starts_with("bluesesameapp=\"full\""), "{files}");
    ensure!(files.contains("kept") && files.contains("ey"), "no note or no token: {files}");

    let volumes_dir = cluster.dir().join("node/pods").join(uid(&pod)).join("volumes");

    // Volumes that may hold secrets are on tmpfs.
    let mounted = std::fs::read_to_string("/proc/self/mounts")?;
    let in_memory = mounted.lines().filter(|line| line.starts_with("tmpfs"));
    let in_memory: Vec<&str> = in_memory.filter_map(|line| line.split(' ').nth(1)).collect();

    for plugin in ["secret", "projected", "downward-api"] {
        for volume in std::fs::read_dir(volumes_dir.join(format!("kubernetes.io~{plugin}")))? {
            let path = volume?.path();
            ensure!(
                in_memory.iter().any(|mount_point| path == Path::new(mount_point)),
                "{}",
                path.display()
            );
        }
    }

    // Volumes are removed when the pod is deleted.
    watcher.client.delete::<Pod>("default", "full", DeleteOptions::default()).await?;
    watcher
        .wait_for("the pod is gone", |s| s.get::<Pod>("default", "full").is_none().then_some(()))
        .await?;

    eventually_within(Duration::from_secs(5), "the volumes are removed", async || {
        ensure!(!volumes_dir.exists(), "{} exists", volumes_dir.display());
        Ok(())
    })
    .await?;

    cluster.check_log(&[])
}

/// A Job whose one container runs `command`.
fn job(command: &[&str], extra_spec: &Value) -> Value {
    let container = json!({"name": "main", "image": IMAGE, "imagePullPolicy": "IfNotPresent", "command": command});
    let pod = json!({
        "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [container],
    });
    let mut spec = json!({"template": {"spec": pod}});

    for (key, value) in extra_spec.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }

    spec
}

fn has_condition(object: &Value, condition: &str) -> bool {
    let conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.into_iter().any(|c| c["type"] == condition && c["status"] == "True")
}

fn pods_of(watcher: &ClusterWatcher, job: &str) -> Vec<Value> {
    let mut pods = watcher.list::<Pod>();
    pods.retain(|pod| pod["metadata"]["labels"]["batch.kubernetes.io/job-name"] == job);
    pods
}

async fn runs_jobs_to_completion() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let meta = |name: &str| json!({"name": name, "namespace": "default"});

    // Create an indexed Job, a failing Job, a long-running Job and a CronJob.
    let indexed = json!({"completions": 3, "parallelism": 2, "completionMode": "Indexed"});
    let spec = job(&["/demo", "env"], &indexed);
    watcher.create::<Job>(json!({"metadata": meta("each"), "spec": spec})).await?;
    let never = json!({"backoffLimit": 0});
    let spec = job(&["/demo", "exit", "3"], &never);
    watcher.create::<Job>(json!({"metadata": meta("never"), "spec": spec})).await?;
    let spec = job(&["/demo", "sleep", "3600"], &json!({}));
    watcher.create::<Job>(json!({"metadata": meta("long"), "spec": spec})).await?;
    let template = json!({"spec": job(&["/demo", "echo", "tick"], &json!({}))});
    let spec = json!({"schedule": "@every 1s", "jobTemplate": template});
    watcher.create::<CronJob>(json!({"metadata": meta("tick"), "spec": spec})).await?;

    let job_with_condition = |name: &'static str, condition: &'static str| {
        move |watcher: &ClusterWatcher| {
            watcher.get::<Job>("default", name).filter(|job| has_condition(job, condition))
        }
    };
    // Each index ran once, with its own environment and hostname.
    let indexed_job = watcher
        .wait_for("every index has succeeded", job_with_condition("each", "Complete"))
        .await?;
    ensure!(indexed_job["status"]["completedIndexes"] == "0-2", "{}", indexed_job["status"]);
    ensure!(indexed_job["status"]["succeeded"] == 3, "{}", indexed_job["status"]);
    let pods = pods_of(&watcher, "each");
    for index in 0..3 {
        let label = "batch.kubernetes.io/job-completion-index";
        let text = index.to_string();
        let index_pod = pods.iter().find(|p| p["metadata"]["labels"][label] == text);
        let pod = index_pod.with_context(|| format!("no pod of index {index}"))?;
        let env = cluster.container_log(pod, "main")?;

        for line in [format!("JOB_COMPLETION_INDEX={index}"), format!("HOSTNAME=each-{index}")] {
            ensure!(env.lines().any(|l| l == line), "{line} is not in {env}");
        }
    }
    let failed = watcher
        .wait_for("the failing one has failed", job_with_condition("never", "Failed"))
        .await?;
    ensure!(failed["status"]["failed"] == 1, "{}", failed["status"]);

    // The Job tracking finalizer must not block deletion once the Job is gone.
    watcher
        .wait_for("the long one runs", |watcher| {
            let pods = pods_of(watcher, "long");
            pods.iter().any(|pod| pod["status"]["phase"] == "Running").then_some(())
        })
        .await?;
    let cascading = || DeleteOptions { propagation: "Background", ..DeleteOptions::default() };
    watcher.client.delete::<Job>("default", "long", cascading()).await?;
    let gone = |watcher: &ClusterWatcher| pods_of(watcher, "long").is_empty().then_some(());
    watcher.wait_for("the pods of the deleted Job are gone", gone).await?;

    // The CronJob runs, and deleting it deletes its Jobs and their pods.
    watcher
        .wait_for("the CronJob has had success", |watcher| {
            let cron = watcher.get::<CronJob>("default", "tick")?;
            cron["status"]["lastSuccessfulTime"].is_string().then_some(())
        })
        .await?;
    watcher.client.delete::<CronJob>("default", "tick", cascading()).await?;
    watcher
        .wait_for("its Jobs and their pods go with it", |watcher| {
            let is_from_cron_job = |object: &Value| name(object).starts_with("tick-");
            let left = watcher.list::<Job>().iter().any(is_from_cron_job)
                || watcher.list::<Pod>().iter().any(is_from_cron_job);
            (!left).then_some(())
        })
        .await?;
    cluster.check_log(&[])
}

/// The metrics API is built in, and a HorizontalPodAutoscaler scales by it.
async fn autoscales_by_metrics() -> anyhow::Result<()> {
    let sync_period = ["--set", "controller-manager.horizontal_pod_autoscaler_sync_period_s=2"];
    let cluster = Cluster::with_node()?.with_args(&sync_period);
    cluster.up()?;
    let watcher = cluster.watcher().await?;
    let requests = json!({"resources": {"requests": {"memory": "1Mi", "cpu": "10m"}}});
    watcher.create::<Deployment>(deployment("web", 1, &requests)).await?;
    watcher.wait_for_ready_pods("web", 1).await?;
    let metrics_kind = |resource: &str| Kind {
        group: "metrics.k8s.io".into(),
        version: "v1beta1".into(),
        resource: resource.into(),
    };
    // The metrics API reports nodes and pods.
    let everything = Scope::default();
    let (nodes, _) = watcher.client.list_raw(&metrics_kind("nodes"), &everything).await?;
    let node: Value = serde_json::from_slice(&nodes.first().context("no node measured")?.json)?;
    ensure!(node["usage"]["memory"].as_str().is_some_and(|m| m.ends_with("Ki")), "{node}");
    let web_scope =
        Scope { namespace: "default".into(), labels: "app=web".into(), ..Scope::default() };
    let (pods, _) = watcher.client.list_raw(&metrics_kind("pods"), &web_scope).await?;
    ensure!(pods.len() == 1, "{} pods measured", pods.len());
    let pod: Value = serde_json::from_slice(&pods[0].json)?;
    ensure!(pod["containers"][0]["name"] == "web" && pod["window"].is_string(), "{pod}");

    // Any process uses more than 1 KiB, so this scales to `maxReplicas`.
    let metric = json!({"type": "Resource", "resource":
        {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Ki"}}});
    watcher
        .create::<HorizontalPodAutoscaler>(json!({
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
                "minReplicas": 1, "maxReplicas": 3, "metrics": [metric],
                "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
            },
        }))
        .await?;
    watcher.wait_for_ready_pods("web", 3).await?;
    let wait_for_replicas = |wanted: i64| {
        let watcher = &watcher;
        async move {
            let description = format!("the status says {wanted}");
            watcher
                .wait_for(&description, |s| {
                    let wait_for_replicas = s.get::<HorizontalPodAutoscaler>("default", "web")?;
                    let status = &wait_for_replicas["status"];
                    let has_converged =
                        status["currentReplicas"] == wanted && status["desiredReplicas"] == wanted;
                    has_converged.then_some(wait_for_replicas)
                })
                .await
        }
    };
    let status = wait_for_replicas(3).await?["status"].clone();
    let mut limited = status["conditions"].as_array().into_iter().flatten();
    let limited = limited.find(|c| c["type"] == "ScalingLimited");
    ensure!(limited.is_some_and(|c| c["reason"] == "TooManyReplicas"), "{status}");

    // Raise the target to scale down again.
    let raise_target = json!([{"op": "replace", "path": "/spec/metrics/0/resource/target/averageValue", "value": "10Gi"}]);
    watcher
        .client
        .patch::<HorizontalPodAutoscaler>("default", "web", Patch::Json(raise_target))
        .await?;
    wait_for_replicas(1).await?;
    watcher.wait_for_ready_pods("web", 1).await?;
    cluster.check_log(&[])
}

/// A PVC gets a local-path volume that survives its pods and a cluster restart, and is deleted with
/// the PVC.
async fn provisions_local_volumes() -> anyhow::Result<()> {
    let cluster = Cluster::with_node()?;
    cluster.up()?;
    let mut watcher = cluster.watcher().await?;
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}});
    watcher
        .wait_for("the default storage class", |s| s.get::<StorageClass>("", "local-path"))
        .await?;
    watcher
        .create::<PersistentVolumeClaim>(json!({
            "metadata": {"name": "data", "namespace": "default"}, "spec": claim,
        }))
        .await?;
    let one_shot = |name: &str, command: &[&str], volume: Value| {
        let mut volume = volume;
        volume["name"] = json!("v");

        let command: Vec<&str> = std::iter::once("/demo").chain(command.iter().copied()).collect();
        pod(
            name,
            json!({
                "restartPolicy": "Never", "volumes": [volume],
                "securityContext": {"runAsUser": 1000, "fsGroup": 2000},
                "containers": [{"name": "c", "command": command,
                    "volumeMounts": [{"name": "v", "mountPath": "/data"}]}],
            }),
        )
    };
    // The first pod causes the volume to be provisioned, and writes to it.
    let claim_volume = || json!({"persistentVolumeClaim": {"claimName": "data"}});
    watcher
        .create::<Pod>(one_shot("writes", &["write", "/data/note", "kept"], claim_volume()))
        .await?;
    watcher.wait_for_success("writes").await?;
    let volume = watcher
        .wait_for("the volume is bound", |s| {
            let volumes = s.list::<PersistentVolume>();
            volumes.into_iter().find(|v| v["status"]["phase"] == "Bound")
        })
        .await?;
    let name = volume["metadata"]["name"].as_str().context("no name")?;
    let path = format!("{}/local-path/{name}_default_data", cluster.dir().display());
    ensure!(std::fs::read_to_string(format!("{path}/note"))? == "kept");
    let bound = watcher.get::<PersistentVolumeClaim>("default", "data").context("no claim")?;
    ensure!(bound["status"]["capacity"]["storage"] == "10Mi", "{bound}");

    // The data survives a cluster restart, which closes what an earlier release left open.
    let volume_dirs =
        ["local-path", "node/pods", "node/plugins"].map(|dir| cluster.dir().join(dir));
    cluster.kill()?;
    for dir in &volume_dirs {
        ensure!(std::fs::metadata(dir)?.permissions().mode() & 0o007 == 0, "{}", dir.display());
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o711))?;
    }
    cluster.up()?;
    testkit::wait::eventually("the host's users are kept out", async || {
        for dir in &volume_dirs {
            ensure!(std::fs::metadata(dir)?.permissions().mode() & 0o007 == 0, "{}", dir.display());
        }
        Ok(())
    })
    .await?;

    watcher = cluster.watcher().await?;
    watcher.create::<Pod>(one_shot("reads", &["cat", "/data/note"], claim_volume())).await?;
    let reader = watcher.wait_for_success("reads").await?;
    ensure!(cluster.container_log(&reader, "c")?.contains("kept"));

    // A generic ephemeral volume shares its pod's lifetime.
    let ephemeral = json!({"ephemeral": {"volumeClaimTemplate": {"spec": claim}}});
    watcher.create::<Pod>(one_shot("own", &["write", "/data/note", "mine"], ephemeral)).await?;
    watcher.wait_for_success("own").await?;
    let volumes = |s: &ClusterWatcher| s.list::<PersistentVolume>().len();
    ensure!(volumes(&watcher) == 2, "{} volumes", volumes(&watcher));
    watcher.client.delete::<Pod>("default", "own", DeleteOptions::default()).await?;
    watcher
        .wait_for("the ephemeral volume is deleted with its pod", |s| {
            (volumes(s) == 1).then_some(())
        })
        .await?;

    // The PVC is protected while pods use it. Deleting it moves the directory to the trash.
    watcher
        .client
        .delete::<PersistentVolumeClaim>("default", "data", DeleteOptions::default())
        .await?;
    for name in ["writes", "reads"] {
        watcher.client.delete::<Pod>("default", name, DeleteOptions::default()).await?;
    }
    watcher.wait_for("the volume is gone", |s| (volumes(s) == 0).then_some(())).await?;

    let entries = std::fs::read_dir(cluster.dir().join("local-path"))?;
    let left: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    ensure!(left == [&*format!("trash-{name}")], "only the claim's volume is kept: {left:?}");
    cluster.check_log(&[])
}
