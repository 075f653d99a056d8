//! Connections to pods, kept for the next request. Each core has its own.
//!
//! For HTTP/1.1 they are a list by address: hyper's own pool goes by URLs, and costs a proxy a fifth of its time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as TaskContext, Poll};
use std::time::Duration;

use bytes::Bytes;
use daemon::Context;
use daemon::channel::BoxError;
use http::request::Parts;
use http::{Request, Response, Uri, Version, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::net::TcpStream;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Connections that are kept to one pod.
const IDLE_MAX: usize = 256;
/// They are kept for this long, or up to twice.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Connections that wait for a request, the last used last; each with whether it was used since the last sweep.
type Idle = Arc<Mutex<BTreeMap<SocketAddr, Vec<(SendRequest<Lent>, bool)>>>>;

/// Why a pod has not answered.
#[derive(Debug)]
pub(crate) enum Failure {
    /// It has not seen the request, so another one may.
    Unreached(BoxError),
    /// It may have.
    Broken(BoxError),
}

/// The connections of one core.
pub(crate) struct Pods {
    idle: Idle,
    http2: Client<HttpConnector, Lent>,
    ctx: Context,
}

impl Pods {
    pub(crate) fn new(ctx: &Context) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.set_nodelay(true);
        let http2 = Client::builder(TokioExecutor::new()).http2_only(true).build(connector);
        let idle = Idle::default();
        ctx.tasks.endless("idle connections", sweep(idle.clone()));
        Self { idle, http2, ctx: ctx.clone() }
    }

    /// Sends a request over HTTP/1.1; returns with the head of the answer.
    pub(crate) async fn http1(
        &self,
        pod: SocketAddr,
        head: &Parts,
        body: &Lent,
    ) -> Result<Response<Passed>, Failure> {
        // A pod may close a connection just when it is used again. What may be asked twice is asked again then (RFC 9112, 9.3.1).
        let harmless = head.method.is_idempotent() && body.is_end_stream();
        let path = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        let mut kept = self.kept(pod);
        loop {
            let (mut sender, is_old) = match kept.take() {
                Some(sender) => (sender, true),
                None => (Box::pin(self.connect(pod)).await.map_err(Failure::Unreached)?, false),
            };
            match sender.try_send_request(request(head, path.clone(), body)).await {
                Ok(answer) => {
                    let back = Some((self.idle.clone(), pod, sender));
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
        head: &Parts,
        body: &Lent,
    ) -> Result<Response<Passed>, Failure> {
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let uri = Uri::try_from(format!("http://{pod}{path}"));
        let mut request = request(head, uri.map_err(|error| Failure::Broken(error.into()))?, body);
        *request.version_mut() = Version::HTTP_2;
        request.headers_mut().remove(header::HOST);
        match self.http2.request(request).await {
            Ok(answer) => Ok(answer.map(|body| Passed { body, back: None })),
            Err(error) if error.is_connect() => Err(Failure::Unreached(error.into())),
            Err(error) => Err(Failure::Broken(error.into())),
        }
    }

    fn kept(&self, pod: SocketAddr) -> Option<SendRequest<Lent>> {
        let mut idle = self.idle.lock();
        let kept = idle.get_mut(&pod)?;
        // One that is not ready is closed, or will be when its last exchange is over.
        std::iter::from_fn(|| kept.pop()).map(|(sender, _)| sender).find(SendRequest::is_ready)
    }

    async fn connect(&self, pod: SocketAddr) -> Result<SendRequest<Lent>, BoxError> {
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(pod)).await??;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // Its errors reach whoever asks.
        self.ctx.tasks.job(connection.with_upgrades());
        Ok(sender)
    }
}

fn request(head: &Parts, uri: Uri, body: &Lent) -> Request<Lent> {
    let mut request = Request::new(body.clone());
    *request.method_mut() = head.method.clone();
    *request.uri_mut() = uri;
    *request.headers_mut() = head.headers.clone();
    request
}

/// Closes connections that nobody uses, also those to pods that are gone.
async fn sweep(idle: Idle) {
    loop {
        tokio::time::sleep(IDLE_TIMEOUT).await;
        idle.lock().retain(|_, kept| {
            kept.retain_mut(|(_, used)| std::mem::take(used));
            !kept.is_empty()
        });
    }
}

/// The body of a pod's answer. After it, its connection is free for another request.
pub(crate) struct Passed {
    body: Incoming,
    back: Option<(Idle, SocketAddr, SendRequest<Lent>)>,
}

impl Drop for Passed {
    fn drop(&mut self) {
        let Some((idle, pod, sender)) = self.back.take() else { return };
        let mut idle = idle.lock();
        let kept = idle.entry(pod).or_default();
        if kept.len() < IDLE_MAX {
            kept.push((sender, true));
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

/// A request's body, which can be lent again while nothing of it was read.
#[derive(Debug, Clone)]
pub(crate) struct Lent(Arc<Mutex<Incoming>>);

impl From<Incoming> for Lent {
    fn from(body: Incoming) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }
}

impl Body for Lent {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut *self.0.lock()).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().size_hint()
    }
}
