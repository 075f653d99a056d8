//! Rules of the kinds that make pods: deployments and the like, jobs.

use super::core::pod;
use super::{
    At, IMMUTABLE, among, int_or_percent, internal, label_selector, labels, non_negative,
    not_above_100_percent, one_of_if_set, reasons, selector_matches, selects_all,
};
use apimachinery::error::FieldErrors;
use apimachinery::intstr::{int_or_zero, percent};
use apimachinery::names;
use apimachinery::value::Value;

pub(super) const MISMATCH: &str = "`selector` does not match template `labels`";

/// How messages name a kind of workload.
struct Words {
    /// Of an empty selector.
    kind: &'static str,
    /// Of pods that end by themselves.
    owner: &'static str,
    /// Of a selector that cannot be read; the template is then not looked at. Daemon sets say nothing of it, nor of a
    /// selector that is missing.
    unreadable: Option<&'static str>,
}

/// ReplicaSet has the words of Deployment.
const DEPLOYMENT: Words =
    Words { kind: "deployment", owner: "ReplicaSet", unreadable: Some("invalid label selector") };
const DAEMON_SET: Words = Words { kind: "daemonset", owner: "DaemonSet", unreadable: None };
const STATEFUL_SET: Words =
    Words { kind: "statefulset", owner: "StatefulSet", unreadable: Some("") };

/// Selector and template of a workload.
fn selector_and_template(spec: &Value, words: &Words, errs: &mut FieldErrors) {
    let (selector, template) = (&spec["selector"], &spec["template"]);
    let mut readable = apimachinery::selector::LabelSelector::from_object(selector).is_ok();
    if !selector.is_null() {
        let before = errs.len();
        label_selector(format_args!("spec.selector"), selector, errs);
        readable &= errs.len() == before;
        if selects_all(selector) {
            let text = format!("empty selector is invalid for {}", words.kind);
            errs.invalid("spec.selector", selector.clone(), text);
        }
    } else if words.unreadable.is_some() {
        errs.required("spec.selector", "");
    }
    if readable {
        let found = &template["metadata"]["labels"];
        let unselected =
            selector.is_null() || (!selects_all(selector) && !selector_matches(selector, found));
        if unselected {
            errs.invalid("spec.template.metadata.labels", found.clone(), MISMATCH);
        }
    } else if let Some(text) = words.unreadable {
        errs.invalid("spec.selector", selector.clone(), text);
        return;
    }
    template_rules(format_args!("spec.template"), template, errs);
    always(template, words.owner, errs);
}

pub(super) fn template_rules(path: At<'_>, template: &Value, errs: &mut FieldErrors) {
    labels(format_args!("{path}.labels"), &template["metadata"]["labels"], errs);
    let at = format_args!("{path}.annotations");
    for (key, _) in template["metadata"]["annotations"].members() {
        reasons(at, key, names::qualified(&key.to_lowercase()), errs);
    }
    pod::annotations(at, template, &template["spec"], errs);
    pod::spec(format_args!("{path}.spec"), &template["spec"], errs);
}

/// Pods that are replaced do not end by themselves.
fn always(template: &Value, owner: &str, errs: &mut FieldErrors) {
    let policy = &template["spec"]["restartPolicy"];
    among(format_args!("spec.template.spec.restartPolicy"), policy, &["Always"], errs);
    if template["spec"].has("activeDeadlineSeconds") {
        let text = format!("activeDeadlineSeconds in {owner} is not Supported");
        errs.forbidden("spec.template.spec.activeDeadlineSeconds", text);
    }
}

fn fixed_selector(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old
        && new["spec"]["selector"] != old["spec"]["selector"]
    {
        errs.invalid("spec.selector", new["spec"]["selector"].clone(), IMMUTABLE);
    }
}

/// Deployment.
pub fn deployment(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    non_negative(format_args!("spec.replicas"), &spec["replicas"], errs);
    selector_and_template(spec, &DEPLOYMENT, errs);
    deployment_strategy(&spec["strategy"], errs);
    non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);
    non_negative(format_args!("spec.revisionHistoryLimit"), &spec["revisionHistoryLimit"], errs);
    if let Some(n) = spec["progressDeadlineSeconds"].as_int() {
        non_negative(
            format_args!("spec.progressDeadlineSeconds"),
            &spec["progressDeadlineSeconds"],
            errs,
        );
        if n <= spec["minReadySeconds"].as_int().unwrap_or(0) {
            errs.invalid("spec.progressDeadlineSeconds", n, "must be greater than minReadySeconds");
        }
    }
    fixed_selector(new, old, errs);
}

fn deployment_strategy(s: &Value, errs: &mut FieldErrors) {
    let rolling = &s["rollingUpdate"];
    match s["type"].text() {
        "Recreate" => {
            if !rolling.is_null() {
                errs.forbidden(
                    "spec.strategy.rollingUpdate",
                    "may not be specified when strategy `type` is 'Recreate'",
                );
            }
        }
        "RollingUpdate" => {
            if rolling.is_null() {
                errs.required(
                    "spec.strategy.rollingUpdate",
                    "this should be defaulted and never be nil",
                );
                return;
            }
            let path = "spec.strategy.rollingUpdate";
            let (unavailable, surge) = (&rolling["maxUnavailable"], &rolling["maxSurge"]);
            int_or_percent(format_args!("{path}.maxUnavailable"), unavailable, errs);
            int_or_percent(format_args!("{path}.maxSurge"), surge, errs);
            let zero =
                |v: &Value| percent(v).unwrap_or_else(|| int_or_zero(v)) == 0 && well_formed(v);
            if zero(unavailable) && zero(surge) {
                let text = "may not be 0 when `maxSurge` is 0";
                errs.invalid(format!("{path}.maxUnavailable"), unavailable.clone(), text);
            }
            not_above_100_percent(format_args!("{path}.maxUnavailable"), unavailable, errs);
        }
        _ => errs.not_supported("spec.strategy", internal(s), &["Recreate", "RollingUpdate"]),
    }
}

fn well_formed(v: &Value) -> bool {
    v.as_str().is_none() || percent(v).is_some()
}

/// ReplicaSet.
pub fn replica_set(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    non_negative(format_args!("spec.replicas"), &spec["replicas"], errs);
    non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);
    selector_and_template(spec, &DEPLOYMENT, errs);
    fixed_selector(new, old, errs);
}

/// ReplicationController.
pub fn replication_controller(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);
    if spec["selector"].is_empty() {
        errs.required("spec.selector", "");
    }
    non_negative(format_args!("spec.replicas"), &spec["replicas"], errs);
    let template = &spec["template"];
    if template.is_null() {
        errs.required("spec.template", "");
        return;
    }
    let found = &template["metadata"]["labels"];
    let selector = apimachinery::selector::LabelSelector::from_map(&spec["selector"]);
    if !selector.is_empty() && !selector.matches_labels(found) {
        errs.invalid("spec.template.metadata.labels", found.clone(), MISMATCH);
    }
    template_rules(format_args!("spec.template"), template, errs);
    always(template, "ReplicationController", errs);
}

/// DaemonSet.
pub fn daemon_set(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    selector_and_template(spec, &DAEMON_SET, errs);
    non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);
    let strategy = &spec["updateStrategy"];
    match strategy["type"].text() {
        "OnDelete" => {}
        "RollingUpdate" => daemon_set_rolling(&strategy["rollingUpdate"], errs),
        _ => errs.not_supported(
            "spec.updateStrategy",
            internal(strategy),
            &["RollingUpdate", "OnDelete"],
        ),
    }
    non_negative(format_args!("spec.revisionHistoryLimit"), &spec["revisionHistoryLimit"], errs);
    fixed_selector(new, old, errs);
}

fn daemon_set_rolling(r: &Value, errs: &mut FieldErrors) {
    let path = "spec.updateStrategy.rollingUpdate";
    if r.is_null() {
        errs.required(path, "");
        return;
    }
    let (unavailable, surge) = (&r["maxUnavailable"], &r["maxSurge"]);
    for (key, v) in [("maxUnavailable", unavailable), ("maxSurge", surge)] {
        let at = format_args!("{path}.{key}");
        int_or_percent(at, v, errs);
        not_above_100_percent(at, v, errs);
    }
    let some = |v: &Value| percent(v).unwrap_or_else(|| int_or_zero(v)) != 0;
    match (some(unavailable), some(surge)) {
        (true, true) => {
            let text = "may not be set when maxUnavailable is non-zero";
            errs.invalid(format!("{path}.maxSurge"), surge.clone(), text);
        }
        (false, false) => {
            errs.required(format!("{path}.maxUnavailable"), "cannot be 0 when maxSurge is 0");
        }
        _ => {}
    }
}

const STATEFUL_ALLOWED: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

/// StatefulSet.
pub fn stateful_set(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let policy = spec["podManagementPolicy"].text();
    if !matches!(policy, "OrderedReady" | "Parallel") {
        let text = "must be 'OrderedReady' or 'Parallel'";
        errs.invalid("spec.podManagementPolicy", policy, text);
    }
    // Its pods' host names are made of it. What is no name at all has been said.
    let own = apimachinery::meta::name(new);
    if old.is_none() && names::dns_subdomain(own).is_empty() {
        reasons(format_args!("metadata.name"), own, names::dns_label(own), errs);
    }
    let service = spec["serviceName"].text();
    if old.is_none() && !service.is_empty() {
        reasons(format_args!("spec.serviceName"), service, names::dns_label(service), errs);
    }
    let claims = spec["volumeClaimTemplates"].items();
    for (i, claim) in claims.iter().enumerate().filter(|_| old.is_none()) {
        let at = format_args!("spec.volumeClaimTemplates[{i}].spec");
        super::core::claim_spec(at, &claim["spec"], errs);
    }
    stateful_strategy(&spec["updateStrategy"], errs);
    for key in ["whenDeleted", "whenScaled"] {
        let policy = &spec["persistentVolumeClaimRetentionPolicy"][key];
        let at = format_args!("spec.persistentVolumeClaimRetentionPolicy.{key}");
        one_of_if_set(at, policy, &["Retain", "Delete"], errs);
    }
    non_negative(format_args!("spec.replicas"), &spec["replicas"], errs);
    non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);
    non_negative(format_args!("spec.ordinals.start"), &spec["ordinals"]["start"], errs);
    selector_and_template(&with_claims(spec), &STATEFUL_SET, errs);
    if let Some(old) = old {
        let bare = |v: &Value| {
            let mut s = v["spec"].clone();
            STATEFUL_ALLOWED.iter().for_each(|k| drop(s.remove(k)));
            s
        };
        if bare(new) != bare(old) {
            errs.forbidden(
                "spec",
                "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                 'minReadySeconds' are forbidden",
            );
        }
    }
}

/// The spec with the volumes that its pods will have, and without the names that they will be given.
fn with_claims(spec: &Value) -> Value {
    let mut spec = spec.clone();
    let claims = spec["volumeClaimTemplates"].clone();
    let Some(pod) = spec.at_mut(&["template", "spec"]) else { return spec };
    pod.remove("hostname");
    pod.remove("subdomain");
    let mut names: Vec<&str> = claims.items().iter().map(apimachinery::meta::name).collect();
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(*name));
    let claimed = |name: &&str| apimachinery::json!({"name": *name, "persistentVolumeClaim": {"claimName": *name}});
    let mut volumes: Vec<Value> = names.iter().map(claimed).collect();
    let others = pod["volumes"].items().iter().filter(|v| !names.contains(&v["name"].text()));
    volumes.extend(others.cloned());
    if !volumes.is_empty() {
        pod.set("volumes", volumes);
    }
    spec
}

fn stateful_strategy(strategy: &Value, errs: &mut FieldErrors) {
    let (at, rolling) = ("spec.updateStrategy", &strategy["rollingUpdate"]);
    match strategy["type"].text() {
        "OnDelete" if !rolling.is_null() => {
            let text = "only allowed for updateStrategy 'RollingUpdate'";
            errs.invalid(format!("{at}.rollingUpdate"), internal(rolling), text);
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            non_negative(format_args!("{at}.rollingUpdate.partition"), &rolling["partition"], errs);
            let (at, most) =
                (format!("{at}.rollingUpdate.maxUnavailable"), &rolling["maxUnavailable"]);
            int_or_percent(format_args!("{at}"), most, errs);
            if !most.is_null() && percent(most).unwrap_or_else(|| int_or_zero(most)) == 0 {
                errs.invalid(&at, most.clone(), "cannot be 0");
            }
            not_above_100_percent(format_args!("{at}"), most, errs);
        }
        _ => errs.invalid(at, internal(strategy), "must be 'RollingUpdate' or 'OnDelete'"),
    }
}

/// Numbers in the status of what runs replicas.
pub fn replica_counts(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    counts(new, old, "readyReplicas", errs);
}

/// The same for a StatefulSet, whose messages name the field in full.
pub fn stateful_counts(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    counts(new, old, "status.readyReplicas", errs);
}

fn counts(new: &Value, old: Option<&Value>, ready: &str, errs: &mut FieldErrors) {
    let status = &new["status"];
    let count = |key: &str| status[key].as_int().unwrap_or(0);
    for key in ["replicas", "observedGeneration", "unavailableReplicas", "terminatingReplicas"] {
        non_negative(format_args!("status.{key}"), &status[key], errs);
    }
    let parts = [
        "fullyLabeledReplicas",
        "updatedReplicas",
        "currentReplicas",
        "readyReplicas",
        "availableReplicas",
    ];
    for key in parts {
        let at = format_args!("status.{key}");
        non_negative(at, &status[key], errs);
        if status.has(key) && count(key) > count("replicas") {
            errs.invalid(at, count(key), "cannot be greater than status.replicas");
        }
        if key == "availableReplicas" && count(key) > count("readyReplicas") {
            errs.invalid(at, count(key), format!("cannot be greater than {ready}"));
        }
    }
    collisions(new, old, errs);
}

/// How often a name was taken only grows.
fn collisions(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let (at, count) = ("status.collisionCount", &new["status"]["collisionCount"]);
    non_negative(format_args!("{at}"), count, errs);
    let before = old.and_then(|old| old["status"]["collisionCount"].as_int());
    if before.is_some_and(|before| count.as_int().is_none_or(|now| now < before)) {
        errs.invalid(at, count.as_int().unwrap_or(0), "cannot be decremented");
    }
}

/// Numbers in the status of a DaemonSet.
pub fn daemon_counts(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    for key in [
        "currentNumberScheduled",
        "numberMisscheduled",
        "desiredNumberScheduled",
        "numberReady",
        "observedGeneration",
        "updatedNumberScheduled",
        "numberAvailable",
        "numberUnavailable",
    ] {
        non_negative(format_args!("status.{key}"), &new["status"][key], errs);
    }
    collisions(new, old, errs);
}

/// ControllerRevision: what a workload once was.
pub fn controller_revision(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    non_negative(format_args!("revision"), &new["revision"], errs);
    match new["data"].opened() {
        Value::Null => errs.required("data", "data is mandatory"),
        Value::Object(_) => {}
        _ => errs.required("data", "data must be a valid JSON object"),
    }
    if old.is_some_and(|old| old["data"] != new["data"]) {
        errs.invalid("data", internal(&new["data"]), IMMUTABLE);
    }
}
