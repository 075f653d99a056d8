//! Traces a connection from a pod to a Service: DNS, the Service's port, its endpoints, and the
//! NetworkPolicies at both ends. The trace stops at the first step that fails.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::rc::Rc;

use component_helpers::network_policy::Direction;
use k8s_openapi::api::core::v1::{Pod, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;
use well_known::annotations::{ALL_PORTS, SERVE_UNREADY};

use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, Finding, Health, merge};
use crate::object::{Object, ObjectRef};
use crate::rules::dns;
use crate::rules::network_policy::{self, Flow, Peer};
use crate::rules::ports::protocol;
use crate::rules::service;
use crate::rules::sockets::{self, PortState};
use crate::text;

/// Maximum number of endpoints whose NetworkPolicies are evaluated.
const MAX_ENDPOINTS: usize = 1000;

/// A connection that a pod would open.
#[derive(Debug, Clone)]
pub struct Connection {
    /// The client pod.
    pub pod: ObjectRef,
    /// A cluster IP, or a Service's name as the pod would look it up, such as `web` or `web.shop`.
    pub host: String,
    /// The number or name of a Service port. Empty selects the first.
    pub port: String,
    /// `TCP`, `UDP` or `SCTP`. Empty accepts any, and prefers TCP.
    pub protocol: String,
}

/// The steps of a connection that could be checked.
#[derive(Debug, Default)]
pub struct Trace {
    /// In the order in which a packet meets them.
    pub steps: Vec<Step>,
    /// The root causes of the steps that fail.
    pub findings: Vec<Finding>,
    /// The Service that the host resolves to.
    pub(crate) service: Option<ObjectRef>,
}

/// One step of a [`Trace`].
#[derive(Debug)]
pub struct Step {
    /// `Source`, `DNS`, `Service`, `Endpoints`, `Egress` or `Ingress`.
    pub name: &'static str,
    /// `Degraded` if the step passes for only some endpoints, or is in doubt.
    pub health: Health,
    /// What happens at this step.
    pub detail: String,
}

impl Trace {
    /// Returns the health of the worst step.
    pub fn health(&self) -> Health {
        self.steps.iter().map(|step| step.health).max().unwrap_or(Health::Unknown)
    }

    fn record(&mut self, name: &'static str, result: Assessment) {
        self.steps.push(Step { name, health: result.health, detail: result.summary });
        self.findings.extend(result.findings);
    }

    /// Records a step that ends the trace.
    fn fail<T>(
        &mut self,
        name: &'static str,
        detail: impl Display,
        findings: impl IntoIterator<Item = Finding>,
    ) -> Option<T> {
        self.record(name, Assessment::new(detail, findings).at_least(Health::Failing));
        None
    }
}

pub(crate) fn trace(cluster: &CachedCluster, connection: &Connection) -> Trace {
    let mut trace = Trace::default();
    if check_source(cluster, connection, &mut trace).is_some() {
        run_steps(cluster, connection, &mut trace);
    }

    Trace { findings: merge(trace.findings), ..trace }
}

/// Traces a connection that a container has attempted, although its pod may have exited since.
pub(crate) fn trace_from_container(cluster: &CachedCluster, connection: &Connection) -> Trace {
    let mut trace = Trace::default();
    run_steps(cluster, connection, &mut trace);

    Trace { findings: merge(trace.findings), ..trace }
}

fn check_source(cluster: &CachedCluster, connection: &Connection, trace: &mut Trace) -> Option<()> {
    let pod = cluster.get(&connection.pod).found()?;
    let address: String = pod.field(&["status", "podIP"]);
    if address.is_empty() || pod.is_finished() {
        let detail = format!("{} is not running", pod.reference);
        return trace.fail("Source", detail, cluster.follow(&pod.reference));
    }

    let detail = format!("{} has the address {address}", pod.reference);
    trace.record("Source", Assessment::healthy(detail));
    Some(())
}

fn run_steps(cluster: &CachedCluster, connection: &Connection, trace: &mut Trace) -> Option<()> {
    let pod = cluster.get(&connection.pod).found()?;
    let resolution = dns::resolve(cluster, &pod, &connection.host);
    trace.record("DNS", resolution.result);
    let service = resolution.service?;
    trace.service = Some(service.reference.clone());

    let port_index = select_port(&service, connection, trace)?;
    let flows = find_endpoints(cluster, &pod, &service, port_index, trace)?;

    // Report both directions, because opening one alone would not help.
    trace.record("Egress", network_policy::check(cluster, Direction::Egress, &flows));
    trace.record("Ingress", network_policy::check(cluster, Direction::Ingress, &flows));
    Some(())
}

/// Returns the index of the Service port that the connection uses.
fn select_port(service: &Object, connection: &Connection, trace: &mut Trace) -> Option<usize> {
    let this = &service.reference;
    let spec: ServiceSpec = service.spec();
    let ports = spec.ports.unwrap_or_default();
    let is_headless = spec.cluster_ip.as_deref() == Some("None");
    let wanted = connection.port.as_str();

    // Nothing translates the ports of a headless Service, so clients must use the target port.
    let number = |port: &ServicePort| match port.target_port {
        Some(IntOrString::Int(target)) if is_headless => target,
        _ => port.port,
    };
    let candidates = ports.iter().enumerate().filter(|(_, port)| {
        let protocol = protocol(port.protocol.as_ref());
        let is_named = port.name.as_deref() == Some(wanted) || number(port).to_string() == wanted;
        (wanted.is_empty() || is_named) && ["", protocol].contains(&connection.protocol.as_str())
    });

    if let Some((index, port)) =
        candidates.min_by_key(|(_, p)| protocol(p.protocol.as_ref()) != "TCP")
    {
        let protocol = protocol(port.protocol.as_ref());
        let target = port.target_port.as_ref().map(text::int_or_string).unwrap_or_default();
        let detail = format!("port {}/{protocol} leads to the target port {target}", number(port));
        trace.record("Service", Assessment::healthy(detail));
        return Some(index);
    }

    if ALL_PORTS.is_enabled(service) {
        trace.record("Service", Assessment::unknown("it forwards all ports, so the pods decide"));
        return None;
    }

    if is_headless {
        let Some(port) =
            ports.iter().find(|port| port.port.to_string() == wanted && number(port) != port.port)
        else {
            let detail = "it is headless, and does not list this port, so the pods decide";
            trace.record("Service", Assessment::unknown(detail));
            return None;
        };

        let cause =
            format!("{this} is headless, so port {wanted} is not translated to its target port.");
        let finding = Finding::new("HeadlessServicePort", this, cause);
        return trace.fail(
            "Service",
            "wrong port",
            [finding.advice(format!("Connect to port {}", number(port)))],
        );
    }

    let wanted = format!("{wanted}/{}", connection.protocol);
    let (mut finding, suggestion) = service::unknown_port(service, wanted.trim_matches('/'));
    if let Some(port) = ports.iter().find(|port| Some(port.port) == suggestion) {
        let protocol = protocol(port.protocol.as_ref());
        finding = finding
            .advice(format!("Did you mean {}/{protocol}? If so, connect to that", port.port));
    }
    trace.fail("Service", "no such port", [finding.fix("Add the port", command::edit(this))])
}

/// Returns a flow to each endpoint that the proxy may choose.
fn find_endpoints(
    cluster: &CachedCluster,
    pod: &Rc<Object>,
    service: &Object,
    port_index: usize,
    trace: &mut Trace,
) -> Option<Vec<Flow>> {
    let this = &service.reference;
    let spec: ServiceSpec = service.spec();
    let ports = spec.ports.as_deref().unwrap_or_default();

    let pods = service::selected_pods(cluster, service).unwrap_or_default();
    let wrong_target = match sockets::check_port(cluster, service, ports, port_index, &pods) {
        PortState::Unknown => service::check_target_port(service, ports, port_index, &pods),
        PortState::Served => None,
        PortState::Broken(finding) | PortState::Unused(finding) => Some(*finding),
    };
    let Some(mut flows) = ready_flows(cluster, pod, service, ports.get(port_index)?) else {
        trace.record("Endpoints", Assessment::unknown("the EndpointSlices cannot be read"));
        return None;
    };

    if flows.is_empty() {
        let findings = service::backend_findings(cluster, service).into_iter().chain(wrong_target);
        let findings = findings.chain(service::unmatched_slice_port(cluster, service));
        let detail = if SERVE_UNREADY.is_enabled(service) {
            "none is ready, so any that are not ready get the traffic"
        } else {
            "none is ready"
        };
        return trace.fail("Endpoints", detail, findings);
    }

    if spec.internal_traffic_policy.as_deref() == Some("Local") {
        flows.retain(|flow| flow.source.node == flow.destination.node);
    }
    if flows.is_empty() {
        let cause = format!(
            "{this} has internalTrafficPolicy: Local, and no endpoint on the client's node."
        );
        let patch = command::patch(this, &json!({"spec": {"internalTrafficPolicy": "Cluster"}}));
        let finding = Finding::new("NoLocalEndpoints", this, cause).fix("Use all endpoints", patch);
        return trace.fail("Endpoints", "none is on the client's node", [finding]);
    }

    let endpoints = text::list(flows.iter().map(Flow::endpoint));
    let has_ready_pod = service::count_ready(&service::slices(cluster, service)?) > 0;
    let result = if has_ready_pod {
        Assessment::new(format!("{} ready: {endpoints}", flows.len()), wrong_target)
    } else {
        // The trace continues, because a NetworkPolicy may be what keeps peers from getting ready.
        let findings = service::backend_findings(cluster, service).into_iter().chain(wrong_target);
        let detail = format!("none is ready, but publishNotReadyAddresses leads to {endpoints}");
        Assessment::new(detail, findings)
    };
    trace.record("Endpoints", result);
    Some(flows)
}

fn ready_flows(
    cluster: &CachedCluster,
    pod: &Rc<Object>,
    service: &Object,
    port: &ServicePort,
) -> Option<Vec<Flow>> {
    let primary_family =
        service.spec::<ServiceSpec>().ip_families.and_then(|all| all.into_iter().next());
    let mut slices = service::slices(cluster, service)?;
    slices.sort_by_key(|slice| Some(&slice.address_type) != primary_family.as_ref());

    let name = port.name.as_deref().unwrap_or_default();
    let mut seen_pods = BTreeSet::new();
    let mut flows = Vec::new();

    for slice in &slices {
        let target =
            slice.ports.iter().flatten().find(|p| p.name.as_deref().unwrap_or_default() == name);
        let Some(target) = target.and_then(|target| target.port) else { continue };

        for endpoint in service::ready_endpoints(slice).take(MAX_ENDPOINTS - flows.len()) {
            let Some(Ok(address)) = endpoint.addresses.first().map(|text| text.parse()) else {
                continue;
            };
            let backend = endpoint.target_ref.as_ref().filter(|r| r.kind.as_deref() == Some("Pod"));
            let backend =
                backend.and_then(|r| Some(service.reference.sibling::<Pod>(r.name.as_ref()?)));

            // A dual-stack pod is in a slice of each family.
            if backend.as_ref().is_some_and(|backend| !seen_pods.insert(backend.clone())) {
                continue;
            }

            flows.push(Flow {
                source: Peer::client(pod, address),
                destination: Peer::endpoint(
                    cluster,
                    backend.as_ref(),
                    address,
                    endpoint.node_name.clone(),
                ),
                port: target,
                protocol: protocol(port.protocol.as_ref()).to_owned(),
            });
        }
    }

    Some(flows)
}
