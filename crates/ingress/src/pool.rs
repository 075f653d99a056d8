//! Connections to pods, kept for the next request. Each core has its own.
//!
//! They are kept by address: hyper's own pool goes by URLs, and costs a proxy a fifth of its time. Each is a task: requests
//! that came together are then sent together, and wake their pod once. Polled by whoever waits for it, one was slower.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use bytes::Bytes;
use daemon::Context;
use daemon::net::channel::BoxError;
use http::request::Parts;
use http::{Request, Response, Uri, Version, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use crate::headers::{self, Origin};
use crate::replay_body::Lent;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Connections that are kept to one pod.
const IDLE_MAX: usize = 256;
/// They are kept for this long, or up to twice.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// What a pod may send ahead of one client of HTTP/2, and of all: so much more that slow ones hold up nobody else.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// Connections that wait for a request, the last used last.
#[allow(clippy::vec_box)] // each is moved a dozen times a request
type Idle = Arc<Mutex<BTreeMap<SocketAddr, Vec<Box<Kept>>>>>;
/// The same for HTTP/2, where one serves all requests; each with whether it was used since the last sweep.
type Shared = Arc<Mutex<BTreeMap<SocketAddr, (http2::SendRequest<Lent>, bool)>>>;
/// Addresses of external hosts and ports, until the next sweep.
type Names = Arc<Mutex<BTreeMap<(String, u16), Vec<SocketAddr>>>>;

/// Why a pod has not answered.
#[derive(Debug)]
pub(crate) enum Failure {
    /// It has not seen the request, so another one may.
    Unreached(BoxError),
    /// It may have.
    Broken(BoxError),
    /// Its time is over.
    Late,
}

/// A client's request, as any pod can be asked it.
pub(crate) struct Asked<'a> {
    pub(crate) head: &'a Parts,
    pub(crate) origin: Origin<'a>,
    pub(crate) body: Lent,
    /// How long an answer may take to begin.
    pub(crate) timeout: Duration,
}

impl Asked<'_> {
    fn request(&self, uri: Uri) -> Request<Lent> {
        let mut request = Request::new(self.body.clone());
        *request.method_mut() = self.head.method.clone();
        *request.uri_mut() = uri;
        *request.headers_mut() = headers::for_pod(&self.head.headers, &self.origin);
        request
    }

    /// Polls `answer` until `timer` ends. An upload takes as long as it takes, and puts that off.
    fn poll<F: Future>(
        &self,
        answer: Pin<&mut F>,
        mut timer: Pin<&mut Sleep>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Result<F::Output, Failure>> {
        let answer = answer.poll(cx);
        while answer.is_pending() && timer.as_mut().poll(cx).is_ready() {
            match self.body.moved().map(|moved| moved + self.timeout) {
                Some(later) if later > timer.deadline() => timer.as_mut().reset(later),
                _ => return Poll::Ready(Err(Failure::Late)),
            }
        }
        answer.map(Ok)
    }
}

/// A connection of HTTP/1.1 that can serve one request after the other.
struct Kept {
    sender: SendRequest<Lent>,
    /// For each of them: putting a timer off costs less than setting one.
    timer: Pin<Box<Sleep>>,
    /// Whether it was used since the last sweep.
    used: bool,
}

/// The connections of one core.
pub(crate) struct Pods {
    idle: Idle,
    shared: Shared,
    names: Names,
    ctx: Context,
}

impl Pods {
    pub(crate) fn new(ctx: &Context) -> Self {
        let (idle, shared, names) = (Idle::default(), Shared::default(), Names::default());
        ctx.tasks.endless("idle connections", sweep(idle.clone(), shared.clone(), names.clone()));
        Self { idle, shared, names, ctx: ctx.clone() }
    }

    /// The addresses of an external host. As in EndpointSlices none is loopback or link-local: what listens there trusts this machine.
    pub(crate) async fn resolve(&self, name: &(String, u16)) -> Vec<SocketAddr> {
        if let Some(known) = self.names.lock().get(name) {
            return known.clone();
        }
        let mut found: Vec<_> = match tokio::net::lookup_host(name.clone()).await {
            Ok(found) => found.collect(),
            Err(error) => {
                tracing::info!(host = name.0, %error, "external name not resolved");
                return Vec::new();
            }
        };
        found.retain(|address| match address.ip().to_canonical() {
            ip if ip.is_loopback() || ip.is_unspecified() => false,
            IpAddr::V4(ip) => !ip.is_link_local(),
            IpAddr::V6(ip) => !ip.is_unicast_link_local(),
        });
        self.names.lock().insert(name.clone(), found.clone());
        found
    }

    /// Sends a request over HTTP/1.1; returns with the head of the answer.
    pub(crate) async fn http1(
        &self,
        pod: SocketAddr,
        asked: &Asked<'_>,
    ) -> Result<Response<Passed>, Failure> {
        // A pod may close a connection just when it is used again. What may be asked twice is asked again then (RFC 9112, 9.3.1).
        let harmless = asked.head.method.is_idempotent() && asked.body.is_end_stream();
        let mut old = self.kept(pod);
        loop {
            let (is_old, mut kept) = match old.take() {
                Some(kept) => (true, kept),
                None => (false, Box::pin(self.connect(pod)).await.map_err(Failure::Unreached)?),
            };
            let path = asked.head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
            let mut answer = pin!(kept.sender.try_send_request(asked.request(path)));
            kept.timer.as_mut().reset(Instant::now() + asked.timeout);
            match poll_fn(|cx| asked.poll(answer.as_mut(), kept.timer.as_mut(), cx)).await? {
                Ok(answer) => {
                    let back = Some((self.idle.clone(), pod, kept));
                    return Ok(answer.map(|body| Passed { body, back }));
                }
                Err(error) if is_old && (harmless || error.message().is_some()) => {}
                Err(error) => return Err(Failure::Broken(error.into_error().into())),
            }
        }
    }

    /// The same over HTTP/2 without TLS.
    pub(crate) async fn http2(
        &self,
        pod: SocketAddr,
        asked: &Asked<'_>,
    ) -> Result<Response<Passed>, Failure> {
        let mut request = asked.request(Uri::default());
        let host = request.headers_mut().remove(header::HOST);
        let uri = Uri::builder()
            .scheme("http")
            .authority(host.as_ref().map(http::HeaderValue::as_bytes).unwrap_or_default())
            .path_and_query(asked.head.uri.path_and_query().map_or("/", |path| path.as_str()))
            .build();
        *request.uri_mut() = uri.map_err(|error| Failure::Broken(error.into()))?;
        *request.version_mut() = Version::HTTP_2;
        let mut timer = pin!(tokio::time::sleep(asked.timeout));
        // That a pod has asked for a new connection (GOAWAY) shows only with the next request.
        for _ in 0..2 {
            let mut sender = self.share(pod).await.map_err(Failure::Unreached)?;
            let mut answer = pin!(sender.try_send_request(request));
            request = match poll_fn(|cx| asked.poll(answer.as_mut(), timer.as_mut(), cx)).await? {
                Ok(answer) => return Ok(answer.map(|body| Passed { body, back: None })),
                Err(mut error) => error
                    .take_message()
                    .ok_or_else(|| Failure::Broken(error.into_error().into()))?,
            };
            self.shared.lock().remove(&pod);
        }
        Err(Failure::Unreached("it closes each connection".into()))
    }

    async fn share(&self, pod: SocketAddr) -> Result<http2::SendRequest<Lent>, BoxError> {
        if let Some((sender, used)) = self.shared.lock().get_mut(&pod)
            && !sender.is_closed()
        {
            *used = true;
            return Ok(sender.clone());
        }
        let mut http2 = http2::Builder::new(TokioExecutor::new());
        http2.initial_stream_window_size(STREAM_WINDOW_BYTES);
        http2.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let (sender, connection) = http2.handshake(dial(pod).await?).await?;
        self.ctx.tasks.job(connection);
        self.shared.lock().insert(pod, (sender.clone(), true));
        Ok(sender)
    }

    fn kept(&self, pod: SocketAddr) -> Option<Box<Kept>> {
        let mut idle = self.idle.lock();
        let kept = idle.get_mut(&pod)?;
        // One that is not ready is closed, or will be when its last exchange is over.
        std::iter::from_fn(|| kept.pop()).find(|kept| kept.sender.is_ready())
    }

    async fn connect(&self, pod: SocketAddr) -> Result<Box<Kept>, BoxError> {
        // Most requests are a head alone, for which `send` is cheaper than `writev`.
        let (sender, connection) =
            http1::Builder::new().writev(false).handshake(dial(pod).await?).await?;
        // Its errors reach whoever asks.
        self.ctx.tasks.job(connection.with_upgrades());
        Ok(Box::new(Kept { sender, timer: Box::pin(tokio::time::sleep(IDLE_TIMEOUT)), used: true }))
    }
}

async fn dial(pod: SocketAddr) -> Result<TokioIo<TcpStream>, BoxError> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(pod)).await??;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}

/// Closes connections that nobody uses, also those to pods that are gone.
async fn sweep(idle: Idle, shared: Shared, names: Names) {
    loop {
        tokio::time::sleep(IDLE_TIMEOUT).await;
        names.lock().clear();
        shared.lock().retain(|_, (_, used)| std::mem::take(used));
        idle.lock().retain(|_, kept| {
            kept.retain_mut(|kept| std::mem::take(&mut kept.used));
            !kept.is_empty()
        });
    }
}

/// The body of a pod's answer. After it, its connection is free for another request.
pub(crate) struct Passed {
    body: Incoming,
    back: Option<(Idle, SocketAddr, Box<Kept>)>,
}

impl Drop for Passed {
    fn drop(&mut self) {
        let Some((idle, pod, mut kept)) = self.back.take() else { return };
        let mut idle = idle.lock();
        let others = idle.entry(pod).or_default();
        if others.len() < IDLE_MAX {
            kept.used = true;
            others.push(kept);
        }
    }
}

impl Body for Passed {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
