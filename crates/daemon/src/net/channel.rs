//! How one daemon reaches another: a gRPC transport that is a TLS socket, or a call in memory.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use http::header::{AUTHORIZATION, HeaderValue};
use http::{Request, Response, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt};

use crate::net::tls::ClientTls;
use crate::net::write_coalescing::Gathered;

/// The error of a transport.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A call that never reached the other side, or whose answer never came back.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct TransportError(BoxError);

/// A transport for generated gRPC clients, whatever is behind it.
pub type Channel = BoxCloneSyncService<Request<Body>, Response<Body>, TransportError>;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the other side has to show that it lives, and how long it may take.
#[derive(Debug, Clone, Copy)]
pub struct Pulse {
    /// From one question to the next.
    pub every: Duration,
    /// From a question to its answer; the connection is given up then.
    pub timeout: Duration,
}

const PULSE: Pulse = Pulse { every: Duration::from_secs(10), timeout: Duration::from_secs(20) };
/// Where there are others to turn to.
const QUICK: Pulse = Pulse { every: Duration::from_secs(3), timeout: Duration::from_secs(3) };

/// A channel to `urls` (`https://host:port`, or `http://` on loopback), made when first used and
/// again whenever it breaks. Of several with commas between any will do, as for [`connect_any`].
///
/// # Errors
/// When the URL or the certificates cannot be used.
pub fn connect(urls: &str, tls: Option<&ClientTls>) -> anyhow::Result<Channel> {
    let urls: Vec<String> = urls.split(',').map(|url| url.trim().to_owned()).collect();
    if let [url] = urls.as_slice() {
        return connect_with(url, tls, PULSE);
    }
    for url in &urls {
        // A mistake shows now, not on the day when the first server is lost.
        connect_with(url, tls, QUICK)?;
    }
    connect_any(&Servers::new(urls), tls)
}

/// As [`connect`] to one server, for those who have to notice sooner that nobody is there.
///
/// # Errors
/// When the URL or the certificates cannot be used.
pub fn connect_with(url: &str, tls: Option<&ClientTls>, pulse: Pulse) -> anyhow::Result<Channel> {
    let uri: Uri = url.parse().with_context(|| format!("endpoint {url:?}"))?;
    let host = uri.host().with_context(|| format!("endpoint {url:?} names no host"))?;
    let secure = match (uri.scheme_str(), tls) {
        (Some("https"), Some(tls)) => {
            Some(secure(host, tls).with_context(|| format!("TLS towards {url}"))?)
        }
        (Some("https"), None) => bail!("endpoint {url:?}: no authority is configured for TLS"),
        (Some("http"), _) => None,
        _ => bail!("endpoint {url:?} begins with neither https:// nor http://"),
    };
    // TLS is not left to tonic, since what leaves together has to be gathered before it is encrypted.
    let port = uri.port_u16().unwrap_or(if secure.is_some() { 443 } else { 80 });
    let (executor, turns) = crate::net::inline_executor::together();
    #[allow(clippy::disallowed_methods)] // ends with the channel, as tonic's own tasks do
    tokio::spawn(turns);
    let endpoint = Endpoint::from_shared(format!("http://{host}:{port}"))?
        .origin(uri)
        .executor(executor)
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(pulse.every)
        .keep_alive_timeout(pulse.timeout)
        .keep_alive_while_idle(true);
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    let connector = tcp.map_err(BoxError::from).and_then(|io: TokioIo<TcpStream>| async move {
        let io = match secure {
            Some((tls, name)) => Either::Left(tls.connect(name, io.into_inner()).await?),
            None => Either::Right(io.into_inner()),
        };
        Ok::<_, BoxError>(TokioIo::new(Gathered::new(io)))
    });
    let channel = endpoint.connect_with_connector_lazy(connector);
    Ok(BoxCloneSyncService::new(channel.map_err(|error| TransportError(error.into()))))
}

/// How to encrypt towards `host`, and the name that its certificate must have.
fn secure(host: &str, tls: &ClientTls) -> anyhow::Result<(TlsConnector, ServerName<'static>)> {
    // Without one, those of the machine would be believed.
    let mut authorities = CertificateDer::pem_slice_iter(tls.ca.as_bytes());
    ensure!(authorities.next().is_some(), "authority: no CERTIFICATE block");
    let mut config = crate::net::http_client::config(tls, false)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok((Arc::new(config).into(), tls.name(host)?))
}

/// Servers of which any will do, by their URLs. Clones share the list, which may change.
#[derive(Debug, Clone, Default)]
pub struct Servers(Arc<RwLock<Vec<String>>>);

impl Servers {
    /// These servers.
    #[must_use]
    pub fn new(urls: Vec<String>) -> Self {
        Self(Arc::new(RwLock::new(urls)))
    }

    /// Replaces the list.
    pub fn set(&self, urls: Vec<String>) {
        *self.0.write() = urls;
    }

    /// The server behind this one; the first behind the last.
    fn after(&self, url: &str) -> Option<String> {
        let urls = self.0.read();
        let at = urls.iter().position(|known| known == url).map_or(0, |at| at + 1);
        urls.get(at).or_else(|| urls.first()).cloned()
    }
}

/// A channel to one of `servers`, and to the next one when a call did not reach it. That call fails; its caller tries again
/// anyway.
///
/// # Errors
/// When there is none, or its URL or the certificates cannot be used.
pub fn connect_any(servers: &Servers, tls: Option<&ClientTls>) -> anyhow::Result<Channel> {
    let first = servers.after("").context("no server is known")?;
    let channel = connect_with(&first, tls, QUICK)?;
    let current = Arc::new(RwLock::new((first, channel)));
    let (servers, tls) = (servers.clone(), tls.cloned().map(Arc::new));
    Ok(BoxCloneSyncService::new(tower::service_fn(move |request: Request<Body>| {
        let (url, channel) = current.read().clone();
        let (servers, tls, current) = (servers.clone(), tls.clone(), current.clone());
        async move {
            let answer = channel.oneshot(request).await;
            if answer.is_err()
                && let Some(next) = servers.after(&url)
                && let Ok(channel) = connect_with(&next, tls.as_deref(), QUICK)
            {
                let mut current = current.write();
                // Others may have noticed before.
                if current.0 == url {
                    tracing::info!(lost = url, next, "another server is asked from now on");
                    *current = (next, channel);
                }
            }
            answer
        }
    })))
}

/// `channel` for a caller who proves itself by a bearer token.
///
/// # Errors
/// When the token cannot stand in a header.
pub fn bearing(channel: Channel, token: &str) -> anyhow::Result<Channel> {
    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).context("token")?;
    value.set_sensitive(true);
    Ok(BoxCloneSyncService::new(channel.map_request(move |mut request: Request<Body>| {
        request.headers_mut().insert(AUTHORIZATION, value.clone());
        request
    })))
}

/// The same with the token that a file has at the time of each call: a pod's is replaced before it expires.
pub fn bearing_file(channel: Channel, path: std::path::PathBuf) -> Channel {
    BoxCloneSyncService::new(tower::service_fn(move |request: Request<Body>| {
        let token = std::fs::read_to_string(&path).context("read the token");
        let bearer = token.and_then(|token| bearing(channel.clone(), token.trim()));
        match bearer {
            Ok(bearer) => Either::Left(bearer.oneshot(request)),
            Err(error) => Either::Right(std::future::ready(Err(TransportError(error.into())))),
        }
    }))
}

/// A channel that calls `routes` directly, with `caller` as an extension of every request.
pub fn in_memory<S, E>(routes: S, caller: E) -> Channel
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + Sync
        + 'static,
    S::Future: Send,
    E: Clone + Send + Sync + 'static,
{
    let service = routes
        .map_request(move |mut request: Request<Body>| {
            request.extensions_mut().insert(caller.clone());
            request
        })
        .map_err(|never: Infallible| match never {});
    BoxCloneSyncService::new(service)
}
