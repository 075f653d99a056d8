//! Resource definitions for the `scheduling.k8s.io` group.

use super::ResourceDef;
use crate::defaults::kinds;
use crate::resource::Generation;
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] =
    &[ResourceDef::cluster(("scheduling.k8s.io", "v1"), "PriorityClass", "priorityclasses")
        .short_names(&["pc"])
        .generation(Generation::Constant)
        .columns(
            "Name, Value:integer, Global-Default:boolean, Age, PreemptionPolicy",
            printers::scheduling::print_priority_class,
        )
        .validator(validation::scheduling::validate_priority_class)
        .defaults(kinds::default_priority_class)];
