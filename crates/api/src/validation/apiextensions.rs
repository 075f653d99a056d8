//! Rules of custom resource definitions.

pub(crate) mod structural;

use std::collections::BTreeSet;

use super::{At, IMMUTABLE, internal, one_of};
use crate::apiextensions::naming;
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use apimachinery::{meta, names};

const APPROVED: &str = "api-approved.kubernetes.io";
/// Parts of a version that upstream keeps once for all versions while they are the same, and under which name.
const SHARED: [(&str, &str); 4] = [
    ("schema", "validation"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];
const WARNING_BYTES_MAX: usize = 256;
const SELECTABLE_MAX: usize = 8;

/// CustomResourceDefinition.
pub fn definition(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let (group, plural) = (spec["group"].text(), spec["names"]["plural"].text());
    if old.is_none() && meta::name(new) != format!("{plural}.{group}") {
        let why = "must be spec.names.plural+\".\"+spec.group";
        errs.invalid("metadata.name", meta::name(new), why);
    }
    match group {
        "" => errs.required("spec.group", ""),
        _ if !names::dns_subdomain(group).is_empty() => {
            errs.invalid("spec.group", group, names::dns_subdomain(group).join(","));
        }
        _ if !group.contains('.') => {
            errs.invalid("spec.group", group, "should be a domain with at least one dot");
        }
        _ => {}
    }
    one_of(format_args!("spec.scope"), &spec["scope"], &["Cluster", "Namespaced"], errs);
    for field in ["plural", "singular", "kind", "listKind"] {
        if spec["names"][field].text().is_empty() {
            errs.required(format!("spec.names.{field}"), "");
        }
    }
    names(format_args!("spec.names"), &spec["names"], errs);
    versions(new, errs);
    conversion(&spec["conversion"], errs);
    approval(new, group, old, errs);
    let keeps = |v: &Value| v["spec"]["preserveUnknownFields"].as_bool() == Some(true);
    if keeps(new) && !old.is_some_and(keeps) {
        let text = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema \
                    instead";
        errs.invalid("spec.preserveUnknownFields", true, text);
    }
    let Some(old) = old else { return };
    let established = naming::is(old, "Established");
    for (path, always) in [
        (&["scope"][..], false),
        (&["names", "kind"], false),
        (&["group"], true),
        (&["names", "plural"], true),
    ] {
        if (always || established) && spec.at(path) != old["spec"].at(path) {
            let found = spec.at(path).cloned().unwrap_or_default();
            errs.invalid(format!("spec.{}", path.join(".")), found, IMMUTABLE);
        }
    }
}

/// Groups of the project itself need its word.
fn approval(new: &Value, group: &str, old: Option<&Value>, errs: &mut FieldErrors) {
    let protected = ["k8s.io", "kubernetes.io"].iter().any(|own| {
        group == *own || group.strip_suffix(own).is_some_and(|rest| rest.ends_with('.'))
    });
    let value = |v: &Value| meta::annotation(v, APPROVED).map(str::to_owned);
    if !protected || old.is_some_and(|old| value(old) == value(new)) {
        return;
    }
    let field = format!("metadata.annotations[{APPROVED}]");
    match value(new).as_deref() {
        None | Some("") => errs.required(
            field,
            format!(
                "protected groups must have approval annotation {APPROVED:?}, see \
                 https://github.com/kubernetes/enhancements/pull/1111"
            ),
        ),
        Some(text) if text.starts_with("unapproved") || text.contains("://") => {}
        Some(text) => errs.invalid(
            field,
            text,
            format!(
                "protected groups must have approval annotation {APPROVED:?} with either a URL or a reason starting \
                 with \"unapproved\", see https://github.com/kubernetes/enhancements/pull/1111"
            ),
        ),
    }
}

/// The names that were found free for a definition.
pub fn definition_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    names(format_args!("status.acceptedNames"), &new["status"]["acceptedNames"], errs);
}

fn names(at: At<'_>, names: &Value, errs: &mut FieldErrors) {
    let label = |field: &str, text: &str, errs: &mut FieldErrors| {
        let found = names::dns_label_1035(text);
        // That a single name is missing is said elsewhere.
        if (!text.is_empty() || field.ends_with(']')) && !found.is_empty() {
            errs.invalid(format!("{at}.{field}"), text, found.join(","));
        }
    };
    label("plural", names["plural"].text(), errs);
    label("singular", names["singular"].text(), errs);
    for field in ["kind", "listKind"] {
        let text = names[field].text();
        let found = names::dns_label_1035(&text.to_lowercase());
        if !text.is_empty() && !found.is_empty() {
            let why = "may have mixed case, but should otherwise match: ";
            errs.invalid(format!("{at}.{field}"), text, format!("{why}{}", found.join(",")));
        }
    }
    for list in ["shortNames", "categories"] {
        for (i, item) in names[list].items().iter().enumerate() {
            label(&format!("{list}[{i}]"), item.text(), errs);
        }
    }
    let kind = names["kind"].text();
    if !kind.is_empty() && names["listKind"].text() == kind {
        errs.invalid(format!("{at}.listKind"), kind, "kind and listKind may not be the same");
    }
}

fn versions(new: &Value, errs: &mut FieldErrors) {
    let given = &new["spec"]["versions"];
    let all = given.items();
    for (i, version) in all.iter().enumerate() {
        let text = version["name"].text();
        let at = format!("spec.versions[{i}]");
        let wrong = names::dns_label_1035(text);
        if !wrong.is_empty() {
            errs.invalid(format_args!("{at}.name"), text, wrong.join(","));
        }
        if version["schema"]["openAPIV3Schema"].is_null() {
            errs.required(format!("{at}.schema.openAPIV3Schema"), "");
        }
        deprecation(&format!("{at}.deprecationWarning"), version, errs);
    }
    let names = super::texts(all, "name");
    if names.len() < all.len() {
        errs.invalid("spec.versions", internal(given), "must contain unique version names");
    }
    let stored: Vec<&Value> = all.iter().filter(|v| v["storage"].as_bool() == Some(true)).collect();
    if stored.len() != 1 {
        let why = "must have exactly one version marked as storage version";
        errs.invalid("spec.versions", internal(given), why);
    }
    let kept = &new["status"]["storedVersions"];
    match stored.last() {
        _ if kept.is_empty() => {
            errs.invalid(
                "status.storedVersions",
                Value::Null,
                "must have at least one stored version",
            );
        }
        Some(last) if !kept.items().contains(&last["name"]) => {
            let why = format!("must have the storage version {}", last["name"].text());
            errs.invalid("status.storedVersions", kept.clone(), why);
        }
        _ => {}
    }
    for (i, name) in kept.items().iter().enumerate() {
        if !names.contains(name.text()) {
            let name = name.text();
            let why = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions \
                 until a storage migration ensures no data remains persisted in {name} and removes {name} from \
                 status.storedVersions"
            );
            errs.invalid(format!("status.storedVersions[{i}]"), name, why);
        }
    }
    parts(all, errs);
}

/// What a version says of its schema and what clients see of it.
fn parts(all: &[Value], errs: &mut FieldErrors) {
    let any_status = all.iter().any(|v| v["subresources"].has("status"));
    for (part, shared) in SHARED {
        let same = all.iter().all(|v| v[part] == all[0][part]);
        let count = if same { all.len().min(1) } else { all.len() };
        for (i, version) in all.iter().take(count).enumerate() {
            let at =
                if same { format!("spec.{shared}") } else { format!("spec.versions[{i}].{part}") };
            let v = &version[part];
            match part {
                "schema" => {
                    let status =
                        if same { any_status } else { version["subresources"].has("status") };
                    let at = format!("{at}.openAPIV3Schema");
                    structural::schema(format_args!("{at}"), &v["openAPIV3Schema"], status, errs);
                }
                "subresources" => scale(&format!("{at}.scale"), &v["scale"], errs),
                "selectableFields" => selectable(&at, v, &version["schema"], errs),
                _ => columns(&at, v, errs),
            }
        }
    }
}

fn deprecation(at: &str, version: &Value, errs: &mut FieldErrors) {
    let Some(text) = version["deprecationWarning"].as_str() else { return };
    let odd = text.char_indices().find(|(_, c)| c.is_control());
    let wrong = if version["deprecated"].as_bool() != Some(true) {
        "can only be set for deprecated versions".to_owned()
    } else if text.is_empty() {
        "must not be an empty string".to_owned()
    } else if text.len() > WARNING_BYTES_MAX {
        format!("must be <= {WARNING_BYTES_MAX} characters long")
    } else if let Some((i, _)) = odd {
        format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {i}"
        )
    } else {
        return;
    };
    errs.invalid(at, text, wrong);
}

/// Fields by which clients may choose objects.
fn selectable(at: &str, fields: &Value, schema: &Value, errs: &mut FieldErrors) {
    let list = fields.items();
    let mut before = BTreeSet::new();
    for (i, given) in list.iter().enumerate() {
        let (at, text) = (format!("{at}[{i}].jsonPath"), given["jsonPath"].text().to_owned());
        if text.is_empty() {
            errs.required(at, "");
            continue;
        }
        let found = match structural::find(&schema["openAPIV3Schema"], &text, false) {
            Ok(found) => found,
            Err(why) => {
                errs.invalid(at, text, format!("is an invalid path: {why}"));
                continue;
            }
        };
        if text.starts_with(".metadata") {
            errs.invalid(&at, text.as_str(), "must not point to fields in metadata");
        }
        if !matches!(found["type"].text(), "string" | "boolean" | "integer") {
            let why = "must point to a field of type string, boolean or integer. Enum string fields and strings with \
                       formats are allowed.";
            errs.invalid(&at, text.as_str(), why);
        }
        if !before.insert(text.clone()) {
            errs.duplicate(at, text);
        }
    }
    if list.len() > SELECTABLE_MAX {
        errs.too_many(at, list.len(), SELECTABLE_MAX);
    }
}

fn scale(at: &str, scale: &Value, errs: &mut FieldErrors) {
    if scale.is_null() {
        return;
    }
    for (field, under, below) in [
        ("specReplicasPath", ".spec", &[".spec."][..]),
        ("statusReplicasPath", ".status", &[".status."]),
        ("labelSelectorPath", "either .spec or .status", &[".spec.", ".status."]),
    ] {
        let (path, at) = (scale[field].text(), format!("{at}.{field}"));
        if path.is_empty() {
            if field != "labelSelectorPath" {
                errs.required(at, "");
            }
        } else if !path.starts_with('.') {
            errs.invalid(at, path, NO_PATH);
        } else if !below.iter().any(|prefix| path.starts_with(prefix)) {
            errs.invalid(at, path, format!("should be a json path under {under}"));
        }
    }
}

const NO_PATH: &str = "must be a simple json path starting with .";

fn columns(at: &str, columns: &Value, errs: &mut FieldErrors) {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    const FORMATS: [&str; 8] =
        ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
    for (i, column) in columns.items().iter().enumerate() {
        let at = format!("{at}[{i}]");
        if column["name"].text().is_empty() {
            errs.required(format!("{at}.name"), "");
        }
        for (key, known) in [("type", &TYPES[..]), ("format", &FORMATS)] {
            let (text, why) = (column[key].text(), format!("must be one of {}", known.join(",")));
            match text {
                "" if key == "type" => errs.required(format!("{at}.type"), why),
                "" => {}
                text if known.contains(&text) => {}
                text => errs.invalid(format!("{at}.{key}"), text, why),
            }
        }
        match column["jsonPath"].text() {
            "" => errs.required(format!("{at}.JSONPath"), ""),
            path if !path.starts_with('.') => errs.invalid(format!("{at}.JSONPath"), path, NO_PATH),
            _ => {}
        }
    }
}

fn conversion(conversion: &Value, errs: &mut FieldErrors) {
    let at = "spec.conversion";
    if conversion.is_null() {
        return;
    }
    one_of(
        format_args!("{}", &format!("{at}.strategy")),
        &conversion["strategy"],
        &["None", "Webhook"],
        errs,
    );
    let webhook = &conversion["webhook"];
    if conversion["strategy"].text() != "Webhook" {
        let why = "should not be set when strategy is not set to Webhook";
        if !webhook["clientConfig"].is_null() {
            errs.forbidden(format!("{at}.webhookClientConfig"), why);
        }
        if !webhook["conversionReviewVersions"].is_empty() {
            errs.forbidden(format!("{at}.conversionReviewVersions"), why);
        }
        return;
    }
    let client = format!("{at}.webhookClientConfig");
    if webhook["clientConfig"].is_null() {
        errs.required(client, "required when strategy is set to Webhook");
    } else {
        super::admissionregistration::webhook::client(
            format_args!("{client}"),
            &webhook["clientConfig"],
            errs,
        );
    }
    let at = format!("{at}.conversionReviewVersions");
    if webhook["conversionReviewVersions"].is_empty() {
        errs.required(at, "");
    } else {
        super::admissionregistration::webhook::review_versions(
            format_args!("{at}"),
            &webhook["conversionReviewVersions"],
            errs,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(change: impl Fn(&mut Value)) -> Vec<String> {
        let mut crd = apimachinery::json!({
            "metadata": {"name": "foos.ex.com"},
            "spec": {"group": "ex.com", "scope": "Namespaced",
                "names": {"plural": "foos", "singular": "foo", "kind": "Foo", "listKind": "FooList"},
                "versions": [{"name": "v1", "served": true, "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object", "properties": {}}}}]},
            "status": {"storedVersions": ["v1"]}
        });
        change(&mut crd);
        let mut errs = FieldErrors::new();
        definition(&crd, None, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    fn with_property(schema: Value) -> Vec<String> {
        fields(|crd| {
            let versions = crd.at_mut(&["spec", "versions"]).map(Value::items_mut).unwrap();
            versions[0].set_at(&["schema", "openAPIV3Schema", "properties", "p"], schema.clone());
        })
    }

    #[test]
    fn many_wrong_keys_are_not_all_shown_for_each() {
        let keys: Vec<Value> = (0..4000).map(|i| Value::from(format!("key-{i}"))).collect();
        let mut list = apimachinery::json!({"type": "array", "items": {"type": "object"}});
        list.set("x-kubernetes-list-type", "map");
        list.set("x-kubernetes-list-map-keys", Value::Array(keys));
        let schema = apimachinery::json!({"type": "object", "properties": {"spec": list}});
        let mut errs = FieldErrors::new();
        structural::schema(format_args!("schema"), &schema, false, &mut errs);
        assert!((1..100).contains(&errs.len()), "{} errors", errs.len());
    }

    #[test]
    fn accepted_names_are_names() {
        let mut errs = FieldErrors::new();
        let names = apimachinery::json!({"plural": "Foos", "kind": "Foo", "listKind": "Foo"});
        definition_status(
            &apimachinery::json!({"status": {"acceptedNames": names}}),
            None,
            &mut errs,
        );
        let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
        assert_eq!(fields, ["status.acceptedNames.plural", "status.acceptedNames.listKind"]);
    }

    #[test]
    fn a_definition_is_refused_for_what_is_wrong_with_it() {
        assert!(fields(|_| {}).is_empty());
        let set = |path: &'static [&'static str], value: &'static str| {
            fields(move |crd| crd.set_at(path, value))
        };
        assert_eq!(set(&["spec", "scope"], "Foo"), ["spec.scope"]);
        assert_eq!(set(&["spec", "names", "listKind"], "Foo"), ["spec.names.listKind"]);
        assert_eq!(
            set(&["spec", "conversion", "strategy"], "Webhook"),
            ["spec.conversion.webhookClientConfig", "spec.conversion.conversionReviewVersions"]
        );
        let protected = fields(|crd| {
            crd.set_at(&["spec", "group"], "foo.k8s.io");
            crd.set_at(&["metadata", "name"], "foos.foo.k8s.io");
        });
        assert_eq!(protected, ["metadata.annotations[api-approved.kubernetes.io]"]);
    }

    #[test]
    fn a_schema_has_to_be_structural() {
        let at = "spec.validation.openAPIV3Schema.properties[p]";
        let cases = [
            (apimachinery::json!({"type": "string"}), None),
            (apimachinery::json!({"x-kubernetes-int-or-string": true}), None),
            (apimachinery::json!({}), Some("type")),
            (apimachinery::json!({"type": "foo"}), Some("type")),
            (apimachinery::json!({"type": "array"}), Some("items")),
            (
                apimachinery::json!({"type": "array", "items": {"type": "object"}, "x-kubernetes-list-type": "map"}),
                Some("x-kubernetes-list-map-keys"),
            ),
        ];
        for (schema, field) in cases {
            let wanted: Vec<String> = field.into_iter().map(|f| format!("{at}.{f}")).collect();
            assert_eq!(with_property(schema.clone()), wanted, "{schema}");
        }
    }
}
