//! The PersistentVolumeClaim (PVC) strategy: the two data source fields stay in sync.

use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy =
    Strategy { prepare_for_create, prepare_for_update, ..Strategy::RETURN_DELETED };

/// Sets a new PVC to Pending and keeps `dataSource` and `dataSourceRef` in sync (KEP-1495).
fn prepare_for_create(obj: &mut Value) {
    obj.set("status", apimachinery::json!({"phase": "Pending"}));
    normalize_data_sources(obj, &Value::Null);
}

/// Keeps a PVC's `dataSource` and `dataSourceRef` in sync on update.
fn prepare_for_update(new: &mut Value, old: &Value) {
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
