//! The LimitRange strategy: the name is optional.

use apimachinery::meta;
use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy = Strategy { prepare_for_create, ..Strategy::DEFAULT };

/// Names a LimitRange that has no name with a UUID.
fn prepare_for_create(obj: &mut Value) {
    if meta::name(obj).is_empty() {
        let uid = meta::uid(obj).to_owned();
        meta::set_field(obj, "name", uid);
    }
}
