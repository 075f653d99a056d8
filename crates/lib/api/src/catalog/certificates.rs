//! Resource definitions for the `certificates.k8s.io` group.

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::resource::NameRule;
use crate::strategy::kinds as strategy;
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[ResourceDef::cluster(
    ("certificates.k8s.io", "v1"),
    "CertificateSigningRequest",
    "certificatesigningrequests",
)
.short_names(&["csr"])
.name_rule(NameRule::PathSegment)
.subresources(&[
    ("approval", "CertificateSigningRequest", READ_WRITE_VERBS),
    ("status", "CertificateSigningRequest", READ_WRITE_VERBS),
])
.with_status()
.selectable(&[("spec.signerName", "")])
.columns(
    "Name, Age, SignerName, Requestor, RequestedDuration, Condition",
    printers::certificates::print_csr,
)
.validator(validation::certificates::validate_csr)
.status_validator(validation::certificates::validate_csr_status)
.on_update(strategy::prepare_csr_update)];
