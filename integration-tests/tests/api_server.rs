//! Tests of API servers that run as separate processes.

pub(crate) mod former_crds;
pub(crate) mod ha;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod large_objects;
pub(crate) mod proxy_subresource;
pub(crate) mod restored_store;
pub(crate) mod undecodable_values;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [
        former_crds::trials(),
        ha::trials(),
        health::trials(),
        history::trials(),
        large_objects::trials(),
        proxy_subresource::trials(),
        restored_store::trials(),
        undecodable_values::trials(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
