//! Tracks the frontends of all Services, so that the cost of an update depends only on what
//! changed.
//!
//! Upstream: `ServiceChangeTracker` and `ServicePortMap` in `pkg/proxy`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use client::Key;
use collect_btree::CollectBTree as _;

use crate::model::{Address, Backend, Frontend, HealthCheck, LoadBalancerIp, ServiceModel};

/// The frontends that an update changed. Unchanged frontends are in neither model.
#[derive(Debug)]
pub struct ModelChange<A = Ipv4Addr> {
    /// Their state before the update.
    pub old: ServiceModel<A>,
    /// Their state after the update.
    pub new: ServiceModel<A>,
}

impl<A: Address> ModelChange<A> {
    /// Returns whether the update changed nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.old == self.new
    }
}

/// The frontends that Services claim. In a conflict, the Service whose cluster IP it is wins, then
/// the one whose LoadBalancer IP it is, and otherwise the first by name.
#[derive(Debug)]
pub struct FrontendMap<A = Ipv4Addr> {
    claims: BTreeMap<Frontend<A>, BTreeMap<Key, Backend<A>>>,
    /// The frontends that each Service claims.
    by_service: BTreeMap<Key, Vec<Frontend<A>>>,
    health_checks: BTreeMap<Key, BTreeMap<u16, HealthCheck>>,
    load_balancer_ips: BTreeMap<Key, BTreeMap<A, LoadBalancerIp>>,
}

impl<A> Default for FrontendMap<A> {
    fn default() -> Self {
        let claims = BTreeMap::new();
        let by_service = BTreeMap::new();
        Self {
            claims,
            by_service,
            health_checks: BTreeMap::new(),
            load_balancer_ips: BTreeMap::new(),
        }
    }
}

impl<A: Address> FrontendMap<A> {
    fn winning_backend(&self, frontend: &Frontend<A>) -> Option<&Backend<A>> {
        self.claims
            .get(frontend)?
            .values()
            .min_by_key(|backend| (!backend.is_cluster_ip(), !backend.load_balancer))
    }

    /// Replaces the models of these Services. Returns the old and new state of the frontends that
    /// changed.
    pub fn update(
        &mut self,
        services: impl IntoIterator<Item = (Key, ServiceModel<A>)>,
    ) -> ModelChange<A> {
        let mut before: BTreeMap<Frontend<A>, Option<Backend<A>>> = BTreeMap::new();
        for (key, requested) in services {
            let claimed: Vec<Frontend<A>> = requested.frontends.keys().copied().collect();
            let previous = self.by_service.insert(key.clone(), claimed.clone()).unwrap_or_default();
            let touched: BTreeSet<Frontend<A>> = previous.into_iter().chain(claimed).collect_set();

            for frontend in touched {
                before.entry(frontend).or_insert_with(|| self.winning_backend(&frontend).cloned());
                if let Entry::Occupied(mut claims) = self.claims.entry(frontend) {
                    claims.get_mut().remove(&key);
                    if claims.get().is_empty() {
                        claims.remove();
                    }
                }
            }

            for (frontend, backend) in requested.frontends {
                self.claims.entry(frontend).or_default().insert(key.clone(), backend);
            }
            if self.by_service.get(&key).is_some_and(Vec::is_empty) {
                self.by_service.remove(&key);
            }

            self.health_checks.remove(&key);
            self.load_balancer_ips.remove(&key);

            if !requested.load_balancer_ips.is_empty() {
                self.load_balancer_ips.insert(key.clone(), requested.load_balancer_ips);
            }
            if !requested.health_checks.is_empty() {
                self.health_checks.insert(key, requested.health_checks);
            }
        }

        let mut old = ServiceModel::default();
        let mut new = ServiceModel::default();
        for (frontend, old_backend) in before {
            let new_backend = self.winning_backend(&frontend);
            if old_backend.as_ref() != new_backend {
                new.frontends.extend(new_backend.map(|backend| (frontend, backend.clone())));
                old.frontends.extend(old_backend.map(|backend| (frontend, backend)));
            }
        }

        ModelChange { old, new }
    }

    /// Returns the complete model of this node.
    #[must_use]
    pub fn to_model(&self) -> ServiceModel<A> {
        let frontends = self
            .claims
            .keys()
            .filter_map(|frontend| Some((*frontend, self.winning_backend(frontend)?.clone())));

        let health_checks = self.health_checks();
        let load_balancer_ips = self.load_balancer_ips();
        ServiceModel {
            frontends: frontends.collect_map(),
            health_checks,
            load_balancer_ips,
            is_truncated: false,
        }
    }

    /// Returns the LoadBalancer IPs that this node can announce.
    #[must_use]
    pub fn load_balancer_ips(&self) -> BTreeMap<A, LoadBalancerIp> {
        let mut all = BTreeMap::<A, LoadBalancerIp>::new();
        for (address, ip) in self.load_balancer_ips.values().flatten() {
            all.entry(*address).or_default().merge(*ip);
        }
        all
    }

    /// Returns the health checks by node port.
    #[must_use]
    pub fn health_checks(&self) -> BTreeMap<u16, HealthCheck> {
        self.health_checks
            .values()
            .flatten()
            .map(|(port, check)| (*port, check.clone()))
            .collect_map()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Protocol, ServiceEndpoint};

    fn node_ports(ports: &[u16], pod: u8) -> ServiceModel {
        let target = ServiceEndpoint { address: Ipv4Addr::new(10, 0, 0, pod), port: 1 };
        let backend = Backend { endpoints: vec![target], ..Backend::default() };
        let frontend = |port: &u16| (Frontend::NodePort(Protocol::Tcp, *port), backend.clone());
        ServiceModel { frontends: ports.iter().map(frontend).collect(), ..ServiceModel::default() }
    }

    fn key(name: &str) -> Key {
        Key::new("ns", name)
    }

    #[test]
    fn update_returns_only_changed_frontends() {
        let mut frontends = FrontendMap::default();
        let ModelChange { old, new } =
            frontends.update([(key("a"), node_ports(&[1, 2], 5)), (key("b"), node_ports(&[3], 6))]);
        assert_eq!((old, &new), (ServiceModel::default(), &frontends.to_model()));

        let ModelChange { old, new } = frontends.update([(key("a"), node_ports(&[1, 4], 5))]);
        assert_eq!((old, new), (node_ports(&[2], 5), node_ports(&[4], 5)));

        let ModelChange { old, new } = frontends.update([(key("b"), node_ports(&[3], 6))]);
        assert_eq!((old, new), (ServiceModel::default(), ServiceModel::default()));
        frontends
            .update([(key("a"), ServiceModel::default()), (key("b"), ServiceModel::default())]);
        assert_eq!(frontends.to_model(), ServiceModel::default());
        assert!(frontends.by_service.is_empty() && frontends.claims.is_empty());
    }

    #[test]
    fn conflicting_frontend_passes_to_next_service() {
        let mut frontends = FrontendMap::default();
        frontends.update([(key("b"), node_ports(&[1], 6))]);

        let ModelChange { old, new } = frontends.update([(key("a"), node_ports(&[1], 5))]);
        assert_eq!((old, new), (node_ports(&[1], 6), node_ports(&[1], 5)));

        let ModelChange { old, new } = frontends.update([(key("a"), ServiceModel::default())]);
        assert_eq!((old, new), (node_ports(&[1], 5), node_ports(&[1], 6)));
    }
}
