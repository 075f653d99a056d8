//! How what Services ask for is put into force: by packet rules alone, by copying, or by IPVS beside the rules.

pub(crate) mod ipvs;
pub mod nftables;
pub(crate) mod userspace;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use daemon::Context;
use rtnetlink::Handle;
use serde::{Deserialize, Serialize};

use crate::config::{Config, first};
use crate::linux::{conntrack, routes};
use crate::model::change_tracker::Fronts;
use crate::model::{Cidr, Front, Model, range, ruleset};
use ipvs::Ipvs;
use nftables::{Family, Networks};
use userspace::Relay;

/// What sends clients of Services to pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The kernel's packet rules.
    #[default]
    Nftables,
    /// This process, by copying.
    Userspace,
    /// The kernel's IPVS.
    Ipvs,
}

/// A mode at work in one address family.
pub struct Force<A = Ipv4Addr> {
    with: With<A>,
    /// None if the cluster does not have this family.
    networks: Option<Networks<A>>,
    /// What the kernel has been told by [`Force::set_neighbours`].
    neighbours: BTreeSet<A>,
    waiting: conntrack::Waiting<A>,
    node: Handle,
    ctx: Context,
}

enum With<A> {
    Nftables,
    Userspace(Relay<A>),
    Ipvs(Ipvs<A>),
}

/// Begins in both families, and removes what other modes have left.
///
/// # Errors
/// When the kernel lacks what the mode needs.
pub async fn start(config: &Config, ctx: &Context) -> anyhow::Result<(Force, Force<Ipv6Addr>)> {
    let node = routes::netlink(ctx)?;
    if config.mode != Mode::Ipvs {
        ipvs::remove(&node).await?;
    }
    userspace::remove(&node).await?;
    Ok((Force::new(config, node.clone(), ctx).await?, Force::new(config, node, ctx).await?))
}

impl<A: Family> Force<A> {
    async fn new(config: &Config, node: Handle, ctx: &Context) -> anyhow::Result<Self> {
        let [pods, services] =
            [&config.pod_cidr, &config.service_cidr].map(|all| all.split(',').find_map(range::<A>));
        let (neighbours, waiting) = (BTreeSet::new(), conntrack::Waiting::start(ctx));
        let Some(services) = services else {
            return Ok(Self {
                with: With::Nftables,
                networks: None,
                neighbours,
                waiting,
                node,
                ctx: ctx.clone(),
            });
        };
        let source = first::<A>(&config.node_ips()?);
        if services.base.into().is_ipv6() {
            routes::forward_six()?;
        }
        if config.mode != Mode::Userspace {
            let (range, source) = (routes::range_of(services), source.map(A::into));
            routes::services(&node, range, source).await?;
            ctx.tasks.part("route of Services", routes::keep_services(range, source, ctx.clone()));
        }
        let with = match config.mode {
            Mode::Nftables => With::Nftables,
            Mode::Ipvs => With::Ipvs(Ipvs::new(&config.ipvs_scheduler, ctx).await?),
            Mode::Userspace => With::Userspace(Relay::new(services, source, ctx).await?),
        };
        let networks = pods.map(|pods| Networks { pods, services });
        Ok(Self { with, networks, neighbours, waiting, node, ctx: ctx.clone() })
    }

    /// Serves `fronts`. `change` is how they differ from what was served before; where that is not known, as after a start or a
    /// failure, everything is replaced at once. `nodes` are addresses of nodes.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn set(
        &mut self,
        change: Option<(Model<A>, Model<A>)>,
        fronts: &Fronts<A>,
        nodes: &BTreeSet<A>,
    ) -> anyhow::Result<()> {
        let Some(networks) = self.networks else { return Ok(()) };
        let (old, new) = match change {
            Some((old, new)) => (Some(old), new),
            None => {
                self.neighbours.clear();
                (None, fronts.all())
            }
        };
        let ctx = self.ctx.clone();
        let write = async |old: Option<Model<A>>, new: Model<A>, balance: bool| {
            ctx.tasks.blocking(move || rules(old.as_ref(), &new, networks, balance)).await?
        };
        let (mut stale, current) = (conntrack::changed(old.as_ref(), &new), new.clone());
        let left = old.as_ref().map(|old| conntrack::left(old, &new)).unwrap_or_default();
        let host_ports = new.clone().only(true);
        match &mut self.with {
            With::Nftables => write(old, new, true).await?,
            With::Ipvs(ipvs) => {
                ipvs.set(&fronts.all().only(false), nodes, write(old, new, false)).await?;
            }
            With::Userspace(relay) => {
                // Host ports, and the node's address for what pods send out of the cluster, need rules all the same.
                let old = old.map(|old| old.only(true));
                stale = conntrack::changed(old.as_ref(), &host_ports);
                if let Err(error) = write(old, host_ports.clone(), false).await {
                    let error = format!("{error:#}");
                    tracing::warn!(
                        error,
                        "no packet rules: no host ports, and pods keep their addresses outside"
                    );
                }
                let prefix = routes::whole(A::ANY.into());
                let mut served = fronts.all().only(false);
                for backend in
                    served.fronts.values_mut().filter(|b| b.insiders_only && b.sources.is_empty())
                {
                    let nodes = nodes.iter().map(|base| Cidr { base: *base, prefix });
                    backend.sources = nodes.chain([networks.pods]).collect();
                }
                relay.set(served, nodes).await?;
            }
        }
        ctx.tasks.blocking(move || forget(&stale, &current)).await?;
        self.waiting.release(left);
        for pod in host_ports.fronts.values().flat_map(|backend| &backend.targets) {
            // IPv6 has no such switch.
            let IpAddr::V4(pod) = pod.address.into() else { continue };
            if let Err(error) = routes::let_loopback_reach(&self.node, pod).await {
                let error = format!("{error:#}");
                tracing::warn!(error, %pod, "host ports do not answer at the loopback address");
            }
        }
        Ok(())
    }

    /// Lets pods keep their addresses towards these of other nodes. To be called after each [`Force::set`], which may forget them.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub async fn set_neighbours(&mut self, nodes: &[IpAddr]) -> anyhow::Result<()> {
        let new: BTreeSet<A> = nodes.iter().copied().filter_map(A::of).collect();
        if self.networks.is_none() || new == self.neighbours {
            return Ok(());
        }
        let old = std::mem::replace(&mut self.neighbours, new.clone());
        let written = self.ctx.tasks.blocking(move || nftables::neighbours(&old, &new)).await?;
        // Copying does without packet rules, and has said so.
        if matches!(self.with, With::Userspace(_)) { Ok(()) } else { written }
    }

    /// Whether something has to wait: pods for the end of their last connection, or a socket for its port. Then [`Force::set`]
    /// wants to be called now and then.
    #[must_use]
    pub fn pending(&self) -> bool {
        match &self.with {
            With::Nftables => false,
            With::Userspace(relay) => relay.pending(),
            With::Ipvs(ipvs) => ipvs.drains(),
        }
    }
}

/// Removes what any mode has left on this machine.
///
/// # Errors
/// When the kernel refuses.
pub async fn cleanup(ctx: &Context) -> anyhow::Result<()> {
    let node = routes::netlink(ctx)?;
    ipvs::remove(&node).await?;
    userspace::remove(&node).await?;
    nftables::cleanup()
}

/// Brings the packet rules from `old` to `new`. Where the past is not known, the whole table is replaced at once; else only what
/// differs is sent.
fn rules<A: Family>(
    old: Option<&Model<A>>,
    new: &Model<A>,
    networks: Networks<A>,
    balance: bool,
) -> anyhow::Result<()> {
    let rules = ruleset::ruleset(new, balance);
    match old {
        None => nftables::rebuild(&rules, networks),
        Some(old) => nftables::apply(&ruleset::diff(&ruleset::ruleset(old, balance), &rules)),
    }
}

/// Forgets the flows of these `fronts` that `model`, now in force, has made stale.
fn forget<A: Family>(fronts: &[Front<A>], model: &Model<A>) {
    match conntrack::forget(fronts, model) {
        Ok(0) => {}
        Ok(flows) => tracing::debug!(flows, "stale flows forgotten"),
        // The rules stand; the flows end by themselves once their clients pause.
        Err(error) => tracing::warn!(error = format!("{error:#}"), "stale flows not forgotten"),
    }
}
