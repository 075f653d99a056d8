//! The HPA replica calculator: turns metric values into a proposed replica count.
//!
//! Pods without metrics dampen the change: they count as idle on scale-up and as fully used on
//! scale-down.
//!
//! Upstream: `pkg/controller/podautoscaler/replica_calculator.go`.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Container;

use crate::pod_control::{condition, is_ready, phase};
use crate::slim_pod::Pod;

/// For this long after a pod starts, its CPU samples count only if taken after it became ready.
const CPU_INITIALIZATION: SignedDuration = SignedDuration::from_secs(300);

/// An unready pod whose readiness last changed within this time of its start counts as never ready.
const INITIAL_READINESS: SignedDuration = SignedDuration::from_secs(30);

/// One pod's usage of one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PodMetric {
    /// Usage in milli-units.
    pub(super) milli: i64,
    pub(super) timestamp: Timestamp,
    pub(super) window: SignedDuration,
}

/// The samples of one metric and the pods they apply to.
#[derive(Debug)]
pub(super) struct PodMetrics<'a> {
    pub(super) resource: &'a str,
    /// The container to measure, or `None` for the whole pod.
    pub(super) container: Option<&'a str>,
    /// Samples keyed by pod name.
    pub(super) samples: HashMap<String, PodMetric>,
    pub(super) pods: &'a [Arc<Pod>],
}

/// The target value of a per-pod metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UsageTarget {
    /// A percentage of the pods' requests.
    Utilization(i64),
    /// An average per pod, in milli-units.
    Average(i64),
}

/// The fraction by which a metric may exceed (`up`) or fall short of (`down`) its target without
/// scaling.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Tolerance {
    pub(super) up: f64,
    pub(super) down: f64,
}

impl Tolerance {
    fn is_within(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// A proposed replica count and the metric's current value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplicaProposal {
    pub(super) replicas: i64,
    /// Usage as a percentage of requests. Set only for utilization targets.
    pub(super) utilization: Option<i64>,
    /// Average usage per pod, in milli-units.
    pub(super) average_milli: i64,
}

/// Why no replica count can be computed. The messages are upstream's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CalculationError {
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("unable to calculate ready pods: {}", Self::NoPods)]
    NoPodsForReadyCount,
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingRequest { resource: String, container: String, pod: String },
    #[error("container {container} not present in pod {pod}")]
    MissingContainer { container: String, pod: String },
    #[error("no metrics returned matched known pods")]
    NoMatchingMetrics,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoMetrics,
}

/// Computes replicas for a `Value` target, given the ratio of current to target value.
///
/// # Errors
///
/// Fails if scaling is needed and `pods` is empty.
pub(super) fn replicas_for_usage_ratio(
    ratio: f64,
    current: i64,
    pods: &[Arc<Pod>],
    tolerance: Tolerance,
) -> Result<i64, CalculationError> {
    if current == 0 {
        return Ok(ratio.ceil() as i64);
    }
    if tolerance.is_within(ratio) {
        return Ok(current);
    }

    if pods.is_empty() {
        return Err(CalculationError::NoPodsForReadyCount);
    }

    let ready = pods.iter().filter(|pod| phase(pod) == "Running" && is_ready(pod)).count();
    Ok((ratio * ready as f64).ceil() as i64)
}

/// Computes replicas for an `AverageValue` target.
pub(super) fn replicas_for_average_value(
    value: i64,
    target: i64,
    status_replicas: i64,
    tolerance: Tolerance,
) -> ReplicaProposal {
    let ratio = value as f64 / (target as f64 * status_replicas as f64);
    let replicas = if tolerance.is_within(ratio) {
        status_replicas
    } else {
        (value as f64 / target as f64).ceil() as i64
    };

    let average_milli = (value as f64 / status_replicas.max(1) as f64).ceil() as i64;
    ReplicaProposal { replicas, utilization: None, average_milli }
}

/// Pods grouped by how their metrics are treated.
#[derive(Default)]
struct PodGroups<'a> {
    ready: usize,
    unready: Vec<&'a str>,
    missing: Vec<&'a str>,
    ignored: Vec<&'a str>,
}

fn pod_name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

fn group_pods<'a>(metrics: &'a PodMetrics<'_>, now: Timestamp) -> PodGroups<'a> {
    let mut groups = PodGroups::default();
    for pod in metrics.pods {
        let name = pod_name(pod);
        if pod.metadata.deletion_timestamp.is_some() || phase(pod) == "Failed" {
            groups.ignored.push(name);
            continue;
        }

        if phase(pod) == "Pending" {
            groups.unready.push(name);
            continue;
        }

        let Some(sample) = metrics.samples.get(name) else {
            groups.missing.push(name);
            continue;
        };

        if metrics.resource == "cpu" && is_cpu_initializing(pod, sample, now) {
            groups.unready.push(name);
            continue;
        }

        groups.ready += 1;
    }

    groups
}

/// Returns whether the pod's CPU sample must be ignored because the pod is still initializing.
fn is_cpu_initializing(pod: &Pod, sample: &PodMetric, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|s| s.start_time.as_ref()).map(|t| t.0);
    let (Some(ready), Some(started)) = (condition(pod, "Ready"), started) else { return true };
    let not_ready = ready.status == "False";
    let since = ready.last_transition_time.as_ref().map_or(started, |t| t.0);

    if started + CPU_INITIALIZATION > now {
        return not_ready || sample.timestamp < since + sample.window;
    }

    not_ready && started + INITIAL_READINESS > since
}

/// Returns the total request of the measured containers, in milli-units.
fn pod_request(metrics: &PodMetrics<'_>, pod: &Pod) -> Result<i64, CalculationError> {
    let spec = pod.spec.as_ref();

    // Pod-level requests take precedence over the container sum (KEP-2837).
    let pod_level =
        spec.and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get(metrics.resource));
    if let (Some(Ok(pod_level)), None) =
        (pod_level.map(|text| Quantity::parse(&text.0)), metrics.container)
    {
        return Ok(pod_level.milli_value());
    }

    let containers = spec.map(|s| &*s.containers).unwrap_or_default();
    let sidecar = |c: &&Container| c.restart_policy.as_deref() == Some("Always");
    let sidecars = spec.iter().flat_map(|s| s.init_containers.iter().flatten()).filter(sidecar);

    let measured = containers
        .iter()
        .chain(sidecars)
        .filter(|c| metrics.container.is_none_or(|container_name| c.name == container_name));

    let mut sum = 0;
    let mut has_container = false;
    for container in measured {
        has_container = true;
        let requests = container.resources.as_ref().and_then(|r| r.requests.as_ref());
        let request = requests.and_then(|r| r.get(metrics.resource));
        let quantity = request.and_then(|text| Quantity::parse(&text.0).ok());

        sum += quantity.map(Quantity::milli_value).ok_or_else(|| {
            CalculationError::MissingRequest {
                resource: metrics.resource.to_owned(),
                container: container.name.clone(),
                pod: pod_name(pod).to_owned(),
            }
        })?;
    }

    match metrics.container {
        Some(container_name) if !has_container => Err(CalculationError::MissingContainer {
            container: container_name.to_owned(),
            pod: pod_name(pod).to_owned(),
        }),
        _ => Ok(sum),
    }
}

/// The combined usage of some pods.
struct Usage {
    /// The ratio of usage to target.
    ratio: f64,
    /// Usage as a percentage of requests. Set only for utilization targets.
    utilization: Option<i64>,
    /// Average usage per pod, in milli-units.
    average_milli: i64,
}

/// Compares the usage of the pods with the target.
fn usage_ratio(
    usage: &HashMap<&str, i64>,
    requests: &HashMap<&str, i64>,
    target: UsageTarget,
) -> Result<Usage, CalculationError> {
    let used: i64 = usage.values().sum();
    let count = usage.len().max(1) as i64;
    match target {
        UsageTarget::Average(target_value) => Ok(Usage {
            ratio: used as f64 / count as f64 / target_value as f64,
            utilization: None,
            average_milli: used / count,
        }),
        UsageTarget::Utilization(target_value) => {
            let requested: i64 = usage.keys().filter_map(|pod| requests.get(pod)).sum();
            if requested == 0 {
                return Err(CalculationError::NoMatchingMetrics);
            }

            let utilization = used * 100 / requested;
            Ok(Usage {
                ratio: utilization as f64 / target_value as f64,
                utilization: Some(utilization),
                average_milli: used / count,
            })
        }
    }
}

/// Computes the replica count for a per-pod metric.
///
/// # Errors
///
/// Fails if there are no pods, no usable samples, or a required request is missing.
pub(super) fn calculate_replicas(
    metrics: &PodMetrics<'_>,
    target: UsageTarget,
    current: i64,
    tolerance: Tolerance,
    now: Timestamp,
) -> Result<ReplicaProposal, CalculationError> {
    if metrics.pods.is_empty() {
        return Err(CalculationError::NoPods);
    }

    let groups = group_pods(metrics, now);
    let excluded: Vec<&str> =
        [&groups.unready, &groups.ignored].into_iter().flatten().copied().collect();

    let mut usage: HashMap<&str, i64> = metrics
        .pods
        .iter()
        .map(|pod| pod_name(pod))
        .filter(|name| !excluded.contains(name))
        .filter_map(|name| Some((name, metrics.samples.get(name)?.milli)))
        .collect();

    if usage.is_empty() {
        return Err(CalculationError::NoMetrics);
    }

    let mut requests = HashMap::new();
    if matches!(target, UsageTarget::Utilization(_)) {
        for pod in metrics.pods {
            requests.insert(pod_name(pod), pod_request(metrics, pod)?);
        }
    }

    let Usage { ratio: initial_ratio, utilization, average_milli } =
        usage_ratio(&usage, &requests, target)?;
    let propose = |replicas: i64| Ok(ReplicaProposal { replicas, utilization, average_milli });
    let counts_unready = !groups.unready.is_empty() && initial_ratio > 1.0;

    if !counts_unready && groups.missing.is_empty() {
        if tolerance.is_within(initial_ratio) {
            return propose(current);
        }
        return propose((initial_ratio * groups.ready as f64).ceil() as i64);
    }

    // Recompute the ratio with conservative values for pods that have no usable sample.
    for pod in &groups.missing {
        let full_usage = match target {
            UsageTarget::Average(target_value) => target_value,
            UsageTarget::Utilization(target_value) => {
                requests.get(pod).copied().unwrap_or(0) * target_value.max(100) / 100
            }
        };
        usage.insert(pod, if initial_ratio < 1.0 { full_usage } else { 0 });
    }

    if counts_unready {
        usage.extend(groups.unready.iter().map(|pod| (*pod, 0)));
    }

    let adjusted_ratio = usage_ratio(&usage, &requests, target)?.ratio;
    let direction_flipped = (initial_ratio < 1.0 && adjusted_ratio > 1.0)
        || (initial_ratio > 1.0 && adjusted_ratio < 1.0);

    if tolerance.is_within(adjusted_ratio) || direction_flipped {
        return propose(current);
    }

    let replicas = (adjusted_ratio * usage.len() as f64).ceil() as i64;
    let wrong_direction = (adjusted_ratio < 1.0 && replicas > current)
        || (adjusted_ratio > 1.0 && replicas < current);
    propose(if wrong_direction { current } else { replicas })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: i64 = 10_000;
    const TOLERANCE: Tolerance = Tolerance { up: 0.1, down: 0.1 };

    /// Computes replicas for pods that request one CPU each, given as (millicores used, phase,
    /// ready).
    fn replicas(
        pods: &[(Option<i64>, &str, bool)],
        target: UsageTarget,
    ) -> Result<i64, CalculationError> {
        let at = |s| Timestamp::from_second(s).unwrap();
        let pod = |nth: usize, phase: &str, ready: bool| -> Arc<Pod> {
            // An unready pod has never been ready.
            let since = if ready { 5000 } else { 1000 };
            let pod = json!({
                "metadata": {"name": format!("p{nth}")},
                "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]},
                "status": {"phase": phase, "startTime": at(1000).to_string(), "conditions": [
                    {"type": "Ready", "status": if ready { "True" } else { "False" },
                        "lastTransitionTime": at(since).to_string()}
                ]}
            });
            Arc::new(client::json::from_value(pod).unwrap())
        };

        let window = SignedDuration::from_secs(10);
        let samples = pods.iter().enumerate().filter_map(|(nth, (milli, _, _))| {
            Some((format!("p{nth}"), PodMetric { milli: (*milli)?, timestamp: at(NOW), window }))
        });

        let all: Vec<Arc<Pod>> = pods
            .iter()
            .enumerate()
            .map(|(nth, (_, phase, ready))| pod(nth, phase, *ready))
            .collect();

        let metrics =
            PodMetrics { resource: "cpu", container: None, samples: samples.collect(), pods: &all };
        calculate_replicas(&metrics, target, pods.len() as i64, TOLERANCE, at(NOW))
            .map(|a| a.replicas)
    }

    const RUNNING: &str = "Running";

    #[test]
    fn replicas_follow_the_ratio() {
        let half = UsageTarget::Utilization(50);
        assert_eq!(replicas(&[(Some(500), RUNNING, true); 3], half), Ok(3));
        assert_eq!(replicas(&[(Some(540), RUNNING, true); 3], half), Ok(3), "within tolerance");
        assert_eq!(replicas(&[(Some(1000), RUNNING, true); 3], half), Ok(6));
        assert_eq!(replicas(&[(Some(100), RUNNING, true); 3], half), Ok(1));
        assert_eq!(replicas(&[(Some(300), RUNNING, true); 2], UsageTarget::Average(100)), Ok(6));
    }

    #[test]
    fn unready_pods_dampen_scale_up() {
        let pods =
            [(Some(1000), RUNNING, true), (Some(1000), RUNNING, true), (None, "Pending", false)];

        // Two pods at 200% and one idle give four replicas instead of six.
        assert_eq!(replicas(&pods, UsageTarget::Utilization(50)), Ok(4));

        // Unready pods are ignored on scale-down.
        let pods =
            [(Some(100), RUNNING, true), (Some(100), RUNNING, true), (Some(900), RUNNING, false)];
        assert_eq!(replicas(&pods, UsageTarget::Utilization(50)), Ok(1));
    }

    #[test]
    fn missing_metrics_dampen_scaling() {
        let down = [(Some(100), RUNNING, true), (Some(100), RUNNING, true), (None, RUNNING, true)];
        assert_eq!(
            replicas(&down, UsageTarget::Utilization(50)),
            Ok(3),
            "the third pod counts as using its full request"
        );

        let up = [(Some(1000), RUNNING, true), (None, RUNNING, true)];
        assert_eq!(
            replicas(&up, UsageTarget::Utilization(50)),
            Ok(2),
            "the second pod counts as idle"
        );
    }

    #[test]
    fn no_pods_or_samples_is_an_error() {
        let unready = replicas(&[(None, "Pending", false)], UsageTarget::Utilization(50));
        assert!(unready.unwrap_err().to_string().contains("did not receive metrics"));
        assert!(
            replicas(&[], UsageTarget::Utilization(50))
                .unwrap_err()
                .to_string()
                .contains("no pods returned")
        );
    }

    #[test]
    fn value_targets_scale_by_ready_pods() {
        let pod = |phase: &str| -> Arc<Pod> {
            let status =
                json!({"phase": phase, "conditions": [{"type": "Ready", "status": "True"}]});
            Arc::new(client::json::from_value(json!({"metadata": {}, "status": status})).unwrap())
        };

        let pods = [pod(RUNNING), pod(RUNNING), pod("Pending")];
        assert_eq!(replicas_for_usage_ratio(1.05, 3, &pods, TOLERANCE), Ok(3));
        assert_eq!(replicas_for_usage_ratio(2.0, 3, &pods, TOLERANCE), Ok(4));

        assert_eq!(
            replicas_for_usage_ratio(1.2, 0, &[], TOLERANCE),
            Ok(2),
            "scaling from zero needs no pods"
        );

        assert!(replicas_for_usage_ratio(2.0, 3, &[], TOLERANCE).is_err());

        let proposal = |replicas, average_milli| ReplicaProposal {
            replicas,
            utilization: None,
            average_milli,
        };

        // A total of 60 on 2 pods, with a target of 20 per pod.
        assert_eq!(replicas_for_average_value(60, 20, 2, TOLERANCE), proposal(3, 30));
        assert_eq!(replicas_for_average_value(42, 20, 2, TOLERANCE), proposal(2, 21));
        assert_eq!(replicas_for_average_value(50, 20, 0, TOLERANCE), proposal(3, 50));
    }
}
