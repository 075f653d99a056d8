//! Crashes of a container that cannot listen on a port, or cannot reach another host.

use component_helpers::annotations::ALL_PORTS;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicySpec};

use super::{ContainerContext, Line};
use crate::command;
use crate::finding::{Finding, Health};
use crate::object::{GroupKind, has_labels, selector_matches};
use crate::text;

/// How common resolvers and runtimes say that a name does not resolve.
const DNS_ERRORS: [&str; 11] = [
    "bad address",
    "could not resolve",
    "could not translate host",
    "enotfound",
    "failed to lookup address",
    "host not found",
    "name does not resolve",
    "name or service not known",
    "name resolution",
    "no such host",
    "unknownhost",
];
const TIMEOUT_ERRORS: [&str; 4] = ["timed out", "timeout", "etimedout", "unreachable"];
const REFUSAL_ERRORS: [&str; 2] = ["connection refused", "econnrefused"];

/// Stands for the exit code of a container that has not exited.
const RUNNING: i32 = -1;

/// Maximum number of host names that are looked up for one container.
const MAX_HOSTS: usize = 16;

pub(super) fn bind_failure(container: &ContainerContext, line: Line) -> Option<Finding> {
    let pod = container.pod;
    if line.has_any(&["bind", "listen"])
        && line.has_any(&["permission denied", "eacces"])
        && !line.text.contains(" /")
    {
        let cause = format!(
            "{container} may not listen on a port below 1024, because it does not run as root."
        );
        let sysctl = serde_json::json!({"securityContext": {"sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}]}});
        let finding = pod.finding("PrivilegedPort", cause).fixes([pod
            .owner
            .patch("Allow low ports in the pod, which replaces its sysctls", &sysctl)]);
        return Some(
            finding.advice("Listen on a port such as 8080, and set the Service's targetPort"),
        );
    }
    if !line.has_any(&["address already in use", "address in use", "eaddrinuse"]) {
        return None;
    }

    let others = pod
        .containers()
        .filter(|it| it.spec.name != container.spec.name && it.running_since().is_some());
    let others = Vec::from_iter(others.map(|it| format!("{:?}", it.spec.name)));
    let cause = match pod.spec.host_network {
        Some(true) => {
            format!("{container} has hostNetwork, and something on its node uses the same port.")
        }
        _ if others.is_empty() => format!("{container} listens on the same port twice."),
        _ => format!(
            "{container} needs the same port as {}. The containers of a pod share their ports.",
            text::list(others)
        ),
    };
    Some(
        pod.finding("PortInUse", cause)
            .fixes([pod.owner.edit("Make one of them listen on another port")]),
    )
}

/// Returns the hosts that the container's arguments and variables name. If the line names any of
/// them, returns only those.
fn configured_hosts<'a>(container: &ContainerContext<'a>, line: Line) -> Vec<&'a str> {
    let host_of = |text: &'a str| {
        let authority = text.split(['/', ' ', '?', '"', '\'']).next()?;
        authority
            .rsplit('@')
            .next()?
            .split(':')
            .next()
            .filter(|host| !host.is_empty() && !host.contains('$'))
    };
    let spec = container.spec;
    let variables = spec.env.iter().flatten().filter_map(|it| Some((&it.name, it.value.as_ref()?)));

    let texts = spec
        .command
        .iter()
        .chain(&spec.args)
        .flatten()
        .chain(variables.clone().map(|(_, value)| value));
    let in_urls = texts.flat_map(|text| text.split("://").skip(1));
    let plain = variables.filter(|(name, value)| {
        ["HOST", "ADDR", "SERVER"].iter().any(|it| name.contains(it)) && !value.contains("://")
    });
    let mut hosts = Vec::from_iter(
        in_urls.chain(plain.map(|(_, value)| value.as_str())).filter_map(host_of).take(MAX_HOSTS),
    );

    let is_named = |host: &&str| line.words().any(|word| word == *host);
    if hosts.iter().any(is_named) {
        hosts.retain(is_named);
    }
    hosts
}

/// Returns the finding for a NetworkPolicy that limits the pod's outgoing connections.
fn blocked_egress(container: &ContainerContext) -> Option<Finding> {
    let pod = container.pod;
    let policies = pod.cluster.list::<NetworkPolicy>(pod.object.namespace())?;
    let policy = policies.iter().find(|policy| {
        let spec: NetworkPolicySpec = policy.spec();
        spec.policy_types.iter().flatten().any(|it| it == "Egress")
            && selector_matches(&spec.pod_selector.unwrap_or_default(), &pod.object.metadata.labels)
    })?;

    let cause =
        format!("{container} cannot connect, and {} limits its egress traffic.", policy.reference);
    Some(
        Finding::new("EgressRestricted", &policy.reference, cause)
            .fix("Allow the destination", command::kubectl("edit", &policy.reference)),
    )
}

pub(super) fn unresolved_name(container: &ContainerContext, line: Line) -> Option<Finding> {
    if !line.has_any(&DNS_ERRORS) {
        return None;
    }
    let pod = container.pod;
    let namespace = pod.object.namespace();
    let own = pod.cluster.list::<Service>(namespace)?;
    let all = pod.cluster.list_if_allowed(&GroupKind::of::<Service>(), "");

    let configured = configured_hosts(container, line);
    let candidates = configured.iter().copied().chain(line.words()).take(4 * MAX_HOSTS);
    let mut unknown =
        candidates.filter(|host| !host.contains('.') && own.iter().all(|it| it.name() != *host));

    if let Some(service) = unknown.clone().find_map(|host| all.iter().find(|it| it.name() == host))
    {
        let (name, other) = (service.name(), service.namespace());
        let cause = format!(
            "{container} cannot resolve {name:?}, because that Service is in namespace {other:?}."
        );
        return Some(
            pod.finding("NameInOtherNamespace", cause)
                .fixes([pod.owner.edit(format!("Connect to {name}.{other}"))]),
        );
    }

    let host = unknown.find(|host| configured.contains(host) && *host != "localhost")?;
    let cause = format!(
        "{container} cannot resolve {host:?}, because namespace {namespace:?} has no such Service."
    );
    let advice = match text::near_miss(host, own.iter().map(|it| it.name())) {
        Some(name) => format!("Did you mean {name:?}? If so, correct the name"),
        None => {
            "Correct the name. For a Service in another namespace, write NAME.NAMESPACE".to_owned()
        }
    };
    Some(pod.finding("NameNotResolved", cause).fixes([pod.owner.edit(advice)]))
}

pub(super) fn failed_connection(container: &ContainerContext, line: Line) -> Option<Finding> {
    let is_refused = line.has_any(&REFUSAL_ERRORS);
    if !is_refused && !line.has_any(&TIMEOUT_ERRORS) {
        return None;
    }

    let pod = container.pod;
    let is_alone = pod.containers().count() == 1 && pod.spec.host_network != Some(true);
    if is_refused && is_alone && line.has_any(&["127.0.0.1", "localhost", "[::1]"]) {
        let cause = format!("{container} connects to localhost, which in a pod is only that pod.");
        return Some(
            pod.finding("ConnectsToLocalhost", cause)
                .fixes([pod.owner.edit("Configure the name of the Service instead")]),
        );
    }

    dependency_failure(container, line).or_else(|| blocked_egress(container))
}

/// Returns what is wrong with a Service that a line or the container's spec names.
fn dependency_failure(container: &ContainerContext, line: Line) -> Option<Finding> {
    let pod = container.pod;
    let hosts = configured_hosts(container, line);
    let services = pod.cluster.list::<Service>(pod.object.namespace())?;

    services.iter().find_map(|service| {
        let spec: ServiceSpec = service.spec();
        let name = service.name();
        let port = line.text.split_once(&format!("{name}:")).and_then(|(_, rest)| {
            rest.split(|c: char| !c.is_ascii_digit()).next()?.parse::<i32>().ok()
        });

        let is_host = |word: &str| word.split(['.', '/']).find(|it| !it.is_empty()) == Some(name);
        let is_named = hosts.iter().any(|it| is_host(it))
            || line.words().any(|it| is_host(it) || spec.cluster_ip.as_deref() == Some(it));
        let is_own =
            spec.selector.as_ref().is_some_and(|it| has_labels(&pod.object.metadata.labels, it));
        if !is_named || is_own {
            return None;
        }

        let ports = Vec::from_iter(spec.ports.iter().flatten().map(|it| it.port));
        let translates = spec.cluster_ip.as_deref().is_some_and(|it| it != "None")
            && service.annotation(ALL_PORTS).is_none();
        if let Some(port) = port.filter(|port| translates && !ports.contains(port)) {
            let cause = format!(
                "{container} connects to {name}:{port}, but {} has only port {}.",
                service.reference,
                text::list(&ports)
            );
            return Some(
                pod.finding("ServicePortNotFound", cause)
                    .fixes([pod.owner.edit("Connect to the Service's port")]),
            );
        }

        // A workload that is scaled to zero is no longer just a note if something needs it.
        let findings = pod.cluster.follow(&service.reference).into_iter();
        let mut causes =
            findings.filter(|it| it.severity == Health::Failing || it.reason == "ScaledToZero");
        causes.next().map(|it| it.severity(Health::Failing))
    })
}

/// Returns what is wrong with a Service that a running container waits for, according to its log.
pub(in crate::rules::pod) fn unavailable_dependency(
    container: &ContainerContext,
) -> Option<Finding> {
    let pod = container.pod;
    let log = pod.cluster.exit_log(&pod.owner.reference, &container.current_log(), RUNNING);

    super::error_lines(&log).into_iter().find_map(|text| {
        let line = Line { text, lowercase: &text.to_lowercase() };
        let is_about_a_connection =
            line.has_any(&["connect", "waiting", "no response"]) || line.has_any(&TIMEOUT_ERRORS);
        Some(
            dependency_failure(container, Some(line).filter(|_| is_about_a_connection)?)?
                .log_tail(&log, Some(text)),
        )
    })
}
