//! The streaming subresources, which connect to a node agent or a pod: `log`, `exec`, `attach`,
//! `portforward` and `proxy`.

pub(crate) mod portforward;
pub(crate) mod proxy;
pub(crate) mod remotecommand;
pub(crate) mod spdy;
pub(crate) mod upgrade;

use std::sync::Arc;

use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::Value;
use futures::StreamExt as _;
use http::request::Parts;
use http::{HeaderValue, header};
use http_body::Frame;
use http_body_util::StreamBody;
use wire::apiserver::LogsRequest;

use super::request_info::ResourcePath;
use super::rest::query::Query;
use tonic::body::Body as HttpBody;

use super::rest::{HttpResponse, request_verb};
use crate::authorization::rbac::Attributes;
use crate::egress::node_client::agent_error;
use crate::registry::Api;
use crate::request::Request;

/// Returns whether the request targets a streaming subresource.
pub(crate) fn is_streaming(request: &Request) -> bool {
    request.resource.group.is_empty()
        && match request.resource.plural.as_ref() {
            "pods" => matches!(
                request.subresource.as_str(),
                "log" | "exec" | "attach" | "portforward" | "proxy"
            ),
            "services" | "nodes" => request.subresource == "proxy",
            _ => false,
        }
}

/// Authorizes a streaming request, runs admission on it, and dispatches it.
pub(crate) async fn serve_streaming(
    api: Arc<Api>,
    ctx: &daemon::Context,
    parts: &mut Parts,
    body: HttpBody,
    request: Request,
    path: &ResourcePath,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    let verb = match (request.subresource.as_str(), &parts.method) {
        ("log", _) | (_, &http::Method::GET | &http::Method::HEAD | &http::Method::OPTIONS) => {
            "get"
        }
        ("proxy", method) => request_verb(method, path, query).ok_or(ApiError::MethodNotAllowed)?,
        _ => "create",
    };

    let attributes = Attributes { verb, ..request.attributes() };
    api.authorizer.check(&request.user, &attributes)?;

    if !matches!(request.subresource.as_str(), "log" | "proxy") {
        // A WebSocket upgrade is a GET, but read-only users must not get a shell, so `create` is
        // required too (KEP-4006).
        api.authorizer.check(&request.user, &Attributes { verb: "create", ..attributes })?;
    }

    if request.subresource != "log" {
        let mut options = connect_options(&request, path, query);
        crate::admission::admit_subresource(&api, &request, &request.resource, &mut options, None)
            .await?;
    }

    match request.subresource.as_str() {
        "log" => serve_logs(&api, ctx, parts, &request, query).await,
        "portforward" => portforward::serve_port_forward(&api, ctx, parts, &request, query).await,
        "proxy" => proxy::serve_proxy(&api, ctx, parts, body, &request).await,
        _ => remotecommand::serve_remote_command(&api, ctx, parts, &request, query).await,
    }
}

/// Builds the connect options, such as `PodExecOptions`, that admission sees.
fn connect_options(request: &Request, path: &ResourcePath, query: &Query) -> Value {
    let (kind, operation) = match (request.resource.kind.as_ref(), request.subresource.as_str()) {
        (kind, "proxy") => (kind, "Proxy"),
        (kind, "exec") => (kind, "Exec"),
        (kind, "attach") => (kind, "Attach"),
        (kind, _) => (kind, "PortForward"),
    };

    let mut options =
        apimachinery::json!({"apiVersion": "v1", "kind": format!("{kind}{operation}Options")});
    for flag in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|flag| query.flag(flag)) {
        options.set(flag, true);
    }

    let texts = |key: &str| -> Vec<Value> { query.all(key).into_iter().map(Value::from).collect() };
    let container = query.get("container").map(Value::from);
    let rest = Some(path.proxy_path.as_str()).filter(|rest| !rest.is_empty()).map(Value::from);
    let command = Some(texts("command")).filter(|list| !list.is_empty()).map(Value::Array);

    for (key, value) in [("container", container), ("path", rest), ("command", command)] {
        value.into_iter().for_each(|value| options.set(key, value));
    }

    options
}

/// Streams a container's logs from the node agent.
async fn serve_logs(
    api: &Api,
    ctx: &daemon::Context,
    parts: &mut Parts,
    request: &Request,
    query: &Query,
) -> Result<HttpResponse, ApiError> {
    validate_log_options(request, query)?;
    let location =
        api.locate_container_if_scheduled(request, Some(&query.text("container"))).await?;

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
    };

    let mut agent = api.nodes.dedicated_client(&location.node)?;
    let chunks =
        agent.logs(logs_request).await.map_err(|status| agent_error(&status))?.into_inner();

    if upgrade::is_websocket(parts) {
        let chunks = tokio_stream::StreamExt::map_while(chunks, Result::ok);
        return upgrade::stream_over_websocket(ctx, parts, |protocol| {
            chunks.map(|chunk| upgrade::encode_message(protocol, None, &chunk.data))
        });
    }

    let frames = chunks.map(|chunk| chunk.map(|chunk| Frame::data(chunk.data)));
    let mut response = http::Response::new(HttpBody::new(StreamBody::new(frames)));
    let text = HeaderValue::from_static("text/plain");
    response.headers_mut().insert(header::CONTENT_TYPE, text);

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
