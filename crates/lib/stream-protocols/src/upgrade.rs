//! HTTP connection upgrades to WebSocket, and to SPDY/3.1 for older clients.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use apimachinery::error::ApiError;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::{Buf as _, Bytes};
use futures::stream::{SplitSink, SplitStream};
use futures::{Sink as _, Stream as _};
use http::request::Parts;
use http::{HeaderValue, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};
use tonic::body::Body as HttpBody;

/// Maximum size of a WebSocket message. Clients normally send about 32 KiB at a time.
const MAX_MESSAGE_BYTES: usize = 4 << 20;
const STREAM_PROTOCOL_HEADER: &str = "x-stream-protocol-version";
const TOKEN_PROTOCOL_PREFIX: &str = "base64url.bearer.authorization.k8s.io.";

/// How long a client may take to read the rest of a finished session's output. This is the default
/// of the kubelet's `streamingConnectionIdleTimeout`.
const LINGER_TIMEOUT: Duration = Duration::from_secs(4 * 60 * 60);

/// An upgraded connection.
pub type Io = TokioIo<hyper::upgrade::Upgraded>;
/// An upgraded connection that speaks WebSocket.
pub type Socket = WebSocketStream<Io>;

/// The negotiated transport and subprotocol.
#[derive(Debug, PartialEq, Eq)]
pub enum UpgradeProtocol {
    /// WebSocket (RFC 6455).
    WebSocket {
        /// The client's `Sec-WebSocket-Key`.
        key: String,
        /// The subprotocol, or empty if the client offered none.
        protocol: &'static str,
    },
    /// SPDY/3.1.
    Spdy {
        /// The `X-Stream-Protocol-Version`.
        protocol: &'static str,
    },
}

/// Returns whether the request asks for a WebSocket upgrade.
pub fn is_websocket(parts: &Parts) -> bool {
    let upgrade = parts.headers.get(header::UPGRADE).and_then(|upgrade| upgrade.to_str().ok());
    upgrade.is_some_and(|upgrade| upgrade.eq_ignore_ascii_case("websocket"))
}

/// Moves a bearer token from the WebSocket subprotocol list, the only header that browsers can set,
/// to `Authorization`. It is then stripped from proxied requests like any other token.
pub fn extract_websocket_token(parts: &mut Parts) {
    let offered = parts.headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let offered = offered.filter_map(|line| line.to_str().ok()).flat_map(|line| line.split(','));
    let (tokens, others): (Vec<_>, Vec<_>) =
        offered.map(str::trim).partition(|protocol| protocol.starts_with(TOKEN_PROTOCOL_PREFIX));
    let Some(token) = tokens.first() else { return };

    // A malformed token fails authentication like an invalid one.
    let token = URL_SAFE_NO_PAD.decode(&token[TOKEN_PROTOCOL_PREFIX.len()..]).unwrap_or_default();
    let bearer = HeaderValue::from_bytes(&[b"Bearer ", &token[..]].concat());
    if let (Ok(bearer), Ok(others)) = (bearer, HeaderValue::from_str(&others.join(", "))) {
        parts.headers.insert(header::SEC_WEBSOCKET_PROTOCOL, others);
        parts.headers.entry(header::AUTHORIZATION).or_insert(bearer);
    }
}

/// Negotiates the upgrade from the request headers. The protocol lists are in the server's order of
/// preference, and the empty protocol matches clients that offer none.
pub fn negotiate_upgrade(
    parts: &Parts,
    websocket: &[&'static str],
    spdy: &[&'static str],
) -> Result<UpgradeProtocol, ApiError> {
    let header_values = |name: &str| {
        let values = parts.headers.get_all(name).iter().filter_map(|v| v.to_str().ok());
        values.collect::<Vec<_>>().join(",")
    };

    let choose = |supported: &[&'static str], offered: &str| {
        let chosen = supported.iter().find(|p| offered.split(',').any(|o| o.trim() == **p));
        chosen.copied().ok_or_else(|| {
            let offered: Vec<&str> = offered.split(',').map(str::trim).collect();
            ApiError::BadRequest(format!(
                "unable to upgrade: unable to negotiate protocol: client supports {offered:?}, \
                 server accepts {supported:?}"
            ))
        })
    };

    let upgrade = header_values("upgrade").to_ascii_lowercase();
    let key = header_values("sec-websocket-key");
    match upgrade.as_str() {
        "websocket" if !key.is_empty() => {
            let protocol = choose(websocket, &header_values("sec-websocket-protocol"))?;
            Ok(UpgradeProtocol::WebSocket { key, protocol })
        }
        "spdy/3.1" => Ok(UpgradeProtocol::Spdy {
            protocol: choose(spdy, &header_values(STREAM_PROTOCOL_HEADER))?,
        }),
        _ => Err(ApiError::BadRequest("Upgrade request required".into())),
    }
}

/// Runs `finish_writing`, and discards input until the client closes the connection.
///
/// The kernel may still hold megabytes of output for a slow client. If the socket were closed now,
/// the client's next ping would cause a TCP reset that destroys that output (RFC 9112, section 9.6).
pub(crate) async fn linger(
    mut input: impl AsyncRead + Unpin,
    finish_writing: impl Future<Output = std::io::Result<()>>,
) -> std::io::Result<()> {
    let discard_input = async {
        // An error means that the client is gone, which is what this waits for.
        let _closed = tokio::io::copy(&mut input, &mut tokio::io::sink()).await;
    };

    let write_and_drain = futures::future::join(finish_writing, discard_input);
    tokio::time::timeout(LINGER_TIMEOUT, write_and_drain).await?.0
}

/// Closes a WebSocket's connection after its last message, without losing unread output.
pub async fn close_websocket(sink: SplitSink<Socket, Message>, source: SplitStream<Socket>) {
    let Ok(mut socket) = sink.reunite(source) else { return };
    let (input, mut output) = tokio::io::split(socket.get_mut());

    if let Err(error) = linger(input, output.shutdown()).await {
        tracing::debug!(%error, "failed to close a WebSocket");
    }
}

/// Takes the request's pending connection upgrade.
pub fn take_upgrade(parts: &mut Parts) -> Result<OnUpgrade, ApiError> {
    let upgrade = parts.extensions.remove::<OnUpgrade>();
    upgrade.ok_or_else(|| ApiError::BadRequest("this connection cannot be upgraded".into()))
}

/// Waits for the upgrade to complete. Returns `None` if the client disconnects first.
pub async fn wait_for_upgrade(upgrade: OnUpgrade) -> Option<Io> {
    match upgrade.await {
        Ok(upgraded) => Some(TokioIo::new(upgraded)),
        Err(error) => {
            tracing::debug!(%error, "upgrade failed");
            None
        }
    }
}

/// Starts the server side of a WebSocket whose handshake is complete.
pub async fn accept_websocket(io: Io) -> Socket {
    WebSocketStream::from_raw_socket(io, Role::Server, Some(websocket_config())).await
}

/// Returns the WebSocket size limits.
pub(crate) fn websocket_config() -> WebSocketConfig {
    let bytes = Some(MAX_MESSAGE_BYTES);
    WebSocketConfig::default().max_message_size(bytes).max_frame_size(bytes)
}

impl UpgradeProtocol {
    /// Builds the `101 Switching Protocols` response.
    pub fn response(&self) -> http::Response<HttpBody> {
        let mut response = http::Response::new(HttpBody::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));

        match self {
            Self::WebSocket { key, protocol } => {
                headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
                if !protocol.is_empty() {
                    let protocol = HeaderValue::from_static(protocol);
                    headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
                }

                if let Ok(accept) = HeaderValue::from_str(&derive_accept_key(key.as_bytes())) {
                    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
                }
            }
            Self::Spdy { protocol } => {
                headers.insert(header::UPGRADE, HeaderValue::from_static("SPDY/3.1"));
                headers.insert(STREAM_PROTOCOL_HEADER, HeaderValue::from_static(protocol));
            }
        }

        response
    }
}

/// Encodes data as a binary message, or as text under a base64 subprotocol.
pub fn encode_message(protocol: &str, channel: Option<u8>, data: &[u8]) -> Message {
    if protocol.contains("base64.") {
        let channel = channel.map(|channel| char::from(b'0' + channel));
        let text = channel.into_iter().chain(STANDARD.encode(data).chars()).collect::<String>();
        return Message::Text(text.into());
    }

    Message::Binary(channel.iter().chain(data).copied().collect())
}

/// Adapts a WebSocket's binary messages to a byte stream.
pub(crate) struct Tunnel {
    socket: Socket,
    /// The unread remainder of the last message.
    remaining: Bytes,
}

impl Tunnel {
    pub(crate) fn new(socket: Socket) -> Self {
        Self { socket, remaining: Bytes::new() }
    }
}

/// Converts a WebSocket error to an I/O error. A closed connection becomes `BrokenPipe`.
fn to_io_error(error: Error) -> std::io::Error {
    match error {
        Error::ConnectionClosed | Error::AlreadyClosed => std::io::ErrorKind::BrokenPipe.into(),
        Error::Io(error) => error,
        error => std::io::Error::other(error),
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        while self.remaining.is_empty() {
            match std::task::ready!(Pin::new(&mut self.socket).poll_next(cx)) {
                None | Some(Ok(Message::Close(_))) => return Poll::Ready(Ok(())),
                Some(Ok(Message::Binary(data))) => self.remaining = data,
                Some(Ok(_)) => {}
                Some(Err(error)) => return Poll::Ready(Err(to_io_error(error))),
            }
        }

        let count = self.remaining.len().min(buf.remaining());
        buf.put_slice(&self.remaining[..count]);
        self.remaining.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        std::task::ready!(Pin::new(&mut self.socket).poll_ready(cx)).map_err(to_io_error)?;
        let message = Message::Binary(Bytes::copy_from_slice(bytes));
        Pin::new(&mut self.socket).start_send(message).map_err(to_io_error)?;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx).map_err(to_io_error)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.socket).poll_close(cx).map_err(to_io_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiate(headers: &[(&'static str, &'static str)]) -> Result<UpgradeProtocol, u16> {
        let mut request = http::Request::builder();
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let parts = request.body(()).unwrap().into_parts().0;
        negotiate_upgrade(&parts, &["v5", "v4"], &["v4"]).map_err(|error| error.status().0)
    }

    #[test]
    fn negotiation_picks_best_common_protocol() {
        let key = ("sec-websocket-key", "k");
        let socket = [("upgrade", "websocket"), key, ("sec-websocket-protocol", "v4, v5")];
        assert_eq!(
            negotiate(&socket),
            Ok(UpgradeProtocol::WebSocket { key: "k".into(), protocol: "v5" })
        );

        let stream = STREAM_PROTOCOL_HEADER;
        let old = ("upgrade", "SPDY/3.1");
        let spdy = [old, (stream, "v9"), (stream, "v4")];
        assert_eq!(negotiate(&spdy), Ok(UpgradeProtocol::Spdy { protocol: "v4" }));
        assert_eq!(negotiate(&[old, (stream, "v1")]), Err(400));
        assert_eq!(negotiate(&[]), Err(400));
        assert_eq!(negotiate(&[("upgrade", "websocket")]), Err(400));
    }

    #[test]
    fn base64_protocols_use_text_messages() {
        assert_eq!(
            encode_message("channel.k8s.io", Some(1), b"ab"),
            Message::Binary(Bytes::from_static(b"\x01ab"))
        );

        assert_eq!(
            encode_message("v4.base64.channel.k8s.io", Some(1), b"ab"),
            Message::Text("1YWI=".into())
        );

        assert_eq!(
            encode_message("base64.binary.k8s.io", None, b"ab"),
            Message::Text("YWI=".into())
        );
    }
}
