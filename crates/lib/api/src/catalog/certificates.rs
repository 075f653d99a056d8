//! Resource definitions for the `certificates.k8s.io` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::resource::NameRule;
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[ResourceDef::cluster(
    ("certificates.k8s.io", "v1"),
    "CertificateSigningRequest",
    "certificatesigningrequests",
)
.strategy(strategy::certificate_signing_request::STRATEGY)
.short_names(&["csr"])
.name_rule(NameRule::PathSegment)
.subresources(&[
    (Subresource::Approval, "CertificateSigningRequest", READ_WRITE_VERBS),
    (Subresource::Status, "CertificateSigningRequest", READ_WRITE_VERBS),
])
.with_status()
.selectable(&[("spec.signerName", "")])
.columns(
    "Name, Age, SignerName, Requestor, RequestedDuration, Condition",
    printers::certificates::print_csr,
)
.validator(validation::certificates::validate_csr)
.status_validator(validation::certificates::validate_csr_status)];
