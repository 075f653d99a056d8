//! Removes the values of Secrets before they enter the console's cache, so no page can show them.

use apimachinery::meta;
use apimachinery::value::Value;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use k8s_openapi::api::core::v1::Secret;

use crate::certificate::Certificate;

const PLACEHOLDER: &str = "(hidden)";

/// What the pages may know of a Secret's data.
#[derive(Debug)]
pub(crate) struct SecretSummary {
    pub(crate) keys: Vec<String>,
    /// The one in the key `tls.crt`.
    pub(crate) certificate: Option<Certificate>,
}

impl SecretSummary {
    pub(crate) fn new(secret: &Secret) -> Self {
        let pem = secret.data.as_ref().and_then(|data| data.get("tls.crt"));
        Self {
            keys: secret.data.iter().flatten().map(|(key, _)| key.clone()).collect(),
            certificate: pem.and_then(|pem| Certificate::from_pem(&pem.0)),
        }
    }
}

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

/// Decodes one value of a Secret, unless it is binary.
fn decode_text(encoded: &str) -> Option<String> {
    String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()
}

/// Moves the values of a Secret that a text editor keeps intact from `data` to `stringData`, which
/// the API server encodes again. Leaves other objects unchanged.
pub(crate) fn to_string_data(object: &mut Value) {
    if !is_secret(object) {
        return;
    }

    let is_plain = |letter: char| !letter.is_control() || matches!(letter, '\n' | '\t');
    for (key, value) in object["data"].clone().members() {
        if let Some(text) = decode_text(value.text()).filter(|text| text.chars().all(is_plain)) {
            object.remove_at(&["data", key]);
            object.set_at(&["stringData", key], text);
        }
    }

    if object["data"].members().next().is_none() {
        object.remove("data");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_text_is_edited_as_text() {
        let mut secret = apimachinery::json!({
            "apiVersion": "v1", "kind": "Secret",
            "data": {"binary": "/w==", "crlf": "YQ0K", "text": "YQpi"},
        });
        to_string_data(&mut secret);

        assert_eq!(secret["stringData"].to_string(), r#"{"text":"a\nb"}"#);
        assert_eq!(secret["data"].members().count(), 2);
    }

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
