//! Passes a request on to a pod, and its answer back.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use daemon::Context;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use crate::certificates::Certificates;
use crate::limit::Limits;
use crate::metrics::{Last, Metrics};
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

/// The host that a client asks for, as it wrote it.
fn named<B>(request: &Request<B>) -> HeaderValue {
    let authority = request.uri().authority().and_then(|all| all.as_str().parse().ok());
    let named = authority.or_else(|| request.headers().get(header::HOST).cloned());
    named.unwrap_or(HeaderValue::from_static(""))
}

fn without_port(named: &HeaderValue) -> &str {
    let host = named.to_str().unwrap_or_default();
    let end = host.rfind(':').filter(|at| host[at + 1..].bytes().all(|b| b.is_ascii_digit()));
    host[..end.unwrap_or(host.len())].trim_end_matches('.')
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
}

/// The connection of one client.
pub(crate) struct Visit {
    front: Arc<Front>,
    peer: IpAddr,
    /// The same as pods are told it.
    told: HeaderValue,
    secure: bool,
    counted: Mutex<Last>,
}

impl Visit {
    /// `secure` if it came over TLS.
    pub(crate) fn new(front: Arc<Front>, peer: IpAddr, secure: bool) -> Self {
        let told = peer.to_string().parse().expect("an address has no odd signs");
        Self { front, peer, told, secure, counted: Mutex::default() }
    }

    /// Answers a request.
    pub(crate) async fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
    ) -> Result<Answer, Infallible> {
        let parts = &self.front.parts;
        let named = named(&request);
        let (host, path) = (without_port(&named), request.uri().path());
        let logged = parts
            .access_log
            .then(|| (request.method().clone(), path.to_owned(), parts.ctx.clock.monotonic()));
        let backend = parts.routes.load().find(host, path).cloned();
        let answer = match &backend {
            _ if leads_up(path) => say(StatusCode::BAD_REQUEST, "the path has \"..\" in it"),
            None => say(StatusCode::NOT_FOUND, "no Ingress has a rule for this"),
            Some(backend) => match self.refusal(&request, backend, host) {
                Some(refusal) => refusal,
                None => {
                    let upgrade = self.rewrite(&mut request, &named);
                    let (head, body) = request.into_parts();
                    self.send(&head, &body.into(), backend, upgrade).await
                }
            },
        };
        let status = answer.status().as_u16();
        let ingress = backend.as_ref().map_or("", |backend| backend.ingress.as_str());
        parts.metrics.answered(ingress, status, &mut self.counted.lock());
        if let Some((method, path, began)) = logged {
            let ms = parts.ctx.clock.monotonic().saturating_sub(began).as_millis();
            tracing::info!(peer = %self.peer, %method, host, path, ingress, status, ms, "request");
        }
        Ok(answer)
    }

    /// What we answer in place of a pod.
    fn refusal(
        &self,
        request: &Request<Incoming>,
        backend: &Backend,
        host: &str,
    ) -> Option<Answer> {
        let parts = &self.front.parts;
        if !self.secure && backend.redirect && parts.certificates.find(host).is_some() {
            let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
            let mut answer = say(StatusCode::PERMANENT_REDIRECT, "use https");
            if let Ok(place) = HeaderValue::from_str(&format!("https://{host}{path}")) {
                answer.headers_mut().insert(header::LOCATION, place);
            }
            return Some(answer);
        }
        if let Some(rate) = backend.rate
            && !parts.limits.allow(self.peer, &backend.ingress, rate, parts.ctx.clock.monotonic())
        {
            return Some(say(StatusCode::TOO_MANY_REQUESTS, "too many requests"));
        }
        let nobody = || say(StatusCode::SERVICE_UNAVAILABLE, "no pod is ready to answer");
        (backend.endpoints.is_empty() && backend.external.is_none()).then(nobody)
    }

    /// Makes the headers those for a pod. Returns the client's side of a change of protocol, if it asks for one.
    fn rewrite(&self, request: &mut Request<Incoming>, named: &HeaderValue) -> Option<OnUpgrade> {
        // With HTTP/2 in a tunnel, a client could ask the pod for any path.
        let is_h2c = |to: &HeaderValue| {
            to.as_bytes().windows(3).any(|word| word.eq_ignore_ascii_case(b"h2c"))
        };
        let headers = request.headers_mut();
        let upgrade = headers.get(header::UPGRADE).filter(|to| !is_h2c(to)).cloned();
        trim(headers);
        join_cookies(headers);
        headers.reserve(FORWARDED.len() + 1);
        let scheme = HeaderValue::from_static(if self.secure { "https" } else { "http" });
        // What a client says of itself here would be believed by the pod.
        for (name, value) in FORWARDED.into_iter().zip([&self.told, &self.told, &scheme, named]) {
            headers.insert(name, value.clone());
        }
        // A client of HTTP/1.0 need name no host, but we do.
        let host = Some(named.clone()).filter(|named| !named.is_empty());
        headers.insert(header::HOST, host.unwrap_or(HeaderValue::from_static("localhost")));
        headers.insert(header::UPGRADE, upgrade?);
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        Some(hyper::upgrade::on(request))
    }

    async fn send(
        &self,
        head: &http::request::Parts,
        body: &Lent,
        backend: &Backend,
        upgrade: Option<OnUpgrade>,
    ) -> Answer {
        let resolved = match &backend.external {
            Some(name) => Some(Box::pin(self.front.pods.resolve(name)).await),
            None => None,
        };
        let endpoints = resolved.as_ref().unwrap_or(&backend.endpoints);
        if endpoints.is_empty() {
            return say(StatusCode::BAD_GATEWAY, "the external name has no usable address");
        }
        let first = rand::random_range(0..endpoints.len());
        let all = endpoints[first..].iter().chain(&endpoints[..first]);
        for endpoint in all.take(TRIES) {
            let mut answer = std::pin::pin!(async {
                match backend.http2 {
                    true => Box::pin(self.front.pods.http2(*endpoint, head, body)).await,
                    false => self.front.pods.http1(*endpoint, head, body).await,
                }
            });
            // An upload takes as long as it takes.
            let mut left = backend.timeout;
            let answer = loop {
                match tokio::time::timeout(left, answer.as_mut()).await {
                    Err(_) if !body.left_of(backend.timeout).is_zero() => {
                        left = body.left_of(backend.timeout)
                    }
                    answer => break answer,
                }
            };
            match answer {
                Ok(Ok(answer)) => return self.back(answer, upgrade),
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
    fn back(&self, mut answer: Response<Passed>, client: Option<OnUpgrade>) -> Answer {
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            trim(answer.headers_mut());
            return answer.map(Either::Left);
        }
        if let Some(client) = client {
            let pod = hyper::upgrade::on(&mut answer);
            self.front.parts.ctx.tasks.job(async move {
                let (Ok(client), Ok(pod)) = tokio::join!(client, pod) else { return };
                let (mut client, mut pod) = (TokioIo::new(client), TokioIo::new(pod));
                // Either side may go whenever it likes.
                let _ended = tokio::io::copy_bidirectional(&mut client, &mut pod).await;
            });
        }
        answer.map(Either::Left)
    }
}
