//! JSON patch (RFC 6902), with the leniency servers have: `replace` may add a member.

use crate::codec::Copies;
use crate::error::{ApiError, Result};
use crate::value::Value;

/// The most operations one patch may have.
pub const OPERATIONS_MAX: usize = 10_000;

/// What a client hears when the patch doesn't fit.
const REJECTED: &str = "the server rejected our request due to an error in our request";

fn rejected() -> ApiError {
    ApiError::Unprocessable(REJECTED.to_owned())
}

fn unreadable(patch: &Value, wanted: &str) -> ApiError {
    let why = crate::codec::misread(patch, wanted);
    ApiError::BadRequest(format!("error decoding patch: {why}"))
}

/// Applies the operations of `patch` to `target`.
pub fn apply(mut target: Value, patch: &Value) -> Result<Value> {
    let Some(operations) = patch.as_array() else {
        return Err(unreadable(patch, "[]handlers.jsonPatchOp"));
    };
    if operations.len() > OPERATIONS_MAX {
        return Err(ApiError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {}",
            operations.len()
        )));
    }
    if let Some(odd) = operations.iter().find(|op| op.as_object().is_none()) {
        return Err(unreadable(odd, "handlers.jsonPatchOp"));
    }
    let mut copies = Copies::new();
    for op in operations {
        step(&mut target, op, &mut copies)?;
    }
    Ok(target)
}

fn step(target: &mut Value, op: &Value, copies: &mut Copies) -> Result<()> {
    let path = pointer(&op["path"])?;
    let mut put = |target: &mut Value, value: Value, anew| match copies.allow(&value, path.len()) {
        true => put(target, &path, value, anew),
        false => Err(rejected()),
    };
    match op["op"].text() {
        kind @ ("add" | "replace") => {
            let value = op.get("value").cloned().ok_or_else(rejected)?;
            put(target, value, kind == "add")
        }
        "remove" => remove(target, &path).map(drop),
        "move" => {
            let from = pointer(&op["from"])?;
            if path.len() > from.len() && path.starts_with(&from) {
                return Err(rejected());
            }
            let v = remove(target, &from)?;
            put(target, v, true)
        }
        "copy" => {
            let v = find(target, &pointer(&op["from"])?).cloned().ok_or_else(rejected)?;
            put(target, v, true)
        }
        "test" => {
            let got = find(target, &path).unwrap_or(&Value::Null);
            if *got == op["value"] { Ok(()) } else { Err(rejected()) }
        }
        _ => Err(rejected()),
    }
}

fn pointer(v: &Value) -> Result<Vec<String>> {
    let text = v.as_str().ok_or_else(rejected)?;
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let rest = text.strip_prefix('/').ok_or_else(rejected)?;
    Ok(rest.split('/').map(|p| p.replace("~1", "/").replace("~0", "~")).collect())
}

fn index(text: &str, len: usize) -> Option<usize> {
    let i: i64 = text.parse().ok()?;
    let i = if i < 0 { i64::try_from(len).ok()?.checked_add(i)? } else { i };
    usize::try_from(i).ok()
}

fn find<'a>(v: &'a Value, path: &[String]) -> Option<&'a Value> {
    path.iter().try_fold(v, |v, p| match v.opened() {
        Value::Object(m) => m.get(p),
        Value::Array(a) => a.get(index(p, a.len())?),
        _ => None,
    })
}

fn parent<'a, 'p>(v: &'a mut Value, path: &'p [String]) -> Result<(&'a mut Value, &'p str)> {
    let (last, parents) = path.split_last().ok_or_else(rejected)?;
    let holder = parents.iter().try_fold(v, |v, p| match v.open() {
        Value::Object(m) => m.get_mut(p),
        Value::Array(a) => {
            let i = index(p, a.len())?;
            a.get_mut(i)
        }
        _ => None,
    });
    Ok((holder.ok_or_else(rejected)?.open(), last))
}

/// Puts a value at a path: into a list as a new item, or in place of one.
fn put(target: &mut Value, path: &[String], value: Value, anew: bool) -> Result<()> {
    if path.is_empty() {
        *target = value;
        return Ok(());
    }
    let (holder, last) = parent(target, path)?;
    match holder {
        Value::Object(m) => drop(m.insert(last, value)),
        Value::Array(a) => {
            let most = a.len() + usize::from(anew);
            let at = if anew && last == "-" { Some(a.len()) } else { index(last, most) };
            let at = at.filter(|i| *i < most).ok_or_else(rejected)?;
            if anew { a.insert(at, value) } else { a[at] = value }
        }
        _ => return Err(rejected()),
    }
    Ok(())
}

fn remove(target: &mut Value, path: &[String]) -> Result<Value> {
    let (holder, last) = parent(target, path)?;
    let gone = match holder {
        Value::Object(m) => m.remove(last),
        Value::Array(a) => index(last, a.len()).filter(|i| *i < a.len()).map(|i| a.remove(i)),
        _ => None,
    };
    gone.ok_or_else(rejected)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;
    use proptest::prelude::*;

    #[test]
    fn operations() {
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
    fn copies_make_an_object_neither_huge_nor_deep() {
        let copies = |count: usize, to: fn(usize) -> String| {
            let all = (0..count).map(|n| json!({"op": "copy", "from": "/a", "path": to(n)}));
            apply(json!({"a": {}}), &all.collect::<Vec<_>>().into()).is_ok()
        };
        assert!(copies(10, |n| format!("/a/{n}")));
        assert!(!copies(22, |n| format!("/a/{n}")));
        assert!(!copies(300, |_| "/a/a".into()));
    }
}
