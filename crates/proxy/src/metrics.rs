//! The proxy's sync metrics. Upstream: `pkg/proxy/metrics`.

use std::sync::Arc;
use std::time::Duration;

use client::Cache;
use daemon::metrics::{CounterVec, GaugeVec, HistogramVec, histogram_vec};
use daemon::{Clock, Context};
use jiff::Timestamp;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use prometheus_client::metrics::histogram::{exponential_buckets, linear_buckets};

use crate::error::Result;

/// The time of the pod or Service change that caused an EndpointSlice's last update.
const TRIGGER_TIME_ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// Changes beyond this number are not measured while syncs fail.
const MAX_PENDING_TRIGGERS: usize = 10_000;

/// The value of the `ip_family` label.
#[derive(Debug, Clone, Copy)]
pub(crate) enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    fn labels(self) -> [(&'static str, std::borrow::Cow<'static, str>); 1] {
        let name = match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        };
        [("ip_family", name.into())]
    }
}

/// A change of endpoints that has not been programmed yet.
#[derive(Debug)]
pub(crate) struct Trigger {
    family: IpFamily,
    time: Timestamp,
}

/// The metrics of the sync loop.
pub(crate) struct SyncMetrics {
    sync_duration: HistogramVec<1>,
    last_sync: GaugeVec<1>,
    failures: CounterVec<1>,
    programming_duration: HistogramVec<1>,
    pending_triggers: Arc<Mutex<Vec<Trigger>>>,
    clock: Clock,
}

impl SyncMetrics {
    /// Registers the metrics, and starts collecting the trigger times of `cache`'s EndpointSlices.
    pub(crate) fn new(cache: &Cache, ctx: &Context) -> Self {
        // Fine steps around the objective, as upstream.
        let programming_buckets = [0.25, 0.5]
            .into_iter()
            .chain(linear_buckets(1.0, 1.0, 59))
            .chain(linear_buckets(60.0, 5.0, 12))
            .chain(linear_buckets(120.0, 30.0, 7));

        let metrics = Self {
            sync_duration: histogram_vec(exponential_buckets(0.001, 2.0, 15)),
            last_sync: GaugeVec::default(),
            failures: CounterVec::default(),
            programming_duration: histogram_vec(programming_buckets),
            pending_triggers: Arc::default(),
            clock: ctx.clock.clone(),
        };
        let registry = &ctx.metrics;

        let help = "Latency of one sync of the proxy rules, in seconds";
        registry.register(
            "kubeproxy_sync_proxy_rules_duration_seconds",
            help,
            metrics.sync_duration.clone(),
        );

        let help = "When the proxy rules were last synced, in seconds since the Unix epoch";
        registry.register(
            "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
            help,
            metrics.last_sync.clone(),
        );

        let help = "Number of syncs of the proxy rules that failed, in any proxy mode";
        registry.register(
            "kubeproxy_sync_proxy_rules_nftables_sync_failures",
            help,
            metrics.failures.clone(),
        );

        let help = "Seconds from a change of a pod or Service until this node has its rules";
        registry.register(
            "kubeproxy_network_programming_duration_seconds",
            help,
            metrics.programming_duration.clone(),
        );

        metrics.collect_triggers(cache);
        metrics
    }

    fn collect_triggers(&self, cache: &Cache) {
        let pending = self.pending_triggers.clone();
        let started = self.clock.now();

        cache.on_change::<EndpointSlice>(move |change| {
            let Some(slice) = change.new_as::<EndpointSlice>() else { return };
            let old_time = change.old_as::<EndpointSlice>().and_then(trigger_time);

            // Older changes would measure how long the proxy was down.
            let time =
                trigger_time(slice).filter(|time| *time > started && Some(*time) != old_time);
            let family = if slice.address_type == "IPv6" { IpFamily::V6 } else { IpFamily::V4 };

            let mut pending = pending.lock();
            if pending.len() < MAX_PENDING_TRIGGERS {
                pending.extend(time.map(|time| Trigger { family, time }));
            }
        });
    }

    /// Moves the changes that the next sync will include to `triggers`.
    pub(crate) fn take_triggers(&self, triggers: &mut Vec<Trigger>) {
        triggers.append(&mut self.pending_triggers.lock());
        triggers.truncate(MAX_PENDING_TRIGGERS);
    }

    /// Records that the changes in `triggers` are in effect, and empties it.
    pub(crate) fn record_programmed(&self, triggers: &mut Vec<Trigger>) {
        let now = self.clock.now();
        for Trigger { family, time } in triggers.drain(..) {
            // The trigger time comes from another host's clock, which may be ahead.
            let latency = Duration::try_from(now.duration_since(time)).unwrap_or_default();
            self.programming_duration
                .get_or_create(&family.labels())
                .observe(latency.as_secs_f64());
        }
    }

    /// Awaits the `sync` of one IP family, and records its outcome.
    pub(crate) async fn observe_sync(
        &self,
        family: IpFamily,
        sync: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let started = self.clock.monotonic();
        let result = sync.await;
        let duration = self.clock.monotonic().saturating_sub(started);

        let labels = family.labels();
        self.sync_duration.get_or_create(&labels).observe(duration.as_secs_f64());
        self.failures.get_or_create(&labels).inc_by(result.is_err().into());
        if result.is_ok() {
            self.last_sync.get_or_create(&labels).set(self.clock.now().as_second());
        }

        result
    }
}

fn trigger_time(slice: &EndpointSlice) -> Option<Timestamp> {
    slice.metadata.annotations.as_ref()?.get(TRIGGER_TIME_ANNOTATION)?.parse().ok()
}
