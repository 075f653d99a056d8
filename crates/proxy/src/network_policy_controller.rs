//! The NetworkPolicy controller, which keeps this node's nftables rules in sync with the policies.
//!
//! Pods and namespaces are watched only once the first policy exists, so clusters without policies
//! pay nothing.
//!
//! An object that the API server cannot decode must not stop the controller: after a reboot, the
//! node would have no rules at all.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use client::client::Scope;
use client::ingress_ports::is_ingress_node;
use client::{Cache, Client, EventType, InformerSpec, Recorder};
use collect_btree::CollectBTree as _;
use daemon::{Backoff, Context};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;

use crate::config::{DualStackCidrs, ProxyMode};
use crate::error::{Error, Result};
use crate::model::{Cidr, to_family_cidr};
use crate::network_policy::{
    CompiledPolicies, deny_all_policy, diff, index_keys_for_node, ingress_controller_pod,
    is_on_node, node_pod, required_label,
};
use crate::pod_network::{gateway_address, internal_ips, pod_cidrs};
use crate::predicates::{notify_on_change, same_node, same_pod};
use crate::proxier::nftables::monitor::TableWatch;
use crate::proxier::nftables::network_policy::LocalPods;
use crate::proxier::nftables::{self, IpFamily};

/// The index of policies by [`required_label`].
const LABEL_INDEX: &str = "label";
const RETRY_INITIAL: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// How often policies are listed while an undecodable one prevents their watch.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Changes within this window are batched into one sync.
const BATCH_WINDOW: Duration = Duration::from_millis(5);
const TRUNCATED_MESSAGE: &str = "Some traffic that this policy allows is denied, because the \
    policies of its namespace need too many rules. Use fewer peers and ports.";

/// The Pod fields that policies depend on.
const POD_FIELDS: [&str; 7] = [
    "metadata",
    "spec.nodeName",
    "spec.hostNetwork",
    "spec.containers.ports",
    "status.phase",
    "status.podIP",
    "status.podIPs",
];

/// The node on which policies are enforced.
pub(crate) struct PolicyNode {
    /// The node name.
    pub(crate) node: String,
    /// The cluster's pod CIDRs.
    pub(crate) pod_cidrs: DualStackCidrs,
    /// The proxy mode.
    pub(crate) mode: ProxyMode,
    /// The port of the node's DNS server.
    pub(crate) dns_port: u16,
    /// Records events from this node.
    pub(crate) events: Recorder,
    /// Tells when something else has changed the policy table.
    pub(crate) table: Arc<TableWatch>,
}

/// The rules last programmed for one IP family.
struct AppliedPolicies<A> {
    policies: CompiledPolicies<A>,
    local_pods: Option<LocalPods<A>>,
}

/// Supplies the policies, from an informer or else from lists.
struct PolicySource {
    client: Client,
    cache: Cache,
}

impl PolicySource {
    fn start(client: Client, ctx: &Context) -> Self {
        let spec = InformerSpec::all().index(LABEL_INDEX, required_label);
        let cache = Cache::builder(client.clone()).kind::<NetworkPolicy>(spec).start(ctx);
        Self { client, cache }
    }

    fn needs_polling(&self) -> bool {
        self.cache.has_undecodable::<NetworkPolicy>()
    }

    /// While each sync lists the policies, changes of pods must not make syncs more frequent.
    fn batch_window(&self) -> Duration {
        if self.needs_polling() { POLL_INTERVAL } else { BATCH_WINDOW }
    }

    fn is_ready(&self) -> bool {
        self.needs_polling() || self.cache.is_synced()
    }

    fn has_policies(&self) -> bool {
        self.needs_polling() || self.cache.count::<NetworkPolicy>() > 0
    }

    /// Returns the policies that may select one of `pods` on `node`. An undecodable policy could be
    /// any, so it isolates its whole namespace.
    async fn candidates(&self, node: &str, pods: &[Arc<Pod>]) -> Result<Vec<Arc<NetworkPolicy>>> {
        if !self.needs_polling() {
            return Ok(candidate_policies(&self.cache, node, pods));
        }

        let namespaces: BTreeSet<&str> = pods
            .iter()
            .filter(|pod| is_on_node(pod, node))
            .filter_map(|pod| pod.metadata.namespace.as_deref())
            .collect_set();

        let mut policies = Vec::new();
        for namespace in namespaces {
            let scope = Scope { namespace: namespace.to_owned(), ..Scope::default() };
            match self.client.list::<NetworkPolicy>(&scope).await {
                Ok((listed, _)) => policies.extend(listed.into_iter().map(Arc::new)),
                Err(error)
                    if error.is_storage_read_error()
                        || matches!(error, client::Error::Codec(_)) =>
                {
                    tracing::warn!(%error, namespace, "denying all traffic of a namespace");
                    policies.push(Arc::new(deny_all_policy(namespace)));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(policies)
    }
}

/// Starts the informers for what policies select. An absent pod or namespace is allowed nothing.
fn start_informers(client: Client, ctx: &Context) -> Cache {
    Cache::builder(client)
        .kind::<Pod>(InformerSpec::all().skip_undecodable().follow(&POD_FIELDS))
        .kind::<Namespace>(InformerSpec::all().skip_undecodable().project(&["metadata"]))
        .kind::<Node>(InformerSpec::all().skip_undecodable().follow(&[
            "metadata.labels",
            "spec",
            "status.addresses",
        ]))
        .start(ctx)
}

/// Notifies `wake` of each change in `cache` that can affect the rules.
fn notify_on_policy_inputs(cache: &Cache, wake: &tokio::sync::watch::Sender<()>) {
    notify_on_change::<Pod>(cache, wake, same_pod);
    notify_on_change::<Namespace>(cache, wake, |old, new| {
        old.metadata.labels == new.metadata.labels
    });
    notify_on_change::<Node>(cache, wake, |old, new| {
        same_node(old, new) && is_ingress_node(old) == is_ingress_node(new)
    });
}

/// Runs the controller until shutdown.
///
/// # Errors
/// Fails if an informer stops.
pub(crate) async fn run(client: Client, local: PolicyNode, ctx: Context) -> anyhow::Result<()> {
    let source = PolicySource::start(client.clone(), &ctx);
    let mut policy_changes = source.cache.changes();

    while !source.is_ready() {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = policy_changes.changed() => changed?,
        }
    }

    if !source.has_policies() {
        // Remove rules that a previous run left for policies deleted since.
        ctx.tasks.spawn_blocking(move || remove_rules(local.pod_cidrs)).await??;
    }

    while !source.has_policies() {
        tokio::select! {
            () = ctx.shutdown.cancelled() => return Ok(()),
            changed = policy_changes.changed() => changed?,
        }
    }

    if local.mode == ProxyMode::Userspace {
        tracing::warn!(
            "in userspace mode, Service traffic comes from the node and bypasses \
             NetworkPolicies"
        );
    }

    let cache = start_informers(client, &ctx);
    let (wake, mut changes) = tokio::sync::watch::channel(());
    notify_on_policy_inputs(&cache, &wake);

    tokio::select! {
        () = ctx.shutdown.cancelled() => return Ok(()),
        () = cache.wait_for_sync() => {}
    }

    let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);
    let mut ipv4 = None::<AppliedPolicies<Ipv4Addr>>;
    let mut ipv6 = None::<AppliedPolicies<Ipv6Addr>>;

    while !ctx.shutdown.is_cancelled() {
        changes.mark_unchanged();
        policy_changes.mark_unchanged();
        if local.table.take_damage() {
            ipv4 = None;
            ipv6 = None;
        }

        let sync_all = async {
            if let Some(cidr) = local.pod_cidrs.ipv4 {
                sync_family(&cache, &source, &local, cidr, &mut ipv4, &ctx).await?;
            }
            if let Some(cidr) = local.pod_cidrs.ipv6 {
                sync_family(&cache, &source, &local, cidr, &mut ipv6, &ctx).await?;
            }

            Ok::<_, Error>(())
        };

        let mut wait = source.needs_polling().then_some(POLL_INTERVAL);
        match sync_all.await {
            Ok(()) => {
                local.table.set_programmed();
                backoff.reset();
            }
            Err(error) => {
                tracing::error!(%error, "failed to sync NetworkPolicy rules, will retry");
                wait = Some(backoff.delay());
            }
        }

        tokio::select! {
            () = ctx.shutdown.cancelled() => {}
            () = tokio::time::sleep(wait.unwrap_or(Duration::MAX)) => {}
            () = local.table.damaged() => {}
            changed = policy_changes.changed() => {
                changed?;
                tokio::time::sleep(source.batch_window()).await;
            }
            changed = changes.changed() => {
                changed?;
                tokio::time::sleep(source.batch_window()).await;
            }
        }
    }

    Ok(())
}

/// Syncs the rules of one IP family.
async fn sync_family<A: IpFamily>(
    cache: &Cache,
    source: &PolicySource,
    local: &PolicyNode,
    cluster_cidr: Cidr<A>,
    applied: &mut Option<AppliedPolicies<A>>,
    ctx: &Context,
) -> Result<()> {
    let node = &local.node;
    let mode = local.mode;
    let dns_port = local.dns_port;

    let mut pods = cache.list::<Pod>();
    for node in cache.list::<Node>() {
        let cidrs = pod_cidrs(&node);
        if is_ingress_node(&node) {
            let addresses = cidrs.iter().copied().map(gateway_address);
            pods.push(Arc::new(ingress_controller_pod(addresses)));
        }

        // Through a tunnel, a node sends from the network address of its pod CIDR.
        let addresses = internal_ips(&node).chain(cidrs.iter().map(ipnet::IpNet::addr));
        pods.extend(addresses.map(node_pod).map(Arc::new));
    }

    let candidates = source.candidates(node, &pods).await?;
    let policies = CompiledPolicies::new(&candidates, &pods, &cache.list(), node);

    for (key, policy) in &policies.truncated {
        if applied.as_ref().is_none_or(|old| !old.policies.truncated.contains_key(key)) {
            local.events.record(
                policy.clone(),
                EventType::Warning,
                "NetworkPolicyTooLarge",
                TRUNCATED_MESSAGE,
            );
        }
    }

    let local_pods = match cache.get::<Node>("", node) {
        Some(node) => {
            pod_cidrs(&node).into_iter().find_map(to_family_cidr).map(LocalPods::NodeCidr)
        }
        None => Some(LocalPods::BehindVeth { cluster_cidr }),
    };

    let old = applied.take();
    let new = AppliedPolicies { policies, local_pods };
    *applied =
        Some(ctx.tasks.spawn_blocking(move || program_rules(old, new, mode, dns_port)).await??);
    Ok(())
}

/// Uses the label index to find the policies that may select a pod on this node.
fn candidate_policies(cache: &Cache, node: &str, pods: &[Arc<Pod>]) -> Vec<Arc<NetworkPolicy>> {
    let revision = cache.revision::<NetworkPolicy>();
    let labels = index_keys_for_node(node, pods);
    let candidates = labels
        .iter()
        .flat_map(|label| cache.by_index::<NetworkPolicy>(LABEL_INDEX, label))
        .collect();

    // A policy that changed between lookups could be missed, leaving its pods unprotected. Fall
    // back to the full list.
    if cache.revision::<NetworkPolicy>() == revision { candidates } else { cache.list() }
}

/// Applies the difference between `old` and `new`, or rebuilds the table if `old` is unknown.
fn program_rules<A: IpFamily>(
    old: Option<AppliedPolicies<A>>,
    new: AppliedPolicies<A>,
    mode: ProxyMode,
    dns_port: u16,
) -> Result<AppliedPolicies<A>> {
    let has_same_static_rules = |old: &AppliedPolicies<A>| {
        old.local_pods == new.local_pods
            && old.policies.copies.is_some() == new.policies.copies.is_some()
    };
    match old.filter(has_same_static_rules) {
        Some(old) => nftables::network_policy::apply(&diff(&old.policies, &new.policies))?,
        None => nftables::network_policy::rebuild(&new.policies, new.local_pods, mode, dns_port)?,
    }
    Ok(new)
}

/// Deletes the policy table of each IP family that the cluster uses.
pub(crate) fn remove_rules(pod_cidrs: DualStackCidrs) -> Result<()> {
    if pod_cidrs.ipv4.is_some() {
        nftables::network_policy::remove::<Ipv4Addr>()?;
    }
    if pod_cidrs.ipv6.is_some() {
        nftables::network_policy::remove::<Ipv6Addr>()?;
    }

    Ok(())
}
