//! Passes a request on to a pod, and its answer back.

use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use daemon::Context;
use daemon::serve::PeerAddress;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;

use crate::certificates::Certificates;
use crate::limit::Limits;
use crate::metrics::Metrics;
use crate::pods::{Failure, Lent, Passed, Pods};
use crate::routes::{Backend, Routes};

/// Pods that are tried for one request, as long as none has taken the connection.
const TRIES: usize = 3;
/// Headers that are about one connection (RFC 9110, 7.6.1).
static OF_A_CONNECTION: [HeaderName; 5] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
];

/// Headers that tell a pod who asks, how and for which host.
const FORWARDED: [HeaderName; 4] = [
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-forwarded-host"),
];

/// A pod's, or our own.
type Answer = Response<Either<Passed, Full<Bytes>>>;

/// Everything that a request meets.
pub(crate) struct Front {
    parts: Arc<Parts>,
    pods: Pods,
}

struct Parts {
    routes: ArcSwap<Routes>,
    certificates: Certificates,
    limits: Limits,
    metrics: Metrics,
    access_log: bool,
    ctx: Context,
}

fn say(status: StatusCode, text: &str) -> Answer {
    let mut answer = Response::new(Either::Right(Full::from(format!("{text}\n"))));
    *answer.status_mut() = status;
    answer
}

/// The host that a client asks for, without a port.
fn host<B>(request: &Request<B>) -> String {
    let named = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = request.uri().authority().map(http::uri::Authority::as_str).or(named);
    let host = host.unwrap_or_default();
    let end = host.rfind(':').filter(|at| host[at + 1..].bytes().all(|b| b.is_ascii_digit()));
    host[..end.unwrap_or(host.len())].to_owned()
}

/// Whether a pod could take a path for one outside of the rule that it fits.
fn leads_up(path: &str) -> bool {
    let plain = || path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/");
    (path.contains("..") || path.contains('%')) && plain().split('/').any(|part| part == "..")
}

/// Browsers send each cookie by itself over HTTP/2; HTTP/1.1 has them in one line (RFC 9113, 8.2.3).
fn join_cookies(headers: &mut http::HeaderMap) {
    let all: Vec<_> = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if all.len() > 1
        && let Ok(line) = HeaderValue::from_bytes(&all.join(&b"; "[..]))
    {
        headers.insert(header::COOKIE, line);
    }
}

/// Removes what was said to this connection only.
fn trim(headers: &mut HeaderMap) {
    let listed = headers.get_all(header::CONNECTION);
    let is_listed = |name: &HeaderName| {
        let mut all = listed.iter().flat_map(|value| value.as_bytes().split(|b| *b == b','));
        all.any(|listed| listed.trim_ascii().eq_ignore_ascii_case(name.as_ref()))
    };
    let own = headers.keys().filter(|name| OF_A_CONNECTION.contains(name) || is_listed(name));
    for name in own.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

impl Front {
    pub(crate) fn new(certificates: Certificates, access_log: bool, ctx: &Context) -> Self {
        let parts = Parts {
            routes: ArcSwap::default(),
            certificates,
            limits: Limits::default(),
            metrics: Metrics::new(&ctx.metrics),
            access_log,
            ctx: ctx.clone(),
        };
        Self { parts: Arc::new(parts), pods: Pods::new(ctx) }
    }

    /// The same with connections to pods of its own, for one core.
    pub(crate) fn apart(&self) -> Self {
        Self { parts: self.parts.clone(), pods: Pods::new(&self.parts.ctx) }
    }

    /// From now on requests go these ways.
    pub(crate) fn set(&self, routes: Routes) {
        self.parts.routes.store(Arc::new(routes));
    }

    /// Answers a request; `secure` if it came over TLS.
    pub(crate) async fn answer(&self, request: Request<Incoming>, secure: bool) -> Answer {
        let parts = &self.parts;
        let peer = request.extensions().get::<PeerAddress>().map(|peer| peer.0);
        let (host, path) = (host(&request), request.uri().path());
        let logged = parts
            .access_log
            .then(|| (request.method().clone(), path.to_owned(), parts.ctx.clock.monotonic()));
        let backend = parts.routes.load().find(&host, path).cloned();
        let answer = match &backend {
            _ if leads_up(path) => say(StatusCode::BAD_REQUEST, "the path has \"..\" in it"),
            None => say(StatusCode::NOT_FOUND, "no Ingress has a rule for this"),
            Some(backend) => self.pass(request, backend, &host, peer, secure).await,
        };
        let status = answer.status().as_u16();
        let ingress = backend.as_ref().map_or("", |backend| backend.ingress.as_str());
        parts.metrics.answered(ingress, status);
        if let Some((method, path, began)) = logged {
            let ms = parts.ctx.clock.monotonic().saturating_sub(began).as_millis();
            let peer = peer.map(|peer| peer.ip().to_string());
            tracing::info!(peer, %method, host, path, ingress, status, ms, "request");
        }
        answer
    }

    async fn pass(
        &self,
        request: Request<Incoming>,
        backend: &Backend,
        host: &str,
        peer: Option<SocketAddr>,
        secure: bool,
    ) -> Answer {
        let parts = &self.parts;
        if !secure && backend.redirect && parts.certificates.find(host).is_some() {
            let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
            let mut answer = say(StatusCode::PERMANENT_REDIRECT, "use https");
            if let Ok(place) = HeaderValue::from_str(&format!("https://{host}{path}")) {
                answer.headers_mut().insert(header::LOCATION, place);
            }
            return answer;
        }
        if let (Some(rate), Some(peer)) = (backend.rate, peer)
            && !parts.limits.allow(peer.ip(), &backend.ingress, rate, parts.ctx.clock.monotonic())
        {
            return say(StatusCode::TOO_MANY_REQUESTS, "too many requests");
        }
        if backend.endpoints.is_empty() {
            return say(StatusCode::SERVICE_UNAVAILABLE, "no pod is ready to answer");
        }
        self.send(request, backend, host, peer, secure).await
    }

    async fn send(
        &self,
        mut request: Request<Incoming>,
        backend: &Backend,
        host: &str,
        peer: Option<SocketAddr>,
        secure: bool,
    ) -> Answer {
        // With HTTP/2 in a tunnel, a client could ask the pod for any path.
        let is_h2c = |to: &HeaderValue| {
            to.as_bytes().windows(3).any(|word| word.eq_ignore_ascii_case(b"h2c"))
        };
        let upgrade = request.headers().get(header::UPGRADE).filter(|to| !is_h2c(to)).cloned();
        let client_side = upgrade.is_some().then(|| hyper::upgrade::on(&mut request));
        let (mut head, body) = request.into_parts();
        trim(&mut head.headers);
        join_cookies(&mut head.headers);
        if let Some(protocol) = upgrade {
            head.headers.insert(header::UPGRADE, protocol);
            head.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        }
        let peer = peer.map(|peer| peer.ip().to_string()).unwrap_or_default();
        let scheme = if secure { "https" } else { "http" };
        // What a client says of itself here would be believed by the pod.
        for (name, value) in FORWARDED.into_iter().zip([&peer, &peer, scheme, host]) {
            if let Ok(value) = HeaderValue::from_str(value) {
                head.headers.insert(name, value);
            }
        }
        if let Some(authority) = head.uri.authority()
            && let Ok(value) = HeaderValue::from_str(authority.as_str())
        {
            head.headers.insert(header::HOST, value);
        }
        // A client of HTTP/1.0 need name no host, but we do.
        head.headers.entry(header::HOST).or_insert(HeaderValue::from_static("localhost"));
        let body = Lent::from(body);
        let first = rand::random_range(0..backend.endpoints.len());
        let all = backend.endpoints.iter().cycle().skip(first);
        for endpoint in all.take(TRIES.min(backend.endpoints.len())) {
            let answer = async {
                match backend.http2 {
                    true => Box::pin(self.pods.http2(*endpoint, &head, &body)).await,
                    false => self.pods.http1(*endpoint, &head, &body).await,
                }
            };
            match tokio::time::timeout(backend.timeout, answer).await {
                Ok(Ok(answer)) => return self.back(answer, client_side),
                Ok(Err(Failure::Unreached(error))) => {
                    tracing::info!(%endpoint, %error, "pod does not take the connection");
                }
                Ok(Err(Failure::Broken(error))) => {
                    tracing::info!(%endpoint, %error, "pod does not answer");
                    return say(StatusCode::BAD_GATEWAY, "the pod has not answered");
                }
                Err(_) => return say(StatusCode::GATEWAY_TIMEOUT, "the pod takes too long"),
            }
        }
        say(StatusCode::BAD_GATEWAY, "no pod takes the connection")
    }

    /// The pod's answer for the client. If they change to another protocol, as WebSockets do, what each says is copied.
    fn back(
        &self,
        mut answer: Response<Passed>,
        client: Option<hyper::upgrade::OnUpgrade>,
    ) -> Answer {
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            trim(answer.headers_mut());
            return answer.map(Either::Left);
        }
        if let Some(client) = client {
            let pod = hyper::upgrade::on(&mut answer);
            self.parts.ctx.tasks.job(async move {
                let (Ok(client), Ok(pod)) = tokio::join!(client, pod) else { return };
                let (mut client, mut pod) = (TokioIo::new(client), TokioIo::new(pod));
                // Either side may go whenever it likes.
                let _ended = tokio::io::copy_bidirectional(&mut client, &mut pod).await;
            });
        }
        answer.map(Either::Left)
    }
}
