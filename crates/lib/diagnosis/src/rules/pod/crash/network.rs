//! Crashes of a container that cannot listen on a port.

use serde_json::json;

use crate::finding::Finding;
use crate::rules::pod::context::ContainerContext;
use crate::rules::pod::log::Line;
use crate::text;

pub(super) fn bind_failure(container: &ContainerContext, line: &Line) -> Option<Finding> {
    if line.has("address already in use|address in use|eaddrinuse") {
        return Some(port_in_use(container));
    }
    if !line.has("bind|listen") {
        return None;
    }

    let pod = container.pod;
    if line.has("assign requested address|eaddrnotavail|address not available") {
        let cause = format!(
            "{container} tries to listen on an address that its pod does not have{}.",
            line.quoted(container.pod.cluster)
        );
        let fix = pod.owner.edit("Configure the application to listen on 0.0.0.0");
        return Some(pod.finding("BindAddressNotAvailable", cause).fixes([fix]));
    }
    if !line.has("permission denied|eacces") || line.path().is_some() {
        return None;
    }

    // A pod on the host's network cannot have this sysctl.
    let sysctl = json!({"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"});
    let fix = pod.owner.patch(
        "Allow low ports in the pod, which replaces its sysctls",
        &json!({"securityContext": {"sysctls": [sysctl]}}),
    );

    let cause = format!(
        "{container} may not listen on a port below 1024, because it does not run as root."
    );
    let finding = (pod.finding("PrivilegedPort", cause))
        .fixes((pod.spec.host_network != Some(true)).then_some(fix))
        .advice("Listen on a port such as 8080, and set the Service's targetPort");
    Some(finding)
}

fn port_in_use(container: &ContainerContext) -> Finding {
    let pod = container.pod;
    let running = pod.containers().filter(|other| other.running_since().is_some());
    let others = running.filter(|other| other.spec.name != container.spec.name);
    let others = Vec::from_iter(others.map(|other| format!("{:?}", other.spec.name)));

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
    pod.finding("PortInUse", cause).fixes([pod.owner.edit("Make one of them use another port")])
}
