//! A dual-stack Service accessed over IPv6.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::str::FromStr as _;

use anyhow::{Context as _, ensure};
use serde_json::json;
use testkit::wait::eventually_blocking;

use super::{
    CLUSTER_IP, CancellationToken, FakeApi, Netns, ProxyMode, SYNC_TIMEOUT, TIMEOUT, config, ip,
    rules,
};

/// Creates a pod that replies over TCP and UDP with the last octet of its address.
fn pod(last: u8) -> (Netns, Ipv6Addr) {
    let netns = Netns::new([10, 244, 0, last].into());
    let link = format!("to-{last}");
    let address = format!("fd00:244::{last}");
    ip(&format!("addr add fe80::1/64 dev {link} nodad"));
    ip(&format!("route add {address}/128 dev {link}"));

    let pod_ip = address.clone();
    netns.run(move || {
        ip(&format!("addr add {pod_ip}/128 dev eth0 nodad"));
        ip("route add default via fe80::1 dev eth0");

        let socket = UdpSocket::bind((pod_ip.as_str(), 8080)).unwrap();
        std::thread::spawn(move || {
            while let Ok((_, client)) = socket.recv_from(&mut [0]) {
                socket.send_to(&[last], client).unwrap();
            }
        });

        let listener = TcpListener::bind((pod_ip.as_str(), 8080)).unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                stream.unwrap().write_all(&[last]).unwrap();
            }
        });
    });

    (netns, address.parse::<Ipv6Addr>().unwrap())
}

/// IPv6 Services reach their endpoints and reject connections when there are none.
pub(super) fn services_reach_endpoints(mode: ProxyMode) {
    let cluster_ip = Ipv6Addr::from_str("fd00:96::9").unwrap();
    let pods = [5, 6].map(pod);
    ip("addr add fd00::1/128 dev lo nodad");

    let probe = move || {
        let mut stream = TcpStream::connect_timeout(&(cluster_ip, 80).into(), TIMEOUT)?;
        let mut reply = [0];
        stream.read_exact(&mut reply).map(|()| reply[0])
    };

    let api = FakeApi::new();
    let put = |affinity: &str, pods: &[Ipv6Addr]| {
        let metadata = json!({"name": "web", "namespace": "ns"});
        let ips = json!([CLUSTER_IP, cluster_ip]);
        let ports = json!([{"port": 80, "nodePort": 30080}, {"port": 53, "protocol": "UDP"}]);
        let spec = json!({"clusterIP": CLUSTER_IP, "clusterIPs": ips, "sessionAffinity": affinity, "ports": ports});
        api.put("", "services", json!({"metadata": metadata, "spec": spec}));

        let labels = json!({"kubernetes.io/service-name": "web"});
        let endpoints: Vec<_> = pods.iter().map(|pod| json!({"addresses": [pod]})).collect();
        let slice = json!({
            "metadata": {"name": "web-1", "namespace": "ns", "labels": labels},
            "addressType": "IPv6", "ports": [{"name": "", "port": 8080}], "endpoints": endpoints
        });
        api.put("discovery.k8s.io", "endpointslices", slice);
    };

    let addresses = pods.each_ref().map(|(_, address)| *address);
    put("None", &addresses);

    let config = proxy::Config {
        pod_cidr: "10.244.0.0/16,fd00:244::/64".parse().unwrap(),
        service_cidr: "10.96.0.0/16,fd00:96::/112".parse().unwrap(),
        ..config(mode)
    };

    let distinct_backends =
        |probe: &dyn Fn() -> u8| -> BTreeSet<u8> { (0..30).map(|_| probe()).collect() };
    std::thread::scope(|threads| {
        let stop = CancellationToken::new();
        let ctx = daemon::Context::new(stop.clone());
        let channel = api.channel();
        let health = ctx.health.clone();

        // The thread inherits this network namespace.
        threads.spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(proxy::start(&config, channel, ctx)).unwrap();
        });

        let _stop = stop.drop_guard();
        eventually_blocking(SYNC_TIMEOUT, "the proxy has started", || {
            health.has_started().then_some(()).context("not started")
        })
        .unwrap();
        // The Service works over TCP, its NodePort and UDP, from the node and from a pod.
        // The userspace proxy opens its sockets one by one, and that of the NodePort last.
        eventually_blocking(SYNC_TIMEOUT, "the NodePort is served", || {
            Ok(TcpStream::connect("[fd00::1]:30080")?.read_exact(&mut [0])?)
        })
        .unwrap();
        eventually_blocking(SYNC_TIMEOUT, "IPv6 is served", || Ok(probe()?)).unwrap();

        let socket = UdpSocket::bind("[::]:0").unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket.send_to(b"?", (cluster_ip, 53)).unwrap();
        assert_eq!(socket.recv_from(&mut [0]).unwrap().1, (cluster_ip, 53).into());
        assert_eq!(distinct_backends(&|| probe().unwrap()), [5, 6].into(), "{}", rules());

        assert_eq!(
            distinct_backends(&|| pods[0].0.run(probe).unwrap()),
            [5, 6].into(),
            "{}",
            rules()
        );

        // Session affinity pins a client to one pod.
        put("ClientIP", &addresses);
        eventually_blocking(SYNC_TIMEOUT, "a client keeps its pod", || {
            let backends = distinct_backends(&|| probe().unwrap());
            ensure!(backends.len() == 1, "{backends:?}");
            Ok(())
        })
        .unwrap();
        put("None", &[]);

        let refused = std::io::ErrorKind::ConnectionRefused;
        eventually_blocking(SYNC_TIMEOUT, "connections are refused without endpoints", || {
            let result = probe();
            ensure!(result.as_ref().is_err_and(|error| error.kind() == refused), "{result:?}");
            Ok(())
        })
        .unwrap();
    });
}
