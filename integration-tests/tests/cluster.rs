//! Tests of the cluster lifecycle: start, join, install, leave and purge.

pub(crate) mod admin_certificate;
pub(crate) mod api_vip;
pub(crate) mod backup;
pub(crate) mod certificates;
pub(crate) mod compose;
pub(crate) mod data_dir;
pub(crate) mod doctor;
pub(crate) mod install;
pub(crate) mod manifests;
pub(crate) mod membership;
pub(crate) mod migrate;
pub(crate) mod monitoring;
pub(crate) mod multi_node;
pub(crate) mod multi_process;
pub(crate) mod node_credentials;
pub(crate) mod old_data;
pub(crate) mod packaging;
pub(crate) mod problems;
pub(crate) mod purge;
pub(crate) mod recovery_drills;
pub(crate) mod revocations;
pub(crate) mod rolling_upgrade;
pub(crate) mod secrets_encrypt;
pub(crate) mod settings;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [
        backup::trials(),
        api_vip::trials(),
        certificates::trials(),
        compose::trials(),
        data_dir::trials(),
        doctor::trials(),
        install::trials(),
        manifests::trials(),
        membership::trials(),
        migrate::trials(),
        monitoring::trials(),
        multi_node::trials(),
        multi_process::trials(),
        node_credentials::trials(),
        old_data::trials(),
        packaging::trials(),
        problems::trials(),
        purge::trials(),
        recovery_drills::trials(),
        revocations::trials(),
        rolling_upgrade::trials(),
        secrets_encrypt::trials(),
        settings::trials(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
