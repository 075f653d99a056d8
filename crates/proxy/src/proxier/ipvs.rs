//! The IPVS proxy mode: computes the desired virtual servers and applies the difference to the
//! kernel.
//!
//! IPVS selects endpoints, while masquerading and rejection stay in nftables. A removed endpoint
//! gets weight 0 and is deleted once its last connection closes. Upstream: `pkg/proxy/ipvs`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};

use collect_btree::CollectBTree as _;
use daemon::Context;
use futures::TryStreamExt as _;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::{Handle, LinkDummy};

use crate::error::{Error, Result, ResultExt as _};
use crate::linux::network_state::list_interfaces;
use crate::linux::routes::{self, DUMMY_INTERFACE, connect_rtnetlink, link_index};
use crate::model::{Frontend, Protocol, ServiceEndpoint, ServiceModel};
use crate::proxier::nftables::IpFamily;
use crate::repairs::{RepairKind, Repairs};

mod netlink;

/// The weight of every real server that is not draining.
const WEIGHT: u32 = 1;

/// The sysctls that IPVS mode requires.
const SYSCTLS: [(&str, &str); 5] = [
    // Needed to masquerade IPVS traffic.
    ("net/ipv4/vs/conntrack", "1"),
    ("net/ipv4/vs/expire_nodest_conn", "1"),
    // Ends session affinity to a draining endpoint.
    ("net/ipv4/vs/expire_quiescent_template", "1"),
    // Every node has the Service IPs, so none may answer ARP for them.
    ("net/ipv4/conf/all/arp_ignore", "1"),
    ("net/ipv4/conf/all/arp_announce", "2"),
];

/// The address of an IPVS virtual server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct VirtualServer<A> {
    address: A,
    protocol: u8,
    port: u16,
}

/// The configuration of a virtual server.
#[derive(Debug, Clone, PartialEq, Eq)]
struct VirtualServerConfig<A> {
    scheduler: String,
    /// The session affinity timeout in seconds, or 0 for none.
    persistence_s: u32,
    /// The real servers and their weights.
    real_servers: BTreeMap<ServiceEndpoint<A>, u32>,
}

type IpvsTable<A> = BTreeMap<VirtualServer<A>, VirtualServerConfig<A>>;

/// One IPVS netlink operation.
#[derive(Debug, PartialEq, Eq)]
enum IpvsOp<A> {
    AddService(VirtualServer<A>, VirtualServerConfig<A>),
    UpdateService(VirtualServer<A>, VirtualServerConfig<A>),
    RemoveService(VirtualServer<A>),
    AddRealServer(VirtualServer<A>, ServiceEndpoint<A>, u32),
    UpdateRealServer(VirtualServer<A>, ServiceEndpoint<A>, u32),
    RemoveRealServer(VirtualServer<A>, ServiceEndpoint<A>),
}

/// Computes the virtual servers for `model` on a host with `local_ips`.
fn desired_table<A: IpFamily>(
    model: &ServiceModel<A>,
    local_ips: &BTreeSet<A>,
    scheduler: &str,
) -> IpvsTable<A> {
    let mut table = IpvsTable::new();
    for (frontend, backend) in &model.frontends {
        let (addresses, protocol, port) = match frontend {
            Frontend::Address(address, protocol, port) => (vec![*address], protocol, *port),
            Frontend::NodePort(protocol, port) => {
                (local_ips.iter().copied().collect(), protocol, *port)
            }
        };

        let real_servers =
            backend.endpoints.iter().map(|target| (target.clone(), WEIGHT)).collect_map();
        let scheduler = scheduler.to_owned();
        let persistence_s = backend.affinity_s.unwrap_or(0);
        let service = VirtualServerConfig { scheduler, persistence_s, real_servers };

        for address in addresses {
            // The cluster DNS address is its own endpoint on every node.
            let is_own_endpoint =
                service.real_servers.contains_key(&ServiceEndpoint { address, port });
            if !is_own_endpoint && !address.into().is_loopback() {
                let server = VirtualServer { address, protocol: protocol.number(), port };
                table.insert(server, service.clone());
            }
        }
    }

    table
}

/// Keeps removed endpoints at weight 0 while they have connections. UDP endpoints are removed at
/// once, because their clients may never pause.
fn drain<A: IpFamily>(
    old: &IpvsTable<A>,
    new: &mut IpvsTable<A>,
    busy: &BTreeSet<(VirtualServer<A>, ServiceEndpoint<A>)>,
) {
    for (server, service) in new.iter_mut().filter(|(s, _)| s.protocol != Protocol::Udp.number()) {
        for (pod, weight) in old.get(server).iter().flat_map(|old| &old.real_servers) {
            if *weight > 0 || busy.contains(&(*server, pod.clone())) {
                service.real_servers.entry(pod.clone()).or_insert(0);
            }
        }
    }

    new.retain(|_, service| !service.real_servers.is_empty());
}

fn has_draining_endpoints<A: IpFamily>(service: &VirtualServerConfig<A>) -> bool {
    service.real_servers.values().any(|weight| *weight == 0)
}

/// Returns the operations that turn `old` into `new`.
fn diff<A: IpFamily>(old: &IpvsTable<A>, new: &IpvsTable<A>) -> Vec<IpvsOp<A>> {
    let removed = old.keys().filter(|server| !new.contains_key(*server));
    let mut ops: Vec<IpvsOp<A>> = removed.map(|server| IpvsOp::RemoveService(*server)).collect();
    for (server, service) in new {
        let before = old.get(server);
        let same = |b: &VirtualServerConfig<A>| {
            (&b.scheduler, b.persistence_s) == (&service.scheduler, service.persistence_s)
        };

        match before {
            None => ops.push(IpvsOp::AddService(*server, service.clone())),
            Some(before) if !same(before) => {
                ops.push(IpvsOp::UpdateService(*server, service.clone()))
            }
            Some(_) => {}
        }

        let weight_before = |pod| before.and_then(|before| before.real_servers.get(pod));
        for (pod, weight) in &service.real_servers {
            match weight_before(pod) {
                None => ops.push(IpvsOp::AddRealServer(*server, pod.clone(), *weight)),
                Some(w) if w != weight => {
                    ops.push(IpvsOp::UpdateRealServer(*server, pod.clone(), *weight))
                }
                Some(_) => {}
            }
        }

        let removed = before.iter().flat_map(|before| before.real_servers.keys());
        let removed = removed.filter(|pod| !service.real_servers.contains_key(*pod));
        ops.extend(removed.map(|pod| IpvsOp::RemoveRealServer(*server, pod.clone())));
    }

    ops
}

/// Programs IPVS for one IP family.
pub(crate) struct IpvsProxier<A> {
    scheduler: String,
    /// The kernel's table, or `None` if it must be read again.
    current: Option<IpvsTable<A>>,
    handle: Handle,
    dummy_index: u32,
    /// The addresses last added to the dummy interface.
    service_ips: BTreeSet<A>,
    /// Whether `repair` found something that `sync` must restore.
    needs_sync: bool,
}

impl<A: IpFamily> IpvsProxier<A> {
    /// Sets the sysctls and creates the dummy interface, keeping existing virtual servers.
    pub(crate) async fn new(scheduler: &str, ctx: &Context) -> Result<Self> {
        netlink::family_id()?;
        for (path, value) in SYSCTLS {
            routes::write_sysctl(path, value)?;
        }

        let handle = connect_rtnetlink(ctx)?;
        let dummy_index = ensure_dummy_interface(&handle).await?;
        Ok(Self {
            scheduler: scheduler.to_owned(),
            current: None,
            handle,
            dummy_index,
            service_ips: BTreeSet::new(),
            needs_sync: false,
        })
    }

    /// Checks the sysctls, the dummy interface and the virtual servers. What only `sync` can
    /// restore becomes pending work.
    pub(crate) async fn repair(&mut self, repairs: &Repairs, ctx: &Context) -> Result<()> {
        for (name, value) in SYSCTLS {
            repairs.restore_sysctl(name, value)?;
        }

        match list_interfaces()?.get(DUMMY_INTERFACE) {
            Some(dummy) if dummy.index == self.dummy_index => {
                if self.service_ips.iter().any(|ip| !dummy.addresses.contains(&(*ip).into())) {
                    repairs.record(RepairKind::Address, DUMMY_INTERFACE);
                    self.needs_sync = true;
                }

                // Release the addresses that have returned to another interface.
                let mut local_ips = routes::local_addresses::<A>()?.into_iter();
                self.needs_sync |= local_ips.any(|ip| dummy.addresses.contains(&ip.into()));
            }
            _ => {
                self.dummy_index = ensure_dummy_interface(&self.handle).await?;
                repairs.record(RepairKind::Link, DUMMY_INTERFACE);
                self.needs_sync = true;
            }
        }

        let Some(current) = &mut self.current else { return Ok(()) };
        let mut actual = ctx.tasks.spawn_blocking(netlink::list_table::<A>).await??;
        actual.retain(|server, _| current.contains_key(server));
        if actual != *current {
            *current = actual;
            repairs.record(RepairKind::Ipvs, "virtual servers");
            self.needs_sync = true;
        }

        Ok(())
    }

    /// Syncs IPVS to `model`. The addresses in `nodes` are never bound to the dummy interface.
    ///
    /// `rules` programs nftables after old virtual servers are removed and before new ones are
    /// added. Otherwise a new server would accept disallowed clients, and its connections would
    /// break once masquerading starts.
    pub(crate) async fn sync(
        &mut self,
        model: &ServiceModel<A>,
        nodes: &BTreeSet<A>,
        rules: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let local_ips = routes::local_addresses()?;
        let old = match self.current.take() {
            Some(current) => current,
            None => netlink::list_table()?,
        };

        let busy = netlink::active_real_servers(
            old.iter().filter(|(_, s)| has_draining_endpoints(s)).map(|(server, _)| server),
        )?;
        let mut new = desired_table(model, &local_ips, &self.scheduler);
        drain(&old, &mut new, &busy);

        let mut kept = new.clone();
        kept.retain(|server, _| old.contains_key(server));
        netlink::apply(&diff(&old, &kept))?;
        rules.await?;
        netlink::apply(&diff(&kept, &new))?;
        self.current = Some(new);

        let addresses = model.frontends.keys().filter_map(|frontend| match frontend {
            Frontend::Address(address, ..) => Some(*address),
            Frontend::NodePort(..) => None,
        });

        self.service_ips =
            addresses.filter(|a| !local_ips.contains(a) && !nodes.contains(a)).collect_set();
        self.needs_sync = false;
        self.sync_service_ips(self.service_ips.clone()).await
    }

    /// Returns whether an endpoint is still draining, or a repair is unfinished.
    pub(crate) fn has_pending_work(&self) -> bool {
        self.needs_sync
            || self.current.iter().flat_map(BTreeMap::values).any(has_draining_endpoints)
    }

    /// Makes `addresses` the dummy interface's only addresses of this family.
    async fn sync_service_ips(&self, mut addresses: BTreeSet<A>) -> Result<()> {
        let mut existing =
            self.handle.address().get().set_link_index_filter(self.dummy_index).execute();
        while let Some(message) =
            existing.try_next().await.context("cannot list Services' addresses")?
        {
            let address = message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Address(address) => A::from_ip(*address),
                _ => None,
            });

            if address.is_some_and(|address| !addresses.remove(&address)) {
                let removed = self.handle.address().del(message).execute().await;
                removed.context("cannot remove a Service IP")?;
            }
        }

        for address in addresses {
            let address = address.into();
            let result = self
                .handle
                .address()
                .add(self.dummy_index, address, routes::host_prefix_len(address))
                .execute()
                .await;
            result.with_context(|| format!("cannot add {address} to {DUMMY_INTERFACE}"))?;
        }

        Ok(())
    }
}

/// Creates the dummy interface if needed, and returns its index.
async fn ensure_dummy_interface(handle: &Handle) -> Result<u32> {
    if link_index(handle, DUMMY_INTERFACE).await.is_none() {
        let created = handle.link().add(LinkDummy::new(DUMMY_INTERFACE).build()).execute().await;
        created.with_context(|| format!("cannot create {DUMMY_INTERFACE}"))?;
    }

    link_index(handle, DUMMY_INTERFACE)
        .await
        .ok_or_else(|| Error::NoInterface(DUMMY_INTERFACE.to_owned()))
}

/// Removes the virtual servers and the dummy interface, if it exists.
pub(crate) async fn remove(handle: &Handle) -> Result<()> {
    let Some(dummy_index) = link_index(handle, DUMMY_INTERFACE).await else { return Ok(()) };
    netlink::apply(&diff(&netlink::list_table::<Ipv4Addr>()?, &IpvsTable::new()))?;
    netlink::apply(&diff(&netlink::list_table::<Ipv6Addr>()?, &IpvsTable::new()))?;

    handle
        .link()
        .del(dummy_index)
        .execute()
        .await
        .with_context(|| format!("cannot remove {DUMMY_INTERFACE}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Backend;

    const CLUSTER: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 9);
    const NODE: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

    fn pod(last: u8) -> ServiceEndpoint {
        ServiceEndpoint { address: Ipv4Addr::new(10, 244, 0, last), port: 8080 }
    }

    fn wanted(pods: &[u8], protocol: Protocol) -> IpvsTable<Ipv4Addr> {
        let targets = pods.iter().copied().map(pod).collect();
        let backend = Backend { endpoints: targets, ..Backend::default() };
        let fronts = [
            (Frontend::Address(CLUSTER, protocol, 80), backend.clone()),
            (Frontend::NodePort(protocol, 30080), backend),
        ];

        desired_table(
            &ServiceModel { frontends: fronts.into(), ..ServiceModel::default() },
            &[NODE].into(),
            "rr",
        )
    }

    fn server(address: Ipv4Addr, port: u16) -> VirtualServer<Ipv4Addr> {
        VirtualServer { address, protocol: 6, port }
    }

    #[test]
    fn diff_has_one_op_per_changed_entry() {
        let old = wanted(&[5], Protocol::Tcp);
        let new = wanted(&[5, 6], Protocol::Tcp);
        let [cluster, node] = [server(CLUSTER, 80), server(NODE, 30080)];
        let added =
            [IpvsOp::AddRealServer(node, pod(6), 1), IpvsOp::AddRealServer(cluster, pod(6), 1)];

        assert_eq!(diff(&old, &new), added);
        assert_eq!(diff(&new, &new), []);
        assert_eq!(diff(&old, &IpvsTable::new()).len(), 2);
        assert_eq!(diff(&IpvsTable::new(), &new).len(), 2 + 4);
    }

    #[test]
    fn removed_endpoint_drains_until_connections_close() {
        let old = wanted(&[5, 6], Protocol::Tcp);
        let next = wanted(&[6], Protocol::Tcp);
        let cluster = server(CLUSTER, 80);
        let mut draining = next.clone();
        drain(&old, &mut draining, &BTreeSet::new());
        assert!(diff(&old, &draining).contains(&IpvsOp::UpdateRealServer(cluster, pod(5), 0)));
        let mut later = next.clone();
        drain(&draining, &mut later, &[(cluster, pod(5))].into());
        assert_eq!(
            diff(&draining, &later),
            [IpvsOp::RemoveRealServer(server(NODE, 30080), pod(5))]
        );

        // A returning endpoint regains its weight.
        assert!(diff(&draining, &old).contains(&IpvsOp::UpdateRealServer(cluster, pod(5), 1)));

        let mut datagrams = wanted(&[6], Protocol::Udp);
        drain(&wanted(&[5, 6], Protocol::Udp), &mut datagrams, &BTreeSet::new());
        assert_eq!(datagrams, wanted(&[6], Protocol::Udp));
    }
}
