//! Entry points for the fuzz targets. They must not panic on any input.

use std::io::Cursor;

use futures::StreamExt as _;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::{remotecommand, spdy, upgrade};

/// Fuzzes WebSocket framing and remote command messages.
pub fn websocket(data: &[u8]) {
    block_on(async {
        let config = Some(upgrade::websocket_config());
        let mut socket =
            WebSocketStream::from_raw_socket(replay_connection(data), Role::Server, config).await;

        while let Some(Ok(message)) = socket.next().await {
            let _input = remotecommand::parse_client_message(&message);
        }
    });
}

/// Fuzzes SPDY framing.
pub fn spdy(data: &[u8]) {
    block_on(async {
        let handle = async |mut streams: tokio::sync::mpsc::Receiver<spdy::Stream>| {
            let mut readers = tokio::task::JoinSet::new();
            while let Some(mut stream) = streams.recv().await {
                let _kind = stream.header("streamtype");
                readers.spawn(async move { while stream.input.recv().await.is_some() {} });
            }
        };

        let _end = spdy::serve(replay_connection(data), handle).await;
    });
}

/// Returns a connection that yields `data` and then EOF, and discards all writes.
fn replay_connection(data: &[u8]) -> tokio::io::Join<Cursor<&[u8]>, tokio::io::Sink> {
    tokio::io::join(Cursor::new(data), tokio::io::sink())
}

fn block_on(task: impl Future<Output = ()>) {
    if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() {
        runtime.block_on(task);
    }
}
