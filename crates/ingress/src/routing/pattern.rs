//! Regular expressions that match bytes, as those of nginx do: it runs PCRE without UTF-8 mode.

use std::fmt::Write as _;

use regex::bytes::{Regex, RegexBuilder};

/// Maximum memory of one regular expression, and of the cache of its matcher.
const REGEX_BYTES_MAX: usize = 64 << 10;

/// A compiled regular expression. A dot matches one byte, and classes and case folding are ASCII.
pub(crate) struct Pattern {
    source: String,
    regex: Regex,
}

impl Pattern {
    /// Returns `None` if `source` is invalid or too large.
    pub(crate) fn new(source: &str) -> Option<Self> {
        let regex = RegexBuilder::new(&byte_syntax(source))
            .unicode(false)
            .size_limit(REGEX_BYTES_MAX)
            .dfa_size_limit(REGEX_BYTES_MAX)
            .build()
            .ok()?;
        Some(Self { source: source.to_owned(), regex })
    }

    /// Returns the text that the pattern was compiled from.
    pub(crate) fn as_str(&self) -> &str {
        &self.source
    }

    pub(crate) fn is_match(&self, text: impl AsRef<[u8]>) -> bool {
        self.regex.is_match(text.as_ref())
    }

    /// Returns what a group matches in `text`. It is `None` if either of them does not match.
    pub(crate) fn group<'a>(&self, text: &'a [u8], group: usize) -> Option<&'a [u8]> {
        Some(self.regex.captures(text)?.get(group)?.as_bytes())
    }
}

/// Rewrites what the `regex` crate would read differently from PCRE.
fn byte_syntax(source: &str) -> String {
    let mut rewritten = String::with_capacity(source.len());
    let mut is_escaped = false;

    for byte in source.bytes() {
        // `\<` and `\>` would be word boundaries, and a class cannot have a multibyte character.
        if !byte.is_ascii() || (is_escaped && b"<>".contains(&byte)) {
            let backslash = if is_escaped { "" } else { "\\" };
            let _infallible = write!(rewritten, "{backslash}x{byte:02X}");
        } else {
            rewritten.push(char::from(byte));
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    rewritten
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_pcre_without_utf8_mode() {
        for (source, text, is_match) in [
            ("^.$", "é", false),
            ("^.{2}$", "é", true),
            ("^é.{2}$", "éü", true),
            (r"^\é$", "é", true),
            ("^[а-я]+$", "да", true),
            (r"^\w+$", "é", false),
            (r"^\\w$", r"\w", true),
            (r"^\<a\>$", "<a>", true),
            (r"^\\<$", r"\<", true),
            ("(?i)^s$", "\u{17f}", false),
        ] {
            assert_eq!(Pattern::new(source).unwrap().is_match(text), is_match, "{source} {text}");
        }
    }
}
