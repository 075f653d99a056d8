//! Resource definitions for the `coordination.k8s.io` group.

use super::ResourceDef;
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] =
    &[ResourceDef::namespaced(("coordination.k8s.io", "v1"), "Lease", "leases")
        .columns("Name, Holder, Age", printers::coordination::print_lease)
        .validator(validation::core::validate_lease)
        .create_on_update()
        .update_requires_resource_version()];
