//! Turns a panic into a 500 response. Otherwise it would end the connection with all its other
//! requests, or unwind into an in-process caller.
//!
//! Upstream: `WithPanicRecovery`.

use std::panic::AssertUnwindSafe;

use apimachinery::error::ApiError;
use futures::FutureExt as _;

use super::{ErrorEncoding, Filter, HttpRequest, HttpResponse, Next};

pub(super) struct PanicRecovery;

impl Filter for PanicRecovery {
    async fn handle(&self, request: HttpRequest, next: &Next) -> HttpResponse {
        let encoding = ErrorEncoding::for_request(&request);
        let method = request.method().clone();
        let uri = request.uri().clone();

        // The panic hook has already printed the message and its location.
        AssertUnwindSafe(next.run(request)).catch_unwind().await.unwrap_or_else(|_| {
            tracing::error!(%method, path = uri.path(), "request handler panicked");
            let message = "This request caused apiserver to panic. Look in the logs for details.";
            encoding.encode(&ApiError::Internal(message.into()))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::super::{Handler, HttpBody};
    use super::*;

    async fn panicking_handler(_: HttpRequest) -> Result<HttpResponse, Infallible> {
        panic!("a bug in the handler")
    }

    #[tokio::test]
    async fn panic_becomes_an_internal_error_in_the_clients_protocol() {
        let next = Handler::new(tower::service_fn(panicking_handler));

        let rest = HttpRequest::new(HttpBody::empty());
        assert_eq!(PanicRecovery.handle(rest, &next).await.status(), 500);

        let grpc = http::Request::builder().header("content-type", "application/grpc");
        let response = PanicRecovery.handle(grpc.body(HttpBody::empty()).unwrap(), &next).await;
        let status = tonic::Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), tonic::Code::Internal);
    }
}
