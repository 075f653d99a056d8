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
use daemon::sockets::BindMode;
use futures::StreamExt as _;
use hickory_server::net::BufDnsStreamHandle;
use hickory_server::net::runtime::{Time, TokioTime};
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{
    Edns, Header, HeaderCounts, Metadata, OpCode, Query as Question, ResponseCode,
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
use tokio::task::JoinSet;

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

/// How long queries in flight may take after an ordinary shutdown.
const SHUTDOWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long they may take after a handover. This is enough to try every upstream resolver.
const HANDOVER_DRAIN_PERIOD: Duration = Duration::from_secs(8);

/// Maximum size of a query over UDP (RFC 6891, 6.2.5).
const UDP_QUERY_BYTES_MAX: usize = 4096;

/// The size of a message's header, and parts of its third byte (RFC 1035, 4.1.1).
const HEADER_BYTES: usize = 12;
const RESPONSE_FLAG: u8 = 0x80;
const OPCODE_MASK: u8 = 0x78;

/// The log target of queries, which the `log.filter` setting names.
const QUERY_LOG_TARGET: &str = "hickory_server";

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
    // The proxy adds the address to the host, and may start later.
    let udp = ctx.sockets.udp(listen, BindMode::FreeBind).and_then(UdpSocket::from_std);
    let udp = udp.with_context(|| format!("cannot listen on udp {listen}"))?;
    let address = udp.local_addr().context("address of the socket")?;
    let tcp = ctx.sockets.tcp(address, BindMode::FreeBind).and_then(TcpListener::from_std);
    let tcp = tcp.with_context(|| format!("cannot listen on tcp {address}"))?;
    ctx.sockets.set_drain_period(HANDOVER_DRAIN_PERIOD);

    let forwarder = Arc::new(Forwarder::new(ctx.clock.clone()));
    forwarder.set_resolvers(upstreams);
    let handler =
        DnsHandler { zone, upstream: forwarder.clone(), rotation: Arc::default(), metrics };

    ctx.tasks.spawn_loop("dns listener", serve_tcp(tcp, handler.clone(), ctx.clone()));

    let task_ctx = ctx.clone();
    ctx.tasks.spawn_critical("dns server", async move {
        serve_udp(Arc::new(udp), handler, &task_ctx).await;
        Ok(())
    });

    Ok(ServerHandle { address, forwarder })
}

/// Completes when the queries that are still in flight after shutdown must be dropped.
async fn wait_for_drain_deadline(ctx: &Context) {
    ctx.shutdown.cancelled().await;

    let is_handed_over = ctx.sockets.is_handed_over();
    let timeout = if is_handed_over { HANDOVER_DRAIN_PERIOD } else { SHUTDOWN_DRAIN_TIMEOUT };
    tokio::time::sleep(timeout).await;
}

/// Serves DNS over UDP. hickory's own server would drop the queries in flight on shutdown.
async fn serve_udp(socket: Arc<UdpSocket>, handler: DnsHandler, ctx: &Context) {
    let mut in_flight = JoinSet::new();
    let mut buffer = vec![0; UDP_QUERY_BYTES_MAX];

    let receiving = async {
        loop {
            match socket.recv_from(&mut buffer).await {
                Ok((length, client)) => {
                    let query = buffer[..length].to_vec();
                    in_flight.spawn(answer_udp_query(
                        socket.clone(),
                        query,
                        client,
                        handler.clone(),
                    ));
                }
                Err(error) => tracing::debug!(%error, "failed to receive a query"),
            }
            while in_flight.try_join_next().is_some() {}
        }
    };
    tokio::select! {
        biased;
        () = ctx.shutdown.cancelled() => {}
        () = receiving => {}
    }

    let answered = async { while in_flight.join_next().await.is_some() {} };
    tokio::select! {
        () = answered => {}
        () = wait_for_drain_deadline(ctx) => {}
    }
}

async fn answer_udp_query(
    socket: Arc<UdpSocket>,
    query: Vec<u8>,
    client: SocketAddr,
    handler: DnsHandler,
) {
    if let Some(response) = handler.respond(query, client, Protocol::Udp).await
        && let Err(error) = socket.send_to(&response, client).await
    {
        tracing::debug!(%error, %client, "failed to send response");
    }
}

/// Serves DNS over TCP. hickory's own listener would bypass the process's connection limits.
async fn serve_tcp(listener: TcpListener, handler: DnsHandler, ctx: Context) {
    daemon::net::server::accept_loop(listener, &ctx, |stream, client| {
        let mut stream = LimitedStream::admit(stream, client.ip(), None);
        let connection = stream.connection();
        let handler = handler.clone();
        let task_ctx = ctx.clone();

        ctx.tasks.spawn(async move {
            let serving = async {
                loop {
                    let exchange = answer_tcp_query(&mut stream, client, &handler, &task_ctx);
                    if !matches!(tokio::time::timeout(IDLE_TIMEOUT, exchange).await, Ok(Ok(()))) {
                        return;
                    }
                }
            };

            tokio::select! {
                () = serving => {}
                () = connection.closed() => {}
                () = wait_for_drain_deadline(&task_ctx) => {}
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
    ctx: &Context,
) -> anyhow::Result<()> {
    let idle_after_shutdown = async {
        ctx.shutdown.cancelled().await;
        tokio::time::sleep(ctx.sockets.drain_limits().idle_grace).await;
    };
    let length = tokio::select! {
        biased;
        length = stream.read_u16() => length?,
        () = idle_after_shutdown => anyhow::bail!("shutting down"),
    };

    let mut query = vec![0; length.into()];
    stream.read_exact(&mut query).await?;
    stream.connection().mark_request();

    let response = handler.respond(query, client, Protocol::Tcp).await.context("not a query")?;
    let length = u16::try_from(response.len())?.to_be_bytes();
    Ok(stream.write_all(&[&length[..], &response].concat()).await?)
}

/// Returns the FORMERR response to a query with this header.
fn format_error(header: [u8; HEADER_BYTES]) -> Vec<u8> {
    let flags = RESPONSE_FLAG | (header[2] & OPCODE_MASK);
    let mut response = vec![header[0], header[1], flags, ResponseCode::FormErr.low()];
    response.resize(HEADER_BYTES, 0);
    response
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
    /// Returns the encoded response to an encoded message, or `None` if that is not a query.
    async fn respond(
        &self,
        message: Vec<u8>,
        client: SocketAddr,
        protocol: Protocol,
    ) -> Option<Vec<u8>> {
        // Responding to a response could start an endless exchange with another server.
        let header = *message.first_chunk::<HEADER_BYTES>()?;
        if header[2] & RESPONSE_FLAG != 0 {
            return None;
        }
        let Ok(request) = Request::from_bytes(message, client, protocol) else {
            return Some(format_error(header));
        };

        let (sender, mut responses) = BufDnsStreamHandle::new(client);
        let sender = ResponseHandle::new(client, sender, protocol);
        let sent = self.handle_request::<_, TokioTime>(&request, sender).await;

        for query in request.queries.queries() {
            tracing::info!(
                target: QUERY_LOG_TARGET,
                client = %client,
                name = %query.name(),
                record_type = %query.query_type(),
                code = rcode_label(sent.response_code),
                "query"
            );
        }

        let (response, _) = responses.next().await?.into_parts();
        Some(response)
    }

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
        RecordValue::Txt(text) => RData::TXT(TXT::try_from(text.clone()).ok()?),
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
