//! Rejects a request that the user may not make, before its body is read.
//!
//! A REST request is decided here completely. A gRPC call names its resources in the body, so
//! `grpc::authorization` decides those. This filter checks only what follows from the method.
//!
//! Upstream: `WithAuthorization`.

use std::sync::Arc;

use apimachinery::error::ApiError;
use auth::User;
use auth::identity::UNAUTHENTICATED;
use oci_distribution::DistributionPath;

use super::{Filter, HttpRequest, HttpResponse, Next, reject, request_user};
use crate::authorization::Authorizer;
use crate::authorization::rbac::Attributes;
use crate::endpoints::request_info::{GrpcMethodKind, RequestInfo, RequestTarget, RestRequestInfo};

pub(super) struct Authorization {
    pub(super) authorizer: Arc<Authorizer>,
}

impl Filter for Authorization {
    async fn handle(&self, request: HttpRequest, next: &Next) -> HttpResponse {
        let info = RequestInfo::for_request(&request);
        let user = request_user(request.extensions());
        let decision = match (user, &*info) {
            (Ok(user), RequestInfo::Rest(rest)) => self.authorize_rest(&user, rest).await,
            (Ok(user), RequestInfo::Grpc(method)) => self.authorize_grpc(&user, *method).await,
            (Err(error), _) => Err(error),
        };

        match decision {
            Ok(()) => next.run(request).await,
            Err(error) => reject(request, error).await,
        }
    }
}

impl Authorization {
    async fn authorize_rest(&self, user: &User, info: &RestRequestInfo) -> Result<(), ApiError> {
        match info.distribution_path() {
            // Registry clients send their credentials only after a 401.
            Some(_) if user.in_group(UNAUTHENTICATED) => return Err(ApiError::Unauthorized),
            Some(DistributionPath::Base | DistributionPath::Invalid) => return Ok(()),
            _ => {}
        }

        let attributes = info.attributes();
        self.authorizer.check_with_selector(user, attributes).await?;

        // A WebSocket upgrade is a GET, but read-only users must not get a shell, so `create` is
        // required too (KEP-4006).
        if let RequestTarget::Resource(path) = &info.target
            && path.streaming_subresource().is_some_and(|subresource| subresource.is_interactive())
        {
            self.authorizer.check(user, &Attributes { verb: "create", ..attributes }).await?;
        }

        Ok(())
    }

    async fn authorize_grpc(&self, user: &User, method: GrpcMethodKind) -> Result<(), ApiError> {
        let needs_discovery = match method {
            GrpcMethodKind::Discovery | GrpcMethodKind::Reflection | GrpcMethodKind::Apply => true,
            // These are expensive even if every item is denied, so they are closed to anonymous
            // users unless the cluster has opened discovery to them.
            GrpcMethodKind::Batch | GrpcMethodKind::ClientStreaming => {
                user.in_group(UNAUTHENTICATED)
            }
            GrpcMethodKind::Unary | GrpcMethodKind::ServerStreaming => false,
        };
        if !needs_discovery {
            return Ok(());
        }

        self.authorizer
            .check(user, &Attributes { verb: "get", path: "/apis", ..Attributes::default() })
            .await
    }
}
