//! Runs the same Service cases in each proxy mode: nftables, userspace and IPVS. IPVS runs in a VM
//! because container hosts rarely have it.
//!
//! Pods, clients and the node are network namespaces of one process.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)] // Test code.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::process::{Command, ExitCode};
use std::str::FromStr as _;
use std::sync::Arc;
use std::sync::mpsc::{TryRecvError, channel};
use std::time::{Duration, Instant};

use anyhow::ensure;
use client::Key;
use integration_tests::host::Trial;
use integration_tests::{host, vm};
use nix::sched::{CloneFlags, unshare};
use proxy::ProxyMode;
use proxy::model::change_tracker::FrontendMap;
use proxy::model::{Backend, Cidr, Frontend, Masquerade, Protocol, ServiceEndpoint, ServiceModel};
use proxy::network_policy::CompiledPolicies;
use proxy::proxier::Proxier;
use proxy::proxier::nftables::NodeSets;
use proxy::proxier::nftables::network_policy::LocalPods;
use serde_json::json;
use testkit::fake_api::FakeApi;
use testkit::wait::eventually_blocking;
use tokio::runtime::Runtime;
use tokio_util::sync::CancellationToken;

mod firewall;
mod host_changes;
mod host_ports;
mod ipv6;
mod localhost;
mod netns;
mod node;
mod perimeter;
mod protected_ports;
mod published_ports;
mod races;
mod restart;
mod sctp;
mod traffic_policy;
mod undecodable;

use netns::{MAC, Netns, TIMEOUT, connect, ip, probe, probe_many};

const CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 9);
const NODE: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 1);
const CLIENT: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 2);

/// An external load balancer address that no interface has.
const LOAD_BALANCER_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

/// The emulated VM is about twenty times slower.
const VM_TIMEOUT: Duration = Duration::from_secs(400);
/// The argument that makes this executable run the in-VM cases.
pub(crate) const INSIDE: &str = "inside-modes";

/// Maximum time for the proxy to apply a change.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time for another node to take over a load balancer address.
const TAKEOVER_MAX: Duration = Duration::from_secs(2);

type Case = (&'static str, fn(ProxyMode));

/// Cases that run in every mode.
const CASES: [Case; 24] = [
    ("a node's first Service is applied atomically", races::first_service),
    ("Services reach their pods and reject without endpoints", services_reach_endpoints),
    (
        "externalTrafficPolicy Local applies only to external traffic",
        traffic_policy::local_traffic_policies,
    ),
    ("a balancer serves its source ranges only", traffic_policy::source_ranges),
    ("pod traffic to on-link nodes is not SNATed", no_snat_to_on_link_nodes),
    ("only nodes can send VXLAN packets", only_nodes_send_vxlan),
    ("outsiders reach only what is published", perimeter::outsiders_reach_only_what_is_published),
    ("a pod sends only from its own address", perimeter::pod_sends_only_from_its_own_address),
    ("a segment outside the window is translated", perimeter::conntrack_is_liberal),
    ("a private published port admits no other pod", perimeter::private_port_admits_no_other_pod),
    (
        "a load balancer takes no port of a host's server",
        perimeter::load_balancer_leaves_the_hosts_servers,
    ),
    ("session affinity keeps a client on its pod", session_affinity),
    ("a UDP client follows its Service", udp_follows_endpoints),
    ("connections survive endpoint changes", connections_survive_endpoint_changes),
    ("a connection opened before its Service exists succeeds", races::new_service),
    ("connections to a dead pod are retried on another", races::dead_pod),
    ("NetworkPolicies hold for clients of Services", network_policies_apply),
    ("host ports lead to their pods", host_ports::host_ports),
    ("published ports act like sockets of the host", published_ports::act_like_sockets),
    ("Services and pods do not get protected ports", protected_ports::stay_with_the_host),
    ("the daemon syncs from the API and survives restarts", daemon_survives_restarts),
    ("NodePorts work on localhost, which stays private", localhost::node_ports),
    ("the cluster DNS address leaves port 53 to the host", localhost::dns_beside_host_server),
    ("IPv6 Services reach their pods", ipv6::services_reach_endpoints),
];

/// Entry point in the guest.
pub(crate) fn main() -> ExitCode {
    in_new_netns(|| host_changes::network_state_is_restored(ProxyMode::Ipvs));
    run_cases(ProxyMode::Ipvs);
    in_new_netns(|| sctp::service_reaches_endpoint(ProxyMode::Ipvs));
    in_new_netns(|| sctp::service_reaches_endpoint(ProxyMode::Nftables));
    in_new_netns(ipvs_schedulers);
    in_new_netns(mode_switches);

    ExitCode::SUCCESS
}

pub(crate) fn trials() -> Vec<Trial> {
    let missing = host::missing_among(&["root", "iproute2 and nftables"]);
    let missing_for_vm = [missing.clone(), vm::missing_vm_prerequisites()].concat();
    let has_iptables = host::output("iptables-nft", &["--version"]).is_ok();
    let missing_for_iptables =
        [missing.clone(), Vec::from_iter((!has_iptables).then_some("iptables"))].concat();
    host::trials_each(vec![
        (
            missing.clone(),
            ("root_modes_nftables", || {
                run_cases(ProxyMode::Nftables);
                in_new_netns(many_services);
                in_new_netns(races::before_first_sync);
                in_new_netns(races::retry_limits);
                in_new_netns(races::silent_pod);
                in_new_netns(perimeter::local_user_gets_no_connection_of_a_gateway);
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_no_connection_is_lost_while_rules_are_replaced", || {
                in_new_netns(restart::no_connection_is_lost);
                in_new_netns(restart::foreign_rules_are_removed);
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_no_packet_bypasses_policies_being_replaced", || {
                in_new_netns(restart::no_packet_bypasses_policy);
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_policies_hold_despite_undecodable_objects", || {
                in_new_netns(undecodable::other_namespaces_keep_their_policies);
                in_new_netns(undecodable::policy_isolates_its_namespace_until_it_is_deleted);
                in_new_netns(
                    undecodable::policy_that_the_proxy_cannot_parse_isolates_its_namespace,
                );
                in_new_netns(undecodable::absent_pod_is_blocked_even_without_its_node);
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_userspace", || {
                run_cases(ProxyMode::Userspace);
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_load_balancer_fails_over", || {
                in_new_netns(|| load_balancer_fails_over("192.168.77.", "10.96.0.9", "IPv4"));
                in_new_netns(|| load_balancer_fails_over("fd00:77::", "fd00:96::9", "IPv6"));
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_nftables_changes_are_undone", || {
                in_new_netns(|| host_changes::tables_are_restored(ProxyMode::Nftables));
                in_new_netns(|| host_changes::tables_are_restored(ProxyMode::Userspace));
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_routes_addresses_links_and_sysctls_are_restored", || {
                in_new_netns(|| host_changes::network_state_is_restored(ProxyMode::Nftables));
                in_new_netns(|| host_changes::network_state_is_restored(ProxyMode::Userspace));
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_disabled_services_leave_policies_and_masquerading", || {
                in_new_netns(host_changes::services_can_be_disabled);
                Ok(())
            }),
        ),
        (
            missing.clone(),
            ("root_modes_pod_traffic_passes_an_nftables_firewall", || {
                in_new_netns(firewall::native_nftables);
                Ok(())
            }),
        ),
        (
            missing_for_iptables,
            ("root_modes_pod_traffic_passes_an_iptables_firewall", || {
                in_new_netns(firewall::iptables);
                Ok(())
            }),
        ),
        (
            missing_for_vm,
            ("root_modes_qemu_ipvs", || {
                println!("{}", vm::run_network(INSIDE, VM_TIMEOUT)?);
                Ok(())
            }),
        ),
    ])
}

fn run_cases(mode: ProxyMode) {
    for (description, case) in CASES {
        let started_at = Instant::now();
        in_new_netns(move || case(mode));
        println!("{mode:?}: {description} ({:.1?})", started_at.elapsed());
    }
}

/// Runs a case in a fresh network namespace that acts as the node.
fn in_new_netns(case: impl FnOnce() + Send + 'static) {
    let thread = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNET).expect("needs root");
        ip("link set lo up");
        ip(&format!("addr add {NODE}/32 dev lo"));
        proxy::linux::routes::enable_ipv4_forwarding().unwrap();
        case();
    });

    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

fn config(mode: ProxyMode) -> proxy::Config {
    let node_name = "n1".into();
    let node_ip = [std::net::IpAddr::V4(NODE)].into_iter().collect();
    let trusted_networks = vec![format!("{CLIENT}/32")];
    proxy::Config { node_name, node_ip, mode, trusted_networks, ..proxy::Config::default() }
}

/// Returns the kernel's IPVS table.
fn virtual_servers() -> String {
    // A second read skips one virtual server for each of another namespace that the first has passed.
    let mut page = [0; 4096];
    let mut file = std::fs::File::open("/proc/thread-self/net/ip_vs").unwrap();
    let length = file.read(&mut page).unwrap();
    String::from_utf8_lossy(&page[..length]).into_owned()
}

/// A running proxy data plane that the test updates as the daemon would.
struct TestProxy {
    dataplane: Proxier,
    frontends: FrontendMap,
    nodes: NodeSets,
    synced: bool,
    runtime: Runtime,
}

impl TestProxy {
    fn new(mode: ProxyMode) -> Self {
        Self::with_config(&config(mode))
    }

    fn with_config(config: &proxy::Config) -> Self {
        // The runtime's threads inherit this thread's network namespace.
        let runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = { runtime }.worker_threads(2).enable_all().build().unwrap();
        let ctx = daemon::Context::new(CancellationToken::new());
        let (dataplane, _) = runtime.block_on(proxy::proxier::start(config, &ctx)).unwrap();

        let nodes = NodeSets { all: [NODE].into(), ..NodeSets::default() };
        Self { dataplane, frontends: FrontendMap::default(), nodes, synced: false, runtime }
    }

    /// Replaces the test Service's model and syncs it. The first call is a full sync; later ones
    /// are incremental.
    fn set(&mut self, model: ServiceModel) {
        let change = self.frontends.update([(Key::new("ns", "web"), model)]);
        let change = self.synced.then_some(change);
        self.runtime.block_on(self.dataplane.sync(change, &self.frontends, &self.nodes)).unwrap();
        self.synced = true;
    }
}

/// Returns a Service with cluster IP, NodePort and load balancer frontends. `external_masquerade`
/// applies to the TCP NodePort and the load balancer address.
fn model(
    targets: &[&ServiceEndpoint],
    affinity_s: Option<u32>,
    external_masquerade: Masquerade,
) -> ServiceModel {
    let targets: Vec<ServiceEndpoint> = targets.iter().copied().cloned().collect();
    let masquerade = Masquerade::External;
    let backend = Backend { endpoints: targets, affinity_s, masquerade, ..Backend::default() };
    let from_outside = Backend { masquerade: external_masquerade, ..backend.clone() };

    let frontends = [
        (Frontend::Address(CLUSTER_IP, Protocol::Tcp, 80), backend.clone()),
        (Frontend::Address(CLUSTER_IP, Protocol::Udp, 53), backend.clone()),
        (Frontend::NodePort(Protocol::Udp, 30053), backend),
        (Frontend::Address(LOAD_BALANCER_IP, Protocol::Tcp, 80), from_outside.clone()),
        (Frontend::NodePort(Protocol::Tcp, 30080), from_outside),
    ];
    ServiceModel { frontends: frontends.into(), ..ServiceModel::default() }
}

fn rules() -> String {
    let output = Command::new("nft").args(["--stateless", "list", "ruleset"]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the nftables chains with their handles, which change on every full resync.
fn handles() -> String {
    let output = Command::new("nft").args(["-j", "list", "chains"]).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns whether both pod 5 and pod 6 are among the replies.
fn both_pods_replied(replies: &[(u8, Ipv4Addr)]) -> bool {
    replies.iter().any(|a| a.0 == 5) && replies.iter().any(|a| a.0 == 6)
}

fn no_snat_to_on_link_nodes(mode: ProxyMode) {
    let pod = Netns::new([10, 244, 0, 5].into());
    let neighbor = Netns::new(CLIENT);
    neighbor.serve();

    let mut test_proxy = TestProxy::new(mode);
    for (nodes, source_kept) in [([CLIENT].into(), true), ([].into(), false)] {
        test_proxy.nodes.on_link = nodes;
        test_proxy.set(ServiceModel::default());
        let (_, source) = pod.run(|| probe(CLIENT, 8080)).unwrap();
        assert_eq!(source == pod.address, source_kept, "{}", rules());
    }
}

fn only_nodes_send_vxlan(mode: ProxyMode) {
    let pod = Netns::new([10, 244, 0, 5].into());
    let peer = Netns::new(CLIENT);
    let listen = || {
        let socket = UdpSocket::bind("0.0.0.0:8472").unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    };
    let local_vtep = listen();
    let peer_vtep = peer.run(listen);

    // The pod network's VNI is 1. A packet of another VNI follows, and always arrives.
    let is_delivered = |from: &Netns, to: Ipv4Addr, vtep: &UdpSocket| {
        from.run(move || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            for vni in [1, 2] {
                socket.send_to(&[8, 0, 0, 0, 0, 0, vni, 0], (to, 8472)).unwrap();
            }
        });
        let next_vni = || {
            let mut header = [0; 8];
            vtep.recv(&mut header).unwrap();
            header[6]
        };
        next_vni() == 1 && next_vni() == 2
    };

    let mut test_proxy = TestProxy::new(mode);
    for is_node in [true, false, true] {
        test_proxy.nodes.all = [NODE].into_iter().chain(is_node.then_some(CLIENT)).collect();
        test_proxy.set(ServiceModel::default());

        assert_eq!(is_delivered(&peer, NODE, &local_vtep), is_node, "{}", rules());
        assert!(!is_delivered(&pod, NODE, &local_vtep), "{}", rules());
        assert!(!is_delivered(&pod, CLIENT, &peer_vtep), "{}", rules());
    }
}

fn services_reach_endpoints(mode: ProxyMode) {
    let five = Netns::new([10, 244, 0, 5].into());
    let six = Netns::new([10, 244, 0, 6].into());
    let client = Netns::new(CLIENT);
    let one = five.serve();
    let two = six.serve();
    let mut test_proxy = TestProxy::new(mode);

    test_proxy.set(model(&[&one, &two], None, Masquerade::Always));
    assert!(both_pods_replied(&probe_many(CLUSTER_IP, 80)), "{}", rules());
    assert!(both_pods_replied(&probe_many(NODE, 30080)), "{}", rules());

    // From a pod, including hairpin. The backend sees the client's address except in userspace
    // mode.
    let replies = five.run(|| probe_many(CLUSTER_IP, 80));
    assert!(both_pods_replied(&replies), "{replies:?}");
    let is_userspace = mode == ProxyMode::Userspace;
    assert!(replies.iter().all(|a| is_userspace || a.0 == 5 || a.1 == five.address), "{replies:?}");

    // From outside, with and without SNAT.
    for (address, port) in [(NODE, 30080), (LOAD_BALANCER_IP, 80)] {
        test_proxy.set(model(&[&one, &two], None, Masquerade::Always));
        let replies = client.run(move || probe_many(address, port));
        assert!(
            both_pods_replied(&replies) && replies.iter().all(|a| a.1 != CLIENT),
            "{replies:?}"
        );
        test_proxy.set(model(&[&one, &two], None, Masquerade::Never));

        let replies = client.run(move || probe_many(address, port));
        let source_preserved = replies.iter().all(|a| is_userspace || a.1 == CLIENT);
        assert!(both_pods_replied(&replies) && source_preserved, "{replies:?}");
    }

    // Endpoint changes take effect, and connections are refused when there are none.
    test_proxy.set(model(&[&one], None, Masquerade::Always));
    assert!(probe_many(CLUSTER_IP, 80).iter().all(|a| a.0 == 5));
    test_proxy.set(model(&[], None, Masquerade::Always));
    for (address, port) in [(CLUSTER_IP, 80), (NODE, 30080)] {
        for error in [probe(address, port), client.run(move || probe(address, port))] {
            let kind = error.unwrap_err().kind();
            assert_eq!(kind, std::io::ErrorKind::ConnectionRefused, "{}", rules());
        }
    }
    test_proxy.set(model(&[&two], None, Masquerade::Always));
    assert!(probe_many(CLUSTER_IP, 80).iter().all(|a| a.0 == 6));

    // Source ranges block other clients.
    let client_range = Cidr { base: CLIENT, prefix: 32 };
    let unrelated_range = Cidr { base: [10, 1, 0, 0].into(), prefix: 16 };
    for (range, allowed) in [(client_range, true), (unrelated_range, false)] {
        let mut limited = model(&[&two], None, Masquerade::Always);
        let port = limited.frontends.get_mut(&Frontend::NodePort(Protocol::Tcp, 30080)).unwrap();
        port.source_ranges = vec![range];
        test_proxy.set(limited);
        assert_eq!(client.run(|| probe(NODE, 30080)).is_ok(), allowed, "{}", rules());
    }

    // A restarted proxy starts without prior state.
    drop(test_proxy);
    let mut test_proxy = TestProxy::new(mode);
    test_proxy.set(model(&[&one], None, Masquerade::Always));
    assert!(probe_many(CLUSTER_IP, 80).iter().all(|a| a.0 == 5));

    // Cleanup leaves no rules that could conflict with another mode.
    let ctx = daemon::Context::new(CancellationToken::new());
    test_proxy.runtime.block_on(proxy::proxier::cleanup(&ctx)).unwrap();
    assert_eq!(rules().trim(), "");
    assert!(probe(CLUSTER_IP, 80).is_err());
}

fn session_affinity(mode: ProxyMode) {
    let namespaces = [5, 6, 7].map(|last| Netns::new([10, 244, 0, last].into()));
    let [one, two, three] = namespaces.each_ref().map(Netns::serve);
    let client = Netns::new(CLIENT);
    let mut test_proxy = TestProxy::new(mode);
    test_proxy.set(model(&[&one, &two], Some(600), Masquerade::Always));
    let first = probe(CLUSTER_IP, 80).unwrap().0;
    assert!(probe_many(CLUSTER_IP, 80).iter().all(|a| a.0 == first), "{}", rules());
    let outside = client.run(|| probe(NODE, 30080)).unwrap().0;
    assert!(client.run(|| probe_many(NODE, 30080)).iter().all(|a| a.0 == outside));

    // Adding an endpoint does not change affinity.
    test_proxy.set(model(&[&one, &two, &three], Some(600), Masquerade::Always));
    assert!(probe_many(CLUSTER_IP, 80).iter().all(|a| a.0 == first), "{}", rules());

    // When its endpoint is removed, the client gets another and sticks to it.
    test_proxy.set(model(&[&three], Some(600), Masquerade::Always));
    assert!(probe_many(CLUSTER_IP, 80).iter().all(|a| a.0 == 7), "{}", rules());
    test_proxy.set(model(&[&one, &two, &three], Some(600), Masquerade::Always));
    assert!(probe_many(CLUSTER_IP, 80).iter().all(|a| a.0 == 7), "{}", rules());
}

fn udp_follows_endpoints(mode: ProxyMode) {
    let five = Netns::new([10, 244, 0, 5].into());
    let six = Netns::new([10, 244, 0, 6].into());
    let one = five.serve();
    let two = six.serve();
    let mut test_proxy = TestProxy::new(mode);
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();

    socket.set_read_timeout(Some(TIMEOUT / 4)).unwrap();
    let request = |to: (Ipv4Addr, u16)| {
        let mut response = [0];

        // IPVS drops the datagram that reveals the removed endpoint.
        let replied = (0..4).any(|_| {
            socket.send_to(b"?", to).unwrap();
            socket.recv_from(&mut response).is_ok_and(|(_, from)| from == to.into())
        });
        assert!(replied, "no answer from {to:?}\n{}", rules());

        response[0]
    };

    for to in [(CLUSTER_IP, 53), (NODE, 30053)] {
        test_proxy.set(model(&[&one], None, Masquerade::Always));
        assert_eq!((request(to), request(to)), (5, 5));
        test_proxy.set(model(&[&two], None, Masquerade::Always));
        assert_eq!((request(to), request(to)), (6, 6), "the stale conntrack entry is deleted");
    }
}

fn connections_survive_endpoint_changes(mode: ProxyMode) {
    let five = Netns::new([10, 244, 0, 5].into());
    let six = Netns::new([10, 244, 0, 6].into());
    let one = five.serve();
    let two = six.serve();
    let mut test_proxy = TestProxy::new(mode);

    test_proxy.set(model(&[&one], None, Masquerade::Always));
    let (mut stream, (pod, _)) = connect(CLUSTER_IP, 80).unwrap();
    assert_eq!(pod, 5);

    for pods in [&[&one, &two][..], &[&two]] {
        test_proxy.set(model(pods, None, Masquerade::Always));
        stream.write_all(b"x").unwrap();
        stream.read_exact(&mut [0]).unwrap();
    }

    assert!(
        probe_many(CLUSTER_IP, 80).iter().all(|a| a.0 == 6),
        "no new ones to a pod that drains"
    );

    assert_eq!(test_proxy.dataplane.has_pending_work(), mode == ProxyMode::Ipvs);
}

/// IPVS uses the configured scheduler and can change it while serving.
fn ipvs_schedulers() {
    let pod = Netns::new([10, 244, 0, 5].into());
    let target = pod.serve();
    for scheduler in
        ["wrr", "lc", "wlc", "fo", "ovf", "lblc", "lblcr", "dh", "sh", "mh", "sed", "nq"]
    {
        let ipvs_scheduler = proxy::IpvsScheduler::from_name(scheduler).unwrap();
        let mut test_proxy =
            TestProxy::with_config(&proxy::Config { ipvs_scheduler, ..config(ProxyMode::Ipvs) });
        test_proxy.set(model(&[&target], None, Masquerade::Always));
        assert!(virtual_servers().contains(&format!(" {scheduler} ")), "{}", virtual_servers());
        assert_eq!(probe(CLUSTER_IP, 80).unwrap().0, 5);
    }
}

/// Switching modes keeps the Service working and removes the previous mode's state.
fn mode_switches() {
    let pod = Netns::new([10, 244, 0, 5].into());
    let target = pod.serve();
    for mode in [
        ProxyMode::Nftables,
        ProxyMode::Ipvs,
        ProxyMode::Userspace,
        ProxyMode::Ipvs,
        ProxyMode::Nftables,
    ] {
        let mut test_proxy = TestProxy::new(mode);
        test_proxy.set(model(&[&target], None, Masquerade::Always));
        assert_eq!(probe(CLUSTER_IP, 80).unwrap().0, 5, "{mode:?}");

        assert_eq!(
            virtual_servers().contains("TCP"),
            mode == ProxyMode::Ipvs,
            "{}",
            virtual_servers()
        );
    }
}

/// Returns a policy under which pod 5 accepts pod 6 and its node, but not pod 7.
fn allow_six_to_five(namespaces: &[Netns; 3]) -> CompiledPolicies {
    let pod = |namespace: &Netns| {
        let name = format!("p{}", namespace.address.octets()[3]);
        let address = namespace.address;
        json!({
            "metadata": {"namespace": "ns", "name": name, "labels": {"pod": name}},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"phase": "Running", "podIP": address},
        })
    };

    let pods = namespaces.each_ref().map(|namespace| parsed(pod(namespace)));
    let selecting = |name: &str| json!({"podSelector": {"matchLabels": {"pod": name}}});
    let mut spec = selecting("p5");
    spec["ingress"] = json!([{"from": [selecting("p6")]}]);

    let policy = parsed(json!({"metadata": {"namespace": "ns", "name": "p"}, "spec": spec}));
    let namespace = parsed(json!({"metadata": {"name": "ns"}}));
    CompiledPolicies::new(&[policy], &pods, &[namespace], "n1")
}

fn network_policies_apply(mode: ProxyMode) {
    if mode == ProxyMode::Userspace {
        return; // in userspace mode, all connections come from the node
    }
    let namespaces = [5, 6, 7].map(|last| Netns::new([10, 244, 0, last].into()));
    let policies = allow_six_to_five(&namespaces);
    let [five, six, seven] = &namespaces;
    let pod_cidr = Some(Cidr { base: Ipv4Addr::new(10, 244, 0, 0), prefix: 16 });
    proxy::proxier::nftables::network_policy::rebuild(
        &policies,
        pod_cidr.map(LocalPods::NodeCidr),
        mode,
        53,
    )
    .unwrap();

    let mut test_proxy = TestProxy::new(mode);
    test_proxy.set(model(&[&five.serve()], None, Masquerade::Always));
    assert_eq!(probe(CLUSTER_IP, 80).unwrap().0, 5);
    assert_eq!(six.run(|| probe(CLUSTER_IP, 80)).unwrap().0, 5);
    assert!(seven.run(|| probe(CLUSTER_IP, 80)).is_err(), "{}", rules());
}

fn parsed<T: serde::de::DeserializeOwned>(object: serde_json::Value) -> Arc<T> {
    Arc::new(serde_json::from_value(object).unwrap())
}

/// Runs the daemon against `api` until `until` completes, then drops it without a graceful
/// shutdown.
fn with_daemon<T>(mode: ProxyMode, api: &FakeApi, until: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let config = config(mode);
    let ctx = daemon::Context::new(CancellationToken::new());

    runtime.block_on(async {
        let channel = api.channel();
        let inner = ctx.clone();
        ctx.tasks
            .spawn_critical("proxy", async move { proxy::start(&config, channel, inner).await });
        until.await
    })
}

/// The Service's `healthCheckNodePort`.
const HEALTH_CHECK_PORT: u16 = 32000;

/// Waits until the health check response starts with `wanted`.
async fn wait_for_health_check(wanted: &'static str) {
    let check = move || {
        let mut stream = TcpStream::connect((NODE, HEALTH_CHECK_PORT))?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: n\r\n\r\n")?;
        let mut response = [0; 13];
        stream.read_exact(&mut response)?;
        ensure!(response == wanted.as_bytes(), "{}", String::from_utf8_lossy(&response));
        Ok(())
    };
    tokio::task::spawn_blocking(move || eventually_blocking(SYNC_TIMEOUT, wanted, check).unwrap())
        .await
        .unwrap();
}

/// Whether connections to a Service succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reachability {
    Reachable,
    Unreachable,
}

/// Waits until the Service's reachability equals `wanted`.
async fn wait_for_reachability(wanted: Reachability) {
    for _ in 0..200 {
        // Do not block the thread that runs the daemon.
        let response = tokio::task::spawn_blocking(|| probe(CLUSTER_IP, 80)).await.unwrap();
        if response.is_ok() == (wanted == Reachability::Reachable) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    panic!("{}", rules());
}

fn daemon_survives_restarts(mode: ProxyMode) {
    let five = Netns::new([10, 244, 0, 5].into());
    five.serve();
    let api = FakeApi::new();
    let local = "Local";
    let spec = json!({"clusterIP": CLUSTER_IP, "ports": [{"port": 80}], "externalTrafficPolicy": local, "healthCheckNodePort": HEALTH_CHECK_PORT});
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
        wait_for_reachability(Reachability::Unreachable).await;
        wait_for_health_check("HTTP/1.1 503 ").await;
        api.put("discovery.k8s.io", "endpointslices", slice(true));
        wait_for_reachability(Reachability::Reachable).await;
        wait_for_health_check("HTTP/1.1 200 ").await;
    });

    if mode == ProxyMode::Userspace {
        // The userspace proxy only works while the process runs.
        assert!(probe(CLUSTER_IP, 80).is_err());
        with_daemon(mode, &api, wait_for_reachability(Reachability::Reachable));
        return;
    }

    // Kernel rules outlive the daemon, and its successor takes over without a gap.
    let (stop, stopped) = channel::<()>();
    let client = std::thread::spawn(move || {
        let mut requested = 0;
        while let Err(TryRecvError::Empty) = stopped.try_recv() {
            probe(CLUSTER_IP, 80).unwrap();
            requested += 1;
        }

        requested
    });

    // Restart only once in the slow VM.
    let restarts = if mode == ProxyMode::Ipvs { 1 } else { 10 };
    for _ in 0..restarts {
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

/// nftables mode handles many Services and many endpoints.
fn many_services() {
    const SERVICES: u16 = 2000;
    let five = Netns::new([10, 244, 0, 5].into());
    let pod = five.serve();
    let target = |n: u16| {
        let [high, low] = n.to_be_bytes();
        ServiceEndpoint { address: [10, 244, high + 1, low].into(), port: 8080 }
    };
    let mut many = model(&[&pod], None, Masquerade::Always);
    for n in 0..SERVICES {
        let [high, low] = n.to_be_bytes();
        let frontend = Frontend::Address([10, 96, high + 1, low].into(), Protocol::Tcp, 80);
        let targets = vec![target(n), pod.clone()];
        many.frontends.insert(frontend, Backend { endpoints: targets, ..Backend::default() });
    }
    let wide_frontend = Frontend::Address(CLUSTER_IP, Protocol::Tcp, 81);
    let targets = (0..500).map(target).collect();
    many.frontends.insert(wide_frontend, Backend { endpoints: targets, ..Backend::default() });
    let mut test_proxy = TestProxy::new(ProxyMode::Nftables);
    test_proxy.set(many.clone());
    assert_eq!(probe(CLUSTER_IP, 80).unwrap().0, 5);
    let listed = rules();
    assert!(listed.contains("10.244.2.243 . 8080"), "the last of 500 targets is there");

    // Change one Service among many, then remove all at once.
    for count in [1, 40, 33, 32, 2] {
        many.frontends.insert(
            wide_frontend,
            Backend { endpoints: vec![pod.clone(); count], ..Backend::default() },
        );
        test_proxy.set(many.clone());
        assert!(probe_many(CLUSTER_IP, 81).iter().all(|reply| reply.0 == 5), "one of {count}");
    }
    test_proxy.set(ServiceModel::default());
    assert!(
        !rules().contains("svc-")
            && !rules().contains("10.96.0.9")
            && !rules().contains("10.96.1.")
    );
}

/// Returns the last octet of the node that the client's neighbour table has for the load balancer
/// address.
fn announcing_node(client: &Netns, balancer: IpAddr) -> Option<u8> {
    client.run(move || {
        // The connection only triggers ARP or NDP, so its result is irrelevant.
        let _ = TcpStream::connect_timeout(&(balancer, 80).into(), TIMEOUT / 10);
        let neighbors = Command::new("ip").args(["neigh", "show", &balancer.to_string()]).output();
        let neighbors = String::from_utf8(neighbors.unwrap().stdout).unwrap();
        u8::from_str_radix(neighbors.split_once(MAC)?.1.get(..2)?, 16).ok()
    })
}

/// One of two nodes announces a load balancer address. It fails over when that node is lost, and
/// follows the endpoints under the `Local` policy.
fn load_balancer_fails_over(network: &str, cluster_ip: &str, family: &str) {
    let address = |last: u8| IpAddr::from_str(&format!("{network}{last}")).unwrap();
    let balancer = address(200);
    // Put a pod, a client and two nodes on one bridge.
    ip("link add switch type bridge");
    ip("link set switch up");
    let [pod, client] = [50, 60].map(Netns::on_bridge);
    let pod_ip = address(50);
    pod.run(move || {
        let listener = TcpListener::bind((pod_ip, 8080)).unwrap();
        std::thread::spawn(move || listener.incoming().for_each(drop));
    });
    let api = FakeApi::new();
    let put = |policy: &str, node: &str| {
        let spec = json!({"type": "LoadBalancer", "clusterIP": cluster_ip, "clusterIPs": [cluster_ip], "ipFamilies": [family], "externalTrafficPolicy": policy, "ports": [{"port": 80}]});
        let status = json!({"loadBalancer": {"ingress": [{"ip": balancer, "ipMode": "VIP"}]}});
        let metadata = json!({"name": "web", "namespace": "ns"});
        api.put("", "services", json!({"metadata": metadata, "spec": spec, "status": status}));

        let labels = json!({"kubernetes.io/service-name": "web"});
        let slice = json!({
            "metadata": {"name": "web-1", "namespace": "ns", "labels": labels},
            "addressType": family, "ports": [{"name": "", "port": 8080}],
            "endpoints": [{"addresses": [pod_ip], "nodeName": node}]
        });
        api.put("discovery.k8s.io", "endpointslices", slice);
    };
    put("Cluster", "n11");
    // Run a proxy on each node.
    let stop = CancellationToken::new();
    let nodes = [11, 12].map(Netns::on_bridge);
    let daemons = nodes.each_ref().map(|node| {
        let api = api.clone();
        let ctx = daemon::Context::new(stop.clone());
        let address = node.address;

        node.run(move || {
            std::thread::spawn(move || {
                let node_name = format!("n{}", address.octets()[3]);
                let node_ip = [std::net::IpAddr::V4(address)].into_iter().collect();
                let config = proxy::Config {
                    node_name,
                    node_ip,
                    pod_cidr: "10.244.0.0/16,fd00:244::/56".parse().unwrap(),
                    service_cidr: "10.96.0.0/16,fd00:96::/112".parse().unwrap(),
                    ..proxy::Config::default()
                };

                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(proxy::start(&config, api.channel(), ctx)).unwrap();
            })
        })
    });
    let request = move || TcpStream::connect_timeout(&(balancer, 80).into(), TIMEOUT / 40);
    eventually_blocking(SYNC_TIMEOUT, "the load balancer responds", || Ok(client.run(request)?))
        .unwrap();
    let first = announcing_node(&client, balancer).unwrap();

    // Disconnect the announcing node and time the takeover.
    ip(&format!("link set port-{first} down"));
    let disconnected_at = Instant::now();
    eventually_blocking(SYNC_TIMEOUT, "another node takes over", || Ok(client.run(request)?))
        .unwrap();
    println!("an {family} balancer was gone for {:?}", disconnected_at.elapsed());
    assert!(disconnected_at.elapsed() < TAKEOVER_MAX, "{:?}", disconnected_at.elapsed());
    let second = announcing_node(&client, balancer).unwrap();
    assert_ne!(first, second);

    // With both nodes up, put the only endpoint on the node that is not announcing.
    ip(&format!("link set port-{first} up"));
    let standby = 11 + 12 - announcing_node(&client, balancer).unwrap();
    put("Local", &format!("n{standby}"));
    eventually_blocking(SYNC_TIMEOUT, "the node with the endpoint announces the address", || {
        let node = announcing_node(&client, balancer);
        ensure!(node == Some(standby), "announced by {node:?}");
        Ok(())
    })
    .unwrap();
    stop.cancel();
    for daemon in daemons {
        daemon.join().unwrap();
    }
}
