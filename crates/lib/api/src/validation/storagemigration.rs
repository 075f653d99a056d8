//! Validation of StorageVersionMigration.
//!
//! Upstream: `pkg/apis/storagemigration/validation`.

use apimachinery::error::{FieldErrors, add_invalid};
use apimachinery::names;
use apimachinery::value::Value;

use super::meta::validate_conditions;
use super::{FIELD_IMMUTABLE, is_condition_true, validate_immutable};

/// Validates a StorageVersionMigration.
pub fn validate_migration(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let target = &new["spec"]["resource"];
    match target["resource"].text() {
        "" => errs.required("spec.resource.resource", "resource is required to be set"),
        name => add_invalid(
            format_args!("spec.resource.resource"),
            name,
            names::validate_dns1035_label(name),
            errs,
        ),
    }

    let group = target["group"].text();
    if !group.is_empty() {
        add_invalid(
            format_args!("spec.resource.group"),
            group,
            names::validate_dns_subdomain(group),
            errs,
        );
    }
    validate_immutable(new, old, &["spec"], errs);
}

/// Validates a status update, in which an outcome and the revision can be set only once.
pub fn validate_migration_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let version = new["status"]["resourceVersion"].text();
    let old_version = old.map_or("", |old| old["status"]["resourceVersion"].text());
    if version.starts_with('0') || !version.bytes().all(|byte| byte.is_ascii_digit()) {
        errs.invalid(
            "status.resourceVersion",
            version,
            format!("resource version is not well formed: {version}"),
        );
    }
    if !old_version.is_empty() && version != old_version {
        errs.invalid("status.resourceVersion", version, FIELD_IMMUTABLE);
    }

    let conditions = &new["status"]["conditions"];
    validate_conditions(format_args!("status.conditions"), conditions, errs);
    if is_condition_true(new, "Succeeded") && is_condition_true(new, "Failed") {
        let detail = "Both success and failed conditions cannot be true at the same time";
        errs.invalid("status.conditions", conditions.clone(), detail);
    }

    for (kind, name) in [("Succeeded", "Success"), ("Failed", "Failed")] {
        if old.is_some_and(|old| is_condition_true(old, kind)) && !is_condition_true(new, kind) {
            let detail = format!("{name} condition cannot be set to false once it is true");
            errs.invalid("status.conditions", conditions.clone(), detail);
        }
    }
}
