//! Limits on the rules that one Service can create on a node.
//!
//! A Service needs a frontend for each port on each of its addresses, and each frontend has its own
//! copy of the endpoints and source ranges. A few kilobytes can thus describe millions of rules.

use crate::model::Backend;

/// Frontends of one Service in one IP family.
const FRONTENDS_MAX: usize = 16_384;

/// Endpoints, summed over those frontends. The same limit applies to source ranges.
const ENTRIES_MAX: usize = 131_072;

/// The same two limits with session affinity, where each endpoint needs a set in the kernel.
const AFFINITY_FRONTENDS_MAX: usize = 2048;
const AFFINITY_ENTRIES_MAX: usize = 8192;

/// Endpoints that are examined for one Service, summed over its ports.
const EXAMINED_ENDPOINTS_MAX: usize = 1 << 20;

/// The message of the event about a Service that exceeds these limits.
pub(crate) const EXCEEDED_MESSAGE: &str = "The Service is only partly forwarded, because its ports, \
    addresses, endpoints and source ranges need too many rules. Split it into smaller Services.";

/// What each frontend of one Service may use.
#[derive(Debug)]
pub(crate) struct ServiceLimits {
    /// How many of the Service's ports are served.
    pub(crate) ports: usize,
    /// How many external and load balancer addresses are served.
    pub(crate) addresses: usize,
    /// How many endpoints are examined for each port.
    pub(crate) examined_endpoints: usize,
    entries_per_frontend: usize,
    /// Where the next shortened list of endpoints starts.
    offset: usize,
    /// Whether anything was left out.
    pub(crate) is_exceeded: bool,
}

impl ServiceLimits {
    /// Returns the limits for a Service with so many `ports`, and `addresses` besides its cluster IP.
    pub(crate) fn new(ports: usize, addresses: usize, has_affinity: bool) -> Self {
        /// The cluster IP and the node port.
        const BASE_FRONTENDS_PER_PORT: usize = 2;

        let frontends_max = if has_affinity { AFFINITY_FRONTENDS_MAX } else { FRONTENDS_MAX };
        let entries_max = if has_affinity { AFFINITY_ENTRIES_MAX } else { ENTRIES_MAX };

        let served_ports = ports.clamp(1, frontends_max / BASE_FRONTENDS_PER_PORT);
        let served_addresses =
            addresses.min(frontends_max / served_ports - BASE_FRONTENDS_PER_PORT);
        let frontends = served_ports * (BASE_FRONTENDS_PER_PORT + served_addresses);

        Self {
            ports: served_ports,
            addresses: served_addresses,
            examined_endpoints: EXAMINED_ENDPOINTS_MAX / served_ports,
            entries_per_frontend: entries_max / frontends,
            offset: 0,
            is_exceeded: served_ports < ports || served_addresses < addresses,
        }
    }

    /// Returns a copy of `backend` that fits into one frontend's share.
    ///
    /// Successive frontends get different endpoints, so that all pods receive traffic.
    pub(crate) fn fit<A: Clone>(&mut self, backend: &Backend<A>) -> Backend<A> {
        let mut endpoints = backend.endpoints.as_slice();
        if endpoints.len() > self.entries_per_frontend {
            let start =
                (self.offset % endpoints.len()).min(endpoints.len() - self.entries_per_frontend);
            endpoints = &endpoints[start..start + self.entries_per_frontend];
            self.offset += self.entries_per_frontend;
            self.is_exceeded = true;
        }

        Backend {
            endpoints: endpoints.to_vec(),
            source_ranges: backend.source_ranges.clone(),
            ..*backend
        }
    }

    /// Shortens a list of allowed source ranges to one frontend's share. This allows fewer clients,
    /// never more.
    pub(crate) fn truncate_sources<T>(&mut self, sources: &mut Vec<T>) {
        self.is_exceeded |= sources.len() > self.entries_per_frontend;
        sources.truncate(self.entries_per_frontend);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::model::{LocalNode, ServiceModel};

    fn model(ports: u32, addresses: u32, endpoints: u32, affinity: &str) -> ServiceModel {
        let port = |n| json!({"name": format!("p{n}"), "port": n});
        let ports: Value = (1..=ports).map(port).collect();
        let address = |n: u32| json!(Ipv4Addr::from_bits(0xc612_0000 + n));
        let service = json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {
                "clusterIP": "10.96.0.9",
                "ports": ports,
                "externalIPs": (0..addresses).map(address).collect::<Value>(),
                "sessionAffinity": affinity,
            },
        });
        let endpoint = |n: u32| json!({"addresses": [Ipv4Addr::from_bits(0x0af4_0000 + n)]});
        let slice = json!({
            "metadata": {"namespace": "ns", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": (0..endpoints).map(endpoint).collect::<Value>(),
        });

        ServiceModel::new(
            &[Arc::new(serde_json::from_value(service).unwrap())],
            &[Arc::new(serde_json::from_value(slice).unwrap())],
            LocalNode::default(),
        )
    }

    fn entries(model: &ServiceModel) -> usize {
        model.frontends.values().map(|backend| backend.endpoints.len()).sum()
    }

    #[test]
    fn oversized_service_is_truncated_but_keeps_its_cluster_ip() {
        for (affinity, frontends_max, entries_max) in [
            ("None", FRONTENDS_MAX, ENTRIES_MAX),
            ("ClientIP", AFFINITY_FRONTENDS_MAX, AFFINITY_ENTRIES_MAX),
        ] {
            let model = model(300, 300, 100, affinity);

            assert!(model.is_truncated);
            assert!(model.frontends.len() <= frontends_max && entries(&model) <= entries_max);
            assert!(model.frontends.values().all(|backend| !backend.endpoints.is_empty()));
            assert_eq!(
                model.frontends.values().filter(|backend| backend.is_cluster_ip()).count(),
                300
            );
        }
    }

    #[test]
    fn large_ordinary_service_is_complete() {
        let model = model(3, 2, 5000, "None");

        assert!(!model.is_truncated);
        assert_eq!(entries(&model), 3 * 3 * 5000);
    }
}
