//! Validation of ResourceSlice, in which a DRA driver publishes its devices.
//!
//! Upstream: `pkg/apis/resource/validation`.

use super::claim::{
    TAINT_EFFECTS, validate_attribute_name, validate_binding_conditions, validate_driver_name,
    validate_list, validate_pool_name, validate_set,
};
use crate::validation::{FIELD_IMMUTABLE, FieldPath, add_invalid, validate_required_enum};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;
use component_helpers::node_affinity::validate_node_selector;

const MAX_DEVICES: usize = 128;

/// The lower limit that applies if any device has taints or consumes counters.
const MAX_DEVICES_WITH_TAINTS_OR_COUNTERS: usize = 64;
const MAX_ATTRIBUTES_AND_CAPACITIES: usize = 32;
const MAX_ATTRIBUTE_VALUE_BYTES: usize = 64;
const MAX_TAINTS: usize = 16;
const MAX_COUNTER_SETS: usize = 8;
const MAX_COUNTERS: usize = 32;
const MAX_VALID_VALUES: usize = 10;

pub(super) fn validate_device_taint(
    field_path: FieldPath<'_>,
    taint: &Value,
    errs: &mut FieldErrors,
) {
    let [key, value] = ["key", "value"].map(|field| taint[field].text());
    add_invalid(format_args!("{field_path}.key"), key, names::validate_qualified_name(key), errs);
    add_invalid(
        format_args!("{field_path}.value"),
        value,
        names::validate_label_value(value),
        errs,
    );
    validate_required_enum(
        format_args!("{field_path}.effect"),
        &taint["effect"],
        &TAINT_EFFECTS,
        errs,
    );
}

/// Validates a ResourceSlice.
pub fn validate_resource_slice(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let old_spec = old.map(|old| &old["spec"]);
    let spec = &new["spec"];
    validate_driver_name(format_args!("spec.driver"), &spec["driver"], errs);

    let pool = &spec["pool"];
    validate_pool_name(format_args!("spec.pool.name"), pool["name"].text(), errs);

    let count = pool["resourceSliceCount"].as_int();
    let generation = pool["generation"].as_int();
    if count.is_none_or(|n| n <= 0) {
        let count = count.unwrap_or(0);
        errs.invalid("spec.pool.resourceSliceCount", count, "must be greater than zero");
    }

    if let Some(n) = generation.filter(|n| *n < 0) {
        errs.invalid("spec.pool.generation", n, "must be greater than or equal to zero");
    }

    for path in [&["pool", "name"][..], &["driver"], &["nodeName"]] {
        if let Some(old_spec) = old_spec
            && old_spec.at(path) != spec.at(path)
        {
            let new_value = spec.at(path).cloned().unwrap_or_default();
            errs.invalid(format_args!("spec.{}", path.join(".")), new_value, FIELD_IMMUTABLE);
        }
    }

    let selection_fields = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];
    let detail = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, \
        `perDeviceNodeSelection` is required";
    match validate_node_selection(format_args!("spec"), spec, &selection_fields, errs).as_slice() {
        [] => errs.required("spec", detail),
        [_] => {}
        several => {
            let detail = format!("{detail}, but multiple fields are set");
            errs.invalid("spec", format!("{{{}}}", several.join(", ")), detail);
        }
    }

    if !spec["sharedCounters"].is_null() && !spec["devices"].is_null() {
        errs.invalid("spec", "", "only one of `sharedCounters` or `devices` is allowed");
    }

    let per_device = &spec["perDeviceNodeSelection"];
    if old_spec.is_none_or(|b| {
        b["devices"] != spec["devices"] || b["perDeviceNodeSelection"] != *per_device
    }) {
        validate_devices(&spec["devices"], *per_device == Value::Bool(true), errs);
    }

    let field_path = format_args!("spec.sharedCounters");
    validate_set(
        field_path,
        &spec["sharedCounters"],
        MAX_COUNTER_SETS,
        "name",
        errs,
        |field_path, counter_set, errs| {
            validate_counters(field_path, "name", counter_set, errs);
        },
    );
}

/// Validates the node selection fields in `supported`, and returns the names of those that are set.
fn validate_node_selection(
    field_path: FieldPath<'_>,
    v: &Value,
    supported: &[&str],
    errs: &mut FieldErrors,
) -> Vec<String> {
    let mut set_fields = Vec::new();
    let is_slice = supported.contains(&"perDeviceNodeSelection");
    for key in supported.iter().filter(|key| !v[**key].is_null()) {
        let field_path = format_args!("{field_path}.{key}");
        let value = &v[*key];
        match value {
            Value::Str(node) if node.is_empty() => {
                let device_message = "must not be empty";
                let slice_message = "must be either unset or set to a non-empty string";
                errs.invalid(field_path, "", if is_slice { slice_message } else { device_message });
                continue;
            }
            Value::Str(_) => add_invalid(
                field_path,
                value.text(),
                names::validate_dns_subdomain(value.text()),
                errs,
            ),
            Value::Bool(false) => {
                errs.invalid(field_path, false, "must be either unset or set to true");
                continue;
            }
            Value::Object(_) => {
                validate_node_selector(field_path, value, errs);
                let terms = &value["nodeSelectorTerms"];
                if is_slice && terms.items().len() != 1 {
                    let detail = "must have exactly one node selector term";
                    errs.invalid(
                        format_args!("{field_path}.nodeSelectorTerms"),
                        terms.clone(),
                        detail,
                    );
                }
            }
            _ => {}
        }

        set_fields.push(format!("`{key}`"));
    }

    set_fields
}

fn validate_devices(list: &Value, per_device_selection: bool, errs: &mut FieldErrors) {
    let has_taints_or_counters =
        |device: &Value| !device["taints"].is_empty() || !device["consumesCounters"].is_empty();
    let uses_lower_limit = list.items().iter().any(has_taints_or_counters);
    let max = if uses_lower_limit { MAX_DEVICES_WITH_TAINTS_OR_COUNTERS } else { MAX_DEVICES };

    validate_set(
        format_args!("spec.devices"),
        list,
        max,
        "name",
        errs,
        |field_path, entry, errs| {
            validate_device(field_path, entry, errs);
            let selection_fields = ["nodeName", "nodeSelector", "allNodes"];
            if !per_device_selection {
                if selection_fields.iter().any(|key| !entry[*key].is_null()) {
                    let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is \
                            set to true in the ResourceSlice spec";
                    errs.invalid(field_path, Value::Null, detail);
                }

                return;
            }

            let detail = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when \
                    `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
            match validate_node_selection(field_path, entry, &selection_fields, errs).as_slice() {
                [] => errs.required(field_path, detail),
                [_] => {}
                several => errs.invalid(field_path, format!("{{{}}}", several.join(", ")), detail),
            }
        },
    );
}

fn validate_device(field_path: FieldPath<'_>, device: &Value, errs: &mut FieldErrors) {
    let n = device["name"].text();
    add_invalid(format_args!("{field_path}.name"), n, names::validate_dns_label(n), errs);

    let field_count = device["attributes"].members().count() + device["capacity"].members().count();
    if field_count > MAX_ATTRIBUTES_AND_CAPACITIES {
        let detail = format!(
            "the total number of attributes and capacities must not exceed \
             {MAX_ATTRIBUTES_AND_CAPACITIES}"
        );
        errs.invalid(field_path, i64::try_from(field_count).unwrap_or(i64::MAX), detail);
    }

    for (key, value) in device["attributes"].members() {
        validate_attribute_name(format_args!("{field_path}.attributes"), key, errs);
        validate_attribute(format_args!("{field_path}.attributes[{key}]"), value, errs);
    }

    for (key, value) in device["capacity"].members() {
        validate_attribute_name(format_args!("{field_path}.capacity"), key, errs);
        let field_path = format_args!("{field_path}.capacity[{key}].requestPolicy");
        let policy = &value["requestPolicy"];

        match policy.is_null() {
            true => {}
            false if device["allowMultipleAllocations"] != Value::Bool(true) => {
                errs.forbidden(field_path, "allowMultipleAllocations must be true");
            }
            false => {
                validate_request_policy(field_path, policy, quantity_or_zero(&value["value"]), errs)
            }
        }
    }

    validate_list(
        format_args!("{field_path}.taints"),
        &device["taints"],
        MAX_TAINTS,
        errs,
        validate_device_taint,
    );

    let consumed = format_args!("{field_path}.consumesCounters");
    validate_set(
        consumed,
        &device["consumesCounters"],
        MAX_COUNTER_SETS,
        "counterSet",
        errs,
        |field_path, consumption, errs| {
            validate_counters(field_path, "counterSet", consumption, errs);
        },
    );

    validate_binding_conditions(field_path, device, errs);
}

/// Validates a counter set, whose name is in the field `key`.
fn validate_counters(field_path: FieldPath<'_>, key: &str, v: &Value, errs: &mut FieldErrors) {
    match v[key].text() {
        "" => errs.required(format_args!("{field_path}.{key}"), ""),
        n => add_invalid(format_args!("{field_path}.{key}"), n, names::validate_dns_label(n), errs),
    }

    let field_path = format_args!("{field_path}.counters");
    let counters = &v["counters"];
    match counters.members().count() {
        0 => errs.required(field_path, ""),
        n if n > MAX_COUNTERS => errs.too_many(field_path, n, MAX_COUNTERS),
        _ => counters
            .members()
            .for_each(|(n, _)| add_invalid(field_path, n, names::validate_dns_label(n), errs)),
    }
}

fn validate_attribute(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    for (key, value) in v.members().filter(|(key, _)| matches!(*key, "string" | "version")) {
        let field_path = format_args!("{field_path}.{key}");
        if key == "version" && semver::Version::parse(value.text()).is_err() {
            let detail = "must be a string compatible with semver.org spec 2.0.0";
            errs.invalid(field_path, value.clone(), detail);
        }

        if value.text().len() > MAX_ATTRIBUTE_VALUE_BYTES {
            errs.too_long(field_path, MAX_ATTRIBUTE_VALUE_BYTES);
        }
    }

    if v.members().count() != 1 {
        errs.invalid(
            field_path,
            if v.is_empty() { "".into() } else { crate::go_format::to_go_field_names(v) },
            "exactly one value must be specified",
        );
    }
}

fn quantity_or_zero(v: &Value) -> Quantity {
    Quantity::parse(v.text()).unwrap_or(Quantity::ZERO)
}

/// Validates the `requestPolicy` of a consumable capacity.
fn validate_request_policy(
    field_path: FieldPath<'_>,
    policy: &Value,
    capacity: Quantity,
    errs: &mut FieldErrors,
) {
    let values = &policy["validValues"];
    let range = &policy["validRange"];
    let default = &policy["default"];

    let kind = match (values.is_empty(), range.is_null()) {
        (true, true) => return,
        (false, false) => {
            let detail = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the \
                        same time";
            return errs.forbidden(field_path, detail);
        }
        (false, true) => "validValues",
        (true, false) => "validRange",
    };

    if default.is_null() {
        return errs.required(
            format_args!("{field_path}.default"),
            format!("required when {kind} is defined"),
        );
    }

    match kind {
        "validValues" => validate_valid_values(
            format_args!("{field_path}.{kind}"),
            values,
            default,
            capacity,
            errs,
        ),
        _ => validate_valid_range(
            format_args!("{field_path}.{kind}"),
            range,
            default,
            capacity,
            errs,
        ),
    }
}

fn validate_valid_values(
    field_path: FieldPath<'_>,
    values: &Value,
    default: &Value,
    capacity: Quantity,
    errs: &mut FieldErrors,
) {
    for (i, pair) in values.items().windows(2).enumerate() {
        if quantity_or_zero(&pair[0]) > quantity_or_zero(&pair[1]) {
            let detail = "values must be sorted in ascending order";
            errs.invalid(format_args!("{field_path}[{}]", i + 1), pair[1].clone(), detail);
        }
    }

    validate_set(field_path, values, MAX_VALID_VALUES, "", errs, |field_path, value, errs| {
        if quantity_or_zero(value) > capacity {
            let detail = format!("option is larger than capacity value: {capacity}");
            errs.invalid(field_path, value.clone(), detail);
        }
    });

    if !values.items().iter().any(|value| quantity_or_zero(value) == quantity_or_zero(default)) {
        let detail = "default value is not valid according to the requestPolicy";
        errs.invalid(field_path, default.clone(), detail);
    }
}

fn validate_valid_range(
    field_path: FieldPath<'_>,
    range: &Value,
    default: &Value,
    capacity: Quantity,
    errs: &mut FieldErrors,
) {
    let min = &range["min"];
    let max = &range["max"];
    let step = &range["step"];

    if min.is_null() {
        return errs
            .required(format_args!("{field_path}.min"), "required when validRange is defined");
    }

    let min_value = quantity_or_zero(min);
    let default_value = quantity_or_zero(default);
    let mut reject_if = |failed: bool, key: &str, value: &Value, detail: &str, bound: Quantity| {
        if failed {
            errs.invalid(
                format_args!("{field_path}.{key}"),
                value.clone(),
                format!("{detail}: {bound}"),
            );
        }
    };
    reject_if(min_value > capacity, "min", min, "min is larger than capacity value", capacity);
    reject_if(default_value < min_value, "default", default, "default is less than min", min_value);

    if !max.is_null() {
        let max_value = quantity_or_zero(max);
        reject_if(min_value > max_value, "max", min, "min is larger than max", max_value);
        reject_if(max_value > capacity, "max", max, "max is larger than capacity value", capacity);

        reject_if(
            default_value > max_value,
            "default",
            default,
            "default is more than max",
            max_value,
        );
    }

    // A range with a fraction counts in thousandths.
    let amounts = [("default", default), ("min", min), ("max", max), ("step", step)];
    let is_fraction =
        |amount: Quantity| amount.value() < i64::MAX / 1000 && amount.milli_value() % 1000 != 0;
    let has_fraction = amounts.iter().any(|(_, amount)| is_fraction(quantity_or_zero(amount)));
    let units = |amount: Quantity| if has_fraction { amount.milli_value() } else { amount.value() };
    for (name, value) in amounts {
        let amount = quantity_or_zero(value);
        if has_fraction && Quantity::from_milli(amount.milli_value()) != amount {
            let detail = "value cannot be represented as a milli value";
            return errs.invalid(format_args!("{field_path}.{name}"), value.clone(), detail);
        }
    }

    let field_path = format_args!("{field_path}.step");
    let step_size = units(quantity_or_zero(step));
    if step.is_null() {
        return;
    }
    if step_size <= 0 {
        return errs.invalid(field_path, step.clone(), "must be greater than zero");
    }

    let next = min_value.plus(quantity_or_zero(step));
    if next > capacity {
        let text = format!("one step {next} is larger than capacity value: {capacity}");
        errs.invalid(field_path, step.clone(), text);
    }

    for value in [default, max].into_iter().filter(|value| !value.is_null()) {
        if units(quantity_or_zero(value)).wrapping_sub(units(min_value)) % step_size != 0 {
            let step = step.text();
            let min = min.text();
            let text = format!("value is not a multiple of a given step ({step}) from ({min})");
            errs.invalid(field_path, value.clone(), text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_fields(spec: Value) -> Vec<String> {
        let mut errs = FieldErrors::new();
        validate_resource_slice(&apimachinery::json!({ "spec": spec }), None, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn slice_requires_driver_pool_and_node_selection() {
        assert_eq!(
            error_fields(Value::object()),
            ["spec.driver", "spec.pool.name", "spec.pool.resourceSliceCount", "spec"]
        );

        let with = |devices: Value| {
            let pool = apimachinery::json!({"name": "p", "resourceSliceCount": 1});
            let mut spec = apimachinery::json!({"driver": "d.example.com", "nodeName": "n"});
            spec.set("pool", pool);
            spec.set("devices", devices);
            error_fields(spec)
        };

        let good = apimachinery::json!([{"name": "a", "attributes": {"x.org/v": {"version": "1.2.3-rc.1"}, "n": {"int": 4}},
            "capacity": {"memory": {"value": "4Gi"}}}]);
        assert_eq!(with(good), [""; 0]);

        let bad = apimachinery::json!([{"name": "a", "attributes": {"v": {"version": "1.2"}, "a b": {"int": 1, "bool": true}}},
            {"name": "a", "allNodes": true, "capacity": {"m": {"value": "1", "requestPolicy": {}}}}]);
        let field_count = [
            "[0].attributes",
            "[0].attributes[a b]",
            "[0].attributes[v].version",
            "[1].capacity[m].requestPolicy",
            "[1]",
            "[1]",
        ];
        assert_eq!(with(bad), field_count.map(|field| format!("spec.devices{field}")));
    }

    #[test]
    fn valid_range_respects_capacity_and_step() {
        let check = |range: Value, default: &str| {
            let mut errs = FieldErrors::new();
            validate_valid_range(
                format_args!("r"),
                &range,
                &Value::from(default),
                quantity_or_zero(&"10".into()),
                &mut errs,
            );

            errs.iter().map(|e| e.message()).collect::<Vec<_>>().join("; ")
        };
        assert_eq!(check(apimachinery::json!({"min": "2", "max": "10", "step": "4"}), "6"), "");

        assert_eq!(
            check(apimachinery::json!({"min": "12"}), "12"),
            "Invalid value: \"12\": min is larger than capacity value: 10"
        );

        assert_eq!(
            check(apimachinery::json!({"min": "2", "step": "9"}), "3"),
            "Invalid value: \"9\": one step 11 is larger than capacity value: 10; \
             Invalid value: \"3\": value is not a multiple of a given step (9) from (2)"
        );
    }
}
