//! Validation of DeviceTaintRule, with which an administrator taints the devices of any driver.
//!
//! Upstream: `pkg/apis/resource/validation`.

use apimachinery::error::{FieldErrors, add_invalid};
use apimachinery::names;
use apimachinery::value::Value;

use super::claim::{validate_driver_name, validate_pool_name};
use super::slice::validate_device_taint;
use crate::validation::meta::validate_conditions;

const MAX_CONDITIONS: usize = 8;

/// Validates a DeviceTaintRule.
pub fn validate_rule(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let selector = &new["spec"]["deviceSelector"];
    if let Some(driver) = selector.get("driver") {
        validate_driver_name(format_args!("spec.deviceSelector.driver"), driver, errs);
    }
    if let Some(pool) = selector["pool"].as_str() {
        validate_pool_name(format_args!("spec.deviceSelector.pool"), pool, errs);
    }
    if let Some(name) = selector["device"].as_str() {
        add_invalid(
            format_args!("spec.deviceSelector.device"),
            name,
            names::validate_dns_label(name),
            errs,
        );
    }

    validate_device_taint(format_args!("spec.taint"), &new["spec"]["taint"], errs);
}

/// Validates a status update of a DeviceTaintRule.
pub fn validate_rule_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let conditions = &new["status"]["conditions"];
    validate_conditions(format_args!("status.conditions"), conditions, errs);
    if conditions.items().len() > MAX_CONDITIONS {
        errs.too_many("status.conditions", conditions.items().len(), MAX_CONDITIONS);
    }
}
