//! Image credential providers (KEP-2133): binaries that get short-lived registry logins, such as those of Amazon ECR.
//!
//! Upstream: `pkg/credentialprovider/plugin`.

pub(crate) mod config;

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use client::{Client, Key, Subresource};
use daemon::Clock;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use oci::credentials::{RegistryCredentials, credentials_from_logins, image_matches};
use oci::reference::{normalize_reference, repository_of};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::sync::Mutex;

use crate::pod::{namespace, uid};
use crate::token_request::pod_token_request;
use config::{GoDuration, PROTOCOL_VERSION, ProviderConfig, TokenAttributes, TokenCacheType};

/// How long a provider may run, as upstream.
const EXEC_TIMEOUT: Duration = Duration::from_secs(60);
const TOKEN_SECONDS: i64 = 600;

/// Why a provider has given no credentials. Tenants see it, so it has none of the provider's output.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProviderError {
    #[error("cannot run it: {0}")]
    Spawn(#[from] std::io::Error),
    #[error("it has not finished within a minute")]
    Timeout,
    #[error("it has failed with {0}. The node agent's log has its message")]
    Failed(std::process::ExitStatus),
    #[error("its output is no CredentialProviderResponse of {PROTOCOL_VERSION}")]
    InvalidResponse,
    #[error("cannot get a token of the pod's ServiceAccount: {0}")]
    Token(#[from] client::Error),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProviderResponse {
    api_version: String,
    cache_key_type: CacheKeyType,
    cache_duration: Option<GoDuration>,
    #[serde(default)]
    auth: Value,
}

/// The images for which a response holds.
#[derive(Deserialize, Clone, Copy)]
enum CacheKeyType {
    Image,
    Registry,
    Global,
}

impl CacheKeyType {
    fn scope_of(self, repository: &str) -> &str {
        match self {
            Self::Image => repository,
            Self::Registry => repository.split('/').next().unwrap_or_default(),
            Self::Global => "",
        }
    }
}

struct CachedLogins {
    logins: Value,
    /// On the monotonic clock.
    expires_at: Duration,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CacheKey {
    scope: String,
    /// `None` for logins that belong to the node.
    workload: Option<Workload>,
}

/// On whose behalf a provider with token attributes is asked.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Workload {
    /// That of the pod or of its ServiceAccount.
    uid: String,
    annotations: BTreeMap<String, String>,
}

/// One provider and the logins that it has returned.
pub(crate) struct CredentialProvider {
    config: ProviderConfig,
    client: Client,
    clock: Clock,
    /// It is locked while the provider runs, so that pods that start together ask it once.
    cache: Mutex<BTreeMap<CacheKey, CachedLogins>>,
}

impl CredentialProvider {
    pub(crate) fn new(config: ProviderConfig, client: Client, clock: Clock) -> Self {
        Self { config, client, clock, cache: Mutex::default() }
    }

    pub(crate) fn name(&self) -> &str {
        &self.config.name
    }

    /// Returns the credentials for an image of `pod`. There are none unless the provider is configured for both.
    pub(crate) async fn credentials(
        &self,
        pod: &Pod,
        image: &str,
    ) -> Result<Vec<RegistryCredentials>, ProviderError> {
        if !self.config.match_images.iter().any(|pattern| image_matches(pattern, image)) {
            return Ok(Vec::new());
        }

        let mut workload = None;
        if let Some(attributes) = &self.config.token_attributes {
            workload = self.workload_of(pod, attributes).await?;
            if workload.is_none() && attributes.require_service_account {
                return Ok(Vec::new());
            }
        }

        let reference = normalize_reference(image);
        let repository = repository_of(&reference);
        let key = |type_: CacheKeyType| CacheKey {
            scope: type_.scope_of(repository).to_owned(),
            workload: workload.clone(),
        };

        let mut cache = self.cache.lock().await;
        cache.retain(|_, entry| entry.expires_at > self.clock.monotonic());
        let types = [CacheKeyType::Image, CacheKeyType::Registry, CacheKeyType::Global];
        if let Some(entry) = types.into_iter().find_map(|type_| cache.get(&key(type_))) {
            return Ok(credentials_from_logins(image, entry.logins.clone()));
        }

        let mut request = json!({"apiVersion": PROTOCOL_VERSION, "kind": "CredentialProviderRequest", "image": repository});
        if let (Some(workload), Some(attributes)) = (&workload, &self.config.token_attributes) {
            request["serviceAccountToken"] = json!(self.request_token(pod, attributes).await?);
            request["serviceAccountAnnotations"] = json!(workload.annotations);
        }
        let response = tokio::time::timeout(EXEC_TIMEOUT, self.run(&request))
            .await
            .or(Err(ProviderError::Timeout))??;

        let GoDuration(lifetime) =
            response.cache_duration.unwrap_or(self.config.default_cache_duration);
        let expires_at = self.clock.monotonic() + Duration::try_from(lifetime).unwrap_or_default();
        cache.insert(
            key(response.cache_key_type),
            CachedLogins { logins: response.auth.clone(), expires_at },
        );
        Ok(credentials_from_logins(image, response.auth))
    }

    /// Returns `None` if the pod has no ServiceAccount, or that lacks a required annotation.
    async fn workload_of(
        &self,
        pod: &Pod,
        attributes: &TokenAttributes,
    ) -> Result<Option<Workload>, client::Error> {
        let Some(name) = service_account_name(pod) else { return Ok(None) };
        let account = self.client.get::<ServiceAccount>(namespace(pod), name).await?.metadata;

        let required = &attributes.required_service_account_annotation_keys;
        let optional = &attributes.optional_service_account_annotation_keys;
        let mut annotations = account.annotations.unwrap_or_default();
        annotations.retain(|key, _| required.contains(key) || optional.contains(key));
        if !required.iter().all(|key| annotations.contains_key(key)) {
            return Ok(None);
        }

        let uid = match attributes.cache_type {
            TokenCacheType::Token => uid(pod).to_owned(),
            TokenCacheType::ServiceAccount => account.uid.unwrap_or_default(),
        };
        Ok(Some(Workload { uid, annotations }))
    }

    async fn request_token(
        &self,
        pod: &Pod,
        attributes: &TokenAttributes,
    ) -> Result<Option<String>, client::Error> {
        let request =
            pod_token_request(pod, Some(&attributes.service_account_token_audience), TOKEN_SECONDS);
        let key = Key::new(namespace(pod), service_account_name(pod).unwrap_or_default());
        let reply = self
            .client
            .post::<ServiceAccount, _, TokenRequest>(&key, Subresource::Token, &request)
            .await?;
        Ok(reply.status.and_then(|status| status.token))
    }

    async fn run(&self, request: &Value) -> Result<ProviderResponse, ProviderError> {
        let mut command = Command::new(&self.config.binary);
        command
            .args(&self.config.args)
            .envs(self.config.env.iter().map(|variable| (&variable.name, &variable.value)));
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;

        if let Some(mut stdin) = child.stdin.take() {
            let _need_not_read_it = stdin.write_all(request.to_string().as_bytes()).await;
        }
        let output = child.wait_with_output().await?;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr);
            tracing::warn!(provider = self.name(), message = %message.trim(), "image credential provider failed");
            return Err(ProviderError::Failed(output.status));
        }

        let response = serde_json::from_slice::<ProviderResponse>(&output.stdout).ok();
        response
            .filter(|response| response.api_version == PROTOCOL_VERSION)
            .ok_or(ProviderError::InvalidResponse)
    }
}

fn service_account_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.service_account_name.as_deref().filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use config_file::ConfigFile;

    use super::*;

    /// Returns a provider that is the shell with this script.
    fn provider(script: &str) -> CredentialProvider {
        let text = json!({"apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig", "providers": [{
            "name": "sh", "args": ["-c", script], "apiVersion": PROTOCOL_VERSION,
            "matchImages": ["*.example.com"], "defaultCacheDuration": "1h",
        }]});
        let file = ConfigFile::from_text("setting", "file", text.to_string());
        let config = ProviderConfig::load(&file, "/bin".as_ref()).unwrap().remove(0);

        let unused_server = daemon::net::channel::connect("http://127.0.0.1:1", None).unwrap();
        CredentialProvider::new(config, Client::new(unused_server, "test"), Clock::system())
    }

    /// Each run returns another password.
    fn responding(fields: &str) -> CredentialProvider {
        let login = r#""auth": {"*.example.com": {"username": "u", "password": "'$$'"}}"#;
        provider(&format!(r#"echo '{{"apiVersion": "{PROTOCOL_VERSION}", {fields}, {login}}}'"#))
    }

    #[tokio::test]
    async fn login_is_reused_within_its_scope_and_lifetime() {
        let images =
            ["a.example.com/x:1", "a.example.com/x:2", "a.example.com/y", "b.example.com/x"];
        for (fields, runs) in [
            (r#""cacheKeyType": "Image""#, 3),
            (r#""cacheKeyType": "Registry""#, 2),
            (r#""cacheKeyType": "Global""#, 1),
            (r#""cacheKeyType": "Global", "cacheDuration": "0s""#, 4),
        ] {
            let provider = responding(fields);
            let mut passwords = Vec::new();
            for image in images {
                passwords.push(
                    provider.credentials(&Pod::default(), image).await.unwrap().remove(0).password,
                );
            }

            passwords.dedup();
            assert_eq!(passwords.len(), runs, "{fields}");
            assert_eq!(provider.credentials(&Pod::default(), "example.org/x").await.unwrap(), []);
        }
    }

    #[tokio::test]
    async fn error_has_none_of_the_providers_output() {
        for script in ["echo secret >&2; exit 1", "echo secret"] {
            let error =
                provider(script).credentials(&Pod::default(), "a.example.com/x").await.unwrap_err();
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }
}
