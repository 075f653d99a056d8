//! Tells outer load balancers at a Service's `healthCheckNodePort` whether this node has pods of it, as kube-proxy does.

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

use crate::model::Check;

/// The ports that are answered at, each until its token is cancelled. Clones share them.
#[derive(Clone)]
pub(crate) struct Checks {
    ctx: Context,
    open: Arc<Mutex<BTreeMap<u16, CancellationToken>>>,
    known: watch::Sender<BTreeMap<u16, Check>>,
}

impl Checks {
    pub(crate) fn start(ctx: &Context) -> Self {
        let known = watch::Sender::new(BTreeMap::new());
        Self { ctx: ctx.clone(), open: Arc::default(), known }
    }

    /// Answers for these from now on, and for no others.
    pub(crate) fn set(&self, checks: &BTreeMap<u16, Check>) {
        self.known.send_replace(checks.clone());
        let mut open = self.open.lock();
        open.retain(|port, token| {
            let stays = checks.contains_key(port) && !token.is_cancelled();
            if !stays {
                token.cancel();
            }
            stays
        });
        for port in checks.keys().copied() {
            open.entry(port).or_insert_with(|| {
                let token = self.ctx.shutdown.child_token();
                self.ctx.tasks.job(self.clone().answer(port, token.clone()));
                token
            });
        }
    }

    async fn answer(self, port: u16, token: CancellationToken) {
        // Balancers ask in the clear, and learn no more than a number.
        // The first stands for both families, where the kernel has both.
        let any = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()];
        let any = any.map(|ip| SocketAddr::new(ip, port));
        let listener = match tokio::net::TcpListener::bind(any.as_slice()).await {
            Ok(listener) => listener,
            Err(error) => {
                tracing::warn!(port, %error, "balancers are not told of pods here");
                // The next change of any Service tries again.
                token.cancel();
                return;
            }
        };
        let known = self.known.subscribe();
        let service = tower::service_fn(move |_: Request<hyper::body::Incoming>| {
            let check = known.borrow().get(&port).cloned();
            async move { Ok::<_, Infallible>(response(check)) }
        });
        let inner = Context { shutdown: token, ..self.ctx.clone() };
        if let Err(error) = daemon::net::server::serve(listener, None, service, inner).await {
            tracing::warn!(port, error = format!("{error:#}"), "balancers are told no more");
        }
    }
}

fn response(check: Option<Check>) -> Response<Full<bytes::Bytes>> {
    let Some(check) = check else {
        let mut gone = Response::default();
        *gone.status_mut() = StatusCode::NOT_FOUND;
        return gone;
    };
    let text = json!({
        "service": {"namespace": check.namespace, "name": check.name},
        "localEndpoints": check.pods,
        "serviceProxyHealthy": true,
    });
    let mut answer = Response::new(Full::from(text.to_string()));
    if check.pods == 0 {
        *answer.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    let headers = answer.headers_mut();
    headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    headers.insert("x-load-balancing-endpoint-weight", check.pods.into());
    answer
}
