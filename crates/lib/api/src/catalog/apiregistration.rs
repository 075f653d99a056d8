//! Resource definitions for the `apiregistration.k8s.io` group.

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::NameRule;
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] =
    &[ResourceDef::cluster(("apiregistration.k8s.io", "v1"), "APIService", "apiservices")
        .categories(&["api-extensions"])
        .subresources(&[("status", "APIService", READ_WRITE_VERBS)])
        .with_status()
        .storage_prefix("apiregistration.k8s.io/apiservices")
        .columns("Name, Service, Available, Age", printers::apiregistration::print_api_service)
        .update_requires_resource_version()
        .name_rule(NameRule::PathSegment)
        .validator(validation::admissionregistration::webhook::validate_api_service)
        .status_validator(validation::admissionregistration::webhook::validate_api_service_status)
        .on_create(crate::strategy::kinds::prepare_api_service_create)
        .defaults(kinds::default_api_service)];
