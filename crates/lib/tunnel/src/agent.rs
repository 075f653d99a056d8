//! Keeps a tunnel open from this node to every API server.
//!
//! The API servers say which of them exist. The agent dials each missing one at its advertised
//! address. While one is missing it also dials the configured URLs, because a load balancer behind
//! them may lead to it, as in Konnectivity.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use collect_btree::CollectBTree as _;
use daemon::net::dialer::{Dialer, Duplex};
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::TlsFiles;
use daemon::{Backoff, ServerUrls};
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http::{Request, StatusCode, Uri, header};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::protocol::{self, ServerId};
use crate::relay::{self, Resolver};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// This is shorter than the time for which an API server waits for a tunnel.
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// A tunnel that has lasted this long resets the backoff. Two hosts with one node name replace each
/// other's tunnel, and must not do so in a tight loop.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// TCP keepalive also keeps the entry in a NAT gateway alive.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(3);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel closes a tunnel whose peer has acknowledged nothing for this long.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(6);

/// How long a tunnel must be missing to be reported. This outlasts the lease of an API server that
/// has crashed, so that the nodes are not blamed for it.
const REPORT_AFTER: Duration = Duration::from_secs(20);

/// Whether a node has its tunnels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TunnelHealth {
    /// It has all of them, or lost one only a moment ago.
    #[default]
    Available,
    /// The message names the API servers without a tunnel, and the errors.
    Unavailable(String),
}

/// Opens and serves the tunnels of a node.
pub struct Agent {
    /// The configured API servers.
    pub urls: ServerUrls,
    /// The node's client certificate. The files are read again for each tunnel.
    pub tls: TlsFiles,
    /// Decides what the API servers may connect to.
    pub resolver: Arc<dyn Resolver>,
    /// Receives the state of the tunnels.
    pub health: watch::Sender<TunnelHealth>,
}

/// An API server's response to a request for a tunnel.
struct Handshake {
    server: ServerId,
    /// All API servers of the cluster.
    servers: BTreeSet<ServerId>,
    /// `None` if the node has a tunnel to this server already.
    tunnel: Option<Box<dyn Duplex>>,
}

enum Event {
    Dialed { url: String, result: anyhow::Result<Handshake> },
    BackoffElapsed { url: String },
    Closed { server: ServerId, lifetime: Duration },
}

impl Agent {
    /// Runs forever. Dropping the future closes the tunnels.
    pub async fn run(self) {
        let mut state = State::default();
        let (announce, mut announced) = watch::channel(BTreeSet::new());

        let mut events: FuturesUnordered<BoxFuture<'_, Event>> = FuturesUnordered::new();
        let mut incomplete_since = None;
        loop {
            for url in state.start_attempts(&self.urls.urls()) {
                let connected = protocol::encode_ids(&state.connected);
                events.push(Box::pin(dial(url, &self.tls, connected)));
            }

            // While a tunnel is missing, the attempts make this loop run every few seconds.
            let problem = state.problem();
            incomplete_since =
                problem.as_ref().map(|_| incomplete_since.unwrap_or_else(Instant::now));
            let is_lasting = incomplete_since.is_some_and(|since| since.elapsed() >= REPORT_AFTER);
            self.report(problem.filter(|_| is_lasting));

            let event = tokio::select! {
                Some(event) = events.next() => event,
                Ok(()) = announced.changed() => {
                    state.servers = announced.borrow_and_update().clone();
                    continue;
                }
                // The list of URLs is a file, which may still be empty.
                () = tokio::time::sleep(MAX_BACKOFF), if events.is_empty() => continue,
            };

            match event {
                Event::Dialed { url, result } => {
                    let delay = state.record_attempt(&url, result.as_ref());
                    if let Ok(Handshake { server, servers, tunnel }) = result {
                        announce.send_replace(servers);
                        events.extend(tunnel.map(|io| self.serve(server, io, announce.clone())));
                    }

                    let backoff = tokio::time::sleep(delay);
                    events.push(backoff.map(|()| Event::BackoffElapsed { url }).boxed());
                }
                Event::BackoffElapsed { url } => state.finish_attempt(&url),
                Event::Closed { server, lifetime } => state.record_close(&server, lifetime),
            }
        }
    }

    fn serve(
        &self,
        server: ServerId,
        io: Box<dyn Duplex>,
        announce: watch::Sender<BTreeSet<ServerId>>,
    ) -> BoxFuture<'static, Event> {
        tracing::info!(server, "opened a tunnel to an API server");
        let opened = Instant::now();
        let serving = relay::serve(io, self.resolver.clone(), announce);

        Box::pin(async move {
            let error = serving.await.err().map(|error| format!("{:#}", anyhow::Error::new(error)));
            tracing::info!(server, error, "the tunnel to an API server has closed");
            Event::Closed { server, lifetime: opened.elapsed() }
        })
    }

    fn report(&self, problem: Option<String>) {
        let health = problem.map_or(TunnelHealth::Available, TunnelHealth::Unavailable);
        if *self.health.borrow() == health {
            return;
        }

        if let TunnelHealth::Unavailable(problem) = &health {
            tracing::warn!(problem, "this node lacks a tunnel to an API server");
        }
        self.health.send_replace(health);
    }
}

/// Which tunnels exist, and which URLs are being dialed.
#[derive(Default)]
struct State {
    /// All API servers, as last announced. Empty if none has responded or advertises an address.
    servers: BTreeSet<ServerId>,
    /// One entry per open tunnel. Two URLs can lead to one server at the same moment.
    connected: Vec<ServerId>,
    attempts: BTreeMap<String, Attempts>,
}

/// The attempts at one URL.
struct Attempts {
    /// Whether an attempt, or the backoff after it, is in progress.
    is_busy: bool,
    backoff: Backoff,
    last: Option<Outcome>,
}

/// How an attempt ended.
enum Outcome {
    Reached(ServerId),
    /// The message goes into the Node's `TunnelUnavailable` condition.
    Failed {
        message: String,
    },
}

impl Default for Attempts {
    fn default() -> Self {
        Self { is_busy: false, backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF), last: None }
    }
}

fn url_of(server: &ServerId) -> String {
    format!("https://{server}")
}

impl State {
    fn missing_servers(&self) -> impl Iterator<Item = &ServerId> {
        self.servers.iter().filter(|server| !self.connected.contains(server))
    }

    /// Returns the URLs that may lead to an API server without a tunnel.
    fn wanted_urls(&self, configured: &[String]) -> BTreeSet<String> {
        if self.servers.is_empty() {
            let is_connected = |url: &String| {
                let last = self.attempts.get(url).and_then(|attempts| attempts.last.as_ref());
                matches!(last, Some(Outcome::Reached(server)) if self.connected.contains(server))
            };
            return configured.iter().filter(|url| !is_connected(url)).cloned().collect_set();
        }

        let mut urls: BTreeSet<String> = self.missing_servers().map(url_of).collect_set();
        if !urls.is_empty() {
            let is_advertised = |url: &String| self.servers.iter().any(|id| url_of(id) == *url);
            urls.extend(configured.iter().filter(|url| !is_advertised(url)).cloned());
        }
        urls
    }

    /// Returns the URLs to dial now.
    fn start_attempts(&mut self, configured: &[String]) -> Vec<String> {
        let wanted = self.wanted_urls(configured);
        let advertised: Vec<String> = self.servers.iter().map(url_of).collect();
        self.attempts.retain(|url, attempts| {
            attempts.is_busy || configured.contains(url) || advertised.contains(url)
        });

        let is_idle = |url: &String| {
            !std::mem::replace(&mut self.attempts.entry(url.clone()).or_default().is_busy, true)
        };
        wanted.into_iter().filter(is_idle).collect()
    }

    /// Records the outcome of an attempt, and returns the delay before the next one at this URL.
    fn record_attempt(
        &mut self,
        url: &str,
        result: Result<&Handshake, &anyhow::Error>,
    ) -> Duration {
        if let Ok(handshake) = result {
            self.servers.clone_from(&handshake.servers);
            self.connected.extend(handshake.tunnel.as_ref().map(|_| handshake.server.clone()));
        }

        let attempts = self.attempts.entry(url.to_owned()).or_default();
        attempts.last = Some(match result {
            Ok(handshake) => Outcome::Reached(handshake.server.clone()),
            Err(error) => Outcome::Failed { message: format!("{error:#}") },
        });
        attempts.backoff.delay()
    }

    fn finish_attempt(&mut self, url: &str) {
        self.attempts.entry(url.to_owned()).or_default().is_busy = false;
    }

    fn record_close(&mut self, server: &ServerId, lifetime: Duration) {
        if let Some(index) = self.connected.iter().position(|id| id == server) {
            self.connected.remove(index);
        }
        if lifetime >= STABLE_AFTER {
            self.attempts.values_mut().for_each(|attempts| attempts.backoff.reset());
        }
    }

    /// Describes the missing tunnels, if there are any.
    fn problem(&self) -> Option<String> {
        let urls: Vec<String> = match self.servers.is_empty() && self.connected.is_empty() {
            true => self.attempts.keys().cloned().collect(),
            false => self.missing_servers().map(url_of).collect(),
        };

        let describe =
            |url: &String| match self.attempts.get(url).and_then(|attempts| attempts.last.as_ref())
            {
                Some(Outcome::Failed { message }) => format!("{url} ({message})"),
                _ => url.clone(),
            };
        let described: Vec<String> = urls.iter().map(describe).collect();
        (!urls.is_empty()).then(|| format!("no tunnel to {}", described.join(", ")))
    }
}

async fn dial(url: String, tls: &TlsFiles, connected: http::HeaderValue) -> Event {
    let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(&url, tls, connected)).await;
    Event::Dialed { url, result: result.unwrap_or_else(|_| bail!("timed out")) }
}

async fn handshake(
    url: &str,
    tls: &TlsFiles,
    connected: http::HeaderValue,
) -> anyhow::Result<Handshake> {
    let uri: Uri = url.parse()?;
    let host = uri.host().context("the URL has no host")?;
    let address = format!("{host}:{}", uri.port_u16().unwrap_or(443));
    let request = Request::get(protocol::PATH)
        .header(header::HOST, &address)
        .header(header::USER_AGENT, "kubelet")
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, protocol::UPGRADE)
        .header(protocol::CONNECTED_HEADER, connected)
        .body(Empty::<Bytes>::new())?;

    let tls = tls.client()?;
    let dialer = Dialer::new(address.clone(), move || connect_with_keepalive(address.clone()));
    let endpoint =
        HttpEndpoint { url, dialer: Some(&dialer), tls: tls.as_ref(), insecure_skip_verify: false };
    let io = TokioIo::new(endpoint.connect().await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
    let connection = connection.with_upgrades().boxed();

    let exchange = async move {
        let response = sender.send_request(request).await?;
        let server = protocol::header_text(response.headers(), protocol::SERVER_HEADER).to_owned();
        let servers = protocol::decode_ids(response.headers(), protocol::SERVERS_HEADER);

        let tunnel: Option<Box<dyn Duplex>> = match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => {
                Some(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
            }
            StatusCode::CONFLICT => None,
            StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
                bail!("{}: the API server does not use the Node authorizer", response.status())
            }
            status => bail!("{status}"),
        };
        Ok(Handshake { server, servers, tunnel })
    };

    // The exchange reports an error of the connection too.
    futures::future::join(exchange, connection).await.0
}

async fn connect_with_keepalive(address: String) -> anyhow::Result<Box<dyn Duplex>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;

    let socket = SockRef::from(&stream);
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT))?;
    Ok(Box::new(stream))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings<T: FromIterator<String>>(text: &str) -> T {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn agent_dials_missing_servers_and_uses_other_urls_only_while_one_is_missing() {
        let configured: Vec<String> = strings("https://a:1 https://balancer:1");

        for (servers, connected, expected) in [
            ("", "", "https://a:1 https://balancer:1"),
            ("a:1 b:1", "a:1", "https://b:1 https://balancer:1"),
            ("a:1 b:1", "a:1 b:1", ""),
            // A server that is shutting down is no longer announced.
            ("b:1", "a:1 b:1", ""),
        ] {
            let mut state = State {
                servers: strings(servers),
                connected: strings(connected),
                ..State::default()
            };

            assert_eq!(state.start_attempts(&configured).join(" "), expected);
            assert_eq!(state.problem().is_some(), !expected.is_empty());
            assert!(state.start_attempts(&configured).is_empty(), "dialed twice at once");
        }
    }

    #[test]
    fn server_without_an_advertised_address_is_dialed_again_after_its_tunnel_closes() {
        let configured: Vec<String> = strings("https://localhost:1");
        let tunnel: Option<Box<dyn Duplex>> = Some(Box::new(tokio::io::duplex(1).0));
        let handshake = Handshake { server: "id".to_owned(), servers: BTreeSet::new(), tunnel };

        let mut state = State::default();
        state.start_attempts(&configured);
        state.record_attempt(&configured[0], Ok(&handshake));
        state.finish_attempt(&configured[0]);
        assert!(state.start_attempts(&configured).is_empty());
        assert_eq!(state.problem(), None);

        state.record_close(&handshake.server, Duration::ZERO);
        assert_eq!(state.start_attempts(&configured), configured);
        state.record_attempt(&configured[0], Err(&anyhow::anyhow!("timed out")));
        assert_eq!(state.problem().unwrap(), "no tunnel to https://localhost:1 (timed out)");
    }
}
