//! Opens a shell in a container, and starts and stops port forwards.

use k8s_openapi::api::core::v1::Service;
use maud::html;

use super::{ActionContext, ActionError, Reply, Step};
use crate::cluster::port_forward::{self, Target};
use crate::object::{Items as _, Text as _, container_statuses, containers};

const DEFAULT_CONTAINER_ANNOTATION: &str = "kubectl.kubernetes.io/default-container";

/// Shows the terminal, which `assets/js/shell.js` connects. With several containers, it asks first.
pub(super) fn shell(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let ActionContext { key, form, .. } = context;
    let pod = context.object()?;
    let running = container_statuses(pod)
        .filter(|status| status.state.as_ref().is_some_and(|state| state.running.is_some()));
    let names: Vec<&str> = running.map(|status| status.name.as_str()).collect();

    let container = match names[..] {
        [] => return Err(ActionError::NotRunning),
        [only] => only,
        _ if context.step == Step::Confirm => &form.container,
        _ => {
            let first = pod.pod_spec().and_then(|spec| spec.containers.first());
            let default = pod.annotation(DEFAULT_CONTAINER_ANNOTATION);
            let default = default.or(first.map(|container| container.name.as_str()));
            return Ok(context.confirmation(&html! {
                label {
                    "Container"
                    select name="container" autofocus {
                        @for name in names { option selected[default == Some(name)] { (name) } }
                    }
                }
            }));
        }
    };

    let terminal = html! {
        div.shell data-namespace=(key.namespace) data-pod=(key.name) data-container=(container) {}
        small.muted { "Shift-Tab leaves the terminal. Closing it ends the shell." }
    };
    Ok(context.dialog(&terminal, &html! {}))
}

pub(super) async fn forward(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let ActionContext { cluster, resource, key, form, .. } = context;

    if context.step == Step::Confirm {
        let port = parse_port(&form.port)?;
        let local_port = if form.local_port.is_empty() { 0 } else { parse_port(&form.local_port)? };
        let target = Target { kind: resource.kind.clone(), key: key.clone(), port };
        let local_port = port_forward::start(cluster, target, local_port).await?;
        return Ok(context.done(&format!("is reachable at 127.0.0.1:{local_port}")));
    }

    let object = context.object()?;
    let of_pod = object.pod_spec().into_iter().flat_map(containers);
    let of_pod = of_pod.flat_map(|container| container.ports.items());
    let of_pod =
        of_pod.filter(|port| port.protocol.text() == "TCP").map(|port| port.container_port);

    let of_service = object.get::<Service>().into_iter().flat_map(|service| &service.spec);
    let of_service = of_service.flat_map(|spec| spec.ports.items());
    let of_service = of_service.filter(|port| port.protocol.text() == "TCP").map(|port| port.port);
    let ports: Vec<i32> = of_pod.chain(of_service).collect();

    Ok(context.confirmation(&html! {
        label {
            "Port" input type="number" name="port" min="1" max="65535" list="ports" required
            value=[ports.first()] autofocus;
        }
        datalist #ports { @for port in &ports { option value=(port) {} } }
        label {
            "Local port" input type="number" name="local_port" min="1" max="65535"
            placeholder="Any free port";
        }
        p.muted {
            "It listens on 127.0.0.1 of the host that runs 'ironclad ui', where every user can "
            "connect to it."
        }
    }))
}

pub(super) fn stop_forward(context: &ActionContext<'_>) -> Result<Reply, ActionError> {
    let local_port = parse_port(&context.form.local_port)?;
    port_forward::stop(context.cluster, local_port);
    Ok(Reply::Done(format!("Stopped forwarding port {local_port}")))
}

fn parse_port(text: &str) -> Result<u16, ActionError> {
    text.parse().ok().filter(|port| *port > 0).ok_or(ActionError::InvalidPort)
}
