//! Validation of Job and CronJob.
//!
//! Upstream: `pkg/apis/batch/validation`.

pub(crate) mod cron;
pub mod job_status;

use std::collections::BTreeSet;

use super::apps::SELECTOR_MISMATCH;
use super::{
    FIELD_IMMUTABLE, FieldPath, add_invalid, selector_matches, validate_label_selector,
    validate_non_negative, validate_optional_enum, validate_required_enum,
};
use crate::go_format::to_go_field_names;
use crate::validation::core::pod::validate_pod_template_spec;
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

const MAX_INDEXED_PARALLELISM: i64 = 100_000;
const MAX_PARALLELISM_FOR_HIGH_COMPLETIONS: i64 = 10_000;
const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_INDEXES_BYTES: usize = 64 << 10;

/// Validates a Job.
pub fn validate_job(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec["manualSelector"].as_bool() != Some(true) && !spec["selector"].is_null() {
        validate_generated_selector(new, errs);
    }

    validate_job_spec_and_selector(spec, errs);
    // The pods of an Indexed Job get the hostname `<job>-<index>`, so the longest one must be a DNS
    // label.
    let last_index = spec["completions"].as_int().unwrap_or(0) - 1;
    let hostname = format!("{}-{last_index}", apimachinery::meta::name(new));

    if spec["completionMode"].text() == "Indexed"
        && last_index >= 0
        && !names::validate_dns_label(&hostname).is_empty()
    {
        let detail = format!("will not able to create pod with invalid DNS label: {hostname}");
        errs.invalid("metadata.name", apimachinery::meta::name(new), detail);
    }

    let Some(old) = old else { return };

    // Upstream validates the spec again on update, and so reports its errors twice.
    validate_job_spec_and_selector(spec, errs);
    validate_job_spec_update(spec, old, errs);
}

/// Validates a JobSpec together with its selector.
fn validate_job_spec_and_selector(spec: &Value, errs: &mut FieldErrors) {
    validate_job_spec(format_args!("spec"), spec, errs);
    let template_labels = &spec["template"]["metadata"]["labels"];
    if spec["selector"].is_null() {
        errs.required("spec.selector", "");
    }

    validate_label_selector(format_args!("spec.selector"), &spec["selector"], errs);
    let parsable = apimachinery::selector::LabelSelector::from_object(&spec["selector"]).is_ok();
    if parsable
        && (spec["selector"].is_null() || !selector_matches(&spec["selector"], template_labels))
    {
        errs.invalid("spec.template.metadata.labels", template_labels.clone(), SELECTOR_MISMATCH);
    }
}

/// Validates that an update changes only the mutable fields of a JobSpec.
fn validate_job_spec_update(spec: &Value, old: &Value, errs: &mut FieldErrors) {
    let old_spec = &old["spec"];
    if spec["completions"] != old_spec["completions"] {
        let field_path = "spec.completions";
        if spec["completionMode"].text() != "Indexed" {
            errs.invalid(field_path, spec["completions"].clone(), FIELD_IMMUTABLE);
        } else if spec.has("completions") && spec["completions"] != spec["parallelism"] {
            let detail = "can only be modified in tandem with spec.parallelism";
            errs.invalid(field_path, spec["completions"].clone(), detail);
        }
    }

    if spec["selector"] != old_spec["selector"] {
        super::add_invalid_selector("spec.selector", &spec["selector"], FIELD_IMMUTABLE, errs);
    }

    validate_job_template_update(spec, old, errs);
    for key in
        ["completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"]
    {
        if spec[key] != old_spec[key] {
            let shown = if key.ends_with("Policy") {
                to_go_field_names(&spec[key])
            } else {
                spec[key].clone()
            };
            errs.invalid(format!("spec.{key}"), shown, FIELD_IMMUTABLE);
        }
    }
}

fn validate_job_template_update(spec: &Value, old: &Value, errs: &mut FieldErrors) {
    let old_spec = &old["spec"];

    // While a Job is suspended and has no active pods, the scheduling directives and resources of
    // its template are mutable.
    let stopped = old["status"]["startTime"].is_null()
        || apimachinery::meta::condition(old, "Suspended")
            .is_some_and(|c| c["status"].text() == "True");
    let template_mutable = old_spec["suspend"].as_bool() == Some(true)
        && stopped
        && old["status"]["active"].as_int().unwrap_or(0) == 0;

    let immutable_part = |v: &Value| {
        let mut template = v["template"].clone();
        if !template_mutable {
            return template;
        }

        template.remove_at(&["metadata", "labels"]);
        template.remove_at(&["metadata", "annotations"]);

        for path in [
            &["nodeSelector"][..],
            &["tolerations"],
            &["schedulingGates"],
            &["affinity", "nodeAffinity"],
        ] {
            template.get_mut("spec").into_iter().for_each(|spec| drop(spec.remove_at(path)));
        }

        if template["spec"]["affinity"].is_empty() {
            template.remove_at(&["spec", "affinity"]);
        }

        for list in ["containers", "initContainers"] {
            let containers = template.at_mut(&["spec", list]).map(Value::items_mut);
            containers.into_iter().flatten().for_each(|c| drop(c.remove("resources")));
        }

        template
    };

    let (field_path, shown) = match template_mutable {
        true => ("spec.template.spec", &spec["template"]["spec"]),
        false => ("spec.template", &spec["template"]),
    };

    if immutable_part(spec) != immutable_part(old_spec) {
        errs.invalid(field_path, to_go_field_names(shown), FIELD_IMMUTABLE);
    }
}

/// Validates the generated template labels and selector of a Job without `manualSelector`.
fn validate_generated_selector(new: &Value, errs: &mut FieldErrors) {
    let uid = apimachinery::meta::uid(new);
    let name = apimachinery::meta::name(new);
    let mut expected = Value::object();
    let template_labels = &new["spec"]["template"]["metadata"]["labels"];

    for (key, value) in [
        ("controller-uid", uid),
        ("job-name", name),
        ("batch.kubernetes.io/controller-uid", uid),
        ("batch.kubernetes.io/job-name", name),
    ] {
        expected.set(key, value);
        let field_path = format!("spec.template.metadata.labels[{key}]");
        let detail = format!("must be '{value}'");

        match template_labels.get(key) {
            None => errs.required(field_path, detail),
            Some(label) if label.text() != value => {
                errs.invalid(field_path, template_labels.clone(), detail)
            }
            Some(_) => {}
        }
    }

    let selector = &new["spec"]["selector"];
    let parsable = apimachinery::selector::LabelSelector::from_object(selector).is_ok();
    if parsable && !selector_matches(selector, &expected) {
        super::add_invalid_selector(
            "spec.selector",
            selector,
            "`selector` not auto-generated",
            errs,
        );
    }
}

fn validate_job_spec(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    for key in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        validate_non_negative(format_args!("{path}.{key}"), &spec[key], errs);
    }

    if spec.has("maxFailedIndexes") && !spec.has("backoffLimitPerIndex") {
        let detail = "when maxFailedIndexes is specified";
        errs.required(format!("{path}.backoffLimitPerIndex"), detail);
    }

    validate_managed_by(format_args!("{path}.managedBy"), &spec["managedBy"], errs);
    if spec.has("completionMode") {
        let modes = ["NonIndexed", "Indexed"];
        validate_optional_enum(
            format_args!("{path}.completionMode"),
            &spec["completionMode"],
            &modes,
            errs,
        );

        if spec["completionMode"].text() == "Indexed" && spec["completions"].is_null() {
            let detail = "when completion mode is Indexed";
            errs.required(format!("{path}.completions"), detail);
        }
    }

    validate_indexed_fields(path, spec, errs);
    validate_pod_failure_policy(path, spec, errs);
    validate_success_policy(path, spec, errs);

    let supported_policies: &[&str] =
        if spec.has("podFailurePolicy") { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    let replacement_policy = &spec["podReplacementPolicy"];

    if !replacement_policy.is_null() && !supported_policies.contains(&replacement_policy.text()) {
        errs.not_supported(
            format!("{path}.podReplacementPolicy"),
            replacement_policy.clone(),
            supported_policies,
        );
    }

    validate_pod_template_spec(format_args!("{path}.template"), &spec["template"], errs);

    let policy = spec["template"]["spec"]["restartPolicy"].text();
    let field_path = format_args!("{path}.template.spec.restartPolicy");
    match policy {
        "Always" => errs.required(field_path, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if spec.has("podFailurePolicy") => {
            let detail = "only \"Never\" is supported when podFailurePolicy is specified";
            errs.invalid(field_path, policy, detail);
        }
        "OnFailure" | "Never" => {}
        _ => errs.not_supported(field_path, policy, &["OnFailure", "Never"]),
    }
}

/// Applies the stricter limits for Jobs with very many completions and `backoffLimitPerIndex`.
fn validate_high_completion_limits(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    if !spec.has("maxFailedIndexes") {
        let detail =
            format!("must be specified when completions is above {MAX_INDEXED_PARALLELISM}");
        errs.required(format!("{path}.maxFailedIndexes"), detail);
    }

    for key in ["parallelism", "maxFailedIndexes"] {
        if let Some(n) = spec[key].as_int().filter(|n| *n > MAX_PARALLELISM_FOR_HIGH_COMPLETIONS) {
            let detail = format!(
                "must be less than or equal to {MAX_PARALLELISM_FOR_HIGH_COMPLETIONS} when completions are above \
                 {MAX_INDEXED_PARALLELISM} and used with backoff limit per index"
            );
            errs.invalid(format!("{path}.{key}"), n, detail);
        }
    }
}

/// Validates the fields that require `completionMode: Indexed`.
fn validate_indexed_fields(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    let number = |key: &str| spec[key].as_int();

    if spec["completionMode"].text() == "Indexed" {
        if let Some(n) = number("parallelism").filter(|n| *n > MAX_INDEXED_PARALLELISM) {
            let detail = "must be less than or equal to 100000 when completion mode is Indexed";
            errs.invalid(format!("{path}.parallelism"), n, detail);
        }

        let max_failed = number("maxFailedIndexes");
        if let (Some(n), Some(completions)) = (max_failed, number("completions"))
            && n > completions
        {
            let detail = "must be less than or equal to completions";
            errs.invalid(format!("{path}.maxFailedIndexes"), n, detail);
        }

        if let Some(n) = max_failed.filter(|n| *n > MAX_INDEXED_PARALLELISM) {
            let detail = format!("must be less than or equal to {MAX_INDEXED_PARALLELISM}");
            errs.invalid(format!("{path}.maxFailedIndexes"), n, detail);
        }

        let high_completions = number("completions").is_some_and(|n| n > MAX_INDEXED_PARALLELISM);
        if high_completions && spec.has("backoffLimitPerIndex") {
            validate_high_completion_limits(path, spec, errs);
        }

        return;
    }

    let is_non_indexed = matches!(spec["completionMode"].as_str(), None | Some("NonIndexed"));
    for key in ["backoffLimitPerIndex", "maxFailedIndexes"] {
        if is_non_indexed && let Some(v) = spec.get(key) {
            errs.invalid(
                format!("{path}.{key}"),
                to_go_field_names(v),
                "requires indexed completion mode",
            );
        }
    }
}

/// Validates `podFailurePolicy`.
fn validate_pod_failure_policy(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    let field_path = format_args!("{path}.podFailurePolicy.rules");
    let rules = spec["podFailurePolicy"]["rules"].items();
    if rules.len() > MAX_RULES {
        errs.too_many(field_path, rules.len(), MAX_RULES);
    }

    let pod = &spec["template"]["spec"];
    let containers = ["containers", "initContainers"].into_iter().flat_map(|l| pod[l].items());
    let names: Vec<&str> = containers.map(|c| c["name"].text()).collect();
    let supported = ["Count", "FailIndex", "FailJob", "Ignore"];

    for (i, rule) in rules.iter().enumerate() {
        let field_path = format_args!("{field_path}[{i}]");
        let field = format!("{field_path}.action");
        let action = rule["action"].text();

        match action {
            "" => errs.required(field, format!("valid values: {supported:?}").replace(", ", " ")),
            "FailIndex" if !spec.has("backoffLimitPerIndex") => {
                errs.invalid(field, action, "requires the backoffLimitPerIndex to be set");
            }
            _ if !supported.contains(&action) => errs.not_supported(field, action, &supported),
            _ => {}
        }

        if rule.has("onExitCodes") {
            validate_on_exit_codes(
                format_args!("{field_path}.onExitCodes"),
                &rule["onExitCodes"],
                &names,
                errs,
            );
        }

        validate_on_pod_conditions(
            format_args!("{field_path}.onPodConditions"),
            &rule["onPodConditions"],
            errs,
        );

        let detail = match (rule.has("onExitCodes"), !rule["onPodConditions"].is_empty()) {
            (true, true) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, false) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        errs.push(
            field_path,
            apimachinery::error::FieldReason::InvalidAs(String::new(), detail.to_owned()),
        );
    }
}

fn validate_on_exit_codes(
    field_path: FieldPath<'_>,
    v: &Value,
    names: &[&str],
    errs: &mut FieldErrors,
) {
    let field = format!("{field_path}.operator");
    let operator = v["operator"].text();
    match operator {
        "" => errs.required(field, "valid values: [\"In\" \"NotIn\"]"),
        "In" | "NotIn" => {}
        other => errs.not_supported(field, other, &["In", "NotIn"]),
    }

    if v.get("containerName").is_some_and(|n| !names.contains(&n.text())) {
        let detail = "must be one of the container or initContainer names in the pod template";
        errs.invalid(format!("{field_path}.containerName"), v["containerName"].clone(), detail);
    }

    let field_path = format_args!("{field_path}.values");
    let values = v["values"].items();
    if values.is_empty() {
        errs.invalid(field_path, Value::Array(Vec::new()), "at least one value is required");
    } else if values.len() > MAX_EXIT_CODES {
        errs.too_many(field_path, values.len(), MAX_EXIT_CODES);
    }

    let mut seen = BTreeSet::new();
    for (i, code) in values.iter().enumerate() {
        if code.as_int() == Some(0) && operator == "In" {
            errs.invalid(format!("{field_path}[{i}]"), 0, "must not be 0 for the In operator");
        }
        if !seen.insert(code.as_int()) {
            errs.duplicate(format!("{field_path}[{i}]"), code.clone());
        }
    }

    if !values.is_sorted_by_key(Value::as_int) {
        errs.invalid(field_path, v["values"].clone(), "must be ordered");
    }
}

fn validate_on_pod_conditions(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    let list = v.items();
    if list.len() > MAX_RULES {
        errs.too_many(field_path, list.len(), MAX_RULES);
    }

    for (i, c) in list.iter().enumerate() {
        let kind = c["type"].text();
        add_invalid(
            format_args!("{field_path}[{i}].type"),
            kind,
            names::validate_qualified_name(kind),
            errs,
        );

        let field_path = format_args!("{field_path}[{i}].status");
        let supported = ["False", "True", "Unknown"];
        match c["status"].text() {
            "" => errs.required(field_path, "valid values: [\"False\" \"True\" \"Unknown\"]"),
            _ => validate_required_enum(field_path, &c["status"], &supported, errs),
        }
    }
}

/// Validates `successPolicy`.
fn validate_success_policy(path: FieldPath<'_>, spec: &Value, errs: &mut FieldErrors) {
    let Some(policy) = spec.get("successPolicy") else { return };
    if spec["completionMode"].text() != "Indexed" {
        let detail = "requires indexed completion mode";
        return errs.invalid(
            format_args!("{path}.successPolicy"),
            to_go_field_names(policy),
            detail,
        );
    }

    let field_path = format_args!("{path}.successPolicy.rules");
    let rules = spec["successPolicy"]["rules"].items();
    if rules.is_empty() {
        let detail = "at least one rules must be specified when the successPolicy is specified";
        errs.required(field_path, detail);
    }

    if rules.len() > MAX_RULES {
        errs.too_many(field_path, rules.len(), MAX_RULES);
    }

    let completions = spec["completions"].as_int().unwrap_or(0);
    for (i, rule) in rules.iter().enumerate() {
        let field_path = format_args!("{field_path}[{i}]");
        let count = rule["succeededCount"].as_int();
        let indexes = rule["succeededIndexes"].as_str();

        if count.is_none() && indexes.is_none() {
            let detail = "at least one of succeededCount or succeededIndexes must be specified";
            errs.required(field_path, detail);
        }

        if indexes.is_some_and(|detail| detail.len() > MAX_INDEXES_BYTES) {
            errs.too_long(format!("{field_path}.succeededIndexes"), MAX_INDEXES_BYTES);
        }

        let total = indexes.map(|detail| count_indexes(detail, completions));
        if let Some(Err(detail)) = &total {
            errs.invalid(
                format!("{field_path}.succeededIndexes"),
                rule["succeededIndexes"].clone(),
                format!("error parsing succeededIndexes: {detail}"),
            );
        }

        let Some(count) = count else { continue };
        let field = format_args!("{field_path}.succeededCount");
        validate_non_negative(field, &rule["succeededCount"], errs);

        let completions_hint = "(the number of specified completions)";
        let indexes_hint = "(the number of indexes in the specified succeededIndexes field)";
        if count > completions {
            let detail = format!("must be less than or equal to {completions} {completions_hint}");
            errs.invalid(field, count, detail);
        }

        if let Some(total) = total.map(Result::unwrap_or_default)
            && count > total
        {
            errs.invalid(
                field,
                count,
                format!("must be less than or equal to {total} {indexes_hint}"),
            );
        }
    }
}

/// A syntax error in a list of Job completion indexes.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum IndexListError {
    #[error("cannot convert string to integer for index: {0:?}")]
    NotANumber(String),
    #[error("too large index: {0:?}")]
    TooLarge(String),
    #[error(
        "the fragment {0:?} violates the requirement that an index interval can have at most two \
         parts separated by '-'"
    )]
    TooManyParts(String),
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    NotIncreasing { previous: i64, current: i64 },
}

/// Counts the indexes in a list such as `1,3-5`. Fails if it is malformed or not in increasing
/// order.
pub(super) fn count_indexes(text: &str, completions: i64) -> Result<i64, IndexListError> {
    let mut count = 0;
    let mut last = -1;
    for interval in parse_intervals(text, completions) {
        let (first, end) = interval?;
        if first <= last {
            return Err(IndexListError::NotIncreasing { previous: last, current: first });
        }

        count += end - first + 1;
        last = end;
    }

    Ok(count)
}

/// Parses an index list into inclusive (first, last) intervals.
pub(super) fn parse_intervals(
    text: &str,
    completions: i64,
) -> impl Iterator<Item = Result<(i64, i64), IndexListError>> {
    let number = move |text: &str| match text.parse::<i64>() {
        Err(_) => Err(IndexListError::NotANumber(text.to_owned())),
        Ok(n) if n >= completions => Err(IndexListError::TooLarge(text.to_owned())),
        Ok(n) => Ok(n),
    };

    let parts = text.split(',').filter(move |_| !text.is_empty());
    parts.map(move |part| {
        let Some((from, to)) = part.split_once('-') else { return number(part).map(|n| (n, n)) };
        if to.contains('-') {
            return Err(IndexListError::TooManyParts(part.to_owned()));
        }

        match (number(from)?, number(to)?) {
            (first, end) if first < end => Ok((first, end)),
            (first, end) => Err(IndexListError::NotIncreasing { previous: first, current: end }),
        }
    })
}

/// Validates `managedBy`, which names an external Job controller.
fn validate_managed_by(field_path: FieldPath<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.is_null() {
        return;
    }

    let managed_by = v.text();
    super::validate_domain_prefixed_path(field_path, managed_by, errs);

    if managed_by.len() > 63 {
        errs.too_long(field_path, 63);
    }
}

/// Validates a CronJob.
pub fn validate_cron_job(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let schedule = spec["schedule"].text();
    if schedule.is_empty() {
        errs.required("spec.schedule", "");
    } else if let Err(e) = component_helpers::cron::Schedule::parse(schedule) {
        errs.invalid("spec.schedule", schedule, e.to_string());
    }

    // A schedule that already had `TZ` or `CRON_TZ` stays valid on update.
    let had_tz = old.is_some_and(|old| old["spec"]["schedule"].text().contains("TZ"));
    if schedule.contains("TZ") && (!had_tz || spec.has("timeZone")) {
        let detail = if had_tz {
            "cannot use both timeZone field and TZ or CRON_TZ in schedule"
        } else {
            "cannot use TZ or CRON_TZ in schedule, use timeZone field instead"
        };
        errs.invalid("spec.schedule", schedule, detail);
    }

    let deadline = &spec["startingDeadlineSeconds"];
    validate_non_negative(format_args!("spec.startingDeadlineSeconds"), deadline, errs);
    if old.is_none_or(|old| old["spec"]["timeZone"] != spec["timeZone"]) {
        cron::validate_time_zone(format_args!("spec.timeZone"), &spec["timeZone"], errs);
    }

    let supported = ["Allow", "Forbid", "Replace"];
    validate_required_enum(
        format_args!("spec.concurrencyPolicy"),
        &spec["concurrencyPolicy"],
        &supported,
        errs,
    );

    let job = &spec["jobTemplate"]["spec"];
    validate_job_spec(format_args!("spec.jobTemplate.spec"), job, errs);

    if job.has("selector") {
        let field_path = "spec.jobTemplate.spec.selector";
        errs.invalid(field_path, job["selector"].clone(), "`selector` will be auto-generated");
    }

    if job["manualSelector"].as_bool() == Some(true) {
        let field_path = "spec.jobTemplate.spec.manualSelector";
        errs.not_supported(field_path, true, &["nil", "false"]);
    }

    for key in ["successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        validate_non_negative(format_args!("spec.{key}"), &spec[key], errs);
    }

    // The controller appends 11 characters to name a Job, and a Job's name must fit in 63.
    let cron_job_name = apimachinery::meta::name(new);
    if old.is_none() && cron_job_name.len() > 52 {
        errs.invalid("metadata.name", cron_job_name, "must be no more than 52 characters");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_lists_must_increase() {
        assert_eq!(count_indexes("1,3-5", 6), Ok(4));
        assert_eq!(count_indexes("", 6), Ok(0));
        assert!(count_indexes("3-5", 5).is_err());
        assert!(count_indexes("3,1", 5).is_err());
        assert!(count_indexes("x", 5).is_err());
        assert!(count_indexes("2-2", 5).is_err());
        assert!(count_indexes("1-2-3", 5).is_err());
    }

    #[test]
    fn pod_failure_policy_errors_are_reported() {
        let spec = apimachinery::json!({"podFailurePolicy": {"rules": [
            {"action": "Foo", "onExitCodes": {"operator": "In", "values": [3, 0]}},
            {"action": "FailIndex"}
        ]}});

        let mut errs = FieldErrors::new();
        validate_pod_failure_policy(format_args!("s"), &spec, &mut errs);

        let fields: Vec<String> =
            errs.iter().map(|e| e.field.replace("s.podFailurePolicy.rules", "r")).collect();
        let expected = [
            "r[0].action",
            "r[0].onExitCodes.values[1]",
            "r[0].onExitCodes.values",
            "r[1].action",
            "r[1]",
        ];
        assert_eq!(fields, expected);
    }
}
