//! Says in one line what an update changed.

use std::collections::BTreeSet;

use apimachinery::history::{item_names, tracked};
use apimachinery::meta;
use apimachinery::value::Value;
use collect_btree::CollectBTree as _;

use super::record::bounded;

/// How many fields a summary names.
const MAX_NAMED_FIELDS: usize = 3;

/// A longer value is left out.
const MAX_VALUE_BYTES: usize = 100;

/// The comparison stops after this many fields.
const MAX_FIELDS: usize = 100;

/// A field with a longer path is not compared in detail, which also bounds the recursion.
const MAX_PATH_BYTES: usize = 300;

/// Items are matched by name only in lists up to this length, because that is quadratic.
const MAX_MATCHED_ITEMS: usize = 200;

/// One field that an update changed.
#[derive(Debug)]
pub struct ChangedField {
    /// Such as `spec.template.spec.containers[web].image`.
    pub path: String,
    /// Such as `image: web:1 → web:2`.
    description: String,
}

/// Whether a reader gets the values that an object has had.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Values {
    /// A description has the old and the new value.
    Shown,
    /// A description only names the field.
    Withheld,
}

/// Returns the fields in which two versions differ. The values of a Secret are always left out.
pub fn changed_fields(before: &Value, after: &Value, values: Values) -> Vec<ChangedField> {
    let shows_values = values == Values::Shown && meta::type_meta(after) != ("v1", "Secret");
    let mut walk = Walk { fields: Vec::new(), shows_values };
    walk.compare("", "", Some(&tracked(before)), Some(&tracked(after)));
    walk.fields
}

/// Joins the first few fields.
pub fn summarize(fields: &[ChangedField]) -> String {
    let named = fields.iter().take(MAX_NAMED_FIELDS).map(|field| field.description.as_str());
    let named = named.collect::<Vec<_>>().join(", ");

    match fields.len().saturating_sub(MAX_NAMED_FIELDS) {
        0 => named,
        _ if fields.len() >= MAX_FIELDS => format!("{named} and many more"),
        more => format!("{named} and {more} more"),
    }
}

struct Walk {
    fields: Vec<ChangedField>,
    shows_values: bool,
}

impl Walk {
    /// Compares the field at `path`, whose short name is `label`.
    fn compare(&mut self, path: &str, label: &str, old: Option<&Value>, new: Option<&Value>) {
        if self.fields.len() >= MAX_FIELDS || old == new {
            return;
        }
        if path.len() > MAX_PATH_BYTES {
            let path = bounded(path.trim_start_matches('.'));
            let description = format!("{}: changed", bounded(label));
            return self.fields.push(ChangedField { path, description });
        }

        let present = || old.into_iter().chain(new);
        let is_plain_map = |map: &Value| map.as_object().is_some() && !map.has("name");
        let is_on_both_sides = old.is_some() && new.is_some();
        if present()
            .all(|value| is_plain_map(value) || (is_on_both_sides && value.as_object().is_some()))
        {
            let keys: BTreeSet<&str> =
                present().flat_map(Value::members).map(|member| member.0).collect_set();
            let count = self.fields.len();

            for key in keys {
                let [old, new] = [old, new].map(|map| map?.get(key));
                self.compare(&format!("{path}.{key}"), &member_label(label, key), old, new);
            }
            if self.fields.len() > count {
                return;
            }
        }

        let is_short = |list: &Value| list.items().len() <= MAX_MATCHED_ITEMS;
        if present().all(|list| is_short(list) && item_names(list).is_some()) {
            let names: BTreeSet<&str> = present().filter_map(item_names).flatten().collect_set();
            let count = self.fields.len();

            for name in names {
                let is_named = |item: &&Value| item["name"].text() == name;
                let [old, new] = [old, new].map(|list| list?.items().iter().find(is_named));
                self.compare(&format!("{path}[{name}]"), &format!("{label} {name}"), old, new);
            }
            if self.fields.len() > count {
                return;
            }
        }

        let description =
            match (old.map(|value| self.show(value)), new.map(|value| self.show(value))) {
                (Some(Some(old)), Some(Some(new))) => format!("{label}: {old} → {new}"),
                (None, Some(Some(new))) => format!("{label}: set to {new}"),
                (None, _) => format!("{label}: added"),
                (_, None) => format!("{label}: removed"),
                _ => format!("{label}: changed"),
            };
        let path = path.trim_start_matches('.').to_owned();
        self.fields.push(ChangedField { path, description });
    }

    fn show(&self, value: &Value) -> Option<String> {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let is_short = (1..=MAX_VALUE_BYTES).contains(&text.len()) && !text.contains('\n');
        (self.shows_values && is_short && value.as_object().is_none()).then_some(text)
    }
}

/// Returns the short name of the member `key` of the field that is called `parent`.
fn member_label(parent: &str, key: &str) -> String {
    let is_structure = matches!(parent, "" | "metadata" | "spec" | "template" | "resources");
    match key {
        "value" if !parent.is_empty() => parent.to_owned(),
        _ if is_structure || parent.starts_with("containers ") => key.to_owned(),
        _ => format!("{}.{key}", parent.rsplit('.').next().unwrap_or(parent)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_of_a_hostile_object_is_small() {
        let object = |value: i64| {
            let leaves = Value::Object((0..9999).map(|key| (key.to_string(), value)).collect());
            let long_key =
                Value::Object([("k".repeat(99_999), leaves.clone())].into_iter().collect());
            apimachinery::json!({"a": long_key, "b": leaves})
        };

        let fields = changed_fields(&object(1), &object(2), Values::Shown);

        assert!(format!("{fields:?}").len() < 10_000);
        assert!(summarize(&fields).ends_with("and many more"));
    }

    #[test]
    fn summary_names_the_changed_fields() {
        let pod = |container: &str| format!("spec: {{containers: [{{name: web, {container}}}]}}");
        let secret =
            |value: &str| format!("{{apiVersion: v1, kind: Secret, data: {{a: {value}}}}}");

        for (before, after, expected) in [
            (pod("image: 'web:1'"), pod("image: 'web:2'"), "image: web:1 → web:2"),
            (pod("env: [{name: A, value: x}]"), pod("env: [{name: A, value: z}]"), "env A: x → z"),
            (pod("image: a"), pod("image: a, env: [{name: A}]"), "env A: added"),
            (
                pod("resources: {limits: {memory: 1Gi}}"),
                pod("resources: {limits: {memory: 1Mi}}"),
                "limits.memory: 1Gi → 1Mi",
            ),
            (pod("args: [a]"), pod("args: [b]"), r#"args: ["a"] → ["b"]"#),
            ("{}".into(), "metadata: {labels: {a: b}}".into(), "labels.a: set to b"),
            (secret("b2xk"), secret("bmV3"), "data.a: changed"),
            (
                "data: {a: x, b: x, c: x, d: x}".into(),
                "{}".into(),
                "data.a: removed, data.b: removed, data.c: removed and 1 more",
            ),
        ] {
            let [before, after] = [before, after]
                .map(|yaml| apimachinery::codec::yaml::parse(yaml.as_bytes()).unwrap().value);
            assert_eq!(summarize(&changed_fields(&before, &after, Values::Shown)), expected);
        }
    }
}
