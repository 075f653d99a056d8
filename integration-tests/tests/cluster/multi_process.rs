//! Runs every daemon as a separate process and kills each in turn. The others must keep working,
//! and changes made meanwhile must take effect after the restart.
#![allow(clippy::disallowed_methods)] // Test code.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use client::client::DeleteOptions;
use integration_tests::host::Trial;
use integration_tests::load::{LoadGenerator, fetch};
use integration_tests::processes::{DAEMONS, DaemonProcesses};
use integration_tests::{ClusterWatcher, check_log, container_status, host, is_ready, name, uid};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use serde_json::{Value, json};
use testkit::wait::eventually_within;

/// Maximum time for nftables rules and DNS to catch up with the API.
const CATCH_UP_MAX: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum time from the release of a Lease until the successor's controllers work, including their
/// startup. It is a quarter of the polling interval of [`SLOW_POLLING`], so the successor must watch
/// the Lease.
const HANDOVER_MAX: Duration = Duration::from_secs(10);

/// Settings of a candidate that polls the Lease every 40 seconds.
const SLOW_POLLING: &[&str] = &["leader_elect=true", "leader_elect_lease_duration_s=300"];

/// Warnings that are expected while another daemon is down.
const EXPECTED_WARNINGS: &[&str] = &[
    "store request failed",
    "store is not available",
    "tcp connect error",
    "the watch cache cannot follow the store",
];

pub(crate) fn trials() -> Vec<Trial> {
    host::trials(vec![
        ("root_node_daemons_survive_each_others_crashes", || {
            host::block_on(daemons_survive_crashes())
        }),
        ("root_node_controller_manager_leader_election", || {
            host::block_on(leader_election_fails_over())
        }),
        ("root_node_runs_static_pods_without_a_cluster", || {
            host::block_on(static_pod_runs_standalone())
        }),
    ])
}

fn deployment(name: &str, replicas: u32) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"terminationGracePeriodSeconds": 3, "containers": [{
                    "name": "web", "image": "ironclad/demo:0.1.0", "imagePullPolicy": "IfNotPresent",
                    "env": [{"name": "DRAIN_SECONDS", "value": "2"}],
                    "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1},
                }]},
            },
        },
    })
}

/// Sends one request with a short timeout, because connections hang until the Service's rules
/// exist.
async fn probe(address: &str) -> anyhow::Result<String> {
    tokio::time::timeout(REQUEST_TIMEOUT, fetch(address, "/")).await.context("no response")?
}

async fn scale(watcher: &ClusterWatcher, name: &str, replicas: u32) -> anyhow::Result<()> {
    watcher.merge_patch::<Deployment>(name, json!({"spec": {"replicas": replicas}})).await
}

async fn service(watcher: &ClusterWatcher, name: &str, app: &str) -> anyhow::Result<String> {
    watcher
        .create::<Service>(json!({
            "metadata": {"name": name, "namespace": "default"},
            "spec": {"selector": {"app": app}, "ports": [{"port": 80, "targetPort": 8080}]},
        }))
        .await?;

    let service =
        watcher.wait_for("the Service", |watcher| watcher.get::<Service>("default", name)).await?;
    Ok(service["spec"]["clusterIP"].as_str().context("no cluster IP")?.to_owned())
}

/// Resolves a Service through the cluster DNS with a hand-built query (RFC 1035).
fn resolve(service: &str) -> anyhow::Result<Ipv4Addr> {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [service, "default", "svc", "cluster", "local"] {
        query.push(u8::try_from(label.len())?);
        query.extend(label.as_bytes());
    }

    query.extend([0, 0, 1, 0, 1]);
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(Duration::from_millis(300)))?;
    socket.send_to(&query, "10.96.0.10:53")?;

    let mut response = [0; 512];
    let length = socket.recv(&mut response).context("no response")?;
    ensure!(length > query.len() && response[7] > 0, "no such name: {:?}", &response[..length]);

    // The only record ends with the address.
    let data = &response[length - 4..length];
    Ok(Ipv4Addr::new(data[0], data[1], data[2], data[3]))
}

fn container_ids(pods: &[Value]) -> Vec<(String, String)> {
    let id =
        |p: &Value| container_status(p, "web")["containerID"].as_str().unwrap_or("").to_owned();
    let mut ids: Vec<_> = pods.iter().map(|p| (uid(p).to_owned(), id(p))).collect();
    ids.sort();
    ids
}

async fn daemons_survive_crashes() -> anyhow::Result<()> {
    let mut daemons = DaemonProcesses::prepare()?;
    for daemon in DAEMONS {
        daemons.start(daemon)?;
        if daemon == "proxy" {
            // The proxy adds the DNS listen address. Under systemd, the DNS server would be
            // restarted until it exists.
            eventually_within(CATCH_UP_MAX, "the DNS server's address", async || {
                let addresses = host::output("ip", &["addr"])?;
                ensure!(addresses.contains("10.96.0.10"), "none");
                Ok(())
            })
            .await?;
        }
    }
    // Start two Deployments and send traffic to one of them.
    let watcher = eventually_within(CATCH_UP_MAX, "the API server responds", async || {
        daemons.watcher().await
    })
    .await?;
    watcher
        .wait_for("the node is ready", |watcher| watcher.get::<Node>("", "n1").filter(is_ready))
        .await?;
    watcher.create::<Deployment>(deployment("web", 2)).await?;
    watcher.create::<Deployment>(deployment("solo", 1)).await?;
    let address = format!("{}:80", service(&watcher, "web", "web").await?);
    watcher.wait_for_ready_pods("web", 2).await?;
    watcher.wait_for_ready_pods("solo", 1).await?;
    eventually_within(CATCH_UP_MAX, "the Service responds", async || probe(&address).await).await?;
    check_monitoring_ports().await?;
    let load = LoadGenerator::start(&address);

    // Kill and restart each daemon in turn. No request may fail.
    check_scheduler_outage(&mut daemons, &watcher).await.context("scheduler")?;
    check_controller_outage(&mut daemons, &watcher).await.context("controller-manager")?;
    check_node_agent_outage(&mut daemons, &watcher).await.context("node-agent")?;
    check_proxy_outage(&mut daemons, &watcher).await.context("proxy")?;
    check_dns_outage(&mut daemons, &watcher).await.context("dns")?;
    check_api_outage(&mut daemons, &watcher, "apiserver").await.context("apiserver")?;
    check_api_outage(&mut daemons, &watcher, "store").await.context("store")?;

    let answered = load.stop().await?;
    println!("{answered} requests while each daemon was killed once, none failed");
    upgrade(&mut daemons, &watcher, &address).await.context("upgrade")?;
    daemons.ensure_all_running()?;
    for daemon in DAEMONS {
        check_log(&daemons.log(daemon), EXPECTED_WARNINGS).context(daemon)?;
    }
    Ok(())
}

/// With the packaged configuration, each daemon answers on upstream's port.
async fn check_monitoring_ports() -> anyhow::Result<()> {
    for url in [
        "http://127.0.0.1:2381/health",
        "http://127.0.0.1:9153/metrics",
        "http://127.0.0.1:10248/healthz",
        "http://127.0.0.1:10249/metrics",
        "http://127.0.0.1:10256/healthz",
        "https://127.0.0.1:10257/healthz",
        "https://127.0.0.1:10259/healthz",
    ] {
        eventually_within(CATCH_UP_MAX, url, async || host::output("curl", &["-fsSk", url]))
            .await?;
    }

    Ok(())
}

/// Gracefully restarts each daemon in turn, as `ironclad install` does.
async fn upgrade(
    daemons: &mut DaemonProcesses,
    watcher: &ClusterWatcher,
    address: &str,
) -> anyhow::Result<()> {
    let before = container_ids(&watcher.pods("web"));
    let load = LoadGenerator::start(address);
    for daemon in DAEMONS {
        daemons.stop(daemon)?;
        daemons.start(daemon)?;
        let annotation_patch = json!({"metadata": {"annotations": {daemon: "upgraded"}}});
        eventually_within(CATCH_UP_MAX, "a write", async || {
            watcher.merge_patch::<Service>("web", annotation_patch.clone()).await
        })
        .await?;
    }

    scale(watcher, "solo", 3).await?;
    watcher.wait_for_ready_pods("solo", 3).await?;

    let annotations = watcher.client.get::<Service>("default", "web").await?.metadata.annotations;
    ensure!(
        annotations.unwrap_or_default().len() == DAEMONS.len(),
        "an acknowledged write is lost"
    );
    ensure!(container_ids(&watcher.pods("web")) == before, "containers were started again");
    println!("{} requests while each daemon was replaced, none failed", load.stop().await?);

    Ok(())
}

/// A static pod runs without an API server, restarts when its manifest reappears, and serves logs
/// once the API server is up.
async fn static_pod_runs_standalone() -> anyhow::Result<()> {
    let mut daemons = DaemonProcesses::prepare()?;
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("own.json");
    let hidden = dir.path().join(".own.json");
    let env = json!([{"name": "DRAIN_SECONDS", "value": "4"}]);

    let pod = crate::node::pods::pod(
        "own",
        json!({"hostNetwork": true, "containers": [{"name": "c", "env": env}]}),
    );
    std::fs::write(&file, pod.to_string())?;

    daemons.start_as(
        "node-agent",
        "node-agent",
        &[&format!("static_pods_dir={}", dir.path().display())],
    )?;

    let is_ready = async || fetch("127.0.0.1:8080", "/readyz").await;
    eventually_within(CATCH_UP_MAX, "running", is_ready).await?;
    // Hiding the manifest stops the pod. Restore it while the pod is still terminating.
    std::fs::rename(&file, &hidden)?;
    eventually_within(CATCH_UP_MAX, "the pod is terminating", async || {
        is_ready().await.err().context("not yet")
    })
    .await?;
    std::fs::rename(&hidden, &file)?;
    daemons.start("store")?;
    daemons.start("apiserver")?;
    eventually_within(CATCH_UP_MAX, "the container restarts", is_ready).await?;

    // Logs are served through the mirror pod.
    let binary = integration_tests::binary_path("ironclad")?;
    let data = daemons.kubeconfig()?;
    let args = ["logs", "own-n1", "--data-dir", &data.to_string_lossy()];
    let output = eventually_within(CATCH_UP_MAX, "its log", async || {
        host::output(&binary.to_string_lossy(), &args)
    })
    .await?;

    ensure!(output.contains("listening"), "{output}");
    Ok(())
}

/// While the scheduler is down, a new pod stays unscheduled.
async fn check_scheduler_outage(
    daemons: &mut DaemonProcesses,
    watcher: &ClusterWatcher,
) -> anyhow::Result<()> {
    daemons.kill("scheduler")?;
    scale(watcher, "web", 3).await?;
    watcher
        .wait_for("a third pod waits", |watcher| {
            let pods = watcher.pods("web");
            (pods.len() == 3 && pods.iter().any(|p| p["spec"]["nodeName"].is_null())).then_some(())
        })
        .await?;

    daemons.start("scheduler")?;
    watcher.wait_for_ready_pods("web", 3).await.map(drop)
}

/// While the controller manager is down, a deleted pod is not replaced.
async fn check_controller_outage(
    daemons: &mut DaemonProcesses,
    watcher: &ClusterWatcher,
) -> anyhow::Result<()> {
    daemons.kill("controller-manager")?;
    let pods = watcher.pods("solo");
    let deleted_pod = pods.first().context("no pod")?;
    watcher.client.delete::<Pod>("default", name(deleted_pod), DeleteOptions::default()).await?;

    watcher
        .wait_for("the pod is gone", |watcher| {
            let pods = watcher.list::<Pod>();
            pods.iter().all(|p| uid(p) != uid(deleted_pod)).then_some(())
        })
        .await?;

    ensure!(
        watcher.pods("solo").is_empty(),
        "the pod was replaced while the controller manager was down"
    );

    daemons.start("controller-manager")?;
    watcher.wait_for_ready_pods("solo", 1).await.map(drop)
}

/// While the node agent is down, nothing starts and containers keep running. It adopts them on
/// restart.
async fn check_node_agent_outage(
    daemons: &mut DaemonProcesses,
    watcher: &ClusterWatcher,
) -> anyhow::Result<()> {
    let before = container_ids(&watcher.pods("web"));
    daemons.kill("node-agent")?;
    scale(watcher, "solo", 2).await?;

    watcher
        .wait_for("a second pod has its node", |watcher| {
            let pods = watcher.pods("solo");
            (pods.len() == 2 && pods.iter().all(|p| p["spec"]["nodeName"] == "n1")).then_some(())
        })
        .await?;

    ensure!(
        watcher.pods("solo").iter().filter(|p| is_ready(p)).count() == 1,
        "a pod started while the node agent was down"
    );

    daemons.start("node-agent")?;
    watcher.wait_for_ready_pods("solo", 2).await?;

    let after = watcher.wait_for_ready_pods("web", 3).await?;
    ensure!(
        container_ids(&after) == before,
        "other containers: {before:?}, then {:?}",
        container_ids(&after)
    );

    for pod in &after {
        ensure!(container_status(pod, "web")["restartCount"] == 0, "restarted: {pod:#}");
    }

    Ok(())
}

/// While the proxy is down, the nftables rules stay unchanged.
async fn check_proxy_outage(
    daemons: &mut DaemonProcesses,
    watcher: &ClusterWatcher,
) -> anyhow::Result<()> {
    daemons.kill("proxy")?;
    let address = format!("{}:80", service(watcher, "solo", "solo").await?);
    let early = probe(&address).await;
    ensure!(early.is_err(), "the Service worked while the proxy was down");
    daemons.start("proxy")?;

    eventually_within(CATCH_UP_MAX, "the new Service responds", async || probe(&address).await)
        .await
        .map(drop)
}

async fn check_dns_outage(
    daemons: &mut DaemonProcesses,
    watcher: &ClusterWatcher,
) -> anyhow::Result<()> {
    eventually_within(CATCH_UP_MAX, "a name is known", async || resolve("web")).await?;
    daemons.kill("dns")?;

    let address = service(watcher, "named", "web").await?;
    ensure!(resolve("web").is_err(), "a name resolved while the DNS server was down");
    daemons.start("dns")?;

    let resolved =
        eventually_within(CATCH_UP_MAX, "the new name is known", async || resolve("named")).await?;
    ensure!(resolved.to_string() == address, "{resolved} for {address}");
    Ok(())
}

/// While the API server or store is down, the node still restarts exited containers.
async fn check_api_outage(
    daemons: &mut DaemonProcesses,
    watcher: &ClusterWatcher,
    daemon: &'static str,
) -> anyhow::Result<()> {
    // The node agent would warn that it cannot report a pod that is still terminating.
    watcher
        .wait_for("no pod is terminating", |watcher| {
            let pods = watcher.list::<Pod>();
            pods.iter().all(|pod| pod["metadata"]["deletionTimestamp"].is_null()).then_some(())
        })
        .await?;
    let pods = watcher.wait_for_ready_pods("solo", 2).await?;

    // Pick a container that has never restarted, so that there is no backoff.
    let fresh = pods.iter().find(|p| container_status(p, "web")["restartCount"] == 0);
    let victim = fresh.context("no pod")?;
    let status = container_status(victim, "web");
    let id = status["containerID"].clone();
    let restarts = status["restartCount"].as_u64();
    let before = container_ids(&watcher.pods("web"));

    // Writes fail during the outage, but the node restarts a killed container.
    daemons.kill(daemon)?;
    ensure!(scale(watcher, "web", 5).await.is_err(), "a write without {daemon}");
    host::kill(&host::container_processes(id.as_str().context("no id")?)?)?;

    let ip = victim["status"]["podIP"].as_str().context("no address")?;
    eventually_within(CATCH_UP_MAX, "the container runs again", async || {
        probe(&format!("{ip}:8080")).await
    })
    .await?;
    daemons.start(daemon)?;
    eventually_within(CATCH_UP_MAX, "a write", async || scale(watcher, "web", 4).await).await?;
    watcher.wait_for_rollout("web").await?;

    watcher
        .wait_for("the restart is reported", |watcher| {
            let pod = watcher.get::<Pod>("default", name(victim))?;
            let reported = container_status(&pod, "web")["restartCount"].as_u64() > restarts;
            (reported && is_ready(&pod)).then_some(())
        })
        .await?;

    // Once a new Service responds, the proxy has reconnected. Scaling down earlier would leave it
    // with a stale endpoint.
    let address = format!("{}:80", service(watcher, &format!("after-{daemon}"), "web").await?);
    eventually_within(CATCH_UP_MAX, "the new Service responds", async || probe(&address).await)
        .await?;
    scale(watcher, "web", 3).await?;
    watcher.wait_for_rollout("web").await?;

    let after = container_ids(&watcher.pods("web"));
    ensure!(after == before, "other containers: {before:?}, then {after:?}");
    Ok(())
}

/// One of two controller managers leads. The other takes over at once after a graceful stop, and on
/// Lease expiry after a crash.
async fn leader_election_fails_over() -> anyhow::Result<()> {
    const ELECT: &[&str] = &["leader_elect=true", "leader_elect_lease_duration_s=9"];
    let mut daemons = DaemonProcesses::prepare()?;
    daemons.start("store")?;
    daemons.start("apiserver")?;
    let mut pids = BTreeMap::new();
    for name in ["first", "second"] {
        pids.insert(name, daemons.start_as(name, "controller-manager", ELECT)?);
    }
    let watcher = eventually_within(CATCH_UP_MAX, "the API server responds", async || {
        daemons.watcher().await
    })
    .await?;
    let wait_for_leader = async |pids: &BTreeMap<&'static str, u32>| {
        watcher
            .wait_for("one of the two leads", |watcher| {
                let lease = watcher.get::<Lease>("kube-system", "kube-controller-manager")?;
                let holder = lease["spec"]["holderIdentity"].as_str()?;
                let is_holder = |pid: &u32| holder.ends_with(&format!("_{pid}"));
                pids.iter().find(|(_, pid)| is_holder(pid)).map(|(name, _)| *name)
            })
            .await
    };
    let wait_for_pod_count = async |count: usize| {
        watcher
            .wait_for("as many pods as wanted", |s| (s.pods("web").len() == count).then_some(()))
            .await
    };
    let old = wait_for_leader(&pids).await?;
    watcher.create::<Deployment>(deployment("web", 1)).await?;
    wait_for_pod_count(1).await?;

    // After a crash, the standby takes over once the Lease expires.
    daemons.kill(old)?;
    pids.remove(old);
    scale(&watcher, "web", 3).await?;
    let new = wait_for_leader(&pids).await?;
    ensure!(new != old, "a dead leader");
    wait_for_pod_count(3).await?;

    // After a graceful stop, the standby takes over at once.
    pids.insert(old, daemons.start_as(old, "controller-manager", SLOW_POLLING)?);
    daemons.stop(new)?;
    pids.remove(new);
    let requested = Instant::now();
    scale(&watcher, "web", 2).await?;
    wait_for_pod_count(2).await?;
    println!("the successor acted {:?} after a graceful stop", requested.elapsed());
    ensure!(requested.elapsed() < HANDOVER_MAX, "only after {:?}", requested.elapsed());
    Ok(())
}
