//! Prometheus metrics of each route.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;

use super::traffic::{Counters, Outcome, Traffic};
use crate::routing::{Origin, RoutingTable};

const DURATION_BUCKETS_SECONDS: [f64; 8] = [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];

/// On a connection that lasts, the URL of one in this many successes is remembered.
const URL_SAMPLING: u64 = 64;

/// Both are empty for a request that no rule matches.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RouteLabels {
    kind: &'static str,
    route: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StatusLabels {
    status: u16,
    #[prometheus(flatten)]
    route: RouteLabels,
}

pub(super) struct Metrics {
    pub(super) traffic: Traffic,
    requests: Family<StatusLabels, Counter>,
    durations: Family<RouteLabels, Histogram, fn() -> Histogram>,
    /// A `Family` cannot list its labels.
    labels: Mutex<HashSet<StatusLabels>>,
}

/// The series that a connection used last, to avoid a lookup.
pub(super) struct CachedSeries {
    origin: Option<Arc<Origin>>,
    service: Option<Arc<str>>,
    status: u16,
    requests: Counter,
    durations: Histogram,
    /// Set while the responses are successes.
    successes: Option<Arc<Counters>>,
}

impl Metrics {
    pub(super) fn new(registry: &daemon::Metrics) -> Self {
        let metrics = Self {
            traffic: registry.get_or_register(),
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS_SECONDS)),
            labels: Mutex::default(),
        };

        let help = "Number of requests, by Ingress or route, and HTTP status";
        registry.register("ingress_requests", help, metrics.requests.clone());
        let help = "Time until the headers of the response, by Ingress or route";
        registry.register("ingress_request_duration_seconds", help, metrics.durations.clone());
        metrics
    }

    /// Returns the route's counters if the request has succeeded.
    pub(super) fn record_request(
        &self,
        outcome: &Outcome<'_>,
        cached: &mut Option<CachedSeries>,
    ) -> Option<Arc<Counters>> {
        let Outcome { origin, service, status, latency, .. } = *outcome;
        cached.take_if(|entry| {
            entry.status != status
                || entry.service.as_ref() != service
                || entry.origin.as_ref().map(Arc::as_ptr) != origin.map(Arc::as_ptr)
        });
        let series = cached.get_or_insert_with(|| {
            let (kind, route) =
                origin.map(|origin| (origin.kind, origin.key.to_string())).unwrap_or_default();
            let labels = StatusLabels { status, route: RouteLabels { kind, route } };
            let requests = self.requests.get_or_create_owned(&labels);
            let durations = self.durations.get_or_create_owned(&labels.route);
            self.labels.lock().insert(labels);
            CachedSeries {
                origin: origin.cloned(),
                service: service.cloned(),
                status,
                requests,
                durations,
                successes: None,
            }
        });

        let count = series.requests.inc();
        series.durations.observe(latency.as_secs_f64());
        match &series.successes {
            Some(counters) if !count.is_multiple_of(URL_SAMPLING) => counters.add(latency),
            _ => series.successes = self.traffic.record(outcome),
        }
        series.successes.clone()
    }

    /// Drops the series of the routes that `table` does not have.
    pub(super) fn retain_routes(&self, table: &RoutingTable) {
        let origins = table.ports.values().flat_map(|port| port.route_origins());
        let current: HashSet<_> =
            origins.map(|origin| (origin.kind, &*origin.key)).chain([("", "")]).collect();

        let mut labels = self.labels.lock();
        for stale in
            labels.extract_if(|entry| !current.contains(&(entry.route.kind, &*entry.route.route)))
        {
            self.requests.remove(&stale);
            self.durations.remove(&stale.route);
        }
    }
}
