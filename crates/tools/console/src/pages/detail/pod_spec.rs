//! The containers, volumes and scheduling rules of a pod, or of a workload's pod template.

use apimachinery::value::Value;
use maud::{Markup, html};

use crate::cluster::usage::{Bounds, CurrentUsage};
use crate::frame::Frame;
use crate::health;
use crate::object::Object;
use crate::pages::chart::Metric;
use crate::pages::facts::{Facts, items, join, lines, plain, plain_or};
use crate::pages::link_by_kind;
use crate::references::pod_template;
use crate::widgets::{badge, count, optional_card, table_card};

/// A longer environment is collapsed.
const MAX_OPEN_VARIABLES: usize = 6;

const PROBES: [(&str, &str); 3] =
    [("Startup", "startupProbe"), ("Readiness", "readinessProbe"), ("Liveness", "livenessProbe")];

pub(super) fn containers(frame: &Frame, object: &Object, usage: Option<&CurrentUsage>) -> Markup {
    let spec = &pod_template(&object.value)["spec"];
    let sections = html! {
        @for field in ["initContainers", "containers", "ephemeralContainers"] {
            @for container in items(&spec[field]) {
                @let role = match field {
                    "containers" => "",
                    _ if container.has("restartPolicy") => "sidecar",
                    _ => field.trim_end_matches("Containers"),
                };
                (container_section(frame, object, container, role, usage))
            }
        }
    };
    optional_card("Containers", &sections)
}

fn container_section(
    frame: &Frame,
    object: &Object,
    container: &Value,
    role: &str,
    usage: Option<&CurrentUsage>,
) -> Markup {
    let name = container["name"].text();
    let status =
        health::container_statuses(&object.value).find(|status| status["name"].text() == name);
    let used = usage.and_then(|usage| usage.of_container(object, name));
    let bounds = Bounds::of_container(container);

    let mut facts = Facts::default().with("Image", html! { code { (plain(&container["image"])) } });
    for metric in Metric::ALL {
        let bounds_text = Some(metric.describe(bounds)).filter(|text| !text.is_empty());
        let line = html! {
            @if let Some(used) = used { (metric.meter(used, bounds)) }
            span.muted { (bounds_text.as_deref().unwrap_or("no request or limit")) }
        };
        facts = facts.with(metric.title(), html! { span.controls { (line) } });
    }

    let words = items(&container["command"]).iter().chain(items(&container["args"]));
    let command = join(words.map(plain), " ");
    facts = facts
        .with("Last exit", status.map(|status| last_exit(frame, status)).unwrap_or_default())
        .with("Command", html! { @if !command.is_empty() { code { (command) } } })
        .with("Ports", join(items(&container["ports"]).iter().map(port), ", "));
    for (label, field) in PROBES {
        facts = facts.with(label, container.get(field).map(probe).unwrap_or_default());
    }
    facts = facts
        .with("Environment", environment(frame, &object.namespace, container))
        .with("Mounts", lines(items(&container["volumeMounts"]).iter().map(mount)))
        .fields(container, &[("Security", "securityContext")]);

    html! {
        div.container {
            div.row {
                span.grow { strong { (name) } @if !role.is_empty() { " " span.chip { (role) } } }
                @if let Some(status) = status {
                    @let restarts = status["restartCount"].as_int().unwrap_or(0);
                    span.muted { (count(restarts.try_into().unwrap_or(0), "restart")) }
                    (badge(&health::container_status(status)))
                }
            }
            (facts)
        }
    }
}

fn last_exit(frame: &Frame, status: &Value) -> Markup {
    let exit = status["state"].get("terminated").or(status["lastState"].get("terminated"));
    html! {
        @if let Some(exit) = exit {
            (plain(&exit["reason"])) " with code " (plain(&exit["exitCode"])) ", "
            (frame.age(exit["finishedAt"].text())) " ago"
        }
    }
}

fn port(port: &Value) -> String {
    let number = format!("{}/{}", plain(&port["containerPort"]), plain(&port["protocol"]));
    let host = port.get("hostPort").map(|host| format!("on host port {}", plain(host)));
    join([plain(&port["name"]), number, host.unwrap_or_default()], " ")
}

fn probe(probe: &Value) -> Markup {
    let check = if let Some(http) = probe.get("httpGet") {
        format!("GET :{}{}", plain(&http["port"]), plain(&http["path"]))
    } else if let Some(tcp) = probe.get("tcpSocket") {
        format!("TCP :{}", plain(&tcp["port"]))
    } else if let Some(grpc) = probe.get("grpc") {
        format!("gRPC :{}", plain(&grpc["port"]))
    } else {
        join(items(&probe["exec"]["command"]).iter().map(plain), " ")
    };

    html! {
        code { (check) }
        span.muted {
            " every " (plain(&probe["periodSeconds"])) "s"
            @if let Some(delay) = probe.get("initialDelaySeconds") { " after " (plain(delay)) "s" }
            ", timeout " (plain(&probe["timeoutSeconds"])) "s, fails after "
            (plain(&probe["failureThreshold"]))
        }
    }
}

fn environment(frame: &Frame, namespace: &str, container: &Value) -> Markup {
    // Both `configMapRef` and `configMapKeyRef` name a ConfigMap.
    let source = |holder: &Value| {
        html! {
            @for (field, source) in holder.members().filter(|(field, _)| field.ends_with("Ref")) {
                @if source.has("name") {
                    @let kind = if field.starts_with("secret") { "Secret" } else { "ConfigMap" };
                    (link_by_kind(frame, kind, namespace, source["name"].text()))
                    @if let Some(key) = source.get("key") { span.muted { " key " (plain(key)) } }
                } @else {
                    span.muted { (plain(source.get("fieldPath").unwrap_or(source))) }
                }
            }
        }
    };

    let imports =
        items(&container["envFrom"]).iter().map(|import| html! { "All of " (source(import)) });
    let variables = items(&container["env"]).iter().map(|variable| {
        html! {
            code { (plain(&variable["name"])) "=" (plain(&variable["value"])) }
            (source(&variable["valueFrom"]))
        }
    });

    let entries: Vec<Markup> = imports.chain(variables).collect();
    if entries.len() <= MAX_OPEN_VARIABLES {
        return lines(entries);
    }
    html! { details { summary { (entries.len()) " entries" } (lines(entries)) } }
}

fn mount(mount: &Value) -> Markup {
    html! {
        code { (plain(&mount["mountPath"])) }
        span.muted {
            " from " (join([plain(&mount["name"]), plain(&mount["subPath"])], "/"))
            @if mount["readOnly"].as_bool() == Some(true) { ", read-only" }
        }
    }
}

pub(super) fn volumes(frame: &Frame, object: &Object) -> Markup {
    let rows = html! {
        @for volume in items(&pod_template(&object.value)["spec"]["volumes"]) {
            @for (kind, source) in volume.members().filter(|(field, _)| *field != "name") {
                tr {
                    td { strong { (plain(&volume["name"])) } }
                    td { (kind) }
                    td.wrap { (volume_source(frame, &object.namespace, kind, source)) }
                }
            }
        }
        @for claim in items(&object.value["spec"]["volumeClaimTemplates"]) {
            tr {
                td { strong { (plain(&claim["metadata"]["name"])) } }
                td { "claim for each pod" }
                td.wrap { (plain(&claim["spec"]["resources"]["requests"]["storage"])) }
            }
        }
    };
    table_card("Volumes", &["Name", "Type", "Source"], &rows)
}

fn volume_source(frame: &Frame, namespace: &str, kind: &str, source: &Value) -> Markup {
    let link = |kind, field: &Value| link_by_kind(frame, kind, namespace, field.text());
    match kind {
        "configMap" => link("ConfigMap", &source["name"]),
        "secret" => link("Secret", source.get("secretName").unwrap_or(&source["name"])),
        "persistentVolumeClaim" => link("PersistentVolumeClaim", &source["claimName"]),
        "serviceAccountToken" => html! { "Service account token" },
        "downwardAPI" => html! { "Fields of the pod" },
        "projected" => {
            let parts = items(&source["sources"]).iter().flat_map(Value::members);
            lines(parts.map(|(kind, source)| volume_source(frame, namespace, kind, source)))
        }
        _ => html! { (plain_or(source, "–")) },
    }
}

/// Renders the fields of the pod spec that decide where and as whom it runs.
pub(super) fn settings(frame: &Frame, object: &Object) -> Markup {
    let spec = &pod_template(&object.value)["spec"];
    if !spec.has("containers") {
        return html! {};
    }

    let account =
        link_by_kind(frame, "ServiceAccount", &object.namespace, spec["serviceAccountName"].text());
    // Admission gives every pod two such tolerations.
    let is_default = |toleration: &&Value| {
        toleration["key"].text().starts_with("node.kubernetes.io/")
            && toleration.has("tolerationSeconds")
    };
    let tolerations =
        items(&spec["tolerations"]).iter().filter(|toleration| !is_default(toleration));
    let tolerations = tolerations.map(|toleration| {
        join([plain_or(&toleration["key"], "any taint"), plain(&toleration["value"])], "=")
    });
    let spread = items(&spec["topologySpreadConstraints"]).iter();

    Facts::default()
        .with("Identity", account)
        .fields(&object.value, &[("QoS class", "status.qosClass")])
        .fields(
            spec,
            &[
                ("Priority class", "priorityClassName"),
                ("Runtime class", "runtimeClassName"),
                ("Restart policy", "restartPolicy"),
                ("Host network", "hostNetwork"),
                ("Security", "securityContext"),
                ("Node selector", "nodeSelector"),
            ],
        )
        .with("Affinity", lines(spec["affinity"].members().map(|(kind, _)| kind)))
        .with("Spread over", lines(spread.map(|constraint| plain(&constraint["topologyKey"]))))
        .with("Tolerates", lines(tolerations))
        .card("Pod settings")
}
