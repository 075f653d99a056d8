//! The PersistentVolume strategy: the server maintains the time of the last phase change.

use apimachinery::time::Timestamp;
use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy = Strategy {
    prepare_for_create,
    prepare_for_write: set_phase_transition_time,
    ..Strategy::RETURN_DELETED
};

/// Sets the phase of a new PersistentVolume to Pending.
fn prepare_for_create(obj: &mut Value) {
    obj.set("status", apimachinery::json!({"phase": "Pending"}));
}

/// Maintains a PersistentVolume's `status.lastPhaseTransitionTime`.
fn set_phase_transition_time(volume: &mut Value, old: Option<&Value>, now: Timestamp) {
    let phase = |v: &Value| v["status"]["phase"].clone();
    let time_path = ["status", "lastPhaseTransitionTime"];
    if let Some(previous) =
        old.and_then(|old| old.at(&time_path)).filter(|_| volume.at(&time_path).is_none())
    {
        volume.set_at(&time_path, previous.clone());
    }

    let set_by_client = old.is_some_and(|old| volume.at(&time_path) != old.at(&time_path));
    if !set_by_client && old.is_none_or(|old| phase(old) != phase(volume)) {
        volume.set_at(&time_path, apimachinery::time::format(now));
    }
}
