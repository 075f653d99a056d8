//! Schema-aware operations for server-side apply: compare, merge, collect and prune fields.
//!
//! Upstream: `sigs.k8s.io/structured-merge-diff/typed`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use collect_btree::CollectBTree as _;
use compact_str::CompactString;

use super::fieldpath::{FieldSet, field_element};
use crate::go_format::format_go_syntax;
use apimachinery::codec::format_go_value;
use apimachinery::schema::{Field, ListType, Shape, Type};
use apimachinery::value::{Map, Value};

/// How a value is merged.
#[derive(Clone, Copy)]
pub(crate) enum MergeKind<'a> {
    /// A struct with declared fields.
    Struct(&'a Type),
    /// A granular map, with its element type.
    Map(&'a Field),
    /// An associative list (set or map), with its list type and element type.
    List(&'a ListType, &'a Field),
    /// An atomic value, with the shape that it must have.
    Leaf(Option<&'a Shape>),
    /// A value without a schema: objects are maps and everything else is atomic.
    Deduced,
}

/// Returns how a field is merged.
pub(crate) fn merge_kind_of(f: &Field) -> MergeKind<'_> {
    match &f.shape {
        Shape::Object(ty) if f.atomic || (ty.atomic && !f.granular) => {
            MergeKind::Leaf(Some(&f.shape))
        }
        Shape::Object(ty) => MergeKind::Struct(ty),
        Shape::Map(_) if f.atomic => MergeKind::Leaf(Some(&f.shape)),
        Shape::Map(item) => MergeKind::Map(item),
        Shape::List(_) if f.list == ListType::Atomic => MergeKind::Leaf(Some(&f.shape)),
        Shape::List(item) => MergeKind::List(&f.list, item),
        _ => MergeKind::Leaf(Some(&f.shape)),
    }
}

impl<'a> MergeKind<'a> {
    /// Returns how a member is merged, and whether the schema declares it.
    pub(crate) fn member(self, name: &str) -> (MergeKind<'a>, bool) {
        match self {
            MergeKind::Struct(ty) => match ty.field(name) {
                Some(f) => (merge_kind_of(f), true),
                None => (MergeKind::Deduced, false),
            },
            MergeKind::Map(item) => (merge_kind_of(item), false),
            _ => (MergeKind::Deduced, false),
        }
    }

    /// Returns how the child with this path element is merged, and whether it is a declared field.
    fn child(self, element: &str) -> (MergeKind<'a>, bool) {
        match self {
            MergeKind::List(_, item) => (merge_kind_of(item), false),
            _ => self.member(element.strip_prefix("f:").unwrap_or_default()),
        }
    }

    fn is_leaf_for(self, v: Option<&Value>) -> bool {
        match self {
            MergeKind::Leaf(_) => true,
            MergeKind::Deduced => !matches!(v, Some(Value::Object(_) | Value::Raw(_))),
            MergeKind::Struct(_) | MergeKind::Map(_) => {
                !matches!(v, None | Some(Value::Object(_) | Value::Raw(_) | Value::Null))
            }
            MergeKind::List(..) => !matches!(v, None | Some(Value::Array(_) | Value::Null)),
        }
    }
}

/// Returns the path element that identifies `item` in its list, or `None` if it has none of the key
/// fields.
fn list_item_element(
    list_type: &ListType,
    item_field: &Field,
    item: &Value,
) -> Option<CompactString> {
    match list_type {
        ListType::Map(keys) => {
            let mut key = Map::with_capacity(keys.len());
            for k in keys.iter() {
                if let Some(value) = item.get(k).cloned().or_else(|| default_key(item_field, k)) {
                    key.insert(k.as_ref(), value);
                }
            }

            (!key.is_empty()).then(|| path_element("k:", &Value::Object(key)))
        }
        _ => Some(path_element("v:", item)),
    }
}

fn path_element(kind: &str, value: &Value) -> CompactString {
    let mut out = kind.as_bytes().to_vec();
    value.write_to(&mut out);

    match CompactString::from_utf8(out) {
        Ok(text) => text,
        Err(_) => unreachable!("the buffer holds only UTF-8 strings"),
    }
}

fn default_key(item: &Field, key: &str) -> Option<Value> {
    let Shape::Object(ty) = &item.shape else { return None };
    let f = ty.field(key)?;

    // Non-`omitempty` fields default to their zero value. For old clients, so does the name of an
    // image pull secret.
    let has_zero = (f.keep && !f.pointer) || ty.name.ends_with(".LocalObjectReference");
    match f.shape {
        _ if !f.default.is_empty() => apimachinery::codec::json::parse(f.default.as_bytes()).ok(),
        Shape::String if has_zero => Some("".into()),
        Shape::Int32 | Shape::Int64 if has_zero => Some(0_i64.into()),
        _ => None,
    }
}

/// The difference between two objects.
#[derive(Default)]
pub(crate) struct Comparison {
    pub(crate) added: FieldSet,
    pub(crate) modified: FieldSet,
    pub(crate) removed: FieldSet,
}

/// Compares two objects.
pub(crate) fn compare(
    kind: MergeKind<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
    out: &mut Comparison,
) {
    let mut path = Vec::new();
    walk_compare(kind, old, new, &mut path, out);
}

type Path = Vec<CompactString>;

fn insert_path(set: &mut FieldSet, path: &Path) {
    let mut node = set;
    for element in path {
        node = node.child(element);
    }
    node.is_member = true;
}

fn insert_subtree(set: &mut FieldSet, path: &Path, subtree: FieldSet) {
    let mut node = set;
    for element in path {
        node = node.child(element);
    }

    if node.is_empty() {
        *node = subtree;
    } else {
        node.union(subtree);
    }
}

fn compare_leaves(old: Option<&Value>, new: Option<&Value>, path: &Path, out: &mut Comparison) {
    if old != new {
        insert_path(&mut out.modified, path);
    }
}

fn has_content(v: Option<&Value>) -> bool {
    let container = v.filter(|v| matches!(v, Value::Object(_) | Value::Raw(_) | Value::Array(_)));
    container.is_some_and(|v| !v.is_empty())
}

/// Returns whether the values are compared atomically.
pub(crate) fn is_leaf(kind: MergeKind<'_>, old: Option<&Value>, new: Option<&Value>) -> bool {
    let empty = !has_content(old) && !has_content(new);
    match kind {
        MergeKind::Deduced => new.or(old).is_some() && (kind.is_leaf_for(new.or(old)) || empty),
        _ => kind.is_leaf_for(old) || kind.is_leaf_for(new) || empty,
    }
}

fn walk_compare(
    kind: MergeKind<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
    path: &mut Path,
    out: &mut Comparison,
) {
    match (old, new) {
        (None, Some(new)) => return insert_subtree(&mut out.added, path, all_fields(kind, new)),
        (Some(old), None) => return insert_subtree(&mut out.removed, path, all_fields(kind, old)),
        _ => {}
    }

    // A schemaless value that changes from or to an object is compared both ways.
    let is_schemaless = matches!(kind, MergeKind::Deduced)
        || matches!(kind, MergeKind::Struct(ty) if ty.preserve_unknown);
    if is_schemaless && kind.is_leaf_for(old) != kind.is_leaf_for(new) {
        let has_null = [old, new].into_iter().flatten().any(Value::is_null);
        if !has_null || !(has_content(old) || has_content(new)) {
            compare_leaves(old, new, path, out);
        }
        return compare_maps(kind, old, new, path, out);
    }

    if is_leaf(kind, old, new) {
        compare_leaves(old, new, path, out);
        return;
    }

    match kind {
        MergeKind::List(list_type, item) => compare_lists(list_type, item, old, new, path, out),
        _ => compare_maps(kind, old, new, path, out),
    }

    // A set that changes from or to null is added or removed as a whole.
    let is_set = matches!(kind, MergeKind::List(ListType::Set, _));
    let is_present = |v: &&Value| !(is_set && v.is_null());
    match (old.filter(is_present), new.filter(is_present)) {
        (None, Some(_)) => insert_path(&mut out.added, path),
        (Some(_), None) => insert_path(&mut out.removed, path),
        _ => {}
    }
}

fn compare_maps(
    kind: MergeKind<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
    path: &mut Path,
    out: &mut Comparison,
) {
    let old_items = old.and_then(Value::as_object);
    let new_items = new.and_then(Value::as_object);
    if let Some(old_items) = old_items {
        for (k, old_value) in old_items.iter() {
            let new_value = new_items.and_then(|m| m.get(k));

            // Most of an object is unchanged, so skip equal subtrees.
            if new_value.is_some_and(|new_value| new_value == old_value) {
                continue;
            }

            path.push(field_element(k));
            walk_compare(kind.member(k).0, Some(old_value), new_value, path, out);
            path.pop();
        }
    }

    if let Some(new_items) = new_items {
        for (k, new_value) in
            new_items.iter().filter(|(k, _)| old_items.is_none_or(|m| !m.contains_key(k)))
        {
            path.push(field_element(k));
            walk_compare(kind.member(k).0, None, Some(new_value), path, out);
            path.pop();
        }
    }
}

fn compare_lists(
    list_type: &ListType,
    item: &Field,
    old: Option<&Value>,
    new: Option<&Value>,
    path: &mut Path,
    out: &mut Comparison,
) {
    let kind = merge_kind_of(item);
    let old_groups = group_by_key(list_type, item, old);
    let new_groups = group_by_key(list_type, item, new);
    let elements: BTreeSet<&CompactString> =
        old_groups.keys().chain(new_groups.keys()).collect_set();

    for element in elements {
        let old_items = old_groups.get(element).map(Vec::as_slice).unwrap_or_default();
        let new_items = new_groups.get(element).map(Vec::as_slice).unwrap_or_default();
        if old_items == new_items {
            continue;
        }

        path.push(element.clone());
        match (old_items, new_items) {
            ([old], [new]) => walk_compare(kind, Some(old), Some(new), path, out),
            ([_, _, ..], [_, _, ..]) => insert_path(&mut out.modified, path),
            _ => {
                for (set, items) in [(&mut out.removed, old_items), (&mut out.added, new_items)] {
                    if !items.is_empty() {
                        insert_subtree(
                            set,
                            path,
                            item_fields(items, |item| all_fields(kind, item)),
                        );
                    }
                }
            }
        }
        path.pop();
    }
}

/// Groups the items of a list by their path element.
fn group_by_key<'v>(
    list_type: &ListType,
    item: &Field,
    list: Option<&'v Value>,
) -> BTreeMap<CompactString, Vec<&'v Value>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (element, value) in keyed_items(list_type, item, list) {
        groups.entry(element).or_default().push(value);
    }
    groups
}

/// Returns the fields of the list items that have one key. Duplicates count as one atomic value.
fn item_fields(items: &[&Value], fields_of: impl Fn(&Value) -> FieldSet) -> FieldSet {
    let children = match items {
        [only] => fields_of(only).children,
        _ => Map::new(),
    };
    FieldSet { is_member: true, children }
}

/// Returns the fields of each item of an associative list, as `fields_of` collects them.
fn list_fields(
    list_type: &ListType,
    item: &Field,
    list: &Value,
    fields_of: fn(MergeKind<'_>, &Value) -> FieldSet,
) -> Map<FieldSet> {
    let kind = merge_kind_of(item);
    let groups = group_by_key(list_type, item, Some(list)).into_iter();
    groups
        .map(|(element, items)| (element, item_fields(&items, |item| fields_of(kind, item))))
        .collect()
}

/// Returns the items of a list that have a key, each with its path element.
pub(crate) fn keyed_items<'v>(
    list_type: &ListType,
    item: &Field,
    list: Option<&'v Value>,
) -> Vec<(CompactString, &'v Value)> {
    let items = list.map(Value::items).unwrap_or(&[]).iter();
    items.filter_map(|i| Some((list_item_element(list_type, item, i)?, i))).collect()
}

/// Returns all fields of a value that was added or removed as a whole.
fn all_fields(kind: MergeKind<'_>, v: &Value) -> FieldSet {
    let mut out = FieldSet { is_member: true, ..FieldSet::default() };
    if kind.is_leaf_for(Some(v)) || !has_content(Some(v)) {
        return out;
    }

    if let MergeKind::List(list_type, item) = kind {
        out.children = list_fields(list_type, item, v, all_fields);
    } else {
        let children =
            v.members().map(|(k, child)| (field_element(k), all_fields(kind.member(k).0, child)));
        out.children = children.collect();
    }

    out
}

/// Returns the set of fields that an apply configuration specifies.
pub(crate) fn to_field_set(kind: MergeKind<'_>, v: &Value) -> FieldSet {
    let mut out = FieldSet::default();
    if kind.is_leaf_for(Some(v)) {
        out.is_member = true;
        return out;
    }

    match (kind, v.parsed()) {
        (MergeKind::List(list_type, item), Value::Array(_)) => {
            out.children = list_fields(list_type, item, v, to_field_set);
        }
        (_, Value::Object(map)) => {
            for (k, child) in map.iter() {
                let (kind, declared) = kind.member(k);
                let mut s = to_field_set(kind, child);
                let empty = child.is_null() || child.as_object().is_some_and(Map::is_empty);
                s.is_member |= empty || !declared;

                // Skip an empty list, because its path would decode as an owned field.
                if !s.is_empty() {
                    out.children.insert(field_element(k), s);
                }
            }
        }
        _ => {}
    }

    out
}

/// Merges an apply configuration into an object.
pub(crate) fn merge(kind: MergeKind<'_>, live: Option<&Value>, config: &Value) -> Value {
    // A null keeps the live content. Fields that this manager owned before are pruned separately.
    let keep_live = config.is_null() && has_content(live) && !kind.is_leaf_for(live);
    if let Some(live) = live.filter(|_| keep_live) {
        return live.clone();
    }
    if kind.is_leaf_for(Some(config)) || live.is_none_or(|l| kind.is_leaf_for(Some(l))) {
        return config.clone();
    }

    match (kind, live.map(Value::parsed), config) {
        (MergeKind::List(list_type, item), Some(Value::Array(live)), Value::Array(config)) => {
            Value::Array(merge_lists(list_type, item, live, config))
        }
        (MergeKind::List(..), _, _) => config.clone(),
        (_, Some(Value::Object(live)), Value::Object(config)) => {
            let mut out = live.clone();
            let is_string_map =
                matches!(kind, MergeKind::Map(item) if matches!(item.shape, Shape::String));
            let empty = Value::from("");
            let changes = config.iter().map(|(k, c)| (k.into(), c));

            let Ok(()) = out.merge(changes, |k, old, c| {
                let c = if is_string_map && c.is_null() { &empty } else { c };
                Ok::<_, Infallible>(Some(merge(kind.member(k).0, old.as_ref(), c)))
            });
            Value::Object(out)
        }
        _ => config.clone(),
    }
}

/// Merges associative lists. Applied items take the configuration's order, and the others keep
/// their live order.
fn merge_lists(list_type: &ListType, item: &Field, live: &[Value], config: &[Value]) -> Vec<Value> {
    let keys_of = |list: &[Value]| -> Vec<Option<CompactString>> {
        list.iter().map(|v| list_item_element(list_type, item, v)).collect()
    };
    let live_keys = keys_of(live);
    let config_keys = keys_of(config);
    let mut live_by_key: BTreeMap<&Option<CompactString>, Option<&Value>> = BTreeMap::new();

    for (key, old) in live_keys.iter().zip(live) {
        // An item with a duplicated key is replaced instead of merged.
        live_by_key.entry(key).and_modify(|existing| *existing = None).or_insert(Some(old));
    }

    let config_key_set: BTreeSet<&Option<CompactString>> = config_keys.iter().collect_set();
    // The keys that both lists have, in the configuration's order.
    let mut next_shared =
        config_keys.iter().filter(|config_index| live_by_key.contains_key(config_index)).peekable();
    let merged = |config_index: usize| match live_by_key.get(&config_keys[config_index]) {
        Some(old) => merge(merge_kind_of(item), *old, &config[config_index]),
        None => config[config_index].clone(),
    };

    let mut live_index = 0;
    let mut config_index = 0;
    let mut out = Vec::with_capacity(live.len() + config.len());

    while live_index < live.len() || config_index < config.len() {
        if live_index < live.len() && config_index < config.len() {
            if live_keys[live_index] == config_keys[config_index] {
                out.push(merged(config_index));
                next_shared.next();
                (live_index, config_index) = (live_index + 1, config_index + 1);
                continue;
            }

            if config_key_set.contains(&live_keys[live_index])
                && next_shared.peek().is_none_or(|s| **s != live_keys[live_index])
            {
                // This item is emitted later, at its position in the configuration.
                live_index += 1;
                continue;
            }
        }

        if live_index < live.len() {
            if !config_key_set.contains(&live_keys[live_index]) {
                out.push(live[live_index].clone());
                live_index += 1;
                continue;
            }

            if config_index >= config.len() {
                live_index += 1;
                continue;
            }
        }

        if config_index < config.len() {
            out.push(merged(config_index));
            if next_shared.peek().is_some_and(|s| **s == config_keys[config_index]) {
                next_shared.next();
            }
            config_index += 1;
        }
    }

    out
}

/// Removes the fields in `last` from `v`, unless they are in `keep`.
///
/// Owning a descendant keeps a declared field, but not a list item or map entry.
pub(crate) fn prune(kind: MergeKind<'_>, v: &mut Value, last: &FieldSet, keep: &FieldSet) {
    let empty_set = FieldSet::default();
    let retain_child = |element: &str, child: &mut Value| {
        let Some(last) = last.children.get(element) else { return true };
        let keep = keep.children.get(element).unwrap_or(&empty_set);
        let (child_kind, is_declared) = kind.child(element);

        let is_kept = if is_declared { !keep.is_empty() } else { keep.is_member };
        if !is_kept && (is_declared || last.is_member) {
            // No manager can own an empty associative list, so it is never pruned.
            let is_container = child.as_array().is_some() || has_content(Some(child));
            return is_declared && is_container && to_field_set(child_kind, child).is_empty();
        }

        // A list disappears with its last item.
        let had_items = !child.items().is_empty();
        prune(child_kind, child, last, keep);
        !(is_declared && had_items && child.items().is_empty())
    };

    match (kind, v.parsed_mut()) {
        (MergeKind::List(list_type, item), Value::Array(items)) => items.retain_mut(|child| {
            list_item_element(list_type, item, child)
                .is_none_or(|element| retain_child(&element, child))
        }),
        (_, Value::Object(map)) => {
            map.retain(|name, child| retain_child(&field_element(name), child))
        }
        _ => {}
    }
}

/// Replaces the paths below each atomic field with the field itself.
///
/// Upstream: `ReconcileFieldSetWithSchema`.
pub(crate) fn collapse_atomic_fields(kind: MergeKind<'_>, set: &mut FieldSet) {
    if let MergeKind::Leaf(Some(Shape::Object(_) | Shape::Map(_) | Shape::List(_))) = kind {
        *set = FieldSet { is_member: true, children: Map::new() };
    }

    for (element, child) in set.children.iter_mut() {
        collapse_atomic_fields(kind.child(element).0, child);
    }
}

/// Validates an apply configuration against the schema. Only the first unknown field of each object
/// is reported.
pub(crate) fn validate_typed(kind: MergeKind<'_>, v: &Value, path: &str, errs: &mut Vec<String>) {
    let at_limit = |errs: &[String]| errs.len() >= apimachinery::codec::json::MAX_STRICT_ERRORS;
    if v.is_null() || at_limit(errs) {
        return;
    }

    let type_error =
        |expected: &str| format!("{path}: expected {expected}, got &{{{}}}", format_go_value(v));
    match (kind, v) {
        (MergeKind::Deduced | MergeKind::Leaf(None), _) => {}
        (MergeKind::Struct(ty), Value::Object(map)) => {
            for (k, child) in map.iter() {
                let child_path = format!("{path}.{k}");
                if ty.field(k).is_none() && !ty.preserve_unknown {
                    errs.push(format!("{child_path}: field not declared in schema"));
                    break;
                }

                validate_typed(kind.member(k).0, child, &child_path, errs);
            }
        }
        (MergeKind::Map(item), Value::Object(map)) => {
            map.iter().for_each(|(k, c)| {
                validate_typed(merge_kind_of(item), c, &format!("{path}.{k}"), errs)
            });
        }
        // A preserve-unknown-fields node may have no type. Schema validation checks those that do.
        (MergeKind::Struct(ty), _) if ty.custom && ty.preserve_unknown => {}
        (MergeKind::Struct(_) | MergeKind::Map(_), _) => errs.push(type_error("map")),
        (MergeKind::List(list_type, item), Value::Array(items)) => {
            let mut seen = BTreeSet::new();
            for (i, child) in items.iter().enumerate() {
                if at_limit(errs) {
                    return;
                }

                if let Some(reason) = unsupported_item(list_type, child) {
                    return errs.push(format!("{path}: element {i}: {reason}"));
                }
                let Some(element) = list_item_element(list_type, item, child) else {
                    return errs.push(missing_key(list_type, path, i));
                };

                let rendered = FieldSet::from_children(vec![(
                    element.clone(),
                    FieldSet { is_member: true, ..FieldSet::default() },
                )]);

                let rendered = rendered.render().concat();
                if !seen.insert(element) {
                    errs.push(format!("{path}: duplicate entries for key {rendered}"));
                }

                validate_typed(merge_kind_of(item), child, &format!("{path}{rendered}"), errs);
            }
        }
        (MergeKind::List(..), _) => errs.push(type_error("list")),
        (MergeKind::Leaf(Some(shape)), _) => validate_leaf(shape, v, path, errs),
    }
}

/// Returns why a value of this type cannot be an item of an associative list.
fn unsupported_item(list_type: &ListType, item: &Value) -> Option<&'static str> {
    Some(match (list_type, item.parsed()) {
        (ListType::Map(_), Value::Object(_)) => return None,
        (ListType::Map(_), Value::Null) => "associative list with keys may not have a null element",
        (ListType::Map(_), _) => "associative list with keys may not have non-map elements",
        (_, Value::Object(_)) => "associative list without keys has an element that's a map type",
        (_, Value::Array(_)) => "not supported: associative list with lists as elements",
        (_, Value::Null) => "associative list without keys has an element that's an explicit null",
        _ => return None,
    })
}

fn missing_key(list_type: &ListType, path: &str, i: usize) -> String {
    let ListType::Map(keys) = list_type else { return String::new() };
    let keys: Vec<String> = keys.iter().map(|key| format!("{key:?}")).collect();
    format!(
        "{path}: element {i}: associative list with keys has an element that omits all key fields [{}] \
         (and doesn't have default values for any key fields)",
        keys.join(" ")
    )
}

fn validate_leaf(shape: &Shape, v: &Value, path: &str, errs: &mut Vec<String>) {
    let expected = match (shape, v) {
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
        (Shape::Object(ty), Value::Object(_)) => {
            return validate_typed(MergeKind::Struct(ty), v, path, errs);
        }
        (Shape::Map(item), Value::Object(_)) => {
            return validate_typed(MergeKind::Map(item), v, path, errs);
        }
        (Shape::List(item), Value::Array(items)) => {
            for (i, c) in items.iter().enumerate() {
                validate_typed(merge_kind_of(item), c, &format!("{path}[{i}]"), errs);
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

    // Upstream prints the actual value in three different formats.
    let actual = match (expected, v) {
        ("string", _) => format!("&value.valueUnstructured{{Value:{}}}", format_go_syntax(v)),
        ("numeric (int or float)", Value::Str(_)) => "string".to_owned(),
        ("numeric (int or float)", Value::Bool(_)) => "bool".to_owned(),
        ("numeric (int or float)", Value::Array(_)) => "[]interface {}".to_owned(),
        ("numeric (int or float)", _) => "map[string]interface {}".to_owned(),
        _ => format!("&{{{}}}", format_go_value(v)),
    };
    errs.push(format!("{path}: expected {expected}, got {actual}"));
}
