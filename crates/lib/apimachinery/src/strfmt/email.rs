//! Email addresses in the subset of RFC 5322 that Go's `mail.ParseAddress` accepts.
//!
//! Each function skips one production of the grammar and returns the remaining text.

use std::net::IpAddr;

/// Returns whether `text` is one mailbox, or a group with exactly one mailbox.
pub(super) fn is_address(text: &str) -> bool {
    skip_mailbox(text).or_else(|| skip_group(text)).and_then(skip_comments) == Some("")
}

fn skip_group(text: &str) -> Option<&str> {
    let member = skip_phrase(text)?.strip_prefix(':')?;
    skip_comments(skip_mailbox(member)?)?.strip_prefix(';')
}

fn skip_mailbox(text: &str) -> Option<&str> {
    skip_addr_spec(text).or_else(|| {
        let bracketed = skip_phrase(text).unwrap_or(skip_space(text));
        skip_addr_spec(bracketed.strip_prefix('<')?)?.strip_prefix('>')
    })
}

fn skip_addr_spec(text: &str) -> Option<&str> {
    let text = skip_space(text);
    if text.starts_with("\"\"") {
        return None;
    }

    let rest = skip_quoted(text).or_else(|| skip_dot_atom(text))?;
    let domain = skip_space(rest.strip_prefix('@')?);
    let Some(literal) = domain.strip_prefix('[') else { return skip_dot_atom(domain) };

    let (address, rest) = literal.split_once(']')?;
    address.parse::<IpAddr>().is_ok().then_some(rest)
}

fn skip_phrase(text: &str) -> Option<&str> {
    let mut rest = skip_comments(skip_word(skip_space(text))?)?;
    while let Some(after_word) = skip_word(rest) {
        rest = skip_comments(after_word)?;
    }
    Some(rest)
}

fn skip_word(text: &str) -> Option<&str> {
    skip_quoted(text).or_else(|| skip_atom(text))
}

fn skip_atom(text: &str) -> Option<&str> {
    let rest =
        text.trim_start_matches(|c: char| !c.is_ascii_control() && !" ()<>[]:;@\\,\"".contains(c));
    (rest.len() < text.len()).then_some(rest)
}

fn skip_dot_atom(text: &str) -> Option<&str> {
    skip_atom(text).filter(|rest| !text[..text.len() - rest.len()].split('.').any(str::is_empty))
}

fn skip_quoted(text: &str) -> Option<&str> {
    let mut chars = text.strip_prefix('"')?.chars();
    loop {
        let c = match chars.next()? {
            '"' => return Some(chars.as_str()),
            '\\' => chars.next()?,
            c => c,
        };
        if c.is_ascii_control() && c != '\t' {
            return None;
        }
    }
}

/// Skips white space and comments, which may be nested.
fn skip_comments(text: &str) -> Option<&str> {
    let mut chars = text.chars();
    let mut depth = 0_usize;
    while depth > 0 || chars.as_str().starts_with([' ', '\t', '(']) {
        match chars.next()? {
            '(' => depth += 1,
            ')' => depth -= 1,
            '\\' => _ = chars.next(),
            _ => {}
        }
    }
    Some(chars.as_str())
}

fn skip_space(text: &str) -> &str {
    text.trim_start_matches([' ', '\t'])
}
