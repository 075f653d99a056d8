//! Rules of the devices that a driver offers (ResourceSlice).

use super::claim::{TAINT_EFFECTS, binding_conditions, driver, items, pool_name, qualified, set};
use crate::validation::core::affinity::node_selector;
use crate::validation::{At, IMMUTABLE, one_of, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

const DEVICES_MAX: usize = 128;
/// With taints or counters, which make devices larger.
const LARGE_DEVICES_MAX: usize = 64;
const FIELDS_MAX: usize = 32;
const VALUE_BYTES_MAX: usize = 64;
const TAINTS_MAX: usize = 16;
const COUNTER_SETS_MAX: usize = 8;
const COUNTERS_MAX: usize = 32;
const CHOICES_MAX: usize = 10;

/// ResourceSlice.
pub fn slice(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let (spec, before) = (&new["spec"], old.map(|old| &old["spec"]));
    driver(format_args!("spec.driver"), &spec["driver"], errs);
    let pool = &spec["pool"];
    pool_name(format_args!("spec.pool.name"), pool["name"].text(), errs);
    let (count, generation) = (pool["resourceSliceCount"].as_int(), pool["generation"].as_int());
    if count.is_none_or(|n| n <= 0) {
        let count = count.unwrap_or(0);
        errs.invalid("spec.pool.resourceSliceCount", count, "must be greater than zero");
    }
    if let Some(n) = generation.filter(|n| *n < 0) {
        errs.invalid("spec.pool.generation", n, "must be greater than or equal to zero");
    }
    for path in [&["pool", "name"][..], &["driver"], &["nodeName"]] {
        if let Some(before) = before
            && before.at(path) != spec.at(path)
        {
            let now = spec.at(path).cloned().unwrap_or_default();
            errs.invalid(format_args!("spec.{}", path.join(".")), now, IMMUTABLE);
        }
    }
    let places = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];
    let text = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    match place(format_args!("spec"), spec, &places, errs).as_slice() {
        [] => errs.required("spec", text),
        [_] => {}
        several => {
            let text = format!("{text}, but multiple fields are set");
            errs.invalid("spec", format!("{{{}}}", several.join(", ")), text);
        }
    }
    if !spec["sharedCounters"].is_null() && !spec["devices"].is_null() {
        errs.invalid("spec", "", "only one of `sharedCounters` or `devices` is allowed");
    }
    let each = &spec["perDeviceNodeSelection"];
    if before
        .is_none_or(|b| b["devices"] != spec["devices"] || b["perDeviceNodeSelection"] != *each)
    {
        devices(&spec["devices"], *each == Value::Bool(true), errs);
    }
    let at = format_args!("spec.sharedCounters");
    set(at, &spec["sharedCounters"], COUNTER_SETS_MAX, "name", errs, |at, counters_of, errs| {
        counters(at, "name", counters_of, errs);
    });
}

/// Where something is: of the fields that say so, those that do.
fn place(at: At<'_>, v: &Value, known: &[&str], errs: &mut FieldErrors) -> Vec<String> {
    let (mut said, whole) = (Vec::new(), known.contains(&"perDeviceNodeSelection"));
    for key in known.iter().filter(|key| !v[**key].is_null()) {
        let (at, value) = (format_args!("{at}.{key}"), &v[*key]);
        match value {
            Value::Str(node) if node.is_empty() => {
                let of_device = "must not be empty";
                let of_slice = "must be either unset or set to a non-empty string";
                errs.invalid(at, "", if whole { of_slice } else { of_device });
                continue;
            }
            Value::Str(_) => reasons(at, value.text(), names::dns_subdomain(value.text()), errs),
            Value::Bool(false) => {
                errs.invalid(at, false, "must be either unset or set to true");
                continue;
            }
            Value::Object(_) => {
                node_selector(at, value, errs);
                let terms = &value["nodeSelectorTerms"];
                if whole && terms.items().len() != 1 {
                    let text = "must have exactly one node selector term";
                    errs.invalid(format_args!("{at}.nodeSelectorTerms"), terms.clone(), text);
                }
            }
            _ => {}
        }
        said.push(format!("`{key}`"));
    }
    said
}

fn devices(list: &Value, each_has_its_place: bool, errs: &mut FieldErrors) {
    let is_large = |d: &Value| !d["taints"].is_empty() || !d["consumesCounters"].is_empty();
    let large = list.items().iter().any(is_large);
    let max = if large { LARGE_DEVICES_MAX } else { DEVICES_MAX };
    set(format_args!("spec.devices"), list, max, "name", errs, |at, one, errs| {
        device(at, one, errs);
        let places = ["nodeName", "nodeSelector", "allNodes"];
        if !each_has_its_place {
            if places.iter().any(|key| !one[*key].is_null()) {
                let text = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is \
                            set to true in the ResourceSlice spec";
                errs.invalid(at, Value::Null, text);
            }
            return;
        }
        let text = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when \
                    `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        match place(at, one, &places, errs).as_slice() {
            [] => errs.required(at, text),
            [_] => {}
            several => errs.invalid(at, format!("{{{}}}", several.join(", ")), text),
        }
    });
}

fn device(at: At<'_>, d: &Value, errs: &mut FieldErrors) {
    let n = d["name"].text();
    reasons(format_args!("{at}.name"), n, names::dns_label(n), errs);
    let fields = d["attributes"].members().count() + d["capacity"].members().count();
    if fields > FIELDS_MAX {
        let text =
            format!("the total number of attributes and capacities must not exceed {FIELDS_MAX}");
        errs.invalid(at, i64::try_from(fields).unwrap_or(i64::MAX), text);
    }
    for (key, value) in d["attributes"].members() {
        qualified(format_args!("{at}.attributes"), key, errs);
        attribute(format_args!("{at}.attributes[{key}]"), value, errs);
    }
    for (key, value) in d["capacity"].members() {
        qualified(format_args!("{at}.capacity"), key, errs);
        let (at, policy) =
            (format_args!("{at}.capacity[{key}].requestPolicy"), &value["requestPolicy"]);
        match policy.is_null() {
            true => {}
            false if d["allowMultipleAllocations"] != Value::Bool(true) => {
                errs.forbidden(at, "allowMultipleAllocations must be true");
            }
            false => request_policy(at, policy, amount(&value["value"]), errs),
        }
    }
    items(format_args!("{at}.taints"), &d["taints"], TAINTS_MAX, errs, |at, taint, errs| {
        let (key, value) = (taint["key"].text(), taint["value"].text());
        reasons(format_args!("{at}.key"), key, names::qualified(key), errs);
        reasons(format_args!("{at}.value"), value, names::label_value(value), errs);
        one_of(format_args!("{at}.effect"), &taint["effect"], &TAINT_EFFECTS, errs);
    });
    let consumed = format_args!("{at}.consumesCounters");
    set(
        consumed,
        &d["consumesCounters"],
        COUNTER_SETS_MAX,
        "counterSet",
        errs,
        |at, from, errs| {
            counters(at, "counterSet", from, errs);
        },
    );
    binding_conditions(at, d, errs);
}

/// Counters and the name of their set, which is in the field `key`.
fn counters(at: At<'_>, key: &str, v: &Value, errs: &mut FieldErrors) {
    match v[key].text() {
        "" => errs.required(format_args!("{at}.{key}"), ""),
        n => reasons(format_args!("{at}.{key}"), n, names::dns_label(n), errs),
    }
    let (at, all) = (format_args!("{at}.counters"), &v["counters"]);
    match all.members().count() {
        0 => errs.required(at, ""),
        n if n > COUNTERS_MAX => errs.too_many(at, n, COUNTERS_MAX),
        _ => all.members().for_each(|(n, _)| reasons(at, n, names::dns_label(n), errs)),
    }
}

fn attribute(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    for (key, value) in v.members().filter(|(key, _)| matches!(*key, "string" | "version")) {
        let at = format_args!("{at}.{key}");
        if key == "version" && semver::Version::parse(value.text()).is_err() {
            let text = "must be a string compatible with semver.org spec 2.0.0";
            errs.invalid(at, value.clone(), text);
        }
        if value.text().len() > VALUE_BYTES_MAX {
            errs.too_long(at, VALUE_BYTES_MAX);
        }
    }
    if v.members().count() != 1 {
        errs.invalid(at, crate::validation::internal(v), "exactly one value must be specified");
    }
}

fn amount(v: &Value) -> Quantity {
    Quantity::parse(v.text()).unwrap_or(Quantity::ZERO)
}

/// How much of a capacity that is shared may be asked for.
fn request_policy(at: At<'_>, policy: &Value, capacity: Quantity, errs: &mut FieldErrors) {
    let (values, range, default) =
        (&policy["validValues"], &policy["validRange"], &policy["default"]);
    let kind = match (values.is_empty(), range.is_null()) {
        (true, true) => return,
        (false, false) => {
            let text = "exactly one policy can be specified, cannot specify \"validValues\" and \"validRange\" at the \
                        same time";
            return errs.forbidden(at, text);
        }
        (false, true) => "validValues",
        (true, false) => "validRange",
    };
    if default.is_null() {
        return errs
            .required(format_args!("{at}.default"), format!("required when {kind} is defined"));
    }
    match kind {
        "validValues" => choices(format_args!("{at}.{kind}"), values, default, capacity, errs),
        _ => bounds(format_args!("{at}.{kind}"), range, default, capacity, errs),
    }
}

fn choices(
    at: At<'_>,
    values: &Value,
    default: &Value,
    capacity: Quantity,
    errs: &mut FieldErrors,
) {
    for (i, two) in values.items().windows(2).enumerate() {
        if amount(&two[0]) > amount(&two[1]) {
            let text = "values must be sorted in ascending order";
            errs.invalid(format_args!("{at}[{}]", i + 1), two[1].clone(), text);
        }
    }
    set(at, values, CHOICES_MAX, "", errs, |at, value, errs| {
        if amount(value) > capacity {
            let text = format!("option is larger than capacity value: {capacity}");
            errs.invalid(at, value.clone(), text);
        }
    });
    if !values.items().iter().any(|value| amount(value) == amount(default)) {
        let text = "default value is not valid according to the requestPolicy";
        errs.invalid(at, default.clone(), text);
    }
}

fn bounds(at: At<'_>, range: &Value, default: &Value, capacity: Quantity, errs: &mut FieldErrors) {
    let (min, max, step) = (&range["min"], &range["max"], &range["step"]);
    if min.is_null() {
        return errs.required(format_args!("{at}.min"), "required when validRange is defined");
    }
    let (least, usual) = (amount(min), amount(default));
    let mut refuse = |wrong: bool, key: &str, value: &Value, why: &str, than: Quantity| {
        if wrong {
            errs.invalid(format_args!("{at}.{key}"), value.clone(), format!("{why}: {than}"));
        }
    };
    refuse(least > capacity, "min", min, "min is larger than capacity value", capacity);
    refuse(usual < least, "default", default, "default is less than min", least);
    if !max.is_null() {
        let most = amount(max);
        refuse(least > most, "max", min, "min is larger than max", most);
        refuse(most > capacity, "max", max, "max is larger than capacity value", capacity);
        refuse(usual > most, "default", default, "default is more than max", most);
    }
    let (at, width) = (format_args!("{at}.step"), amount(step).value());
    if step.is_null() {
        return;
    }
    if width <= 0 {
        return errs.invalid(at, step.clone(), "must be greater than zero");
    }
    let next = least.plus(amount(step));
    if next > capacity {
        let text = format!("one step {next} is larger than capacity value: {capacity}");
        errs.invalid(at, step.clone(), text);
    }
    for value in [default, max].into_iter().filter(|value| !value.is_null()) {
        if amount(value).value().wrapping_sub(least.value()) % width != 0 {
            let (step, min) = (step.text(), min.text());
            let text = format!("value is not a multiple of a given step ({step}) from ({min})");
            errs.invalid(at, value.clone(), text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrong(spec: Value) -> Vec<String> {
        let mut errs = FieldErrors::new();
        slice(&apimachinery::json!({ "spec": spec }), None, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn a_slice_says_whose_devices_it_has_and_where() {
        assert_eq!(
            wrong(Value::object()),
            ["spec.driver", "spec.pool.name", "spec.pool.resourceSliceCount", "spec"]
        );
        let with = |devices: Value| {
            let pool = apimachinery::json!({"name": "p", "resourceSliceCount": 1});
            let mut spec = apimachinery::json!({"driver": "d.example.com", "nodeName": "n"});
            spec.set("pool", pool);
            spec.set("devices", devices);
            wrong(spec)
        };
        let good = apimachinery::json!([{"name": "a", "attributes": {"x.org/v": {"version": "1.2.3-rc.1"}, "n": {"int": 4}},
            "capacity": {"memory": {"value": "4Gi"}}}]);
        assert_eq!(with(good), [""; 0]);
        let bad = apimachinery::json!([{"name": "a", "attributes": {"v": {"version": "1.2"}, "a b": {"int": 1, "bool": true}}},
            {"name": "a", "allNodes": true, "capacity": {"m": {"value": "1", "requestPolicy": {}}}}]);
        let fields = [
            "[0].attributes",
            "[0].attributes[a b]",
            "[0].attributes[v].version",
            "[1].capacity[m].requestPolicy",
            "[1]",
            "[1]",
        ];
        assert_eq!(with(bad), fields.map(|field| format!("spec.devices{field}")));
    }

    #[test]
    fn a_range_lies_within_the_capacity_and_is_walked_in_steps() {
        let check = |range: Value, default: &str| {
            let mut errs = FieldErrors::new();
            bounds(
                format_args!("r"),
                &range,
                &Value::from(default),
                amount(&"10".into()),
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
