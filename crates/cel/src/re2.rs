//! Regular expressions in RE2 syntax, as used by CRD schemas and CEL, translated for the `regex`
//! crate.
//!
//! See <https://github.com/google/re2/wiki/Syntax>.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use regex::{Error, Regex, RegexBuilder};

/// Maximum size of a compiled expression.
const MAX_COMPILED_BYTES: usize = 4 << 20;

/// Capacity of the per-thread cache, which is cleared when it is full.
const CACHE_CAPACITY: usize = 64;

thread_local! {
    /// Compiling takes about a thousand times as long as matching.
    static CACHE: RefCell<HashMap<String, Result<Rc<Regex>, Error>>> = RefCell::default();
}

/// Compiles an RE2 pattern, or returns the cached result.
///
/// # Errors
///
/// Fails if the pattern is invalid or too large.
pub fn compile(pattern: &str) -> Result<Rc<Regex>, Error> {
    CACHE.with_borrow_mut(|cache| {
        if let Some(cached) = cache.get(pattern) {
            return cached.clone();
        }
        if cache.len() >= CACHE_CAPACITY {
            cache.clear();
        }

        let compiled = RegexBuilder::new(&translate_re2(pattern))
            .octal(true)
            .size_limit(MAX_COMPILED_BYTES)
            .build()
            .map(Rc::new);
        cache.insert(pattern.to_owned(), compiled.clone());

        compiled
    })
}

/// Translates RE2 syntax to that of `regex`, whose Perl classes match Unicode and which has more
/// metacharacters.
fn translate_re2(pattern: &str) -> String {
    let mut out = String::new();
    let mut rest = pattern;

    // The offset in `out` at which the members of the open character class start.
    let mut class_start = None;
    while let Some(ch) = rest.chars().next() {
        if let Some(quoted) = rest.strip_prefix(r"\Q") {
            let literal;
            (literal, rest) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            out += &regex::escape(literal);
            continue;
        }

        let ch_len = ch.len_utf8();
        let len_through = |end: &str| rest.find(end).map_or(ch_len, |at| at + end.len());
        let token_len = match ch {
            '\\' if [r"\p{", r"\P{", r"\x{"].iter().any(|prefix| rest.starts_with(prefix)) => {
                len_through("}")
            }
            '\\' => ch_len + rest[ch_len..].chars().next().map_or(0, char::len_utf8),
            '[' if class_start.is_some() && rest.starts_with("[:") => len_through(":]"),
            '[' if class_start.is_none() && rest.starts_with("[^") => 2,
            _ => ch_len,
        };

        let token;
        (token, rest) = rest.split_at(token_len);
        out += match token {
            r"\d" => "[[:digit:]]",
            r"\D" => "[[:^digit:]]",
            r"\s" => "[[:space:]]",
            r"\S" => "[[:^space:]]",
            r"\w" => "[[:word:]]",
            r"\W" => "[[:^word:]]",
            r"\<" | r"\>" => &token[1..],
            "{" if !rest.starts_with(|next: char| next.is_ascii_digit()) => r"\{",
            "[" if class_start.is_some() => r"\[",
            "&" => r"\&",
            "~" => r"\~",
            _ => token,
        };

        match (token, class_start) {
            ("[" | "[^", None) => class_start = Some(out.len()),
            ("]", Some(start)) if out.len() > start + 1 => class_start = None,
            _ => {}
        }
    }

    out
}

#[cfg(test)]
mod tests {
    #[test]
    fn patterns_have_re2_semantics() {
        for (pattern, good, bad) in [
            (r"^\w{1,253}$", "a_1", "é"),
            (r"^[\w-.]+$", "a-b.c", "a b"),
            (r"^\d\D$", "1٣", "٣a"),
            (r"^\Qa.\E[^\000-\037]$", "a.b", "aab"),
            (r"^{{.*}}$", "{{x}}", "{x}"),
            (r"^[a[&&]+$", "a[&", "b"),
            (r"^[^][]\<\p{Lu}[[:lower:]]$", "a<Éb", "]<Éb"),
        ] {
            let compiled = super::compile(pattern).unwrap();
            assert!(compiled.is_match(good) && !compiled.is_match(bad), "{pattern}");
        }
    }
}
