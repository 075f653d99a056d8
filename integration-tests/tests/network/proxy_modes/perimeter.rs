//! Who reaches pods and cluster IPs, from which addresses pods send, and who may answer for a Service.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};

use anyhow::ensure;
use proxy::ProxyMode;
use proxy::model::{Masquerade, ServiceEndpoint, ServiceModel};
use serde_json::json;

use super::netns::{Netns, TIMEOUT, greet_and_echo, ip, probe, serve};
use super::node::{NODE_PORT, TestNode, put_service, wait_for_proxy};
use super::{CLIENT, CLUSTER_IP, LOAD_BALANCER_IP, NODE, TestProxy, config, model, rules};

/// A host that routes the cluster's CIDRs to the node. Unlike `CLIENT`, it is in no trusted network.
pub(super) const NEIGHBOR: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 3);

pub(super) fn outsiders_reach_only_what_is_published(mode: ProxyMode) {
    let pod = Netns::new([10, 244, 0, 5].into());
    let endpoint = pod.serve();
    let trusted = Netns::new(CLIENT);
    let neighbor = Netns::new(NEIGHBOR);
    neighbor.serve();
    let mut test_proxy = TestProxy::new(mode);
    let services = model(&[&endpoint], None, Masquerade::Always);
    test_proxy.set(services.clone());

    let reaches = |from: &Netns, (address, port)| from.run(move || probe(address, port)).is_ok();
    let private = [(pod.address, 8080), (CLUSTER_IP, 80)];
    for target in private {
        assert!(!reaches(&neighbor, target), "{target:?}\n{}", rules());
        assert!(reaches(&trusted, target), "{target:?}\n{}", rules());
    }
    for target in [(NODE, 30080), (LOAD_BALANCER_IP, 80)] {
        assert!(reaches(&neighbor, target), "{target:?}\n{}", rules());
    }
    assert!(reaches(&pod, (NEIGHBOR, 8080)), "replies pass");

    test_proxy.nodes.all.insert(NEIGHBOR);
    test_proxy.set(services);
    assert!(
        private.into_iter().all(|target| reaches(&neighbor, target)),
        "it has joined the cluster"
    );
}

pub(super) fn pod_sends_only_from_its_own_address(mode: ProxyMode) {
    const OWN: Ipv4Addr = Ipv4Addr::new(10, 244, 0, 5);
    const FORGED: Ipv4Addr = Ipv4Addr::new(10, 244, 0, 6);

    let pod = Netns::with_veth("veth5", OWN);
    let _victim = Netns::new(FORGED);
    ip("addr add 10.244.0.1/32 dev veth5");
    ip(&format!("route add {OWN}/32 dev veth5"));
    for link in ["all", "veth5"] {
        super::node::set_sysctl(&format!("conf/{link}/rp_filter"), "0");
    }
    TestProxy::new(mode).set(ServiceModel::default());

    let server = UdpSocket::bind((NODE, 9000)).unwrap();
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    pod.run(|| {
        [OWN, FORGED].iter().for_each(|address| ip(&format!("addr add {address}/32 dev eth0")));
        ip("route add default via 10.244.0.1 dev eth0 onlink");

        // The first datagram resolves the gateway's address.
        for source in [OWN, FORGED, OWN] {
            UdpSocket::bind((source, 0)).unwrap().send_to(b"?", (NODE, 9000)).unwrap();
        }
    });

    for _ in 0..2 {
        assert_eq!(server.recv_from(&mut [0]).unwrap().1.ip(), OWN, "{}", rules());
    }
}

pub(super) fn conntrack_is_liberal(mode: ProxyMode) {
    TestProxy::new(mode).set(ServiceModel::default());
    let value = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal");
    assert_eq!(value.unwrap(), "1\n");
}

/// The peers with which Compose opens a port that is published on one address.
pub(super) fn private_port_admits_no_other_pod(mode: ProxyMode) {
    let node = TestNode::start(config(mode));
    let other_node = Netns::new(NEIGHBOR);
    let isolated = node.isolated.address;
    let status = json!({"addresses": [{"type": "InternalIP", "address": NEIGHBOR}]});
    node.api.put("", "nodes", json!({"metadata": {"name": "n2"}, "status": status}));
    put_service(
        &node.api,
        "private",
        ([10, 96, 0, 20].into(), 80),
        Some(NODE_PORT + 1),
        (isolated, 8080),
    );

    let admit = |source: &str| {
        let peer = json!({"podSelector": {"matchLabels": {"ironclad.io/traffic-from": source}}});
        let spec =
            json!({"podSelector": {"matchLabels": {"pod": "p6"}}, "ingress": [{"from": [peer]}]});
        let policy = json!({"metadata": {"namespace": "ns", "name": source}, "spec": spec});
        node.api.put("networking.k8s.io", "networkpolicies", policy);
    };

    admit("nodes");
    wait_for_proxy("another node reaches the pod", || {
        Ok(other_node.run(move || probe(isolated, 8080)).map(drop)?)
    });

    admit("host-ports");
    wait_for_proxy("a client of the node's address reaches the pod", || {
        ensure!(node.client_reaches(NODE, NODE_PORT + 1));
        Ok(())
    });
    assert!(!node.client_reaches(isolated, 8080), "{}", rules());
}

pub(super) fn local_user_gets_no_connection_of_a_gateway() {
    const NOBODY: u32 = 65_534;

    let client = Netns::new(NEIGHBOR);
    let mut test_proxy = TestProxy::new(ProxyMode::Nftables);
    for (port, uid, is_served) in [(20_001, 0, true), (20_002, NOBODY, false)] {
        // A socket belongs to the file system user of the thread that creates it.
        let bind = std::thread::spawn(move || {
            nix::unistd::setfsuid(uid.into());
            TcpListener::bind((NODE, port)).unwrap()
        });
        let listener = bind.join().unwrap();
        std::thread::spawn(move || greet_and_echo(listener.accept().unwrap().0, 1));

        let mut gateway =
            model(&[&ServiceEndpoint { address: NODE, port }], None, Masquerade::Never);
        gateway.frontends.values_mut().for_each(|backend| backend.is_gateway = true);
        test_proxy.set(gateway);
        assert_eq!(client.run(|| probe(LOAD_BALANCER_IP, 80)).is_ok(), is_served, "{}", rules());
    }
}

pub(super) fn load_balancer_leaves_the_hosts_servers(mode: ProxyMode) {
    const TAKEN: u16 = 8080;
    const FREE: u16 = 8081;

    let other_node = Netns::new(NEIGHBOR);
    other_node.serve();
    serve(NODE, TAKEN, 1);
    let node = TestNode::start(config(mode));
    let status = json!({"addresses": [{"type": "InternalIP", "address": NEIGHBOR}]});
    node.api.put("", "nodes", json!({"metadata": {"name": "n2"}, "status": status}));

    let ports = |target: Option<u16>| {
        [TAKEN, FREE]
            .map(|port| json!({"name": format!("p{port}"), "port": target.unwrap_or(port)}))
    };
    let metadata = json!({"namespace": "ns", "name": "thief", "labels": {"kubernetes.io/service-name": "thief"}});
    let slice = json!({
        "metadata": metadata, "addressType": "IPv4", "ports": ports(Some(8080)),
        "endpoints": [{"addresses": [node.web.address]}],
    });
    node.api.put("discovery.k8s.io", "endpointslices", slice);
    let service = json!({
        "metadata": metadata,
        "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.77", "ports": ports(None)},
        "status": {"loadBalancer": {"ingress": [{"ip": NODE}, {"ip": NEIGHBOR}]}},
    });
    node.api.put("", "services", service);

    let answer = |address, port| node.client.run(move || probe(address, port)).map(|(id, _)| id);
    wait_for_proxy("the Service gets only the free port", || {
        ensure!(answer(NODE, FREE)? == 5);
        ensure!(answer(NODE, TAKEN)? == 1);
        ensure!(answer(NEIGHBOR, TAKEN)? == 3);
        Ok(())
    });
}
