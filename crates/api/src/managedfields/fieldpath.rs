//! Sets of field paths and their `fieldsV1` form.
//!
//! A path element is kept as clients see it: `f:name`, `k:{"name":"c"}`, `v:"x"`.

use compact_str::CompactString;

use apimachinery::codec::raw_json::members;
use apimachinery::value::{Map, Value, write_string};

/// Most records are no longer than this.
const TYPICAL_BYTES: usize = 2048;

/// A set of paths, as a tree.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Set {
    /// The path that leads here is in the set.
    pub here: bool,
    /// What continues the path.
    pub below: Map<Set>,
}

/// The element of a member.
pub fn field(name: &str) -> CompactString {
    let mut out = CompactString::const_new("f:");
    out.push_str(name);
    out
}

impl Set {
    /// Whether no path is in it.
    pub fn is_empty(&self) -> bool {
        !self.here && self.below.values().all(Set::is_empty)
    }

    /// The set below `element`, made if absent.
    pub fn child(&mut self, element: &str) -> &mut Set {
        self.below.entry(element)
    }

    /// The set of what `members` say, in any order.
    pub fn of(mut members: Vec<(CompactString, Set)>) -> Set {
        members.sort_by(|a, b| a.0.cmp(&b.0));
        members.dedup_by(|next, kept| {
            let same = next.0 == kept.0;
            if same {
                kept.1.union(std::mem::take(&mut next.1));
            }
            same
        });
        Set { here: false, below: Map::from_unsorted(members) }
    }

    /// All paths of both.
    pub fn union(&mut self, other: Set) {
        let here = self.here || other.here;
        let own = std::mem::take(&mut self.below);
        let all = match (own.is_empty(), other.below.is_empty()) {
            (_, true) => own,
            (true, false) => other.below,
            (false, false) => Set::of(own.into_iter().chain(other.below).collect()).below,
        };
        *self = Set { here, below: all };
    }

    /// Without the paths of `other`.
    pub fn subtract(&mut self, other: &Set) {
        self.here &= !other.here;
        self.below.retain(|k, s| {
            if let Some(o) = other.below.get(k) {
                s.subtract(o);
            }
            !s.is_empty()
        });
    }

    /// Only the paths that both have.
    #[must_use]
    pub fn intersection(&self, other: &Set) -> Set {
        let below = self.below.iter().filter_map(|(k, s)| {
            let both = s.intersection(other.below.get(k)?);
            (!both.is_empty()).then_some((k, both))
        });
        Set { here: self.here && other.here, below: below.collect() }
    }

    /// Drops a path and all below it.
    pub fn cut(&mut self, path: &[&str]) {
        match path {
            [] => *self = Set::default(),
            [last] => {
                self.below.remove(last);
            }
            [first, rest @ ..] => {
                if let Some(s) = self.below.get_mut(first) {
                    s.cut(rest);
                    if s.is_empty() {
                        self.below.remove(first);
                    }
                }
            }
        }
    }

    /// Drops one path, keeping what is below it.
    pub fn drop_path(&mut self, path: &[&str]) {
        match path {
            [] => self.here = false,
            [first, rest @ ..] => {
                if let Some(s) = self.below.get_mut(first) {
                    s.drop_path(rest);
                    if s.is_empty() {
                        self.below.remove(first);
                    }
                }
            }
        }
    }

    /// The paths as people read them, `.spec.ports[port=80]`: direct members first, then what lies deeper.
    pub fn render(&self) -> Vec<String> {
        let mut out = Vec::new();
        self.render_into("", &mut out);
        out
    }

    fn render_into(&self, prefix: &str, out: &mut Vec<String>) {
        for (k, _) in self.below.iter().filter(|(_, s)| s.here) {
            out.push(format!("{prefix}{}", render_element(k)));
        }
        for (k, s) in self.below.iter() {
            if !s.below.is_empty() {
                s.render_into(&format!("{prefix}{}", render_element(k)), out);
            }
        }
    }

    /// The `fieldsV1` form, as text.
    pub fn to_value(&self) -> Value {
        let mut out = Vec::with_capacity(TYPICAL_BYTES);
        self.write_to(&mut out);
        match String::from_utf8(out) {
            Ok(text) => Value::unread(text),
            Err(_) => unreachable!("made of strings"),
        }
    }

    fn write_to(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        if self.here && !self.below.is_empty() {
            // The dot comes before all elements.
            out.extend_from_slice(b"\".\":{},");
        }
        for (i, (element, below)) in self.below.iter().enumerate() {
            if i > 0 {
                out.push(b',');
            }
            write_string(element, out);
            out.push(b':');
            below.write_to(out);
        }
        out.push(b'}');
    }

    /// Reads the `fieldsV1` form.
    pub fn from_value(v: &Value) -> Set {
        let mut out = Set::default();
        for (k, child) in v.members() {
            if k == "." {
                out.here = true;
                continue;
            }
            let mut s = Set::from_value(child);
            if s.below.is_empty() {
                s.here = true;
            }
            out.below.insert(normal(k), s);
        }
        out
    }
}

/// Whether `fieldsV1`, as it was written by a [`Set`], has all paths of `set`.
pub fn covers(fields: &str, set: &Set) -> bool {
    (!set.here || is_path(fields))
        && set.below.iter().all(|(k, s)| below(fields, k).is_some_and(|child| covers(child, s)))
}

/// Whether `fieldsV1`, as it was written by a [`Set`], has no path of `set`.
pub fn disjoint(fields: &str, set: &Set) -> bool {
    !(set.here && is_path(fields))
        && set.below.iter().all(|(k, s)| below(fields, k).is_none_or(|child| disjoint(child, s)))
}

/// Whether the path that leads to this part of `fieldsV1` is in the set itself.
fn is_path(fields: &str) -> bool {
    fields == "{}" || fields.starts_with("{\".\"")
}

/// The part of `fieldsV1` below `element`. Nothing is read into memory for it: most records are long, most questions short.
fn below<'f>(fields: &'f str, element: &str) -> Option<&'f str> {
    let mut written = Vec::with_capacity(element.len() + 16);
    write_string(element, &mut written);
    let name = written.get(1..written.len() - 1)?;
    let (_, value) = members(fields.as_bytes()).find(|(found, _)| *found == name)?;
    fields.get(value)
}

/// Key and value elements are compared as canonical JSON.
fn normal(element: &str) -> CompactString {
    if let Some((kind @ ("k" | "v"), text)) = element.split_once(':')
        && let Ok(v) = apimachinery::codec::json::parse(text.as_bytes())
    {
        return compact_str::format_compact!("{kind}:{v}");
    }
    element.into()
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
    fn sets_read_what_they_write() {
        let v = json!({"f:a": {}, "f:b": {".": {}, "k:{\"x\":1}": {"f:y": {}}}, "f:c": {"v:\"q\"": {}}});
        let s = Set::from_value(&v);
        assert_eq!(s.to_value().to_string(), v.to_string());
        assert_eq!(s.render(), [".a", ".b", ".b[x=1].y", ".c[=\"q\"]"]);
    }

    #[test]
    fn algebra() {
        let set = |v| Set::from_value(&v);
        let mut a = set(json!({"f:a": {}, "f:b": {"f:c": {}, "f:d": {}}}));
        let b = set(json!({"f:b": {"f:c": {}}}));
        assert_eq!(a.intersection(&b), b);
        a.subtract(&b);
        let text = |s: &Set| s.to_value().to_string();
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

    fn sets() -> impl proptest::strategy::Strategy<Value = Set> {
        use proptest::prelude::*;
        let element = prop_oneof![
            "[a-c]".prop_map(|name| field(&name)),
            "[a-c{}\"\\\\,]{1,3}"
                .prop_map(|name| { normal(&format!("k:{}", json!({"name": name}))) }),
        ];
        let leaf = Just(Set { here: true, below: Map::new() });
        leaf.prop_recursive(3, 24, 4, move |inner| {
            (any::<bool>(), prop::collection::vec((element.clone(), inner), 1..4))
                .prop_map(|(here, members)| Set { here, ..Set::of(members) })
        })
        // Nobody owns an object itself.
        .prop_map(|set| Set::of(vec![(field("z"), set)]))
    }

    proptest::proptest! {
        #[test]
        fn text_is_compared_as_sets_are(a in sets(), b in sets()) {
            let text = a.to_value().to_string();
            let mut rest = b.clone();
            rest.subtract(&a);
            proptest::prop_assert_eq!(covers(&text, &b), rest.is_empty());
            proptest::prop_assert_eq!(disjoint(&text, &b), a.intersection(&b).is_empty());
            proptest::prop_assert!(covers(&text, &a));
            proptest::prop_assert_eq!(Set::from_value(&a.to_value()), a);
        }
    }
}
