//! The `apiserver_flowcontrol_*` metrics, named as upstream so that existing dashboards work.

use std::borrow::Cow;

use daemon::metrics::{CounterVec, GaugeVec, HistogramVec, histogram_vec};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Metric;

const DURATION_BUCKETS_SECONDS: [f64; 13] =
    [0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];
const QUEUE_LENGTH_BUCKETS: [f64; 8] = [0.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0];
const SEAT_BUCKETS: [f64; 4] = [1.0, 2.0, 4.0, 10.0];

/// Why a request was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RejectReason {
    ConcurrencyLimit,
    QueueFull,
    TimeOut,
    Cancelled,
    BodyMemory,
}

impl RejectReason {
    const ALL: [Self; 5] =
        [Self::ConcurrencyLimit, Self::QueueFull, Self::TimeOut, Self::Cancelled, Self::BodyMemory];

    fn as_str(self) -> &'static str {
        match self {
            Self::ConcurrencyLimit => "concurrency-limit",
            Self::QueueFull => "queue-full",
            Self::TimeOut => "time-out",
            Self::Cancelled => "cancelled",
            Self::BodyMemory => "body-memory",
        }
    }
}

type Label = (&'static str, Cow<'static, str>);

/// The metric families with one series per FlowSchema and priority level.
#[derive(Debug, Clone)]
pub(super) struct MetricFamilies {
    dispatched: CounterVec<2>,
    rejected: CounterVec<3>,
    waiting_requests: GaugeVec<2>,
    waiting_seats: GaugeVec<2>,
    executing_requests: GaugeVec<2>,
    executing_seats: GaugeVec<2>,
    wait_seconds: HistogramVec<3>,
    execution_seconds: HistogramVec<2>,
    queue_length: HistogramVec<2>,
    estimated_seats: HistogramVec<2>,
}

/// The series of one FlowSchema, looked up once. They are removed on drop.
#[derive(Debug)]
pub(super) struct SchemaMetrics {
    pub(super) dispatched: Counter,
    pub(super) waiting_requests: Gauge,
    pub(super) waiting_seats: Gauge,
    pub(super) executing_requests: Gauge,
    pub(super) executing_seats: Gauge,
    /// The wait of requests that went on to execute.
    pub(super) wait_seconds: Histogram,
    pub(super) execution_seconds: Histogram,
    pub(super) queue_length: Histogram,
    pub(super) estimated_seats: Histogram,
    families: MetricFamilies,
    labels: [Label; 2],
}

impl MetricFamilies {
    pub(super) fn register(registry: &daemon::Metrics) -> Self {
        fn add<M: Metric + Clone>(to: &daemon::Metrics, name: &str, help: &str, metric: M) -> M {
            to.register(&format!("apiserver_flowcontrol_{name}"), help, metric.clone());
            metric
        }

        let gauge = |name, help| add(registry, name, help, GaugeVec::default());
        let histogram = |name, help, buckets: &[f64]| {
            add(registry, name, help, histogram_vec(buckets.iter().copied()))
        };

        Self {
            dispatched: add(
                registry,
                "dispatched_requests",
                "Number of requests that began executing",
                CounterVec::default(),
            ),
            rejected: add(
                registry,
                "rejected_requests",
                "Number of rejected requests, by reason",
                CounterVec::default(),
            ),
            waiting_requests: gauge("current_inqueue_requests", "Number of requests in queues"),
            waiting_seats: gauge("current_inqueue_seats", "Seats that queued requests need"),
            executing_requests: gauge("current_executing_requests", "Number of executing requests"),
            executing_seats: gauge("current_executing_seats", "Seats of executing requests"),
            wait_seconds: add(
                registry,
                "request_wait_duration_seconds",
                "Seconds that a request waited in its queue",
                histogram_vec(DURATION_BUCKETS_SECONDS),
            ),
            execution_seconds: histogram(
                "request_execution_seconds",
                "Seconds that a request held its seats",
                &DURATION_BUCKETS_SECONDS,
            ),
            queue_length: histogram(
                "request_queue_length_after_enqueue",
                "Length of the queue that a request joined",
                &QUEUE_LENGTH_BUCKETS,
            ),
            estimated_seats: histogram(
                "work_estimated_seats",
                "Seats that a request needed",
                &SEAT_BUCKETS,
            ),
        }
    }

    pub(super) fn for_schema(&self, flow_schema: &str, priority_level: &str) -> SchemaMetrics {
        let labels: [Label; 2] = [
            ("flow_schema", flow_schema.to_owned().into()),
            ("priority_level", priority_level.to_owned().into()),
        ];

        // A series that exists from the start makes the first rejection visible to `rate()`.
        self.rejected.get_or_create_owned(&with(&labels, "reason", "queue-full"));

        SchemaMetrics {
            dispatched: self.dispatched.get_or_create_owned(&labels),
            waiting_requests: self.waiting_requests.get_or_create_owned(&labels),
            waiting_seats: self.waiting_seats.get_or_create_owned(&labels),
            executing_requests: self.executing_requests.get_or_create_owned(&labels),
            executing_seats: self.executing_seats.get_or_create_owned(&labels),
            wait_seconds: self.wait_seconds.get_or_create_owned(&with(&labels, "execute", "true")),
            execution_seconds: self.execution_seconds.get_or_create_owned(&labels),
            queue_length: self.queue_length.get_or_create_owned(&labels),
            estimated_seats: self.estimated_seats.get_or_create_owned(&labels),
            families: self.clone(),
            labels,
        }
    }
}

fn with([schema, level]: &[Label; 2], name: &'static str, value: &'static str) -> [Label; 3] {
    [schema.clone(), level.clone(), (name, value.into())]
}

impl SchemaMetrics {
    pub(super) fn record_rejection(&self, reason: RejectReason, waited_seconds: f64) {
        let Self { families, labels, .. } = self;
        families.rejected.get_or_create(&with(labels, "reason", reason.as_str())).inc();
        families
            .wait_seconds
            .get_or_create(&with(labels, "execute", "false"))
            .observe(waited_seconds);
    }
}

impl Drop for SchemaMetrics {
    fn drop(&mut self) {
        let Self { families, labels, .. } = self;

        families.dispatched.remove(labels);
        for reason in RejectReason::ALL {
            families.rejected.remove(&with(labels, "reason", reason.as_str()));
        }
        for execute in ["true", "false"] {
            families.wait_seconds.remove(&with(labels, "execute", execute));
        }

        for gauges in [
            &families.waiting_requests,
            &families.waiting_seats,
            &families.executing_requests,
            &families.executing_seats,
        ] {
            gauges.remove(labels);
        }
        for histograms in
            [&families.execution_seconds, &families.queue_length, &families.estimated_seats]
        {
            histograms.remove(labels);
        }
    }
}
