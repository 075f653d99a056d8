//! Bootstrap token authentication, for joining nodes that have no certificate yet.
//!
//! See <https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>.

use apimachinery::value::Value;
use auth::User;
use auth::bootstrap::{SECRET_HASH, SECRET_PREFIX, SECRET_TYPE, constant_time_eq, hash_secret};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::Timestamp;

const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;

/// The group of every bootstrap user, and the required prefix of extra groups.
const BOOTSTRAP_GROUP: &str = "system:bootstrappers";
const MAX_GROUP_NAME_LENGTH: usize = 256;

/// Returns the name of the token's Secret in `kube-system`, or `None` if `token` is not a bootstrap
/// token.
pub(crate) fn secret_name(token: &str) -> Option<String> {
    let (id, secret) = token.split_once('.')?;
    let is_alphanumeric =
        |text: &str| text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let token = id.len() == ID_LENGTH && secret.len() == SECRET_LENGTH;

    (token && is_alphanumeric(id) && is_alphanumeric(secret))
        .then(|| format!("{SECRET_PREFIX}{id}"))
}

/// Validates `token` against its Secret. Returns `None` if it does not match, has expired, or is
/// not enabled for authentication.
pub(crate) fn authenticate(token: &str, secret: &Value, now: Timestamp) -> Option<User> {
    let (id, token_secret) = token.split_once('.')?;
    let decoded_field = |key: &str| {
        let encoded = secret.str_at(&["data", key]).unwrap_or_default();
        BASE64_STANDARD.decode(encoded).ok().and_then(|bytes| String::from_utf8(bytes).ok())
    };

    let field_equals = |key: &str, expected: &str| {
        decoded_field(key).is_some_and(|decoded_field| decoded_field == expected)
    };
    let expiration = decoded_field("expiration")?;
    let valid = secret.str_at(&["type"]) == Some(SECRET_TYPE)
        && secret.at(&["metadata", "deletionTimestamp"]).is_none_or(Value::is_null)
        && (constant_time_eq(&decoded_field("token-secret")?, token_secret)
            || constant_time_eq(&decoded_field(SECRET_HASH)?, &hash_secret(token_secret)))
        && field_equals("token-id", id)
        && (expiration.is_empty()
            || expiration.parse::<Timestamp>().is_ok_and(|expires_at| expires_at > now))
        && field_equals("usage-bootstrap-authentication", "true");

    let extra = decoded_field("auth-extra-groups")?;
    let mut groups: Vec<&str> = extra.split(',').filter(|group| !group.is_empty()).collect();
    if !valid || !groups.iter().all(|group| is_valid_extra_group(group)) {
        return None;
    }

    groups.push(BOOTSTRAP_GROUP);
    groups.sort_unstable();
    groups.dedup();
    Some(User::authenticated(&format!("system:bootstrap:{id}"), &groups))
}

fn is_valid_extra_group(name: &str) -> bool {
    let rest = name
        .strip_prefix(BOOTSTRAP_GROUP)
        .and_then(|rest| rest.strip_prefix(':'))
        .unwrap_or_default();

    let is_alphanumeric = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    (1..=MAX_GROUP_NAME_LENGTH).contains(&rest.len())
        && rest.bytes().all(|b| is_alphanumeric(b) || b == b':' || b == b'-')
        && rest.bytes().last().is_some_and(is_alphanumeric)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "abcdef.0123456789abcdef";

    fn groups_with(overrides: &[(&str, &str)]) -> Option<Vec<String>> {
        let mut data = Value::object();
        let defaults = [
            ("token-id", "abcdef"),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-authentication", "true"),
        ];

        for (key, text) in defaults.iter().chain(overrides) {
            data.set(key, BASE64_STANDARD.encode(text));
        }

        let mut secret = Value::object();
        secret.set("type", SECRET_TYPE);
        secret.set("data", data);

        let now = "2026-12-17T12:00:00Z".parse().unwrap();
        let user = authenticate(TOKEN, &secret, now)?;
        assert_eq!(user.name, "system:bootstrap:abcdef");
        Some(user.groups)
    }

    #[test]
    fn token_is_validated_against_its_secret() {
        let authenticated = "system:authenticated";
        assert_eq!(groups_with(&[]).unwrap(), [BOOTSTRAP_GROUP, authenticated]);

        let groups = groups_with(&[("auth-extra-groups", "system:bootstrappers:a:b-1")]).unwrap();
        assert_eq!(groups, [BOOTSTRAP_GROUP, "system:bootstrappers:a:b-1", authenticated]);
        assert!(groups_with(&[("expiration", "2026-12-17T12:00:01Z")]).is_some());

        for (key, text) in [
            ("expiration", "2026-12-17T12:00:00Z"),
            ("expiration", "soon"),
            ("token-secret", "0123456789abcdeg"),
            ("token-id", "abcdeg"),
            ("usage-bootstrap-authentication", "false"),
            ("auth-extra-groups", "system:masters"),
            ("auth-extra-groups", "system:bootstrappers:"),
            ("auth-extra-groups", "system:bootstrappers:a-"),
        ] {
            assert_eq!(groups_with(&[(key, text)]), None, "{key}={text}");
        }
    }

    #[test]
    fn malformed_tokens_have_no_secret_name() {
        assert_eq!(secret_name(TOKEN).unwrap(), "bootstrap-token-abcdef");
        for token in ["", "abcdef", "abcde.0123456789abcdef", "Abcdef.0123456789abcdef", "a.b.c"] {
            assert_eq!(secret_name(token), None, "{token}");
        }
    }

    #[test]
    fn secret_may_store_only_a_hash() {
        let with_hash = |stored: &str| groups_with(&[("token-secret", ""), (SECRET_HASH, stored)]);
        assert!(with_hash(&hash_secret("0123456789abcdef")).is_some());
        assert!(with_hash(&hash_secret("0123456789abcdeg")).is_none());
        assert!(with_hash("").is_none());
    }
}
