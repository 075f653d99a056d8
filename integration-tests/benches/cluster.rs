//! Latency and footprint of a single-node cluster (`just bench-cluster`), and with many pods (`just
//! bench-node`).
//!
//! Needs root for its network namespace and cleans up after itself. Pod starts alternate with the
//! same sandbox and container created directly through CRI; the difference is Ironclad's overhead.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Benchmark code.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use client::client::DeleteOptions;
use client::{Cache, Client, InformerSpec};
use daemon::Context;
use integration_tests::processes::DaemonProcesses;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use wire::cri::image_service_client::ImageServiceClient;
use wire::cri::runtime_service_client::RuntimeServiceClient;
use wire::cri::{self, ListImagesRequest};

const STARTS: usize = 5;
const PODS: usize = 15;
const IDLE: Duration = Duration::from_secs(30);
const SETTLE: Duration = Duration::from_secs(10);

/// Pods created concurrently, the number of rounds, and the containers killed per round.
const CONCURRENT_PODS: usize = 30;
const ROUNDS: usize = 3;
const KILLED: usize = 5;

/// Number of idle pods on a full node.
const IDLE_PODS: usize = 100;
const DEMO: &str = "ironclad/demo:0.1.0";

fn main() {
    // Unshare before spawning threads, so that all threads and children inherit the namespace.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)
        .expect("a network namespace needs root");
    run("ip", &["link", "set", "lo", "up"]);

    let dir = tempfile::tempdir().unwrap();
    let bench = Bench { dir: dir.path().join("cluster"), program: binary_path("ironclad") };
    println!("metric                                  median       min       max    goal");

    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    if std::env::args().any(|word| word == "node") {
        bench.up();
        runtime.block_on(bench.measure_pod_start());
        runtime.block_on(bench.measure_many_pods());
        println!("with {IDLE_PODS} pods that do nothing:");
        bench.measure_idle(["", "1.00 %"]);
        bench.down(true);
        runtime.block_on(measure_standalone_agent());
        return;
    }

    let cold = repeat(STARTS, || {
        bench.down(true);
        bench.up()
    });
    print_row("ironclad up -> node Ready, first start", &cold, "");

    let warm = repeat(STARTS, || {
        bench.down(false);
        bench.up()
    });
    print_row("ironclad up -> node Ready, again", &warm, "1500 ms");
    runtime.block_on(bench.measure_pod_start());
    bench.measure_idle(["60 MiB", "0.50 %"]);
    bench.sizes();
    bench.down(true);
    println!("store, API server, scheduler and controllers alone:");
    bench.ironclad(&["up", "--detach", "--no-node"]);
    bench.measure_idle(["45 MiB", "0.50 %"]);
    bench.down(true);
}

struct Bench {
    dir: PathBuf,
    program: PathBuf,
}

impl Bench {
    fn up(&self) -> Duration {
        let started_at = Instant::now();
        self.ironclad(&["up", "--detach"]);
        started_at.elapsed()
    }

    fn down(&self, purge: bool) {
        if self.dir.exists() {
            self.ironclad(if purge { &["down", "--purge"] } else { &["down"] });
        }
    }

    fn ironclad(&self, arguments: &[&str]) {
        let mut command = Command::new(&self.program);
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
            identity: Some((read("admin.crt"), read("admin.key"))),
            server_name: None,
        };

        let channel = daemon::net::channel::connect("https://127.0.0.1:6443", Some(&tls)).unwrap();
        Client::new(channel, "bench")
    }

    async fn watch(&self) -> (Context, Client, Cache) {
        let ctx = Context::new(CancellationToken::new());
        let client = self.client();
        let pods = InformerSpec::all().namespace("default");
        let cache = Cache::builder(client.clone()).kind::<Pod>(pods).start(&ctx);
        cache.wait_for_sync().await;

        (ctx, client, cache)
    }

    /// Measures concurrent pod starts and how fast a killed container is reported. Leaves the node
    /// full.
    async fn measure_many_pods(&self) {
        let (ctx, client, cache) = self.watch().await;
        let mut started = Vec::new();
        let mut noticed = Vec::new();
        let cri_baseline = CriBaseline::connect(&self.dir).await;
        let mut baseline = Vec::new();

        for _ in 0..ROUNDS {
            baseline.push(cri_baseline.start_concurrently(CONCURRENT_PODS).await);
            started.push(start_concurrently(&client, &cache, CONCURRENT_PODS).await);

            for pod in cache.list::<Pod>().iter().take(KILLED) {
                tokio::time::sleep(SETTLE / 20).await; // let the previous container restart
                noticed.push(time_kill_detection(&cache, pod).await);
            }

            for pod in cache.list::<Pod>() {
                let options =
                    DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                client.delete::<Pod>("default", name, options).await.unwrap();
            }

            wait_for(&cache, || cache.count::<Pod>() == 0).await;
            tokio::time::sleep(SETTLE / 2).await; // the node cleans up
        }

        print_row(&format!("{CONCURRENT_PODS} pods at once -> all Running"), &started, "3000 ms");
        print_row("  baseline: direct CRI calls", &baseline, "");
        print_row("container killed -> its status", &noticed, "20 ms");
        start_concurrently(&client, &cache, IDLE_PODS).await;
        ctx.shutdown.cancel();
    }

    /// Measures sequential pod starts, alternating between the API and direct CRI calls.
    async fn measure_pod_start(&self) {
        let (ctx, client, cache) = self.watch().await;
        let cri_baseline = CriBaseline::connect(&self.dir).await;
        let mut via_api = Vec::new();
        let mut baseline = Vec::new();

        for turn in 0..PODS {
            baseline.push(cri_baseline.start_concurrently(1).await);
            via_api.push(start(&client, &cache, turn).await);
        }

        print_row("pod create -> Running", &via_api, "300 ms");
        print_row("  baseline: direct CRI calls", &baseline, "");

        let overhead: Vec<_> =
            via_api.iter().zip(&baseline).map(|(a, b)| a.saturating_sub(*b)).collect();
        print_row("  overhead", &overhead, "100 ms");
        ctx.shutdown.cancel();
    }

    /// Measures idle memory and CPU use. `goals` holds the memory and CPU targets to print.
    fn measure_idle(&self, goals: [&str; 2]) {
        std::thread::sleep(SETTLE);
        let processes = self.processes();
        let used = |pid: u32| integration_tests::cpu_seconds(pid).unwrap();
        let before: Vec<f64> = processes.iter().map(|(_, pid)| used(*pid)).collect();
        std::thread::sleep(IDLE);

        for ((name, pid), before) in processes.iter().zip(before) {
            let used = (used(*pid) - before) / IDLE.as_secs_f64() * 100.0;
            let is_ironclad = name == "ironclad";
            let (memory_goal, cpu_goal) = if is_ironclad { goals.into() } else { ("", "") };

            println!(
                "{:<36} {:>6.1} MiB {memory_goal:>27}",
                format!("idle memory (PSS), {name}"),
                mib(&format!("/proc/{pid}/smaps_rollup"), "Pss:")
            );

            println!("{:<36} {used:>6.2} % {cpu_goal:>29}", format!("idle CPU, {name}"));
        }
    }

    /// Returns the `ironclad` process and its containerd.
    fn processes(&self) -> Vec<(String, u32)> {
        let mut found = Vec::new();
        for entry in std::fs::read_dir("/proc").unwrap().flatten() {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };

            let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).replace('\0', " ");
            let program =
                line.split(' ').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();

            if line.contains(&self.dir.display().to_string())
                && ["ironclad", "containerd"].contains(&program)
            {
                found.push((program.to_owned(), pid));
            }
        }

        found.sort();
        found.reverse();
        found
    }

    fn sizes(&self) {
        let size = std::fs::metadata(&self.program).unwrap().len();
        println!(
            "{:<36} {:>6.1} MiB",
            "size of the binary, ironclad",
            size as f64 / f64::from(1 << 20)
        );
    }
}

/// Measures the memory of the node agent as a separate process.
async fn measure_standalone_agent() {
    let mut daemons = DaemonProcesses::prepare().unwrap();
    for daemon in ["store", "apiserver", "scheduler", "controller-manager"] {
        daemons.start(daemon).unwrap();
    }

    let status = format!("/proc/{}/status", daemons.start_as("agent", "node-agent", &[]).unwrap());
    let show = async |when: &str, goal: &str| {
        tokio::time::sleep(SETTLE).await;
        let name = format!("the agent alone, resident, {when}");
        let mib = mib(&status, "VmRSS:");
        println!("{name:<36} {mib:>6.1} MiB {goal:>27}");
    };
    show("fresh", "15 MiB").await;

    let watcher = daemons.watcher().await.unwrap();
    start_concurrently(&watcher.client, &watcher.cache, CONCURRENT_PODS).await;
    show(&format!("{CONCURRENT_PODS} pods"), "").await;
}

fn pod(name: &str) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false,
            "containers": [{"name": "c", "image": DEMO, "imagePullPolicy": "Never"}]},
    }))
    .unwrap()
}

async fn wait_for(cache: &Cache, condition: impl Fn() -> bool) {
    let mut changes = cache.changes();
    while !condition() {
        changes.changed().await.unwrap();
    }
}

/// Creates `count` pods concurrently and returns the time until all are running.
async fn start_concurrently(client: &Client, cache: &Cache, count: usize) -> Duration {
    let started_at = Instant::now();
    let pods: Vec<Pod> = (0..count).map(|turn| pod(&format!("many-{turn}"))).collect();
    futures::future::try_join_all(pods.iter().map(|pod| client.create(pod))).await.unwrap();

    let runs = |pod: &Pod| {
        pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
    };
    wait_for(cache, || cache.list::<Pod>().iter().filter(|pod| runs(pod)).count() == count).await;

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
    let groups = integration_tests::host::cgroups(&[id.rsplit('/').next().unwrap().to_owned()]);
    let processes = std::fs::read_to_string(groups[0].join("cgroup.procs")).unwrap();
    let started_at = Instant::now();

    for pid in processes.lines() {
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(pid.parse().unwrap()),
            nix::sys::signal::SIGKILL,
        )
        .unwrap();
    }

    let noticed = |status: ContainerStatus| {
        status.restart_count > 0 || status.state.is_some_and(|state| state.running.is_none())
    };
    wait_for(cache, || status().is_some_and(noticed)).await;

    started_at.elapsed()
}

/// Returns the time from creating a pod until the watch shows it running.
async fn start(client: &Client, cache: &Cache, turn: usize) -> Duration {
    let mut changes = cache.changes();
    let name = format!("bench-{turn}");
    let started_at = Instant::now();
    let created = client.create(&pod(&name)).await.unwrap();

    let phase = || {
        let pod = cache.get::<Pod>("default", &name)?;
        pod.status.as_ref()?.phase.clone()
    };

    while phase().as_deref() != Some("Running") {
        changes.changed().await.unwrap();
    }

    let took = started_at.elapsed();
    let uid = created.metadata.uid.unwrap_or_default();
    let options = DeleteOptions { uid, grace_period_seconds: Some(0), ..DeleteOptions::default() };
    client.delete::<Pod>("default", &name, options).await.unwrap();

    while cache.get::<Pod>("default", &name).is_some() {
        changes.changed().await.unwrap();
    }

    tokio::time::sleep(Duration::from_millis(300)).await; // let the node finish cleaning up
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
        let demo =
            listed.images.into_iter().find(|i| i.repo_tags.iter().any(|tag| tag.ends_with(DEMO)));

        Self {
            runtime: RuntimeServiceClient::new(channel),
            image: demo.expect("the demo image").id,
        }
    }

    /// Returns the time to start `count` pods concurrently, then removes them.
    async fn start_concurrently(&self, count: usize) -> Duration {
        let started_at = Instant::now();
        let sandbox_ids =
            futures::future::join_all((0..count).map(|turn| self.clone().start(turn))).await;
        let took = started_at.elapsed();

        for pod_sandbox_id in sandbox_ids {
            let request = cri::RemovePodSandboxRequest { pod_sandbox_id };
            self.runtime.clone().remove_pod_sandbox(request).await.unwrap();
        }

        took
    }

    /// Starts one pod and returns its sandbox ID.
    async fn start(mut self, turn: usize) -> String {
        let metadata = cri::PodSandboxMetadata {
            name: format!("by-hand-{turn}"),
            uid: format!("by-hand-{turn}"),
            namespace: "by-hand".into(),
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

fn repeat(times: usize, mut once: impl FnMut() -> Duration) -> Vec<Duration> {
    (0..times).map(|_| once()).collect()
}

fn print_row(name: &str, took: &[Duration], goal: &str) {
    let mut ms: Vec<f64> = took.iter().map(|d| d.as_secs_f64() * 1000.0).collect();
    ms.sort_by(f64::total_cmp);
    let first = ms.first().unwrap();
    let last = ms.last().unwrap();
    println!("{name:<38} {:>5.0} ms {first:>6.0} ms {last:>6.0} ms {goal:>9}", ms[ms.len() / 2]);
}

/// Reads a field given in kB from a `/proc` file and returns it in MiB.
fn mib(file: &str, field: &str) -> f64 {
    let text = std::fs::read_to_string(file).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1024.0
}

fn run(program: &str, arguments: &[&str]) {
    let status = Command::new(program).args(arguments).status().unwrap();
    assert!(status.success(), "{program} {arguments:?}");
}

/// Returns the path of a binary in this target directory.
fn binary_path(name: &str) -> PathBuf {
    let bench_binary = std::env::current_exe().unwrap();
    let path = bench_binary.ancestors().nth(2).unwrap().join(name);
    assert!(path.exists(), "{} is not built: run `just bench-cluster`", path.display());
    path
}
