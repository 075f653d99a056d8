//! Rules of what says where a pod may run: tolerations, affinity, spreading.

use std::collections::{BTreeMap, BTreeSet};

use crate::validation::{At, one_of, one_of_if_set, reasons};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

pub(crate) fn tolerations(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    for (i, t) in v.items().iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        let (key, op) = (t["key"].text(), t["operator"].text());
        if !key.is_empty() {
            reasons(format_args!("{at}.key"), key, names::qualified(key), errs);
        } else if op != "Exists" {
            errs.invalid(
                format!("{at}.operator"),
                op,
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
            );
        }
        if t.has("tolerationSeconds") && t["effect"].text() != "NoExecute" {
            errs.invalid(
                format!("{at}.effect"),
                t["effect"].text(),
                "effect must be 'NoExecute' when `tolerationSeconds` is set",
            );
        }
        match op {
            "" | "Equal" => {
                let value = t["value"].text();
                let wrong = names::label_value(value);
                if !wrong.is_empty() {
                    errs.invalid(format!("{at}.operator"), value, wrong.join(";"));
                }
            }
            "Exists" if !t["value"].text().is_empty() => {
                let text = "value must be empty when `operator` is 'Exists'";
                errs.invalid(format!("{at}.operator"), t["value"].clone(), text);
            }
            "Exists" => {}
            // Known, but switched off in this version.
            "Lt" | "Gt" => {
                let known = ["Equal", "Exists", "Lt", "Gt"];
                errs.not_supported(format!("{at}.operator"), op, &known);
            }
            _ => errs.not_supported(format!("{at}.operator"), op, &["Equal", "Exists"]),
        }
        if !t["effect"].text().is_empty() {
            let known = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
            one_of(format_args!("{at}.effect"), &t["effect"], &known, errs);
        }
    }
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// A node affinity, of a pod or of what is added to all pods.
pub fn node_affinity(path: At<'_>, a: &Value, errs: &mut FieldErrors) {
    if a.has(REQUIRED) {
        node_selector(format_args!("{path}.{REQUIRED}"), &a[REQUIRED], errs);
    }
    for (i, p) in a[PREFERRED].items().iter().enumerate() {
        let at = format_args!("{path}.{PREFERRED}[{i}]");
        weight(at, p, errs);
        node_selector_term(format_args!("{at}.preference"), &p["preference"], false, errs);
    }
}

pub(crate) fn affinity(path: At<'_>, a: &Value, errs: &mut FieldErrors) {
    node_affinity(format_args!("{path}.nodeAffinity"), &a["nodeAffinity"], errs);
    for kind in ["podAffinity", "podAntiAffinity"] {
        for (i, t) in a[kind][REQUIRED].items().iter().enumerate() {
            affinity_term(format_args!("{path}.{kind}.{REQUIRED}[{i}]"), t, errs);
        }
        for (i, t) in a[kind][PREFERRED].items().iter().enumerate() {
            let at = format_args!("{path}.{kind}.{PREFERRED}[{i}]");
            weight(at, t, errs);
            affinity_term(format_args!("{at}.podAffinityTerm"), &t["podAffinityTerm"], errs);
        }
    }
}

/// Which nodes will do.
pub(crate) fn node_selector(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let terms = v["nodeSelectorTerms"].items();
    if terms.is_empty() {
        let text = "must have at least one node selector term";
        errs.required(format!("{at}.nodeSelectorTerms"), text);
    }
    for (i, t) in terms.iter().enumerate() {
        node_selector_term(format_args!("{at}.nodeSelectorTerms[{i}]"), t, true, errs);
    }
}

fn weight(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if !v["weight"].as_int().is_some_and(|n| (1..=100).contains(&n)) {
        errs.invalid(format!("{at}.weight"), v["weight"].clone(), "must be in the range 1-100");
    }
}

fn affinity_term(at: At<'_>, t: &Value, errs: &mut FieldErrors) {
    for key in ["labelSelector", "namespaceSelector"] {
        crate::validation::label_selector(format_args!("{at}.{key}"), &t[key], errs);
    }
    for n in t["namespaces"].items() {
        reasons(format_args!("{at}.namespace"), n.text(), names::dns_label(n.text()), errs);
    }
    label_keys(at, t, errs);
    let key = t["topologyKey"].text();
    if key.is_empty() {
        errs.required(format!("{at}.topologyKey"), "can not be empty");
    }
    reasons(format_args!("{at}.topologyKey"), key, names::qualified(key), errs);
}

/// Keys whose values are those of the incoming pod make sense only beside a selector. The server writes them into it, so that
/// one is there twice if the selector had it by itself.
fn label_keys(at: At<'_>, t: &Value, errs: &mut FieldErrors) {
    let selector = &t["labelSelector"];
    for list in ["matchLabelKeys", "mismatchLabelKeys"].iter().filter(|list| !t[**list].is_empty())
    {
        let at = format_args!("{at}.{list}");
        if selector.is_null() {
            errs.forbidden(at, "must not be specified when labelSelector is not set");
            continue;
        }
        for (i, key) in t[*list].items().iter().enumerate() {
            reasons(format_args!("{at}[{i}]"), key.text(), names::qualified(key.text()), errs);
        }
    }
    let own = t["matchLabelKeys"].items().iter().map(Value::text).enumerate();
    let own: BTreeMap<&str, usize> = own.map(|(i, key)| (key, i)).collect();
    let mut named: BTreeSet<&str> = selector["matchLabels"].members().map(|(key, _)| key).collect();
    for e in selector["matchExpressions"].items() {
        let key = e["key"].text();
        if let (false, Some(i)) = (named.insert(key), own.get(key)) {
            errs.invalid(
                format!("{at}[{i}]"),
                key,
                "exists in both matchLabelKeys and labelSelector",
            );
        }
    }
    let not: BTreeSet<&str> = t["mismatchLabelKeys"].items().iter().map(Value::text).collect();
    for (i, key) in t["matchLabelKeys"].items().iter().enumerate() {
        if not.contains(key.text()) {
            let text = "exists in both matchLabelKeys and mismatchLabelKeys";
            errs.invalid(format!("{at}.matchLabelKeys[{i}]"), key.clone(), text);
        }
    }
}

/// One term of a node selector; `strict` where its values have to be those of labels.
fn node_selector_term(at: At<'_>, t: &Value, strict: bool, errs: &mut FieldErrors) {
    for (j, e) in t["matchExpressions"].items().iter().enumerate() {
        let at = format_args!("{at}.matchExpressions[{j}]");
        let n = e["values"].items().len();
        match e["operator"].text() {
            "In" | "NotIn" if n == 0 => {
                errs.required(
                    format!("{at}.values"),
                    "must be specified when `operator` is 'In' or 'NotIn'",
                );
            }
            "Exists" | "DoesNotExist" if n > 0 => {
                let text = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                errs.forbidden(format!("{at}.values"), text);
            }
            "Gt" | "Lt" if n != 1 => {
                let text = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                errs.required(format!("{at}.values"), text);
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
            op => errs.invalid(format!("{at}.operator"), op, "not a valid selector operator"),
        }
        reasons(format_args!("{at}.key"), e["key"].text(), names::qualified(e["key"].text()), errs);
        for (k, value) in e["values"].items().iter().enumerate().filter(|_| strict) {
            let wrong = names::label_value(value.text());
            reasons(format_args!("{at}.values[{k}]"), value.text(), wrong, errs);
        }
    }
    for (j, e) in t["matchFields"].items().iter().enumerate() {
        let at = format_args!("{at}.matchFields[{j}]");
        match e["operator"].text() {
            "In" | "NotIn" if e["values"].items().len() != 1 => errs.required(
                format!("{at}.values"),
                "must be only one value when `operator` is 'In' or 'NotIn' for node field selector",
            ),
            "In" | "NotIn" => {}
            op => errs.invalid(format!("{at}.operator"), op, "not a valid selector operator"),
        }
        if e["key"].text() != "metadata.name" {
            errs.invalid(format!("{at}.key"), e["key"].text(), "not a valid field selector key");
            continue;
        }
        for (k, value) in e["values"].items().iter().enumerate() {
            let wrong = names::dns_subdomain(value.text());
            reasons(format_args!("{at}.values[{k}]"), value.text(), wrong, errs);
        }
    }
}

pub(crate) fn spread(path: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let list = v.items();
    let pair = |c: &'_ Value| {
        (c["topologyKey"].text().to_owned(), c["whenUnsatisfiable"].text().to_owned())
    };
    let last: BTreeMap<_, _> = list.iter().enumerate().map(|(i, c)| (pair(c), i)).collect();
    for (i, c) in list.iter().enumerate() {
        let at = format_args!("{path}[{i}]");
        if c["maxSkew"].as_int().unwrap_or(0) <= 0 {
            errs.invalid(
                format!("{at}.maxSkew"),
                c["maxSkew"].clone(),
                "must be greater than zero",
            );
        }
        if c["topologyKey"].text().is_empty() {
            errs.required(format!("{at}.topologyKey"), "can not be empty");
        }
        let known = ["DoNotSchedule", "ScheduleAnyway"];
        if !known.contains(&c["whenUnsatisfiable"].text()) {
            errs.not_supported(
                format!("{at}.whenUnsatisfiable"),
                c["whenUnsatisfiable"].clone(),
                &known,
            );
        }
        if let Some(n) = c["minDomains"].as_int() {
            let at = format_args!("{at}.minDomains");
            if n <= 0 {
                errs.invalid(at, n, "must be greater than zero");
            }
            let when = c["whenUnsatisfiable"].text();
            if when != "DoNotSchedule" {
                let text = "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ";
                errs.invalid(at, n, format!("{text}{when}"));
            }
        }
        // The first of two that are the same is the one upstream names.
        if last.get(&pair(c)).is_some_and(|last| *last > i) {
            let shown =
                format!("{{{}, {}}}", c["topologyKey"].text(), c["whenUnsatisfiable"].text());
            errs.duplicate(format!("{at}.{{topologyKey, whenUnsatisfiable}}"), shown);
        }
        for key in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            one_of_if_set(format_args!("{at}.{key}"), &c[key], &["Honor", "Ignore"], errs);
        }
        label_keys(at, c, errs);
        crate::validation::label_selector(
            format_args!("{at}.labelSelector"),
            &c["labelSelector"],
            errs,
        );
    }
}
