//! Validation of CustomResourceDefinition.
//!
//! Upstream: `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/validation`.

mod defaults;
mod rules;
pub(crate) mod structural;

use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;

use super::{FIELD_IMMUTABLE, FieldPath, validate_required_enum};
use crate::apiextensions::approval::{API_APPROVED_ANNOTATION, ApiApproval};
use crate::apiextensions::naming;
use crate::apiextensions::schema::all_crd_nodes;
use crate::go_format::to_go_field_names;
use crate::validation::schema_path::{PathSyntax, resolve_field};
use apimachinery::error::FieldErrors;
use apimachinery::value::Value;
use apimachinery::{meta, names};

/// Per-version fields and their top-level names. If all versions agree, upstream's internal type
/// stores the field once and reports errors under that name.
const TOP_LEVEL_FIELDS: [(&str, &str); 4] = [
    ("schema", "validation"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];
const MAX_WARNING_BYTES: usize = 256;
const MAX_SELECTABLE_FIELDS: usize = 8;

/// Validates a CustomResourceDefinition.
pub fn validate_crd(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let group = spec["group"].text();
    let plural = spec["names"]["plural"].text();

    if old.is_none() && meta::name(new) != format!("{plural}.{group}") {
        let detail = "must be spec.names.plural+\".\"+spec.group";
        errs.invalid("metadata.name", meta::name(new), detail);
    }

    match group {
        "" => errs.required("spec.group", ""),
        _ if !names::validate_dns_subdomain(group).is_empty() => {
            errs.invalid("spec.group", group, names::validate_dns_subdomain(group).join(","));
        }
        _ if !group.contains('.') => {
            errs.invalid("spec.group", group, "should be a domain with at least one dot");
        }
        _ => {}
    }

    validate_required_enum(
        format_args!("spec.scope"),
        &spec["scope"],
        &["Cluster", "Namespaced"],
        errs,
    );

    let version_fields = VersionFields::new(new, old);
    validate_versions(new, &version_fields, errs);

    for field in ["plural", "singular", "kind", "listKind"] {
        if spec["names"][field].text().is_empty() {
            errs.required(format!("spec.names.{field}"), "");
        }
    }

    validate_names(format_args!("spec.names"), &spec["names"], errs);
    version_fields.validate_shared(errs);

    let strategy = &spec["conversion"]["strategy"];
    if preserves_unknown(new) && strategy.text() != "None" {
        let detail = "must be None if spec.preserveUnknownFields is true";
        errs.invalid("spec.conversion.strategy", strategy.clone(), detail);
    }
    validate_conversion(&spec["conversion"], errs);

    if let Some(old) = old {
        validate_spec_update(new, old, errs);
    }
    validate_stored_versions(new, errs);
    validate_api_approval(new, old, errs);

    if preserves_unknown(new) && !old.is_some_and(preserves_unknown) {
        let text = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema \
                    instead";
        errs.invalid("spec.preserveUnknownFields", true, text);
    }
}

fn preserves_unknown(crd: &Value) -> bool {
    crd["spec"]["preserveUnknownFields"].as_bool() == Some(true)
}

fn validate_spec_update(new: &Value, old: &Value, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let established = naming::is_condition_true(old, "Established");

    // A CRD may start with a placeholder that a CA injector replaces, but may not go back to one.
    if let Some(bundle) = naming::invalid_ca_bundle(new)
        && established
        && naming::invalid_ca_bundle(old).is_none()
    {
        let detail = "unable to load root certificates: unable to parse bytes as PEM block";
        errs.invalid("spec.conversion.webhookClientConfig.caBundle", bundle, detail);
    }

    // The scope and kind become immutable once the CRD is established.
    for (path, always_immutable) in [
        (&["scope"][..], false),
        (&["names", "kind"], false),
        (&["group"], true),
        (&["names", "plural"], true),
    ] {
        if (always_immutable || established) && spec.at(path) != old["spec"].at(path) {
            let new_value = spec.at(path).cloned().unwrap_or_default();
            errs.invalid(format!("spec.{}", path.join(".")), new_value, FIELD_IMMUTABLE);
        }
    }
}

/// Requires the `api-approved.kubernetes.io` annotation for the `k8s.io` and `kubernetes.io` groups
/// (KEP-2337).
fn validate_api_approval(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let Some(approval) = ApiApproval::of(new) else { return };
    if old.and_then(ApiApproval::of).is_some_and(|old| old.reason() == approval.reason()) {
        return;
    }

    let field = format!("metadata.annotations[{API_APPROVED_ANNOTATION}]");
    match approval {
        ApiApproval::Missing => errs.required(field, approval.message()),
        ApiApproval::Invalid(text) => errs.invalid(field, text, approval.message()),
        ApiApproval::Unapproved(_) | ApiApproval::Approved(_) => {}
    }
}

/// Validates `status.acceptedNames`.
pub fn validate_crd_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    validate_names(format_args!("status.acceptedNames"), &new["status"]["acceptedNames"], errs);
}

fn validate_names(field_path: FieldPath<'_>, names: &Value, errs: &mut FieldErrors) {
    let validate_label = |field: &str, text: &str, errs: &mut FieldErrors| {
        let messages = names::validate_dns1035_label(text);
        // A missing required name is reported by the caller.
        if (!text.is_empty() || field.ends_with(']')) && !messages.is_empty() {
            errs.invalid(format!("{field_path}.{field}"), text, messages.join(","));
        }
    };
    validate_label("plural", names["plural"].text(), errs);
    validate_label("singular", names["singular"].text(), errs);

    for field in ["kind", "listKind"] {
        let text = names[field].text();
        let messages = names::validate_dns1035_label(&text.to_lowercase());
        if !text.is_empty() && !messages.is_empty() {
            let detail = "may have mixed case, but should otherwise match: ";
            errs.invalid(
                format!("{field_path}.{field}"),
                text,
                format!("{detail}{}", messages.join(",")),
            );
        }
    }

    for list in ["shortNames", "categories"] {
        for (i, item) in names[list].items().iter().enumerate() {
            validate_label(&format!("{list}[{i}]"), item.text(), errs);
        }
    }

    let kind = names["kind"].text();
    if !kind.is_empty() && names["listKind"].text() == kind {
        errs.invalid(
            format!("{field_path}.listKind"),
            kind,
            "kind and listKind may not be the same",
        );
    }
}

fn validate_versions(new: &Value, fields: &VersionFields<'_>, errs: &mut FieldErrors) {
    let versions_value = &new["spec"]["versions"];
    let versions = versions_value.items();
    for (i, version) in versions.iter().enumerate() {
        if version["schema"]["openAPIV3Schema"].is_null() && !fields.has_stored_schema(version) {
            errs.required(format!("spec.versions[{i}].schema.openAPIV3Schema"), "");
        }
    }

    if preserves_unknown(new) && all_crd_nodes(new).any(|node| node.has("default")) {
        let detail = "must be false in order to use defaults in the schema";
        errs.invalid("spec.preserveUnknownFields", true, detail);
    }

    for (i, version) in versions.iter().enumerate() {
        let field_path = format!("spec.versions[{i}]");
        validate_version_name(&format!("{field_path}.name"), version, errs);
        validate_deprecation_warning(&format!("{field_path}.deprecationWarning"), version, errs);
        fields.validate_unshared(&field_path, version, errs);
    }

    let names = super::field_values(versions, "name");
    if names.len() < versions.len() {
        errs.invalid(
            "spec.versions",
            to_go_field_names(versions_value),
            "must contain unique version names",
        );
    }

    if versions.iter().filter(|v| v["storage"].as_bool() == Some(true)).count() != 1 {
        let detail = "must have exactly one version marked as storage version";
        errs.invalid("spec.versions", to_go_field_names(versions_value), detail);
    }

    // Upstream's internal type repeats the first version's name.
    if let Some(first) = versions.first().filter(|first| !first["name"].is_empty()) {
        validate_version_name("spec.version", first, errs);
    }
}

fn validate_version_name(field_path: &str, version: &Value, errs: &mut FieldErrors) {
    let name = version["name"].text();
    let messages = names::validate_dns1035_label(name);
    if !messages.is_empty() {
        errs.invalid(field_path, name, messages.join(","));
    }
}

fn validate_stored_versions(crd: &Value, errs: &mut FieldErrors) {
    let stored_versions = &crd["status"]["storedVersions"];
    if stored_versions.is_empty() {
        let detail = "must have at least one stored version";
        return errs.invalid("status.storedVersions", Value::Null, detail);
    }

    let versions = crd["spec"]["versions"].items();
    for version in versions.iter().filter(|v| v["storage"].as_bool() == Some(true)) {
        if !errs.is_full() && !stored_versions.items().contains(&version["name"]) {
            let detail = format!("must have the storage version {}", version["name"].text());
            errs.invalid("status.storedVersions", stored_versions.clone(), detail);
        }
    }

    let names = super::field_values(versions, "name");
    for (i, name) in stored_versions.items().iter().enumerate() {
        if !names.contains(name.text()) {
            let name = name.text();
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions \
                 until a storage migration ensures no data remains persisted in {name} and removes {name} from \
                 status.storedVersions"
            );
            errs.invalid(format!("status.storedVersions[{i}]"), name, detail);
        }
    }
}

/// Validates the `TOP_LEVEL_FIELDS` of a CRD's versions.
struct VersionFields<'a> {
    versions: &'a [Value],
    /// The versions before the update, by name.
    old_versions: BTreeMap<&'a str, &'a Value>,
    /// The fields on which all versions agree.
    shared: Vec<&'static str>,
}

impl<'a> VersionFields<'a> {
    fn new(crd: &'a Value, old: Option<&'a Value>) -> Self {
        let versions = crd["spec"]["versions"].items();
        let old_versions = old.into_iter().flat_map(|old| old["spec"]["versions"].items());
        let is_shared = |field: &&str| versions.iter().all(|v| v[*field] == versions[0][*field]);

        Self {
            versions,
            old_versions: old_versions.map(|old| (old["name"].text(), old)).collect_map(),
            shared: TOP_LEVEL_FIELDS.iter().map(|(field, _)| *field).filter(is_shared).collect(),
        }
    }

    /// Returns whether an update keeps a version's schema. Such a schema is not validated again, so
    /// that a CRD which was accepted under older rules can still be updated and deleted.
    fn has_stored_schema(&self, version: &Value) -> bool {
        self.old_versions.get(version["name"].text()).is_some_and(|old| {
            old["schema"] == version["schema"] && has_status(old) == has_status(version)
        })
    }

    fn validate_shared(&self, errs: &mut FieldErrors) {
        for (field, name) in TOP_LEVEL_FIELDS.iter().filter(|(f, _)| self.shared.contains(f)) {
            self.validate_field(&format!("spec.{name}"), field, self.versions, errs);
        }
    }

    fn validate_unshared(&self, version_path: &str, version: &Value, errs: &mut FieldErrors) {
        for (field, _) in TOP_LEVEL_FIELDS.iter().filter(|(f, _)| !self.shared.contains(f)) {
            let versions = std::slice::from_ref(version);
            self.validate_field(&format!("{version_path}.{field}"), field, versions, errs);
        }
    }

    /// Validates a field that has the same value in all of `versions`.
    fn validate_field(&self, path: &str, field: &str, versions: &[Value], errs: &mut FieldErrors) {
        let Some(version) = versions.first() else { return };
        let value = &version[field];
        match field {
            "schema" if versions.iter().all(|version| self.has_stored_schema(version)) => {}
            "schema" => structural::validate_crd_schema(
                format_args!("{path}.openAPIV3Schema"),
                &value["openAPIV3Schema"],
                versions.iter().any(has_status),
                errs,
            ),
            "subresources" => {
                validate_scale_subresource(&format!("{path}.scale"), &value["scale"], errs)
            }
            "selectableFields" => validate_selectable_fields(path, value, &version["schema"], errs),
            _ => validate_printer_columns(path, value, errs),
        }
    }
}

fn has_status(version: &Value) -> bool {
    version["subresources"].has("status")
}

fn validate_deprecation_warning(field_path: &str, version: &Value, errs: &mut FieldErrors) {
    let Some(text) = version["deprecationWarning"].as_str() else { return };
    let non_printable =
        text.char_indices().find(|(_, c)| c.is_control() || (c.is_whitespace() && *c != ' '));
    let detail = if version["deprecated"].as_bool() != Some(true) {
        "can only be set for deprecated versions".to_owned()
    } else if text.is_empty() {
        "must not be an empty string".to_owned()
    } else if text.len() > MAX_WARNING_BYTES {
        format!("must be <= {MAX_WARNING_BYTES} characters long")
    } else if let Some((i, _)) = non_printable {
        format!(
            "must only contain printable UTF-8 characters; non-printable character found at \
             index {i}"
        )
    } else {
        return;
    };

    errs.invalid(field_path, text, detail);
}

/// Validates `selectableFields`.
fn validate_selectable_fields(
    field_path: &str,
    fields: &Value,
    schema: &Value,
    errs: &mut FieldErrors,
) {
    let list = fields.items();
    let mut seen = BTreeSet::new();
    for (i, selectable_field) in list.iter().enumerate() {
        let field_path = format!("{field_path}[{i}].jsonPath");
        let text = selectable_field["jsonPath"].text().to_owned();
        if text.is_empty() {
            errs.required(field_path, "");
            continue;
        }

        let field_schema =
            match resolve_field(&schema["openAPIV3Schema"], &text, PathSyntax::DotsOnly)
                .map(|field| field.schema)
            {
                Ok(field_schema) => field_schema,
                Err(detail) => {
                    errs.invalid(field_path, text, format!("is an invalid path: {detail}"));
                    continue;
                }
            };

        if text.split('.').nth(1) == Some("metadata") {
            errs.invalid(&field_path, text.as_str(), "must not point to fields in metadata");
        }

        if !matches!(field_schema["type"].text(), "string" | "boolean" | "integer") {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with \
                       formats are allowed.";
            errs.invalid(&field_path, text.as_str(), detail);
        }

        if !seen.insert(text.clone()) {
            errs.duplicate(field_path, text);
        }
    }

    if seen.len() > MAX_SELECTABLE_FIELDS {
        errs.too_many(field_path, seen.len(), MAX_SELECTABLE_FIELDS);
    }
}

fn validate_scale_subresource(field_path: &str, scale: &Value, errs: &mut FieldErrors) {
    if scale.is_null() {
        return;
    }

    for (field, allowed_root, prefixes) in [
        ("specReplicasPath", ".spec", &[".spec."][..]),
        ("statusReplicasPath", ".status", &[".status."]),
        ("labelSelectorPath", "either .spec or .status", &[".spec.", ".status."]),
    ] {
        let path = scale[field].text();
        let field_path = format!("{field_path}.{field}");
        if path.is_empty() {
            if field != "labelSelectorPath" {
                errs.required(field_path, "");
            }
        } else if !path.starts_with('.') {
            errs.invalid(field_path, path, NOT_A_JSON_PATH);
        } else if !prefixes.iter().any(|prefix| path.starts_with(prefix)) {
            errs.invalid(field_path, path, format!("should be a json path under {allowed_root}"));
        }
    }
}

const NOT_A_JSON_PATH: &str = "must be a simple json path starting with .";

fn validate_printer_columns(field_path: &str, columns: &Value, errs: &mut FieldErrors) {
    const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
    const FORMATS: [&str; 8] =
        ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

    for (i, column) in columns.items().iter().enumerate() {
        let field_path = format!("{field_path}[{i}]");
        if column["name"].text().is_empty() {
            errs.required(format!("{field_path}.name"), "");
        }

        for (key, supported) in [("type", &TYPES[..]), ("format", &FORMATS)] {
            let text = column[key].text();
            let detail = format!("must be one of {}", supported.join(","));
            match text {
                "" if key == "type" => errs.required(format!("{field_path}.type"), detail),
                "" => {}
                text if supported.contains(&text) => {}
                text => errs.invalid(format!("{field_path}.{key}"), text, detail),
            }
        }

        match column["jsonPath"].text() {
            "" => errs.required(format!("{field_path}.JSONPath"), ""),
            path if !path.starts_with('.') => {
                errs.invalid(format!("{field_path}.JSONPath"), path, NOT_A_JSON_PATH)
            }
            _ => {}
        }
    }
}

fn validate_conversion(conversion: &Value, errs: &mut FieldErrors) {
    let field_path = "spec.conversion";
    if conversion.is_null() {
        return;
    }

    validate_required_enum(
        format_args!("{}", &format!("{field_path}.strategy")),
        &conversion["strategy"],
        &["None", "Webhook"],
        errs,
    );

    let webhook = &conversion["webhook"];
    if conversion["strategy"].text() != "Webhook" {
        let detail = "should not be set when strategy is not set to Webhook";
        if !webhook["clientConfig"].is_null() {
            errs.forbidden(format!("{field_path}.webhookClientConfig"), detail);
        }
        if !webhook["conversionReviewVersions"].is_empty() {
            errs.forbidden(format!("{field_path}.conversionReviewVersions"), detail);
        }

        return;
    }

    let client_config_path = format!("{field_path}.webhookClientConfig");
    if webhook["clientConfig"].is_null() {
        errs.required(client_config_path, "required when strategy is set to Webhook");
    } else {
        super::admissionregistration::webhook::validate_client_config(
            format_args!("{client_config_path}"),
            &webhook["clientConfig"],
            errs,
        );
    }

    let field_path = format!("{field_path}.conversionReviewVersions");
    if webhook["conversionReviewVersions"].is_empty() {
        errs.required(field_path, "");
    } else {
        super::admissionregistration::webhook::validate_review_versions(
            format_args!("{field_path}"),
            &webhook["conversionReviewVersions"],
            errs,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_fields(change: impl Fn(&mut Value)) -> Vec<String> {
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
        validate_crd(&crd, None, &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    fn with_property(schema: Value) -> Vec<String> {
        error_fields(|crd| {
            let versions = crd.at_mut(&["spec", "versions"]).map(Value::items_mut).unwrap();
            versions[0].set_at(&["schema", "openAPIV3Schema", "properties", "p"], schema.clone());
        })
    }

    #[test]
    fn list_map_key_errors_are_bounded() {
        let keys: Vec<Value> = (0..4000).map(|i| Value::from(format!("key-{i}"))).collect();
        let mut list = apimachinery::json!({"type": "array", "items": {"type": "object"}});
        list.set("x-kubernetes-list-type", "map");
        list.set("x-kubernetes-list-map-keys", Value::Array(keys));

        let schema = apimachinery::json!({"type": "object", "properties": {"spec": list}});
        let mut errs = FieldErrors::new();
        structural::validate_crd_schema(format_args!("schema"), &schema, false, &mut errs);
        assert!((1..100).contains(&errs.len()), "{} errors", errs.len());
    }

    #[test]
    fn stored_schema_is_validated_only_when_it_changes() {
        let crd = |pattern: &str| {
            apimachinery::json!({"spec": {"versions": [{"name": "v1",
                "schema": {"openAPIV3Schema": {"type": "object", "pattern": pattern}}}]}})
        };

        for (pattern, error_count) in [("(old", 0), ("(new", 1)] {
            let mut errs = FieldErrors::new();
            VersionFields::new(&crd(pattern), Some(&crd("(old"))).validate_shared(&mut errs);
            assert_eq!(errs.len(), error_count, "{pattern}");
        }
    }

    #[test]
    fn accepted_names_are_validated() {
        let mut errs = FieldErrors::new();
        let names = apimachinery::json!({"plural": "Foos", "kind": "Foo", "listKind": "Foo"});
        validate_crd_status(
            &apimachinery::json!({"status": {"acceptedNames": names}}),
            None,
            &mut errs,
        );

        let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
        assert_eq!(fields, ["status.acceptedNames.plural", "status.acceptedNames.listKind"]);
    }

    #[test]
    fn invalid_crd_fields_are_reported() {
        assert!(error_fields(|_| {}).is_empty());
        let set = |path: &'static [&'static str], value: &'static str| {
            error_fields(move |crd| crd.set_at(path, value))
        };
        assert_eq!(set(&["spec", "scope"], "Foo"), ["spec.scope"]);
        assert_eq!(set(&["spec", "names", "listKind"], "Foo"), ["spec.names.listKind"]);

        assert_eq!(
            set(&["spec", "conversion", "strategy"], "Webhook"),
            ["spec.conversion.webhookClientConfig", "spec.conversion.conversionReviewVersions"]
        );

        let protected = error_fields(|crd| {
            crd.set_at(&["spec", "group"], "foo.k8s.io");
            crd.set_at(&["metadata", "name"], "foos.foo.k8s.io");
        });
        assert_eq!(protected, ["metadata.annotations[api-approved.kubernetes.io]"]);
    }

    #[test]
    fn schema_must_be_structural() {
        let field_path = "spec.validation.openAPIV3Schema.properties[p]";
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
            let expected: Vec<String> =
                field.into_iter().map(|f| format!("{field_path}.{f}")).collect();
            assert_eq!(with_property(schema.clone()), expected, "{schema}");
        }
    }
}
