//! Tests of the running DNS server over loopback, with a fake API server.
#![allow(clippy::unwrap_used)] // The entire file is test code.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::ensure;
use daemon::Context;
use dns::Config;
use serde_json::{Value, json};
use testkit::fake_api::FakeApi;
use testkit::wait::eventually_within;
use tokio_util::sync::CancellationToken;

const TYPE_A: u16 = 1;
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ATTEMPTS: usize = 4;

/// The header fields and IPv4 addresses of a response.
#[derive(Debug, PartialEq)]
struct DnsResponse {
    rcode: u8,
    authoritative: bool,
    truncated: bool,
    answer_count: u16,
    addresses: Vec<[u8; 4]>,
}

fn encode_query(name: &str, record_type: u16) -> Vec<u8> {
    // Header: ID 0x1234, recursion desired, one question.
    let mut packet = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        packet.push(u8::try_from(label.len()).unwrap());
        packet.extend_from_slice(label.as_bytes());
    }

    packet.push(0);
    packet.extend_from_slice(&record_type.to_be_bytes());
    packet.extend_from_slice(&[0, 1]);
    packet
}

fn parse_response(packet: &[u8], query: &[u8]) -> DnsResponse {
    assert_eq!(packet[..2], query[..2], "the response must echo the query ID");
    let answer_count = u16::from_be_bytes([packet[6], packet[7]]);
    let mut addresses = Vec::new();
    let mut offset = query.len();

    for _ in 0..answer_count {
        // Skip the owner name, which ends with a zero byte or a two-byte compression pointer.
        while packet[offset] != 0 && packet[offset] & 0xc0 == 0 {
            offset += usize::from(packet[offset]) + 1;
        }

        offset += if packet[offset] == 0 { 1 } else { 2 };
        // The fixed fields are type (2 bytes), class (2), TTL (4) and data length (2).
        let record_type = u16::from_be_bytes([packet[offset], packet[offset + 1]]);
        let length = usize::from(u16::from_be_bytes([packet[offset + 8], packet[offset + 9]]));
        offset += 10;

        if record_type == TYPE_A {
            addresses.push(packet[offset..offset + 4].try_into().unwrap());
        }

        offset += length;
    }

    addresses.sort_unstable();
    DnsResponse {
        rcode: packet[3] & 15,
        authoritative: packet[2] & 4 != 0,
        truncated: packet[2] & 2 != 0,
        answer_count,
        addresses,
    }
}

fn query_udp(server: SocketAddr, name: &str, record_type: u16) -> DnsResponse {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();

    let query = encode_query(name, record_type);
    let mut buffer = [0; 2000];

    // Retry like a resolver, because a busy host may drop packets.
    for _ in 0..MAX_ATTEMPTS {
        socket.send_to(&query, server).unwrap();
        if let Ok(length) = socket.recv(&mut buffer) {
            return parse_response(&buffer[..length], &query);
        }
    }

    panic!("{name}: no answer");
}

fn query_tcp(server: SocketAddr, name: &str, record_type: u16) -> DnsResponse {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();

    let query = encode_query(name, record_type);
    stream.write_all(&u16::try_from(query.len()).unwrap().to_be_bytes()).unwrap();
    stream.write_all(&query).unwrap();

    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();

    let mut buffer = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut buffer).unwrap();
    parse_response(&buffer, &query)
}

/// Returns an address that is free for both UDP and TCP: the IP is this process's own, and the port
/// is below those that the kernel assigns.
fn free_address() -> SocketAddr {
    static NEXT_PORT: std::sync::atomic::AtomicU16 = std::sync::atomic::AtomicU16::new(15_300);

    let ip = std::net::Ipv4Addr::from(0x7f80_0000 | std::process::id());
    (ip, NEXT_PORT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)).into()
}

/// Starts an upstream resolver that maps every name to 192.0.2.7. It responds to each question only
/// once, to expose cache misses.
fn start_upstream() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 2000];
        let mut answered_questions = std::collections::HashSet::new();
        while let Ok((length, client)) = socket.recv_from(&mut buffer) {
            // Cut off the additional section, which follows the name, type and class.
            let end = 12 + buffer[12..length].iter().position(|b| *b == 0).unwrap() + 5;
            let mut packet = buffer[..end].to_vec();
            // Set the QR bit, ANCOUNT = 1 and ARCOUNT = 0, then append an A record with a TTL of 99
            // seconds.
            packet[2] |= 0x80;
            packet[7] = 1;
            packet[11] = 0;
            packet.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 99, 0, 4, 192, 0, 2, 7]);

            if answered_questions.insert(buffer[12..end].to_vec()) {
                socket.send_to(&packet, client).unwrap();
            }
        }
    });

    address
}

fn web_service(spec: Value) -> Value {
    json!({"metadata": {"name": "web", "namespace": "ns"}, "spec": spec})
}

fn web_endpoint_slice(count: u8) -> Value {
    let endpoints: Vec<Value> =
        (1..=count).map(|n| json!({"addresses": [format!("10.244.0.{n}")]})).collect();
    json!({
        "metadata": {"name": "web-1", "namespace": "ns", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "ports": [{"name": "http", "port": 80}], "endpoints": endpoints
    })
}

struct Running {
    api: FakeApi,
    server: SocketAddr,
    ctx: Context,
}

/// Starts a server that forwards to `upstream`, and waits until it accepts connections.
async fn start_server(upstream: Option<SocketAddr>) -> Running {
    let upstream = upstream.iter().map(ToString::to_string).collect();
    start_with(Config { upstream, resolv_conf: None, ..Config::default() }).await
}

async fn start_with(config: Config) -> Running {
    let api = FakeApi::new();
    api.put("", "namespaces", json!({"metadata": {"name": "ns"}}));
    api.put("", "services", web_service(json!({"clusterIP": "10.96.0.9"})));

    let server = free_address();
    let config = Config {
        listen: server,
        publish: false,
        stubs: vec![format!("Corp.example.={}", start_upstream())],
        ..config
    };

    let ctx = Context::new(CancellationToken::new());
    let channel = api.channel();
    let task_ctx = ctx.clone();
    ctx.tasks.spawn_critical("dns", async move { dns::start(&config, channel, task_ctx).await });

    let connect = async || Ok(tokio::net::TcpStream::connect(server).await?);
    eventually_within(TIMEOUT, "the server listens", connect).await.unwrap();
    Running { api, server, ctx }
}

/// Repeats a query on a blocking thread until the response satisfies `predicate`.
async fn query_until(
    server: SocketAddr,
    name: &'static str,
    predicate: impl Fn(&DnsResponse) -> bool,
) -> DnsResponse {
    eventually_within(Duration::from_secs(2), name, async || {
        let response = tokio::task::spawn_blocking(move || query_udp(server, name, TYPE_A)).await?;
        ensure!(predicate(&response), "{response:?}");
        Ok(response)
    })
    .await
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_track_services_and_endpoints() {
    let Running { api, server, ctx } = start_server(None).await;
    let name = "web.ns.svc.cluster.local";
    let response =
        query_until(server, "WEB.ns.svc.Cluster.local", |response| response.answer_count == 1)
            .await;
    assert_eq!((response.rcode, response.authoritative), (0, true));
    assert_eq!(response.addresses, [[10, 96, 0, 9]]);
    let missing = query_until(server, "no.ns.svc.cluster.local", |_| true).await;
    assert_eq!((missing.rcode, missing.authoritative), (3, true), "NXDOMAIN");
    let external = query_until(server, "example.org", |_| true).await;
    assert_eq!(external.rcode, 5, "REFUSED without upstream resolvers");

    // A headless Service resolves to its endpoints.
    api.put("", "services", web_service(json!({"clusterIP": "None"})));
    api.put("discovery.k8s.io", "endpointslices", web_endpoint_slice(2));
    let response = query_until(server, name, |response| response.answer_count == 2).await;
    assert_eq!(response.addresses, [[10, 244, 0, 1], [10, 244, 0, 2]]);

    // A response too large for UDP is truncated, but is complete over TCP.
    api.put("discovery.k8s.io", "endpointslices", web_endpoint_slice(60));
    query_until(server, name, |response| response.truncated).await;
    let complete =
        tokio::task::spawn_blocking(move || query_tcp(server, name, TYPE_A)).await.unwrap();
    assert_eq!(complete.addresses.len(), 60);

    ctx.shutdown.cancel();
    ctx.tasks.join().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_names_are_forwarded_and_cached() {
    let Running { api, server, ctx } = start_server(Some(start_upstream())).await;
    let response = query_until(server, "example.org", |_| true).await;
    assert_eq!((response.rcode, response.authoritative), (0, false));
    assert_eq!(response.addresses, [[192, 0, 2, 7]]);

    let alias = json!({"type": "ExternalName", "externalName": "example.org"});
    api.put("", "services", web_service(alias));
    let response =
        query_until(server, "web.ns.svc.cluster.local", |response| response.answer_count == 2)
            .await;
    assert_eq!(
        response.addresses,
        [[192, 0, 2, 7]],
        "the CNAME target must be served from the cache"
    );

    ctx.shutdown.cancel();
    ctx.tasks.join().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stub_resolver_serves_only_its_domain() {
    let Running { api: _api, server, ctx } = start_server(None).await;
    assert_eq!(query_until(server, "a.b.corp.example", |_| true).await.addresses, [[192, 0, 2, 7]]);
    assert_eq!(query_until(server, "notcorp.example", |_| true).await.rcode, 5, "refused");
    ctx.shutdown.cancel();
    ctx.tasks.join().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upstreams_follow_resolv_conf() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("resolv.conf");
    let resolv_conf = Some(path.clone());
    let Running { api: _api, server, ctx } =
        start_with(Config { resolv_conf, ..Config::default() }).await;
    assert_eq!(query_until(server, "example.org", |_| true).await.rcode, 5, "refused");

    // The file appears, and later loses its name server. The cached response must go with it.
    for (reloads, text, rcode) in
        [(1, format!("nameserver {}\n", start_upstream()), 0), (2, String::new(), 5)]
    {
        std::fs::write(&path, text).unwrap();
        eventually_within(2 * TIMEOUT, "the file is reloaded", async || {
            let metrics = ctx.metrics.render();
            ensure!(
                metrics.contains(&format!("dns_upstream_reloads_total {reloads}")),
                "{metrics}"
            );
            Ok(())
        })
        .await
        .unwrap();
        query_until(server, "example.org", |response| response.rcode == rcode).await;
    }

    ctx.shutdown.cancel();
    ctx.tasks.join().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_query_gets_a_format_error() {
    let Running { api: _api, server, ctx } = start_server(None).await;
    let query = encode_query("example.org", TYPE_A);
    let client = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.send_to(&query[..14], server).await.unwrap();

    let mut buffer = [0; 512];
    let length = tokio::time::timeout(TIMEOUT, client.recv(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(parse_response(&buffer[..length], &query).rcode, 1, "FORMERR");
    ctx.shutdown.cancel();
}

/// Kills a process when the test ends.
struct KillOnDrop(String);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("kill -KILL {}", self.0)]).stderr(Stdio::null());
        let _may_have_exited = command.status();
    }
}

/// Receives `sd_notify` messages in a thread, because a sender blocks after a few unread ones.
fn receive_notifications(path: &Path) -> mpsc::Receiver<String> {
    let socket = UnixDatagram::bind(path).unwrap();
    let (sender, receiver) = mpsc::channel();

    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok(length) = socket.recv(&mut buffer) {
            let _test_has_ended =
                sender.send(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
    });
    receiver
}

/// Plays the part of systemd for real processes, which have a saved zone and no API server.
#[test]
fn reload_replaces_the_process_and_finishes_its_forwarded_query() {
    let dir = tempfile::tempdir().unwrap();
    let zone_file = dir.path().join("zone.json");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let config = Config { zone_file: Some(zone_file.clone()), ..Config::default() };
        let Running { ctx, .. } = start_with(config).await;
        ctx.shutdown.cancel();
        ctx.tasks.join().await.unwrap();
    });

    let notify_socket = dir.path().join("notify");
    let notifications = receive_notifications(&notify_socket);
    let wait_for_notification = |prefix: &str| loop {
        let message = notifications.recv_timeout(4 * TIMEOUT).unwrap();
        assert!(!message.starts_with("STOPPING"), "systemd would stop the unit");

        if let Some(value) = message.strip_prefix(prefix) {
            return value.trim().to_owned();
        }
    };

    let server = free_address();
    let upstream = UdpSocket::bind("127.0.0.1:0").unwrap();
    upstream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let name = format!("ironclad-dns-test-{}", server.port());
    let settings = [
        "server=https://127.0.0.1:1".to_owned(),
        concat!("tls.ca=", env!("CARGO_MANIFEST_DIR"), "/../ingress/tests/shop.crt").to_owned(),
        "publish=false".to_owned(),
        format!("listen={server}"),
        format!("health.listen={}", free_address()),
        format!("metrics_listen={}", free_address()),
        format!("upstream={}", upstream.local_addr().unwrap()),
        format!("zone_file={}", zone_file.display()),
    ];
    let dns_command = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ironclad-dns"));
        command.args(["--handover", name.as_str()]).env("NOTIFY_SOCKET", &notify_socket);
        command.args(settings.iter().map(|setting| format!("--set={setting}")));
        command
    };

    let mut old = dns_command().env("WATCHDOG_USEC", "200000").spawn().unwrap();
    let old_pid = KillOnDrop(old.id().to_string());
    wait_for_notification("READY=1");

    // A copy that cannot start leaves the old process alone.
    let reload = |arguments: &[&str]| {
        dns_command()
            .arg("--background")
            .args(arguments)
            .env("MAINPID", &old_pid.0)
            .status()
            .unwrap()
    };
    assert!(!reload(&["--set=tls.ca=/no/such/file"]).success());

    let client = UdpSocket::bind("127.0.0.1:0").unwrap();
    client.set_read_timeout(Some(4 * TIMEOUT)).unwrap();
    client.send_to(&encode_query("example.org", TYPE_A), server).unwrap();
    let mut forwarded = [0; 512];
    let (length, forwarder) = upstream.recv_from(&mut forwarded).unwrap();

    assert!(reload(&[]).success());
    let new_pid = KillOnDrop(wait_for_notification("MAINPID="));
    let current = runtime.block_on(daemon::handover::current_instance(&name));
    assert_eq!(current.unwrap().to_string(), new_pid.0);

    // On a slow host the old process has given up on the upstream resolver, but it still responds.
    forwarded[2] |= 0x80;
    upstream.send_to(&forwarded[..length], forwarder).unwrap();
    client.recv(&mut [0; 512]).unwrap();

    assert!(old.wait().unwrap().success());
    assert!(notifications.try_iter().all(|message| !message.starts_with("STOPPING")));

    // Only the first process was given the watchdog's timeout.
    for _ in 0..3 {
        wait_for_notification("WATCHDOG=1");
    }
    assert_eq!(query_udp(server, "web.ns.svc.cluster.local", TYPE_A).addresses, [[10, 96, 0, 9]]);
}
