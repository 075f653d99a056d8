//! The `process_*` metrics of Prometheus' client libraries, read from `/proc` on each scrape, and
//! `kubernetes_build_info`.

use nix::sys::resource::{Resource, getrlimit};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::{Metrics, Sample, SampledGauge};
use crate::version::{GIT_VERSION, KUBERNETES_MINOR};

/// Returns a registry with the current values. Any that cannot be read is omitted.
pub(super) fn sample() -> Metrics {
    let registry = Metrics::default();
    #[cfg(target_os = "linux")]
    register_usage(&registry);

    if let Ok((limit, _hard_limit)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let help = "Maximum number of open file descriptors";
        registry.register("process_max_fds", help, ConstGauge::new(limit as f64));
    }

    let help = "Always 1, with the version in labels";
    registry.register("kubernetes_build_info", help, SampledGauge::new(|| vec![build_info()]));
    registry
}

#[cfg(target_os = "linux")]
fn register_usage(registry: &Metrics) {
    use procfs::process::Process;

    let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;

    if let Ok(stat) = Process::myself().and_then(|process| process.stat()) {
        let help = "Total user and system CPU time spent in seconds";
        let cpu_seconds = ConstCounter::new(seconds(stat.utime + stat.stime));
        registry.register("process_cpu_seconds", help, cpu_seconds);

        let help = "Virtual memory size in bytes";
        registry.register("process_virtual_memory_bytes", help, ConstGauge::new(stat.vsize as f64));

        if let Ok(boot_time) = procfs::boot_time_secs() {
            let help = "Start time of the process, in seconds since the Unix epoch";
            let start_time = ConstGauge::new(boot_time as f64 + seconds(stat.starttime));
            registry.register("process_start_time_seconds", help, start_time);
        }
    }

    if let Ok(pages) = Process::myself().and_then(|process| process.statm()) {
        let help = "Resident memory size in bytes";
        let bytes = pages.resident * procfs::page_size();
        registry.register("process_resident_memory_bytes", help, ConstGauge::new(bytes as f64));
    }

    if let Ok(count) = Process::myself().and_then(|process| process.fd_count()) {
        let help = "Number of open file descriptors";
        registry.register("process_open_fds", help, ConstGauge::new(count as f64));
    }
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
    fn process_metrics_are_rendered() {
        let text = Metrics::default().render();

        for name in ["cpu_seconds_total", "start_time_seconds", "resident_memory_bytes", "open_fds"]
        {
            assert!(text.contains(&format!("\nprocess_{name} ")), "{name}: {text}");
        }
    }
}
