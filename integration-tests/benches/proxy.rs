//! How quick the proxy is with many Services: `just bench-proxy`, as root. With `KUBERNETES_BIN`, a directory that has
//! kube-proxy, the same of that in its nftables mode.
//!
//! Store, API server and proxy are processes of their own in a network namespace; pods are addresses of it, rules are real.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // a benchmark

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use client::client::Delete;
use client::{Client, Key, Kind, Patch};
use integration_tests::netns::Neighbour;
use integration_tests::processes::Apart;
use integration_tests::{cpu_s, resident_mib};
use k8s_openapi::api::core::v1::{Node, Pod, Service, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

/// Endpoints of each Service.
const ENDPOINTS: usize = 5;
/// Changes that are measured, and those that are made while other clients ask.
const CHANGES: usize = 200;
const DISTURBANCES: usize = 1000;
const PODS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 244, 0, 1), Ipv4Addr::new(10, 244, 0, 2)];
const OTHERS: Ipv4Addr = Ipv4Addr::new(10, 245, 0, 0);
const SERVICES: Ipv4Addr = Ipv4Addr::new(10, 96, 1, 0);
/// Objects made in one call.
const CREATED_AT_ONCE: usize = 500;
const PATIENCE: Duration = Duration::from_secs(300);

fn run(command: &str) {
    let mut words = command.split(' ');
    let status = Command::new(words.next().unwrap()).args(words).status().unwrap();
    assert!(status.success(), "{command}");
}

/// A pod on this machine that answers each connection with its number.
fn serve(address: Ipv4Addr) {
    let listener = TcpListener::bind((address, 8080)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // Whoever asks may have gone.
            let _gone = stream.unwrap().write_all(&[address.octets()[3]]);
        }
    });
}

fn ask(address: SocketAddr) -> Option<u8> {
    let mut answer = [0];
    TcpStream::connect_timeout(&address, Duration::from_millis(200))
        .ok()?
        .read_exact(&mut answer)
        .ok()?;
    Some(answer[0])
}

/// The median, as a question that is lost takes as long as its client waits.
fn median_us(address: SocketAddr) -> u128 {
    let once = |_| {
        let began = Instant::now();
        ask(address);
        began.elapsed().as_micros()
    };
    let mut took: Vec<u128> = (0..1000).map(once).collect();
    took.sort_unstable();
    took[500]
}

/// What the whole machine's kernel holds and cannot give back: rules are not counted apart.
fn kernel_mib() -> f64 {
    let all = std::fs::read_to_string("/proc/meminfo").unwrap();
    let held = all
        .lines()
        .filter(|line| line.starts_with("SUnreclaim") || line.starts_with("VmallocUsed"));
    held.map(|line| line.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() / 1024.0).sum()
}

/// The time and the kernel's memory, once it has freed the rules and connections from before.
fn begin() -> (Instant, f64) {
    std::thread::sleep(Duration::from_secs(3));
    (Instant::now(), kernel_mib())
}

fn nth(first: Ipv4Addr, at: usize) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(first) + u32::try_from(at).unwrap())
}

/// The Service with this number; the first two are asked.
fn service(at: usize) -> SocketAddr {
    (nth(SERVICES, at), 80).into()
}

fn endpoints(pods: &[Ipv4Addr]) -> Value {
    pods.iter().map(|pod| json!({"addresses": [pod], "conditions": {"ready": true}})).collect()
}

struct Bench {
    apart: Apart,
    client: Client,
    runtime: Runtime,
    services: usize,
}

impl Bench {
    /// A cluster with so many Services, of which the first two have a pod that answers.
    fn start(services: usize) -> Self {
        let runtime = Runtime::new().unwrap();
        let mut apart = Apart::prepare().unwrap();
        ["store", "apiserver"].iter().for_each(|daemon| apart.start(daemon).unwrap());
        let client = runtime.block_on(async { apart.client().unwrap() });
        let bench = Self { apart, client, runtime, services };
        bench.runtime.block_on(bench.fill());
        bench
    }

    async fn fill(&self) {
        let node = json!({"metadata": {"name": "n1"}, "status": {"addresses": [
            {"type": "InternalIP", "address": "192.0.2.2"}, {"type": "Hostname", "address": "n1"},
        ]}});
        let node: Node = serde_json::from_value(node).unwrap();
        let began = Instant::now();
        while let Err(error) = self.client.create(&node).await {
            assert!(began.elapsed() < PATIENCE, "no API server: {error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let service = |at: usize| {
            json!({
                "apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("s{at}")},
                "spec": {"clusterIP": nth(SERVICES, at), "ports": [{"port": 80, "targetPort": 8080}]},
            })
        };
        let slice = |at: usize| {
            let others: Vec<_> = (0..ENDPOINTS).map(|n| nth(OTHERS, at * ENDPOINTS + n)).collect();
            json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
                "metadata": {"name": format!("s{at}"), "labels": {"kubernetes.io/service-name": format!("s{at}")}},
                "ports": [{"name": "", "port": 8080, "protocol": "TCP"}],
                "endpoints": endpoints(if at < 2 { &PODS[..1] } else { &others }),
            })
        };
        self.create(Kind::of::<Service>(), service).await;
        self.create(Kind::of::<EndpointSlice>(), slice).await;
    }

    async fn create(&self, kind: Kind, object: impl Fn(usize) -> Value) {
        let all: Vec<usize> = (0..self.services).collect();
        for some in all.chunks(CREATED_AT_ONCE) {
            let item =
                |at: &usize| self.client.creation(&kind, "default", object(*at).to_string().into());
            for made in self.client.create_many(some.iter().map(item).collect()).await.unwrap() {
                made.unwrap();
            }
        }
    }

    /// Puts these pods behind a Service.
    fn put(&self, at: usize, pods: &[Ipv4Addr]) {
        let (kind, key) = (Kind::of::<EndpointSlice>(), Key::new("default", format!("s{at}")));
        let patch = Patch::Merge(json!({"endpoints": endpoints(pods)}));
        let patched = self.client.patch_raw(&kind, &key, "", patch);
        self.runtime.block_on(patched).unwrap();
    }

    /// The median and the 99th percentile of the time from a change to the rule, in ms.
    fn lags(&self) -> (f64, f64) {
        let mut lags = Vec::new();
        for n in 1..=CHANGES {
            let pod = PODS[n % 2];
            let began = Instant::now();
            self.put(0, &[pod]);
            while ask(service(0)) != Some(pod.octets()[3]) {
                assert!(began.elapsed() < PATIENCE, "no rule for a change");
            }
            lags.push(began.elapsed().as_secs_f64() * 1000.0);
            std::thread::sleep(Duration::from_millis(5));
        }
        lags.sort_unstable_by(f64::total_cmp);
        (lags[CHANGES / 2], lags[CHANGES * 99 / 100 - 1])
    }

    /// How many connections to a Service that nobody changes were lost, of how many, while others change.
    fn lost(&self) -> (usize, usize) {
        let (stop, lost) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let client = || {
            let (stop, lost) = (stop.clone(), lost.clone());
            std::thread::spawn(move || {
                let mut asked = 0;
                while !stop.load(Ordering::Relaxed) {
                    asked += 1;
                    lost.fetch_add(usize::from(ask(service(1)).is_none()), Ordering::Relaxed);
                }
                asked
            })
        };
        let clients = [client(), client()];
        for n in 0..DISTURBANCES {
            self.put(2 + n % (self.services - 2), &PODS[n % 2..]);
        }
        stop.store(true, Ordering::Relaxed);
        let asked = clients.map(|client| client.join().unwrap()).iter().sum();
        (lost.load(Ordering::Relaxed), asked)
    }

    fn measure(&self, name: &str, pid: u32, (began, kernel): (Instant, f64)) {
        // The last Service has no pod that answers, but its rule is written with the others'.
        while ask(service(0)).is_none() {
            assert!(
                began.elapsed() < PATIENCE,
                "{name} has no rules:\n{}",
                self.apart.log("proxy")
            );
        }
        let (whole, used) = (began.elapsed().as_secs_f64(), cpu_s(pid).unwrap());
        std::thread::sleep(Duration::from_secs(1));
        let rules = kernel_mib() - kernel;
        let before = cpu_s(pid).unwrap();
        let (p50, p99) = self.lags();
        let each_ms = (cpu_s(pid).unwrap() - before) * 1000.0 / CHANGES as f64;
        let (through, without) = (median_us(service(1)), median_us((PODS[0], 8080).into()));
        let (lost, asked) = self.lost();
        println!(
            "| {} | {name} | {whole:.2} s, {used:.2} s | {p50:.1} / {p99:.1} ms | {each_ms:.1} ms | {through} / {without} us | \
             {lost} of {asked} | {} + {rules:.0} MiB |",
            self.services,
            resident_mib(pid).unwrap(),
        );
    }
}

/// From the call that changes a Service until the DNS server answers accordingly.
fn names(bench: &mut Bench) {
    bench.apart.start_as("dns", "dns", &["listen=127.0.0.1:53", "publish=false"]).unwrap();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let lag = |n: usize| {
        let (name, began) = (format!("n{n:03}"), Instant::now());
        let service = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"ports": [{"port": 80}]}});
        bench
            .runtime
            .block_on(bench.client.create::<Service>(&serde_json::from_value(service).unwrap()))
            .unwrap();
        // RFC 1035, 4.1: one question for an address; the eighth byte of the answer counts its records.
        let question = format!(
            "id\0\0\0\x01\0\0\0\0\0\0\x04{name}\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01"
        );
        let mut answer = [0; 512];
        while answer[7] == 0 {
            assert!(began.elapsed() < PATIENCE, "no name:\n{}", bench.apart.log("dns"));
            socket.send_to(question.as_bytes(), "127.0.0.1:53").unwrap();
            let _not_started = socket.recv(&mut answer);
        }
        began.elapsed()
    };
    lag(CHANGES);
    let mut lags: Vec<_> = (0..CHANGES).map(lag).collect();
    lags.sort_unstable();
    println!(
        "\nA new Service among {} has its name after p50 {:.1?}, p99 {:.1?}.",
        bench.services,
        lags[CHANGES / 2],
        lags[CHANGES * 99 / 100 - 1]
    );
}

/// A question from pod to pod that one policy allows, without and with many policies for the node's other pods.
fn policies(bench: &mut Bench) {
    let plug = |n: u8| {
        let pod = Neighbour::new(&format!("veth{n}"), &format!("10.244.{n}.2/24")).unwrap();
        run(&format!("ip addr add 10.244.{n}.1/24 dev veth{n}"));
        pod.run("ip", &["route", "add", "default", "via", &format!("10.244.{n}.1")]).unwrap();
        pod
    };
    let (from, to, address) = (plug(1), plug(2), Ipv4Addr::new(10, 244, 2, 2));
    within(&to, || serve(address));
    bench.apart.start_as("proxy", "proxy", &["pod_routes=false"]).unwrap();
    let create = |kind: Kind, object: Value| {
        bench
            .runtime
            .block_on(bench.client.create_raw(&kind, "default", "", "", object.to_string().into()))
            .unwrap();
    };
    create(Kind::of::<ServiceAccount>(), json!({"metadata": {"name": "default"}}));
    for n in 1..=102 {
        let name = format!("p{n}");
        create(
            Kind::of::<Pod>(),
            json!({"metadata": {"name": name, "labels": {"pod": name}},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}}),
        );
        let status = json!({"status": {"phase": "Running", "podIP": format!("10.244.{n}.2")}});
        bench
            .runtime
            .block_on(bench.client.patch::<Pod>("default", &name, "status", Patch::Merge(status)))
            .unwrap();
    }
    let allow = |pod: usize, port: usize| {
        let of = |n: usize| json!({"matchLabels": {"pod": format!("p{n}")}});
        create(
            Kind::of::<NetworkPolicy>(),
            json!({"metadata": {"name": format!("p{pod}-{port}")},
            "spec": {"podSelector": of(pod), "ingress": [{"from": [{"podSelector": of(1)}], "ports": [{"port": port}]}]}}),
        );
    };
    let until = |answers: bool| {
        let began = Instant::now();
        while within(&from, || ask((address, 8080).into())).is_some() != answers {
            assert!(
                began.elapsed() < PATIENCE,
                "no policy in force:\n{}",
                bench.apart.log("proxy")
            );
        }
    };
    until(true);
    allow(2, 1);
    for others in [0, 1000] {
        until(false);
        (1..=others).for_each(|n| allow(3 + n % 100, n));
        // The last one: when it is in force, all are.
        allow(2, 8080);
        until(true);
        let took = within(&from, || median_us((address, 8080).into()));
        println!(
            "Beside {others} policies for other pods, a question that a policy allows takes {took} us."
        );
        bench
            .runtime
            .block_on(bench.client.delete::<NetworkPolicy>("default", "p2-8080", Delete::default()))
            .unwrap();
    }
}

fn within<T: Send>(pod: &Neighbour, job: impl FnOnce() -> T + Send) -> T {
    integration_tests::netns::within(pod.namespace().trim_start_matches("--net="), job).unwrap()
}

/// kube-proxy as its own users start it; what sets limits of the kernel is left out.
fn kube_proxy(program: &PathBuf, apart: &Apart) -> Child {
    let config = apart.kubeconfig().unwrap().join("admin.kubeconfig");
    let options = "--hostname-override n1 --proxy-mode nftables --cluster-cidr 10.244.0.0/15 --conntrack-max-per-core 0 \
                   --conntrack-min 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0";
    let mut command = Command::new(program);
    command.arg("--kubeconfig").arg(config).args(options.split_whitespace());
    command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

fn main() {
    // Before there are threads: the namespace is the whole process's, and its children's.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("needs root");
    run("ip link set lo up");
    // More connections than the kernel remembers are dropped, whoever leads them.
    let time_wait = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_time_wait";
    std::fs::write(time_wait, "1").unwrap();
    // A pod that remembers a closed connection passes over the next one from that port, if it was made to another address.
    std::fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0").unwrap();
    for pod in PODS {
        run(&format!("ip addr add {pod}/32 dev lo"));
        serve(pod);
    }
    daemon::net::tls::install_provider();
    let peer = std::env::var_os("KUBERNETES_BIN").map(|bin| PathBuf::from(bin).join("kube-proxy"));
    println!(
        "| Services of {ENDPOINTS} endpoints | proxy | all rules: time, processor time | change to rule, p50 / p99 | processor time \
         for it | a question through a Service / without | others' connections lost | memory, process + kernel |\n|---:|---|---:|---:|---:|---:|---:|---:|"
    );
    // Of the words behind `--`, or all.
    let sizes: Vec<usize> = std::env::args().filter_map(|word| word.parse().ok()).collect();
    for services in if sizes.is_empty() { vec![10, 1000, 10_000] } else { sizes } {
        let mut bench = Bench::start(services);
        let began = begin();
        let settings = ["pod_routes=false", "network_policies=false"];
        let pid = bench.apart.start_as("proxy", "proxy", &settings).unwrap();
        bench.measure("ironclad", pid, began);
        bench.apart.kill("proxy").unwrap();
        run("nft flush ruleset");
        if let Some(program) = &peer {
            bench.put(0, &PODS[..1]);
            let began = begin();
            let mut child = kube_proxy(program, &bench.apart);
            bench.measure("kube-proxy", child.id(), began);
            child.kill().and_then(|()| child.wait()).unwrap();
            run("nft flush ruleset");
        }
        drop(bench);
        run("ip link del uplink");
    }
    let mut bench = Bench::start(1000);
    names(&mut bench);
    policies(&mut bench);
}
