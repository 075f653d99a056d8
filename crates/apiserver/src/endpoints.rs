//! The network endpoints of the API server: Kubernetes REST, Ironclad gRPC and the OCI
//! distribution API, behind one filter chain.
//!
//! The front ends depend on the filters, and both on `message`, `query`, `negotiation`, `errors` and
//! `request_info`. Nothing depends on a front end.
//!
//! Upstream: `k8s.io/apiserver/pkg/endpoints`.

use std::sync::Arc;

use tonic::service::Routes;
use tower::ServiceExt as _;

pub(crate) mod aggregator;
mod audit_details;
pub(crate) mod discovery;
pub(crate) mod encryption;
mod errors;
pub(crate) mod filters;
pub(crate) mod grpc;
pub(crate) mod health;
mod message;
pub(crate) mod negotiation;
pub(crate) mod node_tunnel;
pub(crate) mod query;
pub(crate) mod request_info;
pub(crate) mod rest;
pub(crate) mod streaming;

use crate::image_registry::ImageRegistry;
use filters::{FilterChain, Handler};
use message::HttpRequest;
use request_info::{RequestInfo, RequestTarget, RestRequestInfo};
use rest::RestHandler;

/// Builds the service that runs the filters, and then passes each request to its front end.
pub(crate) fn handler(
    filters: FilterChain,
    rest: RestHandler,
    images: Arc<ImageRegistry>,
    grpc: Routes,
) -> Handler {
    let rest = Arc::new(rest);
    let grpc = Arc::new(grpc);

    let dispatch = tower::service_fn(move |request: HttpRequest| {
        let rest = rest.clone();
        let grpc = grpc.clone();
        let images = images.clone();

        async move {
            match &*RequestInfo::for_request(&request) {
                RequestInfo::Rest(RestRequestInfo {
                    target: RequestTarget::Distribution(path),
                    ..
                }) => {
                    let (parts, mut body) = request.into_parts();
                    let response = oci_distribution::serve(&*images, path, &parts, &mut body).await;
                    message::drain(&parts.headers, body).await;
                    Ok(response)
                }
                RequestInfo::Rest(info) => Ok(rest.serve(request, info).await),
                RequestInfo::Grpc(_) => Routes::clone(&grpc).oneshot(request).await,
            }
        }
    });
    filters.wrap(Handler::new(dispatch))
}
