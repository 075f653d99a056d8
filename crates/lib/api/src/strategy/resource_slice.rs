//! The ResourceSlice strategy: the server records when each device taint was added.

use apimachinery::time::Timestamp;
use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy = Strategy { prepare_for_write, ..Strategy::RETURN_DELETED };

fn prepare_for_write(slice: &mut Value, _: Option<&Value>, now: Timestamp) {
    // The schema keeps an empty list, which is an error only beside the other list.
    for [list, other] in [["devices", "sharedCounters"], ["sharedCounters", "devices"]] {
        if slice["spec"][list].is_empty() && !slice["spec"].has(other) {
            slice.remove_at(&["spec", list]);
        }
    }
    set_device_taint_times(slice, now);
}

/// Defaults the `timeAdded` of the device taints in a ResourceSlice.
fn set_device_taint_times(slice: &mut Value, now: Timestamp) {
    let now = apimachinery::time::format(now);
    let devices = slice.at_mut(&["spec", "devices"]).into_iter().flat_map(Value::items_mut);
    for taint in devices.filter_map(|device| device.get_mut("taints")).flat_map(Value::items_mut) {
        taint.default_to("timeAdded", now.as_str());
    }
}
