//! Gives each request an ID, and runs it in a tracing span with that ID. The response carries the
//! ID in the `Audit-Id` header, so a client's error can be matched with the server's logs.
//!
//! As upstream, a client may choose the ID. Proxied requests pass it on.
//!
//! Upstream: `WithAuditInit`.

use http::{HeaderName, HeaderValue};
use tracing::Instrument as _;

use super::{Filter, HttpRequest, HttpResponse, Next};

pub(super) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// Maximum length of an ID that a client chooses. A longer one is replaced.
const MAX_ID_BYTES: usize = 64;

pub(super) struct RequestId;

impl Filter for RequestId {
    async fn handle(&self, mut request: HttpRequest, next: &Next) -> HttpResponse {
        let chosen = request.headers().get(AUDIT_ID).and_then(|id| id.to_str().ok());
        let chosen = chosen.filter(|id| (1..=MAX_ID_BYTES).contains(&id.len()));
        let id = chosen.map_or_else(crate::audit::new_id, str::to_owned);

        let header = HeaderValue::try_from(&id).unwrap_or(HeaderValue::from_static(""));
        request.headers_mut().insert(AUDIT_ID, header.clone());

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

        response.headers_mut().insert(AUDIT_ID, header);
        response
    }
}
