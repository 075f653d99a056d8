//! The Service that reserves a pool address for the Ingresses.
//!
//! It competes like any other Service, so it takes no address that is in use. It outlasts the last
//! Ingress, because DNS records point at its address.

use client::ingress_ports::{NAME, NAMESPACE};
use client::{Cache, Key};
use ingress_verdict::reservation::is_address_reservation;
use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use crate::config::RoutingSettings;
use crate::writes::{Change, Write};

/// Returns the write that creates or deletes the Service, if one is due.
pub(super) fn write(
    core: &Cache,
    settings: &RoutingSettings,
    ingress_count: usize,
) -> Option<Write> {
    if let Some(service) = core.get::<Service>(NAMESPACE, NAME) {
        let is_obsolete = !settings.pool_address && is_address_reservation(&service);
        return is_obsolete.then(|| Write::delete(&*service));
    }
    if !settings.pool_address || ingress_count == 0 {
        return None;
    }

    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": NAMESPACE, "name": NAME},
        "spec": {
            "type": "LoadBalancer", "loadBalancerClass": "ironclad.io/pool",
            "allocateLoadBalancerNodePorts": false, "ipFamilyPolicy": "PreferDualStack",
            "ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}],
        },
    });
    Some(Write::new::<Service>(Key::new(NAMESPACE, NAME), Change::Create(service)))
}
