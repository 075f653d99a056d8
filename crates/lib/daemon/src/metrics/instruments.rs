//! Metric types that `prometheus-client` lacks, and short names for labelled families.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::{Family, MetricConstructor};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

/// The default histogram buckets of Prometheus' Go client (`DefBuckets`), in seconds.
pub const DEFAULT_BUCKETS: [f64; 11] =
    [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// `N` label names with their values.
type Labels<const N: usize> = [(&'static str, Cow<'static, str>); N];

/// A family of counters with `N` labels.
pub type CounterVec<const N: usize> = Family<Labels<N>, Counter>;

/// A family of gauges with `N` labels.
pub type GaugeVec<const N: usize> = Family<Labels<N>, Gauge>;

/// A family of histograms with `N` labels. Create it with [`histogram_vec`].
pub type HistogramVec<const N: usize> = Family<Labels<N>, Histogram, Buckets>;

/// The upper bounds of the buckets of every histogram in a family.
#[derive(Clone, Debug)]
pub struct Buckets(Arc<[f64]>);

impl MetricConstructor<Histogram> for Buckets {
    fn new_metric(&self) -> Histogram {
        Histogram::new(self.0.iter().copied())
    }
}

/// Creates a family of histograms with these upper bounds.
#[must_use]
pub fn histogram_vec<const N: usize>(buckets: impl IntoIterator<Item = f64>) -> HistogramVec<N> {
    Family::new_with_constructor(Buckets(buckets.into_iter().collect()))
}

/// Exports gauges that only increase as a counter without the `_total` suffix. A few upstream
/// counters, such as `kubelet_evictions`, predate that convention.
#[derive(Debug)]
pub struct UnsuffixedCounter<G>(pub G);

impl<G: EncodeMetric> EncodeMetric for UnsuffixedCounter<G> {
    fn encode(&self, encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

/// One value of a [`SampledGauge`].
#[derive(Clone, Debug)]
pub struct Sample {
    labels: Vec<(&'static str, String)>,
    value: f64,
}

impl Sample {
    /// Creates a sample without labels.
    #[must_use]
    pub fn new(value: f64) -> Self {
        Self { labels: Vec::new(), value }
    }

    /// Adds a label. The value may be any text.
    #[must_use]
    pub fn label(mut self, name: &'static str, value: &str) -> Self {
        self.labels.push((name, value.to_owned()));
        self
    }
}

/// A family of gauges whose values are computed on each scrape.
pub struct SampledGauge(Box<dyn Fn() -> Vec<Sample> + Send + Sync>);

impl SampledGauge {
    /// Creates the family. `sample` must be quick. It must not own the registry, or a `Context`,
    /// because the registry would never be freed.
    pub fn new(sample: impl Fn() -> Vec<Sample> + Send + Sync + 'static) -> Self {
        Self(Box::new(sample))
    }
}

impl fmt::Debug for SampledGauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SampledGauge")
    }
}

impl EncodeMetric for SampledGauge {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for Sample { labels, value } in (self.0)() {
            if labels.is_empty() {
                encoder.encode_gauge(&value)?;
            } else {
                encoder.encode_family(&labels)?.encode_gauge(&value)?;
            }
        }

        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}
