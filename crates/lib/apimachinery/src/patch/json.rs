//! JSON Patch (RFC 6902). As in kube-apiserver, `replace` may add a missing member.

use crate::codec::ExpansionBudget;
use crate::error::{ApiError, Result};
use crate::value::Value;

/// Maximum number of operations in a patch.
pub const MAX_OPERATIONS: usize = 10_000;

/// The error message for a patch that cannot be applied.
const REJECTED_MESSAGE: &str = "the server rejected our request due to an error in our request";

fn rejected() -> ApiError {
    ApiError::Unprocessable(REJECTED_MESSAGE.to_owned())
}

fn decode_error(patch: &Value, go_type: &str) -> ApiError {
    let detail = crate::codec::unmarshal_error_message(patch, go_type);
    ApiError::BadRequest(format!("error decoding patch: {detail}"))
}

/// Applies the operations of `patch` to `target`.
pub fn apply(mut target: Value, patch: &Value) -> Result<Value> {
    let Some(operations) = patch.as_array() else {
        return Err(decode_error(patch, "[]handlers.jsonPatchOp"));
    };

    if operations.len() > MAX_OPERATIONS {
        return Err(ApiError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {}",
            operations.len()
        )));
    }

    if let Some(invalid) = operations.iter().find(|op| op.as_object().is_none()) {
        return Err(decode_error(invalid, "handlers.jsonPatchOp"));
    }

    let mut budget = ExpansionBudget::new();
    for op in operations {
        apply_operation(&mut target, op, &mut budget)?;
    }

    Ok(target)
}

/// Applies the operations of a mutating admission policy. Returns `None` if a `test` operation
/// finds another value, which means that the policy leaves the object unchanged.
///
/// # Errors
///
/// Returns [`ApiError::Unprocessable`], which describes the operation that cannot be applied.
pub fn apply_conditionally(mut target: Value, operations: &[Value]) -> Result<Option<Value>> {
    let mut budget = ExpansionBudget::new();
    for op in operations {
        if apply_operation(&mut target, op, &mut budget).is_ok() {
            continue;
        }

        let kind = op["op"].text();
        let path = op["path"].text();
        let steps = parse_pointer(&op["path"]).unwrap_or_default();
        let (last, parents) = steps.split_last().map_or(("", &[][..]), |(last, rest)| (last, rest));
        let parent = find(&target, parents).filter(|_| path.is_empty() || !steps.is_empty());

        // The messages are those of upstream's JSON Patch library.
        let missing = |what| format!("{kind} operation does not apply: {what}: missing value");
        let failed = |why| format!("error in {kind} for path: '{path}': Unable to {why}");
        return Err(ApiError::Unprocessable(match (kind, parent.map(Value::parsed)) {
            ("test", Some(Value::Object(_))) => return Ok(None),
            ("test", _) if parent.is_some() && find(&target, &steps).is_some() => return Ok(None),
            ("test" | "add" | "remove", Some(Value::Array(_))) => {
                failed(format!("access invalid index: {last}: invalid index referenced"))
            }
            ("remove", Some(Value::Object(_))) => {
                failed(format!("remove nonexistent key: {last}: missing value"))
            }
            ("test", _) => missing(format!("is missing path: {path}")),
            ("add" | "remove", _) => missing(format!("doc is missing path: {path:?}")),
            ("replace", Some(_)) => missing(format!("doc is missing key: {path}")),
            ("replace", None) => missing(format!("doc is missing path: {path}")),
            ("move" | "copy", None) => missing(format!("doc is missing destination path: {path}")),
            ("move" | "copy", _) => {
                missing(format!("doc is missing from path: {}", op["from"].text()))
            }
            _ => format!("Unexpected kind: {kind}"),
        }));
    }

    Ok(Some(target))
}

fn apply_operation(target: &mut Value, op: &Value, budget: &mut ExpansionBudget) -> Result<()> {
    let path = parse_pointer(&op["path"])?;
    let mut put_bounded =
        |target: &mut Value, value: Value, mode| match budget.try_charge(&value, path.len()) {
            true => put_value(target, &path, value, mode),
            false => Err(rejected()),
        };

    match op["op"].text() {
        kind @ ("add" | "replace") => {
            // Go clients omit a null value.
            let value = op["value"].clone();
            let mode = if kind == "add" { ListWrite::Insert } else { ListWrite::Replace };
            put_bounded(target, value, mode)
        }
        "remove" => remove(target, &path).map(drop),
        "move" => {
            let from = parse_pointer(&op["from"])?;
            if path.len() > from.len() && path.starts_with(&from) {
                return Err(rejected());
            }

            let v = remove(target, &from)?;
            put_bounded(target, v, ListWrite::Insert)
        }
        "copy" => {
            let v = find(target, &parse_pointer(&op["from"])?).cloned().ok_or_else(rejected)?;
            put_bounded(target, v, ListWrite::Insert)
        }
        "test" => {
            let actual = find(target, &path).unwrap_or(&Value::Null);
            if *actual == op["value"] { Ok(()) } else { Err(rejected()) }
        }
        _ => Err(rejected()),
    }
}

fn parse_pointer(v: &Value) -> Result<Vec<String>> {
    let text = v.as_str().ok_or_else(rejected)?;
    if text.is_empty() {
        return Ok(Vec::new());
    }

    let rest = text.strip_prefix('/').ok_or_else(rejected)?;
    Ok(rest.split('/').map(|p| p.replace("~1", "/").replace("~0", "~")).collect())
}

/// Parses a list index. A negative one counts from the end.
fn parse_index(text: &str, len: usize) -> Option<usize> {
    let i: i64 = text.parse().ok()?;
    let i = if i < 0 { i64::try_from(len).ok()?.checked_add(i)? } else { i };
    usize::try_from(i).ok()
}

fn find<'a>(v: &'a Value, path: &[String]) -> Option<&'a Value> {
    path.iter().try_fold(v, |v, p| match v.parsed() {
        Value::Object(m) => m.get(p),
        Value::Array(a) => a.get(parse_index(p, a.len())?),
        _ => None,
    })
}

fn parent_mut<'a, 'p>(v: &'a mut Value, path: &'p [String]) -> Result<(&'a mut Value, &'p str)> {
    let (last, parents) = path.split_last().ok_or_else(rejected)?;
    let container = parents.iter().try_fold(v, |v, p| match v.parsed_mut() {
        Value::Object(m) => m.get_mut(p),
        Value::Array(a) => {
            let i = parse_index(p, a.len())?;
            a.get_mut(i)
        }
        _ => None,
    });
    Ok((container.ok_or_else(rejected)?.parsed_mut(), last))
}

/// What writing to a list index does to the item that is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListWrite {
    /// Shifts it to the right.
    Insert,
    /// Overwrites it.
    Replace,
}

/// Sets the value at a path.
fn put_value(target: &mut Value, path: &[String], value: Value, mode: ListWrite) -> Result<()> {
    if path.is_empty() {
        *target = value;
        return Ok(());
    }

    let (container, last) = parent_mut(target, path)?;
    match container {
        Value::Object(m) => drop(m.insert(last, value)),
        Value::Array(a) => {
            let insert = mode == ListWrite::Insert;
            let bound = a.len() + usize::from(insert);
            let position =
                if insert && last == "-" { Some(a.len()) } else { parse_index(last, bound) };
            let position = position.filter(|i| *i < bound).ok_or_else(rejected)?;
            if insert { a.insert(position, value) } else { a[position] = value }
        }
        _ => return Err(rejected()),
    }

    Ok(())
}

fn remove(target: &mut Value, path: &[String]) -> Result<Value> {
    let (container, last) = parent_mut(target, path)?;
    let removed = match container {
        Value::Object(m) => m.remove(last),
        Value::Array(a) => parse_index(last, a.len()).filter(|i| *i < a.len()).map(|i| a.remove(i)),
        _ => None,
    };
    removed.ok_or_else(rejected)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;
    use proptest::prelude::*;

    #[test]
    fn json_patch_operations_follow_rfc6902() {
        let doc = json!({"a": {"x/y": 1}, "l": [1, 2]});
        for (patch, want) in [
            (
                json!([{"op": "add", "path": "/l/-", "value": 3}]),
                Some(json!({"a": {"x/y": 1}, "l": [1, 2, 3]})),
            ),
            (
                json!([{"op": "add", "path": "/l/0", "value": 0}]),
                Some(json!({"a": {"x/y": 1}, "l": [0, 1, 2]})),
            ),
            (json!([{"op": "remove", "path": "/a/x~1y"}]), Some(json!({"a": {}, "l": [1, 2]}))),
            (
                json!([{"op": "move", "from": "/l/0", "path": "/b"}]),
                Some(json!({"a": {"x/y": 1}, "b": 1, "l": [2]})),
            ),
            (json!([{"op": "test", "path": "/l/1", "value": 2}]), Some(doc.clone())),
            (
                json!([{"op": "replace", "path": "/new", "value": 2}]),
                Some(json!({"a": {"x/y": 1}, "l": [1, 2], "new": 2})),
            ),
            (json!([{"op": "remove", "path": "/l/9"}]), None),
            (json!([{"op": "test", "path": "/l/1", "value": 3}]), None),
            (json!([{"op": "add", "path": "/no/x/y", "value": 3}]), None),
            (json!([{"op": "frob", "path": "/a"}]), None),
            (json!({"op": "add"}), None),
        ] {
            assert_eq!(apply(doc.clone(), &patch).ok(), want, "{patch}");
        }
    }

    proptest! {
        #[test]
        fn never_panics(doc in crate::value::arbitrary(), path in "(/[a-d0-9~-]{0,2}){0,3}", v in crate::value::arbitrary()) {
            for op in ["add", "remove", "replace", "test", "move", "copy"] {
                let patch = json!([{"op": op, "path": path, "from": "/a", "value": serde_json::Value::from(&v)}]);
                let _ = apply(doc.clone(), &patch);
            }
        }
    }

    #[test]
    fn copy_expansion_is_bounded_in_size_and_depth() {
        let copies = |count: usize, to: fn(usize) -> String| {
            let all = (0..count).map(|n| json!({"op": "copy", "from": "/a", "path": to(n)}));
            apply(json!({"a": {}}), &all.collect::<Vec<_>>().into()).is_ok()
        };
        assert!(copies(10, |n| format!("/a/{n}")));
        assert!(!copies(22, |n| format!("/a/{n}")));
        assert!(!copies(300, |_| "/a/a".into()));
    }
}
