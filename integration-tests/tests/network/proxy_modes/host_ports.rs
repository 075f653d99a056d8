//! Pods' ports of their node.

use std::net::{Ipv4Addr, UdpSocket};

use proxy::proxier::Mode;
use serde_json::json;
use testkit::fake_api::FakeApi;

use super::netns::{Space, TIMEOUT, ask, ip};
use super::{CLIENT, NODE, rules, soon, with_daemon};

/// A pod has a port of its node to itself, and sees who asks; another one's is for this machine alone.
pub(crate) fn host_ports(mode: Mode) {
    let [five, six, client] =
        [[10, 244, 0, 5], [10, 244, 0, 6], CLIENT.octets()].map(|a| Space::new(a.into()));
    let api = FakeApi::new();
    let put = |api: &FakeApi, space: &Space, phase: &str, port: serde_json::Value| {
        let ports: Vec<_> = ["TCP", "UDP"]
            .map(|protocol| {
                let mut port = port.clone();
                port["containerPort"] = 8080.into();
                port["protocol"] = protocol.into();
                port
            })
            .into();
        api.put("", "pods", json!({
            "metadata": {"namespace": "ns", "name": format!("p{}", space.address.octets()[3])},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": ports}]},
            "status": {"phase": phase, "podIP": space.address, "podIPs": [{"ip": space.address}]},
        }));
    };
    for space in [&five, &six] {
        space.serve();
    }
    let everywhere = json!({"hostPort": 80});
    put(&api, &five, "Running", everywhere.clone());
    put(&api, &six, "Running", json!({"hostPort": 81, "hostIP": Ipv4Addr::LOCALHOST}));
    let (at, refused) = (Ipv4Addr::LOCALHOST, std::io::ErrorKind::ConnectionRefused);
    let inner = api.clone();
    let look = move || {
        soon("the host port answers", || client.run(|| ask(NODE, 80)).ok());
        assert_eq!(client.run(|| ask(NODE, 80)).unwrap(), (5, CLIENT), "{}", rules());
        soon("a datagram is answered", || {
            client.run(|| {
                let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
                socket.set_read_timeout(Some(TIMEOUT / 4)).unwrap();
                socket.send_to(b"?", (NODE, 80)).unwrap();
                socket.recv_from(&mut [0]).ok()
            })
        });
        for (from, port, pod) in [(NODE, 80, 5), (at, 80, 5), (at, 81, 6)] {
            assert_eq!(ask(from, port).unwrap().0, pod, "{from}:{port}\n{}", rules());
        }
        assert_eq!(five.run(|| ask(NODE, 80)).unwrap().0, 5, "a pod reaches itself");
        assert_eq!(client.run(|| ask(NODE, 81)).unwrap_err().kind(), refused);
        // One that knows how to send to the node's loopback address is not heard there.
        five.run(move || {
            ip("route del local 127.0.0.0/8 dev lo table local");
            ip("route del local 127.0.0.1 dev lo table local");
            ip("route add 127.0.0.1 via 169.254.1.1 dev eth0");
            assert!(ask(at, 81).is_err());
        });
        put(&inner, &five, "Succeeded", everywhere);
        soon("the port is free", || {
            client.run(|| ask(NODE, 80)).err().filter(|e| e.kind() == refused)
        });
    };
    with_daemon(mode, &api, async {
        tokio::task::spawn_blocking(look).await.unwrap();
    });
}
