//! Validation of PodDisruptionBudget, NetworkPolicy, EndpointSlice, PriorityClass, RuntimeClass,
//! ServiceCIDR and IPAddress.

use std::collections::BTreeSet;

use super::{
    FIELD_IMMUTABLE, FieldPath, add_invalid, ip, validate_enum, validate_int_or_percent,
    validate_label_selector, validate_non_negative, validate_optional_enum,
    validate_port_num_or_name, validate_required_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use apimachinery::{meta, names};

/// Validates that an update does not change these top-level fields.
pub(super) fn validate_immutable(
    new: &Value,
    old: Option<&Value>,
    fields: &[&str],
    errs: &mut FieldErrors,
) {
    let Some(old) = old else { return };
    for f in fields {
        if new[*f] != old[*f] {
            errs.invalid(*f, new[*f].clone(), FIELD_IMMUTABLE);
        }
    }
}

/// Validates a PodDisruptionBudget.
pub fn validate_pdb(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec.has("minAvailable") && spec.has("maxUnavailable") {
        errs.invalid(
            "spec",
            crate::go_format::to_go_field_names(spec),
            "minAvailable and maxUnavailable cannot be both set",
        );
    }

    for key in ["minAvailable", "maxUnavailable"] {
        validate_int_or_percent(format_args!("spec.{key}"), &spec[key], errs);
        super::validate_max_100_percent(format_args!("spec.{key}"), &spec[key], errs);
    }

    validate_label_selector(format_args!("spec.selector"), &spec["selector"], errs);
    let supported = ["AlwaysAllow", "IfHealthyBudget"];
    validate_optional_enum(
        format_args!("spec.unhealthyPodEvictionPolicy"),
        &spec["unhealthyPodEvictionPolicy"],
        &supported,
        errs,
    );
}

/// Validates the status of a PodDisruptionBudget.
pub fn validate_pdb_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    super::meta::validate_conditions(
        format_args!("status.conditions"),
        &new["status"]["conditions"],
        errs,
    );

    for key in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
        validate_non_negative(format_args!("status.{key}"), &new["status"][key], errs);
    }
}

/// Validates a NetworkPolicy.
pub fn validate_network_policy(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    validate_label_selector(format_args!("spec.podSelector"), &spec["podSelector"], errs);

    for (list, peers) in [("ingress", "from"), ("egress", "to")] {
        for (i, rule) in spec[list].items().iter().enumerate() {
            let field_path = format_args!("spec.{list}[{i}]");
            for (j, p) in rule["ports"].items().iter().enumerate() {
                validate_network_policy_port(format_args!("{field_path}.ports[{j}]"), p, errs);
            }
            for (j, p) in rule[peers].items().iter().enumerate() {
                validate_network_policy_peer(format_args!("{field_path}.{peers}[{j}]"), p, errs);
            }
        }
    }

    let types = spec["policyTypes"].items();
    if types.len() > 2 {
        let text = "may not specify more than two policyTypes";
        errs.invalid("spec.policyTypes", spec["policyTypes"].clone(), text);
        return;
    }

    for (i, t) in types.iter().enumerate() {
        validate_enum(format_args!("spec.policyTypes[{i}]"), t, &["Ingress", "Egress"], errs);
    }
}

fn validate_network_policy_port(field_path: FieldPath<'_>, p: &Value, errs: &mut FieldErrors) {
    let supported = ["TCP", "UDP", "SCTP"];
    validate_optional_enum(format_args!("{field_path}.protocol"), &p["protocol"], &supported, errs);

    if p.has("port") {
        validate_port_num_or_name(format_args!("{field_path}.port"), &p["port"], errs);
        if let (Some(end), Some(start)) = (p["endPort"].as_int(), p["port"].as_int()) {
            if end < start {
                let text = "must be greater than or equal to `port`";
                errs.invalid(format!("{field_path}.endPort"), start, text);
            }
            super::validate_port_number(format_args!("{field_path}.endPort"), &p["endPort"], errs);
        } else if p.has("endPort") {
            let text = "may not be specified when `port` is non-numeric";
            errs.invalid(format!("{field_path}.endPort"), p["endPort"].clone(), text);
        }
    } else if p.has("endPort") {
        let text = "may not be specified when `port` is not specified";
        errs.invalid(format!("{field_path}.endPort"), p["endPort"].clone(), text);
    }
}

fn validate_network_policy_peer(field_path: FieldPath<'_>, p: &Value, errs: &mut FieldErrors) {
    let selectors = ["podSelector", "namespaceSelector"];
    let selected = selectors.iter().filter(|k| p.has(k)).count();
    for key in selectors {
        validate_label_selector(format_args!("{field_path}.{key}"), &p[key], errs);
    }

    let block = &p["ipBlock"];
    if block.is_null() {
        if selected == 0 {
            errs.required(field_path, "must specify a peer");
        }
        return;
    }

    let field = format_args!("{field_path}.ipBlock.cidr");
    if block["cidr"].text().is_empty() {
        errs.required(field, "");
    } else if let Some(cidr) = ip::validate_cidr(field, block["cidr"].text(), errs) {
        for (i, e) in block["except"].items().iter().enumerate() {
            let field_path = format_args!("{field_path}.ipBlock.except[{i}]");
            let except = ip::validate_cidr(field_path, e.text(), errs);
            if except.is_some_and(|except| !ip::is_strict_subset(except, cidr)) {
                errs.invalid(field_path, e.clone(), "must be a strict subset of `cidr`");
            }
        }
    }

    if selected > 0 {
        errs.forbidden(field_path, "may not specify both ipBlock and another peer");
    }
}

/// Validates an EndpointSlice.
pub fn validate_endpoint_slice(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let kind = new["addressType"].text();
    validate_required_enum(
        format_args!("addressType"),
        &new["addressType"],
        &["FQDN", "IPv4", "IPv6"],
        errs,
    );

    validate_endpoint_slice_ports(&new["ports"], errs);

    // Unchanged endpoints that older validation accepted stay valid.
    if old.is_none_or(|old| old["endpoints"] != new["endpoints"]) {
        let endpoints = new["endpoints"].items();
        match endpoints.len() {
            n @ 1001.. => errs.too_many("endpoints", n, 1000),
            _ => endpoints.iter().enumerate().for_each(|(i, e)| {
                validate_endpoint(format_args!("endpoints[{i}]"), e, kind, errs);
            }),
        }
    }

    validate_immutable(new, old, &["addressType"], errs);
}

fn validate_endpoint(field_path: FieldPath<'_>, e: &Value, kind: &str, errs: &mut FieldErrors) {
    let list = e["addresses"].items();
    let field = format_args!("{field_path}.addresses");
    match list.len() {
        0 => errs.required(field, "must contain at least 1 address"),
        n @ 101.. => errs.too_many(field, n, 100),
        _ => {}
    }

    for (j, a) in list.iter().enumerate() {
        let field_path = format_args!("{field}[{j}]");
        match kind {
            "IPv4" | "IPv6" => {
                let Some(ip) = ip::validate_ip(field_path, a.text(), errs) else { continue };
                if ip.is_ipv4() != (kind == "IPv4") {
                    errs.invalid(field, a.clone(), format!("must be an {kind} address"));
                }
                if ip.is_ipv6() {
                    ip::validate_canonical(field_path, a.text(), ip.to_string(), errs);
                }

                ip::validate_endpoint_ip(field_path, ip, errs);
            }
            "FQDN" => validate_fqdn(field_path, a.text(), errs),
            _ => {}
        }
    }

    if let Some(node) = e["nodeName"].as_str() {
        add_invalid(
            format_args!("{field_path}.nodeName"),
            node,
            names::validate_dns_subdomain(node),
            errs,
        );
    }

    let topology = &e["deprecatedTopology"];
    let field = format_args!("{field_path}.deprecatedTopology");
    if topology.members().count() > 16 {
        errs.too_many(field, topology.members().count(), 16);
    }

    super::validate_labels(field, topology, errs);
    if let Some(host) = e["hostname"].as_str() {
        add_invalid(
            format_args!("{field_path}.hostname"),
            host,
            names::validate_dns_label(host),
            errs,
        );
    }

    validate_topology_hints(format_args!("{field_path}.hints"), &e["hints"], errs);
}

fn validate_endpoint_slice_ports(ports: &Value, errs: &mut FieldErrors) {
    let ports = ports.items();
    if ports.len() > 20_000 {
        return errs.too_many("ports", ports.len(), 20_000);
    }

    let mut names = BTreeSet::new();
    for (i, p) in ports.iter().enumerate() {
        let field_path = format_args!("ports[{i}]");
        if let Some(protocol) = p["appProtocol"].as_str() {
            let problems = names::validate_qualified_name(protocol);
            add_invalid(format_args!("{field_path}.appProtocol"), protocol, problems, errs);
        }

        let n = p["name"].text();
        if !names.insert(n) {
            errs.duplicate(format!("{field_path}.name"), n);
        }
        if !n.is_empty() {
            add_invalid(format_args!("{field_path}.name"), n, names::validate_dns_label(n), errs);
        }

        validate_required_enum(
            format_args!("{field_path}.protocol"),
            &p["protocol"],
            &["SCTP", "TCP", "UDP"],
            errs,
        );
    }
}

/// Validates a fully qualified domain name.
fn validate_fqdn(field_path: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    let bare = text.strip_suffix('.').unwrap_or(text);
    let problems = names::validate_dns_subdomain(bare);
    if problems.is_empty() && !bare.contains('.') {
        let detail = "should be a domain with at least two segments separated by dots";
        errs.invalid(field_path, text, detail);
    }

    add_invalid(field_path, text, problems, errs);
}

/// Validates an endpoint's zone and node hints.
fn validate_topology_hints(field_path: FieldPath<'_>, hints: &Value, errs: &mut FieldErrors) {
    for list in ["forZones", "forNodes"] {
        let field_path = format_args!("{field_path}.{list}");
        let items = hints[list].items();
        if items.len() > 8 {
            return errs.too_many(field_path, items.len(), 8);
        }

        for (i, item) in items.iter().enumerate() {
            let field = format_args!("{field_path}[{i}].name");
            let n = item["name"].text();
            if items[..i].iter().any(|o| o["name"].text() == n) {
                errs.duplicate(field, n);
            }

            let problems = if list == "forZones" {
                names::validate_label_value(n)
            } else {
                names::validate_dns_subdomain(n)
            };
            add_invalid(field, n, problems, errs);
        }
    }
}

/// The built-in system PriorityClasses and their values.
const SYSTEM_PRIORITY_CLASSES: [(&str, i64); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

/// Validates a PriorityClass.
pub fn validate_priority_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old {
        if new["value"] != old["value"] {
            errs.forbidden("value", "may not be changed in an update.");
        }
        return validate_immutable(new, Some(old), &["preemptionPolicy"], errs);
    }

    let class_name = meta::name(new);
    let value = new["value"].as_int().unwrap_or(0);
    let default = new["globalDefault"].as_bool() == Some(true);

    let problems = match SYSTEM_PRIORITY_CLASSES
        .iter()
        .find(|(supported, _)| *supported == class_name)
    {
        Some((_, required_value)) if *required_value != value => {
            format!("value of {class_name} PriorityClass must be {required_value}")
        }
        Some(_) if default => format!("globalDefault of {class_name} PriorityClass must be false"),
        None if class_name.starts_with("system-") => {
            format!("{class_name} is not a known system priority class")
        }
        _ => String::new(),
    };

    if !problems.is_empty() {
        let text =
            "priority class names with 'system-' prefix are reserved for system use only. error: ";
        errs.forbidden("metadata.name", format!("{text}{problems}"));
    } else if value > 1_000_000_000 && !class_name.starts_with("system-") {
        let text = "maximum allowed value of a user defined priority is 1000000000";
        errs.forbidden("value", text);
    }

    let supported = ["PreemptLowerPriority", "Never"];
    validate_optional_enum(
        format_args!("preemptionPolicy"),
        &new["preemptionPolicy"],
        &supported,
        errs,
    );
}

/// Validates a RuntimeClass.
pub fn validate_runtime_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_immutable(new, old, &["handler"], errs);
    match new["handler"].text() {
        "" => errs.required("handler", ""),
        text => add_invalid(format_args!("handler"), text, names::validate_dns_label(text), errs),
    }

    let overhead = apimachinery::json!({"limits": new["overhead"]["podFixed"].clone()});
    super::core::resources::validate_container_resources(format_args!("overhead"), &overhead, errs);

    let scheduling = &new["scheduling"];
    super::validate_labels(
        format_args!("scheduling.nodeSelector"),
        &scheduling["nodeSelector"],
        errs,
    );

    let tolerations = &scheduling["tolerations"];

    // Upstream's field path repeats `tolerations`.
    let field_path = format_args!("scheduling.tolerations.tolerations");
    super::core::affinity::validate_tolerations(field_path, tolerations, errs);

    let mut seen = BTreeSet::new();
    for (i, t) in tolerations.items().iter().enumerate() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|key| t[key].text())) {
            errs.duplicate(
                format!("scheduling.tolerations[{i}]"),
                crate::go_format::to_go_field_names(t),
            );
        }
    }
}

/// Validates a ServiceCIDR.
pub fn validate_service_cidr(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old {
        return validate_service_cidr_update(new, old, errs);
    }

    let cidrs = new["spec"]["cidrs"].items();
    if cidrs.is_empty() {
        errs.required("spec.cidrs", "at least one CIDR required");
    }

    if cidrs.len() > 2 {
        errs.invalid(
            "spec.cidrs",
            crate::go_format::to_go_field_names(&new["spec"]),
            "may only hold up to 2 values",
        );

        return;
    }

    for (i, c) in cidrs.iter().enumerate() {
        let field_path = format_args!("spec.cidrs[{i}]");
        if let Some(cidr) = ip::validate_cidr(field_path, c.text(), errs) {
            ip::validate_canonical(field_path, c.text(), cidr.to_string(), errs);
        }
    }

    let ipv6_count = cidrs.iter().filter(|c| c.text().contains(':')).count();
    if cidrs.len() == 2 && ipv6_count != 1 {
        let text = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        errs.invalid("spec.cidrs", new["spec"]["cidrs"].clone(), text);
    }
}

/// Validates a ServiceCIDR update. CIDRs are immutable, but one for the other IP family may be
/// added.
fn validate_service_cidr_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let current = new["spec"]["cidrs"].items();
    let previous = old["spec"]["cidrs"].items();
    let adds_second_family = previous.len() == 1 && current.len() == 2;

    if current.len() != previous.len() && !adds_second_family {
        return errs.invalid("spec.cidrs", new["spec"]["cidrs"].clone(), FIELD_IMMUTABLE);
    }

    for (i, (current, _)) in current
        .iter()
        .zip(previous)
        .enumerate()
        .filter(|(_, (current, previous))| current != previous)
    {
        errs.invalid(format!("spec.cidrs[{i}]"), current.clone(), FIELD_IMMUTABLE);
    }

    if adds_second_family {
        validate_service_cidr(new, None, errs);
    }
}

/// Validates an IPAddress.
pub fn validate_ip_address(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let parent = &new["spec"]["parentRef"];
    if let Some(old) = old {
        if *parent != old["spec"]["parentRef"] {
            errs.invalid(
                "spec.parentRef",
                crate::go_format::to_go_field_names(parent),
                FIELD_IMMUTABLE,
            );
        }

        return;
    }

    let n = meta::name(new);
    if let Some(ip) = ip::validate_ip(format_args!("metadata.name"), n, errs) {
        ip::validate_canonical(format_args!("metadata.name"), n, ip.to_string(), errs);
    }

    if parent.is_null() {
        errs.required("spec.parentRef", "");
        return;
    }

    for key in ["resource", "name", "namespace"] {
        match parent[key].text() {
            "" if key != "namespace" => errs.required(format!("spec.parentRef.{key}"), ""),
            "" => {}
            text => add_invalid(
                format_args!("spec.parentRef.{key}"),
                text,
                names::validate_path_segment(text),
                errs,
            ),
        }
    }

    if let Some(group) = parent["group"].as_str().filter(|group| !group.is_empty()) {
        add_invalid(
            format_args!("spec.parentRef.group"),
            group,
            names::validate_dns_subdomain(group),
            errs,
        );
    }
}
