//! Escapes JSON property names so that CEL can use them as identifiers.
//!
//! Upstream: `k8s.io/apiserver/pkg/cel/escaping.go`.

use std::borrow::Cow;

const RESERVED_WORDS: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

/// Text and its escape sequence. `__` comes first, because the other sequences contain it.
const ESCAPES: [(&str, &str); 4] =
    [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];

/// Returns whether `name` is a CEL keyword or reserved word.
pub fn is_reserved_word(name: &str) -> bool {
    RESERVED_WORDS.contains(&name)
}

/// Escapes a property name into a CEL identifier: `a-b` becomes `a__dash__b`.
pub fn escape_field_name(name: &str) -> String {
    if is_reserved_word(name) {
        return format!("__{name}__");
    }

    ESCAPES.iter().fold(name.to_owned(), |name, (text, sequence)| name.replace(text, sequence))
}

/// Reverses [`escape_field_name`].
pub(crate) fn unescape_field_name(identifier: &str) -> Cow<'_, str> {
    if !identifier.contains("__") {
        return identifier.into();
    }

    let inner = identifier.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    if let Some(word) = inner.filter(|word| is_reserved_word(word)) {
        return word.into();
    }

    let mut name = String::new();
    let mut rest = identifier;
    while let Some(next) = rest.chars().next() {
        let unchanged = &rest[..next.len_utf8()];
        let escape = ESCAPES.into_iter().find(|(_, sequence)| rest.starts_with(sequence));
        let (text, sequence) = escape.unwrap_or((unchanged, unchanged));
        name += text;
        rest = &rest[sequence.len()..];
    }
    name.into()
}
