//! Resource definitions for the `apiregistration.k8s.io` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::NameRule;
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] =
    &[ResourceDef::cluster(("apiregistration.k8s.io", "v1"), "APIService", "apiservices")
        .strategy(strategy::api_service::STRATEGY)
        .categories(&["api-extensions"])
        .subresources(&[(Subresource::Status, "APIService", READ_WRITE_VERBS)])
        .with_status()
        .storage_prefix("apiregistration.k8s.io/apiservices")
        .columns("Name, Service, Available, Age", printers::apiregistration::print_api_service)
        .update_requires_resource_version()
        .name_rule(NameRule::PathSegment)
        .validator(validation::admissionregistration::webhook::validate_api_service)
        .status_validator(validation::admissionregistration::webhook::validate_api_service_status)
        .defaults(kinds::default_api_service)];
