//! Pure helpers that match a pod against a node: node selector, node affinity, tolerations and host
//! ports.
//!
//! They are shared by the scheduler, the DaemonSet controller and the node agent's pod admission.
//!
//! Upstream: `k8s.io/component-helpers/scheduling/corev1`.

use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration,
};

/// Returns whether any of `tolerations` tolerates `taint`.
#[must_use]
pub fn tolerates(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|toleration| {
        let key = toleration.key.as_deref().unwrap_or_default();
        let effect = toleration.effect.as_deref().unwrap_or_default();
        (effect.is_empty() || effect == taint.effect)
            && (key.is_empty() || key == taint.key)
            && (toleration.operator.as_deref() == Some("Exists")
                || toleration.value.as_deref().unwrap_or_default()
                    == taint.value.as_deref().unwrap_or_default())
    })
}

/// Returns whether a label value satisfies a requirement. `None` means that the label is absent.
fn requirement_matches(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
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

/// Returns whether a node matches a term. An empty term matches no node.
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

    expressions.iter().all(|r| requirement_matches(r, label(&r.key)))
        && fields.iter().all(|r| requirement_matches(r, field(&r.key)))
}

/// Returns whether a node matches at least one term of the selector.
#[must_use]
pub fn selector_matches(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| term_matches(term, node))
}

/// Returns the pod's required node affinity, if it has one.
#[must_use]
pub fn required_node_affinity(spec: &PodSpec) -> Option<&NodeSelector> {
    let affinity = spec.affinity.as_ref()?.node_affinity.as_ref()?;
    affinity.required_during_scheduling_ignored_during_execution.as_ref()
}

/// Returns whether a node matches the pod's `nodeSelector` and required node affinity.
#[must_use]
pub fn matches_node_selector_and_affinity(spec: &PodSpec, node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let node_selector = spec.node_selector.iter().flatten();
    node_selector.into_iter().all(|(key, value)| labels.and_then(|l| l.get(key)) == Some(value))
        && required_node_affinity(spec).is_none_or(|selector| selector_matches(selector, node))
}

/// A host port as IP address (empty for all addresses), protocol and port number.
pub type HostPort = (String, String, i32);

/// Returns whether any of the `requested` host ports conflicts with one in use.
pub fn host_ports_conflict<'a>(
    requested: &[HostPort],
    used: impl IntoIterator<Item = &'a HostPort>,
) -> bool {
    used.into_iter().any(|(used_address, used_protocol, used_number)| {
        requested.iter().any(|(address, protocol, number)| {
            used_number == number
                && used_protocol == protocol
                && (used_address.is_empty() || address.is_empty() || used_address == address)
        })
    })
}
