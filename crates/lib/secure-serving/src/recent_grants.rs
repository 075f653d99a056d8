//! Keeps metrics readable during an outage of the control plane, when they are needed most.
//!
//! The API server cannot answer a review without a quorum. A component therefore remembers which
//! requests for metrics it has allowed, and allows the same ones while reviews fail. Upstream
//! instead caches every decision for up to five minutes, which also delays a revocation.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use daemon::Clock;
use daemon::net::tls::Peer;
use http::request::Parts;
use http::{Method, header};
use parking_lot::Mutex;

/// How long after its last successful review a request is allowed without one.
const MAX_GRANT_AGE: Duration = Duration::from_secs(3600);

/// How long a request that was allowed before waits for its review.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of remembered requests.
const MAX_GRANTS: usize = 256;

/// The outcome of authenticating and authorizing a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Decision<R> {
    /// The request may be served.
    Allowed,
    /// The request must get this response.
    Denied(R),
}

/// Everything that the decision about a request depends on.
#[derive(Clone, PartialEq, Eq, Hash)]
struct RequestKey {
    certificate: Option<Vec<u8>>,
    authorization: Option<Vec<u8>>,
    method: Method,
    path: String,
}

impl RequestKey {
    fn new(request: &Parts) -> Self {
        let certificate = request.extensions.get::<Peer>().and_then(Peer::certificate);
        let authorization = request.headers.get(header::AUTHORIZATION);

        Self {
            certificate: certificate.map(|der| der.to_vec()),
            authorization: authorization.map(|value| value.as_bytes().to_vec()),
            method: request.method.clone(),
            path: request.uri.path().to_owned(),
        }
    }
}

/// The requests for metrics that were allowed recently, each with the monotonic time of its review.
/// Clones share them.
#[derive(Clone, Default)]
pub struct RecentGrants(Arc<Mutex<HashMap<RequestKey, Duration>>>);

impl std::fmt::Debug for RecentGrants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RecentGrants")
    }
}

impl RecentGrants {
    /// Returns the outcome of `review`. If that fails or is slow, allows a request for `/metrics`
    /// or a path below it that was allowed recently.
    ///
    /// # Errors
    /// If the review fails and there is no recent grant.
    pub async fn decide<R>(
        &self,
        request: &Parts,
        clock: &Clock,
        review: impl Future<Output = Result<Decision<R>, client::Error>>,
    ) -> Result<Decision<R>, client::Error> {
        self.decide_at(request, clock.monotonic(), review).await
    }

    async fn decide_at<R>(
        &self,
        request: &Parts,
        now: Duration,
        review: impl Future<Output = Result<Decision<R>, client::Error>>,
    ) -> Result<Decision<R>, client::Error> {
        if request.uri.path().split('/').nth(1) != Some("metrics") {
            return review.await;
        }

        let key = RequestKey::new(request);
        let is_recent = |granted: &Duration| now.saturating_sub(*granted) < MAX_GRANT_AGE;
        let has_grant = self.0.lock().get(&key).is_some_and(is_recent);

        let decision = if has_grant {
            match tokio::time::timeout(REVIEW_TIMEOUT, review).await {
                Ok(Ok(decision)) => decision,
                Ok(Err(_)) | Err(_) => return Ok(Decision::Allowed),
            }
        } else {
            review.await?
        };

        let mut grants = self.0.lock();
        grants.remove(&key);
        grants.retain(|_, granted| is_recent(granted));
        if matches!(decision, Decision::Allowed) && grants.len() < MAX_GRANTS {
            grants.insert(key, now);
        }

        Ok(decision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_recently_allowed_metrics_requests_survive_an_outage() {
        let allowed = || Some(Decision::Allowed);
        let denied = || Some(Decision::Denied(()));
        let grants = RecentGrants::default();

        // `None` stands for a failed review, and for an error.
        for (step, minute, token, path, review, expected) in [
            ("never allowed", 0, "a", "/metrics", None, None),
            ("allowed", 0, "a", "/metrics", allowed(), allowed()),
            ("outage", 59, "a", "/metrics", None, allowed()),
            ("other token", 59, "b", "/metrics", None, None),
            ("other path", 59, "a", "/metrics/cadvisor", None, None),
            ("long outage", 60, "a", "/metrics", None, None),
            ("allowed again", 61, "a", "/metrics", allowed(), allowed()),
            ("revoked", 62, "a", "/metrics", denied(), denied()),
            ("outage after the revocation", 63, "a", "/metrics", None, None),
            ("not metrics", 64, "a", "/pods", allowed(), allowed()),
            ("outage, not metrics", 64, "a", "/pods", None, None),
        ] {
            let request = http::Request::get(path).header(header::AUTHORIZATION, token);
            let (request, ()) = request.body(()).unwrap().into_parts();
            let review = async { review.ok_or(client::Error::Transport("down".to_owned())) };

            let decision = grants.decide_at(&request, Duration::from_secs(minute * 60), review);
            assert_eq!(decision.await.ok(), expected, "{step}");
        }
    }
}
