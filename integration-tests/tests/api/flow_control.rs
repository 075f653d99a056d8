//! API Priority and Fairness, and the limit on unauthenticated connections.
#![allow(clippy::disallowed_methods, clippy::print_stdout)] // Test code.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt as _;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::Request;
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use integration_tests::apiservers::ApiServers;
use serde_json::{Value, json};
use testkit::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::api::auth_backend::start_with;
use crate::api::frontends::{Call, Caller, Frontend};

const FLOW_SCHEMAS: &str = "flowcontrol.apiserver.k8s.io/v1/flowschemas";
const PRIORITY_LEVELS: &str = "flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
const LEASES: &str = "coordination.k8s.io/v1/leases";

/// A flood has more requests than the server has seats.
const FLOOD_CONNECTIONS: usize = 10;
const FLOOD_STREAMS: usize = 70;

/// How many requests each bystander sends during a flood, per front end. On a slow host, it
/// stops after [`MAX_BYSTANDER_TIME`].
const BYSTANDER_ROUNDS: usize = 50;
const MAX_BYSTANDER_TIME: Duration = Duration::from_secs(4);

/// Leader election gives up after this long.
const MAX_BYSTANDER_LATENCY: Duration = Duration::from_secs(10);

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn service_account(admin: &Caller, namespace: &str) -> Caller {
    admin.impersonate(&format!("system:serviceaccount:{namespace}:default"), &[])
}

async fn create(admin: &Caller, resource: &str, namespace: &str, object: &Value) -> Value {
    admin.send(Frontend::Rest, &Call::create(resource, namespace, object)).await.ok()
}

async fn get_text(caller: &Caller, path: &str) -> String {
    let response = caller.open(Request::get(path).body(Bytes::new()).unwrap()).await;
    assert_eq!(response.status(), 200, "{path}");
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().into()).unwrap()
}

/// Waits until a series of the priority level `level` has a value above zero.
async fn wait_for_metric(admin: &Caller, name: &str, level: &str) {
    let name = format!("apiserver_flowcontrol_{name}{{");
    let label = format!("priority_level=\"{level}\"");

    let is_positive = async || {
        let metrics = get_text(admin, "/metrics").await;
        let series: Vec<_> =
            metrics.lines().filter(|l| l.starts_with(&name) && l.contains(&label)).collect();
        let value = |line: &&str| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap();
        anyhow::ensure!(series.iter().map(value).any(|value| value > 0.0), "{series:?}");
        Ok(())
    };
    eventually(&name, is_positive).await.unwrap();
}

/// Starts a server with the tenants `noisy` and `quiet`, which may write ConfigMaps, and the Leases
/// of a node and a leader.
async fn start_with_tenants() -> (ApiServers, Caller) {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = Caller::admin(&servers).await;

    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["*"]}]);
    admin.grant(json!({"kind": "Group", "name": "system:serviceaccounts"}), rules).await;
    for namespace in ["noisy", "quiet"] {
        create(&admin, "v1/namespaces", "", &named(namespace)).await;
    }

    create(&admin, LEASES, "kube-node-lease", &named("n1")).await;
    create(&admin, LEASES, "kube-system", &named("kube-scheduler")).await;
    (servers, admin)
}

/// Checks that a node, a leader and the tenant `quiet` can write, and prints their latencies.
async fn assert_bystanders_are_served(admin: &Caller, scenario: &str) {
    let config_map = json!({"metadata": {"generateName": "quiet-"}});

    let node = admin.impersonate("system:node:n1", &["system:nodes"]);
    let leader = admin.impersonate("system:kube-scheduler", &[]);
    let tenant = service_account(admin, "quiet");

    for (bystander, caller, lease) in [
        ("node heartbeat", node, Some(("kube-node-lease", "n1"))),
        ("leader lease", leader, Some(("kube-system", "kube-scheduler"))),
        ("other tenant", tenant, None),
    ] {
        let mut latencies = Vec::new();
        let deadline = Instant::now() + MAX_BYSTANDER_TIME;

        for frontend in Frontend::ALL.repeat(BYSTANDER_ROUNDS) {
            if latencies.len() >= Frontend::ALL.len() && Instant::now() > deadline {
                break;
            }

            let call = match lease {
                None => Call::create("v1/configmaps", "quiet", &config_map),
                Some((namespace, name)) => {
                    let call = Call::get(LEASES, namespace, name);
                    let mut lease = caller.send(frontend, &call).await.ok();
                    lease["spec"] = json!({"leaseTransitions": latencies.len()});
                    Call::update(LEASES, namespace, &lease)
                }
            };

            let started = Instant::now();
            let reply = caller.send(frontend, &call).await;
            let latency = started.elapsed();
            assert_eq!(reply.code, 200, "{bystander} {frontend:?}: {}", reply.body);
            assert!(latency < MAX_BYSTANDER_LATENCY, "{bystander} {frontend:?}: {latency:?}");
            latencies.push(latency);
        }

        latencies.sort();
        let percentile = |percent: usize| latencies[(latencies.len() * percent).div_ceil(100) - 1];
        println!("{scenario}: {bystander}: p50 {:.1?}, p99 {:.1?}", percentile(50), percentile(99));
    }
}

/// Sends `call` from the tenant `noisy` on many streams, again and again until the set is dropped.
async fn flood(servers: &ApiServers, call: &Call) -> JoinSet<()> {
    let mut streams = JoinSet::new();

    for frontend in Frontend::ALL.repeat(FLOOD_CONNECTIONS / 2) {
        let tenant = service_account(&Caller::admin(servers).await, "noisy");
        for _ in 0..FLOOD_STREAMS {
            let tenant = tenant.clone();
            let call = call.clone();
            streams.spawn(async move {
                loop {
                    let response = tenant.open(call.to_request(frontend)).await;
                    if response.headers().contains_key("retry-after") {
                        tokio::time::sleep(Duration::from_secs(1)).await;
                    }
                    let _body = response.into_body().collect().await;
                }
            });
        }
    }

    streams
}

#[tokio::test]
async fn responses_name_their_flow_schema_and_priority_level() {
    let (_servers, admin) = start_with_tenants().await;
    let node = admin.impersonate("system:node:n1", &["system:nodes"]);
    let scheduler = admin.impersonate("system:kube-scheduler", &[]);
    let tenant = service_account(&admin, "quiet");
    let user = admin.impersonate("alice", &[]);

    let pods = Call::list("v1/pods", "");
    let node_lease = Call::get(LEASES, "kube-node-lease", "n1");
    let leader_lease = Call::get(LEASES, "kube-system", "kube-scheduler");

    for (caller, call, schema, level) in [
        (&admin, &pods, "exempt", "exempt"),
        (&node, &node_lease, "system-node-high", "node-high"),
        (&node, &pods, "system-nodes", "system"),
        (&scheduler, &leader_lease, "system-leader-election", "leader-election"),
        (&scheduler, &pods, "kube-scheduler", "workload-high"),
        (&tenant, &pods, "service-accounts", "workload-low"),
        (&user, &pods, "global-default", "global-default"),
    ] {
        for (header, object) in [
            ("x-kubernetes-pf-flowschema-uid", Call::get(FLOW_SCHEMAS, "", schema)),
            ("x-kubernetes-pf-prioritylevel-uid", Call::get(PRIORITY_LEVELS, "", level)),
        ] {
            let object = admin.send(Frontend::Rest, &object).await.ok();
            for frontend in Frontend::ALL {
                let reply = caller.send(frontend, call).await;
                let uid = reply.headers[header].to_str().unwrap();
                assert_eq!(uid, object["metadata"]["uid"], "{frontend:?} {schema} {header}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_bodies_do_not_block_other_clients() {
    let (servers, admin) = start_with_tenants().await;
    let review = Call::create("authorization.k8s.io/v1/selfsubjectaccessreviews", "", &json!({}));
    let mut requests = JoinSet::new();

    for frontend in Frontend::ALL.repeat(FLOOD_CONNECTIONS / 2) {
        let stream = TokioIo::new(servers.target(0, "h2").unwrap().dial().await.unwrap());
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);

        for _ in 0..FLOOD_STREAMS {
            // The start of a gRPC message of 1 MiB. To REST, it is the start of any body.
            let start = Bytes::from([&[0, 0, 0x10, 0, 0][..], &[b' '; 8 << 10]].concat());
            let frames = futures::stream::iter([Ok::<_, Infallible>(Frame::data(start))]);
            let body = StreamBody::new(frames.chain(futures::stream::pending()));

            let mut request = review.to_request(frontend).map(|_| body);
            let uri = format!("https://{}{}", servers.address(0), request.uri());
            *request.uri_mut() = uri.parse().unwrap();
            let user = "system:serviceaccount:noisy:default".parse().unwrap();
            request.headers_mut().insert("impersonate-user", user);

            sender.ready().await.unwrap();
            requests.spawn(sender.send_request(request));
        }
    }

    wait_for_metric(&admin, "current_body_bytes", "workload-low").await;
    assert_bystanders_are_served(&admin, "unfinished bodies").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_webhook_of_one_tenant_does_not_block_other_clients() {
    let (servers, admin) = start_with_tenants().await;
    let _silent = install_silent_webhook(&admin).await;

    let _flood = flood(&servers, &Call::create("v1/configmaps", "noisy", &named("a"))).await;
    wait_for_metric(&admin, "current_inqueue_requests", "workload-low").await;
    assert_bystanders_are_served(&admin, "silent webhook").await;

    let waiting = get_text(&admin, "/debug/api_priority_and_fairness/dump_requests").await;
    assert!(waiting.contains("system:serviceaccount:noisy:default"), "{waiting}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_flood_of_one_tenant_does_not_starve_other_clients() {
    let (servers, admin) = start_with_tenants().await;
    for index in 0..20 {
        let mut config_map = named(&format!("large-{index}"));
        config_map["data"] = json!({"text": "x".repeat(20_000)});
        create(&admin, "v1/configmaps", "noisy", &config_map).await;
    }

    let _flood = flood(&servers, &Call::list("v1/configmaps", "noisy")).await;
    wait_for_metric(&admin, "current_inqueue_requests", "workload-low").await;
    assert_bystanders_are_served(&admin, "list flood").await;
}

/// Adds a webhook for the ConfigMaps of `noisy`, whose server is the returned listener.
async fn install_silent_webhook(admin: &Caller) -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();

    let mut configuration = named("silent");
    configuration["webhooks"] = json!([{
        "name": "silent.example.com",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "timeoutSeconds": 30,
        "clientConfig": {"url": format!("https://{}/", listener.local_addr().unwrap())},
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "noisy"}},
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
    }]);
    let resource = "admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    create(admin, resource, "", &configuration).await;

    listener
}

#[tokio::test]
async fn full_priority_level_rejects_with_retry_after() {
    let (_servers, admin) = start_with_tenants().await;
    let _silent = install_silent_webhook(&admin).await;

    let mut level = named("narrow");
    level["spec"] = json!({"type": "Limited", "limited": {
        "nominalConcurrencyShares": 1, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"},
    }});
    create(&admin, PRIORITY_LEVELS, "", &level).await;

    let mut schema = named("noisy");
    schema["spec"] = json!({
        "priorityLevelConfiguration": {"name": "narrow"},
        "matchingPrecedence": 1000,
        "rules": [{
            "subjects": [{"kind": "Group", "group": {"name": "system:serviceaccounts:noisy"}}],
            "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"]}],
        }],
    });
    create(&admin, FLOW_SCHEMAS, "", &schema).await;

    let tenant = service_account(&admin, "noisy");
    let list = Call::list("v1/configmaps", "noisy");
    let is_applied = async || {
        tenant.send(Frontend::Rest, &list).await.ok();
        let metrics = get_text(&admin, "/metrics").await;
        anyhow::ensure!(metrics.contains("flow_schema=\"noisy\""), "the FlowSchema is not active");
        Ok(())
    };
    eventually("the FlowSchema applies", is_applied).await.unwrap();

    let mut blocked = JoinSet::new();
    for _ in 0..10 {
        let tenant = tenant.clone();
        let call = Call::create("v1/configmaps", "noisy", &named("a"));
        blocked.spawn(async move { tenant.send(Frontend::Rest, &call).await });
    }
    wait_for_metric(&admin, "rejected_requests_total", "narrow").await;

    for frontend in Frontend::ALL {
        let is_rejected = async || {
            let reply = tenant.send(frontend, &list).await;
            anyhow::ensure!(reply.code == 429, "{}", reply.code);
            Ok(reply)
        };
        let reply = eventually("the level is full", is_rejected).await.unwrap();
        assert!(reply.headers.contains_key("retry-after"), "{frontend:?}");
    }

    // The seats return when their clients disconnect.
    drop(blocked);
    let is_served = async || {
        anyhow::ensure!(tenant.send(Frontend::Grpc, &list).await.code == 200, "still rejected");
        Ok(())
    };
    eventually("the seats are free", is_served).await.unwrap();
}

#[tokio::test]
async fn connections_without_a_request_time_out() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let health =
        std::net::SocketAddr::from(([127, 0, 0, 1], integration_tests::ports::reserve().unwrap()));
    let listen = format!("health.listen={health}");
    start_with(&mut servers, &[&listen, "connections.first_request_timeout_s=1"]).await;

    // Plain HTTP has no handshake that could time out.
    for sent in ["", "PRI * HT", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "GET / HTTP/1.1\r\n"] {
        let mut stream = TcpStream::connect(health).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();

        let mut received = Vec::new();
        let closed =
            tokio::time::timeout(Duration::from_secs(10), stream.read_to_end(&mut received));
        assert!(closed.await.is_ok(), "still open after {sent:?}");
    }
}

#[tokio::test]
async fn unauthenticated_connections_displace_only_each_other() {
    let mut servers = ApiServers::prepare(1).unwrap();
    start_with(&mut servers, &["flow_control.max_unauthenticated_connections=10"]).await;
    let namespaces = Call::list("v1/namespaces", "");

    let earlier = Caller::admin(&servers).await;
    earlier.send(Frontend::Rest, &namespaces).await.ok();

    let mut idle = Vec::new();
    for _ in 0..50 {
        idle.push(TcpStream::connect(servers.address(0)).await.unwrap());
    }

    // This is sooner than the TLS handshake would time out.
    let mut buffer = [0];
    let read = tokio::time::timeout(Duration::from_secs(3), idle[0].read(&mut buffer)).await;
    assert_eq!(read.expect("the oldest connection is closed").unwrap_or(0), 0);

    let later = Caller::admin(&servers).await;
    for frontend in Frontend::ALL {
        earlier.send(frontend, &namespaces).await.ok();
        later.send(frontend, &namespaces).await.ok();
    }
}

#[tokio::test]
async fn watches_are_limited_per_user() {
    let mut servers = ApiServers::prepare(1).unwrap();
    start_with(&mut servers, &["flow_control.watch_mib_per_user=1"]).await;
    let admin = Caller::admin(&servers).await;
    let rules = json!([{"apiGroups": [""], "resources": ["podtemplates"], "verbs": ["watch"]}]);
    admin.grant(json!({"kind": "Group", "name": "system:serviceaccounts"}), rules).await;

    let call = Call::watch("v1/podtemplates", "default");
    let noisy = service_account(&admin, "noisy");
    let quiet = service_account(&admin, "quiet");

    // Each costs 16 KiB, and a quarter of the limit is left for events.
    let mut watches = Vec::new();
    for _ in 0..48 {
        watches.push(noisy.open(call.to_request(Frontend::Rest)).await);
    }
    assert!(watches.iter().all(|watch| watch.status() == 200));

    for frontend in Frontend::ALL {
        for (caller, is_rejected) in [(&noisy, true), (&quiet, false)] {
            let response = caller.open(call.to_request(frontend)).await;
            assert_eq!(response.headers().contains_key("retry-after"), is_rejected, "{frontend:?}");
        }
    }
}

#[tokio::test]
async fn grpc_streams_are_charged_for_their_messages() {
    let (servers, admin) = start_with_tenants().await;
    let stream = TokioIo::new(servers.target(0, "h2").unwrap().dial().await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);

    // The start of a message of 1 MiB.
    let start = Frame::data(Bytes::from_static(&[0, 0, 0x10, 0, 0]));
    let frames = futures::stream::iter([Ok::<_, Infallible>(start)]);
    let request =
        Request::post(format!("https://{}/ironclad.api.v1.Node/Exec", servers.address(0)))
            .header("content-type", "application/grpc")
            .header("impersonate-user", "system:serviceaccount:noisy:default")
            .body(StreamBody::new(frames.chain(futures::stream::pending())));

    let _call = sender.send_request(request.unwrap());
    wait_for_metric(&admin, "current_body_bytes", "workload-low").await;
}
