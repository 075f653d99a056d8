//! Executes exec, HTTP, TCP and gRPC probes, and lifecycle hooks. Thresholds are applied in
//! `pod::probe_results`, and scheduling is in `prober::manager`.
//!
//! Upstream: `pkg/probe` and `pkg/kubelet/lifecycle`.

use std::io::{self, ErrorKind};
use std::sync::LazyLock;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use daemon::net::http_client::{self, ServerVerification};
use daemon::net::tls::ClientTls;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use reqwest::Url;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::pod::expansion::ArgumentExpander;
use crate::pod::limits::{LimitError, PROBE_EXPANSION_BYTES_MAX};
use crate::runtime::{ExecOutput, Runtime};
use crate::secret_arguments::SecretArguments;

/// Maximum response body to read, in bytes.
const MAX_RESPONSE_BYTES: usize = 10 << 10;
const MAX_REDIRECTS: usize = 10;

/// Maximum number of custom headers. The HTTP client panics when its header map is full.
const MAX_REQUEST_HEADERS: usize = 1000;

/// Hooks have no timeout of their own; only the pod's termination bounds them.
const HOOK_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
const USER_AGENT: &str = "kube-probe/1.37";

/// The client of all HTTP probes and hooks. It opens a direct connection for each request.
static HTTP_CLIENT: LazyLock<anyhow::Result<reqwest::Client>> = LazyLock::new(|| {
    // As upstream, skip certificate verification: a probe only checks that the server responds.
    let tls =
        http_client::client_tls_config(&ClientTls::default(), ServerVerification::InsecureSkip)?;

    let builder = reqwest::Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .pool_max_idle_per_host(0)
        .tcp_keepalive(None)
        .tcp_user_timeout(None)
        .user_agent(USER_AGENT)
        .http1_title_case_headers()
        .http1_allow_spaces_after_header_name_in_responses(true)
        .http1_allow_obsolete_multiline_headers_in_responses(true);
    Ok(builder.build()?)
});

/// Why a probe attempt did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeError {
    /// The container failed the probe or did not respond.
    Failed(String),
    /// The probe could not be run, so the container's health is unknown.
    Unknown(String),
}

/// Why a probe's or hook's action failed. The messages match the kubelet's.
#[derive(Debug, thiserror::Error)]
pub enum HandlerError {
    /// The hook has no action.
    #[error("invalid handler")]
    NoAction,
    /// The runtime cannot run the command.
    #[error(transparent)]
    Runtime(#[from] crate::runtime::Error),
    /// The command is too large with its secret arguments.
    #[error(transparent)]
    TooLarge(#[from] LimitError),
    /// The command failed.
    #[error("command '{command}' exited with {code}: , message: {output:?}")]
    Exit {
        /// The command line.
        command: String,

        /// The exit code.
        code: i32,

        /// The start of the output.
        output: String,
    },
    /// The container has no port with this name.
    #[error("couldn't find port name {name:?} in container {container}")]
    UnknownPortName {
        /// The port name.
        name: String,

        /// The container name.
        container: String,
    },
    /// The port number is out of range.
    #[error("invalid port number: {0}")]
    InvalidPort(i32),
    /// Nothing listens on this address.
    #[error("dial tcp {0}: connect: connection refused")]
    ConnectionRefused(String),
    /// Connecting to this address timed out.
    #[error("dial tcp {0}: i/o timeout")]
    DialTimeout(String),
    /// Connecting failed for another reason.
    #[error("dial tcp {address}: {error}")]
    Dial {
        /// The host and port.
        address: String,

        /// The socket error.
        error: io::Error,
    },
    /// An HTTP request got no final response.
    #[error("Get {url:?}: {error}")]
    Get {
        /// The URL before any redirects.
        url: String,

        /// Why the request failed.
        error: Box<HandlerError>,
    },
    /// The HTTP response did not arrive in time.
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    HttpTimeout,
    /// The HTTP status does not count as success.
    #[error("HTTP probe failed with statuscode: {0}")]
    HttpStatus(u16),
    /// The server redirected too often.
    #[error("stopped after {MAX_REDIRECTS} redirects")]
    TooManyRedirects,
    /// The server closed the connection before its response was complete.
    #[error("EOF")]
    Eof,
    /// An error from the HTTP, TLS or gRPC library.
    #[error("{0}")]
    Protocol(Box<dyn std::error::Error + Send + Sync>),
    /// The gRPC server cannot be reached.
    #[error("timeout: failed to connect service {address:?} within {timeout:?}")]
    GrpcConnect {
        /// The host and port.
        address: String,

        /// The probe's timeout.
        timeout: Duration,
    },
    /// The gRPC health check did not complete in time.
    #[error("timeout: health rpc did not complete within {}s", .0.as_secs())]
    GrpcTimeout(Duration),
    /// The gRPC health check returned an error.
    #[error("error: health rpc probe failed: {0}")]
    GrpcCall(tonic::Status),
    /// The gRPC service has a status other than `SERVING`.
    #[error("service unhealthy (responded with {0:?})")]
    GrpcNotServing(&'static str),
}

impl HandlerError {
    fn protocol(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Protocol(error.into())
    }

    fn dial(address: String, error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::ConnectionRefused => Self::ConnectionRefused(address),
            _ => Self::Dial { address, error },
        }
    }

    /// Words a failed request to `url` as the kubelet does.
    fn request(url: &Url, error: &reqwest::Error) -> Self {
        let cause = anyhow::Chain::new(error).next_back().unwrap_or(error);
        if cause.downcast_ref().is_some_and(hyper::Error::is_incomplete_message) {
            return Self::Eof;
        }

        match cause.downcast_ref().map(io::Error::kind) {
            // A failed TLS handshake has the kind `Other`.
            Some(kind) if error.is_connect() && kind != ErrorKind::Other => {
                Self::dial(host_and_port(url), io::Error::new(kind, cause.to_string()))
            }
            _ => Self::protocol(cause.to_string()),
        }
    }
}

/// The running container that a probe or hook acts on.
#[derive(Clone, Copy)]
pub(crate) struct HandlerTarget<'a> {
    /// The container ID.
    pub(crate) id: &'a str,
    pub(crate) container: &'a Container,
    /// The pod IP.
    pub(crate) ip: &'a str,
    pub(crate) secrets: &'a SecretArguments,
}

/// Runs one probe attempt. Returns a warning if it succeeded with one.
///
/// # Errors
/// The failure, worded for the `Unhealthy` event.
pub(crate) async fn run_probe(
    runtime: &Runtime,
    probe: &Probe,
    target: HandlerTarget<'_>,
) -> Result<Option<String>, ProbeError> {
    let HandlerTarget { container, ip, .. } = target;
    let seconds = u64::try_from(probe.timeout_seconds.unwrap_or(1)).unwrap_or(1).max(1);
    let timeout = Duration::from_secs(seconds);
    if let Some(exec) = &probe.exec {
        let literal_env = container
            .env
            .iter()
            .flatten()
            .map(|v| (v.name.clone(), v.value.clone().unwrap_or_default()));

        let variables = literal_env.chain(target.secrets.variables());
        let variables = Vec::from_iter(variables.collect_map());
        let words = exec.command.as_deref().unwrap_or_default();
        let command = ArgumentExpander::for_growth(&variables, words, PROBE_EXPANSION_BYTES_MAX)
            .expand(words)
            .map_err(|error| ProbeError::Unknown(error.to_string()))?;
        return exec_probe(runtime, target, &command, timeout).await.map(|()| None);
    }

    let failed = |error: HandlerError| ProbeError::Failed(error.to_string());
    if let Some(action) = &probe.http_get {
        return http_get(action, container, ip, timeout, 200..400).await.map_err(failed);
    }

    if let Some(tcp) = &probe.tcp_socket {
        let host = tcp.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(ip);
        let port = resolve_port(&tcp.port, container)
            .map_err(|error| ProbeError::Unknown(error.to_string()))?;
        return dial(host, port, timeout).await.map(|_| None).map_err(failed);
    }

    if let Some(grpc) = &probe.grpc {
        let service = grpc.service.as_deref().unwrap_or_default();
        return grpc_probe(ip, grpc.port, service, timeout).await.map(|()| None).map_err(failed);
    }

    Err(ProbeError::Unknown("missing probe handler".to_owned()))
}

/// Runs a `postStart` or `preStop` hook to completion.
///
/// # Errors
/// The failure, worded for the event.
pub(crate) async fn run_hook(
    runtime: &Runtime,
    handler: &LifecycleHandler,
    target: HandlerTarget<'_>,
) -> Result<(), HandlerError> {
    let HandlerTarget { id, container, ip, secrets } = target;
    if let Some(exec) = &handler.exec {
        let command = exec.command.clone().unwrap_or_default();
        let result = runtime.exec_sync(id, &secrets.expand_hook(&command)?, HOOK_TIMEOUT).await;
        let ExecOutput { exit_code: code, output } =
            result.map_err(|error| crate::runtime::Error::other(secrets.redact(&error.message)))?;
        if code == 0 {
            return Ok(());
        }

        return Err(HandlerError::Exit {
            command: command.join(" "),
            code,
            output: secrets.redact(&String::from_utf8_lossy(&output)),
        });
    }

    if let Some(action) = &handler.http_get {
        // Any HTTP status counts as success for a hook.
        return http_get(action, container, ip, HOOK_TIMEOUT, 0..u16::MAX).await.map(drop);
    }

    if let Some(sleep) = &handler.sleep {
        let seconds = u64::try_from(sleep.seconds).unwrap_or(0);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        return Ok(());
    }

    Err(HandlerError::NoAction)
}

/// Resolves a numeric or named container port.
pub(super) fn resolve_port(port: &IntOrString, container: &Container) -> Result<u16, HandlerError> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let ports = container.ports.iter().flatten();
            let named = ports.clone().find(|p| p.name.as_deref() == Some(name));
            match named {
                Some(port) => port.container_port,
                None => name.parse().map_err(|_| HandlerError::UnknownPortName {
                    name: name.clone(),
                    container: container.name.clone(),
                })?,
            }
        }
    };

    match u16::try_from(number) {
        Ok(number) if number > 0 => Ok(number),
        _ => Err(HandlerError::InvalidPort(number)),
    }
}

async fn exec_probe(
    runtime: &Runtime,
    target: HandlerTarget<'_>,
    command: &[String],
    timeout: Duration,
) -> Result<(), ProbeError> {
    let HandlerTarget { id, secrets, .. } = target;
    let timeout_markers = ["DeadlineExceeded", "Timeout expired"];
    match runtime.exec_sync(id, command, timeout).await {
        Ok(ExecOutput { exit_code: 0, .. }) => Ok(()),
        Ok(ExecOutput { output, .. }) => {
            Err(ProbeError::Failed(secrets.redact(&String::from_utf8_lossy(&output))))
        }
        Err(error) if timeout_markers.iter().any(|text| error.message.contains(text)) => {
            let text =
                format!("command timed out: {command:?} timed out after {}s", timeout.as_secs());
            Err(ProbeError::Failed(secrets.redact(&text)))
        }
        Err(error) => Err(ProbeError::Unknown(secrets.redact(&error.message))),
    }
}

fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Returns `host:port`, even if the port is the scheme's default.
fn host_and_port(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    format!("{host}:{}", url.port_or_known_default().unwrap_or_default())
}

async fn dial(host: &str, port: u16, timeout: Duration) -> Result<TcpStream, HandlerError> {
    let address = join_host_port(host, port);
    match tokio::time::timeout(timeout, TcpStream::connect(&address)).await {
        Ok(result) => result.map_err(|error| HandlerError::dial(address, error)),
        Err(_) => Err(HandlerError::DialTimeout(address)),
    }
}

/// Sends an HTTP GET, following same-host redirects. Returns a warning if it stopped at a redirect
/// to another host.
async fn http_get(
    action: &HTTPGetAction,
    container: &Container,
    ip: &str,
    timeout: Duration,
    success_codes: std::ops::Range<u16>,
) -> Result<Option<String>, HandlerError> {
    let host = action.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(ip);
    let scheme = if action.scheme.as_deref() == Some("HTTPS") { "https" } else { "http" };
    let authority = join_host_port(host, resolve_port(&action.port, container)?);
    // The URL parser would take a backslash for a slash. Go escapes it.
    let path = action.path.as_deref().unwrap_or_default().replace('\\', "%5C");
    let url = format!("{scheme}://{authority}/{}", path.strip_prefix('/').unwrap_or(&path));

    let exchange = async {
        // With one of these, the URL would name another host or port.
        if host.contains(['/', '\\', '?', '#', '@']) {
            return Err(HandlerError::protocol("invalid host"));
        }

        let mut target = Url::parse(&url).map_err(HandlerError::protocol)?;
        for _ in 0..MAX_REDIRECTS {
            let response = get_once(action, &target).await?;
            match response.location {
                Some(next) if next.host() == target.host() => target = next,
                // Another host's response says nothing about this container, so do not follow.
                Some(_) => return Ok((response.code, Some(response.body))),
                None => return Ok((response.code, None)),
            }
        }

        Err(HandlerError::TooManyRedirects)
    };

    match tokio::time::timeout(timeout, exchange).await {
        Ok(Ok((code, redirect_body))) if success_codes.contains(&code) => {
            Ok(redirect_body
                .map(|body| format!("Probe terminated redirects, Response body: {body}")))
        }
        Ok(Ok((code, _))) => Err(HandlerError::HttpStatus(code)),
        Ok(Err(error)) => Err(HandlerError::Get { url, error: Box::new(error) }),
        Err(_) => Err(HandlerError::Get { url, error: Box::new(HandlerError::HttpTimeout) }),
    }
}

/// Sends one GET request without following redirects.
async fn get_once(action: &HTTPGetAction, url: &Url) -> Result<ProbeResponse, HandlerError> {
    let client = HTTP_CLIENT.as_ref().map_err(|error| HandlerError::protocol(error.to_string()))?;
    if action.http_headers.as_ref().is_some_and(|headers| headers.len() > MAX_REQUEST_HEADERS) {
        return Err(HandlerError::protocol("too many headers"));
    }

    let headers = request_headers(action, url).map_err(HandlerError::protocol)?;
    let response = client.get(url.clone()).headers(headers).send().await;
    let mut response = response.map_err(|error| HandlerError::request(url, &error))?;

    // A probe or hook completes only after the body has arrived. Ignore body errors, because many
    // servers do not close the connection cleanly.
    let mut body = Vec::new();
    while body.len() < MAX_RESPONSE_BYTES
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend_from_slice(&chunk);
    }

    let code = response.status().as_u16();
    let location = match (code, response.headers().get(header::LOCATION)) {
        (301..=303 | 307 | 308, Some(to)) => url.join(&String::from_utf8_lossy(to.as_bytes())).ok(),
        _ => None,
    };

    Ok(ProbeResponse { code, location, body: String::from_utf8_lossy(&body).trim_end().to_owned() })
}

/// Returns the request's headers. The client adds `User-Agent` and `Accept` if they are missing.
fn request_headers(action: &HTTPGetAction, url: &Url) -> http::Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for custom in action.http_headers.iter().flatten() {
        let value = HeaderValue::try_from(custom.value.replace(['\r', '\n'], ""))?;
        headers.try_append(HeaderName::try_from(&custom.name)?, value)?;
    }

    headers.entry(header::HOST).or_insert(host_and_port(url).try_into()?);
    headers.entry(header::CONNECTION).or_insert(HeaderValue::from_static("close"));
    Ok(headers)
}

/// The parts of an HTTP response that a probe uses.
struct ProbeResponse {
    code: u16,
    /// The redirect target, if this is a redirect.
    location: Option<Url>,
    /// The start of the body.
    body: String,
}

async fn grpc_probe(
    ip: &str,
    port: i32,
    service: &str,
    timeout: Duration,
) -> Result<(), HandlerError> {
    let port = u16::try_from(port).map_err(|_| HandlerError::InvalidPort(port))?;
    let address = join_host_port(ip, port);
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(HandlerError::protocol)?
        .connect_timeout(timeout)
        .timeout(timeout);

    let exchange = async {
        let failed = |_| HandlerError::GrpcConnect { address, timeout };
        let channel = endpoint.connect().await.map_err(failed)?;
        let request = HealthCheckRequest { service: service.to_owned() };
        let reply = HealthClient::new(channel).check(request).await;
        let reply = reply.map_err(HandlerError::GrpcCall)?;

        Ok(reply.into_inner().status())
    };
    use tonic_health::pb::health_check_response::ServingStatus;

    match tokio::time::timeout(timeout, exchange).await {
        Ok(Ok(ServingStatus::Serving)) => Ok(()),
        Ok(Ok(status)) => Err(HandlerError::GrpcNotServing(status.as_str_name())),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(HandlerError::GrpcTimeout(timeout)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    fn container() -> Container {
        let ports = json!([{"name": "web", "containerPort": 8080}]);
        client::json::from_value(json!({"name": "c", "ports": ports})).unwrap()
    }

    fn action(port: u16) -> HTTPGetAction {
        let headers =
            json!([{"name": "X-A", "value": "b\r\nEvil: 1"}, {"name": "host", "value": "h"}]);
        client::json::from_value(json!({"port": port, "path": "ready", "httpHeaders": headers}))
            .unwrap()
    }

    /// Starts a server for one connection. Returns its port and a future for the request it
    /// received.
    async fn serve_once(response: &'static str) -> (u16, impl Future<Output = String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = vec![0; 4096];
            let n = stream.read(&mut buffer).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8_lossy(&buffer[..n]).into_owned()
        };
        (port, serve)
    }

    #[tokio::test]
    async fn grpc_probe_follows_serving_status() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = i32::from(listener.local_addr().unwrap().port());
        let (reporter, service) = tonic_health::server::health_reporter();
        reporter.set_service_status("ill", tonic_health::ServingStatus::NotServing).await;

        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let server = tonic::transport::Server::builder().add_service(service);
        let probes = async {
            for (service, healthy) in [("", true), ("ill", false), ("unknown", false)] {
                let found = grpc_probe("127.0.0.1", port, service, Duration::from_secs(5)).await;
                assert_eq!(found.is_ok(), healthy, "{service}: {found:?}");
            }
        };

        tokio::select! {
            ended = server.serve_with_incoming(incoming) => panic!("{ended:?}"),
            () = probes => {}
        }
    }

    #[tokio::test]
    async fn http_probe_follows_status_code() {
        let timeout = Duration::from_secs(5);
        for (response, want) in [
            ("HTTP/1.1 204 No Content\r\n\r\n", Ok(None)),
            (
                "HTTP/1.0 302 Found\r\nLocation: http://0.0.0.0/\r\n\r\nthere",
                Ok(Some("Probe terminated redirects, Response body: there".to_owned())),
            ),
            ("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", Ok(None)),
            ("HTTP/1.1 500 Oh\r\n\r\n", Err("HTTP probe failed with statuscode: 500".to_owned())),
        ] {
            let (port, serve) = serve_once(response).await;
            let get = action(port);
            let container = container();
            let (sent, got) =
                tokio::join!(serve, http_get(&get, &container, "127.0.0.1", timeout, 200..400));

            assert_eq!(got.map_err(|error| error.to_string()), want, "{response}");
            assert!(sent.starts_with("GET /ready HTTP/1.1\r\n"), "{sent}");
            assert!(sent.contains("Host: h\r\n") && !sent.contains("Host: 127"), "{sent}");
            assert!(sent.contains("X-A: bEvil: 1\r\n"), "{sent}");
        }
    }

    #[tokio::test]
    async fn https_probe_skips_certificate_verification() {
        let now = 1_700_000_000;
        let life = Duration::from_secs(60);
        let unknown_ca = auth::pki::CertificateAuthority::generate("stranger", now).unwrap();
        let subject = auth::pki::Subject::client("web", None).serving(["elsewhere.example"]);

        // The certificate is expired, from an unknown CA and for another host.
        let issued = unknown_ca.issue(&subject, now, life).unwrap();
        let tls = daemon::net::tls::ServerTls {
            cert: issued.cert,
            key: issued.key,
            client_ca: None,
            client_required: false,
        };

        let acceptor = tokio_rustls::TlsAcceptor::from(tls.config().unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let serve = async {
            let (stream, _) = listener.accept().await.unwrap();
            let mut stream = acceptor.accept(stream).await.unwrap();
            let mut buffer = vec![0; 4096];
            let n = stream.read(&mut buffer).await.unwrap();
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
            stream.shutdown().await.unwrap();

            String::from_utf8_lossy(&buffer[..n]).into_owned()
        };

        let get = HTTPGetAction { scheme: Some("HTTPS".to_owned()), ..action(port) };
        let container = container();
        let timeout = Duration::from_secs(10);
        let (sent, got) =
            tokio::join!(serve, http_get(&get, &container, "127.0.0.1", timeout, 200..400));

        assert_eq!(got.unwrap(), None);
        assert!(sent.starts_with("GET /ready HTTP/1.1\r\n"), "{sent}");
    }

    #[tokio::test]
    async fn connection_refused_message_matches_upstream() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed_port = listener.local_addr().unwrap().port();
        drop(listener);

        let timeout = Duration::from_secs(5);
        let error =
            dial("127.0.0.1", closed_port, timeout).await.map(drop).unwrap_err().to_string();
        assert_eq!(error, format!("dial tcp 127.0.0.1:{closed_port}: connect: connection refused"));

        let get = action(closed_port);
        let container = container();
        let error = http_get(&get, &container, "127.0.0.1", timeout, 200..400)
            .await
            .unwrap_err()
            .to_string();
        let want = "connect: connection refused";
        assert!(error.starts_with("Get \"http://127.0.0.1:") && error.ends_with(want), "{error}");
    }

    #[tokio::test]
    async fn http_probe_errors_name_their_cause() {
        for (scheme, response, expected) in [
            ("HTTP", "", "/ready\": EOF"),
            ("HTTPS", "HTTP/1.1 400 Bad Request\r\n\r\n", "/ready\": received corrupt message"),
        ] {
            let (port, serve) = serve_once(response).await;
            let get = HTTPGetAction { scheme: Some(scheme.to_owned()), ..action(port) };
            let container = container();
            let probe = http_get(&get, &container, "127.0.0.1", Duration::from_secs(5), 200..400);

            let error = tokio::join!(serve, probe).1.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn http_probe_escapes_a_backslash_in_its_path() {
        let (port, serve) = serve_once("").await;
        let get = HTTPGetAction { path: Some(r"/a\b".to_owned()), ..action(port) };
        let container = container();
        let probe = http_get(&get, &container, "127.0.0.1", Duration::from_secs(5), 200..400);

        let error = tokio::join!(serve, probe).1.unwrap_err().to_string();
        assert!(error.contains("/a%5Cb"), "{error}");
    }

    #[tokio::test]
    async fn http_probe_resolves_relative_redirects() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let get = HTTPGetAction { path: Some("/a/b?c=/d".to_owned()), ..action(port) };
        let container = container();

        let respond = async |head: &str| {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                assert!(stream.read_buf(&mut request).await.unwrap() > 0);
            }

            stream.write_all(format!("HTTP/1.1 {head}\r\n\r\n").as_bytes()).await.unwrap();
            String::from_utf8(request).unwrap()
        };

        for (location, next_path) in [
            ("/login", Some("/login")),
            ("login", Some("/a/login")),
            ("./login", Some("/a/login")),
            ("../login", Some("/login")),
            ("?x=1", Some("/a/b?x=1")),
            ("//sso.example/login", None),
        ] {
            let serve = async {
                respond(&format!("302 Found\r\nLocation: {location}")).await;
                if let Some(path) = next_path {
                    let request = respond("200 OK").await;
                    assert!(request.starts_with(&format!("GET {path} ")), "{location}: {request}");
                }
            };
            let probe = async {
                let timeout = Duration::from_secs(5);
                let warning = http_get(&get, &container, "127.0.0.1", timeout, 200..400).await;
                assert_eq!(warning.unwrap().is_some(), next_path.is_none(), "{location}");
            };
            tokio::join!(serve, probe);
        }
    }

    #[test]
    fn http_probe_ignores_proxy_variables() {
        // Only another process can be given an environment safely.
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .arg("http_probe_resolves_relative_redirects")
            .env("HTTP_PROXY", "http://127.0.0.1:1")
            .env_remove("NO_PROXY")
            .env_remove("no_proxy")
            .output()
            .unwrap();

        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    }

    #[test]
    fn named_ports_are_resolved() {
        let container = container();
        assert_eq!(resolve_port(&IntOrString::String("web".into()), &container).unwrap(), 8080);
        assert_eq!(resolve_port(&IntOrString::String("81".into()), &container).unwrap(), 81);
        assert_eq!(resolve_port(&IntOrString::Int(9), &container).unwrap(), 9);
        assert!(resolve_port(&IntOrString::String("none".into()), &container).is_err());
        assert!(resolve_port(&IntOrString::Int(70_000), &container).is_err());
    }
}
