//! Compiles the Gateway API's objects to the routing table, and computes their status.
//!
//! [`compile`] takes these steps, each in its own module:
//!
//! 1. `managed` collects this controller's Gateways, with their `listeners` and ListenerSets.
//! 2. `conflicts` rejects the listeners that one address cannot serve together.
//! 3. `placement` puts each Gateway on the hosts' addresses, or behind a `service` of its own.
//! 4. `routes` attaches the routes, whose `rules` become those of the table.
//! 5. `gateway_status` reports the outcome.
//!
//! Specified by <https://gateway-api.sigs.k8s.io/reference/spec/>, version 1.6.

use std::sync::Arc;

use client::{Cache, Key};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;

mod backend_tls;
mod class;
mod conflicts;
mod gateway_status;
mod listeners;
mod managed;
mod placement;
mod references;
pub(crate) mod resources;
mod routes;
mod rules;
mod service;
mod status;

use crate::inputs::Inputs;
use crate::inputs::addresses::HostAddresses;
use crate::routing::builder::TableBuilder;
use crate::writes::Write;
use backend_tls::BackendPolicies;
pub(crate) use class::{class_writes, has_own_gateway};
use managed::Gateways;
use placement::Placer;
use references::{References, list};
use resources::{GRPCRoute, Gateway, HTTPRoute, ListenerSet, TCPRoute, TLSRoute, UDPRoute};
use routes::{Attacher, RouteObject};

/// What the Gateways share.
pub(crate) struct Environment<'a> {
    /// Has the Gateway API's kinds that are installed, and Namespaces.
    pub(crate) cache: &'a Cache,
    pub(crate) inputs: &'a Inputs<'a>,
    /// All Services.
    pub(crate) services: &'a [Arc<Service>],
    /// The addresses at which clients reach the hosts' ports.
    pub(crate) host_addresses: &'a HostAddresses,
    pub(crate) now: Timestamp,
}

/// Adds this controller's Gateways and their routes to `table`, and returns the writes that bring
/// their Services and their status up to date.
pub(crate) fn compile(environment: &Environment<'_>, table: &mut TableBuilder) -> Vec<Write> {
    let Environment { cache, inputs, services, host_addresses, now } = *environment;
    let references = References::new(cache, inputs);
    let objects = list::<Gateway>(cache);
    let listener_sets = list::<ListenerSet>(cache);

    let mut gateways = Gateways::default();
    for object in &objects {
        if let Some(class) = class::own_class_of(object, cache) {
            gateways.add(object, class::acceptance(&class), &references, table);
        }
    }
    for set in &listener_sets {
        gateways.add_listener_set(set, &references, table);
    }

    // An older Gateway gets the first choice of ports and host names.
    let mut writes = Vec::new();
    let mut placer = Placer::new(inputs, host_addresses);
    for gateway in &mut gateways.all {
        conflicts::reject(&mut gateway.listeners, &gateway.origin, &mut table.holders);
        writes.extend(placer.place(gateway, &mut table.holders));
        gateway.open_listeners(table);
    }

    for existing in services.iter().filter(|existing| service::is_managed(existing)) {
        if !placer.needs_service(&Key::from_meta(&existing.metadata)) {
            writes.push(Write::delete(&**existing));
        }
    }

    let policies = BackendPolicies::new(list(cache));
    let mut attacher = Attacher {
        gateways: &mut gateways,
        references: &references,
        policies: &policies,
        table,
        now,
    };
    macro_rules! attach {
        ($($kind:ty),*) => {$(
            for route in list::<$kind>(cache) {
                let route = RouteObject { object: &*route, spec: &route.spec, status: &route.status };
                writes.extend(attacher.attach(&route));
            }
        )*};
    }
    attach!(HTTPRoute, GRPCRoute, TLSRoute, TCPRoute, UDPRoute);

    writes.extend(policies.writes(&references, now));
    writes.extend(gateways.all.iter().flat_map(|gateway| gateway_status::writes(gateway, now)));
    writes
}
