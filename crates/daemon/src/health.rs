//! Readiness, and the small HTTP server behind `/healthz`, `/livez`, `/readyz` and `/metrics`.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use tokio::sync::watch;

use crate::context::Context;

/// What a process of its own lacks until it says that it has started.
const START: &str = "start";

/// What keeps a daemon from being ready, by name. A daemon with nothing missing is ready.
#[derive(Clone, Debug, Default)]
pub struct Health(Arc<watch::Sender<Vec<&'static str>>>);

impl Health {
    /// `part` is not ready yet, or no longer.
    pub fn missing(&self, part: &'static str) {
        self.0.send_modify(|parts| {
            if !parts.contains(&part) {
                parts.push(part);
            }
        });
    }

    /// `part` is ready.
    pub fn ready(&self, part: &'static str) {
        self.0.send_modify(|parts| parts.retain(|missing| *missing != part));
    }

    /// The process has not started yet: it says when it has.
    pub fn starting(&self) {
        self.missing(START);
    }

    /// The daemon does its work from now on: whoever waits for it may go on.
    pub fn started(&self) {
        self.ready(START);
    }

    /// Whether it has said so.
    #[must_use]
    pub fn has_started(&self) -> bool {
        !self.0.borrow().contains(&START)
    }

    /// Returns once nothing is missing.
    pub(crate) async fn complete(&self) {
        let mut parts = self.0.subscribe();
        // We hold the sender, so the channel stays open.
        let _complete = parts.wait_for(Vec::is_empty).await;
    }

    /// The parts that are not ready.
    #[must_use]
    pub fn lacks(&self) -> Vec<&'static str> {
        self.0.borrow().clone()
    }
}

/// Serves health and metrics on `address` as a part of the daemon.
///
/// # Errors
/// When the address is taken or is not loopback.
pub async fn start(address: &str, ctx: &Context) -> anyhow::Result<()> {
    let listener = crate::net::server::bind(address, false).await?;
    let context = ctx.clone();
    let service = tower::service_fn(move |request: Request<Incoming>| {
        let answer = answer(request.uri().path(), &context);
        async move { Ok::<_, Infallible>(answer) }
    });
    ctx.tasks.part("health", crate::net::server::serve(listener, None, service, ctx.clone()));
    Ok(())
}

fn answer(path: &str, ctx: &Context) -> Response<Full<Bytes>> {
    let (code, body) = match path {
        "/healthz" | "/livez" => (StatusCode::OK, "ok".to_owned()),
        "/readyz" => {
            let lacks = ctx.health.lacks();
            if lacks.is_empty() {
                (StatusCode::OK, "ok".to_owned())
            } else {
                (StatusCode::INTERNAL_SERVER_ERROR, format!("not ready: {}\n", lacks.join(", ")))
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
