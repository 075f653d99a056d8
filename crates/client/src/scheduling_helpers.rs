//! Which nodes a pod allows: its node selector, its node affinity, its tolerations, its host ports. Pure.
//!
//! The scheduler asks it for pods that look for a node, the DaemonSet controller for nodes that may need a pod, and the
//! node agent for pods that came past the scheduler.

use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration,
};

/// Whether one of these tolerations covers a taint.
#[must_use]
pub fn tolerates(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|t| {
        let key = t.key.as_deref().unwrap_or_default();
        let effect = t.effect.as_deref().unwrap_or_default();
        (effect.is_empty() || effect == taint.effect)
            && (key.is_empty() || key == taint.key)
            && (t.operator.as_deref() == Some("Exists")
                || t.value.as_deref().unwrap_or_default()
                    == taint.value.as_deref().unwrap_or_default())
    })
}

/// Whether a label's value fulfils one requirement.
fn fulfils(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    let listed = value.is_some_and(|v| values.iter().any(|w| w == v));
    let number = |text: &str| text.parse::<i64>().ok();
    let bound = values.first().and_then(|v| number(v));
    match requirement.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => value.and_then(number).zip(bound).is_some_and(|(v, b)| v > b),
        "Lt" => value.and_then(number).zip(bound).is_some_and(|(v, b)| v < b),
        _ => false,
    }
}

/// Whether a node matches a term; an empty term matches none.
#[must_use]
pub fn term_matches(term: &NodeSelectorTerm, node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let label = |key: &str| labels.and_then(|l| l.get(key)).map(String::as_str);
    let field = |key: &str| match key {
        "metadata.name" => node.metadata.name.as_deref(),
        _ => None,
    };
    expressions.iter().all(|r| fulfils(r, label(&r.key)))
        && fields.iter().all(|r| fulfils(r, field(&r.key)))
}

/// Whether a node matches one of the terms.
#[must_use]
pub fn selector_matches(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| term_matches(term, node))
}

/// What the pod's affinity requires of its node.
#[must_use]
pub fn required(spec: &PodSpec) -> Option<&NodeSelector> {
    let affinity = spec.affinity.as_ref()?.node_affinity.as_ref()?;
    affinity.required_during_scheduling_ignored_during_execution.as_ref()
}

/// Whether the node is one that the pod's node selector and required affinity ask for.
#[must_use]
pub fn selected(spec: &PodSpec, node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let plain = spec.node_selector.iter().flatten();
    plain.into_iter().all(|(key, value)| labels.and_then(|l| l.get(key)) == Some(value))
        && required(spec).is_none_or(|selector| selector_matches(selector, node))
}

/// Host ports as address (empty: all), protocol and number.
pub type HostPort = (String, String, i32);

/// Whether one of the `wanted` host ports is among those in use.
pub fn ports_clash<'a>(wanted: &[HostPort], used: impl IntoIterator<Item = &'a HostPort>) -> bool {
    used.into_iter().any(|(a, p, n)| {
        wanted.iter().any(|(address, protocol, number)| {
            n == number && p == protocol && (a.is_empty() || address.is_empty() || a == address)
        })
    })
}
