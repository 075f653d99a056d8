//! Peer network metrics, under etcd's names.

use std::time::Duration;

use daemon::metrics::Metrics;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use super::hex;

/// The recipient label, capitalized as in etcd.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
#[allow(non_snake_case)]
struct To {
    To: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
#[allow(non_snake_case)]
struct From {
    From: String,
}

/// Per-peer network metrics.
#[derive(Debug)]
pub(super) struct PeerMetrics {
    sent: Family<To, Counter>,
    failed: Family<To, Counter>,
    received: Family<From, Counter>,
    round_trips: Family<To, Histogram, fn() -> Histogram>,
}

impl PeerMetrics {
    pub(super) fn new(registry: &Metrics) -> Self {
        // Buckets from 0.1 ms to about 3 s, as in etcd.
        let new_histogram: fn() -> Histogram =
            || Histogram::new(exponential_buckets(0.0001, 2.0, 16));
        let metrics = Self {
            sent: Family::default(),
            failed: Family::default(),
            received: Family::default(),
            round_trips: Family::new_with_constructor(new_histogram),
        };

        let help = "Bytes sent to a peer";
        registry.register("etcd_network_peer_sent_bytes", help, metrics.sent.clone());

        let help = "Number of failed streams to a peer";
        registry.register("etcd_network_peer_sent_failures", help, metrics.failed.clone());

        let help = "Bytes received from a peer";
        registry.register("etcd_network_peer_received_bytes", help, metrics.received.clone());

        let help = "Round-trip time to a peer in seconds";
        let round_trips = metrics.round_trips.clone();
        registry.register("etcd_network_peer_round_trip_time_seconds", help, round_trips);
        metrics
    }

    pub(super) fn sent(&self, to: u64) -> Counter {
        self.sent.get_or_create(&To { To: hex(to) }).clone()
    }

    pub(super) fn failed(&self, to: u64) {
        self.failed.get_or_create(&To { To: hex(to) }).inc();
    }

    pub(super) fn received(&self, from: u64) -> Counter {
        self.received.get_or_create(&From { From: hex(from) }).clone()
    }

    pub(super) fn round_trip(&self, to: u64, elapsed: Duration) {
        self.round_trips.get_or_create(&To { To: hex(to) }).observe(elapsed.as_secs_f64());
    }
}
