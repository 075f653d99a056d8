//! Name validation (DNS labels and subdomains, qualified names, path segments and so on) and name
//! generation.
//!
//! Each validator returns upstream's error messages, or an empty list if the name is valid.
//!
//! Upstream: `k8s.io/apimachinery/pkg/util/validation`.

/// The alphabet of `generateName` suffixes.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
/// A generated name has at most 63 characters, five of which are the random suffix.
const MAX_GENERATED_PREFIX_LEN: usize = 63 - 5;

const LABEL_MESSAGE: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and \
must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
'[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const SUBDOMAIN_MESSAGE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, \
'-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
'[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const LABEL_1035_MESSAGE: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start \
with an alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for \
validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const QUALIFIED_MESSAGE: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with \
an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is \
'([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE_MESSAGE: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', \
'_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex \
used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";
const CONFIG_KEY_MESSAGE: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. \
'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";
const IDENTIFIER_MESSAGE: &str = "a valid C identifier must start with alphabetic character or '_', followed by a string \
of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is \
'[A-Za-z_][A-Za-z0-9_]*')";
const REASON_MESSAGE: &str = "a condition reason must start with alphabetic character, optionally followed by a string of \
alphanumeric characters or '_,:', and must end with an alphanumeric character or '_' (e.g. 'my_name',  or 'MY_NAME',  or \
'MyName',  or 'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for validation is \
'[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";
const ENV_NAME_MESSAGE: &str = "a valid environment variable name must consist only of printable ASCII characters \
other than '='";

fn too_long(max: usize) -> String {
    format!("must be no more than {max} bytes")
}

fn too_long_characters(max: usize) -> String {
    format!("must be no more than {max} characters")
}

fn is_lower_alnum(b: u8) -> bool {
    b.is_ascii_lowercase() || b.is_ascii_digit()
}

fn is_label(s: &str) -> bool {
    let b = s.as_bytes();
    !b.is_empty()
        && b.iter().all(|b| is_lower_alnum(*b) || *b == b'-')
        && b.first().copied().is_some_and(is_lower_alnum)
        && b.last().copied().is_some_and(is_lower_alnum)
}

/// Validates an RFC 1123 DNS label.
pub fn validate_dns_label(s: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if s.len() > 63 {
        errors.push(too_long_characters(63));
    }

    if !is_label(s) {
        let only_dots = s.split('.').all(is_label);
        errors.push(if only_dots { "must not contain dots" } else { LABEL_MESSAGE }.to_owned());
    }

    errors
}

/// Validates an RFC 1035 DNS label, which must start with a letter.
pub fn validate_dns1035_label(s: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if s.len() > 63 {
        errors.push(too_long_characters(63));
    }
    if !is_label(s) || !s.as_bytes()[0].is_ascii_lowercase() {
        errors.push(LABEL_1035_MESSAGE.to_owned());
    }

    errors
}

/// Validates an RFC 1123 DNS subdomain.
pub fn validate_dns_subdomain(s: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if s.len() > 253 {
        errors.push(too_long_characters(253));
    }
    if !s.split('.').all(is_label) {
        errors.push(SUBDOMAIN_MESSAGE.to_owned());
    }

    errors
}

const SEARCH_MESSAGE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', \
'-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
'_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')";
const HEADER_MESSAGE: &str = "a valid HTTP header must consist of alphanumeric characters or '-' (e.g. \
'X-Header-Name', regex used for validation is '[-A-Za-z0-9]+')";
const SYSCTL_MESSAGE: &str = "must have at most 253 characters and match regex \
^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";

/// Returns whether `s` is a DNS label, allowing inner underscores.
fn is_loose_label(s: &str) -> bool {
    let is_edge_char =
        |b: Option<&u8>| b.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let is_inner_char =
        |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_';
    is_edge_char(s.as_bytes().first())
        && is_edge_char(s.as_bytes().last())
        && s.bytes().all(is_inner_char)
}

/// Validates an HTTP header name.
pub fn validate_http_header_name(s: &str) -> Vec<String> {
    let valid = !s.is_empty() && s.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    if valid { Vec::new() } else { vec![HEADER_MESSAGE.to_owned()] }
}

/// Validates a DNS search domain.
pub fn validate_search_domain(s: &str) -> Vec<String> {
    let valid = s.split('.').all(|part| is_loose_label(part.strip_prefix('_').unwrap_or(part)));
    if valid && s.len() <= 253 { Vec::new() } else { vec![SEARCH_MESSAGE.to_owned()] }
}

/// Validates a sysctl name.
pub fn validate_sysctl_name(s: &str) -> Vec<String> {
    let valid = s.split(['.', '/']).all(is_loose_label);
    if valid && s.len() <= 253 { Vec::new() } else { vec![SYSCTL_MESSAGE.to_owned()] }
}

/// Validates a name that is used as a URL path segment.
pub fn validate_path_segment(s: &str) -> Vec<String> {
    if s == "." || s == ".." {
        return vec![format!("may not be '{s}'")];
    }
    let forbidden = s.chars().find(|c| matches!(c, '/' | '%'));
    forbidden.map(|c| format!("may not contain '{c}'")).into_iter().collect()
}

fn is_name_part(s: &str) -> bool {
    let b = s.as_bytes();
    !b.is_empty()
        && b.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
        && b[0].is_ascii_alphanumeric()
        && b[b.len() - 1].is_ascii_alphanumeric()
}

/// Validates a qualified name, such as `example.com/my-name` or `my-name`.
pub fn validate_qualified_name(s: &str) -> Vec<String> {
    let mut errors = Vec::new();
    let mut parts = s.split('/');
    let (name, prefix) = match (parts.next().unwrap_or(""), parts.next(), parts.next()) {
        (name, None, _) => (name, None),
        (prefix, Some(name), None) => (name, Some(prefix)),
        _ => {
            return vec![format!(
                "a valid label key {} with an optional DNS subdomain prefix and '/' (e.g. \
                 'example.com/MyName')",
                QUALIFIED_MESSAGE
            )];
        }
    };

    match prefix {
        Some("") => errors.push("prefix part must be non-empty".to_owned()),
        Some(prefix) => errors
            .extend(validate_dns_subdomain(prefix).into_iter().map(|m| format!("prefix part {m}"))),
        None => {}
    }

    if name.is_empty() {
        errors.push("name part must be non-empty".to_owned());
    } else if name.len() > 63 {
        errors.push(format!("name part {}", too_long(63)));
    }

    if !is_name_part(name) {
        errors.push(format!("name part {QUALIFIED_MESSAGE}"));
    }

    errors
}

/// Validates a label value.
pub fn validate_label_value(s: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if s.len() > 63 {
        errors.push(too_long(63));
    }
    if !s.is_empty() && !is_name_part(s) {
        errors.push(LABEL_VALUE_MESSAGE.to_owned());
    }

    errors
}

/// Validates a ConfigMap or Secret key.
pub fn validate_config_key(s: &str) -> Vec<String> {
    let mut errors = Vec::new();
    if s.len() > 253 {
        errors.push(too_long_characters(253));
    }

    if s.is_empty()
        || !s.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
    {
        errors.push(CONFIG_KEY_MESSAGE.to_owned());
    }

    errors.extend(check_dot_prefix(s));
    errors
}

fn check_dot_prefix(s: &str) -> Option<String> {
    match s {
        "." => Some("must not be '.'".to_owned()),
        ".." => Some("must not be '..'".to_owned()),
        s if s.starts_with("..") => Some("must not start with '..'".to_owned()),
        _ => None,
    }
}

/// Validates the `reason` of a condition.
pub fn validate_condition_reason(s: &str) -> Vec<String> {
    let is_word_char = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    let starts_with_letter = s.starts_with(|c: char| c.is_ascii_alphabetic());
    let has_valid_chars = s.bytes().all(|b| is_word_char(b) || matches!(b, b',' | b':'));

    if starts_with_letter && has_valid_chars && s.bytes().next_back().is_some_and(is_word_char) {
        return Vec::new();
    }

    vec![REASON_MESSAGE.to_owned()]
}

/// Validates a lowercase UUID in 8-4-4-4-12 format.
pub fn validate_uuid(s: &str) -> Vec<String> {
    let is_valid_at = |(i, b): (usize, u8)| match i {
        8 | 13 | 18 | 23 => b == b'-',
        _ => matches!(b, b'0'..=b'9' | b'a'..=b'f'),
    };

    if s.len() == 36 && s.bytes().enumerate().all(is_valid_at) {
        return Vec::new();
    }
    vec!["must be a lowercase UUID in 8-4-4-4-12 format".to_owned()]
}

/// Validates a C identifier.
pub fn validate_c_identifier(s: &str) -> Vec<String> {
    let valid = s.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    if valid && s.bytes().next().is_some_and(|b| !b.is_ascii_digit()) {
        return Vec::new();
    }
    vec![IDENTIFIER_MESSAGE.to_owned()]
}

/// Validates an environment variable name.
pub fn validate_env_var_name(s: &str) -> Vec<String> {
    if s.is_empty() || !s.bytes().all(|b| (0x20..0x7F).contains(&b) && b != b'=') {
        return vec![ENV_NAME_MESSAGE.to_owned()];
    }
    Vec::new()
}

/// Validates an IANA service name, as used for port names.
pub fn validate_port_name(s: &str) -> Vec<String> {
    let b = s.as_bytes();
    let mut errors = Vec::new();
    if b.len() > 15 {
        errors.push(too_long_characters(15));
    }

    if b.is_empty() || !b.iter().all(|c| is_lower_alnum(*c) || *c == b'-') {
        errors.push(
            "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)".to_owned(),
        );
    }

    if !b.iter().any(u8::is_ascii_lowercase) {
        errors.push("must contain at least one letter (a-z)".to_owned());
    }
    if s.contains("--") {
        errors.push("must not contain consecutive hyphens".to_owned());
    }
    if b.first() == Some(&b'-') || b.last() == Some(&b'-') {
        errors.push("must not begin or end with a hyphen".to_owned());
    }

    errors
}

/// Builds a name from a `generateName` prefix and five random bytes, truncating it to 63
/// characters.
pub fn generate(prefix: &str, random: [u8; 5]) -> String {
    let mut end = prefix.len().min(MAX_GENERATED_PREFIX_LEN);
    while !prefix.is_char_boundary(end) {
        end -= 1;
    }

    let mut name = prefix[..end].to_owned();
    name.extend(
        random.iter().map(|b| SUFFIX_ALPHABET[usize::from(*b) % SUFFIX_ALPHABET.len()] as char),
    );

    name
}

/// Orders API versions by priority: v2, v1, v1beta2, v1alpha1, then all others alphabetically.
pub fn compare_versions(a: &str, b: &str) -> std::cmp::Ordering {
    match (version_priority(a), version_priority(b)) {
        (Some(a), Some(b)) => b.cmp(&a),
        (Some(_), None) => std::cmp::Ordering::Less,
        (None, Some(_)) => std::cmp::Ordering::Greater,
        (None, None) => a.cmp(b),
    }
}

/// Returns (stability, major, minor) for a Kubernetes-style version. Higher values are preferred.
fn version_priority(v: &str) -> Option<(u8, u32, u32)> {
    let rest = v.strip_prefix('v')?;
    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    let major = rest[..digits].parse().ok()?;
    let stage = &rest[digits..];

    if stage.is_empty() {
        return Some((2, major, 0));
    }
    if let Some(n) = stage.strip_prefix("beta") {
        return Some((1, major, n.parse().ok()?));
    }

    Some((0, major, stage.strip_prefix("alpha")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_validators_report_expected_error_counts() {
        assert!(validate_dns_subdomain("a.b-c.d1").is_empty());
        assert_eq!(validate_dns_subdomain("a..b").len(), 1);
        assert_eq!(validate_dns_label("a.b").len(), 1);
        assert!(validate_qualified_name("example.com/My_name").is_empty());
        assert_eq!(validate_qualified_name("").len(), 2);
        assert_eq!(validate_qualified_name("a/b/c").len(), 1);
        assert!(validate_label_value("").is_empty());
        assert_eq!(validate_label_value("has space").len(), 1);
        assert_eq!(validate_config_key("..").len(), 1);
    }

    #[test]
    fn versions_sort_by_kube_priority() {
        let mut v = ["v1alpha1", "v1", "foo", "v2beta1", "v10", "v2"];
        v.sort_by(|a, b| compare_versions(a, b));
        assert_eq!(v, ["v10", "v2", "v1", "v2beta1", "v1alpha1", "foo"]);
    }
}
