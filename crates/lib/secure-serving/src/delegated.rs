//! Authenticates and authorizes a component's HTTP clients by asking the API server.
//!
//! Upstream: `DelegatingAuthenticationOptions` and `DelegatingAuthorizationOptions` in
//! `k8s.io/apiserver/pkg/server/options`.

use auth::User;
use client::Client;
use daemon::net::tls::Peer;
use http::header;
use http::request::Parts;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{SubjectAccessReview, SubjectAccessReviewSpec};

/// The outcome of authenticating a request.
#[derive(Debug)]
pub enum Authentication {
    /// The request has a valid client certificate or bearer token.
    User(User),
    /// The request has no credentials.
    Anonymous,
    /// The API server does not accept the request's bearer token.
    InvalidToken,
}

/// Identifies the client by its certificate, or else by its bearer token with a TokenReview.
///
/// # Errors
/// If the TokenReview cannot be created.
pub async fn authenticate(
    client: &Client,
    request: &Parts,
) -> Result<Authentication, client::Error> {
    let certificate = request.extensions.get::<Peer>().and_then(Peer::certificate);
    if let Some(user) = certificate.and_then(|leaf| User::from_certificate(leaf)) {
        return Ok(Authentication::User(user));
    }
    let Some(token) = bearer_token(request) else { return Ok(Authentication::Anonymous) };

    let spec = TokenReviewSpec { token: token.to_owned(), audiences: None };
    let review = client.create(&TokenReview { spec, ..Default::default() }).await?;
    let status = review.status.filter(|status| status.authenticated == Some(true));

    Ok(match status.and_then(|status| status.user) {
        None => Authentication::InvalidToken,
        Some(user) => Authentication::User(User {
            name: user.username.unwrap_or_default(),
            uid: user.uid.unwrap_or_default(),
            groups: user.groups.unwrap_or_default(),
            extra: user.extra.unwrap_or_default(),
        }),
    })
}

fn bearer_token(request: &Parts) -> Option<&str> {
    let (scheme, token) =
        request.headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    Some(token.trim()).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

/// Returns whether a SubjectAccessReview allows `user` the action in the attributes of `action`.
///
/// # Errors
/// If the SubjectAccessReview cannot be created.
pub async fn is_allowed(
    client: &Client,
    user: &User,
    action: SubjectAccessReviewSpec,
) -> Result<bool, client::Error> {
    let spec = SubjectAccessReviewSpec {
        user: Some(user.name.clone()),
        uid: Some(user.uid.clone()),
        groups: Some(user.groups.clone()),
        extra: Some(user.extra.clone()),
        ..action
    };

    let review = client.create(&SubjectAccessReview { spec, ..Default::default() }).await?;
    Ok(review.status.is_some_and(|status| status.allowed))
}
