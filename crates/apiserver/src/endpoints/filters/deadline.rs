//! Cancels a request that has no response after a minute, or after the client's shorter `?timeout=`
//! or `grpc-timeout`. Long-running requests, such as watch, exec, logs and proxy, have no deadline.
//!
//! Upstream: `WithRequestDeadline` and `WithTimeoutForNonLongRunningRequests`.

use std::time::Duration;

use apimachinery::error::ApiError;
use http::HeaderMap;

use super::{ErrorEncoding, Filter, HttpRequest, HttpResponse, Next, reject};
use crate::endpoints::request_info::RequestInfo;

/// The default and maximum timeout. kube-apiserver: `--request-timeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Deadline;

/// A response extension that marks a request as cancelled by this filter.
#[derive(Clone, Copy)]
pub(super) struct Terminated;

impl Filter for Deadline {
    async fn handle(&self, request: HttpRequest, next: &Next) -> HttpResponse {
        let timeout = match request_timeout(&request) {
            Ok(Some(timeout)) => timeout,
            Ok(None) => return next.run(request).await,
            Err(error) => return reject(request, error).await,
        };

        let encoding = ErrorEncoding::for_request(&request);
        tokio::time::timeout(timeout, next.run(request)).await.unwrap_or_else(|_| {
            let mut response = encoding.encode(&ApiError::Timeout {
                message: "request did not complete within the allotted timeout".into(),
                retry_after_s: None,
            });
            response.extensions_mut().insert(Terminated);
            response
        })
    }
}

/// Returns the time that a request may take, or `None` if it is long-running.
pub(super) fn request_timeout(request: &HttpRequest) -> Result<Option<Duration>, ApiError> {
    let info = RequestInfo::for_request(request);
    if info.is_long_running() {
        return Ok(None);
    }

    let requested = match &*info {
        RequestInfo::Rest(rest) => match rest.query.get("timeout") {
            None | Some("" | "0") => None,
            Some(text) => parse_timeout_parameter(text)?,
        },
        RequestInfo::Grpc(_) => parse_grpc_timeout(request.headers()),
    };
    Ok(Some(requested.map_or(REQUEST_TIMEOUT, |timeout| timeout.min(REQUEST_TIMEOUT))))
}

/// Parses a duration such as `1m30s`. As upstream, one that is not positive selects the default.
fn parse_timeout_parameter(text: &str) -> Result<Option<Duration>, ApiError> {
    let timeout = apimachinery::time::parse_duration(text).ok_or_else(|| {
        ApiError::BadRequest(format!(
            "invalid timeout specified in the request URL - time: invalid duration {text:?}"
        ))
    })?;

    Ok(timeout.is_positive().then(|| timeout.unsigned_abs()))
}

/// Parses the `grpc-timeout` header: an integer followed by a one-letter unit.
fn parse_grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (amount, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;

    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(amount.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::super::HttpBody;
    use super::*;

    #[test]
    fn rest_timeout_is_capped_and_skips_long_running_requests() {
        for (uri, expected_ms) in [
            ("/api/v1/pods", Some(60_000)),
            ("/api/v1/pods?timeout=0s", Some(60_000)),
            ("/api/v1/pods?timeout=1h0m0s", Some(60_000)),
            ("/api/v1/pods?timeout=1.5s", Some(1500)),
            ("/version?timeout=250ms", Some(250)),
            ("/api/v1/pods?watch=1&timeout=1s", None),
            ("/api/v1/watch/pods", None),
            ("/api/v1/namespaces/a/pods/p/exec", None),
            ("/api/v1/namespaces/a/pods/p/log?timeout=1s", None),
            ("/api/v1/namespaces/a/services/s/proxy/?timeout=soon", None),
        ] {
            let request = http::Request::get(uri).body(HttpBody::empty()).unwrap();
            let expected = expected_ms.map(Duration::from_millis);
            assert_eq!(request_timeout(&request).unwrap(), expected, "{uri}");
        }
    }

    #[test]
    fn grpc_timeout_is_capped_and_skips_long_running_calls() {
        for (method, header, expected_ms) in [
            ("Objects/Get", "250m", Some(250)),
            ("Objects/List", "2H", Some(60_000)),
            ("Objects/CreateMany", "", Some(60_000)),
            ("Objects/Watch", "1S", None),
            ("Node/Exec", "1S", None),
            ("Node/Logs", "1S", None),
            ("Images/Load", "1S", None),
            ("Images/Pull", "1S", None),
        ] {
            let request = http::Request::post(format!("/ironclad.api.v1.{method}"))
                .header("content-type", "application/grpc")
                .header("grpc-timeout", header)
                .body(HttpBody::empty())
                .unwrap();

            let expected = expected_ms.map(Duration::from_millis);
            assert_eq!(request_timeout(&request).unwrap(), expected, "{method}");
        }
    }
}
