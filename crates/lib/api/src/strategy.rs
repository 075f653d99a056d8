//! Create and update strategies: server-owned metadata, the separation of spec and status, and
//! `metadata.generation`.
//!
//! Upstream: `BeforeCreate` and `BeforeUpdate` in `k8s.io/apiserver/pkg/registry/rest`, and
//! `pkg/registry/*/strategy.go`.

use std::collections::{BTreeMap, HashSet, VecDeque};

use crate::resource::{Generation, Resource};
use apimachinery::meta;
use apimachinery::quantity::Quantity;
use apimachinery::schema::Shape;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::{Map, Value};

pub(crate) mod service;

/// The server-generated inputs for a new object.
#[derive(Clone, Copy, Debug)]
pub struct CreateContext<'a> {
    /// A fresh UUID.
    pub uid: &'a str,
    /// The creation time.
    pub now: Timestamp,
    /// The namespace of the request. Empty for cluster-scoped kinds.
    pub namespace: &'a str,
    /// Five random bytes for `generateName`.
    pub random: [u8; 5],
}

/// Prepares an object for creation: generates the name, sets server-owned metadata and the
/// generation, and resets status. Like the other `prepare_for_*` functions, it leaves the object
/// defaulted.
///
/// Returns warnings about deprecated input that it converted.
pub fn prepare_for_create(
    object: &mut Value,
    resource: &Resource,
    ctx: CreateContext<'_>,
) -> Vec<String> {
    let needs_generated_name =
        meta::name(object).is_empty() && !meta::generate_name(object).is_empty();
    if needs_generated_name {
        let name = apimachinery::names::generate(meta::generate_name(object), ctx.random);
        meta::set_field(object, "name", name);
    }

    for field in ["selfLink", "deletionTimestamp", "deletionGracePeriodSeconds", "resourceVersion"]
    {
        meta::set_field(object, field, Value::Null);
    }

    if resource.namespaced && meta::namespace(object).is_empty() {
        meta::set_field(object, "namespace", ctx.namespace);
    }

    meta::set_field(object, "uid", ctx.uid);
    meta::set_field(object, "creationTimestamp", time::format(ctx.now));

    if !matches!(resource.generation, Generation::None | Generation::SpecFromZero) {
        meta::set_field(object, "generation", 1_i64);
    }
    if resource.has_status_subresource && resource.resets_status_on_create {
        object.remove("status");
    }
    if let Some(f) = resource.on_create {
        f(object);
    }

    let is_pod = !resource.custom && resource.kind == "Pod";
    let warnings =
        if is_pod { crate::apparmor::copy_annotations_to_fields(object) } else { Vec::new() };

    crate::defaults::finalize_for_storage(object, resource);
    warnings
}

/// Removes the labels that defaulting copied from the template of a Job that was submitted without
/// any, so that `prepare_for_create` copies them again together with the generated labels.
///
/// Upstream's defaulting has the same effect, because the Job and its template share one map.
pub fn reset_defaulted_job_labels(object: &mut Value, resource: &Resource) {
    let is_job = !resource.custom && resource.kind == "Job";
    if is_job && object["metadata"]["labels"] == object["spec"]["template"]["metadata"]["labels"] {
        object.remove_at(&["metadata", "labels"]);
    }
}

/// Returns `old` with each spec quantity that differs from `new` only in notation (`1Ki` and
/// `1024`) rewritten as in `new`, or `None` if there is none.
///
/// Such differences must not bump the generation or violate immutability.
pub fn align_quantity_notation(new: &Value, old: &Value, resource: &Resource) -> Option<Value> {
    let spec = align_quantities(&new["spec"], &old["spec"], &resource.schema.field("spec")?.shape)?;
    let mut old = old.clone();
    old.set("spec", spec);
    Some(old)
}

fn align_quantities(new: &Value, old: &Value, shape: &Shape) -> Option<Value> {
    if new.as_raw_json().is_some() || new == old {
        return None;
    }

    if let Shape::Quantity = shape {
        let is_same = Quantity::parse(new.text()).ok()? == Quantity::parse(old.text()).ok()?;
        return is_same.then(|| new.clone());
    }

    let align_child = |key: &str, new: &Value, old: &Value| match shape {
        Shape::Object(ty) => align_quantities(new, old, &ty.field(key)?.shape),
        Shape::List(item) | Shape::Map(item) => align_quantities(new, old, &item.shape),
        _ => None,
    };

    let mut out = None;
    for (index, (item, old_item)) in new.items().iter().zip(old.items()).enumerate() {
        if let Some(item) = align_child("", item, old_item) {
            out.get_or_insert_with(|| old.clone()).items_mut()[index] = item;
        }
    }

    for (key, member) in new.members() {
        if let Some(member) = align_child(key, member, &old[key]) {
            out.get_or_insert_with(|| old.clone()).set(key, member);
        }
    }

    out
}

/// Prepares an update of the main resource: restores server-owned metadata and status from `old`,
/// and bumps the generation if needed.
pub fn prepare_for_update(new: &mut Value, old: &Value, resource: &Resource) {
    restore_system_metadata(new, old, resource);
    if resource.has_status_subresource {
        restore_field(new, old, "status");
    }
    if let Some(f) = resource.on_update {
        f(new, old);
    }

    crate::defaults::finalize_for_storage(new, resource);
    if should_bump_generation(new, old, resource) {
        meta::set_field(new, "generation", meta::generation(old) + 1);
    }
}

/// Prepares a status update: restores everything from `old` except status and the metadata that
/// status updates may change.
pub fn prepare_for_status_update(new: &mut Value, old: &Value, resource: &Resource) {
    restore_system_metadata(new, old, resource);
    let names: Vec<String> = new
        .members()
        .chain(old.members())
        .map(|(k, _)| k.to_owned())
        .filter(|k| k != "metadata" && k != "status")
        .collect();

    for name in names {
        restore_field(new, old, &name);
    }

    if resource.custom || resource.group == "flowcontrol.apiserver.k8s.io" {
        let managed = new["metadata"]["managedFields"].clone();
        restore_field(new, old, "metadata");
        meta::set_field(new, "managedFields", managed);
        crate::defaults::finalize_for_storage(new, resource);
        return;
    }

    let restored: &[&str] = match resource.plural.as_ref() {
        "pods" => &["ownerReferences", "deletionTimestamp", "deletionGracePeriodSeconds"],
        "deployments" => &["labels"],
        _ if resource.status_resets_metadata() => {
            &["annotations", "finalizers", "labels", "ownerReferences"]
        }
        _ => &[],
    };

    for field in restored {
        restore_field(meta::metadata_mut(new), &old["metadata"], field);
    }

    match resource.plural.as_ref() {
        "resourceclaims" => drop_deallocated_device_statuses(new, old),
        "pods" => preserve_omitted_pod_status(new, old),
        "daemonsets" => kinds::prepare_daemon_set_update(new, old),
        _ => {}
    }

    crate::defaults::finalize_for_storage(new, resource);
}

/// Keeps a pod's QoS class and observed generations if an update omits them, as older clients do.
fn preserve_omitted_pod_status(pod: &mut Value, old: &Value) {
    let old_status = &old["status"];
    for field in ["qosClass", "observedGeneration"] {
        if pod["status"][field].is_empty() && old_status.has(field) {
            pod.set_at(&["status", field], old_status[field].clone());
        }
    }

    // Conditions of the same type are paired in order.
    let mut old_generations: BTreeMap<&str, VecDeque<Option<i64>>> = BTreeMap::new();
    for condition in old_status["conditions"].items() {
        let generations = old_generations.entry(condition["type"].text()).or_default();
        generations.push_back(condition["observedGeneration"].as_int());
    }

    for condition in pod.at_mut(&["status", "conditions"]).into_iter().flat_map(Value::items_mut) {
        let generations = old_generations.get_mut(condition["type"].text());
        if let Some(generation) = generations.and_then(VecDeque::pop_front).flatten() {
            condition.default_to("observedGeneration", generation);
        }
    }
}

/// Restores a CSR's Approved and Denied conditions, which a signer's status update cannot change.
/// Validation rejects an update that adds or removes one.
pub fn preserve_csr_approval(csr: &mut Value, old: &Value) {
    for condition_type in ["Approved", "Denied"] {
        let Some(stored) = meta::condition(old, condition_type) else { continue };
        let mut conditions =
            csr.at_mut(&["status", "conditions"]).into_iter().flat_map(Value::items_mut);
        if let Some(condition) = conditions.find(|c| c["type"].text() == condition_type) {
            *condition = stored.clone();
        }
    }
}

/// Drops the device statuses of deallocated devices, so that the component that deallocates need
/// not do it.
fn drop_deallocated_device_statuses(claim: &mut Value, old: &Value) {
    let allocated_ids = |claim: &Value| -> HashSet<[String; 4]> {
        let results = claim["status"]["allocation"]["devices"]["results"].items();
        results.iter().map(device_id).collect()
    };

    let old_ids = allocated_ids(old);
    let new_ids = allocated_ids(claim);
    let Some(status) = claim.get_mut("status").filter(|_| old_ids != new_ids) else { return };
    let statuses = status["devices"].items().iter();

    let statuses = statuses.filter(|device| {
        let id = device_id(device);
        !old_ids.contains(&id) || new_ids.contains(&id)
    });

    let statuses: Vec<Value> = statuses.cloned().collect();
    match statuses.is_empty() {
        true => drop(status.remove("devices")),
        false => status.set("devices", Value::from(statuses)),
    }
}

fn device_id(obj: &Value) -> [String; 4] {
    ["driver", "pool", "device", "shareID"].map(|key| obj[key].text().to_owned())
}

/// Copies one top-level field from `old`, or removes it if `old` lacks it.
fn restore_field(new: &mut Value, old: &Value, name: &str) {
    match old.get(name) {
        Some(obj) => new.set(name, obj.clone()),
        None => {
            new.remove(name);
        }
    }
}

/// Restores the server-owned metadata fields from `old`.
pub fn restore_system_metadata(new: &mut Value, old: &Value, resource: &Resource) {
    if resource.namespaced && meta::namespace(new).is_empty() {
        meta::set_field(new, "namespace", meta::namespace(old));
    }

    meta::set_field(new, "selfLink", Value::Null);
    for field in ["uid", "deletionGracePeriodSeconds", "name"] {
        if !new["metadata"].has(field) && old["metadata"].has(field) {
            // Use `set_at`, because a grace period of 0 must not be dropped as empty.
            new.set_at(&["metadata", field], old["metadata"][field].clone());
        }
    }

    for field in ["generation", "creationTimestamp", "deletionTimestamp"] {
        if field == "generation" || old["metadata"].has(field) {
            meta::set_field(new, field, old["metadata"][field].clone());
        }
    }
}

fn should_bump_generation(new: &Value, old: &Value, resource: &Resource) -> bool {
    let annotations = |obj: &Value| obj["metadata"]["annotations"].clone();
    match resource.generation {
        Generation::None | Generation::Constant => false,
        Generation::Spec | Generation::SpecFromZero => desired_state_differs(new, old, resource),
        Generation::SpecAndLabels => {
            desired_state_differs(new, old, resource)
                || new["metadata"]["labels"] != old["metadata"]["labels"]
        }
        Generation::SpecAndAnnotations => {
            desired_state_differs(new, old, resource) || annotations(new) != annotations(old)
        }
    }
}

/// Returns whether anything other than metadata and status differs.
fn desired_state_differs(new: &Value, old: &Value, resource: &Resource) -> bool {
    let empty = Map::new();
    let new_fields = new.as_object().unwrap_or(&empty);
    let old_fields = old.as_object().unwrap_or(&empty);

    let is_desired_state = |k: &str| {
        !(matches!(k, "metadata" | "apiVersion" | "kind")
            || (k == "status" && (resource.has_status_subresource || !resource.custom)))
    };

    let same = |k: &str| new_fields.get(k) == old_fields.get(k);
    !new_fields.keys().chain(old_fields.keys()).filter(|k| is_desired_state(k)).all(same)
}

/// Kind-specific `PrepareForCreate` and `PrepareForUpdate` hooks.
pub(crate) mod kinds {
    use super::*;
    use apimachinery::meta::TEMPLATE_GENERATION_ANNOTATION;

    /// Activates a new Namespace and adds the `kubernetes` finalizer, which delays deletion until
    /// it is empty.
    pub(crate) fn prepare_namespace_create(obj: &mut Value) {
        obj.set("status", apimachinery::json!({"phase": "Active"}));
        let name = meta::name(obj).to_owned();
        obj.set_at(&["metadata", "labels", "kubernetes.io/metadata.name"], name);

        let finalizers = obj["spec"]["finalizers"].items();
        if !finalizers.iter().any(|f| f.text() == "kubernetes") {
            let mut finalizers = finalizers.to_vec();
            finalizers.push(Value::from("kubernetes"));
            obj.set_at(&["spec", "finalizers"], finalizers);
        }
    }

    /// Keeps a Namespace's spec, which changes only through the `finalize` subresource.
    pub(crate) fn prepare_namespace_update(new: &mut Value, old: &Value) {
        restore_field(new, old, "spec");
    }

    /// Merges `matchLabelKeys` and `mismatchLabelKeys` into the pod's selectors, using its own
    /// label values (KEP-3243, KEP-3633).
    fn merge_match_label_keys(obj: &mut Value) {
        const MAX_LABEL_VALUE_BYTES: usize = 63;

        let labels = obj["metadata"]["labels"].clone();

        // Validation rejects a longer value later. Until then it must not be copied for every key.
        let label =
            |key: &str| labels.get(key).filter(|value| value.text().len() <= MAX_LABEL_VALUE_BYTES);
        let merge = |term: &mut Value| {
            for (keys, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
                let pairs = term[keys].items().iter().map(Value::text);
                let pairs = pairs.filter_map(|key| Some((key.to_owned(), label(key)?.clone())));
                let extra = pairs.map(|(key, value)| {
                    apimachinery::json!({"key": key, "operator": operator, "values": [value]})
                });
                let extra: Vec<Value> = extra.collect();

                if extra.is_empty() || term["labelSelector"].is_null() {
                    continue;
                }

                let expressions = term["labelSelector"]["matchExpressions"].items().iter().cloned();
                let expressions: Vec<Value> = expressions.chain(extra).collect();
                term.set_at(&["labelSelector", "matchExpressions"], expressions);
            }
        };
        let for_each_item = |obj: &mut Value, path: &[&str], change: &dyn Fn(&mut Value)| {
            obj.at_mut(path).into_iter().flat_map(Value::items_mut).for_each(change);
        };
        for_each_item(obj, &["spec", "topologySpreadConstraints"], &merge);
        for kind in ["podAffinity", "podAntiAffinity"] {
            let path = |term_list| ["spec", "affinity", kind, term_list];
            for_each_item(obj, &path("requiredDuringSchedulingIgnoredDuringExecution"), &merge);
            for_each_item(obj, &path("preferredDuringSchedulingIgnoredDuringExecution"), &|term| {
                term.get_mut("podAffinityTerm").into_iter().for_each(&merge);
            });
        }
    }

    /// Sets a new pod's phase to Pending, its QoS class, and the SchedulingGated condition if it
    /// has gates.
    pub(crate) fn prepare_pod_create(obj: &mut Value) {
        if ["affinity", "topologySpreadConstraints"].iter().any(|key| obj["spec"].has(key)) {
            merge_match_label_keys(obj);
        }

        let class = component_helpers::qos::qos_class(&obj["spec"]);
        obj.set("status", apimachinery::json!({"phase": "Pending", "qosClass": class}));

        if !obj["spec"]["schedulingGates"].is_empty() {
            obj.set_at(
                &["status", "conditions"],
                apimachinery::json!([{"type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                    "message": "Scheduling is blocked due to non-empty scheduling gates",
                    "lastTransitionTime": (obj["metadata"]["creationTimestamp"].clone())}]),
            );
        }
    }

    /// Reduces a ServiceAccount's secret references to their names.
    pub(crate) fn prepare_service_account_create(obj: &mut Value) {
        for secret in obj.get_mut("secrets").map(Value::items_mut).unwrap_or_default() {
            *secret = apimachinery::json!({"name": secret["name"].clone()});
        }
    }

    /// Applies `prepare_service_account_create` on update.
    pub(crate) fn prepare_service_account_update(new: &mut Value, _: &Value) {
        prepare_service_account_create(new);
    }

    /// Generates a Job's selector and template labels, unless `manualSelector` is set.
    pub(crate) fn prepare_job_create(obj: &mut Value) {
        if obj["spec"]["manualSelector"].as_bool() == Some(true) {
            return;
        }

        let uid = meta::uid(obj).to_owned();
        let name = meta::name(obj).to_owned();
        for (key, value) in [
            ("controller-uid", &uid),
            ("batch.kubernetes.io/controller-uid", &uid),
            ("job-name", &name),
            ("batch.kubernetes.io/job-name", &name),
        ] {
            let path = ["spec", "template", "metadata", "labels", key];
            if obj.at(&path).is_none() {
                obj.set_at(&path, value);
            }
        }

        let path = ["spec", "selector", "matchLabels", "batch.kubernetes.io/controller-uid"];
        if obj.at(&path).is_none() {
            obj.set_at(&path, uid);
        }

        if obj["metadata"]["labels"].is_empty() {
            let labels = obj["spec"]["template"]["metadata"]["labels"].clone();
            obj.set_at(&["metadata", "labels"], labels);
        }
    }

    /// Starts a DaemonSet's template generation at 1, unless the client set a higher one.
    pub(crate) fn prepare_daemon_set_create(obj: &mut Value) {
        let submitted = meta::annotation(obj, TEMPLATE_GENERATION_ANNOTATION);
        let generation = submitted.and_then(|text| text.parse::<i64>().ok()).unwrap_or(0).max(1);
        obj.set_at(
            &["metadata", "annotations", TEMPLATE_GENERATION_ANNOTATION],
            generation.to_string(),
        );
    }

    /// Names a LimitRange that has no name with a UUID.
    pub(crate) fn prepare_limit_range_create(obj: &mut Value) {
        if meta::name(obj).is_empty() {
            let uid = meta::uid(obj).to_owned();
            meta::set_field(obj, "name", uid);
        }
    }

    /// Marks a new local APIService as available.
    pub(crate) fn prepare_api_service_create(obj: &mut Value) {
        if obj["spec"].has("service") {
            return;
        }

        let mut condition = apimachinery::json!({"type": "Available", "status": "True",
            "reason": "Local", "message": "Local APIServices are always available"});
        condition.set("lastTransitionTime", obj["metadata"]["creationTimestamp"].clone());
        meta::set_condition(obj, condition);
    }

    /// Increments a DaemonSet's template generation if the template changed.
    pub(crate) fn prepare_daemon_set_update(new: &mut Value, old: &Value) {
        let template_generation = meta::annotation(old, TEMPLATE_GENERATION_ANNOTATION)
            .and_then(|n| n.parse::<i64>().ok());
        let changed = new["spec"]["template"] != old["spec"]["template"];
        let template_generation =
            template_generation.unwrap_or(0).saturating_add(i64::from(changed));
        new.set_at(
            &["metadata", "annotations", TEMPLATE_GENERATION_ANNOTATION],
            template_generation.to_string(),
        );
    }

    /// Keeps a CSR's spec, which is immutable.
    pub(crate) fn prepare_csr_update(new: &mut Value, old: &Value) {
        restore_field(new, old, "spec");
    }

    /// Sets the phase of a new PV or PVC to Pending.
    pub(crate) fn set_phase_pending(obj: &mut Value) {
        obj.set("status", apimachinery::json!({"phase": "Pending"}));
    }

    /// Sets a new PVC to Pending and keeps `dataSource` and `dataSourceRef` in sync (KEP-1495).
    pub(crate) fn prepare_pvc_create(obj: &mut Value) {
        set_phase_pending(obj);
        normalize_data_sources(obj, &Value::Null);
    }

    /// Keeps a PVC's `dataSource` and `dataSourceRef` in sync on update.
    pub(crate) fn prepare_pvc_update(new: &mut Value, old: &Value) {
        normalize_data_sources(new, &old["spec"]);
    }

    fn normalize_data_sources(obj: &mut Value, old: &Value) {
        let Some(spec) = obj.get_mut("spec") else { return };
        let source = &spec["dataSource"];
        let is_supported_source = matches!(
            (source["apiGroup"].text(), source["kind"].text()),
            ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
        );

        let was_in_use = old.has("dataSource") || old.has("dataSourceRef");
        if !is_supported_source && !was_in_use && !spec.has("dataSourceRef") {
            spec.remove("dataSource");
        }

        // Cross-namespace data sources are disabled in this version.
        if !spec["dataSourceRef"]["namespace"].text().is_empty() && !was_in_use {
            spec.remove("dataSourceRef");
        }

        let data_source = spec["dataSource"].clone();
        let data_source_ref = spec["dataSourceRef"].clone();
        if !data_source.is_null() && data_source_ref.is_null() {
            spec.set("dataSourceRef", data_source);
        } else if data_source.is_null()
            && !data_source_ref.is_null()
            && data_source_ref["namespace"].text().is_empty()
        {
            let mut data_source = data_source_ref;
            data_source.remove("namespace");
            spec.set("dataSource", data_source);
        }
    }

    /// Initializes a CRD's `status.storedVersions` with its storage version.
    pub(crate) fn prepare_crd_create(obj: &mut Value) {
        let stored =
            obj["spec"]["versions"].items().iter().find(|x| x["storage"].as_bool() == Some(true));
        let stored: Vec<Value> = stored.map(|x| x["name"].clone()).into_iter().collect();

        if stored.is_empty() {
            return;
        }

        obj.set("status", Value::object());
        obj.set_at(&["status", "storedVersions"], stored);
    }

    /// Adds the current storage version to `status.storedVersions`, which lists every version ever
    /// used for storage.
    pub(crate) fn prepare_crd_update(new: &mut Value, _: &Value) {
        let versions = new["spec"]["versions"].items().iter();
        let stored = versions.filter(|x| x["storage"].as_bool() == Some(true)).map(|x| &x["name"]);
        let mut stored_versions = new["status"]["storedVersions"].items().to_vec();
        let missing: Vec<Value> =
            stored.take(1).filter(|name| !stored_versions.contains(name)).cloned().collect();

        if !missing.is_empty() {
            stored_versions.extend(missing);
            new.set_at(&["status", "storedVersions"], stored_versions);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn match_label_keys_are_merged_into_selectors() {
        let term = apimachinery::json!({"topologyKey": "z", "labelSelector": {"matchLabels": {"a": "b"}},
            "matchLabelKeys": ["v", "absent"], "mismatchLabelKeys": ["w"]});
        let all = apimachinery::json!({"topologyKey": "z", "matchLabelKeys": ["v"]});

        let mut pod = apimachinery::json!({"metadata": {"labels": {"v": "1", "w": "2"}}, "spec": {
            "topologySpreadConstraints": [term.clone(), all.clone()],
            "affinity": {"podAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": term}]}}}});
        kinds::prepare_pod_create(&mut pod);

        let expected = apimachinery::json!([{"key": "v", "operator": "In", "values": ["1"]},
            {"key": "w", "operator": "NotIn", "values": ["2"]}]);
        let spread = pod["spec"]["topologySpreadConstraints"].items();
        assert_eq!(spread[0]["labelSelector"]["matchExpressions"], expected);
        assert_eq!(spread[1], all, "a constraint without a labelSelector is unchanged");

        let affinity = &pod["spec"]["affinity"]["podAffinity"];
        let term = &affinity["preferredDuringSchedulingIgnoredDuringExecution"].items()[0];
        assert_eq!(term["podAffinityTerm"]["labelSelector"]["matchExpressions"], expected);
    }

    #[test]
    fn deallocation_drops_device_status() {
        let claim = |results: Value, devices: Value| {
            let mut claim = Value::object();
            claim.set_at(&["status", "allocation", "devices", "results"], results);
            claim.set_at(&["status", "devices"], devices);
            claim
        };

        let both =
            apimachinery::json!([{"driver": "d", "device": "a"}, {"driver": "d", "device": "b"}]);
        let old = claim(both.clone(), both.clone());
        let data_source = apimachinery::json!([{"driver": "d", "device": "b"}]);
        let mut less = claim(data_source.clone(), both.clone());

        drop_deallocated_device_statuses(&mut less, &old);
        assert_eq!(less["status"]["devices"], data_source);

        let mut none = apimachinery::json!({"status": {}});
        none.set_at(&["status", "devices"], both);
        drop_deallocated_device_statuses(&mut none, &old);
        assert!(none["status"]["devices"].is_null());
    }

    #[test]
    fn oversized_label_value_is_not_copied_into_selectors() {
        let term = apimachinery::json!({"labelSelector": {}, "matchLabelKeys": ["v", "v"]});
        let mut pod = apimachinery::json!({"spec": {"topologySpreadConstraints": [term.clone()]}});
        pod.set_at(&["metadata", "labels", "v"], "x".repeat(1000));

        kinds::prepare_pod_create(&mut pod);

        assert_eq!(pod["spec"]["topologySpreadConstraints"].items()[0], term);
    }
}
