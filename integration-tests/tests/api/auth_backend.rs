//! An OIDC issuer and review webhooks over TLS, for the authentication and authorization tests.
#![allow(clippy::disallowed_methods)] // Test code.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use daemon::net::server::Transport;
use daemon::net::tls::ServerTls;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use integration_tests::apiservers::ApiServers;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::wait::eventually;
use tokio_util::sync::CancellationToken;

/// An HTTPS server with a certificate from the cluster CA, which records what it is sent.
pub(crate) struct Backend {
    pub(crate) url: String,
    received: Arc<Mutex<Vec<Received>>>,
}

struct Received {
    path: String,
    body: Value,
}

/// A request to a [`Backend`].
pub(crate) struct BackendRequest<'a> {
    /// The backend's own URL, without a path.
    pub(crate) url: &'a str,
    pub(crate) path: &'a str,
    pub(crate) body: &'a Value,
}

impl Backend {
    /// Serves the JSON that `respond` returns. Null gives status 500.
    pub(crate) async fn start(
        servers: &ApiServers,
        respond: impl Fn(BackendRequest<'_>) -> Value + Send + Sync + 'static,
    ) -> Self {
        let listener = daemon::net::server::bind("127.0.0.1:0", Transport::Tls).await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let backend = Self { url: url.clone(), received: Arc::default() };

        let received = backend.received.clone();
        let handle = Arc::new(move |path: &str, body: Value| {
            let reply = respond(BackendRequest { url: &url, path, body: &body });
            received.lock().push(Received { path: path.to_owned(), body });
            reply
        });
        let service = tower::service_fn(move |request: Request<Incoming>| {
            let handle = handle.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let reply =
                    handle(head.uri.path(), serde_json::from_slice(&body).unwrap_or_default());

                let response = Response::builder().status(if reply.is_null() { 500 } else { 200 });
                Ok::<_, Infallible>(
                    response.body(Full::new(Bytes::from(reply.to_string()))).unwrap(),
                )
            }
        });

        let tls = ServerTls {
            cert: read_pki(servers, "apiserver.crt"),
            key: read_pki(servers, "apiserver.key"),
            client_ca: None,
            client_required: false,
        };
        let ctx = daemon::Context::new(CancellationToken::new());
        tokio::spawn(daemon::net::server::serve(
            listener,
            Some(tls.config().unwrap()),
            service,
            ctx,
        ));

        backend
    }

    /// Returns the bodies of the requests for `path` so far.
    pub(crate) fn received(&self, path: &str) -> Vec<Value> {
        self.received.lock().iter().filter(|r| r.path == path).map(|r| r.body.clone()).collect()
    }

    /// Writes a kubeconfig for the webhook at `/NAME`, and returns its path.
    pub(crate) fn write_kubeconfig(&self, servers: &ApiServers, name: &str) -> String {
        let cluster =
            json!({"server": format!("{}/{name}", self.url), "certificate-authority": "ca.crt"});
        let config = json!({"clusters": [{"cluster": cluster}]});
        write_file(servers, &format!("{name}.kubeconfig"), &config.to_string())
    }
}

pub(crate) fn read_pki(servers: &ApiServers, name: &str) -> String {
    std::fs::read_to_string(servers.pki().join(name)).unwrap()
}

/// Writes a file next to the certificates, and returns its path.
pub(crate) fn write_file(servers: &ApiServers, name: &str, contents: &str) -> String {
    let path = servers.pki().join(name);
    std::fs::write(&path, contents).unwrap();
    path.display().to_string()
}

/// Starts prepared servers with additional settings.
pub(crate) async fn start_with(servers: &mut ApiServers, settings: &[&str]) {
    servers.settings.extend(settings.iter().map(ToString::to_string));
    servers.start_store().unwrap();
    servers.start_server(0).unwrap();
    servers.wait_until_ready(0).await.unwrap();
}

/// Waits until the first API server has logged `text`.
pub(crate) async fn wait_for_log(servers: &ApiServers, text: &str) {
    let is_logged = async || {
        let log = servers.log("server0")?;
        anyhow::ensure!(log.contains(text), "{log}");
        Ok(())
    };
    eventually(text, is_logged).await.unwrap();
}
