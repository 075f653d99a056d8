//! Describers for Pods and Deployments.

use apimachinery::value::Value;

use super::writer::PrefixWriter;
use super::{items, join_items, key_value_pairs, plain_text, text_or_none};

pub(super) fn describe_pod(out: &mut PrefixWriter, pod: &Value) {
    out.name_and_namespace(pod);
    out.field(0, "Priority", pod.int_at(&["spec", "priority"]).unwrap_or(0).to_string());

    if let Some(class) = pod.str_at(&["spec", "priorityClassName"]) {
        out.field(0, "Priority Class Name", class);
    }

    out.field(0, "Service Account", text_or_none(pod, &["spec", "serviceAccountName"]));
    let host_ip = pod.str_at(&["status", "hostIP"]).unwrap_or_default();
    match pod.str_at(&["spec", "nodeName"]) {
        Some(node) => out.field(0, "Node", format!("{node}/{host_ip}")),
        None => out.field(0, "Node", "<none>"),
    }

    if let Some(start) = pod.at(&["status", "startTime"]) {
        out.timestamp_field(0, "Start Time", Some(start));
    }

    out.labels(0, pod);
    out.annotations(0, pod);

    match apimachinery::meta::deletion_timestamp(pod) {
        Some(_) => {
            let grace = pod.int_at(&["metadata", "deletionGracePeriodSeconds"]).unwrap_or(0);
            out.field(0, "Status", "Terminating");
            out.field(0, "Termination Grace Period", format!("{grace}s"));
        }
        None => out.field(0, "Status", text_or_none(pod, &["status", "phase"])),
    }

    for (heading, field) in [("Reason", "reason"), ("Message", "message")] {
        if let Some(value) = pod.str_at(&["status", field]).filter(|s| !s.is_empty()) {
            out.field(0, heading, value);
        }
    }

    out.field(0, "IP", pod.str_at(&["status", "podIP"]).unwrap_or_default());
    let addresses = items(pod, &["status", "podIPs"]);
    if addresses.is_empty() {
        out.field(0, "IPs", "");
    } else {
        out.line(0, &["IPs:"]);
    }

    for address in addresses {
        out.field(1, "IP", text_or_none(address, &["ip"]));
    }

    if let Some(owner) = apimachinery::meta::controller(pod) {
        let kind = text_or_none(owner, &["kind"]);
        let name = text_or_none(owner, &["name"]);
        out.field(0, "Controlled By", format!("{kind}/{name}"));
    }

    describe_containers(out, 0, pod, Some(pod));
    out.conditions(pod, &[("Type", "type"), ("Status", "status")]);
    describe_volumes(out, 0, pod);
    out.field(0, "QoS Class", text_or_none(pod, &["status", "qosClass"]));
    out.list(0, "Node-Selectors", &key_value_pairs(pod, &["spec", "nodeSelector"]));
    out.list(0, "Tolerations", &format_tolerations(pod));
}

/// Describes the containers of a pod or template. `status` is the pod whose container statuses are
/// shown.
fn describe_containers(
    out: &mut PrefixWriter,
    level: usize,
    owner: &Value,
    status: Option<&Value>,
) {
    for (heading, spec_field, status_field) in [
        ("Init Containers", "initContainers", "initContainerStatuses"),
        ("Containers", "containers", "containerStatuses"),
        ("Ephemeral Containers", "ephemeralContainers", "ephemeralContainerStatuses"),
    ] {
        let containers = items(owner, &["spec", spec_field]);
        if !containers.is_empty() {
            out.line(level, &[&format!("{heading}:")]);
        }

        for container in containers {
            let name = container.str_at(&["name"]).unwrap_or_default();
            let state = status.and_then(|pod| {
                let mut statuses = items(pod, &["status", status_field]).iter();
                statuses.find(|s| s.str_at(&["name"]) == Some(name))
            });
            out.line(level + 1, &[&format!("{name}:")]);
            describe_container(out, level + 2, container, state);
        }
    }
}

fn describe_container(
    out: &mut PrefixWriter,
    level: usize,
    container: &Value,
    status: Option<&Value>,
) {
    if let Some(status) = status {
        out.field(level, "Container ID", status.str_at(&["containerID"]).unwrap_or_default());
    }

    out.field(level, "Image", text_or_none(container, &["image"]));
    if let Some(status) = status {
        out.field(level, "Image ID", status.str_at(&["imageID"]).unwrap_or_default());
    }

    let ports = items(container, &["ports"]);
    for (heading, field) in [("Port", "containerPort"), ("Host Port", "hostPort")] {
        let formatted_ports: Vec<String> = ports
            .iter()
            .map(|p| {
                format!("{}/{}", p.int_at(&[field]).unwrap_or(0), text_or_none(p, &["protocol"]))
            })
            .collect();

        let heading =
            if formatted_ports.len() > 1 { format!("{heading}s") } else { heading.to_owned() };
        out.field(level, &heading, formatted_ports.join(", "));
    }

    for (heading, field) in [("Command", "command"), ("Args", "args")] {
        let words = items(container, &[field]);
        if !words.is_empty() {
            out.line(level, &[&format!("{heading}:")]);
        }
        for word in words {
            word.text().lines().for_each(|line| out.line(level + 1, &[line]));
        }
    }

    if let Some(status) = status {
        describe_state(out, level, "State", status.get("state"));
        if status.get("lastState").is_some_and(|last| !last.is_empty()) {
            describe_state(out, level, "Last State", status.get("lastState"));
        }

        let ready = status.bool_at(&["ready"]).unwrap_or(false);
        out.field(level, "Ready", if ready { "True" } else { "False" });

        let restarts = status.int_at(&["restartCount"]).unwrap_or(0);
        out.field(level, "Restart Count", restarts.to_string());
    }

    for (heading, field) in [("Limits", "limits"), ("Requests", "requests")] {
        let Some(amounts) = container.at(&["resources", field]) else { continue };
        out.line(level, &[&format!("{heading}:")]);
        amounts.members().for_each(|(name, amount)| out.field(level + 1, name, plain_text(amount)));
    }

    for (heading, field) in [
        ("Liveness", "livenessProbe"),
        ("Readiness", "readinessProbe"),
        ("Startup", "startupProbe"),
    ] {
        if let Some(probe) = container.get(field) {
            out.field(level, heading, probe_line(probe));
        }
    }

    for source in items(container, &["envFrom"]) {
        let kinds = [("configMapRef", "ConfigMap"), ("secretRef", "Secret")];
        let reference =
            kinds.iter().find_map(|(f, kind)| Some((source.str_at(&[f, "name"])?, kind)));
        if let Some((name, kind)) = reference {
            out.field(level, "Environment Variables from", format!("{name}  {kind}"));
        }
    }

    describe_environment(out, level, container);
    describe_mounts(out, level, container);
}

/// Writes a container state. Its only key is `waiting`, `running` or `terminated`.
fn describe_state(out: &mut PrefixWriter, level: usize, heading: &str, state: Option<&Value>) {
    let Some((name, detail)) = state.and_then(|s| s.members().next()) else {
        out.field(level, heading, "Waiting");
        return;
    };

    let mut title = name.to_owned();
    title[..1].make_ascii_uppercase();
    out.field(level, heading, title);

    for (heading, field) in [("Reason", "reason"), ("Message", "message")] {
        if let Some(value) = detail.str_at(&[field]) {
            out.field(level + 1, heading, value.trim());
        }
    }

    if name == "terminated" {
        let code = detail.int_at(&["exitCode"]).unwrap_or(0);
        out.field(level + 1, "Exit Code", code.to_string());
        if let Some(signal) = detail.int_at(&["signal"]).filter(|s| *s != 0) {
            out.field(level + 1, "Signal", signal.to_string());
        }
    }

    for (heading, field) in [("Started", "startedAt"), ("Finished", "finishedAt")] {
        if let Some(time) = detail.get(field) {
            out.timestamp_field(level + 1, heading, Some(time));
        }
    }
}

/// Formats a probe on one line, as kubectl does.
fn probe_line(probe: &Value) -> String {
    let number = |field: &str, default: i64| probe.int_at(&[field]).unwrap_or(default);
    let action = if let Some(http) = probe.get("httpGet") {
        let scheme = http.str_at(&["scheme"]).unwrap_or("HTTP").to_lowercase();
        let host = http.str_at(&["host"]).unwrap_or_default();
        let port = text_or_none(http, &["port"]);
        let path = http.str_at(&["path"]).unwrap_or("/");
        format!("http-get {scheme}://{host}:{port}{path}")
    } else if let Some(exec) = probe.get("exec") {
        format!("exec [{}]", join_items(exec, &["command"], " "))
    } else if let Some(tcp) = probe.get("tcpSocket") {
        format!(
            "tcp-socket {}:{}",
            tcp.str_at(&["host"]).unwrap_or(""),
            text_or_none(tcp, &["port"])
        )
    } else if let Some(grpc) = probe.get("grpc") {
        format!(
            "grpc <pod>:{} {}",
            text_or_none(grpc, &["port"]),
            grpc.str_at(&["service"]).unwrap_or("")
        )
    } else {
        "unknown".to_owned()
    };

    format!(
        "{action} delay={}s timeout={}s period={}s #success={} #failure={}",
        number("initialDelaySeconds", 0),
        number("timeoutSeconds", 1),
        number("periodSeconds", 10),
        number("successThreshold", 1),
        number("failureThreshold", 3)
    )
}

fn describe_environment(out: &mut PrefixWriter, level: usize, container: &Value) {
    let variables = items(container, &["env"]);
    if variables.is_empty() {
        out.field(level, "Environment", "");
        return;
    }

    out.line(level, &["Environment:"]);
    for variable in variables {
        let name = text_or_none(variable, &["name"]);
        let Some(value_from) = variable.get("valueFrom") else {
            let value = variable.str_at(&["value"]).unwrap_or_default().replace('\n', " ");
            out.line(level + 1, &[&format!("{name}:"), &value]);
            continue;
        };

        let key = |field: &str, kind: &str| {
            let source = value_from.get(field)?;
            let optional = source.bool_at(&["optional"]).unwrap_or(false);
            let key = text_or_none(source, &["key"]);
            let source_name = text_or_none(source, &["name"]);

            Some(format!(
                "<set to the key '{key}' of {kind} '{source_name}'>  Optional: {optional}"
            ))
        };

        let field = || {
            let source = value_from.get("fieldRef")?;
            Some(format!(
                "({}:{})",
                text_or_none(source, &["apiVersion"]),
                text_or_none(source, &["fieldPath"])
            ))
        };

        let resource = || Some(text_or_none(value_from.get("resourceFieldRef")?, &["resource"]));
        let description = key("configMapKeyRef", "config map")
            .or_else(|| key("secretKeyRef", "secret"))
            .or_else(field)
            .or_else(resource);
        out.field(level + 1, &name, description.unwrap_or_default());
    }
}

fn describe_mounts(out: &mut PrefixWriter, level: usize, container: &Value) {
    let mut mounts: Vec<String> = items(container, &["volumeMounts"])
        .iter()
        .map(|mount| {
            let mode = if mount.bool_at(&["readOnly"]) == Some(true) { "ro" } else { "rw" };
            let path = mount.str_at(&["subPath"]).map(|p| format!(",path={p:?}"));
            let path = path.unwrap_or_default();

            format!(
                "{} from {} ({mode}{path})",
                text_or_none(mount, &["mountPath"]),
                text_or_none(mount, &["name"])
            )
        })
        .collect();

    mounts.sort();
    if mounts.is_empty() {
        out.field(level, "Mounts", "");
        return;
    }

    out.line(level, &["Mounts:"]);
    mounts.iter().for_each(|mount| out.line(level + 1, &[mount]));
}

/// Describes each volume with the fields of its source.
fn describe_volumes(out: &mut PrefixWriter, level: usize, owner: &Value) {
    let volumes = items(owner, &["spec", "volumes"]);
    if volumes.is_empty() {
        out.field(level, "Volumes", "");
        return;
    }

    out.line(level, &["Volumes:"]);
    for volume in volumes {
        out.line(level + 1, &[&format!("{}:", text_or_none(volume, &["name"]))]);
        for (kind, source) in volume.members().filter(|(key, _)| *key != "name") {
            let mut title = kind.to_owned();
            title[..1].make_ascii_uppercase();
            out.field(level + 2, "Type", title);

            for (field, value) in source.members() {
                let value = match value {
                    Value::Array(list) if field == "sources" => list
                        .iter()
                        .flat_map(|s| s.members().map(|(kind, _)| kind.to_owned()))
                        .collect::<Vec<_>>()
                        .join(", "),
                    value => plain_text(value),
                };

                let mut heading = field.to_owned();
                heading[..1].make_ascii_uppercase();
                out.field(level + 2, &heading, value);
            }
        }
    }
}

fn format_tolerations(pod: &Value) -> Vec<String> {
    let format_toleration = |t: &Value| {
        let mut line = t.str_at(&["key"]).unwrap_or_default().to_owned();
        if let Some(value) = t.str_at(&["value"]).filter(|v| !v.is_empty()) {
            line = format!("{line}={value}");
        }
        if let Some(effect) = t.str_at(&["effect"]).filter(|e| !e.is_empty()) {
            line = format!("{line}:{effect}");
        }
        if t.str_at(&["operator"]) == Some("Exists") {
            line = format!("{line} op=Exists").trim_start().to_owned();
        }

        if let Some(seconds) = t.int_at(&["tolerationSeconds"]) {
            line = format!("{line} for {seconds}s");
        }

        line
    };

    let mut lines: Vec<String> =
        items(pod, &["spec", "tolerations"]).iter().map(format_toleration).collect();
    lines.sort();
    lines
}

pub(super) fn describe_deployment(out: &mut PrefixWriter, object: &Value, sets: &[Value]) {
    out.name_and_namespace(object);
    out.timestamp_field(0, "CreationTimestamp", object.at(&["metadata", "creationTimestamp"]));
    out.labels(0, object);
    out.annotations(0, object);
    out.field(0, "Selector", crate::context::pod_selector(object).unwrap_or_default());

    let count = |field: &str| object.int_at(&["status", field]).unwrap_or(0);
    out.field(
        0,
        "Replicas",
        format!(
            "{} desired | {} updated | {} total | {} available | {} unavailable",
            object.int_at(&["spec", "replicas"]).unwrap_or(1),
            count("updatedReplicas"),
            count("replicas"),
            count("availableReplicas"),
            count("unavailableReplicas")
        ),
    );

    out.field(0, "StrategyType", text_or_none(object, &["spec", "strategy", "type"]));
    let seconds = object.int_at(&["spec", "minReadySeconds"]).unwrap_or(0);
    out.field(0, "MinReadySeconds", seconds.to_string());

    if let Some(rolling) = object.at(&["spec", "strategy", "rollingUpdate"]) {
        let max_unavailable = text_or_none(rolling, &["maxUnavailable"]);
        let max_surge = text_or_none(rolling, &["maxSurge"]);
        out.field(
            0,
            "RollingUpdateStrategy",
            format!("{max_unavailable} max unavailable, {max_surge} max surge"),
        );
    }

    if let Some(template) = object.at(&["spec", "template"]) {
        out.line(0, &["Pod Template:"]);
        out.labels(1, template);

        if template.at(&["metadata", "annotations"]).is_some() {
            out.annotations(1, template);
        }

        describe_containers(out, 1, template, None);
        describe_volumes(out, 1, template);
        out.list(1, "Node-Selectors", &key_value_pairs(template, &["spec", "nodeSelector"]));
        out.list(1, "Tolerations", &format_tolerations(template));
    }

    out.conditions(object, &[("Type", "type"), ("Status", "status"), ("Reason", "reason")]);
    write_replica_sets(out, object, sets);
}

/// Writes the old ReplicaSets of a Deployment, and then its newest one.
fn write_replica_sets(out: &mut PrefixWriter, deployment: &Value, sets: &[Value]) {
    let revision = |set: &Value| -> i64 {
        let text = apimachinery::meta::annotation(set, "deployment.kubernetes.io/revision");
        text.and_then(|t| t.parse().ok()).unwrap_or(0)
    };

    let is_owned = |set: &&Value| {
        let owner = apimachinery::meta::controller(set).and_then(|c| c.str_at(&["uid"]));
        owner == Some(apimachinery::meta::uid(deployment))
    };

    let mut sets: Vec<&Value> = sets.iter().filter(is_owned).collect();
    sets.sort_by_key(|set| revision(set));

    let line = |set: &Value| {
        let created = set.int_at(&["status", "replicas"]).unwrap_or(0);
        let desired = set.int_at(&["spec", "replicas"]).unwrap_or(0);
        format!("{} ({created}/{desired} replicas created)", apimachinery::meta::name(set))
    };

    let newest = sets.pop().map(line).unwrap_or_default();
    out.field(0, "OldReplicaSets", sets.into_iter().map(line).collect::<Vec<_>>().join(", "));
    out.field(0, "NewReplicaSet", newest);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn a_pod_is_described() {
        let mut out = PrefixWriter::new(apimachinery::time::parse("2024-01-01T00:10:00Z").unwrap());
        describe_pod(
            &mut out,
            &value(
                r#"{"kind":"Pod","metadata":{"name":"web","namespace":"d"},"spec":{"nodeName":"n",
                "containers":[{"name":"c","image":"i","command":["a"],"env":[{"name":"X","value":"1"}],
                "livenessProbe":{"httpGet":{"port":80,"path":"/z"}}}],
                "tolerations":[{"key":"k","operator":"Exists","effect":"NoExecute","tolerationSeconds":3}]},
                "status":{"phase":"Running","hostIP":"1.2.3.4","containerStatuses":[{"name":"c",
                "state":{"terminated":{"exitCode":3,"reason":"Error"}},"restartCount":2}]}}"#,
            ),
        );

        // Column alignment is tested with the writer.
        let text = out.render();
        let lines: Vec<String> =
            text.lines().map(|l| l.split_whitespace().collect::<Vec<_>>().join(" ")).collect();

        for want in [
            "Node: n/1.2.3.4",
            "State: Terminated",
            "Exit Code: 3",
            "Restart Count: 2",
            "Liveness: http-get http://:80/z delay=0s timeout=1s period=10s #success=1 #failure=3",
            "X: 1",
            "Tolerations: k:NoExecute op=Exists for 3s",
        ] {
            assert!(lines.iter().any(|line| line == want), "{want:?} in\n{text}");
        }
    }
}
