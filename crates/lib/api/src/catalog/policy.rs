//! Resource definitions for the `policy` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::resource::{Generation, NameRule};
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] =
    &[ResourceDef::namespaced(("policy", "v1"), "PodDisruptionBudget", "poddisruptionbudgets")
        .short_names(&["pdb"])
        .name_rule(NameRule::PathSegment)
        .subresources(&[(Subresource::Status, "PodDisruptionBudget", READ_WRITE_VERBS)])
        .with_status()
        .generation(Generation::Spec)
        .columns(
            "Name, Min Available, Max Unavailable, Allowed Disruptions:integer, Age",
            printers::policy::print_pdb,
        )
        .validator(validation::policy::validate_pdb)
        .status_validator(validation::policy::validate_pdb_status)
        .update_requires_resource_version()];
