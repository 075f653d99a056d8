//! Merges an apply configuration without tracking ownership, as a MutatingAdmissionPolicy does.
//!
//! Upstream: `k8s.io/apiserver/pkg/admission/plugin/policy/mutating/patch`.

use apimachinery::schema::{Shape, Type};
use apimachinery::value::Value;

use super::typed::{self, MergeKind, merge_kind_of};

/// Why an apply configuration cannot be merged.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// The configuration does not match the schema.
    #[error("failed to convert patch object to typed object: {0}")]
    Schema(String),
    /// The configuration sets the atomic values at these paths, which would drop their contents.
    #[error("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}", .0.join(", "))]
    Atomic(Vec<String>),
}

/// Returns `live` with the fields of `config`.
///
/// # Errors
///
/// See [`MergeError`].
pub fn merge(live: &Value, config: &Value, schema: &Type) -> Result<Value, MergeError> {
    let root = MergeKind::Struct(schema);

    let mut errors = Vec::new();
    typed::validate_typed(root, config, "", &mut errors);
    if !errors.is_empty() {
        let heading = if errors.len() > 1 { "errors:\n  " } else { "" };
        return Err(MergeError::Schema(format!("{heading}{}", errors.join("\n  "))));
    }

    let mut atomic_paths = Vec::new();
    find_atomic_values(root, config, "", &mut atomic_paths);
    if !atomic_paths.is_empty() {
        return Err(MergeError::Atomic(atomic_paths));
    }

    Ok(typed::merge(root, Some(live), config))
}

/// Collects the paths of atomic lists, maps and structs. As upstream, it skips the values of maps.
fn find_atomic_values(kind: MergeKind<'_>, value: &Value, path: &str, found: &mut Vec<String>) {
    let is_composite = value.as_array().is_some() || value.as_object().is_some();
    if is_composite
        && matches!(kind, MergeKind::Leaf(Some(Shape::Object(_) | Shape::List(_) | Shape::Map(_))))
    {
        found.push(path.to_owned());
    }

    let kind = match kind {
        MergeKind::Leaf(Some(Shape::Object(ty))) => MergeKind::Struct(ty),
        other => other,
    };
    for (name, member) in value.members() {
        if let (member_kind, true) = kind.member(name) {
            find_atomic_values(member_kind, member, &format!("{path}.{name}"), found);
        }
    }

    let item_kind = match kind {
        MergeKind::List(_, item) => merge_kind_of(item),
        MergeKind::Leaf(Some(Shape::List(item))) => merge_kind_of(item),
        _ => return,
    };
    for (index, item) in value.items().iter().enumerate() {
        find_atomic_values(item_kind, item, &format!("{path}[{index}]"), found);
    }
}
