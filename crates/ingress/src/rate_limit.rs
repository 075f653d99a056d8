//! How many requests a client may make.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;

/// Clients that are remembered; beyond, all begin anew.
const CLIENTS_MAX: usize = 65_536;

/// What each client of each Ingress has left: as many requests at once as it may make in a second.
#[derive(Debug, Default)]
pub(crate) struct Limits(Mutex<HashMap<(IpAddr, String), (f64, Duration)>>);

impl Limits {
    /// Whether a client may make one more request now.
    pub(crate) fn allow(&self, client: IpAddr, ingress: &str, rate: u32, now: Duration) -> bool {
        let mut clients = self.0.lock();
        if clients.len() >= CLIENTS_MAX {
            clients.clear();
        }
        let full = f64::from(rate);
        let (left, since) = clients.entry((client, ingress.to_owned())).or_insert((full, now));
        *left = (*left + now.saturating_sub(*since).as_secs_f64() * full).min(full);
        *since = now;
        let allowed = *left >= 1.0;
        if allowed {
            *left -= 1.0;
        }
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_its_rate_and_no_more() {
        let (limits, client) = (Limits::default(), IpAddr::from([192, 0, 2, 1]));
        let allowed = |ms| limits.allow(client, "ns/i", 2, Duration::from_millis(ms));
        assert_eq!(
            [0, 0, 0, 499, 501, 502, 9000, 9000, 9000].map(allowed),
            [true, true, false, false, true, false, true, true, false]
        );
        assert!(limits.allow([192, 0, 2, 2].into(), "ns/i", 2, Duration::ZERO));
    }
}
