//! Sets of field paths and their `fieldsV1` encoding.
//!
//! Path elements are kept in wire form: `f:name`, `k:{"name":"c"}`, `v:"x"`.
//!
//! Upstream: `sigs.k8s.io/structured-merge-diff/fieldpath`.

use compact_str::CompactString;

use apimachinery::raw_json::members;
use apimachinery::value::{Map, Value, write_string};

/// The initial buffer size, which fits most `fieldsV1` values.
const TYPICAL_BYTES: usize = 2048;

/// A set of field paths, stored as a trie.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FieldSet {
    /// Whether the path to this node is itself in the set.
    pub is_member: bool,
    /// The child nodes by path element.
    pub children: Map<FieldSet>,
}

/// Returns the path element for a field name: `f:name`.
pub fn field_element(name: &str) -> CompactString {
    let mut out = CompactString::const_new("f:");
    out.push_str(name);
    out
}

impl FieldSet {
    /// Returns whether the set contains no path.
    pub fn is_empty(&self) -> bool {
        !self.is_member && self.children.values().all(FieldSet::is_empty)
    }

    /// Returns the child for `element`, inserting it if it is absent.
    pub fn child(&mut self, element: &str) -> &mut FieldSet {
        self.children.entry(element)
    }

    /// Builds a set from children in any order, merging duplicates.
    pub fn from_children(mut members: Vec<(CompactString, FieldSet)>) -> FieldSet {
        members.sort_by(|a, b| a.0.cmp(&b.0));
        members.dedup_by(|next, kept| {
            let same = next.0 == kept.0;
            if same {
                kept.1.union(std::mem::take(&mut next.1));
            }
            same
        });

        FieldSet { is_member: false, children: Map::from_unsorted(members) }
    }

    /// Adds all paths of `other`.
    pub fn union(&mut self, other: FieldSet) {
        let is_member = self.is_member || other.is_member;
        let own_children = std::mem::take(&mut self.children);
        let merged = match (own_children.is_empty(), other.children.is_empty()) {
            (_, true) => own_children,
            (true, false) => other.children,
            (false, false) => {
                FieldSet::from_children(own_children.into_iter().chain(other.children).collect())
                    .children
            }
        };
        *self = FieldSet { is_member, children: merged };
    }

    /// Removes all paths of `other`.
    pub fn subtract(&mut self, other: &FieldSet) {
        self.is_member &= !other.is_member;
        self.children.retain(|k, s| {
            if let Some(o) = other.children.get(k) {
                s.subtract(o);
            }
            !s.is_empty()
        });
    }

    /// Returns the paths that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &FieldSet) -> FieldSet {
        let children = self.children.iter().filter_map(|(k, s)| {
            let common = s.intersection(other.children.get(k)?);
            (!common.is_empty()).then_some((k, common))
        });
        FieldSet { is_member: self.is_member && other.is_member, children: children.collect() }
    }

    /// Removes a path and all its descendants.
    pub fn remove_subtree(&mut self, path: &[&str]) {
        match path {
            [] => *self = FieldSet::default(),
            [last] => {
                self.children.remove(last);
            }
            [first, rest @ ..] => {
                if let Some(s) = self.children.get_mut(first) {
                    s.remove_subtree(rest);
                    if s.is_empty() {
                        self.children.remove(first);
                    }
                }
            }
        }
    }

    /// Removes one path but keeps its descendants.
    pub fn remove_path(&mut self, path: &[&str]) {
        match path {
            [] => self.is_member = false,
            [first, rest @ ..] => {
                if let Some(s) = self.children.get_mut(first) {
                    s.remove_path(rest);
                    if s.is_empty() {
                        self.children.remove(first);
                    }
                }
            }
        }
    }

    /// Returns the paths in display form, such as `.spec.ports[port=80]`. Direct members come
    /// before deeper ones.
    pub fn render(&self) -> Vec<String> {
        let mut out = Vec::new();
        self.render_into("", &mut out);
        out
    }

    fn render_into(&self, prefix: &str, out: &mut Vec<String>) {
        let mut children: Vec<_> = self.children.iter().collect();
        children.sort_by_cached_key(|(element, _)| leading_number(element));

        for (k, _) in children.iter().filter(|(_, s)| s.is_member) {
            out.push(format!("{prefix}{}", render_element(k)));
        }

        for (k, s) in children {
            if !s.children.is_empty() {
                s.render_into(&format!("{prefix}{}", render_element(k)), out);
            }
        }
    }

    /// Encodes the set as `fieldsV1`, in raw JSON.
    pub fn to_value(&self) -> Value {
        let mut out = Vec::with_capacity(TYPICAL_BYTES);
        self.write_to(&mut out);

        match String::from_utf8(out) {
            Ok(text) => apimachinery::codec::json::parse_lazily(text),
            Err(_) => unreachable!("the buffer holds only UTF-8 strings"),
        }
    }

    fn write_to(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        if self.is_member && !self.children.is_empty() {
            // `.` sorts before all other elements.
            out.extend_from_slice(b"\".\":{},");
        }

        for (i, (element, child)) in self.children.iter().enumerate() {
            if i > 0 {
                out.push(b',');
            }

            write_string(element, out);
            out.push(b':');
            child.write_to(out);
        }

        out.push(b'}');
    }

    /// Decodes a `fieldsV1` value.
    pub fn from_value(v: &Value) -> FieldSet {
        let mut out = FieldSet::default();
        for (k, child) in v.members() {
            if k == "." {
                out.is_member = true;
                continue;
            }

            let mut s = FieldSet::from_value(child);
            if s.children.is_empty() {
                s.is_member = true;
            }

            out.children.insert(normalize_element(k), s);
        }

        out
    }
}

/// Returns whether `fields`, a `fieldsV1` text written by `FieldSet`, contains every path of `set`.
pub fn covers(fields: &str, set: &FieldSet) -> bool {
    let mut shared = shared_children(fields, set).take(set.children.len());
    let covered =
        shared.try_fold(0, |count, (text, child)| covers(text, child).then_some(count + 1));

    (!set.is_member || is_member_text(fields)) && covered == Some(set.children.len())
}

/// Returns whether `fields`, a `fieldsV1` text written by `FieldSet`, contains no path of `set`.
pub fn disjoint(fields: &str, set: &FieldSet) -> bool {
    let mut shared = shared_children(fields, set).take(set.children.len());

    !(set.is_member && is_member_text(fields)) && shared.all(|(text, child)| disjoint(text, child))
}

/// Returns whether the path to this `fieldsV1` node is itself in the set.
fn is_member_text(fields: &str) -> bool {
    fields == "{}" || fields.starts_with("{\".\"")
}

/// Pairs the children of a `fieldsV1` text with those that `set` has under the same element. It
/// scans the text once and does not parse it, since the text is usually long and the set small.
fn shared_children<'a>(
    fields: &'a str,
    set: &'a FieldSet,
) -> impl Iterator<Item = (&'a str, &'a FieldSet)> {
    members(fields.as_bytes()).filter_map(|(escaped, value)| {
        let escaped = std::str::from_utf8(escaped).ok()?;
        let child = if escaped.contains('\\') {
            let quoted = format!("\"{escaped}\"");
            set.children.get(apimachinery::codec::json::parse(quoted.as_bytes()).ok()?.text())
        } else {
            set.children.get(escaped)
        };
        Some((fields.get(value)?, child?))
    })
}

/// Canonicalizes the JSON in key and value elements, so that they compare as strings.
fn normalize_element(element: &str) -> CompactString {
    if let Some((kind @ ("k" | "v"), text)) = element.split_once(':')
        && let Ok(v) = apimachinery::codec::json::parse(text.as_bytes())
    {
        return compact_str::format_compact!("{kind}:{v}");
    }

    element.into()
}

/// Returns the first key of a list item if it is a number, so that port 80 sorts before port 443.
fn leading_number(element: &str) -> Option<i64> {
    let keys = apimachinery::codec::json::parse(element.strip_prefix("k:")?.as_bytes()).ok()?;
    keys.members().next()?.1.as_int()
}

fn render_element(e: &str) -> String {
    match e.split_once(':') {
        Some(("f", name)) => format!(".{name}"),
        Some(("k", text)) => match apimachinery::codec::json::parse(text.as_bytes()) {
            Ok(Value::Object(m)) => {
                let parts: Vec<String> = m.iter().map(|(k, v)| format!("{k}={v}")).collect();
                format!("[{}]", parts.join(","))
            }
            _ => format!("[{text}]"),
        },
        Some(("v", text)) => format!("[={text}]"),
        Some((_, text)) => format!("[{text}]"),
        None => e.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::json;

    #[test]
    fn fields_v1_round_trips() {
        let v = json!({"f:a": {}, "f:b": {".": {}, "k:{\"x\":1}": {"f:y": {}}}, "f:c": {"v:\"q\"": {}}});
        let s = FieldSet::from_value(&v);
        assert_eq!(s.to_value().to_string(), v.to_string());
        assert_eq!(s.render(), [".a", ".b", ".b[x=1].y", ".c[=\"q\"]"]);
    }

    #[test]
    fn set_operations_work() {
        let set = |v| FieldSet::from_value(&v);
        let mut a = set(json!({"f:a": {}, "f:b": {"f:c": {}, "f:d": {}}}));
        let b = set(json!({"f:b": {"f:c": {}}}));
        assert_eq!(a.intersection(&b), b);
        a.subtract(&b);

        let text = |s: &FieldSet| s.to_value().to_string();
        assert_eq!(text(&a), r#"{"f:a":{},"f:b":{"f:d":{}}}"#);
        a.union(b.clone());
        assert_eq!(text(&a), r#"{"f:a":{},"f:b":{"f:c":{},"f:d":{}}}"#);

        let named = json!({"k:{\"name\":\"}\"}": {"f:x": {}}});
        let stored = set(json!({"f:a": {}, "f:b": {".": {}, "f:c": {}}, "f:l": named}));
        let stored = stored.to_value().to_string();
        assert!(covers(&stored, &b) && !disjoint(&stored, &b));
        assert!(covers(&stored, &set(json!({"f:b": {".": {}, "f:c": {}}, "f:l": named}))));
        assert!(!covers(&stored, &set(json!({"f:a": {"f:x": {}}}))));
        assert!(disjoint(&stored, &set(json!({"f:a": {"f:x": {}}, "f:e": {}}))));
    }

    fn arbitrary_set() -> impl proptest::strategy::Strategy<Value = FieldSet> {
        use proptest::prelude::*;
        let element = prop_oneof![
            "[a-c]".prop_map(|name| field_element(&name)),
            "[a-c{}\"\\\\,]{1,3}"
                .prop_map(|name| { normalize_element(&format!("k:{}", json!({"name": name}))) }),
        ];

        let leaf = Just(FieldSet { is_member: true, children: Map::new() });
        leaf.prop_recursive(3, 24, 4, move |inner| {
            (any::<bool>(), prop::collection::vec((element.clone(), inner), 1..4)).prop_map(
                |(is_member, members)| FieldSet { is_member, ..FieldSet::from_children(members) },
            )
        })
        // The root itself is never in a set.
        .prop_map(|set| FieldSet::from_children(vec![(field_element("z"), set)]))
    }

    proptest::proptest! {
        #[test]
        fn text_queries_match_set_operations(a in arbitrary_set(), b in arbitrary_set()) {
            let text = a.to_value().to_string();
            let mut rest = b.clone();
            rest.subtract(&a);
            proptest::prop_assert_eq!(covers(&text, &b), rest.is_empty());
            proptest::prop_assert_eq!(disjoint(&text, &b), a.intersection(&b).is_empty());
            proptest::prop_assert!(covers(&text, &a));
            proptest::prop_assert_eq!(FieldSet::from_value(&a.to_value()), a);
        }
    }

    #[test]
    fn numeric_keys_are_rendered_in_numeric_order() {
        let set = FieldSet::from_value(&json!({"k:{\"port\":443}": {}, "k:{\"port\":80}": {}}));
        assert_eq!(set.render(), ["[port=80]", "[port=443]"]);
    }
}
