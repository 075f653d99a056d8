//! Limits the connections whose clients have not authenticated yet.
//!
//! Every connection starts unauthenticated, so rejecting new ones at the limit would lock out
//! legitimate clients too. Instead, a new connection closes the oldest one of the source that has
//! the most. A flood therefore displaces only itself, and never an authenticated connection.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroUsize;
use std::sync::Arc;

use futures::future::AbortHandle;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;

/// The bits of an IPv6 address that identify a source. One host usually controls a whole /64.
const IPV6_SOURCE_MASK: u128 = u128::MAX << 64;

/// The unauthenticated connections of one listener.
#[derive(Debug)]
pub struct UnauthenticatedLimit {
    max_connections: NonZeroUsize,
    connections: Mutex<Connections>,
    /// The number of unauthenticated connections.
    pub open: Gauge,
    /// The number of connections that were closed to stay within the limit.
    pub evicted: Counter,
}

#[derive(Debug, Default)]
struct Connections {
    /// Each source's connections, keyed by an ID that increases with time.
    by_source: HashMap<IpAddr, BTreeMap<u64, AbortHandle>>,
    count: usize,
    next_id: u64,
}

/// Counts one connection as unauthenticated until it is dropped.
#[derive(Debug)]
pub(crate) struct UnauthenticatedSlot {
    limit: Arc<UnauthenticatedLimit>,
    source: IpAddr,
    id: u64,
}

impl UnauthenticatedLimit {
    /// Creates a limit of `max_connections` for all sources together.
    #[must_use]
    pub fn new(max_connections: NonZeroUsize) -> Self {
        Self {
            max_connections,
            connections: Mutex::default(),
            open: Gauge::default(),
            evicted: Counter::default(),
        }
    }

    /// Counts a new connection from `address`. `close` ends it if it has to be evicted.
    pub(crate) fn admit(
        self: &Arc<Self>,
        address: IpAddr,
        close: AbortHandle,
    ) -> UnauthenticatedSlot {
        let source = match address {
            IpAddr::V4(_) => address,
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & IPV6_SOURCE_MASK).into(),
        };

        let mut connections = self.connections.lock();
        if connections.count >= self.max_connections.get()
            && let Some(victim) = connections.remove_victim()
        {
            victim.abort();
            self.evicted.inc();
            self.open.dec();
        }

        let id = connections.next_id;
        connections.next_id += 1;
        connections.count += 1;
        connections.by_source.entry(source).or_default().insert(id, close);
        self.open.inc();

        UnauthenticatedSlot { limit: self.clone(), source, id }
    }
}

impl Connections {
    /// Removes the oldest connection among the sources that have the most.
    fn remove_victim(&mut self) -> Option<AbortHandle> {
        let oldest_per_source = self.by_source.iter().filter_map(|(source, connections)| {
            Some((*source, connections.len(), *connections.first_key_value()?.0))
        });
        let (source, _, id) =
            oldest_per_source.max_by_key(|(_, count, id)| (*count, std::cmp::Reverse(*id)))?;

        self.remove(source, id)
    }

    fn remove(&mut self, source: IpAddr, id: u64) -> Option<AbortHandle> {
        let connections = self.by_source.get_mut(&source)?;
        let handle = connections.remove(&id)?;
        if connections.is_empty() {
            self.by_source.remove(&source);
        }

        self.count -= 1;
        Some(handle)
    }
}

impl Drop for UnauthenticatedSlot {
    fn drop(&mut self) {
        if self.limit.connections.lock().remove(self.source, self.id).is_some() {
            self.limit.open.dec();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(limit: &Arc<UnauthenticatedLimit>, ip: &str) -> (AbortHandle, UnauthenticatedSlot) {
        let (handle, _) = AbortHandle::new_pair();
        (handle.clone(), limit.admit(ip.parse().unwrap(), handle))
    }

    #[test]
    fn flood_displaces_only_its_own_connections() {
        let limit = Arc::new(UnauthenticatedLimit::new(4.try_into().unwrap()));
        let (slow_client, _slot) = connect(&limit, "192.0.2.1");
        let (authenticated, slot) = connect(&limit, "2001:db8::ffff");
        drop(slot);

        let flood: Vec<_> = (0..10).map(|i| connect(&limit, &format!("2001:db8::{i}"))).collect();

        let closed: Vec<bool> = flood.iter().map(|(handle, _)| handle.is_aborted()).collect();
        assert_eq!(closed, [[true; 7].as_slice(), &[false; 3]].concat());
        assert!(!slow_client.is_aborted() && !authenticated.is_aborted());

        drop(flood);
        assert_eq!((limit.open.get(), limit.evicted.get()), (1, 7));
    }
}
