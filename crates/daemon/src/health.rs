//! Readiness, and the small HTTP server behind `/healthz`, `/livez`, `/readyz` and `/metrics`.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use tokio::sync::watch;

use crate::context::Context;

/// The readiness check that fails until a standalone process has finished starting.
const STARTUP_CHECK: &str = "start";

/// The names of the failing readiness checks. The daemon is ready when there are none.
#[derive(Clone, Debug, Default)]
pub struct Health(Arc<watch::Sender<Vec<&'static str>>>);

impl Health {
    /// Marks the readiness check `check` as failing.
    pub fn set_not_ready(&self, check: &'static str) {
        self.0.send_modify(|checks| {
            if !checks.contains(&check) {
                checks.push(check);
            }
        });
    }

    /// Marks the readiness check `check` as passing.
    pub fn set_ready(&self, check: &'static str) {
        self.0.send_modify(|checks| checks.retain(|failing| *failing != check));
    }

    /// Marks the process as not ready until `started` is called.
    pub fn starting(&self) {
        self.set_not_ready(STARTUP_CHECK);
    }

    /// Marks startup as complete.
    pub fn started(&self) {
        self.set_ready(STARTUP_CHECK);
    }

    /// Returns whether startup is complete.
    #[must_use]
    pub fn has_started(&self) -> bool {
        !self.0.borrow().contains(&STARTUP_CHECK)
    }

    /// Waits until all readiness checks pass.
    pub(crate) async fn wait_until_ready(&self) {
        let mut checks = self.0.subscribe();
        // We hold the sender, so the channel stays open.
        let _ready = checks.wait_for(Vec::is_empty).await;
    }

    /// Returns the names of the failing readiness checks.
    #[must_use]
    pub fn failing_checks(&self) -> Vec<&'static str> {
        self.0.borrow().clone()
    }
}

/// Serves the health and metrics endpoints on `address` in a supervised task.
///
/// # Errors
/// If the address is in use or is not a loopback address.
pub async fn start(address: &str, ctx: &Context) -> anyhow::Result<()> {
    let listener = crate::net::server::bind(address, false).await?;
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

    let text = header::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    response
}
