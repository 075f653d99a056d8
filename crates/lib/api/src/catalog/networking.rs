//! Resource definitions for the `networking.k8s.io` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::{Generation, NameRule, Strategy};
use crate::{printers, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::cluster(("networking.k8s.io", "v1"), "IngressClass", "ingressclasses")
        .generation(Generation::Spec)
        .columns("Name, Controller, Parameters, Age", printers::networking::print_ingress_class)
        .validator(validation::networking::ingress::validate_ingress_class)
        .defaults(kinds::default_ingress_class),
    ResourceDef::namespaced(("networking.k8s.io", "v1"), "Ingress", "ingresses")
        .short_names(&["ing"])
        .subresources(&[(Subresource::Status, "Ingress", READ_WRITE_VERBS)])
        .with_status()
        .storage_prefix("ingress")
        .generation(Generation::Spec)
        .columns("Name, Class, Hosts, Address, Ports, Age", printers::networking::print_ingress)
        .validator(validation::networking::ingress::validate_ingress)
        .warnings(crate::warnings::ingress_warnings)
        .status_validator(validation::networking::ingress::validate_ingress_status),
    ResourceDef::cluster(("networking.k8s.io", "v1"), "IPAddress", "ipaddresses")
        .short_names(&["ip"])
        .name_rule(NameRule::Ip)
        .columns("Name, ParentRef", printers::networking::print_ip_address)
        .validator(validation::networking::service_cidr::validate_ip_address),
    ResourceDef::namespaced(("networking.k8s.io", "v1"), "NetworkPolicy", "networkpolicies")
        .short_names(&["netpol"])
        .generation(Generation::Spec)
        .columns("Name, Pod-Selector, Age", printers::networking::print_network_policy)
        .validator(validation::networking::network_policy::validate_network_policy)
        .warnings(crate::warnings::network_policy_warnings)
        .defaults(kinds::default_network_policy),
    ResourceDef::cluster(("networking.k8s.io", "v1"), "ServiceCIDR", "servicecidrs")
        .strategy(Strategy::RESET_METADATA_FOR_STATUS)
        .subresources(&[(Subresource::Status, "ServiceCIDR", READ_WRITE_VERBS)])
        .with_status()
        .columns("Name, CIDRs, Age", printers::networking::print_service_cidr)
        .validator(validation::networking::service_cidr::validate_service_cidr),
];
