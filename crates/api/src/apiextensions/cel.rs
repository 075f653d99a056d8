//! Rules of custom resources that are expressions (`x-kubernetes-validations`).
//!
//! Specified by <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#validation-rules>.
//! `self` is the value that the rule stands at, `oldSelf` what it was; a rule that asks for that is for updates only.

use std::sync::Arc;

use super::{Change, NOWHERE, below, is_embedded, type_of};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::value::Value;
use cel::escaping::escaped;
use cel::{Type, Val};

const RULES: &str = "x-kubernetes-validations";
pub(crate) const NAMES: [&str; 2] = ["self", "oldSelf"];

/// A value as an expression sees it: fields by their escaped names.
fn seen(s: &Value, v: &Value) -> Val {
    match v.opened() {
        Value::Object(_) if is_embedded(s) => whole(s, v),
        Value::Object(map) => {
            let (known, rest) = (&s["properties"], &s["additionalProperties"]);
            let entries = map.iter().filter_map(|(key, child)| match known.get(key) {
                Some(_) if child.is_null() => None,
                Some(p) => Some((escaped(key), seen(p, child))),
                None if rest.as_object().is_some() => Some((key.to_owned(), seen(rest, child))),
                None => Some(unknown(key, child)),
            });
            Val::map(with_words(s, entries.collect()), false)
        }
        Value::Array(items) => {
            let mut list: cel::Items = items.iter().map(|item| seen(&s["items"], item)).collect();
            list.unordered = matches!(s["x-kubernetes-list-type"].text(), "set" | "map");
            Val::List(list)
        }
        Value::Str(text) => Val::formatted(text, s["format"].text()),
        Value::Int(whole) if s["type"].text() == "number" => Val::Double(*whole as f64),
        other => other.into(),
    }
}

/// A preserved field that the schema does not know: no expression can name it, but it counts when objects are compared.
fn unknown(key: &str, value: &Value) -> (String, Val) {
    (format!("?{key}"), value.into())
}

/// Fields named as the language's own words are known by these, too: `self.namespace`.
fn with_words(s: &Value, mut fields: Vec<(String, Val)>) -> Vec<(String, Val)> {
    let plain = |(key, value): &(String, Val)| {
        let word = key.strip_prefix("__")?.strip_suffix("__")?;
        (cel::is_word(word) && s["properties"].has(word)).then(|| (word.to_owned(), value.clone()))
    };
    fields.append(&mut fields.iter().filter_map(plain).collect());
    fields
}

/// A whole object, of whose type and metadata a little is known without a schema.
fn whole(s: &Value, v: &Value) -> Val {
    let known = v
        .members()
        .filter(|(_, child)| !child.is_null())
        .filter_map(|(key, child)| Some((escaped(key), seen(s["properties"].get(key)?, child))));
    let names = ["name", "generateName"].iter().filter_map(|key| {
        let name = v["metadata"].get(key)?;
        Some(((*key).to_owned(), Val::from(name)))
    });
    // The schema of an embedded object may know more.
    let more = s["properties"]["metadata"]["properties"].members();
    let more = more.filter_map(|(key, p)| Some((key.to_owned(), seen(p, v["metadata"].get(key)?))));
    let metadata = ("metadata".to_owned(), Val::map(names.chain(more), false));
    let kind = ["apiVersion", "kind"].map(|key| (key.to_owned(), Val::from(&v[key])));
    let rest = v.members().filter(|(key, _)| is_embedded(s) && !s["properties"].has(key));
    let rest = rest.map(|(key, child)| unknown(key, child));
    Val::map(with_words(s, known.chain(kind).chain([metadata]).chain(rest).collect()), false)
}

/// Whether a schema has such rules anywhere.
pub(super) fn any(s: &Value) -> bool {
    !s[RULES].items().is_empty()
        || s["properties"].members().any(|(_, p)| any(p))
        || ["items", "additionalProperties"].iter().any(|key| s.get(key).is_some_and(any))
}

/// Holds a value, and all below it, against the rules of its schema.
pub(super) fn check(path: &str, s: &Value, (v, old): Change<'_>, errs: &mut FieldErrors) {
    let (unchanged, old) = (old == Some(v), old.filter(|old| !old.is_null()));
    if v.is_null() || s.is_null() {
        return;
    }
    for rule in s[RULES].items() {
        apply(path, s, rule, (v, old), errs);
    }
    match v.opened() {
        Value::Object(map) => {
            for (key, child) in map.iter() {
                let (at, of) = match s["properties"].get(key) {
                    Some(property) => (below(path, key), property),
                    None => (format!("{path}[{key}]"), &s["additionalProperties"]),
                };
                check(&at, of, (child, old.and_then(|old| old.get(key))), errs);
            }
        }
        Value::Array(items) => {
            let keys = s["x-kubernetes-list-map-keys"].items();
            if unchanged && keys.is_empty() {
                return;
            }
            for (i, item) in items.iter().enumerate() {
                let same = |old: &&Value| keys.iter().all(|k| old[k.text()] == item[k.text()]);
                let was = old.filter(|_| !keys.is_empty());
                let was = was.and_then(|old| old.items().iter().find(same));
                check(&format!("{path}[{i}]"), &s["items"], (item, was), errs);
            }
        }
        _ => {}
    }
}

fn apply(path: &str, s: &Value, rule: &Value, (v, old): Change<'_>, errs: &mut FieldErrors) {
    let text = rule["rule"].text();
    let read = cel::read(text, &NAMES);
    // The definition was refused otherwise; one from before there were rules has none.
    let Ok(program) = read.as_ref() else { return };
    let optional = rule["optionalOldSelf"].as_bool() == Some(true);
    if old.is_none() && !optional && program.names("oldSelf") {
        return;
    }
    // What was there may stay, unless the rule is about change.
    if old == Some(v) && !program.names("oldSelf") {
        return;
    }
    let view = if path.is_empty() { whole } else { seen };
    let mut was = old.map_or(Val::Null, |old| view(s, old));
    if optional {
        was = Val::Optional(old.map(|_| Arc::new(was)));
    }
    let values = [("self", view(s, v)), ("oldSelf", was)];
    let said = || {
        let made = cel::read(rule["messageExpression"].text(), &NAMES);
        match (made.as_ref().as_ref().ok().map(|made| made.run(&values)), rule["message"].text()) {
            (Some(Ok(Val::Text(text))), _) if !text.trim().is_empty() => text.to_string(),
            (_, "") => format!("failed rule: {text}"),
            (_, message) => message.to_owned(),
        }
    };
    let why = match program.run(&values) {
        Ok(Val::Bool(true)) => return,
        Ok(_) => said(),
        Err(error) => format!("{error} evaluating rule: {text}"),
    };
    let at = format!("{path}{}", rule["fieldPath"].text());
    let at = if at.is_empty() { NOWHERE } else { at.trim_start_matches('.') };
    match rule["reason"].text() {
        "FieldValueRequired" => errs.required(at, why),
        "FieldValueForbidden" => errs.forbidden(at, why),
        "FieldValueDuplicate" => errs.push(at, FieldReason::Duplicate(type_of(v).into(), why)),
        // Only simple values are shown, since 1.35.
        _ if matches!(type_of(v), "object" | "array") => {
            errs.push(at, FieldReason::InvalidAs(String::new(), why))
        }
        _ => errs.invalid(at, v.clone(), why),
    }
}

/// What is wrong with a rule's expression, where the schema `s` stands.
pub(crate) fn faults(text: &str, s: &Value) -> Option<String> {
    let read = cel::read(text, &NAMES);
    let program = match read.as_ref() {
        Ok(program) => program,
        Err(error) => return Some(format!("compilation failed: {error}")),
    };
    let known = NAMES.map(|name| (name, Type::custom(s)));
    match program.type_of(text, &known) {
        Ok(Type::Any | Type::Plain("bool")) => {}
        Ok(_) => return Some("compilation failed: must evaluate to a bool".to_owned()),
        Err(error) => return Some(format!("compilation failed: {error}")),
    }
    // Two loops over lists of any length take a million million steps.
    if program.loops() > 1 && !limited(s) {
        return Some(
            "estimated rule cost exceeds budget by factor of more than 100x (try simplifying the rule, or adding maxItems, \
             maxProperties, and maxLength where arrays, maps, and strings are declared)"
                .to_owned(),
        );
    }
    None
}

/// Whether some list or map says how long it may be.
fn limited(s: &Value) -> bool {
    s.has("maxItems")
        || s.has("maxProperties")
        || s["properties"].members().any(|(_, p)| limited(p))
        || ["items", "additionalProperties"].iter().any(|key| s.get(key).is_some_and(limited))
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    fn schema() -> Value {
        json!({"type": "object", RULES: [
            {"rule": "self.x + self.y > 0"},
            {"rule": "self.x >= oldSelf.x", "message": "x may only grow", "fieldPath": ".x"},
            {"rule": "!has(self.a__dash__b) || self.a__dash__b != self.__namespace__", "messageExpression": "'not ' + self.a__dash__b"},
        ], "properties": {
            "x": {"type": "integer"}, "y": {"type": "integer"}, "a-b": {"type": "string"}, "namespace": {"type": "string"},
        }})
    }

    fn found(v: &Value, old: Option<&Value>) -> Vec<String> {
        let mut errs = FieldErrors::new();
        check("spec", &schema(), (v, old), &mut errs);
        errs.iter().map(|e| format!("{}: {}", e.field, e.message())).collect()
    }

    #[test]
    fn rules_hold_or_say_why_not() {
        assert_eq!(found(&json!({"x": 1, "y": 0}), None), Vec::<String>::new());
        let broken = json!({"x": 0, "y": 0, "a-b": "n", "namespace": "n"});
        assert_eq!(
            found(&broken, None),
            [
                r#"spec: Invalid value: failed rule: self.x + self.y > 0"#,
                r#"spec: Invalid value: not n"#,
            ]
        );
        let (old, new) = (json!({"x": 5, "y": 1}), json!({"x": 4, "y": 1}));
        assert_eq!(found(&new, Some(&old)), [r#"spec.x: Invalid value: x may only grow"#]);
    }

    #[test]
    fn what_may_not_change_includes_its_preserved_fields() {
        for embedded in [false, true] {
            let s = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "x-kubernetes-embedded-resource": embedded, RULES: [{"rule": "self == oldSelf"}]});
            let old = json!({"apiVersion": "v1", "kind": "K", "a": {"b": [1]}});
            let new = json!({"apiVersion": "v1", "kind": "K", "a": {"b": [2]}});
            for (v, refused) in [(&old, 0), (&new, 1)] {
                let mut errs = FieldErrors::new();
                check("spec", &s, (v, Some(&old)), &mut errs);
                assert_eq!(errs.iter().count(), refused, "{v}, embedded: {embedded}");
            }
        }
    }

    #[test]
    fn rules_that_cannot_be_right_are_refused() {
        let list =
            json!({"type": "array", "items": {"type": "array", "items": {"type": "string"}}});
        for (text, s, wanted) in [
            ("self.x == 1", &schema(), ""),
            ("self.z == 1", &schema(), "undefined field 'z'"),
            ("self = 42", &schema(), "compilation failed"),
            ("5", &schema(), "must evaluate to a bool"),
            ("self.all(a, a.all(b, b == 'x'))", &list, "exceeds budget"),
            ("self.all(a, size(a) > 1)", &list, ""),
        ] {
            let fault = faults(text, s).unwrap_or_default();
            assert!(
                fault.contains(wanted) && fault.is_empty() == wanted.is_empty(),
                "{text}: {fault}"
            );
        }
    }

    #[test]
    fn words_of_the_language_name_fields_and_numbers_are_doubles() {
        let s = json!({"type": "object", RULES: [{"rule": "self.namespace == 'n' && self.part * 2.0 > 1.0"}],
            "properties": {"namespace": {"type": "string"}, "part": {"type": "number"}}});
        let mut errs = FieldErrors::new();
        check("spec", &s, (&json!({"namespace": "n", "part": 1}), None), &mut errs);
        assert!(errs.is_empty(), "{errs:?}");
    }
}
