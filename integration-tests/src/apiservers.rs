//! Runs several API server processes over one store, and provides a low-level REST client that can
//! misbehave.
#![allow(clippy::disallowed_methods)] // Test code.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::Value;
use testkit::wait::eventually;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::{binary_path, host};

/// Timeout for one request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Per-stream HTTP/2 receive window of the client: the protocol's default.
const WINDOW_BYTES: u32 = 65_535;

/// A store and API servers that share one directory. They are killed when dropped.
pub struct ApiServers {
    dir: tempfile::TempDir,
    /// The store's client and peer ports, followed by one port per API server.
    ports: Vec<u16>,
    store: Option<Child>,
    servers: Vec<Option<Child>>,
    /// Extra API server settings, as `key=value`.
    pub settings: Vec<String>,
    /// The name of the API servers' binary, as [`binary_path`] takes it.
    pub server_binary: &'static str,
}

impl ApiServers {
    /// Allocates certificates and ports for `count` servers without starting them.
    ///
    /// # Errors
    ///
    /// Fails if no port or directory is available.
    pub fn prepare(count: usize) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let pki = dir.path().join("pki").display().to_string();
        host::output(&binary_path("ironclad-pki")?.display().to_string(), &[&pki])?;

        let ports = (0..count + 2).map(|_| crate::ports::reserve()).collect::<Result<_, _>>()?;
        let servers = (0..count).map(|_| None).collect();

        let server_binary = "ironclad-apiserver";
        Ok(Self { dir, ports, store: None, servers, settings: Vec::new(), server_binary })
    }

    /// Starts the store and `count` servers and waits until they are ready.
    ///
    /// # Errors
    ///
    /// Fails if one does not start.
    pub async fn start(count: usize) -> anyhow::Result<Self> {
        let mut servers = Self::prepare(count)?;
        servers.start_store()?;

        for index in 0..count {
            servers.start_server(index)?;
            servers.wait_until_ready(index).await?;
        }

        Ok(servers)
    }

    fn spawn(&self, daemon: &str, name: &str, settings: &[String]) -> anyhow::Result<Child> {
        let log = self.dir.path().join(format!("{name}.log"));
        let log = File::options().create(true).append(true).open(log)?;
        let child = Command::new(binary_path(daemon)?)
            .args(settings.iter().flat_map(|setting| ["--set", setting.as_str()]))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()?;
        Ok(child)
    }

    /// Starts or restarts the store.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned.
    pub fn start_store(&mut self) -> anyhow::Result<()> {
        let settings = [
            "name=store".to_owned(),
            format!("data_dir={}", self.dir.path().join("data").display()),
            format!("client.listen=127.0.0.1:{}", self.ports[0]),
            format!("peer.listen=127.0.0.1:{}", self.ports[1]),
            format!("initial_cluster=store=http://127.0.0.1:{}", self.ports[1]),
        ];
        self.store = Some(self.spawn("ironclad-store", "store", &settings)?);

        Ok(())
    }

    /// Starts or restarts an API server.
    ///
    /// # Errors
    ///
    /// Fails if it cannot be spawned.
    pub fn start_server(&mut self, index: usize) -> anyhow::Result<()> {
        let pki = |file: &str| self.dir.path().join("pki").join(file).display().to_string();
        let mut settings = vec![
            format!("listen={}", self.address(index)),
            // The first endpoint is dead, to exercise failover.
            format!("store.endpoints=http://127.0.0.1:1,http://127.0.0.1:{}", self.ports[0]),
            format!("tokens.key={}", pki("sa.key")),
        ];

        for side in ["tls", "node"] {
            settings.push(format!("{side}.ca={}", pki("ca.crt")));
            settings.push(format!("{side}.cert={}", pki("apiserver.crt")));
            settings.push(format!("{side}.key={}", pki("apiserver.key")));
        }

        settings.extend(self.settings.iter().cloned());
        let child = self.spawn(self.server_binary, &format!("server{index}"), &settings)?;
        self.servers[index] = Some(child);
        Ok(())
    }

    /// Waits until a server's `/readyz` succeeds.
    ///
    /// # Errors
    ///
    /// Fails on timeout with its log.
    pub async fn wait_until_ready(&self, index: usize) -> anyhow::Result<()> {
        let ready = async || {
            let (code, _) = self.rest(index).await?.request(Method::GET, "/readyz", "").await?;
            ensure!(code == 200, "{code}");
            Ok(())
        };

        let log = || self.log(&format!("server{index}")).unwrap_or_default();
        eventually("the server is ready", ready).await.with_context(log)
    }

    /// Kills the store with SIGKILL.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn kill_store(&mut self) -> anyhow::Result<()> {
        kill_child(self.store.take())
    }

    /// Returns the store's data directory.
    #[must_use]
    pub fn store_dir(&self) -> std::path::PathBuf {
        self.dir.path().join("data")
    }

    /// Kills a server with SIGKILL.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn kill_server(&mut self, index: usize) -> anyhow::Result<()> {
        kill_child(self.servers[index].take())
    }

    /// Sends a signal to a server.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn signal_server(&self, index: usize, signal: Signal) -> anyhow::Result<()> {
        let pid = self.servers[index].as_ref().context("the server is not running")?.id();
        Ok(nix::sys::signal::kill(Pid::from_raw(pid.try_into()?), signal)?)
    }

    /// Returns how often a server has allocated memory.
    ///
    /// # Errors
    ///
    /// Fails if it is not running. Its binary must be `examples/count_allocations`.
    pub fn allocations(&mut self, index: usize) -> anyhow::Result<u64> {
        let server = self.servers[index].as_mut().context("the server is not running")?;
        writeln!(server.stdin.as_mut().context("no standard input")?)?;

        let mut count = String::new();
        let output = server.stdout.as_mut().context("no standard output")?;
        BufReader::new(output).read_line(&mut count)?;
        Ok(count.trim().parse()?)
    }

    /// Returns a server's listen address.
    #[must_use]
    pub fn address(&self, index: usize) -> String {
        format!("127.0.0.1:{}", self.ports[2 + index])
    }

    /// Returns the store's client address.
    #[must_use]
    pub fn store_address(&self) -> String {
        format!("127.0.0.1:{}", self.ports[0])
    }

    /// Returns a server's resident memory in MiB.
    ///
    /// # Errors
    ///
    /// Fails if it is not running.
    pub fn resident_mib(&self, index: usize) -> anyhow::Result<u64> {
        let pid = self.servers[index].as_ref().context("the server is not running")?.id();
        crate::resident_mib(pid)
    }

    /// Returns the log of `store`, `server0`, `server1` and so on.
    ///
    /// # Errors
    ///
    /// Fails if the daemon never started.
    pub fn log(&self, name: &str) -> anyhow::Result<String> {
        Ok(std::fs::read_to_string(self.dir.path().join(format!("{name}.log")))?)
    }

    /// Returns the certificate directory.
    #[must_use]
    pub fn pki(&self) -> std::path::PathBuf {
        self.dir.path().join("pki")
    }

    /// Returns admin connection settings for a server.
    ///
    /// # Errors
    ///
    /// Fails if the certificates are unusable.
    pub fn target(&self, index: usize, alpn: &str) -> anyhow::Result<Target> {
        Target::new(&self.address(index), &self.pki(), "admin", alpn)
    }

    /// Connects to a server as admin.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails.
    pub async fn rest(&self, index: usize) -> anyhow::Result<RestClient> {
        self.target(index, "h2")?.rest().await
    }
}

fn kill_child(child: Option<Child>) -> anyhow::Result<()> {
    let mut child = child.context("the daemon is not running")?;
    child.kill()?;
    child.wait()?;
    Ok(())
}

impl Drop for ApiServers {
    fn drop(&mut self) {
        for child in self.servers.iter_mut().chain([&mut self.store]) {
            // The process may already have exited.
            let _ended = child.take().map(|child| kill_child(Some(child)));
        }
    }
}

/// A server address and the TLS client identity to present.
#[derive(Clone)]
pub struct Target {
    address: String,
    tls: TlsConnector,
}

impl Target {
    /// Creates a target that presents the certificate `name` from `pki`.
    ///
    /// # Errors
    ///
    /// Fails if the certificates are unusable.
    pub fn new(address: &str, pki: &Path, name: &str, alpn: &str) -> anyhow::Result<Self> {
        Self::with_identity(address, pki, Some(name), alpn)
    }

    /// Like [`Self::new`], with a client certificate only if there is a `name`.
    ///
    /// # Errors
    ///
    /// Fails if a certificate cannot be read.
    pub fn with_identity(
        address: &str,
        pki: &Path,
        name: Option<&str>,
        alpn: &str,
    ) -> anyhow::Result<Self> {
        daemon::net::tls::install_provider();
        let file = |name: &str| std::fs::read(pki.join(name));
        let mut roots = rustls::RootCertStore::empty();

        for ca in CertificateDer::pem_slice_iter(&file("ca.crt")?) {
            roots.add(ca?)?;
        }

        let builder = rustls::ClientConfig::builder_with_provider(daemon::net::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        let mut config = match name {
            Some(name) => {
                let chain = file(&format!("{name}.crt"))?;
                let chain = CertificateDer::pem_slice_iter(&chain).collect::<Result<_, _>>()?;
                let key = PrivateKeyDer::from_pem_slice(&file(&format!("{name}.key"))?)?;
                builder.with_client_auth_cert(chain, key)?
            }
            None => builder.with_no_client_auth(),
        };

        config.alpn_protocols = vec![alpn.as_bytes().to_vec()];
        Ok(Self { address: address.to_owned(), tls: Arc::new(config).into() })
    }

    /// Opens a raw TLS connection.
    ///
    /// # Errors
    ///
    /// Fails if the connection or handshake fails.
    pub async fn dial(&self) -> anyhow::Result<TlsStream<TcpStream>> {
        let tcp = TcpStream::connect(&self.address).await?;
        Ok(self.tls.connect(ServerName::try_from("127.0.0.1")?, tcp).await?)
    }

    /// Opens an HTTP/2 connection.
    ///
    /// # Errors
    ///
    /// Fails if the connection or handshake fails.
    pub async fn rest(&self) -> anyhow::Result<RestClient> {
        let connect = async {
            let mut builder = Builder::new(TokioExecutor::new());
            builder.initial_stream_window_size(WINDOW_BYTES);

            let (sender, connection) = builder.handshake(TokioIo::new(self.dial().await?)).await?;

            // A connection error surfaces on the next request.
            tokio::spawn(connection);
            Ok(RestClient {
                address: self.address.clone(),
                sender,
                headers: hyper::HeaderMap::new(),
                timeout: REQUEST_TIMEOUT,
            })
        };

        tokio::time::timeout(REQUEST_TIMEOUT, connect).await.context("timed out connecting")?
    }
}

/// An HTTP/2 connection to an API server.
#[derive(Clone)]
pub struct RestClient {
    address: String,
    sender: SendRequest<Full<Bytes>>,
    headers: hyper::HeaderMap,
    timeout: Duration,
}

impl RestClient {
    /// Returns a client that waits for `timeout` instead of [`REQUEST_TIMEOUT`].
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns a client that adds this header to every request.
    ///
    /// # Panics
    ///
    /// Panics if `value` is not a valid header value.
    #[must_use]
    pub fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut other = self.clone();
        other.headers.append(name, value.parse().expect("the value of a header"));
        other
    }

    /// Sends a request without reading the response body.
    ///
    /// # Errors
    ///
    /// Fails if no response headers arrive in time.
    pub async fn open(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<Response<Incoming>> {
        let content = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };

        let mut request = Request::builder()
            .method(method)
            .uri(format!("https://{}{path}", self.address))
            .header("content-type", content)
            .body(Full::new(body.into()))?;
        request.headers_mut().extend(self.headers.clone());

        let mut sender = self.sender.clone();
        let response = async {
            sender.ready().await?;
            sender.send_request(request).await
        };

        Ok(tokio::time::timeout(self.timeout, response)
            .await
            .context("timed out waiting for a response")??)
    }

    /// Sends a request and returns the status code and the JSON body, or null if it is not JSON.
    ///
    /// # Errors
    ///
    /// Fails on timeout.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> anyhow::Result<(u16, Value)> {
        let response = self.open(method, path, body).await?;
        let code = response.status().as_u16();
        let body = tokio::time::timeout(self.timeout, response.into_body().collect());
        let body = body.await.context("timed out reading the response body")??.to_bytes();
        Ok((code, serde_json::from_slice(&body).unwrap_or(Value::Null)))
    }
}

/// A stream of watch events.
pub struct WatchStream {
    body: Incoming,
    buffer: Vec<u8>,
}

impl WatchStream {
    /// Starts a watch.
    ///
    /// # Errors
    ///
    /// Fails on timeout or a status other than 200.
    pub async fn watch(rest: &RestClient, path: &str) -> anyhow::Result<Self> {
        let response = rest.open(Method::GET, path, "").await?;
        ensure!(response.status() == 200, "{path}: {}", response.status());
        Ok(Self { body: response.into_body(), buffer: Vec::new() })
    }

    /// Returns the next event.
    ///
    /// # Errors
    ///
    /// Fails if the watch has closed.
    pub async fn next(&mut self) -> anyhow::Result<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Ok(serde_json::from_slice(&line)?);
            }

            let frame = self.body.frame().await.context("the watch closed")??;
            self.buffer.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        }
    }
}
