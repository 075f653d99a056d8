//! Computes the status of a Gateway and of its ListenerSets, once their routes are attached.

use std::net::IpAddr;

use client::Key;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::listeners::{INSECURE_FALLBACK, Listener};
use super::managed::{AttachedSet, ManagedGateway};
use super::resources::{Gateway, ListenerSet};
use super::status::{self, Check, Conditions, Failure};
use crate::writes::Write;

/// The limit of the API.
const ADDRESSES_MAX: usize = 16;

/// Returns the status updates that a Gateway and its ListenerSets need.
pub(super) fn writes(gateway: &ManagedGateway<'_>, now: Timestamp) -> Vec<Write> {
    let sets = gateway.listener_sets.iter();
    let set_writes = sets.filter_map(|set| listener_set_write(gateway, set, now));
    set_writes.chain(gateway_write(gateway, now)).collect()
}

fn no_valid_listener() -> Failure {
    Failure::new("ListenersNotValid", "No listener is valid. Their conditions say why.")
}

/// Returns the listeners that the Gateway itself or one ListenerSet declares.
fn listeners_of<'g, 'a>(
    gateway: &'g ManagedGateway<'a>,
    kind: &str,
    object: &ObjectMeta,
) -> Vec<&'g Listener<'a>> {
    let key = Key::from_meta(object).to_string();
    let is_declared =
        |listener: &&Listener<'_>| listener.origin.kind == kind && *listener.origin.key == *key;
    gateway.listeners.iter().filter(is_declared).collect()
}

fn has_address(gateway: &ManagedGateway<'_>) -> Check {
    gateway.exposure.addresses.as_ref().map(drop).map_err(Failure::clone)
}

fn listener_statuses(
    gateway: &ManagedGateway<'_>,
    listeners: &[&Listener<'_>],
    object: &ObjectMeta,
    old: &Value,
    now: Timestamp,
) -> Vec<Value> {
    let status = |listener: &&Listener<'_>| {
        let has_port = match listener.socket {
            Some(socket) if socket.is_shared() => Ok(()),
            Some(_) => gateway.exposure.service.clone(),
            None => Err(Failure::new("Pending", "Its port is not assigned yet.")),
        };
        let reachable = has_address(gateway).and(has_port);
        listener.status(
            object,
            old,
            reachable.map_err(|failure| failure.with_reason("Pending")),
            now,
        )
    };
    listeners.iter().map(status).collect()
}

fn listener_set_acceptance(gateway: &ManagedGateway<'_>, set: &AttachedSet<'_>) -> Check {
    set.admission.clone()?;

    let listeners = listeners_of(gateway, "ListenerSet", &set.object.metadata);
    let has_valid = listeners.iter().any(|listener| listener.validity().is_ok());
    if has_valid { Ok(()) } else { Err(no_valid_listener()) }
}

fn listener_set_write(
    gateway: &ManagedGateway<'_>,
    set: &AttachedSet<'_>,
    now: Timestamp,
) -> Option<Write> {
    let ListenerSet { metadata, status: old, .. } = set.object;

    let accepted = listener_set_acceptance(gateway, set);
    let reachable = has_address(gateway).map_err(|failure| failure.with_reason("Pending"));
    let conditions = Conditions::new(metadata, old, now)
        .check("Accepted", &accepted)
        .check("Programmed", &accepted.and(reachable))
        .finish();

    let listeners = listeners_of(gateway, "ListenerSet", metadata);
    let listeners = listener_statuses(gateway, &listeners, metadata, old, now);
    let listeners = (!listeners.is_empty()).then_some(listeners);
    status::update(set.object, old, json!({"conditions": conditions, "listeners": listeners}))
}

fn gateway_write(gateway: &ManagedGateway<'_>, now: Timestamp) -> Option<Write> {
    let Gateway { metadata, spec, status: old } = gateway.object;
    let own = listeners_of(gateway, "Gateway", metadata);
    let accepted_listeners = own.iter().filter(|listener| listener.accepted.is_ok()).count();
    let sets = gateway.listener_sets.iter();
    let attached_sets = sets.filter(|set| listener_set_acceptance(gateway, set).is_ok()).count();

    let conditions = Conditions::new(metadata, old, now);
    let conditions = match &gateway.accepted {
        Ok(()) if accepted_listeners == 0 && attached_sets == 0 => {
            conditions.check::<()>("Accepted", &Err(no_valid_listener()))
        }
        Ok(()) if accepted_listeners < own.len() => {
            conditions.set("Accepted", true, "ListenersNotValid", "Some listeners are not valid.")
        }
        accepted => conditions.check("Accepted", accepted),
    };
    let conditions = conditions
        .check("Programmed", &programmed(gateway))
        .check("ResolvedRefs", &gateway.identity)
        .flag("InsecureFrontendValidationMode", insecure_validation(gateway.object).as_ref());

    let mut new = json!({
        "conditions": conditions.finish(),
        "addresses": addresses(gateway),
        "listeners": listener_statuses(gateway, &own, metadata, old, now),
    });

    // A CRD without ListenerSets drops this field.
    if spec.allowed_listeners.namespaces.from.is_some()
        || !gateway.listener_sets.is_empty()
        || !old["attachedListenerSets"].is_null()
    {
        new["attachedListenerSets"] = attached_sets.into();
    }
    status::update(gateway.object, old, new)
}

fn programmed(gateway: &ManagedGateway<'_>) -> Check {
    if gateway.listeners.iter().all(|listener| listener.validity().is_err()) {
        return Err(no_valid_listener().with_reason("Invalid"));
    }
    has_address(gateway)?;

    if gateway.listeners.iter().all(|listener| listener.scope.is_none()) {
        return Err(Failure::new("Pending", "Its ports are not assigned yet."));
    }
    Ok(())
}

/// Returns a warning if some port admits clients whose certificate is invalid.
fn insecure_validation(gateway: &Gateway) -> Option<Failure> {
    let frontend = &gateway.spec.tls.frontend;
    let settings = frontend.per_port.iter().map(|port| &port.tls).chain([&frontend.default]);
    let mut validations = settings.filter_map(|tls| tls.validation.as_ref());

    let is_insecure = validations.any(|validation| validation.mode == INSECURE_FALLBACK);
    is_insecure.then(|| Failure::new("ConfigurationChanged", "Clients need no valid certificate."))
}

/// Returns `status.addresses`, which is absent while there are none.
fn addresses(gateway: &ManagedGateway<'_>) -> Option<Vec<Value>> {
    let entry = |address: &String| {
        let kind = if address.parse::<IpAddr>().is_ok() { "IPAddress" } else { "Hostname" };
        json!({"type": kind, "value": address})
    };

    let addresses = gateway.exposure.addresses.iter().flatten().take(ADDRESSES_MAX);
    let entries = Vec::from_iter(addresses.map(entry));
    (!entries.is_empty()).then_some(entries)
}
