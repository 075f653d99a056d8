//! Validation of ServiceCIDRs and IPAddresses.
//!
//! Upstream: `pkg/apis/networking/validation`.

use crate::validation::{FIELD_IMMUTABLE, add_invalid, ip};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use apimachinery::{meta, names};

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
        let text = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and \
            2001:db8::/64";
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

    let n = meta::name(new);
    if old.is_none()
        && !n.is_empty()
        && let Some(ip) = ip::validate_ip(format_args!("metadata.name"), n, errs)
    {
        ip::validate_canonical(format_args!("metadata.name"), n, ip.to_string(), errs);
    }

    validate_parent_reference(parent, errs);
    if old.is_some_and(|old| old["spec"]["parentRef"] != *parent) {
        errs.invalid(
            "spec.parentRef",
            crate::go_format::to_go_field_names(parent),
            FIELD_IMMUTABLE,
        );
    }
}

fn validate_parent_reference(parent: &Value, errs: &mut FieldErrors) {
    if parent.is_null() {
        errs.required("spec.parentRef", "");
        return;
    }

    if let Some(group) = parent["group"].as_str().filter(|group| !group.is_empty()) {
        add_invalid(
            format_args!("spec.parentRef.group"),
            group,
            names::validate_dns_subdomain(group),
            errs,
        );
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
}
