//! The `pods/portforward` subresource.

use apimachinery::error::ApiError;
use http::request::Parts;
use stream_protocols::portforward::{
    ForwardTarget, SPDY_PROTOCOLS, WEBSOCKET_PROTOCOLS, parse_ports, uses_channels,
};
use stream_protocols::upgrade;

use super::location::{ContainerLocation, locate_container};
use super::session::spawn_session;
use crate::egress::node_client::NodeConnections;
use crate::endpoints::message::HttpResponse;
use crate::endpoints::query::Query;
use crate::request::Request;
use crate::storage::Storage;

/// Upgrades the connection and serves port forwarding in a background task.
pub(crate) async fn serve_port_forward(
    storage: &Storage,
    nodes: &NodeConnections,
    ctx: &daemon::Context,
    parts: &mut Parts,
    request: &Request,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    let ContainerLocation { node, uid, .. } = locate_container(storage, request, None).await?;
    let negotiated = upgrade::negotiate_upgrade(parts, &WEBSOCKET_PROTOCOLS, &SPDY_PROTOCOLS)?;
    let target = ForwardTarget {
        agent: nodes.dedicated_client(&node)?,
        namespace: request.namespace.clone(),
        pod: request.name.clone(),
        uid,
    };

    let ports =
        if uses_channels(&negotiated) { parse_ports(&query.all("ports"))? } else { Vec::new() };
    let on_upgrade = upgrade::take_upgrade(parts)?;
    let response = negotiated.response();

    spawn_session(ctx, &parts.extensions, target.serve(negotiated, on_upgrade, ports));
    Ok(response)
}
