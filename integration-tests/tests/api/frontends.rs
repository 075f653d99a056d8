//! Sends the same call over REST or gRPC, so that one table of cases tests both front ends.
#![allow(clippy::disallowed_methods)] // Test code.

use std::sync::Arc;

use bytes::Bytes;
use daemon::net::http_client::{ServerVerification, client_tls_config};
use daemon::net::tls::{ClientIdentity, ClientTls};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper::{HeaderMap, Method, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use integration_tests::apiservers::ApiServers;
use prost::Message as _;
use serde_json::{Value, json};
use wire::apiserver as pb;

/// The size of the compression flag and the length that precede a gRPC message.
const GRPC_HEADER_BYTES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Frontend {
    Rest,
    Grpc,
}

impl Frontend {
    pub(crate) const ALL: [Self; 2] = [Self::Rest, Self::Grpc];

    /// Returns a word that makes the names of a test's objects unique.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Rest => "rest",
            Self::Grpc => "grpc",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verb {
    Get,
    List,
    Watch,
    Create,
    Update,
    MergePatch,
    Delete,
}

/// An API operation. Its resource has the form `v1/pods`, `v1/pods/eviction` or
/// `apps/v1/deployments`.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    verb: Verb,
    resource: pb::Resource,
    subresource: String,
    namespace: String,
    name: String,
    labels: String,
    body: Bytes,
}

impl Call {
    fn new(verb: Verb, resource: &str, namespace: &str, name: &str) -> Self {
        let mut parts: Vec<&str> = resource.split('/').collect();
        if parts[0] == "v1" {
            parts.insert(0, "");
        }

        Self {
            verb,
            resource: pb::Resource {
                group: parts[0].into(),
                version: parts[1].into(),
                resource: parts[2].into(),
            },
            subresource: parts.get(3).copied().unwrap_or_default().into(),
            namespace: namespace.into(),
            name: name.into(),
            labels: String::new(),
            body: Bytes::new(),
        }
    }

    fn with_body(self, body: &Value) -> Self {
        Self { body: body.to_string().into(), ..self }
    }

    /// Sets the label selector of a list.
    pub(crate) fn with_labels(self, selector: &str) -> Self {
        Self { labels: selector.into(), ..self }
    }

    pub(crate) fn get(resource: &str, namespace: &str, name: &str) -> Self {
        Self::new(Verb::Get, resource, namespace, name)
    }

    pub(crate) fn list(resource: &str, namespace: &str) -> Self {
        Self::new(Verb::List, resource, namespace, "")
    }

    /// A watch never completes, so pass it to [`Caller::open`].
    pub(crate) fn watch(resource: &str, namespace: &str) -> Self {
        Self::new(Verb::Watch, resource, namespace, "")
    }

    /// Creates `object`. For a subresource, its `metadata.name` names the parent.
    pub(crate) fn create(resource: &str, namespace: &str, object: &Value) -> Self {
        let mut call = Self::new(Verb::Create, resource, namespace, "").with_body(object);
        if !call.subresource.is_empty() {
            call.name = object["metadata"]["name"].as_str().unwrap().into();
        }
        call
    }

    pub(crate) fn update(resource: &str, namespace: &str, object: &Value) -> Self {
        let name = object["metadata"]["name"].as_str().unwrap();
        Self::new(Verb::Update, resource, namespace, name).with_body(object)
    }

    pub(crate) fn merge_patch(resource: &str, namespace: &str, name: &str, patch: &Value) -> Self {
        Self::new(Verb::MergePatch, resource, namespace, name).with_body(patch)
    }

    pub(crate) fn delete(resource: &str, namespace: &str, name: &str) -> Self {
        Self::new(Verb::Delete, resource, namespace, name)
    }

    /// Returns the HTTP request for this call. Its URI is only a path.
    pub(crate) fn to_request(&self, frontend: Frontend) -> Request<Bytes> {
        match frontend {
            Frontend::Rest => self.to_rest(),
            Frontend::Grpc => self.to_grpc(),
        }
    }

    fn to_rest(&self) -> Request<Bytes> {
        let pb::Resource { group, version, resource } = &self.resource;
        let root = if group.is_empty() { "api" } else { "apis" };
        let scope = if self.namespace.is_empty() { "" } else { "namespaces" };
        let segments =
            [root, group, version, scope, &self.namespace, resource, &self.name, &self.subresource];
        let segments: Vec<&str> = segments.into_iter().filter(|s| !s.is_empty()).collect();
        let query = match self.verb {
            Verb::Watch => "?watch=1".to_owned(),
            _ if self.labels.is_empty() => String::new(),
            _ => format!("?labelSelector={}", self.labels.replace(' ', "+")),
        };

        let (method, content_type) = match self.verb {
            Verb::Get | Verb::List | Verb::Watch => (Method::GET, "application/json"),
            Verb::Create => (Method::POST, "application/json"),
            Verb::Update => (Method::PUT, "application/json"),
            Verb::MergePatch => (Method::PATCH, "application/merge-patch+json"),
            Verb::Delete => (Method::DELETE, "application/json"),
        };

        let request = Request::builder().method(method).header("content-type", content_type);
        request.uri(format!("/{}{query}", segments.join("/"))).body(self.body.clone()).unwrap()
    }

    fn to_grpc(&self) -> Request<Bytes> {
        let Self { verb, resource, subresource, namespace, name, labels, body } = self.clone();
        let key = Some(pb::Key { resource: Some(resource), namespace, name });

        let (method, message) = match verb {
            Verb::Get => {
                ("Get", pb::GetRequest { key, subresource, ..Default::default() }.encode_to_vec())
            }
            Verb::List => {
                let message = pb::ListRequest { key, label_selector: labels, ..Default::default() };
                ("List", message.encode_to_vec())
            }
            Verb::Watch => {
                ("Watch", pb::WatchRequest { key, ..Default::default() }.encode_to_vec())
            }
            Verb::Create => {
                let message = pb::CreateRequest { key, subresource, json: body, options: None };
                ("Create", message.encode_to_vec())
            }
            Verb::Update => {
                let message = pb::UpdateRequest { key, subresource, json: body, options: None };
                ("Update", message.encode_to_vec())
            }
            Verb::MergePatch => {
                let message = pb::PatchRequest { key, subresource, body, ..Default::default() };
                ("Patch", message.encode_to_vec())
            }
            Verb::Delete => {
                ("Delete", pb::DeleteRequest { key, ..Default::default() }.encode_to_vec())
            }
        };

        grpc_request(&format!("Objects/{method}"), &message)
    }
}

/// Returns the HTTP request for a method such as `Objects/Get`, with an encoded message.
pub(crate) fn grpc_request(method: &str, message: &[u8]) -> Request<Bytes> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let request = Request::post(format!("/ironclad.api.v1.{method}"));
    let body = Bytes::from([&[0][..], &length, message].concat());
    request.header("content-type", "application/grpc").body(body).unwrap()
}

/// A response, in the same form for both front ends.
#[derive(Debug)]
pub(crate) struct Reply {
    /// The HTTP status, or the code of the Kubernetes `Status`. Every success counts as 200.
    pub(crate) code: u16,
    /// The object, the `Status` of a failure, or `{"items": [...]}`.
    pub(crate) body: Value,
    pub(crate) headers: HeaderMap,
    pub(crate) warnings: Vec<String>,
}

impl Reply {
    /// Returns the message of a failure.
    pub(crate) fn message(&self) -> &str {
        self.body["message"].as_str().unwrap_or_default()
    }

    /// Returns the body of a success, and panics otherwise.
    #[track_caller]
    pub(crate) fn ok(self) -> Value {
        assert_eq!(self.code, 200, "{}", self.body);
        self.body
    }
}

/// One HTTP/2 connection to the first API server, with headers to send on every request.
#[derive(Clone)]
pub(crate) struct Caller {
    address: String,
    sender: SendRequest<Full<Bytes>>,
    headers: HeaderMap,
}

impl Caller {
    /// Connects with a client certificate, or without one.
    pub(crate) async fn connect(servers: &ApiServers, identity: Option<ClientIdentity>) -> Self {
        let ca = std::fs::read_to_string(servers.pki().join("ca.crt")).unwrap();
        let tls = ClientTls { ca, identity, server_name: None };
        let mut config = client_tls_config(&tls, ServerVerification::Verify).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];

        let address = servers.address(0);
        let tcp = tokio::net::TcpStream::connect(&address).await.unwrap();
        tcp.set_nodelay(true).unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let stream = connector.connect("127.0.0.1".try_into().unwrap(), tcp).await.unwrap();

        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);

        Self { address, sender, headers: HeaderMap::new() }
    }

    /// Connects as a member of `system:masters`.
    pub(crate) async fn admin(servers: &ApiServers) -> Self {
        let read = |file: &str| std::fs::read_to_string(servers.pki().join(file)).unwrap();
        let identity = ClientIdentity { cert: read("admin.crt"), key: read("admin.key") };
        Self::connect(servers, Some(identity)).await
    }

    /// Connects without a certificate, and sends a bearer token.
    pub(crate) async fn with_token(servers: &ApiServers, token: &str) -> Self {
        Self::connect(servers, None).await.with_header("authorization", &format!("Bearer {token}"))
    }

    /// Returns a caller on the same connection that adds a header to every request.
    pub(crate) fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut other = self.clone();
        other.headers.append(name, value.parse().unwrap());
        other
    }

    /// Returns a caller on the same connection that impersonates a user.
    pub(crate) fn impersonate(&self, user: &str, groups: &[&str]) -> Self {
        let caller = self.with_header("impersonate-user", user);
        groups.iter().fold(caller, |caller, group| caller.with_header("impersonate-group", group))
    }

    /// Sends a request whose URI is only a path, and returns as soon as the headers arrive.
    pub(crate) async fn open(&self, request: Request<Bytes>) -> Response<Incoming> {
        let mut request = request.map(Full::new);
        *request.uri_mut() = format!("https://{}{}", self.address, request.uri()).parse().unwrap();
        request.headers_mut().extend(self.headers.clone());

        let mut sender = self.sender.clone();
        sender.ready().await.unwrap();
        sender.send_request(request).await.unwrap()
    }

    /// Sends a call and reads the whole response.
    pub(crate) async fn send(&self, frontend: Frontend, call: &Call) -> Reply {
        let (parts, body) = self.open(call.to_request(frontend)).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes();

        match frontend {
            Frontend::Rest => {
                let warnings = parts.headers.get_all("warning").iter().map(|value| {
                    let quoted = value.to_str().unwrap().trim_start_matches("299 - ");
                    serde_json::from_str(quoted).unwrap()
                });

                Reply {
                    code: if parts.status.is_success() { 200 } else { parts.status.as_u16() },
                    body: serde_json::from_slice(&body).unwrap_or_default(),
                    warnings: warnings.collect(),
                    headers: parts.headers,
                }
            }
            Frontend::Grpc => grpc_reply(call.verb, parts.headers, body),
        }
    }

    /// Grants `rules` to `subject`, such as `{"kind": "User", "name": "eve"}`, in all namespaces.
    pub(crate) async fn grant(&self, subject: Value, rules: Value) {
        let role = json!({"metadata": {"generateName": "test-"}, "rules": rules});
        let call = Call::create("rbac.authorization.k8s.io/v1/clusterroles", "", &role);
        let name = self.send(Frontend::Rest, &call).await.ok()["metadata"]["name"].clone();

        let binding = json!({
            "metadata": {"name": name},
            "roleRef": {"kind": "ClusterRole", "name": name},
            "subjects": [subject],
        });
        let call = Call::create("rbac.authorization.k8s.io/v1/clusterrolebindings", "", &binding);
        self.send(Frontend::Rest, &call).await.ok();
    }
}

fn grpc_reply(verb: Verb, headers: HeaderMap, mut body: Bytes) -> Reply {
    if let Some(status) = tonic::Status::from_header_map(&headers) {
        let details = status.metadata().get_bin("ironclad-status-bin");
        let details = details.unwrap_or_else(|| panic!("{status}")).to_bytes().unwrap();
        let body: Value = serde_json::from_slice(&details).unwrap();
        let code = body["code"].as_u64().unwrap().try_into().unwrap();
        return Reply { code, body, headers, warnings: Vec::new() };
    }

    let parse = |object: &pb::Object| serde_json::from_slice::<Value>(&object.json).unwrap();
    if verb != Verb::List {
        let object = pb::Object::decode(body.split_off(GRPC_HEADER_BYTES)).unwrap();
        return Reply { code: 200, body: parse(&object), headers, warnings: object.warnings };
    }

    let mut items = Vec::new();
    while !body.is_empty() {
        let length = u32::from_be_bytes(body.split_to(GRPC_HEADER_BYTES)[1..].try_into().unwrap());
        let chunk = pb::ListChunk::decode(body.split_to(length as usize)).unwrap();
        items.extend(chunk.items.iter().map(parse));
    }

    Reply { code: 200, body: json!({"items": items}), headers, warnings: Vec::new() }
}
