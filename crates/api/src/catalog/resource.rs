//! Rows of dynamic resource allocation.

use super::{Generation, RW, Row};
use crate::defaults::kinds;
use crate::{printers, validation};

pub(super) const ROWS: &[Row] = &[
    Row::cluster(("resource.k8s.io", "v1"), "DeviceClass", "deviceclasses")
        .generation(Generation::Spec)
        .rules(validation::resource::claim::class)
        .columns("Name, Age", printers::core::aged),
    Row::namespaced(("resource.k8s.io", "v1"), "ResourceClaim", "resourceclaims")
        .sub(&[("status", "ResourceClaim", RW)])
        .status()
        .columns("Name, State, Age", printers::other_groups::resource_claim)
        .rules(validation::resource::claim::claim)
        .status_rules(validation::resource::claim::claim_status)
        .defaults(kinds::resource_claim),
    Row::namespaced(("resource.k8s.io", "v1"), "ResourceClaimTemplate", "resourceclaimtemplates")
        .rules(validation::resource::claim::claim_template)
        .columns("Name, Age", printers::core::aged)
        .defaults(kinds::resource_claim_template),
    Row::cluster(("resource.k8s.io", "v1"), "ResourceSlice", "resourceslices")
        .selectable(&[("spec.driver", ""), ("spec.nodeName", "")])
        .generation(Generation::Spec)
        .rules(validation::resource::slice::slice)
        .columns("Name, Node, Driver, Pool, Age", printers::other_groups::resource_slice),
];
