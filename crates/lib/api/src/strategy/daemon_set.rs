//! The DaemonSet strategy: an annotation counts the changes of the pod template.

use apimachinery::meta::{self, TEMPLATE_GENERATION_ANNOTATION};
use apimachinery::value::Value;

use crate::resource::Strategy;

pub(crate) const STRATEGY: Strategy = Strategy {
    prepare_for_create,
    prepare_for_update,
    prepare_for_status_update: prepare_for_update,
    ..Strategy::DEFAULT
};

/// Starts a DaemonSet's template generation at 1, unless the client set a higher one.
fn prepare_for_create(obj: &mut Value) {
    let submitted = meta::annotation(obj, TEMPLATE_GENERATION_ANNOTATION);
    let generation = submitted.and_then(|text| text.parse::<i64>().ok()).unwrap_or(0).max(1);
    obj.set_at(
        &["metadata", "annotations", TEMPLATE_GENERATION_ANNOTATION],
        generation.to_string(),
    );
}

/// Increments a DaemonSet's template generation if the template changed.
fn prepare_for_update(new: &mut Value, old: &Value) {
    let template_generation =
        meta::annotation(old, TEMPLATE_GENERATION_ANNOTATION).and_then(|n| n.parse::<i64>().ok());
    let changed = new["spec"]["template"] != old["spec"]["template"];
    let template_generation = template_generation.unwrap_or(0).saturating_add(i64::from(changed));
    new.set_at(
        &["metadata", "annotations", TEMPLATE_GENERATION_ANNOTATION],
        template_generation.to_string(),
    );
}
