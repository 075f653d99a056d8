//! Cordons, uncordons and drains nodes.
//!
//! Upstream: `k8s.io/kubectl/pkg/drain`.

pub mod plan;

use std::fmt;
use std::time::Duration;

use client::client::{DeleteOptions, Scope};
use client::{Client, Key, Kind, Patch, Subresource};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::json;
use shell::command;
use tokio::time::Instant;

/// Delay before retrying an eviction that a PodDisruptionBudget rejected. kubectl uses the same.
const EVICTION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a drain waits before it names the pods that are still terminating.
const SILENCE_MAX: Duration = Duration::from_secs(10);

const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Which pods a drain may evict, and how long it waits.
#[derive(Debug, Clone, Default)]
pub struct DrainOptions {
    /// Also evict pods that have no controller to recreate them.
    pub force: bool,
    /// Also evict pods with emptyDir volumes.
    pub delete_emptydir_data: bool,
    /// Overrides the pods' termination grace period.
    pub grace_period_seconds: Option<i64>,
    /// The maximum duration of the drain. `None` waits indefinitely.
    pub timeout: Option<Duration>,
}

/// The progress of a drain. Its `Display` output is a line for users.
#[derive(Debug, Clone)]
pub enum DrainEvent {
    /// An eviction was rejected and will be retried.
    Blocked {
        /// The pod that cannot be evicted yet.
        pod: Key,
        /// The API server's message, which names the PodDisruptionBudget.
        reason: String,
    },
    /// A pod was evicted, and takes a while to terminate.
    Terminating(Key),
    /// A pod was evicted and has been deleted.
    Evicted(Key),
}

impl fmt::Display for DrainEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blocked { pod, reason } => {
                write!(f, "cannot evict pod {pod} yet, will retry: {reason}")
            }
            Self::Terminating(pod) => write!(f, "waiting for pod {pod} to terminate"),
            Self::Evicted(pod) => write!(f, "pod/{} evicted", pod.name),
        }
    }
}

/// An error from a drain or its dry run.
#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    /// An API request failed.
    #[error(transparent)]
    Api(#[from] client::Error),
    /// Some pods need an option that was not set. No pod was evicted.
    #[error("cannot drain node {node}, which stays cordoned:\n  {}", .reasons.join("\n  "))]
    ProtectedPods {
        /// The node's name.
        node: String,
        /// One line for each pod and missing option.
        reasons: Vec<String>,
    },
    /// An eviction failed, and retrying will not help.
    #[error("cannot evict pod {pod}: {error}")]
    Eviction {
        /// The pod that was not evicted.
        pod: Key,
        /// The API server's response.
        error: client::Error,
    },
    /// Pods remained when the timeout expired.
    #[error(
        "timed out draining node {node} after {}s. It stays cordoned. See what blocks the \
         remaining pods with '{}'",
        .timeout.as_secs_f64(),
        command!("ironclad node drain --dry-run {}", .node)
    )]
    Timeout {
        /// The node's name.
        node: String,
        /// The timeout that expired.
        timeout: Duration,
    },
    /// Pods remain on the named node, which has stopped reporting or was deleted.
    #[error(
        "node {0} is not reporting, so it cannot confirm that its pods have stopped. It stays \
         cordoned. Start it, or if it is lost for good, run '{delete}'",
        delete = command!("ironclad node delete {}", .0)
    )]
    Unreachable(String),
    /// The scheduler did not simulate the drain.
    #[error("cannot simulate the drain: {0}")]
    Simulation(client::Error),
}

/// Why a drain leaves a pod on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    /// The DaemonSet would recreate the pod on the same node.
    DaemonSet,
    /// The pod mirrors a static pod, which the API cannot stop.
    Mirror,
}

/// Why evicting a pod needs an explicit option.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Protection {
    /// No controller would recreate the pod.
    #[error("has no controller (use --force to evict it)")]
    Unmanaged,
    /// The pod's emptyDir data would be lost.
    #[error("has emptyDir data (use --delete-emptydir-data to evict it)")]
    LocalStorage,
}

/// Marks a node as unschedulable. Returns `false` if it already was.
///
/// # Errors
///
/// Fails if the node cannot be read or patched.
pub async fn cordon(client: &Client, node: &str) -> Result<bool, client::Error> {
    set_unschedulable(client, node, true).await
}

/// Marks a node as schedulable. Returns `false` if it already was.
///
/// # Errors
///
/// Fails if the node cannot be read or patched.
pub async fn uncordon(client: &Client, node: &str) -> Result<bool, client::Error> {
    set_unschedulable(client, node, false).await
}

async fn set_unschedulable(
    client: &Client,
    name: &str,
    unschedulable: bool,
) -> Result<bool, client::Error> {
    let node = client.get::<Node>("", name).await?;
    if node.spec.and_then(|spec| spec.unschedulable).unwrap_or(false) == unschedulable {
        return Ok(false);
    }

    let patch = json!({"spec": {"unschedulable": unschedulable.then_some(true)}});
    client.patch::<Node>("", name, Patch::Merge(patch)).await?;
    Ok(true)
}

/// Cordons a node, evicts its pods and waits until they are deleted.
///
/// # Errors
///
/// Fails if a pod needs an option that is not set, a request is rejected, the node is
/// unreachable, or the timeout expires. The node then stays cordoned.
pub async fn drain(
    client: &Client,
    node: &str,
    options: &DrainOptions,
    progress: impl FnMut(DrainEvent) + Send,
) -> Result<(), DrainError> {
    cordon(client, node).await?;

    let mut pods = list_pods(client, node).await?;
    pods.retain(|pod| skip_reason(pod).is_none());

    let mut reasons = Vec::new();
    for pod in &pods {
        let key = Key::from_meta(&pod.metadata);
        reasons.extend(protections(pod, options).iter().map(|reason| format!("{key}: {reason}")));
    }
    if !reasons.is_empty() {
        return Err(DrainError::ProtectedPods { node: node.to_owned(), reasons });
    }

    let evicting = evict_all(client, node, &pods, options, progress);
    let Some(timeout) = options.timeout else { return evicting.await };
    tokio::time::timeout(timeout, evicting)
        .await
        .map_err(|_| DrainError::Timeout { node: node.to_owned(), timeout })?
}

/// Evicts pods in rounds, so that a PodDisruptionBudget delays only the pods that it covers.
async fn evict_all(
    client: &Client,
    node: &str,
    pods: &[Pod],
    options: &DrainOptions,
    mut progress: impl FnMut(DrainEvent) + Send,
) -> Result<(), DrainError> {
    let mut remaining: Vec<&Pod> = pods.iter().collect();
    let mut terminating = Vec::new();
    let mut report_at = Some(Instant::now() + SILENCE_MAX);

    while !remaining.is_empty() || !terminating.is_empty() {
        for pod in std::mem::take(&mut remaining) {
            let key = Key::from_meta(&pod.metadata);
            match evict(client, pod, options).await {
                Ok(()) => terminating.push(pod),
                Err(_) if is_deleted(client, pod).await? => terminating.push(pod),
                Err(error) if error.code() == 429 || error.is_namespace_terminating() => {
                    progress(DrainEvent::Blocked { pod: key, reason: error.to_string() });
                    remaining.push(pod);
                }
                Err(error) => return Err(DrainError::Eviction { pod: key, error }),
            }
        }

        let delay =
            if remaining.is_empty() { DELETION_POLL_INTERVAL } else { EVICTION_RETRY_INTERVAL };
        tokio::time::sleep(delay).await;

        for pod in std::mem::take(&mut terminating) {
            if is_deleted(client, pod).await? {
                progress(DrainEvent::Evicted(Key::from_meta(&pod.metadata)));
            } else {
                terminating.push(pod);
            }
        }

        let has_pods = !remaining.is_empty() || !terminating.is_empty();
        if has_pods && is_unreachable(client, node).await {
            return Err(DrainError::Unreachable(node.to_owned()));
        }

        if report_at.take_if(|time| Instant::now() >= *time).is_some() {
            for pod in &terminating {
                progress(DrainEvent::Terminating(Key::from_meta(&pod.metadata)));
            }
        }
    }

    Ok(())
}

/// Returns whether the node is known to have stopped reporting, or to be deleted.
async fn is_unreachable(client: &Client, name: &str) -> bool {
    match client.get::<Node>("", name).await {
        Ok(node) => {
            let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
            conditions.iter().any(|ready| ready.type_ == "Ready" && ready.status == "Unknown")
        }
        Err(error) => error.is_not_found(),
    }
}

/// Deletes the pods that a drain has left on a removed node, without waiting for them to stop.
///
/// # Errors
///
/// Fails if a request is rejected.
pub async fn delete_remaining_pods(client: &Client, node: &str) -> Result<(), client::Error> {
    for pod in list_pods(client, node).await? {
        let key = Key::from_meta(&pod.metadata);
        let options = DeleteOptions {
            uid: pod.metadata.uid.unwrap_or_default(),
            grace_period_seconds: Some(0),
            ..DeleteOptions::default()
        };

        match client.delete::<Pod>(&key.namespace, &key.name, options).await {
            Err(error) if error.is_not_found() || error.is_conflict() => {}
            result => result?,
        }
    }

    Ok(())
}

/// Sends one Eviction. The UID precondition protects a replacement that has the same name.
async fn evict(client: &Client, pod: &Pod, options: &DrainOptions) -> Result<(), client::Error> {
    let key = Key::from_meta(&pod.metadata);
    let body = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"namespace": key.namespace, "name": key.name},
        "deleteOptions": {
            "gracePeriodSeconds": options.grace_period_seconds,
            "preconditions": {"uid": pod.metadata.uid},
        },
    });

    let kind = Kind::of::<Pod>();
    client.post_raw(&kind, &key, Subresource::Eviction, body.to_string().into()).await.map(drop)
}

/// Returns whether the pod is known to be deleted. A temporary API failure counts as "not yet".
async fn is_deleted(client: &Client, pod: &Pod) -> Result<bool, client::Error> {
    let key = Key::from_meta(&pod.metadata);
    match client.get::<Pod>(&key.namespace, &key.name).await {
        Ok(current) => Ok(current.metadata.uid != pod.metadata.uid),
        Err(error) if matches!(error.code(), 401 | 403) => Err(error),
        Err(error) => Ok(error.is_not_found()),
    }
}

/// Lists a node's pods in eviction order.
pub(crate) async fn list_pods(client: &Client, node: &str) -> Result<Vec<Pod>, client::Error> {
    let on_node = Scope { fields: format!("spec.nodeName={node}"), ..Scope::default() };
    Ok(client.list::<Pod>(&on_node).await?.0)
}

pub(crate) fn controller(pod: &Pod) -> Option<&OwnerReference> {
    pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

pub(crate) fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

pub(crate) fn is_finished(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

pub(crate) fn skip_reason(pod: &Pod) -> Option<SkipReason> {
    if controller(pod).is_some_and(|owner| owner.kind == "DaemonSet") {
        return Some(SkipReason::DaemonSet);
    }

    let annotations = pod.metadata.annotations.as_ref()?;
    annotations.contains_key(MIRROR_POD_ANNOTATION).then_some(SkipReason::Mirror)
}

/// Returns the reasons why `options` do not allow evicting the pod.
pub(crate) fn protections(pod: &Pod, options: &DrainOptions) -> Vec<Protection> {
    let mut protections = Vec::new();
    if is_finished(pod) {
        return protections;
    }

    if controller(pod).is_none() && !options.force {
        protections.push(Protection::Unmanaged);
    }

    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    if volumes.any(|volume| volume.empty_dir.is_some()) && !options.delete_emptydir_data {
        protections.push(Protection::LocalStorage);
    }

    protections
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(metadata: serde_json::Value, phase: &str) -> Pod {
        let spec = json!({"containers": [], "volumes": [{"name": "v", "emptyDir": {}}]});
        let pod = json!({"metadata": metadata, "spec": spec, "status": {"phase": phase}});
        client::json::from_value(pod).unwrap()
    }

    fn owned_by(kind: &str) -> Pod {
        pod(json!({"ownerReferences": [{"kind": kind, "controller": true}]}), "Running")
    }

    #[test]
    fn drain_skips_daemon_set_and_mirror_pods() {
        let mirror = pod(json!({"annotations": {MIRROR_POD_ANNOTATION: "x"}}), "Running");

        assert_eq!(skip_reason(&mirror), Some(SkipReason::Mirror));
        assert_eq!(skip_reason(&owned_by("DaemonSet")), Some(SkipReason::DaemonSet));
        assert_eq!(skip_reason(&owned_by("ReplicaSet")), None);
    }

    #[test]
    fn drain_needs_options_for_unmanaged_pods_and_empty_dir() {
        let default = DrainOptions::default();
        let forced = DrainOptions { force: true, delete_emptydir_data: true, ..default };
        let bare = pod(json!({}), "Running");

        assert_eq!(protections(&bare, &default), [Protection::Unmanaged, Protection::LocalStorage]);
        assert_eq!(protections(&bare, &forced), []);
        assert_eq!(protections(&owned_by("ReplicaSet"), &default), [Protection::LocalStorage]);
        assert_eq!(protections(&pod(json!({}), "Succeeded"), &default), []);
    }
}
