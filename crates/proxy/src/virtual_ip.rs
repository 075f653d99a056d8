//! A virtual IP that one of several hosts holds, as with keepalived or kube-vip.
//!
//! The hosts elect the holder by ARP or NDP, as for LoadBalancer IPs. The holder adds the IP to its
//! loopback interface with a short lifetime and keeps renewing it, so the kernel removes it if the
//! process is killed or hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use collect_btree::CollectBTree as _;
use daemon::Context;
use futures::FutureExt as _;
use rtnetlink::Handle;
use tokio::sync::watch;

use crate::linux::routes;
pub use crate::load_balancer::l2::Penalty;
use crate::load_balancer::l2::{self, NeighborProtocol};

const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses that this host is a candidate for. The host with the lowest penalty gets each.
pub type Candidacy = BTreeMap<IpAddr, Penalty>;

/// What an address is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The API server, which may stop together with this process.
    Api,
    /// The Ingress controller, which keeps serving while this process restarts. The address is from a
    /// pool. If that is routed to the hosts instead of being on their link, all of them have it.
    Ingress,
}

impl Purpose {
    /// Returns how long the kernel keeps the address without a renewal.
    fn lifetime_seconds(self) -> u32 {
        match self {
            Self::Api => 3,
            Self::Ingress => 10,
        }
    }
}

/// Returns whether `address` is on the subnet of one of this host's interfaces. Otherwise this host
/// cannot hold it.
#[must_use]
pub fn is_on_link(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => l2::is_on_link(address),
        IpAddr::V6(address) => l2::is_on_link(address),
    }
}

/// Takes part in the elections for the addresses of `candidacy`, until shutdown. If `keeps_serving`
/// is then true, the other hosts leave the addresses here for the time of a restart.
///
/// # Errors
/// Fails if an address cannot be added or announced, for example without root privileges.
pub async fn run(
    purpose: Purpose,
    candidacy: watch::Receiver<Candidacy>,
    keeps_serving: impl Future<Output = bool> + Send + 'static,
    ctx: Context,
) -> anyhow::Result<()> {
    let handle = routes::connect_rtnetlink(&ctx)?;
    let keeps_serving = keeps_serving.shared();
    let ipv4 = elect::<Ipv4Addr>(purpose, candidacy.clone(), keeps_serving.clone(), &handle, &ctx);
    let ipv6 = elect::<Ipv6Addr>(purpose, candidacy, keeps_serving, &handle, &ctx);
    tokio::try_join!(ipv4, ipv6).map(drop)
}

async fn elect<A: NeighborProtocol>(
    purpose: Purpose,
    mut candidacy: watch::Receiver<Candidacy>,
    keeps_serving: impl Future<Output = bool> + Send + 'static,
    handle: &Handle,
    ctx: &Context,
) -> anyhow::Result<()> {
    let l2::Announcer { candidates, mut owned } = l2::start::<A>(keeps_serving, ctx);
    let mut held = BTreeSet::<A>::new();
    candidacy.mark_changed();

    loop {
        tokio::select! {
            biased;
            () = ctx.shutdown.cancelled() => break,
            Ok(()) = candidacy.changed() => {
                let all = candidacy.borrow_and_update().clone().into_iter();
                let of_family = all.filter_map(|(ip, penalty)| Some((A::from_ip(ip)?, penalty)));
                candidates.send_replace(of_family.collect_map());
            }
            Ok(()) = owned.changed() => {}
            () = tokio::time::sleep(RENEW_INTERVAL), if !held.is_empty() => {}
        }

        let mut wanted = owned.borrow_and_update().clone();
        if purpose == Purpose::Ingress {
            wanted.extend(candidates.borrow().keys().filter(|address| !l2::is_on_link(**address)));
        }

        for &address in held.difference(&wanted) {
            routes::delete_loopback_address(handle, address.into()).await?;
        }
        for &address in &wanted {
            routes::lease_loopback_address(handle, address.into(), purpose.lifetime_seconds())
                .await?;
        }
        held = wanted;
    }

    if purpose == Purpose::Api {
        for address in held {
            routes::delete_loopback_address(handle, address.into()).await?;
        }
    }
    Ok(())
}
