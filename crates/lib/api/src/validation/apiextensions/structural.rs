//! Validation of CRD schemas: the supported OpenAPI subset and the structural schema rules
//! (KEP-2335).
//!
//! Upstream: `k8s.io/apiextensions-apiserver/pkg/apiserver/schema`.

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;

use super::defaults::validate_defaults;
use crate::apiextensions::schema::all_nodes;
use crate::validation::schema_path::{PathSyntax, resolve_field};
use crate::validation::{FieldPath, validate_optional_enum};
use apimachinery::error::{FieldError, FieldErrors};
use apimachinery::value::Value;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
const EMBEDDED_RESOURCE: &str = "x-kubernetes-embedded-resource";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const LIST_MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";
const VALIDATIONS: &str = "x-kubernetes-validations";

/// The keywords forbidden inside `allOf`, `anyOf`, `oneOf` and `not`, with the word that the error
/// message uses.
const FORBIDDEN_IN_COMBINATORS: [(&str, &str); 13] = [
    ("type", "empty"),
    ("additionalProperties", "undefined"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    (PRESERVE_UNKNOWN_FIELDS, "false"),
    (EMBEDDED_RESOURCE, "false"),
    (INT_OR_STRING, "false"),
    (LIST_MAP_KEYS, "empty"),
    (LIST_TYPE, "undefined"),
    (MAP_TYPE, "undefined"),
    (VALIDATIONS, "empty"),
];
const UNSUPPORTED: [&str; 6] =
    ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"];

/// The keywords allowed at the root when the status subresource is enabled, by upstream's Go field
/// names.
const ALLOWED_AT_ROOT: &str = "Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum \
MaxLength MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example \
XPreserveUnknownFields XValidations";

/// Returns whether a schema keyword is set. Defaulting has already removed the empty values that
/// mean the same as none.
fn is_set(v: &Value) -> bool {
    !v.is_null()
}

fn is_true(v: &Value, key: &str) -> bool {
    v[key].as_bool() == Some(true)
}

/// Validates the schema of a CRD version. `has_status` is set if the status subresource is enabled.
pub(crate) fn validate_crd_schema(
    field_path: FieldPath<'_>,
    root: &Value,
    has_status: bool,
    errs: &mut FieldErrors,
) {
    if root.is_null() {
        return;
    }

    let earlier_errors = errs.len();
    if has_status {
        validate_root_with_status(field_path, root, errs);
    }
    if is_true(root, "nullable") {
        errs.forbidden(format!("{field_path}.nullable"), "nullable cannot be true at the root");
    }

    // The structural rules are not checked if the schema uses unsupported keywords.
    let mut structural_errs = FieldErrors::new();
    if !all_nodes(root).any(has_unsupported_keyword) {
        structural_errs = structural_errors(field_path, root);
        if structural_errs.is_empty() {
            validate_defaults(field_path, root, &mut structural_errs);
        }
    }

    let is_structural = structural_errs.is_empty() && !all_nodes(root).any(has_unsupported_keyword);
    errs.extend(structural_errs);
    validate_openapi(
        field_path,
        root,
        &SchemaPosition { is_root: true, ..SchemaPosition::default() },
        errs,
    );

    if is_structural {
        super::rules::validate_rules(&field_path.to_string(), root, errs);
    }

    if errs.len() == earlier_errors && all_nodes(root).any(|node| node.has("$schema")) {
        errs.invalid(field_path, "", "OpenAPIV3Schema 'schema' is not supported");
    }
}

/// Returns whether a node has a keyword that a structural schema cannot express.
fn has_unsupported_keyword(node: &Value) -> bool {
    UNSUPPORTED.iter().any(|key| node.has(key))
        || node.has("$schema")
        || !node["items"].items().is_empty()
        || node[PRESERVE_UNKNOWN_FIELDS].as_bool() == Some(false)
}

/// Returns the violations of the structural schema rules, sorted by their text.
fn structural_errors(field_path: FieldPath<'_>, root: &Value) -> FieldErrors {
    let mut found = FieldErrors::new();
    validate_structural(field_path, root, Level::Root, &mut found);
    validate_combinator_completeness(root, field_path, root, field_path, &mut found);

    let mut errors: Vec<&FieldError> = found.iter().collect();
    errors.sort_by_cached_key(|error| format!("{}: {}", error.field, error.message()));

    let mut sorted = FieldErrors::new();
    errors.into_iter().for_each(|error| sorted.push(&error.field, error.reason.clone()));
    sorted
}

fn validate_root_with_status(field_path: FieldPath<'_>, root: &Value, errs: &mut FieldErrors) {
    let kind = root["type"].text();
    if !kind.is_empty() && kind != "object" {
        let detail = "only \"object\" is allowed as the type at the root of the schema if the status subresource is \
                    enabled";
        return errs.invalid(format!("{field_path}.type"), kind, detail);
    }

    let allowed = |key: &str| match key {
        PRESERVE_UNKNOWN_FIELDS | VALIDATIONS => true,
        _ => ALLOWED_AT_ROOT.split(' ').any(|name| name.eq_ignore_ascii_case(key)),
    };

    if root.members().any(|(key, v)| !allowed(key) && is_set(v)) {
        let detail = format!(
            "only [{ALLOWED_AT_ROOT}] fields are allowed at the root of the schema if the status \
             subresource is enabled"
        );
        errs.invalid(field_path, crate::go_format::to_go_field_names(root), detail);
    }
}

/// The position of a schema node, for error messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Validates the structural invariants of a node and its descendants.
fn validate_structural(
    field_path: FieldPath<'_>,
    schema: &Value,
    level: Level,
    errs: &mut FieldErrors,
) {
    let kind = schema["type"].text();
    let is_root = level == Level::Root;
    let additional = &schema["additionalProperties"];

    if kind == "array" && schema["items"].is_null() {
        errs.required(format!("{field_path}.items"), "must be specified");
    }

    for (field, level) in [("items", Level::Item), ("additionalProperties", Level::Field)] {
        if schema[field].as_object().is_some() {
            validate_structural(format_args!("{field_path}.{field}"), &schema[field], level, errs);
        }
    }

    for (key, inner) in schema["properties"].members() {
        validate_structural(
            format_args!("{field_path}.properties[{key}]"),
            inner,
            Level::Field,
            errs,
        );
    }

    if is_root && !additional.is_null() {
        errs.forbidden(
            format!("{field_path}.additionalProperties"),
            "must not be used at the root",
        );
    }

    for key in [PRESERVE_UNKNOWN_FIELDS, EMBEDDED_RESOURCE]
        .iter()
        .filter(|key| is_true(schema, key) && is_true(schema, INT_OR_STRING))
    {
        let detail = "must be false if x-kubernetes-int-or-string is true";
        errs.invalid(format!("{field_path}.{key}"), true, detail);
    }

    let skip_first_all_of =
        schema["allOf"].items().first().is_some_and(|part| is_int_or_string(&part["anyOf"]));
    let exempt = IntOrStringExemption {
        any_of: is_int_or_string(&schema["anyOf"]),
        first_all_of: skip_first_all_of,
    };
    validate_value_validations(field_path, schema, exempt, errs);

    let embedded = is_true(schema, EMBEDDED_RESOURCE);
    let detail = "must be object if x-kubernetes-embedded-resource is true";
    match kind {
        "" if embedded => errs.required(format!("{field_path}.type"), detail),
        "object" => {}
        _ if embedded => errs.invalid(format!("{field_path}.type"), kind, detail),
        "" if !is_true(schema, INT_OR_STRING) && !is_true(schema, PRESERVE_UNKNOWN_FIELDS) => {
            let position = match level {
                Level::Root => "at the root",
                Level::Item => "for specified array items",
                Level::Field => "for specified object fields",
            };
            errs.required(format!("{field_path}.type"), format!("must not be empty {position}"));
        }
        _ => {}
    }

    if is_root && !kind.is_empty() && kind != "object" {
        errs.invalid(format!("{field_path}.type"), kind, "must be object at the root");
    }
    if is_root || embedded {
        validate_meta_fields(field_path, schema, is_root, errs);
    }

    if embedded && !additional.is_null() {
        let detail = "must not be used if x-kubernetes-embedded-resource is set";
        errs.forbidden(format!("{field_path}.additionalProperties"), detail);
    }

    if embedded && !is_true(schema, PRESERVE_UNKNOWN_FIELDS) && schema["properties"].is_empty() {
        let detail = "must not be empty if x-kubernetes-embedded-resource is true without \
                    x-kubernetes-preserve-unknown-fields";
        errs.required(format!("{field_path}.properties"), detail);
    }
}

/// Validates what a schema says about the implicit `apiVersion`, `kind` and `metadata` fields.
fn validate_meta_fields(
    field_path: FieldPath<'_>,
    schema: &Value,
    is_root: bool,
    errs: &mut FieldErrors,
) {
    for (key, kind) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
        let property = &schema["properties"][key];
        if !property.is_null() && property["type"].text() != kind {
            let field_path = format_args!("{field_path}.properties[{key}].type");
            errs.invalid(field_path, property["type"].text(), format!("must be {kind}"));
        }
    }

    let metadata = &schema["properties"]["metadata"];
    let only_names =
        metadata["properties"].members().all(|(key, _)| matches!(key, "name" | "generateName"));
    let allowed = |key: &str| matches!(key, "type" | "default" | "properties");

    if is_root && (!only_names || metadata.members().any(|(key, v)| !allowed(key) && is_set(v))) {
        let detail = "must not specify anything other than name and generateName, but metadata \
            is implicitly specified";
        errs.forbidden(format!("{field_path}.properties[metadata]"), detail);
    }
}

/// Returns whether an `anyOf` is the int-or-string form, the only one in which a combinator may
/// specify types.
fn is_int_or_string(any_of: &Value) -> bool {
    *any_of == apimachinery::json!([{"type": "integer"}, {"type": "string"}])
}

/// The `anyOf` lists that hold the int-or-string form, and so are not validated.
#[derive(Clone, Copy, Debug)]
struct IntOrStringExemption {
    /// The node's own `anyOf`.
    any_of: bool,
    /// The `anyOf` of the node's first `allOf` entry.
    first_all_of: bool,
}

impl IntOrStringExemption {
    const NONE: Self = Self { any_of: false, first_all_of: false };
}

/// Validates a node's value validations: its combinators and `pattern`.
fn validate_value_validations(
    field_path: FieldPath<'_>,
    v: &Value,
    exempt: IntOrStringExemption,
    errs: &mut FieldErrors,
) {
    for list in
        ["anyOf", "allOf", "oneOf"].iter().filter(|list| **list != "anyOf" || !exempt.any_of)
    {
        for (i, part) in v[*list].items().iter().enumerate() {
            let any_of = *list == "allOf" && exempt.first_all_of && i == 0;
            let exempt = IntOrStringExemption { any_of, first_all_of: false };
            validate_nested(format_args!("{field_path}.{list}[{i}]"), part, exempt, errs);
        }
    }

    if v["not"].as_object().is_some() {
        validate_nested(
            format_args!("{field_path}.not"),
            &v["not"],
            IntOrStringExemption::NONE,
            errs,
        );
    }

    if let Some(pattern) = v["pattern"].as_str()
        && let Err(error) = cel::re2::compile(pattern)
    {
        let detail = format!("must be a valid regular expression, but isn't: {error}");
        errs.invalid(format!("{field_path}.pattern"), pattern, detail);
    }
}

fn validate_nested(
    field_path: FieldPath<'_>,
    v: &Value,
    exempt: IntOrStringExemption,
    errs: &mut FieldErrors,
) {
    validate_value_validations(field_path, v, exempt, errs);
    if v["items"].as_object().is_some() {
        validate_nested(
            format_args!("{field_path}.items"),
            &v["items"],
            IntOrStringExemption::NONE,
            errs,
        );
    }
    for (key, inner) in v["properties"].members() {
        validate_nested(
            format_args!("{field_path}.properties[{key}]"),
            inner,
            IntOrStringExemption::NONE,
            errs,
        );
    }
    for (key, expected) in FORBIDDEN_IN_COMBINATORS.iter().filter(|(key, _)| is_set(&v[*key])) {
        if *key == "additionalProperties" && v[*key].as_bool() == Some(false) {
            continue;
        }
        errs.forbidden(
            format!("{field_path}.{key}"),
            format!("must be {expected} to be structural"),
        );
    }

    if v["properties"].has("metadata") {
        let detail = "must not be specified in a nested context";
        errs.forbidden(format!("{field_path}.properties[metadata]"), detail);
    }
}

/// Validates that every field named in the combinators of `node` also exists in `structural`.
fn validate_combinator_completeness(
    structural: &Value,
    structural_path: FieldPath<'_>,
    node: &Value,
    node_path: FieldPath<'_>,
    errs: &mut FieldErrors,
) {
    for list in ["allOf", "anyOf", "oneOf"] {
        for (i, part) in node[list].items().iter().enumerate() {
            let part_path = format_args!("{node_path}.{list}[{i}]");
            validate_completeness(structural, structural_path, part, part_path, errs);
        }
    }

    if let Some(part) = node.get("not") {
        let part_path = format_args!("{node_path}.not");
        validate_completeness(structural, structural_path, part, part_path, errs);
    }
}

/// Validates that `node`, which is inside a combinator, and its descendants exist in `structural`.
fn validate_completeness(
    structural: &Value,
    structural_path: FieldPath<'_>,
    node: &Value,
    node_path: FieldPath<'_>,
    errs: &mut FieldErrors,
) {
    if structural.is_null() {
        return errs.required(structural_path, format!("because it is defined in {node_path}"));
    }
    validate_combinator_completeness(structural, structural_path, node, node_path, errs);

    if let Some(items) = node.get("items") {
        let structural_path = format_args!("{structural_path}.items");
        let node_path = format_args!("{node_path}.items");
        validate_completeness(&structural["items"], structural_path, items, node_path, errs);
    }

    for (key, property) in node["properties"].members() {
        let structural_path = format_args!("{structural_path}.properties[{key}]");
        let node_path = format_args!("{node_path}.properties[{key}]");
        let structural = &structural["properties"][key];
        validate_completeness(structural, structural_path, property, node_path, errs);
    }
}

/// The position of a schema node, for position-dependent rules.
#[derive(Clone, Default)]
struct SchemaPosition {
    is_root: bool,
    /// Whether the node is inside `apiVersion`, `kind` or `metadata`.
    inside_meta: bool,
    /// If defaults are forbidden here, the reason.
    no_default: Option<String>,
}

/// Validates the OpenAPI keywords of a node and all its descendants.
fn validate_openapi(
    field_path: FieldPath<'_>,
    schema: &Value,
    position: &SchemaPosition,
    errs: &mut FieldErrors,
) {
    if !schema["type"].text().is_empty() {
        validate_optional_enum(format_args!("{field_path}.type"), &schema["type"], &TYPES, errs);
    }
    if let Some(reason) = position.no_default.as_ref().filter(|_| schema.has("default")) {
        errs.forbidden(format!("{field_path}.default"), format!("must not be set {reason}"));
    }
    for key in UNSUPPORTED.iter().filter(|key| schema.has(key)) {
        errs.forbidden(format!("{field_path}.{key}"), format!("{key} is not supported"));
    }

    let additional = &schema["additionalProperties"];
    let exclusive = !additional.is_null()
        && additional.as_bool() != Some(true)
        && !schema["properties"].is_empty();

    for (violated, key, text) in [
        (
            schema["type"].text() == "null",
            "type",
            "type cannot be set to null, use nullable as an alternative",
        ),
        (
            !schema["items"].items().is_empty(),
            "items",
            "items must be a schema object and not an array",
        ),
        (
            position.inside_meta && is_true(schema, EMBEDDED_RESOURCE),
            EMBEDDED_RESOURCE,
            "must not be used inside of resource meta",
        ),
        (
            is_true(schema, "uniqueItems"),
            "uniqueItems",
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
        ),
        (
            exclusive,
            "additionalProperties",
            "additionalProperties and properties are mutual exclusive",
        ),
    ] {
        if violated {
            errs.forbidden(format!("{field_path}.{key}"), text);
        }
    }

    validate_children(field_path, schema, position, errs);
    if schema[PRESERVE_UNKNOWN_FIELDS].as_bool() == Some(false) {
        errs.invalid(
            format!("{field_path}.{PRESERVE_UNKNOWN_FIELDS}"),
            false,
            "must be true or undefined",
        );
    }

    validate_list_and_map_types(field_path, schema, errs);
    for (i, rule) in schema[VALIDATIONS].items().iter().enumerate() {
        validate_cel_rule(format_args!("{field_path}.{VALIDATIONS}[{i}]"), rule, schema, errs);
    }
}

fn validate_children(
    field_path: FieldPath<'_>,
    schema: &Value,
    position: &SchemaPosition,
    errs: &mut FieldErrors,
) {
    let base = SchemaPosition { is_root: false, ..position.clone() };
    if schema["additionalProperties"].as_object().is_some() {
        let mut inner = base.clone();
        if position.inside_meta {
            let reason = "inside additionalProperties applying to object metadata";
            inner.no_default = Some(reason.to_owned());
        }

        validate_openapi(
            format_args!("{field_path}.additionalProperties"),
            &schema["additionalProperties"],
            &inner,
            errs,
        );
    }

    for (key, property) in schema["properties"].members() {
        let mut inner = base.clone();
        if (position.is_root || is_true(schema, EMBEDDED_RESOURCE))
            && matches!(key, "metadata" | "kind" | "apiVersion")
        {
            inner.inside_meta = true;
            if position.is_root {
                inner.no_default = Some(format!("in top-level {key}"));
            }
        }

        validate_openapi(format_args!("{field_path}.properties[{key}]"), property, &inner, errs);
    }

    for field in ["not", "items"].iter().filter(|field| schema[**field].as_object().is_some()) {
        validate_openapi(format_args!("{field_path}.{field}"), &schema[*field], &base, errs);
    }

    for list in ["allOf", "oneOf", "anyOf", "items"] {
        for (i, part) in schema[list].items().iter().enumerate() {
            validate_openapi(format_args!("{field_path}.{list}[{i}]"), part, &base, errs);
        }
    }
}

/// Validates `x-kubernetes-list-type` and `x-kubernetes-map-type`.
fn validate_list_and_map_types(field_path: FieldPath<'_>, schema: &Value, errs: &mut FieldErrors) {
    let kind = schema["type"].text();
    let list = schema[LIST_TYPE].text();
    let items = &schema["items"];

    for (key, expected) in [(MAP_TYPE, "object"), (LIST_TYPE, "array")] {
        let detail = format!("must be {expected} if {key} is specified");
        match kind {
            _ if !schema.has(key) || kind == expected => {}
            "" => errs.required(format!("{field_path}.type"), detail),
            _ => errs.invalid(format!("{field_path}.type"), kind, detail),
        }
    }

    validate_optional_enum(
        format_args!("{field_path}.{MAP_TYPE}"),
        &schema[MAP_TYPE],
        &["atomic", "granular"],
        errs,
    );

    if kind == "array" && list == "set" {
        let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
        match items["type"].text() {
            "array" if !matches!(items[LIST_TYPE].text(), "" | "atomic") => {
                errs.invalid(
                    format!("{field_path}.items.{LIST_TYPE}"),
                    items[LIST_TYPE].clone(),
                    detail,
                );
            }
            "object" if items[MAP_TYPE].text() != "atomic" => {
                errs.invalid(
                    format!("{field_path}.items.{MAP_TYPE}"),
                    items[LIST_TYPE].clone(),
                    detail,
                );
            }
            _ => {}
        }
    }

    validate_optional_enum(
        format_args!("{field_path}.{LIST_TYPE}"),
        &schema[LIST_TYPE],
        &["atomic", "set", "map"],
        errs,
    );

    if !schema[LIST_MAP_KEYS].is_empty() && list != "map" {
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        match schema.get(LIST_TYPE) {
            None => errs.required(format!("{field_path}.{LIST_TYPE}"), detail),
            Some(list_type) => {
                errs.invalid(format!("{field_path}.{LIST_TYPE}"), list_type.clone(), detail)
            }
        }
    }

    if matches!(list, "set" | "map") && is_true(items, "nullable") {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {list}");
        errs.forbidden(format!("{field_path}.items.nullable"), detail);
    }

    if list == "map" {
        validate_list_map_keys(field_path, schema, errs);
    }
}

/// Validates the keys of a list with `x-kubernetes-list-type: map`.
fn validate_list_map_keys(field_path: FieldPath<'_>, schema: &Value, errs: &mut FieldErrors) {
    let keys = schema[LIST_MAP_KEYS].items();
    let items = &schema["items"];
    if keys.is_empty() {
        let detail = "must not be empty if x-kubernetes-list-type is map";
        errs.required(format!("{field_path}.{LIST_MAP_KEYS}"), detail);
    }

    if items.is_null() {
        let detail = "must have a schema if x-kubernetes-list-type is map";
        return errs.required(format!("{field_path}.items"), detail);
    }

    if items["type"].text() != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        return errs.invalid(format!("{field_path}.items.type"), items["type"].text(), detail);
    }

    let required: BTreeSet<&str> = items["required"].items().iter().map(Value::text).collect_set();
    let mut seen = BTreeSet::new();
    for key in keys {
        // Some of these errors print the whole key list, so stop at the size limit.
        if errs.is_full() {
            return;
        }

        let property = &items["properties"][key.text()];
        let key = key.text();
        let field = format_args!("{field_path}.items.properties[{key}]");

        if property.is_null() {
            let detail = "entries must all be names of item properties";
            errs.invalid(
                format!("{field_path}.{LIST_MAP_KEYS}"),
                schema[LIST_MAP_KEYS].clone(),
                detail,
            );
        }

        if matches!(property["type"].text(), "array" | "object") {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errs.invalid(format!("{field}.type"), "object", detail);
        }

        if !seen.insert(key) {
            let detail = "must not contain duplicate entries";
            errs.invalid(
                format!("{field_path}.{LIST_MAP_KEYS}"),
                schema[LIST_MAP_KEYS].clone(),
                detail,
            );
        }

        if !property.is_null() && !required.contains(key) && !property.has("default") {
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required \
                        property";
            errs.required(format!("{field}.default"), detail);
        }

        if is_true(property, "nullable") {
            let detail = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errs.forbidden(format!("{field}.nullable"), detail);
        }
    }
}

/// Validates one entry of `x-kubernetes-validations`, apart from compiling its expressions.
fn validate_cel_rule(
    field_path: FieldPath<'_>,
    rule: &Value,
    schema: &Value,
    errs: &mut FieldErrors,
) {
    let has_line_breaks = |detail: &str| detail.contains(['\n', '\r']);
    let detail = rule["rule"].text().trim();
    let message = rule["message"].text();
    let present = |key: &str| !rule[key].text().is_empty();
    let blank = |key: &str| present(key) && rule[key].text().trim().is_empty();

    if detail.is_empty() {
        errs.required(format!("{field_path}.rule"), "rule is not specified");
    } else if blank("message") {
        errs.invalid(format!("{field_path}.message"), message, "must be non-empty if specified");
    } else if has_line_breaks(message.trim()) {
        errs.invalid(format!("{field_path}.message"), message, "must not contain line breaks");
    } else if has_line_breaks(detail) && !present("message") {
        let detail = "message must be specified if rule contains line breaks";
        errs.required(format!("{field_path}.message"), detail);
    }

    if blank("messageExpression") {
        let detail = "messageExpression must be non-empty if specified";
        errs.required(format!("{field_path}.messageExpression"), detail);
    }

    validate_optional_enum(format_args!("{field_path}.reason"), &rule["reason"], &REASONS, errs);
    let field = format!("{field_path}.fieldPath");
    let path = rule["fieldPath"].text();

    if blank("fieldPath") {
        errs.invalid(&field, path, "must be non-empty if specified");
    }
    if has_line_breaks(path) {
        errs.invalid(&field, path, "must not contain line breaks");
    }
    if present("fieldPath") && resolve_field(schema, path, PathSyntax::DotsAndBrackets).is_err() {
        errs.invalid(field, path, "must be a valid path");
    }
}
