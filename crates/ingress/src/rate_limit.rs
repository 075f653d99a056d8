//! Per-client rate limiting for `ironclad.io/requests-per-second`.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use parking_lot::Mutex;

/// Maximum number of tracked clients. Further clients share one bucket per Ingress.
const CLIENTS_MAX: usize = 65_536;

/// The time in which an empty bucket fills. A bucket that is idle for this long can be dropped.
const REFILL_PERIOD: Duration = Duration::from_secs(1);

/// The network part of an IPv6 address. One host usually controls a whole /64.
const IPV6_CLIENT_MASK: u128 = u128::MAX << 64;

/// A token bucket per client and Ingress. The burst size equals the rate per second.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter(Mutex<Buckets>);

#[derive(Debug, Default)]
struct Buckets {
    by_key: HashMap<BucketKey, TokenBucket>,
    last_sweep: Duration,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct BucketKey {
    /// `None` for the bucket that clients beyond `CLIENTS_MAX` share.
    client: Option<IpAddr>,
    ingress: String,
}

#[derive(Debug)]
struct TokenBucket {
    tokens: f64,
    last_refill: Duration,
}

impl RateLimiter {
    /// Takes a token, and returns whether one was available.
    pub(crate) fn allow(&self, client: IpAddr, ingress: &str, rate: u32, now: Duration) -> bool {
        let mut key = BucketKey { client: Some(client_network(client)), ingress: ingress.into() };
        let mut buckets = self.0.lock();
        if !buckets.has_room_for(&key, now) {
            key.client = None;
        }

        let burst = f64::from(rate);
        let full = TokenBucket { tokens: burst, last_refill: now };
        let bucket = buckets.by_key.entry(key).or_insert(full);
        let idle = now.saturating_sub(bucket.last_refill);
        bucket.tokens = (bucket.tokens + idle.as_secs_f64() * burst).min(burst);
        bucket.last_refill = now;

        let allowed = bucket.tokens >= 1.0;
        if allowed {
            bucket.tokens -= 1.0;
        }

        allowed
    }
}

impl Buckets {
    /// Returns whether `key` has or can get its own bucket. If the table is full, drops the idle
    /// buckets first, at most once per `REFILL_PERIOD`.
    fn has_room_for(&mut self, key: &BucketKey, now: Duration) -> bool {
        let is_old = |time: Duration| now.saturating_sub(time) >= REFILL_PERIOD;
        if self.by_key.len() >= CLIENTS_MAX && is_old(self.last_sweep) {
            self.by_key.retain(|_, bucket| !is_old(bucket.last_refill));
            self.last_sweep = now;
        }

        self.by_key.len() < CLIENTS_MAX || self.by_key.contains_key(key)
    }
}

/// Returns the address that identifies a client: its IPv4 address or its IPv6 /64.
fn client_network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & IPV6_CLIENT_MASK).into(),
        ipv4 @ IpAddr::V4(_) => ipv4,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn rate_is_limited_per_client() {
        let limiter = RateLimiter::default();
        let client = IpAddr::from([192, 0, 2, 1]);
        let allowed = |ms| limiter.allow(client, "ns/i", 2, Duration::from_millis(ms));

        assert_eq!(
            [0, 0, 0, 499, 501, 502, 9000, 9000, 9000].map(allowed),
            [true, true, false, false, true, false, true, true, false]
        );

        assert!(limiter.allow([192, 0, 2, 2].into(), "ns/i", 2, Duration::ZERO));
    }

    #[test]
    fn many_clients_do_not_reset_the_rate_limit() {
        let limiter = RateLimiter::default();
        let allowed = |client: usize, seconds| {
            let client = Ipv4Addr::from_bits(client.try_into().unwrap());
            limiter.allow(client.into(), "ns/i", 1, Duration::from_secs(seconds))
        };

        assert!((0..CLIENTS_MAX).all(|client| allowed(client, 10)));

        // Further clients share a bucket, and the tracked ones stay throttled.
        assert!(allowed(CLIENTS_MAX, 10));
        assert!(!allowed(CLIENTS_MAX + 1, 10));
        assert!(!allowed(0, 10));

        // Idle buckets make room.
        assert!(allowed(CLIENTS_MAX, 11) && allowed(CLIENTS_MAX + 1, 11));
        assert_eq!(limiter.0.lock().by_key.len(), 2);
    }

    #[test]
    fn ipv6_clients_are_limited_per_network() {
        let limiter = RateLimiter::default();
        let allowed = |ip: &str| limiter.allow(ip.parse().unwrap(), "ns/i", 1, Duration::ZERO);

        let clients =
            ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1", "::ffff:10.0.0.1", "::ffff:10.0.0.2"];
        assert_eq!(clients.map(allowed), [true, false, true, true, true]);
    }
}
