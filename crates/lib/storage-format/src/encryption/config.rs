//! The `EncryptionConfiguration` file (`apiserver.config.k8s.io/v1`) and its validation.
//!
//! Upstream: `k8s.io/apiserver/pkg/apis/apiserver/validation/validation_encryption.go`.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use config_file::null_as_default;
use serde::{Deserialize, Serialize};

pub(super) const API_VERSION: &str = "apiserver.config.k8s.io/v1";
pub(super) const KIND: &str = "EncryptionConfiguration";

const AES_KEY_BYTES: &[usize] = &[16, 24, 32];
const SECRETBOX_KEY_BYTES: &[usize] = &[32];
const DEFAULT_KMS_TIMEOUT: Duration = Duration::from_secs(3);

/// Stored records that are not API objects.
const NON_REST_RESOURCES: [&str; 3] =
    ["apiserveripinfo", "serviceipallocations", "servicenodeportallocations"];

/// Which resources are encrypted, and with which keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct EncryptionConfiguration {
    pub(super) api_version: String,
    pub(super) kind: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub(super) resources: Vec<ResourceConfiguration>,
}

/// The providers of some resources. The first one encrypts, and all of them decrypt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ResourceConfiguration {
    #[serde(deserialize_with = "null_as_default")]
    pub(super) resources: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    pub(super) providers: Vec<ProviderConfiguration>,
}

/// One provider. Exactly one field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ProviderConfiguration {
    pub(super) aesgcm: Option<KeysConfiguration>,
    pub(super) aescbc: Option<KeysConfiguration>,
    pub(super) secretbox: Option<KeysConfiguration>,
    pub(super) identity: Option<IdentityConfiguration>,
    pub(super) kms: Option<KmsConfiguration>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct KeysConfiguration {
    #[serde(deserialize_with = "null_as_default")]
    pub(super) keys: Vec<Key>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct IdentityConfiguration {}

/// A named encryption key.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Key {
    /// The name, which is stored in front of each value that the key encrypts.
    pub name: String,
    /// The key in base64.
    pub(super) secret: String,
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Key").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Key {
    /// Decodes the secret. Like Go's decoder, it ignores line breaks.
    pub(super) fn bytes(&self) -> Option<Vec<u8>> {
        BASE64_STANDARD.decode(self.secret.replace(['\r', '\n'], "")).ok()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct KmsConfiguration {
    api_version: String,
    pub(super) name: String,
    endpoint: String,
    timeout: Option<String>,
    cachesize: Option<i32>,
}

impl KmsConfiguration {
    /// Returns the path of the socket. An abstract socket (`unix:///@name`) starts with a zero byte.
    pub(super) fn socket_path(&self) -> Option<String> {
        let path = self.endpoint.strip_prefix("unix://").or(self.endpoint.strip_prefix("unix:"))?;
        match path.strip_prefix("/@") {
            Some(name) => Some(format!("\0{name}")),
            None => path.starts_with('/').then(|| path.to_owned()),
        }
    }

    /// Returns the time limit of each call, or `None` if it is invalid.
    pub(super) fn timeout(&self) -> Option<Duration> {
        let Some(text) = &self.timeout else { return Some(DEFAULT_KMS_TIMEOUT) };
        let timeout = Duration::try_from(apimachinery::time::parse_duration(text)?).ok()?;
        (!timeout.is_zero()).then_some(timeout)
    }
}

/// A field of the configuration that is not valid. The reason never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub(crate) struct InvalidField {
    pub(super) field: String,
    pub(super) reason: String,
}

fn invalid<T>(field: impl Into<String>, reason: impl Into<String>) -> Result<T, InvalidField> {
    Err(InvalidField { field: field.into(), reason: reason.into() })
}

/// An entry of `resources`, such as `secrets`, `deployments.apps`, `*.apps`, `*.` or `*.*`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ResourcePattern {
    resource: String,
    group: String,
}

impl ResourcePattern {
    pub(super) fn parse(text: &str) -> Self {
        let (resource, group) = text.split_once('.').unwrap_or((text, ""));
        Self { resource: resource.to_owned(), group: group.to_owned() }
    }

    pub(super) fn matches(&self, group: &str, resource: &str) -> bool {
        (self.group == "*" || self.group == group)
            && (self.resource == "*" || self.resource == resource)
    }

    /// Returns whether this is a wildcard that covers all that `other` does.
    fn masks(&self, other: &Self) -> bool {
        self.resource == "*" && self.matches(&other.group, &other.resource)
    }
}

impl EncryptionConfiguration {
    /// Applies upstream's rules, and returns the first violation.
    pub(super) fn validate(&self) -> Result<(), InvalidField> {
        // The second form predates Kubernetes 1.13 and is still accepted.
        match (self.api_version.as_str(), self.kind.as_str()) {
            (API_VERSION, KIND) | ("v1", "EncryptionConfig") => {}
            (API_VERSION, _) => return invalid("kind", format!("must be {KIND}")),
            _ => return invalid("apiVersion", format!("must be {API_VERSION}")),
        }
        if self.resources.is_empty() {
            return invalid("resources", "at least one entry is required");
        }

        let mut earlier = Vec::new();
        let mut kms_names = BTreeSet::new();
        for (index, entry) in self.resources.iter().enumerate() {
            validate_resources(&entry.resources, &earlier, &format!("resources[{index}]"))?;
            earlier.extend(entry.resources.iter().map(String::as_str));

            let field = format!("resources[{index}].providers");
            if entry.providers.is_empty() {
                return invalid(field, "at least one provider is required");
            }
            for (index, provider) in entry.providers.iter().enumerate() {
                validate_provider(provider, &mut kms_names, &format!("{field}[{index}]"))?;
            }
        }

        Ok(())
    }
}

fn validate_resources(names: &[String], earlier: &[&str], entry: &str) -> Result<(), InvalidField> {
    if names.is_empty() {
        return invalid(format!("{entry}.resources"), "at least one resource is required");
    }

    for (index, name) in names.iter().enumerate() {
        let field = format!("{entry}.resources[{index}]");
        let pattern = ResourcePattern::parse(name);
        if let Some(reason) = unsupported_reason(name, &pattern) {
            return invalid(field, reason);
        }

        for other_name in &names[..index] {
            let other = ResourcePattern::parse(other_name);
            if other == pattern {
                return invalid(field, "the same resource cannot be specified multiple times");
            }
            if other.masks(&pattern) || pattern.masks(&other) {
                return invalid(
                    field,
                    format!("{name:?} overlaps {other_name:?} in the same list"),
                );
            }
        }

        if let Some(rule) = earlier.iter().find(|rule| ResourcePattern::parse(rule).masks(&pattern))
        {
            return invalid(field, format!("resource {name:?} is masked by earlier rule {rule:?}"));
        }
    }

    Ok(())
}

fn unsupported_reason(name: &str, pattern: &ResourcePattern) -> Option<&'static str> {
    Some(match pattern.group.as_str() {
        _ if name.chars().any(char::is_uppercase) => "a resource name has no capital letters",
        _ if name == "*" => "use '*.' for the core API group, or '*.*' for all resources",
        _ if NON_REST_RESOURCES.contains(&name) => "only API resources can be encrypted",
        "events.k8s.io" => "these objects are stored in the core group. Use 'events'",
        "extensions" => "the 'extensions' group has been removed",
        "*" if pattern.resource != "*" => "one resource cannot be selected across all groups",
        _ => return None,
    })
}

fn validate_provider<'a>(
    provider: &'a ProviderConfiguration,
    kms_names: &mut BTreeSet<&'a str>,
    field: &str,
) -> Result<(), InvalidField> {
    let ProviderConfiguration { aesgcm, aescbc, secretbox, identity, kms } = provider;
    let with_keys = [
        ("aesgcm", aesgcm, AES_KEY_BYTES),
        ("aescbc", aescbc, AES_KEY_BYTES),
        ("secretbox", secretbox, SECRETBOX_KEY_BYTES),
    ];

    let count = with_keys.iter().filter(|(_, keys, _)| keys.is_some()).count()
        + usize::from(identity.is_some())
        + usize::from(kms.is_some());
    if count != 1 {
        return invalid(field, "needs exactly one of aesgcm, aescbc, secretbox, kms and identity");
    }

    for (name, config, sizes) in with_keys {
        if let Some(config) = config {
            validate_keys(&config.keys, sizes, &format!("{field}.{name}.keys"))?;
        }
    }
    kms.as_ref().map_or(Ok(()), |kms| validate_kms(kms, kms_names, &format!("{field}.kms")))
}

fn validate_keys(keys: &[Key], sizes: &[usize], field: &str) -> Result<(), InvalidField> {
    if keys.is_empty() {
        return invalid(field, "at least one key is required");
    }

    for (index, key) in keys.iter().enumerate() {
        if key.name.is_empty() {
            return invalid(format!("{field}[{index}].name"), "a key needs a name");
        }

        let field = format!("{field}[{index}].secret");
        let Some(bytes) = key.bytes() else { return invalid(field, "must be base64 encoded") };
        if !sizes.contains(&bytes.len()) {
            return invalid(field, format!("has {} bytes, expected one of {sizes:?}", bytes.len()));
        }
    }

    Ok(())
}

fn validate_kms<'a>(
    kms: &'a KmsConfiguration,
    names: &mut BTreeSet<&'a str>,
    field: &str,
) -> Result<(), InvalidField> {
    let (name, reason) = if kms.api_version != "v2" {
        ("apiVersion", "must be v2. KMS v1 is deprecated and not supported")
    } else if kms.name.is_empty() || kms.name.contains(':') {
        ("name", "is required, and must not contain ':'")
    } else if !names.insert(&kms.name) {
        ("name", "another KMS provider has this name")
    } else if kms.socket_path().is_none() {
        ("endpoint", "must be a Unix socket, such as unix:///run/kms/plugin.sock")
    } else if kms.timeout().is_none() {
        ("timeout", "must be a positive duration, such as 3s")
    } else if kms.cachesize.is_some() {
        ("cachesize", "is not supported in v2")
    } else {
        return Ok(());
    };

    invalid(format!("{field}.{name}"), reason)
}

#[cfg(test)]
impl EncryptionConfiguration {
    /// Parses a configuration from the YAML of its `resources`.
    pub(super) fn with_resources(resources: &str) -> Self {
        let text = format!("apiVersion: {API_VERSION}\nkind: {KIND}\nresources: {resources}");
        serde_saphyr::from_str(&text).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(resources: &str) -> String {
        let config = EncryptionConfiguration::with_resources(resources);
        config.validate().err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn encryption_config_validates_resource_lists() {
        for (first, second, expected) in [
            ("[secrets, '*.apps']", "['*.*']", ""),
            ("[secrets]", "[secrets]", ""),
            ("['*.']", "[secrets]", "resources[1].resources[0]: resource \"secrets\" is masked"),
            ("['*.*']", "['*.apps']", "masked by earlier rule"),
            ("[secrets, '*.']", "[a.b]", "resources[0].resources[1]: \"*.\" overlaps"),
            ("[secrets, secrets]", "[a.b]", "multiple times"),
            ("['*']", "[a.b]", "use '*.'"),
            ("[Secrets]", "[a.b]", "capital"),
            ("['secrets.*']", "[a.b]", "across all groups"),
            ("[events.events.k8s.io]", "[a.b]", "Use 'events'"),
            ("[]", "[a.b]", "at least one resource"),
        ] {
            let entry = |names| format!("{{resources: {names}, providers: [identity: {{}}]}}");
            let error = error(&format!("[{}, {}]", entry(first), entry(second)));

            assert!(error.contains(expected), "{first} {second}: {error}");
            assert_eq!(error.is_empty(), expected.is_empty(), "{first} {second}: {error}");
        }
    }

    #[test]
    fn encryption_config_validates_providers_without_showing_secrets() {
        let kms = "apiVersion: v2, name: a, endpoint: 'unix:///kms.sock'";
        for (providers, expected) in [
            ("", "providers: at least one"),
            ("{}", "providers[0]: needs exactly one"),
            ("{identity: {}, aesgcm: {}}", "providers[0]: needs exactly one"),
            ("{aescbc: {keys: []}}", "aescbc.keys: at least one"),
            ("{aesgcm: {keys: [{name: a, secret: 'c2Vj!'}]}}", "keys[0].secret: must be base64"),
            ("{secretbox: {keys: [{name: a, secret: c2VjcmV0}]}}", "has 6 bytes"),
            ("{kms: {name: a, endpoint: 'unix:///kms.sock'}}", "kms.apiVersion: must be v2"),
            ("{kms: {apiVersion: v2, name: a, endpoint: 'http://kms'}}", "kms.endpoint"),
            (&format!("{{kms: {{{kms}, timeout: 0s}}}}"), "kms.timeout"),
            (&format!("{{kms: {{{kms}, cachesize: 1}}}}"), "kms.cachesize"),
            (&format!("{{kms: {{{kms}}}}}, {{kms: {{{kms}}}}}"), "providers[1].kms.name"),
        ] {
            let error = error(&format!("[{{resources: [secrets], providers: [{providers}]}}]"));

            assert!(error.contains(expected) && !error.contains("c2Vj"), "{providers}: {error}");
        }
    }
}
