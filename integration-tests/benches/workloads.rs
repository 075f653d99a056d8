//! Scheduler and controller throughput: `just bench-scheduler`, `just bench-controllers`.
//!
//! The control plane daemons run as separate processes over TLS, with the store on a real disk.
//! Nodes are simulated (`ironclad simulate nodes`) or plain objects. Needs root for its network
//! namespace. The Kubernetes 1.36 results are quoted, not measured here.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Benchmark code.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use client::client::{DeleteOptions, Scope};
use client::{Cache, Client, InformerSpec, Kind, Patch};
use daemon::Context;
use futures::StreamExt as _;
use integration_tests::processes::DaemonProcesses;
use integration_tests::{binary_path, cpu_seconds, resident_mib};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

const CREATORS: usize = 64;
const CONTROL_PLANE: [&str; 4] = ["store", "apiserver", "scheduler", "controller-manager"];
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|w| !w.starts_with("--")).collect();

    // Unshare before spawning threads, so that all threads and children inherit the namespace.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)
        .expect("a network namespace needs root");

    let up = Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap();
    assert!(up.success());
    daemon::net::tls::install_provider();

    let number = |at: usize, or: usize| args.get(at).map_or(or, |word| word.parse().unwrap());

    // Use one thread, so that the benchmark takes little CPU from the cluster.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    println!("| load | Kubernetes 1.36 (quoted) | ours | goal |\n|---|---|---|---|");

    match args.first().map(String::as_str) {
        Some("controllers") => runtime.block_on(controllers()),
        Some("fleet") => runtime.block_on(measure_large_cluster(
            number(1, 130_000),
            number(2, 1000),
            number(3, 60),
        )),
        _ => {
            let pods = number(2, 5000);
            let sizes = args.get(1).map_or(vec![1000, 5000], |nodes| vec![nodes.parse().unwrap()]);
            for nodes in sizes {
                runtime.block_on(measure_binding(nodes, pods, NodeKind::ObjectOnly));
                runtime.block_on(measure_binding(nodes, pods, NodeKind::Simulated));
            }
        }
    }
}

fn print_row(load: &str, quoted: &str, ours: &str, goal: &str) {
    println!("| {load} | {quoted} | {ours} | {goal} |");
}

fn settings(daemon: &str) -> &'static [&'static str] {
    if daemon == "controller-manager" { &["pod_cidr=10.0.0.0/8"] } else { &[] }
}

struct Bench {
    daemons: DaemonProcesses,
    pids: Vec<(&'static str, u32)>,
    fleet: Option<Child>,
    clients: Vec<Client>,
    cache: Cache,
    pods: Counts,
    ctx: Context,
}

/// Pod counts observed through the watch.
#[derive(Clone, Default)]
struct Counts {
    existing: Arc<AtomicUsize>,
    bound: Arc<AtomicUsize>,
    running: Arc<AtomicUsize>,
}

impl Bench {
    /// A control plane with `nodes` simulated nodes.
    async fn start(nodes: usize) -> Self {
        let mut daemons = DaemonProcesses::prepare().unwrap();
        let mut pids = Vec::new();
        for name in CONTROL_PLANE {
            pids.push((name, daemons.start_as(name, name, settings(name)).unwrap()));
        }

        let clients: Vec<Client> = (0..4).map(|_| daemons.client().unwrap()).collect();
        let ctx = Context::new(CancellationToken::new());
        let cache = Cache::builder(clients[0].clone())
            .kind::<Pod>(InformerSpec::all().project(&["spec.nodeName", "status.phase"]))
            .kind::<Node>(InformerSpec::all().project(&["spec.podCIDR"]))
            .start(&ctx);

        let pods = Counts::default();
        let counts = pods.clone();
        cache.on_change::<Pod>(move |change| {
            let node = |pod: &Pod| pod.spec.as_ref().is_some_and(|s| s.node_name.is_some());
            let runs = |pod: &Pod| {
                pod.status.as_ref().is_some_and(|s| s.phase.as_deref() == Some("Running"))
            };
            let old = change.old_as::<Pod>();
            let new = change.new_as::<Pod>();

            let counted = [
                (&counts.existing, old.is_some(), new.is_some()),
                (&counts.bound, old.is_some_and(node), new.is_some_and(node)),
                (&counts.running, old.is_some_and(runs), new.is_some_and(runs)),
            ];

            for (counter, before, after) in counted {
                match (before, after) {
                    (false, true) => drop(counter.fetch_add(1, Ordering::SeqCst)),
                    (true, false) => drop(counter.fetch_sub(1, Ordering::SeqCst)),
                    _ => {}
                }
            }
        });

        cache.wait_for_sync().await;
        let mut bench = Self { daemons, pids, fleet: None, clients, cache, pods, ctx };
        if nodes > 0 {
            bench.simulate(nodes).await;
        }

        bench
    }

    async fn simulate(&mut self, nodes: usize) {
        let dir = self.daemons.kubeconfig().unwrap();
        let fleet = Command::new(binary_path("ironclad").unwrap())
            .args(["simulate", "nodes", "--keep", "--start", "0s", "--stop", "0s"])
            .args(["--count", &nodes.to_string(), "--data-dir", &dir.display().to_string()])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        self.pids.push(("fleet", fleet.id()));
        self.fleet = Some(fleet);
        self.wait_for_nodes(nodes).await;
    }

    /// Creates plain Node objects that neither renew leases nor run pods.
    async fn create_node_objects(&self, nodes: usize) {
        let created = futures::stream::iter(0..nodes).map(|nth| async move {
            let capacity = json!({"cpu": "32", "memory": "256Gi", "pods": "110"});
            let node = json!({
                "metadata": {"name": format!("node-{nth}")},
                "status": {"allocatable": capacity, "capacity": capacity, "conditions": [{"type": "Ready", "status": "True"}]},
            });

            let node: Node = serde_json::from_value(node).unwrap();
            self.clients[nth % self.clients.len()].create(&node).await.unwrap();
        });
        created.buffer_unordered(CREATORS).for_each(|()| async {}).await;
        self.wait_for_nodes(nodes).await;
    }

    async fn wait_for_nodes(&self, nodes: usize) {
        let has_pod_cidr = |node: &Node| node.spec.as_ref().is_some_and(|s| s.pod_cidr.is_some());
        let wanted = nodes.min(65_536);

        // Poll, because counting this many nodes on every change is slow.
        let started_at = Instant::now();
        loop {
            let existing = self.cache.list::<Node>();
            if existing.len() >= nodes
                && existing.iter().filter(|n| has_pod_cidr(n)).count() >= wanted
            {
                break;
            }

            assert!(started_at.elapsed() < WAIT_TIMEOUT, "{} nodes registered", existing.len());
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        tokio::time::sleep(Duration::from_secs(3)).await;
    }

    /// Waits until `condition` is true and returns the elapsed time.
    async fn wait_for(&self, description: &str, condition: impl Fn() -> bool) -> Duration {
        let started_at = Instant::now();
        let mut changes = self.cache.changes();
        while !condition() {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "not in time: {description}");

            // If nothing changes for a while, check that the daemons are still alive.
            if let Ok(changed) = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await {
                changed.expect("the watch goes on");
                continue;
            }

            for (name, pid) in &self.pids {
                let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
                let ended = stat.is_empty() || stat.contains(") Z");
                assert!(!ended, "{name} exited:\n{}", self.daemons.log(name));
            }
        }

        started_at.elapsed()
    }

    async fn wait_for_pods(
        &self,
        description: &str,
        count: &AtomicUsize,
        wanted: usize,
    ) -> Duration {
        self.wait_for(description, || count.load(Ordering::SeqCst) == wanted).await
    }

    /// Returns the CPU seconds used by each process.
    fn cpu(&self) -> Vec<(&'static str, f64)> {
        self.pids.iter().map(|(name, pid)| (*name, cpu_seconds(*pid).unwrap())).collect()
    }

    /// Creates numbered pods concurrently.
    async fn create_pods(&self, prefix: &str, count: usize) {
        let created = futures::stream::iter(0..count).map(|nth| async move {
            let pod = pod(&format!("{prefix}-{nth}"));
            self.clients[nth % self.clients.len()].create(&pod).await.unwrap();
        });
        created.buffer_unordered(CREATORS).for_each(|()| async {}).await;
    }

    async fn create(&self, deployment: &Deployment) {
        self.clients[1].create(deployment).await.unwrap();
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.ctx.shutdown.cancel();
        if let Some(fleet) = &mut self.fleet {
            let _gone = fleet.kill().and_then(|()| fleet.wait());
        }

        // The next run recreates the uplink.
        let _gone = Command::new("ip").args(["link", "del", "uplink"]).status();
    }
}

/// Formats each process's CPU microseconds per item between two readings.
fn cpu_per_item(before: &[(&str, f64)], after: &[(&str, f64)], count: usize) -> String {
    let used = before
        .iter()
        .zip(after)
        .map(|((name, from), (_, to))| format!("{name} {:.0}", (to - from) * 1e6 / count as f64));
    used.collect::<Vec<_>>().join(", ")
}

fn template(app: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": app}},
        "spec": {"terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false, "containers": [
            {"name": "c", "image": "nothing", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}
        ]},
    })
}

fn pod(name: &str) -> Pod {
    let mut pod = template("bench");
    pod["metadata"]["name"] = json!(name);
    pod["metadata"]["namespace"] = json!("default");
    serde_json::from_value(pod).unwrap()
}

fn deployment(name: &str, replicas: usize) -> Deployment {
    let deployment = json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template(name)},
    });
    serde_json::from_value(deployment).unwrap()
}

/// What stands behind the Node objects of a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeKind {
    /// Nothing, so bound pods stay pending.
    ObjectOnly,
    /// A simulator that runs pods and renews leases.
    Simulated,
}

/// Measures the pod creation and binding rate.
async fn measure_binding(nodes: usize, pods: usize, kind: NodeKind) {
    let simulated = kind == NodeKind::Simulated;
    let bench = Bench::start(if simulated { nodes } else { 0 }).await;
    if !simulated {
        bench.create_node_objects(nodes).await;
    }

    let before = bench.cpu();
    let started_at = Instant::now();
    tokio::join!(
        bench.create_pods("p", pods),
        bench.wait_for_pods("pods are bound", &bench.pods.bound, pods)
    );

    let took = started_at.elapsed();
    let after = bench.cpu();
    let quoted = match nodes {
        1000 if !simulated => "169/s",
        5000 if !simulated => "119/s, scheduler 4700 us a pod",
        _ => "",
    };

    let goal = match nodes {
        1000 if !simulated => "2000/s",
        5000 if !simulated => "1800/s, scheduler 150 us",
        _ => "",
    };

    let rate = pods as f64 / took.as_secs_f64();
    let run = if simulated { ", and run" } else { "" };
    let load = format!("{nodes} nodes, {pods} pods created and bound{run}");

    print_row(
        &load,
        quoted,
        &format!("{rate:.0}/s; us a pod: {}", cpu_per_item(&before, &after, pods)),
        goal,
    );

    if simulated {
        bench.wait_for_pods("pods run", &bench.pods.running, pods).await;
    }
}

async fn controllers() {
    measure_large_deployment().await;
    let mut bench = Bench::start(1000).await;
    measure_rollouts(&bench).await;
    measure_fairness(&bench).await;
    bench.wait_for_pods("the pods of both loads run", &bench.pods.running, 2002).await;

    for daemon in ["controller-manager", "scheduler"] {
        measure_leader_handover(&mut bench, daemon).await;
    }

    drop(bench);
    measure_idle().await;
}

/// Measures one Deployment of 1,000 replicas with no nodes.
async fn measure_large_deployment() {
    let bench = Bench::start(0).await;

    // Warm up the controller manager.
    time_create_and_delete(&bench, "first", 1).await;
    let DeploymentTimes { create: up, delete: down } =
        time_create_and_delete(&bench, "big", 1000).await;
    let ours = format!("{:.2} s / {:.2} s", up.as_secs_f64(), down.as_secs_f64());

    print_row(
        "Deployment of 1,000 until the pods exist / are gone (after a warm-up with one pod)",
        "3.1 s / 5.0 s",
        &ours,
        "0.3 s / 0.5 s",
    );
}

/// How long the controllers take for a Deployment's pods.
struct DeploymentTimes {
    /// Until all pods exist.
    create: Duration,
    /// Until the garbage collector has deleted all pods.
    delete: Duration,
}

/// Returns the time to create a Deployment's pods and the time to garbage-collect them.
async fn time_create_and_delete(bench: &Bench, name: &str, replicas: usize) -> DeploymentTimes {
    let started_at = Instant::now();
    bench.create(&deployment(name, replicas)).await;
    bench.wait_for_pods("pods exist", &bench.pods.existing, replicas).await;

    let up = started_at.elapsed();
    let started_at = Instant::now();
    let options = DeleteOptions { propagation: "Background", ..DeleteOptions::default() };
    bench.clients[1].delete::<Deployment>("default", name, options).await.unwrap();
    bench.wait_for_pods("pods are gone", &bench.pods.existing, 0).await;

    DeploymentTimes { create: up, delete: started_at.elapsed() }
}

/// Measures leader handover: from SIGTERM until the successor acts on a new object.
async fn measure_leader_handover(bench: &mut Bench, daemon: &'static str) {
    let settings = [settings(daemon), &["leader_elect=true"][..]].concat();
    bench.pids.retain(|(name, _)| *name != daemon);
    bench.daemons.stop(daemon).unwrap();
    bench.daemons.start_as("leader", daemon, &settings).unwrap();
    schedule_one_pod(bench).await;
    bench.pids.push((daemon, bench.daemons.start_as(daemon, daemon, &settings).unwrap()));

    // Let the successor start and wait for the Lease.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let started_at = Instant::now();
    bench.daemons.stop("leader").unwrap();
    schedule_one_pod(bench).await;

    let ours = format!("{:.2} s", started_at.elapsed().as_secs_f64());
    let load = format!(
        "{daemon} hands over (1,000 nodes, 2,000 pods): SIGTERM until a new Deployment's pod is bound"
    );
    print_row(&load, "not measured", &ours, "1 s");
}

/// Creates a one-replica Deployment and waits for binding, which needs both the controllers and the
/// scheduler.
async fn schedule_one_pod(bench: &Bench) {
    let pods = bench.pods.bound.load(Ordering::SeqCst) + 1;
    bench.create(&deployment(&format!("more{pods}"), 1)).await;
    bench.wait_for_pods("one more pod is bound", &bench.pods.bound, pods).await;
}

/// Measures concurrent rollouts of 100 Deployments with 10 replicas.
async fn measure_rollouts(bench: &Bench) {
    let indices = 0..100;
    for nth in indices.clone() {
        bench.create(&deployment(&format!("d{nth}"), 10)).await;
    }

    bench.wait_for_pods("pods run", &bench.pods.running, 1000).await;
    let ctx = bench.ctx.child();
    let cache = Cache::builder(bench.clients[2].clone())
        .kind::<Deployment>(InformerSpec::all().project(&[
            "metadata.generation",
            "spec.replicas",
            "status",
        ]))
        .start(&ctx);
    cache.wait_for_sync().await;

    let before = bench.cpu();
    let started_at = Instant::now();
    let patches = futures::stream::iter(indices).map(|nth| async move {
        let change =
            json!({"spec": {"template": {"metadata": {"annotations": {"rolled": "yes"}}}}});
        let name = format!("d{nth}");
        let client = &bench.clients[nth % 4];
        client.patch::<Deployment>("default", &name, Patch::Merge(change)).await.unwrap();
    });
    patches.buffer_unordered(CREATORS).for_each(|()| async {}).await;

    let rolled = |deployment: &Arc<Deployment>| {
        let Some(status) = &deployment.status else { return false };
        status.observed_generation == deployment.metadata.generation
            && deployment.metadata.generation > Some(1)
            && status.updated_replicas == Some(10)
            && status.replicas == Some(10)
            && status.available_replicas == Some(10)
    };

    let mut changes = cache.changes();
    while !cache.list::<Deployment>().iter().all(rolled) {
        tokio::time::timeout(WAIT_TIMEOUT, changes.changed()).await.expect("rolled").unwrap();
    }

    let took = started_at.elapsed();
    let used = cpu_per_item(&before, &bench.cpu(), 1000);
    let ours = format!("{:.2} s; us a pod: {used}", took.as_secs_f64());
    print_row("100 Deployments x 10 rolled at once", "not measured", &ours, "report");
    ctx.shutdown.cancel();
}

/// Measures scaling one Deployment while 1,000 others are created.
async fn measure_fairness(bench: &Bench) {
    let alone = time_scale(bench, 11).await;
    let burst = async {
        let created = futures::stream::iter(0..1000).map(|nth| async move {
            let deployment = deployment(&format!("burst{nth}"), 1);
            bench.clients[nth % 4].create(&deployment).await.unwrap();
        });
        created.buffer_unordered(CREATORS).for_each(|()| async {}).await;
    };

    let during_burst = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        time_scale(bench, 12).await
    };

    let (_, during_burst) = tokio::join!(burst, during_burst);
    let ours = format!(
        "{:.0} ms (alone {:.0} ms)",
        during_burst.as_secs_f64() * 1e3,
        alone.as_secs_f64() * 1e3
    );

    print_row(
        "one Deployment scaled by one in a burst of 1,000 new ones: its pod exists",
        "not measured",
        &ours,
        "report",
    );
}

async fn time_scale(bench: &Bench, replicas: usize) -> Duration {
    let scope = Scope { namespace: "default".into(), labels: "app=d0".into(), ..Scope::default() };
    let started_at = Instant::now();
    let change = Patch::Merge(json!({"spec": {"replicas": replicas}}));
    bench.clients[3].patch::<Deployment>("default", "d0", change).await.unwrap();

    while bench.clients[3].list_raw(&Kind::of::<Pod>(), &scope).await.unwrap().0.len() < replicas {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    started_at.elapsed()
}

/// Measures idle memory and CPU with 5,000 nodes and 10,000 pods.
async fn measure_idle() {
    let bench = Bench::start(5000).await;
    bench.create_pods("p", 10_000).await;
    bench.wait_for_pods("pods run", &bench.pods.running, 10_000).await;
    tokio::time::sleep(Duration::from_secs(10)).await;

    let before = bench.cpu();
    let started_at = Instant::now();
    tokio::time::sleep(Duration::from_secs(20)).await;

    let elapsed = started_at.elapsed().as_secs_f64();
    let parts = bench.pids.iter().zip(before).map(|((name, pid), (_, from))| {
        let percent = (cpu_seconds(*pid).unwrap() - from) / elapsed * 100.0;
        format!("{name} {} MiB {percent:.1} %", resident_mib(*pid).unwrap())
    });

    let ours = parts.collect::<Vec<_>>().join(", ");
    let load = "10,000 pods on 5,000 nodes that renew their leases, otherwise idle";
    print_row(
        load,
        "controllers and scheduler 680 MiB",
        &ours,
        "controllers and scheduler 100 MiB",
    );
}

/// Measures a large cluster under a fixed pod creation rate.
async fn measure_large_cluster(nodes: usize, rate: usize, seconds: usize) {
    let started_at = Instant::now();
    let bench = Bench::start(nodes).await;
    let load = format!("{nodes} nodes registered");
    print_row(&load, "", &format!("{:.0} s", started_at.elapsed().as_secs_f64()), "");

    let before = bench.cpu();
    let started_at = Instant::now();
    let tick = Duration::from_secs(1) / u32::try_from(rate).unwrap();

    let created = futures::stream::iter(0..rate * seconds).map(|nth| {
        let bench = &bench;
        async move {
            let due = started_at + tick * u32::try_from(nth).unwrap();
            tokio::time::sleep_until(due.into()).await;
            bench.clients[nth % 4].create(&pod(&format!("f-{nth}"))).await.unwrap();
        }
    });
    created.buffer_unordered(1024).for_each(|()| async {}).await;

    let total_pods = rate * seconds;
    bench.wait_for_pods("pods run", &bench.pods.running, total_pods).await;

    let took = started_at.elapsed().as_secs_f64();
    let parts = bench.pids.iter().zip(before).map(|((name, pid), (_, from))| {
        format!(
            "{name} {} MiB {:.0} %",
            resident_mib(*pid).unwrap(),
            (cpu_seconds(*pid).unwrap() - from) / took * 100.0
        )
    });

    let ours = format!(
        "{:.0}/s to Running; {}",
        total_pods as f64 / took,
        parts.collect::<Vec<_>>().join(", ")
    );
    print_row(&format!("{rate} pods a second for {seconds} s"), "", &ours, "");
}
