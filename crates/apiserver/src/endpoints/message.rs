//! The HTTP requests and responses that pass through the filters and the front ends.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode, header};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Full, Limited};
use tonic::body::Body as HttpBody;

/// Maximum number of bytes drained from the body of a rejected request.
const MAX_DRAIN_BYTES: usize = 256 << 10;
/// Maximum time spent draining the body of a rejected request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) type HttpRequest = http::Request<HttpBody>;
pub(crate) type HttpResponse = Response<HttpBody>;

/// Builds a response with a complete in-memory body.
pub(crate) fn full_response(
    code: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut response = Response::new(HttpBody::new(Full::new(body.into())));
    *response.status_mut() = code;
    let value = header::HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, value);
    response
}

/// Drains the body of a rejected request. Otherwise the connection is closed after the response,
/// and the client's next request on it fails.
pub(crate) async fn drain(headers: &HeaderMap, body: HttpBody) {
    // Reading would ask a client that sent `Expect: 100-continue` for its body.
    if body.is_end_stream() || headers.contains_key(header::EXPECT) {
        return;
    }

    let mut body = Limited::new(body, MAX_DRAIN_BYTES);
    let draining = async { while let Some(Ok(_)) = body.frame().await {} };

    // A body that is too large or too slow still costs the client its connection.
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, draining).await;
}
