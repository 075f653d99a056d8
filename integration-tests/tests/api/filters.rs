//! The API server's filter chain: impersonation, authorization, deadlines and limits apply to gRPC
//! as they do to REST.
#![allow(clippy::disallowed_methods)] // Test code.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use daemon::Channel;
use daemon::net::tls::{ClientIdentity, ClientTls};
use http_body_util::{Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use integration_tests::apiservers::{ApiServers, REQUEST_TIMEOUT, WatchStream};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tower::ServiceExt as _;
use wire::apiserver as pb;
use wire::apiserver::node_client::NodeClient;
use wire::apiserver::objects_client::ObjectsClient;

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
const MAX_STREAMS_PER_CONNECTION: u32 = 1000;

/// Connects with the named client certificate, or anonymously.
fn connect(servers: &ApiServers, certificate: Option<&str>) -> Channel {
    let read = |file: &str| std::fs::read_to_string(servers.pki().join(file)).unwrap();
    let identity = certificate.map(|name| ClientIdentity {
        cert: read(&format!("{name}.crt")),
        key: read(&format!("{name}.key")),
    });
    let tls = ClientTls { ca: read("ca.crt"), identity, server_name: None };

    daemon::net::channel::connect(&format!("https://{}", servers.address(0)), Some(&tls)).unwrap()
}

fn key(resource: &str, namespace: &str, name: &str) -> Option<pb::Key> {
    let resource =
        pb::Resource { group: String::new(), version: "v1".into(), resource: resource.into() };
    Some(pb::Key { resource: Some(resource), namespace: namespace.into(), name: name.into() })
}

fn get_default_namespace() -> pb::GetRequest {
    pb::GetRequest { key: key("namespaces", "", "default"), ..Default::default() }
}

fn as_user<T>(user: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("impersonate-user", user.parse().unwrap());
    request
}

/// Grants `rule` to the user `name` in all namespaces.
async fn grant(servers: &ApiServers, name: &str, rule: serde_json::Value) {
    let admin = servers.rest(0).await.unwrap();
    let role = json!({"metadata": {"name": name}, "rules": [rule]});
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"kind": "ClusterRole", "name": name},
        "subjects": [{"kind": "User", "name": name}],
    });

    for (resource, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        let path = format!("/apis/rbac.authorization.k8s.io/v1/{resource}");
        let (code, body) = admin.request(Method::POST, &path, object.to_string()).await.unwrap();
        assert_eq!(code, 201, "{body}");
    }
}

/// Calls a gRPC method with an encoded message. Returns the status if the call fails at once.
async fn call_raw(channel: Channel, path: &str, message: &[u8]) -> Option<Status> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let body = Full::new(Bytes::from([&[0][..], &length, message].concat()));
    let request = Request::post(path).header("content-type", "application/grpc");

    let response = channel.oneshot(request.body(tonic::body::Body::new(body)).unwrap()).await;
    Status::from_header_map(response.unwrap().headers())
}

/// Sends a POST as admin whose body never arrives.
async fn send_stalled(
    servers: &ApiServers,
    path: &str,
    headers: &[(&str, &str)],
) -> Response<Incoming> {
    let stream = TokioIo::new(servers.target(0, "h2").unwrap().dial().await.unwrap());
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);

    let mut request = Request::post(format!("https://{}{path}", servers.address(0)));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }

    let body = StreamBody::new(futures::stream::pending::<Result<Frame<Bytes>, Infallible>>());
    let response = sender.send_request(request.body(body).unwrap());
    tokio::time::timeout(REQUEST_TIMEOUT, response).await.unwrap().unwrap()
}

#[tokio::test]
async fn grpc_call_runs_as_the_impersonated_user() {
    let servers = ApiServers::start(1).await.unwrap();
    let mut admin = ObjectsClient::new(connect(&servers, Some("admin")));

    let denied = admin.get(as_user("eve", get_default_namespace())).await.unwrap_err();
    assert!(denied.message().contains(r#"User "eve" cannot get"#), "{denied}");

    grant(
        &servers,
        "eve",
        json!({"apiGroups": [""], "resources": ["namespaces"], "verbs": ["get"]}),
    )
    .await;
    admin.get(as_user("eve", get_default_namespace())).await.unwrap();

    // Impersonation itself requires authorization.
    let mut anonymous = ObjectsClient::new(connect(&servers, None));
    let denied = anonymous.get(as_user("eve", get_default_namespace())).await.unwrap_err();
    assert!(denied.message().contains("cannot impersonate"), "{denied}");
}

#[tokio::test]
async fn in_process_channel_passes_through_the_filters() {
    let servers = ApiServers::start(1).await.unwrap();
    let store = format!("http://{}", servers.store_address());
    let store = daemon::net::channel::connect(&store, None).unwrap();

    let mut config =
        apiserver::Config { listen: servers.address(0).parse().unwrap(), ..Default::default() };
    config.tokens.key = Some(servers.pki().join("sa.key"));
    let ctx = daemon::Context::new(CancellationToken::new());
    let server = apiserver::open(&config, store, &Default::default(), &ctx).await.unwrap();

    let user = auth::User::authenticated("admin", &[auth::identity::MASTERS]);
    let mut admin = ObjectsClient::new(server.channel(user));
    let response = admin.get(get_default_namespace()).await.unwrap();
    assert!(response.metadata().contains_key("audit-id"));

    let denied = admin.get(as_user("eve", get_default_namespace())).await.unwrap_err();
    assert_eq!(denied.code(), Code::PermissionDenied);
}

#[tokio::test]
async fn oversized_batch_is_rejected_before_it_is_decoded() {
    const CREATE_MANY: &str = "/ironclad.api.v1.Objects/CreateMany";
    let servers = ApiServers::start(1).await.unwrap();

    // Empty items, and then one whose key has the wrong type, which a full decode would report.
    let batch = [&[0x0a, 0].repeat(20_000)[..], &[0x0a, 2, 0x08, 0]].concat();

    let status = call_raw(connect(&servers, None), CREATE_MANY, &batch).await.unwrap();
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");

    let status = call_raw(connect(&servers, Some("admin")), CREATE_MANY, &batch).await.unwrap();
    assert_eq!(status.message(), "a batch has at most 10000 items");
}

#[tokio::test]
async fn anonymous_grpc_message_must_be_small() {
    let servers = ApiServers::start(1).await.unwrap();
    let json = vec![b' '; 20 << 10].into();
    let create = pb::CreateRequest { key: key("pods", "default", ""), json, ..Default::default() };

    let status = ObjectsClient::new(connect(&servers, None)).create(create).await.unwrap_err();
    assert!(status.message().contains("limit is 16384"), "{status}");
}

#[tokio::test]
async fn stalled_anonymous_grpc_call_times_out() {
    let servers = ApiServers::start(1).await.unwrap();
    let headers = [
        ("content-type", "application/grpc"),
        ("impersonate-user", "system:anonymous"),
        ("grpc-timeout", "200m"),
    ];

    // A streaming call has no deadline, so it is rejected without waiting for its first message.
    for (method, expected) in
        [("Objects/Get", Code::DeadlineExceeded), ("Node/Exec", Code::PermissionDenied)]
    {
        let response =
            send_stalled(&servers, &format!("/ironclad.api.v1.{method}"), &headers).await;
        assert_eq!(Status::from_header_map(response.headers()).unwrap().code(), expected);
    }
}

#[tokio::test]
async fn timeout_parameter_ends_a_request_but_not_a_watch() {
    let servers = ApiServers::start(1).await.unwrap();
    let admin = servers.rest(0).await.unwrap();
    let watch_path = format!("{CONFIG_MAPS_PATH}?watch=1&timeout=1ms");
    let mut events = WatchStream::watch(&admin, &watch_path).await.unwrap();

    let path = format!("{CONFIG_MAPS_PATH}?timeout=200ms");
    let response = send_stalled(&servers, &path, &[("content-type", "application/json")]).await;
    assert_eq!(response.status(), 504);
    assert!(response.headers().contains_key("audit-id"));

    let object = json!({"metadata": {"name": "late"}}).to_string();
    admin.request(Method::POST, CONFIG_MAPS_PATH, object).await.unwrap();
    assert_eq!(events.next().await.unwrap()["object"]["metadata"]["name"], "late");

    let (code, _) = admin.request(Method::GET, "/version?timeout=soon", "").await.unwrap();
    assert_eq!(code, 400);
}

#[tokio::test]
async fn server_advertises_the_stream_limit() {
    const SETTINGS_MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
    let servers = ApiServers::start(1).await.unwrap();
    let mut stream = servers.target(0, "h2").unwrap().dial().await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();

    // The server's first frame is SETTINGS, with six bytes per setting (RFC 9113, section 6.5).
    let mut header = [0; 9];
    stream.read_exact(&mut header).await.unwrap();
    let mut settings = vec![0; usize::from(header[2])];
    stream.read_exact(&mut settings).await.unwrap();

    let limit = settings.chunks(6).find_map(|s| s.strip_prefix(&SETTINGS_MAX_CONCURRENT_STREAMS));
    assert_eq!(limit.unwrap(), MAX_STREAMS_PER_CONNECTION.to_be_bytes());
}

#[tokio::test]
async fn channel_holds_more_watches_than_one_connection_allows() {
    let servers = ApiServers::start(1).await.unwrap();
    let mut admin = ObjectsClient::new(connect(&servers, Some("admin")));

    let mut watches = Vec::new();
    for _ in 0..MAX_STREAMS_PER_CONNECTION + 10 {
        let request = pb::WatchRequest { key: key("pods", "default", ""), ..Default::default() };
        let watch = tokio::time::timeout(Duration::from_secs(20), admin.watch(request)).await;
        watches.push(watch.unwrap().unwrap());
    }

    admin.get(get_default_namespace()).await.unwrap();
}

#[tokio::test]
async fn anonymous_user_cannot_use_reflection() {
    let servers = ApiServers::start(1).await.unwrap();
    let list_services = b"\x3a\0";

    for version in ["v1", "v1alpha"] {
        let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        let status = call_raw(connect(&servers, None), &path, list_services).await;
        assert_eq!(status.map(|status| status.code()), Some(Code::PermissionDenied));
    }

    let health = call_raw(connect(&servers, None), "/grpc.health.v1.Health/Check", b"").await;
    assert!(health.is_none(), "{health:?}");
}

#[tokio::test]
async fn denial_does_not_reveal_whether_a_resource_exists() {
    let servers = ApiServers::start(1).await.unwrap();
    let mut anonymous = ObjectsClient::new(connect(&servers, None));
    let rest = servers.rest(0).await.unwrap().with_header("impersonate-user", "system:anonymous");

    let mut messages = Vec::new();
    for resource in ["pods", "nodes", "unicorns"] {
        let request = pb::GetRequest { key: key(resource, "default", "a"), ..Default::default() };
        let status = anonymous.get(request).await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied, "{status}");
        messages.push(status.message().replace(resource, "RESOURCE"));

        // No resource supports POST to a named object.
        let path = format!("/api/v1/namespaces/default/{resource}/a");
        assert_eq!(rest.request(Method::POST, &path, "").await.unwrap().0, 403, "{path}");
    }

    assert!(messages.iter().all(|message| *message == messages[0]), "{messages:#?}");
}

#[tokio::test]
async fn node_stats_permission_does_not_expose_the_pod_list() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let tokens = servers.pki().join("tokens.csv");
    std::fs::write(&tokens, "secret,monitor,1\n").unwrap();
    servers.settings.push(format!("tokens.file={}", tokens.display()));
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    servers.wait_until_ready(0).await.unwrap();

    grant(
        &servers,
        "monitor",
        json!({"apiGroups": [""], "resources": ["nodes/stats"], "verbs": ["get"]}),
    )
    .await;
    let channel = daemon::net::channel::with_bearer_token(connect(&servers, None), "secret");
    let mut monitor = NodeClient::new(channel.unwrap());

    // The node does not exist, so an authorized call fails with NOT_FOUND.
    for (page, expected) in [
        ("stats/summary", Code::NotFound),
        ("pods", Code::PermissionDenied),
        ("configz", Code::PermissionDenied),
    ] {
        let request =
            pb::StatsRequest { page: page.into(), node: "n".into(), ..Default::default() };
        assert_eq!(monitor.stats(request).await.unwrap_err().code(), expected, "{page}");
    }
}

#[tokio::test]
async fn exec_permission_alone_allows_no_other_user_and_no_file_access() {
    let mut servers = ApiServers::prepare(1).unwrap();
    let tokens = servers.pki().join("tokens.csv");
    std::fs::write(&tokens, "secret,support,1\n").unwrap();
    servers.settings.push(format!("tokens.file={}", tokens.display()));
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    servers.wait_until_ready(0).await.unwrap();

    let rule = json!({"apiGroups": [""], "resources": ["pods/exec"], "verbs": ["create"]});
    grant(&servers, "support", rule).await;
    let channel =
        daemon::net::channel::with_bearer_token(connect(&servers, None), "secret").unwrap();

    // The pod does not exist, so an authorized exec fails with NOT_FOUND.
    for (user, expected) in [("", Code::NotFound), ("root", Code::PermissionDenied)] {
        let start = pb::exec_input::Start {
            namespace: "default".into(),
            pod: "p".into(),
            user: user.into(),
            ..Default::default()
        };
        let input = pb::ExecInput { input: Some(pb::exec_input::Input::Start(start)) };
        let reply = NodeClient::new(channel.clone()).exec(futures::stream::iter([input])).await;
        assert_eq!(reply.unwrap_err().code(), expected, "{user}");
    }

    for method in ["Containers/InspectImage", "Containers/ReadFiles", "HostPorts/Check"] {
        let status = call_raw(channel.clone(), &format!("/ironclad.api.v1.{method}"), &[]).await;
        assert_eq!(status.unwrap().code(), Code::PermissionDenied, "{method}");
    }
}
