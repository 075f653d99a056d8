//! Validation of EndpointSlices.
//!
//! Upstream: `pkg/apis/discovery/validation`.

use crate::validation::validate_immutable;
use crate::validation::{FieldPath, add_invalid, ip, validate_required_enum};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;
use std::collections::BTreeSet;

/// Validates an EndpointSlice.
pub fn validate_endpoint_slice(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let address_type = new["addressType"].text();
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
            _ => endpoints.iter().enumerate().for_each(|(i, endpoint)| {
                validate_endpoint(format_args!("endpoints[{i}]"), endpoint, address_type, errs);
            }),
        }
    }

    validate_immutable(new, old, &["addressType"], errs);
}

fn validate_endpoint(
    field_path: FieldPath<'_>,
    endpoint: &Value,
    address_type: &str,
    errs: &mut FieldErrors,
) {
    let list = endpoint["addresses"].items();
    let field = format_args!("{field_path}.addresses");
    match list.len() {
        0 => errs.required(field, "must contain at least 1 address"),
        n @ 101.. => errs.too_many(field, n, 100),
        _ => {}
    }

    for (j, a) in list.iter().enumerate() {
        let field_path = format_args!("{field}[{j}]");
        match address_type {
            "IPv4" | "IPv6" => {
                let Some(ip) = ip::validate_ip(field_path, a.text(), errs) else { continue };
                if ip.is_ipv4() != (address_type == "IPv4") {
                    errs.invalid(field, a.clone(), format!("must be an {address_type} address"));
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

    if let Some(node) = endpoint["nodeName"].as_str() {
        add_invalid(
            format_args!("{field_path}.nodeName"),
            node,
            names::validate_dns_subdomain(node),
            errs,
        );
    }

    let topology = &endpoint["deprecatedTopology"];
    let field = format_args!("{field_path}.deprecatedTopology");
    if topology.members().count() > 16 {
        errs.too_many(field, topology.members().count(), 16);
    }

    super::validate_labels(field, topology, errs);
    if let Some(host) = endpoint["hostname"].as_str() {
        add_invalid(
            format_args!("{field_path}.hostname"),
            host,
            names::validate_dns_label(host),
            errs,
        );
    }

    validate_topology_hints(format_args!("{field_path}.hints"), &endpoint["hints"], errs);
}

fn validate_endpoint_slice_ports(ports: &Value, errs: &mut FieldErrors) {
    let ports = ports.items();
    if ports.len() > 20_000 {
        return errs.too_many("ports", ports.len(), 20_000);
    }

    let mut names = BTreeSet::new();
    for (i, p) in ports.iter().enumerate() {
        let field_path = format_args!("ports[{i}]");

        let n = p["name"].text();
        if !n.is_empty() {
            add_invalid(format_args!("{field_path}.name"), n, names::validate_dns_label(n), errs);
        }

        if !names.insert(n) {
            errs.duplicate(format!("{field_path}.name"), n);
        }

        validate_required_enum(
            format_args!("{field_path}.protocol"),
            &p["protocol"],
            &["SCTP", "TCP", "UDP"],
            errs,
        );

        if let Some(protocol) = p["appProtocol"].as_str() {
            let messages = names::validate_qualified_name(protocol);
            add_invalid(format_args!("{field_path}.appProtocol"), protocol, messages, errs);
        }
    }
}

/// Validates a fully qualified domain name.
fn validate_fqdn(field_path: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    let without_dot = text.strip_suffix('.').unwrap_or(text);
    let messages = names::validate_dns_subdomain(without_dot);
    if messages.is_empty() && !without_dot.contains('.') {
        let detail = "should be a domain with at least two segments separated by dots";
        errs.invalid(field_path, text, detail);
    }

    add_invalid(field_path, text, messages, errs);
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

            let messages = if list == "forZones" {
                names::validate_label_value(n)
            } else {
                names::validate_dns_subdomain(n)
            };
            add_invalid(field, n, messages, errs);
        }
    }
}
