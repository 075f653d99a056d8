//! Parses the request line once, so that authorization and the handlers agree on what a request
//! means.
//!
//! Upstream: `WithRequestInfo`.

use super::{Filter, HttpRequest, HttpResponse, Next};
use crate::endpoints::request_info::RequestInfo;

pub(super) struct ParseRequestInfo;

impl Filter for ParseRequestInfo {
    async fn handle(&self, mut request: HttpRequest, next: &Next) -> HttpResponse {
        let info = RequestInfo::for_request(&request);
        request.extensions_mut().insert(info);
        next.run(request).await
    }
}
