//! The Problems as Prometheus metrics, which every control-plane host serves.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::Cache;
use kinds::Host;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use crate::recorder::stored_problems;

type Labels = [(&'static str, String); 3];

#[derive(Default)]
pub(crate) struct Metrics {
    problems: Family<Labels, Gauge>,
    check_time: Gauge,
    exported: BTreeMap<Labels, i64>,
}

impl Metrics {
    pub(crate) fn register(registry: &daemon::Metrics) -> Self {
        let metrics = Self::default();

        let help = "Number of open Problems, and of ClusterProblems with an empty namespace";
        registry.register("ironclad_problems", help, metrics.problems.clone());
        let help = "When the Problems were last known to be current, in Unix seconds";
        registry.register(
            "ironclad_problems_check_timestamp_seconds",
            help,
            metrics.check_time.clone(),
        );
        metrics
    }

    pub(crate) fn update(&mut self, cache: &Cache, hosts: &[Arc<Host>]) {
        let mut counts = BTreeMap::<Labels, i64>::new();
        for (key, spec) in stored_problems(cache).into_iter().filter(|(_, spec)| !spec.is_effect) {
            // A tenant's own condition can be the reason.
            let reason = spec.reason.replace(|c: char| !c.is_ascii_alphanumeric(), "");
            let labels = [
                ("namespace", key.namespace),
                ("reason", reason),
                ("severity", spec.severity.as_str().to_owned()),
            ];
            *counts.entry(labels).or_default() += 1;
        }

        for closed in self.exported.keys().filter(|labels| !counts.contains_key(*labels)) {
            self.problems.remove(closed);
        }
        for (labels, count) in &counts {
            self.problems.get_or_create(labels).set(*count);
        }
        self.exported = counts;

        let control_plane = hosts.iter().filter(|host| host.is_control_plane());
        let checked = control_plane.filter_map(|host| host.status.problems_check_time).max();
        self.check_time.set(checked.map_or(0, |time| time.0.as_second()));
    }
}
