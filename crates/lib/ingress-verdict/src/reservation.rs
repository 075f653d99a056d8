//! Recognizes the Service that reserves a pool address for the Ingresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use client::Cache;
use client::ingress_ports::{NAME, NAMESPACE};
use k8s_openapi::api::core::v1::Service;

/// Returns whether a Service only reserves the floating address of the Ingresses in a pool. The
/// proxies leave that address to the host that holds it.
#[must_use]
pub fn is_address_reservation(service: &Service) -> bool {
    service.metadata.namespace.as_deref() == Some(NAMESPACE)
        && service.metadata.name.as_deref() == Some(NAME)
        && service.spec.as_ref().is_some_and(|spec| spec.selector.is_none())
}

/// Returns the pool addresses that are reserved for the Ingresses. `cache` must have Services.
#[must_use]
pub fn pool_addresses(cache: &Cache) -> BTreeSet<IpAddr> {
    let service = cache.get::<Service>(NAMESPACE, NAME);
    let service = service.filter(|service| is_address_reservation(service));
    let balancer =
        service.as_ref().and_then(|service| service.status.as_ref()?.load_balancer.as_ref());
    let entries = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    entries.filter_map(|entry| entry.ip.as_ref()?.parse().ok()).collect()
}
