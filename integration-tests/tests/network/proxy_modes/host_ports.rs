//! Pod `hostPort` handling.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::ensure;
use proxy::ProxyMode;
use serde_json::json;
use testkit::fake_api::FakeApi;
use testkit::wait::eventually_blocking;

use super::netns::{Netns, TIMEOUT, ip, probe};
use super::{CLIENT, NODE, SYNC_TIMEOUT, rules, with_daemon};

/// A host port preserves the client address, and one bound to loopback is reachable only from the
/// node.
pub(crate) fn host_ports(mode: ProxyMode) {
    let [five, six, client] =
        [[10, 244, 0, 5], [10, 244, 0, 6], CLIENT.octets()].map(|a| Netns::new(a.into()));
    let api = FakeApi::new();

    let put = |api: &FakeApi, netns: &Netns, phase: &str, port: serde_json::Value| {
        let ports: Vec<_> = ["TCP", "UDP"]
            .map(|protocol| {
                let mut port = port.clone();
                port["containerPort"] = 8080.into();
                port["protocol"] = protocol.into();
                port
            })
            .into();

        api.put("", "pods", json!({
            "metadata": {"namespace": "ns", "name": format!("p{}", netns.address.octets()[3])},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": ports}]},
            "status": {"phase": phase, "podIP": netns.address, "podIPs": [{"ip": netns.address}]},
        }));
    };

    for netns in [&five, &six] {
        netns.serve();
    }

    // Pod 5 has a host port on all addresses, and pod 6 has one on loopback only.
    let wildcard_port = json!({"hostPort": 80});
    put(&api, &five, "Running", wildcard_port.clone());
    put(&api, &six, "Running", json!({"hostPort": 81, "hostIP": Ipv4Addr::LOCALHOST}));

    let loopback = Ipv4Addr::LOCALHOST;
    let refused = std::io::ErrorKind::ConnectionRefused;
    let inner = api.clone();

    let check = move || {
        eventually_blocking(SYNC_TIMEOUT, "the host port responds", || {
            Ok(client.run(|| probe(NODE, 80))?)
        })
        .unwrap();
        assert_eq!(client.run(|| probe(NODE, 80)).unwrap(), (5, CLIENT), "{}", rules());
        eventually_blocking(SYNC_TIMEOUT, "a datagram is answered", || {
            client.run(|| {
                let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
                socket.set_read_timeout(Some(TIMEOUT / 4)).unwrap();
                socket.send_to(b"?", (NODE, 80)).unwrap();
                Ok(socket.recv_from(&mut [0])?)
            })
        })
        .unwrap();

        for (from, port, pod) in [(NODE, 80, 5), (loopback, 80, 5), (loopback, 81, 6)] {
            assert_eq!(probe(from, port).unwrap().0, pod, "{from}:{port}\n{}", rules());
        }

        assert_eq!(five.run(|| probe(NODE, 80)).unwrap().0, 5, "a pod reaches itself");
        assert_eq!(client.run(|| probe(NODE, 81)).unwrap_err().kind(), refused);

        // A pod that routes 127.0.0.1 to the node must not reach the loopback host port.
        five.run(move || {
            ip("route del local 127.0.0.0/8 dev lo table local");
            ip("route del local 127.0.0.1 dev lo table local");
            ip("route add 127.0.0.1 via 169.254.1.1 dev eth0");
            assert!(probe(loopback, 81).is_err());
        });

        // The port is released when the pod terminates.
        put(&inner, &five, "Succeeded", wildcard_port);
        eventually_blocking(SYNC_TIMEOUT, "the port is free", || {
            let result = client.run(|| probe(NODE, 80));
            ensure!(result.as_ref().is_err_and(|error| error.kind() == refused), "{result:?}");
            Ok(())
        })
        .unwrap();
    };

    with_daemon(mode, &api, async {
        tokio::task::spawn_blocking(check).await.unwrap();
    });
}
