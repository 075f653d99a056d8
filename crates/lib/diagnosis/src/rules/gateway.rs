//! Assesses the objects of the Gateway API, by the status that every implementation must write.

use k8s_openapi::api::core::v1::Service;
use serde::Deserialize;
use shell::command;

use super::{ingress, missing};
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, EvidenceSource, Finding, Health};
use crate::object::{Condition, GroupKind, Object, ObjectRef};
use crate::text;

pub(super) const GROUP: &str = "gateway.networking.k8s.io";

/// How long an object may lack a status before it needs attention.
const STATUS_GRACE_SECONDS: i64 = 10;

/// A `ParentReference` or a `BackendObjectReference`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    kind: String,
    namespace: Option<String>,
    name: String,
}

impl Reference {
    fn resolve(&self, group: &str, from: &Object) -> ObjectRef {
        let namespace = self.namespace.as_deref().unwrap_or(from.namespace());
        GroupKind::new(group, &self.kind).named(namespace, &self.name)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RouteRule {
    backend_refs: Vec<Reference>,
}

/// The status of one listener, or of an object with respect to one parent or ancestor.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PartialStatus {
    name: String,
    conditions: Vec<Condition>,
}

/// Returns the first condition that reports a problem, causes before their effects.
fn failure(conditions: &[Condition]) -> Option<&Condition> {
    let problems = [
        ("ResolvedRefs", "False"),
        ("Accepted", "False"),
        ("Programmed", "False"),
        ("PartiallyInvalid", "True"),
    ];
    problems.iter().find_map(|(type_, status)| {
        conditions.iter().find(|condition| condition.type_ == *type_ && condition.status == *status)
    })
}

fn condition_finding(this: &ObjectRef, subject: &str, condition: &Condition) -> Finding {
    let cause = format!("{subject} does not work: {}.", text::clause(&condition.message));
    Finding::new(&condition.reason, this, cause)
        .evidence(EvidenceSource::Status, [condition])
        .fix("Correct it, or the object that it names", command::edit(this))
}

/// Assesses a Gateway or a ListenerSet.
pub(super) fn assess_listeners(cluster: &CachedCluster, object: &Object) -> Assessment {
    let this = &object.reference;
    let class: String = object.field(&["spec", "gatewayClassName"]);
    let class = GroupKind::new(GROUP, "GatewayClass").named("", &class);
    if !class.name.is_empty() && cluster.get(&class).is_missing() {
        return Assessment::new("has no controller", [missing::not_found(cluster, &class)]);
    }

    // An ACME failure is the cause of the listener's missing certificate.
    let listeners: Vec<PartialStatus> = object.field(&["status", "listeners"]);
    let mut findings = ingress::controller_warnings(cluster, object);
    let mut working = 0;
    for listener in &listeners {
        match failure(&listener.conditions) {
            None => working += 1,
            Some(condition) if condition.reason == "Pending" => {}
            Some(condition) => {
                let subject = format!("The listener {:?} of {this}", listener.name);
                findings.push(condition_finding(this, &subject, condition));
            }
        }
    }

    let conditions = object.conditions();
    if let Some(condition) = failure(&conditions).filter(|_| findings.is_empty()) {
        let finding = condition_finding(this, &this.to_string(), condition);
        findings.extend(cluster.follow_all(&cluster.owned::<Service>(object).unwrap_or_default()));
        findings.push(finding.events(cluster.last_warning(object)));
    }

    if listeners.is_empty() && findings.is_empty() {
        return without_status(cluster, object);
    }

    let summary = format!("{working} of {} programmed", text::count(listeners.len(), "listener"));
    let ceiling = if working > 0 { Health::Degraded } else { Health::Failing };
    Assessment::new(summary, findings).at_most(ceiling)
}

/// Assesses a route of any kind, with its parents and its backends.
pub(super) fn assess_route(cluster: &CachedCluster, route: &Object) -> Assessment {
    let this = &route.reference;
    let statuses: Vec<PartialStatus> = route.field(&["status", "parents"]);
    let failures = statuses.iter().filter_map(|status| failure(&status.conditions));
    let mut findings: Vec<Finding> =
        failures.map(|condition| condition_finding(this, &this.to_string(), condition)).collect();
    findings.extend(ingress::controller_warnings(cluster, route));

    for parent in route.field::<Vec<Reference>>(&["spec", "parentRefs"]) {
        // A service mesh attaches routes to Services.
        let parent = parent.resolve(if parent.kind == "Service" { "" } else { GROUP }, route);
        if cluster.get(&parent).is_missing() {
            findings
                .push(missing::not_found(cluster, &parent).spec(format!("{this} attaches to it")));
        }
        findings.extend(cluster.follow(&parent));
    }

    findings.extend(backends(route).iter().flat_map(|service| cluster.follow(service)));

    if statuses.is_empty() && findings.is_empty() {
        return without_status(cluster, route);
    }
    let accepted = statuses.iter().filter(|status| failure(&status.conditions).is_none()).count();
    let summary = format!("served by {}", text::count(accepted, "Gateway"));
    Assessment::new(summary, crate::finding::merge(findings))
}

/// Returns the Services of each rule.
pub(super) fn backends(route: &Object) -> Vec<ObjectRef> {
    let rules: Vec<RouteRule> = route.field(&["spec", "rules"]);
    let backends = rules.iter().flat_map(|rule| &rule.backend_refs);
    backends
        .filter(|backend| backend.kind == "Service")
        .map(|service| service.resolve("", route))
        .collect()
}

/// Assesses a BackendTLSPolicy. It has a status only while a route uses its Service.
pub(super) fn assess_policy(_: &CachedCluster, policy: &Object) -> Assessment {
    let this = &policy.reference;
    let statuses: Vec<PartialStatus> = policy.field(&["status", "ancestors"]);
    let condition = statuses.iter().find_map(|status| failure(&status.conditions));
    let finding = condition.map(|condition| condition_finding(this, &this.to_string(), condition));
    Assessment::new(format!("applies to {}", text::count(statuses.len(), "Gateway")), finding)
}

fn without_status(cluster: &CachedCluster, object: &Object) -> Assessment {
    if cluster.is_younger_than(object, STATUS_GRACE_SECONDS) {
        return Assessment::progressing("waits for its controller");
    }

    let this = &object.reference;
    let finding =
        Finding::new("RouteNotServed", this, format!("No controller has accepted {this}."))
            .fix("Check the built-in controller, on a node", command!("sudo ironclad status"));
    Assessment::new("has no status", [finding])
}
