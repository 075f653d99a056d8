//! What the status of a job may say, and how it may go on.

use std::collections::BTreeSet;

use super::{index_count, intervals};
use crate::validation::{IMMUTABLE, internal, non_negative};
use apimachinery::error::{FieldErrors, FieldReason};
use apimachinery::meta;
use apimachinery::time::parse;
use apimachinery::value::Value;

/// Conditions that cannot be true together.
const EXCLUDE: [(&str, &str, &str); 4] = [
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
/// Conditions that are not true without another.
const NEED: [(&str, &str, &str); 2] = [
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

fn holds(job: &Value, kind: &str) -> bool {
    meta::condition(job, kind).is_some_and(|c| c["status"].text() == "True")
}

fn conditions(text: impl Into<String>, errs: &mut FieldErrors) {
    errs.push("status.conditions", FieldReason::InvalidAs(String::new(), text.into()));
}

/// A write to the status of a job.
pub fn job_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let status = &new["status"];
    for key in ["active", "succeeded", "failed", "ready", "terminating"] {
        non_negative(format_args!("status.{key}"), &status[key], errs);
    }
    uncounted(&status["uncountedTerminatedPods"], errs);
    for (one, other, text) in EXCLUDE {
        if holds(new, one) && holds(new, other) {
            conditions(text, errs);
        }
    }
    for (one, other, text) in NEED {
        if holds(new, one) && !holds(new, other) {
            conditions(text, errs);
        }
    }
    let policy = new["spec"].has("successPolicy");
    if policy && holds(new, "Complete") && !holds(new, "SuccessCriteriaMet") {
        let text =
            "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True";
        conditions(text, errs);
    }
    if status["ready"].as_int().unwrap_or(0) > status["active"].as_int().unwrap_or(0) {
        let text = "cannot set more ready pods than active";
        errs.invalid("status.ready", status["ready"].clone(), text);
    }
    times(new, errs);
    if holds(new, "Complete") || holds(new, "Failed") {
        finished(status, errs);
    }
    indexes(new, errs);
    if let Some(old) = old {
        went_on(new, old, errs);
    }
}

/// Pods that ended and are not counted yet are named once.
fn uncounted(pods: &Value, errs: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        for (i, uid) in pods[list].items().iter().enumerate() {
            let at = format_args!("status.uncountedTerminatedPods.{list}[{i}]");
            if uid.text().is_empty() {
                errs.invalid(at, "", "must not be empty");
            } else if !seen.insert(uid.text()) {
                errs.duplicate(at, uid.clone());
            }
        }
    }
}

fn times(new: &Value, errs: &mut FieldErrors) {
    let (start, end) = (&new["status"]["startTime"], &new["status"]["completionTime"]);
    let at = "status.completionTime";
    match (end.is_null(), holds(new, "Complete")) {
        (true, true) => errs.required(at, "completionTime is required for Complete jobs"),
        (false, false) => {
            let text = "cannot set completionTime when there is no Complete=True condition";
            errs.invalid(at, end.clone(), text);
        }
        _ => {}
    }
    if let (Some(start), Some(ended)) = (parse(start.text()), parse(end.text()))
        && ended < start
    {
        errs.invalid(at, end.clone(), "completionTime cannot be set before startTime");
    }
}

/// Nothing is under way any more.
fn finished(status: &Value, errs: &mut FieldErrors) {
    for key in ["active", "terminating"] {
        if status[key].as_int().is_some_and(|n| n > 0) {
            let text = format!("{key}>0 is invalid for finished job");
            errs.invalid(format!("status.{key}"), status[key].clone(), text);
        }
    }
    if status["startTime"].is_null() {
        errs.required("status.startTime", "startTime is required for finished job");
    }
    let pods = &status["uncountedTerminatedPods"];
    if ["succeeded", "failed"].iter().any(|list| !pods[*list].is_empty()) {
        let text = "uncountedTerminatedPods needs to be empty for finished job";
        errs.invalid("status.uncountedTerminatedPods", internal(pods), text);
    }
}

fn indexes(new: &Value, errs: &mut FieldErrors) {
    let (spec, status) = (&new["spec"], &new["status"]);
    let (done, failed) = (&status["completedIndexes"], &status["failedIndexes"]);
    for (key, list) in [("completedIndexes", done), ("failedIndexes", failed)] {
        let looked_at = key == "completedIndexes" || spec.has("backoffLimitPerIndex");
        if let Some(most) = spec["completions"].as_int().filter(|_| looked_at)
            && let Err(wrong) = index_count(list.text(), most)
        {
            let text = format!("error parsing {key}: {wrong}");
            errs.invalid(format!("status.{key}"), list.clone(), text);
        }
    }
    if let Some(most) = spec["completions"].as_int()
        && let Some(index) = shared_index(done.text(), failed.text(), most)
    {
        let text = format!("failedIndexes and completedIndexes overlap at index: {index}");
        errs.invalid("status.failedIndexes", failed.clone(), text);
    }
    if !done.text().is_empty() && spec["completionMode"].text() != "Indexed" {
        let text = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errs.invalid("status.completedIndexes", done.clone(), text);
    }
    if !failed.is_null() && !spec.has("backoffLimitPerIndex") {
        let text = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
        errs.invalid("status.failedIndexes", failed.clone(), text);
    }
}

/// The first index that both texts name. Parts that cannot be read are spoken of elsewhere.
fn shared_index(done: &str, failed: &str, completions: i64) -> Option<i64> {
    let mut done = intervals(done, completions).flatten().peekable();
    let mut failed = intervals(failed, completions).flatten().peekable();
    loop {
        let ((from, to), (first, last)) = (*done.peek()?, *failed.peek()?);
        if from <= last && first <= to {
            return Some(from.max(first));
        }
        if from <= first {
            done.next().map(drop)
        } else {
            failed.next().map(drop)
        };
    }
}

/// What was counted stays counted, and what has ended stays so.
fn went_on(new: &Value, old: &Value, errs: &mut FieldErrors) {
    for kind in ["Failed", "Complete", "FailureTarget"] {
        if holds(old, kind) && !holds(new, kind) {
            conditions(format!("cannot disable the terminal {kind}=True condition"), errs);
        }
    }
    if holds(old, "SuccessCriteriaMet") && !holds(new, "SuccessCriteriaMet") {
        conditions("cannot disable the SuccessCriteriaMet=True condition", errs);
    }
    if holds(old, "Complete")
        && !holds(old, "SuccessCriteriaMet")
        && holds(new, "SuccessCriteriaMet")
    {
        let text =
            "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions";
        conditions(text, errs);
    }
    let (spec, now, before) = (&new["spec"], &new["status"], &old["status"]);
    let scales =
        spec["completionMode"].text() == "Indexed" && spec["completions"] == spec["parallelism"];
    for key in ["failed", "succeeded"].iter().filter(|key| **key == "failed" || !scales) {
        let count = |status: &Value| status[*key].as_int().unwrap_or(0);
        if count(now) < count(before) {
            let text = format!("cannot decrease the {key} counter");
            errs.invalid(format!("status.{key}"), count(now), text);
        }
    }
    let changed = |key: &str| !before[key].is_null() && now[key] != before[key];
    if !now["completionTime"].is_null() && changed("completionTime") {
        errs.invalid("status.completionTime", now["completionTime"].clone(), IMMUTABLE);
    }
    let resumes = holds(old, "Suspended") && !holds(new, "Suspended");
    if changed("startTime") && spec["suspend"].as_bool() != Some(true) && !resumes {
        let text = "field is immutable for unsuspended job once set";
        errs.invalid("status.startTime", now["startTime"].clone(), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(old: &Value, new: &Value) -> Vec<String> {
        let job = |status: &Value| {
            let spec = apimachinery::json!({"completions": 1, "completionMode": "NonIndexed"});
            let mut job = Value::object();
            job.set("spec", spec);
            job.set("status", status.clone());
            job
        };
        let mut errs = FieldErrors::new();
        job_status(&job(new), Some(&job(old)), &mut errs);
        errs.iter().map(|e| e.field.clone()).collect()
    }

    #[test]
    fn a_job_ends_once_and_with_all_that_belongs_to_it() {
        let (start, end) = ("2020-01-01T00:00:00Z", "2020-01-01T00:01:00Z");
        let done = apimachinery::json!({"startTime": start, "completionTime": end, "succeeded": 1,
            "conditions": [{"type": "SuccessCriteriaMet", "status": "True"},
                {"type": "Complete", "status": "True"}]});
        let running = apimachinery::json!({"startTime": start, "active": 1});
        assert_eq!(found(&running, &done), [""; 0]);
        let wanted = ["status.conditions", "status.conditions", "status.succeeded"];
        assert_eq!(found(&done, &running), wanted);
        let mut early = done;
        early.set("completionTime", "2019-01-01T00:00:00Z");
        early.set("active", 2_i64);
        assert_eq!(found(&running, &early), ["status.completionTime", "status.active"]);
        assert_eq!(shared_index("1,3-5", "0,2,4-6", 9), Some(4));
        assert_eq!(shared_index("1,3", "0,2", 9), None);
        let numbered = apimachinery::json!({"completedIndexes": "0"});
        assert_eq!(found(&running, &numbered), ["status.completedIndexes", "status.startTime"]);
    }
}
