//! Lets a server-side apply remove the fields that other writers of whole manifests have set.

use serde_json::json;
use well_known::annotations::ROLLED_BACK;

use crate::client::{Client, Error, Key, Kind, Patch};

/// The field manager of `ironclad rollout undo`.
pub const ROLLOUT_UNDO_MANAGER: &str = "ironclad-rollout-undo";

/// The field manager of `ironclad undo` and `undelete`.
pub const HISTORY_UNDO_MANAGER: &str = "ironclad-undo";

/// How many times a write is tried while others change the object.
const CONFLICT_ATTEMPTS: usize = 5;

/// Makes this client the owner of the fields that `kubectl apply` or a rollback set, so that the next
/// apply removes those that are not in the manifest. `others` are further managers whose fields end so.
///
/// Upstream: `k8s.io/client-go/util/csaupgrade`.
///
/// # Errors
/// If a request fails, or the object keeps changing.
pub async fn take_over_manifest_fields(
    client: &Client,
    kind: &Kind,
    key: &Key,
    mut live: wire::apiserver::Object,
    others: &[&str],
) -> Result<(), Error> {
    let mut attempts = 1;
    loop {
        let object: serde_json::Value =
            serde_json::from_slice(&live.json).map_err(|error| Error::Codec(error.to_string()))?;
        let Some(entries) = merge_manifest_entries(
            &object["metadata"]["managedFields"],
            client.field_manager(),
            others,
        ) else {
            return Ok(());
        };

        let metadata =
            json!({"managedFields": entries, "resourceVersion": live.revision.to_string()});
        match client.patch_raw(kind, key, Patch::Merge(json!({"metadata": metadata}))).await {
            Err(error) if error.is_conflict() && attempts < CONFLICT_ATTEMPTS => {
                attempts += 1;
                live = client.get_raw(kind, &key.namespace, &key.name).await?
            }
            result => return result.map(drop),
        }
    }
}

/// Returns `managed_fields` with the entries of `kubectl apply`, rollbacks and `others` merged into that of
/// `manager`, or `None` if it has no such entries.
fn merge_manifest_entries(
    managed_fields: &serde_json::Value,
    manager: &str,
    others: &[&str],
) -> Option<Vec<serde_json::Value>> {
    let is_by = |entry: &serde_json::Value, manager: &str, operation: &str| {
        entry["manager"] == manager
            && entry["operation"] == operation
            && entry["subresource"].is_null()
    };
    let is_from_manifest = |entry: &serde_json::Value| {
        is_by(entry, "kubectl-client-side-apply", "Update")
            || is_by(entry, "kubectl", "Apply")
            || others
                .iter()
                .any(|other| is_by(entry, other, "Update") || is_by(entry, other, "Apply"))
            || is_by(entry, ROLLOUT_UNDO_MANAGER, "Update")
            || is_by(entry, HISTORY_UNDO_MANAGER, "Update")
            || entry["fieldsV1"]["f:metadata"]["f:annotations"][format!("f:{ROLLED_BACK}")]
                .is_object()
    };

    let entries = managed_fields.as_array()?;
    let mut merged = entries.iter().find(|entry| is_from_manifest(entry))?.clone();
    let (taken, mut kept): (Vec<_>, Vec<_>) = entries
        .iter()
        .cloned()
        .partition(|entry| is_from_manifest(entry) || is_by(entry, manager, "Apply"));

    let mut fields = serde_json::Value::Null;
    for entry in &taken {
        add_fields(&mut fields, &entry["fieldsV1"]);
    }

    merged["manager"] = manager.into();
    merged["operation"] = "Apply".into();
    merged["fieldsV1"] = fields;
    kept.push(merged);
    Some(kept)
}

/// Adds one set of fields to another. In `fieldsV1`, an empty object owns its field, and one with
/// children owns it only if it has the key `.`.
fn add_fields(set: &mut serde_json::Value, other: &serde_json::Value) {
    let (Some(children), Some(others)) = (set.as_object_mut(), other.as_object()) else {
        *set = other.clone();
        return;
    };

    if children.is_empty() != others.is_empty() {
        children.insert(".".to_owned(), serde_json::json!({}));
    }
    for (key, child) in others {
        add_fields(children.entry(key).or_insert(serde_json::Value::Null), child);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn union_of_field_sets_keeps_the_ownership_of_a_parent() {
        let mut set = serde_json::json!({"f:a": {}, "f:b": {"f:x": {}}});
        add_fields(&mut set, &serde_json::json!({"f:a": {"f:y": {}}, "f:b": {"f:z": {}}}));

        let expected =
            serde_json::json!({"f:a": {".": {}, "f:y": {}}, "f:b": {"f:x": {}, "f:z": {}}});
        assert_eq!(set, expected);
    }
}
