//! Resource definitions for the `autoscaling` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::conversion::autoscaling;
use crate::defaults::kinds;
use crate::resource::Generation;
use crate::{printers, validation};

const COLUMNS: &str = "Name, Reference, Targets, MinPods, MaxPods, Replicas, Age";

/// Returns the part of the HorizontalPodAutoscaler definition that v1 and v2 share.
const fn hpa_definition(version: &'static str) -> ResourceDef {
    ResourceDef::namespaced(
        ("autoscaling", version),
        "HorizontalPodAutoscaler",
        "horizontalpodautoscalers",
    )
    .short_names(&["hpa"])
    .categories(&["all"])
    .subresources(&[(Subresource::Status, "HorizontalPodAutoscaler", READ_WRITE_VERBS)])
    .with_status()
    .generation(Generation::Spec)
    .validator(validation::autoscaling::validate_hpa)
    .status_validator(validation::autoscaling::validate_hpa_status)
}

pub(super) const RESOURCES: &[ResourceDef] = &[
    hpa_definition("v2")
        .columns(COLUMNS, printers::autoscaling::print_hpa_v2)
        .defaults(kinds::default_hpa_v2),
    hpa_definition("v1")
        .columns(COLUMNS, printers::autoscaling::print_hpa_v1)
        .stored_as(("autoscaling", "v2"), autoscaling::to_v2, autoscaling::from_v2)
        .defaults(kinds::default_hpa_v1),
];
