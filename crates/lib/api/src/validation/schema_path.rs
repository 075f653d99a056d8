//! Resolves the field paths in a CRD, such as a rule's `fieldPath`, against its schema.
//!
//! Upstream: `ValidFieldPath` in `k8s.io/apiextensions-apiserver/pkg/apiserver/schema/cel`.

use apimachinery::value::Value;

/// Why a field path does not resolve in a CRD's schema.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SchemaPathError {
    #[error("array notation is not allowed")]
    ArrayNotation,
    #[error("expected [ or . but got: {0}")]
    UnexpectedText(String),
    #[error("unexpected end of JSON path")]
    UnexpectedEnd,
    #[error("does not refer to a valid field")]
    UnknownField,
}

/// The notation that a schema path may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathSyntax {
    /// `.spec.color`.
    DotsOnly,
    /// Also `.spec['color']`.
    DotsAndBrackets,
}

/// A field that a path refers to.
pub(crate) struct ResolvedField<'a> {
    pub(crate) schema: &'a Value,
    /// The path as field errors write it, such as `spec.labels[color]`.
    pub(crate) path: String,
}

/// Resolves a path such as `.spec.color` to its schema node.
pub(crate) fn resolve_field<'a>(
    root: &'a Value,
    path: &str,
    syntax: PathSyntax,
) -> Result<ResolvedField<'a>, SchemaPathError> {
    let allow_brackets = syntax == PathSyntax::DotsAndBrackets;
    let mut node = root;
    let mut resolved = String::new();
    let mut rest = path;
    while !rest.is_empty() {
        let name = if let Some(after) = rest.strip_prefix('.') {
            let end = after.find(['.', '[']).unwrap_or(after.len());
            rest = &after[end..];
            &after[..end]
        } else if rest.starts_with('[') && !allow_brackets {
            return Err(SchemaPathError::ArrayNotation);
        } else if let Some((name, after)) = rest.strip_prefix("['").and_then(|r| r.split_once("']"))
        {
            rest = after;
            name
        } else {
            let token = rest.split(['.', '[']).next().unwrap_or(rest);
            return Err(SchemaPathError::UnexpectedText(token.to_owned()));
        };

        if name.is_empty() {
            return Err(SchemaPathError::UnexpectedEnd);
        }

        let name = &name.replace(r"\'", "'").replace(r"\\", r"\");
        resolved += &match node["properties"].has(name) {
            true if resolved.is_empty() => name.to_owned(),
            true => format!(".{name}"),
            false => format!("[{name}]"),
        };

        let additional = node.get("additionalProperties").filter(|v| v.as_object().is_some());
        let child = node["properties"].get(name).or(additional);
        node = child.ok_or(SchemaPathError::UnknownField)?;
    }

    Ok(ResolvedField { schema: node, path: resolved })
}
