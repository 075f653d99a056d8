//! Deletes stale conntrack entries: UDP entries for removed endpoints, and unanswered TCP
//! connections to them.
//!
//! DNAT is decided on a connection's first packet, so a UDP client that keeps sending would never
//! reach a new endpoint. Entries are listed and deleted over ctnetlink. Upstream:
//! `pkg/proxy/conntrack`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use collect_btree::CollectBTree as _;
use daemon::Context;
use netlink_packet_core::{DefaultNla, NLM_F_ACK, NLM_F_DUMP};
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Status, Tuple,
};
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::{Result, ResultExt as _};
use crate::linux::netlink::{self, NETLINK_NETFILTER};
use crate::model::{ANY_PORT, Address, Frontend, Protocol, ServiceEndpoint, ServiceModel};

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
    /// The original tuple, which identifies the entry for deletion.
    original_tuple: Vec<Tuple>,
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

    let removed = old.frontends.keys().filter(|frontend| !new.frontends.contains_key(*frontend));
    let frontends = removed.chain(new.frontends.keys()).filter(|frontend| is_udp(frontend));
    let endpoints_of = |model: &ServiceModel<A>, frontend: &Frontend<A>| {
        model.frontends.get(frontend).map(|b| b.endpoints.clone()).unwrap_or_default()
    };

    let stale = |frontend: &&Frontend<A>| {
        let removed = endpoints_of(old, frontend);
        let after = endpoints_of(new, frontend);
        // An endpoint was removed, or the first one was added and unreplied entries would bypass
        // it.
        removed.iter().any(|t| !after.contains(t)) || (removed.is_empty() && !after.is_empty())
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
        let (destination, port) = entry.original_destination;
        let matches_frontend = match frontend {
            Frontend::Address(address, protocol, ANY_PORT) => {
                *address == destination
                    && !model.frontends.contains_key(&Frontend::Address(
                        destination,
                        *protocol,
                        port,
                    ))
            }
            Frontend::Address(address, _, port) => entry.original_destination == (*address, *port),
            Frontend::NodePort(_, port) => entry.original_destination.1 == *port,
        };

        let endpoints =
            model.frontends.get(frontend).map(|b| b.endpoints.as_slice()).unwrap_or_default();
        let is_target = |candidate: &ServiceEndpoint<A>| {
            candidate.address == entry.reply_source.0
                && [ANY_PORT, entry.reply_source.1].contains(&candidate.port)
        };
        matches_frontend && !endpoints.iter().any(is_target)
    })
}

/// Deletes the UDP entries that are stale under `model` and returns their number.
///
/// # Errors
/// Fails if the conntrack table cannot be read.
pub fn clear_stale_udp<A: Address>(
    frontends: &[Frontend<A>],
    model: &ServiceModel<A>,
) -> Result<usize> {
    if frontends.is_empty() {
        return Ok(0);
    }

    delete_entries::<A>(Vec::new(), |attributes| {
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

impl<A: Address> TcpCleaner<A> {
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
                        %error,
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

/// Deletes the unanswered TCP entries that lead to a frontend of `model` itself, and returns their
/// number.
///
/// A SYN that was sent before any rule existed has such an entry, without DNAT. For two minutes, that
/// entry would also capture each new connection from the same source port.
pub(crate) fn clear_untranslated_tcp<A: Address>(model: &ServiceModel<A>) -> Result<usize> {
    let address = |frontend: &Frontend<A>| match frontend {
        Frontend::Address(address, Protocol::Tcp, _) => Some(*address),
        _ => None,
    };

    delete_unanswered(&model.frontends.keys().filter_map(address).collect_set())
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
            let remaining: BTreeSet<A> = after.map(|target| target.address).collect_set();
            removed.extend(
                before.endpoints.iter().map(|t| t.address).filter(|pod| !remaining.contains(pod)),
            );
        }
    }

    removed
}

/// Deletes the unreplied TCP entries for `pods` and returns their number.
fn delete_unanswered<A: Address>(pods: &BTreeSet<A>) -> Result<usize> {
    const CTA_STATUS_MASK: u16 = 26;

    // Linux 5.15 and later apply this filter in the kernel.
    let mask = Status::SeenReply.bits().to_be_bytes().to_vec();
    let filter = vec![
        ConntrackAttribute::CtaStatus(Status::empty()),
        ConntrackAttribute::Other(DefaultNla::new(CTA_STATUS_MASK, mask)),
    ];

    delete_entries::<A>(filter, |attributes| {
        let is_unreplied = attributes.iter().any(|attribute| matches!(attribute, ConntrackAttribute::CtaStatus(status) if !status.contains(Status::SeenReply)));
        let entry = parse_entry::<A>(attributes, Protocol::Tcp)?;
        (is_unreplied && pods.contains(&entry.reply_source.0)).then_some(entry)
    })
}

/// Dumps the table with the attributes in `filter` and deletes the entries that `select` returns.
fn delete_entries<A: Address>(
    filter: Vec<ConntrackAttribute>,
    mut select: impl FnMut(&[ConntrackAttribute]) -> Option<ConntrackEntry<A>>,
) -> Result<usize> {
    let message =
        |inner| NetfilterMessage::new::<ConntrackMessage>(netlink::netfilter_header::<A>(), inner);

    let dump = message(ConntrackMessage::Get(filter));
    let stale = netlink::query(NETLINK_NETFILTER, dump, NLM_F_DUMP, |item: NetfilterMessage| {
        match item.inner {
            NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) => {
                select(&attributes)
            }
            _ => None,
        }
    })
    .context("cannot list conntrack entries")?;

    let count = stale.len();
    for entry in stale {
        let key = vec![ConntrackAttribute::CtaTupleOrig(entry.original_tuple)];
        let request = netlink::encode_request(message(ConntrackMessage::Delete(key)), NLM_F_ACK);
        let socket = netlink::send_request(NETLINK_NETFILTER, &request, 1)?;

        // Ignore the result, because the entry may have expired already.
        socket.recv_from_full().context("cannot delete a conntrack entry")?;
    }

    Ok(count)
}

/// Parses an entry. Returns `None` for another protocol or IP family.
fn parse_entry<A: Address>(
    attributes: &[ConntrackAttribute],
    protocol: Protocol,
) -> Option<ConntrackEntry<A>> {
    let mut original_tuple = None;
    let mut reply_tuple = None;
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuple) => original_tuple = Some(tuple),
            ConntrackAttribute::CtaTupleReply(tuple) => reply_tuple = Some(tuple),
            _ => {}
        }
    }

    let original = FiveTuple::parse(original_tuple?);
    let reply = FiveTuple::parse(reply_tuple?);
    if original.protocol? != protocol.number() {
        return None;
    }

    Some(ConntrackEntry {
        original_destination: (A::from_ip(original.destination?)?, original.destination_port?),
        reply_source: (A::from_ip(reply.source?)?, reply.source_port?),
        original_tuple: original_tuple?.clone(),
    })
}

/// One direction of a connection. A field is `None` if the kernel did not send it.
#[derive(Default)]
struct FiveTuple {
    protocol: Option<u8>,
    source: Option<IpAddr>,
    source_port: Option<u16>,
    destination: Option<IpAddr>,
    destination_port: Option<u16>,
}

impl FiveTuple {
    fn parse(attributes: &[Tuple]) -> Self {
        let mut tuple = Self::default();
        for attribute in attributes {
            match attribute {
                Tuple::Ip(fields) => fields.iter().for_each(|field| tuple.set_address(field)),
                Tuple::Proto(fields) => fields.iter().for_each(|field| tuple.set_transport(field)),
                _ => {}
            }
        }

        tuple
    }

    fn set_address(&mut self, field: &IPTuple) {
        match *field {
            IPTuple::SourceAddress(address) => self.source = Some(address),
            IPTuple::DestinationAddress(address) => self.destination = Some(address),
            _ => {}
        }
    }

    fn set_transport(&mut self, field: &ProtoTuple) {
        match *field {
            ProtoTuple::Protocol(protocol) => self.protocol = Some(protocol.into()),
            ProtoTuple::SourcePort(port) => self.source_port = Some(port),
            ProtoTuple::DestinationPort(port) => self.destination_port = Some(port),
            _ => {}
        }
    }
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
    fn incomplete_entries_and_other_protocols_are_ignored() {
        let tuple = |source: (Ipv4Addr, u16), destination: (Ipv4Addr, u16)| {
            vec![
                Tuple::Ip(vec![
                    IPTuple::SourceAddress(source.0.into()),
                    IPTuple::DestinationAddress(destination.0.into()),
                ]),
                Tuple::Proto(vec![
                    ProtoTuple::Protocol(Protocol::Udp.number().into()),
                    ProtoTuple::SourcePort(source.1),
                    ProtoTuple::DestinationPort(destination.1),
                ]),
            ]
        };
        let service = (Ipv4Addr::new(10, 96, 0, 10), 53);
        let attributes = [
            ConntrackAttribute::CtaTupleOrig(tuple(pod(1), service)),
            ConntrackAttribute::CtaTupleReply(tuple(pod(5), pod(1))),
        ];

        let entry = parse_entry::<Ipv4Addr>(&attributes, Protocol::Udp).unwrap();
        assert_eq!((entry.original_destination, entry.reply_source), (service, pod(5)));

        assert_eq!(parse_entry::<Ipv4Addr>(&attributes, Protocol::Tcp), None);
        assert_eq!(parse_entry::<Ipv4Addr>(&attributes[..1], Protocol::Udp), None);
        assert_eq!(parse_entry::<Ipv4Addr>(&[], Protocol::Udp), None);
    }
}
