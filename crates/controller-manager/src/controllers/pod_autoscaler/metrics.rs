//! Fetches HPA metrics and computes the replica count that each one proposes.
//!
//! CPU and memory usage come from `metrics.k8s.io`. Other metrics come from the APIServices for
//! `custom.metrics.k8s.io` and `external.metrics.k8s.io`. Those APIs are not organised by kind, so
//! a resource name here may be a whole path.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::quantity::{Quantity, canonicalize};
use apimachinery::value::Value as Tree;
use client::client::Scope;
use client::{Cache, Client, Kind};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{MetricIdentifier, MetricSpec, MetricTarget};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::{Value, json};

use super::replica_calculator::{
    self, PodMetric, PodMetrics, ReplicaProposal, Tolerance, UsageTarget,
};
use crate::pod_control::selector_query;

const CUSTOM_METRICS_GROUP: &str = "custom.metrics.k8s.io";
const EXTERNAL_METRICS_GROUP: &str = "external.metrics.k8s.io";

/// Default window of a custom metric sample.
const DEFAULT_SAMPLE_WINDOW: SignedDuration = SignedDuration::from_secs(60);

/// The description, status entry and proposed replica count of one metric.
#[derive(Debug)]
pub(super) struct MetricResult {
    pub(super) name: String,
    pub(super) status: Value,
    pub(super) replicas: i64,
}

/// The reason that a metric could not be evaluated.
#[derive(Debug)]
pub(super) struct MetricError {
    pub(super) reason: &'static str,
    pub(super) message: String,
    /// `message` with context, for the error that summarises all metrics.
    pub(super) full_message: String,
}

/// The scale target for which metrics are evaluated.
pub(super) struct ScaleTarget<'a> {
    pub(super) client: &'a Client,
    pub(super) cache: &'a Cache,
    pub(super) namespace: &'a str,
    pub(super) selector: &'a str,
    /// The pods that match `selector`.
    pub(super) pods: &'a [Arc<Pod>],
    /// The target's `spec.replicas`.
    pub(super) spec_replicas: i64,
    /// The target's `status.replicas`.
    pub(super) status_replicas: i64,
    pub(super) tolerance: Tolerance,
    pub(super) now: Timestamp,
    /// Maps the API version and kind of a described object to its resource name.
    pub(super) resource_for_kind: &'a (dyn Fn(&str, &str) -> Option<String> + Send + Sync),
}

impl ScaleTarget<'_> {
    /// Evaluates one metric.
    ///
    /// # Errors
    ///
    /// Fails if the metric is invalid or cannot be fetched.
    pub(super) async fn evaluate(&self, metric: &MetricSpec) -> Result<MetricResult, MetricError> {
        let failed = |reason, source: String| {
            move |message: String| {
                let full_message = format!("failed to get {source}: {message}");
                MetricError { reason, message, full_message }
            }
        };

        if let Some(source) = &metric.resource {
            let what = format!("{} resource metric value", source.name);
            let result = self.evaluate_resource_metric(&source.name, None, &source.target).await;
            return result.map_err(failed("FailedGetResourceMetric", what));
        }

        if let Some(source) = &metric.container_resource {
            let what = format!("{} container metric value", source.container);
            let result = self
                .evaluate_resource_metric(&source.name, Some(&source.container), &source.target)
                .await;
            return result.map_err(failed("FailedGetContainerResourceMetric", what));
        }

        if let Some(source) = &metric.pods {
            let result = self.evaluate_pods_metric(&source.metric, &source.target).await;
            return result.map_err(failed("FailedGetPodsMetric", "pods metric value".to_owned()));
        }

        if let Some(source) = &metric.object {
            let described =
                (source.described_object.kind.as_str(), source.described_object.name.as_str());
            let value = self.get_object_metric(&source.metric, &source.described_object).await;
            let about = json!(source.described_object);
            let name = format!("{} metric {}", described.0, source.metric.name);
            let result = value.and_then(|value| {
                self.compute_replicas(value, &source.target, name, &source.metric)
            });

            let result = result.map(|(proposal, name, current)| MetricResult {
                name,
                replicas: proposal,
                status: json!({"type": "Object", "object":
                    {"describedObject": about, "metric": source.metric, "current": current}}),
            });

            let part = format!("failed to get {} object metric: ", source.metric.name);
            let average = source.target.average_value.is_some();
            return result.map_err(|message| {
                let part = if average { part.as_str() } else { "" };
                let full_message = format!("failed to get object metric value: {part}{message}");
                MetricError { reason: "FailedGetObjectMetric", message, full_message }
            });
        }

        let Some(source) = &metric.external else {
            let message = format!("unknown metric source type {:?}", metric.type_);
            let full_message = message.clone();
            return Err(MetricError { reason: "InvalidMetricSourceType", message, full_message });
        };

        let value = self.get_external_metric(&source.metric).await;
        let name = external_metric_name(&source.metric);
        let result = value
            .and_then(|value| self.compute_replicas(value, &source.target, name, &source.metric));

        let result = result.map(|(proposal, name, current)| MetricResult {
            name,
            replicas: proposal,
            status: json!({"type": "External", "external": {"metric": source.metric, "current": current}}),
        });

        result.map_err(|message| {
            let name = &source.metric.name;
            let part = match source.target.average_value {
                Some(_) => format!("failed to get {name} external metric"),
                None => format!("failed to get external metric {name}"),
            };

            let full_message =
                format!("failed to get {name} external metric value: {part}: {message}");
            MetricError { reason: "FailedGetExternalMetric", message, full_message }
        })
    }

    /// Evaluates a Resource metric, or a ContainerResource metric if `container` is set.
    async fn evaluate_resource_metric(
        &self,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Result<MetricResult, String> {
        let goal = match (parse_milli(target.average_value.as_ref()), target.average_utilization) {
            (Some(average), _) => UsageTarget::Average(average),
            (_, Some(percent)) => UsageTarget::Utilization(i64::from(percent).max(1)),
            _ => {
                return Err(
                    "invalid resource metric source: neither an average utilization target \
                            nor an average value (usage) target was set"
                        .to_owned(),
                );
            }
        };

        let what = if matches!(goal, UsageTarget::Average(_)) { "usage" } else { "utilization" };
        let failed = |cause: String| format!("failed to get {resource} {what}: {cause}");
        let kind = Kind {
            group: "metrics.k8s.io".into(),
            version: "v1beta1".into(),
            resource: "pods".into(),
        };

        let items = self.list_metrics(&kind, self.selector, "resource").await;
        let items = items.map_err(|cause| {
            failed(format!("unable to get metrics for resource {resource}: {cause}"))
        })?;
        let samples = items.iter().filter_map(|(name, metrics)| {
            Some((name.clone(), pod_sample(metrics, resource, container)?))
        });
        let source =
            PodMetrics { resource, container, samples: samples.collect(), pods: self.pods };

        let proposal = replica_calculator::calculate_replicas(
            &source,
            goal,
            self.spec_replicas,
            self.tolerance,
            self.now,
        );
        Ok(resource_metric_result(resource, container, goal, proposal.map_err(failed)?))
    }

    /// Evaluates a Pods metric.
    async fn evaluate_pods_metric(
        &self,
        metric: &MetricIdentifier,
        target: &MetricTarget,
    ) -> Result<MetricResult, String> {
        let failed = |cause: String| format!("unable to get metric {}: {cause}", metric.name);
        let items = match self.custom_metric_resource(format!("pods/*/{}", metric.name), metric) {
            Ok(kind) => self.list_metrics(&kind, self.selector, "custom").await,
            Err(cause) => Err(cause),
        };

        let samples = items.map_err(failed)?;
        let samples = samples.iter().filter_map(|(_, value)| {
            let name = value.str_at(&["describedObject", "name"])?.to_owned();
            let window = value
                .int_at(&["windowSeconds"])
                .map_or(DEFAULT_SAMPLE_WINDOW, SignedDuration::from_secs);
            let at = value.str_at(&["timestamp"])?.parse().ok()?;

            Some((name, PodMetric { milli: metric_value(value)?, timestamp: at, window }))
        });

        let samples: HashMap<String, PodMetric> = samples.collect();
        let source = PodMetrics { resource: "", container: None, samples, pods: self.pods };
        let goal = UsageTarget::Average(parse_milli(target.average_value.as_ref()).unwrap_or(1));

        let proposal = replica_calculator::calculate_replicas(
            &source,
            goal,
            self.spec_replicas,
            self.tolerance,
            self.now,
        )?;

        let current = json!({"averageValue": format_milli(proposal.average_milli)});
        let status = json!({"type": "Pods", "pods": {"metric": metric, "current": current}});
        Ok(MetricResult {
            name: format!("pods metric {}", metric.name),
            status,
            replicas: proposal.replicas,
        })
    }

    /// Fetches an Object metric, in milli-units.
    async fn get_object_metric(
        &self,
        metric: &MetricIdentifier,
        source: &k8s_openapi::api::autoscaling::v2::CrossVersionObjectReference,
    ) -> Result<i64, String> {
        let version = source.api_version.as_deref().unwrap_or_default();

        // The odd argument order matches upstream's message.
        let failed = |cause: String| {
            let kind = &source.kind;
            let name = &source.name;
            format!(
                "unable to get metric {}: {kind} on {} {name}/{cause}",
                metric.name, self.namespace
            )
        };

        let unknown = || format!("no matches for kind {:?} in version {version:?}", source.kind);
        let items = match (self.resource_for_kind)(version, &source.kind).ok_or_else(unknown) {
            // Always read the HPA's own namespace, so that the object name cannot reach another
            // one.
            Ok(path) if path == "namespaces" => {
                self.custom_metric_resource(format!("metrics/{}", metric.name), metric)
            }
            Ok(path) => self
                .custom_metric_resource(format!("{path}/{}/{}", source.name, metric.name), metric),
            Err(cause) => Err(format!("unable to fetch metrics from custom metrics API: {cause}")),
        };

        let items = match items {
            Ok(kind) => self.list_metrics(&kind, "", "custom").await,
            Err(cause) => Err(cause),
        };

        let items = items.map_err(failed)?;
        metric_value(&items[0].1).ok_or_else(|| failed("it has no value".to_owned()))
    }

    /// Fetches the sum of an External metric, in milli-units.
    async fn get_external_metric(&self, metric: &MetricIdentifier) -> Result<i64, String> {
        let selector = selector_text(metric.selector.as_ref());
        let failed = |cause: String| {
            format!(
                "unable to get external metric {}/{}/{selector}: {cause}",
                self.namespace, metric.name
            )
        };

        let Some(version) = self.served_version(EXTERNAL_METRICS_GROUP) else {
            return Err(failed(format!(
                "unable to fetch metrics from external metrics API: the server could not find the \
                 requested resource (get {}.{EXTERNAL_METRICS_GROUP})",
                metric.name
            )));
        };

        let kind =
            Kind { group: EXTERNAL_METRICS_GROUP.into(), version, resource: metric.name.clone() };
        let labels = selector_query(metric.selector.as_ref());
        let items = self.list_metrics(&kind, &labels, "external").await.map_err(failed)?;

        Ok(items.iter().filter_map(|(_, value)| metric_value(value)).sum())
    }

    /// Returns the proposed replicas, description and current status for an Object or External
    /// metric.
    fn compute_replicas(
        &self,
        value: i64,
        target: &MetricTarget,
        name: String,
        metric: &MetricIdentifier,
    ) -> Result<(i64, String, Value), String> {
        if let Some(goal) = parse_milli(target.average_value.as_ref()) {
            let (proposal, each) = replica_calculator::replicas_for_average_value(
                value,
                goal,
                self.status_replicas,
                self.tolerance,
            );

            return Ok((
                proposal,
                external_metric_name(metric),
                json!({"averageValue": format_milli(each)}),
            ));
        }

        let Some(goal) = parse_milli(target.value.as_ref()) else {
            return Err(
                "invalid metric source: neither a value target nor an average value target was set"
                    .to_owned(),
            );
        };

        let ratio = value as f64 / goal as f64;
        let proposal = replica_calculator::replicas_for_usage_ratio(
            ratio,
            self.spec_replicas,
            self.pods,
            self.tolerance,
        )?;
        Ok((proposal, name, json!({"value": format_milli(value)})))
    }

    /// Returns the highest version for which an APIService serves `group`.
    fn served_version(&self, group: &str) -> Option<String> {
        let services = self.cache.list::<APIService>();
        let specs = services.iter().filter_map(|service| service.spec.as_ref());
        let of_group = specs.filter(|spec| spec.group.as_deref() == Some(group));
        of_group.filter_map(|spec| spec.version.clone()).max()
    }

    fn custom_metric_resource(
        &self,
        mut path: String,
        metric: &MetricIdentifier,
    ) -> Result<Kind, String> {
        let Some(version) = self.served_version(CUSTOM_METRICS_GROUP) else {
            return Err(format!(
                "unable to fetch metrics from custom metrics API: no custom metrics API ({CUSTOM_METRICS_GROUP}) registered"
            ));
        };

        let labels = selector_query(metric.selector.as_ref());
        if !labels.is_empty() {
            path = format!("{path}?metricLabelSelector={labels}");
        }

        Ok(Kind { group: CUSTOM_METRICS_GROUP.into(), version, resource: path })
    }

    /// Lists metrics from a metrics API. An empty result is an error.
    async fn list_metrics(
        &self,
        kind: &Kind,
        labels: &str,
        api: &str,
    ) -> Result<Vec<(String, Tree)>, String> {
        let scope = Scope {
            namespace: self.namespace.to_owned(),
            labels: labels.to_owned(),
            ..Scope::default()
        };

        let (items, _) =
            self.client.list_raw(kind, &scope).await.map_err(|error| {
                format!("unable to fetch metrics from {api} metrics API: {error}")
            })?;

        let parsed = items.iter().filter_map(|item| {
            Some((item.name.clone(), apimachinery::codec::json::parse(&item.json).ok()?))
        });
        let parsed: Vec<(String, Tree)> = parsed.collect();

        if parsed.is_empty() {
            return Err(format!("no metrics returned from {api} metrics API"));
        }

        Ok(parsed)
    }
}

type ApiQuantity = k8s_openapi::apimachinery::pkg::api::resource::Quantity;

fn parse_milli(text: Option<&ApiQuantity>) -> Option<i64> {
    text.and_then(|text| Quantity::parse(&text.0).ok()).map(|q| q.milli_value().max(1))
}

fn format_milli(milli: i64) -> String {
    let text = format!("{milli}m");
    canonicalize(&text).unwrap_or(text)
}

fn metric_value(metric: &Tree) -> Option<i64> {
    Quantity::parse(metric.str_at(&["value"])?).ok().map(Quantity::milli_value)
}

fn external_metric_name(metric: &MetricIdentifier) -> String {
    format!("external metric {}({})", metric.name, selector_text(metric.selector.as_ref()))
}

/// Formats a selector the way Go prints it in upstream's messages.
fn selector_text(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".to_owned() };
    let plain =
        selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}: {value},"));

    let other = selector.match_expressions.iter().flatten().map(|r| {
        let values = r.values.as_deref().unwrap_or_default().join(" ");
        format!(
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
            r.key, r.operator
        )
    });

    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{}}},MatchExpressions:[]LabelSelectorRequirement{{{}}},}}",
        plain.collect::<String>(),
        other.collect::<String>()
    )
}

/// Extracts the usage of a resource from PodMetrics, for one container or summed over all.
fn pod_sample(metrics: &Tree, resource: &str, container: Option<&str>) -> Option<PodMetric> {
    let containers = metrics.at(&["containers"]).map(Tree::items).unwrap_or_default();
    let mut milli = None;
    for measured in containers {
        let name = measured.str_at(&["name"]);
        if container.is_none_or(|spec_replicas| name == Some(spec_replicas)) {
            let used = Quantity::parse(measured.str_at(&["usage", resource])?).ok()?;
            milli = Some(milli.unwrap_or(0) + used.milli_value());
        }
    }

    Some(PodMetric {
        milli: milli?,
        timestamp: metrics.str_at(&["timestamp"])?.parse().ok()?,
        window: metrics.str_at(&["window"])?.parse().ok()?,
    })
}

fn resource_metric_result(
    resource: &str,
    container: Option<&str>,
    goal: UsageTarget,
    proposal: ReplicaProposal,
) -> MetricResult {
    let current = json!({"averageValue": format_milli(proposal.average_milli),
        "averageUtilization": proposal.utilization});
    let name = match (goal, container) {
        (UsageTarget::Average(_), _) => format!("{resource} resource"),
        (_, None) => format!("{resource} resource utilization (percentage of request)"),
        _ => format!("{resource} container resource utilization (percentage of request)"),
    };

    let status = match container {
        None => json!({"type": "Resource", "resource": {"name": resource, "current": current}}),
        Some(container) => json!({"type": "ContainerResource", "containerResource":
            {"name": resource, "container": container, "current": current}}),
    };
    MetricResult { name, status, replicas: proposal.replicas }
}

#[cfg(test)]
mod tests;
