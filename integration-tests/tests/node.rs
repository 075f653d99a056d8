//! Tests of the node agent with real containers.

pub(crate) mod allocatable;
pub(crate) mod apparmor_selinux;
pub(crate) mod cgroup2;
pub(crate) mod containerd_settings;
pub(crate) mod dra;
pub(crate) mod exec_orphans;
pub(crate) mod external_cri_cni;
pub(crate) mod pods;
pub(crate) mod pushed_images;
pub(crate) mod runtimes;
pub(crate) mod tenant_limits;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    [
        allocatable::trials(),
        apparmor_selinux::trials(),
        cgroup2::trials(),
        containerd_settings::trials(),
        dra::trials(),
        exec_orphans::trials(),
        external_cri_cni::trials(),
        pods::trials(),
        pushed_images::trials(),
        runtimes::trials(),
        tenant_limits::trials(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
