//! Compares the ports that something connects to with those on which a pod listens.

use std::collections::BTreeSet;
use std::rc::Rc;

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::{PodSpec, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;
use shell::command;

use super::ports::container_ports;
use super::template::{TemplateOwner, stable_labels};
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Finding, Fix};
use crate::object::{Object, ObjectRef};
use crate::text;

/// Maximum number of a Service's workloads that are inspected, each through one pod.
const MAX_WORKLOADS: usize = 4;

/// A pod without a readiness probe is ready before it listens.
const LISTEN_GRACE_SECONDS: i64 = 20;

/// Ports whose servers commonly serve both TCP and UDP: DNS, QUIC and syslog.
const DUAL_PROTOCOL_PORTS: [i32; 5] = [53, 443, 514, 1053, 5353];

/// The TCP ports on which a pod listens.
pub(crate) struct Listeners {
    /// Those that other pods and the node can reach.
    pub(crate) public: Vec<i32>,
    loopback: Vec<i32>,
}

impl Listeners {
    /// Returns `None` if they cannot be read, or say nothing about what reaches the pod.
    pub(crate) fn of(cluster: &CachedCluster, pod: &Object) -> Option<Self> {
        let spec: PodSpec = pod.spec();
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let may_redirect =
            containers.filter_map(|container| container.security_context.as_ref()).any(|context| {
                let mut added = context
                    .capabilities
                    .iter()
                    .flat_map(|capabilities| capabilities.add.iter().flatten());
                context.privileged == Some(true)
                    || added.any(|capability| capability == "NET_ADMIN")
            });

        // A sandboxing runtime has a network stack of its own.
        if may_redirect || spec.host_network == Some(true) || spec.runtime_class_name.is_some() {
            return None;
        }

        let sockets = cluster.listening_sockets(pod)?;
        let ports = |is_loopback| {
            let matching = sockets
                .iter()
                .filter(|socket| socket.ip().to_canonical().is_loopback() == is_loopback);
            Vec::from_iter(matching.map(|socket| i32::from(socket.port())).collect_set())
        };
        Some(Self { public: ports(false), loopback: ports(true) })
    }

    /// Returns what a container's log says, for when it is not running.
    pub(crate) fn announced(port: u16, is_loopback: bool) -> Self {
        let ports = |is_listed: bool| Vec::from_iter(is_listed.then_some(i32::from(port)));
        Self { public: ports(!is_loopback), loopback: ports(is_loopback) }
    }

    pub(crate) fn all(&self) -> Vec<i32> {
        [&self.public[..], &self.loopback].concat()
    }

    pub(crate) fn is_loopback_only(&self, port: i32) -> bool {
        self.loopback.contains(&port) && !self.public.contains(&port)
    }
}

pub(super) fn target_number(port: &ServicePort, pod: &PodSpec) -> Option<i32> {
    match &port.target_port {
        Some(IntOrString::String(name)) => {
            let mut declared = container_ports(pod);
            declared
                .find(|declared_port| declared_port.name.as_ref() == Some(name))
                .map(|declared_port| declared_port.container_port)
        }
        Some(IntOrString::Int(number)) => Some(*number),
        None => Some(port.port),
    }
}

/// What the sockets of a Service's pods show about one of its ports.
pub(crate) enum PortState {
    Unknown,
    Served,
    Broken(Box<Finding>),
    /// The pods serve only the Service's other ports, which charts and images often leave so.
    Unused(Box<Finding>),
}

/// Checks that the ready pods listen on the target of `ports[index]`.
pub(crate) fn check_port(
    cluster: &CachedCluster,
    service: &Object,
    ports: &[ServicePort],
    index: usize,
    pods: &[Rc<Object>],
) -> PortState {
    let Some(port) = ports.get(index) else { return PortState::Unknown };
    if port.protocol.as_deref().is_some_and(|protocol| protocol != "TCP") {
        let finding = pods.iter().find(|pod| pod.is_ready());
        let finding = finding.and_then(|pod| wrong_protocol(cluster, service, ports, index, pod));
        return finding.map_or(PortState::Unknown, |finding| PortState::Broken(finding.into()));
    }

    let mut workloads = BTreeSet::new();
    let samples = pods.iter().filter(|pod| {
        pod.is_ready()
            && workloads.insert((
                pod.controller(),
                stable_labels(pod),
                pod.controller().is_none().then(|| pod.name()),
            ))
    });
    let samples = samples.take(MAX_WORKLOADS).filter_map(|pod| {
        Some((pod, target_number(port, &pod.spec())?, Listeners::of(cluster, pod)?))
    });
    let (serving, others): (Vec<_>, Vec<_>) =
        samples.partition(|(_, target, listeners)| listeners.public.contains(target));
    let Some((pod, target, listeners)) = others.first() else {
        return if serving.is_empty() { PortState::Unknown } else { PortState::Served };
    };

    let this = &service.reference;
    let owner = TemplateOwner::of(cluster, pod).reference;
    let spec: PodSpec = pod.spec();
    let targets = Vec::from_iter(ports.iter().filter_map(|port| target_number(port, &spec)));
    let serves_another = listeners.public.iter().any(|number| targets.contains(number));

    let finding = if listeners.is_loopback_only(*target) {
        let cause = format!(
            "{owner} listens on 127.0.0.1:{target}, a loopback address that no other pod can reach."
        );
        Finding::new("ListensOnLoopback", &owner, cause)
            .advice("Configure the application to listen on 0.0.0.0")
    } else if let Some((serving, ..)) = serving.first() {
        let cause = format!(
            "The selector of {this} also matches {owner}, which does not listen on port \
             {target}, so some requests fail."
        );
        Finding::new("SelectorMatchesOtherPods", this, cause)
            .spec(format!(
                "{} listens, and has the labels {}",
                serving.reference,
                text::labels(&stable_labels(serving))
            ))
            .spec(format!("{} has the labels {}", pod.reference, text::labels(&stable_labels(pod))))
            .fix("Select a label that only the servers have", command::edit(this))
    } else if container_ports(&spec).any(|declared_port| {
        declared_port.container_port == *target && declared_port.protocol.as_deref() == Some("UDP")
    }) && !serves_another
    {
        let cause = format!("{this} forwards TCP to port {target}, which its pods declare as UDP.");
        Finding::new("TargetPortMismatch", this, cause).fixes([set_protocol(this, index, "UDP")])
    } else if let Some(actual) = listeners
        .public
        .iter()
        .filter(|number| !targets.contains(number))
        .min_by_key(|number| number.abs_diff(*target))
    {
        let cause = format!(
            "{this} targets port {target}, but its pods listen on {}.",
            text::list(&listeners.public)
        );
        let patch =
            command::replace_field(this, &format!("/spec/ports/{index}/targetPort"), json!(actual));
        Finding::new("TargetPortMismatch", this, cause)
            .fix(format!("Did you mean {actual}? If so, change targetPort"), patch)
    } else {
        let cause = format!("{this} targets port {target}, on which {owner} does not listen.");
        Finding::new("NotListening", &owner, cause).fix(
            "Check that the server has started",
            command!("ironclad logs {}", command::target(&pod.reference)),
        )
    };

    let is_starting = listeners.public.is_empty()
        && listeners.loopback.is_empty()
        && cluster.is_younger_than(pod, LISTEN_GRACE_SECONDS);
    let finding = Box::new(
        if serving.is_empty() { finding } else { finding.degraded() }.progressing_if(is_starting),
    );
    if serves_another && serving.is_empty() && !listeners.is_loopback_only(*target) {
        PortState::Unused(finding)
    } else {
        PortState::Broken(finding)
    }
}

fn set_protocol(service: &ObjectRef, index: usize, protocol: &str) -> Fix {
    let pointer = format!("/spec/ports/{index}/protocol");
    let command = command::replace_field(service, &pointer, json!(protocol));
    Fix::new(format!("Change the port's protocol to {protocol}"), command)
}

/// Finds a TCP server behind a port of another protocol. Only TCP sockets are known, so this needs
/// everything else to point to TCP too.
fn wrong_protocol(
    cluster: &CachedCluster,
    service: &Object,
    ports: &[ServicePort],
    index: usize,
    pod: &Object,
) -> Option<Finding> {
    let spec: PodSpec = pod.spec();
    let port = ports.get(index)?;
    let protocol = port.protocol.as_deref()?;
    let target =
        target_number(port, &spec).filter(|number| !DUAL_PROTOCOL_PORTS.contains(number))?;

    let is_declared = container_ports(&spec).any(|declared_port| {
        declared_port.container_port == target && declared_port.protocol == port.protocol
    });
    let has_both = ports.iter().any(|other| {
        other.protocol != port.protocol && target_number(other, &spec) == Some(target)
    });
    if is_declared || has_both || !Listeners::of(cluster, pod)?.public.contains(&target) {
        return None;
    }

    let this = &service.reference;
    let cause =
        format!("{this} forwards only {protocol} to port {target}, but its pods listen on TCP.");
    let finding =
        Finding::new("TargetPortMismatch", this, cause).fixes([set_protocol(this, index, "TCP")]);
    Some(
        finding.advice(format!(
            "If they also serve {protocol}, declare that in the container's ports"
        )),
    )
}
