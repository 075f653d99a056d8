//! How quick and how small a one-node cluster is: `just bench-cluster`; with many pods: `just bench-node`.
//!
//! Runs in a network namespace of its own, so it needs root, and leaves nothing behind. A pod's start is measured in turns
//! with the same sandbox and container made by hand through CRI: what lies between the two is ours.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // a benchmark as a whole

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use client::client::Delete;
use client::{Cache, Client, Select};
use daemon::Context;
use integration_tests::processes::Apart;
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
/// Pods made at the same time, how often, and how many of each round have their container killed.
const TOGETHER: usize = 30;
const ROUNDS: usize = 3;
const KILLED: usize = 5;
/// Pods that do nothing but be there.
const FULL: usize = 100;
const DEMO: &str = "ironclad/demo:0.1.0";

fn main() {
    // Before there are threads: the namespace is the whole process's, and its children's.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)
        .expect("a network namespace needs root");
    run("ip", &["link", "set", "lo", "up"]);
    let dir = tempfile::tempdir().unwrap();
    let bench = Bench { dir: dir.path().join("cluster"), program: built("ironclad") };
    println!("figure                                  median       min       max    goal");
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    if std::env::args().any(|word| word == "node") {
        bench.up();
        runtime.block_on(bench.pods());
        runtime.block_on(bench.many());
        println!("with {FULL} pods that do nothing:");
        bench.idle(["", "1.00 %"]);
        bench.down(true);
        runtime.block_on(agent_alone());
        return;
    }
    let cold = repeat(STARTS, || {
        bench.down(true);
        bench.up()
    });
    row("ironclad up -> node Ready, first start", &cold, "");
    let warm = repeat(STARTS, || {
        bench.down(false);
        bench.up()
    });
    row("ironclad up -> node Ready, again", &warm, "1500 ms");
    runtime.block_on(bench.pods());
    bench.idle(["60 MiB", "0.50 %"]);
    bench.sizes();
    bench.down(true);
    println!("store, API server, scheduler and controllers alone:");
    bench.ironclad(&["up", "--detach", "--no-node"]);
    bench.idle(["45 MiB", "0.50 %"]);
    bench.down(true);
}

struct Bench {
    dir: PathBuf,
    program: PathBuf,
}

impl Bench {
    fn up(&self) -> Duration {
        let began = Instant::now();
        self.ironclad(&["up", "--detach"]);
        began.elapsed()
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
        let pods = Select::all().namespace("default");
        let cache = Cache::builder(client.clone()).kind::<Pod>(pods).start(&ctx);
        cache.synced().await;
        (ctx, client, cache)
    }

    /// Pods made together, and how soon it is known that a container of theirs was killed. Leaves the node full.
    async fn many(&self) {
        let (ctx, client, cache) = self.watch().await;
        let (mut started, mut noticed) = (Vec::new(), Vec::new());
        let (by_hand, mut theirs) = (ByHand::connect(&self.dir).await, Vec::new());
        for _ in 0..ROUNDS {
            theirs.push(by_hand.together(TOGETHER).await);
            started.push(together(&client, &cache, TOGETHER).await);
            for pod in cache.list::<Pod>().iter().take(KILLED) {
                tokio::time::sleep(SETTLE / 20).await; // the one before it starts again
                noticed.push(killed(&cache, pod).await);
            }
            for pod in cache.list::<Pod>() {
                let how = Delete { grace_period_s: Some(0), ..Delete::default() };
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                client.delete::<Pod>("default", name, how).await.unwrap();
            }
            until(&cache, || cache.count::<Pod>() == 0).await;
            tokio::time::sleep(SETTLE / 2).await; // the node cleans up
        }
        row(&format!("{TOGETHER} pods at once -> all Running"), &started, "3000 ms");
        row("  the same by hand through CRI", &theirs, "");
        row("container killed -> its status", &noticed, "20 ms");
        together(&client, &cache, FULL).await;
        ctx.shutdown.cancel();
    }

    /// One pod after another, through the API and by hand in turns.
    async fn pods(&self) {
        let (ctx, client, cache) = self.watch().await;
        let by_hand = ByHand::connect(&self.dir).await;
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for turn in 0..PODS {
            theirs.push(by_hand.together(1).await);
            ours.push(start(&client, &cache, turn).await);
        }
        row("pod create -> Running", &ours, "300 ms");
        row("  the same by hand through CRI", &theirs, "");
        let more: Vec<_> = ours.iter().zip(&theirs).map(|(a, b)| a.saturating_sub(*b)).collect();
        row("  what we add", &more, "100 ms");
        ctx.shutdown.cancel();
    }

    /// Memory and processor time while nothing happens.
    fn idle(&self, goals: [&str; 2]) {
        std::thread::sleep(SETTLE);
        let processes = self.processes();
        let used = |pid: u32| integration_tests::cpu_s(pid).unwrap();
        let before: Vec<f64> = processes.iter().map(|(_, pid)| used(*pid)).collect();
        std::thread::sleep(IDLE);
        for ((name, pid), before) in processes.iter().zip(before) {
            let used = (used(*pid) - before) / IDLE.as_secs_f64() * 100.0;
            let ours = name == "ironclad";
            let (memory_goal, processor_goal) = if ours { goals.into() } else { ("", "") };
            println!(
                "{:<36} {:>6.1} MiB {memory_goal:>27}",
                format!("idle memory (PSS), {name}"),
                mib(&format!("/proc/{pid}/smaps_rollup"), "Pss:")
            );
            println!(
                "{:<36} {used:>6.2} % {processor_goal:>29}",
                format!("idle processor, {name}")
            );
        }
    }

    /// Our process and the containerd it has started.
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

/// The memory of the agent as a process of its own, as systemd runs it.
async fn agent_alone() {
    let mut apart = Apart::prepare().unwrap();
    for daemon in ["store", "apiserver", "scheduler", "controller-manager"] {
        apart.start(daemon).unwrap();
    }
    let status = format!("/proc/{}/status", apart.start_as("agent", "node-agent", &[]).unwrap());
    let show = async |when: &str, goal: &str| {
        tokio::time::sleep(SETTLE).await;
        let (name, mib) = (format!("the agent alone, resident, {when}"), mib(&status, "VmRSS:"));
        println!("{name:<36} {mib:>6.1} MiB {goal:>27}");
    };
    show("fresh", "15 MiB").await;
    let seen = apart.seen().await.unwrap();
    together(&seen.client, &seen.cache, TOGETHER).await;
    show(&format!("{TOGETHER} pods"), "").await;
}

fn pod(name: &str) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false,
            "containers": [{"name": "c", "image": DEMO, "imagePullPolicy": "Never"}]},
    }))
    .unwrap()
}

async fn until(cache: &Cache, holds: impl Fn() -> bool) {
    let mut changes = cache.changes();
    while !holds() {
        changes.changed().await.unwrap();
    }
}

/// Until so many pods, made at the same time, all run.
async fn together(client: &Client, cache: &Cache, count: usize) -> Duration {
    let began = Instant::now();
    let pods: Vec<Pod> = (0..count).map(|turn| pod(&format!("many-{turn}"))).collect();
    futures::future::try_join_all(pods.iter().map(|pod| client.create(pod))).await.unwrap();
    let runs = |pod: &Pod| {
        pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
    };
    until(cache, || cache.list::<Pod>().iter().filter(|pod| runs(pod)).count() == count).await;
    began.elapsed()
}

/// Kills what runs in a pod's container; how long until the API says so.
async fn killed(cache: &Cache, pod: &Pod) -> Duration {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let status = || {
        let status = cache.get::<Pod>("default", name)?.status.clone()?;
        status.container_statuses?.into_iter().next()
    };
    let id = status().and_then(|status| status.container_id).unwrap();
    let groups = integration_tests::host::cgroups(&[id.rsplit('/').next().unwrap().to_owned()]);
    let processes = std::fs::read_to_string(groups[0].join("cgroup.procs")).unwrap();
    let began = Instant::now();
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
    until(cache, || status().is_some_and(noticed)).await;
    began.elapsed()
}

/// From the call that creates a pod to the watch that shows it running.
async fn start(client: &Client, cache: &Cache, turn: usize) -> Duration {
    let mut changes = cache.changes();
    let name = format!("bench-{turn}");
    let began = Instant::now();
    let made = client.create(&pod(&name)).await.unwrap();
    let phase = || {
        let pod = cache.get::<Pod>("default", &name)?;
        pod.status.as_ref()?.phase.clone()
    };
    while phase().as_deref() != Some("Running") {
        changes.changed().await.unwrap();
    }
    let took = began.elapsed();
    let uid = made.metadata.uid.unwrap_or_default();
    let how = Delete { uid, grace_period_s: Some(0), ..Delete::default() };
    client.delete::<Pod>("default", &name, how).await.unwrap();
    while cache.get::<Pod>("default", &name).is_some() {
        changes.changed().await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(300)).await; // let the node finish cleaning up
    took
}

/// The runtime without us.
#[derive(Clone)]
struct ByHand {
    runtime: RuntimeServiceClient<tonic::transport::Channel>,
    image: String,
}

impl ByHand {
    async fn connect(dir: &Path) -> Self {
        let channel = node_agent::runtime::channel(&dir.join("node/containerd/containerd.sock"));
        let mut images = ImageServiceClient::new(channel.clone());
        let listed = images.list_images(ListImagesRequest::default()).await.unwrap().into_inner();
        let demo =
            listed.images.into_iter().find(|i| i.repo_tags.iter().any(|tag| tag.ends_with(DEMO)));
        Self {
            runtime: RuntimeServiceClient::new(channel),
            image: demo.expect("the demo image").id,
        }
    }

    /// Until so many run. They are removed afterwards.
    async fn together(&self, count: usize) -> Duration {
        let began = Instant::now();
        let all = futures::future::join_all((0..count).map(|turn| self.clone().start(turn))).await;
        let took = began.elapsed();
        for pod_sandbox_id in all {
            let request = cri::RemovePodSandboxRequest { pod_sandbox_id };
            self.runtime.clone().remove_pod_sandbox(request).await.unwrap();
        }
        took
    }

    /// Returns its sandbox.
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

fn row(name: &str, took: &[Duration], goal: &str) {
    let mut ms: Vec<f64> = took.iter().map(|d| d.as_secs_f64() * 1000.0).collect();
    ms.sort_by(f64::total_cmp);
    let (first, last) = (ms.first().unwrap(), ms.last().unwrap());
    println!("{name:<38} {:>5.0} ms {first:>6.0} ms {last:>6.0} ms {goal:>9}", ms[ms.len() / 2]);
}

fn mib(file: &str, figure: &str) -> f64 {
    let text = std::fs::read_to_string(file).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(figure)).unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1024.0
}

fn run(program: &str, arguments: &[&str]) {
    let status = Command::new(program).args(arguments).status().unwrap();
    assert!(status.success(), "{program} {arguments:?}");
}

/// The program as built beside this one.
fn built(name: &str) -> PathBuf {
    let own = std::env::current_exe().unwrap();
    let path = own.ancestors().nth(2).unwrap().join(name);
    assert!(path.exists(), "{} is not built: run `just bench-cluster`", path.display());
    path
}
