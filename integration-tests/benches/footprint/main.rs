//! `just bench-footprint`: disk writes, memory over time and memory per object.
//!
//! Without arguments it runs every scenario but the soak. Each scenario runs in its own process and
//! network namespace, which needs root. `docs/benchmarks.md` has the results.
#![allow(clippy::disallowed_methods)] // Benchmark code.

mod chart;
mod crds;
mod quiet;
mod scale;
mod soak;
mod usage;
mod workloads;

use std::process::{Child, Command};

use anyhow::{Context as _, bail, ensure};
use integration_tests::host;

const USAGE: &str = "usage: just bench-footprint [idle | rewrites | leases | crds | scale [NODES...] | soak MINUTES | soak-leak MINUTES CONFIG_MAPS_PER_MINUTE]";

/// These scenarios mostly wait, so they run at the same time.
const CONCURRENT_SCENARIOS: [&str; 4] = ["idle", "rewrites", "leases", "crds"];

const DEFAULT_NODE_COUNTS: [u32; 4] = [500, 1000, 2500, 5000];

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let Some((scenario, numbers)) = arguments.split_first() else { return run_all() };
    let numbers: Result<Vec<u32>, _> = numbers.iter().map(|number| number.parse()).collect();
    let numbers = numbers.context(USAGE)?;

    isolate_network()?;
    match (scenario.as_str(), numbers.as_slice()) {
        ("idle", []) => host::block_on(quiet::idle_writes()),
        ("rewrites", []) => host::block_on(quiet::after_rewrites()),
        ("leases", []) => host::block_on(quiet::after_lease_renewals()),
        ("crds", []) => host::block_on(crds::run()),
        ("scale", []) => host::block_on(scale::run(&DEFAULT_NODE_COUNTS)),
        ("scale", node_counts) => host::block_on(scale::run(node_counts)),
        ("soak", &[minutes]) => host::block_on(soak::run(minutes, None)),
        ("soak-leak", &[minutes, config_maps]) => {
            host::block_on(soak::run(minutes, Some(soak::InjectedLeak::new(config_maps))))
        }
        _ => bail!(USAGE),
    }
}

fn run_all() -> anyhow::Result<()> {
    eprintln!("Running {CONCURRENT_SCENARIOS:?} for 25 minutes, and then the large clusters.");

    let start = |scenario| Command::new(std::env::current_exe()?).arg(scenario).spawn();
    let succeeds = |child: std::io::Result<Child>| {
        child.and_then(|mut child| child.wait()).is_ok_and(|status| status.success())
    };

    let concurrent = CONCURRENT_SCENARIOS.map(start).map(succeeds);
    ensure!(succeeds(start("scale")) && !concurrent.contains(&false), "a scenario failed");
    Ok(())
}

/// Moves this process into a new network namespace. Call it before starting any thread.
fn isolate_network() -> anyhow::Result<()> {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET)
        .context("cannot create a network namespace. Run this benchmark as root")?;
    host::output("ip", &["link", "set", "lo", "up"])?;

    // With an address, the host prepares for others to join, as an ordinary one does.
    host::add_uplink("192.0.2.2", "192.0.2.1")
}
