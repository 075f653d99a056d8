//! The accept loop shared by all listeners. It serves TLS, HTTP/1.1 and HTTP/2 on one port and
//! drains connections on shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use futures::TryFutureExt as _;
use http::{Method, Request, Response, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tonic::body::Body as BoxedBody;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

use crate::DaemonFuture;
use crate::context::Context;
use crate::net::authority_fixup::AuthorityFixup;
use crate::net::channel::BoxError;
use crate::net::connection_limit::{LimitedStream, TrackedConnection, UnauthenticatedLimit};
use crate::net::connection_pool::MAX_CONCURRENT_STREAMS;
use crate::net::http_client::Duplex;
use crate::net::inline_executor::{self, InlineExecutor};
use crate::net::tls::Peer;
use crate::net::write_coalescing::CoalescingWriter;
use crate::sockets::ListenSockets;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection may be idle or take to send request headers. It matches upstream's idle
/// timeout, which clients that reuse connections rely on.
const HEADER_TIMEOUT: Duration = Duration::from_secs(90);

/// Maximum number of streams that a client may reset before they are accepted. A client that shuts
/// down resets all its watches at once.
const MAX_PENDING_RESET_STREAMS: usize = 256;

/// The HTTP/2 flow-control window of one stream.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The HTTP/2 flow-control window of one connection.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// Maximum data buffered per stream for a slow client.
const MAX_STREAM_SEND_BUFFER_BYTES: usize = 128 << 10;

/// Maximum size of the read buffer, and thus of the headers, of an HTTP/1.1 request.
const MAX_HEADER_BYTES: usize = 64 << 10;

/// A response body that the server can send.
pub trait ResponseBody: Body<Data: Send, Error: Into<BoxError>> + Send + 'static {}

impl<B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static> ResponseBody for B {}

/// The hyper service that handles the requests of one connection. `B` is its response body.
pub trait ConnectionService<B>:
    hyper::service::Service<
        Request<Incoming>,
        Response = Response<B>,
        Error = Infallible,
        Future: Send,
    > + Send
    + 'static
{
}

impl<S, B> ConnectionService<B> for S where
    S: hyper::service::Service<
            Request<Incoming>,
            Response = Response<B>,
            Error = Infallible,
            Future: Send,
        > + Send
        + 'static
{
}

/// The tower service that handles the requests of a listener. `B` is its response body.
pub trait HttpService<B>:
    Service<Request<Incoming>, Response = Response<B>, Error = Infallible, Future: Send + 'static>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S, B> HttpService<B> for S
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send + 'static,
{
}

type BoxedService = BoxCloneSyncService<Request<Incoming>, Response<BoxedBody>, Infallible>;

/// Whether a listener's connections are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// TLS, which is allowed on any address.
    Tls,
    /// Plain text, which is allowed only on loopback addresses.
    PlainText,
}

/// Binds a listener to `address`.
///
/// # Errors
/// If the address is in use, or if `transport` is plain text and it is not a loopback address.
pub async fn bind(address: impl ToString, transport: Transport) -> anyhow::Result<TcpListener> {
    let address = address.to_string();
    let listener = TcpListener::bind(address.as_str())
        .await
        .with_context(|| format!("cannot listen on {address}"))?;
    check_transport(&listener, transport)?;
    Ok(listener)
}

/// Rejects plain text on any but a loopback address.
pub(crate) fn check_transport(listener: &TcpListener, transport: Transport) -> anyhow::Result<()> {
    let local = listener.local_addr()?;
    if transport == Transport::PlainText && !local.ip().is_loopback() {
        anyhow::bail!("listen on {local}: plain text is for loopback only; configure TLS");
    }

    Ok(())
}

/// Serves `service` on `listener` until shutdown, then drains open requests for a few seconds. Each
/// request has its `Peer` as an extension.
///
/// # Errors
/// Only if the listener itself fails, never because of a single connection.
pub fn serve<B: Body<Data = Bytes> + ResponseBody>(
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
    service: impl HttpService<B>,
    ctx: Context,
) -> DaemonFuture<'static> {
    serve_with(listener, tls, service, ListenerOptions::default(), ctx)
}

/// What a listener does with an HTTP/2 request whose `:authority` header is malformed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum InvalidAuthority {
    /// Reset the stream, as RFC 9113 requires.
    #[default]
    Reject,
    /// Replace the illegal characters. Some etcd clients send a whole URL in this header.
    Repair,
}

/// How a listener treats its connections.
#[derive(Debug, Clone, Default)]
pub struct ListenerOptions {
    /// What to do with malformed `:authority` headers.
    pub invalid_authority: InvalidAuthority,
    /// Limits the connections that have no client certificate, until the service calls
    /// [`Peer::mark_authenticated`].
    pub unauthenticated_limit: Option<Arc<UnauthenticatedLimit>>,
}

/// Like [`serve`], with options.
///
/// # Errors
/// Fails only if the listener itself breaks.
pub fn serve_with<B: Body<Data = Bytes> + ResponseBody>(
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
    service: impl HttpService<B>,
    options: ListenerOptions,
    ctx: Context,
) -> DaemonFuture<'static> {
    let service = service.map_response(|response: Response<B>| response.map(BoxedBody::new));
    serve_boxed(listener, tls, BoxedService::new(service), options, ctx)
}

/// This part is not generic, so that hyper's server is compiled once for all listeners.
fn serve_boxed(
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
    service: BoxedService,
    options: ListenerOptions,
    ctx: Context,
) -> DaemonFuture<'static> {
    Box::pin(async move {
        accept_loop(listener, &ctx, |stream, address| {
            let service = service.clone();
            let make_service = move |peer: Peer| {
                hyper::service::service_fn(move |request| respond(service.clone(), &peer, request))
            };
            serve_connection(stream, address, tls.clone(), &options, make_service, &ctx);
        })
        .await;

        Ok(())
    })
}

fn respond(
    service: BoxedService,
    peer: &Peer,
    mut request: Request<Incoming>,
) -> impl Future<Output = Result<Response<BoxedBody>, Infallible>> + Send + use<> {
    request.extensions_mut().insert(peer.clone());

    // hyper omits the body of a response to HEAD only in HTTP/1.
    let omit_body = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
    service.oneshot(request).map_ok(move |response| {
        response.map(|body| if omit_body { BoxedBody::empty() } else { body })
    })
}

/// Accepts connections until shutdown and passes each, with its peer address, to `handle`.
pub async fn accept_loop(
    listener: TcpListener,
    ctx: &Context,
    mut handle: impl FnMut(TcpStream, SocketAddr),
) {
    while let Some(accepted) = ctx.shutdown.run_until_cancelled(listener.accept()).await {
        match accepted {
            // A dual-stack socket reports IPv4 clients as IPv4-mapped IPv6 addresses.
            Ok((stream, peer)) => {
                handle(stream, SocketAddr::new(peer.ip().to_canonical(), peer.port()))
            }
            Err(error) => {
                // The likely cause is running out of file descriptors, so wait for connections to
                // close.
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves one connection in a task on the current runtime, within the process's connection limits.
/// `make_service` receives the peer's identity after the TLS handshake.
fn serve_connection<S, B>(
    stream: TcpStream,
    peer: SocketAddr,
    tls: Option<Arc<ServerConfig>>,
    options: &ListenerOptions,
    make_service: impl FnOnce(Peer) -> S + Send + 'static,
    ctx: &Context,
) where
    S: ConnectionService<B>,
    B: ResponseBody,
{
    let clock = ctx.clock.clone();
    let invalid_authority = options.invalid_authority;
    let limit = options.unauthenticated_limit.as_deref();

    spawn_connection(stream, peer, limit, ctx, move |stream, http| async move {
        let (io, identity): (Box<dyn Duplex>, _) = match tls {
            None => (Box::new(stream), Peer::new(Vec::new())),
            Some(tls) => match tls_handshake(stream, peer, &tls.into()).await? {
                Some((stream, identity)) => (Box::new(stream), identity),
                None => return Ok(()),
            },
        };

        identity.set_origin(peer, http.tracked.clone());
        if identity.certificate().is_some() {
            identity.mark_authenticated();
        }

        let io = match invalid_authority {
            InvalidAuthority::Reject => io,
            InvalidAuthority::Repair => Box::new(AuthorityFixup::new(io)),
        };

        let expiry =
            close_on_expiry(identity.certificate_not_after(), &clock, http.shutdown.clone());
        tokio::select! {
            biased;
            result = http.serve(io, make_service(identity)) => result,
            never = expiry => match never {},
        }
    });
}

/// Runs `serve` for one connection in a task on the current runtime, until it returns or the
/// process's connection limits close the connection. This suits a server with its own handshake.
pub fn spawn_connection<F>(
    stream: TcpStream,
    peer: SocketAddr,
    limit: Option<&UnauthenticatedLimit>,
    ctx: &Context,
    serve: impl FnOnce(LimitedStream, HttpServer) -> F + Send + 'static,
) where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    // Use a child token, because it is locked on every poll of the connection.
    let shutdown = ctx.shutdown.child_token();
    let sockets = ctx.sockets.clone();

    let nodelay = stream.set_nodelay(true);
    let stream = LimitedStream::admit(stream, peer.ip(), limit);
    let tracked = stream.connection();

    inline_executor::spawn(&ctx.tasks, |executor| async move {
        let http = HttpServer { executor, shutdown, sockets, tracked: tracked.clone() };
        let connection = async {
            nodelay?;
            serve(stream, http).await
        };

        let result = tokio::select! {
            biased;
            result = connection => result,
            () = tracked.closed() => Ok(()),
        };
        if let Err(error) = result {
            tracing::debug!(%peer, error = format!("{error:#}"), "connection ended");
        }
    });
}

/// Serves HTTP/1.1 or HTTP/2 on a connection from [`spawn_connection`].
pub struct HttpServer {
    executor: InlineExecutor,
    shutdown: CancellationToken,
    sockets: ListenSockets,
    tracked: Arc<TrackedConnection>,
}

impl HttpServer {
    /// Serves requests until the client disconnects, or the drain period after shutdown ends.
    ///
    /// # Errors
    /// If the connection breaks or the client violates the protocol.
    pub async fn serve<S, B>(self, io: Box<dyn Duplex>, service: S) -> anyhow::Result<()>
    where
        S: ConnectionService<B>,
        B: ResponseBody,
    {
        self.serve_with(io, service, configure_for_apis, std::future::pending()).await
    }

    /// Like [`Self::serve`], with the caller's protocol settings. Once `retire` completes, the
    /// connection takes no new requests, and closes when the open ones have finished.
    ///
    /// # Errors
    /// If the connection breaks or the client violates the protocol.
    pub async fn serve_with<S, B>(
        self,
        io: Box<dyn Duplex>,
        service: S,
        configure: fn(&mut Builder<InlineExecutor>),
        retire: impl Future<Output = ()>,
    ) -> anyhow::Result<()>
    where
        S: ConnectionService<B>,
        B: ResponseBody,
    {
        let Self { executor, shutdown, sockets, tracked } = self;
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            tracked.mark_request();
            service.call(request)
        });

        let mut builder = Builder::new(executor);
        configure(&mut builder);
        serve_http(io, service, builder, retire, shutdown, sockets).await
    }
}

/// Closes a connection when its client certificate expires at `not_after`, in Unix seconds. The
/// handshake checks the certificate only once, and a client that has renewed it must reconnect.
async fn close_on_expiry(
    not_after: Option<i64>,
    clock: &crate::Clock,
    close: CancellationToken,
) -> Infallible {
    if let Some(not_after) = not_after {
        // A certificate is valid during the second that `notAfter` names.
        let remaining_s = not_after.saturating_sub(clock.now().as_second()).saturating_add(1);
        tokio::time::sleep(Duration::from_secs(remaining_s.try_into().unwrap_or(0))).await;
        close.cancel();
    }

    std::future::pending().await
}

/// Performs the server side of the TLS handshake. Returns `None` if the client disconnects or the
/// handshake fails.
async fn tls_handshake(
    stream: LimitedStream,
    peer: SocketAddr,
    acceptor: &TlsAcceptor,
) -> anyhow::Result<Option<(TlsStream<LimitedStream>, Peer)>> {
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream))
        .await
        .context("TLS handshake timed out")?;

    let stream = match handshake {
        Ok(stream) => stream,
        // TCP health checks connect and close without sending anything.
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => {
            tracing::info!(%peer, %error, "TLS handshake failed");
            return Ok(None);
        }
    };

    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let identity = Peer::new(certificates.to_vec());
    Ok(Some((stream, identity)))
}

/// Applies the protocol settings of the daemons' own APIs.
fn configure_for_apis(builder: &mut Builder<InlineExecutor>) {
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES);

    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(u32::from(MAX_CONCURRENT_STREAMS))
        .max_pending_accept_reset_streams(MAX_PENDING_RESET_STREAMS)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(MAX_STREAM_SEND_BUFFER_BYTES)
        .keep_alive_interval(Some(Duration::from_secs(30)));
}

/// `io` is type-erased, so that the HTTP code is compiled only once for TLS and plain text.
async fn serve_http<S, B>(
    io: Box<dyn Duplex>,
    service: S,
    builder: Builder<InlineExecutor>,
    retire: impl Future<Output = ()>,
    shutdown: CancellationToken,
    sockets: ListenSockets,
) -> anyhow::Result<()>
where
    S: ConnectionService<B>,
    B: ResponseBody,
{
    let connection =
        builder.serve_connection_with_upgrades(TokioIo::new(CoalescingWriter::new(io)), service);
    let mut connection = std::pin::pin!(connection);

    let serving = async {
        tokio::select! {
            biased;
            result = connection.as_mut() => return result,
            () = retire => {}
        }

        connection.as_mut().graceful_shutdown();
        connection.as_mut().await
    };
    tokio::select! {
        biased;
        result = serving => return result.map_err(|error| anyhow::anyhow!(error)),
        () = shutdown.cancelled() => {}
    }

    let limits = sockets.drain_limits();
    let drain = async {
        // A graceful shutdown closes a connection whose next request has not been read yet.
        if !limits.idle_grace.is_zero()
            && let Ok(result) = tokio::time::timeout(limits.idle_grace, connection.as_mut()).await
        {
            return result;
        }

        connection.as_mut().graceful_shutdown();
        connection.as_mut().await
    };

    // Long-running streams such as watches never finish.
    let result = tokio::time::timeout(limits.timeout, drain).await.unwrap_or(Ok(()));
    result.map_err(|error| anyhow::anyhow!(error))
}

#[cfg(test)]
mod tests {
    use hyper::rt::{Sleep, Timer};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// Builds a HEADERS frame for `POST /`, ending with the HPACK-encoded `authority`.
    fn headers_frame(stream: u8, authority: &[u8]) -> Vec<u8> {
        let length = u8::try_from(3 + authority.len()).unwrap();
        let flags = 0x4 | 0x1;
        let head = [0, 0, length, 1, flags, 0, 0, 0, stream, 0x83, 0x86, 0x84];
        [&head[..], authority].concat()
    }

    /// A timer that runs a thousand times as fast as the clock.
    struct FastTimer;

    impl Timer for FastTimer {
        fn sleep(&self, duration: Duration) -> std::pin::Pin<Box<dyn Sleep>> {
            TokioTimer::new().sleep(duration / 1000)
        }

        fn sleep_until(&self, deadline: std::time::Instant) -> std::pin::Pin<Box<dyn Sleep>> {
            self.sleep(deadline.saturating_duration_since(self.now()))
        }
    }

    #[tokio::test]
    async fn connection_with_partial_header_is_closed() {
        let ctx = Context::new(CancellationToken::new());
        let handler = |_: Request<Incoming>| async { Ok::<_, Infallible>(Response::default()) };
        let (mut client, server) = tokio::io::duplex(1 << 16);
        client.write_all(b"GET /api HTTP/1.1\r\nHost: x\r\nX-Half: x").await.unwrap();

        let (executor, _driver) = inline_executor::inline_executor();
        let mut builder = Builder::new(executor);
        configure_for_apis(&mut builder);
        builder.http1().timer(FastTimer);

        let connection = serve_http::<_, String>(
            Box::new(server),
            hyper_util::service::TowerToHyperService::new(tower::service_fn(handler)),
            builder,
            std::future::pending(),
            ctx.shutdown.clone(),
            ctx.sockets.clone(),
        );
        let ended = tokio::time::timeout(Duration::from_secs(30), connection).await;

        let error = ended.expect("the connection is still open").unwrap_err();
        assert!(error.to_string().contains("timeout"), "{error}");
    }

    #[tokio::test]
    async fn request_with_url_as_authority_is_served() {
        let ctx = Context::new(CancellationToken::new());
        let handler = |request: Request<Incoming>| async move {
            let authority = request.uri().authority().map(ToString::to_string);
            Ok::<_, Infallible>(Response::new(authority.unwrap_or_default()))
        };

        let (mut client, server) = tokio::io::duplex(1 << 16);
        let service = tower::service_fn(handler);
        let (executor, driver) = inline_executor::inline_executor();
        let mut builder = Builder::new(executor);
        configure_for_apis(&mut builder);

        let connection = serve_http(
            Box::new(AuthorityFixup::new(server)),
            hyper_util::service::TowerToHyperService::new(service),
            builder,
            std::future::pending(),
            ctx.shutdown.clone(),
            ctx.sockets.clone(),
        );

        let client_task = async {
            let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
            let literal = [&[0x41, 9][..], b"http://a1"].concat();
            let sent = [
                &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
                &settings,
                &headers_frame(1, &literal),
                // Refers to the first entry of the HPACK dynamic table.
                &headers_frame(3, &[0x80 | 62]),
            ];
            client.write_all(&sent.concat()).await.unwrap();

            let mut bodies = Vec::new();
            while bodies.len() < 2 {
                let mut head = [0; 9];
                client.read_exact(&mut head).await.unwrap();

                let mut body = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
                client.read_exact(&mut body).await.unwrap();
                assert_ne!(head[3], 3, "the stream was reset");

                if head[3] == 0 {
                    bodies.push(String::from_utf8(body).unwrap());
                }
            }

            drop(client);
            bodies
        };

        let (.., bodies) = tokio::join!(connection, driver, client_task);
        assert_eq!(bodies, ["http---a1", "http---a1"]);
    }
}
