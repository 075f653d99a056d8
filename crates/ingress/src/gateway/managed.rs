//! The Gateways of this controller, each with its own listeners and those of its ListenerSets.

use std::collections::HashMap;
use std::sync::Arc;

use client::Key;
use daemon::net::tls::ClientIdentity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::class;
use super::listeners::{Listener, Protocol};
use super::references::References;
use super::resources::{GROUP, Gateway, ListenerSet, ListenerSpec, Reference};
use super::status::{Check, Failure};
use crate::ingresses::annotations::requests_acme;
use crate::routing::builder::TableBuilder;
use crate::routing::{Origin, PortProtocol, RuleScope, SocketId, TlsHost, TlsMode, hostname};

/// The listeners of a Gateway with its ListenerSets. Each is compared with all others.
const LISTENERS_MAX: usize = 2000;

/// The port on which a CA sends HTTP-01 challenges.
pub(super) const ACME_PORT: u16 = 80;

#[derive(Default)]
pub(super) struct Gateways<'a> {
    /// Oldest first.
    pub(super) all: Vec<ManagedGateway<'a>>,
    /// The position of each Gateway, and of each ListenerSet's Gateway, by kind and key.
    by_parent: HashMap<(String, Key), usize>,
}

pub(super) struct ManagedGateway<'a> {
    pub(super) object: &'a Gateway,
    pub(super) key: Key,
    pub(super) origin: Arc<Origin>,
    /// Whether its own fields can be used, apart from the listeners.
    pub(super) accepted: Check,
    /// Its client certificate for backends.
    pub(super) identity: Check<Option<ClientIdentity>>,
    /// Its own, and then those of its ListenerSets, in order of precedence.
    pub(super) listeners: Vec<Listener<'a>>,
    pub(super) listener_sets: Vec<AttachedSet<'a>>,
    pub(super) exposure: Exposure,
}

/// A ListenerSet that names a Gateway as its parent.
pub(super) struct AttachedSet<'a> {
    pub(super) object: &'a ListenerSet,
    /// Whether the Gateway has taken its listeners.
    pub(super) admission: Check,
}

/// How clients reach a Gateway.
pub(super) struct Exposure {
    /// The IP addresses and host names for its status.
    pub(super) addresses: Check<Vec<String>>,
    /// Whether its Service, if it needs one, has an address.
    pub(super) service: Check,
    /// The socket on which it gets HTTP-01 challenges.
    pub(super) acme_socket: Option<SocketId>,
}

impl Exposure {
    /// Returns that of a Gateway that is not served at all.
    pub(super) fn none(failure: Failure) -> Self {
        Self { addresses: Err(failure), service: Ok(()), acme_socket: None }
    }
}

impl<'a> Gateways<'a> {
    /// Returns the position of the Gateway that `parent` names, directly or through a ListenerSet.
    pub(super) fn position(&self, parent: &Reference, namespace: &str) -> Option<usize> {
        self.by_parent.get(&(parent.kind.clone(), parent.key(namespace))).copied()
    }

    pub(super) fn add(
        &mut self,
        object: &'a Gateway,
        class_acceptance: Check,
        references: &References<'_>,
        table: &mut TableBuilder,
    ) {
        let origin = Origin::of(object);
        let mut gateway = ManagedGateway {
            object,
            key: Key::from_meta(&object.metadata),
            origin: origin.clone(),
            accepted: acceptance(object).and(class_acceptance),
            identity: client_identity(object, &origin, references),
            listeners: Vec::new(),
            listener_sets: Vec::new(),
            exposure: Exposure::none(Failure::new("Invalid", "The Gateway is not accepted.")),
        };
        gateway.add_listeners(&object.spec.listeners, &object.metadata, &origin, references, table);

        self.by_parent.insert(("Gateway".to_owned(), gateway.key.clone()), self.all.len());
        self.all.push(gateway);
    }

    /// Adds a ListenerSet to its parent, if that is one of these Gateways.
    pub(super) fn add_listener_set(
        &mut self,
        set: &'a ListenerSet,
        references: &References<'_>,
        table: &mut TableBuilder,
    ) {
        let origin = Origin::of(set);
        let parent = &set.spec.parent_ref;
        if parent.group != GROUP || parent.kind != "Gateway" {
            return;
        }
        let Some(position) = self.position(parent, &origin.namespace) else { return };
        self.by_parent.insert(("ListenerSet".to_owned(), Key::from_meta(&set.metadata)), position);

        let gateway = &mut self.all[position];
        let admission = gateway.admit_listener_set(&origin.namespace, references);
        if admission.is_ok() {
            gateway.add_listeners(&set.spec.listeners, &set.metadata, &origin, references, table);
        }
        gateway.listener_sets.push(AttachedSet { object: set, admission });
    }
}

/// Checks the fields of a Gateway other than its listeners.
fn acceptance(gateway: &Gateway) -> Check {
    let spec = &gateway.spec;
    if let Some(address) = spec.addresses.iter().find(|address| address.kind != "IPAddress") {
        let message = format!("Addresses of the type {} are not implemented.", address.kind);
        return Err(Failure::new("UnsupportedAddress", message));
    }
    if spec.infrastructure.parameters_ref.is_some() {
        return Err(class::unsupported_parameters());
    }
    Ok(())
}

fn client_identity(
    gateway: &Gateway,
    origin: &Origin,
    references: &References<'_>,
) -> Check<Option<ClientIdentity>> {
    const INVALID: &str = "InvalidClientCertificateRef";
    let Some(target) = &gateway.spec.tls.backend.client_certificate_ref else { return Ok(None) };

    let key = references.resolve(origin, target, "Secret", INVALID)?;
    references.inputs.identity(&key).map(Some).map_err(|error| Failure::new(INVALID, error))
}

impl<'a> ManagedGateway<'a> {
    fn admit_listener_set(&self, namespace: &str, references: &References<'_>) -> Check {
        let allowed = &self.object.spec.allowed_listeners.namespaces;
        if !references.allows(allowed, "None", &self.key.namespace, namespace) {
            let message = "The Gateway's allowedListeners does not include this namespace.";
            return Err(Failure::new("NotAllowed", message));
        }
        if self.listeners.len() >= LISTENERS_MAX {
            let message = format!("The Gateway already has {LISTENERS_MAX} listeners.");
            return Err(Failure::new("NotAllowed", message));
        }
        if self.accepted.is_err() {
            return Err(Failure::new("ParentNotAccepted", "The Gateway is not accepted."));
        }
        Ok(())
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

    /// Opens the ports of the listeners that have a socket, so that routes can be added to them.
    pub(super) fn open_listeners(&mut self, table: &mut TableBuilder) {
        for position in 0..self.listeners.len() {
            let shadowed_by = self.more_specific_hostnames(&self.listeners[position]);
            open_listener(&mut self.listeners[position], shadowed_by, table);
        }

        if let Some(socket) = self.exposure.acme_socket {
            table.open_port(socket, PortProtocol::Http, ACME_PORT, &self.origin);
        }
    }

    /// Returns the host names on a listener's socket that take a part of its own.
    fn more_specific_hostnames(&self, listener: &Listener<'_>) -> Vec<String> {
        let own = &listener.spec.hostname;
        let neighbours = self.listeners.iter().filter(|other| other.socket == listener.socket);
        let hostnames = neighbours.map(|other| &other.spec.hostname);
        hostnames.filter(|other| *other != own && hostname::covers(own, other)).cloned().collect()
    }
}

fn open_listener(listener: &mut Listener<'_>, shadowed_by: Vec<String>, table: &mut TableBuilder) {
    let (Some(socket), Some(protocol)) = (listener.socket, listener.protocol) else { return };
    if socket.is_shared() {
        table.open_shared_ports();
    }
    table.open_port(socket, protocol.on_port(), listener.spec.port, &listener.origin);

    let Ok(certificates) = listener.certificates.clone() else { return };
    let origin = listener.origin.clone();
    let client_auth = listener.client_auth.clone();
    let scope = RuleScope { origin: origin.clone(), shadowed_by, client_auth: client_auth.clone() };
    listener.scope = Some(Arc::new(scope));

    if protocol == Protocol::Https {
        let hostname = listener.spec.hostname.clone();
        let host = TlsHost {
            hostname,
            origin,
            certificates,
            client_auth,
            mode: TlsMode::Https,
            accepts_default_certificate: false,
        };
        table.add_tls_host(socket, host.into());
    }
}
