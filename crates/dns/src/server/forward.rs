//! Forwards names outside the cluster domain to upstream resolvers and caches the responses.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use daemon::Clock;
use hickory_server::proto::op::{Edns, Message, Query as Question, ResponseCode};
use hickory_server::proto::rr::{RData, Record, RecordType};
use parking_lot::{Mutex, RwLock};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use super::{ResponseSections, UDP_BYTES_MAX, normalize_name};

/// Maximum number of concurrent upstream queries.
const FORWARDED_MAX: usize = 1000;

/// Maximum number of resolvers tried per query.
const UPSTREAMS_MAX: usize = 3;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a resolver that timed out is tried last.
const UNRESPONSIVE_PENALTY: Duration = Duration::from_secs(60);

/// Cache limits: TTL in seconds, number of entries, and records per entry.
const CACHE_TTL_S_MAX: u32 = 30;
const CACHE_ENTRIES_MAX: usize = 4096;
const CACHE_RECORDS_MAX: usize = 32;

/// Upstream resolvers by domain. The empty domain is the default.
pub type ResolversByDomain = BTreeMap<String, Vec<SocketAddr>>;

/// The forwarder and its response cache.
pub(super) struct Forwarder {
    servers: RwLock<ResolversByDomain>,
    /// Limits the number of concurrent upstream queries.
    query_permits: Semaphore,
    /// Cached responses with their expiry times.
    cache: Mutex<HashMap<(String, RecordType), (ResponseSections, Duration)>>,
    /// When each resolver last timed out.
    timed_out: Mutex<HashMap<SocketAddr, Duration>>,
    clock: Clock,
}

impl ResponseSections {
    fn records(&mut self) -> impl Iterator<Item = &mut Record> {
        self.answers.iter_mut().chain(&mut self.authority).chain(&mut self.additional)
    }

    /// Returns the cache TTL, or `None` if the response is not cacheable. Negative responses use
    /// their SOA (RFC 2308).
    fn cache_ttl(&mut self) -> Option<Duration> {
        let is_answer = matches!(self.code, ResponseCode::NoError | ResponseCode::NXDomain);
        let cacheable = is_answer && self.records().count() <= CACHE_RECORDS_MAX;
        let ttls = self.records().map(|record| match &record.data {
            RData::SOA(soa) => record.ttl.min(soa.minimum),
            _ => record.ttl,
        });

        ttls.min()
            .filter(|_| cacheable)
            .map(|ttl_s| Duration::from_secs(ttl_s.min(CACHE_TTL_S_MAX).into()))
    }
}

impl Forwarder {
    pub(super) fn new(clock: Clock) -> Self {
        let (servers, cache, timed_out) = Default::default();
        Self { servers, query_permits: Semaphore::new(FORWARDED_MAX), cache, timed_out, clock }
    }

    /// Replaces the resolvers, and forgets what the previous ones responded.
    pub(super) fn set_resolvers(&self, mut servers: ResolversByDomain) {
        servers.retain(|_, servers| !servers.is_empty());
        *self.servers.write() = servers;
        self.cache.lock().clear();
        self.timed_out.lock().clear();
    }

    pub(super) fn has_resolvers(&self) -> bool {
        !self.servers.read().is_empty()
    }

    /// Resolves a query from the cache, or through the resolvers of the longest matching domain.
    pub(super) async fn resolve(&self, question: Question) -> ResponseSections {
        let key = (normalize_name(question.name()), question.query_type());
        let now = self.clock.monotonic();
        let cached =
            self.cache.lock().get(&key).filter(|(_, expires_at)| now < *expires_at).cloned();

        if let Some((mut sections, expires_at)) = cached {
            let remaining_s = u32::try_from(expires_at.saturating_sub(now).as_secs()).unwrap_or(0);
            sections.records().for_each(|record| record.ttl = remaining_s);
            return sections;
        }

        let Some(servers) = self.resolvers_for(&key.0) else {
            return ResponseSections::failed(ResponseCode::Refused);
        };

        let mut sections = self.query_resolvers(servers, question).await;
        if let Some(ttl) = sections.cache_ttl() {
            let mut cache = self.cache.lock();
            if cache.len() >= CACHE_ENTRIES_MAX {
                cache.clear();
            }
            cache.insert(key, (sections.clone(), now + ttl));
        }

        sections
    }

    /// Returns the resolvers of the longest domain that contains `name`.
    fn resolvers_for(&self, name: &str) -> Option<Vec<SocketAddr>> {
        let domains = std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1));
        let servers = self.servers.read();
        domains.chain([""]).find_map(|domain| servers.get(domain)).cloned()
    }

    /// Tries resolvers in order, with those that recently timed out last.
    async fn query_resolvers(
        &self,
        mut servers: Vec<SocketAddr>,
        question: Question,
    ) -> ResponseSections {
        let Ok(_permit) = self.query_permits.try_acquire() else {
            tracing::warn!(most = FORWARDED_MAX, "too many concurrent upstream queries");
            return ResponseSections::failed(ResponseCode::ServFail);
        };

        let now = self.clock.monotonic();
        let is_recent = |since: &Duration| now < *since + UNRESPONSIVE_PENALTY;
        servers.sort_by_cached_key(|server| {
            self.timed_out.lock().get(server).copied().filter(is_recent)
        });

        for server in servers.iter().take(UPSTREAMS_MAX) {
            let exchange = exchange(*server, question.clone());
            match tokio::time::timeout(UPSTREAM_TIMEOUT, exchange).await {
                Ok(Ok(message)) if message.metadata.response_code != ResponseCode::ServFail => {
                    return ResponseSections {
                        code: message.metadata.response_code,
                        authoritative: false,
                        answers: message.answers,
                        authority: message.authorities,
                        additional: message.additionals,
                    };
                }
                Ok(Ok(_)) => tracing::debug!(%server, "upstream resolver returned SERVFAIL"),
                Ok(Err(error)) => {
                    tracing::debug!(%server, error = format!("{error:#}"), "upstream query failed");
                }
                Err(_) => {
                    tracing::debug!(%server, "upstream query timed out");
                    self.timed_out.lock().insert(*server, self.clock.monotonic());
                }
            }
        }

        ResponseSections::failed(ResponseCode::ServFail)
    }
}

/// Sends a query over UDP, and repeats it over TCP if the response is truncated.
async fn exchange(server: SocketAddr, question: Question) -> anyhow::Result<Message> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(question);

    let mut edns = Edns::new();
    edns.set_max_payload(UDP_BYTES_MAX);
    message.set_edns(edns);

    let bytes = message.to_vec().context("cannot encode query")?;
    let bind_address: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };

    // A new socket per query randomizes the source port, which makes spoofing hard.
    let socket = UdpSocket::bind(bind_address).await.context("cannot open socket")?;
    socket.connect(server).await.context("connect")?;
    socket.send(&bytes).await.context("cannot send query")?;

    let mut buffer = [0; UDP_BYTES_MAX as usize];
    let response = loop {
        let length = socket.recv(&mut buffer).await.context("cannot receive response")?;
        let response = Message::from_vec(&buffer[..length]);
        match response {
            Ok(response) if matches_query(&response, &message) => break response,
            _ => {} // Ignore packets that do not match the query.
        }
    };

    if !response.metadata.truncation {
        return Ok(response);
    }

    let mut stream = TcpStream::connect(server).await.context("cannot connect by TCP")?;
    stream.write_u16(u16::try_from(bytes.len())?).await.context("cannot send query over TCP")?;
    stream.write_all(&bytes).await.context("cannot send query over TCP")?;

    let length = stream.read_u16().await.context("cannot read response over TCP")?;
    let mut buffer = vec![0; usize::from(length)];
    stream.read_exact(&mut buffer).await.context("cannot read response over TCP")?;

    let response = Message::from_vec(&buffer).context("cannot parse TCP response")?;
    anyhow::ensure!(matches_query(&response, &message), "the response does not match the query");
    Ok(response)
}

fn matches_query(response: &Message, query: &Message) -> bool {
    response.metadata.id == query.metadata.id && response.queries == query.queries
}
