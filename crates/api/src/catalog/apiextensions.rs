//! The row of custom resource definitions.

use super::{Generation, RW, Row};
use crate::defaults::kinds;
use crate::strategy::kinds as strategy;

pub(super) const ROWS: &[Row] = &[Row::cluster(
    ("apiextensions.k8s.io", "v1"),
    "CustomResourceDefinition",
    "customresourcedefinitions",
)
.short(&["crd", "crds"])
.categories(&["api-extensions"])
.sub(&[("status", "CustomResourceDefinition", RW)])
.status()
.prefix("apiextensions.k8s.io/customresourcedefinitions")
.generation(Generation::Spec)
.update_needs_version()
.rules(crate::validation::apiextensions::definition)
.status_rules(crate::validation::apiextensions::definition_status)
.on_create(strategy::definition_create)
.on_update(strategy::definition_update)
.defaults(kinds::custom_resource_definition)];
