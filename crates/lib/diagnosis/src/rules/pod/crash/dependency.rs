//! Explains a container that cannot reach another host, by tracing that connection.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use super::destination::{self, Destination};
use crate::command;
use crate::finding::{Finding, Fix, Health};
use crate::object::{GroupKind, Object, has_labels};
use crate::rules::connection::{self, Connection, Trace};
use crate::rules::network_policy;
use crate::rules::pod::context::{ContainerContext, Role};
use crate::rules::pod::log::Line;
use crate::rules::sockets::Listeners;
use crate::text;

/// How common resolvers and runtimes say that a name does not resolve.
const DNS_ERRORS: &str = "bad address|not resolve|can't resolve|could not translate host|enotfound|\
    eai_again|failed to lookup address|host not found|name or service not known|name resolution|\
    no such host|unknownhost|unknown host|nxdomain|server can't find|getaddrinfo";

/// The words that precede the name in those messages.
const NAME_MARKERS: [&str; 12] = [
    "bad address ",
    "resolve host: ",
    "host name ",
    "enotfound ",
    "eai_again ",
    "in upstream ",
    "unknownhostexception: ",
    "server can't find ",
    "cannot resolve ",
    "can't resolve ",
    "tcp: lookup ",
    "lookup ",
];

const TIMEOUT_ERRORS: &str = "timed out|timeout|etimedout|unreachable|no route|deadline exceeded";
const CONNECTION_ERRORS: &str = "refused|connect|waiting for|no response|not reachable|dial ";

/// Maximum number of destinations that are traced for one line.
const MAX_TRACES: usize = 4;

const MAX_TERSE_WORDS: usize = 4;

pub(super) fn failed_connection(container: &ContainerContext, line: &Line) -> Option<Finding> {
    let is_from_server = line.has("listening") && !line.is_error();
    if is_from_server
        || ![DNS_ERRORS, TIMEOUT_ERRORS, CONNECTION_ERRORS]
            .iter()
            .any(|fragments| line.has(fragments))
    {
        return None;
    }

    let named = named_destinations(container, line);
    let mut findings = named.iter().take(MAX_TRACES).filter_map(|destination| {
        if destination.is_local() {
            local_failure(container, destination)
        } else {
            service_failure(container, destination)
        }
    });
    if let Some(finding) = findings.next() {
        return Some(finding);
    }

    // The address of a headless Service's pod, or a nickname, says nothing about the destination.
    let has_name = named
        .iter()
        .any(|destination| destination.host.parse::<IpAddr>().is_err() || destination.is_local());
    if !has_name && let Some(finding) = any_unavailable(container) {
        return Some(finding);
    }

    // A message as short as `nc: timed out` is about the only destination that there is.
    let configured = destination::configured(container);
    let is_terse = line.words().count() <= MAX_TERSE_WORDS;
    let only = configured
        .first()
        .filter(|first| is_terse && configured.iter().all(|other| other == *first));
    outside_failure(container, line, named.first().or(only))
}

/// Returns what is wrong with any Service that the container's configuration names.
pub(super) fn any_unavailable(container: &ContainerContext) -> Option<Finding> {
    let configured = destination::configured(container);
    let is_init = container.role == Role::Init;

    // Outside of an init container, a Service or port of its own pod is probably its own address.
    configured.iter().take(2 * MAX_TRACES).find_map(|destination| match destination.is_local() {
        true => is_init.then(|| local_failure(container, destination))?,
        false => service_failure(container, destination)
            .filter(|finding| is_init || finding.reason != "WaitsForItself"),
    })
}

/// Returns the destinations that a line refers to, most certain first.
fn named_destinations(container: &ContainerContext, line: &Line) -> Vec<Destination> {
    let pod = container.pod;
    let mut configured = destination::configured(container);
    configured.extend(destination::in_files(container));

    // A message about DNS also has the address of the server.
    let mut named = if line.has(DNS_ERRORS) {
        Vec::from_iter(unresolved_name(line))
    } else {
        destination::scan(line.text)
    };
    named.extend(configured.iter().filter(|destination| line.names(&destination.host)).cloned());

    let addresses =
        line.words().filter(|word| *word == "localhost" || word.parse::<IpAddr>().is_ok());
    named.extend(addresses.filter(|_| !line.has(DNS_ERRORS)).filter_map(Destination::parse));
    if line.has("[::1]| ::1:") {
        named.extend(Destination::parse("localhost"));
    }

    // Prefer the name to the cluster IP, and take the port from the configuration if necessary.
    let services = pod.cluster.list_if_allowed(&GroupKind::of::<Service>(), "");
    let own = pod.cluster.list::<Service>(pod.object.namespace()).unwrap_or_default();
    for destination in named.iter_mut().take(2 * MAX_TRACES) {
        let has_address = |candidate: &&Object| {
            candidate.field::<String>(&["spec", "clusterIP"]) == destination.host
        };
        let is_address = destination.host.parse::<IpAddr>().is_ok() && !destination.is_local();
        let mut candidates =
            own.iter().chain(&services).map(|candidate| &**candidate).filter(|_| is_address);
        let service = candidates.find(has_address);

        let same = configured.iter().find(|other| match service {
            Some(service) => other.short_name() == service.name(),
            None => other.host == destination.host || (other.is_local() && destination.is_local()),
        });
        if let Some(same) = same {
            *destination =
                Destination { host: same.host.clone(), port: destination.port.or(same.port) };
        }
    }

    // A message such as `waiting for postgres` has only the name.
    let others = own.iter().filter(|own_service| {
        line.names(own_service.name()) && !selects_pod(container, own_service)
    });
    named.extend(others.filter_map(|service| Destination::parse(service.name())));

    let mut seen = std::collections::BTreeSet::new();
    named.retain(|destination| seen.insert(destination.host.clone()));
    named
}

fn unresolved_name(line: &Line) -> Option<Destination> {
    let (_, rest) = NAME_MARKERS.iter().find_map(|marker| line.lowercase.split_once(marker))?;
    let name = rest.split([' ', '\'', '"', '\\', ',']).find(|word| !word.is_empty())?;

    Destination::parse(name)
        .filter(|destination| !["host", "address", "the"].contains(&destination.host.as_str()))
}

fn selects_pod(container: &ContainerContext, service: &Object) -> bool {
    let selector: Option<_> = service.field(&["spec", "selector"]);
    selector.is_some_and(|selector| has_labels(&container.pod.object.metadata.labels, &selector))
}

fn trace(container: &ContainerContext, destination: &Destination) -> Trace {
    let pod = container.pod;
    let connection = Connection {
        pod: pod.object.reference.clone(),
        host: destination.host.clone(),
        port: destination.port.map(|port| port.to_string()).unwrap_or_default(),
        protocol: String::new(),
    };
    connection::trace_from_container(pod.cluster, &connection)
}

/// Returns the most severe problem on the way to a Service.
fn service_failure(container: &ContainerContext, destination: &Destination) -> Option<Finding> {
    let trace = trace(container, destination);

    // A workload that is scaled to zero is no longer just a note if something needs it.
    let is_cause =
        |finding: &&Finding| finding.needs_attention() || finding.reason == "ScaledToZero";
    let cause = trace.findings.iter().find(is_cause).cloned();
    let mut cause = cause.or_else(|| waits_for_itself(container, &trace))?;

    // The container chose this destination, and must not get a way into another namespace by it.
    let owner = &cause.root.namespace;
    if cause.reason == "BlockedByNetworkPolicy" && owner != container.pod.object.namespace() {
        let advice = format!("Ask the owner of namespace {owner:?} to allow this traffic");
        cause.limit_to_advice();
        cause.fixes.push(Fix::advice(advice));
    }

    let usage =
        format!("{container} of {} connects to {destination}", container.pod.owner.reference);
    Some(cause.severity(Health::Failing).spec(usage))
}

/// Finds a pod that needs a Service which has no endpoints until that pod is ready.
fn waits_for_itself(container: &ContainerContext, trace: &Trace) -> Option<Finding> {
    let service = container.pod.cluster.get(trace.service.as_ref()?).found()?;
    if trace.health() != Health::Failing || !selects_pod(container, &service) {
        return None;
    }

    let this = &service.reference;
    let cause = format!(
        "{container} waits for {this}, which selects its own pod and so has no endpoints until \
         that is ready."
    );
    let patch = command::patch(this, &json!({"spec": {"publishNotReadyAddresses": true}}));
    let finding = (container.pod.finding("WaitsForItself", cause))
        .fix("If the pods use it to find each other, set publishNotReadyAddresses", patch);
    Some(finding.fixes([container.pod.owner.edit("Otherwise remove the wait, or use localhost")]))
}

fn local_failure(container: &ContainerContext, destination: &Destination) -> Option<Finding> {
    let pod = container.pod;
    let finding = |problem: &str, fix: String| {
        let cause = format!("{container} connects to {destination}, {problem}.");
        pod.finding("ConnectsToLocalhost", cause).fixes([pod.owner.edit(fix)])
    };

    let services = pod.cluster.list::<Service>(pod.object.namespace()).unwrap_or_default();
    let service = services.iter().find(|service| {
        let ports: Vec<serde_json::Value> = service.field(&["spec", "ports"]);
        !selects_pod(container, service)
            && ports.iter().any(|service_port| service_port["port"] == json!(destination.port))
    });

    let others =
        Vec::from_iter(pod.containers().filter(|other| other.spec.name != container.spec.name));
    let has_server = others.iter().any(|other| other.role != Role::Init);
    if container.role == Role::Init
        && service.is_none()
        && others.iter().any(|other| other.role == Role::Regular)
    {
        return Some(finding(
            "but the other containers start only after the init containers",
            "Make the server a sidecar: an earlier init container with restartPolicy: Always"
                .into(),
        ));
    }

    // A server in the same pod that is down has a finding of its own.
    let is_down =
        |other: &ContainerContext| other.role != Role::Init && other.running_since().is_none();
    if pod.spec.host_network == Some(true)
        || (container.role != Role::Init && others.iter().any(is_down))
    {
        return None;
    }

    let listeners = Listeners::of(pod.cluster, pod.object).map(|listeners| listeners.all());
    let ports = listeners.unwrap_or_default();
    if destination.port.is_some_and(|port| ports.contains(&port.into())) {
        return None;
    }

    Some(match service {
        None if has_server && !ports.is_empty() => finding(
            &format!("but its pod listens only on {}", text::list(ports)),
            "Correct the port".to_owned(),
        ),
        _ => finding(
            "which in a pod is only that pod itself",
            service.map_or("Configure the name of the Service instead".to_owned(), |service| {
                format!("Connect to {}, which has that port", service.reference)
            }),
        ),
    })
}

/// Explains a failure to reach something other than a Service.
fn outside_failure(
    container: &ContainerContext,
    line: &Line,
    destination: Option<&Destination>,
) -> Option<Finding> {
    let pod = container.pod;
    if destination.is_some_and(Destination::is_local) {
        return None;
    }
    let is_service =
        destination.is_some_and(|destination| trace(container, destination).service.is_some());

    if line.has(DNS_ERRORS) {
        return name_failure(container, destination?, is_service);
    }

    let is_dropped =
        line.has(TIMEOUT_ERRORS) && (destination.is_some() || line.has("connect|dial"));
    if is_dropped && !is_service {
        let address = destination.and_then(|destination| destination.host.parse().ok());
        let port = destination.and_then(|destination| destination.port);

        if let Some(policy) =
            network_policy::blocks_external(pod.cluster, pod.object, address, port)
        {
            let target =
                destination.map(|destination| format!(" to {destination}")).unwrap_or_default();
            let cause = format!(
                "{container} cannot connect{target}, because {policy} does not allow that egress \
                 traffic."
            );
            let finding = Finding::new("EgressRestricted", &policy, cause);
            return Some(finding.fix("Allow the destination", command::edit(&policy)));
        }
    }

    let destination =
        destination.filter(|destination| !is_service && destination.host.contains('.'))?;

    // A user of one namespace does not know the Services of the others.
    let knows_services = !pod.cluster.list_if_allowed(&GroupKind::of::<Service>(), "").is_empty();
    let remark = if knows_services { ", which is not the address of any Service" } else { "" };
    let cause = format!(
        "{container} cannot connect to {destination}{remark}{}.",
        line.quoted(container.pod.cluster)
    );
    let fix = pod.owner.edit("If the server is in the cluster, use the name of its Service");
    let finding = pod.finding("ConnectionFailed", cause).fixes([fix]);
    line.is_error()
        .then(|| finding.advice("Otherwise check that server, and the firewalls before it"))
}

fn name_failure(
    container: &ContainerContext,
    destination: &Destination,
    is_service: bool,
) -> Option<Finding> {
    let pod = container.pod;
    let host = &destination.host;
    let config = pod.spec.dns_config.clone().unwrap_or_default();
    let ndots =
        config.options.iter().flatten().find(|option| option.name.as_deref() == Some("ndots"));

    let (problem, fix) = match ndots.and_then(|option| option.value.as_ref()) {
        Some(ndots) if is_service => (
            format!("because ndots:{ndots} in its dnsConfig keeps it from the search domains"),
            "Use the Service's full name, or remove ndots",
        ),
        _ if is_service => return None,
        _ if pod.spec.dns_policy.as_deref() == Some("None") => (
            format!(
                "because its dnsPolicy None sends queries to {}",
                text::list(config.nameservers.unwrap_or_default())
            ),
            "Correct dnsConfig, or remove dnsPolicy",
        ),
        _ => (
            "which is neither a Service nor known to the upstream DNS servers".to_owned(),
            "Correct the name. If it is right, check the nodes' DNS servers",
        ),
    };

    let cause = format!("{container} cannot resolve {host:?}, {problem}.");
    Some(pod.finding("NameNotResolved", cause).fixes([pod.owner.edit(fix)]))
}
