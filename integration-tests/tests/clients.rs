//! Tests with real clients: kubectl, Helm, kube-rs, the Python client and the `ironclad` CLI.

pub(crate) mod client_access;
pub(crate) mod drain;
pub(crate) mod envtest;
pub(crate) mod grants;
pub(crate) mod grpc;
pub(crate) mod helm;
pub(crate) mod kube_rs;
pub(crate) mod kubectl;
pub(crate) mod python;
pub(crate) mod sandbox;
pub(crate) mod streaming;
pub(crate) mod subcommands;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [
        client_access::trials(),
        drain::trials(),
        envtest::trials(),
        grants::trials(),
        grpc::trials(),
        helm::trials(),
        kube_rs::trials(),
        kubectl::trials(),
        python::trials(),
        sandbox::trials(),
        streaming::trials(),
        subcommands::trials(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
