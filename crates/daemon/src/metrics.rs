//! The metrics registry of one process, shared by its daemons.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::{Metric, Registry};

/// The Prometheus metrics registry. Clones share it.
#[derive(Clone)]
pub struct Metrics(Arc<Mutex<Registry>>);

impl Default for Metrics {
    fn default() -> Self {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(ProcessCollector));
        Self(Arc::new(Mutex::new(registry)))
    }
}

/// Collects the process's CPU and memory usage from `/proc` on each scrape.
#[derive(Debug)]
struct ProcessCollector;

/// `USER_HZ`, the unit of CPU times in `/proc`. It is fixed at 100 on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}"));
        if let Some(ticks) = read("stat").ok().as_deref().and_then(cpu_ticks) {
            let seconds = ConstCounter::new(ticks / TICKS_PER_SECOND);
            let help = "Total user and system CPU time spent in seconds";
            let kind = seconds.metric_type();

            seconds.encode(encoder.encode_descriptor(
                "process_cpu_seconds",
                help,
                None,
                kind,
            )?)?;
        }

        if let Some(bytes) = read("status").ok().as_deref().and_then(resident_bytes) {
            let bytes = ConstGauge::new(bytes);
            let help = "Resident memory size in bytes";
            let kind = bytes.metric_type();
            let name = "process_resident_memory_bytes";
            bytes.encode(encoder.encode_descriptor(name, help, None, kind)?)?;
        }

        Ok(())
    }
}

/// Returns user plus system time from `/proc/self/stat`. The command name before them is in
/// parentheses and may contain any character.
fn cpu_ticks(stat: &str) -> Option<f64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut next = || fields.next()?.parse::<f64>().ok();
    Some(next()? + next()?)
}

/// Returns `VmRSS` from `/proc/self/status`, in bytes.
fn resident_bytes(status: &str) -> Option<i64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<i64>().ok().map(|kib| kib * 1024)
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Metrics")
    }
}

impl Metrics {
    /// Registers a metric under its full name. The encoder appends `_total` to counters.
    pub fn register(&self, name: &str, help: &str, metric: impl Metric) {
        self.0.lock().register(name, help, metric);
    }

    /// Renders all metrics in the OpenMetrics text format.
    #[must_use]
    pub fn render(&self) -> String {
        let mut text = String::new();

        // Writing to a String cannot fail.
        if encode(&mut text, &self.0.lock()).is_err() {
            text.clear();
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_metrics_are_parsed_and_rendered() {
        let stat = "7 (a ) b) S 1 7 7 0 -1 4194560 1 0 0 0 250 50 0 0 20 0 1 0 5 1 1";
        assert_eq!(cpu_ticks(stat), Some(300.0));
        assert_eq!(resident_bytes("Name:\ta\nVmRSS:\t    12 kB\n"), Some(12 * 1024));
        assert_eq!((cpu_ticks("7 (a"), resident_bytes("")), (None, None));

        let text = Metrics::default().render();
        assert!(text.contains("\nprocess_cpu_seconds_total "), "{text}");
    }
}
