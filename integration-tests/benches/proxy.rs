//! Service proxy performance with many Services: `just bench-proxy`, as root. If `KUBERNETES_BIN`
//! names a directory with kube-proxy, its nftables mode is measured too.
//!
//! The store, API server and proxy run as separate processes in a network namespace. Pods are local
//! addresses; the nftables rules are real.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Benchmark code.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use client::client::DeleteOptions;
use client::{Client, Key, Kind, Patch};
use integration_tests::netns::NetnsHost;
use integration_tests::processes::DaemonProcesses;
use integration_tests::{cpu_seconds, resident_mib};
use k8s_openapi::api::core::v1::{Node, Pod, Service, ServiceAccount};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

/// Endpoints of each Service.
const ENDPOINTS: usize = 5;

/// Number of timed endpoint changes, and of changes made under client traffic.
const CHANGES: usize = 200;
const BACKGROUND_CHANGES: usize = 1000;
const PODS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 244, 0, 1), Ipv4Addr::new(10, 244, 0, 2)];
const FIRST_UNUSED_ENDPOINT: Ipv4Addr = Ipv4Addr::new(10, 245, 0, 0);
const FIRST_CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 1, 0);

/// Objects per batch create.
const CREATE_BATCH_SIZE: usize = 500;
const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

fn run(command: &str) {
    let mut words = command.split(' ');
    let status = Command::new(words.next().unwrap()).args(words).status().unwrap();
    assert!(status.success(), "{command}");
}

/// Serves a fake pod that replies with the last octet of its address.
fn serve(address: Ipv4Addr) {
    let listener = TcpListener::bind((address, 8080)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // The client may have disconnected.
            let _gone = stream.unwrap().write_all(&[address.octets()[3]]);
        }
    });
}

/// Connects to `address` and returns the last octet of the pod that replied, or `None` on failure.
fn probe(address: SocketAddr) -> Option<u8> {
    let mut response = [0];
    TcpStream::connect_timeout(&address, Duration::from_millis(200))
        .ok()?
        .read_exact(&mut response)
        .ok()?;

    Some(response[0])
}

/// Returns the median request latency. A mean would be skewed by timeouts.
fn median_us(address: SocketAddr) -> u128 {
    let once = |_| {
        let started_at = Instant::now();
        probe(address);
        started_at.elapsed().as_micros()
    };

    let mut took: Vec<u128> = (0..1000).map(once).collect();
    took.sort_unstable();
    took[500]
}

/// Returns the host's unreclaimable kernel memory, since nftables memory is not reported
/// separately.
fn kernel_mib() -> f64 {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap();
    let held = meminfo
        .lines()
        .filter(|line| line.starts_with("SUnreclaim") || line.starts_with("VmallocUsed"));
    held.map(|line| line.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() / 1024.0).sum()
}

/// The state of the host just before a proxy starts.
struct Baseline {
    started_at: Instant,
    kernel_mib: f64,
}

/// Percentiles of the time from an endpoint change to its rule, in milliseconds.
struct SyncLatency {
    p50: f64,
    p99: f64,
}

/// How many connection attempts failed.
struct ConnectionCounts {
    lost: usize,
    attempts: usize,
}

/// Waits for the kernel to free earlier rules and connections, then returns the time and kernel
/// memory.
fn take_baseline() -> Baseline {
    std::thread::sleep(Duration::from_secs(3));
    Baseline { started_at: Instant::now(), kernel_mib: kernel_mib() }
}

fn nth(first: Ipv4Addr, index: usize) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(first) + u32::try_from(index).unwrap())
}

/// Returns the address of a Service. Only the first two receive traffic.
fn service(index: usize) -> SocketAddr {
    (nth(FIRST_CLUSTER_IP, index), 80).into()
}

fn endpoints(pods: &[Ipv4Addr]) -> Value {
    pods.iter().map(|pod| json!({"addresses": [pod], "conditions": {"ready": true}})).collect()
}

struct Bench {
    daemons: DaemonProcesses,
    client: Client,
    runtime: Runtime,
    services: usize,
}

impl Bench {
    /// Starts a cluster with `services` Services, of which the first two have a live backend.
    fn start(services: usize) -> Self {
        let runtime = Runtime::new().unwrap();
        let mut daemons = DaemonProcesses::prepare().unwrap();
        ["store", "apiserver"].iter().for_each(|daemon| daemons.start(daemon).unwrap());

        let client = runtime.block_on(async { daemons.client().unwrap() });
        let bench = Self { daemons, client, runtime, services };
        bench.runtime.block_on(bench.populate());
        bench
    }

    async fn populate(&self) {
        let node = json!({"metadata": {"name": "n1"}, "status": {"addresses": [
            {"type": "InternalIP", "address": "192.0.2.2"}, {"type": "Hostname", "address": "n1"},
        ]}});
        let node: Node = serde_json::from_value(node).unwrap();
        let started_at = Instant::now();

        while let Err(error) = self.client.create(&node).await {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "no API server: {error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let service = |index: usize| {
            json!({
                "apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("s{index}")},
                "spec": {"clusterIP": nth(FIRST_CLUSTER_IP, index), "ports": [{"port": 80, "targetPort": 8080}]},
            })
        };

        let slice = |index: usize| {
            let others: Vec<_> =
                (0..ENDPOINTS).map(|n| nth(FIRST_UNUSED_ENDPOINT, index * ENDPOINTS + n)).collect();
            json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
                "metadata": {"name": format!("s{index}"), "labels": {"kubernetes.io/service-name": format!("s{index}")}},
                "ports": [{"name": "", "port": 8080, "protocol": "TCP"}],
                "endpoints": endpoints(if index < 2 { &PODS[..1] } else { &others }),
            })
        };
        self.create(Kind::of::<Service>(), service).await;
        self.create(Kind::of::<EndpointSlice>(), slice).await;
    }

    async fn create(&self, kind: Kind, object: impl Fn(usize) -> Value) {
        let indices: Vec<usize> = (0..self.services).collect();
        for batch in indices.chunks(CREATE_BATCH_SIZE) {
            let item = |index: &usize| {
                self.client.create_request(&kind, "default", object(*index).to_string().into())
            };

            for created in self.client.create_many(batch.iter().map(item).collect()).await.unwrap()
            {
                created.unwrap();
            }
        }
    }

    /// Sets a Service's endpoints.
    fn set_endpoints(&self, index: usize, pods: &[Ipv4Addr]) {
        let kind = Kind::of::<EndpointSlice>();
        let key = Key::new("default", format!("s{index}"));
        let patch = Patch::Merge(json!({"endpoints": endpoints(pods)}));
        let patched = self.client.patch_raw(&kind, &key, patch);
        self.runtime.block_on(patched).unwrap();
    }

    /// Returns the p50 and p99 latency in ms from an endpoint change to its rule taking effect.
    fn measure_sync_latency(&self) -> SyncLatency {
        let mut lags = Vec::new();
        for n in 1..=CHANGES {
            let pod = PODS[n % 2];
            let started_at = Instant::now();
            self.set_endpoints(0, &[pod]);

            while probe(service(0)) != Some(pod.octets()[3]) {
                assert!(started_at.elapsed() < WAIT_TIMEOUT, "no rule for a change");
            }

            lags.push(started_at.elapsed().as_secs_f64() * 1000.0);
            std::thread::sleep(Duration::from_millis(5));
        }

        lags.sort_unstable_by(f64::total_cmp);
        SyncLatency { p50: lags[CHANGES / 2], p99: lags[CHANGES * 99 / 100 - 1] }
    }

    /// Returns the failed and total connections to an unchanged Service while other Services
    /// change.
    fn count_failed_connections(&self) -> ConnectionCounts {
        let stop = Arc::new(AtomicBool::new(false));
        let lost = Arc::new(AtomicUsize::new(0));
        let client = || {
            let stop = stop.clone();
            let lost = lost.clone();
            std::thread::spawn(move || {
                let mut attempts = 0;
                while !stop.load(Ordering::Relaxed) {
                    attempts += 1;
                    lost.fetch_add(usize::from(probe(service(1)).is_none()), Ordering::Relaxed);
                }

                attempts
            })
        };

        let clients = [client(), client()];
        for n in 0..BACKGROUND_CHANGES {
            self.set_endpoints(2 + n % (self.services - 2), &PODS[n % 2..]);
        }

        stop.store(true, Ordering::Relaxed);
        let attempts = clients.map(|client| client.join().unwrap()).iter().sum();
        ConnectionCounts { lost: lost.load(Ordering::Relaxed), attempts }
    }

    fn measure(&self, name: &str, pid: u32, baseline: Baseline) {
        let started_at = baseline.started_at;

        // All rules are written together, so probing the first Service is enough.
        while probe(service(0)).is_none() {
            assert!(
                started_at.elapsed() < WAIT_TIMEOUT,
                "{name} has no rules:\n{}",
                self.daemons.log("proxy")
            );
        }

        let full_sync_seconds = started_at.elapsed().as_secs_f64();
        let used = cpu_seconds(pid).unwrap();
        std::thread::sleep(Duration::from_secs(1));

        let rules = kernel_mib() - baseline.kernel_mib;
        let before = cpu_seconds(pid).unwrap();
        let SyncLatency { p50, p99 } = self.measure_sync_latency();
        let cpu_ms_per_change = (cpu_seconds(pid).unwrap() - before) * 1000.0 / CHANGES as f64;
        let via_service_us = median_us(service(1));
        let direct_us = median_us((PODS[0], 8080).into());
        let ConnectionCounts { lost, attempts } = self.count_failed_connections();

        println!(
            "| {} | {name} | {full_sync_seconds:.2} s, {used:.2} s | {p50:.1} / {p99:.1} ms | \
             {cpu_ms_per_change:.1} ms | {via_service_us} / {direct_us} us | \
             {lost} of {attempts} | {} + {rules:.0} MiB |",
            self.services,
            resident_mib(pid).unwrap(),
        );
    }
}

/// Measures the time from creating a Service until DNS resolves it.
fn measure_dns(bench: &mut Bench) {
    bench.daemons.start_as("dns", "dns", &["listen=127.0.0.1:53", "publish=false"]).unwrap();
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();

    let lag = |n: usize| {
        let name = format!("n{n:03}");
        let started_at = Instant::now();
        let service = json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"ports": [{"port": 80}]}});

        bench
            .runtime
            .block_on(bench.client.create::<Service>(&serde_json::from_value(service).unwrap()))
            .unwrap();

        // RFC 1035, 4.1: one A query. The eighth byte of the response is the answer count.
        let query = format!(
            "id\0\0\0\x01\0\0\0\0\0\0\x04{name}\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01"
        );
        let mut response = [0; 512];

        while response[7] == 0 {
            assert!(started_at.elapsed() < WAIT_TIMEOUT, "no name:\n{}", bench.daemons.log("dns"));
            socket.send_to(query.as_bytes(), "127.0.0.1:53").unwrap();
            let _not_started = socket.recv(&mut response);
        }

        started_at.elapsed()
    };

    lag(CHANGES);
    let mut lags: Vec<_> = (0..CHANGES).map(lag).collect();
    lags.sort_unstable();

    println!(
        "\nWith {} Services, a new one resolves after p50 {:.1?}, p99 {:.1?}.",
        bench.services,
        lags[CHANGES / 2],
        lags[CHANGES * 99 / 100 - 1]
    );
}

/// Measures allowed pod-to-pod latency with and without many NetworkPolicies for other pods.
fn measure_network_policies(bench: &mut Bench) {
    let plug = |n: u8| {
        let pod = NetnsHost::new(&format!("veth{n}"), &format!("10.244.{n}.2/24")).unwrap();
        run(&format!("ip addr add 10.244.{n}.1/24 dev veth{n}"));
        pod.run("ip", &["route", "add", "default", "via", &format!("10.244.{n}.1")]).unwrap();
        pod
    };

    let from = plug(1);
    let to = plug(2);
    let address = Ipv4Addr::new(10, 244, 2, 2);
    run_in_pod(&to, || serve(address));
    bench.daemons.start_as("proxy", "proxy", &["pod_routes=false"]).unwrap();

    let create = |kind: Kind, object: Value| {
        bench
            .runtime
            .block_on(bench.client.create_raw(&kind, "default", object.to_string().into()))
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
            .block_on(bench.client.patch_status::<Pod>("default", &name, Patch::Merge(status)))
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

    let wait_for_reachability = |reachable: bool| {
        let started_at = Instant::now();
        while run_in_pod(&from, || probe((address, 8080).into())).is_some() != reachable {
            assert!(
                started_at.elapsed() < WAIT_TIMEOUT,
                "no policy in force:\n{}",
                bench.daemons.log("proxy")
            );
        }
    };
    wait_for_reachability(true);
    allow(2, 1);

    for others in [0, 1000] {
        wait_for_reachability(false);
        (1..=others).for_each(|n| allow(3 + n % 100, n));

        // Created last, so all policies are enforced once it is.
        allow(2, 8080);
        wait_for_reachability(true);

        let took = run_in_pod(&from, || median_us((address, 8080).into()));
        println!("With {others} policies for other pods, an allowed request takes {took} us.");
        bench
            .runtime
            .block_on(bench.client.delete::<NetworkPolicy>(
                "default",
                "p2-8080",
                DeleteOptions::default(),
            ))
            .unwrap();
    }
}

fn run_in_pod<T: Send>(pod: &NetnsHost, job: impl FnOnce() -> T + Send) -> T {
    integration_tests::netns::run_in_netns(pod.namespace().trim_start_matches("--net="), job)
        .unwrap()
}

/// Starts kube-proxy with its defaults, except for those that tune kernel limits.
fn kube_proxy(program: &PathBuf, daemons: &DaemonProcesses) -> Child {
    let config = daemons.kubeconfig().unwrap().join("admin.kubeconfig");
    let options = "--hostname-override n1 --proxy-mode nftables --cluster-cidr 10.244.0.0/15 --conntrack-max-per-core 0 \
                   --conntrack-min 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0";
    let mut command = Command::new(program);
    command.arg("--kubeconfig").arg(config).args(options.split_whitespace());

    command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

fn main() {
    // Unshare before spawning threads, so that all threads and children inherit the namespace.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("needs root");
    run("ip link set lo up");

    // Keep the conntrack table from overflowing, which drops connections with any proxy.
    let time_wait = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_time_wait";
    std::fs::write(time_wait, "1").unwrap();

    // A socket in TIME_WAIT ignores a new connection from the same port that was made to another
    // address.
    std::fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0").unwrap();
    for pod in PODS {
        run(&format!("ip addr add {pod}/32 dev lo"));
        serve(pod);
    }

    daemon::net::tls::install_provider();
    let kube_proxy_path =
        std::env::var_os("KUBERNETES_BIN").map(|bin| PathBuf::from(bin).join("kube-proxy"));
    println!(
        "| Services of {ENDPOINTS} endpoints | proxy | full sync: time, CPU time \
         | change to rule, p50 / p99 | CPU time per change | request via Service / direct \
         | other connections lost | memory, process + kernel |\n\
         |---:|---|---:|---:|---:|---:|---:|---:|"
    );

    // Service counts come from the arguments after `--`.
    let sizes: Vec<usize> = std::env::args().filter_map(|word| word.parse().ok()).collect();
    for services in if sizes.is_empty() { vec![10, 1000, 10_000] } else { sizes } {
        let mut bench = Bench::start(services);
        let baseline = take_baseline();
        let settings = ["pod_routes=false", "network_policies=false"];
        let pid = bench.daemons.start_as("proxy", "proxy", &settings).unwrap();
        bench.measure("ironclad", pid, baseline);
        bench.daemons.kill("proxy").unwrap();
        run("nft flush ruleset");

        if let Some(program) = &kube_proxy_path {
            bench.set_endpoints(0, &PODS[..1]);
            let baseline = take_baseline();
            let mut child = kube_proxy(program, &bench.daemons);
            bench.measure("kube-proxy", child.id(), baseline);
            child.kill().and_then(|()| child.wait()).unwrap();
            run("nft flush ruleset");
        }

        drop(bench);
        run("ip link del uplink");
    }

    let mut bench = Bench::start(1000);
    measure_dns(&mut bench);
    measure_network_policies(&mut bench);
}
