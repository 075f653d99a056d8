//! Strategic merge patch. Merge rules come from the schema, and `$` directives in the patch
//! override them.
//!
//! Upstream: `k8s.io/apimachinery/pkg/util/strategicpatch`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::error::{ApiError, Result};
use crate::schema::{Field, Shape, Type};
use crate::value::{Map, Value};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const SET_ELEMENT_ORDER: &str = "$setElementOrder/";
const DELETE_FROM_PRIMITIVE_LIST: &str = "$deleteFromPrimitiveList/";

/// Merges `patch` into `target` of type `ty`.
pub fn apply(target: Value, patch: &Value, ty: &Type) -> Result<Value> {
    let (Value::Object(target), Value::Object(patch)) = (target, patch) else {
        return Err(ApiError::bad_request(
            "json: cannot unmarshal array into Go value of type map[string]interface {}",
        ));
    };

    Ok(Value::Object(merge_map(target, patch, MergeSchema::Struct(ty))?))
}

/// The schema of the object being merged, if it is known.
#[derive(Clone, Copy)]
enum MergeSchema<'a> {
    Struct(&'a Type),
    Map(&'a Field),
    Unknown,
}

impl<'a> MergeSchema<'a> {
    fn field(self, name: &str) -> Option<&'a Field> {
        match self {
            MergeSchema::Struct(ty) => ty.field(name),
            MergeSchema::Map(item) => Some(item),
            MergeSchema::Unknown => None,
        }
    }
}

fn merge_schema_of(f: Option<&Field>) -> MergeSchema<'_> {
    match f.map(|f| &f.shape) {
        Some(Shape::Object(ty)) => MergeSchema::Struct(ty),
        Some(Shape::Map(item)) => MergeSchema::Map(item),
        _ => MergeSchema::Unknown,
    }
}

fn merge_map(mut target: Map, patch: &Map, schema: MergeSchema<'_>) -> Result<Map> {
    match patch.get(DIRECTIVE).map(Value::text) {
        Some("replace") => {
            let mut out = patch.clone();
            out.remove(DIRECTIVE);
            return Ok(out);
        }
        Some("delete") => return Ok(Map::new()),
        None => {}
        Some(other) => return Err(unknown_directive(other, patch)),
    }

    if let Some(keys) = patch.get(RETAIN_KEYS) {
        let keys: BTreeSet<&str> = keys.items().iter().map(Value::text).collect();
        target.retain(|k, _| keys.contains(k));
    }

    for (key, value) in patch.iter() {
        let list =
            key.strip_prefix(DELETE_FROM_PRIMITIVE_LIST).and_then(|list| target.get_mut(list));
        if let Some(Value::Array(items)) = list {
            let deleted = index_by_key(value.items(), "");
            items.retain(|i| !deleted.contains_key(&i.to_string()));
        }
    }

    let is_directive = |key: &str| {
        let lists = [SET_ELEMENT_ORDER, DELETE_FROM_PRIMITIVE_LIST];
        matches!(key, DIRECTIVE | RETAIN_KEYS) || lists.iter().any(|prefix| key.starts_with(prefix))
    };

    let changes = patch.iter().filter(|(key, _)| !is_directive(key));
    target.merge(changes.map(|(key, value)| (key.into(), value)), |key, old, value| {
        if value.is_null() {
            return Ok(None);
        }
        let order = patch.get(&format!("{SET_ELEMENT_ORDER}{key}"));
        merge_value(old, value, schema.field(key), order)
    })?;

    reorder_untouched(&mut target, patch, schema)?;
    Ok(target)
}

/// Applies `$setElementOrder` to lists that the patch does not otherwise touch.
fn reorder_untouched(target: &mut Map, patch: &Map, schema: MergeSchema<'_>) -> Result<()> {
    for (key, order) in patch.iter() {
        let Some(list) = key.strip_prefix(SET_ELEMENT_ORDER) else { continue };
        if patch.contains_key(list) {
            continue;
        }

        let merge_key = schema.field(list).map(|f| f.merge_key.as_ref()).unwrap_or("");
        if let Some(Value::Array(items)) = target.get_mut(list) {
            let original = items.clone();
            *items = reorder(std::mem::take(items), order.items(), &original, merge_key);
        }
    }

    Ok(())
}

fn merge_value(
    target: Option<Value>,
    patch: &Value,
    field: Option<&Field>,
    order: Option<&Value>,
) -> Result<Option<Value>> {
    let target = target.map(|mut target| std::mem::take(target.parsed_mut()));
    match (target, patch) {
        (Some(Value::Object(t)), Value::Object(p)) if !field.is_some_and(|f| f.patch_replace) => {
            if p.get(DIRECTIVE).is_some_and(|d| d.text() == "delete") && p.len() == 1 {
                return Ok(None);
            }
            Ok(Some(Value::Object(merge_map(t, p, merge_schema_of(field))?)))
        }
        (Some(Value::Array(t)), Value::Array(p)) if field.is_some_and(|f| f.patch_merge) => {
            let key = field.map(|f| f.merge_key.as_ref()).unwrap_or("");
            let item = match field.map(|f| &f.shape) {
                Some(Shape::List(item)) => Some(&**item),
                _ => None,
            };
            Ok(Some(Value::Array(merge_list(t, p, key, item, order)?)))
        }
        (_, Value::Object(p)) => {
            if p.get(DIRECTIVE).is_some_and(|d| d.text() == "delete") {
                return Ok(None);
            }
            Ok(Some(Value::Object(merge_map(Map::new(), p, merge_schema_of(field))?)))
        }
        (_, Value::Array(p)) => {
            let item = match field.map(|f| &f.shape) {
                Some(Shape::List(item)) => Some(&**item),
                _ => None,
            };
            Ok(Some(Value::Array(resolve_list_directives(p, item)?)))
        }
        (_, other) => Ok(Some(other.clone())),
    }
}

/// Resolves the directives in a patch list that has no target to merge with.
fn resolve_list_directives(patch: &[Value], item: Option<&Field>) -> Result<Vec<Value>> {
    let mut out = Vec::with_capacity(patch.len());
    for p in patch {
        match p {
            Value::Object(m) => {
                if m.get(DIRECTIVE).is_some_and(|d| matches!(d.text(), "delete" | "replace")) {
                    if m.len() > 1 && m.get(DIRECTIVE).is_some_and(|d| d.text() == "replace") {
                        let mut m = m.clone();
                        m.remove(DIRECTIVE);
                        out.push(Value::Object(m));
                    }

                    continue;
                }

                out.push(Value::Object(merge_map(Map::new(), m, merge_schema_of(item))?));
            }
            other => out.push(other.clone()),
        }
    }

    Ok(out)
}

fn merge_list(
    target: Vec<Value>,
    patch: &[Value],
    merge_key: &str,
    item: Option<&Field>,
    order: Option<&Value>,
) -> Result<Vec<Value>> {
    if merge_key.is_empty() {
        return Ok(merge_primitives(target, patch, order));
    }

    check_order(patch, order, merge_key)?;
    let original = target.clone();
    if patch.iter().any(|p| p.get(DIRECTIVE).is_some_and(|d| d.text() == "replace")) {
        let kept = patch.iter().filter(|p| p.get(DIRECTIVE).is_none());
        return Ok(kept.cloned().collect());
    }

    let mut indices_by_key: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (i, item) in target.iter().enumerate() {
        indices_by_key.entry(identity(item, merge_key).to_string()).or_default().push(i);
    }

    let mut out: Vec<Option<Value>> = target.into_iter().map(Some).collect();

    // Apply deletions first, regardless of their position in the patch.
    let is_delete = |p: &&Value| p[DIRECTIVE].text() == "delete";
    for p in patch.iter().filter(is_delete).chain(patch.iter().filter(|p| !is_delete(p))) {
        let Value::Object(map) = p else {
            return Err(ApiError::Unexpected(format!(
                "expected an object in a list with merge key {merge_key}"
            )));
        };

        let Some(key) = map.get(merge_key) else {
            return Err(ApiError::Unexpected(format!(
                "map: {} does not contain declared merge key: {merge_key}",
                go_print(p)
            )));
        };

        let indices = indices_by_key.entry(key.to_string()).or_default();
        match map.get(DIRECTIVE).map(Value::text) {
            Some("delete") => {
                indices.drain(..).for_each(|i| out[i] = None);
                continue;
            }
            None | Some("merge") => {}
            Some(other) => return Err(unknown_directive(other, map)),
        }

        match indices.first() {
            Some(first) => {
                if let Some(Value::Object(t)) = out[*first].take() {
                    out[*first] = Some(Value::Object(merge_map(t, map, merge_schema_of(item))?));
                }
            }
            None => {
                indices.push(out.len());
                out.push(Some(Value::Object(merge_map(Map::new(), map, merge_schema_of(item))?)));
            }
        }
    }

    let order = order.map_or(patch, Value::items);
    Ok(reorder(out.into_iter().flatten().collect(), order, &original, merge_key))
}

fn merge_primitives(target: Vec<Value>, patch: &[Value], order: Option<&Value>) -> Vec<Value> {
    let original = target.clone();
    let mut present = index_by_key(&target, "");
    let mut merged = target;

    for p in patch {
        if present.insert(p.to_string(), 0).is_none() {
            merged.push(p.clone());
        }
    }

    reorder(merged, order.map_or(patch, Value::items), &original, "")
}

/// Returns what identifies a list item: its merge key's value, or the item itself in a list of
/// primitives.
fn identity<'a>(v: &'a Value, merge_key: &str) -> &'a Value {
    if merge_key.is_empty() { v } else { &v[merge_key] }
}

/// Maps each item's merge key to the index of its first occurrence.
fn index_by_key(items: &[Value], merge_key: &str) -> BTreeMap<String, usize> {
    let mut out = BTreeMap::new();
    for (i, item) in items.iter().enumerate() {
        out.entry(identity(item, merge_key).to_string()).or_insert(i);
    }
    out
}

/// Sorts the items named in `order`, which is the patch list if there is no `$setElementOrder`. The
/// other items keep their original position relative to these.
fn reorder(items: Vec<Value>, order: &[Value], original: &[Value], merge_key: &str) -> Vec<Value> {
    let ranks = index_by_key(order, merge_key);
    let original_index = index_by_key(original, merge_key);
    let mut ordered = Vec::new();
    let mut unordered = Vec::new();

    for item in items {
        let name = identity(&item, merge_key).to_string();
        let position = original_index.get(&name).copied();
        match ranks.get(&name) {
            Some(rank) => ordered.push((*rank, position, item)),
            None => unordered.push((position, item)),
        }
    }

    ordered.sort_by_key(|(rank, ..)| *rank);
    let mut out = Vec::with_capacity(ordered.len() + unordered.len());
    let mut unordered = unordered.into_iter().peekable();

    for (_, position, item) in ordered {
        let precedes =
            |other: &(Option<usize>, Value)| other.0.is_some_and(|other| Some(other) < position);
        while let Some((_, other)) = unordered.next_if(precedes) {
            out.push(other);
        }

        out.push(item);
    }

    out.extend(unordered.map(|(_, item)| item));
    out
}

/// Checks that the patch's items are in the order given by `$setElementOrder`.
fn check_order(patch: &[Value], order: Option<&Value>, merge_key: &str) -> Result<()> {
    let Some(order) = order.map(Value::items) else { return Ok(()) };
    let mut cursor = 0;
    let non_directives = patch.iter().filter(|p| p.get(DIRECTIVE).is_none());

    for p in non_directives {
        let offset = order[cursor..].iter().position(|o| o.get(merge_key) == p.get(merge_key));
        match offset {
            Some(i) => cursor += i + 1,
            None => {
                return Err(ApiError::Unexpected(format!(
                    "The order in patch list:\n{}\n doesn't match $setElementOrder list:\n{}\n",
                    go_print_list(patch),
                    go_print_list(order)
                )));
            }
        }
    }

    Ok(())
}

fn unknown_directive(directive: &str, map: &Map) -> ApiError {
    let shown = go_print(&Value::Object(map.clone()));
    ApiError::Unexpected(format!("unknown patch type: {directive} in map: {shown}"))
}

/// Formats a value as Go's `%v` does, for upstream's error messages.
fn go_print(v: &Value) -> String {
    match v {
        Value::Str(s) => s.to_string(),
        Value::Array(a) => go_print_list(a),
        Value::Object(m) => {
            let mut out = String::from("map[");
            for (i, (k, v)) in m.iter().enumerate() {
                let space = if i > 0 { " " } else { "" };
                let _ = write!(out, "{space}{k}:{}", go_print(v));
            }

            out + "]"
        }
        Value::Null => "<nil>".to_owned(),
        other => other.to_string(),
    }
}

fn go_print_list(list: &[Value]) -> String {
    let items: Vec<String> = list.iter().map(go_print).collect();
    format!("[{}]", items.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{json, schema};

    fn pod_spec(target: Value, patch: Value) -> Result<Value> {
        apply(target, &patch, schema::find_type("io.k8s.api.core.v1.PodSpec").unwrap())
    }

    #[test]
    fn lists_merge_by_key() {
        let target = json!({"containers": [{"name": "c", "image": "1", "env": [{"name": "A", "value": "1"}]}, {"name": "d"}]});
        let patch = json!({"containers": [{"name": "c", "image": "2", "env": [{"name": "B", "value": "2"}]}, {"name": "d", "$patch": "delete"}]});
        let want = json!({"containers": [{"name": "c", "image": "2", "env": [{"name": "B", "value": "2"}, {"name": "A", "value": "1"}]}]});
        assert_eq!(pod_spec(target, patch).unwrap(), want);
    }

    #[test]
    fn set_element_order_is_applied_and_validated() {
        let target = json!({"containers": [{"name": "a"}, {"name": "b"}]});
        let patch = json!({"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}], "containers": [{"name": "b", "image": "x"}]});
        let want = json!({"containers": [{"name": "b", "image": "x"}, {"name": "a"}]});
        assert_eq!(pod_spec(target.clone(), patch).unwrap(), want);

        let patch = json!({"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}], "containers": [{"name": "a"}, {"name": "b"}]});
        assert!(pod_spec(target, patch).is_err());
    }

    #[test]
    fn replace_directive_and_missing_merge_key() {
        let target = json!({"tolerations": [{"key": "a"}], "nodeSelector": {"a": "b"}});
        let patch =
            json!({"tolerations": [{"key": "b"}], "nodeSelector": {"$patch": "replace", "c": "d"}});
        let want = json!({"tolerations": [{"key": "b"}], "nodeSelector": {"c": "d"}});
        assert_eq!(pod_spec(target, patch).unwrap(), want);

        let bad = pod_spec(
            json!({"containers": [{"name": "a"}]}),
            json!({"containers": [{"image": "x"}]}),
        );

        assert_eq!(
            bad.unwrap_err().message(),
            "map: map[image:x] does not contain declared merge key: name"
        );
    }
}
