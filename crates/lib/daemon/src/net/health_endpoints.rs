//! Serves `/healthz`, `/livez`, `/readyz` and `/metrics` over plain HTTP.

use std::convert::Infallible;
use std::future::ready;

use anyhow::Context as _;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;

use crate::context::Context;
use crate::health::Health;
use crate::net::host_port::HostPort;
use crate::net::optional_listener::{FullResponse, ListenAddress, OptionalListener};
use crate::net::server::{self, Transport};

/// Serves the health of the process, and the metrics of all its daemons, on `address` in a
/// supervised task.
///
/// # Errors
/// If the address is in use or is not a loopback address.
pub async fn start(address: &HostPort, ctx: &Context) -> anyhow::Result<()> {
    let resolved = tokio::net::lookup_host(address.to_string()).await;
    let listener = resolved
        .and_then(|addresses| ctx.sockets.tcp_on_any(&Vec::from_iter(addresses)))
        .with_context(|| format!("cannot listen on {address}"))?;
    server::check_transport(&listener, Transport::PlainText)?;

    let context = ctx.clone();
    let service = tower::service_fn(move |request: Request<Incoming>| {
        ready(Ok::<_, Infallible>(match request.uri().path() {
            "/metrics" => metrics_response(context.metrics.render_with_embedded()),
            path => health_response(path, &context.health).unwrap_or_else(not_found),
        }))
    });

    let task_ctx = ctx.clone();
    ctx.tasks.spawn_critical("health", async move {
        task_ctx.shutdown.run_until_cancelled(task_ctx.sockets.wait_for_takeover()).await;
        server::serve(listener, None, service, task_ctx).await
    });
    Ok(())
}

/// Serves one daemon's health and metrics without authentication. `setting` is the configuration
/// key of `address`.
pub fn serve_metrics(setting: &'static str, address: ListenAddress, ctx: &Context) {
    let context = ctx.clone();
    OptionalListener::plain(setting, address).spawn(ctx, move |request| {
        ready(match request.uri.path() {
            "/metrics" => metrics_response(context.metrics.render()),
            path => health_response(path, &context.health).unwrap_or_else(not_found),
        })
    });
}

/// Returns the response for `/healthz`, `/livez` or `/readyz`, and `None` for any other path.
#[must_use]
pub fn health_response(path: &str, health: &Health) -> Option<FullResponse> {
    let failing_checks = match path {
        "/healthz" | "/livez" => Vec::new(),
        "/readyz" => health.failing_checks(),
        _ => return None,
    };

    if failing_checks.is_empty() {
        return Some(text_response(StatusCode::OK, "ok".to_owned()));
    }

    let body = format!("not ready: {}\n", failing_checks.join(", "));
    Some(text_response(StatusCode::INTERNAL_SERVER_ERROR, body))
}

/// Returns the response that carries rendered metrics.
#[must_use]
pub fn metrics_response(metrics: String) -> FullResponse {
    response(StatusCode::OK, crate::metrics::CONTENT_TYPE, metrics)
}

/// Returns the response for an unknown path.
#[must_use]
pub fn not_found() -> FullResponse {
    text_response(StatusCode::NOT_FOUND, "not found\n".to_owned())
}

fn text_response(code: StatusCode, body: String) -> FullResponse {
    response(code, "text/plain; charset=utf-8", body)
}

/// Builds a response with a body of this content type.
#[must_use]
pub fn response(code: StatusCode, content_type: &'static str, body: String) -> FullResponse {
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
