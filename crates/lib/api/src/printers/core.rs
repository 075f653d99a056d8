//! Table printers for the core group, except pods and workloads.

use super::{age_cell, cell_or, labels_cell};
use apimachinery::meta;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::Value;

fn name_cell(obj: &Value) -> Value {
    meta::name(obj).into()
}

/// Returns the table cells of a ConfigMap.
pub fn print_config_map(obj: &Value, now: Timestamp) -> Vec<Value> {
    let n = obj["data"].members().count() + obj["binaryData"].members().count();
    vec![name_cell(obj), Value::Int(n as i64), age_cell(obj, now)]
}

/// Returns the table cells of a Secret.
pub fn print_secret(obj: &Value, now: Timestamp) -> Vec<Value> {
    let n = obj["data"].members().count() as i64;
    vec![name_cell(obj), obj["type"].clone(), Value::Int(n), age_cell(obj, now)]
}

/// Returns the table cells of kinds that show only name and age, such as ServiceAccount.
pub fn print_name_and_age(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), age_cell(obj, now)]
}

/// Returns the table cells of a Namespace.
pub fn print_namespace(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), obj["status"]["phase"].clone(), age_cell(obj, now)]
}

/// Returns the table cells of an Endpoints object.
pub fn print_endpoints(obj: &Value, now: Timestamp) -> Vec<Value> {
    const MAX_SHOWN: usize = 3;
    let mut endpoints = Vec::new();
    let mut total = 0;
    for subset in obj["subsets"].items() {
        let addresses = subset["addresses"].items();
        let ports = subset["ports"].items();
        let count = addresses.len() * ports.len().max(1);
        total += count;

        // All addresses of one port come before those of the next.
        for index in 0..count.min(MAX_SHOWN - endpoints.len()) {
            let ip = addresses[index % addresses.len()]["ip"].text();
            endpoints.push(match ports.get(index / addresses.len()) {
                None => ip.to_owned(),
                Some(port) if ip.contains(':') => format!("[{ip}]:{}", port["port"]),
                Some(port) => format!("{ip}:{}", port["port"]),
            });
        }
    }

    let shown = match total {
        _ if obj["subsets"].is_empty() => "<none>".to_owned(),
        n if n > MAX_SHOWN => {
            format!("{} + {} more...", endpoints[..MAX_SHOWN].join(","), n - MAX_SHOWN)
        }
        _ => endpoints.join(","),
    };
    vec![name_cell(obj), shown.into(), age_cell(obj, now)]
}

/// Returns the table cells of a core or `events.k8s.io` Event.
pub fn print_event(obj: &Value, now: Timestamp) -> Vec<Value> {
    let first_non_empty = |names: [&str; 2]| {
        let value = names.iter().find_map(|n| obj[*n].as_str().filter(|s| !s.is_empty()));
        value.unwrap_or("").to_owned()
    };

    let first_seen = match first_non_empty(["firstTimestamp", "deprecatedFirstTimestamp"]) {
        s if s.is_empty() => obj["eventTime"].text().to_owned(),
        s => s,
    };

    let last_seen = match (
        obj["series"]["lastObservedTime"].as_str(),
        first_non_empty(["lastTimestamp", "deprecatedLastTimestamp"]),
    ) {
        (Some(s), _) => s.to_owned(),
        (None, s) if !s.is_empty() => s,
        _ => first_seen.clone(),
    };

    let object = if obj.has("involvedObject") { &obj["involvedObject"] } else { &obj["regarding"] };
    let kind = object["kind"].text().to_lowercase();
    let target = match object["name"].text() {
        "" => kind,
        n => format!("{kind}/{n}"),
    };

    let source = if obj.has("source") { &obj["source"] } else { &obj["deprecatedSource"] };
    let mut component = source["component"].text();
    let mut host = source["host"].text();

    if component.is_empty() {
        component = match obj["reportingComponent"].text() {
            "" => obj["reportingController"].text(),
            c => c,
        };
    }
    if host.is_empty() {
        host = obj["reportingInstance"].text();
    }

    let source =
        if host.is_empty() { component.to_owned() } else { format!("{component}, {host}") };
    let count = [&obj["series"]["count"], &obj["count"], &obj["deprecatedCount"]]
        .into_iter()
        .find_map(|c| c.as_int().filter(|n| *n > 0));
    let ago = |s: &str| Value::from(time::age(Some(s).filter(|s| !s.is_empty()), now));

    let message = match obj["message"].text() {
        "" => obj["note"].text(),
        m => m,
    };

    vec![
        ago(&last_seen),
        obj["type"].text().into(),
        obj["reason"].text().into(),
        target.into(),
        object["fieldPath"].text().into(),
        source.into(),
        message.trim().into(),
        ago(&first_seen),
        Value::Int(count.unwrap_or(1)),
        name_cell(obj),
    ]
}

/// Returns the table cells of a Node.
pub fn print_node(obj: &Value, now: Timestamp) -> Vec<Value> {
    let mut state = match meta::condition(obj, "Ready") {
        Some(c) if c["status"].text() == "True" => "Ready".to_owned(),
        Some(_) => "NotReady".to_owned(),
        None => "Unknown".to_owned(),
    };

    if obj["spec"]["unschedulable"].as_bool() == Some(true) {
        state.push_str(",SchedulingDisabled");
    }

    let mut roles: Vec<&str> = meta::labels(obj)
        .filter_map(|(k, value)| match k.strip_prefix("node-role.kubernetes.io/") {
            Some(role) => Some(role),
            None if k == "kubernetes.io/role" => Some(value),
            None => None,
        })
        .filter(|r| !r.is_empty())
        .collect();
    roles.sort_unstable();
    roles.dedup();

    let roles = if roles.is_empty() { "<none>".to_owned() } else { roles.join(",") };
    let address = |kind: &str| {
        let list = obj["status"]["addresses"].items();
        let matching = list.iter().find(|a| a["type"].text() == kind);
        matching.map(|a| a["address"].clone()).unwrap_or_else(|| Value::from("<none>"))
    };

    let info = &obj["status"]["nodeInfo"];
    let mut kernel = cell_or(&info["kernelVersion"], "<unknown>");
    if !info["architecture"].is_empty() {
        kernel = format!("{} ({})", kernel.text(), info["architecture"].text()).into();
    }

    vec![
        name_cell(obj),
        state.into(),
        roles.into(),
        age_cell(obj, now),
        info["kubeletVersion"].text().into(),
        address("InternalIP"),
        address("ExternalIP"),
        cell_or(&info["osImage"], "<unknown>"),
        kernel,
        cell_or(&info["containerRuntimeVersion"], "<unknown>"),
    ]
}

/// Returns the table cells of a Service.
pub fn print_service(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let kind = spec["type"].text();
    let cluster_ip = match spec["clusterIPs"].items().first() {
        Some(ip) => ip.text(),
        None => spec["clusterIP"].text(),
    };

    let ports: Vec<String> = spec["ports"].items().iter().map(format_service_port).collect();
    vec![
        name_cell(obj),
        kind.into(),
        if cluster_ip.is_empty() { "<none>".into() } else { cluster_ip.into() },
        format_external_ip(obj, kind).into(),
        if ports.is_empty() { "<none>".into() } else { ports.join(",").into() },
        age_cell(obj, now),
        labels_cell(&spec["selector"]),
    ]
}

fn format_service_port(p: &Value) -> String {
    let port = p["port"].as_int().unwrap_or(0);
    let protocol = p["protocol"].text();
    match p["nodePort"].as_int() {
        Some(n) if n > 0 => format!("{port}:{n}/{protocol}"),
        _ => format!("{port}/{protocol}"),
    }
}

fn format_external_ip(obj: &Value, kind: &str) -> String {
    let spec = &obj["spec"];
    let external: Vec<&str> = spec["externalIPs"].items().iter().map(Value::text).collect();
    let none_cell = || "<none>".to_owned();

    match kind {
        "ClusterIP" | "NodePort" if external.is_empty() => none_cell(),
        "ClusterIP" | "NodePort" => external.join(","),
        "LoadBalancer" => {
            let mut addresses = super::load_balancer_addresses(obj);
            addresses.extend(&external);
            if addresses.is_empty() { "<pending>".to_owned() } else { addresses.join(",") }
        }
        "ExternalName" => spec["externalName"].text().to_owned(),
        _ => "<unknown>".to_owned(),
    }
}

fn format_access_modes(list: &Value) -> String {
    let mut out: Vec<&str> = Vec::new();
    for (mode, short) in [
        ("ReadWriteOnce", "RWO"),
        ("ReadOnlyMany", "ROX"),
        ("ReadWriteMany", "RWX"),
        ("ReadWriteOncePod", "RWOP"),
    ] {
        if list.items().iter().any(|m| m.text() == mode) {
            out.push(short);
        }
    }

    out.join(",")
}

fn phase_cell(obj: &Value) -> Value {
    if meta::deletion_timestamp(obj).is_some() {
        return Value::from("Terminating");
    }
    Value::from(obj["status"]["phase"].text())
}

/// Returns the table cells of a PersistentVolume.
pub fn print_persistent_volume(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let claim = match &spec["claimRef"] {
        c if c.is_null() => String::new(),
        c => format!("{}/{}", c["namespace"].text(), c["name"].text()),
    };

    vec![
        name_cell(obj),
        spec["capacity"]["storage"].text().into(),
        format_access_modes(&spec["accessModes"]).into(),
        spec["persistentVolumeReclaimPolicy"].text().into(),
        phase_cell(obj),
        claim.into(),
        storage_class_name(obj).into(),
        spec["volumeAttributesClassName"].as_str().unwrap_or("<unset>").into(),
        obj["status"]["reason"].text().into(),
        age_cell(obj, now),
        cell_or(&spec["volumeMode"], "<unset>"),
    ]
}

fn storage_class_name(obj: &Value) -> &str {
    match meta::annotation(obj, "volume.beta.kubernetes.io/storage-class") {
        Some(c) => c,
        None => obj["spec"]["storageClassName"].text(),
    }
}

/// Returns the table cells of a PersistentVolumeClaim.
pub fn print_persistent_volume_claim(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let bound = !spec["volumeName"].text().is_empty();
    let (capacity, modes) = if bound {
        let capacity = obj["status"]["capacity"]["storage"].as_str().unwrap_or("0");
        (capacity.to_owned(), format_access_modes(&obj["status"]["accessModes"]))
    } else {
        (String::new(), String::new())
    };

    vec![
        name_cell(obj),
        phase_cell(obj),
        spec["volumeName"].text().into(),
        capacity.into(),
        modes.into(),
        storage_class_name(obj).into(),
        spec["volumeAttributesClassName"].as_str().unwrap_or("<unset>").into(),
        age_cell(obj, now),
        cell_or(&spec["volumeMode"], "<unset>"),
    ]
}

/// Returns the table cells of a ResourceQuota.
pub fn print_resource_quota(obj: &Value, now: Timestamp) -> Vec<Value> {
    let mut requests = Vec::new();
    let mut limits = Vec::new();
    for (key, hard) in obj["status"]["hard"].members() {
        let used = cell_or(&obj["status"]["used"][key], "0");
        let text = format!("{key}: {}/{}", used.text(), hard.text());
        if key.starts_with("limits.") { limits.push(text) } else { requests.push(text) }
    }

    vec![name_cell(obj), requests.join(", ").into(), limits.join(", ").into(), age_cell(obj, now)]
}

/// Returns the table cells of a ComponentStatus.
pub fn print_component_status(obj: &Value, _: Timestamp) -> Vec<Value> {
    let healthy = obj["conditions"].items().iter().find(|c| c["type"].text() == "Healthy");
    let (status, message, error) = match healthy {
        Some(c) if c["status"].text() == "True" => {
            ("Healthy", c["message"].text(), c["error"].text())
        }
        Some(c) => ("Unhealthy", c["message"].text(), c["error"].text()),
        None => ("Unknown", "", ""),
    };
    vec![name_cell(obj), status.into(), message.into(), error.into()]
}
