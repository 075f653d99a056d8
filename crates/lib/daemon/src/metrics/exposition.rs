//! Writes metrics in the Prometheus text format 0.0.4, which Kubernetes components serve.
//!
//! `prometheus-client` encodes the samples. This module writes the headers, because those of
//! OpenMetrics name a counter without its `_total` suffix.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prometheus_client::encoding::text::encode_registry;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Metric, Registry};

/// The `Content-Type` of rendered metrics.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A metric with its help text. Clones share the values.
#[derive(Clone, Debug)]
pub(super) struct RegisteredMetric {
    help: Arc<str>,
    metric: Arc<dyn Metric>,
}

impl RegisteredMetric {
    pub(super) fn new(help: &str, metric: impl Metric) -> Self {
        Self { help: help.into(), metric: Arc::new(metric) }
    }
}

impl EncodeMetric for RegisteredMetric {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.metric.encode(encoder)
    }

    /// The library rejects a counter whose name has its suffix. [`Exposition`] writes the type itself.
    fn metric_type(&self) -> MetricType {
        MetricType::Unknown
    }
}

/// The text of each metric family, by name.
#[derive(Default)]
pub(super) struct Exposition(BTreeMap<String, String>);

impl Exposition {
    /// Adds the current samples of a metric, with any `daemon` as a label in kebab case. A family
    /// without samples is omitted.
    pub(super) fn add(
        &mut self,
        name: &str,
        metric: RegisteredMetric,
        daemon: Option<&'static str>,
    ) {
        let help = metric.help.clone();
        let metric_type = metric.metric.metric_type();

        let label =
            daemon.map(|daemon| ("daemon".into(), daemon.to_lowercase().replace(' ', "-").into()));
        let mut registry = Registry::with_labels(label.into_iter());
        registry.register(name, "", metric);

        let mut encoded = String::new();
        if encode_registry(&mut encoded, &registry).is_err() {
            tracing::warn!(name, "failed to encode a metric");
            return;
        }

        for sample in encoded.lines().filter(|line| !line.starts_with('#')) {
            let text = self.0.entry(name.to_owned()).or_insert_with(|| {
                let family = match metric_type {
                    MetricType::Counter => sample.split(['{', ' ']).next().unwrap_or(name),
                    _ => name,
                };
                format!("# HELP {family} {help}\n# TYPE {family} {}\n", metric_type.as_str())
            });

            text.push_str(sample);
            text.push('\n');
        }
    }

    pub(super) fn into_text(self) -> String {
        self.0.into_values().collect()
    }
}
