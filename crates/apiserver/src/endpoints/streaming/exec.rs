//! The `pods/exec` and `pods/attach` subresources.

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use futures::FutureExt as _;
use http::request::Parts;
use stream_protocols::remotecommand::{RemoteCommand, SPDY_PROTOCOLS, WEBSOCKET_PROTOCOLS};
use stream_protocols::upgrade;
use wire::apiserver::exec_input::Start;

use super::location::locate_container;
use super::session::{interruption, spawn_audited};
use crate::egress::node_client::NodeConnections;
use crate::endpoints::message::HttpResponse;
use crate::endpoints::query::Query;
use crate::request::Request;
use crate::storage::Storage;

/// Upgrades the connection and relays it to the node agent in a background task.
pub(crate) async fn serve_remote_command(
    storage: &Storage,
    nodes: &NodeConnections,
    ctx: &daemon::Context,
    parts: &mut Parts,
    request: &Request,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    let location = locate_container(storage, request, Some(&query.text("container"))).await?;
    let negotiated = upgrade::negotiate_upgrade(parts, &WEBSOCKET_PROTOCOLS, &SPDY_PROTOCOLS)?;
    let start = Start {
        namespace: request.namespace.clone(),
        pod: request.name.clone(),
        uid: location.uid,
        container: location.container,
        command: query.all("command"),
        stdin: query.flag("stdin"),
        stdout: query.flag("stdout"),
        stderr: query.flag("stderr"),
        tty: query.flag("tty"),
        ..Start::default()
    };

    let is_exec = request.subresource == Some(Subresource::Exec);
    if is_exec && start.command.is_empty() {
        return Err(ApiError::BadRequest("you must specify at least 1 command".into()));
    }

    let remote = RemoteCommand {
        agent: nodes.dedicated_client(&location.node)?,
        start,
        is_exec,
        interruption: interruption(ctx, &parts.extensions).shared(),
    };
    let on_upgrade = upgrade::take_upgrade(parts)?;
    let response = negotiated.response();

    spawn_audited(ctx, remote.serve(negotiated, on_upgrade));
    Ok(response)
}
