//! Chooses between the direct route and the tunnel for each node on a shared link.
//!
//! Cloud networks drop packets whose source or destination is not a node's own address. The selector
//! pings each such node twice: directly, from an address in the local pod CIDR, and through the
//! tunnel. It switches to the tunnel only if that works and the direct route does not. Nodes
//! therefore need not agree on anything, and one that has no tunnel keeps its direct route.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use tokio::sync::watch;

use super::{PodRoutes, VXLAN_INTERFACE, gateway_address};
use crate::linux::ping::{Ping, ping_all};
use crate::linux::routes::RESYNC_INTERVAL;

/// Consecutive rounds that must call for the other path before it is taken.
const ROUNDS_BEFORE_SWITCH: u8 = 3;

/// Which of a node's paths replied in one round.
#[derive(Debug, Clone, Copy)]
struct Replies {
    direct: bool,
    tunnel: bool,
}

#[derive(Debug, Default)]
struct PathSelector {
    /// The pod CIDRs that need the tunnel.
    blocked: BTreeSet<IpNet>,
    /// The consecutive rounds that called for the other path.
    failures: BTreeMap<IpNet, u8>,
}

impl PathSelector {
    fn record(&mut self, cidr: IpNet, replies: Replies) {
        // While the tunnel is in use, the direct ping is masqueraded and proves nothing.
        let is_blocked = self.blocked.contains(&cidr);
        let needs_switch =
            if is_blocked { !replies.tunnel } else { replies.tunnel && !replies.direct };

        let failures = self.failures.remove(&cidr).unwrap_or(0) + 1;
        if !needs_switch {
            return;
        }

        if failures < ROUNDS_BEFORE_SWITCH {
            self.failures.insert(cidr, failures);
        } else if is_blocked {
            tracing::info!(%cidr, "the tunnel to a node does not work, trying the direct route");
            self.blocked.remove(&cidr);
        } else {
            tracing::info!(%cidr, "the network drops pod traffic to a node, using the tunnel");
            self.blocked.insert(cidr);
        }
    }
}

/// Tests the paths of the `applied` routes, and keeps `blocked` up to date.
pub(super) async fn run(
    mut applied: watch::Receiver<PodRoutes>,
    blocked: watch::Sender<BTreeSet<IpNet>>,
) {
    let mut selector = PathSelector { blocked: blocked.borrow().clone(), ..Default::default() };
    if applied.changed().await.is_err() {
        return std::future::pending().await;
    }

    loop {
        let routes = applied.borrow_and_update().clone();
        selector.blocked.retain(|cidr| routes.on_link.contains_key(cidr));
        selector.failures.retain(|cidr, _| routes.on_link.contains_key(cidr));

        let mut cidrs = Vec::new();
        let mut pings = Vec::new();
        for (cidr, node) in &routes.on_link {
            let is_same_family = |local: &&IpNet| local.addr().is_ipv4() == cidr.addr().is_ipv4();
            let Some(local) = routes.local_cidrs.iter().find(is_same_family) else { continue };

            let direct = Some(gateway_address(*local));
            let tunnel = Some(local.addr());
            cidrs.push(*cidr);
            pings.push(Ping { target: node.address, source: direct, interface: None });
            pings.push(Ping {
                target: cidr.addr(),
                source: tunnel,
                interface: Some(VXLAN_INTERFACE),
            });
        }

        let results = ping_all(&pings).await;
        for (cidr, results) in cidrs.into_iter().zip(results.chunks(2)) {
            match *results {
                [Ok(direct), Ok(tunnel)] => selector.record(cidr, Replies { direct, tunnel }),
                // A local failure says nothing about the network.
                _ => selector.failures.retain(|other, _| *other != cidr),
            }
        }

        if *blocked.borrow() != selector.blocked {
            blocked.send_replace(selector.blocked.clone());
        }

        // Confirm a failure at once. Such a round has already waited for the missing reply.
        if selector.failures.is_empty() {
            tokio::select! {
                Ok(()) = applied.changed() => {}
                () = tokio::time::sleep(RESYNC_INTERVAL) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnel_is_used_only_while_it_works_and_after_the_direct_route_has_failed() {
        // In each round, `b`oth paths reply, only the `d`irect one, only the `t`unnel, or neither.
        for (rounds, uses_tunnel) in [
            ("bbbb", false),
            ("dddd", false),
            ("....", false),
            ("ttbtt", false),
            ("ttt", true),
            ("tttbbbb", true),
            ("ttt..t..", true),
            ("tttddd", false),
        ] {
            let cidr: IpNet = "10.244.1.0/24".parse().unwrap();
            let mut selector = PathSelector::default();
            for round in rounds.chars() {
                let replies =
                    Replies { direct: "bd".contains(round), tunnel: "bt".contains(round) };
                selector.record(cidr, replies);
            }

            assert_eq!(selector.blocked.contains(&cidr), uses_tunnel, "{rounds}");
        }
    }
}
