//! Removes the values of Secrets before they enter the console's cache, so no page can show them.

use apimachinery::meta;
use apimachinery::value::Value;

const PLACEHOLDER: &str = "(hidden)";

pub(crate) fn is_secret(object: &Value) -> bool {
    meta::type_meta(object) == ("v1", "Secret")
}

/// Replaces the values of a Secret, and leaves other objects unchanged.
///
/// Annotations are hidden too, because kubectl and other tools copy the whole manifest into one.
pub(crate) fn redact(object: &mut Value) {
    if !is_secret(object) {
        return;
    }

    for path in [&["data"][..], &["metadata", "annotations"]] {
        let Some(map) = object.at_mut(path) else { continue };
        let keys: Vec<String> = map.members().map(|(key, _)| key.to_owned()).collect();
        for key in keys {
            map.set(&key, PLACEHOLDER);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_lose_their_values_and_annotations() {
        for (kind, remaining) in [("Secret", 0), ("ConfigMap", 2)] {
            let mut object = apimachinery::json!({
                "apiVersion": "v1", "kind": kind, "data": {"password": "c2VjcmV0"},
                "metadata": {"annotations": {"kapp.k14s.io/original": "c2VjcmV0"}},
            });
            redact(&mut object);

            assert_eq!(object.to_string().matches("c2VjcmV0").count(), remaining);
            assert!(object["data"].has("password"));
        }
    }
}
