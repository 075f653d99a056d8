//! The dry run of a drain: where each pod's replacement would run, and what would block the drain.
//!
//! The running scheduler simulates the placements. This module adds the rules of [`crate::drain()`]
//! and of the Eviction API. It sends no write request.

use std::collections::{BTreeSet, HashMap};
use std::fmt;

use apimachinery::selector::LabelSelector;
use client::client::Scope;
use client::{Client, Key, Kind};
use daemon::Channel;
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{Node, Pod, ReplicationController};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use wire::apiserver::placement_client::PlacementClient;
use wire::apiserver::{EvictedPod, SimulateDrainRequest, SimulatedPlacement, simulated_placement};

use crate::{DrainError, DrainOptions, Protection, SkipReason};

/// The predicted result of draining some nodes.
#[derive(Debug, Clone)]
pub struct DrainPlan {
    /// All pods on the nodes, in eviction order.
    pub pods: Vec<PodPlan>,
}

/// The predicted result of a drain for one pod.
#[derive(Debug, Clone)]
pub struct PodPlan {
    /// The pod's namespace and name.
    pub pod: Key,
    /// The node that the pod runs on now.
    pub node: String,
    /// What happens to the pod, once nothing blocks its eviction.
    pub outcome: Outcome,
    /// What prevents the eviction.
    pub blockers: Vec<Blocker>,
    /// The PodDisruptionBudget that delays the eviction until an earlier replacement is ready.
    pub delayed_by: Option<String>,
}

/// What a drain does to a pod. Its `Display` output is a phrase for users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The pod stays on its node.
    Skipped(SkipReason),
    /// The pod is deleted, and the drain causes no replacement.
    Deleted,
    /// The replacement is scheduled.
    Moved {
        /// The replacement's node.
        node: String,
        /// The pods that it preempts, as namespace/name.
        victims: Vec<String>,
    },
    /// The replacement runs on this drained node, because it names the node or tolerates the cordon.
    Returns(String),
    /// The replacement stays Pending, for this reason.
    Unschedulable(String),
    /// The scheduler cannot predict the placement, for this reason.
    Unknown(String),
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Skipped(SkipReason::DaemonSet) => write!(f, "stays (DaemonSet pod)"),
            Self::Skipped(SkipReason::Mirror) => write!(f, "stays (mirror pod)"),
            Self::Deleted => write!(f, "is deleted and not replaced"),
            Self::Moved { node, victims } if victims.is_empty() => write!(f, "moves to {node}"),
            Self::Moved { node, victims } => {
                write!(f, "moves to {node} and preempts {}", victims.join(", "))
            }
            Self::Returns(node) => {
                write!(f, "returns to {node}: its template sets nodeName or tolerates the cordon")
            }
            Self::Unschedulable(reason) => write!(f, "becomes Pending: {reason}"),
            Self::Unknown(reason) => write!(f, "cannot be predicted: {reason}"),
        }
    }
}

/// What prevents a pod's eviction. Its `Display` output is a phrase for users.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    /// The eviction needs an option that is not set.
    #[error(transparent)]
    Protected(Protection),
    /// A PodDisruptionBudget rejects the eviction, and no replacement will change that.
    #[error(
        "PodDisruptionBudget {name} allows no disruption: {healthy} healthy, {desired} required \
         (add healthy replicas or relax it)"
    )]
    DisruptionBudget {
        /// The name of the PodDisruptionBudget, which is in the pod's namespace.
        name: String,
        /// The number of healthy pods at this point of the drain.
        healthy: i32,
        /// The required number of healthy pods.
        desired: i32,
    },
    /// The Eviction API rejects a pod that several PodDisruptionBudgets cover.
    #[error("has several PodDisruptionBudgets: {} (only one may select it)", .0.join(", "))]
    OverlappingBudgets(Vec<String>),
}

/// Predicts the result of cordoning all `nodes` and then draining them in order.
///
/// # Errors
///
/// Fails if a node does not exist, the user may not read the pods and PodDisruptionBudgets or get
/// `pods/why` in all namespaces, or no scheduler is running.
pub async fn plan_drain(
    client: &Client,
    mut scheduler: PlacementClient<Channel>,
    nodes: &[String],
    options: &DrainOptions,
) -> Result<DrainPlan, DrainError> {
    let mut pods = Vec::new();
    let mut seen = BTreeSet::new();
    for node in nodes {
        if seen.insert(node) {
            client.get::<Node>("", node).await?;
            pods.extend(crate::list_pods(client, node).await?);
        }
    }

    let mut outcomes = HashMap::new();
    let mut evicted = Vec::new();
    for pod in &pods {
        let key = Key::from_meta(&pod.metadata);
        if let Some(reason) = crate::skip_reason(pod) {
            outcomes.insert(key, Outcome::Skipped(reason));
        } else if is_replaced(pod) && template_names_node(client, pod).await? {
            outcomes.insert(key, Outcome::Returns(node_name(pod).to_owned()));
        } else {
            let Key { namespace, name } = key;
            evicted.push(EvictedPod { namespace, name, replaced: is_replaced(pod) });
        }
    }

    let request = SimulateDrainRequest { nodes: nodes.to_vec(), pods: evicted };
    let reply = scheduler.simulate_drain(request).await;
    let reply = reply.map_err(|status| DrainError::Simulation(status.into()))?.into_inner();
    for placement in reply.placements {
        let key = Key::new(&placement.namespace, &placement.name);
        outcomes.insert(key, to_outcome(placement, nodes));
    }

    let (pdbs, _) = client.list::<PodDisruptionBudget>(&Scope::default()).await?;
    let mut pdbs: Vec<_> = pdbs.into_iter().filter_map(SimulatedPdb::new).collect();
    let plans = pods.iter().map(|pod| {
        let outcome = outcomes.remove(&Key::from_meta(&pod.metadata));
        plan_pod(pod, outcome.unwrap_or(Outcome::Deleted), &mut pdbs, options)
    });

    Ok(DrainPlan { pods: plans.collect() })
}

fn node_name(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default()
}

/// Returns whether a controller creates another pod once this one is deleted.
fn is_replaced(pod: &Pod) -> bool {
    // Other controllers have already replaced a pod that is terminating or has finished.
    let is_active = !crate::is_finished(pod) && pod.metadata.deletion_timestamp.is_none();
    crate::controller(pod).is_some_and(|owner| is_active || owner.kind == "StatefulSet")
}

/// Returns whether the template of the pod's controller sets `nodeName` to the pod's node, which
/// bypasses the scheduler. Assumes that it does not if the user may not read the controller.
async fn template_names_node(client: &Client, pod: &Pod) -> Result<bool, client::Error> {
    let Some(owner) = crate::controller(pod) else { return Ok(false) };
    let kind = match owner.kind.as_str() {
        "ReplicaSet" => Kind::of::<ReplicaSet>(),
        "ReplicationController" => Kind::of::<ReplicationController>(),
        "StatefulSet" => Kind::of::<StatefulSet>(),
        "Job" => Kind::of::<Job>(),
        _ => return Ok(false),
    };

    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    match client.get_raw(&kind, namespace, &owner.name).await {
        Ok(object) => Ok(apimachinery::codec::json::parse(&object.json).is_ok_and(|workload| {
            workload.str_at(&["spec", "template", "spec", "nodeName"]) == Some(node_name(pod))
        })),
        Err(error) if error.is_not_found() || error.is_forbidden() => Ok(false),
        Err(error) => Err(error),
    }
}

fn to_outcome(placement: SimulatedPlacement, drained: &[String]) -> Outcome {
    use simulated_placement::Outcome as Simulated;

    match placement.outcome {
        Some(Simulated::Node(node)) if drained.contains(&node) => Outcome::Returns(node),
        Some(Simulated::Node(node)) => Outcome::Moved { node, victims: placement.victims },
        Some(Simulated::Unschedulable(reason)) => Outcome::Unschedulable(reason),
        Some(Simulated::Unknown(reason)) => Outcome::Unknown(reason),
        None => Outcome::Unknown("the scheduler returned no result".to_owned()),
    }
}

/// Adds what blocks or delays a pod's eviction to its outcome, and charges its PDB.
fn plan_pod(
    pod: &Pod,
    outcome: Outcome,
    pdbs: &mut [SimulatedPdb],
    options: &DrainOptions,
) -> PodPlan {
    let mut plan = PodPlan {
        pod: Key::from_meta(&pod.metadata),
        node: node_name(pod).to_owned(),
        outcome,
        blockers: Vec::new(),
        delayed_by: None,
    };
    if matches!(plan.outcome, Outcome::Skipped(_)) {
        return plan;
    }

    plan.blockers.extend(crate::protections(pod, options).into_iter().map(Blocker::Protected));

    let ignores_pdbs = crate::is_finished(pod)
        || crate::phase(pod) == "Pending"
        || pod.metadata.deletion_timestamp.is_some();
    if ignores_pdbs {
        return plan;
    }

    let mut covering: Vec<_> = pdbs.iter_mut().filter(|pdb| pdb.covers(pod)).collect();
    match covering.as_mut_slice() {
        [] => {}
        [pdb] => pdb.evict(pod, &mut plan),
        several => {
            let names = several.iter().map(|pdb| pdb.key.name.clone()).collect();
            plan.blockers.push(Blocker::OverlappingBudgets(names));
        }
    }

    plan
}

/// A PodDisruptionBudget whose status follows the simulated evictions.
struct SimulatedPdb {
    key: Key,
    selector: LabelSelector,
    always_allows_unhealthy: bool,
    healthy: i32,
    desired: i32,
    allowed: i32,
    /// The replacements that are scheduled. Each allows another disruption when it becomes ready.
    starting: i32,
}

impl SimulatedPdb {
    /// Returns `None` if the PDB selects no pod.
    fn new(pdb: PodDisruptionBudget) -> Option<Self> {
        let spec = pdb.spec?;
        let selector = serde_json::to_value(spec.selector?).ok()?;
        let status: PodDisruptionBudgetStatus = pdb.status.unwrap_or_default();

        Some(Self {
            key: Key::from_meta(&pdb.metadata),
            selector: LabelSelector::from_object(&selector.into()).ok()?,
            always_allows_unhealthy: spec.unhealthy_pod_eviction_policy.as_deref()
                == Some("AlwaysAllow"),
            healthy: status.current_healthy.unwrap_or(0),
            desired: status.desired_healthy.unwrap_or(0),
            allowed: status.disruptions_allowed.unwrap_or(0),
            starting: 0,
        })
    }

    fn covers(&self, pod: &Pod) -> bool {
        let labels = pod.metadata.labels.as_ref();
        pod.metadata.namespace.as_ref() == Some(&self.key.namespace)
            && self.selector.matches_with(|key| labels?.get(key).map(String::as_str))
    }

    /// Applies the rules of the Eviction API, and records a delay or rejection in `plan`.
    fn evict(&mut self, pod: &Pod, plan: &mut PodPlan) {
        let mut conditions = pod.status.iter().flat_map(|status| &status.conditions).flatten();
        let is_ready = conditions.any(|c| c.type_ == "Ready" && c.status == "True");
        let is_satisfied = self.desired > 0 && self.healthy >= self.desired;
        if !is_ready && (self.always_allows_unhealthy || is_satisfied) {
            return;
        }

        let name = self.key.name.clone();
        if self.allowed > 0 {
            self.allowed -= 1;
            self.healthy -= 1;
        } else if self.starting > 0 {
            self.starting -= 1;
            plan.delayed_by = Some(name);
        } else {
            let Self { healthy, desired, .. } = *self;
            plan.blockers.push(Blocker::DisruptionBudget { name, healthy, desired });
            return;
        }

        if !matches!(plan.outcome, Outcome::Deleted | Outcome::Unschedulable(_)) {
            self.starting += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pdb(namespace: &str, healthy: i32, desired: i32) -> SimulatedPdb {
        let pdb = json!({
            "metadata": {"namespace": namespace, "name": "web"},
            "spec": {"selector": {"matchLabels": {"app": "web"}}},
            "status": {"currentHealthy": healthy, "desiredHealthy": desired,
                "disruptionsAllowed": (healthy - desired).max(0)},
        });
        SimulatedPdb::new(client::json::from_value(pdb).unwrap()).unwrap()
    }

    /// Plans the eviction of one pod per word of `pods`, and returns one word per pod.
    fn verdicts(pdbs: &mut [SimulatedPdb], pods: &str) -> String {
        let options = DrainOptions { force: true, ..DrainOptions::default() };
        let verdict = |state| {
            let phase = if state == "pending" { "Pending" } else { "Running" };
            let ready = if state == "unready" { "False" } else { "True" };
            let pod = json!({
                "metadata": {"namespace": "ns", "labels": {"app": "web"}},
                "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]},
            });
            let outcome = match state {
                "unschedulable" => Outcome::Unschedulable(String::new()),
                _ => Outcome::Moved { node: "other".to_owned(), victims: Vec::new() },
            };

            let plan = plan_pod(&client::json::from_value(pod).unwrap(), outcome, pdbs, &options);
            match (plan.blockers.as_slice(), plan.delayed_by) {
                ([], None) => "evicted",
                ([], Some(_)) => "delayed",
                ([Blocker::OverlappingBudgets(_)], _) => "overlap",
                _ => "blocked",
            }
        };

        pods.split(' ').map(verdict).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn pdb_delays_while_replacements_fit_and_blocks_otherwise() {
        for (healthy, desired, pods, expected) in [
            (3, 1, "fits fits fits", "evicted evicted delayed"),
            (3, 2, "fits unschedulable fits", "evicted delayed blocked"),
            (2, 2, "fits unready pending", "blocked evicted evicted"),
            (1, 2, "unready", "blocked"),
        ] {
            assert_eq!(verdicts(&mut [pdb("ns", healthy, desired)], pods), expected, "{pods}");
        }
    }

    #[test]
    fn pdbs_overlap_only_within_a_namespace() {
        assert_eq!(verdicts(&mut [pdb("ns", 3, 1), pdb("ns", 3, 1)], "fits"), "overlap");
        assert_eq!(verdicts(&mut [pdb("ns", 3, 1), pdb("other", 1, 1)], "fits"), "evicted");
    }
}
