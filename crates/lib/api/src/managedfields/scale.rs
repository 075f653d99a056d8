//! Translates the ownership of the replicas field between an object and its `Scale`.
//!
//! A write to the `scale` subresource is tracked on the Scale, and then copied to the parent.
//!
//! Upstream: `ScaleHandler` in `k8s.io/apimachinery/pkg/util/managedfields`.

use super::fieldpath::{FieldSet, field_element};
use super::{ManagedFieldsEntry, decode_managed_fields, encode_managed_fields};
use apimachinery::meta;
use apimachinery::value::Value;

const SCALE_REPLICAS: [&str; 2] = ["spec", "replicas"];

/// Gives `scale` an entry for each manager that owns the field at `replicas_path` of `parent`.
pub fn copy_owners_to_scale(parent: &Value, scale: &mut Value, replicas_path: &[&str]) {
    let mut owners = owners_of(parent, &single_field(replicas_path));
    for owner in &mut owners {
        "autoscaling/v1".clone_into(&mut owner.api_version);
        owner.set = single_field(&SCALE_REPLICAS);
    }

    encode_managed_fields(scale, owners);
}

/// Makes the managers of the replicas in `scale` the only owners of the field at `replicas_path` of
/// `parent`. As upstream, new entries have no timestamp.
pub fn copy_owners_to_parent(scale: &Value, parent: &mut Value, replicas_path: &[&str]) {
    let replicas = single_field(replicas_path);
    let identity = |entry: &ManagedFieldsEntry| {
        (entry.manager.clone(), entry.operation, entry.subresource.clone())
    };
    let scale_owners = owners_of(scale, &single_field(&SCALE_REPLICAS));
    let mut new_owners: std::collections::BTreeMap<_, _> =
        scale_owners.into_iter().map(|owner| (identity(&owner), owner)).collect();

    let mut entries = decode_managed_fields(parent);
    for entry in entries.iter_mut().filter(|entry| owns(entry, &replicas)) {
        if new_owners.remove(&identity(entry)).is_none() {
            entry.set.subtract(&replicas);
        }
    }

    let (api_version, _) = meta::type_meta(parent);
    entries.extend(new_owners.into_values().map(|owner| ManagedFieldsEntry {
        api_version: api_version.to_owned(),
        time: String::new(),
        set: replicas.clone(),
        ..owner
    }));
    encode_managed_fields(parent, entries);
}

fn owns(entry: &ManagedFieldsEntry, field: &FieldSet) -> bool {
    !field.intersection(&entry.set).is_empty()
}

fn owners_of(object: &Value, field: &FieldSet) -> Vec<ManagedFieldsEntry> {
    decode_managed_fields(object).into_iter().filter(|entry| owns(entry, field)).collect()
}

fn single_field(path: &[&str]) -> FieldSet {
    let mut set = FieldSet::default();
    path.iter().fold(&mut set, |node, name| node.child(&field_element(name))).is_member = true;
    set
}
