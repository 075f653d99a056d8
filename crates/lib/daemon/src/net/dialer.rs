//! A replacement for the TCP connection of a client, like Go's `DialContext`.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};

/// A bidirectional stream, with or without TLS.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

type Dialing = BoxFuture<'static, anyhow::Result<Box<dyn Duplex>>>;

/// Opens connections to one destination. Dialers are equal if their destinations are.
#[derive(Clone)]
pub struct Dialer {
    destination: String,
    dial: Arc<dyn Fn() -> Dialing + Send + Sync>,
}

impl Dialer {
    /// Creates a dialer that calls `dial` for each connection. Clients share connections between
    /// dialers with the same `destination`, so it must identify all that `dial` depends on.
    pub fn new<F>(destination: String, dial: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = anyhow::Result<Box<dyn Duplex>>> + Send + 'static,
    {
        Self { destination, dial: Arc::new(move || dial().boxed()) }
    }

    /// Creates a dialer that connects to `address`, which is `host:port`.
    #[must_use]
    pub fn tcp(address: String) -> Self {
        Self::new(address.clone(), move || connect_tcp(address.clone()))
    }

    /// Opens a connection.
    pub fn dial(&self) -> Dialing {
        (self.dial)()
    }
}

/// Opens a TCP connection without Nagle's algorithm.
pub(super) async fn connect_tcp(address: impl ToSocketAddrs) -> anyhow::Result<Box<dyn Duplex>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(Box::new(stream))
}

impl fmt::Debug for Dialer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Dialer").field(&self.destination).finish()
    }
}

impl PartialEq for Dialer {
    fn eq(&self, other: &Self) -> bool {
        self.destination == other.destination
    }
}

impl Eq for Dialer {}

impl Hash for Dialer {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.destination.hash(state);
    }
}
