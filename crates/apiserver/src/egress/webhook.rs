//! The HTTP client shared by admission webhooks and CRD conversion webhooks.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::net::http_client::HttpEndpoint;
use daemon::net::tls::ClientTls;

use crate::egress::node_dialer::NodeDialer;
use crate::egress::service_resolver;

/// Why a webhook call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WebhookError {
    #[error(transparent)]
    CaBundleNotBase64(#[from] base64::DecodeError),
    #[error(transparent)]
    CaBundleNotUtf8(#[from] std::string::FromUtf8Error),
    #[error("Post \"{url}\": {error}")]
    ServiceUnresolved { url: String, error: Box<ApiError> },
    #[error("{0:#}")]
    Transport(anyhow::Error),
    /// The webhook returned an HTTP error with this `Status` message.
    #[error("{0}")]
    Failure(String),
    #[error("the webhook returned HTTP status {0}")]
    HttpStatus(http::StatusCode),
    #[error("webhook response was absent")]
    ResponseAbsent,
    #[error("expected response.uid={expected:?}, got {found:?}")]
    UidMismatch { expected: String, found: String },
}

/// Posts `review` to the webhook that a `clientConfig` names, and returns the review's `response`.
/// `query` is appended to the URL.
///
/// # Errors
///
/// Fails on a connection error, a timeout or an invalid response.
pub(crate) async fn post_review(
    dialer: &Arc<NodeDialer>,
    client_config: &Value,
    query: &str,
    review: &Value,
    timeout: Duration,
) -> Result<Value, WebhookError> {
    let tls = ClientTls { ca: decode_ca_bundle(client_config)?, identity: None, server_name: None };
    let service = &client_config["service"];
    let mut url = client_config["url"].text().to_owned();
    let mut backend = None;

    if !service.is_null() {
        let namespace = service["namespace"].text();
        let name = service["name"].text();
        let port = service["port"].as_int().unwrap_or(443);
        let path = service["path"].text().trim_start_matches('/');
        url = format!("https://{name}.{namespace}.svc:{port}/{path}");

        let actual = service_resolver::resolve_service(dialer, namespace, name, port);
        backend = Some(actual.map_err(|error| WebhookError::ServiceUnresolved {
            url: format!("{url}{query}"),
            error: Box::new(error),
        })?);
    }

    let url = without_empty_segments(&url) + query;
    let endpoint = HttpEndpoint {
        url: &url,
        dialer: backend.as_ref().map(|backend| &backend.dialer),
        tls: Some(&tls),
        insecure_skip_verify: false,
    };

    // Box this large, rarely used future, so that it does not enlarge that of every request.
    let reply = Box::pin(endpoint.post(review.to_bytes(), timeout)).await;
    let (status, body) = reply.map_err(WebhookError::Transport)?;
    let mut reply = match apimachinery::codec::json::parse(&body) {
        Ok(reply) if status.is_success() => reply,
        Ok(reply) if !reply["message"].text().is_empty() => {
            return Err(WebhookError::Failure(reply["message"].text().to_owned()));
        }
        _ => return Err(WebhookError::HttpStatus(status)),
    };

    let response = reply.remove("response").filter(|response| response.as_object().is_some());
    let response = response.ok_or(WebhookError::ResponseAbsent)?;
    let expected = review["request"]["uid"].text();
    let actual = response["uid"].text();

    // A `v1beta1` webhook may omit the UID.
    if actual != expected && (review["apiVersion"].text().ends_with("/v1") || !actual.is_empty()) {
        return Err(WebhookError::UidMismatch {
            expected: expected.to_owned(),
            found: actual.to_owned(),
        });
    }

    Ok(response)
}

/// Cleans the path as client-go does. envtest's URLs have two slashes before it, to which a Go
/// server would respond with a redirect.
fn without_empty_segments(url: &str) -> String {
    let segments: Vec<_> = url.split('/').filter(|segment| !segment.is_empty()).collect();
    segments.join("/").replacen(":/", "://", 1)
}

/// Decodes `caBundle` to PEM. Returns an empty string if it is unset.
///
/// # Errors
///
/// Fails if it is not base64-encoded UTF-8.
pub(crate) fn decode_ca_bundle(config: &Value) -> Result<String, WebhookError> {
    let bytes = STANDARD.decode(config["caBundle"].text())?;
    Ok(String::from_utf8(bytes)?)
}

/// Returns the newest review version that the webhook supports.
pub(crate) fn review_version(supported: &Value) -> &'static str {
    if supported.items().iter().any(|version| version.text() == "v1") { "v1" } else { "v1beta1" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_loses_repeated_and_trailing_slashes() {
        assert_eq!(without_empty_segments("https://[::1]:8443//a//b/"), "https://[::1]:8443/a/b");
        assert_eq!(without_empty_segments("https://hook.example"), "https://hook.example");
    }
}
