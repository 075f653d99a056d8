//! Rules of jobs and cron jobs.

pub(crate) mod cron;
pub mod job_status;

use std::collections::BTreeSet;

use super::apps::{MISMATCH, template_rules};
use super::{
    At, IMMUTABLE, internal, label_selector, non_negative, one_of, one_of_if_set, reasons,
    selector_matches,
};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

const INDEXED_PARALLELISM_MAX: i64 = 100_000;
const MANY_INDEXES_AT_ONCE_MAX: i64 = 10_000;
const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const INDEXES_BYTES_MAX: usize = 64 << 10;

/// Job.
pub fn job(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    if spec["manualSelector"].as_bool() != Some(true) && !spec["selector"].is_null() {
        generated_labels(new, errs);
    }
    selected_job_spec(spec, errs);
    let last = spec["completions"].as_int().unwrap_or(0) - 1;
    let host = format!("{}-{last}", apimachinery::meta::name(new));
    if spec["completionMode"].text() == "Indexed"
        && last >= 0
        && !names::dns_label(&host).is_empty()
    {
        let text = format!("will not able to create pod with invalid DNS label: {host}");
        errs.invalid("metadata.name", apimachinery::meta::name(new), text);
    }
    let Some(old) = old else { return };
    // Once for the job and once for its change, as upstream reports it.
    selected_job_spec(spec, errs);
    changed_spec(spec, old, errs);
}

/// The spec of a job that has its selector.
fn selected_job_spec(spec: &Value, errs: &mut FieldErrors) {
    job_spec(format_args!("spec"), spec, errs);
    let found = &spec["template"]["metadata"]["labels"];
    if spec["selector"].is_null() {
        errs.required("spec.selector", "");
    }
    label_selector(format_args!("spec.selector"), &spec["selector"], errs);
    let readable = apimachinery::selector::LabelSelector::from_object(&spec["selector"]).is_ok();
    if readable && (spec["selector"].is_null() || !selector_matches(&spec["selector"], found)) {
        errs.invalid("spec.template.metadata.labels", found.clone(), MISMATCH);
    }
}

fn changed_spec(spec: &Value, old: &Value, errs: &mut FieldErrors) {
    let o = &old["spec"];
    if spec["completions"] != o["completions"] {
        let at = "spec.completions";
        if spec["completionMode"].text() != "Indexed" {
            errs.invalid(at, spec["completions"].clone(), IMMUTABLE);
        } else if spec.has("completions") && spec["completions"] != spec["parallelism"] {
            let text = "can only be modified in tandem with spec.parallelism";
            errs.invalid(at, spec["completions"].clone(), text);
        }
    }
    for key in [
        "selector",
        "completionMode",
        "podFailurePolicy",
        "backoffLimitPerIndex",
        "managedBy",
        "successPolicy",
    ] {
        if spec[key] != o[key] {
            let shown =
                if key.ends_with("Policy") { internal(&spec[key]) } else { spec[key].clone() };
            errs.invalid(format!("spec.{key}"), shown, IMMUTABLE);
        }
    }
    // While a job is suspended and none of its pods is left, what they ask for and where they may run can change.
    let stopped = old["status"]["startTime"].is_null()
        || apimachinery::meta::condition(old, "Suspended")
            .is_some_and(|c| c["status"].text() == "True");
    let still = o["suspend"].as_bool() == Some(true)
        && stopped
        && old["status"]["active"].as_int().unwrap_or(0) == 0;
    let bare = |v: &Value| {
        let mut template = v["template"].clone();
        if !still {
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
    let (at, shown) = match still {
        true => ("spec.template.spec", &spec["template"]["spec"]),
        false => ("spec.template", &spec["template"]),
    };
    if bare(spec) != bare(o) {
        errs.invalid(at, internal(shown), IMMUTABLE);
    }
}

/// The labels that pods of a job get by themselves, and the selector that finds them.
fn generated_labels(new: &Value, errs: &mut FieldErrors) {
    let (uid, name) = (apimachinery::meta::uid(new), apimachinery::meta::name(new));
    let mut wanted = Value::object();
    let found = &new["spec"]["template"]["metadata"]["labels"];
    for (key, value) in [
        ("controller-uid", uid),
        ("job-name", name),
        ("batch.kubernetes.io/controller-uid", uid),
        ("batch.kubernetes.io/job-name", name),
    ] {
        wanted.set(key, value);
        let (at, text) =
            (format!("spec.template.metadata.labels[{key}]"), format!("must be '{value}'"));
        match found.get(key) {
            None => errs.required(at, text),
            Some(label) if label.text() != value => errs.invalid(at, found.clone(), text),
            Some(_) => {}
        }
    }
    let selector = &new["spec"]["selector"];
    let readable = apimachinery::selector::LabelSelector::from_object(selector).is_ok();
    if readable && !selector_matches(selector, &wanted) {
        errs.invalid("spec.selector", selector.clone(), "`selector` not auto-generated");
    }
}

fn job_spec(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    for key in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        non_negative(format_args!("{path}.{key}"), &spec[key], errs);
    }
    if spec.has("completionMode") {
        let modes = ["NonIndexed", "Indexed"];
        one_of_if_set(format_args!("{path}.completionMode"), &spec["completionMode"], &modes, errs);
        if spec["completionMode"].text() == "Indexed" && spec["completions"].is_null() {
            let text = "when completion mode is Indexed";
            errs.required(format!("{path}.completions"), text);
        }
    }
    indexed(path, spec, errs);
    failure_policy(path, spec, errs);
    success_policy(path, spec, errs);
    let replacements: &[&str] =
        if spec.has("podFailurePolicy") { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    let replaced = &spec["podReplacementPolicy"];
    if !replaced.is_null() && !replacements.contains(&replaced.text()) {
        errs.not_supported(format!("{path}.podReplacementPolicy"), replaced.clone(), replacements);
    }
    managed_by(format_args!("{path}.managedBy"), &spec["managedBy"], errs);
    template_rules(format_args!("{path}.template"), &spec["template"], errs);
    let policy = spec["template"]["spec"]["restartPolicy"].text();
    let at = format_args!("{path}.template.spec.restartPolicy");
    match policy {
        "Always" => errs.required(at, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if spec.has("podFailurePolicy") => {
            let text = "only \"Never\" is supported when podFailurePolicy is specified";
            errs.invalid(at, policy, text);
        }
        "OnFailure" | "Never" => {}
        _ => errs.not_supported(at, policy, &["OnFailure", "Never"]),
    }
}

/// A job with very many indexes that fail by themselves runs few at a time.
fn many_indexes(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    if !spec.has("maxFailedIndexes") {
        let text = format!("must be specified when completions is above {INDEXED_PARALLELISM_MAX}");
        errs.required(format!("{path}.maxFailedIndexes"), text);
    }
    for key in ["parallelism", "maxFailedIndexes"] {
        if let Some(n) = spec[key].as_int().filter(|n| *n > MANY_INDEXES_AT_ONCE_MAX) {
            let text = format!(
                "must be less than or equal to {MANY_INDEXES_AT_ONCE_MAX} when completions are above \
                 {INDEXED_PARALLELISM_MAX} and used with backoff limit per index"
            );
            errs.invalid(format!("{path}.{key}"), n, text);
        }
    }
}

/// What only jobs whose pods have numbers can ask for.
fn indexed(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    let number = |key: &str| spec[key].as_int();
    if spec.has("maxFailedIndexes") && !spec.has("backoffLimitPerIndex") {
        let text = "when maxFailedIndexes is specified";
        errs.required(format!("{path}.backoffLimitPerIndex"), text);
    }
    if spec["completionMode"].text() == "Indexed" {
        if let Some(n) = number("parallelism").filter(|n| *n > INDEXED_PARALLELISM_MAX) {
            let text = "must be less than or equal to 100000 when completion mode is Indexed";
            errs.invalid(format!("{path}.parallelism"), n, text);
        }
        let most = number("maxFailedIndexes");
        if let (Some(n), Some(completions)) = (most, number("completions"))
            && n > completions
        {
            let text = "must be less than or equal to completions";
            errs.invalid(format!("{path}.maxFailedIndexes"), n, text);
        }
        if let Some(n) = most.filter(|n| *n > INDEXED_PARALLELISM_MAX) {
            let text = format!("must be less than or equal to {INDEXED_PARALLELISM_MAX}");
            errs.invalid(format!("{path}.maxFailedIndexes"), n, text);
        }
        let many = number("completions").is_some_and(|n| n > INDEXED_PARALLELISM_MAX);
        if many && spec.has("backoffLimitPerIndex") {
            many_indexes(path, spec, errs);
        }
        return;
    }
    for key in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
        if let Some(v) = spec.get(key) {
            errs.invalid(format!("{path}.{key}"), internal(v), "requires indexed completion mode");
        }
    }
}

/// What the failure of a pod means.
fn failure_policy(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    let at = format_args!("{path}.podFailurePolicy.rules");
    let rules = spec["podFailurePolicy"]["rules"].items();
    if rules.len() > RULES_MAX {
        errs.too_many(at, rules.len(), RULES_MAX);
    }
    let pod = &spec["template"]["spec"];
    let lists = ["containers", "initContainers"].into_iter().flat_map(|l| pod[l].items());
    let names: Vec<&str> = lists.map(|c| c["name"].text()).collect();
    let known = ["Count", "FailIndex", "FailJob", "Ignore"];
    for (i, rule) in rules.iter().enumerate() {
        let at = format_args!("{at}[{i}]");
        let (field, action) = (format!("{at}.action"), rule["action"].text());
        match action {
            "" => errs.required(field, format!("valid values: {known:?}").replace(", ", " ")),
            "FailIndex" if !spec.has("backoffLimitPerIndex") => {
                errs.invalid(field, action, "requires the backoffLimitPerIndex to be set");
            }
            _ if !known.contains(&action) => errs.not_supported(field, action, &known),
            _ => {}
        }
        if rule.has("onExitCodes") {
            exit_codes(format_args!("{at}.onExitCodes"), &rule["onExitCodes"], &names, errs);
        }
        pod_conditions(format_args!("{at}.onPodConditions"), &rule["onPodConditions"], errs);
        let what = "OnExitCodes and OnPodConditions is";
        match (rule.has("onExitCodes"), rule["onPodConditions"].is_empty()) {
            (true, false) => {
                errs.invalid(at, internal(rule), format!("specifying both {what} not supported"));
            }
            (false, true) => {
                errs.invalid(at, internal(rule), format!("specifying one of {what} required"));
            }
            _ => {}
        }
    }
}

fn exit_codes(at: At<'_>, v: &Value, names: &[&str], errs: &mut FieldErrors) {
    let (field, operator) = (format!("{at}.operator"), v["operator"].text());
    match operator {
        "" => errs.required(field, "valid values: [\"In\" \"NotIn\"]"),
        "In" | "NotIn" => {}
        other => errs.not_supported(field, other, &["In", "NotIn"]),
    }
    if v.get("containerName").is_some_and(|n| !names.contains(&n.text())) {
        let text = "must be one of the container or initContainer names in the pod template";
        errs.invalid(format!("{at}.containerName"), v["containerName"].clone(), text);
    }
    let at = format_args!("{at}.values");
    let values = v["values"].items();
    if values.is_empty() {
        errs.invalid(at, Value::Array(Vec::new()), "at least one value is required");
    } else if values.len() > EXIT_CODES_MAX {
        errs.too_many(at, values.len(), EXIT_CODES_MAX);
    }
    let mut before = BTreeSet::new();
    for (i, code) in values.iter().enumerate() {
        if code.as_int() == Some(0) && operator == "In" {
            errs.invalid(format!("{at}[{i}]"), 0, "must not be 0 for the In operator");
        }
        if !before.insert(code.as_int()) {
            errs.duplicate(format!("{at}[{i}]"), code.clone());
        }
    }
    if !values.is_sorted_by_key(Value::as_int) {
        errs.invalid(at, v["values"].clone(), "must be ordered");
    }
}

fn pod_conditions(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    let list = v.items();
    if list.len() > RULES_MAX {
        errs.too_many(at, list.len(), RULES_MAX);
    }
    for (i, c) in list.iter().enumerate() {
        let kind = c["type"].text();
        reasons(format_args!("{at}[{i}].type"), kind, names::qualified(kind), errs);
        let (at, known) = (format_args!("{at}[{i}].status"), ["False", "True", "Unknown"]);
        match c["status"].text() {
            "" => errs.required(at, "valid values: [\"False\" \"True\" \"Unknown\"]"),
            _ => one_of(at, &c["status"], &known, errs),
        }
    }
}

/// When some of the indexes are enough.
fn success_policy(path: At<'_>, spec: &Value, errs: &mut FieldErrors) {
    if !spec.has("successPolicy") || spec["completionMode"].text() != "Indexed" {
        return;
    }
    let at = format_args!("{path}.successPolicy.rules");
    let rules = spec["successPolicy"]["rules"].items();
    if rules.is_empty() {
        let text = "at least one rules must be specified when the successPolicy is specified";
        errs.required(at, text);
    }
    if rules.len() > RULES_MAX {
        errs.too_many(at, rules.len(), RULES_MAX);
    }
    let completions = spec["completions"].as_int().unwrap_or(0);
    for (i, rule) in rules.iter().enumerate() {
        let at = format_args!("{at}[{i}]");
        let (count, indexes) = (rule["succeededCount"].as_int(), rule["succeededIndexes"].as_str());
        if count.is_none() && indexes.is_none() {
            let text = "at least one of succeededCount or succeededIndexes must be specified";
            errs.required(at, text);
        }
        if indexes.is_some_and(|text| text.len() > INDEXES_BYTES_MAX) {
            errs.too_long(format!("{at}.succeededIndexes"), INDEXES_BYTES_MAX);
        }
        let many = indexes.map(|text| index_count(text, completions));
        if let Some(Err(text)) = &many {
            errs.invalid(
                format!("{at}.succeededIndexes"),
                rule["succeededIndexes"].clone(),
                format!("error parsing succeededIndexes: {text}"),
            );
        }
        let Some(count) = count else { continue };
        let field = format_args!("{at}.succeededCount");
        non_negative(field, &rule["succeededCount"], errs);
        let numbered = "(the number of specified completions)";
        let indexed = "(the number of indexes in the specified succeededIndexes field)";
        if count > completions {
            let text = format!("must be less than or equal to {completions} {numbered}");
            errs.invalid(field, count, text);
        }
        if let Some(Ok(many)) = many
            && count > many
        {
            errs.invalid(field, count, format!("must be less than or equal to {many} {indexed}"));
        }
    }
}

/// How many indexes a text like `1,3-5` names.
pub(super) fn index_count(text: &str, completions: i64) -> Result<i64, String> {
    let (mut count, mut last) = (0, -1);
    for interval in intervals(text, completions) {
        let (first, end) = interval?;
        if first <= last {
            return Err(format!("non-increasing order, previous: {last}, current: {first}"));
        }
        count += end - first + 1;
        last = end;
    }
    Ok(count)
}

/// The first and the last index of each part of such a text, or what is wrong with it.
pub(super) fn intervals(
    text: &str,
    completions: i64,
) -> impl Iterator<Item = Result<(i64, i64), String>> {
    let number = move |text: &str| match text.parse::<i64>() {
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
        Ok(n) if n >= completions => Err(format!("too large index: {text:?}")),
        Ok(n) => Ok(n),
    };
    let parts = text.split(',').filter(move |_| !text.is_empty());
    parts.map(move |part| {
        let Some((from, to)) = part.split_once('-') else { return number(part).map(|n| (n, n)) };
        if to.contains('-') {
            return Err(format!(
                "the fragment {part:?} violates the requirement that an index interval can have at most two parts \
                 separated by '-'"
            ));
        }
        match (number(from)?, number(to)?) {
            (first, end) if first < end => Ok((first, end)),
            (first, end) => {
                Err(format!("non-increasing order, previous: {first}, current: {end}"))
            }
        }
    })
}

/// Whose the job is, if not the built-in controller's.
fn managed_by(at: At<'_>, v: &Value, errs: &mut FieldErrors) {
    if v.is_null() {
        return;
    }
    let text = v.text();
    super::domain_path(at, text, errs);
    if text.len() > 63 {
        errs.too_long(at, 63);
    }
}

/// CronJob.
pub fn cron_job(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let text = spec["schedule"].text();
    if text.is_empty() {
        errs.required("spec.schedule", "");
    } else if let Err(e) = cron::parse(text) {
        errs.invalid("spec.schedule", text, e);
    }
    // Schedules that were let in with a time zone of their own stay in.
    let kept = old.is_some_and(|old| old["spec"]["schedule"].text().contains("TZ"));
    if text.contains("TZ") && (!kept || spec.has("timeZone")) {
        let why = if kept {
            "cannot use both timeZone field and TZ or CRON_TZ in schedule"
        } else {
            "cannot use TZ or CRON_TZ in schedule, use timeZone field instead"
        };
        errs.invalid("spec.schedule", text, why);
    }
    for key in ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        non_negative(format_args!("spec.{key}"), &spec[key], errs);
    }
    let known = ["Allow", "Forbid", "Replace"];
    one_of(format_args!("spec.concurrencyPolicy"), &spec["concurrencyPolicy"], &known, errs);
    if old.is_none_or(|old| old["spec"]["timeZone"] != spec["timeZone"]) {
        cron::time_zone(format_args!("spec.timeZone"), &spec["timeZone"], errs);
    }
    let job = &spec["jobTemplate"]["spec"];
    job_spec(format_args!("spec.jobTemplate.spec"), job, errs);
    if job.has("selector") {
        let at = "spec.jobTemplate.spec.selector";
        errs.invalid(at, job["selector"].clone(), "`selector` will be auto-generated");
    }
    if job["manualSelector"].as_bool() == Some(true) {
        let at = "spec.jobTemplate.spec.manualSelector";
        errs.not_supported(at, true, &["nil", "false"]);
    }
    let n = apimachinery::meta::name(new);
    if old.is_none() && n.len() > 52 {
        errs.invalid("metadata.name", n, "must be no more than 52 characters");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_are_counted_in_order() {
        assert_eq!(index_count("1,3-5", 6), Ok(4));
        assert_eq!(index_count("", 6), Ok(0));
        assert!(index_count("3-5", 5).is_err());
        assert!(index_count("3,1", 5).is_err());
        assert!(index_count("x", 5).is_err());
        assert!(index_count("2-2", 5).is_err());
        assert!(index_count("1-2-3", 5).is_err());
    }

    #[test]
    fn a_policy_about_failures_is_read_closely() {
        let spec = apimachinery::json!({"podFailurePolicy": {"rules": [
            {"action": "Foo", "onExitCodes": {"operator": "In", "values": [3, 0]}},
            {"action": "FailIndex"}
        ]}});
        let mut errs = FieldErrors::new();
        failure_policy(format_args!("s"), &spec, &mut errs);
        let fields: Vec<String> =
            errs.iter().map(|e| e.field.replace("s.podFailurePolicy.rules", "r")).collect();
        let wanted = [
            "r[0].action",
            "r[0].onExitCodes.values[1]",
            "r[0].onExitCodes.values",
            "r[1].action",
            "r[1]",
        ];
        assert_eq!(fields, wanted);
    }
}
