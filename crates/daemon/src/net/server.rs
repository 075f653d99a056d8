//! The accept loop of every listener: TLS, HTTP/1.1 and HTTP/2 on one port, drained at shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http::{Request, Response};
use http_body::Body;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tower::{Service, ServiceExt};

use crate::context::Context;
use crate::net::authority_fixup::Mended;
use crate::net::channel::BoxError;
use crate::net::inline_executor::{self, Together};
use crate::net::tls::Peer;
use crate::net::write_coalescing::Gathered;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be without a request, and a request without the end of its head: as long as upstream
/// keeps idle connections, on which clients rely who come back.
const HEADER_TIMEOUT: Duration = Duration::from_secs(90);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Streams that one HTTP/2 connection may have open.
const STREAMS_MAX: u32 = 10_000;
/// Streams that a client may give up before they are taken; one that stops gives up all its watches at once.
const GIVEN_UP_MAX: usize = 256;

/// What a client may send ahead on one stream, and on all of a connection.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// What waits on one stream for a client that reads slowly.
const STREAM_SEND_BYTES_MAX: usize = 128 << 10;
/// What is kept of an HTTP/1.1 request whose headers are not all there.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// Binds `address`; a plain-text listener is refused outside loopback.
///
/// # Errors
/// When the address is taken, or not loopback and without TLS.
pub async fn bind(address: &str, tls: bool) -> anyhow::Result<TcpListener> {
    let listener =
        TcpListener::bind(address).await.with_context(|| format!("listen on {address}"))?;
    let local = listener.local_addr()?;
    if !tls && !local.ip().is_loopback() {
        anyhow::bail!("listen on {local}: plain text is for loopback only; configure TLS");
    }
    Ok(listener)
}

/// Serves `service` on `listener` until shutdown, then lets open requests end for a few seconds.
/// Requests carry their [`Peer`] as an extension.
///
/// # Errors
/// Never for a single connection; only when the listener itself breaks.
pub async fn serve<S, B>(
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
    service: S,
    ctx: Context,
) -> anyhow::Result<()>
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible, Future: Send>,
    S: Clone + Send + Sync + 'static,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    serve_with(listener, tls, service, InvalidAuthority::Reject, ctx).await
}

/// What a listener does with an HTTP/2 request whose `:authority` header is malformed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InvalidAuthority {
    /// Reset the stream, as RFC 9113 requires.
    Reject,
    /// Replace the illegal characters. Some etcd clients send a whole URL in this header.
    Repair,
}

/// Like [`serve`], with a choice of how to treat malformed `:authority` headers.
///
/// # Errors
/// Fails only if the listener itself breaks.
pub async fn serve_with<S, B>(
    listener: TcpListener,
    tls: Option<Arc<ServerConfig>>,
    service: S,
    invalid_authority: InvalidAuthority,
    ctx: Context,
) -> anyhow::Result<()>
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible, Future: Send>,
    S: Clone + Send + Sync + 'static,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    accept(listener, &ctx, |stream, address| {
        let service = service.clone();
        let make = move |peer: Peer| {
            TowerToHyperService::new(service.map_request(move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(peer.clone());
                request
            }))
        };
        serve_one(stream, address, tls.clone(), invalid_authority, make, &ctx);
    })
    .await;
    Ok(())
}

/// Gives `take` each connection that comes until shutdown, and the address that it comes from.
pub async fn accept(
    listener: TcpListener,
    ctx: &Context,
    mut take: impl FnMut(TcpStream, SocketAddr),
) {
    while let Some(accepted) = ctx.shutdown.run_until_cancelled(listener.accept()).await {
        match accepted {
            // A socket of both families shows clients of IPv4 as addresses of IPv6.
            Ok((stream, peer)) => {
                take(stream, SocketAddr::new(peer.ip().to_canonical(), peer.port()))
            }
            Err(error) => {
                // Out of descriptors, most likely: give connections time to end.
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves a connection from `peer` in a task of the current runtime, with the service that is made for who it proves to be.
pub fn serve_one<S, B>(
    stream: TcpStream,
    peer: SocketAddr,
    tls: Option<Arc<ServerConfig>>,
    invalid_authority: InvalidAuthority,
    make: impl FnOnce(Peer) -> S + Send + 'static,
    ctx: &Context,
) where
    S: hyper::service::Service<
            Request<Incoming>,
            Response = Response<B>,
            Error = Infallible,
            Future: Send,
        >,
    S: Send + 'static,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    // A token of its own: it is locked at each turn of the connection.
    let shutdown = ctx.shutdown.child_token();
    inline_executor::spawn(&ctx.tasks, |executor| async move {
        let served = async {
            stream.set_nodelay(true)?;
            let (link, proved): (Box<dyn Link>, _) = match tls {
                None => (Box::new(stream), Peer::new(None)),
                Some(tls) => match shaken(stream, peer, &tls.into()).await? {
                    Some((stream, proved)) => (Box::new(stream), proved),
                    None => return Ok(()),
                },
            };
            let link = match invalid_authority {
                InvalidAuthority::Reject => link,
                InvalidAuthority::Repair => Box::new(Mended::new(link)),
            };
            http(link, make(proved), executor, shutdown).await
        };
        if let Err(error) = served.await {
            tracing::debug!(%peer, error = format!("{error:#}"), "connection ended");
        }
    });
}

/// Encrypts a connection; none where the other end has gone, or cannot.
async fn shaken(
    stream: TcpStream,
    peer: SocketAddr,
    acceptor: &TlsAcceptor,
) -> anyhow::Result<Option<(TlsStream<TcpStream>, Peer)>> {
    let shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream))
        .await
        .context("TLS handshake took too long")?;
    let stream = match shaken {
        Ok(stream) => stream,
        // Who only looks whether the port is open says nothing and goes.
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => {
            tracing::info!(%peer, %error, "TLS handshake failed");
            return Ok(None);
        }
    };
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let proved = Peer::new(certificates.first().map(|leaf| leaf.clone().into_owned()));
    Ok(Some((stream, proved)))
}

/// A connection with TLS or without, so that the code of HTTP is there once.
trait Link: AsyncRead + AsyncWrite + Unpin + Send {}
impl<I: AsyncRead + AsyncWrite + Unpin + Send> Link for I {}

async fn http<S, B>(
    io: Box<dyn Link>,
    service: S,
    executor: Together,
    shutdown: CancellationToken,
) -> anyhow::Result<()>
where
    S: hyper::service::Service<
            Request<Incoming>,
            Response = Response<B>,
            Error = Infallible,
            Future: Send,
        >,
    S: Send + 'static,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    let mut builder = Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(GIVEN_UP_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(STREAM_SEND_BYTES_MAX)
        .keep_alive_interval(Some(Duration::from_secs(30)));
    let served = builder.serve_connection_with_upgrades(TokioIo::new(Gathered::new(io)), service);
    let mut served = std::pin::pin!(served);
    tokio::select! {
        biased;
        end = served.as_mut() => end.map_err(|error| anyhow::anyhow!(error)),
        () = shutdown.cancelled() => {
            served.as_mut().graceful_shutdown();
            match tokio::time::timeout(DRAIN_TIMEOUT, served).await {
                Ok(end) => end.map_err(|error| anyhow::anyhow!(error)),
                Err(_) => Ok(()), // streams without end, such as watches
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_util::sync::CancellationToken;

    use super::*;

    /// A call of method POST for `/`, whose last header is `authority` as it is on the wire.
    fn call(stream: u8, authority: &[u8]) -> Vec<u8> {
        let length = u8::try_from(3 + authority.len()).unwrap();
        let ends = 0x4 | 0x1;
        let head = [0, 0, length, 1, ends, 0, 0, 0, stream, 0x83, 0x86, 0x84];
        [&head[..], authority].concat()
    }

    #[tokio::test]
    async fn a_call_that_names_a_whole_url_as_its_authority_is_answered() {
        let ctx = Context::new(CancellationToken::new());
        let answer = |request: Request<Incoming>| async move {
            let authority = request.uri().authority().map(ToString::to_string);
            Ok::<_, Infallible>(Response::new(authority.unwrap_or_default()))
        };
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let service = tower::service_fn(answer);
        let (executor, turns) = inline_executor::together();
        let served = http(
            Box::new(Mended::new(server)),
            TowerToHyperService::new(service),
            executor,
            ctx.shutdown.clone(),
        );
        let asked = async {
            let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
            let literal = [&[0x41, 9][..], b"http://a1"].concat();
            let sent = [
                &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
                &settings,
                &call(1, &literal),
                // The first entry of the table that both ends keep.
                &call(3, &[0x80 | 62]),
            ];
            client.write_all(&sent.concat()).await.unwrap();
            let mut bodies = Vec::new();
            while bodies.len() < 2 {
                let mut head = [0; 9];
                client.read_exact(&mut head).await.unwrap();
                let mut body = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
                client.read_exact(&mut body).await.unwrap();
                assert_ne!(head[3], 3, "the call was reset");
                if head[3] == 0 {
                    bodies.push(String::from_utf8(body).unwrap());
                }
            }
            drop(client);
            bodies
        };
        let (.., bodies) = tokio::join!(served, turns, asked);
        assert_eq!(bodies, ["http---a1", "http---a1"]);
    }
}
