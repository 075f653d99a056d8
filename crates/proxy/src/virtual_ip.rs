//! A virtual IP that one of several hosts holds, as with keepalived or kube-vip.
//!
//! The hosts elect the holder by ARP or NDP, as for LoadBalancer IPs. The holder adds the IP to its
//! loopback interface with a short lifetime and keeps renewing it, so the kernel removes it if the
//! process is killed or hangs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use daemon::Context;
use rtnetlink::Handle;
use tokio::sync::watch;

use crate::linux::routes;
use crate::load_balancer::l2::{self, NeighborProtocol};

/// How long the kernel keeps the address without a renewal, in seconds.
const ADDRESS_LIFETIME_SECONDS: u32 = 3;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether `address` is on the subnet of one of this host's interfaces. Otherwise this host
/// cannot hold it.
#[must_use]
pub fn is_on_link(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => l2::is_on_link(address),
        IpAddr::V6(address) => l2::is_on_link(address),
    }
}

/// Takes part in the election for `address` whenever `eligible` is true, until shutdown.
///
/// # Errors
/// Fails if the address cannot be added or announced, for example without root privileges.
pub async fn run(
    address: IpAddr,
    eligible: watch::Receiver<bool>,
    ctx: &Context,
) -> anyhow::Result<()> {
    let handle = routes::connect_rtnetlink(ctx)?;
    match address {
        IpAddr::V4(address) => elect(address, eligible, &handle, ctx).await,
        IpAddr::V6(address) => elect(address, eligible, &handle, ctx).await,
    }
}

async fn elect<A: NeighborProtocol>(
    address: A,
    mut eligible: watch::Receiver<bool>,
    handle: &Handle,
    ctx: &Context,
) -> anyhow::Result<()> {
    let l2::Announcer { candidates, mut owned } = l2::start::<A>(ctx);
    let mut is_holder = false;
    eligible.mark_changed();

    while !ctx.shutdown.is_cancelled() {
        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            Ok(()) = eligible.changed() => {
                let is_eligible = *eligible.borrow_and_update();
                candidates.send_replace(BTreeSet::from_iter(is_eligible.then_some(address)));
            }
            Ok(()) = owned.changed() => {}
            () = tokio::time::sleep(RENEW_INTERVAL), if is_holder => {}
        }

        let was_holder = is_holder;
        is_holder = owned.borrow_and_update().contains(&address) && !ctx.shutdown.is_cancelled();
        if is_holder {
            routes::lease_loopback_address(handle, address.into(), ADDRESS_LIFETIME_SECONDS)
                .await?;
        } else if was_holder {
            routes::delete_loopback_address(handle, address.into()).await?;
        }
    }

    Ok(())
}
