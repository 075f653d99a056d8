//! Notices that a host has run release 0.2.0 since it last followed a `ClusterConfig`.
//!
//! This release adds a field to `shared-settings.json`, which 0.2.0 drops at each start.

use serde_json::{Map, Value};

use crate::data_dir::{DataDir, write_if_changed};

const MARK: &str = "is_superseded";

/// Returns the file's fields, if 0.2.0 was the last release to write it.
fn unmarked(data_dir: &DataDir) -> anyhow::Result<Option<Map<String, Value>>> {
    let fields: Map<String, Value> = super::read_json(&data_dir.shared_settings_file())?;
    let has_run_0_2_0 = fields.get("given").is_some_and(Value::is_object);
    Ok((has_run_0_2_0 && !fields.contains_key(MARK)).then_some(fields))
}

/// Returns whether the host was upgraded again after a rollback to 0.2.0. Its copy of the
/// `ClusterConfig` then lacks what was changed in between, and so may the object.
///
/// # Errors
/// If `shared-settings.json` is unreadable or damaged.
pub fn has_returned(data_dir: &DataDir) -> anyhow::Result<bool> {
    Ok(data_dir.cluster_config_file().exists() && unmarked(data_dir)?.is_some())
}

/// Records that the host follows a `ClusterConfig`.
pub(super) fn mark_superseded(data_dir: &DataDir) -> anyhow::Result<()> {
    let Some(mut fields) = unmarked(data_dir)? else { return Ok(()) };
    fields.insert(MARK.to_owned(), true.into());
    write_if_changed(&data_dir.shared_settings_file(), &Value::Object(fields).to_string()).map(drop)
}
