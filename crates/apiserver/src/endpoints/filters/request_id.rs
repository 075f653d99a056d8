//! Gives each request an ID, and runs it in a tracing span with that ID. The response carries the
//! ID in the `Audit-Id` header, so a client's error can be matched with the server's log.
//!
//! Upstream: `WithAuditInit`.

use http::{HeaderName, HeaderValue};
use tracing::Instrument as _;

use super::{Filter, HttpRequest, HttpResponse, Next};

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

pub(super) struct RequestId;

impl Filter for RequestId {
    async fn handle(&self, request: HttpRequest, next: &Next) -> HttpResponse {
        let id = uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string();

        // The query is left out, because that of an exec request holds the command line.
        let span = tracing::info_span!(
            "request",
            request_id = id,
            method = %request.method(),
            path = request.uri().path(),
            user = tracing::field::Empty,
            impersonated_user = tracing::field::Empty,
        );

        let mut response = next.run(request).instrument(span.clone()).await;
        tracing::debug!(parent: &span, status = response.status().as_u16(), "sending response");

        if let Ok(id) = HeaderValue::try_from(id) {
            response.headers_mut().insert(AUDIT_ID, id);
        }
        response
    }
}
