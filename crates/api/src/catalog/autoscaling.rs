//! Rows of autoscaling.

use super::{RW, Row};
use crate::conversion::autoscaling;
use crate::defaults::kinds;
use crate::{printers, validation};

const COLUMNS: &str = "Name, Reference, Targets, MinPods, MaxPods, Replicas, Age";

/// What both versions have in common.
const fn autoscaler(version: &'static str) -> Row {
    Row::namespaced(("autoscaling", version), "HorizontalPodAutoscaler", "horizontalpodautoscalers")
        .short(&["hpa"])
        .categories(&["all"])
        .sub(&[("status", "HorizontalPodAutoscaler", RW)])
        .status()
        .rules(validation::autoscaling::autoscaler)
        .status_rules(validation::autoscaling::autoscaler_status)
}

pub(super) const ROWS: &[Row] = &[
    autoscaler("v2")
        .columns(COLUMNS, printers::other_groups::autoscaler_v2)
        .defaults(kinds::autoscaler_v2),
    autoscaler("v1")
        .columns(COLUMNS, printers::other_groups::autoscaler_v1)
        .stored_as(("autoscaling", "v2"), autoscaling::to_v2, autoscaling::from_v2)
        .defaults(kinds::autoscaler_v1),
];
