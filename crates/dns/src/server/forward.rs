//! Names that are not the cluster's: asked of other servers, whose answers are kept for a while.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use daemon::Clock;
use hickory_server::proto::op::{Edns, Message, Query as Question, ResponseCode};
use hickory_server::proto::rr::{RData, Record, RecordType};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;

use super::{Sections, UDP_BYTES_MAX, plain};

/// Questions waiting for other servers at a time.
const FORWARDED_MAX: usize = 1000;
/// Other servers that are tried for one question.
const UPSTREAMS_MAX: usize = 3;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// For so long others go before one that has not answered.
const SILENT_FOR: Duration = Duration::from_secs(60);
/// How long an answer is kept at most, how many are, and of how many records.
const KEPT_S_MAX: u32 = 30;
const KEPT_MAX: usize = 4096;
const KEPT_RECORDS_MAX: usize = 32;

/// Who is asked about the names in each domain; the empty one has all that are in no other.
pub type Servers = BTreeMap<String, Vec<SocketAddr>>;

/// The other servers, and what they said lately.
pub(super) struct Upstream {
    pub(super) servers: Servers,
    forwarded: Semaphore,
    /// Each answer with the time when it is too old.
    kept: Mutex<HashMap<(String, RecordType), (Sections, Duration)>>,
    /// When each last gave no answer.
    silent: Mutex<HashMap<SocketAddr, Duration>>,
    clock: Clock,
}

impl Sections {
    fn records(&mut self) -> impl Iterator<Item = &mut Record> {
        self.answers.iter_mut().chain(&mut self.authority).chain(&mut self.additional)
    }

    /// For how long it may be kept; a "no" says that in its SOA (RFC 2308).
    fn life(&mut self) -> Option<Duration> {
        let is_answer = matches!(self.code, ResponseCode::NoError | ResponseCode::NXDomain);
        let fit = is_answer && self.records().count() <= KEPT_RECORDS_MAX;
        let lives = self.records().map(|record| match &record.data {
            RData::SOA(start) => record.ttl.min(start.minimum),
            _ => record.ttl,
        });
        lives.min().filter(|_| fit).map(|life_s| Duration::from_secs(life_s.min(KEPT_S_MAX).into()))
    }
}

impl Upstream {
    pub(super) fn new(mut servers: Servers, clock: Clock) -> Self {
        servers.retain(|_, servers| !servers.is_empty());
        let (kept, silent) = Default::default();
        Self { servers, forwarded: Semaphore::new(FORWARDED_MAX), kept, silent, clock }
    }

    /// What the servers of the nearest domain say.
    pub(super) async fn answer(&self, question: Question) -> Sections {
        let (key, now) = ((plain(question.name()), question.query_type()), self.clock.monotonic());
        let known = self.kept.lock().get(&key).filter(|(_, until)| now < *until).cloned();
        if let Some((mut said, until)) = known {
            let left_s = u32::try_from(until.saturating_sub(now).as_secs()).unwrap_or(0);
            said.records().for_each(|record| record.ttl = left_s);
            return said;
        }
        let Some(servers) = self.nearest(&key.0) else {
            return Sections::failed(ResponseCode::Refused);
        };
        let mut said = self.ask(servers, question).await;
        if let Some(life) = said.life() {
            let mut kept = self.kept.lock();
            if kept.len() >= KEPT_MAX {
                kept.clear();
            }
            kept.insert(key, (said.clone(), now + life));
        }
        said
    }

    fn nearest(&self, name: &str) -> Option<&Vec<SocketAddr>> {
        let domains = std::iter::successors(Some(name), |name| Some(name.split_once('.')?.1));
        domains.chain([""]).find_map(|domain| self.servers.get(domain))
    }

    /// Asks servers in turn, those last that were silent most recently.
    async fn ask(&self, servers: &[SocketAddr], question: Question) -> Sections {
        let Ok(_permit) = self.forwarded.try_acquire() else {
            tracing::warn!(most = FORWARDED_MAX, "too many questions wait for other servers");
            return Sections::failed(ResponseCode::ServFail);
        };
        let now = self.clock.monotonic();
        let lately = |since: &Duration| now < *since + SILENT_FOR;
        let mut servers = servers.to_vec();
        servers.sort_by_cached_key(|server| self.silent.lock().get(server).copied().filter(lately));
        for server in servers.iter().take(UPSTREAMS_MAX) {
            let exchange = exchange(*server, question.clone());
            match tokio::time::timeout(UPSTREAM_TIMEOUT, exchange).await {
                Ok(Ok(message)) if message.metadata.response_code != ResponseCode::ServFail => {
                    return Sections {
                        code: message.metadata.response_code,
                        ours: false,
                        answers: message.answers,
                        authority: message.authorities,
                        additional: message.additionals,
                    };
                }
                Ok(Ok(_)) => tracing::debug!(%server, "the other server failed"),
                Ok(Err(error)) => {
                    tracing::debug!(%server, error = format!("{error:#}"), "no use asking");
                }
                Err(_) => {
                    tracing::debug!(%server, "no answer in time");
                    self.silent.lock().insert(*server, self.clock.monotonic());
                }
            }
        }
        Sections::failed(ResponseCode::ServFail)
    }
}

/// One question to one server: by UDP, and by TCP if the answer is too long for that.
async fn exchange(server: SocketAddr, question: Question) -> anyhow::Result<Message> {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(question);
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_BYTES_MAX);
    message.set_edns(edns);
    let bytes = message.to_vec().context("encode question")?;
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    // A socket of its own, thus a port of its own, makes answers hard to forge.
    let socket = UdpSocket::bind(any).await.context("open socket")?;
    socket.connect(server).await.context("connect")?;
    socket.send(&bytes).await.context("ask")?;
    let mut buffer = [0; UDP_BYTES_MAX as usize];
    let answer = loop {
        let length = socket.recv(&mut buffer).await.context("wait for the answer")?;
        let answer = Message::from_vec(&buffer[..length]);
        match answer {
            Ok(answer) if belongs(&answer, &message) => break answer,
            _ => {} // not to our question
        }
    };
    if !answer.metadata.truncation {
        return Ok(answer);
    }
    let mut stream = TcpStream::connect(server).await.context("connect by TCP")?;
    stream.write_u16(u16::try_from(bytes.len())?).await.context("ask by TCP")?;
    stream.write_all(&bytes).await.context("ask by TCP")?;
    let length = stream.read_u16().await.context("answer by TCP")?;
    let mut buffer = vec![0; usize::from(length)];
    stream.read_exact(&mut buffer).await.context("answer by TCP")?;
    let answer = Message::from_vec(&buffer).context("answer by TCP")?;
    anyhow::ensure!(belongs(&answer, &message), "the answer is to another question");
    Ok(answer)
}

fn belongs(answer: &Message, question: &Message) -> bool {
    answer.metadata.id == question.metadata.id && answer.queries == question.queries
}
