//! Who we are to an image's registry, by the pull secrets of a pod.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

use crate::images::import::full_name;

/// A user and its password.
pub type Login = (String, String);

/// The logins for the registry of `image` in the order to try them: those first that name more of its path.
#[must_use]
pub fn logins(image: &str, secrets: &[Secret]) -> Vec<Login> {
    ranked(image, secrets.iter().flat_map(registries))
}

/// The first of these from the file in which `docker login` and `podman login` keep what they were told.
#[must_use]
pub fn login_of_file(image: &str, file: &[u8]) -> Option<Login> {
    let file: Value = serde_json::from_slice(file).ok()?;
    ranked(image, places(file["auths"].clone())).into_iter().next()
}

fn ranked(image: &str, entries: impl IntoIterator<Item = (String, Value)>) -> Vec<Login> {
    let image = full_name(image);
    let mut matching: Vec<_> =
        entries.into_iter().filter(|(place, _)| covers(place, &image)).collect();
    matching.sort_by_key(|(place, _)| std::cmp::Reverse(place.len()));
    matching.iter().filter_map(|(_, entry)| credentials(entry)).collect()
}

/// The registries a secret is for, each with what is known of it.
fn registries(secret: &Secret) -> Vec<(String, Value)> {
    let file = |key: &str| {
        let bytes = secret.data.as_ref()?.get(key)?;
        serde_json::from_slice::<Value>(&bytes.0).ok()
    };
    let whole = file(".dockerconfigjson").map(|whole| whole["auths"].clone());
    places(whole.or_else(|| file(".dockercfg")).unwrap_or_default())
}

fn places(auths: Value) -> Vec<(String, Value)> {
    let Value::Object(map) = auths else { return Vec::new() };
    map.into_iter().map(|(place, entry)| (plain(&place), entry)).collect()
}

/// A registry without scheme, version path and trailing slash; the old name of Docker's is
/// today's.
fn plain(place: &str) -> String {
    let place = place.trim_start_matches("https://").trim_start_matches("http://");
    let place = place.trim_end_matches('/').trim_end_matches("/v1").trim_end_matches("/v2");
    if place == "index.docker.io" { "docker.io".to_owned() } else { place.to_owned() }
}

/// A `*` stands for anything within one label of the host.
fn covers(place: &str, image: &str) -> bool {
    let [(pattern, prefix), (host, path)] =
        [place, image].map(|text| text.split_at(text.find('/').unwrap_or(text.len())));
    let [wanted, labels] = [pattern, host].map(|host| host.split_inclusive(['.', ':']));
    let fits = |(wanted, label): (&str, &str)| match wanted.split_once('*') {
        Some((head, tail)) => label.strip_prefix(head).is_some_and(|rest| rest.ends_with(tail)),
        None => wanted == label,
    };
    wanted.clone().count() == labels.clone().count()
        && wanted.zip(labels).all(fits)
        && path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with(['/', ':', '@']))
}

fn credentials(entry: &Value) -> Option<Login> {
    let text = |key: &str| entry[key].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    if let Some(pair) = text("username").zip(text("password")) {
        return Some(pair);
    }
    let decoded = STANDARD.decode(text("auth")?).ok()?;
    let decoded = String::from_utf8(decoded).ok()?;
    let (user, password) = decoded.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn the_longest_matching_place_counts() {
        let auth = STANDARD.encode("ann:two:parts");
        let file = format!(
            r#"{{"auths":{{"https://index.docker.io/v1/":{{"username":"u","password":"p"}},
            "r.example":{{"username":"r","password":"x"}},"r.example/team":{{"auth":"{auth}"}}}}}}"#
        );
        let kept = login_of_file("r.example/team/a:1", file.as_bytes());
        assert_eq!(kept, Some(("ann".to_owned(), "two:parts".to_owned())));
        let data = [(".dockerconfigjson".to_owned(), ByteString(file.into_bytes()))];
        let secret = Secret { data: Some(data.into()), ..Secret::default() };
        let of = |image: &str| {
            logins(image, std::slice::from_ref(&secret)).into_iter().next().map(|(user, _)| user)
        };
        assert_eq!(of("busybox").as_deref(), Some("u"));
        assert_eq!(of("r.example/team/a:1").as_deref(), Some("ann"));
        assert_eq!(of("r.example/other/a:1").as_deref(), Some("r"));
        assert_eq!(of("r.example.org/a:1"), None);
        assert!(covers("*.example/a", "r.example/a:1") && !covers("*.example", "r.s.example/a:1"));
    }
}
