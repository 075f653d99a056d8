//! The cards of workloads, Jobs, CronJobs and HorizontalPodAutoscalers.

use std::cmp::Reverse;

use component_helpers::cron::Schedule;
use jiff::tz::TimeZone;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, MetricSpec, MetricStatus, MetricValueStatus,
};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use maud::{Markup, html};

use crate::frame::Frame;
use crate::object::{Items as _, Object, Typed, When as _};
use crate::pages::facts::{Facts, plain_or, shown};
use crate::pages::rollouts::{self, Rollout};
use crate::pages::{link_by_kind, name_link};
use crate::widgets::{badge, table_card};

const MAX_ROWS: usize = 10;

pub(super) fn rollout(object: &Object) -> Markup {
    let facts = Facts::default();
    let facts = match object.typed() {
        Typed::Deployment(deployment) => {
            let spec = &deployment.spec;
            let strategy = spec.strategy.clone().unwrap_or_default();
            let rolling = strategy.rolling_update.unwrap_or_default();
            facts
                .field("Strategy", &strategy.type_)
                .field("Max surge", &rolling.max_surge)
                .field("Max unavailable", &rolling.max_unavailable)
                .field("Min ready (s)", &spec.min_ready_seconds)
                .field("Deadline (s)", &spec.progress_deadline_seconds)
                .field("Paused", &spec.paused)
        }
        Typed::StatefulSet(set) => {
            let strategy = set.spec.update_strategy.clone().unwrap_or_default();
            let rolling = strategy.rolling_update.unwrap_or_default();
            facts
                .field("Strategy", &strategy.type_)
                .field("Max unavailable", &rolling.max_unavailable)
                .field("Partition", &rolling.partition)
                .field("Pod order", &set.spec.pod_management_policy)
                .field("Service", &set.spec.service_name)
                .field("Min ready (s)", &set.spec.min_ready_seconds)
        }
        Typed::DaemonSet(set) => {
            let strategy = set.spec.update_strategy.clone().unwrap_or_default();
            let rolling = strategy.rolling_update.unwrap_or_default();
            facts
                .field("Strategy", &strategy.type_)
                .field("Max surge", &rolling.max_surge)
                .field("Max unavailable", &rolling.max_unavailable)
                .field("Min ready (s)", &set.spec.min_ready_seconds)
        }
        _ => facts,
    };
    facts.card("Rollout")
}

pub(super) fn revisions(frame: &mut Frame, workload: &Object) -> Markup {
    let lists = rollouts::RESOURCES.map(|resource| frame.list(resource, &workload.namespace));
    let owned = lists.iter().flat_map(|list| list.iter());
    let owned = owned.filter(|object| object.controller_uid() == Some(&workload.uid));
    let mut revisions: Vec<Rollout> = owned.filter_map(Rollout::new).collect();
    revisions.sort_by_key(|rollout| Reverse(rollout.revision));

    let rows = html! {
        @for (index, rollout) in revisions.iter().take(MAX_ROWS).enumerate() {
            tr {
                td { strong { (rollout.revision) } @if index == 0 { " " span.chip { "current" } } }
                td.wrap { code { (rollout.images) } }
                td {
                    @if let Some(status) = &rollout.object.status { (badge(status)) }
                }
                td.muted { (frame.age(rollout.object.created())) }
            }
        }
    };
    table_card("Revisions", &["Revision", "Images", "", "Age"], &rows)
}

pub(super) fn job(frame: &Frame, object: &Object, job: &Job) -> Markup {
    let Some(spec) = &job.spec else { return html! {} };
    let status = job.status.clone().unwrap_or_default();

    Facts::default()
        .with("Started", frame.ago(status.start_time.when()))
        .with("Duration", duration(frame, object).unwrap_or_default())
        .field("Active", &status.active)
        .field("Succeeded", &status.succeeded)
        .field("Failed", &status.failed)
        .field("Parallelism", &spec.parallelism)
        .field("Retries", &spec.backoff_limit)
        .field("Deadline (s)", &spec.active_deadline_seconds)
        .field("Kept for (s)", &spec.ttl_seconds_after_finished)
        .card("Run")
}

fn duration(frame: &Frame, job: &Object) -> Option<String> {
    let status = job.get::<Job>()?.status.as_ref()?;
    let end = status.completion_time.when().or_else(|| job.condition("Failed")?.since());
    let duration = end.unwrap_or(frame.now).duration_since(status.start_time.when()?);
    Some(apimachinery::time::human_duration(duration.as_secs()))
}

pub(super) fn schedule(frame: &Frame, cron_job: &CronJob) -> Markup {
    let spec = &cron_job.spec;
    let status = cron_job.status.clone().unwrap_or_default();

    // Without a time zone, the schedule is in that of the controller manager, which is unknown.
    let zone = spec.time_zone.as_ref().and_then(|name| TimeZone::get(name).ok());
    let schedule = Schedule::parse(&spec.schedule).ok();
    let schedule = schedule
        .filter(|schedule| schedule.interval_seconds().is_none() && spec.suspend != Some(true));
    let next = schedule
        .and_then(|schedule| schedule.next(frame.now, zone.as_ref().unwrap_or(&TimeZone::UTC)));
    let next = html! {
        @if let Some(next) = next {
            "in " (apimachinery::time::human_duration(next.duration_since(frame.now).as_secs()))
            @if zone.is_none() { span.muted { " if the cluster is on UTC" } }
        }
    };

    Facts::default()
        .with("Next run", next)
        .with("Last run", frame.ago(status.last_schedule_time.when()))
        .with("Last success", frame.ago(status.last_successful_time.when()))
        .field("Concurrency", &spec.concurrency_policy)
        .field("Keeps successes", &spec.successful_jobs_history_limit)
        .field("Keeps failures", &spec.failed_jobs_history_limit)
        .card("Schedule")
}

pub(super) fn jobs(frame: &mut Frame, cron_job: &Object) -> Markup {
    let all = frame.list("jobs.batch", &cron_job.namespace);
    let mut jobs: Vec<&Object> =
        all.iter().filter(|job| job.controller_uid() == Some(&cron_job.uid)).collect();
    jobs.sort_by_key(|job| Reverse(job.created()));

    let rows = html! {
        @for job in jobs.iter().take(MAX_ROWS) {
            tr {
                td { (name_link("jobs.batch", job)) }
                td { @if let Some(status) = &job.status { (status.summary) } }
                td { (duration(frame, job).unwrap_or_default()) }
                td.muted { (frame.age(job.created())) }
            }
        }
    };
    table_card("Jobs", &["Name", "Status", "Duration", "Age"], &rows)
}

pub(super) fn autoscaler(
    frame: &Frame,
    namespace: &str,
    HorizontalPodAutoscaler { spec, status, .. }: &HorizontalPodAutoscaler,
) -> Markup {
    let status = status.clone().unwrap_or_default();
    let target = &spec.scale_target_ref;
    let minimum = spec.min_replicas.unwrap_or(1);

    let facts = Facts::default()
        .with("Scales", link_by_kind(frame, &target.kind, namespace, &target.name))
        .with("Range", format!("{minimum} to {} replicas", spec.max_replicas))
        .field("Current", &status.current_replicas)
        .field("Desired", &status.desired_replicas)
        .with("Last scaled", frame.ago(status.last_scale_time.when()));

    let rows = html! {
        @for target in shown(spec.metrics.items()).iter().filter_map(NamedValue::of_target) {
            @let mut reported = status.current_metrics.items().iter().filter_map(NamedValue::of_status);
            @let current = reported.find(|current| current.name == target.name);
            tr {
                td { strong { (target.name) } }
                td { (current.map_or("unknown".to_owned(), |current| current.value)) }
                td { (target.value) }
            }
        }
    };
    html! {
        (facts.card("Scaling")) (table_card("Metrics", &["Metric", "Current", "Target"], &rows))
    }
}

/// The target or the current value of an autoscaler's metric, as text.
struct NamedValue {
    name: String,
    value: String,
}

impl NamedValue {
    fn of_target(metric: &MetricSpec) -> Option<Self> {
        let (name, target) = match metric {
            MetricSpec { resource: Some(source), .. } => (source.name.clone(), &source.target),
            MetricSpec { container_resource: Some(source), .. } => {
                (format!("{} {}", source.container, source.name), &source.target)
            }
            MetricSpec { pods: Some(source), .. } => (source.metric.name.clone(), &source.target),
            MetricSpec { object: Some(source), .. } => (source.metric.name.clone(), &source.target),
            MetricSpec { external: Some(source), .. } => {
                (source.metric.name.clone(), &source.target)
            }
            _ => return None,
        };

        let value = MetricValueStatus {
            average_utilization: target.average_utilization,
            average_value: target.average_value.clone(),
            value: target.value.clone(),
        };
        Some(Self::new(name, &value))
    }

    fn of_status(metric: &MetricStatus) -> Option<Self> {
        let (name, current) = match metric {
            MetricStatus { resource: Some(source), .. } => (source.name.clone(), &source.current),
            MetricStatus { container_resource: Some(source), .. } => {
                (format!("{} {}", source.container, source.name), &source.current)
            }
            MetricStatus { pods: Some(source), .. } => {
                (source.metric.name.clone(), &source.current)
            }
            MetricStatus { object: Some(source), .. } => {
                (source.metric.name.clone(), &source.current)
            }
            MetricStatus { external: Some(source), .. } => {
                (source.metric.name.clone(), &source.current)
            }
            _ => return None,
        };
        Some(Self::new(name, current))
    }

    fn new(name: String, value: &MetricValueStatus) -> Self {
        let value = match value.average_utilization {
            Some(percent) => format!("{percent}% of the request"),
            None => plain_or(&value.average_value.as_ref().or(value.value.as_ref()), "unknown"),
        };
        Self { name, value }
    }
}
