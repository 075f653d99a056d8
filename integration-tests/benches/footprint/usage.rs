//! Reads what a cluster's process uses, and prints results.

use anyhow::Context as _;
use integration_tests::{Cluster, host};

/// The resource usage of the `ironclad` process, without containerd and pods.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    /// Resident set size, which includes the mapped binary.
    pub(crate) resident_mib: f64,
    /// The highest resident set size so far.
    pub(crate) peak_mib: f64,
    /// Anonymous resident memory.
    pub(crate) heap_mib: f64,
    /// The disk space of the store.
    pub(crate) store_mib: f64,
    /// Bytes that the process has caused to be written to disk.
    pub(crate) written_bytes: f64,
    pub(crate) file_descriptors: f64,
}

impl Usage {
    pub(crate) fn of(cluster: &Cluster) -> anyhow::Result<Self> {
        let pid = host::read_pid(&cluster.dir().join("ironclad.pid"))?;
        let field = |file: &str, name: &str| {
            let text = std::fs::read_to_string(format!("/proc/{pid}/{file}"))?;
            first_number(text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default())
        };

        Ok(Self {
            resident_mib: field("status", "VmRSS:")? / 1024.0,
            peak_mib: field("status", "VmHWM:")? / 1024.0,
            heap_mib: field("status", "RssAnon:")? / 1024.0,
            store_mib: disk_mib(&cluster.dir().join("store"))?,
            written_bytes: field("io", "write_bytes:")?,
            file_descriptors: std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as f64,
        })
    }
}

/// Returns the size of a directory, without the space in reserve and the file systems that are mounted in it.
pub(crate) fn disk_mib(dir: &std::path::Path) -> anyhow::Result<f64> {
    // `du` fails if a file disappears meanwhile, but still prints the total.
    let options = ["-skx", "--apparent-size", "--exclude=spare-space"];
    let output = std::process::Command::new("du").args(options).arg(dir).output()?;
    Ok(first_number(&String::from_utf8_lossy(&output.stdout))? / 1024.0)
}

fn first_number(text: &str) -> anyhow::Result<f64> {
    let word = text.split_whitespace().next().unwrap_or_default();
    word.parse().with_context(|| format!("expected a number in {text:?}"))
}

/// Prints one row of results.
pub(crate) fn report(measurement: &str, result: std::fmt::Arguments<'_>) {
    println!("{measurement:<62} {result}");
}

/// Prints a size before and after a scenario.
pub(crate) fn report_change(measurement: &str, before_mib: f64, after_mib: f64) {
    report(measurement, format_args!("{before_mib:.0} MiB -> {after_mib:.0} MiB"));
}

/// Prints the memory before and after a scenario. The heap is the steadier number, because the
/// kernel may drop pages of the binary at any time.
pub(crate) fn report_memory_change(scenario: &str, before: Usage, after: Usage) {
    report_change(&format!("{scenario}: memory"), before.resident_mib, after.resident_mib);
    report_change(&format!("{scenario}: heap"), before.heap_mib, after.heap_mib);
}
