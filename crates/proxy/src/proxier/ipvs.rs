//! Services by the kernel's IPVS: what its table should hold, and what turns one table into another. Pure, but for [`Ipvs`],
//! which does it by the messages of [`kernel`].
//!
//! IPVS chooses pods; whose source is replaced and who is refused stays with the packet rules. A pod that leaves gets weight 0:
//! it takes no new connections, and goes when the last one has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use anyhow::Context as _;
use daemon::Context;
use futures::TryStreamExt as _;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::{Handle, LinkDummy};

use crate::linux::routes::{self, link, netlink};
use crate::model::{Front, Model, Protocol, Target};
use crate::proxier::nftables::Family;

mod netlink;

/// The interface that has the Services' addresses. Tools know to pass over it by kube-proxy's name.
pub(crate) const HOLDER: &str = "kube-ipvs0";
/// All schedulers of the kernel.
pub(crate) const SCHEDULERS: [&str; 14] =
    ["rr", "wrr", "lc", "wlc", "fo", "ovf", "lblc", "lblcr", "dh", "sh", "mh", "sed", "nq", "twos"];
const WEIGHT: u32 = 1;
/// The kernel's switches, and how they have to stand.
const SWITCHES: [(&str, &str); 5] = [
    // So that the source of what IPVS sends can be replaced.
    ("net/ipv4/vs/conntrack", "1"),
    ("net/ipv4/vs/expire_nodest_conn", "1"),
    // A client leaves a pod that drains.
    ("net/ipv4/vs/expire_quiescent_template", "1"),
    // Every node has these addresses, and none is to say so on the network.
    ("net/ipv4/conf/all/arp_ignore", "1"),
    ("net/ipv4/conf/all/arp_announce", "2"),
];

/// Where clients come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Server<A> {
    address: A,
    protocol: u8,
    port: u16,
}

/// What they find there.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Service<A> {
    scheduler: String,
    /// How long a client keeps its pod; 0 where it does not.
    persistence_s: u32,
    /// By weight.
    pods: BTreeMap<Target<A>, u32>,
}

type Table<A> = BTreeMap<Server<A>, Service<A>>;

/// One message to the kernel.
#[derive(Debug, PartialEq, Eq)]
enum Op<A> {
    AddServer(Server<A>, Service<A>),
    EditServer(Server<A>, Service<A>),
    RemoveServer(Server<A>),
    AddPod(Server<A>, Target<A>, u32),
    EditPod(Server<A>, Target<A>, u32),
    RemovePod(Server<A>, Target<A>),
}

/// What `model` asks for on a machine with these addresses.
fn table<A: Family>(model: &Model<A>, own: &BTreeSet<A>, scheduler: &str) -> Table<A> {
    let mut table = Table::new();
    for (front, backend) in &model.fronts {
        let (addresses, protocol, port) = match front {
            Front::Address(address, protocol, port) => (vec![*address], protocol, *port),
            Front::NodePort(protocol, port) => (own.iter().copied().collect(), protocol, *port),
        };
        let pods = backend.targets.iter().map(|target| (target.clone(), WEIGHT)).collect();
        let (scheduler, persistence_s) = (scheduler.to_owned(), backend.affinity_s.unwrap_or(0));
        let service = Service { scheduler, persistence_s, pods };
        for address in addresses {
            // The cluster's DNS leads to itself, on every node.
            let itself = service.pods.contains_key(&Target { address, port });
            if !itself && !address.into().is_loopback() {
                let server = Server { address, protocol: protocol.number(), port };
                table.insert(server, service.clone());
            }
        }
    }
    table
}

/// Leaves pods in the table that are gone from the model, without weight, for as long as they are `busy`. Not those of UDP:
/// its clients may never pause.
fn drain<A: Family>(old: &Table<A>, new: &mut Table<A>, busy: &BTreeSet<(Server<A>, Target<A>)>) {
    for (server, service) in new.iter_mut().filter(|(s, _)| s.protocol != Protocol::Udp.number()) {
        for (pod, weight) in old.get(server).iter().flat_map(|old| &old.pods) {
            if *weight > 0 || busy.contains(&(*server, pod.clone())) {
                service.pods.entry(pod.clone()).or_insert(0);
            }
        }
    }
    new.retain(|_, service| !service.pods.is_empty());
}

fn drains<A: Family>(service: &Service<A>) -> bool {
    service.pods.values().any(|weight| *weight == 0)
}

/// What turns `old` into `new`: one message for each entry that differs.
fn diff<A: Family>(old: &Table<A>, new: &Table<A>) -> Vec<Op<A>> {
    let gone = old.keys().filter(|server| !new.contains_key(*server));
    let mut ops: Vec<Op<A>> = gone.map(|server| Op::RemoveServer(*server)).collect();
    for (server, service) in new {
        let before = old.get(server);
        let same = |b: &Service<A>| {
            (&b.scheduler, b.persistence_s) == (&service.scheduler, service.persistence_s)
        };
        match before {
            None => ops.push(Op::AddServer(*server, service.clone())),
            Some(before) if !same(before) => ops.push(Op::EditServer(*server, service.clone())),
            Some(_) => {}
        }
        let weight_before = |pod| before.and_then(|before| before.pods.get(pod));
        for (pod, weight) in &service.pods {
            match weight_before(pod) {
                None => ops.push(Op::AddPod(*server, pod.clone(), *weight)),
                Some(w) if w != weight => ops.push(Op::EditPod(*server, pod.clone(), *weight)),
                Some(_) => {}
            }
        }
        let gone = before.iter().flat_map(|before| before.pods.keys());
        let gone = gone.filter(|pod| !service.pods.contains_key(*pod));
        ops.extend(gone.map(|pod| Op::RemovePod(*server, pod.clone())));
    }
    ops
}

/// The kernel's table, as far as we know it.
pub(crate) struct Ipvs<A> {
    scheduler: String,
    /// None where it has to be read first.
    known: Option<Table<A>>,
    node: Handle,
    holder: u32,
}

impl<A: Family> Ipvs<A> {
    /// Takes over what the kernel has.
    pub(crate) async fn new(scheduler: &str, ctx: &Context) -> anyhow::Result<Self> {
        netlink::family()?;
        for (path, value) in SWITCHES {
            routes::switch(path, value)?;
        }
        let node = netlink(ctx)?;
        if link(&node, HOLDER).await.is_none() {
            let new = LinkDummy::new(HOLDER).build();
            node.link().add(new).execute().await.with_context(|| format!("make {HOLDER}"))?;
        }
        let holder = link(&node, HOLDER).await.with_context(|| format!("{HOLDER} is gone"))?;
        Ok(Self { scheduler: scheduler.to_owned(), known: None, node, holder })
    }

    /// Serves what `model` asks for and nothing else. `nodes` are addresses of nodes, which are theirs alone.
    ///
    /// `rules` writes the packet rules, when old servers are gone and new ones not yet there: a server without its rules would
    /// hear strangers, and its connections would break as soon as their source is replaced.
    pub(crate) async fn set(
        &mut self,
        model: &Model<A>,
        nodes: &BTreeSet<A>,
        rules: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let own = routes::own_addresses()?;
        let old = match self.known.take() {
            Some(known) => known,
            None => netlink::read()?,
        };
        let busy = netlink::busy(old.iter().filter(|(_, s)| drains(s)).map(|(server, _)| server))?;
        let mut new = table(model, &own, &self.scheduler);
        drain(&old, &mut new, &busy);
        let mut kept = new.clone();
        kept.retain(|server, _| old.contains_key(server));
        netlink::apply(&diff(&old, &kept))?;
        rules.await?;
        netlink::apply(&diff(&kept, &new))?;
        self.known = Some(new);
        let addresses = model.fronts.keys().filter_map(|front| match front {
            Front::Address(address, ..) => Some(*address),
            Front::NodePort(..) => None,
        });
        self.hold(addresses.filter(|a| !own.contains(a) && !nodes.contains(a)).collect()).await
    }

    /// Whether there are pods that are to go when their last connection has ended.
    pub(crate) fn drains(&self) -> bool {
        self.known.iter().flat_map(BTreeMap::values).any(drains)
    }

    /// Gives the interface exactly these addresses of their family.
    async fn hold(&self, mut addresses: BTreeSet<A>) -> anyhow::Result<()> {
        let mut held = self.node.address().get().set_link_index_filter(self.holder).execute();
        while let Some(message) = held.try_next().await.context("list Services' addresses")? {
            let address = message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Address(address) => A::of(*address),
                _ => None,
            });
            if address.is_some_and(|address| !addresses.remove(&address)) {
                let gone = self.node.address().del(message).execute().await;
                gone.context("let a Service's address go")?;
            }
        }
        for address in addresses {
            let address = address.into();
            let new = self
                .node
                .address()
                .add(self.holder, address, routes::whole(address))
                .execute()
                .await;
            new.with_context(|| format!("give {address} to {HOLDER}"))?;
        }
        Ok(())
    }
}

/// Removes all of it, if there is any.
pub(crate) async fn remove(node: &Handle) -> anyhow::Result<()> {
    let Some(holder) = link(node, HOLDER).await else { return Ok(()) };
    netlink::apply(&diff(&netlink::read::<Ipv4Addr>()?, &Table::new()))?;
    netlink::apply(&diff(&netlink::read::<Ipv6Addr>()?, &Table::new()))?;
    node.link().del(holder).execute().await.with_context(|| format!("remove {HOLDER}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Backend;

    const CLUSTER: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 9);
    const NODE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

    fn pod(last: u8) -> Target {
        Target { address: Ipv4Addr::new(10, 244, 0, last), port: 8080 }
    }

    fn wanted(pods: &[u8], protocol: Protocol) -> Table<Ipv4Addr> {
        let targets = pods.iter().copied().map(pod).collect();
        let backend = Backend { targets, ..Backend::default() };
        let fronts = [
            (Front::Address(CLUSTER, protocol, 80), backend.clone()),
            (Front::NodePort(protocol, 30080), backend),
        ];
        table(&Model { fronts: fronts.into(), ..Model::default() }, &[NODE].into(), "rr")
    }

    fn server(address: Ipv4Addr, port: u16) -> Server<Ipv4Addr> {
        Server { address, protocol: 6, port }
    }

    #[test]
    fn one_entry_changed_is_one_message() {
        let (old, new) = (wanted(&[5], Protocol::Tcp), wanted(&[5, 6], Protocol::Tcp));
        let [cluster, node] = [server(CLUSTER, 80), server(NODE, 30080)];
        let added = [Op::AddPod(node, pod(6), 1), Op::AddPod(cluster, pod(6), 1)];
        assert_eq!(diff(&old, &new), added);
        assert_eq!(diff(&new, &new), []);
        assert_eq!(diff(&old, &Table::new()).len(), 2);
        assert_eq!(diff(&Table::new(), &new).len(), 2 + 4);
    }

    #[test]
    fn a_pod_that_leaves_keeps_its_connections_until_they_end() {
        let (old, next) = (wanted(&[5, 6], Protocol::Tcp), wanted(&[6], Protocol::Tcp));
        let cluster = server(CLUSTER, 80);
        let mut draining = next.clone();
        drain(&old, &mut draining, &BTreeSet::new());
        assert!(diff(&old, &draining).contains(&Op::EditPod(cluster, pod(5), 0)));
        let mut later = next.clone();
        drain(&draining, &mut later, &[(cluster, pod(5))].into());
        assert_eq!(diff(&draining, &later), [Op::RemovePod(server(NODE, 30080), pod(5))]);
        // Back again, it gets its weight back.
        assert!(diff(&draining, &old).contains(&Op::EditPod(cluster, pod(5), 1)));

        let mut datagrams = wanted(&[6], Protocol::Udp);
        drain(&wanted(&[5, 6], Protocol::Udp), &mut datagrams, &BTreeSet::new());
        assert_eq!(datagrams, wanted(&[6], Protocol::Udp));
    }
}
