//! The regular expressions of paths, headers and query parameters.

use std::fmt::Write as _;
use std::sync::OnceLock;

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
    /// The same with a dot that matches no newline. Few requests have one, so it is compiled late.
    single_line: OnceLock<Option<Regex>>,
    /// The same with a `$` that matches before any newline. It is compiled late too.
    multi_line: OnceLock<Option<Regex>>,
    pub(crate) dialect: Dialect,
}

impl Pattern {
    /// Returns `None` if `source` is invalid or too large.
    pub(crate) fn new(source: &str, dialect: Dialect) -> Option<Self> {
        let regex = builder(&translate(source, dialect)?, dialect)
            // Otherwise a rewrite would turn `/admin%0A` into a path that another rule protects.
            .dot_matches_new_line(dialect == Dialect::Nginx)
            .build()
            .ok()?;

        Some(Self {
            source: source.to_owned(),
            regex,
            single_line: OnceLock::new(),
            multi_line: OnceLock::new(),
            dialect,
        })
    }

    /// Returns the text that the pattern was compiled from.
    pub(crate) fn as_str(&self) -> &str {
        &self.source
    }

    pub(crate) fn is_match(&self, text: impl AsRef<[u8]>) -> bool {
        self.regex.is_match(text.as_ref())
    }

    /// Returns whether `text` matches without a dot that matches a newline, as nginx demands.
    pub(crate) fn is_exact_match(&self, text: &[u8]) -> bool {
        if !text.contains(&b'\n') {
            return self.is_match(text);
        }

        let compile = || builder(self.regex.as_str(), self.dialect).build().ok();
        self.single_line.get_or_init(compile).as_ref().is_some_and(|regex| regex.is_match(text))
    }

    /// Returns whether `text` may match in PCRE, whose `$` also matches before a final newline.
    pub(crate) fn may_match_before_final_newline(&self, text: &[u8]) -> bool {
        let Some(line) = text.strip_suffix(b"\n") else { return false };
        if self.is_match(line) {
            return true;
        }

        // The pattern may go on to match that newline.
        let compile = || builder(self.regex.as_str(), self.dialect).multi_line(true).build().ok();
        self.multi_line.get_or_init(compile).as_ref().is_none_or(|regex| regex.is_match(text))
    }

    /// Returns what a group matches in `text`. It is `None` if either of them does not match.
    pub(crate) fn group<'a>(&self, text: &'a [u8], group: usize) -> Option<&'a [u8]> {
        Some(self.regex.captures(text)?.get(group)?.as_bytes())
    }
}

fn builder(translated: &str, dialect: Dialect) -> RegexBuilder {
    let mut builder = RegexBuilder::new(translated);
    builder
        .unicode(dialect == Dialect::Envoy)
        .size_limit(REGEX_BYTES_MAX)
        .dfa_size_limit(REGEX_BYTES_MAX);
    builder
}

/// PCRE has no flag `u`, and the bytes that [`translate`] writes would become characters under it.
/// Under `x`, the `regex` crate ignores spaces within classes too.
/// Turning `m` off would defeat [`Pattern::may_match_before_final_newline`].
fn starts_with_incompatible_flag(group: &str) -> bool {
    let Some(rest) = group.strip_prefix('?') else { return false };
    let flags = rest.split(|next: char| !next.is_ascii_alphabetic() && next != '-').next();
    let flags = flags.unwrap_or_default();

    let (enabled, disabled) = flags.split_once('-').unwrap_or((flags, ""));
    enabled.contains(['u', 'x']) || disabled.contains('m')
}

/// Rewrites what the `regex` crate would read differently. Returns `None` if that is not possible.
fn translate(source: &str, dialect: Dialect) -> Option<String> {
    let is_nginx = dialect == Dialect::Nginx;
    let mut translated = String::with_capacity(source.len());
    let mut is_in_class = false;
    let mut rest = source;

    while let Some((token, after)) = split_token(rest, is_in_class) {
        rest = after;
        let unescaped = token.strip_prefix('\\').unwrap_or(token);

        match token {
            // Unicode classes would not fit, and those of PCRE and RE2 are ASCII too.
            r"\w" => translated.push_str("[[:word:]]"),
            r"\d" => translated.push_str("[[:digit:]]"),
            r"\v" if is_nginx => translated.push_str(r"[\n-\r\x85]"),
            "(" if is_nginx && !is_in_class && starts_with_incompatible_flag(rest) => return None,
            // nginx's configuration parser halves these, unless ingress-nginx has doubled them.
            r"\\" if is_nginx => return None,
            // A possessive quantifier would be a repeated one.
            "?" | "*" | "+" if is_nginx && !is_in_class && rest.starts_with('+') => return None,
            "{" if is_nginx
                && !is_in_class
                && !translated.ends_with(r"\x")
                && rest.split_once('}').is_some_and(|(_, after)| after.starts_with('+')) =>
            {
                return None;
            }
            // These would be word boundaries.
            r"\<" | r"\>" => translated.push_str(unescaped),
            // These are PCRE's word boundaries.
            "[" if rest.starts_with(":<:]") || rest.starts_with(":>:]") => return None,
            // PCRE reads the braces of `\b{start}` and `a{ 2}` as text.
            r"\b" if rest.starts_with('{') => return None,
            "{" if !is_in_class
                && rest.chars().take_while(|next| *next != '}').any(char::is_whitespace) =>
            {
                return None;
            }
            // These would be nested classes and set operations.
            "[" | "&" | "~" if is_in_class => translated.extend(["\\", token]),
            "-" if is_in_class && rest.starts_with('-') => return None,
            "[" | "[^" | "[]" | "[^]" | "]" => {
                is_in_class = token != "]";
                // Without the backslash, a range could not start at a leading bracket.
                let bracket = if is_in_class { r"\]" } else { "]" };
                translated.push_str(&token.replace(']', bracket));
            }
            _ if is_nginx && !token.is_ascii() => {
                for byte in unescaped.bytes() {
                    let _infallible = write!(translated, r"\x{byte:02X}");
                }
            }
            // A path such as `/my%20files` must keep matching when its host gets `use-regex`.
            _ if is_nginx && unescaped.len() > 1 && unescaped.starts_with('%') => {
                // nginx would repeat only the last digit.
                if rest.starts_with(['?', '*', '+', '{']) {
                    return None;
                }

                // See `path::decode_within_segments`.
                let is_slash = unescaped.eq_ignore_ascii_case("%2F");
                let byte = if is_slash { "00" } else { &unescaped[1..] };
                let _infallible = write!(translated, r"(?:\x{byte}|{unescaped})");
            }
            _ => translated.push_str(token),
        }
    }
    Some(translated)
}

/// Splits off a character with its backslash, or one of the longer units that [`translate`] needs:
/// `[:alpha:]` within a class, and `%20` or the start of a class elsewhere.
fn split_token(source: &str, is_in_class: bool) -> Option<(&str, &str)> {
    let unescaped = source.strip_prefix('\\').filter(|rest| !rest.is_empty()).unwrap_or(source);
    let first = unescaped.chars().next()?;
    let backslash_bytes = source.len() - unescaped.len();

    let length = match unescaped.as_bytes() {
        [b'%', high, low, ..]
            if !is_in_class && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
        {
            3
        }
        _ if backslash_bytes > 0 => first.len_utf8(),
        [b'[', b':', name @ ..] if is_in_class => {
            let name_bytes =
                name.iter().take_while(|byte| byte.is_ascii_lowercase() || **byte == b'^').count();
            if name[name_bytes..].starts_with(b":]") { name_bytes + "[::]".len() } else { 1 }
        }
        // A bracket at the start of a class does not close it.
        [b'[', b'^', b']', ..] if !is_in_class => 3,
        [b'[', b'^' | b']', ..] if !is_in_class => 2,
        _ => first.len_utf8(),
    };
    Some(source.split_at(backslash_bytes + length))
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
            ("(?i-m)^a$", "a", None, Some(true)),
            (r"^f\(?index$", "findex", Some(true), Some(true)),
            (r"^\é$", "é", Some(true), None),
            ("^[а-я]+$", "да", Some(true), Some(true)),
            (r"^[\w-]+$", "é", Some(false), Some(false)),
            (r"^\\w\d$", r"\w1", None, Some(true)),
            ("^a++a$", "aaa", None, Some(true)),
            ("^a{1,2}+a$", "aa", None, Some(true)),
            (r"^\++[*+]\x{61}+$", "++*aa", Some(true), Some(true)),
            (r"^\<a\>$", "<a>", Some(true), Some(true)),
            (r"^\\<$", r"\<", None, Some(true)),
            ("^[a-z&&0-9]+$", "a&1", Some(true), Some(true)),
            ("^[a~~]+$", "~a", Some(true), Some(true)),
            ("^[+--]$", "-", None, None),
            ("^[a-z-]+--$", "a-b--", Some(true), Some(true)),
            ("^[[:alpha:][0-9]]$", "a]", Some(true), Some(true)),
            ("^[^]&&]&&$", "a&&", Some(true), Some(true)),
            (r"^\[[a]$", "[a", Some(true), Some(true)),
            (r"^\v$", "\n", Some(true), Some(false)),
            (r"^a%20b\%C3%a9$", "a bé", Some(true), Some(false)),
            ("^a[[:>:]]", "a", None, None),
            ("^[]-a]$", "_", Some(true), Some(true)),
            ("^a%20?$", "a%2", None, Some(true)),
            ("^a%20b$", "a%20b", Some(true), Some(true)),
            ("^[a%20]+$", "a a", Some(false), Some(false)),
            ("^a%2fb$", "a\0b", Some(true), Some(false)),
            ("a\\", "a", None, None),
        ] {
            let matches = [Dialect::Nginx, Dialect::Envoy]
                .map(|dialect| Pattern::new(source, dialect).map(|pattern| pattern.is_match(text)));
            assert_eq!(matches, [nginx, envoy], "{source} {text}");
        }
    }
}
