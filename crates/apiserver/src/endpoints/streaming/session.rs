//! Runs upgraded connections, which outlive their request, until shutdown or the revocation of
//! their credentials.

use std::time::Duration;

use apimachinery::error::ApiError;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use http::request::Parts;
use stream_protocols::upgrade::{
    UpgradeProtocol, accept_websocket, close_websocket, negotiate_upgrade, take_upgrade,
    wait_for_upgrade,
};
use tokio_tungstenite::tungstenite::Message;

use crate::authentication::revocation::Revocation;
use crate::endpoints::message::HttpResponse;

/// The WebSocket subprotocols for logs and watches.
const ONE_WAY_PROTOCOLS: [&str; 3] = ["binary.k8s.io", "base64.binary.k8s.io", ""];

/// How long a session may continue after shutdown has begun, to tell its client why it ends.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Upgrades to a send-only WebSocket and streams `messages`, built for the negotiated subprotocol,
/// until either side finishes.
///
/// # Errors
///
/// Returns 400 if no subprotocol matches.
pub(crate) fn stream_over_websocket<S: Stream<Item = Message> + Send + 'static>(
    ctx: &daemon::Context,
    parts: &mut Parts,
    messages: impl FnOnce(&'static str) -> S,
) -> Result<HttpResponse, ApiError> {
    let negotiated = negotiate_upgrade(parts, &ONE_WAY_PROTOCOLS, &[])?;
    let (UpgradeProtocol::WebSocket { protocol, .. } | UpgradeProtocol::Spdy { protocol }) =
        negotiated;
    let on_upgrade = take_upgrade(parts)?;
    let messages = messages(protocol);

    spawn_session(ctx, &parts.extensions, async move {
        let Some(io) = wait_for_upgrade(on_upgrade).await else { return };
        let (mut sink, mut source) = accept_websocket(io).await.split();
        tokio::select! {
            // The client may have disconnected.
            _disconnected = messages.map(Ok).forward(&mut sink) => {}
            _disconnected = (&mut source).try_for_each(async |_| Ok(())) => {}
        }

        close_websocket(sink, source).await;
    });

    Ok(negotiated.response())
}

/// Resolves to the reason why the session of `request` must end.
pub(super) fn interruption(
    ctx: &daemon::Context,
    request: &http::Extensions,
) -> BoxFuture<'static, &'static str> {
    let revoked = Revocation::of_request(request);
    let shutdown = ctx.shutdown.clone();
    let grace_period_over = async move {
        shutdown.cancelled().await;
        tokio::time::sleep(SHUTDOWN_GRACE_PERIOD).await;
    };

    Box::pin(async move {
        tokio::select! {
            () = revoked => "the session's credential is no longer valid",
            () = grace_period_over => "the API server is shutting down",
        }
    })
}

/// Runs an upgraded connection in a task that ends with its [`interruption`], at the latest.
pub(crate) fn spawn_session(
    ctx: &daemon::Context,
    request: &http::Extensions,
    session: impl Future<Output = ()> + Send + 'static,
) {
    let interruption = interruption(ctx, request);
    spawn_audited(ctx, async move {
        tokio::select! {
            () = session => {}
            _reason = interruption => {}
        }
    });
}

/// Spawns a session. The audit log records its request as complete when it ends.
pub(super) fn spawn_audited(
    ctx: &daemon::Context,
    session: impl Future<Output = ()> + Send + 'static,
) {
    let audit_context = crate::audit::current();
    ctx.tasks.spawn(async move {
        session.await;
        drop(audit_context);
    });
}
