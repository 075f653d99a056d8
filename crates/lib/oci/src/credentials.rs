//! Finds the registry credentials for an image in a pod's `imagePullSecrets`.
//!
//! Upstream: `pkg/credentialprovider`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use crate::reference::normalize_reference;

/// The login for an image registry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegistryCredentials {
    /// The user name.
    pub username: String,
    /// The password or access token.
    pub password: String,
}

/// Returns the credentials that match `image`, most specific first.
#[must_use]
pub fn credentials_for_image(image: &str, secrets: &[Secret]) -> Vec<RegistryCredentials> {
    matching_credentials(image, secrets.iter().flat_map(secret_entries))
}

/// Returns the best match for `image` in an auth file written by `docker login` or `podman login`.
#[must_use]
pub fn credentials_from_auth_file(image: &str, file: &[u8]) -> Option<RegistryCredentials> {
    let file: Value = serde_json::from_slice(file).ok()?;
    matching_credentials(image, auth_entries(file["auths"].clone())).into_iter().next()
}

/// Returns the credentials that match `image` in a JSON object of logins by registry, most specific first.
#[must_use]
pub fn credentials_from_logins(image: &str, logins: Value) -> Vec<RegistryCredentials> {
    matching_credentials(image, auth_entries(logins))
}

/// Returns whether `image` matches a pattern such as `*.dkr.ecr.*.amazonaws.com` or `example.com/team`.
#[must_use]
pub fn image_matches(pattern: &str, image: &str) -> bool {
    registry_matches(&normalize_registry(pattern), &normalize_reference(image))
}

fn matching_credentials(
    image: &str,
    entries: impl IntoIterator<Item = (String, Value)>,
) -> Vec<RegistryCredentials> {
    let image = normalize_reference(image);
    let mut matching: Vec<_> =
        entries.into_iter().filter(|(registry, _)| registry_matches(registry, &image)).collect();
    matching.sort_by_key(|(registry, _)| std::cmp::Reverse(registry.len()));
    matching.iter().filter_map(|(_, entry)| parse_credentials(entry)).collect()
}

/// Returns the registry entries of a `.dockerconfigjson` or `.dockercfg` secret.
fn secret_entries(secret: &Secret) -> Vec<(String, Value)> {
    let file = |key: &str| {
        let bytes = secret.data.as_ref()?.get(key)?;
        serde_json::from_slice::<Value>(&bytes.0).ok()
    };

    let docker_config =
        file(".dockerconfigjson").map(|docker_config| docker_config["auths"].clone());
    auth_entries(docker_config.or_else(|| file(".dockercfg")).unwrap_or_default())
}

fn auth_entries(auths: Value) -> Vec<(String, Value)> {
    let Value::Object(map) = auths else { return Vec::new() };
    map.into_iter().map(|(registry, entry)| (normalize_registry(&registry), entry)).collect()
}

/// Strips the scheme, API version and trailing slash from a registry, and maps `index.docker.io` to
/// `docker.io`.
fn normalize_registry(registry: &str) -> String {
    let registry = registry.trim_start_matches("https://").trim_start_matches("http://");
    let registry = registry.trim_end_matches('/').trim_end_matches("/v1").trim_end_matches("/v2");
    if registry == "index.docker.io" { "docker.io".to_owned() } else { registry.to_owned() }
}

/// Returns whether a registry pattern matches an image. A `*` matches within one label of the host
/// name.
fn registry_matches(registry: &str, image: &str) -> bool {
    let [(pattern, prefix), (host, path)] =
        [registry, image].map(|text| text.split_at(text.find('/').unwrap_or(text.len())));
    let [pattern_labels, labels] = [pattern, host].map(|host| host.split_inclusive(['.', ':']));

    let label_matches = |(pattern_labels, label): (&str, &str)| match pattern_labels.split_once('*')
    {
        Some((head, tail)) => label.strip_prefix(head).is_some_and(|rest| rest.ends_with(tail)),
        None => pattern_labels == label,
    };

    pattern_labels.clone().count() == labels.clone().count()
        && pattern_labels.zip(labels).all(label_matches)
        && path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with(['/', ':', '@']))
}

/// Reads `username` and `password` from an auth entry, or else its base64 `auth` field.
fn parse_credentials(entry: &Value) -> Option<RegistryCredentials> {
    let text = |key: &str| entry[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    if let Some((username, password)) = text("username").zip(text("password")) {
        return Some(RegistryCredentials { username, password });
    }

    let decoded = STANDARD.decode(text("auth")?).ok()?;
    let decoded = String::from_utf8(decoded).ok()?;
    let (user, password) = decoded.split_once(':')?;
    Some(RegistryCredentials { username: user.to_owned(), password: password.to_owned() })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn most_specific_registry_match_wins() {
        let auth = STANDARD.encode("ann:two:parts");
        let file = format!(
            r#"{{"auths":{{"https://index.docker.io/v1/":{{"username":"u","password":"p"}},
            "r.example":{{"username":"r","password":"x"}},"r.example/team":{{"auth":"{auth}"}}}}}}"#
        );

        let found = credentials_from_auth_file("r.example/team/a:1", file.as_bytes());
        assert_eq!(
            found,
            Some(RegistryCredentials { username: "ann".into(), password: "two:parts".into() })
        );

        let data = [(".dockerconfigjson".to_owned(), ByteString(file.into_bytes()))];
        let secret = Secret { data: Some(data.into()), ..Secret::default() };
        let user_for = |image: &str| {
            credentials_for_image(image, std::slice::from_ref(&secret))
                .into_iter()
                .next()
                .map(|credentials| credentials.username)
        };
        assert_eq!(user_for("busybox").as_deref(), Some("u"));
        assert_eq!(user_for("r.example/team/a:1").as_deref(), Some("ann"));
        assert_eq!(user_for("r.example/other/a:1").as_deref(), Some("r"));
        assert_eq!(user_for("r.example.org/a:1"), None);

        assert!(
            registry_matches("*.example/a", "r.example/a:1")
                && !registry_matches("*.example", "r.s.example/a:1")
        );
    }
}
