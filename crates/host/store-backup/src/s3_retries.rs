//! Repeats the requests that a bucket asks to be repeated, and those that a short outage interrupts.
//!
//! `object_store` retries too, but ignores `Retry-After`, and would be as patient with a wrong endpoint.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use daemon::Backoff;
use http::StatusCode;
use http::header::RETRY_AFTER;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use tokio::time::Instant;

/// How long one signed request is repeated. `object_store` then tries again a few times.
const PATIENCE: Duration = Duration::from_secs(30);
const MIN_DELAY: Duration = Duration::from_millis(250);
const MAX_DELAY: Duration = Duration::from_secs(8);

/// Creates the clients.
#[derive(Debug)]
pub(crate) struct RetryingConnector;

impl HttpConnector for RetryingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let inner = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(RetryingClient { inner, has_responded: AtomicBool::new(false) }))
    }
}

#[derive(Debug)]
struct RetryingClient {
    inner: HttpClient,
    /// Until then, a failure to connect more likely means a wrong setting than an outage.
    has_responded: AtomicBool,
}

/// Returns how long to wait at least before a request is repeated, or `None` if it is not.
fn requested_delay<T>(response: &http::Response<T>) -> Option<Duration> {
    let status = response.status();
    let is_temporary = status == StatusCode::TOO_MANY_REQUESTS
        || status == StatusCode::REQUEST_TIMEOUT
        || (status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED);

    let seconds =
        response.headers().get(RETRY_AFTER).and_then(|text| text.to_str().ok()?.parse().ok());
    is_temporary.then(|| Duration::from_secs(seconds.unwrap_or_default()).min(PATIENCE))
}

#[tonic::async_trait]
impl HttpService for RetryingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let deadline = Instant::now() + PATIENCE;
        let mut backoff = Backoff::new(MIN_DELAY, MAX_DELAY);

        loop {
            let result = self.inner.execute(request.clone()).await;
            let has_responded = self.has_responded.fetch_or(result.is_ok(), Ordering::Relaxed);
            let delay = match &result {
                Ok(response) => requested_delay(response),
                Err(error) if has_responded && error.kind() == HttpErrorKind::Connect => {
                    Some(MIN_DELAY)
                }
                Err(_) => None,
            };

            match delay {
                Some(delay) if Instant::now() < deadline => {
                    tokio::time::sleep(delay.max(backoff.delay())).await
                }
                _ => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_bucket_is_asked_again_when_it_says_so() {
        for (status, retry_after, seconds) in [
            (503, "3", Some(3)),
            (429, "9999", Some(30)),
            (500, "tomorrow", Some(0)),
            (501, "3", None),
            (403, "3", None),
        ] {
            let response =
                http::Response::builder().status(status).header(RETRY_AFTER, retry_after);
            let delay = requested_delay(&response.body(()).unwrap());
            assert_eq!(delay, seconds.map(Duration::from_secs), "{status}");
        }
    }
}
