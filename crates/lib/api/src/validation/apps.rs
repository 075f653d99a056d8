//! Validation of Deployment, ReplicaSet, ReplicationController, DaemonSet, StatefulSet and
//! ControllerRevision.
//!
//! Upstream: `pkg/apis/apps/validation`.

use super::core::pod::validate_pod_template_spec;
use super::{
    FIELD_IMMUTABLE, add_invalid, is_empty_selector, selector_matches, validate_enum,
    validate_int_or_percent, validate_label_selector, validate_max_100_percent,
    validate_non_negative, validate_optional_enum,
};
use crate::go_format::to_go_field_names;
use apimachinery::error::FieldErrors;
use apimachinery::intstr::{int_or_zero, parse_percent};
use apimachinery::names;
use apimachinery::value::Value;

pub(super) const SELECTOR_MISMATCH: &str = "`selector` does not match template `labels`";

/// The kind-specific wording of workload error messages.
struct WorkloadMessages {
    /// The kind in the "empty selector" message.
    kind: &'static str,
    /// The kind in the `activeDeadlineSeconds` message.
    owner: &'static str,
    /// The message for an unparsable selector, which also skips template validation. `None` for
    /// DaemonSets, which report neither an unparsable nor a missing selector.
    invalid_selector: Option<&'static str>,
}

/// ReplicaSets use the same wording as Deployments.
const DEPLOYMENT: WorkloadMessages = WorkloadMessages {
    kind: "deployment",
    owner: "ReplicaSet",
    invalid_selector: Some("invalid label selector"),
};
const DAEMON_SET: WorkloadMessages =
    WorkloadMessages { kind: "daemonset", owner: "DaemonSet", invalid_selector: None };
const STATEFUL_SET: WorkloadMessages =
    WorkloadMessages { kind: "statefulset", owner: "StatefulSet", invalid_selector: Some("") };

/// Validates a workload's selector and pod template, and that they match.
fn validate_selector_and_template(
    spec: &Value,
    messages: &WorkloadMessages,
    errs: &mut FieldErrors,
) {
    let selector = &spec["selector"];
    let template = &spec["template"];
    let mut parsable = apimachinery::selector::LabelSelector::from_object(selector).is_ok();

    if !selector.is_null() {
        let errors_before = errs.len();
        validate_label_selector(format_args!("spec.selector"), selector, errs);
        parsable &= errs.len() == errors_before;

        if is_empty_selector(selector) {
            let detail = format!("empty selector is invalid for {}", messages.kind);
            errs.invalid("spec.selector", selector.clone(), detail);
        }
    } else if messages.invalid_selector.is_some() {
        errs.required("spec.selector", "");
    }

    if parsable {
        let template_labels = &template["metadata"]["labels"];
        let unselected = selector.is_null()
            || (!is_empty_selector(selector) && !selector_matches(selector, template_labels));

        if unselected {
            errs.invalid(
                "spec.template.metadata.labels",
                template_labels.clone(),
                SELECTOR_MISMATCH,
            );
        }
    } else if let Some(detail) = messages.invalid_selector {
        super::add_invalid_selector("spec.selector", selector, detail, errs);
        return;
    }

    validate_pod_template_spec(format_args!("spec.template"), template, errs);
    validate_long_running_template(template, messages.owner, errs);
}

/// Requires `restartPolicy: Always` and forbids `activeDeadlineSeconds` for pods that a controller
/// keeps running.
fn validate_long_running_template(template: &Value, owner: &str, errs: &mut FieldErrors) {
    let policy = &template["spec"]["restartPolicy"];
    validate_enum(format_args!("spec.template.spec.restartPolicy"), policy, &["Always"], errs);

    if template["spec"].has("activeDeadlineSeconds") {
        let detail = format!("activeDeadlineSeconds in {owner} is not Supported");
        errs.forbidden("spec.template.spec.activeDeadlineSeconds", detail);
    }
}

fn validate_selector_immutable(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if let Some(old) = old
        && new["spec"]["selector"] != old["spec"]["selector"]
    {
        super::add_invalid_selector(
            "spec.selector",
            &new["spec"]["selector"],
            FIELD_IMMUTABLE,
            errs,
        );
    }
}

/// Validates a Deployment.
pub fn validate_deployment(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    validate_non_negative(format_args!("spec.replicas"), &spec["replicas"], errs);
    validate_selector_and_template(spec, &DEPLOYMENT, errs);
    validate_deployment_strategy(&spec["strategy"], errs);
    validate_non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);

    validate_non_negative(
        format_args!("spec.revisionHistoryLimit"),
        &spec["revisionHistoryLimit"],
        errs,
    );

    if let Some(n) = spec["progressDeadlineSeconds"].as_int() {
        validate_non_negative(
            format_args!("spec.progressDeadlineSeconds"),
            &spec["progressDeadlineSeconds"],
            errs,
        );

        if n <= spec["minReadySeconds"].as_int().unwrap_or(0) {
            errs.invalid("spec.progressDeadlineSeconds", n, "must be greater than minReadySeconds");
        }
    }

    validate_selector_immutable(new, old, errs);
}

fn validate_deployment_strategy(strategy: &Value, errs: &mut FieldErrors) {
    let rolling = &strategy["rollingUpdate"];
    match strategy["type"].text() {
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
            let unavailable = &rolling["maxUnavailable"];
            let surge = &rolling["maxSurge"];
            validate_int_or_percent(format_args!("{path}.maxUnavailable"), unavailable, errs);
            validate_int_or_percent(format_args!("{path}.maxSurge"), surge, errs);

            let is_zero = |v: &Value| {
                parse_percent(v).unwrap_or_else(|| int_or_zero(v)) == 0 && is_int_or_percent(v)
            };

            if is_zero(unavailable) && is_zero(surge) {
                let detail = "may not be 0 when `maxSurge` is 0";
                errs.invalid(format!("{path}.maxUnavailable"), unavailable.clone(), detail);
            }

            validate_max_100_percent(format_args!("{path}.maxUnavailable"), unavailable, errs);
        }
        _ => errs.not_supported(
            "spec.strategy",
            to_go_field_names(strategy),
            &["Recreate", "RollingUpdate"],
        ),
    }
}

fn is_int_or_percent(v: &Value) -> bool {
    v.as_str().is_none() || parse_percent(v).is_some()
}

/// Validates a ReplicaSet.
pub fn validate_replica_set(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    validate_non_negative(format_args!("spec.replicas"), &spec["replicas"], errs);
    validate_non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);
    validate_selector_and_template(spec, &DEPLOYMENT, errs);
    validate_selector_immutable(new, old, errs);
}

/// Validates a ReplicationController.
pub fn validate_replication_controller(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    validate_non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);

    if spec["selector"].is_empty() {
        errs.required("spec.selector", "");
    }

    validate_non_negative(format_args!("spec.replicas"), &spec["replicas"], errs);
    let template = &spec["template"];
    if template.is_null() {
        errs.required("spec.template", "");
        return;
    }

    let template_labels = &template["metadata"]["labels"];
    let selector = apimachinery::selector::LabelSelector::from_map(&spec["selector"]);
    if !selector.is_empty() && !selector.matches_labels(template_labels) {
        errs.invalid("spec.template.metadata.labels", template_labels.clone(), SELECTOR_MISMATCH);
    }

    validate_pod_template_spec(format_args!("spec.template"), template, errs);
    validate_long_running_template(template, "ReplicationController", errs);
}

/// Validates a DaemonSet.
pub fn validate_daemon_set(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    validate_selector_immutable(new, old, errs);
    validate_selector_and_template(spec, &DAEMON_SET, errs);
    validate_non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);

    let strategy = &spec["updateStrategy"];
    match strategy["type"].text() {
        "OnDelete" => {}
        "RollingUpdate" => validate_daemon_set_rolling_update(&strategy["rollingUpdate"], errs),
        _ => errs.not_supported(
            "spec.updateStrategy",
            to_go_field_names(strategy),
            &["RollingUpdate", "OnDelete"],
        ),
    }

    validate_non_negative(
        format_args!("spec.revisionHistoryLimit"),
        &spec["revisionHistoryLimit"],
        errs,
    );
}

fn validate_daemon_set_rolling_update(rolling: &Value, errs: &mut FieldErrors) {
    let path = "spec.updateStrategy.rollingUpdate";
    if rolling.is_null() {
        errs.required(path, "");
        return;
    }

    let unavailable = &rolling["maxUnavailable"];
    let surge = &rolling["maxSurge"];
    for (key, v) in [("maxUnavailable", unavailable), ("maxSurge", surge)] {
        let field_path = format_args!("{path}.{key}");
        validate_int_or_percent(field_path, v, errs);
        validate_max_100_percent(field_path, v, errs);
    }

    let non_zero = |v: &Value| parse_percent(v).unwrap_or_else(|| int_or_zero(v)) != 0;
    match (non_zero(unavailable), non_zero(surge)) {
        (true, true) => {
            let detail = "may not be set when maxUnavailable is non-zero";
            errs.invalid(format!("{path}.maxSurge"), surge.clone(), detail);
        }
        (false, false) => {
            errs.required(format!("{path}.maxUnavailable"), "cannot be 0 when maxSurge is 0");
        }
        _ => {}
    }
}

const STATEFUL_SET_MUTABLE_FIELDS: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

/// Validates a StatefulSet.
pub fn validate_stateful_set(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let spec = &new["spec"];
    let policy = spec["podManagementPolicy"].text();
    if !matches!(policy, "OrderedReady" | "Parallel") {
        let detail = "must be 'OrderedReady' or 'Parallel'";
        errs.invalid("spec.podManagementPolicy", policy, detail);
    }

    validate_stateful_set_strategy(&spec["updateStrategy"], errs);
    for key in ["whenDeleted", "whenScaled"] {
        let policy = &spec["persistentVolumeClaimRetentionPolicy"][key];
        let field_path = format_args!("spec.persistentVolumeClaimRetentionPolicy.{key}");
        validate_optional_enum(field_path, policy, &["Retain", "Delete"], errs);
    }

    let claims = spec["volumeClaimTemplates"].items();
    for (i, claim) in claims.iter().enumerate().filter(|_| old.is_none()) {
        let field_path = format_args!("spec.volumeClaimTemplates[{i}].spec");
        super::core::validate_pvc_spec(field_path, &claim["spec"], errs);
    }

    validate_non_negative(format_args!("spec.replicas"), &spec["replicas"], errs);
    validate_non_negative(format_args!("spec.minReadySeconds"), &spec["minReadySeconds"], errs);
    validate_non_negative(format_args!("spec.ordinals.start"), &spec["ordinals"]["start"], errs);
    let service = spec["serviceName"].text();
    if old.is_none() && !service.is_empty() {
        add_invalid(
            format_args!("spec.serviceName"),
            service,
            names::validate_dns_label(service),
            errs,
        );
    }

    validate_selector_and_template(&with_claim_volumes(spec), &STATEFUL_SET, errs);

    if let Some(old) = old {
        let immutable_part = |v: &Value| {
            let mut s = v["spec"].clone();
            STATEFUL_SET_MUTABLE_FIELDS.iter().for_each(|k| drop(s.remove(k)));
            s
        };

        if immutable_part(new) != immutable_part(old) {
            errs.forbidden(
                "spec",
                "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                 'minReadySeconds' are forbidden",
            );
        }
    }
}

/// Returns the spec as its pods will see it: with a volume per claim template, and without
/// `hostname` and `subdomain`, which the controller sets.
fn with_claim_volumes(spec: &Value) -> Value {
    let mut spec = spec.clone();
    let claims = spec["volumeClaimTemplates"].clone();
    let Some(pod) = spec.at_mut(&["template", "spec"]) else { return spec };
    pod.remove("hostname");
    pod.remove("subdomain");

    let mut names: Vec<&str> = claims.items().iter().map(apimachinery::meta::name).collect();
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(*name));

    let claim_volume = |name: &&str| apimachinery::json!({"name": *name, "persistentVolumeClaim": {"claimName": *name}});
    let mut volumes: Vec<Value> = names.iter().map(claim_volume).collect();
    let other_volumes =
        pod["volumes"].items().iter().filter(|v| !names.contains(&v["name"].text()));
    volumes.extend(other_volumes.cloned());

    if !volumes.is_empty() {
        pod.set("volumes", volumes);
    }

    spec
}

fn validate_stateful_set_strategy(strategy: &Value, errs: &mut FieldErrors) {
    let field_path = "spec.updateStrategy";
    let rolling = &strategy["rollingUpdate"];
    match strategy["type"].text() {
        "OnDelete" if !rolling.is_null() => {
            let detail = "only allowed for updateStrategy 'RollingUpdate'";
            errs.invalid(format!("{field_path}.rollingUpdate"), to_go_field_names(rolling), detail);
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            validate_non_negative(
                format_args!("{field_path}.rollingUpdate.partition"),
                &rolling["partition"],
                errs,
            );

            let field_path = format!("{field_path}.rollingUpdate.maxUnavailable");
            let max_unavailable = &rolling["maxUnavailable"];
            validate_int_or_percent(format_args!("{field_path}"), max_unavailable, errs);

            if !max_unavailable.is_null()
                && parse_percent(max_unavailable).unwrap_or_else(|| int_or_zero(max_unavailable))
                    == 0
            {
                errs.invalid(&field_path, max_unavailable.clone(), "cannot be 0");
            }

            validate_max_100_percent(format_args!("{field_path}"), max_unavailable, errs);
        }
        _ => errs.invalid(
            field_path,
            to_go_field_names(strategy),
            "must be 'RollingUpdate' or 'OnDelete'",
        ),
    }
}

/// Validates the status of a Deployment, ReplicaSet or ReplicationController.
pub fn validate_replica_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_replica_counts(new, old, "readyReplicas", errs);
}

/// Validates the status of a StatefulSet, whose messages use the full field path.
pub fn validate_stateful_set_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_replica_counts(new, old, "status.readyReplicas", errs);
}

fn validate_replica_counts(
    new: &Value,
    old: Option<&Value>,
    ready_field_name: &str,
    errs: &mut FieldErrors,
) {
    let status = &new["status"];
    let count = |key: &str| status[key].as_int().unwrap_or(0);
    let (leading, bounded, trailing): (&[&str], &[&str], &[&str]) = match new["kind"].text() {
        "Deployment" => (
            &["observedGeneration", "replicas"],
            &["updatedReplicas", "readyReplicas", "availableReplicas"],
            &["unavailableReplicas", "terminatingReplicas"],
        ),
        "StatefulSet" => (
            &["replicas"],
            &["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"],
            &["observedGeneration"],
        ),
        _ => (
            &["replicas"],
            &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"],
            &["observedGeneration", "terminatingReplicas"],
        ),
    };

    for key in leading.iter().chain(bounded).chain(trailing) {
        validate_non_negative(format_args!("status.{key}"), &status[*key], errs);
    }
    validate_collision_count(new, old, errs);

    for key in bounded.iter().filter(|key| count(key) > count("replicas")) {
        let detail = "cannot be greater than status.replicas";
        errs.invalid(format_args!("status.{key}"), count(key), detail);
    }
    if count("availableReplicas") > count("readyReplicas") {
        let detail = format!("cannot be greater than {ready_field_name}");
        errs.invalid("status.availableReplicas", count("availableReplicas"), detail);
    }
}

/// Validates that `status.collisionCount` never decreases.
fn validate_collision_count(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let field_path = "status.collisionCount";
    let count = &new["status"]["collisionCount"];
    validate_non_negative(format_args!("{field_path}"), count, errs);

    let old_count = old.and_then(|old| old["status"]["collisionCount"].as_int());
    if old_count.is_some_and(|old_count| count.as_int().is_none_or(|current| current < old_count)) {
        errs.invalid(field_path, count.as_int().unwrap_or(0), "cannot be decremented");
    }
}

/// Validates the status of a DaemonSet.
pub fn validate_daemon_set_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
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
        validate_non_negative(format_args!("status.{key}"), &new["status"][key], errs);
    }

    validate_collision_count(new, old, errs);
}

/// Validates a ControllerRevision.
pub fn validate_controller_revision(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_non_negative(format_args!("revision"), &new["revision"], errs);
    match new["data"].parsed() {
        Value::Null => errs.required("data", "data is mandatory"),
        Value::Object(_) => {}
        _ => errs.required("data", "data must be a valid JSON object"),
    }

    if old.is_some_and(|old| old["data"] != new["data"]) {
        errs.invalid("data", new["data"].clone(), FIELD_IMMUTABLE);
    }
}
