//! Passes a request on to a pod, and its answer back.

use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use daemon::Context;
use http::header::{self, HeaderValue};
use http::request::Parts as Head;
use http::{Response, StatusCode};
use http_body_util::{Either, Full};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use crate::certificates::Certificates;
use crate::headers::{self, Origin};
use crate::metrics::{Last, Metrics};
use crate::pool::{Asked, Failure, Passed, Pods};
use crate::rate_limit::Limits;
use crate::replay_body::Lent;
use crate::routes::{Backend, Routes};

/// Pods that are tried for one request, as long as none has taken the connection.
const TRIES: usize = 3;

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
fn named(head: &Head) -> HeaderValue {
    let authority = head.uri.authority().and_then(|all| all.as_str().parse().ok());
    let named = authority.or_else(|| head.headers.get(header::HOST).cloned());
    named.unwrap_or(HeaderValue::from_static(""))
}

fn without_port(named: &HeaderValue) -> &str {
    let host = named.to_str().unwrap_or_default();
    let without = host.trim_end_matches(|sign: char| sign.is_ascii_digit()).strip_suffix(':');
    without.unwrap_or(host).trim_end_matches('.')
}

/// Whether a pod could take a path for one outside of the rule that it fits.
fn leads_up(path: &str) -> bool {
    let plain = || path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/");
    let is_odd = path.as_bytes().windows(2).any(|two| two == b".." || two[0] == b'%');
    is_odd && plain().split('/').any(|part| part == "..")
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
    pub(crate) async fn answer(&self, head: &mut Head, body: Lent) -> Answer {
        let parts = &self.front.parts;
        let client = head.extensions.remove::<OnUpgrade>();
        let named = named(head);
        let (host, path) = (without_port(&named), head.uri.path());
        let began = parts.access_log.then(|| parts.ctx.clock.monotonic());
        let backend = parts.routes.load().find(host, path).cloned();
        let answer = match &backend {
            _ if leads_up(path) => say(StatusCode::BAD_REQUEST, "the path has \"..\" in it"),
            None => say(StatusCode::NOT_FOUND, "no Ingress has a rule for this"),
            Some(backend) => match self.refusal(head, backend, host) {
                Some(refusal) => refusal,
                None => {
                    let upgrade = client.as_ref().and_then(|_| headers::upgrade(&head.headers));
                    let origin =
                        Origin { peer: &self.told, secure: self.secure, host: &named, upgrade };
                    let asked = Asked { head, origin, body, timeout: backend.timeout };
                    self.send(&asked, backend, upgrade.and(client)).await
                }
            },
        };
        let status = answer.status().as_u16();
        let ingress = backend.as_ref().map_or("", |backend| backend.ingress.as_str());
        parts.metrics.answered(ingress, status, &mut self.counted.lock());
        if let Some(began) = began {
            let ms = parts.ctx.clock.monotonic().saturating_sub(began).as_millis();
            tracing::info!(peer = %self.peer, method = %head.method, host, path, ingress, status, ms, "request");
        }
        answer
    }

    /// What we answer in place of a pod.
    fn refusal(&self, head: &Head, backend: &Backend, host: &str) -> Option<Answer> {
        let parts = &self.front.parts;
        if !self.secure && backend.redirect && parts.certificates.find(host).is_some() {
            let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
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

    async fn send(
        &self,
        asked: &Asked<'_>,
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
            let answer = match backend.http2 {
                true => Box::pin(self.front.pods.http2(*endpoint, asked)).await,
                false => self.front.pods.http1(*endpoint, asked).await,
            };
            match answer {
                Ok(answer) => return self.back(answer, upgrade),
                Err(Failure::Unreached(error)) => {
                    tracing::info!(%endpoint, %error, "pod does not take the connection");
                }
                Err(Failure::Broken(error)) => {
                    tracing::info!(%endpoint, %error, "pod does not answer");
                    return say(StatusCode::BAD_GATEWAY, "the pod has not answered");
                }
                Err(Failure::Late) => {
                    return say(StatusCode::GATEWAY_TIMEOUT, "the pod takes too long");
                }
            }
        }
        say(StatusCode::BAD_GATEWAY, "no pod takes the connection")
    }

    /// The pod's answer for the client. If they change to another protocol, as WebSockets do, what each says is copied.
    fn back(&self, mut answer: Response<Passed>, client: Option<OnUpgrade>) -> Answer {
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            headers::trim(answer.headers_mut());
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
