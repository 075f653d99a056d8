//! Validation of tolerations, node and pod affinity, and topology spread constraints.

use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;

use crate::validation::{FieldPath, add_invalid, validate_optional_enum, validate_required_enum};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;
use component_helpers::node_affinity::{
    PREFERRED, REQUIRED, validate_node_affinity, validate_weight,
};

pub(crate) fn validate_tolerations(path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    for (i, toleration) in v.items().iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        let key = toleration["key"].text();
        let op = toleration["operator"].text();

        if !key.is_empty() {
            add_invalid(
                format_args!("{field_path}.key"),
                key,
                names::validate_qualified_name(key),
                errs,
            );
        } else if op != "Exists" {
            errs.invalid(
                format!("{field_path}.operator"),
                op,
                "operator must be Exists when `key` is empty, which means \"match all values and \
                 all keys\"",
            );
        }

        if toleration.has("tolerationSeconds") && toleration["effect"].text() != "NoExecute" {
            errs.invalid(
                format!("{field_path}.effect"),
                toleration["effect"].text(),
                "effect must be 'NoExecute' when `tolerationSeconds` is set",
            );
        }

        match op {
            "" | "Equal" => {
                let value = toleration["value"].text();
                let messages = names::validate_label_value(value);
                if !messages.is_empty() {
                    errs.invalid(format!("{field_path}.operator"), value, messages.join(";"));
                }
            }
            "Exists" if !toleration["value"].text().is_empty() => {
                let detail = "value must be empty when `operator` is 'Exists'";
                errs.invalid(format!("{field_path}.operator"), toleration["value"].clone(), detail);
            }
            "Exists" => {}
            // These operators exist but are disabled by default in this version.
            "Lt" | "Gt" => {
                let supported = ["Equal", "Exists", "Lt", "Gt"];
                errs.not_supported(format!("{field_path}.operator"), op, &supported);
            }
            _ => errs.not_supported(format!("{field_path}.operator"), op, &["Equal", "Exists"]),
        }

        if !toleration["effect"].text().is_empty() {
            let supported = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
            validate_required_enum(
                format_args!("{field_path}.effect"),
                &toleration["effect"],
                &supported,
                errs,
            );
        }
    }
}

pub(crate) fn validate_affinity(path: FieldPath<'_>, affinity: &Value, errs: &mut FieldErrors) {
    validate_node_affinity(format_args!("{path}.nodeAffinity"), &affinity["nodeAffinity"], errs);
    for kind in ["podAffinity", "podAntiAffinity"] {
        for (i, t) in affinity[kind][REQUIRED].items().iter().enumerate() {
            validate_pod_affinity_term(format_args!("{path}.{kind}.{REQUIRED}[{i}]"), t, errs);
        }

        for (i, t) in affinity[kind][PREFERRED].items().iter().enumerate() {
            let field_path = format_args!("{path}.{kind}.{PREFERRED}[{i}]");
            validate_weight(field_path, t, errs);
            validate_pod_affinity_term(
                format_args!("{field_path}.podAffinityTerm"),
                &t["podAffinityTerm"],
                errs,
            );
        }
    }
}

fn validate_pod_affinity_term(field_path: FieldPath<'_>, term: &Value, errs: &mut FieldErrors) {
    for key in ["labelSelector", "namespaceSelector"] {
        crate::validation::validate_label_selector(
            format_args!("{field_path}.{key}"),
            &term[key],
            errs,
        );
    }

    for n in term["namespaces"].items() {
        add_invalid(
            format_args!("{field_path}.namespace"),
            n.text(),
            names::validate_dns_label(n.text()),
            errs,
        );
    }

    validate_match_label_keys(field_path, term, errs);
    let key = term["topologyKey"].text();
    if key.is_empty() {
        errs.required(format!("{field_path}.topologyKey"), "can not be empty");
    }

    add_invalid(
        format_args!("{field_path}.topologyKey"),
        key,
        names::validate_qualified_name(key),
        errs,
    );
}

/// Validates `matchLabelKeys` and `mismatchLabelKeys`, which require a `labelSelector`.
///
/// The server has already merged these keys into the selector, so a key appears twice there if the
/// selector also had it.
fn validate_match_label_keys(field_path: FieldPath<'_>, term: &Value, errs: &mut FieldErrors) {
    let selector = &term["labelSelector"];
    for list in
        ["matchLabelKeys", "mismatchLabelKeys"].iter().filter(|list| !term[**list].is_empty())
    {
        let field_path = format_args!("{field_path}.{list}");
        if selector.is_null() {
            errs.forbidden(field_path, "must not be specified when labelSelector is not set");
            continue;
        }

        for (i, key) in term[*list].items().iter().enumerate() {
            add_invalid(
                format_args!("{field_path}[{i}]"),
                key.text(),
                names::validate_qualified_name(key.text()),
                errs,
            );
        }
    }

    let match_keys = term["matchLabelKeys"].items().iter().map(Value::text).enumerate();
    let match_keys: BTreeMap<&str, usize> = match_keys.map(|(i, key)| (key, i)).collect_map();
    let mut selector_keys: BTreeSet<&str> =
        selector["matchLabels"].members().map(|(key, _)| key).collect_set();

    for expr in selector["matchExpressions"].items() {
        let key = expr["key"].text();
        if let (false, Some(i)) = (selector_keys.insert(key), match_keys.get(key)) {
            errs.invalid(
                format!("{field_path}[{i}]"),
                key,
                "exists in both matchLabelKeys and labelSelector",
            );
        }
    }

    let mismatch_keys: BTreeSet<&str> =
        term["mismatchLabelKeys"].items().iter().map(Value::text).collect_set();
    for (i, key) in term["matchLabelKeys"].items().iter().enumerate() {
        if mismatch_keys.contains(key.text()) {
            let detail = "exists in both matchLabelKeys and mismatchLabelKeys";
            errs.invalid(format!("{field_path}.matchLabelKeys[{i}]"), key.clone(), detail);
        }
    }
}

pub(crate) fn validate_topology_spread_constraints(
    path: FieldPath<'_>,
    v: &Value,
    errs: &mut FieldErrors,
) {
    let list = v.items();
    let pair = |constraint: &'_ Value| {
        (
            constraint["topologyKey"].text().to_owned(),
            constraint["whenUnsatisfiable"].text().to_owned(),
        )
    };

    let last_index =
        list.iter().enumerate().map(|(i, constraint)| (pair(constraint), i)).collect_map();
    for (i, constraint) in list.iter().enumerate() {
        let field_path = format_args!("{path}[{i}]");
        if constraint["maxSkew"].as_int().unwrap_or(0) <= 0 {
            errs.invalid(
                format!("{field_path}.maxSkew"),
                constraint["maxSkew"].clone(),
                "must be greater than zero",
            );
        }

        if constraint["topologyKey"].text().is_empty() {
            errs.required(format!("{field_path}.topologyKey"), "can not be empty");
        }

        let supported = ["DoNotSchedule", "ScheduleAnyway"];
        if !supported.contains(&constraint["whenUnsatisfiable"].text()) {
            errs.not_supported(
                format!("{field_path}.whenUnsatisfiable"),
                constraint["whenUnsatisfiable"].clone(),
                &supported,
            );
        }

        if let Some(n) = constraint["minDomains"].as_int() {
            let field_path = format_args!("{field_path}.minDomains");
            if n <= 0 {
                errs.invalid(field_path, n, "must be greater than zero");
            }

            let when_unsatisfiable = constraint["whenUnsatisfiable"].text();
            if when_unsatisfiable != "DoNotSchedule" {
                let detail = "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ";
                errs.invalid(field_path, n, format!("{detail}{when_unsatisfiable}"));
            }
        }

        // Upstream reports the first of two duplicates.
        if last_index.get(&pair(constraint)).is_some_and(|last_index| *last_index > i) {
            let shown = format!(
                "{{{}, {}}}",
                constraint["topologyKey"].text(),
                constraint["whenUnsatisfiable"].text()
            );
            errs.duplicate(format!("{field_path}.{{topologyKey, whenUnsatisfiable}}"), shown);
        }

        for key in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            validate_optional_enum(
                format_args!("{field_path}.{key}"),
                &constraint[key],
                &["Honor", "Ignore"],
                errs,
            );
        }

        validate_match_label_keys(field_path, constraint, errs);
        crate::validation::validate_label_selector(
            format_args!("{field_path}.labelSelector"),
            &constraint["labelSelector"],
            errs,
        );
    }
}
