//! Validation of ResourceClaim, ResourceClaimTemplate and DeviceClass (Dynamic Resource
//! Allocation).
//!
//! Upstream: `pkg/apis/resource/validation`.

use std::collections::HashSet;

use crate::go_format::to_go_field_names;
use crate::validation::core::resources::is_extended_resource;
use crate::validation::core::volumes::validate_csi_name;
use crate::validation::{FIELD_IMMUTABLE, FieldPath, add_invalid, validate_required_enum};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;
use component_helpers::node_affinity::validate_node_selector;

/// Maximum number of requests, selectors, constraints or configurations.
const MAX_LIST_ITEMS: usize = 32;
const MAX_SUBREQUESTS: usize = 8;
const MAX_RESERVED_FOR: usize = 256;

/// Maximum size of a CEL expression or of opaque driver parameters.
const MAX_TEXT_BYTES: usize = 10 * 1024;
const MAX_POOL_NAME_BYTES: usize = 253;
const MAX_IDENTIFIER_BYTES: usize = 32;

/// Maximum number of conditions in a device status.
const MAX_CONDITIONS: usize = 8;
const MAX_IPS: usize = 16;
const MAX_INTERFACE_NAME_BYTES: usize = 256;
const MAX_HARDWARE_ADDRESS_BYTES: usize = 128;

/// Maximum number of binding conditions, and of binding failure conditions.
const MAX_BINDING_CONDITIONS: usize = 4;
pub(crate) const TAINT_EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

/// Validates a ResourceClaim.
pub fn validate_resource_claim(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    match old {
        Some(old) => validate_spec_immutable(new, old, errs),
        None => validate_device_claim(format_args!("spec.devices"), &new["spec"]["devices"], errs),
    }
}

/// Validates a ResourceClaimTemplate.
pub fn validate_resource_claim_template(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if old.is_none_or(|old| old["spec"] != *spec) {
        crate::validation::meta::validate_template_meta(
            format_args!("spec.metadata"),
            &spec["metadata"],
            errs,
        );
        validate_device_claim(format_args!("spec.spec.devices"), &spec["spec"]["devices"], errs);
    }

    if let Some(old) = old {
        validate_spec_immutable(new, old, errs);
    }
}

fn validate_spec_immutable(new: &Value, old: &Value, errs: &mut FieldErrors) {
    if old["spec"] != new["spec"] {
        errs.invalid("spec", to_go_field_names(&new["spec"]), FIELD_IMMUTABLE);
    }
}

/// Validates the status of a ResourceClaim: allocation, reservations and device statuses.
pub fn validate_resource_claim_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let old_status = old.map_or(&Value::Null, |old| &old["status"]);
    let status = &new["status"];
    let validate_consumer =
        |field_path: FieldPath<'_>, reference: &Value, errs: &mut FieldErrors| {
            for key in
                ["resource", "name", "uid"].iter().filter(|key| reference[**key].text().is_empty())
            {
                errs.required(format_args!("{field_path}.{key}"), "");
            }
        };

    let reserved = &status["reservedFor"];
    validate_set(
        format_args!("status.reservedFor"),
        reserved,
        MAX_RESERVED_FOR,
        "uid",
        errs,
        validate_consumer,
    );

    let results = status["allocation"]["devices"]["results"].items();
    let allocated: HashSet<[&str; 4]> = results.iter().map(device_key).collect();
    let mut reported = HashSet::new();

    for (i, device) in status["devices"].items().iter().enumerate() {
        let field_path = format_args!("status.devices[{i}]");
        validate_device_status(field_path, device, errs);

        let id = device_key(device);
        let display_id =
            || id.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/");
        if !allocated.contains(&id) {
            let [driver, pool, device, share] = id;
            let shown = apimachinery::json!({"Driver": driver, "Pool": pool, "Device": device, "ShareID": share});
            errs.invalid(field_path, shown, "must be an allocated device in the claim");
        }
        if !reported.insert(id) {
            errs.duplicate(field_path, display_id());
        }
    }

    if !reserved.is_empty() && status["allocation"].is_null() {
        errs.forbidden("status.reservedFor", "may not be specified when `allocated` is not set");
    } else if !new["metadata"]["deletionTimestamp"].is_null()
        && reserved
            .items()
            .iter()
            .any(|reference| !old_status["reservedFor"].items().contains(reference))
    {
        let display_id = "new entries may not be added while `deallocationRequested` or \
            `deletionTimestamp` are set";
        errs.forbidden("status.reservedFor", display_id);
    }

    match (old_status["allocation"].is_null(), status["allocation"].is_null()) {
        (false, false) if old_status["allocation"] != status["allocation"] => {
            errs.invalid(
                "status.allocation",
                to_go_field_names(&status["allocation"]),
                FIELD_IMMUTABLE,
            );
        }
        (true, false) => validate_allocation(new, errs),
        _ => {}
    }
}

/// Returns the driver, pool, device name and share ID that identify an allocated device.
fn device_key(v: &Value) -> [&str; 4] {
    ["driver", "pool", "device", "shareID"].map(|key| v[key].text())
}

/// Validates the status that a driver reports for an allocated device.
fn validate_device_status(field_path: FieldPath<'_>, status: &Value, errs: &mut FieldErrors) {
    validate_device_id(field_path, status, errs);
    let conditions_path = format_args!("{field_path}.conditions");
    let conditions = &status["conditions"];

    if conditions.items().len() > MAX_CONDITIONS {
        errs.too_many(conditions_path, conditions.items().len(), MAX_CONDITIONS);
    }

    crate::validation::meta::validate_conditions(conditions_path, conditions, errs);
    if !status["data"].is_null() {
        validate_opaque_parameters(format_args!("{field_path}.data"), &status["data"], errs);
    }

    let field_path = format_args!("{field_path}.networkData");
    let network = &status["networkData"];
    for (key, max) in [
        ("interfaceName", MAX_INTERFACE_NAME_BYTES),
        ("hardwareAddress", MAX_HARDWARE_ADDRESS_BYTES),
    ] {
        if network[key].text().len() > max {
            errs.too_long(format_args!("{field_path}.{key}"), max);
        }
    }

    validate_set(
        format_args!("{field_path}.ips"),
        &network["ips"],
        MAX_IPS,
        "",
        errs,
        |field_path, ip, errs| {
            crate::validation::ip::validate_interface_address(field_path, ip.text(), errs);
        },
    );
}

fn validate_allocation(claim: &Value, errs: &mut FieldErrors) {
    let requests = request_names(&claim["spec"]["devices"]);
    let allocated = &claim["status"]["allocation"];
    let field_path = format_args!("status.allocation.devices");

    let validate_result = |field_path: FieldPath<'_>,
                           validate_result: &Value,
                           errs: &mut FieldErrors| {
        validate_request_ref(
            format_args!("{field_path}.request"),
            &validate_result["request"],
            &requests,
            errs,
        );

        validate_device_id(field_path, validate_result, errs);
        validate_binding_conditions(field_path, validate_result, errs);

        let tolerations =
            (format_args!("{field_path}.tolerations"), &validate_result["tolerations"]);
        validate_list(tolerations.0, tolerations.1, usize::MAX, errs, validate_device_toleration);
    };

    let devices = &allocated["devices"];
    validate_list(
        format_args!("{field_path}.results"),
        &devices["results"],
        MAX_LIST_ITEMS,
        errs,
        validate_result,
    );

    validate_list(
        format_args!("{field_path}.config"),
        &devices["config"],
        2 * MAX_LIST_ITEMS,
        errs,
        |field_path, item, errs| {
            validate_required_enum(
                format_args!("{field_path}.source"),
                &item["source"],
                &["FromClaim", "FromClass"],
                errs,
            );

            validate_device_config(field_path, item, &requests, errs);
        },
    );

    if !allocated["nodeSelector"].is_null() {
        validate_node_selector(
            format_args!("status.allocation.nodeSelector"),
            &allocated["nodeSelector"],
            errs,
        );
    }
}

/// Validates a DeviceClass.
pub fn validate_device_class(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];

    // Unchanged fields were valid when they were stored.
    let changed = |key: &str| old.is_none_or(|old| old["spec"][key] != spec[key]);
    if changed("selectors") {
        validate_selectors(format_args!("spec.selectors"), &spec["selectors"], errs);
    }

    if changed("config") {
        validate_list(
            format_args!("spec.config"),
            &spec["config"],
            MAX_LIST_ITEMS,
            errs,
            validate_opaque_config,
        );
    }

    let name = &spec["extendedResourceName"];
    let is_extended = name.text().contains('/') && is_extended_resource(name.text());
    if !is_extended && !name.is_null() {
        let text = "must be a valid extended resource name";
        errs.invalid("spec.extendedResourceName", name.clone(), text);
    }
}

/// Returns the names of all requests, and of subrequests as `request/subrequest`.
fn request_names(devices: &Value) -> Vec<String> {
    let names = devices["requests"].items().iter().flat_map(|request| {
        let name = request["name"].text();
        let subrequests = request["firstAvailable"].items().iter();
        let subrequests =
            subrequests.map(move |subrequest| format!("{name}/{}", subrequest["name"].text()));
        std::iter::once(name.to_owned()).chain(subrequests)
    });
    names.collect()
}

/// Validates a reference to a request or subrequest of the claim.
fn validate_request_ref(
    field_path: FieldPath<'_>,
    name: &Value,
    requests: &[String],
    errs: &mut FieldErrors,
) {
    for part in name.text().split('/').filter(|_| name.text().matches('/').count() < 2) {
        add_invalid(field_path, part, names::validate_dns_label(part), errs);
    }

    if !requests.iter().any(|requests| requests == name.text()) {
        let text = "must be the name of a request in the claim or the name of a request and a subrequest \
                    separated by '/'";
        errs.invalid(field_path, name.clone(), text);
    }
}

/// Validates each item of a list. If the list is longer than `max`, reports only that and returns
/// `false`.
pub(crate) fn validate_list(
    field_path: FieldPath<'_>,
    list: &Value,
    max: usize,
    errs: &mut FieldErrors,
    check: impl Fn(FieldPath<'_>, &Value, &mut FieldErrors),
) -> bool {
    let list = list.items();
    if list.len() > max {
        errs.too_many(field_path, list.len(), max);
        return false;
    }

    for (i, item) in list.iter().enumerate() {
        check(format_args!("{field_path}[{i}]"), item, errs);
    }

    true
}

/// Like `validate_list`, and also rejects duplicates. Items are compared by their field `key`, or
/// by value if `key` is empty.
pub(crate) fn validate_set(
    field_path: FieldPath<'_>,
    list: &Value,
    max: usize,
    key: &str,
    errs: &mut FieldErrors,
    check: impl Fn(FieldPath<'_>, &Value, &mut FieldErrors),
) {
    if !validate_list(field_path, list, max, errs, check) {
        return;
    }

    let mut seen = HashSet::new();
    for (i, item) in list.items().iter().enumerate() {
        let name = if key.is_empty() { item } else { &item[key] };
        if !seen.insert(name.text()) {
            errs.duplicate(format_args!("{field_path}[{i}]"), name.clone());
        }
    }
}

fn validate_device_claim(field_path: FieldPath<'_>, devices: &Value, errs: &mut FieldErrors) {
    let requests = request_names(devices);
    validate_set(
        format_args!("{field_path}.requests"),
        &devices["requests"],
        MAX_LIST_ITEMS,
        "name",
        errs,
        validate_device_request,
    );

    let validate_constraint = |field_path: FieldPath<'_>, item: &Value, errs: &mut FieldErrors| {
        let validate_ref = |field_path: FieldPath<'_>, name: &Value, errs: &mut FieldErrors| {
            validate_request_ref(field_path, name, &requests, errs)
        };

        validate_set(
            format_args!("{field_path}.requests"),
            &item["requests"],
            MAX_LIST_ITEMS,
            "",
            errs,
            validate_ref,
        );

        let attributes = ["matchAttribute", "distinctAttribute"];
        let Some(key) = attributes.into_iter().find(|key| !item[*key].is_null()) else {
            let text = r#"exactly one of "matchAttribute" or "distinctAttribute" is required, but multiple fields are set"#;
            return errs.required(field_path, text);
        };

        let field_path = format_args!("{field_path}.{key}");
        let attribute = item[key].text();
        validate_attribute_name(field_path, attribute, errs);

        if !attribute.contains('/') {
            let text = "a fully qualified name must be a domain and a name separated by a slash";
            errs.invalid(field_path, attribute, text);
        }
    };

    validate_list(
        format_args!("{field_path}.constraints"),
        &devices["constraints"],
        MAX_LIST_ITEMS,
        errs,
        validate_constraint,
    );

    let validate_config = |field_path: FieldPath<'_>, item: &Value, errs: &mut FieldErrors| {
        validate_device_config(field_path, item, &requests, errs)
    };

    validate_list(
        format_args!("{field_path}.config"),
        &devices["config"],
        MAX_LIST_ITEMS,
        errs,
        validate_config,
    );
}

fn validate_device_request(field_path: FieldPath<'_>, request: &Value, errs: &mut FieldErrors) {
    let n = request["name"].text();
    add_invalid(format_args!("{field_path}.name"), n, names::validate_dns_label(n), errs);

    let exactly = &request["exactly"];
    match (exactly.is_null(), request["firstAvailable"].is_empty()) {
        (true, true) => {
            errs.required(field_path, "exactly one of `exactly` or `firstAvailable` is required");
        }
        (false, false) => errs.invalid(
            field_path,
            Value::Null,
            "exactly one of `exactly` or `firstAvailable` is required, but multiple fields are set",
        ),
        (false, true) => {
            validate_exact_request(format_args!("{field_path}.exactly"), exactly, errs)
        }
        (true, false) => {
            let field_path = format_args!("{field_path}.firstAvailable");
            let list = &request["firstAvailable"];
            validate_set(
                field_path,
                list,
                MAX_SUBREQUESTS,
                "name",
                errs,
                |field_path, subrequest, errs| {
                    let n = subrequest["name"].text();
                    add_invalid(
                        format_args!("{field_path}.name"),
                        n,
                        names::validate_dns_label(n),
                        errs,
                    );

                    validate_exact_request(field_path, subrequest, errs);
                },
            );
        }
    }
}

fn validate_exact_request(field_path: FieldPath<'_>, request: &Value, errs: &mut FieldErrors) {
    match request["deviceClassName"].text() {
        "" => errs.required(format!("{field_path}.deviceClassName"), ""),
        n => add_invalid(
            format_args!("{field_path}.deviceClassName"),
            n,
            names::validate_dns_subdomain(n),
            errs,
        ),
    }

    validate_selectors(format_args!("{field_path}.selectors"), &request["selectors"], errs);
    let count = &request["count"];
    let field = format_args!("{field_path}.count");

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
        other => errs.not_supported(
            format!("{field_path}.allocationMode"),
            other,
            &["All", "ExactCount"],
        ),
    }

    let field_path = format_args!("{field_path}.tolerations");
    let list = &request["tolerations"];
    validate_list(field_path, list, usize::MAX, errs, validate_device_toleration);
}

fn validate_selectors(field_path: FieldPath<'_>, list: &Value, errs: &mut FieldErrors) {
    validate_list(field_path, list, MAX_LIST_ITEMS, errs, |field_path, selector, errs| {
        let expression = &selector["cel"]["expression"];
        if selector["cel"].is_null() {
            errs.required(format_args!("{field_path}.cel"), "");
        } else if expression.text().len() > MAX_TEXT_BYTES {
            errs.too_long(format_args!("{field_path}.cel.expression"), MAX_TEXT_BYTES);
        } else if let Err(error) = crate::expressions::device_selector::validate(expression.text())
        {
            error.report(format_args!("{field_path}.cel.expression"), expression.text(), errs);
        }
    });
}

fn validate_device_toleration(
    field_path: FieldPath<'_>,
    toleration: &Value,
    errs: &mut FieldErrors,
) {
    let key = toleration["key"].text();
    let value = toleration["value"].text();
    if !key.is_empty() {
        add_invalid(
            format_args!("{field_path}.key"),
            key,
            names::validate_qualified_name(key),
            errs,
        );
    }

    match toleration["operator"].text() {
        "Exists" if !value.is_empty() => {
            errs.invalid(
                format_args!("{field_path}.value"),
                value,
                "must be empty for operator `Exists`",
            );
        }
        "Exists" => {}
        "Equal" => add_invalid(
            format_args!("{field_path}.value"),
            value,
            names::validate_label_value(value),
            errs,
        ),
        _ => validate_required_enum(
            format_args!("{field_path}.operator"),
            &toleration["operator"],
            &["Equal", "Exists"],
            errs,
        ),
    }

    if !toleration["effect"].text().is_empty() {
        validate_required_enum(
            format_args!("{field_path}.effect"),
            &toleration["effect"],
            &TAINT_EFFECTS,
            errs,
        );
    }
}

/// Validates a device configuration and the requests that it applies to.
fn validate_device_config(
    field_path: FieldPath<'_>,
    item: &Value,
    requests: &[String],
    errs: &mut FieldErrors,
) {
    let validate_ref = |field_path: FieldPath<'_>, name: &Value, errs: &mut FieldErrors| {
        validate_request_ref(field_path, name, requests, errs)
    };

    validate_set(
        format_args!("{field_path}.requests"),
        &item["requests"],
        MAX_LIST_ITEMS,
        "",
        errs,
        validate_ref,
    );

    validate_opaque_config(field_path, item, errs);
}

fn validate_opaque_config(field_path: FieldPath<'_>, config: &Value, errs: &mut FieldErrors) {
    let field_path = format_args!("{field_path}.opaque");
    let opaque = &config["opaque"];
    if opaque.is_null() {
        return errs.required(field_path, "");
    }

    validate_driver_name(format_args!("{field_path}.driver"), &opaque["driver"], errs);
    validate_opaque_parameters(
        format_args!("{field_path}.parameters"),
        &opaque["parameters"],
        errs,
    );
}

/// Validates opaque driver parameters.
fn validate_opaque_parameters(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    match v.parsed() {
        Value::Null => errs.required(field_path, ""),
        Value::Object(_) if v.to_string().len() > MAX_TEXT_BYTES => {
            errs.too_long(field_path, MAX_TEXT_BYTES)
        }
        Value::Object(_) => {}
        _ => errs.invalid(field_path, "<value omitted>", "must be a valid JSON object"),
    }
}

pub(crate) fn validate_driver_name(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    match v.text() {
        "" => errs.required(field_path, ""),
        text => validate_csi_name(field_path, text, errs),
    }
}

/// Validates the driver, pool, device name and share ID of a device.
fn validate_device_id(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    validate_driver_name(format_args!("{field_path}.driver"), &v["driver"], errs);
    validate_pool_name(format_args!("{field_path}.pool"), v["pool"].text(), errs);

    let device = v["device"].text();
    add_invalid(
        format_args!("{field_path}.device"),
        device,
        names::validate_dns_label(device),
        errs,
    );

    if let Some(share) = v["shareID"].as_str() {
        add_invalid(format_args!("{field_path}.shareID"), share, names::validate_uuid(share), errs);
    }
}

/// Validates `bindingConditions` and `bindingFailureConditions`.
pub(crate) fn validate_binding_conditions(
    field_path: FieldPath<'_>,
    v: &Value,
    errs: &mut FieldErrors,
) {
    let keys = ["bindingConditions", "bindingFailureConditions"];
    let required = &v[keys[0]];
    let failure = &v[keys[1]];

    for key in keys {
        validate_set(
            format_args!("{field_path}.{key}"),
            &v[key],
            MAX_BINDING_CONDITIONS,
            "",
            errs,
            |field_path, kind, errs| {
                add_invalid(
                    field_path,
                    kind.text(),
                    names::validate_qualified_name(kind.text()),
                    errs,
                );
            },
        );
    }

    for (i, condition) in failure.items().iter().take(MAX_BINDING_CONDITIONS).enumerate() {
        if required.items().iter().take(MAX_BINDING_CONDITIONS).any(|item| item == condition) {
            let text = "bindingFailureConditions must not overlap with bindingConditions";
            errs.invalid(format_args!("{field_path}.{}[{i}]", keys[1]), condition.clone(), text);
        }
    }

    for (missing, other) in [(keys[0], keys[1]), (keys[1], keys[0])] {
        if v[missing].is_empty() && !v[other].is_empty() {
            let text = format!("{missing} are required to use {other}");
            errs.invalid(format_args!("{field_path}.{missing}"), Value::Null, text);
        }
    }
}

pub(crate) fn validate_pool_name(field_path: FieldPath<'_>, text: &str, errs: &mut FieldErrors) {
    if text.is_empty() {
        return errs.required(field_path, "");
    }
    if text.len() > MAX_POOL_NAME_BYTES {
        errs.too_long(field_path, MAX_POOL_NAME_BYTES);
    }

    text.split('/')
        .for_each(|part| add_invalid(field_path, part, names::validate_dns_subdomain(part), errs));
}

/// Validates the name of an attribute or capacity, with an optional domain.
pub(crate) fn validate_attribute_name(
    field_path: FieldPath<'_>,
    text: &str,
    errs: &mut FieldErrors,
) {
    let name = match text.split_once('/') {
        // Upstream accepts names with more than one slash.
        Some((_, rest)) if rest.contains('/') => return,
        Some((domain, name)) => {
            match domain {
                "" => errs.invalid(field_path, "", "the domain must not be empty"),
                _ => validate_csi_name(field_path, domain, errs),
            }

            if name.is_empty() {
                return errs.invalid(field_path, "", "the name must not be empty");
            }
            name
        }
        None => text,
    };

    if name.len() > MAX_IDENTIFIER_BYTES {
        errs.too_long(field_path, MAX_IDENTIFIER_BYTES);
    }
    add_invalid(field_path, name, names::validate_c_identifier(name), errs);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_validates_requests_and_constraints() {
        let check = |devices: Value| {
            let mut claim_object = Value::object();
            claim_object.set_at(&["spec", "devices"], devices);
            let mut errs = FieldErrors::new();
            validate_resource_claim(&claim_object, None, &mut errs);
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
    fn device_status_must_match_allocation() {
        let check = |devices: Value| {
            let result =
                apimachinery::json!({"request": "r", "driver": "d.io", "pool": "p", "device": "a"});
            let mut claim =
                apimachinery::json!({"spec": {"devices": {"requests": [{"name": "r"}]}}});
            claim
                .set_at(&["status", "allocation", "devices", "results"], Value::from(vec![result]));
            claim.set_at(&["status", "devices"], devices);

            let mut errs = FieldErrors::new();
            validate_resource_claim_status(&claim, None, &mut errs);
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
