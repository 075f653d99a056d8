//! Evaluates a Job's `podFailurePolicy` (KEP-3329) and `successPolicy` (KEP-3998).

use k8s_openapi::api::batch::v1::{JobSpec, PodFailurePolicyRule};

use super::index_set::IndexSet;
use super::indexes;
use crate::slim_pod::Pod;

/// The action that the pod failure policy takes for a failed pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FailureAction {
    /// Count the failure towards the backoff limit.
    Count,
    /// Do not count the failure.
    Ignore,
    /// Mark the pod's index as failed without retrying.
    FailIndex,
    /// Fail the Job with this message.
    FailJob(String),
}

/// Returns the action of the first rule that matches the pod, or `Count` if none does.
pub(super) fn match_failure_policy(spec: &JobSpec, pod: &Pod) -> FailureAction {
    let rules = spec.pod_failure_policy.iter().flat_map(|p| &p.rules).enumerate();
    for (index, rule) in rules {
        let Some(cause) = match_exit_codes(rule, pod).or_else(|| match_pod_conditions(rule, pod))
        else {
            continue;
        };

        return match rule.action.as_str() {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => {
                FailureAction::FailJob(format!("{cause} matching FailJob rule at index {index}"))
            }
            _ => FailureAction::Count,
        };
    }

    FailureAction::Count
}

fn key(pod: &Pod) -> String {
    client::Key::from_meta(&pod.metadata).to_string()
}

fn match_exit_codes(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let requirement = rule.on_exit_codes.as_ref()?;
    let status = pod.status.as_ref()?;
    let inits = status.init_container_statuses.iter().flatten();
    let containers = status.container_statuses.iter().flatten().chain(inits);
    let is_selected = |name: &str| requirement.container_name.as_deref().is_none_or(|n| n == name);

    containers.filter(|c| is_selected(&c.name)).find_map(|container| {
        let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
        let listed = requirement.values.contains(&code);
        let matches = code != 0 && (listed == (requirement.operator == "In"));

        matches.then(|| {
            format!(
                "Container {} for pod {} failed with exit code {code}",
                container.name,
                key(pod)
            )
        })
    })
}

fn match_pod_conditions(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let patterns = rule.on_pod_conditions.as_ref()?;
    patterns.iter().find_map(|pattern| {
        let condition = crate::pod_control::condition(pod, &pattern.type_)?;
        let expected = pattern.status.as_deref().unwrap_or("True");
        (condition.status == expected)
            .then(|| format!("Pod {} has condition {}", key(pod), pattern.type_))
    })
}

/// Returns the condition message for the first success policy rule that `succeeded` satisfies.
pub(super) fn match_success_policy(spec: &JobSpec, succeeded: &IndexSet) -> Option<String> {
    let rules = spec.success_policy.as_ref()?.rules.iter().enumerate();
    for (index, rule) in rules {
        let rule_text = rule.succeeded_indexes.as_deref();
        let rule_indexes =
            rule_text.map(|text| indexes::parse(Some(text), spec.completions.unwrap_or(0)));
        let count = match &rule_indexes {
            Some(rule_indexes) => rule_indexes.intersection_len(succeeded),
            None => succeeded.len(),
        };

        let needed = rule.succeeded_count.and_then(|n| usize::try_from(n).ok());
        let needed = needed.or_else(|| rule_indexes.map(|n| n.len())).unwrap_or(usize::MAX);
        if count >= needed {
            return Some(format!("Matched rules at index {index}"));
        }
    }

    None
}
