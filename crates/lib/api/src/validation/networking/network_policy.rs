//! Validation of NetworkPolicies.
//!
//! Upstream: `pkg/apis/networking/validation`.

use crate::validation::{
    FieldPath, ip, validate_enum, validate_label_selector, validate_optional_enum,
    validate_port_num_or_name,
};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;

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
        let detail = "may not specify more than two policyTypes";
        errs.invalid("spec.policyTypes", spec["policyTypes"].clone(), detail);
        return;
    }

    for (i, t) in types.iter().enumerate() {
        validate_enum(format_args!("spec.policyTypes[{i}]"), t, &["Ingress", "Egress"], errs);
    }
}

fn validate_network_policy_port(field_path: FieldPath<'_>, port: &Value, errs: &mut FieldErrors) {
    let supported = ["TCP", "UDP", "SCTP"];
    validate_optional_enum(
        format_args!("{field_path}.protocol"),
        &port["protocol"],
        &supported,
        errs,
    );

    if port.has("port") {
        validate_port_num_or_name(format_args!("{field_path}.port"), &port["port"], errs);
        if let (Some(end), Some(start)) = (port["endPort"].as_int(), port["port"].as_int()) {
            if end < start {
                let detail = "must be greater than or equal to `port`";
                errs.invalid(format!("{field_path}.endPort"), start, detail);
            }
            crate::validation::validate_port_number(
                format_args!("{field_path}.endPort"),
                &port["endPort"],
                errs,
            );
        } else if port.has("endPort") {
            let detail = "may not be specified when `port` is non-numeric";
            errs.invalid(format!("{field_path}.endPort"), port["endPort"].clone(), detail);
        }
    } else if port.has("endPort") {
        let detail = "may not be specified when `port` is not specified";
        errs.invalid(format!("{field_path}.endPort"), port["endPort"].clone(), detail);
    }
}

fn validate_network_policy_peer(field_path: FieldPath<'_>, peer: &Value, errs: &mut FieldErrors) {
    let selectors = ["podSelector", "namespaceSelector"];
    let selector_count = selectors.iter().filter(|k| peer.has(k)).count();
    for key in selectors {
        validate_label_selector(format_args!("{field_path}.{key}"), &peer[key], errs);
    }

    let block = &peer["ipBlock"];
    if block.is_null() {
        if selector_count == 0 {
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

    if selector_count > 0 {
        errs.forbidden(field_path, "may not specify both ipBlock and another peer");
    }
}
