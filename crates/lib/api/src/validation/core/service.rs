//! Validation of Service.
//!
//! Upstream: `ValidateService` in `pkg/apis/core/validation`.

use std::collections::BTreeSet;

use crate::validation::{
    add_invalid, ip, validate_labels, validate_optional_enum, validate_port_num_or_name,
    validate_port_number, validate_required_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use apimachinery::{meta, names};

const SERVICE_TYPES: [&str; 4] = ["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"];
const MAX_CLIENT_IP_AFFINITY_SECONDS: i64 = 86_400;

/// Validates a Service.
pub fn validate_service(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let kind = spec["type"].text();
    let headless = spec["clusterIP"].text() == "None";
    let ports = spec["ports"].items();

    // Upstream checks these fields before it allocates IPs, and stops at an error.
    let errors_before = errs.len();
    if kind != "ExternalName" {
        validate_cluster_ips(spec, errs);
    }
    if errs.len() > errors_before {
        return;
    }

    if let Some(old) = old {
        validate_service_update(new, old, errs);
    }

    if ports.is_empty() && !headless && kind != "ExternalName" {
        errs.required("spec.ports", "");
    }

    match kind {
        "LoadBalancer" if headless => {
            errs.invalid(
                "spec.clusterIPs[0]",
                "None",
                "may not be set to 'None' for LoadBalancer services",
            );
        }
        "NodePort" if headless => {
            errs.invalid(
                "spec.clusterIPs[0]",
                "None",
                "may not be set to 'None' for NodePort services",
            );
        }
        "ExternalName" => validate_external_name(spec, errs),
        _ => {}
    }

    validate_service_ports(ports, errs);
    validate_labels(format_args!("spec.selector"), &spec["selector"], errs);
    validate_required_enum(
        format_args!("spec.sessionAffinity"),
        &spec["sessionAffinity"],
        &["ClientIP", "None"],
        errs,
    );

    validate_session_affinity(spec, errs);

    for (i, ip) in spec["externalIPs"].items().iter().enumerate() {
        let field_path = format_args!("spec.externalIPs[{i}]");
        if let Some(ip) = ip::validate_ip(field_path, ip.text(), errs) {
            ip::validate_endpoint_ip(field_path, ip, errs);
        }
    }

    if !SERVICE_TYPES.contains(&kind) {
        errs.not_supported("spec.type", spec["type"].clone(), &SERVICE_TYPES);
    }

    validate_port_usage(ports, kind, errs);
    validate_service_annotations(new, errs);
    validate_traffic_fields(spec, kind, errs);
}

const TOPOLOGY_HINTS_ANNOTATION: &str = "service.kubernetes.io/topology-aware-hints";
const TOPOLOGY_MODE_ANNOTATION: &str = "service.kubernetes.io/topology-mode";
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Validates the topology mode and load balancer source range annotations.
fn validate_service_annotations(new: &Value, errs: &mut FieldErrors) {
    if let (Some(legacy), Some(mode)) = (
        meta::annotation(new, TOPOLOGY_HINTS_ANNOTATION),
        meta::annotation(new, TOPOLOGY_MODE_ANNOTATION),
    ) && legacy != mode
    {
        let detail =
            format!("must match annotations[{TOPOLOGY_HINTS_ANNOTATION}] when both are specified");
        errs.invalid(format!("metadata.annotations[{TOPOLOGY_MODE_ANNOTATION}]"), mode, detail);
    }

    let spec = &new["spec"];
    let Some(ranges) = meta::annotation(new, SOURCE_RANGES_ANNOTATION) else { return };
    if !spec["loadBalancerSourceRanges"].is_empty() {
        return;
    }

    let field_path = format_args!("metadata.annotations[{SOURCE_RANGES_ANNOTATION}]");
    if spec["type"].text() != "LoadBalancer" {
        errs.forbidden(field_path, "may only be used when `type` is 'LoadBalancer'");
    }

    let cidrs = ranges.split(',').map(str::trim).filter(|_| !ranges.trim().is_empty());
    for range in cidrs {
        ip::validate_cidr(field_path, range, errs);
    }
}

/// Validates a Service's load balancer status.
pub fn validate_service_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let field_path = "status.loadBalancer.ingress";
    let list = new["status"]["loadBalancer"]["ingress"].items();
    let kind = new["spec"]["type"].text();

    if !list.is_empty() && !matches!(kind, "" | "LoadBalancer") {
        errs.forbidden(field_path, "may only be used when `spec.type` is 'LoadBalancer'");
        return;
    }

    for (i, ingress) in list.iter().enumerate() {
        let field_path = format_args!("{field_path}[{i}]");
        let ip = ingress["ip"].text();
        let host = ingress["hostname"].text();

        if !ip.is_empty() {
            ip::validate_ip(format_args!("{field_path}.ip"), ip, errs);
        }

        match ingress.get("ipMode") {
            None if !ip.is_empty() && kind == "LoadBalancer" => {
                errs.required(format!("{field_path}.ipMode"), "must be specified when `ip` is set");
            }
            Some(_) if ip.is_empty() => {
                let detail = "may not be specified when `ip` is not set";
                errs.forbidden(format!("{field_path}.ipMode"), detail);
            }
            Some(mode) => {
                validate_optional_enum(
                    format_args!("{field_path}.ipMode"),
                    mode,
                    &["Proxy", "VIP"],
                    errs,
                );
            }
            None => {}
        }

        crate::validation::validate_load_balancer_hostname(field_path, host, errs);
    }
}

fn validate_external_name(spec: &Value, errs: &mut FieldErrors) {
    if !spec["clusterIPs"].is_empty() || !spec["clusterIP"].text().is_empty() {
        errs.forbidden("spec.clusterIPs", "may not be set for ExternalName services");
    }
    for key in ["ipFamilies", "ipFamilyPolicy"].iter().filter(|key| spec.has(key)) {
        errs.forbidden(format!("spec.{key}"), "may not be set for ExternalName services");
    }

    match spec["externalName"].text().strip_suffix('.').unwrap_or(spec["externalName"].text()) {
        "" => errs.required("spec.externalName", ""),
        n => add_invalid(
            format_args!("spec.externalName"),
            n,
            names::validate_dns_subdomain(n),
            errs,
        ),
    }
}

fn validate_service_ports(ports: &[Value], errs: &mut FieldErrors) {
    let mut names = BTreeSet::new();

    for (i, p) in ports.iter().enumerate() {
        let field_path = format_args!("spec.ports[{i}]");
        let n = p["name"].text();
        if n.is_empty() {
            if ports.len() > 1 {
                errs.required(format!("{field_path}.name"), "");
            }
        } else {
            add_invalid(format_args!("{field_path}.name"), n, names::validate_dns_label(n), errs);
            if !names.insert(n) {
                errs.duplicate(format!("{field_path}.name"), n);
            }
        }

        validate_port_number(format_args!("{field_path}.port"), &p["port"], errs);
        validate_required_enum(
            format_args!("{field_path}.protocol"),
            &p["protocol"],
            &["SCTP", "TCP", "UDP"],
            errs,
        );

        validate_port_num_or_name(format_args!("{field_path}.targetPort"), &p["targetPort"], errs);
        if let Some(protocol) = p.get("appProtocol") {
            let messages = names::validate_qualified_name(protocol.text());
            add_invalid(format_args!("{field_path}.appProtocol"), protocol.text(), messages, errs);
        }
    }
}

/// Validates that the Service's type allows its node ports, and that no port is used twice.
fn validate_port_usage(ports: &[Value], kind: &str, errs: &mut FieldErrors) {
    let with_node_port = || ports.iter().enumerate().filter(|(_, port)| port.has("nodePort"));
    for (i, _) in with_node_port().filter(|_| kind == "ClusterIP") {
        let detail = "may not be used when `type` is 'ClusterIP'";
        errs.forbidden(format_args!("spec.ports[{i}].nodePort"), detail);
    }

    let mut node_ports = BTreeSet::new();
    for (i, port) in with_node_port() {
        if !node_ports.insert((port["protocol"].text(), port["nodePort"].as_int())) {
            errs.duplicate(format_args!("spec.ports[{i}].nodePort"), port["nodePort"].clone());
        }
    }

    let mut numbers = BTreeSet::new();
    for (i, port) in ports.iter().enumerate() {
        let protocol = port["protocol"].text();
        if !numbers.insert((protocol, port["port"].as_int())) {
            let shown = apimachinery::json!({"Port": port["port"].as_int(), "Protocol": protocol});
            errs.duplicate(format_args!("spec.ports[{i}]"), shown);
        }
    }
}

fn validate_session_affinity(spec: &Value, errs: &mut FieldErrors) {
    let path = "spec.sessionAffinityConfig";
    match spec["sessionAffinity"].text() {
        "ClientIP" => {
            let seconds = &spec["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"];
            if !seconds.as_int().is_some_and(|n| n > 0 && n <= MAX_CLIENT_IP_AFFINITY_SECONDS) {
                errs.invalid(
                    format!("{path}.clientIP.timeoutSeconds"),
                    seconds.clone(),
                    format!(
                        "must be greater than 0 and less than {MAX_CLIENT_IP_AFFINITY_SECONDS}"
                    ),
                );
            }
        }
        "None" if spec.has("sessionAffinityConfig") => {
            errs.forbidden(path, "must not be set when session affinity is None");
        }
        _ => {}
    }
}

fn validate_cluster_ips(spec: &Value, errs: &mut FieldErrors) {
    let field_path = "spec.clusterIPs";
    let ips = spec["clusterIPs"].items();
    let cluster_ip = spec["clusterIP"].text();

    match ips.first() {
        Some(_) if cluster_ip.is_empty() => {
            let detail = "must be empty when `clusterIP` is not specified";
            errs.invalid(field_path, spec["clusterIPs"].clone(), detail);
        }
        Some(ip) if ip.text() != cluster_ip => {
            errs.invalid(
                field_path,
                spec["clusterIPs"].clone(),
                "first value must match `clusterIP`",
            );
        }
        _ => {}
    }

    let families = spec["ipFamilies"].items();
    let mut seen = BTreeSet::new();
    for (i, f) in families.iter().enumerate() {
        let field_path = format_args!("spec.ipFamilies[{i}]");
        if !matches!(f.text(), "IPv4" | "IPv6") {
            errs.not_supported(field_path, f.clone(), &["IPv4", "IPv6"]);
        }
        if !seen.insert(f.text()) {
            errs.duplicate(field_path, f.clone());
        }
    }

    let policies = ["PreferDualStack", "RequireDualStack", "SingleStack"];
    validate_optional_enum(
        format_args!("spec.ipFamilyPolicy"),
        &spec["ipFamilyPolicy"],
        &policies,
        errs,
    );

    let mut valid = true;
    for (i, ip) in ips.iter().enumerate() {
        if i == 0 && ip.text() == "None" {
            if ips.len() > 1 {
                valid = false;
                let detail = "'None' must be the first and only value";
                errs.invalid(field_path, spec["clusterIPs"].clone(), detail);
            }
        } else if ip::validate_ip(format_args!("{field_path}[{i}]"), ip.text(), errs).is_none() {
            valid = false;
        }
    }

    if ips.len() > 2 {
        errs.invalid(field_path, spec["clusterIPs"].clone(), "may only hold up to 2 values");
    }
    if valid && cluster_ip != "None" {
        validate_dual_stack(spec, ips, families, errs);
    }
}

/// Validates that dual-stack cluster IPs are of different families, in the order of `ipFamilies`.
fn validate_dual_stack(spec: &Value, ips: &[Value], families: &[Value], errs: &mut FieldErrors) {
    let is_ipv6 = |ip: &Value| ip.text().contains(':');
    let is_dual_stack = ips.len() == 2 && is_ipv6(&ips[0]) != is_ipv6(&ips[1]);
    if ips.len() > 1 && !is_dual_stack {
        let detail = "may specify no more than one IP for each IP family";
        errs.invalid("spec.clusterIPs", spec["clusterIPs"].clone(), detail);
    }

    for (i, (ip, family)) in ips.iter().zip(families).enumerate() {
        let actual = if is_ipv6(ip) { "IPv6" } else { "IPv4" };
        if matches!(family.text(), "IPv4" | "IPv6") && family.text() != actual {
            let detail =
                format!("expected an {} value as indicated by `ipFamilies[{i}]`", family.text());
            errs.invalid(format!("spec.clusterIPs[{i}]"), ip.clone(), detail);
        }
    }
}

fn validate_traffic_fields(spec: &Value, kind: &str, errs: &mut FieldErrors) {
    if kind != "LoadBalancer" && !spec["loadBalancerSourceRanges"].is_empty() {
        let detail = "may only be used when `type` is 'LoadBalancer'";
        errs.forbidden("spec.LoadBalancerSourceRanges", detail);
    }

    for (i, c) in spec["loadBalancerSourceRanges"].items().iter().enumerate() {
        ip::validate_cidr(
            format_args!("spec.LoadBalancerSourceRanges[{i}]"),
            c.text().trim(),
            errs,
        );
    }

    if kind != "LoadBalancer" {
        for key in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
            if spec.has(key) {
                let detail = "may only be used when `type` is 'LoadBalancer'";
                errs.forbidden(format!("spec.{key}"), detail);
            }
        }
    } else if let Some(class) = spec.get("loadBalancerClass") {
        let messages = names::validate_qualified_name(class.text());
        add_invalid(format_args!("spec.loadBalancerClass"), class.text(), messages, errs);
    }

    let external_policy = &spec["externalTrafficPolicy"];
    if !external_policy.text().is_empty() {
        if crate::service_type::is_externally_accessible(spec) {
            validate_required_enum(
                format_args!("spec.externalTrafficPolicy"),
                external_policy,
                &["Cluster", "Local"],
                errs,
            );
        } else {
            errs.invalid(
                "spec.externalTrafficPolicy",
                external_policy.clone(),
                "may only be set for externally-accessible services",
            );
        }
    }

    let health_check_port = spec["healthCheckNodePort"].as_int().unwrap_or(0);
    if health_check_port != 0 && crate::service_type::needs_health_check_node_port(spec) {
        validate_port_number(
            format_args!("spec.healthCheckNodePort"),
            &spec["healthCheckNodePort"],
            errs,
        );
    } else if health_check_port != 0 {
        let detail =
            "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        errs.invalid("spec.healthCheckNodePort", health_check_port, detail);
    }

    validate_optional_enum(
        format_args!("spec.internalTrafficPolicy"),
        &spec["internalTrafficPolicy"],
        &["Cluster", "Local"],
        errs,
    );

    let distributions = ["PreferClose", "PreferSameZone", "PreferSameNode"];
    validate_optional_enum(
        format_args!("spec.trafficDistribution"),
        &spec["trafficDistribution"],
        &distributions,
        errs,
    );
}

fn validate_service_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let new_spec = &new["spec"];
    let old_spec = &old["spec"];
    let immutable_message = "may not change once set";

    if new_spec["type"].text() != "ExternalName" && old_spec["type"].text() != "ExternalName" {
        validate_cluster_ip_update(new_spec, old_spec, errs);
    }

    let both_lb =
        new_spec["type"].text() == "LoadBalancer" && old_spec["type"].text() == "LoadBalancer";
    if both_lb && new_spec["loadBalancerClass"] != old_spec["loadBalancerClass"] {
        errs.invalid(
            "spec.loadBalancerClass",
            new_spec["loadBalancerClass"].clone(),
            immutable_message,
        );
    }

    let needs_health_check = crate::service_type::needs_health_check_node_port;
    if needs_health_check(new_spec)
        && needs_health_check(old_spec)
        && new_spec["healthCheckNodePort"] != old_spec["healthCheckNodePort"]
    {
        errs.forbidden("spec.healthCheckNodePort", crate::validation::FIELD_IMMUTABLE);
    }
}

/// Validates changes to `clusterIPs` and `ipFamilies`. A secondary entry may be added or removed,
/// but existing entries are immutable.
fn validate_cluster_ip_update(new_spec: &Value, old_spec: &Value, errs: &mut FieldErrors) {
    let immutable_message = "may not change once set";
    let headless = |spec: &Value| spec["clusterIP"].text() == "None";
    let is_single_stack = new_spec["ipFamilyPolicy"].text() == "SingleStack";

    let lists = [
        ("clusterIPs", "secondary clusterIP", "primary clusterIP"),
        ("ipFamilies", "secondary ipFamily", "primary ipFamily"),
    ];

    for (key, secondary_label, primary_label) in lists {
        let skip = if key == "clusterIPs" {
            headless(new_spec) && headless(old_spec)
        } else {
            headless(new_spec) || headless(old_spec)
        };

        if skip {
            continue;
        }

        let new = new_spec[key].items();
        let old = old_spec[key].items();
        let field_path = format_args!("spec.{key}[0]");

        if new.is_empty() && !old.is_empty() {
            errs.invalid(
                field_path,
                new_spec[key].clone(),
                format!("{primary_label} can not be unset"),
            );
        } else if new.len() == old.len() {
            for (i, _) in new.iter().zip(old).enumerate().filter(|(_, (a, b))| a != b) {
                let i = if key == "clusterIPs" { i } else { 0 };
                let field_path = format_args!("spec.{key}[{i}]");
                errs.invalid(field_path, new_spec[key].clone(), immutable_message);
            }
        } else if !old.is_empty() && new[0] != old[0] {
            errs.invalid(field_path, new_spec[key].clone(), immutable_message);
        }

        if new.len() == 1 && old.len() == 2 && !is_single_stack {
            let detail =
                format!("must be set to 'SingleStack' when releasing the {secondary_label}");
            errs.invalid("spec.ipFamilyPolicy", new_spec["ipFamilyPolicy"].clone(), detail);
        }
    }
}
