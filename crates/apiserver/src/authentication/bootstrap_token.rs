//! The user behind a bootstrap token: a machine that joins and has no certificate yet.
//!
//! Specified by <https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>.

use apimachinery::value::Value;
use auth::User;
use auth::bootstrap::{SECRET_HASH, SECRET_PREFIX, SECRET_TYPE, hash, same};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::Timestamp;

const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;
/// The group of all such users, and what the names of further ones begin with.
const GROUP: &str = "system:bootstrappers";
const GROUP_NAME_MAX: usize = 256;

/// Name of the Secret in `kube-system` that a token speaks of; none for what is no bootstrap token.
pub(crate) fn secret_name(token: &str) -> Option<String> {
    let (id, secret) = token.split_once('.')?;
    let plain = |text: &str| text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let token = id.len() == ID_LENGTH && secret.len() == SECRET_LENGTH;
    (token && plain(id) && plain(secret)).then(|| format!("{SECRET_PREFIX}{id}"))
}

/// Whom `token` stands for by its Secret; none if it is not, or no longer, good for that.
pub(crate) fn user(token: &str, secret: &Value, now: Timestamp) -> Option<User> {
    let (id, proof) = token.split_once('.')?;
    let text = |key: &str| {
        let coded = secret.str_at(&["data", key]).unwrap_or_default();
        BASE64_STANDARD.decode(coded).ok().and_then(|bytes| String::from_utf8(bytes).ok())
    };
    let is = |key: &str, wanted: &str| text(key).is_some_and(|text| text == wanted);
    let expiration = text("expiration")?;
    let good = secret.str_at(&["type"]) == Some(SECRET_TYPE)
        && secret.at(&["metadata", "deletionTimestamp"]).is_none_or(Value::is_null)
        && (same(&text("token-secret")?, proof) || same(&text(SECRET_HASH)?, &hash(proof)))
        && is("token-id", id)
        && (expiration.is_empty() || expiration.parse::<Timestamp>().is_ok_and(|end| end > now))
        && is("usage-bootstrap-authentication", "true");
    let extra = text("auth-extra-groups")?;
    let mut groups: Vec<&str> = extra.split(',').filter(|group| !group.is_empty()).collect();
    if !good || !groups.iter().all(|group| is_group(group)) {
        return None;
    }
    groups.push(GROUP);
    groups.sort_unstable();
    groups.dedup();
    Some(User::authenticated(&format!("system:bootstrap:{id}"), &groups))
}

fn is_group(name: &str) -> bool {
    let rest = name.strip_prefix(GROUP).and_then(|rest| rest.strip_prefix(':')).unwrap_or_default();
    let word = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    (1..=GROUP_NAME_MAX).contains(&rest.len())
        && rest.bytes().all(|b| word(b) || b == b':' || b == b'-')
        && rest.bytes().last().is_some_and(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "abcdef.0123456789abcdef";

    fn who(change: &[(&str, &str)]) -> Option<Vec<String>> {
        let mut data = Value::object();
        let usual = [
            ("token-id", "abcdef"),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-authentication", "true"),
        ];
        for (key, text) in usual.iter().chain(change) {
            data.set(key, BASE64_STANDARD.encode(text));
        }
        let mut secret = Value::object();
        secret.set("type", SECRET_TYPE);
        secret.set("data", data);
        let now = "2026-12-17T12:00:00Z".parse().unwrap();
        let user = user(TOKEN, &secret, now)?;
        assert_eq!(user.name, "system:bootstrap:abcdef");
        Some(user.groups)
    }

    #[test]
    fn a_token_is_good_for_what_its_secret_says() {
        let all = "system:authenticated";
        assert_eq!(who(&[]).unwrap(), [GROUP, all]);
        let groups = who(&[("auth-extra-groups", "system:bootstrappers:a:b-1")]).unwrap();
        assert_eq!(groups, [GROUP, "system:bootstrappers:a:b-1", all]);
        assert!(who(&[("expiration", "2026-12-17T12:00:01Z")]).is_some());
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
            assert_eq!(who(&[(key, text)]), None, "{key}={text}");
        }
    }

    #[test]
    fn other_tokens_speak_of_no_secret() {
        assert_eq!(secret_name(TOKEN).unwrap(), "bootstrap-token-abcdef");
        for token in ["", "abcdef", "abcde.0123456789abcdef", "Abcdef.0123456789abcdef", "a.b.c"] {
            assert_eq!(secret_name(token), None, "{token}");
        }
    }

    #[test]
    fn a_secret_may_have_only_the_hash() {
        let by = |kept: &str| who(&[("token-secret", ""), (SECRET_HASH, kept)]);
        assert!(by(&hash("0123456789abcdef")).is_some());
        assert!(by(&hash("0123456789abcdeg")).is_none());
        assert!(by("").is_none());
    }
}
