//! Rules of the small groups: policy, networking, storage, scheduling, node, discovery, autoscaling.

use std::collections::BTreeSet;

use super::{
    At, IMMUTABLE, among, int_or_percent, ip, label_selector, non_negative, one_of, one_of_if_set,
    port, reasons,
};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use apimachinery::{meta, names};

/// Each of these fields keeps its value.
pub(super) fn fixed(new: &Value, old: Option<&Value>, fields: &[&str], errs: &mut FieldErrors) {
    let Some(old) = old else { return };
    for f in fields {
        if new[*f] != old[*f] {
            errs.invalid(*f, new[*f].clone(), IMMUTABLE);
        }
    }
}

/// PodDisruptionBudget.
pub fn disruption_budget(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec.has("minAvailable") && spec.has("maxUnavailable") {
        errs.invalid(
            "spec",
            super::internal(spec),
            "minAvailable and maxUnavailable cannot be both set",
        );
    }
    for key in ["minAvailable", "maxUnavailable"] {
        int_or_percent(format_args!("spec.{key}"), &spec[key], errs);
        super::not_above_100_percent(format_args!("spec.{key}"), &spec[key], errs);
    }
    label_selector(format_args!("spec.selector"), &spec["selector"], errs);
    let known = ["AlwaysAllow", "IfHealthyBudget"];
    one_of_if_set(
        format_args!("spec.unhealthyPodEvictionPolicy"),
        &spec["unhealthyPodEvictionPolicy"],
        &known,
        errs,
    );
}

/// What is counted for a PodDisruptionBudget.
pub fn disruption_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    super::meta::conditions(format_args!("status.conditions"), &new["status"]["conditions"], errs);
    for key in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
        non_negative(format_args!("status.{key}"), &new["status"][key], errs);
    }
}

/// NetworkPolicy.
pub fn network_policy(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    label_selector(format_args!("spec.podSelector"), &spec["podSelector"], errs);
    for (list, peers) in [("ingress", "from"), ("egress", "to")] {
        for (i, rule) in spec[list].items().iter().enumerate() {
            let at = format_args!("spec.{list}[{i}]");
            for (j, p) in rule["ports"].items().iter().enumerate() {
                policy_port(format_args!("{at}.ports[{j}]"), p, errs);
            }
            for (j, p) in rule[peers].items().iter().enumerate() {
                policy_peer(format_args!("{at}.{peers}[{j}]"), p, errs);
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
        among(format_args!("spec.policyTypes[{i}]"), t, &["Ingress", "Egress"], errs);
    }
}

fn policy_port(at: At<'_>, p: &Value, errs: &mut FieldErrors) {
    let known = ["TCP", "UDP", "SCTP"];
    one_of_if_set(format_args!("{at}.protocol"), &p["protocol"], &known, errs);
    if p.has("port") {
        port(format_args!("{at}.port"), &p["port"], errs);
        if let (Some(end), Some(start)) = (p["endPort"].as_int(), p["port"].as_int()) {
            if end < start {
                let text = "must be greater than or equal to `port`";
                errs.invalid(format!("{at}.endPort"), start, text);
            }
            super::port_number(format_args!("{at}.endPort"), &p["endPort"], errs);
        } else if p.has("endPort") {
            let text = "may not be specified when `port` is non-numeric";
            errs.invalid(format!("{at}.endPort"), p["endPort"].clone(), text);
        }
    } else if p.has("endPort") {
        let text = "may not be specified when `port` is not specified";
        errs.invalid(format!("{at}.endPort"), p["endPort"].clone(), text);
    }
}

fn policy_peer(at: At<'_>, p: &Value, errs: &mut FieldErrors) {
    let selectors = ["podSelector", "namespaceSelector"];
    let selected = selectors.iter().filter(|k| p.has(k)).count();
    for key in selectors {
        label_selector(format_args!("{at}.{key}"), &p[key], errs);
    }
    let block = &p["ipBlock"];
    if block.is_null() {
        if selected == 0 {
            errs.required(at, "must specify a peer");
        }
        return;
    }
    let field = format_args!("{at}.ipBlock.cidr");
    if block["cidr"].text().is_empty() {
        errs.required(field, "");
    } else if let Some(whole) = ip::cidr(field, block["cidr"].text(), errs) {
        for (i, e) in block["except"].items().iter().enumerate() {
            let at = format_args!("{at}.ipBlock.except[{i}]");
            let part = ip::cidr(at, e.text(), errs);
            if part.is_some_and(|part| !ip::strictly_within(part, whole)) {
                errs.invalid(at, e.clone(), "must be a strict subset of `cidr`");
            }
        }
    }
    if selected > 0 {
        errs.forbidden(at, "may not specify both ipBlock and another peer");
    }
}

/// EndpointSlice.
pub fn endpoint_slice(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let kind = new["addressType"].text();
    one_of(format_args!("addressType"), &new["addressType"], &["FQDN", "IPv4", "IPv6"], errs);
    slice_ports(&new["ports"], errs);
    // What was right for an older server stays.
    if old.is_none_or(|old| old["endpoints"] != new["endpoints"]) {
        let endpoints = new["endpoints"].items();
        match endpoints.len() {
            n @ 1001.. => errs.too_many("endpoints", n, 1000),
            _ => endpoints.iter().enumerate().for_each(|(i, e)| {
                endpoint(format_args!("endpoints[{i}]"), e, kind, errs);
            }),
        }
    }
    fixed(new, old, &["addressType"], errs);
}

fn endpoint(at: At<'_>, e: &Value, kind: &str, errs: &mut FieldErrors) {
    let list = e["addresses"].items();
    let field = format_args!("{at}.addresses");
    match list.len() {
        0 => errs.required(field, "must contain at least 1 address"),
        n @ 101.. => errs.too_many(field, n, 100),
        _ => {}
    }
    for (j, a) in list.iter().enumerate() {
        let at = format_args!("{field}[{j}]");
        match kind {
            "IPv4" | "IPv6" => {
                let Some(ip) = ip::ip(at, a.text(), errs) else { continue };
                if ip.is_ipv4() != (kind == "IPv4") {
                    errs.invalid(field, a.clone(), format!("must be an {kind} address"));
                }
                if ip.is_ipv6() {
                    ip::canonical(at, a.text(), ip.to_string(), errs);
                }
                ip::of_endpoint(at, ip, errs);
            }
            "FQDN" => domain(at, a.text(), errs),
            _ => {}
        }
    }
    if let Some(node) = e["nodeName"].as_str() {
        reasons(format_args!("{at}.nodeName"), node, names::dns_subdomain(node), errs);
    }
    let topology = &e["deprecatedTopology"];
    let field = format_args!("{at}.deprecatedTopology");
    if topology.members().count() > 16 {
        errs.too_many(field, topology.members().count(), 16);
    }
    super::labels(field, topology, errs);
    if let Some(host) = e["hostname"].as_str() {
        reasons(format_args!("{at}.hostname"), host, names::dns_label(host), errs);
    }
    topology_hints(format_args!("{at}.hints"), &e["hints"], errs);
}

fn slice_ports(ports: &Value, errs: &mut FieldErrors) {
    let ports = ports.items();
    if ports.len() > 20_000 {
        return errs.too_many("ports", ports.len(), 20_000);
    }
    let mut names = BTreeSet::new();
    for (i, p) in ports.iter().enumerate() {
        let at = format_args!("ports[{i}]");
        if let Some(protocol) = p["appProtocol"].as_str() {
            let wrong = names::qualified(protocol);
            reasons(format_args!("{at}.appProtocol"), protocol, wrong, errs);
        }
        let n = p["name"].text();
        if !names.insert(n) {
            errs.duplicate(format!("{at}.name"), n);
        }
        if !n.is_empty() {
            reasons(format_args!("{at}.name"), n, names::dns_label(n), errs);
        }
        one_of(format_args!("{at}.protocol"), &p["protocol"], &["SCTP", "TCP", "UDP"], errs);
    }
}

/// A whole domain name.
fn domain(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    let bare = text.strip_suffix('.').unwrap_or(text);
    let wrong = names::dns_subdomain(bare);
    if wrong.is_empty() && !bare.contains('.') {
        let why = "should be a domain with at least two segments separated by dots";
        errs.invalid(at, text, why);
    }
    reasons(at, text, wrong, errs);
}

/// For which zones and nodes an endpoint is meant.
fn topology_hints(at: At<'_>, hints: &Value, errs: &mut FieldErrors) {
    for list in ["forZones", "forNodes"] {
        let at = format_args!("{at}.{list}");
        let items = hints[list].items();
        if items.len() > 8 {
            return errs.too_many(at, items.len(), 8);
        }
        for (i, item) in items.iter().enumerate() {
            let field = format_args!("{at}[{i}].name");
            let n = item["name"].text();
            if items[..i].iter().any(|o| o["name"].text() == n) {
                errs.duplicate(field, n);
            }
            let wrong =
                if list == "forZones" { names::label_value(n) } else { names::dns_subdomain(n) };
            reasons(field, n, wrong, errs);
        }
    }
}

/// The classes that every cluster has.
const SYSTEM_CLASSES: [(&str, i64); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

/// PriorityClass.
pub fn priority_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old {
        if new["value"] != old["value"] {
            errs.forbidden("value", "may not be changed in an update.");
        }
        return fixed(new, Some(old), &["preemptionPolicy"], errs);
    }
    let (n, value) = (meta::name(new), new["value"].as_int().unwrap_or(0));
    let default = new["globalDefault"].as_bool() == Some(true);
    let wrong = match SYSTEM_CLASSES.iter().find(|(known, _)| *known == n) {
        Some((_, due)) if *due != value => format!("value of {n} PriorityClass must be {due}"),
        Some(_) if default => format!("globalDefault of {n} PriorityClass must be false"),
        None if n.starts_with("system-") => format!("{n} is not a known system priority class"),
        _ => String::new(),
    };
    if !wrong.is_empty() {
        let text =
            "priority class names with 'system-' prefix are reserved for system use only. error: ";
        errs.forbidden("metadata.name", format!("{text}{wrong}"));
    } else if value > 1_000_000_000 && !n.starts_with("system-") {
        let text = "maximum allowed value of a user defined priority is 1000000000";
        errs.forbidden("value", text);
    }
    let known = ["PreemptLowerPriority", "Never"];
    one_of_if_set(format_args!("preemptionPolicy"), &new["preemptionPolicy"], &known, errs);
}

/// RuntimeClass.
pub fn runtime_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    fixed(new, old, &["handler"], errs);
    match new["handler"].text() {
        "" => errs.required("handler", ""),
        text => reasons(format_args!("handler"), text, names::dns_label(text), errs),
    }
    let overhead = apimachinery::json!({"limits": new["overhead"]["podFixed"].clone()});
    super::core::resources::resources(format_args!("overhead"), &overhead, errs);
    let scheduling = &new["scheduling"];
    super::labels(format_args!("scheduling.nodeSelector"), &scheduling["nodeSelector"], errs);
    let tolerations = &scheduling["tolerations"];
    // Upstream names the list twice.
    let at = format_args!("scheduling.tolerations.tolerations");
    super::core::affinity::tolerations(at, tolerations, errs);
    let mut seen = BTreeSet::new();
    for (i, t) in tolerations.items().iter().enumerate() {
        if !seen.insert(["key", "operator", "value", "effect"].map(|key| t[key].text())) {
            errs.duplicate(format!("scheduling.tolerations[{i}]"), super::internal(t));
        }
    }
}

/// ServiceCIDR.
pub fn service_cidr(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old {
        return service_cidr_update(new, old, errs);
    }
    let cidrs = new["spec"]["cidrs"].items();
    if cidrs.is_empty() {
        errs.required("spec.cidrs", "at least one CIDR required");
    }
    if cidrs.len() > 2 {
        errs.invalid("spec.cidrs", super::internal(&new["spec"]), "may only hold up to 2 values");
        return;
    }
    for (i, c) in cidrs.iter().enumerate() {
        let at = format_args!("spec.cidrs[{i}]");
        if let Some((ip, bits)) = ip::cidr(at, c.text(), errs) {
            ip::canonical(at, c.text(), format!("{ip}/{bits}"), errs);
        }
    }
    let sixes = cidrs.iter().filter(|c| c.text().contains(':')).count();
    if cidrs.len() == 2 && sixes != 1 {
        let text = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        errs.invalid("spec.cidrs", new["spec"]["cidrs"].clone(), text);
    }
}

/// Ranges stay as they are, but a second one may be added for the other family.
fn service_cidr_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let (now, was) = (new["spec"]["cidrs"].items(), old["spec"]["cidrs"].items());
    let grown = was.len() == 1 && now.len() == 2;
    if now.len() != was.len() && !grown {
        return errs.invalid("spec.cidrs", new["spec"]["cidrs"].clone(), IMMUTABLE);
    }
    for (i, (now, _)) in now.iter().zip(was).enumerate().filter(|(_, (now, was))| now != was) {
        errs.invalid(format!("spec.cidrs[{i}]"), now.clone(), IMMUTABLE);
    }
    if grown {
        service_cidr(new, None, errs);
    }
}

/// IPAddress.
pub fn ip_address(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let parent = &new["spec"]["parentRef"];
    if let Some(old) = old {
        if *parent != old["spec"]["parentRef"] {
            errs.invalid("spec.parentRef", super::internal(parent), IMMUTABLE);
        }
        return;
    }
    let n = meta::name(new);
    if let Some(ip) = ip::ip(format_args!("metadata.name"), n, errs) {
        ip::canonical(format_args!("metadata.name"), n, ip.to_string(), errs);
    }
    if parent.is_null() {
        errs.required("spec.parentRef", "");
        return;
    }
    for key in ["resource", "name", "namespace"] {
        match parent[key].text() {
            "" if key != "namespace" => errs.required(format!("spec.parentRef.{key}"), ""),
            "" => {}
            text => {
                reasons(format_args!("spec.parentRef.{key}"), text, names::path_segment(text), errs)
            }
        }
    }
    if let Some(group) = parent["group"].as_str().filter(|group| !group.is_empty()) {
        reasons(format_args!("spec.parentRef.group"), group, names::dns_subdomain(group), errs);
    }
}
