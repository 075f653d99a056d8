//! The WebSocket of one open page. `assets/js/live.js` is the other end.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_tungstenite::tungstenite::Message;

use crate::cluster::ClusterSession;
use crate::frame::Frame;
use crate::logs::{self, LineSelection, LogLine, LogSources};
use crate::pages;
use crate::route::Route;
use crate::security::Tokens;
use crate::websocket::{self, WebSocket};

/// How long the previous page stays visible while the data of this one loads.
const LOADING_GRACE: Duration = Duration::from_millis(400);

/// A page is rendered at least this often, so that ages advance. That makes no API request.
const MAX_FRAME_INTERVAL: Duration = Duration::from_secs(2);
const MIN_FRAME_INTERVAL: Duration = Duration::from_millis(100);

/// After a rendering, a page waits this many times its duration, which bounds its CPU usage.
const IDLE_FACTOR: u32 = 4;

/// The browser gets at most this many log lines per `MIN_FRAME_INTERVAL`.
const MAX_LOG_BATCH_LINES: usize = 500;

/// The only message from the browser.
#[derive(Deserialize)]
struct Subscribe {
    url: String,
}

/// A message to the browser.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "camelCase")]
enum Update {
    /// The HTML of the regions that changed, by element ID.
    Page {
        regions: BTreeMap<&'static str, String>,
    },
    Logs {
        lines: Vec<LogLine>,
    },
}

/// Authenticates the browser, and then sends it updates until it disconnects.
pub(crate) async fn serve(mut socket: WebSocket, tokens: &Tokens, cluster: &Arc<ClusterSession>) {
    let Some(Subscribe { url }) = websocket::authenticate(&mut socket, tokens).await else {
        return;
    };

    let mut route = Route::parse(&url);
    if route.namespace.is_empty() && !cluster.can_list_all_namespaces {
        route.namespace.clone_from(&cluster.connection.namespace);
    }

    // The channels are small, so a slow browser slows the producers down.
    let (updates, pending_updates) = mpsc::channel(1);
    let (lines, pending_lines) = mpsc::channel(MAX_LOG_BATCH_LINES);
    let log_sources = watch::Sender::default();
    let channel = &cluster.connection.channel;

    tokio::select! {
        _ = render_loop(cluster, &route, &updates, &log_sources) => {}
        () = logs::follow(channel, LineSelection::of(&route), log_sources.subscribe(), lines) => {}
        _ = batch_log_lines(pending_lines, &updates) => {}
        _ = forward(&mut socket, pending_updates) => {}
    }
}

/// Renders the page whenever its data changes, and sends the regions that differ.
async fn render_loop(
    cluster: &Arc<ClusterSession>,
    route: &Route,
    updates: &mpsc::Sender<Update>,
    log_sources: &watch::Sender<LogSources>,
) -> Option<()> {
    let opened_at = cluster.clock.monotonic();
    let mut sent = BTreeMap::new();
    let mut frame = Frame::new(cluster);

    loop {
        // The previous frame keeps its watches running until this one has subscribed to them.
        let previous = std::mem::replace(&mut frame, Frame::new(cluster));
        let started_at = cluster.clock.monotonic();
        let mut regions = pages::render(&mut frame, route);
        let duration = cluster.clock.monotonic() - started_at;
        drop(previous);

        let grace = LOADING_GRACE.saturating_sub(started_at - opened_at);
        if frame.is_loading && !grace.is_zero() {
            frame.subscriptions.changed_within(grace).await;
            continue;
        }

        regions.retain(|id, html| sent.get(id) != Some(&*html));
        if !regions.is_empty() {
            sent.extend(regions.clone());
            updates.send(Update::Page { regions }).await.ok()?;
        }
        log_sources.send_replace(std::mem::take(&mut frame.log_sources));

        sleep(MIN_FRAME_INTERVAL.max(duration * IDLE_FACTOR)).await;
        frame.subscriptions.changed_within(MAX_FRAME_INTERVAL).await;
    }
}

async fn batch_log_lines(
    mut pending: mpsc::Receiver<LogLine>,
    updates: &mpsc::Sender<Update>,
) -> Option<()> {
    loop {
        let mut lines = Vec::new();
        if pending.recv_many(&mut lines, MAX_LOG_BATCH_LINES).await == 0 {
            return None;
        }

        updates.send(Update::Logs { lines }).await.ok()?;
        sleep(MIN_FRAME_INTERVAL).await;
    }
}

/// Writes updates to the socket until it closes.
async fn forward(socket: &mut WebSocket, mut updates: mpsc::Receiver<Update>) -> Option<()> {
    loop {
        tokio::select! {
            update = updates.recv() => send(socket, &update?).await?,
            message = socket.next() => drop(message?.ok()?),
        }
    }
}

async fn send(socket: &mut WebSocket, update: &Update) -> Option<()> {
    socket.send(Message::text(serde_json::to_string(update).ok()?)).await.ok()
}
