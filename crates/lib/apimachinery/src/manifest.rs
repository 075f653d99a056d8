//! Parses manifests: YAML or JSON documents that are separated by `---`, or a stream of JSON objects.
//!
//! Upstream: `StreamVisitor` and `FlattenListVisitor` in `k8s.io/cli-runtime/pkg/resource`.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use crate::codec::yaml;
use crate::error::{ApiError, Result};
use crate::meta;
use crate::value::Value;

/// One object of a manifest.
#[derive(Debug, Clone)]
pub struct ManifestObject {
    /// The line at which its document starts, counted from 1.
    pub line: usize,
    /// The object. It may lack any field.
    pub object: Value,
}

/// What an object is told if [`is_identified`] is false.
pub const UNIDENTIFIED_MESSAGE: &str = "an object must have apiVersion, kind and metadata.name";

/// Returns the objects of a manifest in order. Skips empty documents, and replaces a list by its
/// items.
///
/// # Errors
///
/// Returns 400 with the line number if the text is not valid YAML, or has a duplicate key.
pub fn parse(text: &str) -> Result<Vec<ManifestObject>> {
    let mut objects = Vec::new();
    for yaml::Document { line, decoded } in yaml::parse_stream(&separate_json_objects(text))? {
        // Two objects without a `---` between them would otherwise count as the second alone.
        if let Some(duplicates) = decoded.strict_errors.first() {
            return Err(ApiError::BadRequest(format!(
                "{duplicates}\nIf the document that starts at line {line} holds several objects, \
                 separate them with '---'."
            )));
        }

        let value = decoded.value;
        if meta::type_meta(&value).1.ends_with("List") && value.has("items") {
            let items = value["items"].items().iter().cloned();
            objects.extend(items.map(|object| ManifestObject { line, object }));
        } else if !value.is_null() {
            objects.push(ManifestObject { line, object: value });
        }
    }

    Ok(objects)
}

/// Turns consecutive JSON objects, as `jq` prints them, into YAML documents. Other text stays as it is.
fn separate_json_objects(text: &str) -> Cow<'_, str> {
    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let mut documents = Vec::new();
    let mut start = 0;

    while let Some(value) = stream.next() {
        if value.is_err() {
            return text.into();
        }
        documents.push(text[start..stream.byte_offset()].trim_start());
        start = stream.byte_offset();
    }
    if documents.len() < 2 { text.into() } else { documents.join("\n--- ").into() }
}

/// Returns whether the dry runs of later objects must assume that one of this kind exists.
pub fn is_read_by_admission(kind: &str) -> bool {
    matches!(kind, "Namespace" | "ServiceAccount" | "PriorityClass" | "RuntimeClass")
}

/// Returns whether `object` has the `apiVersion`, `kind` and `metadata.name` that an apply needs.
pub fn is_identified(object: &Value) -> bool {
    let (api_version, kind) = meta::type_meta(object);
    ![api_version, kind, meta::name(object)].contains(&"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_and_lists_are_split_and_empty_documents_skipped() {
        for (text, expected) in [
            (
                "# c\n---\nkind: A\n---\n\n# nothing\n---\nkind: BList\nitems:\n- kind: B\n- kind: B\n",
                "ABB",
            ),
            ("kind: A\n--- # comment\n{\"kind\": \"B\"}\n---", "AB"),
            ("{\"kind\": \"A\"}\n---\n{\n\t\"kind\": \"B\"\n}\n", "AB"),
            ("\u{feff}kind: A\r\n---\r\nkind: B\r\n...\r\n", "AB"),
            ("kind: A\nkey: |\n  ---\n  kind: B\n", "A"),
            ("{\"kind\": \"List\", \"items\": [{\"kind\": \"A\"}]}", "A"),
            ("{\n  \"kind\": \"A\"\n}\n{\"kind\": \"B\"}{\"kind\": \"C\"}\n", "ABC"),
            ("# only a comment\n", ""),
        ] {
            let objects = parse(text).unwrap();
            let kinds: String =
                objects.iter().map(|manifest| meta::type_meta(&manifest.object).1).collect();
            assert_eq!(kinds, expected, "{text:?}");
        }
    }

    #[test]
    fn errors_count_lines_from_the_start_of_the_manifest() {
        for (text, expected) in [
            ("a: 1\nb: c: d\n", " at line 2 "),
            ("# first\na: 1\n---\n\n--- # third\nb: 2\nc: d: e\n", " at line 7 "),
            ("a: 1\n---\nkind: A\nkind: B\n", "line 4: key \"kind\" already set in map\nIf"),
            ("a: 1\n---\nkind: A\nkind: B\n", "the document that starts at line 2 "),
        ] {
            let message = parse(text).unwrap_err().message();
            assert!(message.contains(expected), "{text:?}: {message}");
        }
    }

    #[test]
    fn all_documents_share_one_limit_on_aliases() {
        let list = |item: &str| vec![item; 50].join(",");
        let document =
            format!("---\na: &a [{}]\nb: &b [{}]\nc: [{}]\n", list("x"), list("*a"), list("*b"));

        assert!(parse(&document).is_ok());
        assert!(parse(&document.repeat(20)).unwrap_err().message().contains("excessive aliasing"));
    }
}
