//! JSON merge patch (RFC 7386).

use std::convert::Infallible;

use crate::value::Value;

/// Merges `patch` into `target`: `null` removes a member, objects merge, and anything else
/// replaces.
///
/// As in Kubernetes, but unlike the RFC, `null` members are also dropped from objects inside lists.
pub fn apply(target: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else {
        *target = patch;
        for item in target.items_mut() {
            let original = std::mem::take(item);
            apply(item, original);
        }

        return;
    };

    let Ok(()) = target.make_object().merge(patch.into_iter(), |_, old, value| {
        let mut new = old.unwrap_or_default();
        let kept = !value.is_null();
        if kept {
            apply(&mut new, value);
        }

        Ok::<_, Infallible>(kept.then_some(new))
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    #[test]
    fn merge_patch_follows_rfc7386() {
        for (target, patch, want) in [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b", "b": "c"}), json!({"a": null}), json!({"b": "c"})),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (
                json!({"a": {"b": "c"}}),
                json!({"a": {"b": "d", "c": null}}),
                json!({"a": {"b": "d"}}),
            ),
            (json!({}), json!({"a": {"bb": {"ccc": null}}}), json!({"a": {"bb": {}}})),
            (json!(["a"]), json!(["c"]), json!(["c"])),
            (json!([]), json!([null, {"a": [{"b": null}]}]), json!([null, {"a": [{}]}])),
        ] {
            let mut got = target;
            apply(&mut got, patch);
            assert_eq!(got, want);
        }
    }
}
