//! The server side of the WebSocket handshake (RFC 6455).
//!
//! Pages use WebSockets because browsers allow only six HTTP/1 connections per origin, which six
//! tabs with event streams would exhaust.

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

/// Maximum size of a message from the browser, which sends only a token and a URL.
const MAX_MESSAGE_BYTES: usize = 16 << 10;

pub(crate) type WebSocket = WebSocketStream<TokioIo<Upgraded>>;

/// Returns the response that accepts a handshake, or `None` if the request is not one.
pub(crate) fn handshake_response(request: &Request) -> Option<Response> {
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY)?;
    let accept_key = derive_accept_key(key.as_bytes());
    let headers = [
        (header::CONNECTION, "upgrade"),
        (header::UPGRADE, "websocket"),
        (header::SEC_WEBSOCKET_ACCEPT, accept_key.as_str()),
    ];

    Some((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Takes over the connection once the handshake response has been sent.
pub(crate) async fn upgrade(request: Request) -> Option<WebSocket> {
    let connection = TokioIo::new(hyper::upgrade::on(request).await.ok()?);
    let config = WebSocketConfig::default()
        .read_buffer_size(MAX_MESSAGE_BYTES)
        .max_frame_size(Some(MAX_MESSAGE_BYTES))
        .max_message_size(Some(MAX_MESSAGE_BYTES));

    Some(WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await)
}
