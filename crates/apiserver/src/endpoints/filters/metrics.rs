//! Records the count and latency of REST requests for resources.
//!
//! A gRPC call names its resources in the body, so `grpc::authorization` records each of its items
//! instead.
//!
//! Upstream: `k8s.io/apiserver/pkg/endpoints/metrics`.

use std::sync::Arc;

use daemon::Clock;

use super::{Filter, HttpRequest, HttpResponse, Next};
use crate::endpoints::request_info::{RequestInfo, RequestTarget};
use crate::metrics::Metrics;
use crate::storage::Storage;

pub(super) struct RequestMetrics {
    pub(super) metrics: Metrics,
    pub(super) storage: Arc<Storage>,
    pub(super) clock: Clock,
}

impl Filter for RequestMetrics {
    async fn handle(&self, request: HttpRequest, next: &Next) -> HttpResponse {
        let info = RequestInfo::for_request(&request);
        let started = self.clock.monotonic();
        let response = next.run(request).await;

        // Only resources in the catalog become label values, which bounds their cardinality.
        if let RequestInfo::Rest(rest) = &*info
            && let RequestTarget::Resource(path) = &rest.target
            && let Some(resource) =
                self.storage.find_resource(&path.group, &path.version, &path.resource)
        {
            let latency = self.clock.monotonic().saturating_sub(started);
            let code = response.status().as_u16();
            self.metrics.observe_request(&resource, &rest.attributes(), code, latency);
        }

        response
    }
}
