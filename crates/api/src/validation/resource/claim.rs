//! Rules of claims on devices and of their classes; [`super::device_slice`] has those of the devices themselves.

use std::collections::HashSet;

use crate::validation::core::affinity::node_selector;
use crate::validation::core::resources::is_extended;
use crate::validation::core::volumes::csi_name;
use crate::validation::{At, IMMUTABLE, internal, one_of, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

/// Requests of a claim; also selectors, constraints and configurations, each.
const LIST_MAX: usize = 32;
const ALTERNATIVES_MAX: usize = 8;
const CONSUMERS_MAX: usize = 256;
/// An expression, or what a driver is told.
const TEXT_BYTES_MAX: usize = 10 * 1024;
const POOL_NAME_BYTES_MAX: usize = 253;
const IDENTIFIER_BYTES_MAX: usize = 32;
/// What a driver may say of a device.
const CONDITIONS_MAX: usize = 8;
const IPS_MAX: usize = 16;
const INTERFACE_BYTES_MAX: usize = 256;
const HARDWARE_ADDRESS_BYTES_MAX: usize = 128;
/// Conditions under which a device is ready, and those under which it never will be, each.
const BINDING_MAX: usize = 4;
pub(crate) const TAINT_EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

/// ResourceClaim.
pub fn claim(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    match old {
        Some(old) => fixed_spec(new, old, errs),
        None => claim_devices(format_args!("spec.devices"), &new["spec"]["devices"], errs),
    }
}

/// ResourceClaimTemplate.
pub fn claim_template(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    match old {
        Some(old) => fixed_spec(new, old, errs),
        None => {
            crate::validation::meta::of_template(
                format_args!("spec.metadata"),
                &new["spec"]["metadata"],
                errs,
            );
            claim_devices(format_args!("spec.spec.devices"), &new["spec"]["spec"]["devices"], errs);
        }
    }
}

fn fixed_spec(new: &Value, old: &Value, errs: &mut FieldErrors) {
    if old["spec"] != new["spec"] {
        errs.invalid("spec", internal(&new["spec"]), IMMUTABLE);
    }
}

/// What happened to a claim, and what drivers say of its devices.
pub fn claim_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let (status, before) = (&new["status"], old.map_or(&Value::Null, |old| &old["status"]));
    let consumer = |at: At<'_>, by: &Value, errs: &mut FieldErrors| {
        for key in ["resource", "name", "uid"].iter().filter(|key| by[**key].text().is_empty()) {
            errs.required(format_args!("{at}.{key}"), "");
        }
    };
    let reserved = &status["reservedFor"];
    set(format_args!("status.reservedFor"), reserved, CONSUMERS_MAX, "uid", errs, consumer);
    let results = status["allocation"]["devices"]["results"].items();
    let allocated: HashSet<[&str; 4]> = results.iter().map(full_id).collect();
    let mut told = HashSet::new();
    for (i, device) in status["devices"].items().iter().enumerate() {
        let at = format_args!("status.devices[{i}]");
        device_status(at, device, errs);
        let id = full_id(device);
        let text = || id.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/");
        if !allocated.contains(&id) {
            errs.invalid(at, text(), "must be an allocated device in the claim");
        }
        if !told.insert(id) {
            errs.duplicate(at, text());
        }
    }
    if !reserved.is_empty() && status["allocation"].is_null() {
        errs.forbidden("status.reservedFor", "may not be specified when `allocated` is not set");
    } else if !new["metadata"]["deletionTimestamp"].is_null()
        && reserved.items().iter().any(|by| !before["reservedFor"].items().contains(by))
    {
        let text = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errs.forbidden("status.reservedFor", text);
    }
    match (before["allocation"].is_null(), status["allocation"].is_null()) {
        (false, false) if before["allocation"] != status["allocation"] => {
            errs.invalid("status.allocation", internal(&status["allocation"]), IMMUTABLE);
        }
        (true, false) => allocation(new, errs),
        _ => {}
    }
}

/// A device and which share of it, if it is shared.
fn full_id(v: &Value) -> [&str; 4] {
    ["driver", "pool", "device", "shareID"].map(|key| v[key].text())
}

/// What its driver says of an allocated device.
fn device_status(at: At<'_>, told: &Value, errs: &mut FieldErrors) {
    device_id(at, told, errs);
    let (here, conditions) = (format_args!("{at}.conditions"), &told["conditions"]);
    if conditions.items().len() > CONDITIONS_MAX {
        errs.too_many(here, conditions.items().len(), CONDITIONS_MAX);
    }
    crate::validation::meta::conditions(here, conditions, errs);
    if !told["data"].is_null() {
        parameters(format_args!("{at}.data"), &told["data"], errs);
    }
    let (at, network) = (format_args!("{at}.networkData"), &told["networkData"]);
    for (key, max) in
        [("interfaceName", INTERFACE_BYTES_MAX), ("hardwareAddress", HARDWARE_ADDRESS_BYTES_MAX)]
    {
        if network[key].text().len() > max {
            errs.too_long(format_args!("{at}.{key}"), max);
        }
    }
    set(format_args!("{at}.ips"), &network["ips"], IPS_MAX, "", errs, |at, ip, errs| {
        crate::validation::ip::interface(at, ip.text(), errs);
    });
}

fn allocation(claim: &Value, errs: &mut FieldErrors) {
    let (known, given) = (request_names(&claim["spec"]["devices"]), &claim["status"]["allocation"]);
    let at = format_args!("status.allocation.devices");
    let result = |at: At<'_>, result: &Value, errs: &mut FieldErrors| {
        request_named(format_args!("{at}.request"), &result["request"], &known, errs);
        device_id(at, result, errs);
        binding_conditions(at, result, errs);
        let tolerations = (format_args!("{at}.tolerations"), &result["tolerations"]);
        items(tolerations.0, tolerations.1, usize::MAX, errs, toleration);
    };
    let devices = &given["devices"];
    items(format_args!("{at}.results"), &devices["results"], LIST_MAX, errs, result);
    items(format_args!("{at}.config"), &devices["config"], 2 * LIST_MAX, errs, |at, one, errs| {
        one_of(format_args!("{at}.source"), &one["source"], &["FromClaim", "FromClass"], errs);
        configuration(at, one, &known, errs);
    });
    if !given["nodeSelector"].is_null() {
        node_selector(format_args!("status.allocation.nodeSelector"), &given["nodeSelector"], errs);
    }
}

/// DeviceClass.
pub fn class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    // What is stored was good when it was written.
    let changed = |key: &str| old.is_none_or(|old| old["spec"][key] != spec[key]);
    if changed("selectors") {
        selectors(format_args!("spec.selectors"), &spec["selectors"], errs);
    }
    if changed("config") {
        items(format_args!("spec.config"), &spec["config"], LIST_MAX, errs, opaque);
    }
    let name = &spec["extendedResourceName"];
    let extended = name.text().contains('/') && is_extended(name.text());
    if !extended && !name.is_null() {
        let text = "must be a valid extended resource name";
        errs.invalid("spec.extendedResourceName", name.clone(), text);
    }
}

/// Names of requests, and of alternatives below them as `request/alternative`.
fn request_names(devices: &Value) -> Vec<String> {
    let names = devices["requests"].items().iter().flat_map(|request| {
        let name = request["name"].text();
        let below = request["firstAvailable"].items().iter();
        let below = below.map(move |sub| format!("{name}/{}", sub["name"].text()));
        std::iter::once(name.to_owned()).chain(below)
    });
    names.collect()
}

/// Something that is about a request names it.
fn request_named(at: At<'_>, name: &Value, known: &[String], errs: &mut FieldErrors) {
    for part in name.text().split('/').filter(|_| name.text().matches('/').count() < 2) {
        reasons(at, part, names::dns_label(part), errs);
    }
    if !known.iter().any(|known| known == name.text()) {
        let text = "must be the name of a request in the claim or the name of a request and a subrequest \
                    separated by '/'";
        errs.invalid(at, name.clone(), text);
    }
}

/// Each item of a list that is not too long; false if it is.
pub(crate) fn items(
    at: At<'_>,
    list: &Value,
    max: usize,
    errs: &mut FieldErrors,
    check: impl Fn(At<'_>, &Value, &mut FieldErrors),
) -> bool {
    let list = list.items();
    if list.len() > max {
        errs.too_many(at, list.len(), max);
        return false;
    }
    for (i, item) in list.iter().enumerate() {
        check(format_args!("{at}[{i}]"), item, errs);
    }
    true
}

/// The same for a list where nothing stands twice; `key` is what tells items apart, or empty.
pub(crate) fn set(
    at: At<'_>,
    list: &Value,
    max: usize,
    key: &str,
    errs: &mut FieldErrors,
    check: impl Fn(At<'_>, &Value, &mut FieldErrors),
) {
    if !items(at, list, max, errs, check) {
        return;
    }
    let mut seen = HashSet::new();
    for (i, item) in list.items().iter().enumerate() {
        let name = if key.is_empty() { item } else { &item[key] };
        if !seen.insert(name.text()) {
            errs.duplicate(format_args!("{at}[{i}]"), name.clone());
        }
    }
}

fn claim_devices(at: At<'_>, devices: &Value, errs: &mut FieldErrors) {
    let known = request_names(devices);
    set(format_args!("{at}.requests"), &devices["requests"], LIST_MAX, "name", errs, request);
    let constraint = |at: At<'_>, one: &Value, errs: &mut FieldErrors| {
        let named = |at: At<'_>, name: &Value, errs: &mut FieldErrors| {
            request_named(at, name, &known, errs)
        };
        set(format_args!("{at}.requests"), &one["requests"], LIST_MAX, "", errs, named);
        let attributes = ["matchAttribute", "distinctAttribute"];
        let Some(key) = attributes.into_iter().find(|key| !one[*key].is_null()) else {
            let text = r#"exactly one of "matchAttribute" or "distinctAttribute" is required, but multiple fields are set"#;
            return errs.required(at, text);
        };
        let (at, attribute) = (format_args!("{at}.{key}"), one[key].text());
        qualified(at, attribute, errs);
        if !attribute.contains('/') {
            let text = "a fully qualified name must be a domain and a name separated by a slash";
            errs.invalid(at, attribute, text);
        }
    };
    items(format_args!("{at}.constraints"), &devices["constraints"], LIST_MAX, errs, constraint);
    let config =
        |at: At<'_>, one: &Value, errs: &mut FieldErrors| configuration(at, one, &known, errs);
    items(format_args!("{at}.config"), &devices["config"], LIST_MAX, errs, config);
}

fn request(at: At<'_>, request: &Value, errs: &mut FieldErrors) {
    let n = request["name"].text();
    reasons(format_args!("{at}.name"), n, names::dns_label(n), errs);
    let exactly = &request["exactly"];
    match (exactly.is_null(), request["firstAvailable"].is_empty()) {
        (true, true) => {
            errs.required(at, "exactly one of `exactly` or `firstAvailable` is required");
        }
        (false, false) => errs.invalid(
            at,
            internal(request),
            "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set",
        ),
        (false, true) => wanted(format_args!("{at}.exactly"), exactly, errs),
        (true, false) => {
            let (at, list) = (format_args!("{at}.firstAvailable"), &request["firstAvailable"]);
            set(at, list, ALTERNATIVES_MAX, "name", errs, |at, sub, errs| {
                let n = sub["name"].text();
                reasons(format_args!("{at}.name"), n, names::dns_label(n), errs);
                wanted(at, sub, errs);
            });
        }
    }
}

fn wanted(at: At<'_>, request: &Value, errs: &mut FieldErrors) {
    match request["deviceClassName"].text() {
        "" => errs.required(format!("{at}.deviceClassName"), ""),
        n => reasons(format_args!("{at}.deviceClassName"), n, names::dns_subdomain(n), errs),
    }
    selectors(format_args!("{at}.selectors"), &request["selectors"], errs);
    let count = &request["count"];
    let field = format_args!("{at}.count");
    match request["allocationMode"].text() {
        "All" if count.as_int().unwrap_or(0) != 0 => {
            errs.invalid(
                field,
                count.clone(),
                "must not be specified when allocationMode is 'All'",
            );
        }
        "ExactCount" if count.as_int().unwrap_or(0) <= 0 => {
            errs.invalid(field, count.clone(), "must be greater than zero");
        }
        "All" | "ExactCount" => {}
        other => errs.not_supported(format!("{at}.allocationMode"), other, &["All", "ExactCount"]),
    }
    let (at, list) = (format_args!("{at}.tolerations"), &request["tolerations"]);
    items(at, list, usize::MAX, errs, toleration);
}

fn selectors(at: At<'_>, list: &Value, errs: &mut FieldErrors) {
    items(at, list, LIST_MAX, errs, |at, selector, errs| {
        let expression = &selector["cel"]["expression"];
        if selector["cel"].is_null() {
            errs.required(format_args!("{at}.cel"), "");
        } else if expression.text().len() > TEXT_BYTES_MAX {
            errs.too_long(format_args!("{at}.cel.expression"), TEXT_BYTES_MAX);
        } else {
            let at = format_args!("{at}.cel.expression");
            crate::validation::admissionregistration::policy::expression(
                at,
                (expression, ""),
                &["device"],
                errs,
            );
        }
    });
}

fn toleration(at: At<'_>, t: &Value, errs: &mut FieldErrors) {
    let (key, value) = (t["key"].text(), t["value"].text());
    if !key.is_empty() {
        reasons(format_args!("{at}.key"), key, names::qualified(key), errs);
    }
    match t["operator"].text() {
        "Exists" if !value.is_empty() => {
            errs.invalid(format_args!("{at}.value"), value, "must be empty for operator `Exists`");
        }
        "Exists" => {}
        "Equal" => reasons(format_args!("{at}.value"), value, names::label_value(value), errs),
        _ => one_of(format_args!("{at}.operator"), &t["operator"], &["Equal", "Exists"], errs),
    }
    if !t["effect"].text().is_empty() {
        one_of(format_args!("{at}.effect"), &t["effect"], &TAINT_EFFECTS, errs);
    }
}

/// What drivers are told about some requests of a claim.
fn configuration(at: At<'_>, one: &Value, known: &[String], errs: &mut FieldErrors) {
    let named =
        |at: At<'_>, name: &Value, errs: &mut FieldErrors| request_named(at, name, known, errs);
    set(format_args!("{at}.requests"), &one["requests"], LIST_MAX, "", errs, named);
    opaque(at, one, errs);
}

fn opaque(at: At<'_>, config: &Value, errs: &mut FieldErrors) {
    let (at, opaque) = (format_args!("{at}.opaque"), &config["opaque"]);
    if opaque.is_null() {
        return errs.required(at, "");
    }
    driver(format_args!("{at}.driver"), &opaque["driver"], errs);
    parameters(format_args!("{at}.parameters"), &opaque["parameters"], errs);
}

/// What only a driver understands.
fn parameters(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    match v.opened() {
        Value::Null => errs.required(at, ""),
        Value::Object(_) if v.to_string().len() > TEXT_BYTES_MAX => {
            errs.too_long(at, TEXT_BYTES_MAX)
        }
        Value::Object(_) => {}
        _ => errs.invalid(at, "<value omitted>", "must be a valid JSON object"),
    }
}

pub(crate) fn driver(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    match v.text() {
        "" => errs.required(at, ""),
        text => csi_name(at, text, errs),
    }
}

/// Which device it is: its driver, the pool and its name there.
fn device_id(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    driver(format_args!("{at}.driver"), &v["driver"], errs);
    pool_name(format_args!("{at}.pool"), v["pool"].text(), errs);
    let device = v["device"].text();
    reasons(format_args!("{at}.device"), device, names::dns_label(device), errs);
    if let Some(share) = v["shareID"].as_str() {
        reasons(format_args!("{at}.shareID"), share, names::uuid(share), errs);
    }
}

/// What has to be true, and what must not become true, before pods that use a device may run.
pub(crate) fn binding_conditions(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let keys = ["bindingConditions", "bindingFailureConditions"];
    let (good, bad) = (&v[keys[0]], &v[keys[1]]);
    for key in keys {
        set(format_args!("{at}.{key}"), &v[key], BINDING_MAX, "", errs, |at, kind, errs| {
            reasons(at, kind.text(), names::qualified(kind.text()), errs);
        });
    }
    for (i, both) in bad.items().iter().take(BINDING_MAX).enumerate() {
        if good.items().iter().take(BINDING_MAX).any(|one| one == both) {
            let text = "bindingFailureConditions must not overlap with bindingConditions";
            errs.invalid(format_args!("{at}.{}[{i}]", keys[1]), both.clone(), text);
        }
    }
    for (missing, other) in [(keys[0], keys[1]), (keys[1], keys[0])] {
        if v[missing].is_empty() && !v[other].is_empty() {
            let text = format!("{missing} are required to use {other}");
            errs.invalid(format_args!("{at}.{missing}"), Value::Null, text);
        }
    }
}

pub(crate) fn pool_name(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    if text.is_empty() {
        return errs.required(at, "");
    }
    if text.len() > POOL_NAME_BYTES_MAX {
        errs.too_long(at, POOL_NAME_BYTES_MAX);
    }
    text.split('/').for_each(|part| reasons(at, part, names::dns_subdomain(part), errs));
}

/// The name of an attribute or a capacity, with or without a domain.
pub(crate) fn qualified(at: At<'_>, text: &str, errs: &mut FieldErrors) {
    let name = match text.split_once('/') {
        // Upstream lets these pass.
        Some((_, rest)) if rest.contains('/') => return,
        Some((domain, name)) => {
            match domain {
                "" => errs.invalid(at, "", "the domain must not be empty"),
                _ => csi_name(at, domain, errs),
            }
            if name.is_empty() {
                return errs.invalid(at, "", "the name must not be empty");
            }
            name
        }
        None => text,
    };
    if name.len() > IDENTIFIER_BYTES_MAX {
        errs.too_long(at, IDENTIFIER_BYTES_MAX);
    }
    reasons(at, name, names::identifier(name), errs);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_names_what_it_wants() {
        let check = |devices: Value| {
            let mut claim_object = Value::object();
            claim_object.set_at(&["spec", "devices"], devices);
            let mut errs = FieldErrors::new();
            claim(&claim_object, None, &mut errs);
            errs.iter().map(|e| e.field.clone()).collect::<Vec<_>>()
        };
        let exactly = apimachinery::json!({"deviceClassName": "c", "allocationMode": "ExactCount", "count": 1});
        let mut good = apimachinery::json!({"requests": [{"name": "r"}],
            "constraints": [{"requests": ["r"], "matchAttribute": "d/a"}]});
        if let Some(requests) = good.get_mut("requests") {
            requests.items_mut()[0].set("exactly", exactly);
        }
        assert!(check(good).is_empty());
        let bad = apimachinery::json!({"requests": [{"name": "r"}],
            "constraints": [{"requests": ["x"], "matchAttribute": "a"}]});
        assert_eq!(
            check(bad),
            [
                "spec.devices.requests[0]",
                "spec.devices.constraints[0].requests[0]",
                "spec.devices.constraints[0].matchAttribute"
            ]
        );
    }

    #[test]
    fn drivers_speak_of_devices_that_the_claim_has() {
        let check = |devices: Value| {
            let result =
                apimachinery::json!({"request": "r", "driver": "d.io", "pool": "p", "device": "a"});
            let mut claim =
                apimachinery::json!({"spec": {"devices": {"requests": [{"name": "r"}]}}});
            claim
                .set_at(&["status", "allocation", "devices", "results"], Value::from(vec![result]));
            claim.set_at(&["status", "devices"], devices);
            let mut errs = FieldErrors::new();
            claim_status(&claim, None, &mut errs);
            errs.iter().map(|e| e.field.clone()).collect::<Vec<_>>()
        };
        let good = apimachinery::json!([{"driver": "d.io", "pool": "p", "device": "a",
            "networkData": {"ips": ["10.9.8.7/24", "2001:db8::1/64"]},
            "conditions": [{"type": "Ready", "status": "True", "reason": "Set_up", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}]);
        assert!(check(good).is_empty());
        let bad = apimachinery::json!([{"driver": "d.io", "pool": "p", "device": "a",
            "networkData": {"ips": ["010.9.8.7/24", "10.9.8.7"]},
            "conditions": [{"type": "Ready", "status": "yes", "reason": "Set up"}]},
            {"driver": "d.io", "pool": "p", "device": "a", "shareID": "1"},
            {"driver": "d.io", "pool": "p", "device": "a"}]);
        assert_eq!(
            check(bad),
            [
                "[0].conditions[0].status",
                "[0].conditions[0].lastTransitionTime",
                "[0].conditions[0].reason",
                "[0].networkData.ips[0]",
                "[0].networkData.ips[1]",
                "[1].shareID",
                "[1]",
                "[2]",
            ]
            .map(|field| format!("status.devices{field}"))
        );
    }
}
