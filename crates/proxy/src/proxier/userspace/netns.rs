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

use crate::linux::routes::{
    connect_rtnetlink, host_prefix_len, link_index, to_ip_net, write_sysctl,
};
use crate::model::Cidr;
use crate::proxier::nftables::{IpFamily, USERSPACE_VETH};

/// The namespace's end of the veth pair. The host's end is `USERSPACE_VETH`, with the suffix `6`
/// for IPv6.
const NETNS_VETH: &str = "ironclad.in";
const LOCAL_TABLE: u32 = 255;

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct ServiceNetns<A> {
    jobs: Sender<Job>,
    host_handle: Handle,
    netns_handle: Handle,
    loopback: u32,
    /// The index of the host's veth interface.
    host_veth_index: u32,
    /// The namespace's address on the veth pair.
    gateway: IpAddr,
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
        let node = connect_rtnetlink(ctx)?;
        let is_ipv6 = services.base.into().is_ipv6();
        let host_veth =
            if is_ipv6 { format!("{USERSPACE_VETH}6") } else { USERSPACE_VETH.to_owned() };
        let (jobs, pending_jobs) = channel::<Job>();
        let thread = std::thread::Builder::new().name("services".into());

        thread
            .spawn(move || pending_jobs.into_iter().for_each(|job| job()))
            .context("cannot start a thread")?;

        let runtime = tokio::runtime::Handle::current();
        let inner = ctx.clone();
        let enter = move || -> anyhow::Result<_> {
            unshare(CloneFlags::CLONE_NEWNET).context("cannot create a network namespace")?;
            if is_ipv6 {
                // With IPv6 a local route is not enough to bind to an address.
                write_sysctl("net/ipv6/ip_nonlocal_bind", "1")?;
                write_sysctl("net/ipv6/conf/default/accept_dad", "0")?;
            }

            let _runtime = runtime.enter();
            Ok((nix::unistd::gettid(), connect_rtnetlink(&inner)?))
        };

        let (thread, inside) = run(&jobs, enter).await??;
        let thread = u32::try_from(thread.as_raw()).context("id of a thread")?;
        // Create the veth pair on the host and move one end into the namespace.
        let veth = LinkVeth::new(&host_veth, NETNS_VETH).build();
        node.link().add(veth).execute().await.context("cannot create a veth pair")?;

        let veth_index =
            link_index(&node, NETNS_VETH).await.context("the veth interface disappeared")?;
        let moved = LinkUnspec::new_with_index(veth_index).setns_by_pid(thread).build();
        node.link()
            .set(moved)
            .execute()
            .await
            .context("cannot move the veth interface into the namespace")?;

        let host_end = configure_veth(&node, &host_veth, is_ipv6, 1).await?;
        let netns_end = configure_veth(&inside, NETNS_VETH, is_ipv6, 2).await?;
        let loopback = link_index(&inside, "lo").await.context("there is no lo")?;
        let up = LinkUnspec::new_with_index(loopback).up().build();
        inside.link().set(up).execute().await.context("bring lo up")?;

        let default_route =
            RouteMessageBuilder::<IpAddr>::new().destination_prefix(A::ANY.into(), 0)?;
        let default_route =
            default_route.gateway(host_end.address)?.output_interface(netns_end.index).build();
        inside
            .route()
            .add(default_route)
            .execute()
            .await
            .context("cannot add the namespace's default route")?;

        let netns = Self {
            jobs,
            host_handle: node,
            netns_handle: inside,
            loopback,
            host_veth_index: host_end.index,
            gateway: netns_end.address,
            source,
            extra_ips: BTreeSet::new(),
        };
        netns.claim_cidr(services).await?;

        Ok(netns)
    }

    /// Runs `job` inside the namespace.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        run(&self.jobs, job).await
    }

    /// Sets the addresses that the namespace owns in addition to the Service CIDR.
    pub(super) async fn sync_addresses(&mut self, addresses: BTreeSet<A>) -> anyhow::Result<()> {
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
        let mut host_route =
            route_to_cidr()?.output_interface(self.host_veth_index).gateway(self.gateway)?;

        if let Some(source) = self.source {
            host_route = host_route.pref_source(source.into())?;
        }

        let local_route =
            route_to_cidr()?.kind(RouteType::Local).scope(RouteScope::Host).table_id(LOCAL_TABLE);
        Ok((host_route.build(), local_route.output_interface(self.loopback).build()))
    }
}

/// One end of the veth pair.
struct VethEnd {
    /// The interface index.
    index: u32,
    /// The link-local address.
    address: IpAddr,
}

/// Brings a veth end up with a link-local address ending in `last_byte`.
async fn configure_veth(
    handle: &Handle,
    name: &str,
    is_ipv6: bool,
    last_byte: u8,
) -> anyhow::Result<VethEnd> {
    let (address, prefix) = match is_ipv6 {
        true => (Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, last_byte.into()).into(), 64),
        false => (Ipv4Addr::new(169, 254, 96, last_byte).into(), 30),
    };

    let index = link_index(handle, name).await.context("the veth interface disappeared")?;
    let added = handle.address().add(index, address, prefix).execute().await;
    added.context("cannot add an address to the veth interface")?;

    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.context("bring the veth interface up")?;
    Ok(VethEnd { index, address })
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
