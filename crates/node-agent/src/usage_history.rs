//! The CPU and memory usage of the node and its pods over the last hours, for the console's charts.
//!
//! The history is in memory, so it starts again with the agent. Samples are taken on the minute,
//! so that the API server can add up those of different nodes.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use jiff::Timestamp;
use wire::apiserver::{UsageHistoryRequest, UsagePoint};

use crate::runtime::ContainerStats;
use crate::stats::StatsSample;

const INTERVAL_SECONDS: i64 = 60;
const RETENTION_SECONDS: i64 = 6 * 3600;

/// Beyond this many pods, those that exited first are forgotten. A pod takes at most 6 KiB.
const MAX_PODS: usize = 1000;

/// Returns the time until the next sample is due.
pub(crate) fn until_next_sample(now: Timestamp) -> Duration {
    let interval_ms = INTERVAL_SECONDS * 1000;
    Duration::from_millis((interval_ms - now.as_millisecond() % interval_ms).unsigned_abs())
}

#[derive(Clone, Copy, Debug)]
struct Point {
    /// The number of intervals since the Unix epoch.
    interval: i32,
    cores: f32,
    bytes: f32,
}

impl Point {
    fn time_seconds(self) -> i64 {
        i64::from(self.interval) * INTERVAL_SECONDS
    }
}

#[derive(Debug, Default)]
struct PodHistory {
    namespace: String,
    controller_uid: Option<String>,
    /// Oldest first.
    points: VecDeque<Point>,
}

/// The usage of the node and of each pod, once per interval.
#[derive(Debug, Default)]
pub(crate) struct UsageHistory {
    node: VecDeque<Point>,
    /// By UID.
    pods: HashMap<String, PodHistory>,
    previous: Option<StatsSample>,
}

impl UsageHistory {
    /// Records the usage since the previous sample. `controller_uid` looks up a container's pod.
    pub(crate) fn record(
        &mut self,
        sample: &StatsSample,
        controller_uid: impl Fn(&ContainerStats) -> Option<String>,
    ) {
        let Some(previous) = self.previous.replace(sample.clone()) else { return };
        let elapsed_ns = sample.timestamp.duration_since(previous.timestamp).as_nanos();
        let interval = (sample.timestamp.as_second() + INTERVAL_SECONDS / 2) / INTERVAL_SECONDS;
        let empty = Point { interval: interval as i32, cores: 0.0, bytes: 0.0 };

        // Points from the future remain after the clock was set back.
        self.retain(empty.time_seconds() - RETENTION_SECONDS..empty.time_seconds());
        if elapsed_ns <= 0 {
            return;
        }

        let cores = |now: u64, before: u64| now.saturating_sub(before) as f32 / elapsed_ns as f32;
        self.node.push_back(Point {
            cores: cores(sample.node.cpu_ns, previous.node.cpu_ns),
            bytes: sample.node.working_set_bytes as f32,
            ..empty
        });

        let cpu_before: HashMap<&str, u64> =
            previous.containers.iter().map(|stats| (stats.id.as_str(), stats.cpu_ns)).collect();

        // The runtime also reports containers that have exited, with zeros.
        for container in
            sample.containers.iter().filter(|container| container.working_set_bytes > 0)
        {
            let pod = self.pods.entry(container.uid.clone()).or_insert_with(|| PodHistory {
                namespace: container.namespace.clone(),
                controller_uid: controller_uid(container),
                points: VecDeque::new(),
            });

            if pod.points.back().is_none_or(|last| last.interval != empty.interval) {
                pod.points.push_back(empty);
            }
            if let Some(point) = pod.points.back_mut() {
                let before = cpu_before.get(container.id.as_str()).copied().unwrap_or(0);
                point.cores += cores(container.cpu_ns, before);
                point.bytes += container.working_set_bytes as f32;
            }
        }

        while self.pods.len() > MAX_PODS {
            let last_seen = |pod: &PodHistory| pod.points.back().map(|point| point.interval);
            let oldest = self.pods.iter().min_by_key(|(_, pod)| last_seen(pod));
            let Some(uid) = oldest.map(|(uid, _)| uid.clone()) else { break };
            self.pods.remove(&uid);
        }
    }

    fn retain(&mut self, seconds: std::ops::Range<i64>) {
        let is_kept = |point: &Point| seconds.contains(&point.time_seconds());
        self.node.retain(is_kept);
        self.pods.retain(|_, pod| {
            pod.points.retain(is_kept);
            !pod.points.is_empty()
        });
    }

    /// Returns the total usage of the selected pods, or that of the node, oldest first.
    pub(crate) fn query(&self, request: &UsageHistoryRequest) -> Vec<UsagePoint> {
        let is_selected = |(uid, pod): &(&String, &PodHistory)| {
            let mut own_uids = std::iter::once(*uid).chain(&pod.controller_uid);
            pod.namespace == request.namespace
                && (request.uids.is_empty() || own_uids.any(|uid| request.uids.contains(uid)))
        };
        let pods = self.pods.iter().filter(is_selected).map(|(_, pod)| &pod.points);
        let node = request.namespace.is_empty().then_some(&self.node);

        let mut totals: BTreeMap<i64, UsagePoint> = BTreeMap::new();
        for point in pods.chain(node).flatten() {
            let total = totals.entry(point.time_seconds()).or_default();
            total.time_seconds = point.time_seconds();
            total.cpu_cores += f64::from(point.cores);
            total.memory_bytes += f64::from(point.bytes);
        }

        totals.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::NodeUsage;

    /// Returns a sample in which each container, named by its pod's UID, has used half a core.
    fn sample(minute: i64, pods: &[&str]) -> StatsSample {
        let cpu_ns = minute.unsigned_abs() * 30_000_000_000;
        let container = |(index, uid): (usize, &&str)| ContainerStats {
            id: index.to_string(),
            namespace: "shop".to_owned(),
            uid: (*uid).to_owned(),
            cpu_ns,
            working_set_bytes: 100,
            ..ContainerStats::default()
        };

        StatsSample {
            timestamp: Timestamp::from_second(minute * 60).unwrap(),
            node: NodeUsage { cpu_ns: 4 * cpu_ns, ..NodeUsage::default() },
            containers: pods.iter().enumerate().map(container).collect(),
        }
    }

    fn cores(history: &UsageHistory, namespace: &str, uids: &[&str]) -> Vec<f64> {
        let request = UsageHistoryRequest {
            namespace: namespace.to_owned(),
            uids: uids.iter().map(ToString::to_string).collect(),
            ..UsageHistoryRequest::default()
        };
        history.query(&request).iter().map(|point| point.cpu_cores).collect()
    }

    #[test]
    fn usage_is_summed_by_pod_controller_and_namespace() {
        let mut history = UsageHistory::default();
        for (minute, pods) in [(1, &["a", "a", "b"][..]), (2, &["a", "a", "b"]), (3, &["a"])] {
            history.record(&sample(minute, pods), |pod| (pod.uid == "b").then(|| "set".to_owned()));
        }

        assert_eq!(cores(&history, "", &[]), [2.0, 2.0]);
        assert_eq!(cores(&history, "shop", &[]), [1.5, 0.5]);
        assert_eq!(cores(&history, "shop", &["a"]), [1.0, 0.5]);
        assert_eq!(cores(&history, "shop", &["set"]), [0.5]);
        assert!(cores(&history, "other", &["a"]).is_empty());
    }

    #[test]
    fn history_is_bounded_and_keeps_running_pods() {
        let mut history = UsageHistory::default();
        for minute in 0..400 {
            let jobs = [0, 1, 2, 3].map(|index| format!("{minute}-{index}"));
            let pods: Vec<&str> = jobs.iter().map(String::as_str).chain(["web"]).collect();
            history.record(&sample(minute, &pods), |_| None);
        }

        assert_eq!(history.pods.len(), MAX_PODS);
        assert_eq!(cores(&history, "shop", &["web"]).len(), 361);

        // The clock is set back by ten minutes.
        history.record(&sample(390, &["web"]), |_| None);
        assert_eq!(cores(&history, "shop", &["web"]).len(), 351);
    }
}
