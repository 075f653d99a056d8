//! Makes probes and lifecycle hooks happen: HTTP, TCP, gRPC, commands. What a result means is
//! decided in `pod::probe`; when the next one is due, by the pod's worker.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use daemon::net::http_client;
use daemon::net::tls::ClientTls;
use futures::FutureExt as _;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::pod::expansion::ArgumentExpander;
use crate::pod::limits::PROBE_EXPANSION_BYTES_MAX;
use crate::runtime::Runtime;

/// How much of what a failed command prints is told, in bytes.
const OUTPUT_BYTES_MAX: usize = 10 << 10;
/// How much of an answer is read, in bytes.
const ANSWER_BYTES_MAX: usize = 10 << 10;
const REDIRECTS_MAX: usize = 10;
/// A hook may take as long as its pod lets it.
const HOOK_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
const NOT_IN_PATHS: &percent_encoding::AsciiSet =
    &percent_encoding::CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');
const USER_AGENT: &str = "kube-probe/1.36";

/// Why a probe did not go well.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unwell {
    /// The container's answer, or that there was none.
    Failed(String),
    /// Nobody could be asked, which says nothing of the container.
    Unknown(String),
}

/// One attempt of a probe of a running container; `ip` is its pod's. A warning where it went well with one.
///
/// # Errors
/// Why it failed, as the event shows it.
pub async fn check(
    runtime: &Runtime,
    container_id: &str,
    probe: &Probe,
    container: &Container,
    ip: &str,
) -> Result<Option<String>, Unwell> {
    let seconds = u64::try_from(probe.timeout_seconds.unwrap_or(1)).unwrap_or(1).max(1);
    let limit = Duration::from_secs(seconds);
    if let Some(exec) = &probe.exec {
        let written = container
            .env
            .iter()
            .flatten()
            .map(|v| (v.name.clone(), v.value.clone().unwrap_or_default()));
        let variables = Vec::from_iter(std::collections::BTreeMap::from_iter(written));
        let words = exec.command.as_deref().unwrap_or_default();
        let command = ArgumentExpander::for_growth(&variables, words, PROBE_EXPANSION_BYTES_MAX)
            .expand(words)
            .map_err(|error| Unwell::Unknown(error.to_string()))?;
        return run(runtime, container_id, &command, limit).await.map(|()| None);
    }
    if let Some(get) = &probe.http_get {
        return http(get, container, ip, limit, 200..400).await.map_err(Unwell::Failed);
    }
    if let Some(tcp) = &probe.tcp_socket {
        let host = tcp.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(ip);
        let port = port(&tcp.port, container).map_err(Unwell::Unknown)?;
        return dial(host, port, limit).await.map(|_| None).map_err(Unwell::Failed);
    }
    if let Some(grpc) = &probe.grpc {
        let service = grpc.service.as_deref().unwrap_or_default();
        return health(ip, grpc.port, service, limit).await.map(|()| None).map_err(Unwell::Failed);
    }
    Err(Unwell::Unknown("missing probe handler".to_owned()))
}

/// Runs a postStart or preStop hook to its end.
///
/// # Errors
/// Why it failed, as the event shows it.
pub async fn hook(
    runtime: &Runtime,
    container_id: &str,
    handler: &LifecycleHandler,
    container: &Container,
    ip: &str,
) -> Result<(), String> {
    if let Some(exec) = &handler.exec {
        let command = exec.command.clone().unwrap_or_default();
        let ran = runtime.exec_sync(container_id, &command, HOOK_TIMEOUT).await;
        let (code, output) = ran.map_err(|error| error.message)?;
        let (command, output) = (command.join(" "), told(&output));
        let text = format!("command '{command}' exited with {code}: , message: {output:?}");
        return if code == 0 { Ok(()) } else { Err(text) };
    }
    if let Some(get) = &handler.http_get {
        // Whatever it answers, it has been told.
        return http(get, container, ip, HOOK_TIMEOUT, 0..u16::MAX).await.map(drop);
    }
    if let Some(sleep) = &handler.sleep {
        let seconds = u64::try_from(sleep.seconds).unwrap_or(0);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        return Ok(());
    }
    Err("invalid handler".to_owned())
}

/// The number of a port that may be named.
fn port(port: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            let ports = container.ports.iter().flatten();
            let named = ports.clone().find(|p| p.name.as_deref() == Some(name));
            match named {
                Some(port) => port.container_port,
                None => name.parse().map_err(|_| {
                    format!("couldn't find port name {name:?} in container {}", container.name)
                })?,
            }
        }
    };
    match u16::try_from(number) {
        Ok(number) if number > 0 => Ok(number),
        _ => Err(format!("invalid port number: {number}")),
    }
}

/// What is told of a command's output.
fn told(output: &[u8]) -> String {
    String::from_utf8_lossy(&output[..output.len().min(OUTPUT_BYTES_MAX)]).into_owned()
}

async fn run(
    runtime: &Runtime,
    container_id: &str,
    command: &[String],
    limit: Duration,
) -> Result<(), Unwell> {
    let late = ["DeadlineExceeded", "Timeout expired"];
    match runtime.exec_sync(container_id, command, limit).await {
        Ok((0, _)) => Ok(()),
        Ok((_, output)) => Err(Unwell::Failed(told(&output))),
        Err(error) if late.iter().any(|text| error.message.contains(text)) => {
            let text =
                format!("command timed out: {command:?} timed out after {}s", limit.as_secs());
            Err(Unwell::Failed(text))
        }
        Err(error) => Err(Unwell::Unknown(error.message)),
    }
}

fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

async fn dial(host: &str, port: u16, limit: Duration) -> Result<TcpStream, String> {
    let address = join(host, port);
    match tokio::time::timeout(limit, TcpStream::connect(&address)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            Err(format!("dial tcp {address}: connect: connection refused"))
        }
        Ok(Err(error)) => Err(format!("dial tcp {address}: {error}")),
        Err(_) => Err(format!("dial tcp {address}: i/o timeout")),
    }
}

/// Where a request goes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Target {
    tls: bool,
    host: String,
    port: u16,
    path: String,
}

impl Target {
    fn url(&self) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}{}", join(&self.host, self.port), self.path)
    }

    /// Where a `Location` leads from here.
    fn redirected(&self, location: &str) -> Option<Self> {
        let (tls, rest) = if let Some(rest) = location.strip_prefix("http://") {
            (false, rest)
        } else if let Some(rest) = location.strip_prefix("https://") {
            (true, rest)
        } else {
            let path = if location.starts_with('/') {
                location.to_owned()
            } else {
                let path = self.path.split('?').next()?;
                let (folder, _) = path.rsplit_once('/')?;
                format!("{folder}/{location}")
            };
            return Some(Self { path, ..self.clone() });
        };
        let at = rest.find(['/', '?']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(at);
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        let usual = if tls { 443 } else { 80 };
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()?),
            _ => (authority, usual),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Some(Self { tls, host, port, path })
    }
}

/// Asks for a page. What is to be said though it went well, if anything.
async fn http(
    get: &HTTPGetAction,
    container: &Container,
    ip: &str,
    limit: Duration,
    good: std::ops::Range<u16>,
) -> Result<Option<String>, String> {
    let host = get.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(ip);
    let path = get.path.as_deref().filter(|p| !p.is_empty()).unwrap_or("/");
    let first = Target {
        tls: get.scheme.as_deref() == Some("HTTPS"),
        host: host.to_owned(),
        port: port(&get.port, container)?,
        path: if path.starts_with('/') { path.to_owned() } else { format!("/{path}") },
    };
    let url = first.url();
    let asked = async {
        let mut target = first.clone();
        for _ in 0..REDIRECTS_MAX {
            let answer = ask(get, &target, limit).await?;
            let next = answer.location.as_deref().and_then(|to| target.redirected(to));
            match next {
                Some(next) if next.host == first.host => target = next,
                // What another host says is none of this container's.
                Some(_) => return Ok((answer.code, Some(answer.body))),
                None => return Ok((answer.code, None)),
            }
        }
        Err(format!("stopped after {REDIRECTS_MAX} redirects"))
    };
    match tokio::time::timeout(limit, asked).await {
        Ok(Ok((code, elsewhere))) if good.contains(&code) => {
            Ok(elsewhere.map(|body| format!("Probe terminated redirects, Response body: {body}")))
        }
        Ok(Ok((code, _))) => Err(format!("HTTP probe failed with statuscode: {code}")),
        Ok(Err(error)) => Err(format!("Get {url:?}: {error}")),
        Err(_) => Err(format!(
            "Get {url:?}: context deadline exceeded (Client.Timeout exceeded while awaiting headers)"
        )),
    }
}

async fn ask(get: &HTTPGetAction, target: &Target, limit: Duration) -> Result<Answer, String> {
    let Target { tls, host, port, path } = target;
    let request = request(get, path, &join(host, *port)).map_err(|e| e.to_string())?;
    let stream = dial(host, *port, limit).await?;
    if !tls {
        return answer(stream, request).await;
    }
    let name = ServerName::try_from(host.clone()).map_err(|e| e.to_string())?;
    // Probes ask whether a server answers, not who it is, and send nothing else over the connection.
    let config = http_client::config(&ClientTls::default(), true).map_err(|e| e.to_string())?;
    let connector = TlsConnector::from(Arc::new(config));
    let stream = connector.connect(name, stream).await.map_err(|e| e.to_string())?;
    answer(stream, request).await
}

type Request = http::Request<Empty<Bytes>>;

fn request(get: &HTTPGetAction, path: &str, authority: &str) -> http::Result<Request> {
    let given = || get.http_headers.iter().flatten();
    let path = percent_encoding::utf8_percent_encode(path, NOT_IN_PATHS);
    let mut request = http::Request::get(path.to_string());
    let usual = [
        ("Host", authority),
        ("User-Agent", USER_AGENT),
        ("Accept", "*/*"),
        ("Connection", "close"),
    ];
    for (name, value) in usual {
        if !given().any(|header| header.name.eq_ignore_ascii_case(name)) {
            request = request.header(name, value);
        }
    }
    for header in given() {
        request = request.header(&header.name, header.value.replace(['\r', '\n'], ""));
    }
    request.body(Empty::new())
}

/// What is read of an answer.
struct Answer {
    code: u16,
    /// Where it redirects to.
    location: Option<String>,
    /// The beginning of what it says.
    body: String,
}

/// Sends a request and reads the answer. A server is not well, nor a hook done, before its body is there.
async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request,
) -> Result<Answer, String> {
    let said = |error: hyper::Error| match error.is_incomplete_message() {
        true => "EOF".to_owned(),
        false => error.to_string(),
    };
    let shaken = http1::Builder::new()
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .handshake(TokioIo::new(stream));
    let (mut sender, connection) = shaken.await.map_err(said)?;
    let asked = async {
        let (head, mut body) = sender.send_request(request).await.map_err(said)?.into_parts();
        let mut text = Vec::new();
        // Many servers do not close in good order.
        while text.len() < ANSWER_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            text.extend(frame.data_ref().into_iter().flatten());
        }
        let code = head.status.as_u16();
        let location = head.headers.get(http::header::LOCATION);
        let location = location.filter(|_| matches!(code, 301..=303 | 307 | 308));
        let location = location.map(|to| String::from_utf8_lossy(to.as_bytes()).into_owned());
        Ok(Answer { code, location, body: String::from_utf8_lossy(&text).trim_end().to_owned() })
    };
    // Its end reaches the one who asks.
    let carried = connection.then(|_| std::future::pending());
    tokio::select! { answer = asked => answer, never = carried => never }
}

async fn health(ip: &str, port: i32, service: &str, limit: Duration) -> Result<(), String> {
    let port = u16::try_from(port).map_err(|_| format!("invalid port number: {port}"))?;
    let address = join(ip, port);
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|e| e.to_string())?
        .connect_timeout(limit)
        .timeout(limit);
    let late = || format!("timeout: health rpc did not complete within {}s", limit.as_secs());
    let asked = async {
        let failed = |_| format!("timeout: failed to connect service {address:?} within {limit:?}");
        let channel = endpoint.connect().await.map_err(failed)?;
        let request = HealthCheckRequest { service: service.to_owned() };
        let reply = HealthClient::new(channel).check(request).await;
        let reply = reply.map_err(|status| format!("error: health rpc probe failed: {status}"))?;
        Ok(reply.into_inner().status())
    };
    use tonic_health::pb::health_check_response::ServingStatus;
    match tokio::time::timeout(limit, asked).await {
        Ok(Ok(ServingStatus::Serving)) => Ok(()),
        Ok(Ok(status)) => {
            Err(format!("service unhealthy (responded with {:?})", status.as_str_name()))
        }
        Ok(Err(error)) => Err(error),
        Err(_) => Err(late()),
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
        serde_json::from_value(json!({"name": "c", "ports": ports})).unwrap()
    }

    fn get(port: u16) -> HTTPGetAction {
        let headers =
            json!([{"name": "X-A", "value": "b\r\nEvil: 1"}, {"name": "host", "value": "h"}]);
        serde_json::from_value(json!({"port": port, "path": "ready", "httpHeaders": headers}))
            .unwrap()
    }

    /// A server for one connection; returns its port and what it was sent.
    async fn answering(answer: &'static str) -> (u16, impl Future<Output = String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = vec![0; 4096];
            let n = stream.read(&mut buffer).await.unwrap();
            stream.write_all(answer.as_bytes()).await.unwrap();
            String::from_utf8_lossy(&buffer[..n]).into_owned()
        };
        (port, serve)
    }

    #[tokio::test]
    async fn a_grpc_probe_goes_by_the_health_of_its_service() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = i32::from(listener.local_addr().unwrap().port());
        let (reporter, service) = tonic_health::server::health_reporter();
        reporter.set_service_status("ill", tonic_health::ServingStatus::NotServing).await;
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let server = tonic::transport::Server::builder().add_service(service);
        let probes = async {
            for (service, well) in [("", true), ("ill", false), ("unknown", false)] {
                let found = health("127.0.0.1", port, service, Duration::from_secs(5)).await;
                assert_eq!(found.is_ok(), well, "{service}: {found:?}");
            }
        };
        tokio::select! {
            ended = server.serve_with_incoming(incoming) => panic!("{ended:?}"),
            () = probes => {}
        }
    }

    #[tokio::test]
    async fn an_http_probe_goes_by_the_status() {
        let limit = Duration::from_secs(5);
        for (answer, want) in [
            ("HTTP/1.1 204 No Content\r\n\r\n", Ok(None)),
            (
                "HTTP/1.0 302 Found\r\nLocation: http://0.0.0.0/\r\n\r\nthere",
                Ok(Some("Probe terminated redirects, Response body: there".to_owned())),
            ),
            ("HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", Ok(None)),
            ("HTTP/1.1 500 Oh\r\n\r\n", Err("HTTP probe failed with statuscode: 500".to_owned())),
        ] {
            let (port, serve) = answering(answer).await;
            let (get, container) = (get(port), container());
            let (sent, got) =
                tokio::join!(serve, http(&get, &container, "127.0.0.1", limit, 200..400));
            assert_eq!(got, want, "{answer}");
            assert!(sent.starts_with("GET /ready HTTP/1.1\r\n"), "{sent}");
            assert!(sent.contains("Host: h\r\n") && !sent.contains("Host: 127"), "{sent}");
            assert!(sent.contains("X-A: bEvil: 1\r\n"), "{sent}");
        }
    }

    #[tokio::test]
    async fn an_https_probe_takes_any_certificate() {
        let (now, life) = (1_700_000_000, Duration::from_secs(60));
        let stranger = auth::pki::Authority::generate("stranger", now).unwrap();
        let subject = auth::pki::Subject::client("web", None).serving(["elsewhere.example"]);
        // Long over, of an unknown authority and for another host.
        let own = stranger.issue(&subject, now, life).unwrap();
        let tls = daemon::net::tls::ServerTls {
            cert: own.cert,
            key: own.key,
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
        let get = HTTPGetAction { scheme: Some("HTTPS".to_owned()), ..get(port) };
        let (container, limit) = (container(), Duration::from_secs(10));
        let (sent, got) = tokio::join!(serve, http(&get, &container, "127.0.0.1", limit, 200..400));
        assert_eq!(got, Ok(None));
        assert!(sent.starts_with("GET /ready HTTP/1.1\r\n"), "{sent}");
    }

    #[tokio::test]
    async fn refused_connections_are_told_as_upstream_tells_them() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let free = listener.local_addr().unwrap().port();
        drop(listener);
        let limit = Duration::from_secs(5);
        let told = dial("127.0.0.1", free, limit).await.map(drop).unwrap_err();
        assert_eq!(told, format!("dial tcp 127.0.0.1:{free}: connect: connection refused"));
        let (get, container) = (get(free), container());
        let told = http(&get, &container, "127.0.0.1", limit, 200..400).await.unwrap_err();
        let want = "connect: connection refused";
        assert!(told.starts_with("Get \"http://127.0.0.1:") && told.ends_with(want), "{told}");
    }

    #[test]
    fn redirects_lead_on() {
        let from = Target { tls: false, host: "h".into(), port: 80, path: "/a/b?c=/d".into() };
        let to = |location: &str| from.redirected(location).unwrap().url();
        assert_eq!(to("/x"), "http://h:80/x");
        assert_eq!(to("x"), "http://h:80/a/x");
        assert_eq!(to("https://o.example/y?z"), "https://o.example:443/y?z");
        assert_eq!(to("http://[::1]:81"), "http://[::1]:81/");
    }

    #[test]
    fn ports_may_have_names() {
        let container = container();
        assert_eq!(port(&IntOrString::String("web".into()), &container), Ok(8080));
        assert_eq!(port(&IntOrString::String("81".into()), &container), Ok(81));
        assert_eq!(port(&IntOrString::Int(9), &container), Ok(9));
        assert!(port(&IntOrString::String("none".into()), &container).is_err());
        assert!(port(&IntOrString::Int(70_000), &container).is_err());
    }
}
