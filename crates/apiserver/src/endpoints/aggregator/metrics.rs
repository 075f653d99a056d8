//! The availability of APIServices as Prometheus metrics.
//!
//! Upstream: `k8s.io/kube-aggregator/pkg/controllers/status/metrics`.

use std::sync::Arc;

use daemon::Metrics;
use daemon::metrics::{GaugeVec, UnsuffixedCounter};

use super::RemoteApiService;

/// The metrics of the APIServices that extension API servers serve.
#[derive(Default)]
pub(super) struct AvailabilityMetrics {
    is_unavailable: GaugeVec<1>,
    outages: GaugeVec<2>,
}

impl AvailabilityMetrics {
    pub(super) fn new(registry: &Metrics) -> Self {
        let metrics = Self::default();
        let help = "Whether an APIService is unavailable";
        registry.register(
            "aggregator_unavailable_apiservice",
            help,
            metrics.is_unavailable.clone(),
        );

        // The name is given in full, because without its suffix it is the gauge's.
        let help = "Number of times that an APIService became unavailable, by reason";
        let outages = UnsuffixedCounter(metrics.outages.clone());
        registry.register("aggregator_unavailable_apiservice_total", help, outages);
        metrics
    }

    /// Records the outcome of an availability check, given that of the `previous` one.
    pub(super) fn update(
        &self,
        previous: &[Arc<RemoteApiService>],
        current: &[Arc<RemoteApiService>],
    ) {
        let name = |service: &RemoteApiService| {
            ("name", format!("{}.{}", service.version, service.group).into())
        };

        for service in
            previous.iter().filter(|old| current.iter().all(|new| name(new) != name(old)))
        {
            self.is_unavailable.remove(&[name(service)]);
        }

        for service in current {
            let gauge = self.is_unavailable.get_or_create_owned(&[name(service)]);
            let was_unavailable = gauge.set(service.resources.is_err().into()) == 1;

            if !was_unavailable && let Err(availability) = &service.resources {
                self.outages
                    .get_or_create(&[name(service), ("reason", availability.reason.into())])
                    .inc();
            }
        }
    }
}
