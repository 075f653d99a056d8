//! A client for webhooks that are configured with a kubeconfig file: those for authentication,
//! authorization and audit.
//!
//! Upstream: `GenericWebhook` in `k8s.io/apiserver/pkg/util/webhook`.

use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use config_file::{ConfigFile, ConfigFileError, null_as_default};
use daemon::net::http_client::{HttpEndpoint, ServerVerification, client_tls_config};
use daemon::net::tls::{ClientIdentity, ClientTls};
use http::{Method, StatusCode};
use serde::Deserialize;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WebhookCallError {
    #[error("{0:#}")]
    Transport(anyhow::Error),
    #[error("the webhook returned HTTP status {0}")]
    Status(StatusCode),
}

impl WebhookCallError {
    /// Returns whether the same call might succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Transport(_) => true,
            Self::Status(status) => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
        }
    }
}

/// The URL of a webhook and the credentials for it.
#[derive(Clone)]
pub(crate) struct KubeconfigWebhook {
    url: String,
    tls: ClientTls,
    insecure_skip_verify: bool,
    /// The value of the `Authorization` header.
    authorization: Option<String>,
}

impl std::fmt::Debug for KubeconfigWebhook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KubeconfigWebhook")
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Kubeconfig {
    #[serde(deserialize_with = "null_as_default")]
    clusters: Vec<NamedEntry>,
    #[serde(deserialize_with = "null_as_default")]
    users: Vec<NamedEntry>,
    #[serde(deserialize_with = "null_as_default")]
    contexts: Vec<NamedEntry>,
    current_context: String,
}

/// An item of `clusters`, `users` or `contexts`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct NamedEntry {
    name: String,
    cluster: Cluster,
    user: Credentials,
    context: KubeContext,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Cluster {
    server: String,
    tls_server_name: Option<String>,
    insecure_skip_tls_verify: bool,
    certificate_authority: String,
    certificate_authority_data: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Credentials {
    client_certificate: String,
    client_certificate_data: String,
    client_key: String,
    client_key_data: String,
    token: String,
    #[serde(rename = "tokenFile")]
    token_file: String,
    username: String,
    password: String,
    exec: Option<serde::de::IgnoredAny>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct KubeContext {
    cluster: String,
    user: String,
}

impl KubeconfigWebhook {
    /// Reads the current context of the kubeconfig at `path`, which `setting` names.
    ///
    /// # Errors
    ///
    /// Fails if the file, or one that it refers to, is unreadable or invalid.
    pub(crate) fn load(setting: &'static str, path: &Path) -> Result<Self, ConfigFileError> {
        Self::from_file(&ConfigFile::read(setting, path)?)
    }

    /// Like [`Self::load`], for a file that has been read.
    pub(crate) fn from_file(file: &ConfigFile) -> Result<Self, ConfigFileError> {
        let config: Kubeconfig = file.parse()?;
        let position = |entries: &[NamedEntry], name: &str| {
            entries.iter().position(|entry| entry.name == name)
        };

        // As in client-go, entries without names need no context.
        let context = position(&config.contexts, &config.current_context)
            .map(|index| config.contexts[index].context.clone())
            .unwrap_or_default();
        let cluster_index = position(&config.clusters, &context.cluster).ok_or_else(|| {
            file.invalid("current-context", "must name a context whose cluster is in this file")
        })?;

        let cluster = &config.clusters[cluster_index].cluster;
        let field = format!("clusters[{cluster_index}].cluster");
        let url = cluster.server.parse::<http::Uri>().unwrap_or_default();
        if !matches!(url.scheme_str(), Some("https" | "http")) {
            return Err(file.invalid(&format!("{field}.server"), "must be an https or http URL"));
        }

        let ca = read_value(
            file,
            &format!("{field}.certificate-authority"),
            &cluster.certificate_authority,
            &cluster.certificate_authority_data,
        )?;
        let mut webhook = Self {
            url: cluster.server.clone(),
            tls: ClientTls { ca, identity: None, server_name: cluster.tls_server_name.clone() },
            insecure_skip_verify: cluster.insecure_skip_tls_verify,
            authorization: None,
        };
        webhook.check_tls(file, &field)?;

        match position(&config.users, &context.user) {
            Some(index) => {
                let field = format!("users[{index}].user");
                webhook.set_credentials(file, &field, &config.users[index].user)?;
                webhook.check_tls(file, &field)?;
            }
            None if context.user.is_empty() => {}
            None => return Err(file.invalid("users", format!("has no user {:?}", context.user))),
        }

        Ok(webhook)
    }

    fn set_credentials(
        &mut self,
        file: &ConfigFile,
        field: &str,
        user: &Credentials,
    ) -> Result<(), ConfigFileError> {
        if user.exec.is_some() {
            let reason = "credential plugins are not supported; use a certificate or a token";
            return Err(file.invalid(&format!("{field}.exec"), reason));
        }

        let read = |name, path, data| read_value(file, &format!("{field}.{name}"), path, data);
        let cert =
            read("client-certificate", &user.client_certificate, &user.client_certificate_data)?;
        let key = read("client-key", &user.client_key, &user.client_key_data)?;
        self.tls.identity = (!cert.is_empty()).then_some(ClientIdentity { cert, key });

        let token = read("tokenFile", &user.token_file, "")?;
        let token = if token.is_empty() { user.token.as_str() } else { token.trim() };
        if !token.is_empty() {
            self.authorization = Some(format!("Bearer {token}"));
        } else if !user.username.is_empty() {
            let pair = BASE64_STANDARD.encode(format!("{}:{}", user.username, user.password));
            self.authorization = Some(format!("Basic {pair}"));
        }

        Ok(())
    }

    fn check_tls(&self, file: &ConfigFile, field: &str) -> Result<(), ConfigFileError> {
        // A host without system CAs can still use a plain HTTP webhook.
        let verification = match self.tls.ca.is_empty() {
            true => ServerVerification::InsecureSkip,
            false if self.tls.ca.contains("BEGIN CERTIFICATE") => ServerVerification::Verify,
            false => return Err(file.invalid(field, "the CA is not a PEM certificate")),
        };

        let config = client_tls_config(&self.tls, verification);
        config.map(drop).map_err(|error| file.invalid(field, format!("{error:#}")))
    }

    /// Posts JSON and returns the response body.
    ///
    /// # Errors
    ///
    /// Fails on a connection error, after `timeout`, and for a status other than 2xx.
    pub(crate) async fn post(
        &self,
        json: Vec<u8>,
        timeout: Duration,
    ) -> Result<Bytes, WebhookCallError> {
        let endpoint = HttpEndpoint {
            url: &self.url,
            dialer: None,
            tls: Some(&self.tls),
            insecure_skip_verify: self.insecure_skip_verify,
        };
        let header = self.authorization.as_deref().map(|value| ("authorization", value));

        // Box this large future, so that it does not enlarge that of every request.
        let call = Box::pin(endpoint.request(Method::POST, header.as_slice(), json, timeout));
        let (status, body) = call.await.map_err(WebhookCallError::Transport)?;

        if status.is_success() { Ok(body) } else { Err(WebhookCallError::Status(status)) }
    }
}

/// Returns a value that is given either as base64 `data` or as the `path` of a file. Returns an
/// empty string if both are empty.
fn read_value(
    file: &ConfigFile,
    field: &str,
    path: &str,
    data: &str,
) -> Result<String, ConfigFileError> {
    if !data.is_empty() {
        let text = BASE64_STANDARD.decode(data).ok().and_then(|b| String::from_utf8(b).ok());
        return text.ok_or_else(|| file.invalid(&format!("{field}-data"), "must be base64 text"));
    }
    if path.is_empty() {
        return Ok(String::new());
    }

    let path = file.resolve(path);
    std::fs::read_to_string(&path)
        .map_err(|error| file.invalid(field, format!("cannot read {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBECONFIG: &str = "\
current-context: hook
contexts:
- {name: hook, context: {cluster: b, user: me}}
clusters:
- {name: a, cluster: {server: 'https://a'}}
- name: b
  cluster:
    server: http://b/audit
users:
- name: me
  user:
    token: secret
";

    fn load(text: &str) -> Result<KubeconfigWebhook, String> {
        let file = ConfigFile::from_text("x", "hook.yaml", text);
        KubeconfigWebhook::from_file(&file).map_err(|error| error.to_string())
    }

    #[test]
    fn current_context_selects_the_server_and_the_token() {
        let webhook = load(KUBECONFIG).unwrap();
        assert_eq!(webhook.url, "http://b/audit");
        assert_eq!(webhook.authorization.as_deref(), Some("Bearer secret"));
    }

    #[test]
    fn invalid_kubeconfig_is_reported_with_its_line() {
        for (from, to, expected) in [
            ("context: hook", "context: other", "hook.yaml:1: current-context"),
            ("http://b/audit", "b", "hook.yaml:8: clusters[1].cluster.server"),
            ("token: secret", "exec: {command: x}", "hook.yaml:12: users[0].user.exec"),
            ("token: secret", "tokenFile: absent", "hook.yaml:12: users[0].user.tokenFile"),
        ] {
            let message = load(&KUBECONFIG.replace(from, to)).unwrap_err();
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
