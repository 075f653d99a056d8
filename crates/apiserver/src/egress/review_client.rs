//! Posts TokenReviews and SubjectAccessReviews to a webhook, and caches the responses.
//!
//! Clients choose what is reviewed, even before they are authenticated, so both the cache and the
//! number of concurrent calls are bounded.

use std::collections::HashMap;
use std::time::Duration;

use daemon::Clock;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use super::kubeconfig_webhook::{KubeconfigWebhook, WebhookCallError};

/// Maximum number of cached responses per webhook, as upstream's authorizer.
const MAX_CACHED_RESPONSES: usize = 8192;

/// Larger responses are not cached. A response may quote what the client sent.
const MAX_CACHED_RESPONSE_BYTES: usize = 16 << 10;

/// Maximum number of calls in flight per webhook. Further ones wait, within their timeout.
const MAX_CONCURRENT_CALLS: usize = 64;

/// Why a review failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReviewError {
    #[error(transparent)]
    Call(#[from] WebhookCallError),
    #[error("the webhook did not respond within {0:?}")]
    Timeout(Duration),
    #[error("invalid response from the webhook: {0}")]
    Response(#[from] serde_json::Error),
}

/// A webhook whose responses have a `status` of type `S`.
#[derive(Debug)]
pub(crate) struct ReviewClient<S> {
    webhook: KubeconfigWebhook,
    timeout: Duration,
    calls: Semaphore,
    cache: Mutex<ResponseCache<S>>,
    clock: Clock,
}

impl<S: DeserializeOwned + Clone> ReviewClient<S> {
    pub(crate) fn new(webhook: KubeconfigWebhook, timeout: Duration, clock: Clock) -> Self {
        let cache = Mutex::new(ResponseCache { entries: HashMap::new() });
        Self { webhook, timeout, calls: Semaphore::new(MAX_CONCURRENT_CALLS), cache, clock }
    }

    /// Returns the status for `review`. `ttl` says how long a status may be reused. Failures are
    /// not cached.
    ///
    /// # Errors
    ///
    /// Fails if the call fails or times out, or the response is not a review.
    pub(crate) async fn review(
        &self,
        review: &serde_json::Value,
        ttl: impl FnOnce(&S) -> Duration,
    ) -> Result<S, ReviewError> {
        #[derive(Deserialize)]
        struct Response<S> {
            status: S,
        }

        // The hash keeps tokens out of the cache, and all keys small.
        let body = review.to_string().into_bytes();
        let key: CacheKey = Sha256::digest(&body).into();
        let cached = || self.cache.lock().get(&key, self.clock.monotonic());
        if let Some(status) = cached() {
            return Ok(status);
        }

        let call = async {
            let _permit = self.calls.acquire().await;
            if let Some(status) = cached() {
                return Ok(status);
            }

            let response = self.webhook.post(body, self.timeout).await?;
            let Response::<S> { status } = serde_json::from_slice(&response)?;

            let ttl = ttl(&status);
            if !ttl.is_zero() && response.len() <= MAX_CACHED_RESPONSE_BYTES {
                self.cache.lock().insert(key, status.clone(), self.clock.monotonic(), ttl);
            }
            Ok(status)
        };

        let result = tokio::time::timeout(self.timeout, call).await;
        result.unwrap_or(Err(ReviewError::Timeout(self.timeout)))
    }
}

type CacheKey = [u8; 32];

#[derive(Debug)]
struct ResponseCache<S> {
    entries: HashMap<CacheKey, CachedResponse<S>>,
}

#[derive(Debug)]
struct CachedResponse<S> {
    status: S,
    /// On the monotonic clock.
    expires: Duration,
}

impl<S: Clone> ResponseCache<S> {
    fn get(&self, key: &CacheKey, now: Duration) -> Option<S> {
        self.entries.get(key).filter(|entry| now < entry.expires).map(|entry| entry.status.clone())
    }

    fn insert(&mut self, key: CacheKey, status: S, now: Duration, ttl: Duration) {
        // Free at least half of the cache at once, so that this scan is rare.
        if self.entries.len() >= MAX_CACHED_RESPONSES {
            let mut kept = 0;
            self.entries.retain(|_, entry| {
                let keep = now < entry.expires && kept < MAX_CACHED_RESPONSES / 2;
                kept += usize::from(keep);
                keep
            });
        }

        self.entries.insert(key, CachedResponse { status, expires: now.saturating_add(ttl) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_cache_is_bounded_and_expires() {
        let mut cache = ResponseCache { entries: HashMap::new() };
        let key = |i: usize| -> CacheKey { Sha256::digest(i.to_be_bytes()).into() };
        let ttl = Duration::from_secs(10);

        let last = 3 * MAX_CACHED_RESPONSES;
        for i in 0..=last {
            cache.insert(key(i), i, Duration::ZERO, ttl);
            assert!(cache.entries.len() <= MAX_CACHED_RESPONSES);
        }

        assert_eq!(cache.get(&key(last), ttl / 2), Some(last));
        assert_eq!(cache.get(&key(last), ttl), None);
    }
}
