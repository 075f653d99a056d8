//! Listeners that a daemon can work without, such as those for metrics and health checks.
//!
//! A Kubernetes component exits if such a port is taken. An Ironclad daemon logs a warning and
//! keeps trying, so that an upgrade that opens a new port cannot stop a cluster.

use std::convert::Infallible;
use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use rustls::ServerConfig;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

use crate::clock::Backoff;
use crate::context::Context;
use crate::sockets::ListenSockets;

const RETRY_INITIAL: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// A setting with an IP address and port, such as `127.0.0.1:10249`, or empty for no listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ListenAddress(pub Option<SocketAddr>);

/// A text that is not a [`ListenAddress`].
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not an IP address and port, such as \"127.0.0.1:9000\", or \"\" for none")]
pub struct InvalidListenAddress(String);

impl ListenAddress {
    /// No listener.
    pub const NONE: Self = Self(None);

    /// Returns `127.0.0.1:port`.
    #[must_use]
    pub fn loopback(port: u16) -> Self {
        Self(Some((Ipv4Addr::LOCALHOST, port).into()))
    }

    /// Returns `0.0.0.0:port`, which stands for all addresses of both IP families.
    #[must_use]
    pub fn wildcard(port: u16) -> Self {
        Self(Some((Ipv4Addr::UNSPECIFIED, port).into()))
    }
}

impl TryFrom<String> for ListenAddress {
    type Error = InvalidListenAddress;

    fn try_from(text: String) -> Result<Self, InvalidListenAddress> {
        if text.is_empty() {
            return Ok(Self::NONE);
        }
        text.parse().map(|address| Self(Some(address))).map_err(|_| InvalidListenAddress(text))
    }
}

impl From<ListenAddress> for String {
    fn from(address: ListenAddress) -> Self {
        address.0.map(|address| address.to_string()).unwrap_or_default()
    }
}

/// A response whose body is in memory.
pub type FullResponse = Response<Full<Bytes>>;

type Handler = Arc<dyn Fn(Parts) -> BoxFuture<'static, FullResponse> + Send + Sync>;

/// The settings of one listener.
#[derive(Clone)]
pub struct OptionalListener {
    /// The configuration key of the address, for log messages.
    pub setting: &'static str,
    /// Where to listen.
    pub address: ListenAddress,
    /// The TLS configuration, or `None` for plain HTTP.
    pub tls: Option<Arc<ServerConfig>>,
}

impl fmt::Debug for OptionalListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OptionalListener({})", self.setting)
    }
}

impl OptionalListener {
    /// Describes a listener for plain HTTP.
    #[must_use]
    pub fn plain(setting: &'static str, address: ListenAddress) -> Self {
        Self { setting, address, tls: None }
    }

    /// Responds to requests with `handle` until shutdown, in a supervised task. Request bodies are
    /// ignored.
    pub fn spawn<F>(self, ctx: &Context, handle: impl Fn(Parts) -> F + Send + Sync + 'static)
    where
        F: Future<Output = FullResponse> + Send + 'static,
    {
        self.spawn_boxed(ctx, Arc::new(move |head| Box::pin(handle(head))));
    }

    /// This part is not generic, so that it is compiled once for all daemons.
    fn spawn_boxed(self, ctx: &Context, handle: Handler) {
        let Self { setting, address: ListenAddress(Some(address)), tls } = self else { return };
        let service = tower::service_fn(move |request: Request<Incoming>| {
            let response = handle(request.into_parts().0);
            async move { Ok::<_, Infallible>(response.await) }
        });

        // The socket of a previous instance must be opened before the daemon is ready.
        let first_attempt = bind(address, &ctx.sockets).ok();

        let task_ctx = ctx.clone();
        ctx.tasks.spawn_critical(setting, async move {
            let listening = async {
                task_ctx.sockets.wait_for_takeover().await;
                match first_attempt {
                    Some(listener) => listener,
                    None => bind_with_retry(setting, address, &task_ctx.sockets).await,
                }
            };
            let Some(listener) = task_ctx.shutdown.run_until_cancelled(listening).await else {
                return Ok(());
            };

            tracing::info!(setting, %address, "listening for monitoring requests");
            super::server::serve(listener, tls, service, task_ctx).await
        });
    }
}

fn bind(address: SocketAddr, sockets: &ListenSockets) -> std::io::Result<TcpListener> {
    // As in Go, the IPv4 wildcard covers IPv6 too if the host has it.
    let mut candidates = vec![address];
    if address.ip() == Ipv4Addr::UNSPECIFIED {
        candidates.insert(0, (Ipv6Addr::UNSPECIFIED, address.port()).into());
    }

    sockets.tcp_on_any(&candidates)
}

async fn bind_with_retry(
    setting: &'static str,
    address: SocketAddr,
    sockets: &ListenSockets,
) -> TcpListener {
    let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);
    let mut has_failed = false;
    loop {
        match bind(address, sockets) {
            Ok(listener) => return listener,
            Err(error) if !has_failed => {
                tracing::warn!(setting, %address, %error, "cannot listen for monitoring requests, will retry");
            }
            Err(_) => {}
        }

        has_failed = true;
        tokio::time::sleep(backoff.delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[test]
    fn listen_address_is_empty_or_an_ip_and_port() {
        let parse = |text: &str| ListenAddress::try_from(text.to_owned()).ok();

        assert_eq!(parse(""), Some(ListenAddress::NONE));
        assert_eq!(parse("0.0.0.0:10259"), Some(ListenAddress::wildcard(10259)));
        assert_eq!((parse("10259"), parse("localhost:1"), parse("::1")), (None, None, None));
    }

    #[tokio::test]
    async fn taken_port_is_served_once_it_is_free() {
        let holder = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = holder.local_addr().unwrap();
        let ctx = Context::new(CancellationToken::new());

        OptionalListener::plain("metrics_listen", ListenAddress(Some(address)))
            .spawn(&ctx, |_| async { Response::new(Full::from("served")) });
        tokio::time::sleep(RETRY_INITIAL).await;
        assert!(!ctx.shutdown.is_cancelled());
        drop(holder);

        let connect = async {
            loop {
                match TcpStream::connect(address).await {
                    Ok(stream) => return stream,
                    Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        let mut stream = tokio::time::timeout(RETRY_MAX * 2, connect).await.unwrap();

        let mut response = String::new();
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("served"), "{response}");
    }
}
