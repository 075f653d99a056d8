//! The plain HTTP endpoints on the client port and the metrics port, as in etcd: `/health`, `/livez`, `/readyz` with
//! their individual checks, `/version` and `/metrics`.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use bytes::Bytes;
use daemon::ListenAddress;
use daemon::metrics::Metrics;
use daemon::net::channel::BoxError;
use daemon::net::health_endpoints::{metrics_response, response};
use daemon::net::optional_listener::{FullResponse, OptionalListener};
use futures::future::{BoxFuture, Either};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderValue, Method, Request, Response, StatusCode, header};
use wire::etcdserverpb::AlarmType;

use super::{Routes, VERSION};
use crate::server::Server;

/// Prefix of the gRPC content type.
const GRPC_CONTENT_TYPE: &[u8] = b"application/grpc";

/// Routes client requests to the gRPC services or the HTTP endpoints.
#[derive(Clone)]
pub struct ClientService {
    routes: Routes,
    server: Arc<Server>,
    metrics: Metrics,
}

impl ClientService {
    /// Wraps the gRPC routes with the HTTP endpoints.
    #[must_use]
    pub fn new(routes: Routes, server: Arc<Server>, metrics: Metrics) -> Self {
        Self { routes, server, metrics }
    }
}

impl<B> Service<Request<B>> for ClientService
where
    B: tonic::codegen::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<
        BoxFuture<'static, Result<Self::Response, Infallible>>,
        <Routes as Service<Request<B>>>::Future,
    >;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        <Routes as Service<Request<B>>>::poll_ready(&mut self.routes, cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let Some(endpoint) = HttpEndpoint::from_path(request.uri().path()) else {
            let content_type = request.headers().get(header::CONTENT_TYPE);
            if content_type.is_some_and(|kind| kind.as_bytes().starts_with(GRPC_CONTENT_TYPE)) {
                return Either::Right(self.routes.call(request));
            }

            return Either::Left(Box::pin(std::future::ready(Ok(not_found().map(Body::new)))));
        };

        let (request, _body) = request.into_parts();
        let server = self.server.clone();
        let metrics = self.metrics.clone();

        Either::Left(Box::pin(async move {
            Ok(respond(endpoint, &request, &server, &metrics).await.map(Body::new))
        }))
    }
}

/// Serves the HTTP endpoints, and no gRPC, on `address`. etcd: `--listen-metrics-urls`.
pub(crate) fn serve_metrics(address: ListenAddress, server: &Arc<Server>, ctx: &daemon::Context) {
    let server = server.clone();
    let metrics = ctx.metrics.clone();

    OptionalListener::plain("store.metrics_listen", address).spawn(ctx, move |request| {
        let server = server.clone();
        let metrics = metrics.clone();
        async move {
            match HttpEndpoint::from_path(request.uri.path()) {
                Some(endpoint) => respond(endpoint, &request, &server, &metrics).await,
                None => not_found(),
            }
        }
    });
}

async fn respond(
    endpoint: HttpEndpoint,
    request: &Parts,
    server: &Server,
    metrics: &Metrics,
) -> FullResponse {
    if request.method != Method::GET {
        let mut rejection = text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        rejection.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
        return rejection;
    }

    let query = HealthQuery::parse(request.uri.query());
    match endpoint {
        HttpEndpoint::Health => {
            health_response(&query, &alarms(server), check_read(server, &query).await)
        }
        HttpEndpoint::Live(single_check) => {
            checks_response(&query, &[("serializable_read", Ok(()))], single_check)
        }
        HttpEndpoint::Ready(single_check) => {
            checks_response(&query, &readiness(server, &query, single_check).await, single_check)
        }
        HttpEndpoint::Version => {
            let text = format!(
                "{{\"etcdserver\":\"{VERSION}\",\"etcdcluster\":\"{VERSION}\",\
                         \"storage\":\"{VERSION}\"}}"
            );
            text_response(StatusCode::OK, &text)
        }
        HttpEndpoint::Metrics => metrics_response(metrics.render()),
    }
}

fn not_found() -> FullResponse {
    text_response(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// The names of etcd's liveness checks.
const LIVEZ_CHECKS: [&str; 1] = ["serializable_read"];
/// The names of etcd's readiness checks.
const READYZ_CHECKS: [&str; 3] = ["data_corruption", "serializable_read", "linearizable_read"];

#[derive(Debug, Clone, Copy)]
enum HttpEndpoint {
    Health,
    /// Holds the name of a single check, or `None` for all.
    Live(Option<&'static str>),
    Ready(Option<&'static str>),
    Version,
    Metrics,
}

impl HttpEndpoint {
    fn from_path(path: &str) -> Option<Self> {
        match path {
            "/health" => Some(Self::Health),
            "/version" => Some(Self::Version),
            "/metrics" => Some(Self::Metrics),
            _ => Self::from_check_path(path),
        }
    }

    fn from_check_path(path: &str) -> Option<Self> {
        let path = path.strip_prefix('/')?;
        let (endpoint, check) = path.split_once('/').unwrap_or((path, ""));
        let (endpoint, names): (fn(_) -> Self, _) = match endpoint {
            "livez" => (Self::Live, &LIVEZ_CHECKS[..]),
            "readyz" => (Self::Ready, &READYZ_CHECKS[..]),
            _ => return None,
        };

        if check.is_empty() {
            return Some(endpoint(None));
        }

        names.iter().find(|name| **name == check).map(|name| endpoint(Some(name)))
    }
}

/// The query parameters of a health request.
#[derive(Debug, Default)]
struct HealthQuery {
    excluded: Vec<String>,
    serializable: bool,
    verbose: bool,
}

impl HealthQuery {
    fn parse(query: Option<&str>) -> Self {
        let mut parsed = Self::default();
        for part in query.unwrap_or_default().split('&') {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            match name {
                "exclude" => parsed.excluded.push(value.to_owned()),
                "serializable" => parsed.serializable = value == "true",
                "verbose" => parsed.verbose = true,
                _ => {}
            }
        }

        parsed
    }

    fn excludes(&self, name: &str) -> bool {
        self.excluded.iter().any(|excluded| excluded == name)
    }
}

/// Why a health check failed. The messages are etcd's.
#[derive(Clone, Debug, thiserror::Error)]
enum CheckError {
    #[error("RAFT NO LEADER")]
    NoLeader,
    #[error("RANGE ERROR:{0}")]
    Read(crate::error::RequestError),
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("ALARM {}", .0.as_str_name())]
    Alarm(AlarmType),
}

fn alarms(server: &Server) -> Vec<AlarmType> {
    let own_disk = server.is_full_among_peers().then_some(AlarmType::Nospace);
    server.applied.read().mvcc.alarms().map(|(_, alarm)| alarm).chain(own_disk).collect()
}

/// Checks that a read can be served. Serializable reads always can.
async fn check_read(server: &Server, query: &HealthQuery) -> Result<(), CheckError> {
    if query.serializable {
        return Ok(());
    }
    if server.leader.load(Ordering::Relaxed) == 0 {
        return Err(CheckError::NoLeader);
    }

    server.linearizable_read().await.map_err(CheckError::Read)
}

/// Runs the readiness checks and returns their results in the order of `READYZ_CHECKS`.
async fn readiness(
    server: &Server,
    query: &HealthQuery,
    single_check: Option<&str>,
) -> [(&'static str, Result<(), CheckError>); 3] {
    let corrupt = alarms(server).contains(&AlarmType::Corrupt);
    let corruption = if corrupt { Err(CheckError::Corrupt) } else { Ok(()) };

    // Skip the slow linearizable check unless it is requested.
    let [.., linearizable_name] = READYZ_CHECKS;
    let check_linearizable = single_check.map_or_else(
        || !query.excludes(linearizable_name),
        |single_check| single_check == linearizable_name,
    );
    let linearizable =
        if check_linearizable { check_read(server, &HealthQuery::default()).await } else { Ok(()) };
    let [corruption_name, serializable_name, linearizable_name] = READYZ_CHECKS;

    [(corruption_name, corruption), (serializable_name, Ok(())), (linearizable_name, linearizable)]
}

/// Renders the legacy `/health` response, which reports the first failure.
fn health_response(
    query: &HealthQuery,
    alarms: &[AlarmType],
    read: Result<(), CheckError>,
) -> FullResponse {
    let alarm = alarms.iter().find(|alarm| !query.excludes(alarm.as_str_name()));
    let alarm = alarm.map_or(Ok(()), |alarm| Err(CheckError::Alarm(*alarm)));

    // Reasons are our own messages, for which Rust's debug quoting is valid JSON.
    match alarm.and(read) {
        Ok(()) => text_response(StatusCode::OK, "{\"health\":\"true\",\"reason\":\"\"}"),
        Err(error) => {
            let reason = error.to_string();
            let text = format!("{{\"health\":\"false\",\"reason\":{reason:?}}}\n");
            text_response(StatusCode::SERVICE_UNAVAILABLE, &text)
        }
    }
}

/// Renders a `/livez` or `/readyz` response. Lists each check on failure or with `verbose`. `only`
/// selects a single check.
fn checks_response(
    query: &HealthQuery,
    checks: &[(&str, Result<(), CheckError>)],
    single_check: Option<&str>,
) -> FullResponse {
    let mut text = String::new();
    let mut code = StatusCode::OK;
    let is_selected = |name: &str| {
        single_check.map_or_else(|| !query.excludes(name), |single_check| single_check == name)
    };

    for (name, result) in checks.iter().filter(|(name, _)| is_selected(name)) {
        match result {
            Ok(()) => text.push_str(&format!("[+]{name} ok\n")),
            Err(reason) => {
                code = StatusCode::SERVICE_UNAVAILABLE;
                text.push_str(&format!("[-]{name} failed: {reason}\n"));
            }
        }
    }

    match code {
        StatusCode::OK if query.verbose => text_response(code, &format!("{text}ok\n")),
        StatusCode::OK => text_response(code, "ok\n"),
        _ => text_response(code, &text),
    }
}

fn text_response(code: StatusCode, text: &str) -> FullResponse {
    response(code, "text/plain; charset=utf-8", text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excluded_checks_are_ignored() {
        let full = [AlarmType::Nospace];
        let fine = Ok(());
        let code = |query: &str, read: &Result<(), CheckError>| {
            health_response(&HealthQuery::parse(Some(query)), &full, read.clone()).status().as_u16()
        };

        assert_eq!(code("", &fine), 503);
        assert_eq!(code("exclude=NOSPACE", &fine), 200);
        assert_eq!(code("exclude=CORRUPT&verbose", &fine), 503);
        assert_eq!(code("exclude=NOSPACE", &Err(CheckError::NoLeader)), 503);

        let failed = [("a", Ok(())), ("b", Err(CheckError::Corrupt))];
        let code = |query, single_check| {
            checks_response(&HealthQuery::parse(query), &failed, single_check).status().as_u16()
        };
        assert_eq!(code(None, None), 503);
        assert_eq!(code(Some("exclude=b"), None), 200);
        assert_eq!(code(None, Some("a")), 200);
        assert_eq!(code(None, Some("b")), 503);
    }

    #[test]
    fn every_check_has_an_endpoint() {
        let found = |path| HttpEndpoint::from_path(path).is_some();
        assert!(found("/readyz") && found("/readyz/data_corruption") && found("/livez/"));
        assert!(found("/livez/serializable_read") && !found("/livez/linearizable_read"));
        assert!(!found("/") && !found("") && !found("/etcdserverpb.KV/Put"));
    }
}
