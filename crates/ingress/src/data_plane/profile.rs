//! The edge's HTTP profile: its limits and timeouts toward clients and backends, and their reasons.
//!
//! `integration-tests/ecosystem/edge-differential` compares the result with nginx and Traefik. What
//! a route can change is in `routing::transport`.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto;
use nix::sys::socket::{setsockopt, sockopt};

/// The path and the query. Twice the default of nginx.
pub(super) const TARGET_BYTES_MAX: usize = 16 << 10;

/// All headers of a request. Twice the default of nginx, for Kerberos tickets and OIDC cookies.
const REQUEST_HEAD_BYTES_MAX: u32 = 64 << 10;

/// All headers of a response. It covers what charts ask for with `proxy-buffer-size`.
const RESPONSE_HEAD_BYTES_MAX: u32 = 512 << 10;

/// The header lines of an HTTP/1 message. The default of nginx's `max_headers`.
const HEADER_LINES_MAX: usize = 1000;

/// How long a client may be idle, or take for a request's headers. A cloud's load balancer reuses a
/// connection for 60 s, and must be the one that closes it.
pub(super) const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The longest pause in a request body that is being buffered. nginx: `client_body_timeout`.
pub(super) const CLIENT_BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a client's socket may accept no data. It is far above nginx's `send_timeout`, because a
/// socket on a slow link takes minutes to become writable again.
pub(super) const CLIENT_SEND_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the rest of a rejected request is read. Closing a socket with unread data resets it, and
/// the client then loses the response. nginx: `lingering_time`.
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(30);

/// A rejected body up to this size is discarded, which keeps the connection usable. As in Go.
pub(super) const DISCARDED_BYTES_MAX: u64 = 256 << 10;

/// Concurrent requests on a client's HTTP/2 connection. Each can take a backend connection. nginx
/// allows 128, and Traefik 250.
const CLIENT_STREAMS_MAX: u16 = 256;

/// One upload reaches 80 Mbit/s at a round trip of 100 ms.
const CLIENT_STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// Bounds a connection's memory, and lets other uploads pass one that is stalled.
const CLIENT_CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// What an HTTP/2 stream holds for a slow receiver.
const STREAM_SEND_BUFFER_BYTES: usize = 128 << 10;

/// TCP keep-alive finds a vanished peer after 60 s, when nginx would close its silent WebSocket.
/// HTTP/2 PINGs cannot do that, because they wait behind the data of a slow download.
const KEEP_ALIVE_IDLE_SECONDS: u32 = 30;
const KEEP_ALIVE_INTERVAL_SECONDS: u32 = 10;
const KEEP_ALIVE_PROBES: u32 = 3;

/// Idle HTTP/1 connections per endpoint and worker. ingress-nginx keeps 320 for all endpoints.
pub(super) const BACKEND_IDLE_MAX: usize = 256;

/// An idle backend connection lives for one to two such periods, so at most as long as in nginx.
pub(super) const BACKEND_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// What a slow client makes the proxy hold of an HTTP/2 backend's response.
const BACKEND_STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// Streams on one backend connection, unless the backend allows fewer. The connection's window has
/// room for all of theirs, so that slow clients do not block others.
pub(super) const BACKEND_STREAMS_MAX: usize = 1024;
const BACKEND_CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// HTTP/2 connections per endpoint and worker. It bounds the search for one with a free stream.
pub(super) const BACKEND_HTTP2_CONNECTIONS_MAX: usize = 1024;

/// A request with a body up to this size fits into any receive window. So if the endpoint does not
/// acknowledge it within the connect timeout, the endpoint is gone, and not merely busy.
pub(super) const SMALL_BODY_BYTES: u64 = 16 << 10;

/// The same for HTTP/2, whose own flow control keeps the window open.
pub(super) const HTTP2_ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a response is read after its backend has reset the connection. It has already arrived.
pub(super) const EARLY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Bounds on the space for buffered bodies, in bytes. A body that does not fit is streamed, so a
/// client that fills the space makes no other request fail.
#[derive(Clone, Copy)]
pub(super) struct SpaceLimits {
    pub(super) body: u64,
    pub(super) namespace: u64,
    pub(super) total: u64,
}

/// A namespace can have a thousand slow uploads of the default buffer size.
pub(super) const BUFFER_MEMORY: SpaceLimits =
    SpaceLimits { body: 1 << 20, namespace: 64 << 20, total: 256 << 20 };

/// The limit of a body is nginx's `proxy_max_temp_file_size`.
pub(super) const BUFFER_DISK: SpaceLimits =
    SpaceLimits { body: 1 << 30, namespace: 2 << 30, total: 8 << 30 };

/// Files count in multiples of this size, which bounds their number too.
pub(super) const BUFFER_FILE_UNIT_BYTES: u64 = 2 << 20;

/// Buffering leaves this share of the disk free. At 10%, the node agent evicts pods.
pub(super) const BUFFER_DISK_FREE_PERCENT: u64 = 12;

/// Unlike `/tmp`, it is not in memory. systemd's `PrivateTmp` makes it writable.
pub(super) const BUFFER_DIRECTORY: &str = "/var/tmp";

/// Configures a client's connection. Header names are capitalized as in Traefik, because keeping
/// each one's spelling would cost every message a second header map.
pub(super) fn configure_server<E>(builder: &mut auto::Builder<E>) {
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(CLIENT_IDLE_TIMEOUT)
        .max_buf_size(REQUEST_HEAD_BYTES_MAX as usize)
        .max_headers(HEADER_LINES_MAX)
        .title_case_headers(true);

    // A browser that leaves a page resets all its streams at once.
    builder
        .http2()
        .max_concurrent_streams(u32::from(CLIENT_STREAMS_MAX))
        .max_pending_accept_reset_streams(usize::from(CLIENT_STREAMS_MAX))
        .max_header_list_size(REQUEST_HEAD_BYTES_MAX)
        .initial_stream_window_size(CLIENT_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CLIENT_CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(STREAM_SEND_BUFFER_BYTES);
}

pub(super) fn http1_client() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .max_buf_size(RESPONSE_HEAD_BYTES_MAX as usize)
        .max_headers(HEADER_LINES_MAX)
        .title_case_headers(true);

    // Most requests have no body, for which `send` is cheaper than `writev`.
    builder.writev(false);
    builder
}

pub(super) fn http2_client() -> http2::Builder<TokioExecutor> {
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .max_header_list_size(RESPONSE_HEAD_BYTES_MAX)
        .initial_stream_window_size(BACKEND_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(BACKEND_CONNECTION_WINDOW_BYTES)
        .max_send_buf_size(STREAM_SEND_BUFFER_BYTES);

    // Until the backend has sent its limit, it may reject a second stream.
    builder.initial_max_send_streams(1);

    // Late frames for the requests that one client has cancelled must not end everyone's connection.
    builder.max_concurrent_reset_streams(BACKEND_STREAMS_MAX).max_local_error_reset_streams(None);
    builder
}

/// Makes a connection fail when its peer has vanished. Accepted connections inherit this from their
/// listener.
pub(super) fn enable_keep_alive(socket: &impl AsFd) -> io::Result<()> {
    setsockopt(socket, sockopt::TcpKeepIdle, &KEEP_ALIVE_IDLE_SECONDS)?;
    setsockopt(socket, sockopt::TcpKeepInterval, &KEEP_ALIVE_INTERVAL_SECONDS)?;
    setsockopt(socket, sockopt::TcpKeepCount, &KEEP_ALIVE_PROBES)?;
    Ok(setsockopt(socket, sockopt::KeepAlive, &true)?)
}
