//! Walks objects by the schema's merge rules: comparing, merging, collecting and removing fields.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use compact_str::CompactString;

use super::fieldpath::{Set, field};
use apimachinery::codec::go_text;
use apimachinery::schema::{Field, ListType, Shape, Type};
use apimachinery::value::{Map, Value};

/// How a value is merged.
#[derive(Clone, Copy)]
pub(crate) enum Kind<'a> {
    /// Known fields.
    Struct(&'a Type),
    /// A map of this element.
    Map(&'a Field),
    /// A list whose items have identity: the list's rule and its element.
    List(&'a ListType, &'a Field),
    /// Owned as a whole; with the shape it must have.
    Leaf(Option<&'a Shape>),
    /// Without a schema: objects are maps, all else is a leaf.
    Deduced,
}

/// The merge rule of a field.
pub(crate) fn kind_of(f: &Field) -> Kind<'_> {
    match &f.shape {
        Shape::Object(ty) if f.atomic || (ty.atomic && !f.granular) => Kind::Leaf(Some(&f.shape)),
        Shape::Object(ty) => Kind::Struct(ty),
        Shape::Map(_) if f.atomic => Kind::Leaf(Some(&f.shape)),
        Shape::Map(item) => Kind::Map(item),
        Shape::List(_) if f.list == ListType::Atomic => Kind::Leaf(Some(&f.shape)),
        Shape::List(item) => Kind::List(&f.list, item),
        _ => Kind::Leaf(Some(&f.shape)),
    }
}

impl<'a> Kind<'a> {
    /// The rule of a member, and whether the schema names it.
    pub(crate) fn member(self, name: &str) -> (Kind<'a>, bool) {
        match self {
            Kind::Struct(ty) => match ty.field(name) {
                Some(f) => (kind_of(f), true),
                None => (Kind::Deduced, false),
            },
            Kind::Map(item) => (kind_of(item), false),
            _ => (Kind::Deduced, false),
        }
    }

    fn is_leaf_for(self, v: Option<&Value>) -> bool {
        match self {
            Kind::Leaf(_) => true,
            Kind::Deduced => !matches!(v, Some(Value::Object(_) | Value::Unread(_))),
            Kind::Struct(_) | Kind::Map(_) => {
                !matches!(v, None | Some(Value::Object(_) | Value::Unread(_) | Value::Null))
            }
            Kind::List(..) => !matches!(v, None | Some(Value::Array(_) | Value::Null)),
        }
    }
}

/// The element that names `item` in its list; `None` if it lacks all keys.
fn element(rule: &ListType, item_field: &Field, item: &Value) -> Option<CompactString> {
    match rule {
        ListType::Map(keys) => {
            let mut key = Map::with_capacity(keys.len());
            for k in keys.iter() {
                if let Some(value) = item.get(k).cloned().or_else(|| default_key(item_field, k)) {
                    key.insert(k.as_ref(), value);
                }
            }
            (!key.is_empty()).then(|| named_by("k:", &Value::Object(key)))
        }
        _ => Some(named_by("v:", item)),
    }
}

fn named_by(kind: &str, value: &Value) -> CompactString {
    let mut out = kind.as_bytes().to_vec();
    value.write_to(&mut out);
    match CompactString::from_utf8(out) {
        Ok(text) => text,
        Err(_) => unreachable!("made of strings"),
    }
}

fn default_key(item: &Field, key: &str) -> Option<Value> {
    let Shape::Object(ty) = &item.shape else { return None };
    let f = ty.field(key)?;
    // What Go always writes has its zero as default; so has, for old clients, the name of a pull secret.
    let has_zero = (f.keep && !f.pointer) || ty.name.ends_with(".LocalObjectReference");
    match f.shape {
        _ if !f.default.is_empty() => apimachinery::codec::json::parse(f.default.as_bytes()).ok(),
        Shape::String if has_zero => Some("".into()),
        Shape::Int32 | Shape::Int64 if has_zero => Some(0_i64.into()),
        _ => None,
    }
}

/// What changed between two objects.
#[derive(Default)]
pub(crate) struct Comparison {
    pub(crate) added: Set,
    pub(crate) modified: Set,
    pub(crate) removed: Set,
}

/// Compares two objects.
pub(crate) fn compare(
    kind: Kind<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
    out: &mut Comparison,
) {
    let mut path = Vec::new();
    walk_compare(kind, old, new, &mut path, out);
}

type Path = Vec<CompactString>;

fn mark(set: &mut Set, path: &Path) {
    let mut here = set;
    for e in path {
        here = here.child(e);
    }
    here.here = true;
}

fn add(set: &mut Set, path: &Path, what: Set) {
    let mut here = set;
    for e in path {
        here = here.child(e);
    }
    if here.is_empty() {
        *here = what;
    } else {
        here.union(what);
    }
}

fn leaf(old: Option<&Value>, new: Option<&Value>, path: &Path, out: &mut Comparison) {
    if old != new {
        mark(&mut out.modified, path);
    }
}

fn has_content(v: Option<&Value>) -> bool {
    let held = v.filter(|v| matches!(v, Value::Object(_) | Value::Unread(_) | Value::Array(_)));
    held.is_some_and(|v| !v.is_empty())
}

/// Whether the value at a path is compared as one.
pub(crate) fn is_leaf(kind: Kind<'_>, old: Option<&Value>, new: Option<&Value>) -> bool {
    let empty = !has_content(old) && !has_content(new);
    match kind {
        Kind::Deduced => new.or(old).is_some() && (kind.is_leaf_for(new.or(old)) || empty),
        _ => kind.is_leaf_for(old) || kind.is_leaf_for(new) || empty,
    }
}

fn walk_compare(
    kind: Kind<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
    path: &mut Path,
    out: &mut Comparison,
) {
    match (old, new) {
        (None, Some(new)) => return add(&mut out.added, path, whole(kind, new)),
        (Some(old), None) => return add(&mut out.removed, path, whole(kind, old)),
        _ => {}
    }
    if is_leaf(kind, old, new) {
        leaf(old, new, path, out);
        return;
    }
    match kind {
        Kind::List(rule, item) => compare_lists(rule, item, old, new, path, out),
        _ => compare_maps(kind, old, new, path, out),
    }
    // A set that was null is new as a whole.
    let set = matches!(kind, Kind::List(ListType::Set, _));
    let there = |v: &&Value| !(set && v.is_null());
    match (old.filter(there), new.filter(there)) {
        (None, Some(_)) => mark(&mut out.added, path),
        (Some(_), None) => mark(&mut out.removed, path),
        _ => {}
    }
}

fn compare_maps(
    kind: Kind<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
    path: &mut Path,
    out: &mut Comparison,
) {
    let olds = old.and_then(Value::as_object);
    let news = new.and_then(Value::as_object);
    if let Some(olds) = olds {
        for (k, o) in olds.iter() {
            let n = news.and_then(|m| m.get(k));
            // Most of an object is unchanged: equal parts need no walk.
            if n.is_some_and(|n| n == o) {
                continue;
            }
            path.push(field(k));
            walk_compare(kind.member(k).0, Some(o), n, path, out);
            path.pop();
        }
    }
    if let Some(news) = news {
        for (k, n) in news.iter().filter(|(k, _)| olds.is_none_or(|m| !m.contains_key(k))) {
            path.push(field(k));
            walk_compare(kind.member(k).0, None, Some(n), path, out);
            path.pop();
        }
    }
}

fn compare_lists(
    rule: &ListType,
    item: &Field,
    old: Option<&Value>,
    new: Option<&Value>,
    path: &mut Path,
    out: &mut Comparison,
) {
    let (olds, news) = (named(rule, item, old), named(rule, item, new));
    // Of two with one name the first counts.
    let after: BTreeMap<&CompactString, &Value> = news.iter().rev().map(|(e, v)| (e, *v)).collect();
    let before: BTreeSet<&CompactString> = olds.iter().map(|(e, _)| e).collect();
    // But the second has not changed for that.
    let twice = after.len() < news.len();
    let kept: BTreeSet<_> = news.iter().filter(|_| twice).map(|(_, n)| n.to_bytes()).collect();
    for (e, o) in olds.iter().filter(|(_, o)| !(twice && kept.contains(&o.to_bytes()))) {
        let n = after.get(e).copied();
        path.push(e.clone());
        walk_compare(kind_of(item), Some(*o), n, path, out);
        path.pop();
    }
    for (e, n) in news.iter().filter(|(e, _)| !before.contains(e)) {
        path.push(e.clone());
        walk_compare(kind_of(item), None, Some(*n), path, out);
        path.pop();
    }
}

/// The items of a list that have a name, with it.
pub(crate) fn named<'v>(
    rule: &ListType,
    item: &Field,
    list: Option<&'v Value>,
) -> Vec<(CompactString, &'v Value)> {
    let items = list.map(Value::items).unwrap_or(&[]).iter();
    items.filter_map(|i| Some((element(rule, item, i)?, i))).collect()
}

/// All fields of a value that came or went as a whole.
fn whole(kind: Kind<'_>, v: &Value) -> Set {
    let mut out = Set { here: true, ..Set::default() };
    if kind.is_leaf_for(Some(v)) || !has_content(Some(v)) {
        return out;
    }
    if let Kind::List(rule, item) = kind {
        let items = named(rule, item, Some(v)).into_iter();
        out.below = Set::of(items.map(|(e, i)| (e, whole(kind_of(item), i))).collect()).below;
    } else {
        let below = v.members().map(|(k, child)| (field(k), whole(kind.member(k).0, child)));
        out.below = below.collect();
    }
    out
}

/// All fields an apply configuration sets.
pub(crate) fn to_set(kind: Kind<'_>, v: &Value) -> Set {
    let mut out = Set::default();
    if kind.is_leaf_for(Some(v)) {
        out.here = true;
        return out;
    }
    match (kind, v.opened()) {
        (Kind::List(rule, item), Value::Array(items)) => {
            let mut below = Vec::with_capacity(items.len());
            for i in items {
                let Some(e) = element(rule, item, i) else { continue };
                let mut s = to_set(kind_of(item), i);
                s.here = true;
                below.push((e, s));
            }
            out.below = Map::from_unsorted(below);
        }
        (_, Value::Object(map)) => {
            for (k, child) in map.iter() {
                let (kind, named) = kind.member(k);
                let mut s = to_set(kind, child);
                let empty = child.is_null() || child.as_object().is_some_and(Map::is_empty);
                s.here |= empty || !named;
                // An empty list has no path: it would be read back as a field that is owned.
                if !s.is_empty() {
                    out.below.insert(field(k), s);
                }
            }
        }
        _ => {}
    }
    out
}

/// Merges an apply configuration into an object.
pub(crate) fn merge(kind: Kind<'_>, live: Option<&Value>, config: &Value) -> Value {
    // Nothing is said of what is below: it stays, but for what the writer had there before.
    let stays = config.is_null() && has_content(live) && !kind.is_leaf_for(live);
    if let Some(live) = live.filter(|_| stays) {
        return live.clone();
    }
    if kind.is_leaf_for(Some(config)) || live.is_none_or(|l| kind.is_leaf_for(Some(l))) {
        return config.clone();
    }
    match (kind, live.map(Value::opened), config) {
        (Kind::List(rule, item), Some(Value::Array(live)), Value::Array(config)) => {
            Value::Array(merge_lists(rule, item, live, config))
        }
        (Kind::List(..), _, _) => config.clone(),
        (_, Some(Value::Object(live)), Value::Object(config)) => {
            let mut out = live.clone();
            let text = matches!(kind, Kind::Map(item) if matches!(item.shape, Shape::String));
            let empty = Value::from("");
            let changes = config.iter().map(|(k, c)| (k.into(), c));
            let Ok(()) = out.merge(changes, |k, old, c| {
                let c = if text && c.is_null() { &empty } else { c };
                Ok::<_, Infallible>(Some(merge(kind.member(k).0, old.as_ref(), c)))
            });
            Value::Object(out)
        }
        _ => config.clone(),
    }
}

/// Both orders are kept: the configuration's among its items, the object's among the others.
fn merge_lists(rule: &ListType, item: &Field, live: &[Value], config: &[Value]) -> Vec<Value> {
    let name = |list: &[Value]| -> Vec<Option<CompactString>> {
        list.iter().map(|v| element(rule, item, v)).collect()
    };
    let (lefts, rights) = (name(live), name(config));
    let mut places: BTreeMap<&Option<CompactString>, Option<&Value>> = BTreeMap::new();
    for (left, old) in lefts.iter().zip(live) {
        // What is there twice is replaced.
        places.entry(left).and_modify(|one| *one = None).or_insert(Some(old));
    }
    let given: BTreeSet<&Option<CompactString>> = rights.iter().collect();
    let mut next_shared = rights.iter().filter(|r| places.contains_key(r)).peekable();
    let merged = |r: usize| match places.get(&rights[r]) {
        Some(old) => merge(kind_of(item), *old, &config[r]),
        None => config[r].clone(),
    };
    let (mut l, mut r) = (0, 0);
    let mut out = Vec::with_capacity(live.len() + config.len());
    while l < live.len() || r < config.len() {
        if l < live.len() && r < config.len() {
            if lefts[l] == rights[r] {
                out.push(merged(r));
                next_shared.next();
                (l, r) = (l + 1, r + 1);
                continue;
            }
            if given.contains(&lefts[l]) && next_shared.peek().is_none_or(|s| **s != lefts[l]) {
                // It comes later, at the place the configuration gives it.
                l += 1;
                continue;
            }
        }
        if l < live.len() {
            if !given.contains(&lefts[l]) {
                out.push(live[l].clone());
                l += 1;
                continue;
            }
            if r >= config.len() {
                l += 1;
                continue;
            }
        }
        if r < config.len() {
            out.push(merged(r));
            if next_shared.peek().is_some_and(|s| **s == rights[r]) {
                next_shared.next();
            }
            r += 1;
        }
    }
    out
}

/// Removes from `v` what is in `last` and neither itself nor below in `keep`.
pub(crate) fn prune(kind: Kind<'_>, v: &mut Value, last: &Set, keep: &Set) {
    let none = Set::default();
    match (kind, v.open()) {
        (Kind::List(rule, item), Value::Array(items)) => {
            items.retain_mut(|i| {
                let Some(e) = element(rule, item, i) else { return true };
                let Some(last) = last.below.get(&e) else { return true };
                let keep = keep.below.get(&e).unwrap_or(&none);
                // Who owns only some of its fields does not hold an item.
                if keep.is_empty() || (last.here && !keep.here) {
                    return false;
                }
                prune(kind_of(item), i, last, keep);
                true
            });
        }
        (_, Value::Object(map)) => {
            map.retain(|k, child| {
                let e = field(k);
                let Some(last) = last.below.get(&e) else { return true };
                let keep = keep.below.get(&e).unwrap_or(&none);
                if keep.is_empty() {
                    return false;
                }
                prune(kind.member(k).0, child, last, keep);
                true
            });
        }
        _ => {}
    }
}

/// Checks an apply configuration against the schema. Of the fields of one object that the schema does not know, the first
/// one is reported.
pub(crate) fn check(kind: Kind<'_>, v: &Value, path: &str, errs: &mut Vec<String>) {
    let enough = |errs: &[String]| errs.len() >= apimachinery::codec::json::COMPLAINTS_MAX;
    if v.is_null() || enough(errs) {
        return;
    }
    let wrong = |what: &str| format!("{path}: expected {what}, got &{{{}}}", go_text(v));
    match (kind, v) {
        (Kind::Deduced | Kind::Leaf(None), _) => {}
        (Kind::Struct(ty), Value::Object(map)) => {
            for (k, child) in map.iter() {
                let here = format!("{path}.{k}");
                if ty.field(k).is_none() && !ty.preserve_unknown {
                    errs.push(format!("{here}: field not declared in schema"));
                    break;
                }
                check(kind.member(k).0, child, &here, errs);
            }
        }
        (Kind::Map(item), Value::Object(map)) => {
            map.iter().for_each(|(k, c)| check(kind_of(item), c, &format!("{path}.{k}"), errs));
        }
        // A free field may have no type at all; validation sees to those that have.
        (Kind::Struct(ty), _) if ty.custom && ty.preserve_unknown => {}
        (Kind::Struct(_) | Kind::Map(_), _) => errs.push(wrong("map")),
        (Kind::List(rule, item), Value::Array(items)) => {
            let mut seen = BTreeSet::new();
            for (i, child) in items.iter().enumerate() {
                if enough(errs) {
                    return;
                }
                let Some(e) = element(rule, item, child) else {
                    errs.push(missing_key(rule, path, i));
                    continue;
                };
                let shown = Set::of(vec![(e.clone(), Set { here: true, ..Set::default() })]);
                let shown = shown.render().concat();
                if !seen.insert(e) {
                    errs.push(format!("{path}: duplicate entries for key {shown}"));
                }
                check(kind_of(item), child, &format!("{path}{shown}"), errs);
            }
        }
        (Kind::List(..), _) => errs.push(wrong("list")),
        (Kind::Leaf(Some(shape)), _) => check_leaf(shape, v, path, errs),
    }
}

fn missing_key(rule: &ListType, path: &str, i: usize) -> String {
    let ListType::Map(keys) = rule else { return String::new() };
    let keys: Vec<String> = keys.iter().map(|key| format!("{key:?}")).collect();
    format!(
        "{path}: element {i}: associative list with keys has an element that omits all key fields [{}] \
         (and doesn't have default values for any key fields)",
        keys.join(" ")
    )
}

fn check_leaf(shape: &Shape, v: &Value, path: &str, errs: &mut Vec<String>) {
    let wanted = match (shape, v) {
        (
            Shape::String | Shape::Bytes | Shape::Time | Shape::MicroTime | Shape::Duration,
            Value::Str(_),
        )
        | (Shape::Bool, Value::Bool(_))
        | (
            Shape::Int32 | Shape::Int64 | Shape::Float | Shape::Number,
            Value::Int(_) | Value::Float(_),
        )
        | (Shape::Quantity | Shape::IntOrString, Value::Str(_) | Value::Int(_) | Value::Float(_))
        | (Shape::Json | Shape::RawObject | Shape::SchemaOr(_), _) => return,
        (Shape::Object(ty), Value::Object(_)) => return check(Kind::Struct(ty), v, path, errs),
        (Shape::Map(item), Value::Object(_)) => return check(Kind::Map(item), v, path, errs),
        (Shape::List(item), Value::Array(items)) => {
            for (i, c) in items.iter().enumerate() {
                check(kind_of(item), c, &format!("{path}[{i}]"), errs);
            }
            return;
        }
        (Shape::String | Shape::Bytes | Shape::Time | Shape::MicroTime | Shape::Duration, _) => {
            "string"
        }
        (Shape::Bool, _) => "boolean",
        (Shape::Int32 | Shape::Int64 | Shape::Float | Shape::Number, _) => "numeric (int or float)",
        (Shape::Quantity | Shape::IntOrString, _) => "scalar",
        (Shape::Object(_) | Shape::Map(_), _) => "map",
        (Shape::List(_), _) => "list",
    };
    // Upstream's code has three ways to print what it found.
    let got = match (wanted, v) {
        ("string", _) => format!("&value.valueUnstructured{{Value:{v}}}"),
        ("numeric (int or float)", Value::Str(_)) => "string".to_owned(),
        ("numeric (int or float)", Value::Bool(_)) => "bool".to_owned(),
        _ => format!("&{{{}}}", go_text(v)),
    };
    errs.push(format!("{path}: expected {wanted}, got {got}"));
}
