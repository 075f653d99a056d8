//! Tests with real clients: kubectl, Helm, the Python client and the `ironclad` CLI.

pub(crate) mod client_access;
pub(crate) mod helm;
pub(crate) mod kubectl;
pub(crate) mod python;
pub(crate) mod streaming;
pub(crate) mod subcommands;

use libtest_mimic::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [
        client_access::trials(),
        helm::trials(),
        kubectl::trials(),
        python::trials(),
        streaming::trials(),
        subcommands::trials(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
