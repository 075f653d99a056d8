//! Services with `ironclad.io/host-ports`.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::ensure;
use proxy::ProxyMode;
use serde_json::json;

use super::netns::{Netns, ip, probe};
use super::node::{TestNode, wait_for_proxy};
use super::{CLIENT, NODE, config};

const SECONDARY: Ipv4Addr = Ipv4Addr::new(192, 168, 78, 1);

const OPEN: u16 = 9001;
const PRIVATE: u16 = 9002;
const OCCUPIED: u16 = 9003;
const PROTECTED: u16 = 22;

fn put_service(node: &TestNode) {
    let numbers = [OPEN, PRIVATE, OCCUPIED, PROTECTED];
    let annotations = json!({"ironclad.io/host-ports": format!("*,p{PRIVATE}=127.0.0.1")});
    let granted = numbers.map(|port| json!({"port": port, "protocol": "TCP"}));
    let service = json!({
        "metadata": {"namespace": "ns", "name": "published", "annotations": annotations},
        "spec": {
            "type": "LoadBalancer",
            "clusterIP": "10.96.0.77",
            "ports": numbers.map(|port| json!({"name": format!("p{port}"), "port": port})),
        },
        "status": {"loadBalancer": {"ingress": [{"ip": NODE, "ports": granted}]}},
    });
    node.api.put("", "services", service);

    let labels = json!({"kubernetes.io/service-name": "published"});
    let slice = json!({
        "metadata": {"namespace": "ns", "name": "published", "labels": labels},
        "addressType": "IPv4",
        "ports": numbers.map(|port| json!({"name": format!("p{port}"), "port": 8080})),
        "endpoints": [{"addresses": [node.web.address], "nodeName": "n1"}],
    });
    node.api.put("discovery.k8s.io", "endpointslices", slice);
}

pub(crate) fn act_like_sockets(mode: ProxyMode) {
    let neighbor = Netns::new(CLIENT);
    ip(&format!("addr add {SECONDARY}/32 dev lo"));
    let host_server = TcpListener::bind((Ipv4Addr::LOCALHOST, OCCUPIED)).unwrap();
    let node = TestNode::start(config(mode));
    put_service(&node);

    let seen_client =
        |address, port| neighbor.run(move || probe(address, port).ok()).map(|(_, client)| client);
    wait_for_proxy("the free ports are published", || {
        ensure!(seen_client(NODE, OPEN) == Some(CLIENT));
        ensure!(seen_client(SECONDARY, OPEN) == Some(CLIENT));
        probe(Ipv4Addr::LOCALHOST, OPEN)?;
        probe(Ipv4Addr::LOCALHOST, PRIVATE)?;
        Ok(())
    });

    for port in [PRIVATE, OCCUPIED, PROTECTED] {
        assert_eq!(seen_client(NODE, port), None, "{port}");
    }
    assert!(TcpListener::bind((NODE, OPEN)).is_err());
    assert!(TcpListener::bind((Ipv4Addr::LOCALHOST, PROTECTED)).is_ok());

    drop(host_server);
    wait_for_proxy("the released port is published", || {
        ensure!(seen_client(NODE, OCCUPIED) == Some(CLIENT));
        Ok(())
    });
}
