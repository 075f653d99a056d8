//! The TaintNodesByCondition, Priority, DefaultTolerationSeconds and PodTopologyLabels admission
//! plugins, and the checks on pod resizes (NodeDeclaredFeatureValidator, PodResizeValidator).

use apimachinery::error::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::value::{Map, Value};

use crate::admission::AdmissionAttributes;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const DEFAULT_TOLERATION_SECONDS: i64 = 300;

/// Appends an item to the list at `path`, creating the list if needed.
pub(crate) fn append_at(object: &mut Value, path: &[&str], item: Value) {
    match object.at_mut(path) {
        Some(Value::Array(items)) => items.push(item),
        _ => object.set_at(path, Value::Array(vec![item])),
    }
}

/// The TaintNodesByCondition plugin: taints a new node as not ready until the node lifecycle
/// controller sees it ready.
pub(crate) fn taint_new_nodes(attrs: &mut AdmissionAttributes<'_>) {
    if !attrs.is_create_of("", "nodes") {
        return;
    }

    let taints = attrs.object.at(&["spec", "taints"]).map(Value::items).unwrap_or_default();
    if taints.iter().any(|t| t.str_at(&["key"]) == Some(NOT_READY)) {
        return;
    }

    let mut taint = Value::Object(Map::default());
    taint.set("key", NOT_READY);
    taint.set("effect", "NoSchedule");
    append_at(attrs.object, &["spec", "taints"], taint);
}

/// The mutating half of the Priority plugin: resolves a pod's PriorityClass to `spec.priority` and
/// `spec.preemptionPolicy`.
pub(crate) fn resolve_priority(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !attrs.is_resource("", "pods") || attrs.is_spec_unchanged() {
        return Ok(());
    }

    // On update, keep the resolved values if the client omitted them.
    if let Some(old) = attrs.old {
        for key in ["priority", "preemptionPolicy"] {
            if let (None, Some(previous)) = (attrs.object["spec"].get(key), old["spec"].get(key)) {
                attrs.object.set_at(&["spec", key], previous.clone());
            }
        }

        return Ok(());
    }

    let cache = attrs.api.cache.resource("priorityclasses");
    let class_name = attrs.object.str_at(&["spec", "priorityClassName"]).unwrap_or("").to_owned();
    let class = if class_name.is_empty() {
        let classes = cache.list("", "").into_iter().map(|(_, entry)| entry.parsed());
        classes
            .filter(|c| c.bool_at(&["globalDefault"]) == Some(true))
            .min_by_key(|c| c.int_at(&["value"]).unwrap_or(0))
    } else {
        let Some(class) = cache.get(&class_name) else {
            return Err(
                attrs.forbidden(format!("no PriorityClass with name {class_name} was found"))
            );
        };

        Some(class.parsed())
    };

    let value = class.as_ref().and_then(|c| c.int_at(&["value"])).unwrap_or(0);
    let policy = class
        .as_ref()
        .and_then(|c| c.str_at(&["preemptionPolicy"]))
        .unwrap_or("PreemptLowerPriority")
        .to_owned();

    if let Some(given) = attrs.object.int_at(&["spec", "priority"]).filter(|g| *g != value) {
        return Err(attrs.forbidden(format!(
            "the integer value of priority ({given}) must not be provided in pod spec; priority admission controller \
             computed {value} from the given PriorityClass name"
        )));
    }

    if let Some(class) = class.filter(|_| class_name.is_empty()) {
        let name = apimachinery::meta::name(&class).to_owned();
        attrs.object.set_at(&["spec", "priorityClassName"], name);
    }

    attrs.object.set_at(&["spec", "priority"], value);
    match attrs.object.str_at(&["spec", "preemptionPolicy"]) {
        Some(given) if given != policy => Err(attrs.forbidden(format!(
            "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission \
             controller computed {policy} from the given PriorityClass name"
        ))),
        _ => {
            attrs.object.set_at(&["spec", "preemptionPolicy"], policy);
            Ok(())
        }
    }
}

/// Rejects deletion of the system PriorityClasses. Upstream does this in the PriorityClass
/// registry.
pub(crate) fn protect_system_priority_classes(
    attrs: &AdmissionAttributes<'_>,
) -> Result<(), ApiError> {
    let classes = attrs.is_resource("scheduling.k8s.io", "priorityclasses");
    if classes && apimachinery::meta::name(attrs.object).starts_with("system-") {
        return Err(attrs.forbidden("this is a system priority class and cannot be deleted"));
    }
    Ok(())
}

/// The validating half of the Priority plugin: at most one PriorityClass may be the global default.
pub(crate) fn validate_single_default_priority(
    attrs: &AdmissionAttributes<'_>,
) -> Result<(), ApiError> {
    let is_default = |class: &Value| class.bool_at(&["globalDefault"]) == Some(true);
    if !attrs.is_resource("scheduling.k8s.io", "priorityclasses") || !is_default(attrs.object) {
        return Ok(());
    }

    let name = apimachinery::meta::name(attrs.object);
    let cache = attrs.api.cache.resource("priorityclasses");
    let classes = cache.list("", "").into_iter().map(|(_, entry)| entry.parsed());

    match classes
        .into_iter()
        .find(|class| is_default(class) && apimachinery::meta::name(class) != name)
    {
        Some(other) => Err(attrs.forbidden(format!(
            "PriorityClass {} is already marked as default. Only one default can exist",
            apimachinery::meta::name(&other)
        ))),
        None => Ok(()),
    }
}

/// The NodeDeclaredFeatureValidator and PodResizeValidator plugins: a resize requires that the
/// pod's node exists, declares the needed features, and has enough allocatable CPU and memory.
pub(crate) fn validate_pod_resize(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let resized = attrs.resource.plural == "pods" && attrs.request.subresource == "resize";
    let Some(old) = attrs.old.filter(|_| resized) else { return Ok(()) };
    let node = attrs.object.str_at(&["spec", "nodeName"]).unwrap_or("");

    if node.is_empty() || old.get("spec") == attrs.object.get("spec") {
        return Ok(());
    }

    let Some(found) = attrs.api.cache.resource("minions").get(node) else {
        return Err(attrs.forbidden(format!("node {node:?} not found")));
    };

    let has = |feature: &str| {
        found.parsed()["status"]["declaredFeatures"].items().iter().any(|it| it.text() == feature)
    };
    let needed =
        apimachinery::node_features::required_for_resize(&old["spec"], &attrs.object["spec"]);
    let missing = needed.filter(|feature| !has(feature)).collect::<Vec<_>>().join(", ");

    if !missing.is_empty() {
        return Err(attrs.forbidden(format!(
            "pod update requires features {missing} which are not available on node {node:?}"
        )));
    }

    let node = found.parsed();
    let requests = api::quota::pod_total(&attrs.object["spec"], "requests");
    let shortfall = |name: &str| {
        let amount = if name == "cpu" { Quantity::milli_value } else { Quantity::value };
        let has = amount(Quantity::parse(node["status"]["allocatable"][name].text()).ok()?);
        let requested = amount(*requests.get(name)?);
        (requested > has).then(|| format!("{name}, requested: {requested}, allocatable: {has}"))
    };

    let shortfall =
        ["cpu", "memory"].into_iter().filter_map(shortfall).collect::<Vec<_>>().join("; ");
    if shortfall.is_empty() {
        return Ok(());
    }

    Err(attrs.forbidden(format!("node didn't have enough allocatable resources: {shortfall}")))
}

/// The PodTopologyLabels plugin: copies the node's topology labels to a pod created with
/// `spec.nodeName`. Other pods get them when they are bound.
pub(crate) fn add_topology_labels(attrs: &mut AdmissionAttributes<'_>) {
    let node = attrs.is_create_of("", "pods").then(|| attrs.object.str_at(&["spec", "nodeName"]));
    let Some(node) = node.flatten().filter(|node| !node.is_empty()) else { return };
    for (label, value) in attrs.api.node_topology_labels(node) {
        attrs.object.set_at(&["metadata", "labels", label], value);
    }
}

/// The DefaultTolerationSeconds plugin: lets a pod tolerate a not-ready or unreachable node for
/// five minutes, unless it has its own toleration.
pub(crate) fn add_default_tolerations(attrs: &mut AdmissionAttributes<'_>) {
    if !attrs.is_resource("", "pods") || attrs.is_delete() || attrs.is_spec_unchanged() {
        return;
    }

    for key in [NOT_READY, UNREACHABLE] {
        let present = attrs.object.at(&["spec", "tolerations"]).map(Value::items);
        let covered = present.unwrap_or_default().iter().any(|t| {
            let toleration_key = t.str_at(&["key"]).unwrap_or("");
            let effect = t.str_at(&["effect"]).unwrap_or("");
            (toleration_key.is_empty() || toleration_key == key)
                && (effect.is_empty() || effect == "NoExecute")
        });

        if covered {
            continue;
        }

        let mut toleration = Value::Object(Map::default());
        toleration.set("key", key);
        toleration.set("operator", "Exists");
        toleration.set("effect", "NoExecute");
        toleration.set("tolerationSeconds", DEFAULT_TOLERATION_SECONDS);
        append_at(attrs.object, &["spec", "tolerations"], toleration);
    }
}
