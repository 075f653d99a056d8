//! Explains a pod's scheduling result: why each node is rejected, how the feasible nodes score, and
//! which single change would make the pod schedulable.

mod drain;
pub(crate) mod server;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use shell::command;

use crate::algorithm::{ScheduleResult, schedule_pod, select_host};
use crate::framework::interface::{NodeScore, Rejection};
use crate::framework::plugin_names::{Plugin, SCORE_PLUGINS};
use crate::framework::pod_info::PodInfo;
use crate::framework::profile::Profile;
use crate::framework::slim_pod::Pod;
use crate::framework::snapshot::{NodeInfo, Snapshot};
use crate::plugins::default_preemption::PreemptionCandidate;
use crate::plugins::registry::{run_pre_filter_plugins, run_score_plugins};
use crate::plugins::taint_toleration::find_untolerated_taint;

/// Maximum number of names listed on one line.
const MAX_NAMES_SHOWN: usize = 3;

/// Maximum number of suggestions shown.
const MAX_HINTS_SHOWN: usize = 3;

/// The explanation for one pod. Its `Display` output is the text shown to users.
#[derive(Debug)]
pub struct Explanation {
    /// The pod, as namespace/name.
    pub(crate) pod: String,
    /// The profile that schedules the pod.
    pub(crate) profile: Arc<Profile>,
    /// The number of nodes in the cluster.
    pub(crate) nodes: usize,
    /// The node that the pod is bound to, if any.
    pub(crate) bound_node: Option<String>,
    /// Why the pod is pending, if the cause is something other than a filter plugin.
    pending_reason: Option<String>,
    /// The feasible nodes with their scores, best first.
    pub(crate) feasible: Vec<(String, NodeScore)>,
    /// The names of the rejected nodes, by plugin and reason.
    pub(crate) rejected: BTreeMap<(Plugin, String), Vec<String>>,
    /// Suggested changes, smallest first.
    pub(crate) hints: Vec<Suggestion>,
    /// The best preemption candidate, if preemption would help.
    pub(crate) preemption: Option<PreemptionCandidate>,
    /// The `FailedScheduling` message, or the `pending_reason` if there is one.
    pub(crate) message: String,
}

/// A single change that would make one node feasible.
#[derive(Debug)]
pub(crate) struct Suggestion {
    /// The change, as an instruction to the user.
    pub(crate) change: String,
    /// The node that it would make feasible.
    pub(crate) node: String,
    /// Ranks the suggestions. Values above 1 mark intrusive changes.
    cost: f64,
}

/// Explains a pod. An assigned pod is evaluated as if it were pending, with all other pods left in
/// place.
#[must_use]
pub fn explain_pod(pod: &Pod, snapshot: &mut Snapshot) -> Explanation {
    let pod_info = snapshot.pod_info(pod);
    snapshot.with_pod_removed(&pod_info, |snapshot, assumed_node| {
        let bound_node = Some(pod_info.node_name.clone()).filter(|name| !name.is_empty());
        let mut explanation = evaluate_nodes(&pod_info, snapshot, bound_node);
        if explanation.bound_node.is_none() {
            explanation.pending_reason =
                find_pending_reason(pod, snapshot, assumed_node, !explanation.feasible.is_empty());
            explanation.message = explanation.pending_reason.clone().unwrap_or(explanation.message);
        }

        explanation
    })
}

/// Returns why the pod is pending for reasons other than filters: a scheduling gate, another
/// scheduler, or volume and device binding.
fn find_pending_reason(
    pod: &Pod,
    snapshot: &Snapshot,
    assumed_node: Option<&str>,
    has_feasible_node: bool,
) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    if let Some(gate) = spec.scheduling_gates.iter().flatten().next() {
        let gate = &gate.name;
        return Some(format!(
            "The pod is blocked by the scheduling gate {gate:?}. Remove the gate to schedule it."
        ));
    }

    if snapshot.profiles.get(spec.scheduler_name.as_deref()).is_none() {
        let name = spec.scheduler_name.as_deref()?;
        return Some(format!(
            "The pod is waiting for the scheduler {name:?}, which this scheduler has no \
             profile for."
        ));
    }

    if let Some(node) = assumed_node {
        return Some(format!(
            "The pod will be bound to {node} once its volumes and devices are ready."
        ));
    }

    // The filters pass, so the pod's group or an extender must have rejected it.
    let conditions = pod.status.as_ref()?.conditions.as_ref().filter(|_| has_feasible_node)?;
    let last_message = conditions.iter().find(|c| c.type_ == "PodScheduled")?.message.as_ref()?;
    Some(format!("Last scheduling attempt: {last_message}"))
}

/// Runs every filter on every node, and scores the feasible ones.
fn evaluate_nodes(
    pod_info: &PodInfo,
    snapshot: &Snapshot,
    bound_node: Option<String>,
) -> Explanation {
    // Ignore `spec.nodeName`: once a pod is bound, it is impossible to tell whether the user or the
    // scheduler set it.
    let pod_info = &PodInfo { node_name: String::new(), ..pod_info.clone() };
    let cycle = run_pre_filter_plugins(pod_info, snapshot);
    let mut feasible = Vec::new();
    let mut rejected = BTreeMap::<_, Vec<String>>::new();
    let mut suggestions = Vec::new();

    for node in snapshot.nodes() {
        let rejections = cycle.run_all_filters(node);
        if rejections.is_empty() {
            feasible.push(node.index);
        }

        for rejection in &rejections {
            for reason in &rejection.reasons {
                let entry =
                    (rejection.plugin, describe_reason(pod_info, node, rejection.plugin, reason));
                rejected.entry(entry).or_default().push(node.name().to_owned());
            }
        }

        suggestions.extend(suggest_change(pod_info, node, &rejections));
    }

    // Keep the smallest changes, without duplicates.
    suggestions.sort_by(|a, b| a.cost.total_cmp(&b.cost));
    let mut hints: Vec<Suggestion> = Vec::new();
    for suggestion in suggestions {
        if hints.len() < MAX_HINTS_SHOWN
            && hints.iter().all(|hint| hint.change != suggestion.change)
        {
            hints.push(suggestion);
        }
    }

    let mut scores = run_score_plugins(pod_info, snapshot, &feasible);
    let winner = select_host(&scores, snapshot);
    scores.sort_by_key(|s| (Some(s.node) != winner, std::cmp::Reverse(s.total), s.node));

    let name = |id: usize| snapshot.node(id).map_or("", NodeInfo::name).to_owned();
    let (message, preemption) = match schedule_pod(pod_info, snapshot, 0).result {
        ScheduleResult::Node(_) => (String::new(), None),
        ScheduleResult::Unschedulable(fit_error) => {
            (fit_error.message, fit_error.preemptions.into_iter().next())
        }
    };

    Explanation {
        pod: pod_info.key.to_string(),
        profile: pod_info.profile.clone(),
        nodes: snapshot.node_count(),
        bound_node,
        pending_reason: None,
        feasible: scores.into_iter().map(|s| (name(s.node), s)).collect(),
        rejected,
        hints,
        preemption,
        message,
    }
}

/// Rewords a filter reason for one node: drops upstream's `node(s)` prefix and adds the request or
/// the taint.
fn describe_reason(pod_info: &PodInfo, node: &NodeInfo, plugin: Plugin, reason: &str) -> String {
    match (plugin, reason.strip_prefix("Insufficient ")) {
        (Plugin::NodeResourcesFit, Some(resource)) => {
            let requested = format_quantity(resource, pod_info.requests.resources.get(resource));
            if pod_info.requests.resources.get(resource) > node.allocatable.get(resource) {
                format!(
                    "insufficient {resource}: the pod requests {requested}, more than the \
                     node's allocatable"
                )
            } else {
                format!("insufficient free {resource}: the pod requests {requested}")
            }
        }
        _ => match find_untolerated_taint(pod_info, node)
            .filter(|_| plugin == Plugin::TaintToleration)
        {
            Some(taint) => {
                let value = taint.value.as_deref().unwrap_or_default();
                format!("had untolerated taint {{{}: {value}}}", taint.key)
            }
            None => reason.strip_prefix("node(s) ").unwrap_or(reason).to_owned(),
        },
    }
}

/// Suggests one change that would make the node feasible. Returns `None` unless exactly
/// one plugin rejects the node.
fn suggest_change(
    pod_info: &PodInfo,
    node: &NodeInfo,
    rejections: &[Rejection],
) -> Option<Suggestion> {
    let [rejection] = rejections else { return None };
    let name = node.name().to_owned();
    let reason = rejection.reasons.first()?;

    let (cost, change) = match rejection.plugin {
        Plugin::NodeResourcesFit => {
            let [resource] = rejection.reasons.as_slice() else { return None };
            let Some(resource) = resource.strip_prefix("Insufficient ") else {
                let change = "remove one pod from the node".into();
                return Some(Suggestion { change, node: name, cost: 0.5 });
            };

            let requested = pod_info.requests.resources.get(resource);
            let free = node.allocatable.get(resource) - node.requested.get(resource);
            let shortfall = requested - free;

            #[allow(clippy::cast_precision_loss)] // a ratio
            let cost = shortfall as f64 / requested.max(1) as f64;
            let text = format!(
                "reduce the {resource} request by {} ({} is free), or free up that much",
                format_quantity(resource, shortfall),
                format_quantity(resource, free.max(0))
            );
            (cost, text)
        }
        Plugin::TaintToleration => {
            let taint = find_untolerated_taint(pod_info, node)?;
            let value = taint.value.as_deref().filter(|v| !v.is_empty());
            let value = value.map_or_else(String::new, |v| format!("={v}"));
            (1.0, format!("tolerate the taint {}{value}:{}", taint.key, taint.effect))
        }
        Plugin::NodeUnschedulable => (0.6, command!("kubectl uncordon {}", name).to_string()),
        Plugin::NodeAffinity => {
            let missing_labels = pod_info.node_selector.iter();
            let mut missing_labels =
                missing_labels.filter(|(key, value)| node.label(key) != Some(value.as_str()));

            match (missing_labels.next(), missing_labels.next()) {
                (Some((key, value)), None) => {
                    let label = command!("kubectl label node {} {}={}", name, key, value);
                    (1.1, format!("label the node: {label}"))
                }
                _ => (1.5, "change the pod's node selector or affinity".into()),
            }
        }
        Plugin::NodePorts => (1.2, "remove the host port, or move the pod that uses it".into()),
        Plugin::PodTopologySpread => (1.3, "increase maxSkew".into()),
        Plugin::InterPodAffinity => (1.4, format!("change {}", affinity_rule_name(reason))),
        Plugin::NodeName
        | Plugin::Group
        | Plugin::Extender
        | Plugin::NodeResourcesBalancedAllocation
        | Plugin::ImageLocality => return None,
        Plugin::DynamicResources => {
            (1.5, "add devices that satisfy the pod's ResourceClaims".into())
        }
        Plugin::NodeDeclaredFeatures => {
            (1.5, "upgrade the node, or remove the RestartAllContainers rule".into())
        }
        Plugin::NodeVolumeLimits => (1.2, "move pods with attached volumes off the node".into()),
        Plugin::VolumeRestrictions => (1.2, "remove the pod that uses the same volume".into()),
        Plugin::VolumeBinding | Plugin::VolumeZone => {
            (1.5, "make the pod's volumes accessible from the node".into())
        }
    };

    Some(Suggestion { change, node: name, cost })
}

fn affinity_rule_name(reason: &str) -> &'static str {
    if reason.contains("existing") {
        "the podAntiAffinity of the existing pods"
    } else {
        "the pod's podAffinity or podAntiAffinity"
    }
}

/// Formats a resource quantity for display.
fn format_quantity(resource: &str, amount: i64) -> String {
    match resource {
        "cpu" if amount % 1000 == 0 => (amount / 1000).to_string(),
        "cpu" => format!("{amount}m"),
        _ if resource == "memory"
            || resource.ends_with("storage")
            || resource.starts_with("hugepages") =>
        {
            let units = [("Gi", 1_i64 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)];
            let unit = units.into_iter().find(|(_, size)| amount.abs() >= *size);
            match unit {
                Some((unit, size)) if amount % size == 0 => format!("{}{unit}", amount / size),
                Some((unit, size)) => {
                    #[allow(clippy::cast_precision_loss)] // shown with one digit
                    let scaled = amount as f64 / size as f64;
                    format!("{scaled:.1}{unit}")
                }
                None => amount.to_string(),
            }
        }
        _ => amount.to_string(),
    }
}

fn format_node_count(count: usize) -> String {
    if count == 1 { "1 node".to_owned() } else { format!("{count} nodes") }
}

fn format_names(names: &[String]) -> String {
    let shown =
        names.iter().take(MAX_NAMES_SHOWN).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_NAMES_SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node_count = format_node_count(self.nodes);
        match (&self.bound_node, self.feasible.as_slice()) {
            (Some(bound_node), feasible) => {
                writeln!(f, "{} runs on {bound_node}.", self.pod)?;
                let still_feasible = feasible.iter().any(|(name, _)| name == bound_node);
                let suffix =
                    if still_feasible { "" } else { ", but its current node is not one of them" };
                writeln!(f, "Currently {} of {node_count} could run it{suffix}.", feasible.len())?;
            }
            (None, []) => {
                writeln!(f, "{} is unschedulable: none of {node_count} can run it.", self.pod)?
            }
            (None, [(name, _), ..]) => {
                writeln!(f, "{} is not scheduled yet; {name} could run it now.", self.pod)?;
            }
        }

        if let Some(reason) = &self.pending_reason {
            writeln!(f, "{reason}")?;
        }

        self.write_scores(f)?;
        if !self.rejected.is_empty() {
            writeln!(f, "\nRejected nodes:")?;
        }

        let mut rejected: Vec<_> = self.rejected.iter().collect();
        rejected.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));

        for ((plugin, reason), node_names) in rejected {
            let count = format_node_count(node_names.len());
            writeln!(f, "  {count:>9}  {reason}")?;
            writeln!(f, "             {} ({})", format_names(node_names), plugin.name())?;
        }

        if self.bound_node.is_none() && self.feasible.is_empty() {
            self.write_suggestions(f)?;
        }

        Ok(())
    }
}

impl Explanation {
    /// Writes a table that compares the scores of the best nodes.
    fn write_scores(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Show the pod's current node first, then the highest-scoring ones.
        let mut shown: Vec<_> = self.feasible.iter().collect();
        shown.sort_by_key(|(name, _)| Some(name) != self.bound_node.as_ref());
        shown.truncate(MAX_NAMES_SHOWN);

        if shown.is_empty() {
            return Ok(());
        }

        let width = |name: &str| name.len().max(9);
        writeln!(f, "\nNode scores (0 to 100 per plugin, times its weight):")?;
        write!(f, "  {:<34}", "")?;

        for (name, _) in &shown {
            write!(f, "  {name:>0$}", width(name))?;
        }

        writeln!(f)?;
        let plugins = SCORE_PLUGINS.iter().zip(&self.profile.weights).enumerate();
        for (i, (scorer, weight)) in plugins.filter(|(_, (_, weight))| **weight != 0) {
            write!(f, "  {:<34}", format!("{} x{weight}", scorer.plugin.name()))?;
            for (name, score) in &shown {
                write!(f, "  {:>1$}", score.plugin_scores[i], width(name))?;
            }
            writeln!(f)?;
        }

        write!(f, "  {:<34}", "total")?;
        for (name, score) in &shown {
            write!(f, "  {:>1$}", score.total, width(name))?;
        }

        writeln!(f)
    }

    fn write_suggestions(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\nSuggestions:")?;
        if let Some(preemption) = &self.preemption {
            let victims: Vec<String> =
                preemption.victims.iter().map(|victim| victim.key.to_string()).collect();
            writeln!(
                f,
                "  - lower-priority pods will be preempted on {}: {}",
                preemption.node,
                format_names(&victims)
            )?;
        }

        for Suggestion { change, node, .. } in &self.hints {
            writeln!(f, "  - {change}: then {node} can run it")?;
        }

        if self.hints.is_empty() && self.preemption.is_none() {
            writeln!(
                f,
                "  - no single change helps: every node is rejected for more than one reason"
            )?;
        }

        writeln!(f, "\nScheduler message: {}", self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::slim_pod::Pod;
    use k8s_openapi::api::core::v1::Node;
    use serde_json::{Value, json};

    fn snapshot() -> Snapshot {
        let mut snapshot = Snapshot::default();
        let taint = json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]);
        for (name, cpu, spec) in [
            ("node-1", "400m", json!({})),
            ("node-2", "200m", json!({})),
            ("node-3", "4", json!({"taints": taint})),
        ] {
            let node: Node = client::json::from_value(json!({
                "metadata": {"name": name},
                "spec": spec,
                "status": {"allocatable": {"cpu": cpu, "memory": "1Gi", "pods": "10"}}
            }))
            .unwrap();
            snapshot.upsert_node(Arc::new(node));
        }

        snapshot
    }

    fn pod(cpu: &str) -> Pod {
        let spec: Value =
            json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]});
        client::json::from_value(
            json!({"metadata": {"name": "web", "namespace": "ns"}, "spec": spec}),
        )
        .unwrap()
    }

    #[test]
    fn unschedulable_pod_gets_suggestions() {
        let mut snapshot = snapshot();
        let text = explain_pod(&pod("500m"), &mut snapshot).to_string();
        for line in [
            "ns/web is unschedulable: none of 3 nodes can run it.",
            "    2 nodes  insufficient cpu: the pod requests 500m, more than the node's allocatable",
            "             node-1, node-2 (NodeResourcesFit)",
            "     1 node  had untolerated taint {gpu: yes}",
            "  - reduce the cpu request by 100m (400m is free), or free up that much: then \
                 node-1 can run it",
            "  - tolerate the taint gpu=yes:NoSchedule: then node-3 can run it",
        ] {
            assert!(text.lines().any(|l| l == line), "{line:?} is missing in\n{text}");
        }
    }

    #[test]
    fn feasible_pending_pod_gets_pending_reason() {
        let rejected = json!({"type": "PodScheduled", "status": "False", "message": "too few"});
        for (pod, expected) in [
            (json!({"spec": {"schedulingGates": [{"name": "g"}]}}), "the scheduling gate \"g\""),
            (json!({"spec": {"schedulerName": "s"}}), "waiting for the scheduler \"s\""),
            (
                json!({"spec": {}, "status": {"conditions": [rejected]}}),
                "Last scheduling attempt: too few",
            ),
        ] {
            let explanation = explain_pod(&client::json::from_value(pod).unwrap(), &mut snapshot());
            assert!(
                explanation.message.contains(expected)
                    && explanation.to_string().contains(expected),
                "{explanation}"
            );
        }
    }

    #[test]
    fn scheduled_pod_gets_score_comparison() {
        let mut snapshot = snapshot();
        let mut pod = pod("100m");
        let pod_info = snapshot.pod_info(&pod);
        snapshot.add_pod(&pod_info, "node-2");

        assert!(
            explain_pod(&pod, &mut snapshot)
                .message
                .starts_with("The pod will be bound to node-2 once")
        );

        pod.spec.as_mut().unwrap().node_name = Some("node-2".into());
        let text = explain_pod(&pod, &mut snapshot).to_string();
        assert!(
            text.starts_with("ns/web runs on node-2.\nCurrently 2 of 3 nodes could run it."),
            "{text}"
        );

        assert!(text.contains("     node-2     node-1"), "{text}");
    }
}
