//! The Prometheus metrics registry of one daemon.
//!
//! Each daemon has its own registry, also when several share a process, so that each endpoint shows
//! what the corresponding Kubernetes component would show.
//!
//! Upstream: `k8s.io/component-base/metrics`.

mod exposition;
mod host;
mod instruments;
mod process;

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::registry::Metric;

pub use exposition::CONTENT_TYPE;
use exposition::{Exposition, RegisteredMetric};
pub use host::{track_certificates, track_filesystem};
pub use instruments::{
    CounterVec, DEFAULT_BUCKETS, GaugeVec, HistogramVec, Sample, SampledGauge, UnsuffixedCounter,
    histogram_vec,
};

/// A Prometheus metrics registry. Clones share it.
#[derive(Clone, Default)]
pub struct Metrics(Arc<Registry>);

#[derive(Default)]
struct Registry {
    metrics: Mutex<BTreeMap<String, RegisteredMetric>>,
    /// The values that `Metrics::get_or_register` has created.
    sets: Mutex<HashMap<TypeId, Box<dyn Any + Send + Sync>>>,
    /// The registries of the daemons that are embedded in this one, by name.
    embedded: Mutex<BTreeMap<&'static str, Metrics>>,
}

/// A group of metrics that all its users in one daemon share.
pub trait MetricSet: Clone + Send + Sync + 'static {
    /// Creates the metrics and registers them. Must not call `Metrics::get_or_register`.
    fn register(registry: &Metrics) -> Self;
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Metrics")
    }
}

impl Metrics {
    /// Registers a metric under its full name, replacing any of that name. The encoder appends
    /// `_total` to counters.
    pub fn register(&self, name: &str, help: &str, metric: impl Metric) {
        self.0.metrics.lock().insert(name.to_owned(), RegisteredMetric::new(help, metric));
    }

    /// Returns this registry's instance of the set `S`, and registers it on first use.
    #[must_use]
    pub fn get_or_register<S: MetricSet>(&self) -> S {
        let mut sets = self.0.sets.lock();
        if let Some(set) = sets.get(&TypeId::of::<S>()).and_then(|set| set.downcast_ref::<S>()) {
            return set.clone();
        }

        let set = S::register(self);
        sets.insert(TypeId::of::<S>(), Box::new(set.clone()));
        set
    }

    /// Creates an empty registry for the daemon `name`, which runs in this process. It replaces the
    /// registry of that daemon's previous run.
    #[must_use]
    pub fn for_embedded_daemon(&self, name: &'static str) -> Self {
        let metrics = Self::default();
        self.0.embedded.lock().insert(name, metrics.clone());
        metrics
    }

    /// Renders this daemon's metrics and those of the process, in the Prometheus text format.
    #[must_use]
    pub fn render(&self) -> String {
        self.own_exposition().into_text()
    }

    /// Like [`Self::render`], and adds the metrics of embedded daemons with a `daemon` label.
    #[must_use]
    pub fn render_with_embedded(&self) -> String {
        let mut exposition = self.own_exposition();
        let embedded = self.0.embedded.lock().clone();
        for (daemon, registry) in embedded {
            registry.add_to(&mut exposition, Some(daemon));
        }

        exposition.into_text()
    }

    fn own_exposition(&self) -> Exposition {
        let mut exposition = Exposition::default();
        process::sample().add_to(&mut exposition, None);
        self.add_to(&mut exposition, None);
        exposition
    }

    fn add_to(&self, exposition: &mut Exposition, daemon: Option<&'static str>) {
        // Release the lock first, because a sampled gauge takes its daemon's locks.
        let metrics = self.0.metrics.lock().clone();
        for (name, metric) in metrics {
            exposition.add(&name, metric, daemon);
        }
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::counter::Counter;

    use super::*;

    fn counter(value: u64) -> Counter {
        let counter = Counter::default();
        counter.inc_by(value);
        counter
    }

    fn lines_with(text: &str, word: &str) -> Vec<String> {
        text.lines().filter(|line| line.contains(word)).map(str::to_owned).collect()
    }

    #[test]
    fn registering_a_name_again_replaces_the_metric() {
        let metrics = Metrics::default();
        metrics.register("syncs", "Number of syncs", counter(1));
        metrics.register("syncs", "Number of syncs", counter(2));

        assert_eq!(
            lines_with(&metrics.render(), "syncs"),
            ["# HELP syncs_total Number of syncs", "# TYPE syncs_total counter", "syncs_total 2"]
        );
    }

    #[test]
    fn embedded_daemons_have_separate_registries() {
        let process = Metrics::default();
        process.register("backups", "", counter(1));
        process.for_embedded_daemon("dns").register("before_restart", "", counter(1));
        process.for_embedded_daemon("dns").register("syncs", "Syncs", counter(2));
        let proxy = process.for_embedded_daemon("proxy");
        proxy.register("syncs", "Syncs", counter(3));

        assert!(!process.render().contains("syncs"));
        assert!(!proxy.render().contains("backups"));

        let all = process.render_with_embedded();
        assert!(!all.contains("before_restart"), "{all}");
        assert_eq!(
            lines_with(&all, "syncs"),
            [
                "# HELP syncs_total Syncs",
                "# TYPE syncs_total counter",
                "syncs_total{daemon=\"dns\"} 2",
                "syncs_total{daemon=\"proxy\"} 3"
            ]
        );
    }

    #[test]
    fn unsuffixed_counter_keeps_its_name() {
        let metrics = Metrics::default();
        let evictions = GaugeVec::<1>::default();
        evictions.get_or_create(&[("signal", "memory".into())]).inc();
        metrics.register("evictions", "Evictions", UnsuffixedCounter(evictions));

        assert_eq!(
            lines_with(&metrics.render(), "evictions")[1..],
            ["# TYPE evictions counter", "evictions{signal=\"memory\"} 1"]
        );
    }

    #[test]
    fn sampled_gauge_escapes_label_values() {
        let metrics = Metrics::default();
        let sample = || vec![Sample::new(1.0).label("path", "a\"b\\c\n"), Sample::new(2.0)];
        metrics.register("disk", "", SampledGauge::new(sample));

        assert_eq!(
            lines_with(&metrics.render(), "disk")[2..],
            [r#"disk{path="a\"b\\c\n"} 1.0"#, "disk 2.0"]
        );
    }
}
