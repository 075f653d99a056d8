//! Deletes stale conntrack entries: UDP entries for removed endpoints, and unanswered TCP
//! connections to them.
//!
//! DNAT is decided on a connection's first packet, so a UDP client that keeps sending would never
//! reach a new endpoint. Entries are listed and deleted over ctnetlink. Upstream:
//! `pkg/proxy/conntrack`.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::linux::netlink::{self, NETLINK_NETFILTER, find_attribute};
use crate::model::{Address, Frontend, Protocol, ServiceModel};
use crate::proxier::nftables::IpFamily;

/// Minimum interval between TCP cleanups. Each scans the kernel's entire table, which takes
/// milliseconds of CPU.
const TCP_CLEANUP_INTERVAL: Duration = Duration::from_secs(2);

/// A conntrack entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConntrackEntry<A = Ipv4Addr> {
    /// The original destination address and port.
    pub original_destination: (A, u16),
    /// The source of the reply, which is the endpoint after DNAT.
    pub reply_source: (A, u16),
    /// The raw original-tuple attribute, which identifies the entry for deletion.
    original_tuple: Vec<u8>,
}

/// Returns the UDP frontends that may have stale entries. If `old` is `None`, returns all of them.
#[must_use]
pub fn stale_udp_frontends<A: Address>(
    old: Option<&ServiceModel<A>>,
    new: &ServiceModel<A>,
) -> Vec<Frontend<A>> {
    let is_udp = |frontend: &Frontend<A>| {
        matches!(
            frontend,
            Frontend::Address(_, Protocol::Udp, _) | Frontend::NodePort(Protocol::Udp, _)
        )
    };

    let Some(old) = old else {
        return new.frontends.keys().filter(|frontend| is_udp(frontend)).copied().collect();
    };

    let before = old.frontends.keys().filter(|frontend| !new.frontends.contains_key(*frontend));
    let frontends = before.chain(new.frontends.keys()).filter(|frontend| is_udp(frontend));
    let targets = |model: &ServiceModel<A>, frontend: &Frontend<A>| {
        model.frontends.get(frontend).map(|b| b.endpoints.clone()).unwrap_or_default()
    };

    let stale = |frontend: &&Frontend<A>| {
        let before = targets(old, frontend);
        let after = targets(new, frontend);
        // An endpoint was removed, or the first one was added and unreplied entries would bypass
        // it.
        before.iter().any(|t| !after.contains(t)) || (before.is_empty() && !after.is_empty())
    };
    frontends.filter(stale).copied().collect()
}

/// Returns whether an entry targets one of `frontends` but leads to something other than its
/// endpoints.
#[must_use]
pub fn is_stale<A: Address>(
    entry: &ConntrackEntry<A>,
    frontends: &[Frontend<A>],
    model: &ServiceModel<A>,
) -> bool {
    frontends.iter().any(|frontend| {
        let matches_frontend = match frontend {
            Frontend::Address(address, _, port) => entry.original_destination == (*address, *port),
            Frontend::NodePort(_, port) => entry.original_destination.1 == *port,
        };

        let targets =
            model.frontends.get(frontend).map(|b| b.endpoints.as_slice()).unwrap_or_default();
        matches_frontend && !targets.iter().any(|t| (t.address, t.port) == entry.reply_source)
    })
}

const CTNETLINK: u16 = 1 << 8;
const GET: u16 = 1;
const DELETE: u16 = 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;

/// Deletes the UDP entries that are stale under `model` and returns their number.
///
/// # Errors
/// Fails if the conntrack table cannot be read.
pub fn clear_stale_udp<A: IpFamily>(
    frontends: &[Frontend<A>],
    model: &ServiceModel<A>,
) -> anyhow::Result<usize> {
    if frontends.is_empty() {
        return Ok(0);
    }

    delete_entries::<A>(&[], |attributes| {
        parse_entry(attributes, Protocol::Udp).filter(|entry| is_stale(entry, frontends, model))
    })
}

/// Deletes unanswered TCP entries for removed endpoints, so that a retransmitted SYN reaches
/// another endpoint.
pub(crate) struct TcpCleaner<A> {
    /// Endpoints removed since the last cleanup.
    removed: Arc<Mutex<BTreeSet<A>>>,
    wake: watch::Sender<()>,
}

impl<A: IpFamily> TcpCleaner<A> {
    pub(crate) fn start(ctx: &Context) -> Self {
        let removed = Arc::<Mutex<BTreeSet<A>>>::default();
        let (wake, mut woken) = watch::channel(());
        let pending = removed.clone();
        let tasks = ctx.tasks.clone();

        ctx.tasks.spawn(async move {
            while woken.changed().await.is_ok() {
                let pods = std::mem::take(&mut *pending.lock());
                if let Ok(Err(error)) = tasks.spawn_blocking(move || delete_unanswered(&pods)).await
                {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to delete unanswered conntrack entries"
                    );
                }

                tokio::time::sleep(TCP_CLEANUP_INTERVAL).await;
            }
        });

        Self { removed, wake }
    }

    /// Schedules a cleanup. Call it once no rule leads to `pods`.
    pub(crate) fn schedule(&self, pods: BTreeSet<A>) {
        if !pods.is_empty() {
            self.removed.lock().extend(pods);
            self.wake.send_replace(());
        }
    }
}

/// Returns the endpoints that were removed from TCP frontends.
pub(crate) fn removed_tcp_endpoints<A: Address>(
    old: &ServiceModel<A>,
    new: &ServiceModel<A>,
) -> BTreeSet<A> {
    let mut removed = BTreeSet::new();
    for (frontend, before) in &old.frontends {
        if let Frontend::Address(_, Protocol::Tcp, _) | Frontend::NodePort(Protocol::Tcp, _) =
            frontend
        {
            let after = new.frontends.get(frontend).into_iter().flat_map(|after| &after.endpoints);
            let stay: BTreeSet<A> = after.map(|target| target.address).collect();
            removed.extend(
                before.endpoints.iter().map(|t| t.address).filter(|pod| !stay.contains(pod)),
            );
        }
    }

    removed
}

/// Deletes the unreplied TCP entries for `pods` and returns their number.
fn delete_unanswered<A: IpFamily>(pods: &BTreeSet<A>) -> anyhow::Result<usize> {
    const STATUS: u16 = 3;
    const STATUS_MASK: u16 = 26;
    const SEEN_REPLY: u32 = 2;

    // Linux 5.15 and later apply this filter in the kernel.
    let filter = [(STATUS, 0), (STATUS_MASK, SEEN_REPLY)];
    let filter =
        filter.map(|(kind, bits)| netlink::encode_attribute(kind, &bits.to_be_bytes())).concat();

    delete_entries::<A>(&filter, |attributes| {
        let status = u32::from_be_bytes(find_attribute(attributes, STATUS)?.1.try_into().ok()?);
        let entry = parse_entry::<A>(attributes, Protocol::Tcp)?;
        (pods.contains(&entry.reply_source.0) && status & SEEN_REPLY == 0).then_some(entry)
    })
}

/// Dumps the table with the attributes in `filter` and deletes the entries that `pick` returns.
fn delete_entries<A: IpFamily>(
    filter: &[u8],
    pick: impl FnMut(&[u8]) -> Option<ConntrackEntry<A>>,
) -> anyhow::Result<usize> {
    // The `nfgenmsg` header, which starts with the address family.
    let family = [A::PROTOCOL as u8, 0, 0, 0];
    let request = netlink::build_message(CTNETLINK | GET, netlink::DUMP, family, filter);
    let stale = netlink::read_dump(&netlink::send_request(NETLINK_NETFILTER, &request, 1)?, pick)
        .context("list conntrack entries")?;

    for entry in &stale {
        let request = netlink::build_message(
            CTNETLINK | DELETE,
            netlink::ACKNOWLEDGE,
            family,
            &entry.original_tuple,
        );

        let socket = netlink::send_request(NETLINK_NETFILTER, &request, 1)?;

        // Ignore the result, because the entry may have expired already.
        socket.recv_from_full().context("delete a conntrack entry")?;
    }

    Ok(stale.len())
}

/// Parses an entry. Returns `None` for another protocol.
fn parse_entry<A: IpFamily>(attributes: &[u8], protocol: Protocol) -> Option<ConntrackEntry<A>> {
    const ADDRESSES: u16 = 1;
    const PORTS: u16 = 2;
    const NUMBER: u16 = 1;
    const SOURCE_PORT: u16 = 2;
    const DESTINATION_PORT: u16 = 3;

    let parse_tuple = |tuple: &[u8], address: u16, port: u16| {
        let (_, addresses) = find_attribute(tuple, ADDRESSES)?;
        let (_, ports) = find_attribute(tuple, PORTS)?;
        let (_, number) = find_attribute(ports, NUMBER)?;
        let address = A::from_bytes(find_attribute(addresses, address)?.1)?;
        let port: [u8; 2] = find_attribute(ports, port)?.1.try_into().ok()?;

        (number == [protocol.number()]).then(|| (address, u16::from_be_bytes(port)))
    };

    let (original_tuple, original) = find_attribute(attributes, TUPLE_ORIGINAL)?;
    let (_, reply) = find_attribute(attributes, TUPLE_REPLY)?;
    Some(ConntrackEntry {
        original_destination: parse_tuple(original, A::TUPLE + 1, DESTINATION_PORT)?,
        reply_source: parse_tuple(reply, A::TUPLE, SOURCE_PORT)?,
        original_tuple: original_tuple.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Backend, ServiceEndpoint};

    const CLUSTER: Frontend = Frontend::Address(Ipv4Addr::new(10, 96, 0, 10), Protocol::Udp, 53);

    fn pod(last: u8) -> (Ipv4Addr, u16) {
        (Ipv4Addr::new(10, 244, 0, last), 5353)
    }

    fn model(pods: &[u8]) -> ServiceModel {
        let target = |last: &u8| ServiceEndpoint { address: pod(*last).0, port: 5353 };
        let targets = pods.iter().map(target).collect();
        let backend = Backend { endpoints: targets, ..Backend::default() };
        ServiceModel { frontends: [(CLUSTER, backend)].into(), ..ServiceModel::default() }
    }

    #[test]
    fn udp_entries_are_stale_after_endpoint_removal() {
        let frontend = [CLUSTER];
        assert_eq!(stale_udp_frontends(Some(&model(&[5, 6])), &model(&[6])), frontend);
        assert_eq!(stale_udp_frontends(Some(&model(&[])), &model(&[6])), frontend);
        assert_eq!(stale_udp_frontends(Some(&model(&[5])), &ServiceModel::default()), frontend);
        assert_eq!(stale_udp_frontends(None, &model(&[5])), frontend);
        assert!(stale_udp_frontends(Some(&model(&[5])), &model(&[5, 6])).is_empty());

        let original_destination = (Ipv4Addr::new(10, 96, 0, 10), 53);
        let entry = |original_destination, reply_source| ConntrackEntry {
            original_destination,
            reply_source,
            original_tuple: Vec::new(),
        };
        assert!(is_stale(&entry(original_destination, pod(5)), &frontend, &model(&[6])));
        assert!(!is_stale(&entry(original_destination, pod(6)), &frontend, &model(&[6])));
        assert!(!is_stale(&entry((original_destination.0, 54), pod(5)), &frontend, &model(&[6])));
    }

    #[test]
    fn malformed_conntrack_messages_are_ignored() {
        assert_eq!(parse_entry::<Ipv4Addr>(&[], Protocol::Udp), None);
        assert_eq!(parse_entry::<Ipv4Addr>(&[255, 255, 1, 0, 0], Protocol::Udp), None);
        assert_eq!(parse_entry::<Ipv4Addr>(&[0, 0, 0, 0], Protocol::Udp), None);
    }
}
