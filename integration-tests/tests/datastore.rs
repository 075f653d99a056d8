//! Tests of store members that run as separate processes.

pub(crate) mod chaos;
pub(crate) mod cluster;
pub(crate) mod etcd_differential;
pub(crate) mod http_endpoints;
pub(crate) mod import;
pub(crate) mod kube_apiserver_compat;
pub(crate) mod member_replace;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [
        chaos::trials(),
        cluster::trials(),
        etcd_differential::trials(),
        http_endpoints::trials(),
        import::trials(),
        kube_apiserver_compat::trials(),
        member_replace::trials(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
