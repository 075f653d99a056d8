//! What each metric of an autoscaler asks for: read from the API that has it, weighed by [`replicas`](super::replicas).
//!
//! Use of processors and memory comes from `metrics.k8s.io`. Other metrics come from whoever is registered for
//! `custom.metrics.k8s.io` and `external.metrics.k8s.io`; their paths have no kinds behind them, so that a resource name here
//! may be a whole path.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::quantity::{Quantity, canonical};
use apimachinery::value::Value as Tree;
use client::client::Scope;
use client::{Cache, Client, Kind};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{MetricIdentifier, MetricSpec, MetricTarget};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::{Value, json};

use super::replica_calculator::{self, Asked, Goal, Measured, Sample, Tolerance};
use crate::pod_control::selector_query;

const CUSTOM: &str = "custom.metrics.k8s.io";
const EXTERNAL: &str = "external.metrics.k8s.io";
/// What a sample of a custom metric covers if it does not say.
const WINDOW: SignedDuration = SignedDuration::from_secs(60);

/// What a metric said: what to call it, its status, and what it asks for.
#[derive(Debug)]
pub(super) struct Said {
    pub(super) name: String,
    pub(super) status: Value,
    pub(super) asked: i64,
}

/// Why a metric says nothing.
#[derive(Debug)]
pub(super) struct Failed {
    pub(super) reason: &'static str,
    pub(super) message: String,
    /// The same as a part of the sum of all metrics has it.
    pub(super) whole: String,
}

/// Everything that metrics are weighed by.
pub(super) struct Target<'a> {
    pub(super) client: &'a Client,
    pub(super) cache: &'a Cache,
    pub(super) namespace: &'a str,
    pub(super) selector: &'a str,
    /// Those that it selects.
    pub(super) pods: &'a [Arc<Pod>],
    /// Replicas as they should be, …
    pub(super) wanted: i64,
    /// … and as they are.
    pub(super) running: i64,
    pub(super) tolerance: Tolerance,
    pub(super) now: Timestamp,
    /// The path of an object that a metric describes.
    pub(super) path_of: &'a (dyn Fn(&str, &str) -> Option<String> + Send + Sync),
}

impl Target<'_> {
    /// What one metric asks for.
    ///
    /// # Errors
    /// Why that cannot be said.
    pub(super) async fn ask(&self, metric: &MetricSpec) -> Result<Said, Failed> {
        let failed = |reason, of: String| {
            move |message: String| {
                let whole = format!("failed to get {of}: {message}");
                Failed { reason, message, whole }
            }
        };
        if let Some(of) = &metric.resource {
            let what = format!("{} resource metric value", of.name);
            let said = self.resource(&of.name, None, &of.target).await;
            return said.map_err(failed("FailedGetResourceMetric", what));
        }
        if let Some(of) = &metric.container_resource {
            let what = format!("{} container metric value", of.container);
            let said = self.resource(&of.name, Some(&of.container), &of.target).await;
            return said.map_err(failed("FailedGetContainerResourceMetric", what));
        }
        if let Some(of) = &metric.pods {
            let said = self.of_pods(&of.metric, &of.target).await;
            return said.map_err(failed("FailedGetPodsMetric", "pods metric value".to_owned()));
        }
        if let Some(of) = &metric.object {
            let of_object = (of.described_object.kind.as_str(), of.described_object.name.as_str());
            let value = self.of_object(&of.metric, &of.described_object).await;
            let about = json!(of.described_object);
            let name = format!("{} metric {}", of_object.0, of.metric.name);
            let said = value.and_then(|value| self.weigh(value, &of.target, name, &of.metric));
            let said = said.map(|(asked, name, current)| Said {
                name,
                asked,
                status: json!({"type": "Object", "object":
                    {"describedObject": about, "metric": of.metric, "current": current}}),
            });
            let part = format!("failed to get {} object metric: ", of.metric.name);
            let average = of.target.average_value.is_some();
            return said.map_err(|message| {
                let part = if average { part.as_str() } else { "" };
                let whole = format!("failed to get object metric value: {part}{message}");
                Failed { reason: "FailedGetObjectMetric", message, whole }
            });
        }
        let Some(of) = &metric.external else {
            let message = format!("unknown metric source type {:?}", metric.type_);
            let whole = message.clone();
            return Err(Failed { reason: "InvalidMetricSourceType", message, whole });
        };
        let value = self.external(&of.metric).await;
        let name = named(&of.metric);
        let said = value.and_then(|value| self.weigh(value, &of.target, name, &of.metric));
        let said = said.map(|(asked, name, current)| Said {
            name,
            asked,
            status: json!({"type": "External", "external": {"metric": of.metric, "current": current}}),
        });
        said.map_err(|message| {
            let name = &of.metric.name;
            let part = match of.target.average_value {
                Some(_) => format!("failed to get {name} external metric"),
                None => format!("failed to get external metric {name}"),
            };
            let whole = format!("failed to get {name} external metric value: {part}: {message}");
            Failed { reason: "FailedGetExternalMetric", message, whole }
        })
    }

    /// Use of a resource, of one container of each pod or of all.
    async fn resource(
        &self,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Result<Said, String> {
        let goal = match (milli(target.average_value.as_ref()), target.average_utilization) {
            (Some(average), _) => Goal::Average(average),
            (_, Some(percent)) => Goal::Utilization(i64::from(percent).max(1)),
            _ => {
                return Err(
                    "invalid resource metric source: neither an average utilization target \
                            nor an average value (usage) target was set"
                        .to_owned(),
                );
            }
        };
        let what = if matches!(goal, Goal::Average(_)) { "usage" } else { "utilization" };
        let failed = |why: String| format!("failed to get {resource} {what}: {why}");
        let kind = Kind {
            group: "metrics.k8s.io".into(),
            version: "v1beta1".into(),
            resource: "pods".into(),
        };
        let items = self.list(&kind, self.selector, "resource").await;
        let items = items.map_err(|why| {
            failed(format!("unable to get metrics for resource {resource}: {why}"))
        })?;
        let samples = items.iter().filter_map(|(name, metrics)| {
            Some((name.clone(), sample(metrics, resource, container)?))
        });
        let of = Measured { resource, container, samples: samples.collect(), pods: self.pods };
        let asked = replica_calculator::asked(&of, goal, self.wanted, self.tolerance, self.now);
        Ok(said(resource, container, goal, asked.map_err(failed)?))
    }

    /// A metric that every pod has.
    async fn of_pods(
        &self,
        metric: &MetricIdentifier,
        target: &MetricTarget,
    ) -> Result<Said, String> {
        let failed = |why: String| format!("unable to get metric {}: {why}", metric.name);
        let items = match self.custom(format!("pods/*/{}", metric.name), metric) {
            Ok(kind) => self.list(&kind, self.selector, "custom").await,
            Err(why) => Err(why),
        };
        let samples = items.map_err(failed)?;
        let samples = samples.iter().filter_map(|(_, value)| {
            let name = value.str_at(&["describedObject", "name"])?.to_owned();
            let window = value.int_at(&["windowSeconds"]).map_or(WINDOW, SignedDuration::from_secs);
            let at = value.str_at(&["timestamp"])?.parse().ok()?;
            Some((name, Sample { milli: amount(value)?, at, window }))
        });
        let samples: HashMap<String, Sample> = samples.collect();
        let of = Measured { resource: "", container: None, samples, pods: self.pods };
        let goal = Goal::Average(milli(target.average_value.as_ref()).unwrap_or(1));
        let asked = replica_calculator::asked(&of, goal, self.wanted, self.tolerance, self.now)?;
        let current = json!({"averageValue": quantity(asked.average_milli)});
        let status = json!({"type": "Pods", "pods": {"metric": metric, "current": current}});
        Ok(Said { name: format!("pods metric {}", metric.name), status, asked: asked.replicas })
    }

    /// A metric of one object.
    async fn of_object(
        &self,
        metric: &MetricIdentifier,
        of: &k8s_openapi::api::autoscaling::v2::CrossVersionObjectReference,
    ) -> Result<i64, String> {
        let version = of.api_version.as_deref().unwrap_or_default();
        // Upstream's words are in this order.
        let failed = |why: String| {
            let (kind, name) = (&of.kind, &of.name);
            format!(
                "unable to get metric {}: {kind} on {} {name}/{why}",
                metric.name, self.namespace
            )
        };
        let unknown = || format!("no matches for kind {:?} in version {version:?}", of.kind);
        let items = match (self.path_of)(version, &of.kind).ok_or_else(unknown) {
            // The namespace's own metrics: a name cannot lead out of it.
            Ok(path) if path == "namespaces" => {
                self.custom(format!("metrics/{}", metric.name), metric)
            }
            Ok(path) => self.custom(format!("{path}/{}/{}", of.name, metric.name), metric),
            Err(why) => Err(format!("unable to fetch metrics from custom metrics API: {why}")),
        };
        let items = match items {
            Ok(kind) => self.list(&kind, "", "custom").await,
            Err(why) => Err(why),
        };
        let items = items.map_err(failed)?;
        amount(&items[0].1).ok_or_else(|| failed("it has no value".to_owned()))
    }

    /// The sum of a metric that has nothing to do with the cluster.
    async fn external(&self, metric: &MetricIdentifier) -> Result<i64, String> {
        let selector = selector_text(metric.selector.as_ref());
        let failed = |why: String| {
            format!(
                "unable to get external metric {}/{}/{selector}: {why}",
                self.namespace, metric.name
            )
        };
        let Some(version) = self.registered(EXTERNAL) else {
            return Err(failed(format!(
                "unable to fetch metrics from external metrics API: the server could not find the \
                 requested resource (get {}.{EXTERNAL})",
                metric.name
            )));
        };
        let kind = Kind { group: EXTERNAL.into(), version, resource: metric.name.clone() };
        let labels = selector_query(metric.selector.as_ref());
        let items = self.list(&kind, &labels, "external").await.map_err(failed)?;
        Ok(items.iter().filter_map(|(_, value)| amount(value)).sum())
    }

    /// What one value for the whole asks for, what to call it, and what the status says of it.
    fn weigh(
        &self,
        value: i64,
        target: &MetricTarget,
        name: String,
        metric: &MetricIdentifier,
    ) -> Result<(i64, String, Value), String> {
        if let Some(goal) = milli(target.average_value.as_ref()) {
            let (asked, each) =
                replica_calculator::by_share(value, goal, self.running, self.tolerance);
            return Ok((asked, named(metric), json!({"averageValue": quantity(each)})));
        }
        let Some(goal) = milli(target.value.as_ref()) else {
            return Err(
                "invalid metric source: neither a value target nor an average value target was set"
                    .to_owned(),
            );
        };
        let ratio = value as f64 / goal as f64;
        let asked = replica_calculator::by_ratio(ratio, self.wanted, self.pods, self.tolerance)?;
        Ok((asked, name, json!({"value": quantity(value)})))
    }

    /// The newest version in which somebody serves a group of metrics.
    fn registered(&self, group: &str) -> Option<String> {
        let services = self.cache.list::<APIService>();
        let specs = services.iter().filter_map(|service| service.spec.as_ref());
        let of_group = specs.filter(|spec| spec.group.as_deref() == Some(group));
        of_group.filter_map(|spec| spec.version.clone()).max()
    }

    fn custom(&self, mut path: String, metric: &MetricIdentifier) -> Result<Kind, String> {
        let Some(version) = self.registered(CUSTOM) else {
            return Err(format!(
                "unable to fetch metrics from custom metrics API: no custom metrics API ({CUSTOM}) registered"
            ));
        };
        let labels = selector_query(metric.selector.as_ref());
        if !labels.is_empty() {
            path = format!("{path}?metricLabelSelector={labels}");
        }
        Ok(Kind { group: CUSTOM.into(), version, resource: path })
    }

    /// Reads metrics of a kind; there is at least one.
    async fn list(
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

type Text = k8s_openapi::apimachinery::pkg::api::resource::Quantity;

fn milli(text: Option<&Text>) -> Option<i64> {
    text.and_then(|text| Quantity::parse(&text.0).ok()).map(|q| q.milli_value().max(1))
}

fn quantity(milli: i64) -> String {
    let text = format!("{milli}m");
    canonical(&text).unwrap_or(text)
}

fn amount(metric: &Tree) -> Option<i64> {
    Quantity::parse(metric.str_at(&["value"])?).ok().map(Quantity::milli_value)
}

fn named(metric: &MetricIdentifier) -> String {
    format!("external metric {}({})", metric.name, selector_text(metric.selector.as_ref()))
}

/// A selector as upstream's messages have it.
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

/// What a pod's metrics say of a resource, of one container or of all.
fn sample(metrics: &Tree, resource: &str, container: Option<&str>) -> Option<Sample> {
    let containers = metrics.at(&["containers"]).map(Tree::items).unwrap_or_default();
    let mut milli = None;
    for measured in containers {
        let name = measured.str_at(&["name"]);
        if container.is_none_or(|wanted| name == Some(wanted)) {
            let used = Quantity::parse(measured.str_at(&["usage", resource])?).ok()?;
            milli = Some(milli.unwrap_or(0) + used.milli_value());
        }
    }
    Some(Sample {
        milli: milli?,
        at: metrics.str_at(&["timestamp"])?.parse().ok()?,
        window: metrics.str_at(&["window"])?.parse().ok()?,
    })
}

fn said(resource: &str, container: Option<&str>, goal: Goal, asked: Asked) -> Said {
    let current = json!({"averageValue": quantity(asked.average_milli),
        "averageUtilization": asked.utilization});
    let name = match (goal, container) {
        (Goal::Average(_), _) => format!("{resource} resource"),
        (_, None) => format!("{resource} resource utilization (percentage of request)"),
        _ => format!("{resource} container resource utilization (percentage of request)"),
    };
    let status = match container {
        None => json!({"type": "Resource", "resource": {"name": resource, "current": current}}),
        Some(container) => json!({"type": "ContainerResource", "containerResource":
            {"name": resource, "container": container, "current": current}}),
    };
    Said { name, status, asked: asked.replicas }
}

#[cfg(test)]
mod tests;
