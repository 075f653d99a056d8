//! The ResourceClaim strategy: device statuses do not outlive their allocation.

use std::collections::HashSet;

use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy = Strategy {
    prepare_for_status_update: drop_deallocated_device_statuses,
    returns_deleted: true,
    ..Strategy::RESET_METADATA_FOR_STATUS
};

/// Drops the device statuses of deallocated devices, so that the component that deallocates need
/// not do it.
fn drop_deallocated_device_statuses(claim: &mut Value, old: &Value) {
    let allocated_ids = |claim: &Value| -> HashSet<[String; 4]> {
        let results = claim["status"]["allocation"]["devices"]["results"].items();
        results.iter().map(device_id).collect()
    };

    let old_ids = allocated_ids(old);
    let new_ids = allocated_ids(claim);
    let Some(status) = claim.get_mut("status").filter(|_| old_ids != new_ids) else { return };
    let statuses = status["devices"].items().iter();

    let statuses = statuses.filter(|device| {
        let id = device_id(device);
        !old_ids.contains(&id) || new_ids.contains(&id)
    });

    let statuses: Vec<Value> = statuses.cloned().collect();
    match statuses.is_empty() {
        true => drop(status.remove("devices")),
        false => status.set("devices", Value::from(statuses)),
    }
}

fn device_id(obj: &Value) -> [String; 4] {
    ["driver", "pool", "device", "shareID"].map(|key| obj[key].text().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deallocation_drops_device_status() {
        let claim = |results: Value, devices: Value| {
            let mut claim = Value::object();
            claim.set_at(&["status", "allocation", "devices", "results"], results);
            claim.set_at(&["status", "devices"], devices);
            claim
        };

        let both =
            apimachinery::json!([{"driver": "d", "device": "a"}, {"driver": "d", "device": "b"}]);
        let old = claim(both.clone(), both.clone());
        let data_source = apimachinery::json!([{"driver": "d", "device": "b"}]);
        let mut less = claim(data_source.clone(), both.clone());

        drop_deallocated_device_statuses(&mut less, &old);
        assert_eq!(less["status"]["devices"], data_source);

        let mut none = apimachinery::json!({"status": {}});
        none.set_at(&["status", "devices"], both);
        drop_deallocated_device_statuses(&mut none, &old);
        assert!(none["status"]["devices"].is_null());
    }
}
