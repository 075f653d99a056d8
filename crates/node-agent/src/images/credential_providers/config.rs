//! The kubelet's `CredentialProviderConfig`.

use std::path::{Path, PathBuf};

use config_file::{ConfigFile, ConfigFileError};
use jiff::SignedDuration;
use serde::{Deserialize, Deserializer};

/// The only version of the protocol between the agent and a provider.
pub(super) const PROTOCOL_VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Document {
    api_version: String,
    kind: String,
    providers: Vec<ProviderConfig>,
}

/// One provider. Upstream: `CredentialProvider`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ProviderConfig {
    pub(super) name: String,
    #[serde(skip)]
    pub(super) binary: PathBuf,
    pub(super) match_images: Vec<String>,
    pub(super) default_cache_duration: GoDuration,
    api_version: String,
    #[serde(default)]
    pub(super) args: Vec<String>,
    #[serde(default)]
    pub(super) env: Vec<Variable>,
    pub(super) token_attributes: Option<TokenAttributes>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) value: String,
}

/// Has the provider get a token of the pod's ServiceAccount (KEP-4412).
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct TokenAttributes {
    pub(super) service_account_token_audience: String,
    pub(super) cache_type: TokenCacheType,
    pub(super) require_service_account: bool,
    #[serde(default)]
    pub(super) required_service_account_annotation_keys: Vec<String>,
    #[serde(default)]
    pub(super) optional_service_account_annotation_keys: Vec<String>,
}

/// Who may use the credentials that a token has obtained.
#[derive(Deserialize, Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenCacheType {
    /// The pod to which the token is bound.
    Token,
    /// All pods of its ServiceAccount.
    ServiceAccount,
}

/// A duration such as `12h`.
#[derive(Clone, Copy)]
pub(super) struct GoDuration(pub(super) SignedDuration);

impl<'de> Deserialize<'de> for GoDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let duration = apimachinery::time::parse_duration(&String::deserialize(deserializer)?);
        duration
            .map(Self)
            .ok_or_else(|| serde::de::Error::custom("expected a duration such as 12h"))
    }
}

impl ProviderConfig {
    /// Parses the providers of `file`, and checks that their binaries are in `bin_dir`.
    pub(crate) fn load(file: &ConfigFile, bin_dir: &Path) -> Result<Vec<Self>, ConfigFileError> {
        let Document { api_version, kind, mut providers } = file.parse()?;
        if api_version != "kubelet.config.k8s.io/v1" || kind != "CredentialProviderConfig" {
            return Err(file
                .invalid("kind", "must be CredentialProviderConfig of kubelet.config.k8s.io/v1"));
        }

        for (index, provider) in providers.iter_mut().enumerate() {
            let invalid = |field: &str, reason: &str| {
                Err(file.invalid(&format!("providers[{index}].{field}"), reason))
            };
            provider.binary = bin_dir.join(&provider.name);

            if provider.name.contains('/') || !provider.binary.is_file() {
                return invalid("name", &format!("must name a binary in {}", bin_dir.display()));
            }
            if provider.api_version != PROTOCOL_VERSION {
                return invalid("apiVersion", &format!("must be {PROTOCOL_VERSION}"));
            }
            if provider.match_images.is_empty() {
                return invalid("matchImages", "must have at least one pattern");
            }
        }
        Ok(providers)
    }
}
