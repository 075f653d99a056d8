//! Per-client rate limiting for `ironclad.io/requests-per-second`.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

/// Maximum number of tracked clients. When it is reached, all buckets are reset.
const CLIENTS_MAX: usize = 65_536;

/// A token bucket per client IP and Ingress. The burst size equals the rate per second.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter(Mutex<HashMap<(IpAddr, String), (f64, Duration)>>);

impl RateLimiter {
    /// Takes a token, and returns whether one was available.
    pub(crate) fn allow(&self, client: IpAddr, ingress: &str, rate: u32, now: Duration) -> bool {
        let mut clients = self.0.lock();
        if clients.len() >= CLIENTS_MAX {
            clients.clear();
        }

        let burst = f64::from(rate);
        let (tokens, last_refill) =
            clients.entry((client, ingress.to_owned())).or_insert((burst, now));
        *tokens = (*tokens + now.saturating_sub(*last_refill).as_secs_f64() * burst).min(burst);
        *last_refill = now;

        let allowed = *tokens >= 1.0;
        if allowed {
            *tokens -= 1.0;
        }

        allowed
    }
}

#[cfg(test)]
mod tests {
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
}
