//! The regular expressions of paths, headers and query parameters.

use std::fmt::Write as _;

use regex::bytes::{Regex, RegexBuilder};

/// Maximum memory of one regular expression, and of the cache of its matcher.
const REGEX_BYTES_MAX: usize = 64 << 10;

/// The proxy whose reading of a regular expression its author expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Dialect {
    /// For Ingresses. nginx runs PCRE without UTF-8 mode, so a dot matches one byte of the decoded path.
    Nginx,
    /// For the Gateway API. Envoy runs RE2, which matches characters, on the escaped path.
    Envoy,
}

/// A compiled regular expression.
pub(crate) struct Pattern {
    source: String,
    regex: Regex,
    /// Whether it is also tried on a path that still has its escapes.
    pub(crate) matches_escapes: bool,
}

impl Pattern {
    /// Returns `None` if `source` is invalid or too large.
    pub(crate) fn new(source: &str, dialect: Dialect) -> Option<Self> {
        if dialect == Dialect::Nginx && has_unicode_flag(source) {
            return None;
        }

        let regex = RegexBuilder::new(&translate(source, dialect))
            .unicode(dialect == Dialect::Envoy)
            // Otherwise a rewrite would turn `/admin%0A` into a path that another rule protects.
            .dot_matches_new_line(dialect == Dialect::Nginx)
            .size_limit(REGEX_BYTES_MAX)
            .dfa_size_limit(REGEX_BYTES_MAX)
            .build()
            .ok()?;

        // A path such as `/my%20files` must keep matching when its host gets `use-regex`.
        let has_escape = percent_encoding::percent_decode_str(source).count() < source.len();
        let matches_escapes = has_escape || dialect == Dialect::Envoy;
        Some(Self { source: source.to_owned(), regex, matches_escapes })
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

/// PCRE has no flag `u`, and the bytes that [`translate`] writes would become characters under it.
fn has_unicode_flag(source: &str) -> bool {
    let mut groups = source.split("(?").skip(1);
    groups.any(|group| group.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'u'))
}

/// Rewrites what the `regex` crate would read differently.
fn translate(source: &str, dialect: Dialect) -> String {
    let mut translated = String::with_capacity(source.len());
    let mut characters = source.chars();

    while let Some(first) = characters.next() {
        let escaped = if first == '\\' { characters.next() } else { None };
        match escaped.unwrap_or(first) {
            // Unicode classes would not fit, and those of PCRE and RE2 are ASCII too.
            'w' if escaped.is_some() => translated.push_str("[[:word:]]"),
            'd' if escaped.is_some() => translated.push_str("[[:digit:]]"),
            // With a backslash, these would be word boundaries.
            literal @ ('<' | '>') => translated.push(literal),
            literal if !literal.is_ascii() && dialect == Dialect::Nginx => {
                for byte in literal.encode_utf8(&mut [0; 4]).bytes() {
                    let _infallible = write!(translated, r"\x{byte:02X}");
                }
            }
            _ => translated.extend(std::iter::once(first).chain(escaped)),
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nginx_matches_bytes_and_envoy_matches_characters() {
        for (source, text, nginx, envoy) in [
            ("^.$", "é", Some(false), Some(true)),
            ("^é.{2}$", "éü", Some(true), Some(false)),
            ("^caf[éè]$", "café", Some(false), Some(true)),
            ("^café?$", "caf", Some(false), Some(true)),
            ("(?i)^é$", "É", Some(false), Some(true)),
            ("(?iu)^é$", "é", None, Some(true)),
            (r"^\é$", "é", Some(true), None),
            ("^[а-я]+$", "да", Some(true), Some(true)),
            (r"^[\w-]+$", "é", Some(false), Some(false)),
            (r"^\\w\d$", r"\w1", Some(true), Some(true)),
            (r"^\<a\>$", "<a>", Some(true), Some(true)),
            (r"^\\<$", r"\<", Some(true), Some(true)),
        ] {
            let matches = [Dialect::Nginx, Dialect::Envoy]
                .map(|dialect| Pattern::new(source, dialect).map(|pattern| pattern.is_match(text)));
            assert_eq!(matches, [nginx, envoy], "{source} {text}");
        }
    }
}
