//! Helpers for writing manifests without empty fields.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use collect_btree::CollectBTree as _;
use serde_json::{Value, json};

use crate::labels;

/// The most data in one Secret.
pub(super) const MAX_DATA_BYTES: u64 = 1_000_000;

/// The fields for which an empty value has a meaning.
const KEPT_WHEN_EMPTY: [&str; 2] = ["emptyDir", "namespaceSelector"];

/// Removes nulls, and the lists and objects that are empty without them.
fn prune(value: &mut Value) {
    match value {
        Value::Array(items) => {
            items.retain(|item| !item.is_null());
            items.iter_mut().for_each(prune);
        }
        Value::Object(map) => map.retain(|key, value| {
            prune(value);
            let is_empty_object = value.as_object().is_some_and(|members| members.is_empty());
            let is_meaningful = KEPT_WHEN_EMPTY.contains(&key.as_str());
            !value.is_null() && *value != json!([]) && (!is_empty_object || is_meaningful)
        }),
        _ => {}
    }
}

pub(super) fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// Returns `true`, or null, which is left out.
pub(super) fn flag(is_set: bool) -> Value {
    json!(is_set.then_some(true))
}

/// Who an object belongs to.
#[derive(Clone, Copy)]
pub(super) struct Owner<'a> {
    pub(super) project: &'a str,
    /// `None` for an object that services share.
    pub(super) service: Option<&'a str>,
    /// See [`crate::Observed::salt`].
    pub(super) salt: Option<&'a str>,
}

impl Owner<'_> {
    /// Returns the labels that select the owner's pods.
    pub(super) fn selector(self) -> Value {
        json!({labels::PROJECT: self.project, labels::SERVICE: self.service})
    }

    /// Completes an object. `body` has the fields other than the type, the name and the labels.
    pub(super) fn object(
        self,
        api_version: &str,
        kind: &str,
        name: &str,
        mut body: Value,
    ) -> Value {
        body["apiVersion"] = api_version.into();
        body["kind"] = kind.into();
        body["metadata"]["name"] = name.into();
        body["metadata"]["labels"] = self.selector();
        body["metadata"]["labels"][labels::MANAGED_BY] = labels::MANAGER.into();

        prune(&mut body);
        body
    }

    /// Returns a Secret whose name ends with a hash of its data, as Kustomize's do. A change then
    /// replaces the pods, and leaves the old ones and a rollback with the old data. The salt keeps
    /// those who can read the name from testing guesses of a password.
    pub(super) fn secret(self, name: &str, files: &BTreeMap<String, Vec<u8>>) -> Value {
        // An apply cannot remove a key that was written as `stringData`.
        let data =
            files.iter().map(|(key, file)| (key, BASE64_STANDARD.encode(file))).collect_map();
        let body = json!({"data": data});

        let hash = self.salt.map(|salt| oci::Digest::of(format!("{salt}{body}").as_bytes()));
        let suffix = hash.map(|hash| format!("-{:.8}", hash.hex())).unwrap_or_default();
        self.object("v1", "Secret", &format!("{name}{suffix}"), body)
    }
}

/// Turns a file name into a key of a ConfigMap or Secret.
pub(super) fn data_key(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c), "_")
        .replace("..", "__")
}

/// Keeps Kubernetes from expanding `$(NAME)` and `$$` in a variable or an argument.
pub(super) fn escape_dollars(text: &str) -> String {
    let mut escaped = String::new();
    for (index, c) in text.char_indices() {
        escaped.push(c);
        if c == '$' && text[index + 1..].starts_with(['$', '(']) {
            escaped.push('$');
        }
    }
    escaped
}
