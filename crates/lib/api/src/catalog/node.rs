//! Resource definitions for the `node.k8s.io` group.

use super::ResourceDef;
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] =
    &[ResourceDef::cluster(("node.k8s.io", "v1"), "RuntimeClass", "runtimeclasses")
        .create_on_update()
        .update_requires_resource_version()
        .columns("Name, Handler, Age", printers::node::print_runtime_class)
        .validator(validation::node::validate_runtime_class)
        .warnings(crate::warnings::runtime_class_warnings)];
