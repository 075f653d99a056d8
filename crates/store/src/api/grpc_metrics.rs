//! gRPC server metrics by service, method and status code, compatible with go-grpc-prometheus and
//! etcd's dashboards.

use std::sync::Arc;

use bytes::Bytes;
use daemon::metrics::Metrics;
use http_body::{Body as HttpBody, Frame};
use http_body_util::BodyExt as _;
use http_body_util::combinators::MapFrame;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};

const UNARY: &str = "unary";
const BIDI_STREAM: &str = "bidi_stream";
const SERVER_STREAM: &str = "server_stream";

/// The instrumented methods as (service, method, type), most frequently called first.
const METHODS: &[(&str, &str, &str)] = &[
    ("ironclad.store.v1.Batches", "Txns", UNARY),
    ("etcdserverpb.KV", "Put", UNARY),
    ("etcdserverpb.KV", "Txn", UNARY),
    ("etcdserverpb.KV", "Range", UNARY),
    ("etcdserverpb.KV", "DeleteRange", UNARY),
    ("etcdserverpb.KV", "Compact", UNARY),
    ("etcdserverpb.Watch", "Watch", BIDI_STREAM),
    ("etcdserverpb.Lease", "LeaseKeepAlive", BIDI_STREAM),
    ("etcdserverpb.Lease", "LeaseGrant", UNARY),
    ("etcdserverpb.Lease", "LeaseRevoke", UNARY),
    ("etcdserverpb.Lease", "LeaseTimeToLive", UNARY),
    ("etcdserverpb.Lease", "LeaseLeases", UNARY),
    ("etcdserverpb.Maintenance", "Status", UNARY),
    ("etcdserverpb.Maintenance", "Snapshot", SERVER_STREAM),
    ("etcdserverpb.Maintenance", "Alarm", UNARY),
    ("etcdserverpb.Maintenance", "Hash", UNARY),
    ("etcdserverpb.Maintenance", "HashKV", UNARY),
    ("etcdserverpb.Maintenance", "Defragment", UNARY),
    ("etcdserverpb.Maintenance", "MoveLeader", UNARY),
    ("etcdserverpb.Maintenance", "Downgrade", UNARY),
    ("etcdserverpb.Cluster", "MemberList", UNARY),
    ("etcdserverpb.Cluster", "MemberAdd", UNARY),
    ("etcdserverpb.Cluster", "MemberRemove", UNARY),
    ("etcdserverpb.Cluster", "MemberUpdate", UNARY),
    ("etcdserverpb.Cluster", "MemberPromote", UNARY),
    ("etcdserverpb.Auth", "Authenticate", UNARY),
];

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct StartedLabels {
    grpc_method: &'static str,
    grpc_service: &'static str,
    grpc_type: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct HandledLabels {
    grpc_code: &'static str,
    grpc_method: &'static str,
    grpc_service: &'static str,
    grpc_type: &'static str,
}

/// Per-method counters. Success counters are cached, so only failures need a label lookup.
#[derive(Debug)]
pub(super) struct GrpcMetrics {
    started: Vec<Counter>,
    succeeded: Vec<Counter>,
    handled: Family<HandledLabels, Counter>,
    received: Counter,
    sent: Counter,
}

impl GrpcMetrics {
    pub(super) fn new(registry: &Metrics) -> Arc<Self> {
        let started_family = Family::<StartedLabels, Counter>::default();
        let handled = Family::<HandledLabels, Counter>::default();
        registry.register(
            "grpc_server_started",
            "Number of RPCs started on the server",
            started_family.clone(),
        );

        registry.register(
            "grpc_server_handled",
            "Number of RPCs completed, by status code",
            handled.clone(),
        );

        let received = Counter::default();
        let sent = Counter::default();
        let help = "Bytes received from gRPC clients";
        registry.register("etcd_network_client_grpc_received_bytes", help, received.clone());

        let help = "Bytes sent to gRPC clients";
        registry.register("etcd_network_client_grpc_sent_bytes", help, sent.clone());

        let started = METHODS.iter().map(|&(grpc_service, grpc_method, grpc_type)| {
            let counter = started_family.get_or_create(&StartedLabels {
                grpc_method,
                grpc_service,
                grpc_type,
            });
            counter.clone()
        });

        let started = started.collect();
        let succeeded =
            (0..METHODS.len()).map(|i| handled.get_or_create(&handled_labels(i, Code::Ok)).clone());
        let succeeded = succeeded.collect();

        Arc::new(Self { started, succeeded, handled, received, sent })
    }

    /// Counts the start of a call. Returns its index in `METHODS`, or `None` if it is not
    /// instrumented.
    pub(super) fn record_start(&self, path: &str) -> Option<usize> {
        let (service, method) = path.strip_prefix('/')?.split_once('/')?;
        let method = METHODS.iter().position(|m| m.1 == method && m.0 == service)?;
        self.started[method].inc();
        Some(method)
    }

    /// Wraps a request body to count received bytes.
    pub(super) fn count_received<B: HttpBody<Data = Bytes>>(
        &self,
        request: Request<B>,
    ) -> Request<MapFrame<B, impl FnMut(Frame<Bytes>) -> Frame<Bytes> + Send + 'static + use<B>>>
    {
        let received = self.received.clone();
        request.map(|body| body.map_frame(move |frame| count_frame(frame, &received)))
    }

    /// Counts a completed call and the bytes sent. A stream is counted when its body is dropped.
    pub(super) fn record_end(
        self: &Arc<Self>,
        method: usize,
        response: Response<Body>,
    ) -> Response<Body> {
        let stream_guard = match Status::from_header_map(response.headers()) {
            None if METHODS[method].2 != UNARY => Some(StreamEnd(self.succeeded[method].clone())),
            None => {
                self.succeeded[method].inc();
                None
            }
            Some(status) => {
                self.handled.get_or_create(&handled_labels(method, status.code())).inc();
                return response;
            }
        };

        let sent = self.sent.clone();
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _until_the_body_is_dropped = &stream_guard;
                count_frame(frame, &sent)
            }))
        })
    }
}

fn count_frame(frame: Frame<Bytes>, bytes: &Counter) -> Frame<Bytes> {
    if let Some(data) = frame.data_ref() {
        bytes.inc_by(data.len() as u64);
    }
    frame
}

/// Counts a successful stream when dropped.
struct StreamEnd(Counter);

impl Drop for StreamEnd {
    fn drop(&mut self) {
        self.0.inc();
    }
}

fn handled_labels(method: usize, code: Code) -> HandledLabels {
    let (grpc_service, grpc_method, grpc_type) = METHODS[method];
    HandledLabels { grpc_code: code_name(code), grpc_method, grpc_service, grpc_type }
}

/// Returns grpc-go's name for a status code.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use super::*;

    /// A response body that never yields a frame.
    struct PendingBody;

    impl HttpBody for PendingBody {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Pending
        }
    }

    #[test]
    fn calls_are_counted_by_status_code() {
        let registry = Metrics::default();
        let metrics = GrpcMetrics::new(&registry);
        let response = || Response::new(Body::empty());
        let put = metrics.record_start("/etcdserverpb.KV/Put").unwrap();
        drop(metrics.record_end(put, response()));
        drop(metrics.record_end(put, Status::not_found("no").into_http::<Body>()));

        let watch = metrics.record_start("/etcdserverpb.Watch/Watch").unwrap();
        let stream = metrics.record_end(watch, Response::new(Body::new(PendingBody)));
        assert_eq!(metrics.record_start("/etcdserverpb.KV/Nothing"), None);

        let has_line = |line: &str| registry.render().contains(line);
        let labels = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 1";
        assert!(has_line(&format!("grpc_server_started_total{{{labels}")));

        for code in ["OK", "NotFound"] {
            assert!(has_line(&format!("grpc_server_handled_total{{grpc_code=\"{code}\",{labels}")));
        }

        let handled = |n: u32| {
            has_line(&format!(
                "grpc_code=\"OK\",grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}} {n}"
            ))
        };
        assert!(handled(0));
        drop(stream);
        assert!(handled(1));
    }
}
