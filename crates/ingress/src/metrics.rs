//! Prometheus metrics of the Ingress controller.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    ingress: String,
    status: u16,
}

/// Counters of the Ingress controller.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    requests: Family<Labels, Counter>,
}

impl Metrics {
    pub(crate) fn new(registry: &daemon::Metrics) -> Self {
        let metrics = Self::default();
        let help = "Number of requests, by Ingress and HTTP status";
        registry.register("ingress_requests", help, metrics.requests.clone());
        metrics
    }

    pub(crate) fn record_request(&self, ingress: &str, status: u16, cached: &mut CachedCounter) {
        cached.0.take_if(|(labels, _)| labels.status != status || labels.ingress != ingress);
        let (_, counter) = cached.0.get_or_insert_with(|| {
            let labels = Labels { ingress: ingress.to_owned(), status };
            let counter = self.requests.get_or_create_owned(&labels);
            (labels, counter)
        });
        counter.inc();
    }
}

/// Caches the counter that a connection used last, to avoid a label lookup.
#[derive(Debug, Default)]
pub(crate) struct CachedCounter(Option<(Labels, Counter)>);
