//! Chooses the providers for a storage key, and encrypts and decrypts values with them.
//!
//! An encrypted value starts with `k8s:enc:<provider>:<version>:<key name>:`.
//! Upstream: `prefixTransformers` in `k8s.io/apiserver/pkg/storage/value`.

use std::collections::HashMap;
use std::sync::Arc;

use api::catalog::Catalog;
use bytes::Bytes;
use daemon::Clock;

use super::cipher::Cipher;
use super::config::{
    EncryptionConfiguration, InvalidField, ProviderConfiguration, ResourcePattern,
};
use super::kms::{KmsError, KmsProvider};

const ENCRYPTED_PREFIX: &str = "k8s:enc:";

/// How a value without encryption is described.
pub const PLAINTEXT: &str = "plaintext";

/// How much of a stored value is searched for the name of its key.
const MAX_PREFIX_BYTES: usize = 128;

/// Why a stored value cannot be decrypted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// The configuration does not have the key that the value names.
    #[error(
        "it is encrypted at rest with {0}, and that key is not configured. Restore the key from a backup or another control-plane host"
    )]
    MissingKey(String),
    /// The key of that name does not fit.
    #[error("it cannot be decrypted with {0}: the key is wrong or the value is damaged")]
    WrongKey(String),
    /// The value is plaintext, which the configuration does not allow.
    #[error("it is not encrypted. Add the provider 'identity: {{}}' after the others to read it")]
    NotEncrypted,
    /// The value may be readable once the plugin works.
    #[error(transparent)]
    Kms(#[from] KmsError),
}

/// Why a value cannot be encrypted.
#[derive(Debug, thiserror::Error)]
pub enum EncryptError {
    /// The plugin has not confirmed its key for too long.
    #[error(transparent)]
    Kms(#[from] KmsError),
    /// The random number generator or the cipher failed.
    #[error("the crypto library failed")]
    Crypto,
}

/// A decrypted value.
#[derive(Debug)]
pub struct Decrypted {
    /// The plaintext.
    pub value: Bytes,
    /// Whether a write would use another key. Rewriting the value then migrates it.
    pub is_stale: bool,
}

/// The API group and name of each built-in resource, by its storage prefix.
#[derive(Debug, Default)]
pub(super) struct BuiltinResources(HashMap<String, (String, String)>);

impl BuiltinResources {
    pub(super) fn new(catalog: &Catalog) -> Self {
        // `events.k8s.io` shares the storage of the core group.
        let stored = catalog
            .all()
            .iter()
            .filter(|resource| resource.stored && resource.group != "events.k8s.io");
        let entries = stored.map(|resource| {
            (
                resource.storage_prefix.to_string(),
                (resource.group.to_string(), resource.plural.to_string()),
            )
        });
        Self(entries.collect())
    }

    /// Returns the group and the resource of a storage key, or `None` if it holds no API object.
    fn resource_of<'a>(&'a self, storage_key: &'a [u8]) -> Option<(&'a str, &'a str)> {
        let path = str::from_utf8(storage_key).ok()?.strip_prefix("/registry/")?;
        let (first, rest) = path.split_once('/')?;
        let second = rest.split('/').next()?;

        let two_segments = &path[..first.len() + 1 + second.len()];
        match self.0.get(first).or_else(|| self.0.get(two_segments)) {
            Some((group, resource)) => Some((group, resource)),
            // Custom resources are stored under `<group>/<plural>`.
            None => first.contains('.').then_some((first, second)),
        }
    }
}

/// One key of one provider.
struct Provider {
    /// The start of the values that it writes.
    prefix: String,
    kind: ProviderKind,
}

enum ProviderKind {
    Identity,
    Local(Cipher),
    Kms(Arc<KmsProvider>),
}

impl Provider {
    fn may_have_written(&self, value: &[u8]) -> bool {
        match self.kind {
            ProviderKind::Identity => !is_encrypted(value),
            _ => value.starts_with(self.prefix.as_bytes()),
        }
    }
}

/// The providers of the resources that one pattern selects.
struct Rule {
    /// The pattern as it is written in the file.
    name: String,
    pattern: ResourcePattern,
    providers: Vec<Arc<Provider>>,
}

/// An `EncryptionConfiguration` that is ready for use. The default encrypts nothing.
#[derive(Default)]
pub struct Transformers {
    /// The first matching rule applies. Validation has put wildcards after what they overlap.
    rules: Vec<Rule>,
    kms: Vec<Arc<KmsProvider>>,
    builtin: Arc<BuiltinResources>,
}

impl Transformers {
    pub(super) fn new(
        config: &EncryptionConfiguration,
        builtin: Arc<BuiltinResources>,
        clock: &Clock,
    ) -> Result<Self, InvalidField> {
        config.validate()?;
        let mut transformers = Self { builtin, ..Self::default() };

        for (index, entry) in config.resources.iter().enumerate() {
            let mut providers = Vec::new();
            for provider in &entry.providers {
                let built = transformers.build(provider, clock).ok_or_else(|| InvalidField {
                    field: format!("resources[{index}].providers"),
                    reason: "the crypto library rejected a key".to_owned(),
                })?;
                providers.extend(built.into_iter().map(Arc::new));
            }

            for name in &entry.resources {
                transformers.add_rule(name, &providers);
            }
        }

        Ok(transformers)
    }

    fn build(&mut self, config: &ProviderConfiguration, clock: &Clock) -> Option<Vec<Provider>> {
        if let Some(kms) = &config.kms {
            let provider = Arc::new(KmsProvider::new(kms, clock.clone())?);
            self.kms.push(provider.clone());

            let prefix = format!("{ENCRYPTED_PREFIX}kms:v2:{}:", kms.name);
            return Some(vec![Provider { prefix, kind: ProviderKind::Kms(provider) }]);
        }

        type NewCipher = fn(&[u8]) -> Option<Cipher>;
        let (name, keys, new_cipher): (_, _, NewCipher) = match config {
            ProviderConfiguration { aesgcm: Some(keys), .. } => ("aesgcm", keys, Cipher::aes_gcm),
            ProviderConfiguration { aescbc: Some(keys), .. } => ("aescbc", keys, Cipher::aes_cbc),
            ProviderConfiguration { secretbox: Some(keys), .. } => {
                ("secretbox", keys, Cipher::secretbox)
            }
            _ => {
                return Some(vec![Provider {
                    prefix: String::new(),
                    kind: ProviderKind::Identity,
                }]);
            }
        };

        let providers = keys.keys.iter().map(|key| {
            let prefix = format!("{ENCRYPTED_PREFIX}{name}:v1:{}:", key.name);
            Some(Provider { prefix, kind: ProviderKind::Local(new_cipher(&key.bytes()?)?) })
        });
        providers.collect()
    }

    /// Adds a rule. A resource that is listed again gets the further providers for reading.
    fn add_rule(&mut self, name: &str, providers: &[Arc<Provider>]) {
        let pattern = ResourcePattern::parse(name);
        match self.rules.iter_mut().find(|rule| rule.pattern == pattern) {
            Some(rule) => rule.providers.extend_from_slice(providers),
            None => {
                let providers = providers.to_vec();
                self.rules.push(Rule { name: name.to_owned(), pattern, providers });
            }
        }
    }

    fn providers(&self, storage_key: &[u8]) -> Option<&[Arc<Provider>]> {
        if self.rules.is_empty() {
            return None;
        }

        let (group, resource) = self.builtin.resource_of(storage_key)?;
        let rule = self.rules.iter().find(|rule| rule.pattern.matches(group, resource))?;
        Some(&rule.providers)
    }

    /// Returns whether the configuration has providers for the object at `storage_key`.
    pub fn covers(&self, storage_key: &[u8]) -> bool {
        self.providers(storage_key).is_some()
    }

    /// Returns `value` as it is stored under `storage_key`.
    pub fn encrypt(&self, storage_key: &[u8], value: Bytes) -> Result<Bytes, EncryptError> {
        let Some([provider, ..]) = self.providers(storage_key) else { return Ok(value) };
        let data = match &provider.kind {
            ProviderKind::Identity => return Ok(value),
            ProviderKind::Local(cipher) => {
                cipher.encrypt(storage_key, &value).ok_or(EncryptError::Crypto)?
            }
            ProviderKind::Kms(kms) => kms.encrypt(storage_key, &value)?,
        };

        Ok([provider.prefix.as_bytes(), &data].concat().into())
    }

    /// Decrypts the stored value of `storage_key`.
    pub async fn decrypt(
        &self,
        storage_key: &[u8],
        value: Bytes,
    ) -> Result<Decrypted, DecryptError> {
        let providers = match self.providers(storage_key) {
            Some(providers) => providers,
            None if is_encrypted(&value) => &[],
            None => return Ok(Decrypted { value, is_stale: false }),
        };

        // Several keys may have the same name, so a failure is not final.
        let mut failure = None;
        for (index, provider) in providers.iter().enumerate() {
            if !provider.may_have_written(&value) {
                continue;
            }

            let mut is_stale = index > 0;
            let data = &value[provider.prefix.len()..];
            let plaintext = match &provider.kind {
                ProviderKind::Identity => return Ok(Decrypted { value, is_stale }),
                ProviderKind::Local(cipher) => cipher.decrypt(storage_key, data),
                ProviderKind::Kms(kms) => {
                    let opened = Box::pin(kms.decrypt(storage_key, data)).await?;
                    is_stale |= opened.as_ref().is_some_and(|opened| opened.is_stale);
                    opened.map(|opened| opened.plaintext)
                }
            };

            match plaintext {
                Some(plaintext) => return Ok(Decrypted { value: plaintext.into(), is_stale }),
                None => failure = Some(DecryptError::WrongKey(describe_key(&value))),
            }
        }

        Err(failure.unwrap_or_else(|| {
            if is_encrypted(&value) {
                DecryptError::MissingKey(describe_key(&value))
            } else {
                DecryptError::NotEncrypted
            }
        }))
    }

    /// Describes the key that encrypts new values, for each resource pattern.
    pub fn write_keys(&self) -> Vec<String> {
        let describe = |rule: &Rule| {
            let provider = rule.providers.first()?;
            let key = describe_key(provider.prefix.as_bytes());
            Some(match &provider.kind {
                ProviderKind::Kms(kms) => {
                    format!("{}: {key} (key ID {})", rule.name, kms.key_id().unwrap_or_default())
                }
                _ => format!("{}: {key}", rule.name),
            })
        };
        self.rules.iter().filter_map(describe).collect()
    }

    /// Returns whether any provider is a KMS plugin.
    pub fn has_kms(&self) -> bool {
        !self.kms.is_empty()
    }

    /// Returns the first failure of the KMS plugins' last status polls.
    pub fn kms_health(&self) -> Result<(), KmsError> {
        self.kms.iter().try_for_each(|kms| kms.health())
    }

    /// Polls the status of all KMS plugins now.
    pub async fn poll_kms(&self) {
        futures::future::join_all(self.kms.iter().map(|kms| kms.poll())).await;
    }

    /// Polls the KMS plugins whose last status is too old.
    pub(super) async fn poll_kms_if_due(&self) {
        let due = self.kms.iter().filter(|kms| kms.is_poll_due());
        futures::future::join_all(due.map(|kms| kms.poll())).await;
    }
}

/// Returns whether a stored value has the prefix of an encryption provider.
pub fn is_encrypted(value: &[u8]) -> bool {
    value.starts_with(ENCRYPTED_PREFIX.as_bytes())
}

/// Names the provider and key of a stored value, such as `aescbc:key1`, or [`PLAINTEXT`].
pub fn describe_key(value: &[u8]) -> String {
    let Some(rest) = value.strip_prefix(ENCRYPTED_PREFIX.as_bytes()) else {
        return PLAINTEXT.to_owned();
    };

    let mut fields = rest[..rest.len().min(MAX_PREFIX_BYTES)].split(|byte| *byte == b':');
    let provider = fields.next().unwrap_or_default();
    let name = fields.nth(1).unwrap_or_default();
    format!("{}:{}", provider.escape_ascii(), name.escape_ascii())
}

#[cfg(test)]
mod tests;
