//! Finds the pods that a selector which matches nothing was meant for.

use std::rc::Rc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use well_known::workloads::WORKLOADS;

use super::template;
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::Finding;
use crate::object::{GroupKind, Labels, Object, has_labels};
use crate::text;

/// Maximum number of labels that are compared in the search for a near miss.
const MAX_COMPARED: usize = 32;

/// The rank of a label that a near miss lacks. It is worse than any typo.
pub(super) const MISMATCH_DISTANCE: usize = 1000;

/// A selector that matches a pod, and how far it is from the one that the user wrote.
pub(super) struct Correction {
    pub(super) selector: Labels,
    pub(super) distance: usize,
}

/// Corrects typos in `selector` so that it matches `labels`. One label may be entirely wrong if
/// another one matches.
pub(super) fn correct(selector: &Labels, labels: &Labels) -> Option<Correction> {
    let mut correction = Correction { selector: Labels::new(), distance: 0 };
    let mut mismatches = 0;

    for (key, value) in selector.iter().take(MAX_COMPARED) {
        let similar =
            labels.iter().take(MAX_COMPARED).filter_map(|label @ (other_key, other_value)| {
                let is_renamed = other_value == value && !selector.contains_key(other_key);
                let key_distance =
                    text::typo_distance(key, other_key).or(is_renamed.then_some(key.len()))?;
                Some((key_distance + text::typo_distance(value, other_value)?, label))
            });

        let (distance, label) = match similar.min() {
            Some((distance, label)) => (distance, Some(label)),
            None => {
                mismatches += 1;
                (MISMATCH_DISTANCE, labels.get_key_value(key))
            }
        };
        correction.distance += distance;
        correction.selector.extend(label.map(|(key, value)| (key.clone(), value.clone())));
    }

    (mismatches <= 1 && mismatches < selector.len()).then_some(correction)
}

/// Returns a workload whose pods have these labels, although none may be running.
pub(super) fn workload_with(
    cluster: &CachedCluster,
    namespace: &str,
    labels: &Labels,
) -> Option<Rc<Object>> {
    // A ReplicaSet may be an earlier revision.
    let mut kinds = WORKLOADS
        .iter()
        .filter(|workload| workload.has_template() && workload.kind != "ReplicaSet");

    kinds.find_map(|workload| {
        let path = workload.path_to(&["metadata", "labels"]);
        let kind = GroupKind::new(workload.group(), workload.kind);
        let mut objects = cluster.list_if_allowed(&kind, namespace).into_iter();
        objects.find(|object| has_labels(&object.field(&path), labels))
    })
}

/// Explains a policy whose selector matches no pod. That is an alarm only if it looks like a typo.
pub(super) fn unmatched(
    cluster: &CachedCluster,
    policy: &Object,
    selector: &LabelSelector,
) -> Option<Finding> {
    let this = &policy.reference;
    let wanted = selector.match_labels.as_ref().filter(|labels| !labels.is_empty())?;
    if workload_with(cluster, &this.namespace, wanted).is_some() {
        return None;
    }

    let cause = format!(
        "The selector {} of {this} matches no pod, so it has no effect.",
        text::selector(selector)
    );
    let finding = Finding::new("SelectorMatchesNoPods", this, cause);
    let edit = command::edit(this);

    let pods = cluster.list::<Pod>(&this.namespace)?;
    let corrections = pods.iter().filter_map(|pod| correct(wanted, &template::stable_labels(pod)));
    Some(
        match corrections
            .filter(|correction| correction.distance > 0)
            .min_by_key(|correction| correction.distance)
        {
            Some(Correction { selector, distance }) if distance < MISMATCH_DISTANCE => {
                let fix =
                    format!("Did you mean {}? If so, change the selector", text::labels(&selector));
                finding.degraded().fix(fix, edit)
            }
            _ => finding.intended().fix("If it is not for future pods, correct the selector", edit),
        },
    )
}
