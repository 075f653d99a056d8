//! What the Ingress controller counts.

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
        let help = "Requests answered, by Ingress and HTTP status";
        registry.register("ingress_requests", help, metrics.requests.clone());
        metrics
    }

    pub(crate) fn answered(&self, ingress: &str, status: u16, last: &mut Last) {
        last.0.take_if(|(labels, _)| labels.status != status || labels.ingress != ingress);
        let (_, counter) = last.0.get_or_insert_with(|| {
            let labels = Labels { ingress: ingress.to_owned(), status };
            let counter = self.requests.get_or_create_owned(&labels);
            (labels, counter)
        });
        counter.inc();
    }
}

/// The counter that a connection needed last, and most likely needs again.
#[derive(Debug, Default)]
pub(crate) struct Last(Option<(Labels, Counter)>);
