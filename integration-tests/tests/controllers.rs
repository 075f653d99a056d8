//! Tests of the workload controllers against a real API server.

pub(crate) mod daemonset_statefulset;
pub(crate) mod fault_injection;
pub(crate) mod stale_cache;
pub(crate) mod workloads;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [
        daemonset_statefulset::trials(),
        fault_injection::trials(),
        stale_cache::trials(),
        workloads::trials(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
