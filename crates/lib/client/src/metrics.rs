//! The metrics of API requests, informers, work queues and leader election, under client-go's names
//! where it has them.
//!
//! Upstream: `k8s.io/component-base/metrics/prometheus`.

use std::sync::Arc;
use std::time::Duration;

use daemon::metrics::{CounterVec, GaugeVec, HistogramVec, MetricSet, histogram_vec};
use daemon::{Clock, Context, Metrics};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use crate::error::Error;

const REQUEST_BUCKETS_SECONDS: [f64; 12] =
    [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0];
const QUEUE_BUCKETS_SECONDS: [f64; 10] =
    [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 0.001, 0.01, 0.1, 1.0, 10.0];

#[derive(Clone)]
struct RequestFamilies {
    results: CounterVec<2>,
    durations: HistogramVec<1>,
}

impl MetricSet for RequestFamilies {
    fn register(registry: &Metrics) -> Self {
        let results = CounterVec::default();
        let help = "Number of requests to the API server, by HTTP status code and method";
        registry.register("rest_client_requests", help, results.clone());

        let durations = histogram_vec(REQUEST_BUCKETS_SECONDS);
        let help = "Latency of requests to the API server in seconds, by HTTP method";
        registry.register("rest_client_request_duration_seconds", help, durations.clone());

        Self { results, durations }
    }
}

/// Records gRPC calls to the API server as the REST requests that they correspond to.
pub(crate) struct RequestMetrics {
    families: RequestFamilies,
    clock: Clock,
}

impl RequestMetrics {
    pub(crate) fn new(ctx: &Context) -> Self {
        Self { families: ctx.metrics.get_or_register(), clock: ctx.clock.clone() }
    }

    /// Starts timing a call of the gRPC method `rpc`, named in snake case.
    pub(crate) fn start(self: &Arc<Self>, rpc: &str) -> RequestTimer {
        let method = match rpc {
            "create" | "create_many" | "bind" => "POST",
            "update" => "PUT",
            "patch" | "update_status" => "PATCH",
            "delete" | "delete_collection" => "DELETE",
            _ => "GET",
        };

        RequestTimer { metrics: self.clone(), method, started: self.clock.monotonic() }
    }
}

/// A request that is in flight.
pub(crate) struct RequestTimer {
    metrics: Arc<RequestMetrics>,
    method: &'static str,
    started: Duration,
}

impl RequestTimer {
    /// Records the request, which failed if there is an `error`.
    pub(crate) fn finish(self, error: Option<&Error>) {
        let Self { metrics, method, started } = self;
        let RequestMetrics { families, clock } = &*metrics;

        let code = match error {
            None if method == "POST" => "201".into(),
            None => "200".into(),
            Some(Error::Api { code, .. }) => code.to_string().into(),
            Some(Error::Transport(_) | Error::Codec(_)) => "<error>".into(),
        };
        families.results.get_or_create(&[("code", code), ("method", method.into())]).inc();

        let latency = clock.monotonic().saturating_sub(started);
        families.durations.get_or_create(&[("verb", method.into())]).observe(latency.as_secs_f64());
    }
}

#[derive(Clone)]
struct QueueFamilies {
    depth: GaugeVec<1>,
    adds: CounterVec<1>,
    retries: CounterVec<1>,
    queue_duration: HistogramVec<1>,
    work_duration: HistogramVec<1>,
}

impl MetricSet for QueueFamilies {
    fn register(registry: &Metrics) -> Self {
        let depth = GaugeVec::default();
        registry.register("workqueue_depth", "Current depth of a work queue", depth.clone());

        let adds = CounterVec::default();
        registry.register("workqueue_adds", "Number of keys added to a work queue", adds.clone());

        let retries = CounterVec::default();
        let help = "Number of keys requeued after a failure";
        registry.register("workqueue_retries", help, retries.clone());

        let queue_duration = histogram_vec(QUEUE_BUCKETS_SECONDS);
        let help = "How long a key waits in a work queue, in seconds";
        registry.register("workqueue_queue_duration_seconds", help, queue_duration.clone());

        let work_duration = histogram_vec(QUEUE_BUCKETS_SECONDS);
        let help = "How long it takes to process a key, in seconds";
        registry.register("workqueue_work_duration_seconds", help, work_duration.clone());

        Self { depth, adds, retries, queue_duration, work_duration }
    }
}

/// The metrics of one work queue.
#[derive(Debug)]
pub(crate) struct QueueMetrics {
    pub(crate) depth: Gauge,
    pub(crate) adds: Counter,
    pub(crate) retries: Counter,
    pub(crate) queue_duration: Histogram,
    pub(crate) work_duration: Histogram,
}

impl QueueMetrics {
    pub(crate) fn new(registry: &Metrics, name: &'static str) -> Self {
        let families: QueueFamilies = registry.get_or_register();
        let labels = [("name", name.into())];

        Self {
            depth: families.depth.get_or_create_owned(&labels),
            adds: families.adds.get_or_create_owned(&labels),
            retries: families.retries.get_or_create_owned(&labels),
            queue_duration: families.queue_duration.get_or_create_owned(&labels),
            work_duration: families.work_duration.get_or_create_owned(&labels),
        }
    }
}

#[derive(Clone, Default)]
struct LeaderFamily(GaugeVec<1>);

impl MetricSet for LeaderFamily {
    fn register(registry: &Metrics) -> Self {
        let family = Self::default();
        let help = "Whether this instance holds the leader lease";
        registry.register("leader_election_master_status", help, family.0.clone());
        family
    }
}

/// Returns the gauge that is 1 while this instance holds the lease `name`.
pub(crate) fn leader_status(registry: &Metrics, name: &str) -> Gauge {
    let LeaderFamily(family) = registry.get_or_register();
    family.get_or_create_owned(&[("name", name.to_owned().into())])
}

#[derive(Clone, Default)]
struct InformerFamily(CounterVec<1>);

impl MetricSet for InformerFamily {
    fn register(registry: &Metrics) -> Self {
        let family = Self::default();
        let help = "Number of times that an informer decoded an object, by kind";
        registry.register("informer_decodes", help, family.0.clone());
        family
    }
}

/// Returns the counter of the objects of `kind` that this daemon's informers decode.
pub(crate) fn informer_decodes(registry: &Metrics, kind: &'static str) -> Counter {
    let InformerFamily(family) = registry.get_or_register();
    family.get_or_create_owned(&[("kind", kind.into())])
}
