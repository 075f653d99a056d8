//! Rows of networking, discovery, certificates and API registration.

use super::{Generation, NameRule, RW, Row};
use crate::defaults::kinds;
use crate::strategy::kinds as strategy;
use crate::{printers, validation};

pub(super) const REGISTRATION: &[Row] =
    &[Row::cluster(("apiregistration.k8s.io", "v1"), "APIService", "apiservices")
        .categories(&["api-extensions"])
        .sub(&[("status", "APIService", RW)])
        .status()
        .prefix("apiregistration.k8s.io/apiservices")
        .columns("Name, Service, Available, Age", printers::other_groups::api_service)
        .update_needs_version()
        .names(NameRule::PathSegment)
        .rules(validation::admissionregistration::webhook::api_service)
        .status_rules(validation::admissionregistration::webhook::api_service_status)
        .defaults(kinds::api_service)];

pub(super) const CERTIFICATES: &[Row] = &[Row::cluster(
    ("certificates.k8s.io", "v1"),
    "CertificateSigningRequest",
    "certificatesigningrequests",
)
.short(&["csr"])
.names(NameRule::PathSegment)
.sub(&[("approval", "CertificateSigningRequest", RW), ("status", "CertificateSigningRequest", RW)])
.status()
.selectable(&[("spec.signerName", "")])
.columns(
    "Name, Age, SignerName, Requestor, RequestedDuration, Condition",
    printers::other_groups::signing_request,
)
.rules(validation::certificates::signing_request)
.status_rules(validation::certificates::signing_status)
.on_update(strategy::signing_request_update)];

pub(super) const ROWS: &[Row] = &[
    Row::cluster(("networking.k8s.io", "v1"), "IngressClass", "ingressclasses")
        .generation(Generation::Spec)
        .columns("Name, Controller, Parameters, Age", printers::other_groups::ingress_class)
        .rules(validation::networking::ingress::ingress_class)
        .defaults(kinds::ingress_class),
    Row::namespaced(("networking.k8s.io", "v1"), "Ingress", "ingresses")
        .short(&["ing"])
        .sub(&[("status", "Ingress", RW)])
        .status()
        .prefix("ingress")
        .generation(Generation::Spec)
        .columns("Name, Class, Hosts, Address, Ports, Age", printers::other_groups::ingress)
        .rules(validation::networking::ingress::ingress)
        .status_rules(validation::networking::ingress::status),
    Row::cluster(("networking.k8s.io", "v1"), "IPAddress", "ipaddresses")
        .short(&["ip"])
        .names(NameRule::Ip)
        .columns("Name, ParentRef", printers::other_groups::ip_address)
        .rules(validation::other_groups::ip_address),
    Row::namespaced(("networking.k8s.io", "v1"), "NetworkPolicy", "networkpolicies")
        .short(&["netpol"])
        .generation(Generation::Spec)
        .columns("Name, Pod-Selector, Age", printers::other_groups::network_policy)
        .rules(validation::other_groups::network_policy)
        .defaults(kinds::network_policy),
    Row::cluster(("networking.k8s.io", "v1"), "ServiceCIDR", "servicecidrs")
        .sub(&[("status", "ServiceCIDR", RW)])
        .status()
        .columns("Name, CIDRs, Age", printers::other_groups::service_cidr)
        .rules(validation::other_groups::service_cidr),
];

pub(super) const DISCOVERY: &[Row] =
    &[Row::namespaced(("discovery.k8s.io", "v1"), "EndpointSlice", "endpointslices")
        .generation(Generation::SpecAndLabels)
        .columns("Name, AddressType, Ports, Endpoints, Age", printers::other_groups::endpoint_slice)
        .rules(validation::other_groups::endpoint_slice)
        .warnings(crate::warnings::endpoint_slice)
        .defaults(kinds::endpoint_slice)];
