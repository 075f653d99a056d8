//! Regular expressions of schemas and CEL, which are written for [RE2](https://github.com/google/re2/wiki/Syntax).

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use regex::{Error, Regex, RegexBuilder};

/// How large one may be when compiled, and how many a thread keeps.
const BYTES_MAX: usize = 4 << 20;
const KEPT_MAX: usize = 64;

thread_local! {
    /// Compiling takes a thousand times as long as matching.
    static KEPT: RefCell<HashMap<String, Result<Rc<Regex>, Error>>> = RefCell::default();
}

/// The expression that `text` stands for.
///
/// # Errors
/// When it is none, or too large.
pub fn compile(text: &str) -> Result<Rc<Regex>, Error> {
    KEPT.with_borrow_mut(|kept| {
        if let Some(known) = kept.get(text) {
            return known.clone();
        }
        if kept.len() >= KEPT_MAX {
            kept.clear();
        }
        let compiled = RegexBuilder::new(&translated(text))
            .octal(true)
            .size_limit(BYTES_MAX)
            .build()
            .map(Rc::new);
        kept.insert(text.to_owned(), compiled.clone());
        compiled
    })
}

/// The same in the dialect of `regex`, whose classes are Unicode's and which gives a meaning to more signs.
fn translated(text: &str) -> String {
    let (mut out, mut rest) = (String::new(), text);
    // Where in `out` the members of the open class begin.
    let mut class = None;
    while let Some(sign) = rest.chars().next() {
        if let Some(quoted) = rest.strip_prefix(r"\Q") {
            let plain;
            (plain, rest) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            out += &regex::escape(plain);
            continue;
        }
        let one = sign.len_utf8();
        let through = |end: &str| rest.find(end).map_or(one, |at| at + end.len());
        let length = match sign {
            '\\' if [r"\p{", r"\P{", r"\x{"].iter().any(|named| rest.starts_with(named)) => {
                through("}")
            }
            '\\' => one + rest[one..].chars().next().map_or(0, char::len_utf8),
            '[' if class.is_some() && rest.starts_with("[:") => through(":]"),
            '[' if class.is_none() && rest.starts_with("[^") => 2,
            _ => one,
        };
        let token;
        (token, rest) = rest.split_at(length);
        out += match token {
            r"\d" => "[[:digit:]]",
            r"\D" => "[[:^digit:]]",
            r"\s" => "[[:space:]]",
            r"\S" => "[[:^space:]]",
            r"\w" => "[[:word:]]",
            r"\W" => "[[:^word:]]",
            r"\<" | r"\>" => &token[1..],
            "{" if !rest.starts_with(|next: char| next.is_ascii_digit()) => r"\{",
            "[" if class.is_some() => r"\[",
            "&" => r"\&",
            "~" => r"\~",
            _ => token,
        };
        match (token, class) {
            ("[" | "[^", None) => class = Some(out.len()),
            ("]", Some(first)) if out.len() > first + 1 => class = None,
            _ => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    #[test]
    fn patterns_mean_what_they_mean_to_re2() {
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
