//! The containers, volumes and scheduling rules of a pod, or of a workload's pod template.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    Container, ContainerPort, ContainerStatus, EnvVarSource, Pod, Probe, Toleration, Volume,
    VolumeMount, VolumeProjection,
};
use maud::{Markup, html};

use crate::cluster::usage::{Bounds, CurrentUsage};
use crate::frame::Frame;
use crate::object::{
    Items as _, Object, Text as _, When as _, container_status, container_statuses,
};
use crate::pages::chart::Metric;
use crate::pages::facts::{Facts, join, lines, plain, plain_or, set_fields, shown};
use crate::pages::link_by_kind;
use crate::widgets::{badge, count, optional_card, table_card};

/// A longer environment is collapsed.
const MAX_OPEN_VARIABLES: usize = 6;

pub(super) fn containers(frame: &Frame, object: &Object, usage: Option<&CurrentUsage>) -> Markup {
    let Some(spec) = object.pod_spec() else { return html! {} };
    let section =
        |container: &Container, role| container_section(frame, object, container, role, usage);

    // An EphemeralContainer has all fields of a Container.
    let ephemeral = shown(spec.ephemeral_containers.items()).iter();
    let ephemeral =
        ephemeral.flat_map(|container| client::json::from_value(set_fields(container).into()));

    let sections = html! {
        @for container in shown(spec.init_containers.items()) {
            (section(container, if container.restart_policy.is_some() { "sidecar" } else { "init" }))
        }
        @for container in shown(&spec.containers) { (section(container, "")) }
        @for container in ephemeral { (section(&container, "ephemeral")) }
    };
    optional_card("Containers", &sections)
}

fn container_section(
    frame: &Frame,
    object: &Object,
    container: &Container,
    role: &str,
    usage: Option<&CurrentUsage>,
) -> Markup {
    let name = &container.name;
    let pod_status = object.get::<Pod>().and_then(|pod| pod.status.as_ref());
    let ephemeral = pod_status.map_or_default(|status| status.ephemeral_container_statuses.items());
    let status = container_statuses(object).chain(ephemeral).find(|status| status.name == *name);
    let used = usage.and_then(|usage| usage.of_container(object, name));
    let bounds = Bounds::of_resources(container.resources.as_ref());

    let mut facts = Facts::default().with("Image", html! { code { (plain(&container.image)) } });
    for metric in Metric::ALL {
        let bounds_text = Some(metric.describe(bounds)).filter(|text| !text.is_empty());
        let line = html! {
            @if let Some(used) = used { (metric.meter(used, bounds)) }
            span.muted { (bounds_text.as_deref().unwrap_or("no request or limit")) }
        };
        facts = facts.with(metric.title(), html! { span.controls { (line) } });
    }

    let words = container.command.items().iter().chain(container.args.items());
    let command = join(words.map(plain), " ");
    let facts = facts
        .with("Last exit", status.map_or_default(|status| last_exit(frame, status)))
        .with("Command", html! { @if !command.is_empty() { code { (command) } } })
        .with("Ports", join(container.ports.items().iter().map(port), ", "))
        .with("Startup", container.startup_probe.as_ref().map_or_default(probe))
        .with("Readiness", container.readiness_probe.as_ref().map_or_default(probe))
        .with("Liveness", container.liveness_probe.as_ref().map_or_default(probe))
        .with("Environment", environment(frame, &object.namespace, container))
        .with("Mounts", lines(container.volume_mounts.items().iter().map(mount)))
        .field("Security", &container.security_context);

    html! {
        div.container {
            div.row {
                span.grow { strong { (name) } @if !role.is_empty() { " " span.chip { (role) } } }
                @if let Some(status) = status {
                    span.muted { (count(status.restart_count.try_into().unwrap_or(0), "restart")) }
                    // An ephemeral container has no readiness.
                    @let ready = status.ready || role == "ephemeral";
                    (badge(&container_status(&ContainerStatus { ready, ..status.clone() })))
                }
            }
            (facts)
        }
    }
}

fn last_exit(frame: &Frame, status: &ContainerStatus) -> Markup {
    let mut states = status.state.iter().chain(&status.last_state);
    html! {
        @if let Some(exit) = states.find_map(|state| state.terminated.as_ref()) {
            (plain(&exit.reason)) " with code " (exit.exit_code) ", " (frame.ago(exit.finished_at.when()))
        }
    }
}

fn port(port: &ContainerPort) -> String {
    let number = format!("{}/{}", port.container_port, port.protocol.text());
    let host = port.host_port.map_or_default(|host| format!("on host port {host}"));
    join([plain(&port.name), number, host], " ")
}

fn probe(probe: &Probe) -> Markup {
    let check = if let Some(http) = &probe.http_get {
        format!("GET :{}{}", plain(&http.port), plain(&http.path))
    } else if let Some(tcp) = &probe.tcp_socket {
        format!("TCP :{}", plain(&tcp.port))
    } else if let Some(grpc) = &probe.grpc {
        format!("gRPC :{}", grpc.port)
    } else {
        join(probe.exec.iter().flat_map(|exec| exec.command.items()).map(plain), " ")
    };

    html! {
        code { (check) }
        span.muted {
            " every " (plain(&probe.period_seconds)) "s"
            @if let Some(delay) = probe.initial_delay_seconds { " after " (delay) "s" }
            ", timeout " (plain(&probe.timeout_seconds)) "s, fails after "
            (plain(&probe.failure_threshold))
        }
    }
}

fn environment(frame: &Frame, namespace: &str, container: &Container) -> Markup {
    let link = |kind, name: &str| link_by_kind(frame, kind, namespace, name);
    let key =
        |kind, name: &str, key: &str| html! { (link(kind, name)) span.muted { " key " (key) } };
    let source = |source: &EnvVarSource| {
        html! {
            @if let Some(entry) = &source.config_map_key_ref { (key("ConfigMap", &entry.name, &entry.key)) }
            @if let Some(entry) = &source.secret_key_ref { (key("Secret", &entry.name, &entry.key)) }
            @if let Some(field) = &source.field_ref { span.muted { (field.field_path) } }
            span.muted { (plain(&source.resource_field_ref)) (plain(&source.file_key_ref)) }
        }
    };

    let imports = shown(container.env_from.items()).iter().map(|import| {
        html! {
            "All of "
            @if let Some(all) = &import.config_map_ref { (link("ConfigMap", &all.name)) }
            @if let Some(all) = &import.secret_ref { (link("Secret", &all.name)) }
        }
    });
    let variables = shown(container.env.items()).iter().map(|variable| {
        html! {
            code { (plain(&variable.name)) "=" (plain(&variable.value)) }
            (variable.value_from.as_ref().map_or_default(source))
        }
    });

    let entries: Vec<Markup> = imports.chain(variables).collect();
    if entries.len() <= MAX_OPEN_VARIABLES {
        return lines(entries);
    }
    html! { details { summary { (entries.len()) " entries" } (lines(entries)) } }
}

fn mount(mount: &VolumeMount) -> Markup {
    html! {
        code { (plain(&mount.mount_path)) }
        span.muted {
            " from " (join([plain(&mount.name), plain(&mount.sub_path)], "/"))
            @if mount.read_only == Some(true) { ", read-only" }
        }
    }
}

pub(super) fn volumes(frame: &Frame, object: &Object) -> Markup {
    let volumes = object.pod_spec().map_or_default(|spec| spec.volumes.items());
    let claims =
        object.get::<StatefulSet>().map_or_default(|set| set.spec.volume_claim_templates.items());

    let rows = html! {
        @for volume in shown(volumes) {
            @for (kind, fields) in set_fields(volume).iter().filter(|(field, _)| *field != "name") {
                tr {
                    td { strong { (volume.name) } }
                    td { (kind) }
                    td.wrap {
                        (volume_source(frame, &object.namespace, volume).unwrap_or_else(|| html! { (plain_or(fields, "–")) }))
                    }
                }
            }
        }
        @for claim in shown(claims) {
            @let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
            tr {
                td { strong { (claim.metadata.name.text()) } }
                td { "claim for each pod" }
                td.wrap { (plain(&requests.and_then(|requests| requests.get("storage")))) }
            }
        }
    };
    table_card("Volumes", &["Name", "Type", "Source"], &rows)
}

/// Describes a volume whose contents come from the API.
fn volume_source(frame: &Frame, namespace: &str, volume: &Volume) -> Option<Markup> {
    let link = |kind, name: &str| link_by_kind(frame, kind, namespace, name);
    let projection = |part: &VolumeProjection| {
        html! {
            @if let Some(source) = &part.config_map { (link("ConfigMap", &source.name)) }
            @if let Some(source) = &part.secret { (link("Secret", &source.name)) }
            @if part.service_account_token.is_some() { "Service account token" }
            @if part.downward_api.is_some() { "Fields of the pod" }
            (plain(&part.cluster_trust_bundle)) (plain(&part.pod_certificate))
        }
    };

    match volume {
        Volume { config_map: Some(source), .. } => Some(link("ConfigMap", &source.name)),
        Volume { secret: Some(source), .. } => Some(link("Secret", source.secret_name.text())),
        Volume { persistent_volume_claim: Some(source), .. } => {
            Some(link("PersistentVolumeClaim", &source.claim_name))
        }
        Volume { downward_api: Some(_), .. } => Some(html! { "Fields of the pod" }),
        Volume { projected: Some(source), .. } => {
            Some(lines(source.sources.items().iter().map(projection)))
        }
        _ => None,
    }
}

/// Renders the fields of the pod spec that decide where and as whom it runs.
pub(super) fn settings(frame: &Frame, object: &Object) -> Markup {
    let Some(spec) = object.pod_spec() else { return html! {} };
    let account =
        link_by_kind(frame, "ServiceAccount", &object.namespace, spec.service_account_name.text());
    let status = object.get::<Pod>().and_then(|pod| pod.status.as_ref());

    // Admission gives every pod two such tolerations.
    let is_default = |toleration: &Toleration| {
        toleration.key.text().starts_with("node.kubernetes.io/")
            && toleration.toleration_seconds.is_some()
    };
    let tolerations = spec.tolerations.items().iter().filter(|toleration| !is_default(toleration));
    let tolerations = tolerations.map(|toleration| {
        join([plain_or(&toleration.key, "any taint"), plain(&toleration.value)], "=")
    });
    let spread = spec.topology_spread_constraints.items().iter();

    Facts::default()
        .with("Identity", account)
        .with("QoS class", status.map_or("", |status| status.qos_class.text()))
        .field("Priority class", &spec.priority_class_name)
        .field("Runtime class", &spec.runtime_class_name)
        .field("Restart policy", &spec.restart_policy)
        .field("Host network", &spec.host_network)
        .field("Security", &spec.security_context)
        .field("Node selector", &spec.node_selector)
        .with("Affinity", lines(set_fields(&spec.affinity).keys()))
        .with("Spread over", lines(spread.map(|constraint| &constraint.topology_key)))
        .with("Tolerates", lines(tolerations))
        .card("Pod settings")
}
