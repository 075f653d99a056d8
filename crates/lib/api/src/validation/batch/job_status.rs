//! Validation of Job status and its transitions (KEP-4368).

use std::collections::BTreeSet;

use super::{count_indexes, parse_intervals};
use crate::go_format::to_go_field_names;
use crate::validation::{FIELD_IMMUTABLE, validate_non_negative};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::meta;
use apimachinery::time::parse;
use apimachinery::value::Value;

/// Pairs of conditions that cannot both be true, with the error message.
const EXCLUSIVE_CONDITIONS: [(&str, &str, &str); 4] = [
    ("Complete", "Failed", "cannot set Complete=True and Failed=true conditions"),
    ("Complete", "FailureTarget", "cannot set Complete=True and FailureTarget=true conditions"),
    (
        "SuccessCriteriaMet",
        "Failed",
        "cannot set SuccessCriteriaMet=True and Failed=true conditions",
    ),
    (
        "SuccessCriteriaMet",
        "FailureTarget",
        "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
    ),
];

/// Conditions that require another condition to be true, with the error message.
const DEPENDENT_CONDITIONS: [(&str, &str, &str); 2] = [
    (
        "Failed",
        "FailureTarget",
        "cannot set Failed=True condition without the FailureTarget=true condition",
    ),
    (
        "Complete",
        "SuccessCriteriaMet",
        "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
    ),
];

fn is_condition_true(job: &Value, kind: &str) -> bool {
    meta::condition(job, kind).is_some_and(|c| c["status"].text() == "True")
}

fn add_conditions_error(detail: impl Into<String>, errs: &mut FieldErrors) {
    errs.push("status.conditions", FieldReason::InvalidAs(String::new(), detail.into()));
}

/// Validates a Job status update.
pub fn validate_job_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let status = &new["status"];
    for key in ["active", "succeeded", "failed", "ready", "terminating"] {
        validate_non_negative(format_args!("status.{key}"), &status[key], errs);
    }

    validate_uncounted_pods(&status["uncountedTerminatedPods"], errs);
    for (condition, related_condition, detail) in EXCLUSIVE_CONDITIONS {
        if is_condition_true(new, condition) && is_condition_true(new, related_condition) {
            add_conditions_error(detail, errs);
        }
    }

    validate_timestamps(new, errs);

    for (condition, related_condition, detail) in DEPENDENT_CONDITIONS {
        if is_condition_true(new, condition) && !is_condition_true(new, related_condition) {
            add_conditions_error(detail, errs);
        }
    }

    if is_condition_true(new, "Complete") || is_condition_true(new, "Failed") {
        validate_finished_job(new, errs);
    }

    validate_indexes(new, errs);

    if status["ready"].as_int() > Some(status["active"].as_int().unwrap_or(0)) {
        let detail = "cannot set more ready pods than active";
        errs.invalid("status.ready", status["ready"].clone(), detail);
    }

    let has_success_policy = new["spec"].has("successPolicy");
    if has_success_policy
        && is_condition_true(new, "Complete")
        && !is_condition_true(new, "SuccessCriteriaMet")
    {
        let detail =
            "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True";
        add_conditions_error(detail, errs);
    }
    if let Some(old) = old {
        validate_status_transition(new, old, errs);
    }
}

/// Validates that the UIDs in `uncountedTerminatedPods` are non-empty and unique.
fn validate_uncounted_pods(pods: &Value, errs: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        for (i, uid) in pods[list].items().iter().enumerate() {
            let field_path = format_args!("status.uncountedTerminatedPods.{list}[{i}]");
            if uid.text().is_empty() {
                errs.invalid(field_path, "", "must not be empty");
            } else if !seen.insert(uid.text()) {
                errs.duplicate(field_path, uid.clone());
            }
        }
    }
}

fn validate_timestamps(new: &Value, errs: &mut FieldErrors) {
    let start = &new["status"]["startTime"];
    let end = &new["status"]["completionTime"];
    let field_path = "status.completionTime";

    match (end.is_null(), is_condition_true(new, "Complete")) {
        (true, true) => errs.required(field_path, "completionTime is required for Complete jobs"),
        (false, false) => {
            let detail = "cannot set completionTime when there is no Complete=True condition";
            errs.invalid(field_path, end.clone(), detail);
        }
        _ => {}
    }

    if let (Some(start), Some(completed_at)) = (parse(start.text()), parse(end.text()))
        && completed_at < start
    {
        errs.invalid(field_path, end.clone(), "must be equal to or after `startTime`");
    }
}

/// Validates that a finished Job has a start time and no active, terminating or uncounted pods.
fn validate_finished_job(job: &Value, errs: &mut FieldErrors) {
    let status = &job["status"];
    for key in ["active", "terminating"] {
        if status[key].as_int().is_some_and(|n| n > 0) {
            let detail = format!("{key}>0 is invalid for finished job");
            errs.invalid(format!("status.{key}"), status[key].clone(), detail);
        }
    }

    // A suspended Job without completions finishes without starting.
    let never_starts = job["spec"]["suspend"].as_bool() == Some(true)
        && job["spec"]["completions"].as_int() == Some(0);
    if status["startTime"].is_null() && !never_starts {
        errs.required("status.startTime", "startTime is required for finished job");
    }

    let pods = &status["uncountedTerminatedPods"];
    if ["succeeded", "failed"].iter().any(|list| !pods[*list].is_empty()) {
        let detail = "must be empty for finished job";
        errs.invalid("status.uncountedTerminatedPods", to_go_field_names(pods), detail);
    }
}

fn validate_indexes(new: &Value, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let status = &new["status"];
    let completed = &status["completedIndexes"];
    let failed = &status["failedIndexes"];

    for (key, list) in [("completedIndexes", completed), ("failedIndexes", failed)] {
        let applies = key == "completedIndexes" || spec.has("backoffLimitPerIndex");
        if let Some(completions) = spec["completions"].as_int().filter(|_| applies)
            && let Err(error) = count_indexes(list.text(), completions)
        {
            let detail = format!("error parsing {key}: {error}");
            errs.invalid(format!("status.{key}"), list.clone(), detail);
        }
    }

    if let Some(completions) = spec["completions"].as_int()
        && let Some(index) = first_overlap(completed.text(), failed.text(), completions)
    {
        let detail = format!("failedIndexes and completedIndexes overlap at index: {index}");
        errs.invalid("status.failedIndexes", failed.clone(), detail);
    }

    if !completed.text().is_empty() && spec["completionMode"].text() != "Indexed" {
        let detail = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errs.invalid("status.completedIndexes", completed.clone(), detail);
    }

    if !failed.is_null() && !spec.has("backoffLimitPerIndex") {
        let detail = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
        errs.invalid("status.failedIndexes", failed.clone(), detail);
    }
}

/// Returns the first index that is in both lists. Unparsable intervals are skipped here and
/// reported elsewhere.
fn first_overlap(completed: &str, failed: &str, completions: i64) -> Option<i64> {
    let mut completed = parse_intervals(completed, completions).flatten().peekable();
    let mut failed = parse_intervals(failed, completions).flatten().peekable();
    loop {
        let (from, to) = *completed.peek()?;
        let (first, last) = *failed.peek()?;
        if from <= last && first <= to {
            return Some(from.max(first));
        }

        if from <= first {
            completed.next().map(drop)
        } else {
            failed.next().map(drop)
        };
    }
}

/// Validates a status transition: counters never decrease, and terminal conditions and timestamps
/// are not undone.
fn validate_status_transition(new: &Value, old: &Value, errs: &mut FieldErrors) {
    for kind in ["Failed", "Complete", "FailureTarget"] {
        if is_condition_true(old, kind) && !is_condition_true(new, kind) {
            add_conditions_error(
                format!("cannot disable the terminal {kind}=True condition"),
                errs,
            );
        }
    }

    if is_condition_true(old, "SuccessCriteriaMet") && !is_condition_true(new, "SuccessCriteriaMet")
    {
        add_conditions_error("cannot disable the SuccessCriteriaMet=True condition", errs);
    }

    if is_condition_true(old, "Complete")
        && !is_condition_true(old, "SuccessCriteriaMet")
        && is_condition_true(new, "SuccessCriteriaMet")
    {
        let detail =
            "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions";
        add_conditions_error(detail, errs);
    }

    let spec = &new["spec"];
    let new_status = &new["status"];
    let old_status = &old["status"];
    let is_elastic =
        spec["completionMode"].text() == "Indexed" && spec["completions"] == spec["parallelism"];

    for key in ["failed", "succeeded"].iter().filter(|key| **key == "failed" || !is_elastic) {
        let count = |status: &Value| status[*key].as_int().unwrap_or(0);
        if count(new_status) < count(old_status) {
            let detail = format!("cannot decrease the {key} counter");
            errs.invalid(format!("status.{key}"), count(new_status), detail);
        }
    }

    let changed = |key: &str| !old_status[key].is_null() && new_status[key] != old_status[key];
    if !new_status["completionTime"].is_null() && changed("completionTime") {
        errs.invalid(
            "status.completionTime",
            new_status["completionTime"].clone(),
            FIELD_IMMUTABLE,
        );
    }

    let resumes = is_condition_true(old, "Suspended") && !is_condition_true(new, "Suspended");
    if changed("startTime") && spec["suspend"].as_bool() != Some(true) && !resumes {
        let detail = "field is immutable for unsuspended job once set";
        errs.invalid("status.startTime", new_status["startTime"].clone(), detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_fields(old: &Value, new: &Value) -> Vec<String> {
        let job = |status: &Value| {
            let spec = apimachinery::json!({"completions": 1, "completionMode": "NonIndexed"});
            let mut job = Value::object();
            job.set("spec", spec);
            job.set("status", status.clone());
            job
        };

        let mut errs = FieldErrors::new();
        validate_job_status(&job(new), Some(&job(old)), &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn finished_job_status_is_consistent_and_final() {
        let start = "2020-01-01T00:00:00Z";
        let end = "2020-01-01T00:01:00Z";
        let completed = apimachinery::json!({"startTime": start, "completionTime": end, "succeeded": 1,
            "conditions": [{"type": "SuccessCriteriaMet", "status": "True"},
                {"type": "Complete", "status": "True"}]});
        let running = apimachinery::json!({"startTime": start, "active": 1});

        assert_eq!(error_fields(&running, &completed), [""; 0]);
        let expected = ["status.conditions", "status.conditions", "status.succeeded"];
        assert_eq!(error_fields(&completed, &running), expected);

        let mut early = completed;
        early.set("completionTime", "2019-01-01T00:00:00Z");
        early.set("active", 2_i64);
        assert_eq!(error_fields(&running, &early), ["status.completionTime", "status.active"]);
        assert_eq!(first_overlap("1,3-5", "0,2,4-6", 9), Some(4));
        assert_eq!(first_overlap("1,3", "0,2", 9), None);

        let numbered = apimachinery::json!({"completedIndexes": "0"});
        assert_eq!(
            error_fields(&running, &numbered),
            ["status.completedIndexes", "status.startTime"]
        );
    }
}
