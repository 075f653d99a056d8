//! Serves `healthCheckNodePort`, which tells external load balancers whether this node has ready
//! endpoints of a Service.
//!
//! Upstream: `pkg/proxy/healthcheck`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use daemon::Context;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::model::HealthCheck;

/// A cloneable handle to the health check listeners. Each runs until its token is cancelled.
#[derive(Clone)]
pub(crate) struct HealthCheckServer {
    ctx: Context,
    listeners: Arc<Mutex<BTreeMap<u16, CancellationToken>>>,
    current: watch::Sender<BTreeMap<u16, HealthCheck>>,
}

impl HealthCheckServer {
    pub(crate) fn start(ctx: &Context) -> Self {
        let current = watch::Sender::new(BTreeMap::new());
        Self { ctx: ctx.clone(), listeners: Arc::default(), current }
    }

    /// Replaces the set of health checks, opening and closing listeners as needed.
    pub(crate) fn sync(&self, checks: &BTreeMap<u16, HealthCheck>) {
        self.current.send_replace(checks.clone());
        let mut listeners = self.listeners.lock();
        listeners.retain(|port, token| {
            let keep = checks.contains_key(port) && !token.is_cancelled();
            if !keep {
                token.cancel();
            }
            keep
        });

        for port in checks.keys().copied() {
            listeners.entry(port).or_insert_with(|| {
                let token = self.ctx.shutdown.child_token();
                self.ctx.tasks.spawn(self.clone().serve_port(port, token.clone()));
                token
            });
        }
    }

    /// Serves one health check port until `token` is cancelled.
    async fn serve_port(self, port: u16, token: CancellationToken) {
        // Load balancers probe over plain HTTP. The IPv6 wildcard covers both families, with IPv4
        // as the fallback.
        let wildcards = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()];
        let wildcards = wildcards.map(|ip| SocketAddr::new(ip, port));
        let listener = match tokio::net::TcpListener::bind(wildcards.as_slice()).await {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!(port, %error, "failed to listen on health check node port");
                // The next Service change retries.
                token.cancel();
                return;
            }
        };

        let current = self.current.subscribe();
        let service = tower::service_fn(move |_: Request<hyper::body::Incoming>| {
            let check = current.borrow().get(&port).cloned();
            async move { Ok::<_, Infallible>(health_response(check)) }
        });

        let listener_ctx = Context { shutdown: token, ..self.ctx.clone() };
        if let Err(error) = daemon::net::server::serve(listener, None, service, listener_ctx).await
        {
            tracing::warn!(port, error = format!("{error:#}"), "health check listener failed");
        }
    }
}

/// Builds the response: 200 with local endpoints, 503 without, and 404 if the check was removed.
fn health_response(check: Option<HealthCheck>) -> Response<Full<bytes::Bytes>> {
    let Some(check) = check else {
        let mut not_found = Response::default();
        *not_found.status_mut() = StatusCode::NOT_FOUND;
        return not_found;
    };

    let body = json!({
        "service": {"namespace": check.namespace, "name": check.name},
        "localEndpoints": check.local_endpoints,
        "serviceProxyHealthy": true,
    });

    let mut response = Response::new(Full::from(body.to_string()));
    if check.local_endpoints == 0 {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }

    let headers = response.headers_mut();
    headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    headers.insert("x-load-balancing-endpoint-weight", check.local_endpoints.into());
    response
}
