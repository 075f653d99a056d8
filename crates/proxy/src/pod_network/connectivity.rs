//! Tests pod traffic from this node to others, for `ironclad status`.
//!
//! It pings the next hop of each pod route from the gateway address of the local pods. The request
//! and the reply thus take the paths of pod traffic, and have a pod address at one end.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;

use super::{ROUTE_PROTOCOL, WIREGUARD_ROUTE_PROTOCOL, gateway_address, pod_cidrs};
use crate::error::{Error, Result, ResultExt as _};
use crate::linux::network_state::NetworkState;
use crate::linux::ping::{Ping, ping_all};

/// Pings that a node must miss to count as unreachable.
const ATTEMPTS: usize = 3;

/// Returns the names of the `peers` whose pods the pods of the node `local` cannot reach.
///
/// # Errors
/// Says why this host cannot run the test.
pub async fn unreachable_nodes(local: &Node, peers: &[&Node]) -> Result<BTreeSet<String>> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Error::NotRoot);
    }
    let (connection, handle, _) =
        rtnetlink::new_connection().context("cannot open route netlink")?;
    let state = tokio::select! {
        state = NetworkState::read(&handle) => state?,
        () = connection => return Err(Error::NetlinkClosed),
    };

    // The tunnel and the interface of each pod have the gateway address.
    let mut sources: Vec<_> = pod_cidrs(local).into_iter().map(gateway_address).collect();
    sources.retain(|ip| state.interfaces.values().any(|link| link.addresses.contains(ip)));
    if sources.is_empty() {
        return Err(Error::NoPods);
    }

    let mut unreachable = BTreeSet::new();
    let mut pending = Vec::new();
    for peer in peers {
        let name = peer.metadata.name.clone().unwrap_or_default();
        for cidr in pod_cidrs(peer) {
            let source = sources.iter().copied().find(|ip| ip.is_ipv4() == cidr.addr().is_ipv4());
            let mut routes = state.routes.iter().filter(|route| route.destination == cidr);
            let next_hop = routes.find_map(|route| match route.protocol.into() {
                ROUTE_PROTOCOL => route.gateway,
                WIREGUARD_ROUTE_PROTOCOL => Some(cidr.addr()),
                _ => None,
            });

            match next_hop {
                _ if source.is_none() => {}
                Some(target) => {
                    pending.push((name.clone(), Ping { target, source, interface: None }))
                }
                None => unreachable.extend([name.clone()]),
            }
        }
    }

    for _ in 0..ATTEMPTS {
        let pings: Vec<Ping> = pending.iter().map(|(_, ping)| *ping).collect();
        let mut results = ping_all(&pings).await.into_iter();
        pending.retain(|_| !matches!(results.next(), Some(Ok(true))));
    }

    unreachable.extend(pending.into_iter().map(|(name, _)| name));
    Ok(unreachable)
}
