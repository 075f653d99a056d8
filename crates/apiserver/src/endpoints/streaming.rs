//! The streaming subresources, which connect to a node agent or a pod: `log`, `exec`, `attach`,
//! `portforward` and `proxy`.

mod exec;
pub(crate) mod location;
mod port_forward;
pub(crate) mod proxy;
pub(crate) mod session;

use std::sync::Arc;

use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::Value;
use futures::StreamExt as _;
use http::request::Parts;
use http::{HeaderValue, Method, header};
use http_body::Frame;
use http_body_util::StreamBody;
use stream_protocols::upgrade;
use tonic::body::Body as HttpBody;
use wire::apiserver::LogsRequest;

use super::message::HttpResponse;
use super::query::Query;
use super::request_info::{RequestTarget, RestRequestInfo, StreamingSubresource};
use crate::egress::node_client::{NodeConnections, agent_error};
use crate::endpoints::streaming::location::locate_container_if_scheduled;
use crate::registry::Registry;
use crate::request::Request;
use crate::storage::Storage;

/// Serves the streaming subresources over REST.
#[derive(Debug)]
pub(crate) struct StreamingHandler {
    pub(crate) registry: Arc<Registry>,
    pub(crate) nodes: Arc<NodeConnections>,
    pub(crate) ctx: daemon::Context,
}

impl StreamingHandler {
    /// Runs admission on an authorized streaming request, and dispatches it.
    pub(crate) async fn serve(
        &self,
        parts: &mut Parts,
        body: HttpBody,
        request: &Request,
        subresource: StreamingSubresource,
        info: &RestRequestInfo,
    ) -> Result<HttpResponse, ApiError> {
        let Self { registry, nodes, ctx } = self;
        let storage = &registry.storage;
        let query = &info.query;

        // Only methods that map to a verb are proxied, because only those can be authorized.
        let has_verb =
            info.verb.is_some() || matches!(parts.method, Method::HEAD | Method::OPTIONS);
        if subresource == StreamingSubresource::Proxy && !has_verb {
            return Err(ApiError::MethodNotAllowed);
        }

        if let Some(mut options) = connect_options(request, subresource, info) {
            registry.admit_subresource(request, &request.resource, &mut options, None).await?;
        }

        match subresource {
            StreamingSubresource::Log => {
                serve_logs(storage, nodes, ctx, parts, request, query).await
            }
            StreamingSubresource::PortForward => {
                port_forward::serve_port_forward(storage, nodes, ctx, parts, request, query).await
            }
            StreamingSubresource::Proxy => {
                proxy::serve_proxy(storage, nodes, ctx, parts, body, request).await
            }
            StreamingSubresource::Exec | StreamingSubresource::Attach => {
                exec::serve_remote_command(storage, nodes, ctx, parts, request, query).await
            }
        }
    }
}

/// Builds the connect options, such as `PodExecOptions`, that admission sees. Returns `None`
/// for logs, which do not pass through admission.
fn connect_options(
    request: &Request,
    subresource: StreamingSubresource,
    info: &RestRequestInfo,
) -> Option<Value> {
    let RestRequestInfo { target: RequestTarget::Resource(path), query, .. } = info else {
        return None;
    };
    let kind = &request.resource.kind;
    let operation = match subresource {
        StreamingSubresource::Log => return None,
        StreamingSubresource::Proxy => "Proxy",
        StreamingSubresource::Exec => "Exec",
        StreamingSubresource::Attach => "Attach",
        StreamingSubresource::PortForward => "PortForward",
    };

    let mut options =
        apimachinery::json!({"apiVersion": "v1", "kind": format!("{kind}{operation}Options")});
    for flag in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|flag| query.flag(flag)) {
        options.set(flag, true);
    }

    let query_values =
        |key: &str| -> Vec<Value> { query.all(key).into_iter().map(Value::from).collect() };
    let container = query.get("container").map(Value::from);
    let proxy_path =
        Some(path.proxy_path.as_str()).filter(|proxy_path| !proxy_path.is_empty()).map(Value::from);
    let command = Some(query_values("command")).filter(|list| !list.is_empty()).map(Value::Array);

    for (key, value) in [("container", container), ("path", proxy_path), ("command", command)] {
        value.into_iter().for_each(|value| options.set(key, value));
    }

    Some(options)
}

/// Streams a container's logs from the node agent.
async fn serve_logs(
    storage: &Storage,
    nodes: &NodeConnections,
    ctx: &daemon::Context,
    parts: &mut Parts,
    request: &Request,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    validate_log_options(request, query)?;
    let location =
        locate_container_if_scheduled(storage, request, Some(&query.text("container"))).await?;

    if location.node.is_empty() {
        let mut response = http::Response::new(HttpBody::empty());
        *response.status_mut() = http::StatusCode::NO_CONTENT;
        return Ok(response);
    }

    let logs_request = LogsRequest {
        namespace: request.namespace.clone(),
        pod: request.name.clone(),
        uid: location.uid,
        container: location.container,
        follow: query.flag("follow"),
        previous: query.flag("previous"),
        timestamps: query.flag("timestamps"),
        since_seconds: query.int("sinceSeconds")?,
        since_time: query.text("sinceTime"),
        tail_lines: query.int("tailLines")?,
        limit_bytes: query.int("limitBytes")?,
        deleted: false,
    };

    let mut agent = nodes.dedicated_client(&location.node)?;
    let chunks =
        agent.logs(logs_request).await.map_err(|status| agent_error(&status))?.into_inner();

    if upgrade::is_websocket(parts) {
        let chunks = tokio_stream::StreamExt::map_while(chunks, Result::ok);
        return session::stream_over_websocket(ctx, parts, |protocol| {
            chunks.map(|chunk| upgrade::encode_message(protocol, None, &chunk.data))
        });
    }

    let frames = chunks.map(|chunk| chunk.map(|chunk| Frame::data(chunk.data)));
    let mut response = http::Response::new(HttpBody::new(StreamBody::new(frames)));
    let content_type = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);

    Ok(response)
}

/// Validates `PodLogOptions`.
fn validate_log_options(request: &Request, query: &Query) -> Result<(), ApiError> {
    let mut errors = FieldErrors::new();
    if let Some(lines) = query.int("tailLines")?.filter(|lines| *lines < 0) {
        errors.invalid("tailLines", lines, "must be greater than or equal to 0");
    }
    if let Some(bytes) = query.int("limitBytes")?.filter(|bytes| *bytes < 1) {
        errors.invalid("limitBytes", bytes, "must be greater than 0");
    }

    match (query.int("sinceSeconds")?, query.get("sinceTime").filter(|t| !t.is_empty())) {
        (Some(_), Some(_)) => {
            errors.forbidden("[]", "at most one of `sinceTime` or `sinceSeconds` may be specified")
        }
        (Some(s), None) if s < 1 => errors.invalid("sinceSeconds", s, "must be greater than 0"),
        _ => {}
    }

    if query.get("stream").is_some_and(|stream| !stream.is_empty()) {
        errors.forbidden("stream", "may not be specified");
    }
    if errors.is_empty() {
        return Ok(());
    }

    Err(ApiError::invalid("", "PodLogOptions", &request.name, errors))
}
