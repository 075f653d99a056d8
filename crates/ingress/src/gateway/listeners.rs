//! Validates the listeners of a Gateway and of its ListenerSets.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::references::{Reasons, References};
use super::resources::{FrontendTls, GROUP, ListenerSpec};
use super::status::{Check, Conditions, Failure, items};
use crate::routing::builder::TableBuilder;
use crate::routing::tls::{Certificate, ClientAuth, ClientAuthMode, ClientAuthSettings};
use crate::routing::{Origin, PortProtocol, RuleScope, SocketId};

/// The validation mode in which a client gets in even without a valid certificate.
pub(super) const INSECURE_FALLBACK: &str = "AllowInsecureFallback";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Https,
    TlsTerminate,
    TlsPassthrough,
    Tcp,
    Udp,
}

impl Protocol {
    fn of(spec: &ListenerSpec) -> Option<Self> {
        Some(match spec.protocol.as_str() {
            "HTTP" => Self::Http,
            "HTTPS" => Self::Https,
            "TLS" if spec.tls.mode == "Passthrough" => Self::TlsPassthrough,
            "TLS" => Self::TlsTerminate,
            "TCP" => Self::Tcp,
            "UDP" => Self::Udp,
            _ => return None,
        })
    }

    fn route_kinds(self) -> &'static [&'static str] {
        match self {
            Self::Http | Self::Https => &["HTTPRoute", "GRPCRoute"],
            Self::TlsTerminate | Self::TlsPassthrough => &["TLSRoute"],
            Self::Tcp => &["TCPRoute"],
            Self::Udp => &["UDPRoute"],
        }
    }

    pub(super) fn on_port(self) -> PortProtocol {
        match self {
            Self::Http => PortProtocol::Http,
            Self::Https | Self::TlsTerminate | Self::TlsPassthrough => PortProtocol::Tls,
            Self::Tcp | Self::Udp => PortProtocol::Opaque,
        }
    }
}

pub(super) struct Listener<'a> {
    pub(super) spec: &'a ListenerSpec,
    /// Its Gateway or ListenerSet.
    pub(super) origin: Arc<Origin>,
    pub(super) protocol: Option<Protocol>,
    pub(super) route_kinds: Vec<&'static str>,
    pub(super) certificates: Check<Vec<Arc<Certificate>>>,
    pub(super) client_auth: Option<Arc<ClientAuth>>,
    pub(super) accepted: Check,
    /// Whether ACME is to fill its Secret.
    pub(super) uses_acme: bool,
    /// Where it is served, once its port is assigned.
    pub(super) socket: Option<SocketId>,
    /// Set together with `socket`.
    pub(super) scope: Option<Arc<RuleScope>>,
    pub(super) attached_routes: u32,
    resolved_refs: Check,
}

impl<'a> Listener<'a> {
    /// Resolves a listener's references. `requests_acme` applies to its Gateway or ListenerSet.
    pub(super) fn new(
        spec: &'a ListenerSpec,
        origin: &Arc<Origin>,
        requests_acme: bool,
        references: &References<'_>,
        table: &mut TableBuilder,
    ) -> Self {
        let protocol = Protocol::of(spec);
        let mut listener = Self {
            spec,
            origin: origin.clone(),
            protocol,
            route_kinds: protocol.map(Protocol::route_kinds).unwrap_or_default().to_vec(),
            certificates: Ok(Vec::new()),
            client_auth: None,
            accepted: Ok(()),
            uses_acme: false,
            socket: None,
            scope: None,
            attached_routes: 0,
            resolved_refs: Ok(()),
        };

        if protocol.is_none() {
            let message = format!("The protocol {} is not implemented.", spec.protocol);
            listener.reject(Failure::new("UnsupportedProtocol", message));
        }

        // The options of other controllers may restrict access.
        if let Some(option) = spec.tls.options.keys().next() {
            listener.reject(Failure::new(
                "UnsupportedValue",
                format!("The TLS option {option} is not implemented."),
            ));
        }

        if matches!(protocol, Some(Protocol::Https | Protocol::TlsTerminate)) {
            listener.load_certificates(requests_acme, references, table);
        }
        listener.restrict_route_kinds();
        listener
    }

    /// Keeps the first reason for not accepting the listener.
    pub(super) fn reject(&mut self, failure: Failure) {
        self.accepted = self.accepted.clone().and(Err(failure));
    }

    fn load_certificates(
        &mut self,
        requests_acme: bool,
        references: &References<'_>,
        table: &mut TableBuilder,
    ) {
        const INVALID: &str = "InvalidCertificateRef";

        let loaded = self.spec.tls.certificate_refs.iter().enumerate().map(|(index, target)| {
            let key = references.resolve(&self.origin, target, "Secret", INVALID)?;
            let certificate = references.inputs.certificate(&key);

            // A ReferenceGrant allows reading a Secret, not writing it.
            let is_writable = index == 0 && *key.namespace == *self.origin.namespace;
            let usage =
                table.use_certificate(key, &self.origin, certificate.as_ref().ok().cloned());
            if requests_acme && is_writable && !self.spec.hostname.is_empty() {
                usage.acme_hosts.insert(self.spec.hostname.clone());
                self.uses_acme = true;
            }
            certificate.map_err(|error| Failure::new(INVALID, error))
        });

        self.certificates = loaded.collect();
        if self.certificates.as_ref().is_ok_and(Vec::is_empty) {
            self.certificates = Err(Failure::new(INVALID, "The listener names no certificate."));
        }
        self.resolved_refs = self.certificates.clone().map(drop);
    }

    fn restrict_route_kinds(&mut self) {
        let wanted = &self.spec.allowed_routes.kinds;
        let unsupported = wanted.iter().find(|requested| {
            requested.group != GROUP || !self.route_kinds.contains(&&*requested.kind)
        });
        if let Some(kind) = unsupported {
            let message = format!(
                "A {} listener cannot have routes of the kind {}.",
                self.spec.protocol, kind.kind
            );
            self.resolved_refs =
                self.resolved_refs.clone().and(Err(Failure::new("InvalidRouteKinds", message)));
        }

        self.route_kinds.retain(|kind| {
            wanted.is_empty()
                || wanted
                    .iter()
                    .any(|requested| requested.group == GROUP && requested.kind == *kind)
        });
    }

    /// Sets up the validation of client certificates that `gateway` asks for on this port.
    pub(super) fn validate_clients(
        &mut self,
        tls: &FrontendTls,
        gateway: &Origin,
        references: &References<'_>,
    ) {
        let per_port = tls.per_port.iter().find(|entry| entry.port == self.spec.port);
        let Some(validation) = &per_port.map_or(&tls.default, |entry| &entry.tls).validation else {
            return;
        };
        if !matches!(self.protocol, Some(Protocol::Https | Protocol::TlsTerminate)) {
            return;
        }

        let reasons =
            Reasons { wrong_kind: "InvalidCACertificateKind", invalid: "InvalidCACertificateRef" };
        let (ca, resolved) =
            references.ca_bundles(gateway, &validation.ca_certificate_refs, reasons);
        self.resolved_refs = self.resolved_refs.clone().and(resolved);

        let mode = match validation.mode.as_str() {
            INSECURE_FALLBACK => ClientAuthMode::InsecureFallback,
            _ => ClientAuthMode::Required,
        };
        self.client_auth = references.inputs.client_auth(ClientAuthSettings {
            ca,
            depth_max: None,
            mode,
            forwards_certificate: true,
        });
        if self.client_auth.is_none() {
            self.reject(Failure::new(
                "NoValidCACertificate",
                "No CA for client certificates is valid.",
            ));
        }
    }

    /// Returns why this listener and `other` cannot both be served at one address.
    pub(super) fn conflict_with(&self, other: &Listener<'_>) -> Option<Failure> {
        let (own, others) = self.protocol.zip(other.protocol)?;
        let port = self.spec.port;
        if port != other.spec.port || (own == Protocol::Udp) != (others == Protocol::Udp) {
            return None;
        }

        if own.on_port() != others.on_port() || own.on_port() == PortProtocol::Opaque {
            let message = format!(
                "Another listener has port {port}, with the protocol {}.",
                other.spec.protocol
            );
            return Some(Failure::new("ProtocolConflict", message));
        }
        let message = format!("Another listener has port {port} and the same host name.");
        (self.spec.hostname == other.spec.hostname)
            .then(|| Failure::new("HostnameConflict", message))
    }

    /// Returns whether the listener can serve traffic once it has an address.
    pub(super) fn validity(&self) -> Check {
        self.accepted.clone()?;
        self.certificates
            .clone()
            .map(drop)
            .map_err(|failure| Failure { reason: "Invalid", ..failure })
    }

    /// Returns the listener's entry in the status of `object`, which was `old`.
    pub(super) fn status(
        &self,
        object: &ObjectMeta,
        old: &Value,
        reachable: Check,
        now: Timestamp,
    ) -> Value {
        let old = items(&old["listeners"])
            .iter()
            .find(|status| status["name"] == self.spec.name.as_str());
        let conflict =
            self.accepted.as_ref().err().filter(|failure| failure.reason.ends_with("Conflict"));
        let conditions = Conditions::new(object, old.unwrap_or(&Value::Null), now)
            .check("Accepted", &self.accepted)
            .check("ResolvedRefs", &self.resolved_refs)
            .check("Programmed", &self.validity().and(reachable))
            .flag("Conflicted", conflict)
            .finish();

        let kinds = self.route_kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind}));
        json!({
            "name": self.spec.name, "attachedRoutes": self.attached_routes,
            "supportedKinds": Vec::from_iter(kinds), "conditions": conditions,
        })
    }
}
