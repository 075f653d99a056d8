//! Connections that race with proxy updates: before a new Service or a pod's death is known.

use std::io::{ErrorKind, Read as _, Result, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::mpsc::{TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use proxy::ProxyMode;
use proxy::model::{Cidr, Frontend, Masquerade, Protocol, ServiceEndpoint, ServiceModel};

use super::netns::{Netns, TIMEOUT, ip, probe};
use super::{CLIENT, CLUSTER_IP, NODE, TestProxy, model, rules};

/// Long enough for every client to send its first packet.
const SETTLE_TIME: Duration = Duration::from_millis(100);

/// Starts ten concurrent clients in the caller's network namespace.
fn spawn_clients(address: Ipv4Addr, port: u16) -> Vec<JoinHandle<Result<(u8, Ipv4Addr)>>> {
    (0..10).map(|_| std::thread::spawn(move || probe(address, port))).collect()
}

fn assert_all_succeed<T>(pending: impl IntoIterator<Item = JoinHandle<Result<T>>>) {
    for client in pending {
        client.join().unwrap().unwrap_or_else(|error| panic!("{error}\n{}", rules()));
    }
}

/// Connections to a Service that is not programmed yet succeed once it is.
pub(super) fn new_service(mode: ProxyMode) {
    // In userspace mode the host owns the whole Service CIDR and rejects them.
    if mode == ProxyMode::Userspace {
        return;
    }

    let five = Netns::new([10, 244, 0, 5].into());
    let pod = Netns::new([10, 244, 0, 8].into());
    let target = five.serve();
    let mut test_proxy = TestProxy::new(mode);
    test_proxy.set(ServiceModel::default());

    let start_connection = || {
        let request =
            || TcpStream::connect_timeout(&(CLUSTER_IP, 80).into(), 10 * TIMEOUT).map(drop);
        std::thread::spawn(request)
    };

    let pending = [start_connection(), pod.run(start_connection)];
    std::thread::sleep(SETTLE_TIME);
    test_proxy.set(model(&[&target], None, Masquerade::Always));
    assert_all_succeed(pending);
}

/// A connection that was opened before the proxy had any rules succeeds once it has.
pub(super) fn before_first_sync() {
    let five = Netns::new([10, 244, 0, 5].into());
    let target = five.serve();
    let mut test_proxy = TestProxy::new(ProxyMode::Nftables);

    // Any stateful rule turns conntrack on, as the table of NetworkPolicies does on a node.
    let tracking = "add table ip host; add chain ip host out { type filter hook output priority 0; }; \
                    add rule ip host out ct state new counter";
    assert!(std::process::Command::new("nft").arg(tracking).status().unwrap().success());

    let request = || TcpStream::connect_timeout(&(CLUSTER_IP, 80).into(), 5 * TIMEOUT).map(drop);
    let pending = std::thread::spawn(request);
    std::thread::sleep(SETTLE_TIME);
    test_proxy.set(model(&[&target], None, Masquerade::Always));
    assert_all_succeed([pending]);
}

/// While the first Service is programmed, established connections stay up and source ranges are
/// never bypassed.
pub(super) fn first_service(mode: ProxyMode) {
    let five = Netns::new([10, 244, 0, 5].into());
    let blocked_client = Netns::new(CLIENT);
    let target = five.serve();
    let mut test_proxy = TestProxy::new(mode);
    let mut limited = model(&[&target], None, Masquerade::Always);
    let port = limited.frontends.get_mut(&Frontend::NodePort(Protocol::Tcp, 30080)).unwrap();

    port.source_ranges = vec![Cidr { base: NODE, prefix: 32 }];
    let start_connecting = || {
        let (stop, stopped) = channel::<()>();
        let connector = std::thread::spawn(move || {
            let is_running = || stopped.try_recv() == Err(TryRecvError::Empty);
            let connect = || TcpStream::connect_timeout(&(NODE, 30080).into(), SETTLE_TIME).ok();
            let tries = std::iter::from_fn(|| is_running().then(connect));
            tries.flatten().take(20).collect::<Vec<_>>()
        });
        (stop, connector)
    };

    // An allowed and a blocked client connect in a loop while the Service is programmed.
    let clients = [start_connecting(), blocked_client.run(start_connecting)];
    test_proxy.set(limited);
    std::thread::sleep(SETTLE_TIME);

    let exchange = |mut stream: TcpStream| {
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"x")?;
        stream.read_exact(&mut [0; 6])
    };

    let [allowed, blocked] = clients.map(|(stop, connector)| {
        drop(stop);
        connector.join().unwrap().into_iter().map(exchange).collect::<Vec<_>>()
    });
    assert!(allowed.iter().all(Result::is_ok), "{allowed:?}");

    // The userspace proxy must accept a connection to see its source.
    let is_closed = |result: &Result<()>| result.is_err() && mode == ProxyMode::Userspace;
    assert!(blocked.iter().all(is_closed), "{blocked:?}");
}

/// Connections to a pod that no longer listens are retried on another.
pub(super) fn dead_pod(mode: ProxyMode) {
    // IPVS passes the reset on to the client.
    if mode == ProxyMode::Ipvs {
        return;
    }

    let five = Netns::new([10, 244, 0, 5].into());
    let six = Netns::new([10, 244, 0, 6].into());
    let client = Netns::new(CLIENT);
    let pod = Netns::new([10, 244, 0, 8].into());
    let alive = five.serve();
    let dead = ServiceEndpoint { address: six.address, port: 8080 };
    let mut test_proxy = TestProxy::new(mode);

    test_proxy.set(model(&[&alive, &dead], None, Masquerade::Always));
    let mut pending = spawn_clients(CLUSTER_IP, 80);
    pending.extend(pod.run(|| spawn_clients(CLUSTER_IP, 80)));
    pending.extend(client.run(|| spawn_clients(NODE, 30080)));
    std::thread::sleep(SETTLE_TIME);
    test_proxy.set(model(&[&alive], None, Masquerade::Always));
    assert_all_succeed(pending);
}

/// An ICMP error is also retried once. A persistent refusal is reported, at once if there is no
/// other endpoint.
pub(super) fn retry_limits() {
    let six = Netns::new([10, 244, 0, 6].into());
    let client = Netns::new(CLIENT);
    let dead = ServiceEndpoint { address: six.address, port: 8080 };
    let mut test_proxy = TestProxy::new(ProxyMode::Nftables);
    for (pods, expect_retry) in [(&[&dead, &dead][..], true), (&[&dead], false)] {
        test_proxy.set(model(pods, None, Masquerade::Always));
        let started_at = Instant::now();
        assert_eq!(probe(CLUSTER_IP, 80).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        assert_eq!(started_at.elapsed() > Duration::from_millis(900), expect_retry, "{}", rules());
    }

    // An ICMP error that clears before the retry is not visible to the client.
    let alive = six.serve();
    test_proxy.set(model(&[&alive, &alive], None, Masquerade::Always));
    let nft = |command: &'static str| {
        six.run(move || std::process::Command::new("nft").arg(command).status().unwrap());
    };
    nft(
        "add table ip t; add chain ip t c { type filter hook input priority 0; }; add rule ip t c reject with icmp type net-unreachable",
    );
    let pending = client.run(|| vec![std::thread::spawn(|| probe(NODE, 30080))]);
    std::thread::sleep(SETTLE_TIME);
    nft("delete table ip t");
    assert_all_succeed(pending);
}

/// Connections waiting on an unresponsive pod move to another when it is removed.
pub(super) fn silent_pod() {
    let five = Netns::new([10, 244, 0, 5].into());
    let six = Netns::new([10, 244, 0, 6].into());
    let alive = five.serve();
    let silent = six.serve();
    six.run(|| ip("route del default"));

    let mut test_proxy = TestProxy::new(ProxyMode::Nftables);
    test_proxy.set(model(&[&silent], None, Masquerade::Never));

    let pending = Netns::new(CLIENT).run(|| spawn_clients(NODE, 30080));
    std::thread::sleep(SETTLE_TIME);
    test_proxy.set(model(&[&alive], None, Masquerade::Never));
    assert_all_succeed(pending);
}
