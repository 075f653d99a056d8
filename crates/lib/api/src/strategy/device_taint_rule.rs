//! The DeviceTaintRule strategy: the server records since when the taint has had its effect.

use apimachinery::time::Timestamp;
use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy = Strategy {
    prepare_for_write: set_time_added,
    returns_deleted: true,
    ..Strategy::RESET_METADATA_FOR_STATUS
};

/// A new effect starts the tolerations' time again, unless the client has set that itself.
fn set_time_added(rule: &mut Value, old: Option<&Value>, now: Timestamp) {
    let Some(taint) = rule.at_mut(&["spec", "taint"]) else { return };
    let has_new_effect = old.map(|old| &old["spec"]["taint"]).is_some_and(|old| {
        old["effect"] != taint["effect"] && old["timeAdded"] == taint["timeAdded"]
    });

    if has_new_effect || taint["timeAdded"].is_null() {
        taint.set("timeAdded", apimachinery::time::format(now));
    }
}
