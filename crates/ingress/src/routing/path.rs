//! Request path normalization, so that every spelling of a path matches the same Ingress rule.
//!
//! [`normalize`] follows RFC 3986, section 6.2.2, and Envoy's `normalize_path` with
//! `merge_slashes`. Backends receive its result. [`match_key`] decodes the path for comparison with
//! rules, as nginx does. [`lenient_key`] covers the characters on which backends disagree.

use std::borrow::Cow;
use std::fmt::Write as _;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

use super::pattern::{Dialect, Pattern};

/// With the bytes that are not ASCII, those that [`match_key`] cannot take as they are.
const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS.add(b'%');

/// The reason that a request path is rejected with status 400.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// The request target is neither an absolute path nor `*`.
    #[error("the path must start with \"/\"")]
    NotAbsolute,
    /// A `%` is not followed by two hexadecimal digits, or encodes a NUL byte.
    #[error("the path has an invalid percent-encoding")]
    InvalidEscape,
    /// A backend could read the path as one that belongs to another rule.
    #[error("the path is ambiguous: remove \"%2F\", \"\\\" or \";\" from it")]
    Ambiguous,
    /// A regular expression matches only in a way that would give it inexact groups.
    #[error("the path has a newline, \"%2F\" or an invalid character")]
    InexactMatch,
    /// A rewrite would produce a `..` segment.
    #[error("the rewritten path would leave its directory")]
    LeavesTarget,
}

/// Decodes unreserved characters, merges slashes and resolves `.` and `..` segments. Other escapes,
/// including `%2F`, stay as the client sent them. Borrows if the path is already normal.
///
/// # Errors
/// Fails if the path is not absolute or has an invalid escape.
pub fn normalize(path: &str) -> Result<Cow<'_, str>, PathError> {
    if !path.starts_with('/') && path != "*" {
        return Err(PathError::NotAbsolute);
    }

    let needs_work = |pair: &[u8]| matches!(pair, b"//" | b"/." | [_, b'%']);
    if !path.as_bytes().windows(2).any(needs_work) {
        return Ok(Cow::Borrowed(path));
    }

    let normalized = resolve_segments(&decode_unreserved(path)?);
    Ok(if normalized == path { Cow::Borrowed(path) } else { Cow::Owned(normalized) })
}

/// Returns the form in which request paths and rule paths are compared. Visible ASCII characters
/// are decoded, except `%` and `/`. All other bytes are escaped, in upper case.
#[must_use]
pub fn match_key(path: &str) -> Cow<'_, str> {
    let is_literal = |byte: u8| byte.is_ascii_graphic() && byte != b'%';
    if path.bytes().all(is_literal) {
        return Cow::Borrowed(path);
    }

    let mut key = String::with_capacity(path.len());
    let mut rest = path.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let escaped = if first == b'%' { hex_byte(after) } else { None };
        let byte = escaped.unwrap_or(first);
        rest = if escaped.is_some() { &after[2..] } else { after };

        if is_literal(byte) && escaped != Some(b'/') {
            key.push(char::from(byte));
        } else {
            let _infallible = write!(key, "%{byte:02X}");
        }
    }

    Cow::Owned(key)
}

/// Returns the length in bytes that a rule for a [`match_key`] ranks by: decoded, as a pattern is
/// written, and without trailing slashes.
pub(crate) fn rank_length(key: &str) -> usize {
    decoded_length(key.trim_end_matches('/'))
}

/// Returns the length of a path or a pattern in bytes, with each escape counted as one.
pub(crate) fn decoded_length(text: &str) -> usize {
    percent_decode_str(text).count()
}

/// The form of a [`match_key`] that a regular expression matches.
pub(crate) enum Reading {
    /// The key itself.
    Escaped,
    /// See [`decode_within_segments`].
    Decoded(Vec<u8>),
}

/// Decodes a [`match_key`]. `%2F` separates no segments, so it becomes NUL, which no path can have.
fn decode_within_segments(key: &str) -> Vec<u8> {
    percent_decode_str(&key.replace("%2F", "%00")).collect()
}

/// Returns the form of a [`match_key`] that `pattern` matches without losing a byte of the request.
pub(crate) fn exact_reading(pattern: &Pattern, key: &str) -> Option<Reading> {
    if !key.contains('%') {
        return pattern.is_match(key).then_some(Reading::Escaped);
    }

    let decoded = decode_within_segments(key);
    if pattern.is_exact_match(&decoded) {
        return Some(Reading::Decoded(decoded));
    }
    (pattern.dialect == Dialect::Envoy && pattern.is_match(key)).then_some(Reading::Escaped)
}

/// Returns whether `pattern` matches a [`match_key`], even without an [`exact_reading`].
///
/// nginx decodes `%2F` too before it merges slashes, and its `$` also matches before a final newline.
/// A pattern of characters matches invalid UTF-8 only once that is replaced.
pub(crate) fn is_match(pattern: &Pattern, key: &str) -> bool {
    if !key.contains('%') {
        return pattern.is_match(key);
    }

    let matches_inexactly = |decoded: Vec<u8>| {
        let line = decoded.strip_suffix(b"\n").unwrap_or(&decoded);
        pattern.is_match(&decoded)
            || pattern.may_match_before_final_newline(&decoded)
            || pattern.is_match(&*String::from_utf8_lossy(line))
    };
    let as_in_nginx = || percent_decode_str(&resolve_segments(&key.replace("%2F", "/"))).collect();

    exact_reading(pattern, key).is_some()
        || matches_inexactly(decode_within_segments(key))
        || (key.contains("%2F") && matches_inexactly(as_in_nginx()))
}

/// Returns what a group of `pattern` matches in a [`match_key`], as a part of such a key.
pub(crate) fn capture(pattern: &Pattern, key: &str, group: usize) -> Option<String> {
    Some(match exact_reading(pattern, key)? {
        Reading::Escaped => String::from_utf8_lossy(pattern.group(key.as_bytes(), group)?).into(),
        Reading::Decoded(decoded) => {
            let escaped = percent_encode(pattern.group(&decoded, group)?, ESCAPED_IN_PATH);
            match_key(&escaped.to_string()).replace("%00", "%2F")
        }
    })
}

/// Returns a [`match_key`] as the most lenient backend reads it: `%2F` and `\` separate segments,
/// and `;` starts a parameter that is ignored. Returns `None` if the key has none of these.
///
/// # Errors
/// Fails if that reading has a `..` segment, or if a parameter contains a separator. The result
/// then depends on the order of the backend's steps.
pub fn lenient_key(key: &str) -> Result<Option<String>, PathError> {
    if !key.contains(['\\', ';']) && !key.contains("%2F") {
        return Ok(None);
    }

    let key = key.replace("%2F", "\\");
    let mut lenient = String::with_capacity(key.len());
    for segment in key.split('/').skip(1) {
        let (name, parameters) = segment.split_once(';').unwrap_or((segment, ""));
        if parameters.contains('\\') || name.split('\\').any(|part| part == "..") {
            return Err(PathError::Ambiguous);
        }

        lenient.push('/');
        lenient.push_str(&name.replace('\\', "/"));
    }

    Ok(Some(resolve_segments(&lenient)))
}

/// Appends a part of a [`match_key`] to a path, and escapes what the key has decoded but a path
/// must not contain.
pub(crate) fn append_escaped(path: &mut String, key: &str) {
    for byte in key.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/%".contains(&byte) {
            path.push(char::from(byte));
        } else {
            let _infallible = write!(path, "%{byte:02X}");
        }
    }
}

/// Replaces the first segments of `path`, as many as `prefix` has. This is the Gateway API's
/// `ReplacePrefixMatch`.
pub(crate) fn replace_prefix(path: &str, prefix: &str, replacement: &str) -> String {
    let segments = prefix.matches('/').count();
    let rest = path.match_indices('/').nth(segments).map_or("", |(at, _)| &path[at..]);
    let replaced = [replacement.trim_end_matches('/'), rest].concat();
    if replaced.is_empty() { "/".to_owned() } else { replaced }
}

/// Parses the two hexadecimal digits at the start of `digits`.
fn hex_byte(digits: &[u8]) -> Option<u8> {
    let [byte]: [u8; 1] = hex::FromHex::from_hex(digits.get(..2)?).ok()?;
    Some(byte)
}

/// Decodes the escapes of letters, digits and `-._~` (RFC 3986, section 2.3).
fn decode_unreserved(path: &str) -> Result<String, PathError> {
    let mut parts = path.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();

    for part in parts {
        let byte = hex_byte(part.as_bytes()).filter(|byte| *byte != 0);
        let byte = byte.ok_or(PathError::InvalidEscape)?;

        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            decoded.push(char::from(byte));
            decoded.push_str(&part[2..]);
        } else {
            decoded.push('%');
            decoded.push_str(part);
        }
    }

    Ok(decoded)
}

/// Removes empty and dot segments (RFC 3986, section 5.2.4). A trailing slash is kept.
fn resolve_segments(path: &str) -> String {
    let mut resolved = String::with_capacity(path.len());
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => resolved.truncate(resolved.rfind('/').unwrap_or(0)),
            _ => resolved.extend(["/", segment]),
        }
    }

    if matches!(path.rsplit('/').next(), Some("" | "." | "..")) {
        resolved.push('/');
    }

    resolved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized() {
        for (path, normalized) in [
            ("/", "/"),
            ("*", "*"),
            ("//admin", "/admin"),
            ("/./admin", "/admin"),
            ("/x/../admin", "/admin"),
            ("/x//../admin", "/admin"),
            ("/../../admin", "/admin"),
            ("/x/%2e%2E/admin", "/admin"),
            ("/%61dmin", "/admin"),
            ("/admin//", "/admin/"),
            ("/admin/x/..", "/admin/"),
            ("/..", "/"),
            ("/.well-known/a..b/...", "/.well-known/a..b/..."),
            ("/a%2fb%20%3F%c3%a9", "/a%2fb%20%3F%c3%a9"),
            ("/%2561dmin", "/%2561dmin"),
        ] {
            assert_eq!(normalize(path).as_deref(), Ok(normalized), "{path}");
        }
    }

    #[test]
    fn prefixes_are_replaced_by_whole_segments() {
        for (path, prefix, replacement, replaced) in [
            ("/a/b", "/a", "/x", "/x/b"),
            ("/a/b", "/a", "/x/", "/x/b"),
            ("/a/", "/a", "/x", "/x/"),
            ("/a", "/a", "", "/"),
            ("/a/b", "/a", "/", "/b"),
            ("/%3A/b", "/:", "/x", "/x/b"),
            ("/a", "", "/x", "/x/a"),
        ] {
            assert_eq!(replace_prefix(path, prefix, replacement), replaced, "{path}");
        }
    }

    #[test]
    fn malformed_paths_are_rejected() {
        for path in ["/%", "/%6", "/%zz", "/%+1", "/%%36%31dmin", "/admin%00", "/%u0061", "/%é"] {
            assert_eq!(normalize(path), Err(PathError::InvalidEscape), "{path}");
        }

        for path in ["", "admin", "*/admin"] {
            assert_eq!(normalize(path), Err(PathError::NotAbsolute), "{path}");
        }
    }

    #[test]
    fn capture_of_a_decoded_path_is_escaped_again() {
        let pattern = Pattern::new("^/café/(.*)", Dialect::Nginx).unwrap();

        for rest in
            ["a%20b", "%C3%A9", "%252e%252e", "a%0D", "a/%FF", "a%2Fb", "%252F", "%2500", "a%0Ab"]
        {
            let key = format!("/caf%C3%A9/{rest}");
            assert_eq!(capture(&pattern, &key, 1).as_deref(), Some(rest));
        }
    }

    #[test]
    fn groups_do_not_split_an_escape() {
        let pattern = Pattern::new("^/(.)(.*)", Dialect::Nginx).unwrap();

        let groups = [1, 2].map(|group| capture(&pattern, "/%20a", group).unwrap());
        assert_eq!(groups, ["%20", "a"]);
    }

    #[test]
    fn match_key_is_independent_of_percent_encoding() {
        for (path, key) in [
            ("/a%3ab", "/a:b"),
            ("/café", "/caf%C3%A9"),
            ("/caf%c3%a9", "/caf%C3%A9"),
            ("/a b", "/a%20b"),
            ("/a%2fb", "/a%2Fb"),
            ("/a%252Fb", "/a%252Fb"),
            ("/100%", "/100%25"),
        ] {
            assert_eq!(match_key(path), key, "{path}");
        }
    }
}
