//! Resource definition for `apiextensions.k8s.io` (CustomResourceDefinition).

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::Generation;
use crate::strategy::kinds as strategy;

pub(super) const RESOURCES: &[ResourceDef] = &[ResourceDef::cluster(
    ("apiextensions.k8s.io", "v1"),
    "CustomResourceDefinition",
    "customresourcedefinitions",
)
.short_names(&["crd", "crds"])
.categories(&["api-extensions"])
.subresources(&[("status", "CustomResourceDefinition", READ_WRITE_VERBS)])
.with_status()
.storage_prefix("apiextensions.k8s.io/customresourcedefinitions")
.generation(Generation::Spec)
.update_requires_resource_version()
.validator(crate::validation::apiextensions::validate_crd)
.status_validator(crate::validation::apiextensions::validate_crd_status)
.warnings(crate::apiextensions::schema::format_warnings)
.on_create(strategy::prepare_crd_create)
.on_update(strategy::prepare_crd_update)
.defaults(kinds::default_crd)];
