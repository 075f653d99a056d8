//! Assesses Services: their selectors, target ports, endpoints and load balancer addresses.

use std::collections::BTreeMap;
use std::rc::Rc;

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{
    ContainerPort, Node, Pod, PodSpec, Service, ServicePort, ServiceSpec, ServiceStatus,
};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;
use shell::command;
use well_known::annotations::{ALL_PORTS, HOST_PORTS};

use super::dns;
use super::ports::{container_ports, protocol};
use super::selector::{self, MISMATCH_DISTANCE, correct};
use super::sockets::{self, PortState};
use super::{missing, network_policy, template};
use crate::cluster::{CachedCluster, Lookup};
use crate::command::{self, Remedy};
use crate::finding::{Assessment, EvidenceSource, Finding, Health};
use crate::object::{GroupKind, Labels, Object, ObjectRef, has_labels};
use crate::text;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const EXCLUDE_NODE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The namespace and name of the Service that reserves a pool address for the built-in controller.
pub(super) const INGRESS_RESERVATION: (&str, &str) = ("kube-system", "ironclad-ingress");

/// The Service of the API servers. It lists those that advertise an address other than loopback.
const API_SERVICE: (&str, &str) = ("default", "kubernetes");

/// How long a LoadBalancer Service may lack an address before it needs attention.
const ADDRESS_GRACE_SECONDS: i64 = 30;

/// Maximum number of ports, pods and Services that are compared.
const MAX_COMPARED: usize = 32;

const REPLICA_ROLES: [&str; 4] = ["replica", "secondary", "slave", "standby"];

pub(super) fn assess(cluster: &CachedCluster, service: &Object) -> Assessment {
    let spec: ServiceSpec = service.spec();
    if spec.type_.as_deref() == Some("ExternalName") {
        return assess_alias(cluster, service, &spec.external_name.unwrap_or_default());
    }

    if (service.namespace(), service.name()) == INGRESS_RESERVATION && spec.selector.is_none() {
        // Without it, the hosts' own addresses still serve.
        let note = missing_address(cluster, service, &spec).map(Finding::intended);
        return Assessment::new("reserves the floating address of the Ingresses", note);
    }

    let pods = selected_pods(cluster, service);
    let ready = match slices(cluster, service) {
        Some(mut slices) => {
            // A pod that lacks every named target port is in a slice without ports.
            slices.retain(|slice| {
                spec.ports.is_none() || slice.ports.iter().flatten().next().is_some()
            });
            count_ready(&slices)
        }
        None => match &pods {
            Some(pods) => pods.iter().filter(|pod| pod.is_ready()).count(),
            None => return Assessment::unknown("its endpoints cannot be read"),
        },
    };

    if ready == 0 && (service.namespace(), service.name()) == API_SERVICE {
        return Assessment::new("no API server advertises an address for pods", None);
    }

    let mut findings = if ready == 0 || spec.selector.is_some() {
        backend_findings(cluster, service)
    } else {
        Vec::new()
    };

    let ports = spec.ports.as_deref().unwrap_or_default();
    let checked = 0..ports.len().min(MAX_COMPARED);
    let pods = pods.unwrap_or_default();
    let is_headless = spec.cluster_ip.as_deref() == Some("None");
    let is_port_unsure =
        ALL_PORTS.is_enabled(service) && spec.type_.as_deref() != Some("LoadBalancer");
    let mut serves_a_port = false;
    for index in checked {
        let state = match sockets::check_port(cluster, service, ports, index, &pods) {
            // A headless Service may exist only for the names of its pods.
            PortState::Broken(it) if is_headless && it.reason == "NotListening" => {
                PortState::Unused(it)
            }
            // Other pods use any port of such a Service, and the listed ones may come from an image.
            PortState::Broken(finding)
                if is_port_unsure
                    && matches!(&*finding.reason, "NotListening" | "TargetPortMismatch") =>
            {
                PortState::Unused(finding)
            }
            state => state,
        };
        serves_a_port |= !matches!(&state, PortState::Broken(it) if it.severity == Health::Failing);

        findings.extend(match state {
            PortState::Unknown => check_target_port(service, ports, index, &pods),
            PortState::Served => {
                network_policy::closes_port(cluster, service, &ports[index], &pods)
            }
            PortState::Broken(finding) => Some(*finding),
            PortState::Unused(finding) => Some(finding.intended()),
        });
    }

    findings.extend(unmatched_slice_port(cluster, service));
    findings.extend(surprises(cluster, service, &spec, &pods));
    findings.extend(unavailable_host_port(cluster, service));

    if let Some(conflict) = ingress_port_conflict(cluster, service, &spec) {
        findings.push(conflict);
    } else if spec.type_.as_deref() == Some("LoadBalancer") {
        findings.extend(missing_address(cluster, service, &spec));
        findings.extend(missing_announcer(cluster, service, &spec));
    }

    match ready {
        0 => Assessment::new("no ready endpoints", findings).progressing_unless_intended(),
        _ if !serves_a_port && !ports.is_empty() => {
            Assessment::new("its pods refuse connections", findings)
        }
        _ => Assessment::new(text::count(ready, "ready endpoint"), findings)
            .at_most(Health::Degraded),
    }
}

/// Returns notes about settings that are valid, and often not understood.
fn surprises(
    cluster: &CachedCluster,
    service: &Object,
    spec: &ServiceSpec,
    pods: &[Rc<Object>],
) -> Vec<Finding> {
    let this = &service.reference;
    let mut notes = Vec::new();

    let mut ports = spec.ports.iter().flatten();
    let translated = ports.find_map(|port| match port.target_port {
        Some(IntOrString::Int(target)) if target != port.port => Some((port.port, target)),
        _ => None,
    });
    if let Some((port, target)) = translated.filter(|_| spec.cluster_ip.as_deref() == Some("None"))
    {
        let cause =
            format!("{this} is headless, so port {port} is not translated to its target port.");
        notes.push(
            Finding::new("HeadlessServicePort", this, cause)
                .advice(format!("Connect to port {target}")),
        );
    }

    let owners = pods
        .iter()
        .take(MAX_COMPARED)
        .map(|pod| template::TemplateOwner::of(cluster, pod).reference);
    let owners = owners.filter(template::is_workload).collect_set();
    if owners.len() > 1 {
        let cause =
            format!("The selector of {this} spreads its requests over {}.", text::list(owners));
        let fix = "If only one of them is meant, select a label that only its pods have";
        notes.push(
            Finding::new("SelectorMatchesOtherPods", this, cause).fix(fix, command::edit(this)),
        );
    }

    let hosts = pods.iter().map(|pod| pod.field::<String>(&["spec", "nodeName"])).collect_set();
    let policies = [
        ("internalTrafficPolicy", &spec.internal_traffic_policy),
        ("externalTrafficPolicy", &spec.external_traffic_policy),
    ];
    for (field, _) in policies.iter().filter(|(_, policy)| policy.as_deref() == Some("Local")) {
        let nodes = cluster.list_if_allowed(&GroupKind::of::<Node>(), "");
        let others = Vec::from_iter(
            nodes.iter().map(|node| node.name()).filter(|name| !hosts.contains(*name)),
        );
        if !others.is_empty() && !hosts.is_empty() {
            let cause =
                format!("{this} has {field}: Local, and no endpoint on {}.", text::list(others));
            let patch = command::patch(this, &json!({"spec": {*field: "Cluster"}}));
            let fix = format!("If it must work on those nodes, set {field} to Cluster");
            notes.push(Finding::new("NoLocalEndpoints", this, cause).fix(fix, patch));
        }
    }

    notes.into_iter().map(Finding::intended).collect()
}

/// Finds a port of a Service without a selector that none of its EndpointSlices has by name.
pub(crate) fn unmatched_slice_port(cluster: &CachedCluster, service: &Object) -> Option<Finding> {
    let this = &service.reference;
    let spec = Some(service.spec::<ServiceSpec>()).filter(|spec| spec.selector.is_none())?;
    let slices = slices(cluster, service)?;

    let offered = slices.iter().flat_map(|slice| slice.ports.iter().flatten());
    let offered = offered.map(|port| port.name.as_deref().unwrap_or_default()).collect_set();
    let mut wanted =
        spec.ports.iter().flatten().map(|port| port.name.as_deref().unwrap_or_default());
    let name = wanted.find(|name| !offered.is_empty() && !offered.contains(name))?;

    let cause = format!(
        "The port of {this} is named {name:?}, but that of its EndpointSlices {}. They are \
         matched by name.",
        text::list(offered.iter().map(|name| format!("{name:?}")))
    );
    Some(
        Finding::new("TargetPortNotFound", this, cause)
            .fix("Use the same name", command::edit(this)),
    )
}

/// Returns why the Services that select a working pod cannot connect to it.
pub(super) fn refused_by(cluster: &CachedCluster, pod: &Object) -> Vec<Finding> {
    let mut services = cluster.list_if_allowed(&GroupKind::of::<Service>(), pod.namespace());
    services.retain(|service| {
        service
            .spec::<ServiceSpec>()
            .selector
            .is_some_and(|selector| has_labels(&pod.metadata.labels, &selector))
    });

    let reasons = ["ListensOnLoopback", "TargetPortMismatch", "TargetPortNotFound", "NotListening"];
    let mut findings = cluster.follow_all(services.iter().take(MAX_COMPARED));
    findings.retain(|finding| {
        finding.severity == Health::Failing && reasons.contains(&finding.reason.as_str())
    });
    findings
}

/// Assesses an ExternalName Service, which can be checked only if it names another Service.
fn assess_alias(cluster: &CachedCluster, alias: &Object, target: &str) -> Assessment {
    let summary = format!("an alias for {target}");
    if let Some(finding) = dns::check_external_name(cluster, alias, target) {
        return Assessment::new(summary, [finding]);
    }

    let [name, namespace, "svc", "cluster", "local"] =
        target.trim_end_matches('.').split('.').collect::<Vec<_>>()[..]
    else {
        return Assessment::healthy(summary);
    };

    let service = ObjectRef::new::<Service>(namespace, name);
    if cluster.get(&service).is_missing() {
        return Assessment::new(
            summary,
            [missing::not_found(cluster, &service).fixes([missing::create(&service)])],
        );
    }
    Assessment::new(summary, cluster.follow(&service))
}

/// Assesses Endpoints or an EndpointSlice as their Service.
pub(super) fn assess_endpoints(cluster: &CachedCluster, endpoints: &Object) -> Assessment {
    let name =
        endpoints.metadata.labels.get(SERVICE_NAME_LABEL).map_or(endpoints.name(), |name| name);
    let service = endpoints.reference.sibling::<Service>(name);

    if cluster.get(&service).is_missing() {
        let finding = missing::not_found(cluster, &service).fixes([missing::create(&service)]);
        return Assessment::new("unused", [finding.degraded()]);
    }
    cluster.assess(&service)
}

/// Returns a Service's EndpointSlices, or `None` if they cannot be read.
pub(crate) fn slices(cluster: &CachedCluster, service: &Object) -> Option<Vec<EndpointSlice>> {
    let slices = cluster.list::<EndpointSlice>(service.namespace())?;
    let own = slices.iter().filter(|slice| {
        slice.metadata.labels.get(SERVICE_NAME_LABEL).is_some_and(|name| name == service.name())
    });
    Some(own.map(|slice| slice.field(&[])).collect())
}

/// Returns the endpoints that get traffic. With `publishNotReadyAddresses`, that is all of them.
pub(crate) fn ready_endpoints(slice: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    let endpoints = slice.endpoints.iter().flatten();
    endpoints.filter(|endpoint| endpoint.conditions.as_ref().and_then(|c| c.ready) != Some(false))
}

/// Returns whether the endpoint's pod is ready, whatever `publishNotReadyAddresses` says.
fn is_serving(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.serving) != Some(false)
}

/// Counts the endpoints with ready pods. A dual-stack pod appears in two slices and counts once.
pub(crate) fn count_ready(slices: &[EndpointSlice]) -> usize {
    let endpoints = slices.iter().flat_map(ready_endpoints).filter(|endpoint| is_serving(endpoint));
    let identities = endpoints.map(|endpoint| {
        let pod = endpoint.target_ref.as_ref().and_then(|target| target.name.as_ref());
        pod.or(endpoint.addresses.first())
    });
    identities.collect_set().len()
}

/// Returns the live pods of a Service, or `None` if it has no selector or they cannot be read.
pub(crate) fn selected_pods(cluster: &CachedCluster, service: &Object) -> Option<Vec<Rc<Object>>> {
    let selector = service.spec::<ServiceSpec>().selector?;
    let mut pods = cluster.labelled::<Pod>(service.namespace(), &selector)?;

    pods.retain(|pod| !pod.is_terminating() && !pod.is_finished());
    Some(pods)
}

/// Returns why some or all of a Service's backends are missing or unready.
pub(crate) fn backend_findings(cluster: &CachedCluster, service: &Object) -> Vec<Finding> {
    let this = &service.reference;
    let Some(selector) = service.spec::<ServiceSpec>().selector else {
        let patch = json!({"spec": {"selector": {"KEY": "VALUE"}}});
        let finding = Finding::new(
            "NoSelector",
            this,
            format!("{this} has no selector, and no ready endpoints were added by hand."),
        )
        .fix("Select its pods", command::patch(this, &patch))
        .advice(format!(
            "Create an EndpointSlice with the label {SERVICE_NAME_LABEL}={}",
            this.name
        ));
        return vec![finding];
    };

    let Some(pods) = selected_pods(cluster, service) else { return Vec::new() };
    if !pods.is_empty() {
        return cluster.follow_all(&pods);
    }

    // The selector may be right, and its workload unable to create pods.
    match selector::workload_with(cluster, service.namespace(), &selector) {
        Some(workload) if workload.field::<Option<i32>>(&["spec", "replicas"]) == Some(0) => {
            let root = &workload.reference;
            let finding = Finding::new("ScaledToZero", root, format!("{root} is scaled to zero."));
            vec![
                finding
                    .intended()
                    .fix("If it is not stopped on purpose, scale it up", command::scale(root, 1)),
            ]
        }
        Some(workload) if workload.reference.kind.group == "batch" => {
            let root = &workload.reference;
            let cause = format!("{this} has endpoints only while {root} runs.");
            let note = Finding::new("SelectorMatchesNoPods", this, cause).intended();
            cluster.follow(root).into_iter().chain([note]).collect()
        }
        Some(workload) => cluster.follow(&workload.reference),
        None => vec![unmatched_selector(cluster, service, &selector)],
    }
}

fn unmatched_selector(cluster: &CachedCluster, service: &Object, selector: &Labels) -> Finding {
    let this = &service.reference;
    let cause =
        format!("The selector {} of {this} matches no running pod.", text::labels(selector));
    let finding = Finding::new("SelectorMatchesNoPods", this, cause);

    let pods = cluster.list::<Pod>(service.namespace()).unwrap_or_default();
    if let Some(pod) = pods.iter().find(|pod| has_labels(&pod.metadata.labels, selector)) {
        return finding
            .status(format!("{} matches, but has exited or is being deleted", pod.reference))
            .fix("Find out why", command!("ironclad why {}", command::target(&pod.reference)));
    }

    let distinct: BTreeMap<Labels, _> =
        pods.iter().map(|pod| (template::stable_labels(pod), pod)).collect_map();
    let candidates = distinct.iter().take_while(|_| !cluster.is_exhausted());
    let candidates =
        candidates.filter_map(|(labels, pod)| Some((correct(selector, labels)?, labels, pod)));

    if let Some((correction, labels, pod)) =
        candidates.min_by_key(|(correction, ..)| correction.distance)
    {
        // Operators create a Service for the replicas of a database that has none.
        let is_for_replicas = |(key, value): (&String, &String)| {
            REPLICA_ROLES.contains(&value.as_str())
                && labels.get(key).is_some_and(|actual| actual != value)
        };
        if correction.distance == MISMATCH_DISTANCE && selector.iter().any(is_for_replicas) {
            return finding.intended().spec(format!("{} has another role", pod.reference));
        }

        let corrected = text::labels(&correction.selector);
        let command = command!("kubectl set selector {} {}", command::target(this), corrected);
        let patch =
            json!([{"op": "replace", "path": "/spec/selector", "value": correction.selector}]);
        let remedy = Remedy::patching(command, this, &patch);
        return finding
            .spec(format!("{} has the labels {}", pod.reference, text::labels(labels)))
            .fix(format!("Did you mean {corrected}? If so, change the selector"), remedy);
    }

    let everywhere = cluster.list_if_allowed(&GroupKind::of::<Pod>(), "");
    let finding = match everywhere.iter().find(|pod| has_labels(&pod.metadata.labels, selector)) {
        Some(pod) => finding.spec(format!(
            "Pods in namespace {:?} match, but a Service selects only in its own",
            pod.namespace()
        )),
        None => finding,
    };

    let in_use = distinct.keys().filter(|labels| !labels.is_empty()).map(text::labels);
    finding
        .spec(format!("Pod labels in this namespace: {}", text::list(in_use)))
        .fix(
            "Select existing pods",
            Remedy::editing(
                command!("kubectl set selector {} KEY=VALUE", command::target(this)),
                this,
            ),
        )
        .advice("Deploy the workload that the Service is for")
}

/// Returns the ports that a pod is known to use: those it declares, or else those it probes.
fn known_ports(pod: &Object) -> Vec<ContainerPort> {
    let spec: PodSpec = pod.spec();
    let mut ports: Vec<ContainerPort> = container_ports(&spec).cloned().collect();

    let probes = spec.containers.iter().filter_map(|container| container.readiness_probe.as_ref());
    for probe in probes.filter(|_| pod.is_ready()) {
        let port = probe
            .http_get
            .as_ref()
            .map(|get| &get.port)
            .or(probe.tcp_socket.as_ref().map(|tcp| &tcp.port));
        if let Some(&IntOrString::Int(container_port)) = port
            && ports.iter().all(|known| known.container_port != container_port)
        {
            ports.push(ContainerPort { container_port, ..ContainerPort::default() });
        }
    }

    ports
}

fn targets(port: &ServicePort, candidate: &ContainerPort) -> bool {
    let is_same = match &port.target_port {
        Some(IntOrString::String(name)) => candidate.name.as_ref() == Some(name),
        Some(IntOrString::Int(number)) => candidate.container_port == *number,
        None => candidate.container_port == port.port,
    };
    is_same && protocol(port.protocol.as_ref()) == protocol(candidate.protocol.as_ref())
}

/// Checks that the pods declare the target of `ports[index]`, for when their sockets are unknown.
pub(crate) fn check_target_port(
    service: &Object,
    ports: &[ServicePort],
    index: usize,
    pods: &[Rc<Object>],
) -> Option<Finding> {
    let this = &service.reference;
    let port = ports.get(index)?;
    let has_target = |pod: &Rc<Object>| known_ports(pod).iter().any(|known| targets(port, known));
    if pods.iter().take(MAX_COMPARED).any(has_target) {
        return None;
    }

    let pod = pods.first()?;
    let known = known_ports(pod);
    let mut unused =
        known.iter().take(MAX_COMPARED).filter(|known| !ports.iter().any(|p| targets(p, known)));
    let wanted_protocol = protocol(port.protocol.as_ref());

    let (finding, suggestion) = match port.target_port.as_ref()? {
        IntOrString::String(name) => {
            let similar =
                text::near_miss(name, known.iter().filter_map(|known| known.name.as_deref()));
            let similar =
                similar.and_then(|name| known.iter().find(|k| k.name.as_deref() == Some(name)));
            let cause = format!(
                "{this} targets the {wanted_protocol} port named {name:?}, which its pods do not \
                 have."
            );
            (Finding::new("TargetPortNotFound", this, cause), similar.or_else(|| unused.next()))
        }

        // A container may listen on an undeclared port, so this needs a more likely candidate.
        IntOrString::Int(number) => {
            let nearest = unused.min_by_key(|known| known.container_port.abs_diff(*number))?;
            let cause = format!(
                "{this} targets port {number}/{wanted_protocol}, but its pods declare {}.",
                describe_port(nearest)
            );
            (Finding::new("TargetPortMismatch", this, cause).degraded(), Some(nearest))
        }
    };

    let finding = finding.spec(format!(
        "Ports of {}: {}",
        pod.reference,
        text::list(known.iter().map(describe_port))
    ));
    let Some(suggestion) = suggestion else {
        return Some(finding.fix("Set targetPort to a number", command::edit(this)));
    };

    let (field, value) = match (protocol(suggestion.protocol.as_ref()), &suggestion.name) {
        (other, _) if other != wanted_protocol => ("protocol", json!(other)),
        (_, Some(name)) => ("targetPort", json!(name)),
        (_, None) => ("targetPort", json!(suggestion.container_port)),
    };
    let description = format!("Did you mean {value}? If so, change {field}");
    let patch = command::replace_field(this, &format!("/spec/ports/{index}/{field}"), value);
    Some(
        finding
            .fix(description, patch)
            .advice("If the Service is right, declare its target in the container's ports"),
    )
}

fn describe_port(port: &ContainerPort) -> String {
    let name = port.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
    format!("{}/{}{name}", port.container_port, protocol(port.protocol.as_ref()))
}

/// Returns the finding for a reference to a port that a Service does not have, and the port that
/// was probably meant.
pub(crate) fn unknown_port(service: &Object, wanted: &str) -> (Finding, Option<i32>) {
    let this = &service.reference;
    let ports = service.spec::<ServiceSpec>().ports.unwrap_or_default();
    let target =
        |port: &ServicePort| port.target_port.as_ref().map(text::int_or_string).unwrap_or_default();

    let described = ports.iter().map(|port| {
        let name = port.name.as_ref().map(|name| format!("{name}, ")).unwrap_or_default();
        format!(
            "{}/{} ({name}targetPort {})",
            port.port,
            protocol(port.protocol.as_ref()),
            target(port)
        )
    });
    let finding =
        Finding::new("ServicePortNotFound", this, format!("{this} has no port {wanted}."))
            .spec(format!("Its ports: {}", text::list(described)));

    let is_similar = |port: &&ServicePort| {
        target(port) == wanted || text::near_miss(wanted, port.name.as_deref()).is_some()
    };
    (finding, ports.iter().find(is_similar).or(ports.first()).map(|port| port.port))
}

/// Returns the ports that the built-in ingress controller has claimed, if they can be read.
pub(super) fn ingress_ports(cluster: &CachedCluster) -> Option<Vec<i32>> {
    match cluster.get(&ObjectRef::new::<EndpointSlice>("kube-system", "ironclad-ingress")) {
        Lookup::Unreadable => None,
        Lookup::Missing => Some(Vec::new()),
        Lookup::Found(claim) => {
            let ports = claim.field::<EndpointSlice>(&[]).ports;
            Some(ports.into_iter().flatten().filter_map(|port| port.port).collect())
        }
    }
}

/// Reports a port that is not forwarded because the built-in ingress controller had it first.
fn ingress_port_conflict(
    cluster: &CachedCluster,
    service: &Object,
    spec: &ServiceSpec,
) -> Option<Finding> {
    if spec.type_.as_deref() != Some("LoadBalancer") && spec.external_ips.is_none() {
        return None;
    }

    let event = cluster.last_event(service, &["HostPortConflict"]);
    let event = event.filter(|event| event.message.contains("Ingress controller"))?;
    let claimed = ingress_ports(cluster);
    let port = spec.ports.iter().flatten().map(|port| port.port).find(|port| {
        event.message.contains(&format!(" {port}/TCP"))
            && claimed.as_ref().is_none_or(|claimed| claimed.contains(port))
    })?;

    let this = &service.reference;
    let cause = format!(
        "{this} does not get port {port} of the control-plane hosts, because the built-in ingress \
         controller had it first."
    );
    let finding = Finding::new("HostPortConflict", this, cause)
        .degraded()
        .events([event])
        .advice("Publish the Service through an Ingress")
        .advice("Use another port, or add an address pool; see docs/operations/load-balancers.md");
    Some(finding)
}

/// Reports a port of `ironclad.io/host-ports` that a node's proxy could not bind.
fn unavailable_host_port(cluster: &CachedCluster, service: &Object) -> Option<Finding> {
    if !HOST_PORTS.is_set(service) {
        return None;
    }

    let event = cluster.last_event(service, &["HostPortUnavailable", "HostPortsPublished"]);
    let event = event.filter(|event| event.reason == "HostPortUnavailable")?;

    let finding = Finding::new("HostPortUnavailable", &service.reference, event.message.clone())
        .degraded()
        .events([event])
        .advice("Use another port, or stop the process that 'ss -tulpn' shows on the node");
    Some(finding)
}

/// Reports an address that no ready node may announce, so that it stays on a lost node or on none.
fn missing_announcer(
    cluster: &CachedCluster,
    service: &Object,
    spec: &ServiceSpec,
) -> Option<Finding> {
    if spec.load_balancer_class.as_ref().is_some_and(|class| class != "ironclad.io/pool") {
        return None;
    }
    let address =
        service.status::<ServiceStatus>().load_balancer?.ingress?.into_iter().next()?.ip?;

    let mut obstacles = Vec::new();
    for node in cluster.list_if_allowed(&GroupKind::of::<Node>(), "") {
        if node.field::<Labels>(&["metadata", "labels"]).contains_key(EXCLUDE_NODE_LABEL) {
            obstacles.push(format!("{} has the label {EXCLUDE_NODE_LABEL}", node.reference));
        } else if node.is_ready() {
            return None;
        } else {
            obstacles.push(format!("{} is not ready", node.reference));
        }
    }
    if obstacles.is_empty() {
        return None;
    }

    let this = &service.reference;
    let cause = format!("No ready node may announce {address}, the address of {this}.");
    let finding = Finding::new("LoadBalancerNotAnnounced", this, cause)
        .evidence(EvidenceSource::Status, obstacles)
        .advice("Bring a node back, or remove the label from a ready one");
    Some(finding)
}

fn missing_address(
    cluster: &CachedCluster,
    service: &Object,
    spec: &ServiceSpec,
) -> Option<Finding> {
    let this = &service.reference;
    let addresses = service.status::<ServiceStatus>().load_balancer.and_then(|lb| lb.ingress);
    if addresses.is_some_and(|addresses| !addresses.is_empty()) {
        return None;
    }

    let event = cluster.last_warning(service);
    let detail = match (&event, &spec.load_balancer_class) {
        (Some(event), _) => text::clause(&event.message).to_owned(),
        (None, Some(class)) => format!("no controller has served the class {class:?}"),
        (None, None) => "no load balancer controller has assigned one".to_owned(),
    };

    let ports = |spec: &ServiceSpec| {
        Vec::from_iter(spec.ports.iter().flatten().map(|port| (port.port, port.protocol.clone())))
    };
    let own_ports = ports(spec);
    let others = cluster
        .list_if_allowed(&this.kind, "")
        .into_iter()
        .filter(|other| other.reference != *this);
    let competitors = others.filter_map(|other| {
        let spec = Some(other.spec::<ServiceSpec>())
            .filter(|spec| spec.type_.as_deref() == Some("LoadBalancer"))?;
        let (port, _) = ports(&spec).into_iter().find(|port| own_ports.contains(port))?;
        Some(format!(
            "{} in namespace {:?} has port {port} too",
            other.reference,
            other.namespace()
        ))
    });

    let finding = Finding::new(
        "LoadBalancerPending",
        this,
        format!("{this} has no external address: {detail}."),
    )
    .degraded()
    .progressing_if(event.is_none() && cluster.is_younger_than(service, ADDRESS_GRACE_SECONDS))
    .events(event)
    .evidence(EvidenceSource::Spec, competitors)
    .advice(if HOST_PORTS.is_set(service) {
        "Publish another port"
    } else {
        "Use another port or class, or add an address pool; see docs/operations/load-balancers.md"
    });
    Some(finding)
}
