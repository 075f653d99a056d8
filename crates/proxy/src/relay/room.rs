//! A network of our own in which Services' addresses are this machine's: a namespace with a cable to the node's network.
//!
//! In the node's own network a Service's port 80 would be in the way of an Ingress, and its port 22 of sshd. The room is a
//! thread's, so it goes with the process, however that ends, and takes all its routes with it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::mpsc::{Sender, channel};

use anyhow::{Context as _, anyhow};
use daemon::Context;
use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_route::route::{RouteMessage, RouteScope, RouteType};
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use tokio::sync::oneshot;

use crate::model::Cidr;
use crate::nft::ROOM;
use crate::routes::{link, netlink};

/// The room's end of the cable. The node's end is called [`ROOM`].
const INSIDE: &str = "ironclad.in";
const NODE_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 96, 1);
const ROOM_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 96, 2);
const CABLE_PREFIX: u8 = 30;
const LOCAL_TABLE: u32 = 255;

type Job = Box<dyn FnOnce() + Send>;

pub(super) struct Room {
    jobs: Sender<Job>,
    node: Handle,
    inside: Handle,
    loopback: u32,
    source: Option<Ipv4Addr>,
    held: BTreeSet<Ipv4Addr>,
}

impl Room {
    /// A room that has all addresses of `services`. The node speaks to them from `source`.
    pub(super) async fn new(
        services: Cidr,
        source: Option<Ipv4Addr>,
        ctx: &Context,
    ) -> anyhow::Result<Self> {
        let node = netlink(ctx)?;
        remove(&node).await?;
        let (jobs, todo) = channel::<Job>();
        let thread = std::thread::Builder::new().name("services".into());
        thread.spawn(move || todo.into_iter().for_each(|job| job())).context("start a thread")?;
        let (runtime, inner) = (tokio::runtime::Handle::current(), ctx.clone());
        let enter = move || -> anyhow::Result<_> {
            unshare(CloneFlags::CLONE_NEWNET).context("make a network namespace")?;
            let _runtime = runtime.enter();
            Ok((nix::unistd::gettid(), netlink(&inner)?))
        };
        let (thread, inside) = run(&jobs, enter).await??;
        let thread = u32::try_from(thread.as_raw()).context("id of a thread")?;
        let cable = LinkVeth::new(ROOM, INSIDE).build();
        node.link().add(cable).execute().await.context("make a cable")?;
        let end = link(&node, INSIDE).await.context("the cable is gone")?;
        let moved = LinkUnspec::new_with_index(end).setns_by_pid(thread).build();
        node.link().set(moved).execute().await.context("lead the cable into the room")?;
        for (handle, name, address) in
            [(&node, ROOM, NODE_ADDRESS), (&inside, INSIDE, ROOM_ADDRESS)]
        {
            let index = link(handle, name).await.context("the cable is gone")?;
            let address = handle.address().add(index, IpAddr::V4(address), CABLE_PREFIX);
            address.execute().await.context("give the cable an address")?;
            let up = LinkUnspec::new_with_index(index).up().build();
            handle.link().set(up).execute().await.context("bring the cable up")?;
        }
        let loopback = link(&inside, "lo").await.context("there is no lo")?;
        let up = LinkUnspec::new_with_index(loopback).up().build();
        inside.link().set(up).execute().await.context("bring lo up")?;
        let out = RouteMessageBuilder::<Ipv4Addr>::new().gateway(NODE_ADDRESS).build();
        inside.route().add(out).execute().await.context("lead out of the room")?;
        let room = Self { jobs, node, inside, loopback, source, held: BTreeSet::new() };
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
    pub(super) async fn hold(&mut self, addresses: BTreeSet<Ipv4Addr>) -> anyhow::Result<()> {
        for address in self.held.difference(&addresses) {
            let (way, own) = self.routes(Cidr { base: *address, prefix: 32 });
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
                self.take(Cidr { base: address, prefix: 32 }).await?;
                self.held.insert(address);
            }
        }
        Ok(())
    }

    async fn take(&self, range: Cidr) -> anyhow::Result<()> {
        let (way, own) = self.routes(range);
        let set = self.inside.route().add(own).replace().execute().await;
        set.with_context(|| format!("make {range:?} local"))?;
        let set = self.node.route().add(way).replace().execute().await;
        set.with_context(|| format!("route {range:?}"))
    }

    /// The node's route to a range, and the room's that makes it its own.
    fn routes(&self, Cidr { base, prefix }: Cidr) -> (RouteMessage, RouteMessage) {
        let to = || RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(base, prefix);
        let mut way = to().gateway(ROOM_ADDRESS);
        if let Some(source) = self.source {
            way = way.pref_source(source);
        }
        let own = to().kind(RouteType::Local).scope(RouteScope::Host).table_id(LOCAL_TABLE);
        (way.build(), own.output_interface(self.loopback).build())
    }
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

/// Cuts the cable of an earlier life, which is there for a moment longer than its process.
pub(crate) async fn remove(node: &Handle) -> anyhow::Result<()> {
    let Some(index) = link(node, ROOM).await else { return Ok(()) };
    match node.link().del(index).execute().await {
        // The kernel was quicker.
        Err(_) if link(node, ROOM).await != Some(index) => Ok(()),
        cut => cut.context("remove an old cable"),
    }
}
