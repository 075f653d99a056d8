//! The APIService strategy: a local APIService is available from the start.

use apimachinery::meta;
use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy =
    Strategy { prepare_for_create, ..Strategy::RESET_METADATA_FOR_STATUS };

/// Marks a new local APIService as available.
fn prepare_for_create(obj: &mut Value) {
    if obj["spec"].has("service") {
        return;
    }

    let mut condition = apimachinery::json!({"type": "Available", "status": "True",
        "reason": "Local", "message": "Local APIServices are always available"});
    condition.set("lastTransitionTime", obj["metadata"]["creationTimestamp"].clone());
    meta::set_condition(obj, condition);
}
