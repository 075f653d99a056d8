//! `ironclad node`: takes nodes out of use, and back.

use std::time::Duration;

use anyhow::bail;
use client::client::{Delete, Scope};
use client::{Client, Error, Kind, Patch};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::json;

use crate::layout::Layout;
use crate::members;
use crate::target::{Session, Target, block};

/// How long the server is left alone when a pod may not go yet, as kubectl does.
const REFUSED_PERIOD: Duration = Duration::from_secs(5);
const GONE_PERIOD: Duration = Duration::from_millis(200);

/// The `node` commands.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Nodes {
    /// Let no more pods be placed on nodes
    Cordon(Named),
    /// Let pods be placed on nodes again
    Uncordon(Named),
    /// Cordon nodes and move their pods elsewhere, as disruption budgets allow
    Drain(Drain),
    /// Drain nodes and forget them; `ironclad down --purge` on the machine ends what is left there
    Remove(Drain),
}

/// Arguments of `node cordon` and `node uncordon`.
#[derive(Debug, clap::Args)]
pub(crate) struct Named {
    #[command(flatten)]
    target: Target,
    /// The nodes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

/// Arguments of `node drain` and `node remove`.
#[derive(Debug, clap::Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    named: Named,
    /// Also delete pods that nobody will create again
    #[arg(long)]
    force: bool,
    /// Also delete pods whose emptyDir volumes are lost with them
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Seconds a pod has to end [default: its own]
    #[arg(long, value_name = "SECONDS")]
    grace_period: Option<i64>,
    /// How long to wait; 0 for ever
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = crate::duration)]
    timeout: Duration,
}

/// Runs the commands.
pub(crate) fn main(command: &Nodes) -> anyhow::Result<()> {
    block(async {
        let (named, drain) = match command {
            Nodes::Cordon(named) | Nodes::Uncordon(named) => (named, None),
            Nodes::Drain(args) | Nodes::Remove(args) => (&args.named, Some(args)),
        };
        let client = Session::open(&named.target)?.client;
        for node in &named.nodes {
            cordon(&client, node, !matches!(command, Nodes::Uncordon(_))).await?;
        }
        let Some(args) = drain else { return Ok(()) };
        for node in &named.nodes {
            let emptied = empty(&client, node, args);
            if args.timeout.is_zero() {
                emptied.await?;
            } else if let Ok(ended) = tokio::time::timeout(args.timeout, emptied).await {
                ended?;
            } else {
                bail!("node {node} is not empty after {:?}", args.timeout);
            }
            crate::say!("node/{node} drained");
            if matches!(command, Nodes::Remove(_)) {
                remove(&client, node, &Layout::new(named.target.data_dir.as_deref())).await?;
            }
        }
        Ok(())
    })
}

/// Forgets a node, and the store's member that ran there.
async fn remove(client: &Client, name: &str, layout: &Layout) -> anyhow::Result<()> {
    let node = client.get::<Node>("", name).await?;
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let mut inside = addresses.filter(|address| address.type_ == "InternalIP");
    // A node says itself what its address is, and may name another's.
    let (all, _) = client.list::<Node>(&Scope::default()).await?;
    let others = all.iter().filter(|other| other.metadata.name != node.metadata.name);
    let taken: Vec<_> =
        others.filter_map(|other| other.status.as_ref()?.addresses.as_ref()).flatten().collect();
    if let Some(address) =
        inside.next().filter(|own| !taken.contains(own)).and_then(|own| own.address.parse().ok())
        && members::remove(layout, address).await?
    {
        crate::say!("node/{name} left the control plane");
    }
    client.delete::<Node>("", name, Delete::default()).await?;
    crate::say!("node/{name} removed");
    Ok(())
}

async fn cordon(client: &Client, name: &str, on: bool) -> anyhow::Result<()> {
    let node = client.get::<Node>("", name).await?;
    let word = if on { "cordoned" } else { "uncordoned" };
    if node.spec.and_then(|spec| spec.unschedulable).unwrap_or(false) == on {
        crate::say!("node/{name} already {word}");
        return Ok(());
    }
    let change = json!({"spec": {"unschedulable": on.then_some(true)}});
    client.patch::<Node>("", name, "", Patch::Merge(change)).await?;
    crate::say!("node/{name} {word}");
    Ok(())
}

/// Evicts the pods of a node, and waits until they are gone.
async fn empty(client: &Client, node: &str, args: &Drain) -> anyhow::Result<()> {
    let there = Scope { fields: format!("spec.nodeName={node}"), ..Scope::default() };
    let (pods, _) = client.list::<Pod>(&there).await?;
    let going: Vec<&Pod> = pods.iter().filter(|pod| !stays(pod)).collect();
    let held: Vec<String> = going.iter().filter_map(|pod| held_by(pod, args)).collect();
    if !held.is_empty() {
        bail!("cannot drain node {node}:\n  {}", held.join("\n  "));
    }
    for pod in &going {
        evict(client, pod, args.grace_period).await?;
    }
    for pod in &going {
        let (namespace, name) = place(pod);
        while client
            .get::<Pod>(namespace, name)
            .await
            .map_or_else(|error| !error.is_not_found(), |p| p.metadata.uid == pod.metadata.uid)
        {
            tokio::time::sleep(GONE_PERIOD).await;
        }
        crate::say!("pod/{name} evicted");
    }
    Ok(())
}

fn place(pod: &Pod) -> (&str, &str) {
    (
        pod.metadata.namespace.as_deref().unwrap_or_default(),
        pod.metadata.name.as_deref().unwrap_or_default(),
    )
}

fn controller(pod: &Pod) -> Option<&str> {
    let owners = pod.metadata.owner_references.iter().flatten();
    owners.into_iter().find(|o| o.controller == Some(true)).map(|o| o.kind.as_str())
}

/// Pods that belong to the node itself: of DaemonSets, and mirrors of static pods.
fn stays(pod: &Pod) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    controller(pod) == Some("DaemonSet")
        || annotations.is_some_and(|a| a.contains_key("kubernetes.io/config.mirror"))
}

/// Why a pod is not to be evicted without being told to.
fn held_by(pod: &Pod, args: &Drain) -> Option<String> {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    if matches!(phase, Some("Succeeded" | "Failed")) {
        return None;
    }
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let local = volumes.into_iter().any(|volume| volume.empty_dir.is_some());
    let (namespace, name) = place(pod);
    if controller(pod).is_none() && !args.force {
        return Some(format!("{namespace}/{name}: nobody will create it again (--force)"));
    }
    (local && !args.delete_emptydir_data)
        .then(|| format!("{namespace}/{name}: has data of its own (--delete-emptydir-data)"))
}

async fn evict(client: &Client, pod: &Pod, grace_period: Option<i64>) -> anyhow::Result<()> {
    let (namespace, name) = place(pod);
    let body = json!({
        "apiVersion": "policy/v1", "kind": "Eviction",
        "metadata": {"namespace": namespace, "name": name},
        "deleteOptions": {"gracePeriodSeconds": grace_period},
    });
    let kind = Kind::of::<Pod>();
    loop {
        let sent = client.create_raw(&kind, namespace, name, "eviction", body.to_string().into());
        match sent.await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error @ Error::Api { code: 429, .. }) => {
                crate::say!("pod/{name} has to stay for now: {error}");
                tokio::time::sleep(REFUSED_PERIOD).await;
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
    fn what_would_be_lost_is_not_deleted_unasked() {
        let args = |words: &[&str]| <Line as clap::Parser>::try_parse_from(words).unwrap().drain;
        let cautious = args(&["drain", "n"]);
        let bold = args(&["drain", "n", "--force", "--delete-emptydir-data"]);
        let local = json!({"spec": {"containers": [], "volumes": [{"name": "v", "emptyDir": {}}]}});
        let bare: Pod =
            serde_json::from_value(json!({"metadata": {"namespace": "ns", "name": "p"}})).unwrap();
        assert!(stays(&pod("DaemonSet", json!({}))) && !stays(&pod("ReplicaSet", json!({}))));
        assert_eq!(held_by(&pod("ReplicaSet", json!({})), &cautious), None);
        for pod in [pod("ReplicaSet", local), bare] {
            assert!(held_by(&pod, &cautious).is_some());
            assert_eq!(held_by(&pod, &bold), None);
        }
    }

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        drain: Drain,
    }
}
