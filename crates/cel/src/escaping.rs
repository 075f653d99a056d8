//! Escapes JSON property names so that CEL can use them as identifiers.
//!
//! Upstream: `k8s.io/apiserver/pkg/cel/escaping.go`.

/// The name by which expressions know a field.
pub fn escaped(name: &str) -> String {
    if crate::is_word(name) {
        return format!("__{name}__");
    }
    // First the one that the others' words begin with.
    let signs =
        [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];
    signs.iter().fold(name.to_owned(), |name, (sign, word)| name.replace(sign, word))
}
