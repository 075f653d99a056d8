//! Resource definition for `apiextensions.k8s.io` (CustomResourceDefinition).

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::Generation;
use crate::strategy;

pub(super) const RESOURCES: &[ResourceDef] = &[ResourceDef::cluster(
    ("apiextensions.k8s.io", "v1"),
    "CustomResourceDefinition",
    "customresourcedefinitions",
)
.strategy(strategy::custom_resource_definition::STRATEGY)
.short_names(&["crd", "crds"])
.categories(&["api-extensions"])
.subresources(&[(Subresource::Status, "CustomResourceDefinition", READ_WRITE_VERBS)])
.with_status()
.storage_prefix("apiextensions.k8s.io/customresourcedefinitions")
.generation(Generation::Spec)
.update_requires_resource_version()
.validator(crate::validation::apiextensions::validate_crd)
.status_validator(crate::validation::apiextensions::validate_crd_status)
.warnings(crate::apiextensions::schema::format_warnings)
.defaults(kinds::default_crd)];
