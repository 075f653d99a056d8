//! Fetches HPA metrics and computes the replica count that each one proposes.
//!
//! CPU and memory usage come from `metrics.k8s.io`. Other metrics come from the APIServices for
//! `custom.metrics.k8s.io` and `external.metrics.k8s.io`. The API server forwards the requests.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::quantity::{Quantity, canonicalize};
use apimachinery::value::Value as Tree;
use client::{Cache, Client, Key, Kind};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, CrossVersionObjectReference, ExternalMetricSource,
    ExternalMetricStatus, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, ObjectMetricSource, ObjectMetricStatus, PodsMetricStatus,
    ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

use super::replica_calculator::{
    self, CalculationError, PodMetric, PodMetrics, ReplicaProposal, Tolerance, UsageTarget,
};
use crate::pod_control::selector_query;
use crate::slim_pod::Pod;

const CUSTOM_METRICS_GROUP: &str = "custom.metrics.k8s.io";
const EXTERNAL_METRICS_GROUP: &str = "external.metrics.k8s.io";

/// Default window of a custom metric sample.
const DEFAULT_SAMPLE_WINDOW: SignedDuration = SignedDuration::from_secs(60);

/// The description, status entry and proposed replica count of one metric.
#[derive(Debug)]
pub(super) struct MetricResult {
    pub(super) name: String,
    pub(super) status: MetricStatus,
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

/// Why a metrics API returned nothing usable. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("unable to fetch metrics from {api} metrics API: {error}")]
    Request { api: &'static str, error: client::Error },
    #[error("no metrics returned from {api} metrics API")]
    Empty { api: &'static str },
    #[error(
        "unable to fetch metrics from custom metrics API: no custom metrics API \
         ({CUSTOM_METRICS_GROUP}) registered"
    )]
    NoCustomMetricsApi,
    #[error(
        "unable to fetch metrics from external metrics API: the server could not find the \
         requested resource (get {metric}.{EXTERNAL_METRICS_GROUP})"
    )]
    NoExternalMetricsApi { metric: String },
    #[error(
        "unable to fetch metrics from custom metrics API: no matches for kind {kind:?} in \
         version {version:?}"
    )]
    UnknownKind { kind: String, version: String },
    #[error("it has no value")]
    NoValue,
}

/// Why a metric yields no replica count. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
enum EvaluationError {
    #[error(
        "invalid resource metric source: neither an average utilization target nor an average \
         value (usage) target was set"
    )]
    NoResourceTarget,
    #[error("invalid metric source: neither a value target nor an average value target was set")]
    NoValueTarget,
    #[error("failed to get {resource} {measure}: {error}")]
    Resource { resource: String, measure: &'static str, error: Box<EvaluationError> },
    #[error("unable to get metrics for resource {resource}: {error}")]
    FetchResource { resource: String, error: FetchError },
    #[error("unable to get metric {metric}: {error}")]
    FetchPods { metric: String, error: FetchError },
    // The odd argument order matches upstream's message.
    #[error("unable to get metric {metric}: {object}/{error}")]
    FetchObject { metric: String, object: String, error: Box<FetchError> },
    #[error("unable to get external metric {metric}: {error}")]
    FetchExternal { metric: String, error: FetchError },
    #[error(transparent)]
    Calculation(#[from] CalculationError),
}

/// What to read from a metrics API, in the HPA's namespace.
#[derive(Default)]
struct MetricsQuery<'a> {
    /// The name of the described object, or `*` for all that match `selector`.
    name: &'a str,
    /// The name of a custom metric.
    subresource: &'a str,
    selector: &'a str,
    /// Selects among the series of a custom metric.
    metric_selector: &'a str,
}

/// One entry of a list from a metrics API.
struct MetricItem {
    name: String,
    body: Tree,
}

/// The evaluation of an Object or External metric.
struct ValueProposal {
    replicas: i64,
    /// Describes the metric in conditions and events.
    name: String,
    current: MetricValueStatus,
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
            move |error: EvaluationError| {
                let message = error.to_string();
                let full_message = format!("failed to get {source}: {message}");
                MetricError { reason, message, full_message }
            }
        };

        if let Some(source) = &metric.resource {
            let description = format!("{} resource metric value", source.name);
            let result = self.evaluate_resource_metric(&source.name, None, &source.target).await;
            return result.map_err(failed("FailedGetResourceMetric", description));
        }

        if let Some(source) = &metric.container_resource {
            let description = format!("{} container metric value", source.container);
            let result = self
                .evaluate_resource_metric(&source.name, Some(&source.container), &source.target)
                .await;
            return result.map_err(failed("FailedGetContainerResourceMetric", description));
        }

        if let Some(source) = &metric.pods {
            let result = self.evaluate_pods_metric(&source.metric, &source.target).await;
            return result.map_err(failed("FailedGetPodsMetric", "pods metric value".to_owned()));
        }

        if let Some(source) = &metric.object {
            let result = self.evaluate_object_metric(source).await;
            let context = format!("failed to get {} object metric: ", source.metric.name);
            let average = source.target.average_value.is_some();
            return result.map_err(|error| {
                let message = error.to_string();
                let context = if average { context.as_str() } else { "" };
                let full_message = format!("failed to get object metric value: {context}{message}");
                MetricError { reason: "FailedGetObjectMetric", message, full_message }
            });
        }

        let Some(source) = &metric.external else {
            let message = format!("unknown metric source type {:?}", metric.type_);
            let full_message = message.clone();
            return Err(MetricError { reason: "InvalidMetricSourceType", message, full_message });
        };

        self.evaluate_external_metric(source).await.map_err(|error| {
            let message = error.to_string();
            let name = &source.metric.name;
            let context = match source.target.average_value {
                Some(_) => format!("failed to get {name} external metric"),
                None => format!("failed to get external metric {name}"),
            };

            let full_message =
                format!("failed to get {name} external metric value: {context}: {message}");
            MetricError { reason: "FailedGetExternalMetric", message, full_message }
        })
    }

    /// Evaluates a Resource metric, or a ContainerResource metric if `container` is set.
    async fn evaluate_resource_metric(
        &self,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Result<MetricResult, EvaluationError> {
        let target_value =
            match (parse_milli(target.average_value.as_ref()), target.average_utilization) {
                (Some(average), _) => UsageTarget::Average(average),
                (_, Some(percent)) => UsageTarget::Utilization(i64::from(percent).max(1)),
                _ => return Err(EvaluationError::NoResourceTarget),
            };

        let measure =
            if matches!(target_value, UsageTarget::Average(_)) { "usage" } else { "utilization" };
        let failed = |error: EvaluationError| EvaluationError::Resource {
            resource: resource.to_owned(),
            measure,
            error: Box::new(error),
        };
        let kind = Kind {
            group: "metrics.k8s.io".into(),
            version: "v1beta1".into(),
            resource: "pods".into(),
        };

        let query = MetricsQuery { selector: self.selector, ..MetricsQuery::default() };
        let items = self.list_metrics(&kind, query, "resource").await;
        let items = items.map_err(|error| {
            failed(EvaluationError::FetchResource { resource: resource.to_owned(), error })
        })?;
        let samples = items.iter().filter_map(|item| {
            Some((item.name.clone(), pod_sample(&item.body, resource, container)?))
        });
        let source =
            PodMetrics { resource, container, samples: samples.collect(), pods: self.pods };

        let proposal = replica_calculator::calculate_replicas(
            &source,
            target_value,
            self.spec_replicas,
            self.tolerance,
            self.now,
        );
        let proposal = proposal.map_err(|error| failed(error.into()))?;

        Ok(resource_metric_result(resource, container, target_value, proposal))
    }

    /// Evaluates a Pods metric.
    async fn evaluate_pods_metric(
        &self,
        metric: &MetricIdentifier,
        target: &MetricTarget,
    ) -> Result<MetricResult, EvaluationError> {
        let failed = |error| EvaluationError::FetchPods { metric: metric.name.clone(), error };
        let query = MetricsQuery {
            name: "*",
            subresource: &metric.name,
            selector: self.selector,
            ..MetricsQuery::default()
        };
        let items = self.list_custom_metrics("pods", query, metric).await.map_err(failed)?;

        let samples = items.iter().filter_map(|MetricItem { body: value, .. }| {
            let name = value.str_at(&["describedObject", "name"])?.to_owned();
            let window = value
                .int_at(&["windowSeconds"])
                .map_or(DEFAULT_SAMPLE_WINDOW, SignedDuration::from_secs);
            let timestamp = value.str_at(&["timestamp"])?.parse().ok()?;

            Some((name, PodMetric { milli: metric_value(value)?, timestamp, window }))
        });

        let samples: HashMap<String, PodMetric> = samples.collect();
        let source = PodMetrics { resource: "", container: None, samples, pods: self.pods };
        let target_value =
            UsageTarget::Average(parse_milli(target.average_value.as_ref()).unwrap_or(1));

        let proposal = replica_calculator::calculate_replicas(
            &source,
            target_value,
            self.spec_replicas,
            self.tolerance,
            self.now,
        )?;

        let pods = PodsMetricStatus { metric: metric.clone(), current: current_value(proposal) };
        let status =
            MetricStatus { type_: "Pods".into(), pods: Some(pods), ..MetricStatus::default() };

        Ok(MetricResult {
            name: format!("pods metric {}", metric.name),
            status,
            replicas: proposal.replicas,
        })
    }

    /// Evaluates an Object metric.
    async fn evaluate_object_metric(
        &self,
        source: &ObjectMetricSource,
    ) -> Result<MetricResult, EvaluationError> {
        let ObjectMetricSource { described_object, metric, target } = source;
        let CrossVersionObjectReference { kind, name, .. } = described_object;
        let value = self.get_object_metric(metric, described_object).await.map_err(|error| {
            EvaluationError::FetchObject {
                metric: metric.name.clone(),
                object: format!("{kind} on {} {name}", self.namespace),
                error: Box::new(error),
            }
        })?;

        let name = format!("{kind} metric {}", metric.name);
        let ValueProposal { replicas, name, current } =
            self.compute_replicas(value, target, name, metric)?;

        let object = ObjectMetricStatus {
            described_object: described_object.clone(),
            metric: metric.clone(),
            current,
        };
        let status = MetricStatus {
            type_: "Object".into(),
            object: Some(object),
            ..MetricStatus::default()
        };
        Ok(MetricResult { name, status, replicas })
    }

    /// Evaluates an External metric.
    async fn evaluate_external_metric(
        &self,
        source: &ExternalMetricSource,
    ) -> Result<MetricResult, EvaluationError> {
        let ExternalMetricSource { metric, target } = source;
        let value = self.get_external_metric(metric).await.map_err(|error| {
            let selector = selector_text(metric.selector.as_ref());
            let metric = format!("{}/{}/{selector}", self.namespace, metric.name);
            EvaluationError::FetchExternal { metric, error }
        })?;

        let ValueProposal { replicas, name, current } =
            self.compute_replicas(value, target, external_metric_name(metric), metric)?;

        let external = ExternalMetricStatus { metric: metric.clone(), current };
        let status = MetricStatus {
            type_: "External".into(),
            external: Some(external),
            ..MetricStatus::default()
        };
        Ok(MetricResult { name, status, replicas })
    }

    /// Fetches an Object metric, in milli-units.
    async fn get_object_metric(
        &self,
        metric: &MetricIdentifier,
        object: &CrossVersionObjectReference,
    ) -> Result<i64, FetchError> {
        let version = object.api_version.as_deref().unwrap_or_default();
        let Some(resource) = (self.resource_for_kind)(version, &object.kind) else {
            return Err(FetchError::UnknownKind {
                kind: object.kind.clone(),
                version: version.to_owned(),
            });
        };

        // Always read the HPA's own namespace, so that the object name cannot reach another one.
        let (resource, name, subresource) = match resource.as_str() {
            "namespaces" => ("metrics", &metric.name, ""),
            resource => (resource, &object.name, metric.name.as_str()),
        };

        let query = MetricsQuery { name, subresource, ..MetricsQuery::default() };
        let items = self.list_custom_metrics(resource, query, metric).await?;
        metric_value(&items[0].body).ok_or(FetchError::NoValue)
    }

    /// Fetches the sum of an External metric, in milli-units.
    async fn get_external_metric(&self, metric: &MetricIdentifier) -> Result<i64, FetchError> {
        let Some(version) = self.served_version(EXTERNAL_METRICS_GROUP) else {
            return Err(FetchError::NoExternalMetricsApi { metric: metric.name.clone() });
        };

        let kind =
            Kind { group: EXTERNAL_METRICS_GROUP.into(), version, resource: metric.name.clone() };
        let labels = selector_query(metric.selector.as_ref());
        let query = MetricsQuery { selector: &labels, ..MetricsQuery::default() };
        let items = self.list_metrics(&kind, query, "external").await?;

        Ok(items.iter().filter_map(|item| metric_value(&item.body)).fold(0, i64::saturating_add))
    }

    /// Compares the value of an Object or External metric, in milli-units, with its target.
    fn compute_replicas(
        &self,
        value: i64,
        target: &MetricTarget,
        name: String,
        metric: &MetricIdentifier,
    ) -> Result<ValueProposal, EvaluationError> {
        if let Some(target_value) = parse_milli(target.average_value.as_ref()) {
            let proposal = replica_calculator::replicas_for_average_value(
                value,
                target_value,
                self.status_replicas,
                self.tolerance,
            );

            return Ok(ValueProposal {
                replicas: proposal.replicas,
                name: external_metric_name(metric),
                current: current_value(proposal),
            });
        }

        let target_value =
            parse_milli(target.value.as_ref()).ok_or(EvaluationError::NoValueTarget)?;
        let ratio = value as f64 / target_value as f64;
        let replicas = replica_calculator::replicas_for_usage_ratio(
            ratio,
            self.spec_replicas,
            self.pods,
            self.tolerance,
        )?;

        let current =
            MetricValueStatus { value: Some(format_milli(value)), ..MetricValueStatus::default() };
        Ok(ValueProposal { replicas, name, current })
    }

    /// Returns the highest version for which an APIService serves `group`.
    fn served_version(&self, group: &str) -> Option<String> {
        let services = self.cache.list::<APIService>();
        let specs = services.iter().filter_map(|service| service.spec.as_ref());
        let group_specs = specs.filter(|spec| spec.group.as_deref() == Some(group));
        group_specs.filter_map(|spec| spec.version.clone()).max()
    }

    /// Lists a custom metric for objects of `resource`.
    async fn list_custom_metrics(
        &self,
        resource: &str,
        query: MetricsQuery<'_>,
        metric: &MetricIdentifier,
    ) -> Result<Vec<MetricItem>, FetchError> {
        let version =
            self.served_version(CUSTOM_METRICS_GROUP).ok_or(FetchError::NoCustomMetricsApi)?;
        let kind = Kind { group: CUSTOM_METRICS_GROUP.into(), version, resource: resource.into() };

        let metric_selector = &selector_query(metric.selector.as_ref());
        self.list_metrics(&kind, MetricsQuery { metric_selector, ..query }, "custom").await
    }

    /// Lists metrics from a metrics API. An empty result is an error.
    async fn list_metrics(
        &self,
        kind: &Kind,
        query: MetricsQuery<'_>,
        api: &'static str,
    ) -> Result<Vec<MetricItem>, FetchError> {
        let MetricsQuery { name, subresource, selector, metric_selector } = query;
        let key = Key::new(self.namespace, name);
        let parameters = [("metricLabelSelector", metric_selector)];
        let parameters = if metric_selector.is_empty() { &[] } else { &parameters[..] };

        let items = self
            .client
            .list_aggregated(kind, &key, subresource, selector, parameters)
            .await
            .map_err(|error| FetchError::Request { api, error })?;

        let parsed = items.iter().filter_map(|item| {
            Some(MetricItem {
                name: item.name.clone(),
                body: apimachinery::codec::json::parse(&item.json).ok()?,
            })
        });
        let parsed: Vec<MetricItem> = parsed.collect();

        if parsed.is_empty() {
            return Err(FetchError::Empty { api });
        }

        Ok(parsed)
    }
}

fn parse_milli(text: Option<&ApiQuantity>) -> Option<i64> {
    text.and_then(|text| Quantity::parse(&text.0).ok()).map(|q| q.milli_value().max(1))
}

fn format_milli(milli: i64) -> ApiQuantity {
    let text = format!("{milli}m");
    ApiQuantity(canonicalize(&text).unwrap_or(text))
}

/// Returns the status of a metric with a per-pod target.
fn current_value(proposal: ReplicaProposal) -> MetricValueStatus {
    let utilization =
        proposal.utilization.map(|percent| i32::try_from(percent).unwrap_or(i32::MAX));
    MetricValueStatus {
        average_value: Some(format_milli(proposal.average_milli)),
        average_utilization: utilization,
        value: None,
    }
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
    let labels =
        selector.match_labels.iter().flatten().map(|(key, value)| format!("{key}: {value},"));

    let expressions = selector.match_expressions.iter().flatten().map(|r| {
        let values = r.values.as_deref().unwrap_or_default().join(" ");
        format!(
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
            r.key, r.operator
        )
    });

    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{}}},MatchExpressions:[]LabelSelectorRequirement{{{}}},}}",
        labels.collect::<String>(),
        expressions.collect::<String>()
    )
}

/// Extracts the usage of a resource from PodMetrics, for one container or summed over all.
fn pod_sample(metrics: &Tree, resource: &str, container: Option<&str>) -> Option<PodMetric> {
    let containers = metrics.at(&["containers"]).map(Tree::items).unwrap_or_default();
    let mut milli = None;
    for container_metrics in containers {
        let name = container_metrics.str_at(&["name"]);
        if container.is_none_or(|container_name| name == Some(container_name)) {
            let used = Quantity::parse(container_metrics.str_at(&["usage", resource])?).ok()?;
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
    target_value: UsageTarget,
    proposal: ReplicaProposal,
) -> MetricResult {
    let current = current_value(proposal);
    let name = match (target_value, container) {
        (UsageTarget::Average(_), _) => format!("{resource} resource"),
        (_, None) => format!("{resource} resource utilization (percentage of request)"),
        _ => format!("{resource} container resource utilization (percentage of request)"),
    };

    let status = match container {
        None => MetricStatus {
            type_: "Resource".into(),
            resource: Some(ResourceMetricStatus { name: resource.to_owned(), current }),
            ..MetricStatus::default()
        },
        Some(container) => MetricStatus {
            type_: "ContainerResource".into(),
            container_resource: Some(ContainerResourceMetricStatus {
                name: resource.to_owned(),
                container: container.to_owned(),
                current,
            }),
            ..MetricStatus::default()
        },
    };

    MetricResult { name, status, replicas: proposal.replicas }
}

#[cfg(test)]
mod tests;
