//! The steps of every create and update: server-owned metadata, the separation of spec and status,
//! and `metadata.generation`. Each submodule has the [`Strategy`](crate::resource::Strategy) of one
//! resource that needs more.
//!
//! Upstream: `BeforeCreate` and `BeforeUpdate` in `k8s.io/apiserver/pkg/registry/rest`, and
//! `pkg/registry/*/strategy.go`.

use crate::resource::{Generation, Resource, StatusMetadata};
use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::quantity::Quantity;
use apimachinery::schema::Shape;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::{Map, Value};
use apimachinery::{Subresource, meta};

pub(crate) mod api_service;
pub(crate) mod certificate_signing_request;
pub(crate) mod custom_resource_definition;
pub(crate) mod daemon_set;
pub(crate) mod deployment;
pub(crate) mod device_taint_rule;
pub(crate) mod event;
pub(crate) mod job;
pub(crate) mod limit_range;
pub(crate) mod namespace;
pub(crate) mod persistent_volume;
pub(crate) mod persistent_volume_claim;
pub(crate) mod pod;
pub(crate) mod replication_controller;
pub(crate) mod resource_claim;
pub(crate) mod resource_slice;
pub(crate) mod service;
pub(crate) mod service_account;
pub(crate) mod volume_attachment;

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

    (resource.strategy.prepare_for_create)(object);
    let warnings = (resource.strategy.convert_deprecated_input)(object);

    crate::defaults::finalize_for_storage(object, resource);
    warnings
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
    (resource.strategy.prepare_for_update)(new, old);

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

    match resource.strategy.status_metadata {
        StatusMetadata::Unchanged => {
            let managed = new["metadata"]["managedFields"].clone();
            restore_field(new, old, "metadata");
            meta::set_field(new, "managedFields", managed);
        }
        StatusMetadata::Restore(fields) => {
            for field in fields {
                restore_field(meta::metadata_mut(new), &old["metadata"], field);
            }
        }
    }

    (resource.strategy.prepare_for_status_update)(new, old);
    crate::defaults::finalize_for_storage(new, resource);
}

/// Prepares an update through `subresource`: restores everything from `old` that it may not change.
///
/// # Errors
///
/// Returns 404 if the subresource does not write the object.
pub fn prepare_for_subresource_update(
    new: &mut Value,
    old: &Value,
    resource: &Resource,
    subresource: Subresource,
) -> Result<(), ApiError> {
    let is_status = subresource == Subresource::Status;
    match resource.strategy.subresource(subresource) {
        Some(strategy) => (strategy.prepare)(new, old, resource),
        None if is_status => prepare_for_status_update(new, old, resource),
        None => return Err(ApiError::NoSuchPath),
    }

    if !is_status {
        crate::defaults::apply_defaults(new, resource);
    }
    Ok(())
}

/// Validates the result of [`prepare_for_subresource_update`].
pub fn validate_subresource_update(
    new: &Value,
    old: &Value,
    resource: &Resource,
    subresource: Subresource,
) -> FieldErrors {
    let mut errors = crate::validation::validate_status_update(resource, new, old);
    if let Some(strategy) = resource.strategy.subresource(subresource) {
        (strategy.validate)(new, old, &mut errors);
    }
    errors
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
fn restore_system_metadata(new: &mut Value, old: &Value, resource: &Resource) {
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
