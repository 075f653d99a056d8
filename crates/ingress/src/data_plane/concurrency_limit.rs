//! Limits the requests that a client has in progress on one Ingress. nginx: `limit_conn`.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::rate_limit::client_network;

type Key = (IpAddr, Arc<str>);

/// Has an entry only while a request is in progress, so the limits on connections bound it.
#[derive(Debug, Clone, Default)]
pub(super) struct ConcurrencyLimiter(Arc<Mutex<HashMap<Key, u32>>>);

/// Counts as a request until it is dropped.
#[derive(Debug)]
pub(super) struct RequestPermit {
    limiter: ConcurrencyLimiter,
    key: Key,
}

impl ConcurrencyLimiter {
    /// Returns `None` if the client already has `limit` requests in progress. `limit` is not 0.
    pub(super) fn acquire(
        &self,
        client: IpAddr,
        ingress: &Arc<str>,
        limit: u32,
    ) -> Option<Arc<RequestPermit>> {
        let key = (client_network(client), ingress.clone());
        let mut counts = self.0.lock();
        let count = counts.entry(key.clone()).or_default();
        if *count >= limit {
            return None;
        }

        *count += 1;
        Some(Arc::new(RequestPermit { limiter: self.clone(), key }))
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        match counts.get_mut(&self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_gets_another_permit_when_one_of_its_requests_ends() {
        let limiter = ConcurrencyLimiter::default();
        let acquire = |last: u8| limiter.acquire([192, 0, 2, last].into(), &"ns/web".into(), 2);

        let mut permits = vec![acquire(1).unwrap(), acquire(1).unwrap()];
        assert!(acquire(1).is_none());
        assert!(acquire(2).is_some());

        permits.pop();
        assert!(acquire(1).is_some());
        permits.pop();
        assert!(limiter.0.lock().is_empty());
    }
}
