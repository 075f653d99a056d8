//! The `/tunnel` endpoint, at which a node opens its tunnel. See ADR 42.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use auth::User;
use daemon::net::tls::Peer;
use daemon::{Context, Metrics};
use http::StatusCode;
use http::request::Parts;
use prometheus_client::metrics::gauge::Gauge;
use stream_protocols::upgrade;

use super::message::HttpResponse;
use crate::authorization::removed_nodes::wait_until_removed;
use crate::egress::node_dialer::NodeDialer;

/// Accepts the tunnels of nodes.
#[derive(Debug)]
pub(crate) struct TunnelHandler {
    dialer: Arc<NodeDialer>,
    open_tunnels: Gauge,
}

impl TunnelHandler {
    pub(crate) fn new(dialer: Arc<NodeDialer>, metrics: &Metrics) -> Self {
        let open_tunnels = Gauge::default();
        let help = "Number of tunnels that nodes have open to this API server";
        metrics.register("apiserver_node_tunnels", help, open_tunnels.clone());

        Self { dialer, open_tunnels }
    }

    /// Upgrades an authorized request to the tunnel of the node whose certificate it presents. The
    /// tunnel closes when that expires, or the node is removed.
    ///
    /// # Errors
    ///
    /// Returns 403 unless `user` has authenticated with a node's certificate.
    pub(crate) fn serve(
        &self,
        user: &User,
        parts: &mut Parts,
        ctx: &Context,
    ) -> Result<HttpResponse, ApiError> {
        // A tunnel attracts the node's traffic, so neither a token nor impersonation is enough.
        let peer = parts.extensions.get::<Peer>();
        let holder = peer
            .and_then(Peer::certificate)
            .and_then(|certificate| User::from_certificate(certificate));
        let node = user.node().filter(|node| holder.as_ref().and_then(User::node) == Some(node));
        let Some(node) = node.map(str::to_owned) else {
            let message = "only a node can open a tunnel, with its own client certificate";
            return Err(ApiError::ForbiddenPath(message.to_owned()));
        };

        let not_after = peer.and_then(Peer::certificate_not_after).unwrap_or_default();
        let remaining_s = not_after.saturating_sub(ctx.clock.now().as_second());
        let lifetime = Duration::from_secs(remaining_s.try_into().unwrap_or(0));

        let response: HttpResponse = self.dialer.tunnels.handshake(&parts.headers);
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }

        let on_upgrade = upgrade::take_upgrade(parts)?;
        let dialer = self.dialer.clone();
        let open_tunnels = self.open_tunnels.clone();

        // Requests need the tunnel while the server drains, and shutdown must not wait for it.
        #[allow(clippy::disallowed_methods)]
        tokio::spawn(async move {
            let Some(io) = upgrade::wait_for_upgrade(on_upgrade).await else { return };
            let serving = dialer.tunnels.serve(&node, Box::new(io));

            open_tunnels.inc();
            let result = tokio::select! {
                result = tokio::time::timeout(lifetime, serving) => Some(result),
                () = wait_until_removed(&dialer.cache, &node) => None,
            };
            open_tunnels.dec();
            tracing::debug!(node, ?result, "the tunnel of a node has closed");
        });
        Ok(response)
    }
}
