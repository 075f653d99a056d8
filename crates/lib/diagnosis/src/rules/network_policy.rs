//! Evaluates NetworkPolicies for single connections.
//!
//! [`component_helpers::network_policy`] defines what a policy allows. As in the proxy, traffic between
//! a pod and its own node always passes, and selectors never match a pod on the host's network.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;

use component_helpers::network_policy::{
    Direction, Rule, block_contains, isolates, rules, selects_pod,
};
use k8s_openapi::api::core::v1::{Namespace, Pod, PodIP, PodSpec, ServicePort};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;
use well_known::ingress_nodes;
use well_known::labels::TRAFFIC_FROM;

use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, EvidenceSource, Finding, Fix, Health};
use crate::object::{GroupKind, Labels, Object, ObjectRef, selector_matches};
use crate::rules::ports::protocol;
use crate::rules::template::{TemplateOwner, stable_labels};
use crate::rules::{selector, sockets};
use crate::text;

const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Maximum number of rules that a finding describes.
const MAX_RULES_SHOWN: usize = 5;

/// A NetworkPolicy that isolates a pod.
struct Policy {
    reference: ObjectRef,
    spec: NetworkPolicySpec,
}

/// Returns those of `policies` that isolate `pod`.
fn isolating(policies: &[Rc<Object>], direction: Direction, pod: &Object) -> Vec<Policy> {
    let parse =
        |policy: &Rc<Object>| Policy { reference: policy.reference.clone(), spec: policy.spec() };
    let labels = Some(&pod.metadata.labels);
    let select = |only_of_copy: bool| {
        let is_of_copy = |policy: &Rc<Object>| {
            policy.metadata.labels.contains_key(well_known::labels::ISOLATES_COPY)
        };
        let candidates = policies.iter().filter(|policy| !only_of_copy || is_of_copy(policy));
        Vec::from_iter(
            candidates.map(parse).filter(|policy| isolates(&policy.spec, direction, labels)),
        )
    };

    let of_copy = select(true);
    if of_copy.is_empty() { select(false) } else { of_copy }
}

/// One end of a connection.
pub(crate) struct Peer {
    identity: Identity,
    /// `None` if the client has no address of the endpoint's family.
    address: Option<IpAddr>,
    pub(crate) node: Option<String>,
}

enum Identity {
    Pod(Rc<Object>),
    /// A pod on the host's network, or an endpoint that is not a pod.
    Host,
    Unreadable,
}

impl Identity {
    fn of(pod: Rc<Object>) -> Self {
        if pod.field(&["spec", "hostNetwork"]) { Self::Host } else { Self::Pod(pod) }
    }
}

impl Peer {
    pub(crate) fn client(pod: &Rc<Object>, destination: IpAddr) -> Self {
        let addresses: Vec<PodIP> = pod.field(&["status", "podIPs"]);
        let mut addresses =
            addresses.iter().filter_map(|address| address.ip.parse::<IpAddr>().ok());

        Self {
            identity: Identity::of(pod.clone()),
            address: addresses.find(|address| address.is_ipv4() == destination.is_ipv4()),
            node: pod.field(&["spec", "nodeName"]),
        }
    }

    pub(crate) fn endpoint(
        cluster: &CachedCluster,
        pod: Option<&ObjectRef>,
        address: IpAddr,
        node: Option<String>,
    ) -> Self {
        let identity = match pod {
            Some(pod) => cluster.get(pod).found().map_or(Identity::Unreadable, Identity::of),
            None => Identity::Host,
        };
        Self { identity, address: Some(address), node }
    }

    fn pod(&self) -> Option<&Object> {
        match &self.identity {
            Identity::Pod(pod) => Some(pod),
            Identity::Host | Identity::Unreadable => None,
        }
    }

    fn address_text(&self) -> String {
        self.address.map(|address| address.to_string()).unwrap_or_default()
    }
}

/// A connection to one endpoint, after the proxy has translated the Service's address.
pub(crate) struct Flow {
    pub(crate) source: Peer,
    pub(crate) destination: Peer,
    pub(crate) port: i32,
    pub(crate) protocol: String,
}

impl Flow {
    pub(crate) fn endpoint(&self) -> String {
        match self.destination.address {
            Some(IpAddr::V6(address)) => format!("[{address}]:{}", self.port),
            _ => format!("{}:{}", self.destination.address_text(), self.port),
        }
    }

    /// Returns the end whose policies apply in this direction.
    fn subject(&self, direction: Direction) -> &Peer {
        if direction == Direction::Egress { &self.source } else { &self.destination }
    }

    fn remote(&self, direction: Direction) -> &Peer {
        if direction == Direction::Egress { &self.destination } else { &self.source }
    }
}

enum Verdict {
    /// Passes, for this reason.
    Allowed(String),
    Blocked(Box<Finding>),
    Unknown,
}

/// Evaluates one direction for the flows to all endpoints.
pub(crate) fn check(cluster: &CachedCluster, direction: Direction, flows: &[Flow]) -> Assessment {
    let mut reasons = BTreeSet::new();
    let mut findings = Vec::new();

    for flow in flows {
        match evaluate(cluster, direction, flow) {
            Verdict::Allowed(reason) => reasons.extend([reason]),
            Verdict::Blocked(finding) => findings.push(*finding),
            Verdict::Unknown => {
                return Assessment::unknown("depends on objects that cannot be read");
            }
        }
    }

    match findings.len() {
        0 => Assessment::healthy(text::list(reasons)),
        blocked if blocked == flows.len() => {
            Assessment::new("blocked by a NetworkPolicy", findings)
        }
        blocked => {
            let detail = format!("blocked for {blocked} of {} endpoints", flows.len());
            Assessment::new(detail, findings).at_most(Health::Degraded)
        }
    }
}

fn evaluate(cluster: &CachedCluster, direction: Direction, flow: &Flow) -> Verdict {
    let remote = flow.remote(direction);
    let subject = match &flow.subject(direction).identity {
        Identity::Pod(pod) => pod,
        Identity::Host => return Verdict::Allowed("policies apply only on the pod network".into()),
        Identity::Unreadable => return Verdict::Unknown,
    };

    let host_address = subject.field::<Option<IpAddr>>(&["status", "hostIP"]);
    if remote.address.is_some() && remote.address == host_address {
        return Verdict::Allowed("a pod and its own node can always connect".into());
    }

    let Some(policies) = cluster.list::<NetworkPolicy>(subject.namespace()) else {
        return Verdict::Unknown;
    };
    let policies = isolating(&policies, direction, subject);
    if policies.is_empty() {
        let role = if direction == Direction::Egress { "client" } else { "server" };
        return Verdict::Allowed(format!("no NetworkPolicy isolates the {role}"));
    }

    let mut is_certain = !matches!(remote.identity, Identity::Unreadable);
    for policy in &policies {
        for rule in rules(&policy.spec, direction).iter().filter(|rule| matches_port(rule, flow)) {
            let matches: Vec<_> =
                rule.peers.iter().map(|peer| matches_peer(cluster, policy, peer, remote)).collect();
            if matches.is_empty() || matches.contains(&Some(true)) {
                return Verdict::Allowed(format!("{} allows it", policy.reference));
            }
            is_certain &= !matches.contains(&None);
        }
    }

    if !is_certain {
        return Verdict::Unknown;
    }
    Verdict::Blocked(Box::new(blocked(cluster, direction, flow, subject, &policies)))
}

/// Returns a finding if a pod's policies admit no other node, which only an `ipBlock` or a rule
/// without peers can do.
pub(super) fn excludes_other_nodes(cluster: &CachedCluster, pod: &Object) -> Option<Finding> {
    let policies = cluster.list::<NetworkPolicy>(pod.namespace())?;
    let policies = isolating(&policies, Direction::Ingress, pod);

    let (key, value) = ingress_nodes::POD_LABEL;
    let labels = Labels::from([(key.to_owned(), value.to_owned())]);
    let may_be_controller = |peer: &NetworkPolicyPeer| {
        let is_in_namespace = match &peer.namespace_selector {
            Some(selector) => {
                matches_namespace(cluster, selector, ingress_nodes::NAMESPACE) != Some(false)
            }
            None => pod.namespace() == ingress_nodes::NAMESPACE,
        };
        peer.ip_block.is_some() || (is_in_namespace && selects_pod(peer, Some(&labels)))
    };
    let may_admit_node =
        |rule: Rule| rule.peers.is_empty() || rule.peers.iter().any(may_be_controller);
    let mut all_rules = policies.iter().flat_map(|policy| rules(&policy.spec, Direction::Ingress));
    if pod.field(&["spec", "hostNetwork"]) || all_rules.any(may_admit_node) {
        return None;
    }

    let policy = &policies.first()?.reference;
    let cause = format!("{policy} keeps the ingress controller from pods on other nodes.");
    let finding = Finding::new("BlockedByNetworkPolicy", policy, cause)
        .spec(format!(
            "The built-in controller counts as a pod in kube-system with the label {key}={value}"
        ))
        .fix("Allow the backend's port from that namespace and label", command::edit(policy));
    Some(finding)
}

pub(super) fn assess(cluster: &CachedCluster, policy: &Object) -> Assessment {
    let Some(pods) = cluster.list::<Pod>(policy.namespace()) else {
        return Assessment::unknown("its pods cannot be read");
    };
    let pod_selector = policy.field(&["spec", "podSelector"]);
    let selected = pods.iter().filter(|pod| selector_matches(&pod_selector, &pod.metadata.labels));

    match selected.count() {
        0 => {
            Assessment::new("selects no pods", selector::unmatched(cluster, policy, &pod_selector))
        }
        count => Assessment::healthy(format!("applies to {}", text::count(count, "pod"))),
    }
}

/// Returns a flow to a port of `destination`, for the rules' ports to be matched with.
fn flow_to(destination: Identity, address: Option<IpAddr>, port: i32) -> Flow {
    let source = Peer { identity: Identity::Host, address: None, node: None };
    let destination = Peer { identity: destination, address, node: None };
    Flow { source, destination, port, protocol: "TCP".to_owned() }
}

/// Returns the policy that keeps a pod from a TCP server outside the cluster, as far as its address
/// and port are known.
pub(super) fn blocks_external(
    cluster: &CachedCluster,
    pod: &Object,
    address: Option<IpAddr>,
    port: Option<u16>,
) -> Option<ObjectRef> {
    let policies = cluster.list::<NetworkPolicy>(pod.namespace())?;
    let policies = isolating(&policies, Direction::Egress, pod);

    let flow = flow_to(Identity::Host, address, port.unwrap_or(0).into());
    let may_allow = |policy: &Policy| {
        rules(&policy.spec, Direction::Egress).iter().any(|rule| {
            let has_peer = |peer: &NetworkPolicyPeer| match address {
                Some(_) => matches_peer(cluster, policy, peer, &flow.destination) == Some(true),
                None => peer.ip_block.as_ref().is_some_and(|block| block.cidr.ends_with("/0")),
            };
            let has_port = if port.is_some() {
                matches_port(rule, &flow)
            } else {
                rule.ports.is_empty() || !is_only_for_dns(rule)
            };
            has_port && (rule.peers.is_empty() || rule.peers.iter().any(has_peer))
        })
    };

    if policies.iter().any(may_allow) {
        return None;
    }
    Some(policies.first()?.reference.clone())
}

/// Reports a Service port that the policies of its pods open to no other pod.
pub(super) fn closes_port(
    cluster: &CachedCluster,
    service: &Object,
    port: &ServicePort,
    pods: &[Rc<Object>],
) -> Option<Finding> {
    let pod = pods.first()?;
    let policies = cluster.list_if_allowed(&GroupKind::of::<NetworkPolicy>(), pod.namespace());
    let policies = isolating(&policies, Direction::Ingress, pod);

    let is_open = |number| {
        let flow = flow_to(Identity::of(pod.clone()), None, number);
        let mut all = policies.iter().flat_map(|policy| rules(&policy.spec, Direction::Ingress));
        all.any(|rule| matches_port(&rule, &flow))
    };
    let target = sockets::target_number(port, &pod.spec()).filter(|target| !is_open(*target))?;

    let this = &service.reference;
    let root = &policies.first()?.reference;
    let names = text::list(policies.iter().map(|policy| &policy.reference));
    let edit = command::edit(root);
    let finding = |cause: String| Finding::new("BlockedByNetworkPolicy", root, cause);

    Some(if is_open(port.port) {
        let cause = format!(
            "{names} allows port {} of {this}, but policies see its target port {target}.",
            port.port
        );
        finding(cause).fix(format!("Allow port {target}"), edit)
    } else {
        let cause =
            format!("No pod may connect to port {} of {this}, because of {names}.", port.port);
        finding(cause)
            .intended()
            .fix(format!("If it has clients, allow port {target} from them"), edit)
    })
}

/// Describes a rule that would allow the flow, were it not for a common misunderstanding.
fn near_miss(
    cluster: &CachedCluster,
    direction: Direction,
    flow: &Flow,
    policy: &Policy,
) -> Option<String> {
    let remote = flow.remote(direction);
    let pod = remote.pod()?;

    rules(&policy.spec, direction).iter().find_map(|rule| {
        let matches = |peer| matches_peer(cluster, policy, peer, remote) == Some(true);
        if rule.peers.is_empty() || rule.peers.iter().any(matches) {
            return (!is_only_for_dns(rule)).then(|| {
                format!(
                    "Allow the pod's port {}/{}. Policies do not see the Service's port",
                    flow.port, flow.protocol
                )
            });
        }

        let peer = rule.peers.iter().find(|peer| !stands_for_nodes(peer))?;
        matches_port(rule, flow).then(|| describe_mismatch(peer, pod))
    })
}

/// Returns whether a peer has the label that no pod may have, so that its mismatch is no mistake.
fn stands_for_nodes(peer: &NetworkPolicyPeer) -> bool {
    let labels = peer.pod_selector.as_ref().and_then(|selector| selector.match_labels.as_ref());
    labels.is_some_and(|labels| labels.contains_key(TRAFFIC_FROM))
}

fn describe_mismatch(peer: &NetworkPolicyPeer, pod: &Object) -> String {
    let unmatched = peer
        .pod_selector
        .as_ref()
        .filter(|selector| !selector_matches(selector, &pod.metadata.labels));

    match (&peer.ip_block, unmatched, &peer.namespace_selector) {
        (Some(block), ..) => {
            format!("Select the pod by its labels: the ipBlock {} lacks its address", block.cidr)
        }
        (_, Some(selector), _) => format!(
            "Correct the podSelector {} or the pod's labels, which are {}",
            text::selector(selector),
            text::labels(&stable_labels(pod))
        ),
        (.., Some(selector)) => format!(
            "Correct the namespaceSelector: namespace {:?} lacks the label {}, but has \
             {NAMESPACE_NAME_LABEL}",
            pod.namespace(),
            text::selector(selector)
        ),
        _ => "Add a namespaceSelector: a podSelector alone matches only in the policy's namespace"
            .to_owned(),
    }
}

fn matches_port(rule: &Rule, flow: &Flow) -> bool {
    let server: Option<PodSpec> = flow.destination.pod().map(Object::spec);
    u16::try_from(flow.port)
        .is_ok_and(|port| rule.allows_port(server.as_ref(), &flow.protocol, port))
}

fn is_only_for_dns(rule: &Rule) -> bool {
    rule.ports.iter().all(|entry| entry.port == Some(IntOrString::Int(53)))
}

/// Returns `None` if the result depends on a Namespace that cannot be read.
fn matches_peer(
    cluster: &CachedCluster,
    policy: &Policy,
    peer: &NetworkPolicyPeer,
    remote: &Peer,
) -> Option<bool> {
    if let Some(block) = &peer.ip_block {
        return Some(remote.address.is_some_and(|address| block_contains(block, address)));
    }

    let is_selected = |pod: &&Object| selects_pod(peer, Some(&pod.metadata.labels));
    let Some(pod) = remote.pod().filter(is_selected) else { return Some(false) };

    match &peer.namespace_selector {
        None => Some(pod.namespace() == policy.reference.namespace),
        Some(selector) => matches_namespace(cluster, selector, pod.namespace()),
    }
}

fn matches_namespace(
    cluster: &CachedCluster,
    selector: &LabelSelector,
    name: &str,
) -> Option<bool> {
    let expression_keys = selector.match_expressions.iter().flatten().map(|e| &e.key);
    let mut keys = selector.match_labels.iter().flat_map(Labels::keys).chain(expression_keys);

    // Every Namespace has its name as a label, so the common selector needs no permission.
    if keys.all(|key| key == NAMESPACE_NAME_LABEL) {
        return Some(selector_matches(
            selector,
            &[(NAMESPACE_NAME_LABEL.into(), name.into())].into(),
        ));
    }

    let namespace = cluster.get(&ObjectRef::new::<Namespace>("", name)).found()?;
    Some(selector_matches(selector, &namespace.metadata.labels))
}

/// Describes a connection that none of the isolating `policies` allows.
fn blocked(
    cluster: &CachedCluster,
    direction: Direction,
    flow: &Flow,
    subject: &Object,
    policies: &[Policy],
) -> Finding {
    let traffic = direction.policy_type().to_lowercase();
    let preposition = direction.preposition();
    let names = text::list(policies.iter().map(|policy| format!("{:?}", policy.reference.name)));
    let (noun, verb) = if policies.len() == 1 {
        ("NetworkPolicy", "blocks")
    } else {
        ("NetworkPolicies", "block")
    };
    let cause = format!(
        "{noun} {names} in namespace {:?} {verb} this {traffic} traffic.",
        subject.namespace()
    );

    let allowed = policies.iter().flat_map(|policy| {
        let name = &policy.reference.name;
        match rules(&policy.spec, direction).as_slice() {
            [] => vec![format!("{name} allows no {traffic}")],
            rules => rules
                .iter()
                .map(|rule| format!("{name} allows {}", describe_rule(rule, preposition)))
                .collect(),
        }
    });

    let remote = flow.remote(direction);
    let remote = remote.pod().map_or(remote.address_text(), |pod| {
        let labels = text::labels(&stable_labels(pod));
        let labels = if labels.is_empty() { "no labels" } else { &labels };
        format!("a pod with {labels} in namespace {}", pod.namespace())
    });

    let root = policies.first().map_or(&subject.reference, |policy| &policy.reference);
    let hint = policies
        .iter()
        .find_map(|policy| Some((near_miss(cluster, direction, flow, policy)?, &policy.reference)));
    let (hint, edited) = hint.unwrap_or(("Change the existing policy".to_owned(), root));

    let mut finding = Finding::new("BlockedByNetworkPolicy", root, cause);
    finding.outlasts_root = policies.len() > 1;
    finding
        .evidence(EvidenceSource::Spec, allowed.take(MAX_RULES_SHOWN))
        .spec(format!(
            "The traffic is {preposition} {remote}, on the target port {}/{}",
            flow.port, flow.protocol
        ))
        .fixes(allow(cluster, direction, flow, subject))
        .fix(hint, command::edit(edited))
}

fn describe_rule(rule: &Rule, preposition: &str) -> String {
    let select = |noun: &str, selector: Option<&LabelSelector>| match selector
        .map(text::selector)
        .filter(|selector| !selector.is_empty())
    {
        Some(selector) => format!("{noun} with {selector}"),
        None => format!("all {noun}"),
    };

    let peers = rule.peers.iter().map(|peer| {
        let pods = select("pods", peer.pod_selector.as_ref());
        match (&peer.ip_block, peer.namespace_selector.as_ref()) {
            (Some(block), _) => match &block.except {
                Some(except) => format!("{} except {}", block.cidr, text::list(except)),
                None => block.cidr.clone(),
            },
            (None, None) => format!("{pods} in its own namespace"),
            (None, selector) => format!("{pods} in {}", select("namespaces", selector)),
        }
    });

    let ports = rule.ports.iter().map(|port| {
        let first = port.port.as_ref().map_or("any".to_owned(), text::int_or_string);
        let last = port.end_port.map(|last| format!("-{last}")).unwrap_or_default();
        format!("{first}{last}/{}", protocol(port.protocol.as_ref()))
    });

    let peers = if rule.peers.is_empty() { "anywhere".to_owned() } else { text::list(peers) };
    let ports = if rule.ports.is_empty() { "any port".to_owned() } else { text::list(ports) };
    format!("traffic {preposition} {peers}, on {ports}")
}

/// Suggests a policy for only this traffic. Returns `None` if a pod has no labels, because an empty
/// selector would cover its whole namespace.
fn allow(
    cluster: &CachedCluster,
    direction: Direction,
    flow: &Flow,
    subject: &Object,
) -> Option<Fix> {
    let select =
        |pod| Some(stable_labels(pod)).filter(|l| !l.is_empty()).map(|l| json!({"matchLabels": l}));
    let workload = |pod| TemplateOwner::of(cluster, pod).reference.name;

    let remote = flow.remote(direction).pod()?;
    let mut peer = json!({"podSelector": select(remote)?});
    let mut remote_name = workload(remote);
    if remote.namespace() != subject.namespace() {
        peer["namespaceSelector"] =
            json!({"matchLabels": {NAMESPACE_NAME_LABEL: remote.namespace()}});
        remote_name = format!("{remote_name}.{}", remote.namespace());
    }

    let preposition = direction.preposition();
    let name = format!(
        "{}-{preposition}-{remote_name}-{}-{}",
        workload(subject),
        flow.port,
        flow.protocol.to_lowercase()
    );
    let rule =
        json!({preposition: [peer], "ports": [{"port": flow.port, "protocol": flow.protocol}]});
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"namespace": subject.namespace(), "name": name},
        "spec": {
            "podSelector": select(subject)?,
            "policyTypes": [direction.policy_type()],
            direction.policy_type().to_lowercase(): [rule],
        },
    });
    Some(Fix::new("Add a policy that allows only this traffic", command::apply(&policy)))
}
