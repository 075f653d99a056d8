//! Escapes JSON property names so that CEL can use them as identifiers.
//!
//! Upstream: `k8s.io/apiserver/pkg/cel/escaping.go`.

/// Escapes a property name into a CEL identifier.
pub fn escape_field_name(name: &str) -> String {
    if crate::is_reserved_word(name) {
        return format!("__{name}__");
    }

    // Escape `__` first, because the other escape sequences contain it.
    let escapes =
        [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];
    escapes.iter().fold(name.to_owned(), |name, (from, to)| name.replace(from, to))
}
