//! Rules of the schemas in custom resource definitions: what they may ask for, and that they say what there is
//! outside of what they ask.

use std::collections::BTreeSet;

use crate::apiextensions::cel::faults;
use crate::validation::{At, one_of_if_set};
use apimachinery::error::{FieldError, FieldErrors};
use apimachinery::value::Value;

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];
const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const KEYS: &str = "x-kubernetes-list-map-keys";
const LIST: &str = "x-kubernetes-list-type";
const MAP: &str = "x-kubernetes-map-type";
const FREE: &str = "x-kubernetes-preserve-unknown-fields";
const RULES: &str = "x-kubernetes-validations";
/// What a part of `allOf` and its like cannot say, and what it has to be instead.
const NOT_NESTED: [(&str, &str); 13] = [
    ("type", "empty"),
    ("additionalProperties", "undefined"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    (FREE, "false"),
    (EMBEDDED, "false"),
    (INT_OR_STRING, "false"),
    (KEYS, "empty"),
    (LIST, "undefined"),
    (MAP, "undefined"),
    (RULES, "empty"),
];
const UNSUPPORTED: [&str; 6] =
    ["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"];
/// What the root may say beside `type` when the status is written by itself, in upstream's names and ours.
const AT_ROOT: &str = "Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum \
MaxLength MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example \
XPreserveUnknownFields XValidations";

/// Whether a field says anything.
fn says(v: &Value) -> bool {
    !v.is_empty() && v.as_bool() != Some(false)
}

fn holds(v: &Value, key: &str) -> bool {
    v[key].as_bool() == Some(true)
}

/// The schema of a version; `status` tells whether its status is written by itself.
pub(crate) fn schema(at: At<'_>, root: &Value, status: bool, errs: &mut FieldErrors) {
    if root.is_null() {
        return;
    }
    if status {
        with_status(at, root, errs);
    }
    if holds(root, "nullable") {
        errs.forbidden(format!("{at}.nullable"), "nullable cannot be true at the root");
    }
    let mut found = FieldErrors::new();
    structural(at, root, Level::Root, &mut found);
    complete(Some(root), at, root, at, &mut found);
    if found.is_empty() {
        defaults(at, root, &mut found);
    }
    errs.extend(found);
    plain(at, root, &Place { root: true, ..Place::default() }, errs);
}

fn with_status(at: At<'_>, root: &Value, errs: &mut FieldErrors) {
    let kind = root["type"].text();
    if !kind.is_empty() && kind != "object" {
        let text = "only \"object\" is allowed as the type at the root of the schema if the status subresource is \
                    enabled";
        return errs.invalid(format!("{at}.type"), kind, text);
    }
    let known = |key: &str| match key {
        FREE | RULES => true,
        _ => AT_ROOT.split(' ').any(|name| name.eq_ignore_ascii_case(key)),
    };
    if root.members().any(|(key, v)| !known(key) && says(v)) {
        let text = format!(
            "only [{AT_ROOT}] fields are allowed at the root of the schema if the status subresource is enabled"
        );
        errs.invalid(at, crate::validation::internal(root), text);
    }
}

/// What a node describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// One node and those below.
fn structural(at: At<'_>, s: &Value, level: Level, errs: &mut FieldErrors) {
    let (kind, root, rest) = (s["type"].text(), level == Level::Root, &s["additionalProperties"]);
    if kind == "array" && s["items"].is_null() {
        errs.required(format!("{at}.items"), "must be specified");
    }
    for (field, level) in [("items", Level::Item), ("additionalProperties", Level::Field)] {
        if s[field].as_object().is_some() {
            structural(format_args!("{at}.{field}"), &s[field], level, errs);
        }
    }
    for (key, inner) in s["properties"].members() {
        structural(format_args!("{at}.properties[{key}]"), inner, Level::Field, errs);
    }
    if root && !rest.is_null() {
        errs.forbidden(format!("{at}.additionalProperties"), "must not be used at the root");
    }
    for key in [FREE, EMBEDDED].iter().filter(|key| holds(s, key) && holds(s, INT_OR_STRING)) {
        let text = "must be false if x-kubernetes-int-or-string is true";
        errs.invalid(format!("{at}.{key}"), true, text);
    }
    let first = s["allOf"].items().first().is_some_and(|part| is_int_or_string(&part["anyOf"]));
    conditions(at, s, is_int_or_string(&s["anyOf"]), first, errs);
    let embedded = holds(s, EMBEDDED);
    let text = "must be object if x-kubernetes-embedded-resource is true";
    match kind {
        "" if embedded => errs.required(format!("{at}.type"), text),
        "object" => {}
        _ if embedded => errs.invalid(format!("{at}.type"), kind, text),
        "" if !holds(s, INT_OR_STRING) && !holds(s, FREE) => {
            let of = match level {
                Level::Root => "at the root",
                Level::Item => "for specified array items",
                Level::Field => "for specified object fields",
            };
            errs.required(format!("{at}.type"), format!("must not be empty {of}"));
        }
        _ => {}
    }
    if root && !kind.is_empty() && kind != "object" {
        errs.invalid(format!("{at}.type"), kind, "must be object at the root");
    }
    if root || embedded {
        identity(at, s, root, errs);
    }
    if embedded && !rest.is_null() {
        let text = "must not be used if x-kubernetes-embedded-resource is set";
        errs.forbidden(format!("{at}.additionalProperties"), text);
    }
    if embedded && !holds(s, FREE) && s["properties"].is_empty() {
        let text = "must not be empty if x-kubernetes-embedded-resource is true without \
                    x-kubernetes-preserve-unknown-fields";
        errs.required(format!("{at}.properties"), text);
    }
}

/// What every object has is known already.
fn identity(at: At<'_>, s: &Value, root: bool, errs: &mut FieldErrors) {
    for (key, kind) in [("kind", "string"), ("apiVersion", "string"), ("metadata", "object")] {
        let found = &s["properties"][key];
        if !found.is_null() && found["type"].text() != kind {
            let at = format_args!("{at}.properties[{key}].type");
            errs.invalid(at, found["type"].text(), format!("must be {kind}"));
        }
    }
    let metadata = &s["properties"]["metadata"];
    let named =
        metadata["properties"].members().all(|(key, _)| matches!(key, "name" | "generateName"));
    let known = |key: &str| matches!(key, "type" | "default" | "properties");
    if root && (!named || metadata.members().any(|(key, v)| !known(key) && says(v))) {
        let text = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        errs.forbidden(format!("{at}.properties[metadata]"), text);
    }
}

/// The one form in which a condition may name types.
fn is_int_or_string(any: &Value) -> bool {
    *any == apimachinery::json!([{"type": "integer"}, {"type": "string"}])
}

/// What is asked beyond the structure.
fn conditions(at: At<'_>, v: &Value, skip_any: bool, skip_first: bool, errs: &mut FieldErrors) {
    for list in ["anyOf", "allOf", "oneOf"].iter().filter(|list| **list != "anyOf" || !skip_any) {
        for (i, part) in v[*list].items().iter().enumerate() {
            let skip = *list == "allOf" && skip_first && i == 0;
            nested(format_args!("{at}.{list}[{i}]"), part, skip, errs);
        }
    }
    if v["not"].as_object().is_some() {
        nested(format_args!("{at}.not"), &v["not"], false, errs);
    }
    let pattern = v["pattern"].text();
    if let Some(wrong) = broken(pattern) {
        let text =
            format!("must be a valid regular expression, but isn't: error parsing regexp: {wrong}");
        errs.invalid(format!("{at}.pattern"), pattern, text);
    }
}

/// Only what all readers of patterns find wrong: some know more than others.
fn broken(pattern: &str) -> Option<String> {
    let regex::Error::Syntax(text) = regex::Regex::new(pattern).err()? else { return None };
    let first = pattern.chars().next().filter(|c| matches!(c, '*' | '+' | '?'));
    match first {
        Some(sign) => Some(format!("missing argument to repetition operator: `{sign}`")),
        None if text.contains("unclosed group") => Some(format!("missing closing ): `{pattern}`")),
        None if text.contains("unopened group") => Some(format!("unexpected ): `{pattern}`")),
        None => None,
    }
}

fn nested(at: At<'_>, v: &Value, skip_any: bool, errs: &mut FieldErrors) {
    conditions(at, v, skip_any, false, errs);
    if v["items"].as_object().is_some() {
        nested(format_args!("{at}.items"), &v["items"], false, errs);
    }
    for (key, inner) in v["properties"].members() {
        nested(format_args!("{at}.properties[{key}]"), inner, false, errs);
    }
    for (key, what) in NOT_NESTED.iter().filter(|(key, _)| says(&v[*key])) {
        errs.forbidden(format!("{at}.{key}"), format!("must be {what} to be structural"));
    }
    if v["properties"].has("metadata") {
        let text = "must not be specified in a nested context";
        errs.forbidden(format!("{at}.properties[metadata]"), text);
    }
}

/// Whatever a condition names exists in the structure `s` at `s_at`.
fn complete(s: Option<&Value>, s_at: At<'_>, v: &Value, v_at: At<'_>, errs: &mut FieldErrors) {
    let Some(s) = s else {
        return errs.required(s_at, format!("because it is defined in {v_at}"));
    };
    let mut parts: Vec<(String, &Value)> = Vec::new();
    for list in ["allOf", "anyOf", "oneOf"] {
        let each = v[list].items().iter().enumerate();
        parts.extend(each.map(|(i, part)| (format!("{v_at}.{list}[{i}]"), part)));
    }
    if v["not"].as_object().is_some() {
        parts.push((format!("{v_at}.not"), &v["not"]));
    }
    for (at, part) in parts {
        complete(Some(s), s_at, part, format_args!("{at}"), errs);
        if part["items"].as_object().is_some() {
            let items = s.get("items");
            complete(
                items,
                format_args!("{s_at}.items"),
                &part["items"],
                format_args!("{at}.items"),
                errs,
            );
        }
        for (key, inner) in part["properties"].members() {
            let field = format_args!("properties[{key}]");
            let (s_at, at) = (format_args!("{s_at}.{field}"), format_args!("{at}.{field}"));
            complete(s["properties"].get(key), s_at, inner, at, errs);
        }
    }
}

/// Values that are filled in fit the schema they stand in.
fn defaults(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    if let Some(value) = s.get("default") {
        let at = format_args!("{at}.default");
        if unknown(s, value) {
            errs.invalid(at, value.clone(), "must not have unknown fields");
        }
        let mut found = FieldErrors::new();
        crate::apiextensions::check("", s, (value, None), &mut found, 0);
        for FieldError { field, reason } in found.iter() {
            let dot = if field.is_empty() { "" } else { "." };
            errs.push(format!("{at}{dot}{field}"), reason.clone());
        }
    }
    for (key, inner) in s["properties"].members() {
        defaults(format_args!("{at}.properties[{key}]"), inner, errs);
    }
    if s["items"].as_object().is_some() {
        defaults(format_args!("{at}.items"), &s["items"], errs);
    }
}

/// Whether a value has fields that would be taken from it.
fn unknown(s: &Value, value: &Value) -> bool {
    let own = |key: &str| matches!(key, "apiVersion" | "kind" | "metadata") && holds(s, EMBEDDED);
    value.items().iter().any(|item| unknown(&crate::apiextensions::items(s), item))
        || value.members().any(|(key, inner)| {
            let rest = &s["additionalProperties"];
            match s["properties"].get(key) {
                Some(property) => unknown(property, inner),
                None if rest.as_object().is_some() => unknown(rest, inner),
                None => !holds(s, FREE) && rest.as_bool() != Some(true) && !own(key),
            }
        })
}

/// Where a node stands, for rules that hold only there.
#[derive(Clone, Default)]
struct Place {
    root: bool,
    /// Within what every object has.
    of_identity: bool,
    /// Why nothing can be filled in.
    no_default: Option<String>,
}

/// What no schema may say, in whichever part.
fn plain(at: At<'_>, s: &Value, place: &Place, errs: &mut FieldErrors) {
    if !s["type"].text().is_empty() {
        one_of_if_set(format_args!("{at}.type"), &s["type"], &TYPES, errs);
    }
    if let Some(why) = place.no_default.as_ref().filter(|_| s.has("default")) {
        errs.forbidden(format!("{at}.default"), format!("must not be set {why}"));
    }
    for key in UNSUPPORTED.iter().filter(|key| s.has(key)) {
        errs.forbidden(format!("{at}.{key}"), format!("{key} is not supported"));
    }
    let rest = &s["additionalProperties"];
    let exclusive = !rest.is_null() && rest.as_bool() != Some(true) && !s["properties"].is_empty();
    for (is, key, text) in [
        (
            s["type"].text() == "null",
            "type",
            "type cannot be set to null, use nullable as an alternative",
        ),
        (!s["items"].items().is_empty(), "items", "items must be a schema object and not an array"),
        (
            place.of_identity && holds(s, EMBEDDED),
            EMBEDDED,
            "must not be used inside of resource meta",
        ),
        (
            holds(s, "uniqueItems"),
            "uniqueItems",
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
        ),
        (
            exclusive,
            "additionalProperties",
            "additionalProperties and properties are mutual exclusive",
        ),
    ] {
        if is {
            errs.forbidden(format!("{at}.{key}"), text);
        }
    }
    below(at, s, place, errs);
    if s[FREE].as_bool() == Some(false) {
        errs.invalid(format!("{at}.{FREE}"), false, "must be true or undefined");
    }
    kinds_of_lists(at, s, errs);
    for (i, rule) in s[RULES].items().iter().enumerate() {
        expression(format_args!("{at}.{RULES}[{i}]"), rule, s, errs);
    }
}

fn below(at: At<'_>, s: &Value, place: &Place, errs: &mut FieldErrors) {
    let here = Place { root: false, ..place.clone() };
    if s["additionalProperties"].as_object().is_some() {
        let mut inner = here.clone();
        if place.of_identity {
            let why = "inside additionalProperties applying to object metadata";
            inner.no_default = Some(why.to_owned());
        }
        plain(format_args!("{at}.additionalProperties"), &s["additionalProperties"], &inner, errs);
    }
    for (key, property) in s["properties"].members() {
        let mut inner = here.clone();
        if (place.root || holds(s, EMBEDDED)) && matches!(key, "metadata" | "kind" | "apiVersion") {
            inner.of_identity = true;
            if place.root {
                inner.no_default = Some(format!("in top-level {key}"));
            }
        }
        plain(format_args!("{at}.properties[{key}]"), property, &inner, errs);
    }
    for field in ["not", "items"].iter().filter(|field| s[**field].as_object().is_some()) {
        plain(format_args!("{at}.{field}"), &s[*field], &here, errs);
    }
    for list in ["allOf", "oneOf", "anyOf", "items"] {
        for (i, part) in s[list].items().iter().enumerate() {
            plain(format_args!("{at}.{list}[{i}]"), part, &here, errs);
        }
    }
}

/// How lists and maps are merged fits what they are.
fn kinds_of_lists(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let (kind, list, items) = (s["type"].text(), s[LIST].text(), &s["items"]);
    for (key, wanted) in [(MAP, "object"), (LIST, "array")] {
        let text = format!("must be {wanted} if {key} is specified");
        match kind {
            _ if !s.has(key) || kind == wanted => {}
            "" => errs.required(format!("{at}.type"), text),
            _ => errs.invalid(format!("{at}.type"), kind, text),
        }
    }
    one_of_if_set(format_args!("{at}.{MAP}"), &s[MAP], &["atomic", "granular"], errs);
    if kind == "array" && list == "set" {
        let text = "must be atomic as item of a list with x-kubernetes-list-type=set";
        match items["type"].text() {
            "array" if !matches!(items[LIST].text(), "" | "atomic") => {
                errs.invalid(format!("{at}.items.{LIST}"), items[LIST].clone(), text);
            }
            "object" if items[MAP].text() != "atomic" => {
                errs.invalid(format!("{at}.items.{MAP}"), items[LIST].clone(), text);
            }
            _ => {}
        }
    }
    one_of_if_set(format_args!("{at}.{LIST}"), &s[LIST], &["atomic", "set", "map"], errs);
    if !s[KEYS].is_empty() && list != "map" {
        let text = "must be map if x-kubernetes-list-map-keys is non-empty";
        match s.get(LIST) {
            None => errs.required(format!("{at}.{LIST}"), text),
            Some(found) => errs.invalid(format!("{at}.{LIST}"), found.clone(), text),
        }
    }
    if matches!(list, "set" | "map") && holds(items, "nullable") {
        let text = format!("cannot be nullable when x-kubernetes-list-type is {list}");
        errs.forbidden(format!("{at}.items.nullable"), text);
    }
    if list == "map" {
        keyed(at, s, errs);
    }
}

/// A list whose items are told apart by some of their fields.
fn keyed(at: At<'_>, s: &Value, errs: &mut FieldErrors) {
    let (keys, items) = (s[KEYS].items(), &s["items"]);
    if keys.is_empty() {
        let text = "must not be empty if x-kubernetes-list-type is map";
        errs.required(format!("{at}.{KEYS}"), text);
    }
    if items.is_null() {
        let text = "must have a schema if x-kubernetes-list-type is map";
        return errs.required(format!("{at}.items"), text);
    }
    if items["type"].text() != "object" {
        let text = "must be object if parent array's x-kubernetes-list-type is map";
        return errs.invalid(format!("{at}.items.type"), items["type"].text(), text);
    }
    let required: BTreeSet<&str> = items["required"].items().iter().map(Value::text).collect();
    let mut before = BTreeSet::new();
    for key in keys {
        // Some of what is said of a key shows all of them.
        if errs.is_full() {
            return;
        }
        let (property, key) = (&items["properties"][key.text()], key.text());
        let field = format_args!("{at}.items.properties[{key}]");
        if property.is_null() {
            let text = "entries must all be names of item properties";
            errs.invalid(format!("{at}.{KEYS}"), s[KEYS].clone(), text);
        }
        if matches!(property["type"].text(), "array" | "object") {
            let text = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errs.invalid(format!("{field}.type"), "object", text);
        }
        if !before.insert(key) {
            let text = "must not contain duplicate entries";
            errs.invalid(format!("{at}.{KEYS}"), s[KEYS].clone(), text);
        }
        if !property.is_null() && !required.contains(key) && !property.has("default") {
            let text = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required \
                        property";
            errs.required(format!("{field}.default"), text);
        }
        if holds(property, "nullable") {
            let text = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errs.forbidden(format!("{field}.nullable"), text);
        }
    }
}

/// An expression, and what stands around it.
fn expression(at: At<'_>, rule: &Value, s: &Value, errs: &mut FieldErrors) {
    let lines = |text: &str| text.contains(['\n', '\r']);
    let (text, message) = (rule["rule"].text().trim(), rule["message"].text());
    let said = |key: &str| !rule[key].text().is_empty();
    let blank = |key: &str| said(key) && rule[key].text().trim().is_empty();
    if text.is_empty() {
        errs.required(format!("{at}.rule"), "rule is not specified");
    } else if blank("message") {
        errs.invalid(format!("{at}.message"), message, "must be non-empty if specified");
    } else if lines(message.trim()) {
        errs.invalid(format!("{at}.message"), message, "must not contain line breaks");
    } else if lines(text) && !said("message") {
        let text = "message must be specified if rule contains line breaks";
        errs.required(format!("{at}.message"), text);
    }
    if let Some(fault) = Some(text).filter(|t| !t.is_empty()).and_then(|t| faults(t, s)) {
        errs.invalid(format!("{at}.rule"), text, fault);
    }
    if blank("messageExpression") {
        let text = "messageExpression must be non-empty if specified";
        errs.required(format!("{at}.messageExpression"), text);
    }
    one_of_if_set(format_args!("{at}.reason"), &rule["reason"], &REASONS, errs);
    let (field, path) = (format!("{at}.fieldPath"), rule["fieldPath"].text());
    if blank("fieldPath") {
        errs.invalid(&field, path, "must be non-empty if specified");
    }
    if lines(path) {
        errs.invalid(&field, path, "must not contain line breaks");
    }
    if said("fieldPath") && find(s, path, true).is_err() {
        errs.invalid(field, path, "must be a valid path");
    }
}

/// The node that a path as `.spec.color` leads to, or `['color']` where `brackets` are allowed.
pub(crate) fn find<'a>(root: &'a Value, path: &str, brackets: bool) -> Result<&'a Value, String> {
    let (mut node, mut rest) = (root, path);
    while !rest.is_empty() {
        let name = if let Some(after) = rest.strip_prefix('.') {
            let end = after.find(['.', '[']).unwrap_or(after.len());
            rest = &after[end..];
            &after[..end]
        } else if rest.starts_with('[') && !brackets {
            return Err("array notation is not allowed".to_owned());
        } else if let Some((name, after)) = rest.strip_prefix("['").and_then(|r| r.split_once("']"))
        {
            rest = after;
            name
        } else {
            return Err(format!("expected [ or . but got: {rest}"));
        };
        if name.is_empty() {
            return Err("unexpected end of JSON path".to_owned());
        }
        let other =
            node.get("additionalProperties").filter(|v| v.as_object().is_some() && brackets);
        let found = node["properties"].get(name).or(other);
        node = found.ok_or("does not refer to a valid field")?;
    }
    Ok(node)
}
