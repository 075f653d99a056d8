//! The API server's Prometheus metrics, named as upstream so that existing dashboards work.

use std::time::Duration;

use api::resource::Resource;
use apimachinery::schema::Str;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use crate::authorization::rbac::Attributes;

/// Upper bounds of the duration buckets, in seconds.
const LATENCY_BUCKETS_SECONDS: [f64; 16] =
    [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.5, 2.0, 5.0, 10.0, 20.0, 30.0, 60.0];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    verb: &'static str,
    group: Str,
    version: Str,
    resource: Str,
    subresource: Str,
    scope: &'static str,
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
}

impl Metrics {
    /// Creates and registers the metrics.
    pub(crate) fn new(registry: &daemon::Metrics) -> Self {
        let metrics = Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(LATENCY_BUCKETS_SECONDS)),
            objects: Family::default(),
            queues: Family::default(),
        };

        let requests = metrics.requests.clone();
        registry.register(
            "apiserver_request",
            "Number of API requests, by verb, resource and response code",
            requests,
        );

        let help = "Latency from receiving the request headers to sending the response headers, in \
             seconds";
        registry.register("apiserver_request_duration_seconds", help, metrics.durations.clone());

        let help = "Number of stored objects, by resource";
        registry.register("apiserver_storage_objects", help, metrics.objects.clone());

        let help = "Current depth of each internal work queue";
        registry.register("workqueue_depth", help, metrics.queues.clone());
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
        let scope = match (request.name.is_empty(), request.namespace.is_empty()) {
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

        let labels = RequestLabels {
            verb,
            group: resource.group.clone(),
            version: resource.version.clone(),
            resource: resource.plural.clone(),
            // Only subresources in the catalog become label values.
            subresource: resource
                .subresource(request.subresource)
                .map(|s| s.name.clone())
                .unwrap_or_default(),
            scope,
        };

        self.durations.get_or_create(&labels).observe(latency.as_secs_f64());
        self.requests.get_or_create(&ResponseLabels { kind: labels, code }).inc();
    }

    /// Sets the depth of an internal work queue.
    pub(crate) fn set_queue_depth(&self, name: &'static str, depth: i64) {
        self.queues.get_or_create(&[("name", name.to_owned())]).set(depth);
    }

    /// Sets the number of stored objects of a resource.
    pub(crate) fn set_object_count(&self, resource: String, objects: usize) {
        let objects = i64::try_from(objects).unwrap_or(i64::MAX);
        self.objects.get_or_create(&[("resource", resource)]).set(objects);
    }
}
