//! HTTP/2 connections to an API server over TLS 1.3, authenticated with the administrator's
//! certificate.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http::{Method, Request, Response, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;

/// The server's address and the client credentials.
#[derive(Clone)]
pub(crate) struct Target {
    /// `host:port`.
    address: String,
    tls: TlsConnector,
    accept: String,
}

/// A pool of connections. Each request selects one by index.
pub(crate) struct ConnectionPool {
    target: Target,
    senders: Vec<SendRequest<Full<Bytes>>>,
    // Dropping this closes the connections.
    _drivers: JoinSet<()>,
}

impl Target {
    /// Creates a target at `address` with the certificates that `ironclad-pki` wrote to `pki`.
    pub(crate) fn new(address: &str, pki: &Path, accept: &str) -> anyhow::Result<Self> {
        let file = |name: &str| std::fs::read(pki.join(name)).context(name.to_owned());
        let mut roots = rustls::RootCertStore::empty();

        for ca in CertificateDer::pem_slice_iter(&file("ca.crt")?) {
            roots.add(ca?)?;
        }

        let chain =
            CertificateDer::pem_slice_iter(&file("admin.crt")?).collect::<Result<_, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(&file("admin.key")?)?;

        let mut config = rustls::ClientConfig::builder_with_provider(daemon::net::tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];

        Ok(Self {
            address: address.to_owned(),
            tls: Arc::new(config).into(),
            accept: accept.to_owned(),
        })
    }

    /// Opens `count` connections.
    pub(crate) async fn connect(&self, count: usize) -> anyhow::Result<ConnectionPool> {
        let mut senders = Vec::new();
        let mut drivers = JoinSet::new();
        for _ in 0..count.max(1) {
            let tcp = TcpStream::connect(&self.address).await.context("connect")?;
            tcp.set_nodelay(true)?;

            let host = self.address.rsplit_once(':').context("host:port")?.0.to_owned();
            let tls = self.tls.connect(ServerName::try_from(host)?, tcp).await.context("TLS")?;
            let (sender, connection) = Builder::new(TokioExecutor::new())
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
                .handshake(TokioIo::new(tls))
                .await?;

            drivers.spawn(async move {
                if let Err(error) = connection.await {
                    eprintln!("connection failed: {error}");
                }
            });

            senders.push(sender);
        }

        Ok(ConnectionPool { target: self.clone(), senders, _drivers: drivers })
    }
}

impl ConnectionPool {
    /// Sends a request on connection `index`, modulo the pool size, and returns once the response
    /// headers arrive.
    pub(crate) async fn send(
        &self,
        index: usize,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<Response<Incoming>> {
        let content_type = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };

        let request = Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.target.address))
            .header(header::ACCEPT, &self.target.accept)
            .header(header::CONTENT_TYPE, content_type)
            .body(Full::new(body))?;

        let mut sender = self.senders[index % self.senders.len()].clone();
        sender.ready().await?;
        Ok(sender.send_request(request).await?)
    }

    /// Sends a request and returns the size of the response body in bytes. Any status other than
    /// success is an error.
    pub(crate) async fn request(
        &self,
        index: usize,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<usize> {
        let mut response = self.send(index, method, path, body).await?;
        let code = response.status();
        if !code.is_success() {
            let text = response.into_body().collect().await?.to_bytes();
            anyhow::bail!("{path}: {code}: {}", String::from_utf8_lossy(&text));
        }

        let mut bytes = 0;
        while let Some(frame) = response.body_mut().frame().await {
            bytes += frame?.data_ref().map_or(0, Bytes::len);
        }

        Ok(bytes)
    }

    /// Runs a watch, calling `on_chunk` with every chunk until it returns `false`.
    pub(crate) async fn watch(
        &self,
        index: usize,
        path: &str,
        started: tokio::sync::oneshot::Sender<()>,
        mut on_chunk: impl FnMut(&[u8]) -> bool,
    ) -> anyhow::Result<()> {
        let mut response = self.send(index, Method::GET, path, Bytes::new()).await?;
        ensure!(response.status().is_success(), "{path}: {}", response.status());

        // The caller may no longer be waiting.
        let _ = started.send(());
        while let Some(frame) = response.body_mut().frame().await {
            if let Some(chunk) = frame?.data_ref()
                && !on_chunk(chunk)
            {
                return Ok(());
            }
        }

        anyhow::bail!("{path}: the watch ended")
    }
}
