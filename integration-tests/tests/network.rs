//! Tests of Services, proxy modes and NetworkPolicy.

pub(crate) mod network_policy;
pub(crate) mod proxy_modes;
pub(crate) mod services;

use libtest_mimic::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [network_policy::trials(), proxy_modes::trials(), services::trials()]
        .into_iter()
        .flatten()
        .collect()
}
