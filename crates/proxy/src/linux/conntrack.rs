//! Forgets UDP flows that lead to pods which are gone, and connections that wait for one.
//!
//! The kernel decides where a flow goes when it begins, and a UDP client that never stops never begins anew. What is
//! stale is decided purely; the kernel's own list is read and shortened over netlink.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use daemon::Context;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::linux::netlink::{self, NETLINK_NETFILTER, attribute};
use crate::model::{Address, Front, Model, Protocol};
use crate::proxier::nftables::Family;

/// Between two looks for clients who wait: the kernel goes through its whole table for one, which holds a core for some milliseconds.
const WAITING_PAUSE: Duration = Duration::from_secs(2);

/// A flow as the kernel remembers it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flow<A = Ipv4Addr> {
    /// Where the client sent to.
    pub to: (A, u16),
    /// Who answers, which is someone else where the destination was replaced.
    pub answers: (A, u16),
    /// How the kernel names the flow: an attribute that is sent back to remove it.
    name: Vec<u8>,
}

/// The fronts whose flows may have become stale between two models; `None` is a past that nobody knows.
#[must_use]
pub fn changed<A: Address>(old: Option<&Model<A>>, new: &Model<A>) -> Vec<Front<A>> {
    let is_udp = |front: &Front<A>| {
        matches!(front, Front::Address(_, Protocol::Udp, _) | Front::NodePort(Protocol::Udp, _))
    };
    let Some(old) = old else {
        return new.fronts.keys().filter(|front| is_udp(front)).copied().collect();
    };
    let before = old.fronts.keys().filter(|front| !new.fronts.contains_key(*front));
    let fronts = before.chain(new.fronts.keys()).filter(|front| is_udp(front));
    let targets = |model: &Model<A>, front: &Front<A>| {
        model.fronts.get(front).map(|b| b.targets.clone()).unwrap_or_default()
    };
    let stale = |front: &&Front<A>| {
        let (before, after) = (targets(old, front), targets(new, front));
        // Someone left; or the first one came, and flows that nobody answered are in its way.
        before.iter().any(|t| !after.contains(t)) || (before.is_empty() && !after.is_empty())
    };
    fronts.filter(stale).copied().collect()
}

/// Whether a flow came to one of `fronts` and is answered by somebody who is not behind it.
#[must_use]
pub fn is_stale<A: Address>(flow: &Flow<A>, fronts: &[Front<A>], model: &Model<A>) -> bool {
    fronts.iter().any(|front| {
        let here = match front {
            Front::Address(address, _, port) => flow.to == (*address, *port),
            Front::NodePort(_, port) => flow.to.1 == *port,
        };
        let targets = model.fronts.get(front).map(|b| b.targets.as_slice()).unwrap_or_default();
        here && !targets.iter().any(|t| (t.address, t.port) == flow.answers)
    })
}

const CTNETLINK: u16 = 1 << 8;
const GET: u16 = 1;
const DELETE: u16 = 2;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;

/// Removes the UDP flows that `model` made stale, and says how many.
///
/// # Errors
/// When the kernel's list cannot be read.
pub fn forget<A: Family>(fronts: &[Front<A>], model: &Model<A>) -> anyhow::Result<usize> {
    if fronts.is_empty() {
        return Ok(0);
    }
    remove::<A>(&[], |attributes| {
        flow(attributes, Protocol::Udp).filter(|flow| is_stale(flow, fronts, model))
    })
}

/// Lets clients who wait for a pod that has left their Service get another one when they repeat their first packet.
pub(crate) struct Waiting<A> {
    /// Since the kernel's list was last read.
    left: Arc<Mutex<BTreeSet<A>>>,
    wake: watch::Sender<()>,
}

impl<A: Family> Waiting<A> {
    pub(crate) fn start(ctx: &Context) -> Self {
        let (left, (wake, mut woken)) = (Arc::<Mutex<BTreeSet<A>>>::default(), watch::channel(()));
        let (noted, tasks) = (left.clone(), ctx.tasks.clone());
        ctx.tasks.job(async move {
            while woken.changed().await.is_ok() {
                let pods = std::mem::take(&mut *noted.lock());
                if let Ok(Err(error)) = tasks.blocking(move || forget_unanswered(&pods)).await {
                    tracing::warn!(error = format!("{error:#}"), "unanswered flows not forgotten");
                }
                tokio::time::sleep(WAITING_PAUSE).await;
            }
        });
        Self { left, wake }
    }

    /// To be called when no rule leads to these `pods` any more.
    pub(crate) fn release(&self, pods: BTreeSet<A>) {
        if !pods.is_empty() {
            self.left.lock().extend(pods);
            self.wake.send_replace(());
        }
    }
}

/// The pods that have left a front of TCP between two models.
pub(crate) fn left<A: Address>(old: &Model<A>, new: &Model<A>) -> BTreeSet<A> {
    let mut left = BTreeSet::new();
    for (front, before) in &old.fronts {
        if let Front::Address(_, Protocol::Tcp, _) | Front::NodePort(Protocol::Tcp, _) = front {
            let after = new.fronts.get(front).into_iter().flat_map(|after| &after.targets);
            let stay: BTreeSet<A> = after.map(|target| target.address).collect();
            left.extend(before.targets.iter().map(|t| t.address).filter(|pod| !stay.contains(pod)));
        }
    }
    left
}

/// Removes the TCP connections to `pods` that have had no answer yet, and says how many.
fn forget_unanswered<A: Family>(pods: &BTreeSet<A>) -> anyhow::Result<usize> {
    const STATUS: u16 = 3;
    const STATUS_MASK: u16 = 26;
    const SEEN_REPLY: u32 = 2;
    // Since Linux 5.15 the kernel lists no others.
    let only = [(STATUS, 0), (STATUS_MASK, SEEN_REPLY)];
    let only = only.map(|(kind, bits)| netlink::written(kind, &bits.to_be_bytes())).concat();
    remove::<A>(&only, |attributes| {
        let status = u32::from_be_bytes(attribute(attributes, STATUS)?.1.try_into().ok()?);
        let flow = flow::<A>(attributes, Protocol::Tcp)?;
        (pods.contains(&flow.answers.0) && status & SEEN_REPLY == 0).then_some(flow)
    })
}

/// Removes the flows that `pick` reads out of the kernel's list, which the attributes in `only` shorten.
fn remove<A: Family>(
    only: &[u8],
    pick: impl FnMut(&[u8]) -> Option<Flow<A>>,
) -> anyhow::Result<usize> {
    // What a message begins with: the family of addresses.
    let family = [A::PROTOCOL as u8, 0, 0, 0];
    let request = netlink::message(CTNETLINK | GET, netlink::DUMP, family, only);
    let stale = netlink::list(&netlink::ask(NETLINK_NETFILTER, &request, 1)?, pick)
        .context("read flows")?;
    for flow in &stale {
        let request =
            netlink::message(CTNETLINK | DELETE, netlink::ACKNOWLEDGE, family, &flow.name);
        let socket = netlink::ask(NETLINK_NETFILTER, &request, 1)?;
        // The answer is of no interest: a flow that has ended meanwhile is gone as well.
        socket.recv_from_full().context("forget a flow")?;
    }
    Ok(stale.len())
}

/// Reads a flow; `None` for one of another protocol.
fn flow<A: Family>(attributes: &[u8], protocol: Protocol) -> Option<Flow<A>> {
    const ADDRESSES: u16 = 1;
    const PORTS: u16 = 2;
    const NUMBER: u16 = 1;
    const SOURCE_PORT: u16 = 2;
    const DESTINATION_PORT: u16 = 3;
    let side = |tuple: &[u8], address: u16, port: u16| {
        let (_, addresses) = attribute(tuple, ADDRESSES)?;
        let (_, ports) = attribute(tuple, PORTS)?;
        let (_, number) = attribute(ports, NUMBER)?;
        let address = A::read(attribute(addresses, address)?.1)?;
        let port: [u8; 2] = attribute(ports, port)?.1.try_into().ok()?;
        (number == [protocol.number()]).then(|| (address, u16::from_be_bytes(port)))
    };
    let (name, original) = attribute(attributes, TUPLE_ORIGINAL)?;
    let (_, reply) = attribute(attributes, TUPLE_REPLY)?;
    Some(Flow {
        to: side(original, A::TUPLE + 1, DESTINATION_PORT)?,
        answers: side(reply, A::TUPLE, SOURCE_PORT)?,
        name: name.to_vec(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Backend, Target};

    const CLUSTER: Front = Front::Address(Ipv4Addr::new(10, 96, 0, 10), Protocol::Udp, 53);

    fn pod(last: u8) -> (Ipv4Addr, u16) {
        (Ipv4Addr::new(10, 244, 0, last), 5353)
    }

    fn model(pods: &[u8]) -> Model {
        let target = |last: &u8| Target { address: pod(*last).0, port: 5353 };
        let targets = pods.iter().map(target).collect();
        let backend = Backend { targets, ..Backend::default() };
        Model { fronts: [(CLUSTER, backend)].into(), ..Model::default() }
    }

    #[test]
    fn flows_are_stale_when_their_pod_is_gone() {
        let front = [CLUSTER];
        assert_eq!(changed(Some(&model(&[5, 6])), &model(&[6])), front);
        assert_eq!(changed(Some(&model(&[])), &model(&[6])), front);
        assert_eq!(changed(Some(&model(&[5])), &Model::default()), front);
        assert_eq!(changed(None, &model(&[5])), front);
        assert!(changed(Some(&model(&[5])), &model(&[5, 6])).is_empty());

        let to = (Ipv4Addr::new(10, 96, 0, 10), 53);
        let flow = |to, answers| Flow { to, answers, name: Vec::new() };
        assert!(is_stale(&flow(to, pod(5)), &front, &model(&[6])));
        assert!(!is_stale(&flow(to, pod(6)), &front, &model(&[6])));
        assert!(!is_stale(&flow((to.0, 54), pod(5)), &front, &model(&[6])));
    }

    #[test]
    fn damaged_messages_are_no_flows() {
        assert_eq!(flow::<Ipv4Addr>(&[], Protocol::Udp), None);
        assert_eq!(flow::<Ipv4Addr>(&[255, 255, 1, 0, 0], Protocol::Udp), None);
        assert_eq!(flow::<Ipv4Addr>(&[0, 0, 0, 0], Protocol::Udp), None);
    }
}
