//! Resource definitions for the `certificates.k8s.io` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::{NameRule, Strategy};
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
ResourceDef::cluster(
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
.status_validator(validation::certificates::validate_csr_status),
    ResourceDef::cluster(("certificates.k8s.io", "v1"), "ClusterTrustBundle", "clustertrustbundles")
        .name_rule(NameRule::PathSegment)
        .update_requires_resource_version()
        .selectable(&[("spec.signerName", "")])
        .columns("Name, SignerName", printers::certificates::print_trust_bundle)
        .validator(validation::trust_bundle::validate_trust_bundle),
    ResourceDef::namespaced(("certificates.k8s.io", "v1"), "PodCertificateRequest", "podcertificaterequests")
        .strategy(Strategy::RESET_METADATA_FOR_STATUS)
        .subresources(&[(Subresource::Status, "PodCertificateRequest", READ_WRITE_VERBS)])
        .with_status()
        .update_requires_resource_version()
        .selectable(&[("spec.nodeName", ""), ("spec.podName", ""), ("spec.signerName", "")])
        .columns(
            "Name, PodName, ServiceAccountName, NodeName, SignerName, State, UnverifiedUserAnnotations*",
            printers::certificates::print_pod_certificate_request,
        )
        .defaults(kinds::default_pod_certificate_request)
        .validator(validation::pod_certificate::validate_request)
        .status_validator(validation::pod_certificate::validate_request_status),
];
