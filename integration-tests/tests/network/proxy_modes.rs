//! Services in each mode of the proxy: the same cases for packet rules, for copying, and for IPVS, which gets a machine of its own
//! because few kernels in a container have it.
//!
//! Pods, clients and the node are network namespaces of one process.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)] // a test as a whole

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, ExitCode};
use std::str::FromStr as _;
use std::sync::Arc;
use std::sync::mpsc::{TryRecvError, channel};
use std::time::{Duration, Instant};

use client::Key;
use integration_tests::{host, vm};
use libtest_mimic::Trial;
use nix::sched::{CloneFlags, unshare};
use proxy::model::change_tracker::Fronts;
use proxy::model::{Backend, Cidr, Front, Masquerade, Model, Protocol, Target};
use proxy::network_policy::Policies;
use proxy::proxier::{Force, Mode};
use serde_json::json;
use testkit::fake_api::FakeApi;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

mod host_ports;
mod ipv6;
mod netns;
mod protected_ports;
mod races;
mod restart;
mod sctp;
mod traffic_policy;

use netns::{MAC, Space, TIMEOUT, ask, ask_often, begin, ip};

const CLUSTER: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 9);
const NODE: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 1);
const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 2);
/// Of a balancer outside: nobody's but the Service's.
const BALANCER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
/// A machine is emulated, and some twenty times slower.
const MACHINE_LIMIT: Duration = Duration::from_secs(200);
pub(crate) const INSIDE: &str = "inside-modes";
/// How long nobody may answer for a balancer whose machine is lost.
const TAKEOVER_MAX: Duration = Duration::from_secs(2);

type Case = (&'static str, fn(Mode));

/// What every mode does.
const CASES: [Case; 15] = [
    ("a node's first Service is not served by halves", races::first_service),
    ("Services reach their pods, and refuse without", reach),
    ("traffic that is to stay on a node is that of outsiders", traffic_policy::insiders),
    ("a balancer serves its source ranges only", traffic_policy::source_ranges),
    ("pods keep their addresses towards nodes on the link", neighbours),
    ("a client keeps its pod", affinity),
    ("a UDP client follows its Service", datagrams),
    ("connections survive what happens to other pods and to their own", connections),
    ("a client that comes before its Service reaches it", races::new_service),
    ("a pod that has just died costs no client its connection", races::dead_pod),
    ("NetworkPolicies hold for clients of Services", policies),
    ("host ports lead to their pods", host_ports::host_ports),
    ("Services and pods do not get protected ports", protected_ports::stay_with_the_host),
    ("the daemon follows the objects, and is killed", daemon),
    ("Services of IPv6 reach their pods", ipv6::reach),
];

/// What runs inside the machine.
pub(crate) fn main() -> ExitCode {
    cases(Mode::Ipvs);
    alone(|| sctp::reach(Mode::Ipvs));
    alone(|| sctp::reach(Mode::Nftables));
    alone(schedulers);
    alone(turns);
    ExitCode::SUCCESS
}

pub(crate) fn trials() -> Vec<Trial> {
    let lacks = host::lacks_of(&["root", "iproute2 and nftables"]);
    let lacks_machine = [lacks.clone(), vm::lacks_machine()].concat();
    host::trials_each(vec![
        (
            lacks.clone(),
            ("root_modes_nftables", || {
                cases(Mode::Nftables);
                alone(many);
                alone(races::limits);
                alone(races::silent_pod);
                Ok(())
            }),
        ),
        (
            lacks.clone(),
            ("root_modes_no_flow_is_lost_while_rules_are_replaced", || {
                alone(restart::services);
                alone(restart::strange);
                Ok(())
            }),
        ),
        (
            lacks.clone(),
            ("root_modes_no_packet_slips_while_policies_are_replaced", || {
                alone(restart::policies);
                Ok(())
            }),
        ),
        (
            lacks.clone(),
            ("root_modes_userspace", || {
                cases(Mode::Userspace);
                Ok(())
            }),
        ),
        (
            lacks.clone(),
            ("root_modes_balancers_outlive_a_machine", || {
                alone(|| balancers("192.168.77.", "10.96.0.9", "IPv4"));
                alone(|| balancers("fd00:77::", "fd00:96::9", "IPv6"));
                Ok(())
            }),
        ),
        (
            lacks_machine,
            ("root_modes_qemu_ipvs", || {
                println!("{}", vm::run_network(INSIDE, MACHINE_LIMIT)?);
                Ok(())
            }),
        ),
    ])
}

fn cases(mode: Mode) {
    for (what, case) in CASES {
        let begun = Instant::now();
        alone(move || case(mode));
        println!("{mode:?}: {what} ({:.1?})", begun.elapsed());
    }
}

/// Runs a case on a node of its own.
fn alone(case: impl FnOnce() + Send + 'static) {
    let thread = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).expect("needs root");
        ip("link set lo up");
        ip(&format!("addr add {NODE}/32 dev lo"));
        proxy::linux::routes::forward().unwrap();
        case();
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn config(mode: Mode) -> proxy::Config {
    let (node_name, node_ip) = ("n1".into(), NODE.to_string());
    proxy::Config { node_name, node_ip, mode, ..proxy::Config::default() }
}

/// What the kernel's IPVS serves.
fn virtual_servers() -> String {
    std::fs::read_to_string("/proc/thread-self/net/ip_vs").unwrap()
}

/// A mode at work, told what to serve step by step as the daemon does it.
struct Served {
    force: Force,
    fronts: Fronts,
    known: bool,
    runtime: Runtime,
}

impl Served {
    fn new(mode: Mode) -> Self {
        Self::by(&config(mode))
    }

    fn by(config: &proxy::Config) -> Self {
        // Its threads are in the network namespace of this one.
        let runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = { runtime }.worker_threads(2).enable_all().build().unwrap();
        let ctx = daemon::Context::new(CancellationToken::new());
        let (force, _) = runtime.block_on(proxy::proxier::start(config, &ctx)).unwrap();
        Self { force, fronts: Fronts::default(), known: false, runtime }
    }

    fn set(&mut self, model: Model) {
        let change = self.fronts.update([(Key::new("ns", "web"), model)]);
        let change = self.known.then_some(change);
        let nodes = [NODE].into();
        self.runtime.block_on(self.force.set(change, &self.fronts, &nodes)).unwrap();
        self.known = true;
    }
}

fn model(targets: &[&Target], affinity_s: Option<u32>, outside: Masquerade) -> Model {
    let targets: Vec<Target> = targets.iter().copied().cloned().collect();
    let masquerade = Masquerade::Outsiders;
    let backend = Backend { targets, affinity_s, masquerade, ..Backend::default() };
    let from_outside = Backend { masquerade: outside, ..backend.clone() };
    let fronts = [
        (Front::Address(CLUSTER, Protocol::Tcp, 80), backend.clone()),
        (Front::Address(CLUSTER, Protocol::Udp, 53), backend.clone()),
        (Front::NodePort(Protocol::Udp, 30053), backend),
        (Front::Address(BALANCER, Protocol::Tcp, 80), from_outside.clone()),
        (Front::NodePort(Protocol::Tcp, 30080), from_outside),
    ];
    Model { fronts: fronts.into(), ..Model::default() }
}

fn rules() -> String {
    let output = Command::new("nft").args(["list", "ruleset"]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// What the kernel calls our chains: new names whenever all rules are replaced.
fn handles() -> String {
    let output = Command::new("nft").args(["-j", "list", "chains"]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn both_answer(answers: &[(u8, Ipv4Addr)]) -> bool {
    answers.iter().any(|a| a.0 == 5) && answers.iter().any(|a| a.0 == 6)
}

fn neighbours(mode: Mode) {
    let (pod, other) = (Space::new([10, 244, 0, 5].into()), Space::new(CLIENT));
    other.serve();
    let mut served = Served::new(mode);
    served.set(Model::default());
    for (nodes, kept) in [(vec![IpAddr::V4(CLIENT)], true), (Vec::new(), false)] {
        served.runtime.block_on(served.force.set_neighbours(&nodes)).unwrap();
        let (_, seen) = pod.run(|| ask(CLIENT, 8080)).unwrap();
        assert_eq!(seen == pod.address, kept, "{}", rules());
    }
}

fn reach(mode: Mode) {
    let (five, six) = (Space::new([10, 244, 0, 5].into()), Space::new([10, 244, 0, 6].into()));
    let client = Space::new(CLIENT);
    let (one, two) = (five.serve(), six.serve());
    let mut served = Served::new(mode);

    served.set(model(&[&one, &two], None, Masquerade::Always));
    assert!(both_answer(&ask_often(CLUSTER, 80)), "{}", rules());
    assert!(both_answer(&ask_often(NODE, 30080)), "{}", rules());

    // From a pod, which may reach itself; the other pod sees who asks, unless the node copies.
    let answers = five.run(|| ask_often(CLUSTER, 80));
    assert!(both_answer(&answers), "{answers:?}");
    let copied = mode == Mode::Userspace;
    assert!(answers.iter().all(|a| copied || a.0 == 5 || a.1 == five.address), "{answers:?}");

    // From outside, with the node's address or with the client's own.
    for (address, port) in [(NODE, 30080), (BALANCER, 80)] {
        served.set(model(&[&one, &two], None, Masquerade::Always));
        let answers = client.run(move || ask_often(address, port));
        assert!(both_answer(&answers) && answers.iter().all(|a| a.1 != CLIENT), "{answers:?}");
        served.set(model(&[&one, &two], None, Masquerade::Never));
        let answers = client.run(move || ask_often(address, port));
        let seen = answers.iter().all(|a| copied || a.1 == CLIENT);
        assert!(both_answer(&answers) && seen, "{answers:?}");
    }

    served.set(model(&[&one], None, Masquerade::Always));
    assert!(ask_often(CLUSTER, 80).iter().all(|a| a.0 == 5));
    served.set(model(&[], None, Masquerade::Always));
    for (address, port) in [(CLUSTER, 80), (NODE, 30080)] {
        for error in [ask(address, port), client.run(move || ask(address, port))] {
            let kind = error.unwrap_err().kind();
            assert_eq!(kind, std::io::ErrorKind::ConnectionRefused, "{}", rules());
        }
    }
    served.set(model(&[&two], None, Masquerade::Always));
    assert!(ask_often(CLUSTER, 80).iter().all(|a| a.0 == 6));

    // With ranges of clients, others are not heard.
    let (own, strange) =
        (Cidr { base: CLIENT, prefix: 32 }, Cidr { base: [10, 1, 0, 0].into(), prefix: 16 });
    for (range, heard) in [(own, true), (strange, false)] {
        let mut limited = model(&[&two], None, Masquerade::Always);
        let port = limited.fronts.get_mut(&Front::NodePort(Protocol::Tcp, 30080)).unwrap();
        port.sources = vec![range];
        served.set(limited);
        assert_eq!(client.run(|| ask(NODE, 30080)).is_ok(), heard, "{}", rules());
    }
    // A successor knows nothing of what was before.
    drop(served);
    let mut served = Served::new(mode);
    served.set(model(&[&one], None, Masquerade::Always));
    assert!(ask_often(CLUSTER, 80).iter().all(|a| a.0 == 5));

    // Nothing is left, nor is there anything in the way of another mode.
    let ctx = daemon::Context::new(CancellationToken::new());
    served.runtime.block_on(proxy::proxier::cleanup(&ctx)).unwrap();
    assert_eq!(rules().trim(), "");
    assert!(ask(CLUSTER, 80).is_err());
}

fn affinity(mode: Mode) {
    let spaces = [5, 6, 7].map(|last| Space::new([10, 244, 0, last].into()));
    let [one, two, three] = spaces.each_ref().map(Space::serve);
    let client = Space::new(CLIENT);
    let mut served = Served::new(mode);
    served.set(model(&[&one, &two], Some(600), Masquerade::Always));
    let first = ask(CLUSTER, 80).unwrap().0;
    assert!(ask_often(CLUSTER, 80).iter().all(|a| a.0 == first), "{}", rules());
    let outside = client.run(|| ask(NODE, 30080)).unwrap().0;
    assert!(client.run(|| ask_often(NODE, 30080)).iter().all(|a| a.0 == outside));

    // A third pod does not disturb them.
    served.set(model(&[&one, &two, &three], Some(600), Masquerade::Always));
    assert!(ask_often(CLUSTER, 80).iter().all(|a| a.0 == first), "{}", rules());

    // Without its pod a client gets another, and keeps that.
    served.set(model(&[&three], Some(600), Masquerade::Always));
    assert!(ask_often(CLUSTER, 80).iter().all(|a| a.0 == 7), "{}", rules());
    served.set(model(&[&one, &two, &three], Some(600), Masquerade::Always));
    assert!(ask_often(CLUSTER, 80).iter().all(|a| a.0 == 7), "{}", rules());
}

fn datagrams(mode: Mode) {
    let (five, six) = (Space::new([10, 244, 0, 5].into()), Space::new([10, 244, 0, 6].into()));
    let (one, two) = (five.serve(), six.serve());
    let mut served = Served::new(mode);
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT / 4)).unwrap();
    let ask = |to: (Ipv4Addr, u16)| {
        let mut answer = [0];
        // IPVS loses the datagram by which it learns that the pod is gone.
        let answered = (0..4).any(|_| {
            socket.send_to(b"?", to).unwrap();
            socket.recv_from(&mut answer).is_ok_and(|(_, from)| from == to.into())
        });
        assert!(answered, "no answer from {to:?}\n{}", rules());
        answer[0]
    };
    for to in [(CLUSTER, 53), (NODE, 30053)] {
        served.set(model(&[&one], None, Masquerade::Always));
        assert_eq!((ask(to), ask(to)), (5, 5));
        served.set(model(&[&two], None, Masquerade::Always));
        assert_eq!((ask(to), ask(to)), (6, 6), "the flow to the pod that is gone is forgotten");
    }
}

fn connections(mode: Mode) {
    let (five, six) = (Space::new([10, 244, 0, 5].into()), Space::new([10, 244, 0, 6].into()));
    let (one, two) = (five.serve(), six.serve());
    let mut served = Served::new(mode);
    served.set(model(&[&one], None, Masquerade::Always));
    let (mut talk, (pod, _)) = begin(CLUSTER, 80).unwrap();
    assert_eq!(pod, 5);
    for pods in [&[&one, &two][..], &[&two]] {
        served.set(model(pods, None, Masquerade::Always));
        talk.write_all(b"x").unwrap();
        talk.read_exact(&mut [0]).unwrap();
    }
    assert!(ask_often(CLUSTER, 80).iter().all(|a| a.0 == 6), "no new ones to a pod that drains");
    assert_eq!(served.force.pending(), mode == Mode::Ipvs);
}

/// IPVS chooses as it is told, and changes that while it serves.
fn schedulers() {
    let pod = Space::new([10, 244, 0, 5].into());
    let target = pod.serve();
    for scheduler in
        ["wrr", "lc", "wlc", "fo", "ovf", "lblc", "lblcr", "dh", "sh", "mh", "sed", "nq"]
    {
        let ipvs_scheduler = scheduler.into();
        let mut served = Served::by(&proxy::Config { ipvs_scheduler, ..config(Mode::Ipvs) });
        served.set(model(&[&target], None, Masquerade::Always));
        assert!(virtual_servers().contains(&format!(" {scheduler} ")), "{}", virtual_servers());
        assert_eq!(ask(CLUSTER, 80).unwrap().0, 5);
    }
}

/// A node that changes its mode serves on, and nothing is left of the last one.
fn turns() {
    let pod = Space::new([10, 244, 0, 5].into());
    let target = pod.serve();
    for mode in [Mode::Nftables, Mode::Ipvs, Mode::Userspace, Mode::Ipvs, Mode::Nftables] {
        let mut served = Served::new(mode);
        served.set(model(&[&target], None, Masquerade::Always));
        assert_eq!(ask(CLUSTER, 80).unwrap().0, 5, "{mode:?}");
        assert_eq!(virtual_servers().contains("TCP"), mode == Mode::Ipvs, "{}", virtual_servers());
    }
}

/// Pod 5 hears pod 6 and its node, but not pod 7.
fn five_hears_six(spaces: &[Space; 3]) -> Policies {
    let pod = |space: &Space| {
        let (name, address) = (format!("p{}", space.address.octets()[3]), space.address);
        json!({
            "metadata": {"namespace": "ns", "name": name, "labels": {"pod": name}},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"phase": "Running", "podIP": address},
        })
    };
    let pods = spaces.each_ref().map(|space| parsed(pod(space)));
    let chosen = |name: &str| json!({"podSelector": {"matchLabels": {"pod": name}}});
    let mut spec = chosen("p5");
    spec["ingress"] = json!([{"from": [chosen("p6")]}]);
    let policy = parsed(json!({"metadata": {"namespace": "ns", "name": "p"}, "spec": spec}));
    let space = parsed(json!({"metadata": {"name": "ns"}}));
    Policies::new(&[policy], &pods, &[space], "n1")
}

fn policies(mode: Mode) {
    if mode == Mode::Userspace {
        return; // whoever asks, the node does it for him
    }
    let spaces = [5, 6, 7].map(|last| Space::new([10, 244, 0, last].into()));
    let (policies, [five, six, seven]) = (five_hears_six(&spaces), &spaces);
    let own = Some(Cidr { base: Ipv4Addr::new(10, 244, 0, 0), prefix: 16 });
    proxy::proxier::nftables::network_policy::rebuild(&policies, own, mode).unwrap();

    let mut served = Served::new(mode);
    served.set(model(&[&five.serve()], None, Masquerade::Always));
    assert_eq!(ask(CLUSTER, 80).unwrap().0, 5);
    assert_eq!(six.run(|| ask(CLUSTER, 80)).unwrap().0, 5);
    assert!(seven.run(|| ask(CLUSTER, 80)).is_err(), "{}", rules());
}

fn parsed<T: serde::de::DeserializeOwned>(object: serde_json::Value) -> Arc<T> {
    Arc::new(serde_json::from_value(object).unwrap())
}

/// Runs the daemon against `api` until the future is through, then stops it as `kill -9` would: without any goodbye.
fn with_daemon<T>(mode: Mode, api: &FakeApi, until: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = config(mode);
    let ctx = daemon::Context::new(CancellationToken::new());
    runtime.block_on(async {
        let (channel, inner) = (api.channel(), ctx.clone());
        ctx.tasks.part("proxy", async move { proxy::start(&config, channel, inner).await });
        until.await
    })
}

/// The port at which balancers are told whether there are pods here.
const CHECK: u16 = 32000;

/// Waits until the answer begins like this.
async fn checked(wanted: &'static str) {
    let look = || {
        let mut stream = TcpStream::connect((NODE, CHECK)).ok()?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: n\r\n\r\n").ok()?;
        let mut answer = [0; 13];
        stream.read_exact(&mut answer).ok()?;
        (answer == wanted.as_bytes()).then_some(())
    };
    tokio::task::spawn_blocking(move || soon(wanted, look)).await.unwrap();
}

/// Waits until the Service answers, or no longer does.
async fn answers(wanted: bool) {
    for _ in 0..200 {
        // Off the thread on which the daemon runs.
        let answer = tokio::task::spawn_blocking(|| ask(CLUSTER, 80)).await.unwrap();
        if answer.is_ok() == wanted {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("{}", rules());
}

fn daemon(mode: Mode) {
    let five = Space::new([10, 244, 0, 5].into());
    five.serve();
    let api = FakeApi::new();
    let local = "Local";
    let spec = json!({"clusterIP": CLUSTER, "ports": [{"port": 80}], "externalTrafficPolicy": local, "healthCheckNodePort": CHECK});
    let service = json!({"metadata": {"name": "web", "namespace": "ns"}, "spec": spec});
    let slice = |ready: bool| {
        let labels = json!({"kubernetes.io/service-name": "web"});
        json!({
            "metadata": {"name": "web-1", "namespace": "ns", "labels": labels},
            "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
            "endpoints": [{"addresses": [five.address], "nodeName": "n1", "conditions": {"ready": ready}}]
        })
    };
    api.put("", "services", service);
    api.put("discovery.k8s.io", "endpointslices", slice(false));
    with_daemon(mode, &api, async {
        answers(false).await;
        checked("HTTP/1.1 503 ").await;
        api.put("discovery.k8s.io", "endpointslices", slice(true));
        answers(true).await;
        checked("HTTP/1.1 200 ").await;
    });

    if mode == Mode::Userspace {
        // Who copies is gone with the process, and back with the next one.
        assert!(ask(CLUSTER, 80).is_err());
        with_daemon(mode, &api, answers(true));
        return;
    }
    // The kernel's part outlives the daemon, and its successor takes it over without a gap.
    let (stop, stopped) = channel::<()>();
    let client = std::thread::spawn(move || {
        let mut asked = 0;
        while let Err(TryRecvError::Empty) = stopped.try_recv() {
            ask(CLUSTER, 80).unwrap();
            asked += 1;
        }
        asked
    });
    // An emulated machine takes its time.
    let lives = if mode == Mode::Ipvs { 1 } else { 10 };
    for _ in 0..lives {
        let before = handles();
        with_daemon(mode, &api, async {
            while handles() == before {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
    }
    drop(stop);
    assert!(client.join().expect("no request fails") > 0);
}

/// Many Services and many pods fit into packet rules.
fn many() {
    const SERVICES: u16 = 2000;
    let five = Space::new([10, 244, 0, 5].into());
    let pod = five.serve();
    let target = |n: u16| {
        let [high, low] = n.to_be_bytes();
        Target { address: [10, 244, high + 1, low].into(), port: 8080 }
    };
    let mut many = model(&[&pod], None, Masquerade::Always);
    for n in 0..SERVICES {
        let [high, low] = n.to_be_bytes();
        let front = Front::Address([10, 96, high + 1, low].into(), Protocol::Tcp, 80);
        let targets = vec![target(n), pod.clone()];
        many.fronts.insert(front, Backend { targets, ..Backend::default() });
    }
    let wide = Front::Address(CLUSTER, Protocol::Tcp, 81);
    let targets = (0..500).map(target).collect();
    many.fronts.insert(wide, Backend { targets, ..Backend::default() });
    let mut served = Served::new(Mode::Nftables);
    served.set(many.clone());
    assert_eq!(ask(CLUSTER, 80).unwrap().0, 5);
    let listed = rules();
    assert!(listed.contains("10.244.2.243 . 8080"), "the last of 500 targets is there");

    // One change among many, then all gone at once.
    for count in [1, 40, 33, 32, 2] {
        many.fronts
            .insert(wide, Backend { targets: vec![pod.clone(); count], ..Backend::default() });
        served.set(many.clone());
        assert!(ask_often(CLUSTER, 81).iter().all(|answer| answer.0 == 5), "one of {count}");
    }
    served.set(Model::default());
    assert!(
        !rules().contains("svc-")
            && !rules().contains("10.96.0.9")
            && !rules().contains("10.96.1.")
    );
}

/// Whom a client finds at the balancer's address: the last byte of a machine's address.
fn found(client: &Space, balancer: IpAddr) -> Option<u8> {
    client.run(move || {
        // It does not matter here whether a pod answers: asked is who has the address.
        let _ = TcpStream::connect_timeout(&(balancer, 80).into(), TIMEOUT / 10);
        let known = Command::new("ip").args(["neigh", "show", &balancer.to_string()]).output();
        let known = String::from_utf8(known.unwrap().stdout).unwrap();
        u8::from_str_radix(known.split_once(MAC)?.1.get(..2)?, 16).ok()
    })
}

fn soon<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + 5 * TIMEOUT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "never: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// One of two nodes answers for a balancer's address. Its machine is lost; then only one of them has pods.
fn balancers(network: &str, cluster: &str, family: &str) {
    let address = |last: u8| IpAddr::from_str(&format!("{network}{last}")).unwrap();
    let balancer = address(200);
    ip("link add switch type bridge");
    ip("link set switch up");
    let [pod, client] = [50, 60].map(Space::neighbour);
    let serves = address(50);
    pod.run(move || {
        let listener = TcpListener::bind((serves, 8080)).unwrap();
        std::thread::spawn(move || listener.incoming().for_each(drop));
    });
    let api = FakeApi::new();
    let put = |policy: &str, node: &str| {
        let spec = json!({"type": "LoadBalancer", "clusterIP": cluster, "clusterIPs": [cluster], "ipFamilies": [family], "externalTrafficPolicy": policy, "ports": [{"port": 80}]});
        let status = json!({"loadBalancer": {"ingress": [{"ip": balancer, "ipMode": "VIP"}]}});
        let metadata = json!({"name": "web", "namespace": "ns"});
        api.put("", "services", json!({"metadata": metadata, "spec": spec, "status": status}));
        let labels = json!({"kubernetes.io/service-name": "web"});
        let slice = json!({
            "metadata": {"name": "web-1", "namespace": "ns", "labels": labels},
            "addressType": family, "ports": [{"name": "", "port": 8080}],
            "endpoints": [{"addresses": [serves], "nodeName": node}]
        });
        api.put("discovery.k8s.io", "endpointslices", slice);
    };
    put("Cluster", "n11");
    let stop = CancellationToken::new();
    let nodes = [11, 12].map(Space::neighbour);
    let daemons = nodes.each_ref().map(|node| {
        let (api, ctx, address) = (api.clone(), daemon::Context::new(stop.clone()), node.address);
        node.run(move || {
            std::thread::spawn(move || {
                let (node_name, node_ip) =
                    (format!("n{}", address.octets()[3]), address.to_string());
                let config = proxy::Config {
                    node_name,
                    node_ip,
                    pod_cidr: "10.244.0.0/16,fd00:244::/56".into(),
                    service_cidr: "10.96.0.0/16,fd00:96::/112".into(),
                    ..proxy::Config::default()
                };
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(proxy::start(&config, api.channel(), ctx)).unwrap();
            })
        })
    });
    let ask = move || TcpStream::connect_timeout(&(balancer, 80).into(), TIMEOUT / 40).ok();
    soon("the balancer answers", || client.run(ask));
    let first = found(&client, balancer).unwrap();

    ip(&format!("link set port-{first} down"));
    let cut = Instant::now();
    soon("another node takes over", || client.run(ask));
    println!("an {family} balancer was gone for {:?}", cut.elapsed());
    assert!(cut.elapsed() < TAKEOVER_MAX, "{:?}", cut.elapsed());
    let second = found(&client, balancer).unwrap();
    assert_ne!(first, second);

    // Both are there again, but the one that does not answer is the only one with a pod.
    ip(&format!("link set port-{first} up"));
    let other = 11 + 12 - found(&client, balancer).unwrap();
    put("Local", &format!("n{other}"));
    soon("the node with pods answers", || found(&client, balancer).filter(|node| *node == other));
    stop.cancel();
    for daemon in daemons {
        daemon.join().unwrap();
    }
}
