//! Serves `/healthz`, `/livez`, `/readyz` and `/metrics` over plain HTTP.

use crate::context::Context;
use crate::net::server::Transport;
use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use std::convert::Infallible;

/// Serves the health and metrics endpoints on `address` in a supervised task.
///
/// # Errors
/// If the address is in use or is not a loopback address.
pub async fn start(address: &str, ctx: &Context) -> anyhow::Result<()> {
    let listener = crate::net::server::bind(address, Transport::PlainText).await?;
    let context = ctx.clone();
    let service = tower::service_fn(move |request: Request<Incoming>| {
        let response = handle_request(request.uri().path(), &context);
        async move { Ok::<_, Infallible>(response) }
    });

    ctx.tasks
        .spawn_critical("health", crate::net::server::serve(listener, None, service, ctx.clone()));
    Ok(())
}

fn handle_request(path: &str, ctx: &Context) -> Response<Full<Bytes>> {
    let (code, body) = match path {
        "/healthz" | "/livez" => (StatusCode::OK, "ok".to_owned()),
        "/readyz" => {
            let failing_checks = ctx.health.failing_checks();
            if failing_checks.is_empty() {
                (StatusCode::OK, "ok".to_owned())
            } else {
                (
                    StatusCode::INTERNAL_SERVER_ERROR,
                    format!("not ready: {}\n", failing_checks.join(", ")),
                )
            }
        }
        "/metrics" => (StatusCode::OK, ctx.metrics.render()),
        _ => (StatusCode::NOT_FOUND, "not found\n".to_owned()),
    };

    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = code;

    let content_type = header::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}
