//! Resource definitions for `admissionregistration.k8s.io`.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::printers;
use crate::resource::{Generation, Strategy};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
    )
    .categories(&["api-extensions"])
    .update_requires_resource_version()
    .generation(Generation::Spec)
    .warnings(crate::warnings::admission_configuration_warnings)
    .columns(
        "Name, Mutations:integer, ParamKind, Age",
        printers::admissionregistration::print_admission_policy,
    )
    .validator(crate::validation::admissionregistration::policy::validate_mutating_policy)
    .defaults(kinds::default_admission_policy),
    ResourceDef::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
    )
    .categories(&["api-extensions"])
    .update_requires_resource_version()
    .generation(Generation::Spec)
    .warnings(crate::warnings::admission_configuration_warnings)
    .columns(
        "Name, PolicyName, ParamRef, Age",
        printers::admissionregistration::print_policy_binding,
    )
    .validator(crate::validation::admissionregistration::policy::validate_mutating_binding)
    .defaults(kinds::default_admission_policy_binding),
    ResourceDef::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
    )
    .categories(&["api-extensions"])
    .update_requires_resource_version()
    .generation(Generation::Spec)
    .warnings(crate::warnings::admission_configuration_warnings)
    .columns(
        "Name, Webhooks:integer, Age",
        printers::admissionregistration::print_webhook_configuration,
    )
    .validator(crate::validation::admissionregistration::webhook::validate_webhook_configuration)
    .defaults(kinds::default_mutating_webhooks),
    ResourceDef::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "ValidatingAdmissionPolicy",
        "validatingadmissionpolicies",
    )
    .strategy(Strategy::RESET_METADATA_FOR_STATUS)
    .categories(&["api-extensions"])
    .subresources(&[(Subresource::Status, "ValidatingAdmissionPolicy", READ_WRITE_VERBS)])
    .with_status()
    .update_requires_resource_version()
    .generation(Generation::Spec)
    .warnings(crate::warnings::admission_configuration_warnings)
    .columns(
        "Name, Validations:integer, ParamKind, Age",
        printers::admissionregistration::print_admission_policy,
    )
    .validator(crate::validation::admissionregistration::policy::validate_validating_policy)
    .status_validator(
        crate::validation::admissionregistration::policy::validate_validating_policy_status,
    )
    .defaults(kinds::default_admission_policy),
    ResourceDef::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
    )
    .categories(&["api-extensions"])
    .update_requires_resource_version()
    .generation(Generation::Spec)
    .warnings(crate::warnings::admission_configuration_warnings)
    .columns(
        "Name, PolicyName, ParamRef, Age",
        printers::admissionregistration::print_policy_binding,
    )
    .validator(crate::validation::admissionregistration::policy::validate_validating_binding)
    .defaults(kinds::default_admission_policy_binding),
    ResourceDef::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
    )
    .categories(&["api-extensions"])
    .update_requires_resource_version()
    .generation(Generation::Spec)
    .warnings(crate::warnings::admission_configuration_warnings)
    .columns(
        "Name, Webhooks:integer, Age",
        printers::admissionregistration::print_webhook_configuration,
    )
    .validator(crate::validation::admissionregistration::webhook::validate_webhook_configuration)
    .defaults(kinds::default_validating_webhooks),
];
