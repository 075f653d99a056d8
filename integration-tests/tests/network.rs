//! Tests of Services, proxy modes and NetworkPolicy.

mod netlink;
pub(crate) mod network_policy;
pub(crate) mod proxy_modes;
pub(crate) mod services;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [netlink::trials(), network_policy::trials(), proxy_modes::trials(), services::trials()]
        .into_iter()
        .flatten()
        .collect()
}
