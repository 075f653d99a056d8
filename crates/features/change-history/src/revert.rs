//! Reverts one change in an object that has changed again since, as `git revert` does for files.

use std::collections::BTreeSet;

use apimachinery::history::{content, item_names, tracked};
use apimachinery::value::Value;
use collect_btree::CollectBTree as _;
use serde_json::json;

/// The result of [`revert`].
#[derive(Debug)]
pub struct Reverted {
    /// Has the earlier value also in each conflicting field.
    pub object: Value,
    /// The paths of the fields that both the change and a later one set.
    pub conflicts: Vec<String>,
}

/// Applies to `current` the change from `after` back to `before`.
#[must_use]
pub fn revert(before: &Value, after: &Value, current: &Value) -> Reverted {
    let mut conflicts = Vec::new();
    let versions = Versions { before: Some(before), after: Some(after), current: Some(current) };
    let object = versions.revert("", &mut conflicts).unwrap_or_default();
    Reverted { object, conflicts }
}

/// One field in the three versions. `None` means that it is absent.
#[derive(Clone, Copy)]
struct Versions<'a> {
    before: Option<&'a Value>,
    after: Option<&'a Value>,
    current: Option<&'a Value>,
}

impl<'a> Versions<'a> {
    fn revert(self, path: &str, conflicts: &mut Vec<String>) -> Option<Value> {
        let Self { before, after, current } = self;
        if before == after || current == before {
            return current.cloned();
        }
        if current == after {
            return before.cloned();
        }

        // A map or list that the change added may have got other entries since.
        let mut all = [before, after, current].into_iter().flatten();
        if current.is_some() && all.clone().all(|value| value.as_object().is_some()) {
            return Some(self.revert_map(path, conflicts));
        }
        if current.is_some() && all.all(|value| item_names(value).is_some()) && !self.reorders() {
            return Some(self.revert_list(path, conflicts));
        }

        conflicts.push(path.trim_start_matches('.').to_owned());
        before.cloned()
    }

    fn select(self, child: impl Fn(&'a Value) -> Option<&'a Value>) -> Self {
        let [before, after, current] =
            [self.before, self.after, self.current].map(|value| value.and_then(&child));
        Self { before, after, current }
    }

    fn revert_map(self, path: &str, conflicts: &mut Vec<String>) -> Value {
        let members = [self.before, self.current].into_iter().flatten().flat_map(Value::members);
        let keys: BTreeSet<&str> = members.map(|(key, _)| key).collect_set();

        let members = keys.into_iter().filter_map(|key| {
            let member = self.select(|map| map.get(key));
            Some((key, member.revert(&format!("{path}.{key}"), conflicts)?))
        });
        Value::Object(members.collect())
    }

    /// Returns whether the change moved items of a list, which cannot be reverted item by item.
    fn reorders(self) -> bool {
        let before = names(self.before);
        let after = names(self.after);
        let kept = before.iter().filter(|name| after.contains(name));
        kept.ne(after.iter().filter(|name| before.contains(name)))
    }

    fn revert_list(self, path: &str, conflicts: &mut Vec<String>) -> Value {
        // A removed item returns after its former predecessor, because `env` depends on the order.
        let mut order = names(self.current);
        let mut position = 0;
        for name in names(self.before) {
            match order.iter().position(|other| *other == name) {
                Some(index) => position = index,
                None => order.insert(position, name),
            }
            position += 1;
        }

        let items = order.into_iter().filter_map(|name| {
            let item =
                self.select(|list| list.items().iter().find(|item| item["name"].text() == name));
            item.revert(&format!("{path}[{name}]"), conflicts)
        });
        Value::Array(items.collect())
    }
}

fn names(list: Option<&Value>) -> Vec<&str> {
    list.and_then(item_names).unwrap_or_default()
}

/// Returns the JSON patch that gives `current` the tracked fields of `wanted`.
///
/// It tests the fields that it replaces. A `resourceVersion` would fail on every status update.
pub(super) fn json_patch(current: &Value, wanted: &Value) -> serde_json::Value {
    let mut operations = Vec::new();
    let mut replace = |path: String, old: Option<&Value>, new: Option<&Value>| {
        if old == new {
            return;
        }

        operations.extend(old.map(|old| json!({"op": "test", "path": path, "value": old})));
        operations.push(match new {
            Some(new) => json!({"op": "add", "path": path, "value": new}),
            None => json!({"op": "remove", "path": path}),
        });
    };
    let escape = |key: &str| key.replace('~', "~0").replace('/', "~1");

    let fields = content(current).chain(content(wanted)).map(|(key, _)| key);
    for field in fields.collect_set() {
        replace(format!("/{}", escape(field)), current.get(field), wanted.get(field));
    }

    let tracked = tracked(current);
    for map in ["labels", "annotations"] {
        let old = &tracked["metadata"][map];
        let new = &wanted["metadata"][map];
        if !current["metadata"].has(map) {
            replace(format!("/metadata/{map}"), None, Some(new).filter(|new| !new.is_empty()));
            continue;
        }

        let keys = old.members().chain(new.members()).map(|(key, _)| key);
        for key in keys.collect_set() {
            replace(format!("/metadata/{map}/{}", escape(key)), old.get(key), new.get(key));
        }
    }

    operations.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn yaml(text: &str) -> Value {
        apimachinery::codec::yaml::parse(text.as_bytes()).unwrap().value
    }

    #[test]
    fn revert_keeps_later_changes_of_other_fields() {
        // Before, after, current, and the result.
        for case in [
            ["{a: 1, b: 1}", "{a: 2, b: 1}", "{a: 2, b: 2}", "{a: 1, b: 2}"],
            ["{}", "{m: {a: 1}}", "{m: {a: 1, b: 2}}", "{m: {b: 2}}"],
            ["{a: 1}", "{}", "{b: 2}", "{a: 1, b: 2}"],
            [
                "c: [{name: a, image: v1}, {name: b, image: v1}]",
                "c: [{name: a, image: v2}, {name: b, image: v1}]",
                "c: [{name: a, image: v2}, {name: b, image: v3}]",
                "c: [{name: a, image: v1}, {name: b, image: v3}]",
            ],
            [
                "env: [{name: a}, {name: b}, {name: c}]",
                "env: [{name: a}, {name: c}]",
                "env: [{name: z}, {name: a}, {name: c}]",
                "env: [{name: z}, {name: a}, {name: b}, {name: c}]",
            ],
            [
                "env: [{name: a}, {name: b}]",
                "env: [{name: a}, {name: b}, {name: c}]",
                "env: [{name: b}, {name: c}]",
                "env: [{name: b}]",
            ],
        ] {
            let [before, after, current, expected] = case.map(yaml);
            let reverted = revert(&before, &after, &current);

            assert_eq!(reverted.object, expected, "{case:?}");
            assert!(reverted.conflicts.is_empty(), "{case:?}");
        }
    }

    #[test]
    fn fields_that_changed_again_are_conflicts() {
        for (case, conflict) in [
            (["c: [{name: a, i: 1}]", "c: [{name: a, i: 2}]", "c: [{name: a, i: 3}]"], "c[a].i"),
            (["args: [a]", "args: [b]", "args: [b, c]"], "args"),
            (["m: {a: 1}", "m: {a: 2}", "{}"], "m"),
            (["c: [{name: a}, {name: b}]", "c: [{name: b}, {name: a}]", "c: [{name: b}]"], "c"),
        ] {
            let [before, after, current] = case.map(yaml);
            let reverted = revert(&before, &after, &current);

            assert_eq!(reverted.conflicts, [conflict]);
            assert_eq!(reverted.object, before);
        }
    }
}
