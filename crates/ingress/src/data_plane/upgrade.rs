//! Connections that switch from HTTP to another protocol, usually WebSocket.

use std::time::Duration;

use bytes::Bytes;
use http::{Extensions, Request};
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_util::io::InspectReader;

use crate::routing::route::TIMEOUT_MAX;

/// A message with the header names of RFC 6455.
const SPELLING_SAMPLE: &[u8] = b"HTTP/1.1 204 No Content\r\nSec-WebSocket-Key:\r\n\
    Sec-WebSocket-Accept:\r\nSec-WebSocket-Version:\r\nSec-WebSocket-Protocol:\r\n\
    Sec-WebSocket-Extensions:\r\n\r\n";

/// Copies data in both directions, until both sides have closed or are silent for `idle_timeout`.
pub(super) async fn relay(client: OnUpgrade, backend: OnUpgrade, idle_timeout: Option<Duration>) {
    let (Ok(client), Ok(backend)) = tokio::join!(client, backend) else { return };

    let last_read = Mutex::new(Instant::now());
    let record_read = |_: &[u8]| *last_read.lock() = Instant::now();
    let mut client = InspectReader::new(TokioIo::new(client), record_read);
    let mut backend = InspectReader::new(TokioIo::new(backend), record_read);

    let deadline = || *last_read.lock() + idle_timeout.unwrap_or(TIMEOUT_MAX);
    let idle = async {
        while deadline() > Instant::now() {
            tokio::time::sleep_until(deadline()).await;
        }
    };

    // Either side may disconnect at any time.
    tokio::select! {
        _ = tokio::io::copy_bidirectional(&mut client, &mut backend) => {}
        () = idle => {}
    }
}

/// Returns the extensions that make hyper write `Sec-WebSocket-Key`, and not `Sec-Websocket-Key`.
/// Small WebSocket libraries compare these names byte by byte.
pub(super) async fn websocket_spelling() -> Extensions {
    static SPELLING: OnceCell<Extensions> = OnceCell::const_new();
    SPELLING.get_or_init(async || parse_sample().await.unwrap_or_default()).await.clone()
}

/// hyper's type for spellings is private, and only its parser creates one.
async fn parse_sample() -> Option<Extensions> {
    let (near, mut far) = tokio::io::duplex(SPELLING_SAMPLE.len());
    let handshake = http1::Builder::new().preserve_header_case(true).handshake(TokioIo::new(near));
    let (mut sender, connection) = handshake.await.ok()?;

    let response = sender.send_request(Request::new(Empty::<Bytes>::new()));
    let server = async move {
        far.read_u8().await?;
        far.write_all(SPELLING_SAMPLE).await
    };
    let (response, ..) = tokio::join!(response, connection, server);
    Some(response.ok()?.into_parts().0.extensions)
}
