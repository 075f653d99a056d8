//! Resource definitions for the `networking`, `discovery`, `certificates` and `apiregistration`
//! groups.

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::{Generation, NameRule};
use crate::strategy::kinds as strategy;
use crate::{printers, validation};

pub(super) const API_REGISTRATION: &[ResourceDef] =
    &[ResourceDef::cluster(("apiregistration.k8s.io", "v1"), "APIService", "apiservices")
        .categories(&["api-extensions"])
        .subresources(&[("status", "APIService", READ_WRITE_VERBS)])
        .with_status()
        .storage_prefix("apiregistration.k8s.io/apiservices")
        .columns("Name, Service, Available, Age", printers::other_groups::print_api_service)
        .update_requires_resource_version()
        .name_rule(NameRule::PathSegment)
        .validator(validation::admissionregistration::webhook::validate_api_service)
        .status_validator(validation::admissionregistration::webhook::validate_api_service_status)
        .defaults(kinds::default_api_service)];

pub(super) const CERTIFICATES: &[ResourceDef] = &[ResourceDef::cluster(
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
    printers::other_groups::print_csr,
)
.validator(validation::certificates::validate_csr)
.status_validator(validation::certificates::validate_csr_status)
.on_update(strategy::prepare_csr_update)];

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::cluster(("networking.k8s.io", "v1"), "IngressClass", "ingressclasses")
        .generation(Generation::Spec)
        .columns("Name, Controller, Parameters, Age", printers::other_groups::print_ingress_class)
        .validator(validation::networking::ingress::validate_ingress_class)
        .defaults(kinds::default_ingress_class),
    ResourceDef::namespaced(("networking.k8s.io", "v1"), "Ingress", "ingresses")
        .short_names(&["ing"])
        .subresources(&[("status", "Ingress", READ_WRITE_VERBS)])
        .with_status()
        .storage_prefix("ingress")
        .generation(Generation::Spec)
        .columns("Name, Class, Hosts, Address, Ports, Age", printers::other_groups::print_ingress)
        .validator(validation::networking::ingress::validate_ingress)
        .status_validator(validation::networking::ingress::validate_ingress_status),
    ResourceDef::cluster(("networking.k8s.io", "v1"), "IPAddress", "ipaddresses")
        .short_names(&["ip"])
        .name_rule(NameRule::Ip)
        .columns("Name, ParentRef", printers::other_groups::print_ip_address)
        .validator(validation::other_groups::validate_ip_address),
    ResourceDef::namespaced(("networking.k8s.io", "v1"), "NetworkPolicy", "networkpolicies")
        .short_names(&["netpol"])
        .generation(Generation::Spec)
        .columns("Name, Pod-Selector, Age", printers::other_groups::print_network_policy)
        .validator(validation::other_groups::validate_network_policy)
        .defaults(kinds::default_network_policy),
    ResourceDef::cluster(("networking.k8s.io", "v1"), "ServiceCIDR", "servicecidrs")
        .subresources(&[("status", "ServiceCIDR", READ_WRITE_VERBS)])
        .with_status()
        .columns("Name, CIDRs, Age", printers::other_groups::print_service_cidr)
        .validator(validation::other_groups::validate_service_cidr),
];

pub(super) const DISCOVERY: &[ResourceDef] =
    &[ResourceDef::namespaced(("discovery.k8s.io", "v1"), "EndpointSlice", "endpointslices")
        .generation(Generation::SpecAndLabels)
        .columns(
            "Name, AddressType, Ports, Endpoints, Age",
            printers::other_groups::print_endpoint_slice,
        )
        .validator(validation::other_groups::validate_endpoint_slice)
        .warnings(crate::warnings::endpoint_slice_warnings)
        .defaults(kinds::default_endpoint_slice)];
