//! The request for a pod's ServiceAccount token, which volumes and image credential providers send.

use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::Pod;

/// Returns the request for a token that is bound to `pod`. Without an audience, it is for the API server.
pub(crate) fn pod_token_request(pod: &Pod, audience: Option<&str>, seconds: i64) -> TokenRequest {
    let spec = TokenRequestSpec {
        attestations: None,
        audiences: Some(audience.into_iter().map(str::to_owned).collect()),
        expiration_seconds: Some(seconds),
        bound_object_ref: Some(BoundObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
        }),
    };
    TokenRequest { spec: Some(spec), ..TokenRequest::default() }
}
