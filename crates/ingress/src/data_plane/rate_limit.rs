//! Per-client rate limiting, with the generic cell rate algorithm.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::routing::filter::RateLimit;

/// Maximum number of tracked clients. Further clients share one bucket per limit.
const CLIENTS_MAX: usize = 65_536;

/// The minimum interval between searches for buckets that can be dropped.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The network part of an IPv6 address. One host usually controls a whole /64.
const IPV6_CLIENT_MASK: u128 = u128::MAX << 64;

#[derive(Debug, Default)]
pub(super) struct RateLimiter(Mutex<Buckets>);

#[derive(Debug, Default)]
struct Buckets {
    /// When each bucket is full again.
    by_key: HashMap<BucketKey, Duration>,
    last_sweep: Duration,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct BucketKey {
    /// `None` for the bucket that clients beyond `CLIENTS_MAX` share.
    client: Option<IpAddr>,
    ingress: Arc<str>,
    /// Tells the limits of one Ingress apart.
    limit: (Duration, u32),
}

impl RateLimiter {
    /// Counts a request, and returns whether it is within the limit.
    pub(super) fn allow(
        &self,
        client: IpAddr,
        ingress: &Arc<str>,
        limit: &RateLimit,
        now: Duration,
    ) -> bool {
        if limit.exempt.iter().any(|cidr| cidr.contains(&client)) {
            return true;
        }

        let client = Some(client_network(client));
        let mut key =
            BucketKey { client, ingress: ingress.clone(), limit: (limit.interval, limit.burst) };
        let mut buckets = self.0.lock();
        if !buckets.has_room_for(&key, now) {
            key.client = None;
        }

        let full_at = buckets.by_key.entry(key).or_insert(now);
        let next = now.max(*full_at) + limit.interval;
        let is_allowed = next <= now + limit.interval.saturating_mul(limit.burst);
        if is_allowed {
            *full_at = next;
        }
        is_allowed
    }
}

impl Buckets {
    /// Returns whether `key` has or can get its own bucket. If there are too many, drops the full
    /// ones first.
    fn has_room_for(&mut self, key: &BucketKey, now: Duration) -> bool {
        if self.by_key.len() >= CLIENTS_MAX && now >= self.last_sweep + SWEEP_INTERVAL {
            self.by_key.retain(|_, full_at| *full_at > now);
            self.last_sweep = now;
        }

        self.by_key.len() < CLIENTS_MAX || self.by_key.contains_key(key)
    }
}

/// Returns the address that identifies a client: its IPv4 address or its IPv6 /64.
pub(super) fn client_network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & IPV6_CLIENT_MASK).into(),
        ipv4 @ IpAddr::V4(_) => ipv4,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn per_second(rate: u32) -> RateLimit {
        RateLimit { interval: Duration::from_secs(1) / rate, burst: rate, exempt: Vec::new() }
    }

    #[test]
    fn rate_is_limited_per_client() {
        let limiter = RateLimiter::default();
        let client = IpAddr::from([192, 0, 2, 1]);
        let allowed =
            |ms| limiter.allow(client, &"ns/i".into(), &per_second(2), Duration::from_millis(ms));

        assert_eq!(
            [0, 0, 0, 499, 501, 502, 9000, 9000, 9000].map(allowed),
            [true, true, false, false, true, false, true, true, false]
        );

        assert!(limiter.allow(
            [192, 0, 2, 2].into(),
            &"ns/i".into(),
            &per_second(2),
            Duration::ZERO
        ));
    }

    #[test]
    fn many_clients_do_not_reset_the_rate_limit() {
        let limiter = RateLimiter::default();
        let allowed = |client: usize, seconds| {
            let client = Ipv4Addr::from_bits(client.try_into().unwrap());
            limiter.allow(
                client.into(),
                &"ns/i".into(),
                &per_second(1),
                Duration::from_secs(seconds),
            )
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
        let allowed = |ip: &str| {
            limiter.allow(ip.parse().unwrap(), &"ns/i".into(), &per_second(1), Duration::ZERO)
        };

        let clients =
            ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1", "::ffff:10.0.0.1", "::ffff:10.0.0.2"];
        assert_eq!(clients.map(allowed), [true, false, true, true, true]);
    }
}
