//! The ResourceSlice strategy: the server records when each device taint was added.

use apimachinery::time::Timestamp;
use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy =
    Strategy { prepare_for_write: set_device_taint_times, ..Strategy::RETURN_DELETED };

/// Defaults the `timeAdded` of the device taints in a ResourceSlice.
fn set_device_taint_times(slice: &mut Value, _: Option<&Value>, now: Timestamp) {
    let now = apimachinery::time::format(now);
    let devices = slice.at_mut(&["spec", "devices"]).into_iter().flat_map(Value::items_mut);
    for taint in devices.filter_map(|device| device.get_mut("taints")).flat_map(Value::items_mut) {
        taint.default_to("timeAdded", now.as_str());
    }
}
