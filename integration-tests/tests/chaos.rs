//! Tests that kill daemons, fill disks or cut the power while the cluster works.

pub(crate) mod detached;
pub(crate) mod disk_full;
pub(crate) mod node;
pub(crate) mod power_cut;
pub(crate) mod restart;
pub(crate) mod rollout;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [
        detached::trials(),
        disk_full::trials(),
        node::trials(),
        power_cut::trials(),
        restart::trials(),
        rollout::trials(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
