//! Compiles the Gateway API's objects to the routing table, and computes their status.
//!
//! A Gateway either shares the hosts' addresses with Ingresses, or has its own through a
//! [`service`]. On the hosts' addresses, only ports 80 and 443 are served directly.
//!
//! Specified by <https://gateway-api.sigs.k8s.io/reference/spec/>, version 1.6.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use client::{Cache, Key};
use daemon::net::tls::ClientIdentity;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

mod backend_tls;
mod listeners;
mod references;
pub(crate) mod resources;
mod routes;
mod rules;
mod service;
mod status;

use crate::config::GatewayAddresses;
use crate::ingresses::annotations::requests_acme;
use crate::ingresses::class::CLASS;
use crate::inputs::Inputs;
use crate::routing::builder::TableBuilder;
use crate::routing::ownership::{Claim, Holders};
use crate::routing::{Origin, PortProtocol, RuleScope, SocketId, TlsHost, TlsMode, hostname};
use crate::writes::{Change, Write};
use backend_tls::BackendPolicies;
use listeners::{INSECURE_FALLBACK, Listener, Protocol};
use references::{References, list};
use resources::{
    GROUP, GRPCRoute, Gateway, GatewayClass, HTTPRoute, ListenerSet, ListenerSpec, TCPRoute,
    TLSRoute, UDPRoute,
};
use routes::{Attacher, RouteObject};
use service::{GatewayPort, GatewayService};
use status::{Check, Conditions, Failure};

/// The `controllerName` of the GatewayClasses that this controller serves.
const CONTROLLER: &str = "ironclad.io/gateway";

/// The conformance suite runs the tests of these features. They must be sorted.
const SUPPORTED_FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute \
    GRPCRouteNamedRouteRule Gateway GatewayAddressEmpty GatewayBackendClientCertificate \
    GatewayFrontendClientCertificateValidation \
    GatewayFrontendClientCertificateValidationInsecureFallback GatewayHTTPListenerIsolation \
    GatewayHTTPSListenerDetectMisdirectedRequests GatewayInfrastructure GatewayPort8080 \
    GatewayStaticAddresses HTTPRoute HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode \
    HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket \
    HTTPRouteBackendRequestHeaderModification HTTPRouteBackendTimeout HTTPRouteCORS \
    HTTPRouteDestinationPortMatching HTTPRouteHostRewrite HTTPRouteMethodMatching \
    HTTPRouteNamedRouteRule HTTPRouteParentRefPort HTTPRoutePathRedirect HTTPRoutePathRewrite \
    HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror \
    HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout \
    HTTPRouteResponseHeaderModification HTTPRouteSchemeRedirect ListenerSet ReferenceGrant TCPRoute \
    TLSRoute TLSRouteModeMixed TLSRouteModeTerminate UDPRoute";

/// The listeners of a Gateway with its ListenerSets. Each is compared with all others.
const LISTENERS_MAX: usize = 2000;

/// The limit of the API.
const ADDRESSES_MAX: usize = 16;

/// The port on which a CA sends HTTP-01 challenges.
const ACME_PORT: GatewayPort = GatewayPort { number: 80, is_udp: false };

/// What the Gateways share.
pub(crate) struct Environment<'a> {
    /// Has the Gateway API's kinds that are installed, and Namespaces.
    pub(crate) cache: &'a Cache,
    pub(crate) inputs: &'a Inputs<'a>,
    /// All Services.
    pub(crate) services: &'a [Arc<Service>],
    /// The addresses at which clients reach the hosts' ports.
    pub(crate) host_addresses: &'a BTreeSet<IpAddr>,
    pub(crate) now: Timestamp,
}

/// The Gateways of this controller.
#[derive(Default)]
struct Gateways<'a> {
    all: Vec<ManagedGateway<'a>>,
    /// The position of each Gateway, and of each ListenerSet's Gateway, by kind and key.
    by_parent: HashMap<(String, Key), usize>,
}

struct ManagedGateway<'a> {
    object: &'a Gateway,
    key: Key,
    origin: Arc<Origin>,
    /// Whether its own fields can be used, apart from the listeners.
    accepted: Check,
    /// Its client certificate for backends.
    identity: Check<Option<ClientIdentity>>,
    /// Its own, and then those of its ListenerSets, in order of precedence.
    listeners: Vec<Listener<'a>>,
    listener_sets: Vec<(&'a ListenerSet, Check)>,
    addresses: Check<Vec<String>>,
    /// Whether its Service has an address.
    service_state: Check,
}

fn is_ours(class: &GatewayClass) -> bool {
    class.spec.controller_name == CONTROLLER
}

/// Returns whether any Gateway in `cache` has a class of this controller.
pub(crate) fn has_own_gateway(cache: &Cache) -> bool {
    let has_own_class = |gateway: &Arc<Gateway>| {
        cache
            .get::<GatewayClass>("", &gateway.spec.gateway_class_name)
            .is_some_and(|class| is_ours(&class))
    };
    cache.has_kind("GatewayClass") && list::<Gateway>(cache).iter().any(has_own_class)
}

fn class_acceptance(class: &GatewayClass) -> Check {
    match class.spec.parameters_ref {
        Some(_) => Err(Failure::new(
            "InvalidParameters",
            "The controller has no parameters. Remove parametersRef.",
        )),
        None => Ok(()),
    }
}

/// Returns the writes that create the GatewayClass `ironclad`, and that accept ours.
pub(crate) fn class_writes(cache: &Cache, now: Timestamp) -> Vec<Write> {
    let classes = list::<GatewayClass>(cache);
    let updates = classes.iter().filter(|class| is_ours(class)).filter_map(|class| {
        let conditions = Conditions::new(&class.metadata, &class.status, now)
            .check("Accepted", &class_acceptance(class));
        let conditions = conditions.finish();
        let features: Value =
            SUPPORTED_FEATURES.split(' ').map(|name| json!({"name": name})).collect();

        // An older CRD drops the features, which must not cause a write each time.
        let old_features = &class.status["supportedFeatures"];
        let is_current = class.status["conditions"] == conditions
            && (old_features.is_null() || *old_features == features);
        (!is_current).then(|| {
            Write::status(
                &**class,
                json!({"conditions": conditions, "supportedFeatures": features}),
            )
        })
    });

    let mut writes: Vec<Write> = updates.collect();
    if cache.has_kind("GatewayClass") && cache.get::<GatewayClass>("", CLASS).is_none() {
        let class = json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "GatewayClass",
            "metadata": {"name": CLASS}, "spec": {"controllerName": CONTROLLER},
        });
        writes.push(Write::new::<GatewayClass>(Key::new("", CLASS), Change::Create(class)));
    }
    writes
}

/// Adds this controller's Gateways and their routes to `table`, and returns the writes that bring
/// their Services and their status up to date.
pub(crate) fn compile(environment: &Environment<'_>, table: &mut TableBuilder) -> Vec<Write> {
    let Environment { cache, inputs, now, .. } = *environment;
    let references = References::new(cache, inputs);
    let objects = list::<Gateway>(cache);
    let listener_sets = list::<ListenerSet>(cache);

    let mut gateways = Gateways::default();
    for object in &objects {
        let class = cache.get::<GatewayClass>("", &object.spec.gateway_class_name);
        if let Some(class) = class.filter(|class| is_ours(class)) {
            let gateway = ManagedGateway::new(object, &class, &references, table);
            gateways
                .by_parent
                .insert(("Gateway".to_owned(), gateway.key.clone()), gateways.all.len());
            gateways.all.push(gateway);
        }
    }
    for set in &listener_sets {
        gateways.add_listener_set(set, &references, table);
    }

    let mut writes = Vec::new();
    let mut allocation = Allocation::default();
    for gateway in &mut gateways.all {
        gateway.reject_conflicts(&mut table.holders);
        writes.extend(gateway.assign_sockets(environment, &mut allocation, &mut table.holders));
        gateway.open_listeners(table, allocation.acme_socket.take());
    }
    let obsolete = environment.services.iter().filter(|existing| {
        service::is_managed(existing)
            && !allocation.services.contains(&Key::from_meta(&existing.metadata))
    });
    writes.extend(obsolete.map(|service| Write::delete(&**service)));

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
    writes.extend(gateways.all.iter().flat_map(|gateway| gateway.status_writes(now)));
    writes
}

/// What the older Gateways have taken.
#[derive(Default)]
struct Allocation<'a> {
    /// The host names on the hosts' ports, with their namespaces. The table settles conflicts between
    /// namespaces, as it does for Ingresses.
    shared: BTreeSet<(SocketId, &'a str, Arc<str>)>,
    /// The ports behind Services.
    sockets: BTreeSet<SocketId>,
    services: BTreeSet<Key>,
    /// The socket on which the last Gateway gets HTTP-01 challenges.
    acme_socket: Option<SocketId>,
}

impl<'a> Gateways<'a> {
    fn add_listener_set(
        &mut self,
        set: &'a ListenerSet,
        references: &References<'_>,
        table: &mut TableBuilder,
    ) {
        let origin = Origin::of(set);
        let parent = &set.spec.parent_ref;
        let position = self.by_parent.get(&("Gateway".to_owned(), parent.key(&origin.namespace)));
        let Some(&position) =
            position.filter(|_| parent.group == GROUP && parent.kind == "Gateway")
        else {
            return;
        };
        self.by_parent.insert(("ListenerSet".to_owned(), Key::from_meta(&set.metadata)), position);

        let gateway = &mut self.all[position];
        let allowed = &gateway.object.spec.allowed_listeners.namespaces;
        let admission =
            if !references.allows(allowed, "None", &gateway.key.namespace, &origin.namespace) {
                Err(Failure::new(
                    "NotAllowed",
                    "The Gateway's allowedListeners does not include this namespace.",
                ))
            } else if gateway.listeners.len() >= LISTENERS_MAX {
                Err(Failure::new(
                    "NotAllowed",
                    format!("The Gateway already has {LISTENERS_MAX} listeners."),
                ))
            } else if gateway.accepted.is_err() {
                Err(Failure::new("ParentNotAccepted", "The Gateway is not accepted."))
            } else {
                gateway.add_listeners(
                    &set.spec.listeners,
                    &set.metadata,
                    &origin,
                    references,
                    table,
                );
                Ok(())
            };
        gateway.listener_sets.push((set, admission));
    }
}

impl<'a> ManagedGateway<'a> {
    fn new(
        object: &'a Gateway,
        class: &GatewayClass,
        references: &References<'_>,
        table: &mut TableBuilder,
    ) -> Self {
        let spec = &object.spec;
        let origin = Origin::of(object);

        let mut accepted = class_acceptance(class);
        if spec.infrastructure.parameters_ref.is_some() {
            accepted = Err(Failure::new(
                "InvalidParameters",
                "The controller has no parameters. Remove parametersRef.",
            ));
        }
        if let Some(address) = spec.addresses.iter().find(|address| address.kind != "IPAddress") {
            let message = format!("Addresses of the type {} are not implemented.", address.kind);
            accepted = Err(Failure::new("UnsupportedAddress", message));
        }

        let identity = spec.tls.backend.client_certificate_ref.as_ref().map(|target| {
            const INVALID: &str = "InvalidClientCertificateRef";
            let key = references.resolve(&origin, target, "Secret", INVALID)?;
            references.inputs.identity(&key).map_err(|error| Failure::new(INVALID, error))
        });

        let mut gateway = Self {
            object,
            key: Key::from_meta(&object.metadata),
            origin: origin.clone(),
            accepted,
            identity: identity.transpose(),
            listeners: Vec::new(),
            listener_sets: Vec::new(),
            addresses: Err(Failure::new("Invalid", "The Gateway is not accepted.")),
            service_state: Ok(()),
        };
        gateway.add_listeners(&spec.listeners, &object.metadata, &origin, references, table);
        gateway
    }

    /// Adds the listeners of the Gateway itself or of a ListenerSet.
    fn add_listeners(
        &mut self,
        specs: &'a [ListenerSpec],
        metadata: &ObjectMeta,
        origin: &Arc<Origin>,
        references: &References<'_>,
        table: &mut TableBuilder,
    ) {
        let requests_acme = requests_acme(metadata.annotations.as_ref());
        for spec in specs {
            let mut listener = Listener::new(spec, origin, requests_acme, references, table);
            listener.validate_clients(&self.object.spec.tls.frontend, &self.origin, references);
            table.claim(&spec.hostname, origin);
            self.listeners.push(listener);
        }
    }

    /// Rejects the listeners that conflict with others. The Gateway's own come first, then those
    /// that are already served, and then those of the older ListenerSet.
    fn reject_conflicts(&mut self, holders: &mut Holders) {
        let claim = |Listener { spec, .. }: &Listener<'_>| {
            Claim::listener(&self.origin, &spec.protocol, spec.port, &spec.hostname)
        };
        let is_in_set = |listener: &Listener<'_>| !Arc::ptr_eq(&listener.origin, &self.origin);

        let mut order = Vec::new();
        for (position, listener) in self.listeners.iter().enumerate() {
            let is_new = is_in_set(listener)
                && !holders.has_held(&claim(listener), &listener.origin.namespace);
            order.push((is_new, position, Arc::as_ptr(&listener.origin)));
        }
        order.sort_unstable();

        // An earlier group wins a conflict. Among the remaining listeners of one group, none does.
        let mut earlier = Vec::new();
        for group in order.chunk_by(|(a_new, _, a), (b_new, _, b)| (a_new, a) == (b_new, b)) {
            let own = Vec::from_iter(group.iter().map(|(_, position, _)| *position));
            for rivals in [&earlier, &own] {
                let rivals = Vec::from_iter(
                    rivals
                        .iter()
                        .copied()
                        .filter(|index: &usize| self.listeners[*index].accepted.is_ok()),
                );
                for &position in &own {
                    let mut others = rivals.iter().filter(|other| **other != position);
                    let conflict = others.find_map(|other| {
                        self.listeners[position].conflict_with(&self.listeners[*other])
                    });
                    conflict
                        .into_iter()
                        .for_each(|conflict| self.listeners[position].reject(conflict));
                }
            }
            earlier.extend(own);
        }

        for listener in &self.listeners {
            if is_in_set(listener) && listener.accepted.is_ok() {
                holders.request(&claim(listener), &listener.origin);
            }
        }
    }

    /// Returns whether the Gateway is already served on the hosts' own ports. It then stays there when
    /// an address pool is added, because DNS records point there.
    fn is_established_on(&self, hosts: &BTreeSet<IpAddr>) -> bool {
        let addresses = status::items(&self.object.status["addresses"]).iter();
        let mut addresses = addresses.filter_map(|address| address["value"].as_str()?.parse().ok());
        addresses.any(|address| hosts.contains(&address))
            && self.object.spec.listeners.iter().all(|listener| [80, 443].contains(&listener.port))
    }

    /// Decides where each listener is served, and returns the writes for the Gateway's Service.
    fn assign_sockets(
        &mut self,
        environment: &Environment<'_>,
        allocation: &mut Allocation<'a>,
        holders: &mut Holders,
    ) -> Vec<Write> {
        if self.accepted.is_err() {
            return Vec::new();
        }

        let inputs = environment.inputs;
        let requested =
            self.object.spec.addresses.iter().filter_map(|address| address.value.parse().ok());
        let requested: Vec<IpAddr> = requested.collect();
        let has_own_address = inputs.settings.gateway_addresses == GatewayAddresses::LoadBalancer
            && !(requested.is_empty() && self.is_established_on(environment.host_addresses));
        let asks_for_hosts = !requested.is_empty()
            && requested.iter().all(|address| environment.host_addresses.contains(address));
        let is_on_hosts = !has_own_address || asks_for_hosts;

        let service = GatewayService::find(self.object, inputs);
        // Node ports that are far apart can lead to the same socket.
        let free_socket = |port| {
            service.socket(port).filter(|socket| {
                !allocation.sockets.contains(socket)
                    && !holders.was_foreign(&Claim::socket(*socket), &self.key.namespace)
            })
        };

        let mut ports = BTreeSet::new();
        for listener in self.listeners.iter_mut().filter(|listener| listener.accepted.is_ok()) {
            let spec: &'a ListenerSpec = listener.spec;
            let shared = match (spec.port, listener.protocol.map(Protocol::on_port)) {
                (80, Some(PortProtocol::Http)) if is_on_hosts => Some(SocketId::Http),
                (443, Some(PortProtocol::Tls)) if is_on_hosts => Some(SocketId::Https),
                _ => None,
            };

            match shared {
                Some(socket) if allocation.shared.insert((socket, &spec.hostname, listener.origin.namespace.clone())) => listener.socket = shared,
                Some(_) => listener.reject(Failure::new(
                    "HostnameConflict",
                    "An older Gateway of this namespace on the hosts' addresses has this port and host name. Use another host name, or an address pool.",
                )),
                None if is_on_hosts && has_own_address => listener.reject(Failure::new(
                    "PortUnavailable",
                    "The hosts' addresses offer only HTTP on port 80 and TLS on port 443.",
                )),
                None => {
                    let port = GatewayPort { number: spec.port, is_udp: listener.protocol == Some(Protocol::Udp) };
                    ports.insert(port);
                    listener.socket = free_socket(port);
                }
            }
        }

        if self.listeners.iter().any(|listener| listener.uses_acme && listener.accepted.is_ok()) {
            allocation.acme_socket = match is_on_hosts {
                true => Some(SocketId::Http),
                false => ports.insert(ACME_PORT).then(|| free_socket(ACME_PORT)).flatten(),
            };
        }

        let ports = BTreeMap::from_iter(ports.into_iter().map(|port| (port, free_socket(port))));
        for &socket in ports.values().flatten() {
            allocation.sockets.insert(socket);
            holders.request(&Claim::socket(socket), &self.origin);
        }

        let assigned = match is_on_hosts {
            true if asks_for_hosts => Ok(requested.iter().map(IpAddr::to_string).collect()),
            true => Ok(environment.host_addresses.iter().map(IpAddr::to_string).collect()),
            false => service.addresses(),
        };
        self.addresses = check_requested(assigned, &requested);
        if ports.is_empty() {
            return Vec::new();
        }

        self.service_state = service.addresses().map(drop);
        allocation.services.insert(service.key().clone());
        service.writes(&ports, requested.first().copied().filter(|_| !is_on_hosts), inputs)
    }

    /// Opens the ports of the valid listeners, so that routes can be added to them.
    fn open_listeners(&mut self, table: &mut TableBuilder, acme_socket: Option<SocketId>) {
        // A Gateway that asks for another address must not be served on the hosts' public ones.
        let is_misplaced =
            self.addresses.as_ref().is_err_and(|failure| failure.reason == "AddressNotUsable");
        let hostnames = Vec::from_iter(
            self.listeners
                .iter()
                .filter_map(|listener| Some((listener.socket?, listener.spec.hostname.as_str()))),
        );

        for listener in self.listeners.iter_mut().filter(|_| !is_misplaced) {
            let (Some(socket), Some(protocol)) = (listener.socket, listener.protocol) else {
                continue;
            };
            if socket.is_shared() {
                table.open_shared_ports();
            }
            table.open_port(socket, protocol.on_port(), listener.spec.port, &listener.origin);
            let Ok(certificates) = listener.certificates.clone() else { continue };

            let own = listener.spec.hostname.as_str();
            let more_specific = hostnames.iter().filter(|(other_socket, other)| {
                *other_socket == socket && *other != own && hostname::covers(own, other)
            });
            listener.scope = Some(Arc::new(RuleScope {
                origin: listener.origin.clone(),
                shadowed_by: more_specific.map(|(_, other)| (*other).to_owned()).collect(),
                client_auth: listener.client_auth.clone(),
            }));

            if protocol == Protocol::Https {
                let origin = listener.origin.clone();
                let client_auth = listener.client_auth.clone();
                let host = TlsHost {
                    hostname: own.to_owned(),
                    origin,
                    certificates,
                    client_auth,
                    mode: TlsMode::Https,
                };
                table.add_tls_host(socket, host);
            }
        }

        if let Some(socket) = acme_socket {
            table.open_port(socket, PortProtocol::Http, ACME_PORT.number, &self.origin);
        }
    }

    fn listeners_of(&self, kind: &str, key: &Key) -> Vec<&Listener<'a>> {
        let key = key.to_string();
        self.listeners
            .iter()
            .filter(|listener| listener.origin.kind == kind && *listener.origin.key == *key)
            .collect()
    }

    fn listener_statuses(
        &self,
        listeners: &[&Listener<'_>],
        metadata: &ObjectMeta,
        old: &Value,
        now: Timestamp,
    ) -> Value {
        let statuses = listeners.iter().map(|listener| {
            let reachable = match listener.socket {
                Some(socket) if socket.is_shared() => self.addresses.clone().map(drop),
                Some(_) => self.addresses.clone().and(self.service_state.clone()),
                None => self
                    .addresses
                    .clone()
                    .and(Err(Failure::new("Pending", "Its port is not assigned yet."))),
            };
            listener.status(
                metadata,
                old,
                reachable.map_err(|failure| Failure { reason: "Pending", ..failure }),
                now,
            )
        });
        statuses.collect()
    }

    /// Returns the status updates of the Gateway and its ListenerSets.
    fn status_writes(&self, now: Timestamp) -> Vec<Write> {
        let not_valid =
            || Failure::new("ListenersNotValid", "No listener is valid. Their conditions say why.");
        let mut writes = Vec::new();
        let mut attached_sets = 0;

        for (set, admission) in &self.listener_sets {
            let listeners = self.listeners_of("ListenerSet", &Key::from_meta(&set.metadata));
            let has_valid = listeners.iter().any(|listener| listener.validity().is_ok());
            let accepted = admission.clone().and(has_valid.then_some(()).ok_or_else(not_valid));
            attached_sets += usize::from(accepted.is_ok());

            let reachable =
                self.addresses.clone().map_err(|failure| Failure { reason: "Pending", ..failure });
            let conditions = Conditions::new(&set.metadata, &set.status, now)
                .check("Accepted", &accepted)
                .check("Programmed", &accepted.clone().and(reachable))
                .finish();
            let listeners = self.listener_statuses(&listeners, &set.metadata, &set.status, now);
            let listeners =
                if status::items(&listeners).is_empty() { Value::Null } else { listeners };
            writes.extend(status::update(
                *set,
                &set.status,
                json!({"conditions": conditions, "listeners": listeners}),
            ));
        }

        let Gateway { metadata, spec, status: old } = self.object;
        let own = self.listeners_of("Gateway", &self.key);
        let conditions = Conditions::new(metadata, old, now);
        let conditions =
            match (&self.accepted, own.iter().filter(|listener| listener.accepted.is_ok()).count())
            {
                (Ok(()), 0) if attached_sets == 0 => {
                    conditions.check::<()>("Accepted", &Err(not_valid()))
                }
                (Ok(()), count) if count < own.len() => conditions.set(
                    "Accepted",
                    true,
                    "ListenersNotValid",
                    "Some listeners are not valid.",
                ),
                (accepted, _) => conditions.check("Accepted", accepted),
            };

        let is_served = self.listeners.iter().any(|listener| listener.scope.is_some());
        let programmed = match self.listeners.iter().any(|listener| listener.validity().is_ok()) {
            true => self.addresses.clone().and(
                is_served
                    .then_some(())
                    .ok_or(Failure::new("Pending", "Its ports are not assigned yet.")),
            ),
            false => Err(Failure { reason: "Invalid", ..not_valid() }),
        };

        let frontend = &spec.tls.frontend;
        let validations = frontend.per_port.iter().map(|port| &port.tls).chain([&frontend.default]);
        let is_insecure = validations
            .filter_map(|tls| tls.validation.as_ref())
            .any(|validation| validation.mode == INSECURE_FALLBACK);
        let insecure = is_insecure
            .then(|| Failure::new("ConfigurationChanged", "Clients need no valid certificate."));
        let conditions = conditions
            .check("Programmed", &programmed)
            .check("ResolvedRefs", &self.identity)
            .flag("InsecureFrontendValidationMode", insecure.as_ref());

        let addresses = self.addresses.as_ref().ok().filter(|addresses| !addresses.is_empty()).map(
            |addresses| {
                let kind = |address: &str| {
                    if address.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" }
                };
                Vec::from_iter(
                    addresses
                        .iter()
                        .take(ADDRESSES_MAX)
                        .map(|address| json!({"type": kind(address), "value": address})),
                )
            },
        );
        let mut new = json!({
            "conditions": conditions.finish(), "addresses": addresses,
            "listeners": self.listener_statuses(&own, metadata, old, now),
        });

        // A CRD without ListenerSets drops this field.
        if spec.allowed_listeners.namespaces.from.is_some()
            || !self.listener_sets.is_empty()
            || !old["attachedListenerSets"].is_null()
        {
            new["attachedListenerSets"] = attached_sets.into();
        }
        writes.extend(status::update(self.object, old, new));
        writes
    }
}

/// Returns the `assigned` addresses if they include all that a Gateway has `requested`.
fn check_requested(assigned: Check<Vec<String>>, requested: &[IpAddr]) -> Check<Vec<String>> {
    let is_assigned = |address: &&IpAddr| {
        assigned.iter().flatten().any(|assigned_address| assigned_address.parse() == Ok(**address))
    };
    match requested.iter().find(|address| !is_assigned(address)) {
        None => assigned,
        Some(address) => {
            let message = format!(
                "{address} is neither a host's address, nor a free one of an address pool."
            );
            Err(Failure::new("AddressNotUsable", message))
        }
    }
}
