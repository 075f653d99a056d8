//! Replaces the user with the one that the `Impersonate-*` headers name.
//!
//! Upstream: `WithImpersonation`.

use std::sync::Arc;

use apimachinery::error::ApiError;

use super::{Filter, HttpRequest, HttpResponse, Next, reject, request_user};
use crate::authentication::impersonation::impersonate;
use crate::authorization::Authorizer;
use crate::endpoints::request_info::RequestInfo;

pub(super) struct Impersonation {
    pub(super) authorizer: Arc<Authorizer>,
}

impl Filter for Impersonation {
    async fn handle(&self, mut request: HttpRequest, next: &Next) -> HttpResponse {
        match self.switch_user(&mut request).await {
            Ok(()) => next.run(request).await,
            Err(error) => reject(request, error).await,
        }
    }
}

impl Impersonation {
    async fn switch_user(&self, request: &mut HttpRequest) -> Result<(), ApiError> {
        if !request.headers().keys().any(|name| name.as_str().starts_with("impersonate-")) {
            return Ok(());
        }

        // Constrained impersonation depends on the action, which a gRPC call names only in its
        // body. Such a call therefore needs the `impersonate` verb.
        let info = RequestInfo::for_request(request);
        let action = match &*info {
            RequestInfo::Rest(rest) => Some(rest.attributes()),
            RequestInfo::Grpc(_) => None,
        };

        let caller = request_user(request.extensions())?;
        let headers = request.headers();
        let user = Box::pin(impersonate(caller, headers, &self.authorizer, action)).await?;
        tracing::Span::current().record("impersonated_user", user.name.as_str());
        if let Some(context) = crate::audit::current() {
            context.set_impersonated_user(user.clone());
        }
        request.extensions_mut().insert(user);

        Ok(())
    }
}
