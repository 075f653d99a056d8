//! Authenticates bearer tokens by posting a TokenReview to a webhook.
//!
//! Upstream: `k8s.io/apiserver/plugin/pkg/authenticator/token/webhook`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#webhook-token-authentication>.

use std::time::Duration;

use auth::User;
use daemon::Clock;
use k8s_openapi::api::authentication::v1::TokenReviewStatus;
use serde_json::json;

use crate::config::{TokenReviewVersion, TokenWebhookConfig};
use crate::egress::kubeconfig_webhook::KubeconfigWebhook;
use crate::egress::review_client::{ReviewClient, ReviewError};

/// Timeout of one review, as upstream's default.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Why the webhook did not authenticate a token.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenWebhookError {
    /// The webhook rejected the token with this message, which may be empty.
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Failed(#[from] ReviewError),
}

/// The webhook's answer for a valid token.
#[derive(Debug)]
pub(super) struct ReviewedToken {
    pub(super) user: User,
    /// Empty if the webhook ignores audiences, which means those of the API server.
    pub(super) audiences: Vec<String>,
}

/// A token webhook with its cache.
#[derive(Debug)]
pub(crate) struct TokenWebhook {
    client: ReviewClient<TokenReviewStatus>,
    api_version: String,
    cache_ttl: Duration,
}

impl TokenWebhook {
    /// Reads the webhook's kubeconfig. Returns `None` if none is configured.
    ///
    /// # Errors
    ///
    /// Fails if the file is invalid.
    pub(crate) fn load(config: &TokenWebhookConfig, clock: Clock) -> anyhow::Result<Option<Self>> {
        let TokenWebhookConfig { config_file, version, cache_ttl_s } = config;
        let Some(config_file) = config_file else { return Ok(None) };

        let version = match version {
            TokenReviewVersion::V1 => "v1",
            TokenReviewVersion::V1beta1 => "v1beta1",
        };
        let setting = "authentication.token_webhook.config_file";
        let webhook = KubeconfigWebhook::load(setting, config_file)?;

        Ok(Some(Self {
            client: ReviewClient::new(webhook, TIMEOUT, clock),
            api_version: format!("authentication.k8s.io/{version}"),
            cache_ttl: Duration::from_secs(*cache_ttl_s),
        }))
    }

    /// Asks the webhook whether `token` is valid for one of `audiences`.
    pub(super) async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<ReviewedToken, TokenWebhookError> {
        let review = json!({
            "apiVersion": self.api_version, "kind": "TokenReview",
            "spec": {"token": token, "audiences": audiences},
        });
        let status = self.client.review(&review, |_| self.cache_ttl).await;
        let status = status.inspect_err(|error| tracing::warn!(%error, "token webhook failed"))?;

        let info = status.user.unwrap_or_default();
        let name = info.username.unwrap_or_default();
        if status.authenticated != Some(true) || name.is_empty() {
            return Err(TokenWebhookError::Rejected(status.error.unwrap_or_default()));
        }

        let user = User {
            name,
            uid: info.uid.unwrap_or_default(),
            groups: info.groups.unwrap_or_default(),
            extra: info.extra.unwrap_or_default(),
        };
        Ok(ReviewedToken { user, audiences: status.audiences.unwrap_or_default() })
    }
}
