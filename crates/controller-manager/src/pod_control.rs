//! What several controllers need to know of pods: pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::client::Object;
use client::informer::Changed;
use client::plan::controlled_by;
use client::{Action, Cache, Key, Patch, Plan};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement, ObjectMeta,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::json;

/// The label that tells the pods of one revision of a Deployment from those of another.
pub const TEMPLATE_HASH: &str = "pod-template-hash";

/// The condition of this type.
#[must_use]
pub fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|c| c.type_ == kind)
}

/// Says in the pod's status why it is taken away, and that it failed where a phase is given.
#[must_use]
pub fn disrupted(
    pod: &Pod,
    reason: &str,
    message: &str,
    phase: Option<&str>,
    now: Timestamp,
) -> Action {
    let at = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let mut status = json!({"conditions": [{
        "type": "DisruptionTarget",
        "status": "True",
        "reason": reason,
        "message": message,
        "lastTransitionTime": at,
        "observedGeneration": pod.metadata.generation,
    }]});
    if let Some(phase) = phase {
        status["phase"] = json!(phase);
    }
    Action::patch(pod, "status", Patch::Strategic(json!({ "status": status })))
}

/// Whether the pod's Ready condition is true.
#[must_use]
pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|c| c.status == "True")
}

/// Seconds until a ready pod counts as available (0: it does now); `None` for one that is not ready.
#[must_use]
pub fn available_in(pod: &Pod, min_ready_s: i32, now: Timestamp) -> Option<i64> {
    let ready = condition(pod, "Ready").filter(|c| c.status == "True")?;
    let since = ready.last_transition_time.as_ref().map_or(now, |t| t.0);
    Some((i64::from(min_ready_s) - (now.as_second() - since.as_second())).max(0))
}

/// `spec.nodeName`, empty if absent.
#[must_use]
pub fn node_of(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|s| s.node_name.as_deref()).unwrap_or_default()
}

/// `status.phase`, empty if absent.
#[must_use]
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default()
}

/// Whether the pod has ended for good.
#[must_use]
pub fn is_ended(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Whether the pod counts for its owner: neither ended nor on its way out.
#[must_use]
pub fn is_active(pod: &Pod) -> bool {
    !is_ended(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// The restarts of the container that restarted most.
fn restarts(pod: &Pod) -> i32 {
    let statuses = pod.status.iter().flat_map(|s| s.container_statuses.iter().flatten());
    statuses.map(|c| c.restart_count).max().unwrap_or(0)
}

/// Orders pods so that those come first whose deletion is missed least (upstream's `ActivePods`): not on a node,
/// pending, not ready, of low deletion cost, on a node with many of the others, ready for a short time, often restarted, young.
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
    let on_node = |pod: &Pod| !node_of(pod).is_empty();
    let ready_since = |pod: &Pod| {
        condition(pod, "Ready").and_then(|c| c.last_transition_time.as_ref()).map(|t| t.0)
    };
    let created = |pod: &Pod| pod.metadata.creation_timestamp.as_ref().map(|t| t.0);
    let mut on_nodes: BTreeMap<&str, usize> = BTreeMap::new();
    pods.iter().for_each(|pod| *on_nodes.entry(node_of(pod)).or_default() += 1);
    pods.sort_by(|a, b| {
        (on_node(a), phase_rank(a), is_ready(a), cost(a))
            .cmp(&(on_node(b), phase_rank(b), is_ready(b), cost(b)))
            .then_with(|| on_nodes[node_of(b)].cmp(&on_nodes[node_of(a)]))
            .then_with(|| ready_since(b).cmp(&ready_since(a)))
            .then_with(|| restarts(b).cmp(&restarts(a)))
            .then_with(|| created(b).cmp(&created(a)))
            .then_with(|| a.metadata.name.cmp(&b.metadata.name))
    });
}

/// Whether labels fulfil a selector; an absent selector selects nothing.
#[must_use]
pub fn selects(
    selector: Option<&LabelSelector>,
    labels: Option<&BTreeMap<String, String>>,
) -> bool {
    let Some(selector) = selector else { return false };
    let get = |key: &str| labels.and_then(|l| l.get(key));
    let plain = selector.match_labels.iter().flatten().all(|(k, v)| get(k) == Some(v));
    let holds = |r: &LabelSelectorRequirement| {
        let value = get(&r.key);
        let values = r.values.as_deref().unwrap_or_default();
        match r.operator.as_str() {
            "In" => value.is_some_and(|v| values.contains(v)),
            "NotIn" => value.is_none_or(|v| !values.contains(v)),
            "Exists" => value.is_some(),
            "DoesNotExist" => value.is_none(),
            _ => false,
        }
    };
    plain && selector.match_expressions.iter().flatten().all(holds)
}

/// The way to take the objects (pods, ReplicaSets) that are selected and controlled by nobody for `owner`'s own, and to let
/// go of those that it no longer selects; and those that are its own until then.
pub fn claim<T: Object, O: Object>(
    plan: Plan,
    owner: &T,
    selector: Option<&LabelSelector>,
    own: &[Arc<O>],
    orphans: &[Arc<O>],
) -> (Plan, Vec<Arc<O>>) {
    let (kept, lost): (Vec<_>, Vec<_>) =
        own.iter().cloned().partition(|one| selects(selector, one.metadata().labels.as_ref()));
    if owner.metadata().deletion_timestamp.is_some() {
        return (plan, kept);
    }
    let plan = plan.each(orphans, |one| {
        let owners = json!({"metadata": {"ownerReferences": [controlled_by(owner)]}});
        Action::strategic(&**one, owners).unless_leaving(owner)
    });
    let plan = plan.each(lost, |one| {
        let owners = json!([{"$patch": "delete", "uid": owner.metadata().uid}]);
        Action::strategic(&*one, json!({"metadata": {"ownerReferences": owners}}))
    });
    (plan, kept)
}

/// The `generateName` of an owner's pods: with a dash, unless the name is as long as names may be.
pub(crate) fn prefix(owner: &str) -> String {
    format!("{owner}-").chars().take(253).collect()
}

/// What is made from a template gets only this of its metadata, which may have been pasted from a live object.
#[must_use]
pub fn inherited(template: Option<ObjectMeta>) -> ObjectMeta {
    let ObjectMeta { labels, annotations, finalizers, .. } = template.unwrap_or_default();
    ObjectMeta { annotations, finalizers, labels, ..ObjectMeta::default() }
}

/// Whether an object has a controller.
pub fn is_controlled(meta: &ObjectMeta) -> bool {
    meta.owner_references.iter().flatten().any(|owner| owner.controller == Some(true))
}

/// Index function: the namespace of an object that nobody controls.
pub fn orphaned<O: Object>(one: &O) -> Vec<String> {
    let meta = one.metadata();
    if is_controlled(meta) { Vec::new() } else { meta.namespace.iter().cloned().collect() }
}

/// The objects of kind `T` in the namespace of a changed `O` that select it, if nobody controls it: they may take it over.
pub fn adopters<T: Object, O: Object>(
    cache: &Cache,
    changed: &Changed<'_>,
    selects: fn(&T, &O) -> bool,
) -> Vec<Key> {
    let Some(one) = changed.any_as::<O>().filter(|one| !is_controlled(one.metadata())) else {
        return Vec::new();
    };
    let owners = cache.find::<T>("namespace", &changed.key.namespace);
    let wanted = owners.iter().filter(|owner| selects(owner, one));
    wanted.map(|owner| Key::of(owner.metadata())).collect()
}

/// The pods of a namespace that a selector selects and that nobody controls.
pub fn orphans(cache: &Cache, namespace: &str, selector: Option<&LabelSelector>) -> Vec<Arc<Pod>> {
    let mut orphans = cache.find::<Pod>("orphans", namespace);
    orphans.retain(|pod| is_active(pod) && selects(selector, pod.metadata.labels.as_ref()));
    orphans
}

/// Index function: each label of a pod, as `namespace/key=value`.
pub(crate) fn labels_of(pod: &Pod) -> Vec<String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let labels = pod.metadata.labels.iter().flatten();
    labels.map(|(key, value)| format!("{namespace}/{key}={value}")).collect()
}

/// The pods of a namespace that a selector has to be tried on: those with the rarest of the labels that it requires, or all if
/// it requires none. Each pod that is looked at has to be parsed.
pub(crate) fn candidates<'a>(
    cache: &Cache,
    namespace: &str,
    required: impl Iterator<Item = (&'a String, &'a String)>,
) -> Vec<Arc<Pod>> {
    let labels = required.map(|(key, value)| format!("{namespace}/{key}={value}"));
    match labels.min_by_key(|label| cache.count_at::<Pod>("label", label)) {
        Some(rarest) => cache.find("label", &rarest),
        None => cache.find("namespace", namespace),
    }
}

/// A count, or a share of `whole` in percent, rounded up; `or` if there is none or it can't be read.
#[must_use]
pub fn share(of: Option<&IntOrString>, whole: i32, or: i32) -> i32 {
    match of {
        Some(IntOrString::Int(count)) => *count,
        Some(IntOrString::String(text)) => {
            let percent = text.trim_end_matches('%').parse::<i64>().ok();
            let share = percent.map(|p| (p * i64::from(whole) + 99) / 100);
            share.and_then(|n| i32::try_from(n).ok()).unwrap_or(or)
        }
        None => or,
    }
}

/// Whether a selector selects an object.
#[must_use]
pub fn picks<O: Object>(selector: Option<&LabelSelector>, one: &O) -> bool {
    selects(selector, one.metadata().labels.as_ref())
}

/// A selector as queries have it, like `app=web,tier in (a,b)`.
#[must_use]
pub fn selector_query(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return String::new() };
    let plain = selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}={value}"));
    let other = selector.match_expressions.iter().flatten().map(|r| {
        let values = r.values.as_deref().unwrap_or_default().join(",");
        match r.operator.as_str() {
            "In" => format!("{} in ({values})", r.key),
            "NotIn" => format!("{} notin ({values})", r.key),
            "Exists" => r.key.clone(),
            _ => format!("!{}", r.key),
        }
    });
    plain.chain(other).collect::<Vec<_>>().join(",")
}

/// Letters that cannot form words, as generated names use them.
const SAFE: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// A short name for a pod template: the same for the same template and collision count.
#[must_use]
pub fn template_hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let mut hash: u32 = 0x811c_9dc5;
    let mut eat = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        }
    };
    // A struct of the API is always JSON, and its maps are sorted.
    eat(&serde_json::to_vec(template).unwrap_or_default());
    if let Some(collisions) = collisions {
        eat(&collisions.to_le_bytes());
    }
    let digits = hash.to_string();
    digits.bytes().map(|b| SAFE[usize::from(b) % SAFE.len()] as char).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_select_as_the_api_says() {
        let labels = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
        let requirement = |operator: &str| LabelSelector {
            match_labels: None,
            match_expressions: Some(vec![LabelSelectorRequirement {
                key: "app".into(),
                operator: operator.into(),
                values: Some(vec!["web".into()]),
            }]),
        };
        assert!(selects(Some(&requirement("In")), Some(&labels)));
        assert!(!selects(Some(&requirement("NotIn")), Some(&labels)));
        assert!(selects(Some(&LabelSelector::default()), None));
        assert!(!selects(None, Some(&labels)));
    }

    #[test]
    fn the_hash_changes_with_the_template_and_the_collisions() {
        let template = PodTemplateSpec::default();
        assert_eq!(template_hash(&template, None), template_hash(&template, None));
        assert_ne!(template_hash(&template, None), template_hash(&template, Some(1)));
    }

    #[test]
    fn pods_that_no_node_has_go_first() {
        let mut placed = Pod::default();
        placed.spec.get_or_insert_default().node_name = Some("n".into());
        let loose = Pod::default();
        let mut pods = vec![&placed, &loose];
        rank_for_deletion(&mut pods);
        assert!(pods[0].spec.is_none());
    }

    #[test]
    fn only_pods_with_the_rarest_label_are_looked_at() {
        let pod = |namespace: &str, app: &str| -> Pod {
            let labels = json!({"all": "yes", "app": app});
            let metadata = json!({"namespace": namespace, "name": app, "labels": labels});
            serde_json::from_value(json!({"metadata": metadata})).unwrap()
        };
        let select = client::Select::<Pod>::all()
            .index("namespace", client::informer::namespace_of)
            .index("label", labels_of);
        let cache =
            Cache::fixed().with(select, vec![pod("a", "web"), pod("a", "db"), pod("b", "web")]);
        for (required, count) in [
            (json!({}), 2),
            (json!({"all": "yes"}), 2),
            (json!({"all": "yes", "app": "web"}), 1),
            (json!({"app": "other"}), 0),
        ] {
            let required: BTreeMap<String, String> = serde_json::from_value(required).unwrap();
            assert_eq!(candidates(&cache, "a", required.iter()).len(), count, "{required:?}");
        }
    }
}
