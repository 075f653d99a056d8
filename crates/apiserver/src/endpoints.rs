//! The network endpoints of the API server: Kubernetes REST and Ironclad gRPC, behind one filter
//! chain.
//!
//! Upstream: `k8s.io/apiserver/pkg/endpoints`.

use std::sync::Arc;

use tonic::service::Routes;
use tower::ServiceExt as _;

pub(crate) mod aggregator;
mod audit_details;
pub(crate) mod discovery;
pub(crate) mod encryption;
pub(crate) mod filters;
pub(crate) mod grpc;
pub(crate) mod health;
pub(crate) mod request_info;
pub(crate) mod rest;
pub(crate) mod streaming;

use filters::{FilterChain, Handler, HttpRequest};
use request_info::RequestInfo;
use rest::RestHandler;

/// Builds the service that runs the filters, and then passes each request to its front end.
pub(crate) fn handler(filters: FilterChain, rest: RestHandler, grpc: Routes) -> Handler {
    let rest = Arc::new(rest);
    let grpc = Arc::new(grpc);

    let dispatch = tower::service_fn(move |request: HttpRequest| {
        let rest = rest.clone();
        let grpc = grpc.clone();

        async move {
            match &*RequestInfo::for_request(&request) {
                RequestInfo::Rest(info) => Ok(rest.serve(request, info).await),
                RequestInfo::Grpc(_) => Routes::clone(&grpc).oneshot(request).await,
            }
        }
    });
    filters.wrap(Handler::new(dispatch))
}
