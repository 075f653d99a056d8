//! Pod helpers shared by the controllers: status, selectors, adoption and deletion order.
//!
//! Upstream: `controller_utils.go` and `controller_ref_manager.go` in `pkg/controller`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::client::Object;
use client::informer::Delta;
use client::plan::controller_ref;
use client::{Action, Cache, Key, Patch, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PodCondition, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

use crate::slim_pod::Pod;

/// The label that identifies the ReplicaSet of a Deployment's pod.
pub const POD_TEMPLATE_HASH_LABEL: &str = "pod-template-hash";

/// Returns the pod's condition of the given type.
#[must_use]
pub fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|c| c.type_ == kind)
}

/// Returns the patch that sets the `DisruptionTarget` condition, and the phase if one is given.
#[must_use]
pub fn mark_disruption_target(
    pod: &Pod,
    reason: &str,
    message: &str,
    phase: Option<&str>,
    now: Timestamp,
) -> Action {
    let transition_time = apimachinery::time::format(now);
    let mut status = json!({"conditions": [{
        "type": "DisruptionTarget",
        "status": "True",
        "reason": reason,
        "message": message,
        "lastTransitionTime": transition_time,
        "observedGeneration": pod.metadata.generation,
    }]});

    if let Some(phase) = phase {
        status["phase"] = json!(phase);
    }

    Action::patch_status(pod, Patch::Strategic(json!({ "status": status })))
}

/// Returns whether the pod's Ready condition is true.
#[must_use]
pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|c| c.status == "True")
}

/// Returns the seconds until a ready pod is available (0 if it already is), or `None` if it is not
/// ready.
#[must_use]
pub fn seconds_until_available(pod: &Pod, min_ready_s: i32, now: Timestamp) -> Option<i64> {
    let ready = condition(pod, "Ready").filter(|c| c.status == "True")?;
    let since = ready.last_transition_time.as_ref().map_or(now, |t| t.0);
    Some((i64::from(min_ready_s) - (now.as_second() - since.as_second())).max(0))
}

/// Returns `spec.nodeName`, or an empty string.
#[must_use]
pub fn node_name_of(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|s| s.node_name.as_deref()).unwrap_or_default()
}

/// Returns `status.phase`, or an empty string.
#[must_use]
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default()
}

/// Returns whether the pod's phase is `Succeeded` or `Failed`.
#[must_use]
pub fn is_terminal(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Returns whether the pod is neither terminal nor terminating.
#[must_use]
pub fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// Returns the highest restart count among the pod's containers.
fn max_restart_count(pod: &Pod) -> i32 {
    let statuses = pod.status.iter().flat_map(|s| s.container_statuses.iter().flatten());
    statuses.map(|c| c.restart_count).max().unwrap_or(0)
}

/// Sorts pods so that the best candidates for deletion come first: unscheduled, pending, not ready,
/// lower deletion cost, on a more crowded node, ready more recently, more restarts, newer.
/// Upstream: `ActivePodsWithRanks`.
pub fn rank_for_deletion(pods: &mut [&Pod]) {
    let cost = |pod: &Pod| -> i64 {
        let annotations = pod.metadata.annotations.as_ref();
        let text = annotations.and_then(|a| a.get("controller.kubernetes.io/pod-deletion-cost"));
        text.and_then(|t| t.parse().ok()).unwrap_or(0)
    };

    let phase_rank = |pod: &Pod| match phase(pod) {
        "Pending" => 0,
        "Unknown" => 1,
        _ => 2,
    };

    let is_scheduled = |pod: &Pod| !node_name_of(pod).is_empty();
    let ready_since = |pod: &Pod| {
        condition(pod, "Ready").and_then(|c| c.last_transition_time.as_ref()).map(|t| t.0)
    };
    let created = |pod: &Pod| pod.metadata.creation_timestamp.as_ref().map(|t| t.0);
    let mut pods_per_node: BTreeMap<&str, usize> = BTreeMap::new();

    pods.iter().for_each(|pod| *pods_per_node.entry(node_name_of(pod)).or_default() += 1);
    pods.sort_by(|a, b| {
        (is_scheduled(a), phase_rank(a), is_ready(a), cost(a))
            .cmp(&(is_scheduled(b), phase_rank(b), is_ready(b), cost(b)))
            .then_with(|| pods_per_node[node_name_of(b)].cmp(&pods_per_node[node_name_of(a)]))
            .then_with(|| ready_since(b).cmp(&ready_since(a)))
            .then_with(|| max_restart_count(b).cmp(&max_restart_count(a)))
            .then_with(|| created(b).cmp(&created(a)))
            .then_with(|| a.metadata.name.cmp(&b.metadata.name))
    });
}

/// Returns whether `labels` match `selector`. A missing selector matches nothing.
#[must_use]
pub fn selector_matches(
    selector: Option<&LabelSelector>,
    labels: Option<&BTreeMap<String, String>>,
) -> bool {
    selector.is_some_and(|selector| component_helpers::label_selector::matches(selector, labels))
}

/// The result of `claim_objects`.
#[derive(Debug)]
pub struct ClaimedObjects<O> {
    /// The given plan, with the adoptions and releases added.
    pub plan: Plan,
    /// The owned objects that still match the selector.
    pub owned: Vec<Arc<O>>,
}

/// Plans the adoption of `orphans` and the release of owned objects that no longer match
/// `selector`.
pub fn claim_objects<T: Object, O: Object>(
    plan: Plan,
    owner: &T,
    selector: Option<&LabelSelector>,
    owned: &[Arc<O>],
    orphans: &[Arc<O>],
) -> ClaimedObjects<O> {
    let (kept, released): (Vec<_>, Vec<_>) = owned
        .iter()
        .cloned()
        .partition(|object| selector_matches(selector, object.metadata().labels.as_ref()));

    if owner.metadata().deletion_timestamp.is_some() {
        return ClaimedObjects { plan, owned: kept };
    }

    let plan = plan.push_each(orphans, |object| {
        let owners = json!({"metadata": {"ownerReferences": [controller_ref(owner)]}});
        Action::strategic(&**object, owners).unless_owner_terminating(owner)
    });

    let plan = plan.push_each(released, |object| {
        let owners = json!([{"$patch": "delete", "uid": owner.metadata().uid}]);
        Action::strategic(&*object, json!({"metadata": {"ownerReferences": owners}}))
    });
    ClaimedObjects { plan, owned: kept }
}

/// Returns the `generateName` for an owner's pods: its name and a dash, truncated to 253
/// characters.
pub(crate) fn pod_name_prefix(owner: &str) -> String {
    format!("{owner}-").chars().take(253).collect()
}

/// Returns the labels, annotations and finalizers of a template. Other metadata is dropped, because
/// it may have been copied from a live object.
#[must_use]
pub fn metadata_from_template(template: Option<ObjectMeta>) -> ObjectMeta {
    let ObjectMeta { labels, annotations, finalizers, .. } = template.unwrap_or_default();
    ObjectMeta { annotations, finalizers, labels, ..ObjectMeta::default() }
}

/// Returns whether an object has a controller owner reference.
pub fn is_controlled(meta: &ObjectMeta) -> bool {
    meta.owner_references.iter().flatten().any(|owner| owner.controller == Some(true))
}

/// Indexes objects without a controller by namespace.
pub fn index_orphans<O: Object>(object: &O) -> Vec<String> {
    let meta = object.metadata();
    if is_controlled(meta) { Vec::new() } else { meta.namespace.iter().cloned().collect() }
}

/// Returns the objects of kind `T` that could adopt the changed object, if it has no controller.
pub fn potential_adopters<T: Object, O: Object>(
    cache: &Cache,
    changed: &Delta<'_>,
    selects: fn(&T, &O) -> bool,
) -> Vec<Key> {
    let Some(object) = changed.latest_as::<O>().filter(|object| !is_controlled(object.metadata()))
    else {
        return Vec::new();
    };

    let owners = cache.by_index::<T>("namespace", &changed.key.namespace);
    let adopters = owners.iter().filter(|owner| selects(owner, object));
    adopters.map(|owner| Key::from_meta(owner.metadata())).collect()
}

/// Returns the active pods in a namespace that match `selector` and have no controller.
pub fn adoptable_pods(
    cache: &Cache,
    namespace: &str,
    selector: Option<&LabelSelector>,
) -> Vec<Arc<Pod>> {
    let mut orphans = cache.by_index::<Pod>("orphans", namespace);
    orphans
        .retain(|pod| is_active(pod) && selector_matches(selector, pod.metadata.labels.as_ref()));
    orphans
}

/// Indexes pods by each label, as `namespace/key=value`.
pub(crate) fn index_by_label(pod: &Pod) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let labels = pod.metadata.labels.iter().flatten();
    labels.map(|(key, value)| format!("{namespace}/{key}={value}")).collect()
}

/// Returns the pods that may match a selector: those with the rarest required label, or the whole
/// namespace if none is required. This limits how many pods must be parsed.
pub(crate) fn candidate_pods<'a>(
    cache: &Cache,
    namespace: &str,
    required: impl Iterator<Item = (&'a String, &'a String)>,
) -> Vec<Arc<Pod>> {
    let labels = required.map(|(key, value)| format!("{namespace}/{key}={value}"));
    match labels.min_by_key(|label| cache.count_by_index::<Pod>("label", label)) {
        Some(rarest) => cache.by_index("label", &rarest),
        None => cache.by_index("namespace", namespace),
    }
}

/// The limits of a rolling update, as pod counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RollingUpdateLimits {
    /// How many pods may exist beyond the desired number.
    pub(crate) max_surge: i32,
    /// How many of the desired pods may be unavailable.
    pub(crate) max_unavailable: i32,
}

/// Resolves a count, or a percentage of `total` rounded up. Returns `default` if the value is
/// missing or malformed.
#[must_use]
pub fn scaled_int_or_percent(value: Option<&IntOrString>, total: i32, default: i32) -> i32 {
    match value {
        Some(IntOrString::Int(count)) => *count,
        Some(IntOrString::String(text)) => {
            let percent = text.trim_end_matches('%').parse::<i64>().ok();
            let share = percent.map(|p| (p * i64::from(total) + 99) / 100);
            share.and_then(|n| i32::try_from(n).ok()).unwrap_or(default)
        }
        None => default,
    }
}

/// Returns whether `selector` matches an object's labels.
#[must_use]
pub fn selects_object<O: Object>(selector: Option<&LabelSelector>, object: &O) -> bool {
    selector_matches(selector, object.metadata().labels.as_ref())
}

/// Formats a selector for a query, such as `app=web,tier in (a,b)`.
#[must_use]
pub fn selector_query(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return String::new() };
    let labels =
        selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}={value}"));
    let expressions = selector.match_expressions.iter().flatten().map(|r| {
        let values = r.values.as_deref().unwrap_or_default().join(",");
        match r.operator.as_str() {
            "In" => format!("{} in ({values})", r.key),
            "NotIn" => format!("{} notin ({values})", r.key),
            "Exists" => r.key.clone(),
            _ => format!("!{}", r.key),
        }
    });
    labels.chain(expressions).collect::<Vec<_>>().join(",")
}

/// The alphabet of generated names. It has no vowels, to avoid forming words.
const NAME_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Returns a short, stable hash of a pod template and collision count (32-bit FNV-1a).
#[must_use]
pub fn template_hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let mut hash: u32 = 0x811c_9dc5;
    let mut update = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        }
    };

    // API types always serialize, and their maps are sorted.
    update(&serde_json::to_vec(template).unwrap_or_default());
    if let Some(collisions) = collisions {
        update(&collisions.to_le_bytes());
    }

    let digits = hash.to_string();
    digits.bytes().map(|b| NAME_ALPHABET[usize::from(b) % NAME_ALPHABET.len()] as char).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement;

    use super::*;

    #[test]
    fn label_selectors_match() {
        let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        let requirement = |operator: &str| LabelSelector {
            match_labels: None,
            match_expressions: Some(vec![LabelSelectorRequirement {
                key: "app".into(),
                operator: operator.into(),
                values: Some(vec!["web".into()]),
            }]),
        };
        assert!(selector_matches(Some(&requirement("In")), Some(&labels)));
        assert!(!selector_matches(Some(&requirement("NotIn")), Some(&labels)));
        assert!(selector_matches(Some(&LabelSelector::default()), None));
        assert!(!selector_matches(None, Some(&labels)));
    }

    #[test]
    fn the_hash_changes_with_the_template_and_the_collisions() {
        let template = PodTemplateSpec::default();
        assert_eq!(template_hash(&template, None), template_hash(&template, None));
        assert_ne!(template_hash(&template, None), template_hash(&template, Some(1)));
    }

    #[test]
    fn unscheduled_pods_are_deleted_first() {
        let mut scheduled = Pod::default();
        scheduled.spec.get_or_insert_default().node_name = Some("n".into());

        let unscheduled = Pod::default();
        let mut pods = vec![&scheduled, &unscheduled];
        rank_for_deletion(&mut pods);
        assert!(pods[0].spec.is_none());
    }

    #[test]
    fn candidates_use_rarest_label() {
        let pod = |namespace: &str, app: &str| -> Pod {
            let labels = json!({"all": "yes", "app": app});
            let metadata = json!({"namespace": namespace, "name": app, "labels": labels});
            client::json::from_value(json!({"metadata": metadata})).unwrap()
        };

        let select = client::InformerSpec::<Pod>::all()
            .index("namespace", client::informer::namespace_index)
            .index("label", index_by_label);
        let cache = Cache::fake()
            .with_objects(select, vec![pod("a", "web"), pod("a", "db"), pod("b", "web")]);

        for (required, count) in [
            (json!({}), 2),
            (json!({"all": "yes"}), 2),
            (json!({"all": "yes", "app": "web"}), 1),
            (json!({"app": "other"}), 0),
        ] {
            let required: BTreeMap<String, String> = client::json::from_value(required).unwrap();
            assert_eq!(candidate_pods(&cache, "a", required.iter()).len(), count, "{required:?}");
        }
    }
}
