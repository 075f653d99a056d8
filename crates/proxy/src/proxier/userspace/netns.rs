//! A network of our own in which Services' addresses are this machine's: a namespace with a cable to the node's network.
//!
//! In the node's own network a Service's port 80 would be in the way of an Ingress, and its port 22 of sshd. The room is a
//! thread's, so it goes with the process, however that ends, and takes all its routes with it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::mpsc::{Sender, channel};

use anyhow::{Context as _, anyhow};
use daemon::Context;
use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_route::route::{RouteMessage, RouteScope, RouteType};
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use tokio::sync::oneshot;

use crate::linux::routes::{link, netlink, range_of, switch, whole};
use crate::model::Cidr;
use crate::proxier::nftables::{Family, ROOM};

/// The room's end of the cable. The node's end is called [`ROOM`], with a 6 behind it for the room of IPv6.
const INSIDE: &str = "ironclad.in";
const LOCAL_TABLE: u32 = 255;

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct Room<A> {
    jobs: Sender<Job>,
    node: Handle,
    inside: Handle,
    loopback: u32,
    /// The node's end of the cable, and the address at the other.
    way: (u32, IpAddr),
    source: Option<A>,
    held: BTreeSet<A>,
}

impl<A: Family> Room<A> {
    /// A room that has all addresses of `services`. The node speaks to them from `source`.
    pub(super) async fn new(
        services: Cidr<A>,
        source: Option<A>,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let node = netlink(ctx)?;
        let six = services.base.into().is_ipv6();
        let outside = if six { format!("{ROOM}6") } else { ROOM.to_owned() };
        let (jobs, todo) = channel::<Job>();
        let thread = std::thread::Builder::new().name("services".into());
        thread.spawn(move || todo.into_iter().for_each(|job| job())).context("start a thread")?;
        let (runtime, inner) = (tokio::runtime::Handle::current(), ctx.clone());
        let enter = move || -> anyhow::Result<_> {
            unshare(CloneFlags::CLONE_NEWNET).context("make a network namespace")?;
            if six {
                // With IPv6 a local route is not enough to bind to an address.
                switch("net/ipv6/ip_nonlocal_bind", "1")?;
                switch("net/ipv6/conf/default/accept_dad", "0")?;
            }
            let _runtime = runtime.enter();
            Ok((nix::unistd::gettid(), netlink(&inner)?))
        };
        let (thread, inside) = run(&jobs, enter).await??;
        let thread = u32::try_from(thread.as_raw()).context("id of a thread")?;
        let cable = LinkVeth::new(&outside, INSIDE).build();
        node.link().add(cable).execute().await.context("make a cable")?;
        let end = link(&node, INSIDE).await.context("the cable is gone")?;
        let moved = LinkUnspec::new_with_index(end).setns_by_pid(thread).build();
        node.link().set(moved).execute().await.context("lead the cable into the room")?;
        let (near, node_address) = plug(&node, &outside, six, 1).await?;
        let (far, room_address) = plug(&inside, INSIDE, six, 2).await?;
        let loopback = link(&inside, "lo").await.context("there is no lo")?;
        let up = LinkUnspec::new_with_index(loopback).up().build();
        inside.link().set(up).execute().await.context("bring lo up")?;
        let out = RouteMessageBuilder::<IpAddr>::new().destination_prefix(A::ANY.into(), 0)?;
        let out = out.gateway(node_address)?.output_interface(far).build();
        inside.route().add(out).execute().await.context("lead out of the room")?;
        let way = (near, room_address);
        let room = Self { jobs, node, inside, loopback, way, source, held: BTreeSet::new() };
        room.take(services).await?;
        Ok(room)
    }

    /// Does something in the room.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        run(&self.jobs, job).await
    }

    /// Has exactly these addresses as well.
    pub(super) async fn hold(&mut self, addresses: BTreeSet<A>) -> anyhow::Result<()> {
        let prefix = whole(A::ANY.into());
        for address in self.held.difference(&addresses) {
            let (way, own) = self.routes(Cidr { base: *address, prefix })?;
            for (handle, route) in [(&self.node, way), (&self.inside, own)] {
                match handle.route().del(route).execute().await {
                    // Somebody else has removed it.
                    Err(rtnetlink::Error::NetlinkError(error))
                        if -error.raw_code() == nix::libc::ESRCH => {}
                    removed => removed.context("let an address go")?,
                }
            }
        }
        self.held.retain(|address| addresses.contains(address));
        for address in addresses {
            if !self.held.contains(&address) {
                self.take(Cidr { base: address, prefix }).await?;
                self.held.insert(address);
            }
        }
        Ok(())
    }

    async fn take(&self, range: Cidr<A>) -> anyhow::Result<()> {
        let (way, own) = self.routes(range)?;
        let set = self.inside.route().add(own).replace().execute().await;
        set.with_context(|| format!("make {range:?} local"))?;
        let set = self.node.route().add(way).replace().execute().await;
        set.with_context(|| format!("route {range:?}"))
    }

    /// The node's route to a range, and the room's that makes it its own.
    fn routes(&self, range: Cidr<A>) -> anyhow::Result<(RouteMessage, RouteMessage)> {
        let (base, prefix) = range_of(range);
        let to = || RouteMessageBuilder::<IpAddr>::new().destination_prefix(base, prefix);
        let mut way = to()?.output_interface(self.way.0).gateway(self.way.1)?;
        if let Some(source) = self.source {
            way = way.pref_source(source.into())?;
        }
        let own = to()?.kind(RouteType::Local).scope(RouteScope::Host).table_id(LOCAL_TABLE);
        Ok((way.build(), own.output_interface(self.loopback).build()))
    }
}

/// Brings an end of the cable up with a link-local address that ends in `last`. Returns its index and that address.
async fn plug(handle: &Handle, name: &str, six: bool, last: u8) -> anyhow::Result<(u32, IpAddr)> {
    let (address, prefix) = match six {
        true => (Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, last.into()).into(), 64),
        false => (Ipv4Addr::new(169, 254, 96, last).into(), 30),
    };
    let index = link(handle, name).await.context("the cable is gone")?;
    let added = handle.address().add(index, address, prefix).execute().await;
    added.context("give the cable an address")?;
    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.context("bring the cable up")?;
    Ok((index, address))
}

async fn run<T: Send + 'static>(
    jobs: &Sender<Job>,
    job: impl FnOnce() -> T + Send + 'static,
) -> anyhow::Result<T> {
    let gone = || anyhow!("the thread that has the Services' addresses is gone");
    let (tell, told) = oneshot::channel();
    // Who no longer waits for the answer has no use for it.
    jobs.send(Box::new(move || drop(tell.send(job())))).map_err(|_| gone())?;
    told.await.map_err(|_| gone())
}

/// Cuts the cables of an earlier life, which are there for a moment longer than its process.
pub(crate) async fn remove(node: &Handle) -> anyhow::Result<()> {
    for name in [ROOM.to_owned(), format!("{ROOM}6")] {
        let Some(index) = link(node, &name).await else { continue };
        match node.link().del(index).execute().await {
            // The kernel was quicker.
            Err(_) if link(node, &name).await != Some(index) => {}
            cut => cut.context("remove an old cable")?,
        }
    }
    Ok(())
}
