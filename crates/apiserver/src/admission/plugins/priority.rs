//! The Priority admission plugin: resolves a pod's PriorityClass, and protects the default and
//! system classes.
//!
//! Upstream: `plugin/pkg/admission/priority`.

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tonic::async_trait;

use super::{MutatingPlugin, ValidatingPlugin};
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct Priority;

#[async_trait]
impl MutatingPlugin for Priority {
    async fn admit(&self, attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.is_create_of("", "pods") && attrs.object["spec"].has("priorityClassName") {
            // The class may have just been created, so wait for the watch cache.
            attrs.storage.wait_until_fresh().await?;
        }

        resolve_priority(attrs)
    }
}

#[async_trait]
impl ValidatingPlugin for Priority {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.is_delete() {
            protect_system_priority_classes(attrs)
        } else {
            validate_single_default_priority(attrs)
        }
    }
}

/// Resolves a pod's PriorityClass to `spec.priority` and `spec.preemptionPolicy`.
fn resolve_priority(attrs: &mut AdmissionAttributes<'_>) -> Result<(), ApiError> {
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

    let cache = attrs.storage.cache.resource("priorityclasses");
    let class_name = attrs.object.str_at(&["spec", "priorityClassName"]).unwrap_or("").to_owned();
    let class = if class_name.is_empty() {
        let classes = cache.list("", "").into_iter().map(|(_, entry)| entry.parsed());
        classes
            .filter(|c| c.bool_at(&["globalDefault"]) == Some(true))
            .min_by_key(|c| c.int_at(&["value"]).unwrap_or(0))
    } else {
        let class = cache.get(&class_name).map(|entry| entry.parsed());
        let Some(class) = class.or_else(|| attrs.assumed("PriorityClass", "", &class_name)) else {
            return Err(
                attrs.forbidden(format!("no PriorityClass with name {class_name} was found"))
            );
        };

        Some(class)
    };

    let priority = class.as_ref().and_then(|c| c.int_at(&["value"])).unwrap_or(0);
    let policy = class
        .as_ref()
        .and_then(|c| c.str_at(&["preemptionPolicy"]))
        .unwrap_or("PreemptLowerPriority")
        .to_owned();

    if let Some(requested) = attrs.object.int_at(&["spec", "priority"]).filter(|g| *g != priority) {
        return Err(attrs.forbidden(format!(
            "the integer value of priority ({requested}) must not be provided in pod spec; priority admission controller \
             computed {priority} from the given PriorityClass name"
        )));
    }

    if let Some(class) = class.filter(|_| class_name.is_empty()) {
        let name = apimachinery::meta::name(&class).to_owned();
        attrs.object.set_at(&["spec", "priorityClassName"], name);
    }

    attrs.object.set_at(&["spec", "priority"], priority);
    match attrs.object.str_at(&["spec", "preemptionPolicy"]) {
        Some(requested) if requested != policy => Err(attrs.forbidden(format!(
            "the string value of PreemptionPolicy ({requested}) must not be provided in pod spec; priority admission \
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
fn protect_system_priority_classes(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let is_priority_class = attrs.is_resource("scheduling.k8s.io", "priorityclasses");
    if is_priority_class && apimachinery::meta::name(attrs.object).starts_with("system-") {
        return Err(attrs.forbidden("this is a system priority class and cannot be deleted"));
    }
    Ok(())
}

/// At most one PriorityClass may be the global default.
fn validate_single_default_priority(attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
    let is_default = |class: &Value| class.bool_at(&["globalDefault"]) == Some(true);
    if !attrs.is_resource("scheduling.k8s.io", "priorityclasses") || !is_default(attrs.object) {
        return Ok(());
    }

    let name = apimachinery::meta::name(attrs.object);
    let cache = attrs.storage.cache.resource("priorityclasses");
    let classes = cache.list("", "").into_iter().map(|(_, entry)| entry.parsed());

    match classes
        .into_iter()
        .find(|class| is_default(class) && apimachinery::meta::name(class) != name)
    {
        Some(current_default) => Err(attrs.forbidden(format!(
            "PriorityClass {} is already marked as default. Only one default can exist",
            apimachinery::meta::name(&current_default)
        ))),
        None => Ok(()),
    }
}
