//! Translates the ownership of the replicas field between an object and its `Scale`.
//!
//! A write to the `scale` subresource is tracked on the Scale, and then copied to the parent.
//!
//! Upstream: `ScaleHandler` in `k8s.io/apimachinery/pkg/util/managedfields`.

use collect_btree::CollectBTree as _;

use super::fieldpath::{FieldSet, field_element};
use super::{ManagedFieldsEntry, decode_managed_fields, encode_managed_fields};
use crate::resource::Resource;
use apimachinery::meta;
use apimachinery::value::Value;

const SCALE_REPLICAS: [&str; 2] = ["spec", "replicas"];

/// Gives `scale` an entry for each manager that owns the replicas of `parent`, a `resource`.
pub fn copy_owners_to_scale(parent: &Value, scale: &mut Value, resource: &Resource) {
    let mut owners = decode_managed_fields(parent);
    owners.retain(|owner| owns(owner, &replicas_field(resource, &owner.api_version)));
    for owner in &mut owners {
        "autoscaling/v1".clone_into(&mut owner.api_version);
        owner.set = single_field(&SCALE_REPLICAS);
    }

    encode_managed_fields(scale, owners);
}

/// Makes the managers of the replicas in `scale` the only owners of the replicas of `parent`, a
/// `resource`. As upstream, new entries have no timestamp.
pub fn copy_owners_to_parent(scale: &Value, parent: &mut Value, resource: &Resource) {
    let identity = |entry: &ManagedFieldsEntry| {
        (entry.manager.clone(), entry.operation, entry.subresource.clone())
    };
    let scale_owners = owners_of(scale, &single_field(&SCALE_REPLICAS));
    let mut new_owners: std::collections::BTreeMap<_, _> =
        scale_owners.into_iter().map(|owner| (identity(&owner), owner)).collect_map();

    let mut entries = decode_managed_fields(parent);
    for entry in &mut entries {
        let replicas = replicas_field(resource, &entry.api_version);
        if owns(entry, &replicas) && new_owners.remove(&identity(entry)).is_none() {
            entry.set.subtract(&replicas);
        }
    }

    let (api_version, _) = meta::type_meta(parent);
    entries.extend(new_owners.into_values().map(|owner| ManagedFieldsEntry {
        api_version: api_version.to_owned(),
        time: String::new(),
        set: replicas_field(resource, api_version),
        ..owner
    }));
    encode_managed_fields(parent, entries);
}

/// Returns the replicas field in `api_version`. The versions of a CRD can have different ones.
fn replicas_field(resource: &Resource, api_version: &str) -> FieldSet {
    let in_version = resource.conversion.as_ref().and_then(|c| c.replicas_paths.get(api_version));
    let own = resource.scale.as_ref().map(|paths| &*paths.spec_replicas);
    let path = in_version.map(String::as_str).or(own).unwrap_or_default();
    single_field(&path.split('.').filter(|name| !name.is_empty()).collect::<Vec<_>>())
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
