//! HorizontalPodAutoscalers: how many replicas a workload should have for what its pods use.
//!
//! Looks at each every 15 s, since use changes without an event, and at once when one is written: reads the target's scale,
//! asks [`metrics`] what each metric wants and [`pace`] how fast that may come, and writes scale and status. What was asked for lately is remembered here only: a new leader begins anew, as upstream's does.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::quantity::Quantity;
use apimachinery::selector::{LabelSelector, Op};
use client::{Action, Cache, Client, Executor, Key, Kind, Plan};
use daemon::{Context, jitter};
use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

mod behavior;
mod metrics;
mod replica_calculator;

use behavior::{Bound, History, Paced};
use metrics::{Failed, Said, Target};
use replica_calculator::Tolerance;

const PERIOD: Duration = Duration::from_secs(15);
/// How many are looked at side by side.
const SCALERS_MAX: usize = 16;
/// By how much a metric may miss its goal.
const TOLERANCE: f64 = 0.1;

/// Scales until `leading` ends.
pub async fn run(
    client: Client,
    cache: Cache,
    executor: Executor,
    ctx: Context,
    leading: CancellationToken,
) {
    let mut histories: HashMap<String, History> = HashMap::new();
    let mut kinds = Kinds::default();
    let changed = Arc::new(Notify::new());
    let heard = changed.clone();
    cache.on_change::<HorizontalPodAutoscaler>(move |change| {
        // Not what we write ourselves.
        let spec = |scaler: Option<&HorizontalPodAutoscaler>| scaler.map(|s| s.spec.clone());
        if spec(change.old_as()) != spec(change.new_as()) {
            heard.notify_one();
        }
    });
    loop {
        tokio::select! {
            () = leading.cancelled() => return,
            () = changed.notified() => {}
            () = tokio::time::sleep(jitter(PERIOD)) => {}
        }
        let scalers = cache.list::<HorizontalPodAutoscaler>();
        let uid =
            |scaler: &HorizontalPodAutoscaler| scaler.metadata.uid.clone().unwrap_or_default();
        histories.retain(|known, _| scalers.iter().any(|scaler| uid(scaler) == *known));
        if scalers.is_empty() {
            continue;
        }
        if let Err(error) = kinds.learn(&client, &scalers).await {
            tracing::info!(%error, "cannot read what kinds there are");
            continue;
        }
        let selectors: Selectors = scalers
            .iter()
            .filter_map(|scaler| {
                let selector = histories.get(&uid(scaler))?.selector.as_deref()?;
                Some((Key::of(&scaler.metadata), LabelSelector::parse(selector).ok()?))
            })
            .collect();
        let turns: Vec<_> = scalers
            .into_iter()
            .map(|scaler| (histories.remove(&uid(&scaler)).unwrap_or_default(), scaler))
            .collect();
        let turns = futures::stream::iter(turns).map(|(mut history, scaler)| {
            let turn = Turn {
                client: &client,
                cache: &cache,
                ctx: &ctx,
                kinds: &kinds,
                selectors: &selectors,
            };
            let executor = &executor;
            async move {
                let plan = turn.take(&scaler, &mut history, executor).await;
                if let Some(error) = executor.run(plan).await.error {
                    let key = Key::of(&scaler.metadata);
                    tracing::info!(%key, %error, "status not written, trying again");
                }
                (scaler.metadata.uid.clone().unwrap_or_default(), history)
            }
        });
        histories = turns.buffer_unordered(SCALERS_MAX).collect().await;
    }
}

/// The pods that each autoscaler looks at, as it last was.
type Selectors = Vec<(Key, LabelSelector)>;

/// How the API names the kinds that are scaled.
#[derive(Default)]
struct Kinds(HashMap<(String, String), Kind>);

impl Kinds {
    /// Asks the server if a target's kind is not known yet.
    async fn learn(
        &mut self,
        client: &Client,
        scalers: &[Arc<HorizontalPodAutoscaler>],
    ) -> Result<(), client::Error> {
        let known = |scaler: &Arc<HorizontalPodAutoscaler>| {
            let target = &scaler.spec.scale_target_ref;
            self.of(target.api_version.as_deref().unwrap_or_default(), &target.kind).is_some()
        };
        if scalers.iter().all(known) {
            return Ok(());
        }
        for row in client.resources().await? {
            let named = row.resource.unwrap_or_default();
            let kind =
                Kind { group: named.group, version: named.version, resource: named.resource };
            self.0.entry((kind.group.clone(), row.kind)).or_insert(kind);
        }
        Ok(())
    }

    fn of(&self, version: &str, kind: &str) -> Option<&Kind> {
        let group = version.split_once('/').map_or("", |(group, _)| group);
        self.0.get(&(group.to_owned(), kind.to_owned()))
    }
}

struct Turn<'a> {
    client: &'a Client,
    cache: &'a Cache,
    ctx: &'a Context,
    kinds: &'a Kinds,
    selectors: &'a Selectors,
}

/// The scale of a target.
struct Scale {
    wanted: i64,
    running: i64,
    selector: String,
}

/// What the metrics come to: replicas (none while they are out of bounds), and why.
type Wanted = (Option<i64>, String);

impl Turn<'_> {
    /// Scales the target of one autoscaler if that is due; what is to be written down of it.
    async fn take(
        &self,
        scaler: &HorizontalPodAutoscaler,
        history: &mut History,
        executor: &Executor,
    ) -> Plan {
        let spec = &scaler.spec;
        let now = self.ctx.clock.now();
        let mut report = Report::of(scaler, now);
        let target = Key::new(
            scaler.metadata.namespace.clone().unwrap_or_default(),
            spec.scale_target_ref.name.clone(),
        );
        let (scale, kind) = match self.scale(scaler, &target).await {
            Ok(found) => found,
            Err(error) => {
                let message = format!(
                    "the HPA controller was unable to get the target's current scale: {error}"
                );
                report.set("AbleToScale", false, "FailedGetScale", &message);
                report.warn("FailedGetScale", error);
                return report.plan();
            }
        };
        let got = "the HPA controller was able to get the target's current scale";
        report.set("AbleToScale", true, "SucceededGetScale", got);
        report.current = scale.wanted;
        history.selector = Some(scale.selector.clone());
        let (wanted, why) = match self.wanted(spec, &scale, &target.namespace, &mut report).await {
            Ok(wanted) => wanted,
            Err(message) => {
                report.warn("FailedComputeMetricsReplicas", message);
                return report.plan();
            }
        };
        let mut desired = scale.wanted;
        if let Some(asked) = wanted {
            let paced = history.pace(spec, scale.wanted, asked, self.ctx.clock.monotonic());
            report.paced(&paced);
            desired = paced.replicas;
        } else if let Some(bound) = bounded(spec, scale.wanted) {
            desired = bound;
        }
        if desired == scale.wanted {
            report.desired = desired;
            return report.plan();
        }
        let scaled = Plan::new().push(Action::scale(kind, target, desired));
        if let Some(error) = executor.run(scaled).await.error {
            let message =
                format!("the HPA controller was unable to update the target scale: {error}");
            report.set("AbleToScale", false, "FailedUpdateScale", &message);
            report.warn(
                "FailedRescale",
                format!("New size: {desired}; reason: {why}; error: {error}"),
            );
            return report.plan();
        }
        history.stepped(scale.wanted, desired, self.ctx.clock.monotonic());
        let message =
            format!("the HPA controller was able to update the target scale to {desired}");
        report.set("AbleToScale", true, "SucceededRescale", &message);
        (report.scaled, report.desired) = (Some(now), desired);
        let text = format!("New size: {desired}; reason: {why}");
        report.events.push(Action::event(scaler, "Normal", "SuccessfulRescale", text));
        report.plan()
    }

    async fn scale(
        &self,
        scaler: &HorizontalPodAutoscaler,
        target: &Key,
    ) -> Result<(Scale, Kind), String> {
        let named = &scaler.spec.scale_target_ref;
        let version = named.api_version.as_deref().unwrap_or_default();
        let kind = self.kinds.of(version, &named.kind).ok_or_else(|| {
            let group = version.split_once('/').map_or("", |(group, _)| group);
            format!("no matches for kind {:?} in group {group:?}", named.kind)
        })?;
        let scale = self.client.get_scale(kind, target).await.map_err(|e| e.to_string())?;
        let scale = apimachinery::codec::json::parse(&scale.json).map_err(|e| e.message())?;
        let found = Scale {
            wanted: scale.int_at(&["spec", "replicas"]).unwrap_or(0),
            running: scale.int_at(&["status", "replicas"]).unwrap_or(0),
            selector: scale.str_at(&["status", "selector"]).unwrap_or_default().to_owned(),
        };
        Ok((found, kind.clone()))
    }

    /// What all metrics together ask for.
    async fn wanted(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        scale: &Scale,
        namespace: &str,
        report: &mut Report<'_>,
    ) -> Result<Wanted, String> {
        if scale.wanted == 0 && spec.min_replicas != Some(0) {
            let message = "scaling is disabled since the replica count of the target is zero";
            report.set("ScalingActive", false, "ScalingDisabled", message);
            return Ok((None, String::new()));
        }
        if bounded(spec, scale.wanted).is_some() {
            let above = scale.wanted > i64::from(spec.max_replicas);
            let why = if above { "above Spec.MaxReplicas" } else { "below Spec.MinReplicas" };
            return Ok((None, format!("Current number of replicas {why}")));
        }
        let pods = self.pods(scale, namespace, report)?;
        let target = Target {
            client: self.client,
            cache: self.cache,
            namespace,
            selector: &scale.selector,
            pods: &pods,
            wanted: scale.wanted,
            running: scale.running,
            tolerance: tolerance(spec),
            now: self.ctx.clock.now(),
            path_of: &|version, kind| self.kinds.of(version, kind).map(ToString::to_string),
        };
        let mut answers = Vec::new();
        for metric in spec.metrics.as_deref().unwrap_or_default() {
            answers.push(target.ask(metric).await);
        }
        report.weigh(answers)
    }

    /// The pods of a scale; no other autoscaler may look at them.
    fn pods(
        &self,
        scale: &Scale,
        namespace: &str,
        report: &mut Report<'_>,
    ) -> Result<Vec<Arc<Pod>>, String> {
        if scale.selector.is_empty() {
            let message = "selector is required";
            report.warn("SelectorRequired", message.to_owned());
            let missing = "the HPA target's scale is missing a selector";
            report.set("ScalingActive", false, "InvalidSelector", missing);
            return Err(message.to_owned());
        }
        let mut refuse = |reason: &'static str, message: String| {
            report.warn(reason, message.clone());
            report.set("ScalingActive", false, reason, &message);
            message
        };
        let selector = LabelSelector::parse(&scale.selector).map_err(|error| {
            let what = "couldn't convert selector into a corresponding internal selector object";
            refuse("InvalidSelector", format!("{what}: {error}"))
        })?;
        let selects = |selector: &LabelSelector, pod: &Pod| {
            let labels = pod.metadata.labels.as_ref();
            selector.matches_with(|key| labels.and_then(|l| l.get(key)).map(String::as_str))
        };
        let required = selector.requirements.iter().filter_map(|one| match &one.op {
            Op::In(values) if values.len() == 1 => Some((&one.key, &values[0])),
            _ => None,
        });
        let mut pods = crate::pod_control::candidates(self.cache, namespace, required);
        pods.retain(|pod| selects(&selector, pod));
        let others = self.selectors.iter().filter(|(key, other)| {
            key.namespace == namespace && pods.iter().any(|pod| selects(other, pod))
        });
        let others: Vec<String> =
            others.map(|(key, _)| format!("{{{} {}}}", key.name, key.namespace)).collect();
        if others.len() > 1 {
            let (selector, all) = (&scale.selector, others.join(" "));
            let message =
                format!("pods by selector {selector} are controlled by multiple HPAs: [{all}]");
            return Err(refuse("AmbiguousSelector", message));
        }
        Ok(pods)
    }
}

/// Where replicas that are out of bounds go.
fn bounded(spec: &HorizontalPodAutoscalerSpec, current: i64) -> Option<i64> {
    let (least, most) = (i64::from(spec.min_replicas.unwrap_or(1)), i64::from(spec.max_replicas));
    (current > 0 && !(least..=most).contains(&current))
        .then(|| current.clamp(least, most.max(least)))
}

fn tolerance(spec: &HorizontalPodAutoscalerSpec) -> Tolerance {
    let behavior = spec.behavior.as_ref();
    let given = |rules: Option<&k8s_openapi::api::autoscaling::v2::HPAScalingRules>| {
        let text = rules.and_then(|rules| rules.tolerance.as_ref());
        text.and_then(|text| Quantity::parse(&text.0).ok()).map_or(TOLERANCE, Quantity::as_f64)
    };
    Tolerance {
        up: given(behavior.and_then(|b| b.scale_up.as_ref())),
        down: given(behavior.and_then(|b| b.scale_down.as_ref())),
    }
}

/// The status as it will be.
struct Report<'a> {
    scaler: &'a HorizontalPodAutoscaler,
    now: Timestamp,
    conditions: Vec<Value>,
    current: i64,
    desired: i64,
    metrics: Vec<Value>,
    scaled: Option<Timestamp>,
    events: Vec<Action>,
}

impl<'a> Report<'a> {
    fn of(scaler: &'a HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let status = scaler.status.as_ref();
        let conditions = status.and_then(|s| s.conditions.as_ref());
        let conditions = conditions.into_iter().flatten().map(|c| json!(c)).collect();
        let current = status.and_then(|s| s.current_replicas).map_or(0, i64::from);
        let desired = status.map_or(0, |s| i64::from(s.desired_replicas));
        let (metrics, events) = (Vec::new(), Vec::new());
        Self { scaler, now, conditions, current, desired, metrics, scaled: None, events }
    }

    fn warn(&mut self, reason: &'static str, message: String) {
        self.events.push(Action::event(self.scaler, "Warning", reason, message));
    }

    fn set(&mut self, kind: &str, holds: bool, reason: &str, message: &str) {
        let status = if holds { "True" } else { "False" };
        let at = self.conditions.iter().position(|c| c["type"] == kind);
        let since = match at.map(|at| &self.conditions[at]) {
            Some(old) if old["status"] == status => old["lastTransitionTime"].clone(),
            _ => json!(self.now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
        };
        let condition = json!({"type": kind, "status": status, "reason": reason, "message": message,
            "lastTransitionTime": since});
        match at {
            Some(at) => self.conditions[at] = condition,
            None => self.conditions.push(condition),
        }
    }

    /// What the answers for all metrics come to: the most that one asks for.
    fn weigh(&mut self, answers: Vec<Result<Said, Failed>>) -> Result<Wanted, String> {
        let (mut most, mut first): (Option<(i64, String)>, Option<Failed>) = (None, None);
        let (mut invalid, all) = (0, answers.len());
        for answer in answers {
            match answer {
                Ok(said) => {
                    self.metrics.push(said.status);
                    if most.as_ref().is_none_or(|(asked, _)| said.asked > *asked) {
                        most = Some((said.asked, said.name));
                    }
                }
                Err(failed) => {
                    // Its place stays, so that others are found at theirs.
                    self.metrics.push(json!({"type": ""}));
                    self.warn(failed.reason, failed.message.clone());
                    invalid += 1;
                    first.get_or_insert(failed);
                }
            }
        }
        // With a metric unknown, less than there is would be a guess.
        let guess = most.as_ref().is_none_or(|(asked, _)| *asked < self.current);
        if let Some(first) = first.filter(|_| guess) {
            let message =
                format!("the HPA was unable to compute the replica count: {}", first.message);
            self.set("ScalingActive", false, first.reason, &message);
            return Err(format!(
                "invalid metrics ({invalid} invalid out of {all}), first error is: {}",
                first.whole
            ));
        }
        let Some((asked, name)) = most else { return Ok((None, String::new())) };
        let message =
            format!("the HPA was able to successfully calculate a replica count from {name}");
        self.set("ScalingActive", true, "ValidMetricFound", &message);
        let above = asked > self.current;
        let why =
            if above { format!("{name} above target") } else { "All metrics below target".into() };
        Ok((Some(asked), why))
    }

    fn paced(&mut self, paced: &Paced) {
        let Bound { reason, message } = paced.able;
        self.set("AbleToScale", true, reason, message);
        let (limited, Bound { reason, message }) = paced.limited;
        self.set("ScalingLimited", limited, reason, message);
    }

    /// The events, and the status where it changes.
    fn plan(self) -> Plan {
        let plan = Plan::new().each(self.events, |event| event);
        let mut status = json!({
            "observedGeneration": self.scaler.metadata.generation,
            // The API does not tell none from nothing said.
            "currentReplicas": Some(self.current).filter(|current| *current != 0),
            "desiredReplicas": self.desired,
            "currentMetrics": self.metrics,
            "conditions": self.conditions,
        });
        if let Some(scaled) = self.scaled {
            status["lastScaleTime"] = json!(scaled.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
        }
        let held = json!(self.scaler.status);
        if client::plan::merged_is_same(&held, &status) {
            return plan;
        }
        plan.push(Action::status(self.scaler, status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_out_of_bounds_go_back() {
        let spec = HorizontalPodAutoscalerSpec {
            min_replicas: Some(2),
            max_replicas: 5,
            ..HorizontalPodAutoscalerSpec::default()
        };
        assert_eq!(bounded(&spec, 1), Some(2));
        assert_eq!(bounded(&spec, 9), Some(5));
        assert_eq!((bounded(&spec, 3), bounded(&spec, 0)), (None, None));
    }

    #[test]
    fn each_direction_has_a_tolerance_of_its_own() {
        let behavior = serde_json::json!({"scaleUp": {"tolerance": "500m"}});
        let behavior = serde_json::from_value(behavior).unwrap();
        let tolerance = tolerance(&HorizontalPodAutoscalerSpec { behavior, ..Default::default() });
        let asked = [80, 95, 140, 160]
            .map(|value| replica_calculator::by_share(value, 1, 100, tolerance).0);
        assert_eq!(asked, [80, 100, 100, 160]);
    }

    proptest::proptest! {
        #[test]
        fn the_highest_metric_counts_and_is_written_down_once(all in proptest::array::uniform3(0..9_i64), current in 0..9_i64) {
            let plan = |scaler: &HorizontalPodAutoscaler, second: i64| {
                let mut report = Report::of(scaler, Timestamp::from_second(second).unwrap());
                report.current = current;
                let answers = all.map(|asked| Ok(Said { asked, name: String::new(), status: json!({"type": "Pods"}) }));
                assert_eq!(report.weigh(Vec::from(answers)).unwrap().0, all.into_iter().max());
                report.plan()
            };
            let scaler = HorizontalPodAutoscaler::default();
            let first = plan(&scaler, 1);
            let client::plan::Op::Status { patch, .. } = &first.actions[0].op else { panic!("a status") };
            assert!(plan(&crate::controllers::merged(&scaler, patch), 2).is_empty());
        }
    }
}
