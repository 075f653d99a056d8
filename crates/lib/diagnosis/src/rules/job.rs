//! Assesses Jobs and CronJobs.

use k8s_openapi::api::batch::v1::{CronJobSpec, CronJobStatus, Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::{Event, Pod};
use serde_json::json;

use super::template::TemplateOwner;
use super::{admission, pod};
use crate::cluster::CachedCluster;
use crate::command;
use crate::finding::{Assessment, Finding, Health};
use crate::object::{Condition, Object};
use crate::text;

/// The Events about a successful run, such as the deletion of its Job, come within this time.
const SUCCESS_EVENTS_SECONDS: i64 = 30;

fn true_condition(job: &Object, type_: &str) -> Option<Condition> {
    job.condition(type_).filter(Condition::is_true)
}

pub(super) fn assess_job(cluster: &CachedCluster, job: &Object) -> Assessment {
    if true_condition(job, "Complete").is_some() {
        return Assessment::healthy("completed");
    }

    let spec: JobSpec = job.spec();
    let status: JobStatus = job.status();
    let pods = cluster.owned::<Pod>(job).unwrap_or_default();
    let failed_pods = pods.iter().filter(|pod| pod.phase() == "Failed" && !pod.is_terminating());
    let last_failure =
        cluster.follow_all(failed_pods.max_by_key(|pod| pod.metadata.creation_timestamp));

    if let Some(condition) = true_condition(job, "Failed").or(true_condition(job, "FailureTarget"))
    {
        let summary = format!("failed ({})", condition.reason);
        let is_deadline = condition.reason == "DeadlineExceeded";

        let mut findings = last_failure;
        if findings.is_empty() {
            // That the pod was still working when the deadline passed is no failure of its own.
            let deleted =
                last_pod(cluster, job).and_then(|pod| pod::explain_deleted(cluster, job, &pod));
            findings.extend(
                deleted.filter(|finding| !is_deadline || finding.reason != "ContainerFailed"),
            );
        }
        if findings.is_empty() || is_deadline {
            findings.push(failed_job(cluster, job, &spec, &condition));
        }
        return Assessment::new(summary, findings.into_iter().map(|f| f.status(&condition)));
    }

    if spec.suspend == Some(true) {
        return Assessment::new("suspended", [suspended(job)]);
    }
    if spec.parallelism == Some(0) {
        let patch = command::patch(&job.reference, &json!({"spec": {"parallelism": 1}}));
        let finding = Finding::new("Suspended", &job.reference, "The Job's parallelism is 0.");
        return Assessment::new("runs no pods", [finding.intended().fix("Raise it", patch)]);
    }

    let active = status.active.unwrap_or(0);
    let mut findings = cluster.follow_all(pods.iter().filter(|pod| !pod.is_finished()));
    findings.extend(last_failure.into_iter().map(Finding::degraded));
    if active < spec.parallelism.unwrap_or(1) {
        findings.extend(admission::create_failure(cluster, job));
    }

    let summary = format!(
        "{} active, {} succeeded, {} failed",
        text::count(active, "pod"),
        status.succeeded.unwrap_or(0),
        status.failed.unwrap_or(0)
    );
    Assessment::new(summary, findings).at_least(Health::Progressing)
}

/// Explains a failed Job from its condition alone.
fn failed_job(
    cluster: &CachedCluster,
    job: &Object,
    spec: &JobSpec,
    condition: &Condition,
) -> Finding {
    let owner = TemplateOwner::of(cluster, job);

    if condition.reason == "DeadlineExceeded" {
        let seconds = spec.active_deadline_seconds.unwrap_or(0);
        let cause =
            format!("The Job did not finish within its activeDeadlineSeconds of {seconds}.");
        return Finding::new("DeadlineExceeded", &owner.reference, cause)
            .events(cluster.last_event(job, &["FailedCreate"]))
            .events(last_pod_warning(cluster, job))
            .fixes([owner.edit("Resolve any warning above, or raise activeDeadlineSeconds")]);
    }

    let cause =
        format!("The Job's pods failed, and their logs are not available ({}).", condition.reason);
    let keep_pods = json!({"restartPolicy": "Never"});
    Finding::new("JobFailed", &owner.reference, cause)
        .events(last_pod_warning(cluster, job))
        .fixes([owner.patch("Set restartPolicy to Never, which keeps failed pods", &keep_pods)])
}

/// Returns the name of the Job's last pod, which may have been deleted.
fn last_pod(cluster: &CachedCluster, job: &Object) -> Option<String> {
    let created = cluster.last_event(job, &["SuccessfulCreate"])?;
    Some(created.message.strip_prefix("Created pod: ")?.to_owned())
}

/// Returns a warning about one of the Job's pods. Their Events outlive them.
fn last_pod_warning(cluster: &CachedCluster, job: &Object) -> Option<String> {
    let pod = last_pod(cluster, job)?;

    let mut events = cluster.list::<Event>(job.namespace())?.into_iter().rev();
    let warning = events.find(|event| {
        event.field::<String>(&["involvedObject", "name"]) == pod
            && event.field::<String>(&["type"]) == "Warning"
    })?;
    Some(format!("Pod {pod}: {}", warning.field::<String>(&["message"])))
}

fn suspended(object: &Object) -> Finding {
    let this = &object.reference;
    Finding::new("Suspended", this, format!("{this} is suspended."))
        .intended()
        .spec("suspend is true")
        .fix(
            "If it is not suspended on purpose, resume it",
            command::patch(this, &json!({"spec": {"suspend": false}})),
        )
}

pub(super) fn assess_cron_job(cluster: &CachedCluster, cron_job: &Object) -> Assessment {
    let this = &cron_job.reference;
    let spec: CronJobSpec = cron_job.spec();
    let last_run = cron_job.status::<CronJobStatus>().last_schedule_time.map(|time| time.0);
    if spec.suspend == Some(true) {
        return Assessment::new("suspended", [suspended(cron_job)]);
    }

    let mut jobs = cluster.owned::<Job>(cron_job).unwrap_or_default();
    jobs.sort_by_key(|job| job.metadata.creation_timestamp);
    let (finished, active): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| {
        true_condition(job, "Complete").or(true_condition(job, "Failed")).is_some()
    });

    let mut findings = cluster.follow_all(active.iter().chain(finished.last()).copied());
    findings.extend(admission::create_failure(cluster, cron_job));

    // An Event from before the last run describes a problem that has passed.
    let current_event = |reasons: &[&str]| {
        cluster.last_event(cron_job, reasons).filter(|event| Some(event.last_seen) > last_run)
    };

    if let (Some(job), Some(event)) = (active.first(), current_event(&["JobAlreadyActive"])) {
        let cause = format!(
            "Runs are skipped because {} is still active and concurrencyPolicy is Forbid.",
            job.reference
        );
        let finding = Finding::new("JobAlreadyActive", this, cause)
            .degraded()
            .events([event])
            .fix("If the Job is stuck, delete it", command::delete(&job.reference))
            .advice("Set activeDeadlineSeconds in the Job template");
        findings.push(finding);
    }

    let edit = command::edit(this);
    if is_impossible_date(&spec.schedule) {
        let cause = format!("The schedule {:?} names a date that never occurs.", spec.schedule);
        findings
            .push(Finding::new("InvalidSchedule", this, cause).fix("Correct the schedule", edit));
    } else if let Some(event) =
        current_event(&["MissSchedule", "UnparseableSchedule", "UnknownTimeZone"])
    {
        let cause = format!("{this} did not start a Job: {}.", text::clause(&event.message));
        let finding = Finding::new("MissedSchedule", this, cause).degraded().events([event]);
        findings.push(finding.fix("Check schedule, timeZone and startingDeadlineSeconds", edit));
    }

    if !findings.iter().any(Finding::needs_attention) {
        findings.extend(vanished_failure(cluster, cron_job));
    }

    if let ["*", hour, ..] = Vec::from_iter(spec.schedule.split_whitespace())[..]
        && hour != "*"
        && !hour.contains('-')
    {
        let cause = format!(
            "The schedule {:?} starts a Job in every minute of those hours.",
            spec.schedule
        );
        let fix = "To run once in each of those hours, write 0 for the minute";
        let finding = Finding::new("InvalidSchedule", this, cause).intended();
        findings.push(finding.fix(fix, command::edit(this)));
    }

    let history = last_run
        .map_or("has had no scheduled run".to_owned(), |t| format!("last ran {}", cluster.ago(t)));
    Assessment::new(format!("{history}, with the schedule {:?}", spec.schedule), findings)
}

/// Reports a run that did not succeed, and whose Job was deleted or replaced.
fn vanished_failure(cluster: &CachedCluster, cron_job: &Object) -> Option<Finding> {
    let status: CronJobStatus = cron_job.status();
    let scheduled = status.last_schedule_time?.0;
    let succeeded = status.last_successful_time.map(|time| time.0).unwrap_or_default();

    // Such a Job can be gone before the controller has seen its success.
    let ttl: Option<i32> =
        cron_job.field(&["spec", "jobTemplate", "spec", "ttlSecondsAfterFinished"]);
    if succeeded >= scheduled || (ttl == Some(0) && !has_failure_event(cluster, cron_job)) {
        return None;
    }

    // While a run is active, only an Event records the outcome of the previous one.
    let event = cluster.last_event(cron_job, &["SawCompletedJob", "SuccessfulDelete"]);
    let event = event.filter(|event| {
        event.last_seen.duration_since(succeeded).as_secs() > SUCCESS_EVENTS_SECONDS
    });
    if event.is_none() && status.active.is_some_and(|active| !active.is_empty()) {
        return None;
    }

    let this = &cron_job.reference;
    let cause =
        format!("The last run of {this} did not succeed, and its Job was deleted or replaced.");
    let fix = "To keep the next failed Job, check failedJobsHistoryLimit, ttlSecondsAfterFinished and concurrencyPolicy";
    Some(Finding::new("JobFailed", this, cause).events(event).fix(fix, command::edit(this)))
}

/// Returns whether the Events of a CronJob's last finished Job say that it failed.
fn has_failure_event(cluster: &CachedCluster, cron_job: &Object) -> bool {
    let events = cluster.list::<Event>(cron_job.namespace()).unwrap_or_default();
    let outcomes = events.iter().filter_map(|event| {
        let has_failed = match event.field::<String>(&["reason"]).as_str() {
            "Completed" => false,
            "BackoffLimitExceeded" | "DeadlineExceeded" | "PodFailurePolicy" => true,
            _ => return None,
        };

        // The name of a Job ends with the minute for which it was scheduled.
        let job: String = event.field(&["involvedObject", "name"]);
        let minute: u64 = job.strip_prefix(cron_job.name())?.strip_prefix('-')?.parse().ok()?;
        Some((minute, has_failed))
    });
    outcomes.max().is_some_and(|(_, has_failed)| has_failed)
}

/// Returns whether a cron expression names a day that its month lacks, such as February 30.
fn is_impossible_date(schedule: &str) -> bool {
    let schedule = schedule.to_lowercase();
    let fields: Vec<&str> = schedule.split_whitespace().collect();
    let [_minute, _hour, day, month, "*" | "?"] = fields[..] else { return false };

    matches!(
        (day, month.trim_start_matches('0')),
        ("30" | "31", "2" | "feb") | ("31", "4" | "6" | "9" | "11" | "apr" | "jun" | "sep" | "nov")
    )
}
