//! The EventRateLimit admission plugin: limits the rate of Event writes with token buckets.
//!
//! Upstream: `plugin/pkg/admission/eventratelimit`. That limits only the core API group, so a
//! client can avoid it through `events.k8s.io`. This plugin limits both.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use apimachinery::error::ApiError;
use apimachinery::json;
use daemon::Clock;
use parking_lot::Mutex;
use serde::Deserialize;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::admission::matching::request_options;
use crate::config_validation::InvalidField;

/// The number of buckets of a limit that has no `cacheSize`.
const DEFAULT_CACHE_SIZE: usize = 4096;

/// One item of the configuration's `limits`.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(in crate::admission) struct Limit {
    #[serde(rename = "type")]
    scope: LimitType,
    /// The tokens that a bucket gains per second.
    qps: u32,
    /// The capacity of a bucket.
    burst: u32,
    /// The maximum number of buckets, or 0 for the default.
    #[serde(default)]
    cache_size: usize,
}

/// Which events share a bucket.
#[derive(Debug, Clone, Copy, Deserialize)]
enum LimitType {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

impl LimitType {
    fn name(self) -> &'static str {
        match self {
            Self::Server => "Server",
            Self::Namespace => "Namespace",
            Self::User => "User",
            Self::SourceAndObject => "SourceAndObject",
        }
    }

    /// Returns the key of the request's bucket.
    fn key(self, attrs: &AdmissionAttributes<'_>) -> String {
        match self {
            Self::Server => String::new(),
            Self::Namespace => attrs.request.namespace.clone(),
            Self::User => attrs.request.user.name.clone(),
            Self::SourceAndObject => {
                // The two API groups name these fields differently.
                let event = &*attrs.object;
                let source = event.get("source").unwrap_or(&event["deprecatedSource"]);
                let object = event.get("involvedObject").unwrap_or(&event["regarding"]);

                let source = ["component", "host"].map(|field| source[field].text());
                let object = ["kind", "namespace", "name", "uid", "apiVersion"]
                    .map(|field| object[field].text());
                source.into_iter().chain(object).collect()
            }
        }
    }
}

/// Checks the `limits` of a configuration.
pub(in crate::admission) fn validate_limits(limits: &[Limit]) -> Result<(), InvalidField> {
    if limits.is_empty() {
        return Err(InvalidField::new("limits", "must not be empty"));
    }

    for (i, limit) in limits.iter().enumerate() {
        for (field, value) in [("qps", limit.qps), ("burst", limit.burst)] {
            if value == 0 {
                return Err(InvalidField::new(format!("limits[{i}].{field}"), "must be positive"));
            }
        }
    }

    Ok(())
}

#[derive(Debug)]
pub(super) struct EventRateLimit {
    enforcers: Vec<Mutex<LimitEnforcer>>,
    clock: Clock,
}

impl EventRateLimit {
    pub(super) fn new(limits: Vec<Limit>, clock: Clock) -> Self {
        Self {
            enforcers: limits.into_iter().map(LimitEnforcer::new).map(Mutex::new).collect(),
            clock,
        }
    }
}

#[async_trait]
impl ValidatingPlugin for EventRateLimit {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        let is_event =
            attrs.is_resource("", "events") || attrs.is_resource("events.k8s.io", "events");
        if !is_event || request_options(attrs).dry_run {
            return Ok(());
        }

        // As upstream, every limit is charged, even if another one rejects the event.
        let mut reached = Vec::new();
        for enforcer in &self.enforcers {
            let mut enforcer = enforcer.lock();
            let scope = enforcer.limit.scope;
            let key = scope.key(attrs);

            if !enforcer.try_accept(&key, self.clock.monotonic()) {
                reached.push(format!("limit reached on type {} for key {key}", scope.name()));
            }
        }

        let reasons = match reached.as_slice() {
            [] => return Ok(()),
            [only] => only.clone(),
            all => format!("[{}]", all.join(", ")),
        };

        // There is no `Retry-After`, which would make clients send the event again.
        Err(ApiError::Status(Box::new(json!({
            "apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Failure",
            "reason": "TooManyRequests", "code": 429,
            "message": format!("Too many requests: {reasons}"),
        }))))
    }
}

/// The buckets of one limit. The least recently used bucket is evicted first.
#[derive(Debug)]
struct LimitEnforcer {
    limit: Limit,
    /// Keys are stored as hashes, because clients choose their length.
    hasher: RandomState,
    buckets: HashMap<u64, TokenBucket>,
    /// The hash of each bucket, by its `last_use`.
    by_last_use: BTreeMap<u64, u64>,
    uses: u64,
}

#[derive(Debug)]
struct TokenBucket {
    tokens: f64,
    refilled_at: Duration,
    last_use: u64,
}

impl LimitEnforcer {
    fn new(mut limit: Limit) -> Self {
        if limit.cache_size == 0 {
            limit.cache_size = DEFAULT_CACHE_SIZE;
        }

        Self {
            limit,
            hasher: RandomState::new(),
            buckets: HashMap::new(),
            by_last_use: BTreeMap::new(),
            uses: 0,
        }
    }

    /// Takes a token from the bucket of `key`, and returns whether there was one.
    fn try_accept(&mut self, key: &str, now: Duration) -> bool {
        let hash = self.hasher.hash_one(key);
        let burst = f64::from(self.limit.burst);

        let mut tokens = burst;
        if let Some(bucket) = self.buckets.get(&hash) {
            let elapsed = now.saturating_sub(bucket.refilled_at).as_secs_f64();
            tokens = burst.min(bucket.tokens + elapsed * f64::from(self.limit.qps));
            self.by_last_use.remove(&bucket.last_use);
        } else if self.buckets.len() >= self.limit.cache_size
            && let Some((_, oldest)) = self.by_last_use.pop_first()
        {
            self.buckets.remove(&oldest);
        }

        let is_accepted = tokens >= 1.0;
        if is_accepted {
            tokens -= 1.0;
        }

        self.uses += 1;
        self.by_last_use.insert(self.uses, hash);
        self.buckets.insert(hash, TokenBucket { tokens, refilled_at: now, last_use: self.uses });

        is_accepted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_refill_up_to_burst_and_least_recently_used_is_evicted() {
        let limit = Limit { scope: LimitType::User, qps: 2, burst: 2, cache_size: 2 };
        let mut enforcer = LimitEnforcer::new(limit);

        for (millis, key, accepted) in [
            (0, "a", 2),
            (250, "a", 0),
            (500, "a", 1),
            (9000, "a", 2),
            (9000, "b", 2),
            (9000, "a", 0),
            // This evicts b.
            (9000, "c", 2),
            (9000, "a", 0),
            (9000, "b", 2),
        ] {
            let now = Duration::from_millis(millis);
            let count = (0..5).filter(|_| enforcer.try_accept(key, now)).count();
            assert_eq!(count, accepted, "{key} at {millis} ms");
        }

        assert_eq!((enforcer.buckets.len(), enforcer.by_last_use.len()), (2, 2));
    }
}
