//! HPA scaling behavior (`spec.behavior`): stabilization windows and rate-limiting policies.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerSpec,
};

/// Default scale-down stabilization window.
const DEFAULT_DOWNSCALE_WINDOW: Duration = Duration::from_secs(300);

/// Without `spec.behavior`, a scale-up may always reach this many replicas.
const SCALE_UP_LIMIT_MINIMUM: i64 = 4;

/// Recent recommendations and scale events of one HPA, oldest first, on the monotonic clock.
#[derive(Clone, Debug, Default)]
pub(super) struct ScalingHistory {
    /// The last pod selector reported by the target's scale.
    pub(super) selector: Option<String>,
    recommendations: Vec<Recommendation>,
    scale_events: Vec<ScaleEvent>,
}

#[derive(Clone, Copy, Debug)]
struct Recommendation {
    at: Duration,
    replicas: i64,
}

#[derive(Clone, Copy, Debug)]
struct ScaleEvent {
    at: Duration,
    /// Negative for a scale-down.
    replica_change: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// The reason and message of an HPA condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConditionReason {
    pub(super) reason: &'static str,
    pub(super) message: &'static str,
}

const fn condition_reason(reason: &'static str, message: &'static str) -> ConditionReason {
    ConditionReason { reason, message }
}

pub(super) const DESIRED_WITHIN_RANGE: ConditionReason =
    condition_reason("DesiredWithinRange", "the desired count is within the acceptable range");
const SCALE_UP_LIMIT: ConditionReason = condition_reason(
    "ScaleUpLimit",
    "the desired replica count is increasing faster than the maximum scale rate",
);
const SCALE_DOWN_LIMIT: ConditionReason = condition_reason(
    "ScaleDownLimit",
    "the desired replica count is decreasing faster than the maximum scale rate",
);
const TOO_MANY_REPLICAS: ConditionReason = condition_reason(
    "TooManyReplicas",
    "the desired replica count is more than the maximum replica count",
);
const TOO_FEW_REPLICAS: ConditionReason = condition_reason(
    "TooFewReplicas",
    "the desired replica count is less than the minimum replica count",
);
const READY_FOR_NEW_SCALE: ConditionReason =
    condition_reason("ReadyForNewScale", "recommended size matches current size");
const SCALE_DOWN_STABILIZED: ConditionReason = condition_reason(
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const SCALE_UP_STABILIZED: ConditionReason = condition_reason(
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);

/// A recommendation after stabilization and rate limiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NormalizedReplicas {
    pub(super) replicas: i64,
    /// The reason for the `AbleToScale` condition.
    pub(super) able_to_scale: ConditionReason,
    /// The limit that changed the count, if any. It is the reason for the `ScalingLimited`
    /// condition.
    pub(super) limited_by: Option<ConditionReason>,
}

/// A replica count after the scaling policies and bounds.
struct LimitedReplicas {
    replicas: i64,
    limited_by: Option<ConditionReason>,
}

fn default_rules(percent: i32, pods: Option<i32>) -> HPAScalingRules {
    let policy =
        |type_: &str, value| HPAScalingPolicy { type_: type_.into(), value, period_seconds: 15 };
    let mut policies = vec![policy("Percent", percent)];
    policies.extend(pods.map(|pods| policy("Pods", pods)));
    HPAScalingRules { policies: Some(policies), ..HPAScalingRules::default() }
}

/// Returns the scale-up or scale-down rules with defaults applied.
fn effective_rules(spec: &HorizontalPodAutoscalerSpec, direction: Direction) -> HPAScalingRules {
    let behavior = spec.behavior.as_ref();
    let (configured, mut defaults) = match direction {
        Direction::Up => (behavior.and_then(|b| b.scale_up.clone()), default_rules(100, Some(4))),
        Direction::Down => (behavior.and_then(|b| b.scale_down.clone()), default_rules(100, None)),
    };

    if let Some(configured) = configured {
        defaults.policies = configured.policies.filter(|p| !p.is_empty()).or(defaults.policies);
        defaults.select_policy = configured.select_policy;
        defaults.stabilization_window_seconds = configured.stabilization_window_seconds;
    }

    defaults
}

fn stabilization_window(spec: &HorizontalPodAutoscalerSpec, direction: Direction) -> Duration {
    let configured = effective_rules(spec, direction).stabilization_window_seconds;
    let default_window = match direction {
        Direction::Up => Duration::ZERO,
        Direction::Down => DEFAULT_DOWNSCALE_WINDOW,
    };
    configured.map_or(default_window, |s| Duration::from_secs(u64::try_from(s).unwrap_or(0)))
}

impl ScalingHistory {
    /// Applies the stabilization windows, scaling policies and replica bounds to a recommendation.
    pub(super) fn normalize_replicas(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i64,
        proposed: i64,
        now: Duration,
    ) -> NormalizedReplicas {
        let up_window = stabilization_window(spec, Direction::Up);
        let down_window = stabilization_window(spec, Direction::Down);
        if self.recommendations.is_empty() {
            // Seed an empty history with the current count, so that a restart does not cause an
            // immediate scale-down.
            self.recommendations.push(Recommendation { at: now, replicas: current });
        }

        self.recommendations.push(Recommendation { at: now, replicas: proposed });
        self.recommendations.retain(|entry| {
            now.saturating_sub(entry.at) < up_window.max(down_window).max(Duration::from_secs(1))
        });

        let within = |window: Duration| {
            self.recommendations
                .iter()
                .filter(move |entry| now.saturating_sub(entry.at) < window)
                .map(|entry| entry.replicas)
        };

        // Scale up only to the lowest, and down only to the highest, recommendation in the window.
        let lowest = within(up_window).fold(proposed, i64::min);
        let highest = within(down_window).fold(proposed, i64::max);
        let stabilized = current.max(lowest).min(highest);

        let able_to_scale = match stabilized.cmp(&proposed) {
            std::cmp::Ordering::Greater => SCALE_DOWN_STABILIZED,
            std::cmp::Ordering::Less => SCALE_UP_STABILIZED,
            std::cmp::Ordering::Equal => READY_FOR_NEW_SCALE,
        };

        let LimitedReplicas { replicas, limited_by } =
            self.apply_limits(spec, current, stabilized, now);
        NormalizedReplicas { replicas, able_to_scale, limited_by }
    }

    /// Records a change of the replica count.
    pub(super) fn record_scale_event(&mut self, from: i64, to: i64, now: Duration) {
        self.scale_events.push(ScaleEvent { at: now, replica_change: to - from });
        // A policy's `periodSeconds` is at most 1800.
        self.scale_events.retain(|entry| now.saturating_sub(entry.at) < Duration::from_secs(1800));
    }

    /// Returns the net replica change during the last `period_s` seconds.
    fn replica_change_in_period(&self, period_s: i32, now: Duration) -> i64 {
        let period = Duration::from_secs(u64::try_from(period_s).unwrap_or(0));
        let recent = self.scale_events.iter().filter(|entry| now.saturating_sub(entry.at) < period);
        recent.map(|entry| entry.replica_change).sum()
    }

    /// Returns the furthest replica count that the policies allow in one direction.
    fn policy_limit(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i64,
        direction: Direction,
        now: Duration,
    ) -> i64 {
        let is_scale_up = direction == Direction::Up;
        if spec.behavior.is_none() {
            // Without `spec.behavior`, a scale-up at most doubles and a scale-down is unlimited.
            return if is_scale_up { (current * 2).max(SCALE_UP_LIMIT_MINIMUM) } else { 0 };
        }

        let rules = effective_rules(spec, direction);
        let select = rules.select_policy.as_deref().unwrap_or("Max");
        if select == "Disabled" {
            return current;
        }

        let limits = rules.policies.iter().flatten().map(|policy| {
            let period_start_replicas =
                current - self.replica_change_in_period(policy.period_seconds, now);
            let value = i64::from(policy.value);

            match (policy.type_.as_str(), direction) {
                ("Pods", Direction::Up) => period_start_replicas + value,
                ("Pods", Direction::Down) => period_start_replicas - value,
                (_, Direction::Up) => {
                    (period_start_replicas as f64 * (1.0 + value as f64 / 100.0)).ceil() as i64
                }
                (_, Direction::Down) => {
                    (period_start_replicas as f64 * (1.0 - value as f64 / 100.0)) as i64
                }
            }
        });

        // `Max` selects the policy that allows the largest change, `Min` the smallest.
        let use_highest = (select == "Max") == is_scale_up;
        let allowed = if use_highest { limits.max() } else { limits.min() }.unwrap_or(current);
        if is_scale_up { allowed.max(current) } else { allowed.min(current) }
    }

    fn apply_limits(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i64,
        stabilized: i64,
        now: Duration,
    ) -> LimitedReplicas {
        let min = i64::from(spec.min_replicas.unwrap_or(1));
        let max = i64::from(spec.max_replicas);
        if stabilized > current {
            let allowed = self.policy_limit(spec, current, Direction::Up, now);
            let ceiling = allowed.min(max);
            if stabilized > ceiling {
                let reason = if max <= allowed { TOO_MANY_REPLICAS } else { SCALE_UP_LIMIT };
                return LimitedReplicas { replicas: ceiling, limited_by: Some(reason) };
            }
        } else if stabilized < current {
            let allowed = self.policy_limit(spec, current, Direction::Down, now);
            let floor = allowed.max(min);
            if stabilized < floor {
                let reason = if min >= allowed { TOO_FEW_REPLICAS } else { SCALE_DOWN_LIMIT };
                return LimitedReplicas { replicas: floor, limited_by: Some(reason) };
            }
        }

        if stabilized < min {
            return LimitedReplicas { replicas: min, limited_by: Some(TOO_FEW_REPLICAS) };
        }
        if stabilized > max {
            return LimitedReplicas { replicas: max, limited_by: Some(TOO_MANY_REPLICAS) };
        }

        LimitedReplicas { replicas: stabilized, limited_by: None }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(behavior: Value) -> HorizontalPodAutoscalerSpec {
        let spec = json!({"scaleTargetRef": {"kind": "Deployment", "name": "d"}, "minReplicas": 2, "maxReplicas": 20,
            "behavior": behavior});
        client::json::from_value(spec).unwrap()
    }

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn default_scale_up_doubles_until_max_replicas() {
        let mut history = ScalingHistory::default();
        let spec = spec(Value::Null);
        let first = history.normalize_replicas(&spec, 1, 100, s(0));
        assert_eq!((first.replicas, first.limited_by), (4, Some(SCALE_UP_LIMIT)));
        assert_eq!(history.normalize_replicas(&spec, 4, 100, s(5)).replicas, 8);

        let third = history.normalize_replicas(&spec, 12, 100, s(30));
        assert_eq!((third.replicas, third.limited_by), (20, Some(TOO_MANY_REPLICAS)));
    }

    #[test]
    fn default_policies_double_or_add_four_per_period() {
        let mut history = ScalingHistory::default();
        let spec = spec(json!({"scaleDown": {"stabilizationWindowSeconds": 0}}));
        assert_eq!(history.normalize_replicas(&spec, 2, 100, s(0)).replicas, 6);
        history.record_scale_event(2, 6, s(0));

        assert_eq!(
            history.normalize_replicas(&spec, 6, 100, s(5)).replicas,
            6,
            "the policy period has not elapsed"
        );

        // A scale-down within the period offsets the earlier scale-up.
        history.record_scale_event(6, 5, s(6));
        assert_eq!(history.normalize_replicas(&spec, 5, 100, s(7)).replicas, 6);
        assert_eq!(history.normalize_replicas(&spec, 6, 100, s(15)).replicas, 14);
    }

    #[test]
    fn scale_down_is_stabilized_for_five_minutes() {
        let mut history = ScalingHistory::default();
        let spec = spec(Value::Null);
        assert_eq!(
            history.normalize_replicas(&spec, 10, 10, s(0)).able_to_scale,
            READY_FOR_NEW_SCALE
        );

        let held = history.normalize_replicas(&spec, 10, 3, s(100));
        assert_eq!((held.replicas, held.able_to_scale), (10, SCALE_DOWN_STABILIZED));
        assert_eq!(history.normalize_replicas(&spec, 10, 3, s(299)).replicas, 10);
        assert_eq!(history.normalize_replicas(&spec, 10, 3, s(300)).replicas, 3);

        let min = history.normalize_replicas(&spec, 3, 0, s(900));
        assert_eq!((min.replicas, min.limited_by), (2, Some(TOO_FEW_REPLICAS)));
    }

    #[test]
    fn policies_bound_each_direction() {
        let down_window = json!({"scaleDown": {"stabilizationWindowSeconds": 0, "selectPolicy": "Min", "policies": [
            {"type": "Pods", "value": 4, "periodSeconds": 60}, {"type": "Percent", "value": 10, "periodSeconds": 60}]}});
        let mut history = ScalingHistory::default();
        assert_eq!(history.normalize_replicas(&spec(down_window), 20, 2, s(0)).replicas, 18);

        let never = json!({"scaleUp": {"selectPolicy": "Disabled"}});
        assert_eq!(
            ScalingHistory::default().normalize_replicas(&spec(never), 5, 9, s(0)).replicas,
            5
        );

        let slow = json!({"scaleUp": {"stabilizationWindowSeconds": 60}});
        let held = ScalingHistory::default().normalize_replicas(&spec(slow), 5, 9, s(0));
        assert_eq!((held.replicas, held.able_to_scale), (5, SCALE_UP_STABILIZED));
    }

    proptest::proptest! {
        #[test]
        fn replicas_approach_proposal_within_bounds_and_policy(all in proptest::array::uniform32(0..40_i64)) {
            let rules = json!({"stabilizationWindowSeconds": 30, "policies": [{"type": "Pods", "value": 3, "periodSeconds": 15}]});
            let spec = spec(json!({"scaleUp": rules, "scaleDown": rules}));
            let mut history = ScalingHistory::default();
            let mut current = 5;
            for (proposed, at) in all.into_iter().zip((0..).step_by(15)) {
                let next = history.normalize_replicas(&spec, current, proposed, s(at)).replicas;
                assert!((current.min(proposed).max(2)..=current.max(proposed).min(20)).contains(&next));
                assert!(next.abs_diff(current) <= 3);
                history.record_scale_event(current, next, s(at));
                current = next;
            }
        }
    }
}
