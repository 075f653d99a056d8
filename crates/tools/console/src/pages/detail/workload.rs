//! The cards of workloads, Jobs, CronJobs and HorizontalPodAutoscalers.

use std::cmp::Reverse;

use apimachinery::value::Value;
use component_helpers::cron::Schedule;
use jiff::tz::TimeZone;
use maud::{Markup, html};

use crate::frame::Frame;
use crate::object::Object;
use crate::pages::facts::{Facts, items, join, plain, plain_or};
use crate::pages::rollouts::{self, Rollout};
use crate::pages::{link_by_kind, name_link};
use crate::widgets::{badge, table_card};

const MAX_ROWS: usize = 10;

pub(super) fn rollout(object: &Object) -> Markup {
    let fields = [
        ("Strategy", "spec.strategy.type"),
        ("Strategy", "spec.updateStrategy.type"),
        ("Max surge", "spec.strategy.rollingUpdate.maxSurge"),
        ("Max unavailable", "spec.strategy.rollingUpdate.maxUnavailable"),
        ("Max unavailable", "spec.updateStrategy.rollingUpdate.maxUnavailable"),
        ("Partition", "spec.updateStrategy.rollingUpdate.partition"),
        ("Pod order", "spec.podManagementPolicy"),
        ("Service", "spec.serviceName"),
        ("Min ready (s)", "spec.minReadySeconds"),
        ("Deadline (s)", "spec.progressDeadlineSeconds"),
        ("Paused", "spec.paused"),
    ];
    Facts::default().fields(&object.value, &fields).card("Rollout")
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

pub(super) fn job(frame: &Frame, job: &Object) -> Markup {
    Facts::default()
        .with("Started", frame.ago(job.value["status"]["startTime"].text()))
        .with("Duration", duration(frame, job))
        .fields(
            &job.value,
            &[
                ("Active", "status.active"),
                ("Succeeded", "status.succeeded"),
                ("Failed", "status.failed"),
                ("Parallelism", "spec.parallelism"),
                ("Retries", "spec.backoffLimit"),
                ("Deadline (s)", "spec.activeDeadlineSeconds"),
                ("Kept for (s)", "spec.ttlSecondsAfterFinished"),
            ],
        )
        .card("Run")
}

fn duration(frame: &Frame, job: &Object) -> String {
    let time = |value: &Value| apimachinery::time::parse(value.text());
    let status = &job.value["status"];
    let failed = apimachinery::meta::condition(&job.value, "Failed");
    let end = time(&status["completionTime"])
        .or(failed.and_then(|condition| time(&condition["lastTransitionTime"])));

    let seconds =
        time(&status["startTime"]).map(|start| end.unwrap_or(frame.now).duration_since(start));
    seconds.map(|seconds| apimachinery::time::human_duration(seconds.as_secs())).unwrap_or_default()
}

pub(super) fn schedule(frame: &Frame, cron_job: &Object) -> Markup {
    let spec = &cron_job.value["spec"];
    let status = &cron_job.value["status"];

    // Without a time zone, the schedule is in that of the controller manager, which is unknown.
    let zone = spec["timeZone"].as_str().and_then(|name| TimeZone::get(name).ok());
    let schedule = Schedule::parse(spec["schedule"].text()).ok();
    let schedule = schedule.filter(|schedule| {
        schedule.interval_seconds().is_none() && spec["suspend"].as_bool() != Some(true)
    });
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
        .with("Last run", frame.ago(status["lastScheduleTime"].text()))
        .with("Last success", frame.ago(status["lastSuccessfulTime"].text()))
        .fields(
            spec,
            &[
                ("Concurrency", "concurrencyPolicy"),
                ("Keeps successes", "successfulJobsHistoryLimit"),
                ("Keeps failures", "failedJobsHistoryLimit"),
            ],
        )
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
                td { (duration(frame, job)) }
                td.muted { (frame.age(job.created())) }
            }
        }
    };
    table_card("Jobs", &["Name", "Status", "Duration", "Age"], &rows)
}

pub(super) fn autoscaler(frame: &Frame, autoscaler: &Object) -> Markup {
    let spec = &autoscaler.value["spec"];
    let status = &autoscaler.value["status"];
    let target = |field| spec["scaleTargetRef"][field].text();

    let facts = Facts::default()
        .with("Scales", link_by_kind(frame, target("kind"), &autoscaler.namespace, target("name")))
        .with("Range", format!("{} to {} replicas", spec["minReplicas"], spec["maxReplicas"]))
        .fields(status, &[("Current", "currentReplicas"), ("Desired", "desiredReplicas")])
        .with("Last scaled", frame.ago(status["lastScaleTime"].text()));

    let rows = html! {
        @for metric in items(&spec["metrics"]) {
            @let mut reported = items(&status["currentMetrics"]).iter();
            @let current = reported.find(|status| metric_name(status) == metric_name(metric));
            tr {
                td { strong { (metric_name(metric)) } }
                td { (metric_value(&metric_source(current.unwrap_or(metric))["current"])) }
                td { (metric_value(&metric_source(metric)["target"])) }
            }
        }
    };
    html! {
        (facts.card("Scaling")) (table_card("Metrics", &["Metric", "Current", "Target"], &rows))
    }
}

/// Returns the one field of a metric that its `type` selects.
fn metric_source(metric: &Value) -> &Value {
    metric.members().find(|(field, _)| *field != "type").map_or(metric, |(_, source)| source)
}

fn metric_name(metric: &Value) -> String {
    let source = metric_source(metric);
    join([&source["container"], &source["name"], &source["metric"]["name"]].map(plain), " ")
}

fn metric_value(value: &Value) -> String {
    match value.get("averageUtilization") {
        Some(percent) => format!("{}% of the request", plain(percent)),
        None => plain_or(value.get("averageValue").unwrap_or(&value["value"]), "unknown"),
    }
}
