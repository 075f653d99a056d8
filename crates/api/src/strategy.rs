//! What a write may touch: fields the server owns, status against spec, generation.

use std::collections::HashSet;

use crate::catalog::{Generation, Resource};
use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::schema::Shape;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::{Map, Value};

pub(crate) mod service;

/// What the server gives a new object.
#[derive(Clone, Copy, Debug)]
pub struct Birth<'a> {
    /// A fresh UUID.
    pub uid: &'a str,
    /// Now.
    pub now: Timestamp,
    /// Namespace of the request; empty for cluster-scoped kinds.
    pub namespace: &'a str,
    /// Five random bytes for `generateName`.
    pub random: [u8; 5],
}

/// Prepares an object for creation: server-owned metadata set, status reset, generation started, name generated. It has its
/// defaults then, as after the other preparations.
pub fn prepare_for_create(object: &mut Value, resource: &Resource, birth: Birth<'_>) {
    let generated = meta::name(object).is_empty() && !meta::generate_name(object).is_empty();
    if generated {
        let name = apimachinery::names::generate(meta::generate_name(object), birth.random);
        meta::set(object, "name", name);
    }
    for field in ["selfLink", "deletionTimestamp", "deletionGracePeriodSeconds", "resourceVersion"]
    {
        meta::set(object, field, Value::Null);
    }
    if resource.namespaced && meta::namespace(object).is_empty() {
        meta::set(object, "namespace", birth.namespace);
    }
    meta::set(object, "uid", birth.uid);
    meta::set(object, "creationTimestamp", time::format(birth.now));
    if !matches!(resource.generation, Generation::None | Generation::SpecFromZero) {
        meta::set(object, "generation", 1_i64);
    }
    if resource.status_reset && resource.resets_status_on_create {
        object.remove("status");
    }
    if let Some(f) = resource.on_create {
        f(object);
    }
    crate::defaults::finish(object, resource);
}

/// `old` with those amounts of its spec written as in `new` that differ only in notation (`1Ki` and `1024`); none if there are no such.
/// They are no change, neither for the generation nor for what is immutable.
pub fn in_notation_of(new: &Value, old: &Value, resource: &Resource) -> Option<Value> {
    let spec = respelled(&new["spec"], &old["spec"], &resource.schema.field("spec")?.shape)?;
    let mut old = old.clone();
    old.set("spec", spec);
    Some(old)
}

fn respelled(new: &Value, old: &Value, shape: &Shape) -> Option<Value> {
    if new.as_unread().is_some() || new == old {
        return None;
    }
    if let Shape::Quantity = shape {
        let is_same = Quantity::parse(new.text()).ok()? == Quantity::parse(old.text()).ok()?;
        return is_same.then(|| new.clone());
    }
    let below = |key: &str, new: &Value, old: &Value| match shape {
        Shape::Object(ty) => respelled(new, old, &ty.field(key)?.shape),
        Shape::List(item) | Shape::Map(item) => respelled(new, old, &item.shape),
        _ => None,
    };
    let mut out = None;
    for (at, (item, was)) in new.items().iter().zip(old.items()).enumerate() {
        if let Some(item) = below("", item, was) {
            out.get_or_insert_with(|| old.clone()).items_mut()[at] = item;
        }
    }
    for (key, member) in new.members() {
        if let Some(member) = below(key, member, &old[key]) {
            out.get_or_insert_with(|| old.clone()).set(key, member);
        }
    }
    out
}

/// Prepares an update of the main resource: server-owned metadata and status taken from `old`, generation counted.
pub fn prepare_for_update(new: &mut Value, old: &Value, resource: &Resource) {
    keep_metadata(new, old, resource);
    if resource.status_reset {
        take(new, old, "status");
    }
    if let Some(f) = resource.on_update {
        f(new, old);
    }
    crate::defaults::finish(new, resource);
    if generation_counts(new, old, resource) {
        meta::set(new, "generation", meta::generation(old) + 1);
    }
}

/// Prepares an update through `status`: all but status (and the metadata status writes may touch) taken from `old`.
pub fn prepare_for_status_update(new: &mut Value, old: &Value, resource: &Resource) {
    keep_metadata(new, old, resource);
    let names: Vec<String> = new
        .members()
        .chain(old.members())
        .map(|(k, _)| k.to_owned())
        .filter(|k| k != "metadata" && k != "status")
        .collect();
    for name in names {
        take(new, old, &name);
    }
    if resource.custom {
        let managed = new["metadata"]["managedFields"].clone();
        take(new, old, "metadata");
        meta::set(new, "managedFields", managed);
        crate::defaults::finish(new, resource);
        return;
    }
    let kept: &[&str] = match resource.plural.as_ref() {
        "pods" => &["ownerReferences", "deletionTimestamp", "deletionGracePeriodSeconds"],
        "deployments" => &["labels"],
        "apiservices" | "resourceclaims" | "volumeattachments" => {
            &["annotations", "finalizers", "labels", "ownerReferences"]
        }
        _ => &[],
    };
    for field in kept {
        take(meta::metadata_mut(new), &old["metadata"], field);
    }
    if resource.plural == "resourceclaims" && resource.group == "resource.k8s.io" {
        forget_given_back(new, old);
    }
    // Nodes need not say again what class a pod is of.
    if resource.plural == "pods" && new["status"]["qosClass"].text().is_empty() {
        new.set_at(&["status", "qosClass"], old["status"]["qosClass"].clone());
    }
    crate::defaults::finish(new, resource);
}

/// Removes what drivers said of devices that a claim has no longer: who gives them back need not know of it.
fn forget_given_back(claim: &mut Value, old: &Value) {
    let given = |claim: &Value| -> HashSet<[String; 4]> {
        let results = claim["status"]["allocation"]["devices"]["results"].items();
        results.iter().map(device_id).collect()
    };
    let (before, now) = (given(old), given(claim));
    let Some(status) = claim.get_mut("status").filter(|_| before != now) else { return };
    let told = status["devices"].items().iter();
    let told = told.filter(|device| {
        let id = device_id(device);
        !before.contains(&id) || now.contains(&id)
    });
    let told: Vec<Value> = told.cloned().collect();
    match told.is_empty() {
        true => drop(status.remove("devices")),
        false => status.set("devices", Value::from(told)),
    }
}

fn device_id(v: &Value) -> [String; 4] {
    ["driver", "pool", "device", "shareID"].map(|key| v[key].text().to_owned())
}

/// Takes one top-level member from `old`.
fn take(new: &mut Value, old: &Value, name: &str) {
    match old.get(name) {
        Some(v) => new.set(name, v.clone()),
        None => {
            new.remove(name);
        }
    }
}

/// Takes what the server owns of metadata from `old`.
pub fn keep_metadata(new: &mut Value, old: &Value, resource: &Resource) {
    if resource.namespaced && meta::namespace(new).is_empty() {
        meta::set(new, "namespace", meta::namespace(old));
    }
    meta::set(new, "selfLink", Value::Null);
    for field in ["uid", "deletionGracePeriodSeconds", "name"] {
        if !new["metadata"].has(field) && old["metadata"].has(field) {
            // A grace of 0 is not none.
            new.set_at(&["metadata", field], old["metadata"][field].clone());
        }
    }
    for field in ["generation", "creationTimestamp", "deletionTimestamp"] {
        if field == "generation" || old["metadata"].has(field) {
            meta::set(new, field, old["metadata"][field].clone());
        }
    }
}

fn generation_counts(new: &Value, old: &Value, resource: &Resource) -> bool {
    let annotations = |v: &Value| v["metadata"]["annotations"].clone();
    match resource.generation {
        Generation::None => false,
        Generation::Spec | Generation::SpecFromZero => desired_differs(new, old, resource),
        Generation::SpecAndLabels => {
            desired_differs(new, old, resource)
                || new["metadata"]["labels"] != old["metadata"]["labels"]
        }
        Generation::SpecAndAnnotations => {
            desired_differs(new, old, resource) || annotations(new) != annotations(old)
        }
    }
}

/// Whether anything but metadata and status differs.
fn desired_differs(new: &Value, old: &Value, resource: &Resource) -> bool {
    let empty = Map::new();
    let (a, b) = (new.as_object().unwrap_or(&empty), old.as_object().unwrap_or(&empty));
    let counts = |k: &str| {
        !(matches!(k, "metadata" | "apiVersion" | "kind")
            || (k == "status" && (resource.status_reset || !resource.custom)))
    };
    let same = |k: &str| a.get(k) == b.get(k);
    !a.keys().chain(b.keys()).filter(|k| counts(k)).all(same)
}

/// What single kinds do when they are created or changed.
pub(crate) mod kinds {
    use super::*;
    use apimachinery::meta::TEMPLATE_GENERATION;

    /// Namespaces wait for their content before they go.
    pub(crate) fn namespace_create(v: &mut Value) {
        v.set("status", apimachinery::json!({"phase": "Active"}));
        let name = meta::name(v).to_owned();
        v.set_at(&["metadata", "labels", "kubernetes.io/metadata.name"], name);
        let list = v["spec"]["finalizers"].items();
        if !list.iter().any(|f| f.text() == "kubernetes") {
            let mut list = list.to_vec();
            list.push(Value::from("kubernetes"));
            v.set_at(&["spec", "finalizers"], list);
        }
    }

    /// The spec of a namespace (its finalizers) changes only by `finalize`.
    pub(crate) fn namespace_update(new: &mut Value, old: &Value) {
        take(new, old, "spec");
    }

    /// Writes into the selectors of a pod the values of its own labels that it names (KEP-3243, KEP-3633).
    fn own_labels(v: &mut Value) {
        const LABEL_VALUE_BYTES_MAX: usize = 63;

        let labels = v["metadata"]["labels"].clone();
        // Validation rejects a longer value later. Until then it must not be copied for every key.
        let label =
            |key: &str| labels.get(key).filter(|value| value.text().len() <= LABEL_VALUE_BYTES_MAX);
        let merge = |term: &mut Value| {
            for (keys, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
                let own = term[keys].items().iter().map(Value::text);
                let own = own.filter_map(|key| Some((key.to_owned(), label(key)?.clone())));
                let more = own.map(|(key, value)| {
                    apimachinery::json!({"key": key, "operator": operator, "values": [value]})
                });
                let more: Vec<Value> = more.collect();
                if more.is_empty() || term["labelSelector"].is_null() {
                    continue;
                }
                let all = term["labelSelector"]["matchExpressions"].items().iter().cloned();
                let all: Vec<Value> = all.chain(more).collect();
                term.set_at(&["labelSelector", "matchExpressions"], all);
            }
        };
        let each = |v: &mut Value, path: &[&str], change: &dyn Fn(&mut Value)| {
            v.at_mut(path).into_iter().flat_map(Value::items_mut).for_each(change);
        };
        each(v, &["spec", "topologySpreadConstraints"], &merge);
        for kind in ["podAffinity", "podAntiAffinity"] {
            let path = |when| ["spec", "affinity", kind, when];
            each(v, &path("requiredDuringSchedulingIgnoredDuringExecution"), &merge);
            each(v, &path("preferredDuringSchedulingIgnoredDuringExecution"), &|term| {
                term.get_mut("podAffinityTerm").into_iter().for_each(&merge);
            });
        }
    }

    /// Pods start as pending with their class of service.
    pub(crate) fn pod_create(v: &mut Value) {
        if ["affinity", "topologySpreadConstraints"].iter().any(|key| v["spec"].has(key)) {
            own_labels(v);
        }
        let class = crate::validation::core::pod::qos_class(&v["spec"]);
        v.set("status", apimachinery::json!({"phase": "Pending", "qosClass": class}));
        if !v["spec"]["schedulingGates"].is_empty() {
            v.set_at(
                &["status", "conditions"],
                apimachinery::json!([{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                    "message": "Scheduling is blocked due to non-empty scheduling gates",
                    "lastTransitionTime": (v["metadata"]["creationTimestamp"].clone())}]),
            );
        }
    }

    /// Secrets that an account may use are known by their names.
    pub(crate) fn account_create(v: &mut Value) {
        for secret in v.get_mut("secrets").map(Value::items_mut).unwrap_or_default() {
            *secret = apimachinery::json!({"name": secret["name"].clone()});
        }
    }

    /// See `account_create`.
    pub(crate) fn account_update(new: &mut Value, _: &Value) {
        account_create(new);
    }

    /// Jobs get a selector of their own.
    pub(crate) fn job_create(v: &mut Value) {
        if v["spec"]["manualSelector"].as_bool() == Some(true) {
            return;
        }
        let (uid, name) = (meta::uid(v).to_owned(), meta::name(v).to_owned());
        for (key, value) in [
            ("controller-uid", &uid),
            ("batch.kubernetes.io/controller-uid", &uid),
            ("job-name", &name),
            ("batch.kubernetes.io/job-name", &name),
        ] {
            let path = ["spec", "template", "metadata", "labels", key];
            if v.at(&path).is_none() {
                v.set_at(&path, value);
            }
        }
        let path = ["spec", "selector", "matchLabels", "batch.kubernetes.io/controller-uid"];
        if v.at(&path).is_none() {
            v.set_at(&path, uid);
        }
        if v["metadata"]["labels"].is_empty() {
            let labels = v["spec"]["template"]["metadata"]["labels"].clone();
            v.set_at(&["metadata", "labels"], labels);
        }
    }

    /// Daemon sets count the changes of their template.
    pub(crate) fn daemon_set_create(v: &mut Value) {
        v.set_at(&["metadata", "annotations", TEMPLATE_GENERATION], "1");
    }

    /// See `daemon_set_create`.
    pub(crate) fn daemon_set_update(new: &mut Value, old: &Value) {
        let count = meta::annotation(old, TEMPLATE_GENERATION).and_then(|n| n.parse::<i64>().ok());
        let changed = new["spec"]["template"] != old["spec"]["template"];
        let count = count.unwrap_or(0) + i64::from(changed);
        new.set_at(&["metadata", "annotations", TEMPLATE_GENERATION], count.to_string());
    }

    /// What is asked to be signed stays.
    pub(crate) fn signing_request_update(new: &mut Value, old: &Value) {
        take(new, old, "spec");
    }

    /// Volumes and claims wait to be bound.
    pub(crate) fn pending(v: &mut Value) {
        v.set("status", apimachinery::json!({"phase": "Pending"}));
    }

    /// A claim waits to be bound; what it is made of is said in both fields that there are for it (KEP-1495).
    pub(crate) fn claim_create(v: &mut Value) {
        pending(v);
        data_sources(v, &Value::Null);
    }

    /// See `claim_create`.
    pub(crate) fn claim_update(new: &mut Value, old: &Value) {
        data_sources(new, &old["spec"]);
    }

    fn data_sources(v: &mut Value, old: &Value) {
        let Some(spec) = v.get_mut("spec") else { return };
        let source = &spec["dataSource"];
        let known = matches!(
            (source["apiGroup"].text(), source["kind"].text()),
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
        );
        let used = old.has("dataSource") || old.has("dataSourceRef");
        if !known && !used && !spec.has("dataSourceRef") {
            spec.remove("dataSource");
        }
        // What lies in other namespaces is off in this version.
        if !spec["dataSourceRef"]["namespace"].text().is_empty() && !used {
            spec.remove("dataSourceRef");
        }
        let (one, other) = (spec["dataSource"].clone(), spec["dataSourceRef"].clone());
        if !one.is_null() && other.is_null() {
            spec.set("dataSourceRef", one);
        } else if one.is_null() && !other.is_null() && other["namespace"].text().is_empty() {
            let mut one = other;
            one.remove("namespace");
            spec.set("dataSource", one);
        }
    }

    /// A definition knows from the start which names and versions it will serve.
    pub(crate) fn definition_create(v: &mut Value) {
        let stored =
            v["spec"]["versions"].items().iter().find(|x| x["storage"].as_bool() == Some(true));
        let stored: Vec<Value> = stored.map(|x| x["name"].clone()).into_iter().collect();
        if stored.is_empty() {
            return;
        }
        v.set("status", Value::object());
        v.set_at(&["status", "storedVersions"], stored);
    }

    /// Objects may be stored in every version that ever was the one to store.
    pub(crate) fn definition_update(new: &mut Value, _: &Value) {
        let versions = new["spec"]["versions"].items().iter();
        let stored = versions.filter(|x| x["storage"].as_bool() == Some(true)).map(|x| &x["name"]);
        let mut all = new["status"]["storedVersions"].items().to_vec();
        let missing: Vec<Value> = stored.filter(|name| !all.contains(name)).cloned().collect();
        if !missing.is_empty() {
            all.extend(missing);
            new.set_at(&["status", "storedVersions"], all);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_name_the_pods_own_values() {
        let term = apimachinery::json!({"topologyKey": "z", "labelSelector": {"matchLabels": {"a": "b"}},
            "matchLabelKeys": ["v", "absent"], "mismatchLabelKeys": ["w"]});
        let all = apimachinery::json!({"topologyKey": "z", "matchLabelKeys": ["v"]});
        let mut pod = apimachinery::json!({"metadata": {"labels": {"v": "1", "w": "2"}}, "spec": {
            "topologySpreadConstraints": [term.clone(), all.clone()],
            "affinity": {"podAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": term}]}}}});
        kinds::pod_create(&mut pod);
        let wanted = apimachinery::json!([{"key": "v", "operator": "In", "values": ["1"]},
            {"key": "w", "operator": "NotIn", "values": ["2"]}]);
        let spread = pod["spec"]["topologySpreadConstraints"].items();
        assert_eq!(spread[0]["labelSelector"]["matchExpressions"], wanted);
        assert_eq!(spread[1], all, "without a selector nothing is selected");
        let affinity = &pod["spec"]["affinity"]["podAffinity"];
        let term = &affinity["preferredDuringSchedulingIgnoredDuringExecution"].items()[0];
        assert_eq!(term["podAffinityTerm"]["labelSelector"]["matchExpressions"], wanted);
    }

    #[test]
    fn what_was_said_of_devices_goes_with_them() {
        let claim = |results: Value, devices: Value| {
            let mut claim = Value::object();
            claim.set_at(&["status", "allocation", "devices", "results"], results);
            claim.set_at(&["status", "devices"], devices);
            claim
        };
        let both =
            apimachinery::json!([{"driver": "d", "device": "a"}, {"driver": "d", "device": "b"}]);
        let old = claim(both.clone(), both.clone());
        let one = apimachinery::json!([{"driver": "d", "device": "b"}]);
        let mut less = claim(one.clone(), both.clone());
        forget_given_back(&mut less, &old);
        assert_eq!(less["status"]["devices"], one);
        let mut none = apimachinery::json!({"status": {}});
        none.set_at(&["status", "devices"], both);
        forget_given_back(&mut none, &old);
        assert!(none["status"]["devices"].is_null());
    }

    #[test]
    fn oversized_label_value_is_not_copied_into_selectors() {
        let term = apimachinery::json!({"labelSelector": {}, "matchLabelKeys": ["v", "v"]});
        let mut pod = apimachinery::json!({"spec": {"topologySpreadConstraints": [term.clone()]}});
        pod.set_at(&["metadata", "labels", "v"], "x".repeat(1000));

        kinds::pod_create(&mut pod);

        assert_eq!(pod["spec"]["topologySpreadConstraints"].items()[0], term);
    }
}
