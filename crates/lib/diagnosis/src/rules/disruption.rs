//! Explains PodDisruptionBudgets that allow no eviction, and the drains that they block.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, Volume};
use k8s_openapi::api::policy::v1::{
    PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus,
};
use serde_json::json;

use super::selector;
use super::template::TemplateOwner;
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, Finding, Health};
use crate::object::{Object, selector_matches};
use crate::text;

pub(super) fn assess(cluster: &CachedCluster, budget: &Object) -> Assessment {
    let spec: PodDisruptionBudgetSpec = budget.spec();
    let status: PodDisruptionBudgetStatus = budget.status();
    let allowed = status.disruptions_allowed.unwrap_or(0);

    let summary = format!("allows {}", text::count(allowed, "disruption"));

    let Some(mut pods) = cluster.list::<Pod>(budget.namespace()) else {
        return Assessment::unknown(summary);
    };
    pods.retain(|pod| selects(&spec, pod) && !pod.is_finished());
    let Some(first) = pods.first() else {
        let selector = spec.selector.unwrap_or_default();
        return Assessment::new("selects no pods", selector::unmatched(cluster, budget, &selector));
    };

    if let Some(finding) = overlap(cluster, first) {
        return Assessment::new("overlaps with another", [finding]);
    }
    if allowed > 0 {
        return Assessment::healthy(summary);
    }

    // Unhealthy pods use up the allowance, so fixing them may be enough.
    let mut findings = cluster.follow_all(&pods);
    findings.push(exhausted(cluster, budget, first));
    Assessment::new(summary, findings).at_most(Health::Degraded)
}

fn selects(budget: &PodDisruptionBudgetSpec, pod: &Object) -> bool {
    let selector = budget.selector.as_ref();
    selector.is_some_and(|selector| selector_matches(selector, &pod.metadata.labels))
}

/// The Eviction API rejects a pod that more than one PodDisruptionBudget selects.
fn overlap(cluster: &CachedCluster, pod: &Object) -> Option<Finding> {
    let mut budgets = cluster.list::<PodDisruptionBudget>(pod.namespace())?;
    budgets.retain(|budget| selects(&budget.spec(), pod));

    let surplus = &budgets.get(1)?.reference;
    let names = text::list(budgets.iter().map(|budget| budget.name()));
    let cause = format!(
        "The PodDisruptionBudgets {names} select the same pods, which blocks their eviction."
    );
    let finding = Finding::new("DisruptionBlocked", surplus, cause).degraded();
    Some(finding.fix("Keep only one of them", command::delete(surplus)))
}

fn exhausted(cluster: &CachedCluster, budget: &Object, pod: &Object) -> Finding {
    let this = &budget.reference;
    let spec: PodDisruptionBudgetSpec = budget.spec();
    let status: PodDisruptionBudgetStatus = budget.status();
    let required = status.desired_healthy.unwrap_or(0);
    let healthy = status.current_healthy.unwrap_or(0);

    let sync_error = budget.condition("DisruptionAllowed").filter(|c| c.reason == "SyncFailed");
    let detail = match sync_error {
        Some(condition) => text::clause(&condition.message).to_owned(),
        None => format!("it requires {} and has {healthy}", text::count(required, "healthy pod")),
    };

    let cause = format!("{this} blocks evictions and drains: {detail}.");
    let mut finding = Finding::new("DisruptionBlocked", this, cause).degraded();
    if let Some(maximum) = &spec.max_unavailable {
        finding = finding.spec(format!("maxUnavailable is {}", text::int_or_string(maximum)));
    }

    if let Some(minimum) = spec.min_available.as_ref().map(text::int_or_string) {
        finding = finding.spec(format!("minAvailable is {minimum}"));

        let owner = TemplateOwner::of(cluster, pod).reference;

        // The replicas of a Deployment share its claims, and two databases would corrupt one.
        let volumes: Vec<Volume> = pod.field(&["spec", "volumes"]);
        let has_claim = volumes.iter().any(|volume| volume.persistent_volume_claim.is_some());
        let is_scalable = (owner.is::<Deployment>() && !has_claim) || owner.is::<StatefulSet>();
        if is_scalable && !minimum.ends_with('%') && status.expected_pods.unwrap_or(0) <= required {
            let replicas = required.saturating_add(1);
            let scale = command::scale(&owner, replicas.into());
            finding = finding.fix("If the application supports it, run a spare replica", scale);
        }
    }

    // With unhealthy pods, a looser limit would let the drain take the remaining ones.
    if healthy < status.expected_pods.unwrap_or(0) {
        return finding.advice("Repair the unhealthy pods first");
    }

    let relaxed = json!({"spec": {"minAvailable": null, "maxUnavailable": 1}});
    finding.fix(
        "If the application can do without one pod, allow its eviction",
        command::patch(this, &relaxed),
    )
}

/// Returns why the pods of a cordoned node cannot be evicted.
pub(super) fn blocked_drain(cluster: &CachedCluster, node: &Object) -> Vec<Finding> {
    let mut findings = Vec::new();

    for budget in cluster.list::<PodDisruptionBudget>("").unwrap_or_default() {
        let spec: PodDisruptionBudgetSpec = budget.spec();
        let status: PodDisruptionBudgetStatus = budget.status();

        // The Eviction API lets an unready pod go if the application is not disrupted (KEP-3017).
        let protects_unready = spec.unhealthy_pod_eviction_policy.as_deref() != Some("AlwaysAllow")
            && status.current_healthy < status.desired_healthy;

        let mut pods = cluster.list::<Pod>(budget.namespace()).unwrap_or_default();
        pods.retain(|pod| {
            selects(&spec, pod)
                && pod.field::<String>(&["spec", "nodeName"]) == node.name()
                && pod.phase() == "Running"
                && (pod.is_ready() || protects_unready)
                && !pod.is_terminating()
                && !pod.controller().is_some_and(|owner| owner.is::<DaemonSet>())
        });
        if pods.is_empty() {
            continue;
        }

        let names = text::list(pods.iter().map(|pod| pod.name()));
        let remaining = format!("{} is cordoned, and still runs {names}", node.reference);
        findings.extend(cluster.follow(&budget.reference).into_iter().map(|finding| {
            let is_budget = finding.root == budget.reference;
            if is_budget { finding.status(&remaining) } else { finding.degraded() }
        }));
    }

    findings
}
