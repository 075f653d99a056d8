//! Resource definitions for the `discovery.k8s.io` group.

use super::ResourceDef;
use crate::defaults::kinds;
use crate::resource::Generation;
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] =
    &[ResourceDef::namespaced(("discovery.k8s.io", "v1"), "EndpointSlice", "endpointslices")
        .generation(Generation::SpecAndLabels)
        .columns(
            "Name, AddressType, Ports, Endpoints, Age",
            printers::discovery::print_endpoint_slice,
        )
        .validator(validation::discovery::validate_endpoint_slice)
        .warnings(crate::warnings::endpoint_slice_warnings)
        .defaults(kinds::default_endpoint_slice)];
