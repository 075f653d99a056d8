//! The DefaultStorageClass, DefaultIngressClass, RuntimeClass, StorageObjectInUseProtection and
//! PersistentVolumeClaimResize admission plugins.

use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::quantity::Quantity;
use apimachinery::value::Value;

use crate::admission::AdmissionAttributes;

fn list_cached(attrs: &AdmissionAttributes<'_>, group: &str, plural: &str) -> Vec<Arc<Value>> {
    let cache = attrs.api.resource_cache(&attrs.api.resource(group, "v1", plural));
    cache.list("", "").into_iter().map(|(_, entry)| entry.parsed()).collect()
}

/// Returns the name of the class annotated as the default. If there are several, the newest wins,
/// then the first by name.
fn find_default_class(classes: &[Arc<Value>], annotations: &[&str]) -> Option<String> {
    let candidates = classes.iter().filter(|class| {
        annotations.iter().any(|m| apimachinery::meta::annotation(class, m) == Some("true"))
    });

    let newest = candidates.max_by(|a, b| {
        let created = |v| apimachinery::meta::creation_timestamp(v).unwrap_or("").to_owned();
        created(a)
            .cmp(&created(b))
            .then_with(|| apimachinery::meta::name(b).cmp(apimachinery::meta::name(a)))
    });
    newest.map(|class| apimachinery::meta::name(class).to_owned())
}

/// The DefaultStorageClass and DefaultIngressClass plugins: set the default class on a new
/// PersistentVolumeClaim or Ingress that names none.
pub(crate) fn set_default_class(attrs: &mut AdmissionAttributes<'_>) {
    if attrs.is_create_of("", "persistentvolumeclaims") {
        let has_class = attrs.object.at(&["spec", "storageClassName"]).is_some()
            || apimachinery::meta::annotation(
                attrs.object,
                "volume.beta.kubernetes.io/storage-class",
            )
            .is_some();

        let annotations = [
            "storageclass.kubernetes.io/is-default-class",
            "storageclass.beta.kubernetes.io/is-default-class",
        ];

        if !has_class
            && let Some(class) = find_default_class(
                &list_cached(attrs, "storage.k8s.io", "storageclasses"),
                &annotations,
            )
        {
            attrs.object.set_at(&["spec", "storageClassName"], class);
        }
    }

    if attrs.is_create_of("networking.k8s.io", "ingresses") {
        let has_class = attrs.object.at(&["spec", "ingressClassName"]).is_some()
            || apimachinery::meta::annotation(attrs.object, "kubernetes.io/ingress.class")
                .is_some();
        let annotations = ["ingressclass.kubernetes.io/is-default-class"];

        if !has_class
            && let Some(class) = find_default_class(
                &list_cached(attrs, "networking.k8s.io", "ingressclasses"),
                &annotations,
            )
        {
            attrs.object.set_at(&["spec", "ingressClassName"], class);
        }
    }
}

/// The StorageObjectInUseProtection plugin: adds the protection finalizer to new claims, volumes
/// and VolumeAttributesClasses.
pub(crate) fn add_protection_finalizer(attrs: &mut AdmissionAttributes<'_>) {
    for (group, plural, finalizer) in [
        ("", "persistentvolumeclaims", "kubernetes.io/pvc-protection"),
        ("", "persistentvolumes", "kubernetes.io/pv-protection"),
        ("storage.k8s.io", "volumeattributesclasses", "kubernetes.io/vac-protection"),
    ] {
        if attrs.is_create_of(group, plural)
            && !apimachinery::meta::finalizers(attrs.object).any(|f| f == finalizer)
        {
            super::pods::append_at(
                attrs.object,
                &["metadata", "finalizers"],
                Value::from(finalizer),
            );
        }
    }
}

const OVERHEAD_MISMATCH: &str =
    "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";

fn runtime_class(attrs: &AdmissionAttributes<'_>) -> Result<Option<Arc<Value>>, ApiError> {
    let Some(name) = attrs.object.str_at(&["spec", "runtimeClassName"]) else { return Ok(None) };
    let found = attrs
        .api
        .resource_cache(&attrs.api.resource("node.k8s.io", "v1", "runtimeclasses"))
        .get(name);

    match found {
        Some(entry) => Ok(Some(entry.parsed())),
        None => Err(attrs.forbidden(format!("pod rejected: RuntimeClass {name:?} not found"))),
    }
}

/// The mutating half of the RuntimeClass plugin: adds the class's overhead, node selector and
/// tolerations to a new pod.
pub(crate) fn apply_runtime_class(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !attrs.is_create_of("", "pods") {
        return Ok(());
    }

    let Some(class) = runtime_class(attrs)? else { return Ok(()) };
    if let Some(overhead) = class.at(&["overhead", "podFixed"]) {
        if attrs.object.at(&["spec", "overhead"]).is_some_and(|from_pod| from_pod != overhead) {
            return Err(attrs.forbidden(OVERHEAD_MISMATCH));
        }
        attrs.object.set_at(&["spec", "overhead"], overhead.clone());
    }

    for (key, value) in class["scheduling"]["nodeSelector"].members() {
        let path = ["spec", "nodeSelector", key];
        if let Some(from_pod) =
            attrs.object.str_at(&path).filter(|from_pod| *from_pod != value.text())
        {
            return Err(attrs.forbidden(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; pod.spec.nodeSelector[{key}] = {from_pod}",
                value.text()
            )));
        }

        attrs.object.set_at(&path, value.clone());
    }

    let from_class = class["scheduling"]["tolerations"].items();
    if !from_class.is_empty() {
        let from_pod = attrs.object["spec"]["tolerations"].items();
        let merged = merge_tolerations(from_pod.iter().chain(from_class).cloned().collect());
        attrs.object.set_at(&["spec", "tolerations"], Value::Array(merged));
    }

    Ok(())
}

/// Drops each toleration that another one covers.
fn merge_tolerations(tolerations: Vec<Value>) -> Vec<Value> {
    let mut merged: Vec<Value> = Vec::with_capacity(tolerations.len());
    for (i, toleration) in tolerations.iter().enumerate() {
        let covered = merged.iter().any(|m| covers(m, toleration))
            || tolerations[i + 1..].iter().any(|m| m != toleration && covers(m, toleration));
        if !covered {
            merged.push(toleration.clone());
        }
    }

    merged
}

/// Returns whether `wide` tolerates every taint that `narrow` does, for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let exists = wide["operator"].text() == "Exists";
    let differ = |field: &str| wide[field].text() != narrow[field].text();
    let seconds = |t: &Value| t["tolerationSeconds"].as_int();

    if wide == narrow {
        return true;
    }

    if differ("key") && !(exists && wide["key"].text().is_empty())
        || differ("effect") && !wide["effect"].text().is_empty()
    {
        return false;
    }

    if wide["effect"].text() == "NoExecute"
        && let Some(max_seconds) = seconds(wide)
        && seconds(narrow).is_none_or(|s| s > max_seconds)
    {
        return false;
    }

    exists || (!differ("operator") && !differ("value"))
}

/// The validating half of the RuntimeClass plugin: a pod's overhead must equal that of its class.
pub(crate) fn validate_runtime_class(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    if !attrs.is_create_of("", "pods") {
        return Ok(());
    }

    let class = runtime_class(attrs)?;
    let defined = class.as_ref().and_then(|c| c.at(&["overhead", "podFixed"]));
    let from_pod = attrs.object.at(&["spec", "overhead"]).filter(|o| !o.is_null());

    match (defined, from_pod) {
        (Some(defined), from_pod) if from_pod != Some(defined) => {
            Err(attrs.forbidden(OVERHEAD_MISMATCH))
        }
        (None, Some(_)) => Err(attrs.forbidden(
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead",
        )),
        _ => Ok(()),
    }
}

/// The PersistentVolumeClaimResize plugin: only a bound claim whose class allows expansion may
/// grow.
pub(crate) fn validate_claim_resize(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let Some(old) = attrs.old.filter(|_| attrs.is_resource("", "persistentvolumeclaims")) else {
        return Ok(());
    };

    let size = |claim: &Value| {
        let text = claim.str_at(&["spec", "resources", "requests", "storage"])?.to_owned();
        Quantity::parse(&text).ok()
    };

    if size(attrs.object) <= size(old) {
        return Ok(());
    }
    if old.str_at(&["status", "phase"]) != Some("Bound") {
        return Err(attrs.forbidden("Only bound persistent volume claims can be expanded"));
    }

    let class =
        |claim: &Value| claim.str_at(&["spec", "storageClassName"]).unwrap_or("").to_owned();
    let name = class(old);

    let found = attrs
        .api
        .resource_cache(&attrs.api.resource("storage.k8s.io", "v1", "storageclasses"))
        .get(&name);

    let expands = found.is_some_and(|c| c.parse().bool_at(&["allowVolumeExpansion"]) == Some(true));
    if !name.is_empty() && name == class(attrs.object) && expands {
        return Ok(());
    }

    Err(attrs.forbidden(
        "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support \
         resize",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Value {
        apimachinery::codec::json::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn default_class_is_newest_then_first_by_name() {
        let class = |name: &str, created: &str, mark: &str| {
            Arc::new(parse(&format!(
                r#"{{"metadata":{{"name":"{name}","creationTimestamp":"{created}","annotations":{{"d":"{mark}"}}}}}}"#
            )))
        };

        let classes = [
            class("old", "2025-01-01T00:00:00Z", "true"),
            class("b", "2025-01-02T00:00:00Z", "true"),
            class("a", "2025-01-02T00:00:00Z", "true"),
            class("c", "2025-01-03T00:00:00Z", "false"),
        ];
        assert_eq!(find_default_class(&classes, &["d"]).as_deref(), Some("a"));
        assert_eq!(find_default_class(&classes, &["e"]), None);
    }

    #[test]
    fn merge_tolerations_drops_covered_entries() {
        let narrow = parse(r#"{"key":"k","operator":"Equal","value":"v","effect":"NoSchedule"}"#);
        let wide = parse(r#"{"key":"k","operator":"Exists"}"#);
        let other = parse(r#"{"key":"x","operator":"Exists"}"#);
        let merged =
            merge_tolerations(vec![narrow.clone(), other.clone(), wide.clone(), other.clone()]);

        assert_eq!(merged, [other, wide]);
        assert_eq!(merge_tolerations(vec![narrow.clone()]), [narrow]);
    }
}
