//! Keeps the kernel's rules as NetworkPolicies ask for them.
//!
//! Pods and namespaces are followed from the first policy on: a cluster without any pays nothing.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use client::{Cache, Client, Recorder, Select};
use daemon::{Backoff, Context};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;

use crate::config::Ranges;
use crate::model::Cidr;
use crate::network_policy::{Policies, diff, labels_on, required_label};
use crate::pod_network::ranges;
use crate::predicates::{follow, same_node, same_pod};
use crate::proxier::Mode;
use crate::proxier::nftables::{self, Family};

/// The index of policies by [`required_label`].
const LABEL: &str = "label";
const RETRY_FIRST: Duration = Duration::from_millis(100);
const RETRY_MOST: Duration = Duration::from_secs(30);
/// Changes that come within this time are written together.
const GATHER: Duration = Duration::from_millis(5);
const TRUNCATED_MESSAGE: &str = "Some traffic that this policy allows is denied, because the \
    policies of its namespace need too many rules. Use fewer peers and ports.";
/// What policies look at in a pod.
const POD: [&str; 7] = [
    "metadata",
    "spec.nodeName",
    "spec.hostNetwork",
    "spec.containers.ports",
    "status.phase",
    "status.podIP",
    "status.podIPs",
];

/// The node whose pods are guarded.
pub(crate) struct Place {
    /// Its name.
    pub(crate) node: String,
    /// Those of the cluster.
    pub(crate) pods: Ranges,
    /// How Services are served there.
    pub(crate) mode: Mode,
    /// Records events from this node.
    pub(crate) events: Recorder,
}

/// What the kernel has been told of a family.
struct Written<A> {
    policies: Policies<A>,
    own: Option<Cidr<A>>,
}

/// Runs until shutdown.
///
/// # Errors
/// When nothing is heard of the cluster any more.
pub(crate) async fn run(client: Client, place: Place, ctx: Context) -> anyhow::Result<()> {
    let (name, mode) = (&place.node, place.mode);
    let asked = Cache::builder(client.clone()).kind::<NetworkPolicy>(Select::all()).start(&ctx);
    let mut changes = asked.changes();
    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = asked.synced() => {}
    }
    if asked.count::<NetworkPolicy>() == 0 {
        // An earlier life may have left some, of policies that are gone.
        ctx.tasks.blocking(move || remove(place.pods)).await??;
    }
    while asked.count::<NetworkPolicy>() == 0 {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
    if mode == Mode::Userspace {
        tracing::warn!("copied connections come from the node, whom NetworkPolicies let in");
    }
    let own = Select::<Node>::all().fields(&format!("metadata.name={name}")).project(&["spec"]);
    let cache = Cache::builder(client)
        .kind::<NetworkPolicy>(Select::all().index(LABEL, required_label))
        .kind::<Pod>(Select::all().project(&POD))
        .kind::<Namespace>(Select::all().project(&["metadata"]))
        .kind::<Node>(own)
        .start(&ctx);
    let (wake, mut changes) = tokio::sync::watch::channel(());
    follow::<NetworkPolicy>(&cache, &wake, |old, new| old.spec == new.spec);
    follow::<Pod>(&cache, &wake, same_pod);
    follow::<Namespace>(&cache, &wake, |old, new| old.metadata.labels == new.metadata.labels);
    follow::<Node>(&cache, &wake, same_node);
    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = cache.synced() => {}
    }
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    let (mut four, mut six) = (None::<Written<Ipv4Addr>>, None::<Written<Ipv6Addr>>);
    while !ctx.shutdown.is_cancelled() {
        changes.mark_unchanged();
        let both = async {
            if place.pods.four.is_some() {
                hold(&cache, name, mode, &place.events, &mut four, &ctx).await?;
            }
            if place.pods.six.is_some() {
                hold(&cache, name, mode, &place.events, &mut six, &ctx).await?;
            }
            anyhow::Ok(())
        };
        let mut wait = None;
        match both.await {
            Ok(()) => backoff.reset(),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::error!(error, "network policies not in force, trying again");
                wait = Some(backoff.delay());
            }
        }
        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            () = tokio::time::sleep(wait.unwrap_or(Duration::MAX)) => {}
            changed = changes.changed() => {
                changed?;
                tokio::time::sleep(GATHER).await;
            }
        }
    }
    Ok(())
}

/// Brings the rules of a family to what is asked for now.
async fn hold<A: Family>(
    cache: &Cache,
    node: &str,
    mode: Mode,
    events: &Recorder,
    written: &mut Option<Written<A>>,
    ctx: &Context,
) -> anyhow::Result<()> {
    let pods = cache.list::<Pod>();
    let policies = Policies::new(&candidates(cache, node, &pods), &pods, &cache.list(), node);
    for (key, policy) in &policies.truncated {
        if written.as_ref().is_none_or(|old| !old.policies.truncated.contains_key(key)) {
            events.record(policy.clone(), "Warning", "NetworkPolicyTooLarge", TRUNCATED_MESSAGE);
        }
    }
    let own = cache.get::<Node>("", node).and_then(|node| {
        let mut own = ranges(&node).into_iter();
        own.find_map(|(base, prefix)| A::of(base).map(|base| Cidr { base, prefix }))
    });
    let (old, new) = (written.take(), Written { policies, own });
    *written = Some(ctx.tasks.blocking(move || write(old, new, mode)).await??);
    Ok(())
}

/// The policies that may select a pod of this node, without a look at the others.
fn candidates(cache: &Cache, node: &str, pods: &[Arc<Pod>]) -> Vec<Arc<NetworkPolicy>> {
    let revision = cache.revision::<NetworkPolicy>();
    let labels = labels_on(node, pods);
    let found = labels.iter().flat_map(|label| cache.find::<NetworkPolicy>(LABEL, label)).collect();
    // One that changed between two looks may have been missed by both, which would leave its pods open.
    if cache.revision::<NetworkPolicy>() == revision { found } else { cache.list() }
}

/// Brings the kernel from `old` to `new`. Where the past is not known, the whole table is replaced at once.
fn write<A: Family>(
    old: Option<Written<A>>,
    new: Written<A>,
    mode: Mode,
) -> anyhow::Result<Written<A>> {
    match old.filter(|old| old.own == new.own) {
        Some(old) => nftables::network_policy::apply(&diff(&old.policies, &new.policies))?,
        None => nftables::network_policy::rebuild(&new.policies, new.own, mode)?,
    }
    Ok(new)
}

fn remove(pods: Ranges) -> anyhow::Result<()> {
    if pods.four.is_some() {
        nftables::network_policy::remove::<Ipv4Addr>()?;
    }
    if pods.six.is_some() {
        nftables::network_policy::remove::<Ipv6Addr>()?;
    }
    Ok(())
}
