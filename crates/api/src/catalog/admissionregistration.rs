//! Rows of admission configuration.

use super::{Generation, RW, Row};
use crate::columns;
use crate::defaults::kinds;

pub(super) const ROWS: &[Row] = &[
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, Mutations:integer, ParamKind, Age", columns::groups::admission_policy)
    .rules(crate::rules::admission::mutating_policy)
    .defaults(kinds::admission_policy),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, PolicyName, ParamRef, Age", columns::groups::policy_binding)
    .rules(crate::rules::admission::mutating_binding)
    .defaults(kinds::admission_policy_binding),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, Webhooks:integer, Age", columns::groups::webhooks)
    .rules(crate::rules::webhooks::configuration)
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
    .columns("Name, Validations:integer, ParamKind, Age", columns::groups::admission_policy)
    .rules(crate::rules::admission::validating_policy)
    .status_rules(crate::rules::admission::validating_policy_status)
    .defaults(kinds::admission_policy),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, PolicyName, ParamRef, Age", columns::groups::policy_binding)
    .rules(crate::rules::admission::validating_binding)
    .defaults(kinds::admission_policy_binding),
    Row::cluster(
        ("admissionregistration.k8s.io", "v1"),
        "ValidatingWebhookConfiguration",
        "validatingwebhookconfigurations",
    )
    .categories(&["api-extensions"])
    .update_needs_version()
    .generation(Generation::Spec)
    .columns("Name, Webhooks:integer, Age", columns::groups::webhooks)
    .rules(crate::rules::webhooks::configuration)
    .defaults(kinds::validating_webhooks),
];
