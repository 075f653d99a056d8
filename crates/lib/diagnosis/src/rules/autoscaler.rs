//! Assesses HorizontalPodAutoscalers.

use apimachinery::meta::split_api_version;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus, MetricSpec,
};
use k8s_openapi::api::core::v1::{PodSpec, ResourceRequirements};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::json;
use shell::command;

use super::missing;
use crate::cluster::{CachedCluster, Lookup};
use crate::command::{self, Remedy};
use crate::finding::{Assessment, EvidenceSource, Finding};
use crate::object::{Condition, GroupKind, Object, ObjectRef};
use crate::text;

/// How long the first metrics may take before their absence needs attention.
const METRICS_GRACE_SECONDS: i64 = 60;

pub(super) fn assess(cluster: &CachedCluster, autoscaler: &Object) -> Assessment {
    let this = &autoscaler.reference;
    let spec: HorizontalPodAutoscalerSpec = autoscaler.spec();
    let status: HorizontalPodAutoscalerStatus = autoscaler.status();

    let scale_target = &spec.scale_target_ref;
    let (group, _version) = split_api_version(scale_target.api_version.as_deref().unwrap_or(""));
    let target =
        GroupKind::new(group, &scale_target.kind).named(&this.namespace, &scale_target.name);

    let conditions = ["AbleToScale", "ScalingActive"].map(|type_| autoscaler.condition(type_));
    let is_active = conditions.iter().all(|c| c.as_ref().is_some_and(Condition::is_true));
    if !is_active {
        let failure = conditions.into_iter().flatten().find(|condition| !condition.is_true());
        let mut findings = inactive(cluster, this, &spec, &target);
        if findings.is_empty() {
            findings
                .extend(failure.as_ref().map(|failure| unexplained(cluster, autoscaler, failure)));
        }

        let findings = findings.into_iter().map(|f| f.evidence(EvidenceSource::Status, &failure));
        return Assessment::new("not scaling", findings).progressing_unless_intended();
    }

    // Equal bounds pin the number of replicas on purpose.
    let limit = autoscaler.condition("ScalingLimited");
    let limit = limit.filter(|_| spec.min_replicas != Some(spec.max_replicas));
    let finding = limit.filter(|c| c.is_true() && c.reason == "TooManyReplicas").map(|condition| {
        let patch = json!({"spec": {"maxReplicas": spec.max_replicas.saturating_mul(2)}});
        let cause = format!("{this} needs more than its maxReplicas of {}.", spec.max_replicas);
        let finding = Finding::new("MaxReplicasReached", this, cause).degraded();
        finding.status(condition).fix("Raise the maximum", command::patch(this, &patch))
    });

    let replicas = text::count(status.desired_replicas, "replica");
    Assessment::new(format!("keeps {target} at {replicas}"), finding)
}

/// Returns the findings of the autoscalers that target a workload.
pub(super) fn of_workload(cluster: &CachedCluster, workload: &ObjectRef) -> Vec<Finding> {
    let kind = GroupKind::of::<HorizontalPodAutoscaler>();
    let mut autoscalers = cluster.list_if_allowed(&kind, &workload.namespace);
    autoscalers.retain(|autoscaler| {
        let target = autoscaler.spec::<HorizontalPodAutoscalerSpec>().scale_target_ref;
        target.name == workload.name && target.kind == workload.kind.kind
    });

    let findings = cluster.follow_all(&autoscalers).into_iter();
    findings.filter(Finding::needs_attention).collect()
}

/// Looks for the reason in the target and the metrics APIs.
fn inactive(
    cluster: &CachedCluster,
    autoscaler: &ObjectRef,
    spec: &HorizontalPodAutoscalerSpec,
    target: &ObjectRef,
) -> Vec<Finding> {
    let workload = match cluster.get(target) {
        Lookup::Found(workload) => workload,
        Lookup::Unreadable => return Vec::new(),
        Lookup::Missing => {
            let edit = command::edit(autoscaler);
            return vec![missing::not_found(cluster, target).fix("Correct scaleTargetRef", edit)];
        }
    };

    if workload.field::<Option<i32>>(&["spec", "replicas"]) == Some(0) {
        let finding = Finding::new("ScaledToZero", target, format!("{target} is scaled to zero."));
        let scale = command::scale(target, 1);
        return vec![finding.intended().fix("If it is not stopped on purpose, scale it up", scale)];
    }

    let template: PodSpec = workload.field(&["spec", "template", "spec"]);
    let mut findings = Vec::new();
    for metric in spec.metrics.iter().flatten().take_while(|_| !cluster.is_exhausted()) {
        match metric.type_.as_str() {
            "Pods" | "Object" => {
                findings.extend(check_api(cluster, autoscaler, "custom.metrics.k8s.io"))
            }
            "External" => {
                findings.extend(check_api(cluster, autoscaler, "external.metrics.k8s.io"))
            }
            _ => findings.extend(missing_request(target, &template, metric)),
        }
    }

    // Pods that do not run have no metrics.
    if findings.is_empty() { cluster.follow(target) } else { findings }
}

/// Checks that the containers have the request of which utilization is a percentage.
fn missing_request(target: &ObjectRef, template: &PodSpec, metric: &MetricSpec) -> Option<Finding> {
    let per_pod = metric.resource.as_ref().map(|m| (&m.name, &m.target, None));
    let per_container =
        metric.container_resource.as_ref().map(|m| (&m.name, &m.target, Some(&m.container)));
    let (resource, goal, only) = per_pod.or(per_container)?;

    // A request defaults to the limit.
    let has_request = |resources: &Option<ResourceRequirements>| {
        let mut amounts = resources.iter().flat_map(|r| r.requests.iter().chain(&r.limits));
        amounts.any(|amounts| amounts.contains_key(resource))
    };
    if goal.type_ != "Utilization" || has_request(&template.resources) {
        return None;
    }

    let mut measured =
        template.containers.iter().filter(|c| only.is_none_or(|name| *name == c.name));
    let name = &measured.find(|container| !has_request(&container.resources))?.name;

    let cause = format!(
        "Container {name:?} of {target} has no {resource} request, so its utilization is undefined."
    );
    let amount = if resource == "cpu" { "100m" } else { "128Mi" };
    let command = command!(
        "kubectl set resources {} -c {} --requests={}={}",
        command::target(target),
        name,
        resource,
        amount
    );
    let container = json!({"name": name, "resources": {"requests": {resource: amount}}});
    let patch = super::template::pod_spec_patch(target, &json!({"containers": [container]}));
    Some(
        Finding::new("MissingResourceRequest", target, cause)
            .fix("Set a request, for example", Remedy::patching(command, target, &patch)),
    )
}

fn check_api(cluster: &CachedCluster, autoscaler: &ObjectRef, group: &str) -> Vec<Finding> {
    let Some(mut services) = cluster.list::<APIService>("") else { return Vec::new() };
    services.retain(|service| service.name().ends_with(&format!(".{group}")));
    if !services.is_empty() {
        return cluster.follow_all(&services);
    }

    let cause = format!("No metrics adapter serves the API {group}.");
    let finding = Finding::new("MetricsAPINotInstalled", autoscaler, cause)
        .advice("Install an adapter, such as prometheus-adapter or KEDA")
        .fix("Scale on CPU or memory, which are built in", command::edit(autoscaler));
    vec![finding]
}

fn unexplained(cluster: &CachedCluster, autoscaler: &Object, failure: &Condition) -> Finding {
    let this = &autoscaler.reference;
    let detail = failure.message.split_once(": ").map_or(&*failure.message, |(_, detail)| detail);
    let is_warming_up = failure.reason == "FailedGetResourceMetric"
        && cluster.is_younger_than(autoscaler, METRICS_GRACE_SECONDS);

    Finding::new("ScalingInactive", this, format!("{this} cannot scale: {}.", text::clause(detail)))
        .progressing_if(is_warming_up)
        .fix("Check its target and metrics", command::describe(this))
}
