//! Small plugins around pods and nodes: TaintNodesByCondition, Priority, DefaultTolerationSeconds, PodTopologyLabels.

use apimachinery::error::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::value::{Map, Value};

use crate::admission::Review;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const TOLERATION_S: i64 = 300;

/// Adds an item to the list at `path`, which is made if there is none.
pub(crate) fn push(object: &mut Value, path: &[&str], item: Value) {
    match object.at_mut(path) {
        Some(Value::Array(items)) => items.push(item),
        _ => object.set_at(path, Value::Array(vec![item])),
    }
}

/// A new node is not ready until the node controller has seen it ready.
pub(crate) fn taint_new_nodes(review: &mut Review<'_>) {
    if !review.creates("", "nodes") {
        return;
    }
    let taints = review.object.at(&["spec", "taints"]).map(Value::items).unwrap_or_default();
    if taints.iter().any(|t| t.str_at(&["key"]) == Some(NOT_READY)) {
        return;
    }
    let mut taint = Value::Object(Map::default());
    taint.set("key", NOT_READY);
    taint.set("effect", "NoSchedule");
    push(review.object, &["spec", "taints"], taint);
}

/// The number behind a pod's priority class.
pub(crate) fn priority(review: &mut Review<'_>) -> Result<(), ApiError> {
    if !review.is("", "pods") || review.keeps_spec() {
        return Ok(());
    }
    if let Some(old) = review.old {
        for key in ["priority", "preemptionPolicy"] {
            if let (None, Some(kept)) = (review.object["spec"].get(key), old["spec"].get(key)) {
                review.object.set_at(&["spec", key], kept.clone());
            }
        }
        return Ok(());
    }
    let shelf = review.api.cache.shelf("priorityclasses");
    let named = review.object.str_at(&["spec", "priorityClassName"]).unwrap_or("").to_owned();
    let class = if named.is_empty() {
        let all = shelf.list("", "").into_iter().map(|(_, entry)| entry.tree());
        all.filter(|c| c.bool_at(&["globalDefault"]) == Some(true))
            .min_by_key(|c| c.int_at(&["value"]).unwrap_or(0))
    } else {
        let Some(class) = shelf.get(&named) else {
            return Err(review.forbidden(format!("no PriorityClass with name {named} was found")));
        };
        Some(class.tree())
    };
    let value = class.as_ref().and_then(|c| c.int_at(&["value"])).unwrap_or(0);
    let policy = class
        .as_ref()
        .and_then(|c| c.str_at(&["preemptionPolicy"]))
        .unwrap_or("PreemptLowerPriority")
        .to_owned();
    if let Some(given) = review.object.int_at(&["spec", "priority"]).filter(|g| *g != value) {
        return Err(review.forbidden(format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller \
             computed {value} from the given PriorityClass name"
        )));
    }
    if let Some(class) = class.filter(|_| named.is_empty()) {
        let name = apimachinery::meta::name(&class).to_owned();
        review.object.set_at(&["spec", "priorityClassName"], name);
    }
    review.object.set_at(&["spec", "priority"], value);
    match review.object.str_at(&["spec", "preemptionPolicy"]) {
        Some(given) if given != policy => Err(review.forbidden(format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission \
             controller computed {policy} from the given PriorityClass name"
        ))),
        _ => {
            review.object.set_at(&["spec", "preemptionPolicy"], policy);
            Ok(())
        }
    }
}

/// Refuses to delete the priority classes that a cluster cannot work without.
pub(crate) fn keep_system_priorities(review: &Review<'_>) -> Result<(), ApiError> {
    let classes = review.is("scheduling.k8s.io", "priorityclasses");
    if classes && apimachinery::meta::name(review.object).starts_with("system-") {
        return Err(review.forbidden("this is a system priority class and cannot be deleted"));
    }
    Ok(())
}

/// Only one priority class may be the default.
pub(crate) fn one_default_priority(review: &Review<'_>) -> Result<(), ApiError> {
    let marked = |class: &Value| class.bool_at(&["globalDefault"]) == Some(true);
    if !review.is("scheduling.k8s.io", "priorityclasses") || !marked(review.object) {
        return Ok(());
    }
    let own = apimachinery::meta::name(review.object);
    let shelf = review.api.cache.shelf("priorityclasses");
    let all = shelf.list("", "").into_iter().map(|(_, entry)| entry.tree());
    match all.into_iter().find(|class| marked(class) && apimachinery::meta::name(class) != own) {
        Some(other) => Err(review.forbidden(format!(
            "PriorityClass {} is already marked as default. Only one default can exist",
            apimachinery::meta::name(&other)
        ))),
        None => Ok(()),
    }
}

/// A pod is resized only on a node that is there and can do it, and to no more than all that the node has.
pub(crate) fn validate_resize(review: &Review<'_>) -> Result<(), ApiError> {
    let resized = review.resource.plural == "pods" && review.request.subresource == "resize";
    let Some(old) = review.old.filter(|_| resized) else { return Ok(()) };
    let node = review.object.str_at(&["spec", "nodeName"]).unwrap_or("");
    if node.is_empty() || old.get("spec") == review.object.get("spec") {
        return Ok(());
    }
    let Some(found) = review.api.cache.shelf("minions").get(node) else {
        return Err(review.forbidden(format!("node {node:?} not found")));
    };
    let has = |feature: &str| {
        found.tree()["status"]["declaredFeatures"].items().iter().any(|it| it.text() == feature)
    };
    let needed = apimachinery::node_features::for_resize(&old["spec"], &review.object["spec"]);
    let missing = needed.filter(|feature| !has(feature)).collect::<Vec<_>>().join(", ");
    if !missing.is_empty() {
        return Err(review.forbidden(format!(
            "pod update requires features {missing} which are not available on node {node:?}"
        )));
    }
    let (node, wanted) = (found.tree(), api::quota::pod_total(&review.object["spec"], "requests"));
    let lacking = |name: &str| {
        let amount = if name == "cpu" { Quantity::milli_value } else { Quantity::value };
        let has = amount(Quantity::parse(node["status"]["allocatable"][name].text()).ok()?);
        let asked = amount(*wanted.get(name)?);
        (asked > has).then(|| format!("{name}, requested: {asked}, allocatable: {has}"))
    };
    let lacking = ["cpu", "memory"].into_iter().filter_map(lacking).collect::<Vec<_>>().join("; ");
    if lacking.is_empty() {
        return Ok(());
    }
    Err(review.forbidden(format!("node didn't have enough allocatable resources: {lacking}")))
}

/// A pod that comes with its node is labelled with where that is, as others are when they are bound.
pub(crate) fn topology_labels(review: &mut Review<'_>) {
    let node = review.creates("", "pods").then(|| review.object.str_at(&["spec", "nodeName"]));
    let Some(node) = node.flatten().filter(|node| !node.is_empty()) else { return };
    for (label, value) in review.api.topology_of(node) {
        review.object.set_at(&["metadata", "labels", label], value);
    }
}

/// Pods stay five minutes on a node that is lost, unless they say otherwise.
pub(crate) fn default_tolerations(review: &mut Review<'_>) {
    if !review.is("", "pods") || review.deletes() || review.keeps_spec() {
        return;
    }
    for key in [NOT_READY, UNREACHABLE] {
        let present = review.object.at(&["spec", "tolerations"]).map(Value::items);
        let covered = present.unwrap_or_default().iter().any(|t| {
            let own = t.str_at(&["key"]).unwrap_or("");
            let effect = t.str_at(&["effect"]).unwrap_or("");
            (own.is_empty() || own == key) && (effect.is_empty() || effect == "NoExecute")
        });
        if covered {
            continue;
        }
        let mut toleration = Value::Object(Map::default());
        toleration.set("key", key);
        toleration.set("operator", "Exists");
        toleration.set("effect", "NoExecute");
        toleration.set("tolerationSeconds", TOLERATION_S);
        push(review.object, &["spec", "tolerations"], toleration);
    }
}
