//! Resource definitions for Dynamic Resource Allocation (`resource.k8s.io`).

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::{Generation, Strategy};
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::cluster(("resource.k8s.io", "v1"), "DeviceClass", "deviceclasses")
        .strategy(Strategy::RETURN_DELETED)
        .generation(Generation::Spec)
        .validator(validation::resource::claim::validate_device_class)
        .columns("Name, Age", printers::core::print_name_and_age),
    ResourceDef::cluster(("resource.k8s.io", "v1"), "DeviceTaintRule", "devicetaintrules")
        .strategy(strategy::device_taint_rule::STRATEGY)
        .subresources(&[(Subresource::Status, "DeviceTaintRule", READ_WRITE_VERBS)])
        .with_status()
        .update_requires_resource_version()
        .generation(Generation::Spec)
        .columns(
            "Name, Key, Value, Effect, TimeAdded, Age",
            printers::resource::print_device_taint_rule,
        )
        .validator(validation::resource::taint_rule::validate_rule)
        .status_validator(validation::resource::taint_rule::validate_rule_status),
    ResourceDef::namespaced(("resource.k8s.io", "v1"), "ResourceClaim", "resourceclaims")
        .strategy(strategy::resource_claim::STRATEGY)
        .subresources(&[(Subresource::Status, "ResourceClaim", READ_WRITE_VERBS)])
        .with_status()
        .columns("Name, State, Age", printers::resource::print_resource_claim)
        .validator(validation::resource::claim::validate_resource_claim)
        .status_validator(validation::resource::claim::validate_resource_claim_status)
        .defaults(kinds::default_resource_claim),
    ResourceDef::namespaced(
        ("resource.k8s.io", "v1"),
        "ResourceClaimTemplate",
        "resourceclaimtemplates",
    )
    .strategy(Strategy::RETURN_DELETED)
    .validator(validation::resource::claim::validate_resource_claim_template)
    .columns("Name, Age", printers::core::print_name_and_age)
    .defaults(kinds::default_resource_claim_template),
    ResourceDef::cluster(("resource.k8s.io", "v1"), "ResourceSlice", "resourceslices")
        .strategy(strategy::resource_slice::STRATEGY)
        .selectable(&[("spec.driver", ""), ("spec.nodeName", "")])
        .generation(Generation::Spec)
        .validator(validation::resource::slice::validate_resource_slice)
        .warnings(crate::warnings::resource_slice_warnings)
        .columns("Name, Node, Driver, Pool, Age", printers::resource::print_resource_slice),
];
