//! A private network namespace that owns the Service IPs in userspace mode, linked to the host by a
//! veth pair.
//!
//! In the host namespace, a Service's port 80 or 22 would conflict with the ingress or sshd. The
//! namespace belongs to a thread, so it and its routes disappear however the process exits.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::mpsc::{Sender, channel};

use anyhow::{Context as _, anyhow};
use daemon::Context;
use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_route::route::{RouteMessage, RouteScope, RouteType};
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use tokio::sync::oneshot;

use crate::linux::network_state::NetworkState;
use crate::linux::routes::{
    connect_rtnetlink, host_prefix_len, link_index, set_link_up, to_ip_net, write_sysctl,
};
use crate::model::Cidr;
use crate::proxier::nftables::{IpFamily, USERSPACE_VETH};
use crate::repairs::{RepairKind, Repairs};

/// The namespace's end of the veth pair. The host's end is `USERSPACE_VETH`, with the suffix `6`
/// for IPv6.
const NETNS_VETH: &str = "ironclad.in";
const LOCAL_TABLE: u32 = 255;

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct ServiceNetns<A> {
    jobs: Sender<Job>,
    /// The ID of the thread that owns the namespace.
    thread: u32,
    host_handle: Handle,
    netns_handle: Handle,
    loopback: u32,
    /// The index of the host's veth interface.
    host_veth_index: u32,
    services: Cidr<A>,
    source: Option<A>,
    extra_ips: BTreeSet<A>,
}

impl<A: IpFamily> ServiceNetns<A> {
    /// Creates a namespace that owns all of `services`. The host reaches it from `source`.
    pub(super) async fn new(
        services: Cidr<A>,
        source: Option<A>,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let (jobs, pending_jobs) = channel::<Job>();
        let thread = std::thread::Builder::new().name("services".into());

        thread
            .spawn(move || pending_jobs.into_iter().for_each(|job| job()))
            .context("cannot start a thread")?;

        let runtime = tokio::runtime::Handle::current();
        let inner = ctx.clone();
        let enter = move || -> anyhow::Result<_> {
            unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace")?;
            if A::ANY.into().is_ipv6() {
                // With IPv6 a local route is not enough to bind to an address.
                write_sysctl("net/ipv6/ip_nonlocal_bind", "1")?;
                write_sysctl("net/ipv6/conf/default/accept_dad", "0")?;
            }

            let _runtime = runtime.enter();
            Ok((nix::unistd::gettid(), connect_rtnetlink(&inner)?))
        };

        let (thread, netns_handle) = run(&jobs, enter).await??;
        let loopback = link_index(&netns_handle, "lo").await.context("there is no lo")?;
        set_link_up(&netns_handle, loopback).await?;

        let mut netns = Self {
            jobs,
            thread: u32::try_from(thread.as_raw()).context("id of a thread")?,
            host_handle: connect_rtnetlink(ctx)?,
            netns_handle,
            loopback,
            host_veth_index: 0,
            services,
            source,
            extra_ips: BTreeSet::new(),
        };
        netns.create_veth_pair().await?;
        netns.connect().await?;

        Ok(netns)
    }

    fn host_veth() -> String {
        if A::ANY.into().is_ipv6() {
            format!("{USERSPACE_VETH}6")
        } else {
            USERSPACE_VETH.to_owned()
        }
    }

    /// Creates the veth pair on the host and moves one end into the namespace.
    async fn create_veth_pair(&self) -> anyhow::Result<()> {
        let host = &self.host_handle;
        let veth = LinkVeth::new(&Self::host_veth(), NETNS_VETH).build();
        host.link().add(veth).execute().await.context("cannot create a veth pair")?;

        let index = link_index(host, NETNS_VETH).await.context("the veth interface disappeared")?;
        let moved = LinkUnspec::new_with_index(index).setns_by_pid(self.thread).build();
        host.link()
            .set(moved)
            .execute()
            .await
            .context("cannot move the veth interface into the namespace")
    }

    /// Configures both ends of the veth pair and all routes through it.
    async fn connect(&mut self) -> anyhow::Result<()> {
        let host_address = VethEnd::Host.address::<A>();
        self.host_veth_index =
            configure_veth(&self.host_handle, &Self::host_veth(), host_address).await?;
        let netns_index =
            configure_veth(&self.netns_handle, NETNS_VETH, VethEnd::Netns.address::<A>()).await?;

        let default_route = RouteMessageBuilder::<IpAddr>::new()
            .destination_prefix(A::ANY.into(), 0)?
            .gateway(host_address)?
            .output_interface(netns_index);
        let added = self.netns_handle.route().add(default_route.build()).replace().execute().await;
        added.context("cannot add the namespace's default route")?;

        for cidr in self.claimed_cidrs() {
            self.claim_cidr(cidr).await?;
        }
        Ok(())
    }

    fn claimed_cidrs(&self) -> Vec<Cidr<A>> {
        let prefix = host_prefix_len(A::ANY.into());
        let extra = self.extra_ips.iter().map(|base| Cidr { base: *base, prefix });
        extra.chain([self.services]).collect()
    }

    /// Restores the host's end of the veth pair and its routes, if something else changed them.
    pub(super) async fn repair(&mut self, repairs: &Repairs) -> anyhow::Result<()> {
        let state = NetworkState::read(&self.host_handle).await?;

        // Routes cannot be added while their source address is missing.
        let host_has = |ip: A| {
            state.interfaces.values().any(|interface| interface.addresses.contains(&ip.into()))
        };
        if !self.source.is_none_or(host_has) {
            return Ok(());
        }

        let name = Self::host_veth();
        let kind = match state.interfaces.get(&name) {
            None => {
                self.create_veth_pair().await?;
                RepairKind::Link
            }
            Some(veth) if !veth.is_up => RepairKind::Link,
            Some(veth) if !veth.addresses.contains(&VethEnd::Host.address::<A>()) => {
                RepairKind::Address
            }
            Some(veth) => {
                let routed = state.destinations_via(veth.index);
                let is_routed = |cidr| to_ip_net(cidr).is_ok_and(|cidr| routed.contains(&cidr));
                if self.claimed_cidrs().into_iter().all(is_routed) {
                    return Ok(());
                }
                RepairKind::Route
            }
        };

        self.connect().await?;
        repairs.record(kind, name);
        Ok(())
    }

    /// Runs `job` inside the namespace.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        run(&self.jobs, job).await
    }

    /// Sets the addresses that the namespace owns. It always owns the Service CIDR.
    pub(super) async fn sync_addresses(
        &mut self,
        mut addresses: BTreeSet<A>,
    ) -> anyhow::Result<()> {
        addresses.retain(|address| !self.services.contains(*address));
        let prefix = host_prefix_len(A::ANY.into());
        for address in self.extra_ips.difference(&addresses) {
            let (host_route, local_route) = self.routes(Cidr { base: *address, prefix })?;
            for (handle, route) in
                [(&self.host_handle, host_route), (&self.netns_handle, local_route)]
            {
                match handle.route().del(route).execute().await {
                    // The route is already gone.
                    Err(rtnetlink::Error::NetlinkError(error))
                        if -error.raw_code() == nix::libc::ESRCH => {}
                    removed => removed.context("cannot remove a Service IP route")?,
                }
            }
        }

        self.extra_ips.retain(|address| addresses.contains(address));
        for address in addresses {
            if !self.extra_ips.contains(&address) {
                self.claim_cidr(Cidr { base: address, prefix }).await?;
                self.extra_ips.insert(address);
            }
        }

        Ok(())
    }

    /// Routes `cidr` from the host into the namespace, and makes it local there.
    async fn claim_cidr(&self, cidr: Cidr<A>) -> anyhow::Result<()> {
        let (host_route, local_route) = self.routes(cidr)?;
        let result = self.netns_handle.route().add(local_route).replace().execute().await;
        result.with_context(|| format!("cannot make {cidr:?} local"))?;
        let result = self.host_handle.route().add(host_route).replace().execute().await;
        result.with_context(|| format!("route {cidr:?}"))
    }

    /// Builds the host's route to a CIDR and the namespace's local route for it.
    fn routes(&self, cidr: Cidr<A>) -> anyhow::Result<(RouteMessage, RouteMessage)> {
        let cidr = to_ip_net(cidr)?;
        let route_to_cidr = || {
            RouteMessageBuilder::<IpAddr>::new().destination_prefix(cidr.addr(), cidr.prefix_len())
        };
        let mut host_route = route_to_cidr()?
            .output_interface(self.host_veth_index)
            .gateway(VethEnd::Netns.address::<A>())?;

        if let Some(source) = self.source {
            host_route = host_route.pref_source(source.into())?;
        }

        let local_route =
            route_to_cidr()?.kind(RouteType::Local).scope(RouteScope::Host).table_id(LOCAL_TABLE);
        Ok((host_route.build(), local_route.output_interface(self.loopback).build()))
    }
}

/// One end of the veth pair. The value is the last byte of its address.
#[derive(Clone, Copy)]
enum VethEnd {
    Host = 1,
    Netns = 2,
}

impl VethEnd {
    /// Returns this end's link-local address.
    fn address<A: IpFamily>(self) -> IpAddr {
        match A::ANY.into() {
            IpAddr::V4(_) => Ipv4Addr::new(169, 254, 96, self as u8).into(),
            IpAddr::V6(_) => Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, self as u16).into(),
        }
    }
}

/// Brings a veth end up with `address`, and returns its index.
async fn configure_veth(handle: &Handle, name: &str, address: IpAddr) -> anyhow::Result<u32> {
    let prefix = if address.is_ipv6() { 64 } else { 30 };
    let index = link_index(handle, name).await.context("the veth interface disappeared")?;
    let added = handle.address().add(index, address, prefix).replace().execute().await;
    added.context("cannot add an address to the veth interface")?;

    set_link_up(handle, index).await?;
    Ok(index)
}

async fn run<T: Send + 'static>(
    jobs: &Sender<Job>,
    job: impl FnOnce() -> T + Send + 'static,
) -> anyhow::Result<T> {
    let thread_exited = || anyhow!("the network namespace thread has exited");
    let (sender, receiver) = oneshot::channel();
    // The caller may have stopped waiting.
    jobs.send(Box::new(move || drop(sender.send(job())))).map_err(|_| thread_exited())?;
    receiver.await.map_err(|_| thread_exited())
}

/// Deletes the veth pairs of a previous run, which briefly outlive its process.
pub(crate) async fn remove(node: &Handle) -> anyhow::Result<()> {
    for name in [USERSPACE_VETH.to_owned(), format!("{USERSPACE_VETH}6")] {
        let Some(index) = link_index(node, &name).await else { continue };
        match node.link().del(index).execute().await {
            // The kernel removed it first.
            Err(_) if link_index(node, &name).await != Some(index) => {}
            result => result.context("cannot remove a stale veth interface")?,
        }
    }

    Ok(())
}
