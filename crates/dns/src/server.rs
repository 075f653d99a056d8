//! The DNS protocol server: serves the zone over UDP and TCP and forwards other names.
//!
//! This is the only module that uses hickory.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use daemon::net::connection_limit::LimitedStream;
use futures::StreamExt as _;
use hickory_server::Server;
use hickory_server::net::BufDnsStreamHandle;
use hickory_server::net::runtime::{Time, TokioTime};
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{
    Edns, Header, HeaderCounts, MessageType, Metadata, OpCode, Query as Question, ResponseCode,
};
use hickory_server::proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_server::proto::rr::{DNSClass, Name, RData, Record as Packed, RecordType};
use hickory_server::server::{
    Request, RequestHandler, ResponseHandle, ResponseHandler, ResponseInfo,
};
use hickory_server::zone_handler::MessageResponseBuilder;
use parking_lot::RwLock;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use crate::metrics::Metrics;
use crate::zone::{LookupResult, Query, QueryType, Record, RecordValue, Zone, lookup};

mod forward;

use forward::Forwarder;
pub use forward::ResolversByDomain;

/// TTL of cluster records in seconds. It is short because endpoints change often.
const TTL_S: u32 = 5;

/// Maximum UDP response size, chosen to avoid IP fragmentation.
const UDP_BYTES_MAX: u16 = 1232;

/// How long a TCP connection may take to send a query and to read the response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A running DNS server.
pub struct ServerHandle {
    /// The bound address.
    pub address: SocketAddr,
    forwarder: Arc<Forwarder>,
}

impl ServerHandle {
    /// Replaces the upstream resolvers and empties the response cache.
    pub fn set_resolvers(&self, upstreams: ResolversByDomain) {
        self.forwarder.set_resolvers(upstreams);
    }
}

/// Starts serving `zone` on `listen`.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn start(
    listen: SocketAddr,
    zone: Arc<RwLock<Zone>>,
    upstreams: ResolversByDomain,
    metrics: Metrics,
    ctx: &Context,
) -> anyhow::Result<ServerHandle> {
    let udp =
        UdpSocket::bind(listen).await.with_context(|| format!("cannot listen on udp {listen}"))?;
    let address = udp.local_addr().context("address of the socket")?;
    let tcp = TcpListener::bind(address)
        .await
        .with_context(|| format!("cannot listen on tcp {address}"))?;

    let forwarder = Arc::new(Forwarder::new(ctx.clock.clone()));
    forwarder.set_resolvers(upstreams);
    let handler =
        DnsHandler { zone, upstream: forwarder.clone(), rotation: Arc::default(), metrics };

    ctx.tasks.spawn_loop("dns listener", serve_tcp(tcp, handler.clone(), ctx.clone()));

    let mut server = Server::new(handler);
    server.register_socket(udp);

    let shutdown = ctx.shutdown.clone();
    ctx.tasks.spawn_critical("dns server", async move {
        tokio::select! {
            result = server.block_until_done() => return result.context("serve"),
            () = shutdown.cancelled() => {}
        }

        // Queries that are unanswered after the timeout are dropped.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, server.shutdown_gracefully()).await;
        Ok(())
    });

    Ok(ServerHandle { address, forwarder })
}

/// Serves DNS over TCP. hickory's own listener would bypass the process's connection limits.
async fn serve_tcp(listener: TcpListener, handler: DnsHandler, ctx: Context) {
    daemon::net::server::accept_loop(listener, &ctx, |stream, client| {
        let mut stream = LimitedStream::admit(stream, client.ip(), None);
        let connection = stream.connection();
        let handler = handler.clone();
        let shutdown = ctx.shutdown.clone();

        let serving = async move {
            loop {
                let exchange = answer_tcp_query(&mut stream, client, &handler);
                if !matches!(tokio::time::timeout(IDLE_TIMEOUT, exchange).await, Ok(Ok(()))) {
                    return;
                }
            }
        };
        ctx.tasks.spawn(async move {
            tokio::select! {
                () = serving => {}
                () = connection.closed() => {}
                () = shutdown.cancelled() => {}
            }
        });
    })
    .await;
}

/// Reads one query and writes its response. Each is preceded by its length (RFC 1035, 4.2.2).
async fn answer_tcp_query(
    stream: &mut LimitedStream,
    client: SocketAddr,
    handler: &DnsHandler,
) -> anyhow::Result<()> {
    let mut query = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut query).await?;
    let request = Request::from_bytes(query, client, Protocol::Tcp)?;
    anyhow::ensure!(request.metadata.message_type == MessageType::Query, "not a query");
    stream.connection().mark_request();

    let (sender, mut responses) = BufDnsStreamHandle::new(client);
    let sender = ResponseHandle::new(client, sender, Protocol::Tcp);
    handler.handle_request::<_, TokioTime>(&request, sender).await;

    let (response, _) = responses.next().await.context("no response")?.into_parts();
    let length = u16::try_from(response.len())?.to_be_bytes();
    Ok(stream.write_all(&[&length[..], &response].concat()).await?)
}

#[derive(Clone)]
struct DnsHandler {
    zone: Arc<RwLock<Zone>>,
    upstream: Arc<Forwarder>,
    /// Counts queries, so that each response starts at another record (round-robin).
    rotation: Arc<AtomicUsize>,
    metrics: Metrics,
}

/// The contents of a DNS response.
#[derive(Clone, Default)]
struct ResponseSections {
    code: ResponseCode,
    authoritative: bool,
    answers: Vec<Packed>,
    authority: Vec<Packed>,
    additional: Vec<Packed>,
}

impl ResponseSections {
    fn failed(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }
}

#[async_trait::async_trait]
impl RequestHandler for DnsHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut response_handler: R,
    ) -> ResponseInfo {
        let sections = self.resolve(request).await;
        self.metrics.record_response(rcode_label(sections.code));

        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.authoritative = sections.authoritative;
        metadata.recursion_available = self.upstream.has_resolvers();
        metadata.response_code = sections.code;

        let edns = request.edns.as_ref().map(|client_edns| {
            let mut edns = Edns::new();
            edns.set_max_payload(client_edns.max_payload().clamp(512, UDP_BYTES_MAX));
            edns
        });

        let response = MessageResponseBuilder::new(&request.queries, edns.as_ref()).build(
            metadata,
            &sections.answers,
            &sections.authority,
            std::iter::empty::<&Packed>(),
            &sections.additional,
        );

        match response_handler.send_response(response).await {
            Ok(sent) => sent,
            Err(error) => {
                tracing::debug!(%error, client = %request.src(), "failed to send response");
                Header { metadata, counts: HeaderCounts::default() }.into()
            }
        }
    }
}

impl DnsHandler {
    /// Resolves a query from the zone, or upstream if the name is outside it.
    async fn resolve(&self, request: &Request) -> ResponseSections {
        if request.metadata.op_code != OpCode::Query {
            return ResponseSections::failed(ResponseCode::NotImp);
        }

        let Ok(info) = request.request_info() else {
            return ResponseSections::failed(ResponseCode::FormErr);
        };

        let question = info.query;
        if question.query_class() != DNSClass::IN {
            return ResponseSections::failed(ResponseCode::Refused);
        }

        let name = normalize_name(&Name::from(question.name()));
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let query = Query { name: &name, query_type: query_type(question.query_type()), rotation };

        let (answer, soa) = {
            let zone = self.zone.read();
            let answer = lookup(&zone, &query);

            // Build the SOA record only for negative responses and SOA queries.
            let needs_soa = |records: &[Record]| {
                records.is_empty() || records.iter().any(|record| record.data == RecordValue::Soa)
            };
            let wants_soa =
                matches!(&answer, LookupResult::Authoritative(reply) if needs_soa(&reply.answers));
            let soa = if wants_soa { soa_record(&zone) } else { None };

            (answer, soa)
        };

        let reply = match answer {
            LookupResult::Authoritative(reply) => reply,
            LookupResult::Forward => {
                return self.upstream.resolve(question.original().clone()).await;
            }
        };

        // Echo the name as the client wrote it, because some resolvers randomize its case.
        let needs_soa = question.original().name();
        let to_wire = |record: &Record| {
            let owner =
                if record.name == name { needs_soa.clone() } else { parse_name(&record.name)? };
            let data = match &record.data {
                RecordValue::Soa => soa.clone()?.data,
                data => to_rdata(data)?,
            };
            Some(Packed::from_rdata(owner, TTL_S, data))
        };

        let code = if reply.exists || reply.external_cname.is_some() {
            ResponseCode::NoError
        } else {
            ResponseCode::NXDomain
        };

        let mut sections = ResponseSections {
            code,
            authoritative: true,
            answers: reply.answers.iter().filter_map(to_wire).collect(),
            authority: Vec::new(),
            additional: reply.additional.iter().filter_map(to_wire).collect(),
        };

        // Complete an ExternalName's CNAME upstream. A negative response carries the SOA record
        // instead.
        if let Some(target) = reply.external_cname.as_deref().and_then(parse_name) {
            let upstream_response =
                self.upstream.resolve(Question::query(target, question.query_type())).await;
            sections.answers.extend(upstream_response.answers);
        } else if sections.answers.is_empty() {
            sections.authority.extend(soa);
        }

        sections
    }
}

fn rcode_label(code: ResponseCode) -> &'static str {
    match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::Refused => "REFUSED",
        ResponseCode::FormErr => "FORMERR",
        ResponseCode::NotImp => "NOTIMP",
        _ => "OTHER",
    }
}

/// Normalizes a name for the zone: lowercase, without the trailing dot.
fn normalize_name(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

fn parse_name(name: &str) -> Option<Name> {
    match Name::from_str_relaxed(format!("{name}.")) {
        Ok(name) => Some(name),
        Err(error) => {
            tracing::debug!(name, %error, "invalid DNS name");
            None
        }
    }
}

fn query_type(record_type: RecordType) -> QueryType {
    match record_type {
        RecordType::A => QueryType::A,
        RecordType::AAAA => QueryType::Aaaa,
        RecordType::SRV => QueryType::Srv,
        RecordType::PTR => QueryType::Ptr,
        RecordType::CNAME => QueryType::Cname,
        RecordType::TXT => QueryType::Txt,
        RecordType::SOA => QueryType::Soa,
        RecordType::NS => QueryType::Ns,
        RecordType::ANY => QueryType::Any,
        _ => QueryType::Other,
    }
}

fn to_rdata(data: &RecordValue) -> Option<RData> {
    const PRIORITY: u16 = 0;
    const WEIGHT: u16 = 100;
    Some(match data {
        RecordValue::A(address) => RData::A(A(*address)),
        RecordValue::Aaaa(address) => RData::AAAA(AAAA(*address)),
        RecordValue::Srv { port, target } => {
            RData::SRV(SRV::new(PRIORITY, WEIGHT, *port, parse_name(target)?))
        }
        RecordValue::Ptr(name) => RData::PTR(PTR(parse_name(name)?)),
        RecordValue::Cname(name) => RData::CNAME(CNAME(parse_name(name)?)),
        RecordValue::Txt(text) => RData::TXT(TXT::new(vec![text.clone()])),
        RecordValue::Ns(name) => RData::NS(NS(parse_name(name)?)),
        RecordValue::Soa => return None,
    })
}

/// Builds the SOA record, which also sets the negative caching TTL.
fn soa_record(zone: &Zone) -> Option<Packed> {
    const REFRESH_S: i32 = 7200;
    const RETRY_S: i32 = 1800;
    const EXPIRE_S: i32 = 86400;

    let contact = parse_name(&format!("hostmaster.{}", zone.domain()))?;
    let data = SOA::new(
        parse_name(&zone.name_server())?,
        contact,
        zone.serial(),
        REFRESH_S,
        RETRY_S,
        EXPIRE_S,
        TTL_S,
    );
    Some(Packed::from_rdata(parse_name(zone.domain())?, TTL_S, RData::SOA(data)))
}
