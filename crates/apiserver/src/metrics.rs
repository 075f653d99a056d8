//! The API server's Prometheus metrics, named as upstream so that existing dashboards work.

use std::time::Duration;

use api::resource::Resource;
use apimachinery::Subresource;
use apimachinery::schema::Str;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use crate::authorization::rbac::Attributes;
use crate::storage::cacher::entry::{DECODES, READ_BYTES};

/// Upper bounds of the duration buckets, in seconds.
const LATENCY_BUCKETS_SECONDS: [f64; 16] =
    [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.5, 2.0, 5.0, 10.0, 20.0, 30.0, 60.0];

/// Upper bounds of the remaining lifetime of a client certificate: from zero to a year.
const EXPIRATION_BUCKETS_SECONDS: [f64; 14] = [
    0.0,
    1800.0,
    3600.0,
    7200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    verb: &'static str,
    group: Str,
    version: Str,
    resource: Str,
    subresource: Str,
    scope: &'static str,
    component: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    #[prometheus(flatten)]
    kind: RequestLabels,
    code: u16,
}

/// A label set with a single label.
type Label = [(&'static str, String); 1];

/// The API server's metrics.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    requests: Family<ResponseLabels, Counter>,
    durations: Family<RequestLabels, Histogram, fn() -> Histogram>,
    objects: Family<Label, Gauge>,
    queues: Family<Label, Gauge>,
    queue_adds: Family<Label, Counter>,
    terminations: Family<ResponseLabels, Counter>,
    certificate_lifetimes: Histogram,
}

impl Metrics {
    /// Creates and registers the metrics.
    pub(crate) fn new(registry: &daemon::Metrics) -> Self {
        let metrics = Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(LATENCY_BUCKETS_SECONDS)),
            objects: Family::default(),
            queues: Family::default(),
            queue_adds: Family::default(),
            terminations: Family::default(),
            certificate_lifetimes: Histogram::new(EXPIRATION_BUCKETS_SECONDS),
        };

        let requests = metrics.requests.clone();
        registry.register(
            "apiserver_request",
            "Number of API requests, by verb, resource and response code",
            requests,
        );

        let help = "Seconds from receiving the request headers to sending the response headers";
        registry.register("apiserver_request_duration_seconds", help, metrics.durations.clone());

        let help = "The same latency, under the name that service level objectives use";
        registry.register(
            "apiserver_request_sli_duration_seconds",
            help,
            metrics.durations.clone(),
        );

        let help = "Number of requests that the API server ended at their deadline";
        registry.register("apiserver_request_terminations", help, metrics.terminations.clone());

        // Create one series, so that the rate of terminations is zero instead of missing.
        metrics.add_terminations(RequestLabels::default(), 0);

        let help = "Remaining lifetime in seconds of the client certificate of each request";
        registry.register(
            "apiserver_client_certificate_expiration_seconds",
            help,
            metrics.certificate_lifetimes.clone(),
        );

        let help = "Number of stored objects, by resource";
        registry.register("apiserver_storage_objects", help, metrics.objects.clone());

        let help = "Number of times that a stored object was parsed";
        registry.register("apiserver_storage_decodes", help, DECODES.clone());

        let help = "Bytes of stored objects that were read from the watch cache";
        registry.register("apiserver_storage_read_bytes", help, READ_BYTES.clone());

        let help = "Current depth of each internal work queue";
        registry.register("workqueue_depth", help, metrics.queues.clone());

        let help = "Number of passes of each internal controller";
        registry.register("workqueue_adds", help, metrics.queue_adds.clone());
        metrics
    }

    /// Records a completed resource request.
    pub(crate) fn observe_request(
        &self,
        resource: &Resource,
        request: &Attributes<'_>,
        code: u16,
        latency: Duration,
    ) {
        let labels = RequestLabels::new(resource, request);
        self.durations.get_or_create(&labels).observe(latency.as_secs_f64());
        self.requests.get_or_create(&ResponseLabels { kind: labels, code }).inc();
    }

    /// Records a request that reached its deadline. Only a REST request for a resource has labels.
    pub(crate) fn observe_termination(&self, target: Option<(&Resource, &Attributes<'_>)>) {
        let labels = target.map(|(resource, request)| RequestLabels::new(resource, request));
        self.add_terminations(labels.unwrap_or_default(), 1);
    }

    fn add_terminations(&self, kind: RequestLabels, count: u64) {
        let code = http::StatusCode::GATEWAY_TIMEOUT.as_u16();
        self.terminations.get_or_create(&ResponseLabels { kind, code }).inc_by(count);
    }

    /// Records the remaining lifetime of a request's client certificate.
    pub(crate) fn observe_client_certificate(&self, remaining_seconds: i64) {
        self.certificate_lifetimes.observe(remaining_seconds as f64);
    }

    /// Sets the depth of an internal work queue.
    pub(crate) fn set_queue_depth(&self, name: &'static str, depth: i64) {
        let labels = [("name", name.to_owned())];
        let previous = self.queues.get_or_create(&labels).set(depth);
        self.queue_adds.get_or_create(&labels).inc_by(u64::try_from(depth - previous).unwrap_or(0));
    }

    /// Sets the number of stored objects of a resource.
    pub(crate) fn set_object_count(&self, resource: String, objects: usize) {
        let objects = i64::try_from(objects).unwrap_or(i64::MAX);
        self.objects.get_or_create(&[("resource", resource)]).set(objects);
    }
}

impl RequestLabels {
    fn new(resource: &Resource, request: &Attributes<'_>) -> Self {
        let is_collection = request.name.is_empty() && request.verb != "create";
        let scope = match (is_collection, request.namespace.is_empty()) {
            (false, _) => "resource",
            (true, false) => "namespace",
            (true, true) => "cluster",
        };

        // Map verbs to a fixed set, to bound label cardinality.
        let verb = match request.verb {
            "get" => "GET",
            "list" => "LIST",
            "watch" => "WATCH",
            "create" => "POST",
            "update" => "PUT",
            "patch" => "PATCH",
            "delete" => "DELETE",
            "deletecollection" => "DELETECOLLECTION",
            _ => "other",
        };

        Self {
            verb,
            group: resource.group.clone(),
            version: resource.version.clone(),
            resource: resource.plural.clone(),
            // Only subresources in the catalog become label values.
            subresource: Subresource::parse(request.subresource)
                .filter(|subresource| resource.subresource(*subresource).is_some())
                .map_or("", Subresource::as_str)
                .into(),
            scope,
            component: "apiserver",
        }
    }
}
