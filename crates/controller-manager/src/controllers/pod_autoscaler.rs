//! The HorizontalPodAutoscaler (HPA) controller.
//!
//! Each HPA is reconciled every sync period and whenever a spec changes: read the target's scale,
//! compute a replica count per metric (`metrics`), apply the scaling `behavior`, then write the
//! scale and status. Recent recommendations are kept in memory only, so a new leader starts without
//! them.
//!
//! Upstream: `pkg/controller/podautoscaler`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::quantity::Quantity;
use apimachinery::selector::{LabelSelector, Op};
use client::{Action, Cache, Client, EventType, Executor, Key, Kind, Plan};
use daemon::{Context, jitter};
use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::Scale as ApiScale;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerSpec,
    MetricStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

mod behavior;
mod metrics;
mod replica_calculator;

use behavior::{ConditionReason, DESIRED_WITHIN_RANGE, NormalizedReplicas, ScalingHistory};
use metrics::{MetricError, MetricResult, ScaleTarget};
use replica_calculator::Tolerance;

use crate::slim_pod::Pod;

/// Maximum number of HPAs reconciled concurrently.
const MAX_CONCURRENT_SYNCS: usize = 16;

/// Default fraction by which a metric may deviate from its target without causing scaling.
const DEFAULT_TOLERANCE: f64 = 0.1;

/// The condition that tells a target that the HPA has scaled to zero from one that a user has.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// The time between two reconciles of every HPA.
#[derive(Clone, Copy, Debug)]
pub struct HpaSyncPeriod(pub Duration);

impl Default for HpaSyncPeriod {
    fn default() -> Self {
        Self(Duration::from_secs(15))
    }
}

/// Runs the HPA controller until `leading` is cancelled.
pub async fn run(
    client: Client,
    cache: Cache,
    executor: Executor,
    ctx: Context,
    leading: CancellationToken,
) {
    let sync_period = cache.extension_or_default::<HpaSyncPeriod>().0;
    let mut histories: HashMap<String, ScalingHistory> = HashMap::new();
    let mut mapper = RestMapper::default();
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();

    cache.on_change::<HorizontalPodAutoscaler>(move |change| {
        // Ignore status updates, which this controller writes itself.
        let spec = |hpa: Option<&HorizontalPodAutoscaler>| hpa.map(|s| s.spec.clone());
        if spec(change.old_as()) != spec(change.new_as()) {
            notify.notify_one();
        }
    });

    loop {
        tokio::select! {
            () = leading.cancelled() => return,
            () = changed.notified() => {}
            () = tokio::time::sleep(jitter(sync_period)) => {}
        }

        let hpas = cache.list::<HorizontalPodAutoscaler>();
        let uid = |hpa: &HorizontalPodAutoscaler| hpa.metadata.uid.clone().unwrap_or_default();
        histories.retain(|history_uid, _| hpas.iter().any(|hpa| uid(hpa) == *history_uid));

        if hpas.is_empty() {
            continue;
        }

        if let Err(error) = mapper.discover_missing(&client, &hpas).await {
            tracing::info!(%error, "API discovery failed");
            continue;
        }

        let selectors: HpaSelectors = hpas
            .iter()
            .filter_map(|hpa| {
                let selector = histories.get(&uid(hpa))?.selector.as_deref()?;
                Some((Key::from_meta(&hpa.metadata), LabelSelector::parse(selector).ok()?))
            })
            .collect();

        let syncs: Vec<_> = hpas
            .into_iter()
            .map(|hpa| (histories.remove(&uid(&hpa)).unwrap_or_default(), hpa))
            .collect();

        let syncs = futures::stream::iter(syncs).map(|(mut history, hpa)| {
            let reconciler = HorizontalController {
                client: &client,
                cache: &cache,
                ctx: &ctx,
                mapper: &mapper,
                selectors: &selectors,
            };

            let executor = &executor;
            async move {
                let plan = reconciler.reconcile_autoscaler(&hpa, &mut history, executor).await;
                if let Some(error) = executor.run(plan).await.error {
                    let key = Key::from_meta(&hpa.metadata);
                    tracing::info!(%key, %error, "failed to update HPA status, will retry");
                }

                (hpa.metadata.uid.clone().unwrap_or_default(), history)
            }
        });

        histories = syncs.buffer_unordered(MAX_CONCURRENT_SYNCS).collect().await;
    }
}

/// The last known pod selector of each HPA.
type HpaSelectors = Vec<(Key, LabelSelector)>;

/// Maps the group and kind of a scale target to its API resource.
#[derive(Default)]
struct RestMapper(HashMap<(String, String), Kind>);

impl RestMapper {
    /// Runs API discovery if the kind of any scale target or described object is unknown.
    async fn discover_missing(
        &mut self,
        client: &Client,
        hpas: &[Arc<HorizontalPodAutoscaler>],
    ) -> Result<(), client::Error> {
        let is_mapped = |hpa: &Arc<HorizontalPodAutoscaler>| {
            let sources = hpa.spec.metrics.iter().flatten().flat_map(|metric| &metric.object);
            let described = sources.map(|source| &source.described_object);
            described.chain([&hpa.spec.scale_target_ref]).all(|object| {
                let version = object.api_version.as_deref().unwrap_or_default();
                self.resource_for(version, &object.kind).is_some()
            })
        };

        if hpas.iter().all(is_mapped) {
            return Ok(());
        }

        for discovered in client.resources().await? {
            let api_resource = discovered.resource.unwrap_or_default();
            let kind = Kind {
                group: api_resource.group,
                version: api_resource.version,
                resource: api_resource.resource,
            };
            self.0.entry((kind.group.clone(), discovered.kind)).or_insert(kind);
        }

        Ok(())
    }

    fn resource_for(&self, version: &str, kind: &str) -> Option<&Kind> {
        let group = version.split_once('/').map_or("", |(group, _)| group);
        self.0.get(&(group.to_owned(), kind.to_owned()))
    }
}

/// Reconciles individual HPAs during one sync period.
struct HorizontalController<'a> {
    client: &'a Client,
    cache: &'a Cache,
    ctx: &'a Context,
    mapper: &'a RestMapper,
    selectors: &'a HpaSelectors,
}

/// The `scale` subresource of a target.
struct Scale {
    /// The API resource of the target.
    kind: Kind,
    spec_replicas: i64,
    status_replicas: i64,
    selector: String,
}

/// What an HPA's metrics recommend.
#[derive(Debug, Default)]
struct Recommendation {
    /// The replica count, or `None` if metrics did not decide it.
    replicas: Option<i64>,
    /// The reason for the rescale event.
    reason: String,
}

/// Why the target's scale cannot be read.
#[derive(Debug, thiserror::Error)]
enum GetScaleError {
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { kind: String, group: String },
    #[error(transparent)]
    Request(#[from] client::Error),
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
}

/// Why an HPA's metrics yield no recommendation. The messages are upstream's.
#[derive(Debug, thiserror::Error)]
enum RecommendationError {
    #[error("selector is required")]
    SelectorRequired,
    #[error("couldn't convert selector into a corresponding internal selector object: {0}")]
    InvalidSelector(String),
    #[error("pods by selector {selector} are controlled by multiple HPAs: [{}]", hpas.join(" "))]
    AmbiguousSelector { selector: String, hpas: Vec<String> },
    #[error("invalid metrics ({invalid} invalid out of {total}), first error is: {first}")]
    InvalidMetrics { invalid: usize, total: usize, first: String },
}

impl HorizontalController<'_> {
    /// Rescales the target of one HPA if needed. Returns the events and status update to write.
    #[tracing::instrument(name = "reconcile", skip_all, fields(key = %Key::from_meta(&hpa.metadata)))]
    async fn reconcile_autoscaler(
        &self,
        hpa: &HorizontalPodAutoscaler,
        history: &mut ScalingHistory,
        executor: &Executor,
    ) -> Plan {
        let spec = &hpa.spec;
        let now = self.ctx.clock.now();
        let mut status_builder = StatusBuilder::new(hpa, now);

        let target = Key::new(
            hpa.metadata.namespace.clone().unwrap_or_default(),
            spec.scale_target_ref.name.clone(),
        );

        let scale = match self.get_scale(hpa, &target).await {
            Ok(found) => found,
            Err(error) => {
                let message = format!(
                    "the HPA controller was unable to get the target's current scale: {error}"
                );
                status_builder.set_condition(
                    "AbleToScale",
                    ConditionStatus::False,
                    "FailedGetScale",
                    &message,
                );
                status_builder.warn("FailedGetScale", error.to_string());
                return status_builder.into_plan();
            }
        };

        let got = "the HPA controller was able to get the target's current scale";
        status_builder.set_condition(
            "AbleToScale",
            ConditionStatus::True,
            "SucceededGetScale",
            got,
        );
        status_builder.current = scale.spec_replicas;
        history.selector = Some(scale.selector.clone());

        let Recommendation { replicas: recommended, reason } = match self
            .compute_replicas_for_metrics(spec, &scale, &target.namespace, &mut status_builder)
            .await
        {
            Ok(recommended) => recommended,
            Err(error) => {
                status_builder.warn("FailedComputeMetricsReplicas", error.to_string());
                return status_builder.into_plan();
            }
        };

        // Apply the scaling behavior to a proposal. Without one, only enforce the replica bounds.
        let mut desired = scale.spec_replicas;
        if let Some(proposed) = recommended {
            let normalized = history.normalize_replicas(
                spec,
                scale.spec_replicas,
                proposed,
                self.ctx.clock.monotonic(),
            );
            status_builder.set_behavior_conditions(&normalized);
            desired = normalized.replicas.max(spec.min_replicas.unwrap_or(1).into());
        } else if let Some(bound) = clamp_if_out_of_bounds(spec, scale.spec_replicas) {
            desired = bound;
        }

        if desired == scale.spec_replicas {
            status_builder.desired = desired;
            return status_builder.into_plan();
        }

        let scale_plan = Plan::new().push(Action::scale(scale.kind, target, desired));
        if let Some(error) = executor.run(scale_plan).await.error {
            let message =
                format!("the HPA controller was unable to update the target scale: {error}");
            status_builder.set_condition(
                "AbleToScale",
                ConditionStatus::False,
                "FailedUpdateScale",
                &message,
            );

            status_builder.warn(
                "FailedRescale",
                format!("New size: {desired}; reason: {reason}; error: {error}"),
            );

            return status_builder.into_plan();
        }

        history.record_scale_event(scale.spec_replicas, desired, self.ctx.clock.monotonic());
        let message =
            format!("the HPA controller was able to update the target scale to {desired}");
        status_builder.set_condition(
            "AbleToScale",
            ConditionStatus::True,
            "SucceededRescale",
            &message,
        );
        status_builder.set_scaled_to_zero(desired == 0);
        status_builder.last_scale_time = Some(now);
        status_builder.desired = desired;

        let event_message = format!("New size: {desired}; reason: {reason}");
        status_builder.events.push(Action::event(
            hpa,
            EventType::Normal,
            "SuccessfulRescale",
            event_message,
        ));
        status_builder.into_plan()
    }

    async fn get_scale(
        &self,
        hpa: &HorizontalPodAutoscaler,
        target: &Key,
    ) -> Result<Scale, GetScaleError> {
        let target_ref = &hpa.spec.scale_target_ref;
        let version = target_ref.api_version.as_deref().unwrap_or_default();
        let kind = self.mapper.resource_for(version, &target_ref.kind).ok_or_else(|| {
            let group = version.split_once('/').map_or("", |(group, _)| group);
            GetScaleError::UnknownKind { kind: target_ref.kind.clone(), group: group.to_owned() }
        })?;

        let scale = self.client.get_scale(kind, target).await?;
        let scale: ApiScale = client::json::from_slice(&scale.json)?;
        let status = scale.status.unwrap_or_default();

        Ok(Scale {
            kind: kind.clone(),
            spec_replicas: scale.spec.and_then(|spec| spec.replicas).map_or(0, i64::from),
            status_replicas: status.replicas.into(),
            selector: status.selector.unwrap_or_default(),
        })
    }

    /// Computes the replica count that the HPA's metrics propose.
    async fn compute_replicas_for_metrics(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        scale: &Scale,
        namespace: &str,
        status_builder: &mut StatusBuilder<'_>,
    ) -> Result<Recommendation, RecommendationError> {
        // A workload that a user has scaled to zero stays there.
        if scale.spec_replicas == 0 && !status_builder.has_scaled_to_zero() {
            let message = "scaling is disabled since the replica count of the target is zero";
            status_builder.set_condition(
                "ScalingActive",
                ConditionStatus::False,
                "ScalingDisabled",
                message,
            );
            return Ok(Recommendation::default());
        }

        if scale.spec_replicas == 0 && spec.min_replicas != Some(0) {
            let reason = "Current number of replicas below Spec.MinReplicas".to_owned();
            return Ok(Recommendation {
                replicas: Some(spec.min_replicas.unwrap_or(1).into()),
                reason,
            });
        }

        if clamp_if_out_of_bounds(spec, scale.spec_replicas).is_some() {
            let above = scale.spec_replicas > i64::from(spec.max_replicas);
            let reason = if above { "above Spec.MaxReplicas" } else { "below Spec.MinReplicas" };
            let reason = format!("Current number of replicas {reason}");
            return Ok(Recommendation { replicas: None, reason });
        }

        let pods = self.select_pods(scale, namespace, status_builder)?;
        let target = ScaleTarget {
            client: self.client,
            cache: self.cache,
            namespace,
            selector: &scale.selector,
            pods: &pods,
            spec_replicas: scale.spec_replicas,
            status_replicas: scale.status_replicas,
            tolerance: tolerance(spec),
            now: self.ctx.clock.now(),
            resource_for_kind: &|version, kind| {
                self.mapper.resource_for(version, kind).map(ToString::to_string)
            },
        };

        let mut results = Vec::new();
        for metric in spec.metrics.as_deref().unwrap_or_default() {
            results.push(target.evaluate(metric).await);
        }

        status_builder.combine_metric_results(results)
    }

    /// Returns the target's pods. Fails if the selector is invalid or another HPA selects the same
    /// pods.
    fn select_pods(
        &self,
        scale: &Scale,
        namespace: &str,
        status_builder: &mut StatusBuilder<'_>,
    ) -> Result<Vec<Arc<Pod>>, RecommendationError> {
        if scale.selector.is_empty() {
            let error = RecommendationError::SelectorRequired;
            status_builder.warn("SelectorRequired", error.to_string());
            let missing = "the HPA target's scale is missing a selector";
            status_builder.set_condition(
                "ScalingActive",
                ConditionStatus::False,
                "InvalidSelector",
                missing,
            );
            return Err(error);
        }

        let mut reject = |reason: &'static str, error: RecommendationError| {
            status_builder.warn(reason, error.to_string());
            status_builder.set_condition(
                "ScalingActive",
                ConditionStatus::False,
                reason,
                &error.to_string(),
            );
            error
        };

        let selector = LabelSelector::parse(&scale.selector).map_err(|error| {
            reject("InvalidSelector", RecommendationError::InvalidSelector(error.to_string()))
        })?;

        let selects = |selector: &LabelSelector, pod: &Pod| {
            let labels = pod.metadata.labels.as_ref();
            selector.matches_with(|key| labels.and_then(|l| l.get(key)).map(String::as_str))
        };

        let required =
            selector.requirements.iter().filter_map(|requirement| match &requirement.op {
                Op::In(values) if values.len() == 1 => Some((&requirement.key, &values[0])),
                _ => None,
            });

        let mut pods = crate::pod_control::candidate_pods(self.cache, namespace, required);
        pods.retain(|pod| selects(&selector, pod));

        let selecting_hpas = self.selectors.iter().filter(|(key, other)| {
            key.namespace == namespace && pods.iter().any(|pod| selects(other, pod))
        });
        let selecting_hpas: Vec<String> =
            selecting_hpas.map(|(key, _)| format!("{{{} {}}}", key.name, key.namespace)).collect();

        if selecting_hpas.len() > 1 {
            let selector = scale.selector.clone();
            let error = RecommendationError::AmbiguousSelector { selector, hpas: selecting_hpas };
            return Err(reject("AmbiguousSelector", error));
        }

        Ok(pods)
    }
}

/// The `status` of an HPA condition.
#[derive(Debug, Clone, Copy)]
enum ConditionStatus {
    True,
    False,
}

impl ConditionStatus {
    fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
        }
    }
}

/// Returns the nearest bound if `current` is nonzero and outside `minReplicas..=maxReplicas`.
fn clamp_if_out_of_bounds(spec: &HorizontalPodAutoscalerSpec, current: i64) -> Option<i64> {
    let min = i64::from(spec.min_replicas.unwrap_or(1));
    let max = i64::from(spec.max_replicas);
    (current > 0 && !(min..=max).contains(&current)).then(|| current.clamp(min, max.max(min)))
}

fn tolerance(spec: &HorizontalPodAutoscalerSpec) -> Tolerance {
    let behavior = spec.behavior.as_ref();
    let tolerance_of = |rules: Option<&k8s_openapi::api::autoscaling::v2::HPAScalingRules>| {
        let event_message = rules.and_then(|rules| rules.tolerance.as_ref());
        event_message
            .and_then(|event_message| Quantity::parse(&event_message.0).ok())
            .map_or(DEFAULT_TOLERANCE, Quantity::as_f64)
    };

    Tolerance {
        up: tolerance_of(behavior.and_then(|b| b.scale_up.as_ref())),
        down: tolerance_of(behavior.and_then(|b| b.scale_down.as_ref())),
    }
}

/// Accumulates the new status and the events of one reconcile.
struct StatusBuilder<'a> {
    hpa: &'a HorizontalPodAutoscaler,
    now: Timestamp,
    conditions: Vec<HorizontalPodAutoscalerCondition>,
    current: i64,
    desired: i64,
    metrics: Vec<MetricStatus>,
    last_scale_time: Option<Timestamp>,
    events: Vec<Action>,
}

impl<'a> StatusBuilder<'a> {
    fn new(hpa: &'a HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let status = hpa.status.as_ref();
        let conditions = status.and_then(|s| s.conditions.clone()).unwrap_or_default();
        let current = status.and_then(|s| s.current_replicas).map_or(0, i64::from);
        let desired = status.map_or(0, |s| i64::from(s.desired_replicas));
        let metrics = Vec::new();
        let events = Vec::new();

        Self { hpa, now, conditions, current, desired, metrics, last_scale_time: None, events }
    }

    fn warn(&mut self, reason: &'static str, message: String) {
        self.events.push(Action::event(self.hpa, EventType::Warning, reason, message));
    }

    fn set_condition(&mut self, kind: &str, status: ConditionStatus, reason: &str, message: &str) {
        let status = status.as_str();
        let position = self.conditions.iter().position(|c| c.type_ == kind);
        let since = match position.map(|position| &self.conditions[position]) {
            Some(old) if old.status == status => old.last_transition_time.clone(),
            _ => Some(Time(self.now)),
        };

        let condition = HorizontalPodAutoscalerCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: since,
            observed_generation: self.hpa.metadata.generation,
        };
        match position {
            Some(position) => self.conditions[position] = condition,
            None => self.conditions.push(condition),
        }
    }

    fn has_scaled_to_zero(&self) -> bool {
        self.conditions
            .iter()
            .any(|condition| condition.type_ == SCALED_TO_ZERO && condition.status == "True")
    }

    fn set_scaled_to_zero(&mut self, is_zero: bool) {
        let (status, reason, verb) = match is_zero {
            true => (ConditionStatus::True, "ScaledToZero", "scaled"),
            false => (ConditionStatus::False, "NotScaledToZero", "did not scale"),
        };
        let message = format!("the HPA controller {verb} the workload to zero");
        self.set_condition(SCALED_TO_ZERO, status, reason, &message);
    }

    /// Records the metric results and returns the highest proposed replica count.
    fn combine_metric_results(
        &mut self,
        results: Vec<Result<MetricResult, MetricError>>,
    ) -> Result<Recommendation, RecommendationError> {
        let mut highest: Option<(i64, String)> = None;
        let mut first_error: Option<MetricError> = None;
        let mut invalid = 0;
        let total = results.len();

        for result in results {
            match result {
                Ok(metric) => {
                    self.metrics.push(metric.status);
                    if highest.as_ref().is_none_or(|(proposed, _)| metric.replicas > *proposed) {
                        highest = Some((metric.replicas, metric.name));
                    }
                }
                Err(error) => {
                    // Keep a placeholder, so that status entries line up with `spec.metrics`.
                    self.metrics.push(MetricStatus::default());
                    self.warn(error.reason, error.message.clone());
                    invalid += 1;
                    first_error.get_or_insert(error);
                }
            }
        }

        // Never scale down while a metric is unavailable.
        let would_scale_down =
            highest.as_ref().is_none_or(|(proposed, _)| *proposed < self.current);
        if let Some(first_error) = first_error.filter(|_| would_scale_down) {
            let message =
                format!("the HPA was unable to compute the replica count: {}", first_error.message);
            self.set_condition(
                "ScalingActive",
                ConditionStatus::False,
                first_error.reason,
                &message,
            );

            return Err(RecommendationError::InvalidMetrics {
                invalid,
                total,
                first: first_error.full_message,
            });
        }

        let Some((proposed, name)) = highest else { return Ok(Recommendation::default()) };
        let message =
            format!("the HPA was able to successfully calculate a replica count from {name}");
        self.set_condition("ScalingActive", ConditionStatus::True, "ValidMetricFound", &message);

        let above = proposed > self.current;
        let reason =
            if above { format!("{name} above target") } else { "All metrics below target".into() };
        Ok(Recommendation { replicas: Some(proposed), reason })
    }

    fn set_behavior_conditions(&mut self, normalized: &NormalizedReplicas) {
        let ConditionReason { reason, message } = normalized.able_to_scale;
        self.set_condition("AbleToScale", ConditionStatus::True, reason, message);

        let ConditionReason { reason, message } =
            normalized.limited_by.unwrap_or(DESIRED_WITHIN_RANGE);
        let limited = if normalized.limited_by.is_some() {
            ConditionStatus::True
        } else {
            ConditionStatus::False
        };
        self.set_condition("ScalingLimited", limited, reason, message);
    }

    /// Returns the events, followed by a status update if the status changed.
    fn into_plan(self) -> Plan {
        let plan = Plan::new().push_each(self.events, |event| event);
        let mut status = json!({
            "observedGeneration": self.hpa.metadata.generation,
            // The API omits a zero value.
            "currentReplicas": Some(self.current).filter(|current| *current != 0),
            "desiredReplicas": self.desired,
            "currentMetrics": self.metrics,
            "conditions": self.conditions,
        });

        if let Some(scale_time) = self.last_scale_time {
            status["lastScaleTime"] = json!(Time(scale_time));
        }

        let old_status = json!(self.hpa.status);
        if client::plan::is_noop_merge_patch(&old_status, &status) {
            return plan;
        }

        plan.push(Action::status(self.hpa, status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_bounds_replicas_are_clamped() {
        let spec = HorizontalPodAutoscalerSpec {
            min_replicas: Some(2),
            max_replicas: 5,
            ..HorizontalPodAutoscalerSpec::default()
        };
        assert_eq!(clamp_if_out_of_bounds(&spec, 1), Some(2));
        assert_eq!(clamp_if_out_of_bounds(&spec, 9), Some(5));

        assert_eq!(
            (clamp_if_out_of_bounds(&spec, 3), clamp_if_out_of_bounds(&spec, 0)),
            (None, None)
        );
    }

    #[test]
    fn tolerance_is_configurable_per_direction() {
        let behavior = serde_json::json!({"scaleUp": {"tolerance": "500m"}});
        let behavior = client::json::from_value(behavior).unwrap();
        let tolerance = tolerance(&HorizontalPodAutoscalerSpec { behavior, ..Default::default() });
        let proposed = [80, 95, 140, 160].map(|value| {
            replica_calculator::replicas_for_average_value(value, 1, 100, tolerance).replicas
        });
        assert_eq!(proposed, [80, 100, 100, 160]);
    }

    proptest::proptest! {
        #[test]
        fn highest_proposal_wins_and_status_converges(all in proptest::array::uniform3(0..9_i64), current in 0..9_i64) {
            let plan = |hpa: &HorizontalPodAutoscaler, second: i64| {
                let mut status_builder = StatusBuilder::new(hpa, Timestamp::from_second(second).unwrap());
                status_builder.current = current;
                let results = all.map(|proposed| Ok(MetricResult { replicas: proposed, name: String::new(), status: MetricStatus::default() }));
                assert_eq!(status_builder.combine_metric_results(Vec::from(results)).unwrap().replicas, all.into_iter().max());
                status_builder.into_plan()
            };
            let hpa = HorizontalPodAutoscaler::default();
            let first = plan(&hpa, 1);
            let client::plan::Op::Status { patch, .. } = &first.actions[0].op else { panic!("a status") };
            assert!(plan(&crate::controllers::apply_merge_patch(&hpa, patch), 2).is_empty());
        }
    }
}
