//! Table printers for the kinds outside the core and workload groups.

use super::{age_cell, cell_or, int_cell, selector_cell};
use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::Value;

fn name_cell(obj: &Value) -> Value {
    meta::name(obj).into()
}

fn join_with_commas<'a>(parts: impl Iterator<Item = &'a str>) -> String {
    parts.collect::<Vec<_>>().join(",")
}

/// Returns the table cells of an APIService.
pub fn print_api_service(obj: &Value, now: Timestamp) -> Vec<Value> {
    let service = match &obj["spec"]["service"] {
        s if s.is_null() => "Local".to_owned(),
        s => format!("{}/{}", s["namespace"].text(), s["name"].text()),
    };

    let available = match meta::condition(obj, "Available") {
        Some(c) if c["status"].text() == "True" => "True".to_owned(),
        Some(c) => format!("{} ({})", c["status"].text(), c["reason"].text()),
        None => "Unknown".to_owned(),
    };
    vec![name_cell(obj), service.into(), available.into(), age_cell(obj, now)]
}

/// Returns the table cells of a v2 HorizontalPodAutoscaler.
pub fn print_hpa_v2(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let reference = &spec["scaleTargetRef"];
    let current = obj["status"]["currentMetrics"].items();

    let targets: Vec<String> = spec["metrics"]
        .items()
        .iter()
        .enumerate()
        .map(|(i, m)| format_hpa_metric(m, current.get(i)))
        .collect();

    let shown = match targets.len() {
        0 => "<none>".to_owned(),
        n if n > 2 => format!("{} + {} more...", targets[..2].join(", "), n - 2),
        _ => targets.join(", "),
    };

    vec![
        name_cell(obj),
        format!("{}/{}", reference["kind"].text(), reference["name"].text()).into(),
        shown.into(),
        cell_or(&spec["minReplicas"], "<unset>"),
        int_cell(&spec["maxReplicas"]),
        int_cell(&obj["status"]["currentReplicas"]),
        age_cell(obj, now),
    ]
}

/// Formats one HPA metric as `current/target`.
fn format_hpa_metric(metric: &Value, current: Option<&Value>) -> String {
    let (source, key) = match metric["type"].text() {
        "External" => ("external", ""),
        "Pods" => ("pods", ""),
        "Object" => ("object", ""),
        "Resource" => ("resource", "name"),
        "ContainerResource" => ("containerResource", "name"),
        _ => return "<unknown type>".to_owned(),
    };

    let target = &metric[source]["target"];
    let label =
        if key.is_empty() { String::new() } else { format!("{}: ", metric[source][key].text()) };
    let observed = current.map(|c| &c[source]["current"]);

    let observed_field = |field: &str| {
        let value = observed.map(|n| n[field].clone()).unwrap_or_default();
        if value.is_null() { None } else { Some(cell_or(&value, "").text().to_owned()) }
    };

    let unknown = || "<unknown>".to_owned();
    if let Some(p) = target["averageUtilization"].as_int() {
        let observed = observed_field("averageUtilization")
            .map(|value| format!("{value}%"))
            .unwrap_or_else(unknown);
        return format!("{label}{observed}/{p}%");
    }

    if target.has("averageValue") {
        let observed = observed_field("averageValue").unwrap_or_else(unknown);
        let average = if label.is_empty() && source != "pods" { " (avg)" } else { "" };
        return format!("{label}{observed}/{}{average}", target["averageValue"].text());
    }

    let observed = observed_field("value").unwrap_or_else(unknown);
    format!("{label}{observed}/{}", target["value"].text())
}

/// Returns the table cells of a v1 HorizontalPodAutoscaler.
pub fn print_hpa_v1(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let reference = &spec["scaleTargetRef"];
    let targets = match spec["targetCPUUtilizationPercentage"].as_int() {
        Some(t) => match obj["status"]["currentCPUUtilizationPercentage"].as_int() {
            Some(c) => format!("cpu: {c}%/{t}%"),
            None => format!("cpu: <unknown>/{t}%"),
        },
        None => "<none>".to_owned(),
    };

    vec![
        name_cell(obj),
        format!("{}/{}", reference["kind"].text(), reference["name"].text()).into(),
        targets.into(),
        cell_or(&spec["minReplicas"], "<unset>"),
        int_cell(&spec["maxReplicas"]),
        int_cell(&obj["status"]["currentReplicas"]),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a CertificateSigningRequest.
pub fn print_csr(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let duration = match spec["expirationSeconds"].as_int() {
        Some(s) => time::human_duration(s),
        None => "<none>".to_owned(),
    };

    let has_condition = |kind: &str| meta::condition(obj, kind).is_some();
    let mut state = if has_condition("Denied") {
        "Denied"
    } else if has_condition("Approved") {
        "Approved"
    } else {
        "Pending"
    }
    .to_owned();

    if has_condition("Failed") {
        state.push_str(",Failed");
    }
    if !obj["status"]["certificate"].text().is_empty() {
        state.push_str(",Issued");
    }

    vec![
        name_cell(obj),
        age_cell(obj, now),
        cell_or(&spec["signerName"], "<none>"),
        spec["username"].text().into(),
        duration.into(),
        state.into(),
    ]
}

/// Returns the table cells of an IngressClass.
pub fn print_ingress_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    let params = &obj["spec"]["parameters"];
    let parameters = if params.is_null() {
        "<none>".to_owned()
    } else {
        let group = params["apiGroup"].text();
        let dot = if group.is_empty() { "" } else { "." };
        format!("{}{dot}{group}/{}", params["kind"].text(), params["name"].text())
    };

    vec![
        name_cell(obj),
        obj["spec"]["controller"].text().into(),
        parameters.into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of an Ingress.
pub fn print_ingress(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let hosts = join_with_commas(
        spec["rules"].items().iter().map(|r| r["host"].text()).filter(|h| !h.is_empty()),
    );

    let address =
        join_with_commas(obj["status"]["loadBalancer"]["ingress"].items().iter().map(|i| {
            match i["ip"].text() {
                "" => i["hostname"].text(),
                ip => ip,
            }
        }));

    let ports = if spec["tls"].items().is_empty() { "80" } else { "80, 443" };
    let hosts = if hosts.is_empty() { "*".to_owned() } else { hosts };
    vec![
        name_cell(obj),
        cell_or(&spec["ingressClassName"], "<none>"),
        hosts.into(),
        address.into(),
        ports.into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of an IPAddress.
pub fn print_ip_address(obj: &Value, _: Timestamp) -> Vec<Value> {
    let parent = &obj["spec"]["parentRef"];
    let mut parts = vec![parent["resource"].text().to_owned()];
    if !parent["group"].text().is_empty() {
        parts[0].push_str(&format!(".{}", parent["group"].text()));
    }
    if !parent["namespace"].text().is_empty() {
        parts.push(parent["namespace"].text().to_owned());
    }

    parts.push(parent["name"].text().to_owned());
    vec![name_cell(obj), parts.join("/").into()]
}

/// Returns the table cells of a NetworkPolicy.
pub fn print_network_policy(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), selector_cell(&obj["spec"]["podSelector"]), age_cell(obj, now)]
}

/// Returns the table cells of a ServiceCIDR.
pub fn print_service_cidr(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        join_with_commas(obj["spec"]["cidrs"].items().iter().map(Value::text)).into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a NodeMetrics object.
pub fn print_node_metrics(obj: &Value, _: Timestamp) -> Vec<Value> {
    let usage_of = |name: &str| obj.str_at(&["usage", name]).unwrap_or("0").to_owned();
    vec![name_cell(obj), usage_of("cpu").into(), usage_of("memory").into(), window_cell(obj)]
}

/// Returns the table cells of a PodMetrics object, summed over its containers.
pub fn print_pod_metrics(obj: &Value, _: Timestamp) -> Vec<Value> {
    let usage_of = |name: &str| {
        let containers = obj.at(&["containers"]).map(Value::items).unwrap_or_default();
        let usages = containers.iter().filter_map(|c| c.str_at(&["usage", name]));
        let sum = usages
            .filter_map(|text| Quantity::parse(text).ok())
            .reduce(Quantity::plus)
            .map_or_else(|| "0".to_owned(), |sum| sum.to_string());
        Value::from(sum)
    };
    vec![name_cell(obj), usage_of("cpu"), usage_of("memory"), window_cell(obj)]
}

fn window_cell(obj: &Value) -> Value {
    obj.str_at(&["window"]).unwrap_or_default().into()
}

/// Returns the table cells of a PodDisruptionBudget.
pub fn print_pdb(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        cell_or(&obj["spec"]["minAvailable"], "N/A"),
        cell_or(&obj["spec"]["maxUnavailable"], "N/A"),
        int_cell(&obj["status"]["disruptionsAllowed"]),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a RoleBinding or ClusterRoleBinding.
pub fn print_role_binding(obj: &Value, now: Timestamp) -> Vec<Value> {
    let subjects_of_kind = |kind: &str| {
        let subjects = obj["subjects"].items().iter().filter(|s| s["kind"].text() == kind);
        let names: Vec<String> = subjects
            .map(|s| match (kind, s["namespace"].text()) {
                ("ServiceAccount", ns) if !ns.is_empty() => format!("{ns}/{}", s["name"].text()),
                _ => s["name"].text().to_owned(),
            })
            .collect();
        Value::from(names.join(", "))
    };

    let role = &obj["roleRef"];
    vec![
        name_cell(obj),
        format!("{}/{}", role["kind"].text(), role["name"].text()).into(),
        age_cell(obj, now),
        subjects_of_kind("User"),
        subjects_of_kind("Group"),
        subjects_of_kind("ServiceAccount"),
    ]
}

/// Returns the table cells of a CSIDriver.
pub fn print_csi_driver(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let flag = |key: &str| Value::Bool(spec[key].as_bool().unwrap_or(key == "attachRequired"));
    let tokens =
        join_with_commas(spec["tokenRequests"].items().iter().map(|t| t["audience"].text()));
    let tokens =
        if spec["tokenRequests"].items().is_empty() { "<unset>".to_owned() } else { tokens };

    vec![
        name_cell(obj),
        flag("attachRequired"),
        flag("podInfoOnMount"),
        flag("storageCapacity"),
        tokens.into(),
        flag("requiresRepublish"),
        join_with_commas(spec["volumeLifecycleModes"].items().iter().map(Value::text)).into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a CSINode.
pub fn print_csi_node(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        Value::Int(obj["spec"]["drivers"].items().len() as i64),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a StorageClass.
pub fn print_storage_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    let is_default = [
        "storageclass.kubernetes.io/is-default-class",
        "storageclass.beta.kubernetes.io/is-default-class",
    ]
    .iter()
    .any(|a| meta::annotation(obj, a) == Some("true"));

    let default_suffix = if is_default { " (default)" } else { "" };
    vec![
        format!("{}{default_suffix}", meta::name(obj)).into(),
        obj["provisioner"].clone(),
        cell_or(&obj["reclaimPolicy"], "Delete"),
        cell_or(&obj["volumeBindingMode"], "Immediate"),
        Value::Bool(obj["allowVolumeExpansion"].as_bool().unwrap_or(false)),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a VolumeAttachment.
pub fn print_volume_attachment(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    vec![
        name_cell(obj),
        spec["attacher"].clone(),
        spec["source"]["persistentVolumeName"].text().into(),
        spec["nodeName"].text().into(),
        Value::Bool(obj["status"]["attached"].as_bool().unwrap_or(false)),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a VolumeAttributesClass.
pub fn print_volume_attributes_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    let is_default =
        meta::annotation(obj, "volumeattributesclass.alpha.kubernetes.io/is-default-class");
    let default_suffix = if is_default == Some("true") { " (default)" } else { "" };
    vec![
        format!("{}{default_suffix}", meta::name(obj)).into(),
        obj["driverName"].clone(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a mutating or validating webhook configuration.
pub fn print_webhook_configuration(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), Value::Int(obj["webhooks"].items().len() as i64), age_cell(obj, now)]
}

/// Returns the table cells of a ValidatingAdmissionPolicy or MutatingAdmissionPolicy.
pub fn print_admission_policy(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let n = spec["validations"].items().len() + spec["mutations"].items().len();
    let param_kind = &spec["paramKind"];

    let param = if param_kind.is_null() {
        "<unset>".to_owned()
    } else {
        format!("{}/{}", param_kind["apiVersion"].text(), param_kind["kind"].text())
    };
    vec![name_cell(obj), Value::Int(n as i64), param.into(), age_cell(obj, now)]
}

/// Returns the table cells of an admission policy binding.
pub fn print_policy_binding(obj: &Value, now: Timestamp) -> Vec<Value> {
    let param_ref = &obj["spec"]["paramRef"];
    let param = match (param_ref["namespace"].text(), param_ref["name"].text()) {
        _ if param_ref.is_null() => "<unset>".to_owned(),
        ("", "") => format!("*/{}", selector_cell(&param_ref["selector"]).text()),
        ("", n) => n.to_owned(),
        (ns, "") => format!("{ns}/{}", selector_cell(&param_ref["selector"]).text()),
        (ns, n) => format!("{ns}/{n}"),
    };
    vec![name_cell(obj), obj["spec"]["policyName"].text().into(), param.into(), age_cell(obj, now)]
}

/// Returns the table cells of a PriorityClass.
pub fn print_priority_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![
        name_cell(obj),
        int_cell(&obj["value"]),
        Value::Bool(obj["globalDefault"].as_bool().unwrap_or(false)),
        age_cell(obj, now),
        obj["preemptionPolicy"].text().into(),
    ]
}

/// Returns the table cells of a Lease.
pub fn print_lease(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), obj["spec"]["holderIdentity"].text().into(), age_cell(obj, now)]
}

/// Returns the table cells of a RuntimeClass.
pub fn print_runtime_class(obj: &Value, now: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), obj["handler"].text().into(), age_cell(obj, now)]
}

/// Returns the table cells of an EndpointSlice.
pub fn print_endpoint_slice(obj: &Value, now: Timestamp) -> Vec<Value> {
    const MAX_SHOWN: usize = 3;
    let shorten = |list: Vec<String>, placeholder: &str| match list.len() {
        _ if list.join(",").is_empty() => placeholder.to_owned(),
        n if n > MAX_SHOWN => {
            format!("{} + {} more...", list[..MAX_SHOWN].join(","), n - MAX_SHOWN)
        }
        _ => list.join(","),
    };

    let ports = obj["ports"].items().iter().map(|p| match p["port"].as_int() {
        Some(n) => n.to_string(),
        None => p["name"].as_str().unwrap_or("*").to_owned(),
    });

    let addresses = obj["endpoints"].items().iter().flat_map(|e| e["addresses"].items());
    let addresses = addresses.map(|a| a.text().to_owned()).collect();
    vec![
        name_cell(obj),
        obj["addressType"].text().into(),
        shorten(ports.collect(), "<unset>").into(),
        shorten(addresses, "<unset>").into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a ResourceClaim.
pub fn print_resource_claim(obj: &Value, now: Timestamp) -> Vec<Value> {
    let mut states = Vec::new();
    if meta::deletion_timestamp(obj).is_some() {
        states.push("deleted");
    }

    if !obj["status"].has("allocation") {
        if states.is_empty() {
            states.push("pending");
        }
    } else {
        states.push("allocated");
        if !obj["status"]["reservedFor"].items().is_empty() {
            states.push("reserved");
        }
    }

    vec![name_cell(obj), states.join(",").into(), age_cell(obj, now)]
}

/// Returns the table cells of a ResourceSlice.
pub fn print_resource_slice(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    vec![
        name_cell(obj),
        spec["nodeName"].text().into(),
        spec["driver"].text().into(),
        spec["pool"]["name"].text().into(),
        age_cell(obj, now),
    ]
}

/// Returns the table cells of a FlowSchema.
pub fn print_flow_schema(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let dangling_status = match meta::condition(obj, "Dangling") {
        Some(c) => c["status"].text(),
        None => "?",
    };

    vec![
        name_cell(obj),
        spec["priorityLevelConfiguration"]["name"].text().into(),
        int_cell(&spec["matchingPrecedence"]),
        cell_or(&spec["distinguisherMethod"]["type"], "<none>"),
        age_cell(obj, now),
        dangling_status.into(),
    ]
}

/// Returns the table cells of a PriorityLevelConfiguration.
pub fn print_priority_level(obj: &Value, now: Timestamp) -> Vec<Value> {
    let limited = &obj["spec"]["limited"];
    let queuing = &limited["limitResponse"]["queuing"];
    let number = |obj: &Value| if obj.is_null() { Value::from("<none>") } else { obj.clone() };

    vec![
        name_cell(obj),
        obj["spec"]["type"].text().into(),
        number(&limited["nominalConcurrencyShares"]),
        number(&queuing["queues"]),
        number(&queuing["handSize"]),
        number(&queuing["queueLengthLimit"]),
        age_cell(obj, now),
    ]
}
