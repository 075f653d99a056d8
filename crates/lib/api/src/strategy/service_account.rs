//! The ServiceAccount strategy: references to Secrets have only a name.

use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy = Strategy {
    prepare_for_create,
    prepare_for_update: |new, _| prepare_for_create(new),
    ..Strategy::RETURN_DELETED
};

/// Reduces a ServiceAccount's secret references to their names.
fn prepare_for_create(obj: &mut Value) {
    for secret in obj.get_mut("secrets").map(Value::items_mut).unwrap_or_default() {
        *secret = apimachinery::json!({"name": secret["name"].clone()});
    }
}
