//! Tests of persistent storage with a CSI driver.

pub(crate) mod csi;

use integration_tests::host::Trial;

/// Returns the tests of all submodules.
pub(crate) fn trials() -> Vec<Trial> {
    csi::trials()
}
