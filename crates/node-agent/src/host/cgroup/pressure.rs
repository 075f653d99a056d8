//! Pressure stall information (PSI): how long tasks have waited for the CPU, memory and I/O.
//!
//! See `Documentation/accounting/psi.rst` in the kernel. Only the host and cgroups v2 have it.

use std::path::Path;

use serde::Serialize;

/// The waits of some or of all tasks. Upstream: `PSIData`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Stall {
    /// The total in microseconds.
    pub total: u64,
    /// The percentage of the last 10 seconds.
    pub avg10: f64,
    /// The percentage of the last minute.
    pub avg60: f64,
    /// The percentage of the last five minutes.
    pub avg300: f64,
}

/// The pressure on one resource. Upstream: `PSIStats`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct ResourcePressure {
    /// When at least one task has waited.
    pub some: Stall,
    /// When all tasks have waited.
    pub full: Stall,
}

/// The pressure on each of [`RESOURCES`], if the kernel accounts for it.
pub type Pressure = [Option<ResourcePressure>; 3];

/// The resources, as the kernel, cAdvisor and the Summary API name them.
pub const RESOURCES: [&str; 3] = ["cpu", "memory", "io"];

/// Reads the pressure on the whole host.
#[must_use]
pub fn of_host() -> Pressure {
    RESOURCES.map(|resource| read(&Path::new("/proc/pressure").join(resource)))
}

/// Reads the pressure on the cgroup whose directory is `dir`.
#[must_use]
pub fn of_cgroup(dir: &Path) -> Pressure {
    RESOURCES.map(|resource| read(&dir.join(format!("{resource}.pressure"))))
}

fn read(file: &Path) -> Option<ResourcePressure> {
    let text = std::fs::read_to_string(file).ok()?;

    // A line is `some avg10=0.12 avg60=0.05 avg300=0.01 total=1234`.
    let stall = |kind: &str| {
        let line = text.lines().find(|line| line.starts_with(kind))?;
        let field = |key: &str| line.split(' ').find_map(|field| field.strip_prefix(key));
        Some(Stall {
            total: field("total=")?.parse().ok()?,
            avg10: field("avg10=")?.parse().ok()?,
            avg60: field("avg60=")?.parse().ok()?,
            avg300: field("avg300=")?.parse().ok()?,
        })
    };
    // Before Linux 5.13, the CPU has no second line.
    Some(ResourcePressure { some: stall("some")?, full: stall("full").unwrap_or_default() })
}
