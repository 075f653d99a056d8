//! The `process_*` metrics of Prometheus' client libraries, read from `/proc` on each scrape, and
//! `kubernetes_build_info`.

use nix::sys::resource::{Resource, getrlimit};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{Metrics, Sample, SampledGauge};
use crate::version::{GIT_VERSION, KUBERNETES_MINOR};

/// `USER_HZ`, the unit of times in `/proc`. It is fixed at 100 on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// The fields of `/proc/self/stat` that are exported.
#[derive(Debug, PartialEq)]
struct ProcessStat {
    /// User plus system time.
    cpu_ticks: f64,
    /// When the process started, counted from boot.
    start_ticks: f64,
    virtual_bytes: f64,
}

impl ProcessStat {
    fn parse(stat: &str) -> Option<Self> {
        // The second field is the command name in parentheses, which may contain any character.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();

        // The fields are numbered as in proc_pid_stat(5).
        let field = |number: usize| fields.get(number - 3)?.parse::<f64>().ok();
        Some(Self {
            cpu_ticks: field(14)? + field(15)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
        })
    }
}

/// Returns the number after `key` at the start of a line.
fn number_after(text: &str, key: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Returns a registry with the current values. Any that cannot be read is omitted.
pub(super) fn sample() -> Metrics {
    let registry = Metrics::default();
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();

    if let Some(stat) = ProcessStat::parse(&read("/proc/self/stat")) {
        let help = "Total user and system CPU time spent in seconds";
        let cpu_seconds = ConstCounter::new(stat.cpu_ticks / TICKS_PER_SECOND);
        registry.register("process_cpu_seconds", help, cpu_seconds);

        let help = "Virtual memory size in bytes";
        registry.register(
            "process_virtual_memory_bytes",
            help,
            ConstGauge::new(stat.virtual_bytes),
        );

        if let Some(boot_time) = number_after(&read("/proc/stat"), "btime") {
            let help = "Start time of the process, in seconds since the Unix epoch";
            let start_time = ConstGauge::new(boot_time + stat.start_ticks / TICKS_PER_SECOND);
            registry.register("process_start_time_seconds", help, start_time);
        }
    }

    if let Some(kib) = number_after(&read("/proc/self/status"), "VmRSS:") {
        let help = "Resident memory size in bytes";
        registry.register("process_resident_memory_bytes", help, ConstGauge::new(kib * 1024.0));
    }

    if let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") {
        let help = "Number of open file descriptors";
        registry.register("process_open_fds", help, ConstGauge::new(descriptors.count() as f64));
    }

    if let Ok((limit, _hard_limit)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let help = "Maximum number of open file descriptors";
        registry.register("process_max_fds", help, ConstGauge::new(limit as f64));
    }

    let help = "Always 1, with the version in labels";
    registry.register("kubernetes_build_info", help, SampledGauge::new(|| vec![build_info()]));
    registry
}

fn build_info() -> Sample {
    Sample::new(1.0)
        .label("compiler", "rustc")
        .label("git_version", GIT_VERSION)
        .label("major", "1")
        .label("minor", KUBERNETES_MINOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_metrics_are_parsed_and_rendered() {
        let stat = "7 (a ) b) S 1 7 7 0 -1 4194560 1 0 0 0 250 50 0 0 20 0 1 0 5 4096 1";
        let expected = ProcessStat { cpu_ticks: 300.0, start_ticks: 5.0, virtual_bytes: 4096.0 };
        assert_eq!(ProcessStat::parse(stat), Some(expected));
        assert_eq!(ProcessStat::parse("7 (a"), None);
        assert_eq!(number_after("Name:\ta\nVmRSS:\t    12 kB\n", "VmRSS:"), Some(12.0));

        let text = Metrics::default().render();
        assert!(text.contains("\nprocess_cpu_seconds_total "), "{text}");
        assert!(text.contains("\nprocess_start_time_seconds "), "{text}");
    }
}
