//! Prometheus metrics of the DNS server.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    rcode: &'static str,
}

/// Counters of the DNS server. Those that CoreDNS also has use its names, for its dashboards.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    responses: Family<Labels, Counter>,
    upstream_reloads: Counter,
}

impl Metrics {
    /// Registers the counters.
    #[must_use]
    pub fn new(registry: &daemon::Metrics) -> Self {
        let metrics = Self::default();
        let help = "Number of DNS responses, by response code";
        registry.register("coredns_dns_responses", help, metrics.responses.clone());

        let help = "Number of times that a changed resolv.conf gave other upstream resolvers";
        registry.register("dns_upstream_reloads", help, metrics.upstream_reloads.clone());
        metrics
    }

    /// Counts a change of the upstream resolvers.
    pub(crate) fn record_upstream_reload(&self) {
        self.upstream_reloads.inc();
    }

    /// Counts a response with this response code.
    pub(crate) fn record_response(&self, rcode: &'static str) {
        self.responses.get_or_create(&Labels { rcode }).inc();
    }
}
