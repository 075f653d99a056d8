//! Latency and footprint benchmarks of a single-node cluster.
//!
//! - `just bench-cluster`: cluster start, pod start, idle memory and CPU, and binary size.
//! - `just bench-node`: concurrent pod starts, exit detection, and idle usage with many pods.
//!
//! Needs root for its network namespace and cleans up after itself. Pod starts alternate with the
//! same sandbox and container created directly through CRI; the difference is Ironclad's overhead.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Benchmark code.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;
use client::client::DeleteOptions;
use client::{Cache, Client, InformerSpec};
use daemon::Context;
use integration_tests::processes::DaemonProcesses;
use integration_tests::systemd::{self, SystemdHost};
use integration_tests::{binary_path, host, vm};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use nix::sys::signal::{SIGKILL, kill};
use nix::unistd::Pid;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;
use wire::cri::image_service_client::ImageServiceClient;
use wire::cri::runtime_service_client::RuntimeServiceClient;
use wire::cri::{self, ListImagesRequest};

/// Samples of the cluster start time.
const CLUSTER_STARTS: usize = 5;

/// Samples of the start time of a single pod.
const POD_STARTS: usize = 15;

/// Pods that are created at once in each round of the concurrent benchmark.
const CONCURRENT_PODS: usize = 30;
const CONCURRENT_ROUNDS: usize = 3;
const KILLS_PER_ROUND: usize = 5;

/// Number of idle pods on a full node.
const IDLE_PODS: usize = 100;

/// How long startup work may take to subside before memory or CPU is measured.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// The period over which idle CPU use is averaged.
const IDLE_PERIOD: Duration = Duration::from_secs(30);

/// Pauses that keep the node's work on one sample out of the next.
const CONTAINER_RESTART_PAUSE: Duration = Duration::from_millis(500);
const POD_CLEANUP_PAUSE: Duration = Duration::from_millis(300);
const ROUND_CLEANUP_PAUSE: Duration = Duration::from_secs(5);

const DEMO_IMAGE: &str = "ironclad/demo:0.1.0";

fn main() {
    // Unshare before spawning threads, so that all threads and children inherit the namespace.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)
        .expect("a network namespace needs root");
    run_command("ip", &["link", "set", "lo", "up"]);

    let dir = tempfile::tempdir().unwrap();
    let cluster =
        BenchCluster { dir: dir.path().join("cluster"), binary: binary_path("ironclad").unwrap() };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();

    println!("metric                                  median       min       max    goal");
    if std::env::args().any(|argument| argument == "node") {
        run_node_benchmarks(&cluster, &runtime);
    } else {
        run_cluster_benchmarks(&cluster, &runtime);
    }
}

/// The benchmarks of `just bench-cluster`.
fn run_cluster_benchmarks(cluster: &BenchCluster, runtime: &Runtime) {
    let cold_starts = sample(CLUSTER_STARTS, || {
        cluster.purge();
        cluster.up()
    });
    print_latency("ironclad up -> node Ready, first start", &cold_starts, "");

    let warm_starts = sample(CLUSTER_STARTS, || {
        cluster.down();
        cluster.up()
    });
    print_latency("ironclad up -> node Ready, again", &warm_starts, "1500 ms");

    runtime.block_on(cluster.measure_pod_start());
    measure_idle(IdleGoals { memory: "80 MiB", cpu: "0.50 %" });
    cluster.print_binary_size();
    cluster.purge();

    println!("store, API server, scheduler and controllers alone:");
    cluster.ironclad(&["up", "--detach", "--no-node"]);
    measure_idle(IdleGoals { memory: "45 MiB", cpu: "0.50 %" });
    cluster.purge();

    println!("one systemd unit per daemon:");
    measure_unit_per_daemon(&cluster.binary).unwrap();
}

/// The benchmarks of `just bench-node`.
fn run_node_benchmarks(cluster: &BenchCluster, runtime: &Runtime) {
    cluster.up();
    runtime.block_on(cluster.measure_pod_start());
    runtime.block_on(cluster.measure_many_pods());

    println!("with {IDLE_PODS} pods that do nothing:");
    measure_idle(IdleGoals { memory: "", cpu: "1.00 %" });
    cluster.purge();

    runtime.block_on(measure_standalone_agent());
}

/// The targets that are printed next to idle usage. Empty means no target.
#[derive(Clone, Copy, Default)]
struct IdleGoals {
    memory: &'static str,
    cpu: &'static str,
}

/// An admin client and an informer for the pods in the `default` namespace.
struct PodWatch {
    /// Cancel `ctx.shutdown` to stop the informer.
    ctx: Context,
    client: Client,
    cache: Cache,
}

/// A cluster that is started and stopped through the CLI.
struct BenchCluster {
    /// The data directory.
    dir: PathBuf,
    /// The `ironclad` binary.
    binary: PathBuf,
}

impl BenchCluster {
    /// Starts the cluster and returns the time until its node is Ready.
    fn up(&self) -> Duration {
        let started_at = Instant::now();
        self.ironclad(&["up", "--detach"]);
        started_at.elapsed()
    }

    /// Stops the cluster and keeps its data.
    fn down(&self) {
        self.ironclad(&["down"]);
    }

    /// Stops the cluster and deletes its data, if there is any.
    fn purge(&self) {
        if self.dir.exists() {
            self.ironclad(&["down", "--purge"]);
        }
    }

    /// Runs a CLI command on this cluster. Panics if it fails.
    fn ironclad(&self, arguments: &[&str]) {
        let mut command = Command::new(&self.binary);
        command.args(arguments).arg("--data-dir").arg(&self.dir);

        let output = command.output().unwrap();
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    fn client(&self) -> Client {
        daemon::net::tls::install_provider();
        let read = |name: &str| std::fs::read_to_string(self.dir.join("pki").join(name)).unwrap();
        let tls = daemon::net::tls::ClientTls {
            ca: read("ca.crt"),
            identity: Some(daemon::net::tls::ClientIdentity {
                cert: read("admin.crt"),
                key: read("admin.key"),
            }),
            server_name: None,
        };

        let channel = daemon::net::channel::connect("https://127.0.0.1:6443", Some(&tls)).unwrap();
        Client::new(channel, "bench")
    }

    async fn watch_pods(&self) -> PodWatch {
        let ctx = Context::new(CancellationToken::new());
        let client = self.client();
        let pods = InformerSpec::all().namespace("default");
        let cache = Cache::builder(client.clone()).kind::<Pod>(pods).start(&ctx);
        cache.wait_for_sync().await;

        PodWatch { ctx, client, cache }
    }

    /// Measures concurrent pod starts and how fast a killed container is reported. Leaves the node
    /// full.
    async fn measure_many_pods(&self) {
        let PodWatch { ctx, client, cache } = self.watch_pods().await;
        let mut via_api = Vec::new();
        let mut detection_times = Vec::new();
        let cri_baseline = CriBaseline::connect(&self.dir).await;
        let mut baseline = Vec::new();

        for _ in 0..CONCURRENT_ROUNDS {
            baseline.push(cri_baseline.start_concurrently(CONCURRENT_PODS).await);
            via_api.push(start_concurrently(&client, &cache, CONCURRENT_PODS).await);

            for pod in cache.list::<Pod>().iter().take(KILLS_PER_ROUND) {
                tokio::time::sleep(CONTAINER_RESTART_PAUSE).await;
                detection_times.push(time_kill_detection(&cache, pod).await);
            }

            for pod in cache.list::<Pod>() {
                let options =
                    DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                client.delete::<Pod>("default", name, options).await.unwrap();
            }

            wait_for(&cache, || cache.count::<Pod>() == 0).await;
            tokio::time::sleep(ROUND_CLEANUP_PAUSE).await;
        }

        print_latency(
            &format!("{CONCURRENT_PODS} pods at once -> all Running"),
            &via_api,
            "3000 ms",
        );
        print_latency("  baseline: direct CRI calls", &baseline, "");
        print_latency("container killed -> its status", &detection_times, "20 ms");
        start_concurrently(&client, &cache, IDLE_PODS).await;
        ctx.shutdown.cancel();
    }

    /// Measures sequential pod starts, alternating between the API and direct CRI calls.
    async fn measure_pod_start(&self) {
        let PodWatch { ctx, client, cache } = self.watch_pods().await;
        let cri_baseline = CriBaseline::connect(&self.dir).await;
        let mut via_api = Vec::new();
        let mut baseline = Vec::new();

        for index in 0..POD_STARTS {
            baseline.push(cri_baseline.start_concurrently(1).await);
            via_api.push(time_pod_start(&client, &cache, index).await);
        }

        print_latency("pod create -> Running", &via_api, "300 ms");
        print_latency("  baseline: direct CRI calls", &baseline, "");

        let overhead: Vec<_> =
            via_api.iter().zip(&baseline).map(|(api, cri)| api.saturating_sub(*cri)).collect();
        print_latency("  overhead", &overhead, "100 ms");
        ctx.shutdown.cancel();
    }

    fn print_binary_size(&self) {
        let bytes = std::fs::metadata(&self.binary).unwrap().len();
        let mib = bytes as f64 / f64::from(1 << 20);
        println!("{:<36} {mib:>6.1} MiB", "size of the binary, ironclad");
    }
}

/// Measures the idle memory and CPU use of Ironclad and of containerd. `goals` apply to
/// Ironclad only.
fn measure_idle(goals: IdleGoals) {
    std::thread::sleep(SETTLE_TIME);
    let processes = cluster_processes();
    let cpu_seconds = |pids: &Vec<u32>| -> f64 {
        pids.iter().map(|&pid| integration_tests::cpu_seconds(pid).unwrap()).sum()
    };
    let cpu_before: Vec<f64> = processes.values().map(cpu_seconds).collect();
    std::thread::sleep(IDLE_PERIOD);

    for ((&name, pids), cpu_before) in processes.iter().zip(cpu_before) {
        let cpu_percent = (cpu_seconds(pids) - cpu_before) / IDLE_PERIOD.as_secs_f64() * 100.0;
        let pss_mib = |pid| read_proc_mib(&format!("/proc/{pid}/smaps_rollup"), "Pss:");
        let memory_mib = pids.iter().map(pss_mib).sum();
        let goals = if name == "ironclad" { goals } else { IdleGoals::default() };

        print_memory(&format!("idle memory (PSS), {name}"), memory_mib, goals.memory);
        println!("{:<36} {cpu_percent:>6.2} % {:>29}", format!("idle CPU, {name}"), goals.cpu);
    }
}

/// Returns the IDs of the cluster's processes by binary. Those of `ironclad` include its
/// supervisor, DNS and the Ingress controller. Those of `containerd` exclude the shims.
fn cluster_processes() -> BTreeMap<&'static str, Vec<u32>> {
    let network_of = |process: &Path| std::fs::read_link(process.join("ns/net")).ok();
    let mut found = BTreeMap::<_, Vec<u32>>::new();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };

        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if network_of(&entry.path()) != network_of(Path::new("/proc/self")) {
            continue;
        }

        let binary = match line.split(' ').next().and_then(|path| path.rsplit('/').next()) {
            Some("containerd") => "containerd",
            Some(name) if name.starts_with("ironclad") => "ironclad",
            _ => continue,
        };
        found.entry(binary).or_default().push(pid);
    }

    found
}

/// Measures the default installation, in a Debian whose systemd runs in namespaces.
fn measure_unit_per_daemon(binary: &Path) -> anyhow::Result<()> {
    let missing = systemd::missing_prerequisites();
    ensure!(missing.is_empty(), "this needs {}", missing.join(", "));

    host::add_uplink("192.0.2.2", "192.0.2.1")?;
    let root = systemd::debian_root()?;
    vm::install(binary, &root.path().join("release/ironclad"), root.path())?;
    let booted = SystemdHost::boot(root, None)?;

    let output = booted.command("/release/ironclad")?.arg("install").output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    measure_idle(IdleGoals::default());
    Ok(())
}

/// Measures the memory of the node agent as a separate process.
async fn measure_standalone_agent() {
    let mut daemons = DaemonProcesses::prepare().unwrap();
    for daemon in ["store", "apiserver", "scheduler", "controller-manager"] {
        daemons.start(daemon).unwrap();
    }

    let agent_pid = daemons.start_as("agent", "node-agent", &[]).unwrap();
    let measure = async |load: &str, goal: &str| {
        tokio::time::sleep(SETTLE_TIME).await;
        let resident_mib = read_proc_mib(&format!("/proc/{agent_pid}/status"), "VmRSS:");
        print_memory(&format!("the agent alone, resident, {load}"), resident_mib, goal);
    };
    measure("fresh", "15 MiB").await;

    let watcher = daemons.watcher().await.unwrap();
    start_concurrently(&watcher.client, &watcher.cache, CONCURRENT_PODS).await;
    measure(&format!("{CONCURRENT_PODS} pods"), "").await;
}

fn pod(name: &str) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false,
            "containers": [{"name": "c", "image": DEMO_IMAGE, "imagePullPolicy": "Never"}]},
    }))
    .unwrap()
}

fn is_running(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
}

/// Waits until `condition` holds, checking it after each change of the cache.
async fn wait_for(cache: &Cache, condition: impl Fn() -> bool) {
    let mut changes = cache.changes();
    while !condition() {
        changes.changed().await.unwrap();
    }
}

/// Creates `count` pods concurrently and returns the time until all are running.
async fn start_concurrently(client: &Client, cache: &Cache, count: usize) -> Duration {
    let started_at = Instant::now();
    let pods: Vec<Pod> = (0..count).map(|index| pod(&format!("many-{index}"))).collect();
    futures::future::try_join_all(pods.iter().map(|pod| client.create(pod))).await.unwrap();

    wait_for(cache, || cache.list::<Pod>().iter().filter(|pod| is_running(pod)).count() == count)
        .await;

    started_at.elapsed()
}

/// Kills a pod's container and returns the time until its status reflects that.
async fn time_kill_detection(cache: &Cache, pod: &Pod) -> Duration {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let status = || {
        let status = cache.get::<Pod>("default", name)?.status.clone()?;
        status.container_statuses?.into_iter().next()
    };

    let id = status().and_then(|status| status.container_id).unwrap();
    let groups = host::cgroups(&[id.rsplit('/').next().unwrap().to_owned()]);
    let processes = std::fs::read_to_string(groups[0].join("cgroup.procs")).unwrap();
    let started_at = Instant::now();

    for pid in processes.lines() {
        kill(Pid::from_raw(pid.parse().unwrap()), SIGKILL).unwrap();
    }

    let has_exited = |status: ContainerStatus| {
        status.restart_count > 0 || status.state.is_some_and(|state| state.running.is_none())
    };
    wait_for(cache, || status().is_some_and(has_exited)).await;

    started_at.elapsed()
}

/// Returns the time from creating a pod until the watch shows it running, then deletes the pod.
async fn time_pod_start(client: &Client, cache: &Cache, index: usize) -> Duration {
    let name = format!("bench-{index}");
    let current = || cache.get::<Pod>("default", &name);

    let started_at = Instant::now();
    let created = client.create(&pod(&name)).await.unwrap();
    wait_for(cache, || current().is_some_and(|pod| is_running(&pod))).await;
    let took = started_at.elapsed();

    let uid = created.metadata.uid.unwrap_or_default();
    let options = DeleteOptions { uid, grace_period_seconds: Some(0), ..DeleteOptions::default() };
    client.delete::<Pod>("default", &name, options).await.unwrap();
    wait_for(cache, || current().is_none()).await;

    tokio::time::sleep(POD_CLEANUP_PAUSE).await;
    took
}

/// Baseline that drives the container runtime directly through CRI.
#[derive(Clone)]
struct CriBaseline {
    runtime: RuntimeServiceClient<tonic::transport::Channel>,
    image: String,
}

impl CriBaseline {
    async fn connect(dir: &Path) -> Self {
        let channel =
            node_agent::runtime::unix_channel(&dir.join("node/containerd/containerd.sock"));
        let mut images = ImageServiceClient::new(channel.clone());
        let listed = images.list_images(ListImagesRequest::default()).await.unwrap().into_inner();
        let demo = listed
            .images
            .into_iter()
            .find(|i| i.repo_tags.iter().any(|tag| tag.ends_with(DEMO_IMAGE)));

        Self {
            runtime: RuntimeServiceClient::new(channel),
            image: demo.expect("the demo image").id,
        }
    }

    /// Returns the time to start `count` pods concurrently, then removes them.
    async fn start_concurrently(&self, count: usize) -> Duration {
        let started_at = Instant::now();
        let sandbox_ids =
            futures::future::join_all((0..count).map(|index| self.clone().start(index))).await;
        let took = started_at.elapsed();

        for pod_sandbox_id in sandbox_ids {
            let request = cri::RemovePodSandboxRequest { pod_sandbox_id };
            self.runtime.clone().remove_pod_sandbox(request).await.unwrap();
        }

        took
    }

    /// Starts one pod and returns its sandbox ID.
    async fn start(mut self, index: usize) -> String {
        let metadata = cri::PodSandboxMetadata {
            name: format!("baseline-{index}"),
            uid: format!("baseline-{index}"),
            namespace: "baseline".into(),
            attempt: 0,
        };

        let config = cri::PodSandboxConfig {
            metadata: Some(metadata),
            linux: Some(cri::LinuxPodSandboxConfig::default()),
            ..Default::default()
        };

        let container = cri::ContainerConfig {
            metadata: Some(cri::ContainerMetadata { name: "c".into(), attempt: 0 }),
            image: Some(cri::ImageSpec { image: self.image.clone(), ..Default::default() }),
            linux: Some(cri::LinuxContainerConfig::default()),
            ..Default::default()
        };

        let request =
            cri::RunPodSandboxRequest { config: Some(config.clone()), ..Default::default() };
        let sandbox =
            self.runtime.run_pod_sandbox(request).await.unwrap().into_inner().pod_sandbox_id;

        let request = cri::CreateContainerRequest {
            pod_sandbox_id: sandbox.clone(),
            config: Some(container),
            sandbox_config: Some(config),
        };

        let id = self.runtime.create_container(request).await.unwrap().into_inner().container_id;
        self.runtime
            .start_container(cri::StartContainerRequest { container_id: id })
            .await
            .unwrap();

        sandbox
    }
}

/// Runs `measure` repeatedly and returns its results.
fn sample(times: usize, mut measure: impl FnMut() -> Duration) -> Vec<Duration> {
    (0..times).map(|_| measure()).collect()
}

/// Prints the median, minimum and maximum of `samples`.
fn print_latency(name: &str, samples: &[Duration], goal: &str) {
    let mut ms: Vec<f64> = samples.iter().map(|sample| sample.as_secs_f64() * 1000.0).collect();
    ms.sort_by(f64::total_cmp);

    let median = ms[ms.len() / 2];
    let min = ms[0];
    let max = ms[ms.len() - 1];
    println!("{name:<38} {median:>5.0} ms {min:>6.0} ms {max:>6.0} ms {goal:>9}");
}

fn print_memory(name: &str, mib: f64, goal: &str) {
    println!("{name:<36} {mib:>6.1} MiB {goal:>27}");
}

/// Reads a field given in kB from a `/proc` file and returns it in MiB.
fn read_proc_mib(file: &str, field: &str) -> f64 {
    let text = std::fs::read_to_string(file).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1024.0
}

fn run_command(binary: &str, arguments: &[&str]) {
    let status = Command::new(binary).args(arguments).status().unwrap();
    assert!(status.success(), "{binary} {arguments:?}");
}
