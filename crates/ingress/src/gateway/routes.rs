//! Attaches routes to the listeners of their parents, and reports the outcome in their status.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::client::Object;
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use serde_json::{Value, json};
use well_known::annotations::NORMALIZE_PATH;

use super::backend_tls::BackendPolicies;
use super::listeners::{Listener, Protocol};
use super::managed::Gateways;
use super::references::References;
use super::resources::{CONTROLLER, GROUP, Reference, RouteSpec};
use super::rules::{CompiledRule, RuleCompiler};
use super::status::{self, Check, Conditions, Failure};
use crate::routing::builder::TableBuilder;
use crate::routing::{Origin, Rule, TlsHost, TlsMode, hostname};
use crate::writes::Write;

/// A route of any kind.
pub(super) struct RouteObject<'a, T> {
    pub(super) object: &'a T,
    pub(super) spec: &'a RouteSpec,
    pub(super) status: &'a Value,
}

/// What attaching routes reads and changes.
pub(super) struct Attacher<'a, 'g> {
    pub(super) gateways: &'a mut Gateways<'g>,
    pub(super) references: &'a References<'a>,
    pub(super) policies: &'a BackendPolicies,
    pub(super) table: &'a mut TableBuilder,
    pub(super) now: Timestamp,
}

impl Attacher<'_, '_> {
    /// Attaches a route to those of its parents that are ours. Routes must come oldest first.
    pub(super) fn attach<T: Object>(&mut self, route: &RouteObject<'_, T>) -> Option<Write> {
        let origin = Origin::of(route.object);
        let metadata = route.object.metadata();
        let old = &route.status["parents"];

        let mut attached = BTreeSet::new();
        let mut entries = Vec::new();
        for parent in route.spec.parent_refs.iter().filter(|parent| parent.group == GROUP) {
            let Some(position) = self.gateways.position(parent, &origin.namespace) else {
                continue;
            };
            let gateway = &mut self.gateways.all[position];

            let mut compiler = RuleCompiler {
                origin: &origin,
                keeps_raw_path: NORMALIZE_PATH.is_disabled(metadata),
                gateway: &gateway.key,
                identity: &gateway.identity,
                references: self.references,
                policies: self.policies,
                resolved_refs: Ok(()),
                unsupported: None,
            };
            let rules: Vec<CompiledRule> =
                route.spec.rules.iter().map(|rule| compiler.compile(rule)).collect();
            let RuleCompiler { resolved_refs, mut unsupported, .. } = compiler;

            let mut selected =
                select_listeners(&gateway.listeners, parent, &origin, route.spec, self.references);
            if rules.iter().all(|rule| rule.matches.is_empty())
                && let Some(failure) = unsupported.take()
            {
                selected = selected.and(Err(failure));
            }

            for &index in selected.iter().flatten() {
                // Two parentRefs may select the same listener.
                if attached.insert((position, index)) {
                    gateway.listeners[index].attached_routes += 1;
                    program(&gateway.listeners[index], route.spec, &rules, self.table);
                }
            }

            let reference = parent_reference(parent);
            let conditions = Conditions::new(
                metadata,
                status::own_entry(old, "parentRef", &reference),
                self.now,
            )
            .check("Accepted", &selected)
            .check("ResolvedRefs", &resolved_refs)
            .flag("PartiallyInvalid", if selected.is_ok() { unsupported.as_ref() } else { None })
            .finish();
            entries.push(json!({"parentRef": reference, "controllerName": CONTROLLER, "conditions": conditions}));
        }

        let parents = status::replace_own_entries(old, entries)?;
        Some(Write::status(route.object, json!({"parents": parents})))
    }
}

/// Returns a `parentRef` as it is written in the spec.
fn parent_reference(parent: &Reference) -> Value {
    let fields = json!({
        "group": parent.group, "kind": parent.kind, "namespace": parent.namespace, "name": parent.name,
        "sectionName": parent.section_name, "port": parent.port,
    });
    let fields = fields.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    Value::Object(fields.map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// Returns the positions of the listeners that a route attaches to through `parent`.
fn select_listeners(
    listeners: &[Listener<'_>],
    parent: &Reference,
    route: &Origin,
    spec: &RouteSpec,
    references: &References<'_>,
) -> Check<Vec<usize>> {
    let parent_key = parent.key(&route.namespace).to_string();
    let mut selected: Vec<usize> = (0..listeners.len()).collect();
    let mut narrow = |keeps: &dyn Fn(&Listener<'_>) -> bool, reason, problem: &str| {
        selected.retain(|index| keeps(&listeners[*index]));
        let message = format!("No listener of {} {:?} {problem}.", parent.kind, parent.name);
        if selected.is_empty() { Err(Failure::new(reason, message)) } else { Ok(()) }
    };

    let is_named = |listener: &Listener<'_>| {
        listener.origin.kind == parent.kind
            && *listener.origin.key == *parent_key
            && parent.section_name.as_ref().is_none_or(|name| *name == listener.spec.name)
            && parent.port.is_none_or(|port| port == i32::from(listener.spec.port))
    };
    narrow(&is_named, "NoMatchingParent", "has this name and port")?;

    let is_allowed = |listener: &Listener<'_>| {
        listener.route_kinds.contains(&route.kind)
            && references.allows(
                &listener.spec.allowed_routes.namespaces,
                "Same",
                &listener.origin.namespace,
                &route.namespace,
            )
    };
    narrow(
        &is_allowed,
        "NotAllowedByListeners",
        "allows routes of this kind and namespace in its allowedRoutes",
    )?;

    let has_host = |listener: &Listener<'_>| !hostnames(listener, spec).is_empty();
    narrow(&has_host, "NoMatchingListenerHostname", "serves one of the route's host names")?;
    Ok(selected)
}

/// Returns the host name patterns that both a listener and a route match.
fn hostnames<'a>(listener: &Listener<'a>, route: &'a RouteSpec) -> BTreeSet<&'a str> {
    let own = listener.spec.hostname.as_str();
    if route.hostnames.is_empty() {
        return [own].into();
    }
    route.hostnames.iter().filter_map(|name| hostname::intersection(own, name)).collect_set()
}

/// Adds a route's rules to the table, if the listener is served.
fn program(
    listener: &Listener<'_>,
    spec: &RouteSpec,
    rules: &[CompiledRule],
    table: &mut TableBuilder,
) {
    let (Some(socket), Some(scope), Some(protocol), Some(first)) =
        (listener.socket, &listener.scope, listener.protocol, rules.first())
    else {
        return;
    };

    let tls_host = |hostname: &str, mode| TlsHost {
        hostname: hostname.to_owned(),
        accepts_default_certificate: false,
        origin: listener.origin.clone(),
        certificates: listener.certificates.clone().unwrap_or_default(),
        client_auth: listener.client_auth.clone(),
        mode,
    };

    for hostname in hostnames(listener, spec) {
        // A more specific listener gets this host's traffic, and decides who may route it.
        if scope.shadowed_by.iter().any(|other| hostname::covers(other, hostname)) {
            continue;
        }

        match protocol {
            Protocol::Tcp | Protocol::Udp => table.add_stream(socket, first.route.clone()),
            Protocol::TlsPassthrough => table.add_tls_host(
                socket,
                tls_host(hostname, TlsMode::Passthrough(first.route.clone())).into(),
            ),
            Protocol::TlsTerminate => table.add_tls_host(
                socket,
                tls_host(hostname, TlsMode::Terminate(first.route.clone())).into(),
            ),
            Protocol::Http | Protocol::Https => {
                for CompiledRule { matches, route } in rules {
                    for (path, conditions) in matches.iter().cloned() {
                        let rule = Rule {
                            path,
                            conditions,
                            scope: scope.clone(),
                            route: route.clone(),
                            is_widened: false,
                        };
                        if !table.add_rule(socket, hostname.into(), Arc::new(rule)) {
                            return;
                        }
                    }
                }
            }
        }
    }
}
