//! Rows of admission configuration.

use super::{Generation, RW, Row};
use crate::defaults::kinds;
use crate::printers;

pub(super) const ROWS: &[Row] = &[
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, Mutations:integer, ParamKind, Age", printers::other_groups::admission_policy)
    .rules(crate::validation::admissionregistration::policy::mutating_policy)
    .defaults(kinds::admission_policy),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, PolicyName, ParamRef, Age", printers::other_groups::policy_binding)
    .rules(crate::validation::admissionregistration::policy::mutating_binding)
    .defaults(kinds::admission_policy_binding),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, Webhooks:integer, Age", printers::other_groups::webhooks)
    .rules(crate::validation::admissionregistration::webhook::configuration)
    .defaults(kinds::mutating_webhooks),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "ValidatingAdmissionPolicy",
        "validatingadmissionpolicies",
    )
    .categories(&["api-extensions"])
    .sub(&[("status", "ValidatingAdmissionPolicy", RW)])
    .status()
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, Validations:integer, ParamKind, Age", printers::other_groups::admission_policy)
    .rules(crate::validation::admissionregistration::policy::validating_policy)
    .status_rules(crate::validation::admissionregistration::policy::validating_policy_status)
    .defaults(kinds::admission_policy),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, PolicyName, ParamRef, Age", printers::other_groups::policy_binding)
    .rules(crate::validation::admissionregistration::policy::validating_binding)
    .defaults(kinds::admission_policy_binding),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, Webhooks:integer, Age", printers::other_groups::webhooks)
    .rules(crate::validation::admissionregistration::webhook::configuration)
    .defaults(kinds::validating_webhooks),
];
