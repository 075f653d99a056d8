//! Identifies the user, and rejects invalid credentials with 401.
//!
//! Upstream: `WithAuthentication`.

use std::net::Ipv4Addr;
use std::sync::Arc;

use apimachinery::error::ApiError;
use auth::User;
use auth::identity::UNAUTHENTICATED;
use daemon::net::tls::Peer;
use http::Extensions;
use oci_distribution::use_password_as_token;
use stream_protocols::upgrade::extract_websocket_token;

use super::{Filter, HttpRequest, HttpResponse, Next, reject};
use crate::admission::plugins::node_addresses::with_source_address;
use crate::authentication::Authenticator;
use crate::authentication::revocation::Revocation;
use crate::endpoints::request_info::RequestInfo;

pub(super) struct Authentication {
    pub(super) authenticator: Arc<Authenticator>,
}

impl Filter for Authentication {
    async fn handle(&self, request: HttpRequest, next: &Next) -> HttpResponse {
        let info = RequestInfo::for_request(&request);
        let (mut parts, body) = request.into_parts();
        extract_websocket_token(&mut parts);
        if matches!(&*info, RequestInfo::Rest(rest) if rest.distribution_path().is_some()) {
            use_password_as_token(&mut parts.headers);
        }

        let result = self.authenticator.authenticate(&mut parts).await;
        let revocation = result
            .as_ref()
            .ok()
            .and_then(|user| Revocation::watch(&self.authenticator, user, &parts));
        let mut request = HttpRequest::from_parts(parts, body);
        let mut user = match result {
            Ok(user) => user,
            Err(error) => return reject(request, error).await,
        };

        let peer = request.extensions().get::<Peer>();
        if let Some(peer) = peer
            && !user.in_group(UNAUTHENTICATED)
        {
            peer.mark_authenticated();
        }

        // A caller in this process has no connection.
        if user.node().is_some() {
            let source = peer.and_then(Peer::address).map(|address| address.ip());
            user =
                Arc::new(with_source_address(&user, source.unwrap_or(Ipv4Addr::LOCALHOST.into())));
        }

        tracing::Span::current().record("user", user.name.as_str());
        request.extensions_mut().insert(user);
        let Some(revocation) = revocation else { return next.run(request).await };

        request.extensions_mut().insert(revocation.clone());
        let response = next.run(request.map(|body| revocation.guard(body))).await;
        response.map(|body| revocation.guard(body))
    }
}

/// Returns the user that a request runs as.
///
/// # Errors
///
/// Returns 401 if the request has not passed the authentication filter.
pub(crate) fn request_user(extensions: &Extensions) -> Result<Arc<User>, ApiError> {
    extensions.get::<Arc<User>>().cloned().ok_or(ApiError::Unauthorized)
}
