//! The node's end of one tunnel: connects each stream to the node agent or to a pod.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use daemon::net::dialer::Duplex;
use futures::future::{BoxFuture, Either};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::rt::Executor as _;
use hyper::server::conn::http2::Builder;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::protocol::{self, ServerId, Target, TunnelExecutor};

/// Maximum number of concurrent streams in one tunnel.
const MAX_STREAMS: u16 = 16_384;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long one direction of a connection may continue after the other has closed. A stream that
/// the API server has dropped looks the same, and a pod may never close its side.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a pod may leave data unread.
const STALLED_POD_TIMEOUT: Duration = Duration::from_secs(300);

/// The size of one HTTP/2 frame.
const BUFFER_BYTES: usize = 16 << 10;

/// Decides what a node connects to for an API server.
pub trait Resolver: Send + Sync + 'static {
    /// Returns the address of `target`. Fails if it does not belong to this node.
    fn resolve<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, anyhow::Result<SocketAddr>>;
}

/// Serves the tunnel `io` until it breaks. Dropping the future closes all its connections.
/// `servers` receives the lists of API servers that the peer sends.
pub(crate) async fn serve(
    io: Box<dyn Duplex>,
    resolver: Arc<dyn Resolver>,
    servers: watch::Sender<BTreeSet<ServerId>>,
) -> hyper::Result<()> {
    let executor = TunnelExecutor(CancellationToken::new());
    let _close_on_drop = executor.0.clone().drop_guard();

    let mut builder = Builder::new(executor.clone());
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(u32::from(MAX_STREAMS))
        // Clients that give up at once must not make the whole tunnel close.
        .max_pending_accept_reset_streams(usize::from(MAX_STREAMS))
        .initial_stream_window_size(protocol::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(protocol::CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(protocol::PING_INTERVAL)
        .keep_alive_timeout(protocol::PING_TIMEOUT);

    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let resolver = resolver.clone();
        let executor = executor.clone();
        let servers = servers.clone();

        async move {
            if request.method() == Method::PUT {
                let announced = protocol::decode_ids(request.headers(), protocol::SERVERS_HEADER);
                servers.send_if_modified(|old| std::mem::replace(old, announced) != *old);
                return Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()));
            }

            let target = Target::from_request(&request);
            Ok(match connect(target, &*resolver).await {
                Ok(stream) => {
                    executor.execute(relay(hyper::upgrade::on(request), stream));
                    Response::new(Empty::new())
                }
                Err(error) => rejection(&error),
            })
        }
    });
    builder.serve_connection(TokioIo::new(io), service).await
}

async fn connect(target: Option<Target>, resolver: &dyn Resolver) -> anyhow::Result<TcpStream> {
    let target = target.context("the node does not understand the request")?;
    let address = resolver.resolve(&target).await?;

    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = stream.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let stream = stream.with_context(|| format!("dial tcp {address}"))?;

    stream.set_nodelay(true)?;
    socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(STALLED_POD_TIMEOUT))?;
    Ok(stream)
}

fn rejection(error: &anyhow::Error) -> Response<Empty<Bytes>> {
    let mut response = Response::new(Empty::new());
    *response.status_mut() = StatusCode::BAD_GATEWAY;

    let message = format!("{error:#}").replace(|c: char| !c.is_ascii_graphic(), " ");
    if let Ok(message) = HeaderValue::from_str(&message) {
        response.headers_mut().insert(protocol::ERROR_HEADER, message);
    }
    response
}

/// Copies between a stream of the tunnel and a local connection.
async fn relay(remote: OnUpgrade, mut local: TcpStream) {
    let Ok(remote) = remote.await else { return };
    let (remote_reader, remote_writer) = tokio::io::split(TokioIo::new(remote));
    let (local_reader, local_writer) = local.split();

    let inbound = std::pin::pin!(copy(remote_reader, local_writer));
    let outbound = std::pin::pin!(copy(local_reader, remote_writer));
    let remaining = match futures::future::select(inbound, outbound).await {
        Either::Left(((), outbound)) => Either::Left(outbound),
        Either::Right(((), inbound)) => Either::Right(inbound),
    };
    let _timed_out = tokio::time::timeout(HALF_CLOSE_TIMEOUT, remaining).await;
}

/// Copies one direction until it closes or fails, and then closes it at the other end.
async fn copy(reader: impl AsyncRead + Unpin, mut writer: impl AsyncWrite + Unpin) {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, reader);
    let copied = tokio::io::copy_buf(&mut reader, &mut writer).await;

    if let Err(error) = copied.and(writer.shutdown().await) {
        tracing::debug!(%error, "tunneled connection failed");
    }
}
