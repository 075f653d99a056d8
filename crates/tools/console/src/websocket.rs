//! The server side of the WebSocket handshake (RFC 6455).
//!
//! Pages use WebSockets because browsers allow only six HTTP/1 connections per origin, which six
//! tabs with event streams would exhaust.

use std::time::Duration;

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures::{SinkExt as _, StreamExt as _};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use crate::security::Tokens;

/// How long a connection may remain unauthenticated.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the browser may take to confirm that a connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a message from the browser.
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

#[derive(Deserialize)]
struct FirstMessage<T> {
    token: String,
    #[serde(flatten)]
    request: T,
}

/// Returns the request in the first message if that has the session token. Browsers cannot add
/// headers to the handshake.
pub(crate) async fn authenticate<T: DeserializeOwned>(
    socket: &mut WebSocket,
    tokens: &Tokens,
) -> Option<T> {
    let message = tokio::time::timeout(AUTHENTICATION_TIMEOUT, socket.next()).await.ok()??.ok()?;
    let message = serde_json::from_slice::<FirstMessage<T>>(&message.into_data()).ok();
    let message = message.filter(|message| tokens.is_session_token(&message.token));
    if message.is_none() {
        close(socket, r#"{"type":"unauthorized"}"#).await;
    }

    Some(message?.request)
}

/// Sends a last message, and performs the closing handshake. Dropping a socket with unread input
/// would reset the connection, and the browser would lose the messages that it has not read yet.
pub(crate) async fn close(socket: &mut WebSocket, last_message: &str) {
    let handshake = async {
        socket.send(Message::text(last_message)).await.ok()?;
        socket.close(None).await.ok()?;
        while let Some(Ok(_)) = socket.next().await {}
        Some(())
    };
    let _browser_may_have_left = tokio::time::timeout(CLOSE_TIMEOUT, handshake).await;
}
