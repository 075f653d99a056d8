//! Resource definitions for the `flowcontrol.apiserver.k8s.io` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::{Generation, Strategy};
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::cluster(("flowcontrol.apiserver.k8s.io", "v1"), "FlowSchema", "flowschemas")
        .strategy(Strategy::KEEP_METADATA_FOR_STATUS)
        .subresources(&[(Subresource::Status, "FlowSchema", READ_WRITE_VERBS)])
        .with_status()
        .generation(Generation::Spec)
        .columns(
            "Name, PriorityLevel, MatchingPrecedence, DistinguisherMethod, Age, MissingPL",
            printers::flowcontrol::print_flow_schema,
        )
        .validator(validation::flowcontrol::validate_flow_schema)
        .status_validator(validation::flowcontrol::validate_flow_control_status)
        .defaults(kinds::default_flow_schema),
    ResourceDef::cluster(
        ("flowcontrol.apiserver.k8s.io", "v1"),
        "PriorityLevelConfiguration",
        "prioritylevelconfigurations",
    )
    .strategy(Strategy::KEEP_METADATA_FOR_STATUS)
    .subresources(&[(Subresource::Status, "PriorityLevelConfiguration", READ_WRITE_VERBS)])
    .with_status()
    .generation(Generation::Spec)
    .columns(
        "Name, Type, NominalConcurrencyShares, Queues, HandSize, QueueLengthLimit, Age",
        printers::flowcontrol::print_priority_level,
    )
    .validator(validation::flowcontrol::validate_priority_level)
    .status_validator(validation::flowcontrol::validate_flow_control_status)
    .defaults(kinds::default_priority_level),
];
