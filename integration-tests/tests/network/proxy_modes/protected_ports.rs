//! Services and host ports that ask for ports which the cluster needs.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::ensure;
use proxy::ProxyMode;
use serde_json::json;
use testkit::fake_api::FakeApi;
use testkit::wait::eventually_blocking;

use super::netns::{Netns, greet_and_echo, ip, probe};
use super::{CLIENT, CLUSTER_IP, LOAD_BALANCER_IP, NODE, SYNC_TIMEOUT, rules, with_daemon};

/// A control-plane host that is not a node. Its API server has a non-default port.
const CONTROL_PLANE: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 3);
const API_PORT: u16 = 7443;

/// An address of this host that its Node does not list.
const SECONDARY: Ipv4Addr = Ipv4Addr::new(192, 168, 78, 1);

/// A cluster IP that is also an address of this host, as that of the node-local DNS server is.
const DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

/// The ID that the hosts' listeners reply with.
const HOST: u8 = 1;
/// The ID that the pod replies with.
const POD: u8 = 5;

fn listen(address: Ipv4Addr, port: u16) {
    let listener = TcpListener::bind((address, port)).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            greet_and_echo(stream.unwrap(), HOST);
        }
    });
}

fn put_objects(api: &FakeApi, pod: Ipv4Addr) {
    let api_servers = json!({
        "metadata": {"namespace": "default", "name": "kubernetes"},
        "addressType": "IPv4",
        "ports": [{"port": API_PORT}],
        "endpoints": [{"addresses": [CONTROL_PLANE]}],
    });
    api.put("discovery.k8s.io", "endpointslices", api_servers);

    let numbers = [22, 81, API_PORT];
    let service = json!({
        "metadata": {"namespace": "ns", "name": "web"},
        "spec": {
            "clusterIP": CLUSTER_IP,
            "externalIPs": [NODE, SECONDARY, CONTROL_PLANE, LOAD_BALANCER_IP],
            "ports": numbers.map(|port| json!({"name": format!("p{port}"), "port": port})),
        },
    });
    api.put("", "services", service);

    let slice = json!({
        "metadata": {"namespace": "ns", "name": "web", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "ports": numbers.map(|port| json!({"name": format!("p{port}"), "port": 8080})),
        "endpoints": [{"addresses": [pod]}],
    });
    api.put("discovery.k8s.io", "endpointslices", slice);

    let ports = [53, 2379].map(|port| json!({"containerPort": 8080, "hostPort": port}));
    let pod = json!({
        "metadata": {"namespace": "ns", "name": "pod"},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": ports}]},
        "status": {"phase": "Running", "podIPs": [{"ip": pod}]},
    });
    api.put("", "pods", pod);
}

/// Protected ports stay with the host, the other ports work, and both objects get an event.
pub(crate) fn stay_with_the_host(mode: ProxyMode) {
    let pod = Netns::new([10, 244, 0, POD].into());
    pod.serve();
    let client = Netns::new(CLIENT);
    let control_plane = Netns::new(CONTROL_PLANE);
    control_plane.run(|| listen(CONTROL_PLANE, API_PORT));

    ip(&format!("addr add {SECONDARY}/32 dev lo"));
    ip(&format!("addr add {DNS}/32 dev lo"));
    listen(Ipv4Addr::UNSPECIFIED, 22);
    listen(Ipv4Addr::UNSPECIFIED, 2379);
    listen(DNS, 53);

    let api = FakeApi::new();
    put_objects(&api, pod.address);

    let observer = api.clone();
    let check = move || {
        let response = |address, port| {
            client.run(move || probe(address, port).ok()).map(|(responder_id, _)| responder_id)
        };

        // Unprotected ports and virtual addresses reach the pod.
        for (address, port) in [(NODE, 81), (NODE, 53), (CLUSTER_IP, 22), (LOAD_BALANCER_IP, 22)] {
            let description = format!("the pod answers at {address}:{port}");
            eventually_blocking(SYNC_TIMEOUT, &description, || {
                let responder = response(address, port);
                ensure!(responder == Some(POD), "a response from {responder:?}");
                Ok(())
            })
            .unwrap();
        }
        // Protected ports on host addresses still reach the host.
        for (address, port) in
            [(NODE, 22), (SECONDARY, 22), (NODE, 2379), (CONTROL_PLANE, API_PORT), (DNS, 53)]
        {
            assert_eq!(response(address, port), Some(HOST), "{address}:{port}\n{}", rules());
        }
        assert_eq!(probe(CONTROL_PLANE, API_PORT).unwrap().0, HOST, "from the node itself");

        for kind in ["Service", "Pod"] {
            eventually_blocking(SYNC_TIMEOUT, &format!("the {kind} has an event"), || {
                let events = observer.all("", "events");
                let is_conflict = |event: &serde_json::Value| {
                    event["reason"] == "HostPortConflict" && event["involvedObject"]["kind"] == kind
                };
                ensure!(events.iter().any(is_conflict), "{events:?}");
                Ok(())
            })
            .unwrap();
        }
    };
    with_daemon(mode, &api, async {
        tokio::task::spawn_blocking(check).await.unwrap();
    });
}
