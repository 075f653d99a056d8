//! Records the count and latency of REST requests for resources, and the terminations and client
//! certificates of all requests.
//!
//! A gRPC call names its resources in the body, so `grpc::authorization` records each of its items
//! instead.
//!
//! Upstream: `k8s.io/apiserver/pkg/endpoints/metrics`.

use std::sync::Arc;

use daemon::Clock;
use daemon::net::tls::Peer;

use super::deadline::Terminated;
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
        if let Some(not_after) = request.extensions().get().and_then(Peer::certificate_not_after) {
            self.metrics.observe_client_certificate(not_after - self.clock.now().as_second());
        }

        let response = next.run(request).await;
        let is_terminated = response.extensions().get::<Terminated>().is_some();

        // Only resources in the catalog become label values, which bounds their cardinality.
        if let RequestInfo::Rest(rest) = &*info
            && let RequestTarget::Resource(path) = &rest.target
            && let Some(resource) =
                self.storage.find_resource(&path.group, &path.version, &path.resource)
        {
            let latency = self.clock.monotonic().saturating_sub(started);
            let code = response.status().as_u16();
            self.metrics.observe_request(&resource, &rest.attributes(), code, latency);
            if is_terminated {
                self.metrics.observe_termination(Some((&resource, &rest.attributes())));
            }
        } else if is_terminated {
            self.metrics.observe_termination(None);
        }

        response
    }
}
