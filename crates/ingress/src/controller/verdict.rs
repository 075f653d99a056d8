//! Decides how well this host can serve, from what the `monitor` has observed.
//!
//! Only paths to nodes count. A backend without ready pods is the same on all hosts, and is ignored.

use std::collections::{BTreeMap, BTreeSet};

use client::Key;
use ingress_verdict::Verdict;

/// Consecutive rounds without a reply after which a node is unreachable.
const MISSES_MAX: u8 = 4;

/// A way in which a node can reply, in ascending order of what it proves over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Probe {
    /// A backend's pod. It is not probed again, and its node is then assumed to be reachable.
    Pod,
    /// The node's agent, outside the pod network.
    Agent,
    /// The node's address in the pod network. Other network plugins do not have it.
    PodGateway,
}

/// The history of the probes of another node.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PeerState {
    /// The best probe that it has ever replied to. Lesser ones no longer count.
    pub(super) best: Option<Probe>,
    misses: u8,
}

impl PeerState {
    /// Records the best probe that got a reply in a round.
    pub(super) fn record(&mut self, reply: Option<Probe>) {
        self.best = self.best.max(reply);
        let is_alive = self.best == Some(Probe::Pod) || reply.is_some() && reply == self.best;
        self.misses = if is_alive { 0 } else { self.misses.saturating_add(1) };
    }

    pub(super) fn is_unreachable(self) -> bool {
        self.misses >= MISSES_MAX
    }
}

/// What a round has shown about the pods of a node, in ascending order of weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PodPath {
    NoPods,
    Silent,
    /// The node itself replies, so the fault is in the pod network.
    OnlyHostReplies,
    Works,
}

/// Returns whether a starting host has a pod network, given the weightiest result of the other nodes.
pub(super) fn has_pod_network(local: PodPath, remote: PodPath) -> bool {
    match remote {
        PodPath::Works => true,
        PodPath::OnlyHostReplies => false,
        // The last host serves from its own pods.
        PodPath::Silent => local == PodPath::Works,
        // No other host could serve better, and a tenant can make its own pods silent.
        PodPath::NoPods => true,
    }
}

#[derive(Clone, Copy)]
pub(super) struct Observed<'a> {
    pub(super) workers_respond: bool,
    pub(super) has_pod_network: bool,
    pub(super) has_ports: bool,
    pub(super) has_all_routes: bool,
    /// The number of other nodes that are probed.
    pub(super) peer_count: usize,
    pub(super) unreachable: &'a BTreeSet<String>,
    /// The nodes with ready endpoints of each Service that has any.
    pub(super) backends: &'a BTreeMap<Key, BTreeSet<String>>,
}

pub(super) fn decide(observed: Observed<'_>) -> Verdict {
    if !observed.workers_respond {
        return Verdict::Unresponsive;
    }
    if !observed.has_pod_network {
        return Verdict::NoPodNetwork;
    }
    if !observed.has_ports {
        return Verdict::PortClosed;
    }
    if !observed.has_all_routes {
        return Verdict::CutOff;
    }
    if observed.unreachable.is_empty() {
        return Verdict::Serving;
    }

    // Namespaces are counted, so that a tenant gains no weight from many Services.
    let mut namespaces = BTreeSet::new();
    let mut affected = BTreeSet::new();
    for (service, nodes) in observed.backends {
        namespaces.insert(&service.namespace);
        if nodes.is_subset(observed.unreachable) {
            affected.insert(&service.namespace);
        }
    }

    let is_isolated = 2 * observed.unreachable.len() > observed.peer_count;
    match (is_isolated, affected.len()) {
        (false, 0) => Verdict::Serving,
        (false, _) => Verdict::MissingBackends,
        (true, 0) => Verdict::Isolated,
        (true, count) if 2 * count <= namespaces.len() => Verdict::IsolatedMissingBackends,
        (true, _) => Verdict::CutOff,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Observed<'static> = Observed {
        workers_respond: true,
        has_pod_network: true,
        has_ports: true,
        has_all_routes: true,
        peer_count: 2,
        unreachable: &BTreeSet::new(),
        backends: &BTreeMap::new(),
    };

    #[test]
    fn local_faults_rule_a_host_out() {
        assert_eq!(decide(HEALTHY), Verdict::Serving);
        assert_eq!(decide(Observed { workers_respond: false, ..HEALTHY }), Verdict::Unresponsive);
        assert_eq!(decide(Observed { has_pod_network: false, ..HEALTHY }), Verdict::NoPodNetwork);
        assert_eq!(decide(Observed { has_ports: false, ..HEALTHY }), Verdict::PortClosed);
        assert_eq!(decide(Observed { has_all_routes: false, ..HEALTHY }), Verdict::CutOff);
    }

    #[test]
    fn verdict_of_n1_follows_the_nodes_and_backends_that_it_reaches() {
        let names = |text: &str| BTreeSet::from_iter(text.split_whitespace().map(String::from));

        // Each backend has a namespace and nodes.
        for (unreachable, backends, expected) in [
            ("n2", vec![("a", "n2 n3")], Verdict::Serving),
            ("n2", vec![("a", "n2")], Verdict::MissingBackends),
            ("n2 n3", vec![], Verdict::Isolated),
            ("n2 n3", vec![("a", "n1 n2")], Verdict::Isolated),
            (
                "n2 n3",
                vec![("a", "n1"), ("b", "n2"), ("b", "n3")],
                Verdict::IsolatedMissingBackends,
            ),
            ("n2 n3", vec![("a", "n2 n3")], Verdict::CutOff),
        ] {
            let backends = backends
                .into_iter()
                .map(|(namespace, nodes)| (Key::new(namespace, nodes), names(nodes)));
            let observed = Observed {
                unreachable: &names(unreachable),
                backends: &backends.collect(),
                ..HEALTHY
            };
            assert_eq!(decide(observed), expected, "{:?}", observed.backends);
        }
    }

    #[test]
    fn node_is_judged_by_the_best_probe_that_it_ever_replied_to() {
        for (first, then, is_unreachable) in [
            (None, None, true),
            (Some(Probe::Pod), None, false),
            (Some(Probe::Agent), None, true),
            (Some(Probe::Agent), Some(Probe::Agent), false),
            (Some(Probe::PodGateway), Some(Probe::Agent), true),
        ] {
            let mut state = PeerState::default();
            state.record(first);
            (0..MISSES_MAX).for_each(|_| state.record(then));
            assert_eq!(state.is_unreachable(), is_unreachable, "{first:?}, {then:?}");
        }
    }

    #[test]
    fn starting_host_waits_only_for_pods_that_it_should_reach() {
        for (local, remote, expected) in [
            (PodPath::NoPods, PodPath::NoPods, true),
            (PodPath::Silent, PodPath::NoPods, true),
            (PodPath::Silent, PodPath::Works, true),
            (PodPath::Works, PodPath::OnlyHostReplies, false),
            (PodPath::Works, PodPath::Silent, true),
            (PodPath::NoPods, PodPath::Silent, false),
        ] {
            assert_eq!(has_pod_network(local, remote), expected, "{local:?}, {remote:?}");
        }
    }
}
