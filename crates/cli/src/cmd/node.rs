//! `ironclad node`: cordons, uncordons, drains and removes nodes.

use daemon::outln;
use std::time::Duration;

use anyhow::bail;
use client::client::{DeleteOptions, Scope};
use client::{Client, Error, Kind, Patch};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::json;

use crate::context::{ClusterFlags, Session};
use cluster::data_dir::DataDir;
use cluster::store_membership;
use daemon::block_on;

/// Delay before retrying an eviction that a PodDisruptionBudget rejected. kubectl uses the same.
const EVICTION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(200);

const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The `node` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum NodeCommand {
    /// Mark nodes as unschedulable
    Cordon(NodeArgs),
    /// Mark nodes as schedulable
    Uncordon(NodeArgs),
    /// Cordon nodes and evict their pods, respecting PodDisruptionBudgets
    Drain(DrainArgs),
    /// Drain and delete nodes; run `ironclad down --purge` on each host afterwards
    Remove(DrainArgs),
}

/// Arguments of `node cordon` and `node uncordon`.
#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    target: ClusterFlags,
    /// Node names
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Arguments of `node drain` and `node remove`.
#[derive(Debug, clap::Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    named: NodeArgs,
    /// Also evict pods that have no controller to recreate them
    #[arg(long)]
    force: bool,
    /// Also evict pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Seconds that pods get to terminate [default: the pod's own grace period]
    #[arg(long, value_name = "SECONDS")]
    grace_period: Option<i64>,
    /// Maximum time to wait for each node, or 0 for no limit
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = crate::parse_duration)]
    timeout: Duration,
}

/// Runs the commands.
pub(crate) fn main(command: &NodeCommand) -> anyhow::Result<()> {
    block_on(async {
        let (node_args, drain) = match command {
            NodeCommand::Cordon(node_args) | NodeCommand::Uncordon(node_args) => (node_args, None),
            NodeCommand::Drain(args) | NodeCommand::Remove(args) => (&args.named, Some(args)),
        };

        let session = Session::open(&node_args.target).await?;
        let client = session.client.clone();
        if matches!(command, NodeCommand::Remove(_)) {
            check_removable(&session, &node_args.nodes).await?;
        }

        for node in &node_args.nodes {
            cordon(&client, node, !matches!(command, NodeCommand::Uncordon(_))).await?;
        }

        let Some(args) = drain else { return Ok(()) };
        for node in &node_args.nodes {
            let draining = drain_node(&client, node, args);
            if args.timeout.is_zero() {
                draining.await?;
            } else if let Ok(result) = tokio::time::timeout(args.timeout, draining).await {
                result?;
            } else {
                bail!(
                    "timed out draining node {node} after {}s. It stays cordoned. See the remaining \
                     pods with 'ironclad describe node {node}'",
                    args.timeout.as_secs_f64()
                );
            }

            outln!("node/{node} drained");
            if matches!(command, NodeCommand::Remove(_)) {
                remove(&client, node, session.local.as_ref()).await?;
            }
        }

        Ok(())
    })
}

/// Rejects the removal of a control-plane node from another host, which cannot reach the store and
/// would leave the node's member in the quorum.
async fn check_removable(session: &Session, names: &[String]) -> anyhow::Result<()> {
    for name in names {
        let node = session.client.get::<Node>("", name).await?;
        if node.metadata.labels.is_some_and(|labels| labels.contains_key(CONTROL_PLANE_LABEL)) {
            session.require_local(&format!("removing the control-plane node {name}"))?;
        }
    }

    Ok(())
}

/// Deletes a node and, on a control-plane host, removes its store member.
async fn remove(client: &Client, name: &str, data_dir: Option<&DataDir>) -> anyhow::Result<()> {
    let node = client.get::<Node>("", name).await?;
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let mut internal = addresses.filter(|address| address.type_ == "InternalIP");

    // Nodes report their own addresses, so ignore one that another node also reports.
    let (nodes, _) = client.list::<Node>(&Scope::default()).await?;
    let others = nodes.iter().filter(|other| other.metadata.name != node.metadata.name);
    let other_addresses: Vec<_> =
        others.filter_map(|other| other.status.as_ref()?.addresses.as_ref()).flatten().collect();

    if let Some(address) = internal
        .next()
        .filter(|internal_ip| !other_addresses.contains(internal_ip))
        .and_then(|internal_ip| internal_ip.address.parse().ok())
        && let Some(data_dir) = data_dir
        && store_membership::remove(data_dir, address).await?
    {
        outln!("node/{name} left the control plane");
    }

    client.delete::<Node>("", name, DeleteOptions::default()).await?;
    outln!("node/{name} removed");
    Ok(())
}

/// Cordons a node if `unschedulable` is true, and otherwise uncordons it.
async fn cordon(client: &Client, name: &str, unschedulable: bool) -> anyhow::Result<()> {
    let node = client.get::<Node>("", name).await?;
    let verb = if unschedulable { "cordoned" } else { "uncordoned" };
    if node.spec.and_then(|spec| spec.unschedulable).unwrap_or(false) == unschedulable {
        outln!("node/{name} already {verb}");
        return Ok(());
    }

    let patch = json!({"spec": {"unschedulable": unschedulable.then_some(true)}});
    client.patch::<Node>("", name, "", Patch::Merge(patch)).await?;
    outln!("node/{name} {verb}");
    Ok(())
}

/// Evicts a node's pods and waits until they are deleted.
async fn drain_node(client: &Client, node: &str, args: &DrainArgs) -> anyhow::Result<()> {
    let on_node = Scope { fields: format!("spec.nodeName={node}"), ..Scope::default() };
    let (pods, _) = client.list::<Pod>(&on_node).await?;
    let to_evict: Vec<&Pod> = pods.iter().filter(|pod| !is_skipped_by_drain(pod)).collect();
    let blockers: Vec<String> =
        to_evict.iter().filter_map(|pod| drain_blocker(pod, args)).collect();

    if !blockers.is_empty() {
        bail!("cannot drain node {node}:\n  {}", blockers.join("\n  "));
    }
    for pod in &to_evict {
        evict(client, pod, args.grace_period).await?;
    }

    for pod in &to_evict {
        let (namespace, name) = namespace_and_name(pod);
        while client
            .get::<Pod>(namespace, name)
            .await
            .map_or_else(|error| !error.is_not_found(), |p| p.metadata.uid == pod.metadata.uid)
        {
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }

        outln!("pod/{name} evicted");
    }

    Ok(())
}

fn namespace_and_name(pod: &Pod) -> (&str, &str) {
    (
        pod.metadata.namespace.as_deref().unwrap_or_default(),
        pod.metadata.name.as_deref().unwrap_or_default(),
    )
}

fn controller_kind(pod: &Pod) -> Option<&str> {
    let owners = pod.metadata.owner_references.iter().flatten();
    owners.into_iter().find(|o| o.controller == Some(true)).map(|o| o.kind.as_str())
}

/// Returns whether a drain skips the pod: DaemonSet pods and mirror pods.
fn is_skipped_by_drain(pod: &Pod) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    controller_kind(pod) == Some("DaemonSet")
        || annotations.is_some_and(|a| a.contains_key("kubernetes.io/config.mirror"))
}

/// Returns why evicting the pod needs an explicit flag, if it does.
fn drain_blocker(pod: &Pod, args: &DrainArgs) -> Option<String> {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    if matches!(phase, Some("Succeeded" | "Failed")) {
        return None;
    }

    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let has_empty_dir = volumes.into_iter().any(|volume| volume.empty_dir.is_some());
    let (namespace, name) = namespace_and_name(pod);

    if controller_kind(pod).is_none() && !args.force {
        return Some(format!("{namespace}/{name}: has no controller (use --force to evict it)"));
    }

    (has_empty_dir && !args.delete_emptydir_data).then(|| {
        format!("{namespace}/{name}: has emptyDir data (use --delete-emptydir-data to evict it)")
    })
}

/// Evicts a pod through the Eviction API, retrying while a PodDisruptionBudget rejects it.
async fn evict(client: &Client, pod: &Pod, grace_period: Option<i64>) -> anyhow::Result<()> {
    let (namespace, name) = namespace_and_name(pod);
    let body = json!({
        "apiVersion": "policy/v1", "kind": "Eviction",
        "metadata": {"namespace": namespace, "name": name},
        "deleteOptions": {"gracePeriodSeconds": grace_period},
    });

    let kind = Kind::of::<Pod>();
    loop {
        let request =
            client.create_raw(&kind, namespace, name, "eviction", body.to_string().into());
        match request.await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error @ Error::Api { code: 429, .. }) => {
                outln!("cannot evict pod/{name} yet, will retry: {error}");
                tokio::time::sleep(EVICTION_RETRY_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(owner: &str, more: serde_json::Value) -> Pod {
        let owner = json!({"apiVersion": "apps/v1", "kind": owner, "name": "o", "uid": "u", "controller": true});
        let mut pod =
            json!({"metadata": {"namespace": "ns", "name": "p", "ownerReferences": [owner]}});

        for (key, value) in more.as_object().into_iter().flatten() {
            pod[key] = value.clone();
        }

        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn drain_needs_flags_for_unmanaged_pods_and_empty_dir() {
        let args = |words: &[&str]| <TestCli as clap::Parser>::try_parse_from(words).unwrap().drain;
        let default_args = args(&["drain", "n"]);
        let forced_args = args(&["drain", "n", "--force", "--delete-emptydir-data"]);
        let local = json!({"spec": {"containers": [], "volumes": [{"name": "v", "emptyDir": {}}]}});
        let bare: Pod =
            serde_json::from_value(json!({"metadata": {"namespace": "ns", "name": "p"}})).unwrap();

        assert!(
            is_skipped_by_drain(&pod("DaemonSet", json!({})))
                && !is_skipped_by_drain(&pod("ReplicaSet", json!({})))
        );

        assert_eq!(drain_blocker(&pod("ReplicaSet", json!({})), &default_args), None);
        for pod in [pod("ReplicaSet", local), bare] {
            assert!(drain_blocker(&pod, &default_args).is_some());
            assert_eq!(drain_blocker(&pod, &forced_args), None);
        }
    }

    #[derive(clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        drain: DrainArgs,
    }
}
