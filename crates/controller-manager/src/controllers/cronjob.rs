//! The CronJob controller: creates a Job for each scheduled time and prunes finished Jobs.
//!
//! Upstream: `pkg/controller/cronjob`.

use std::sync::Arc;
use std::time::Duration;

use client::client::DeleteOptions;
use client::plan::{controller_ref, object_reference};
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, Job};
use k8s_openapi::api::core::v1::{Namespace, ObjectReference};
use serde_json::{Value, json};
use well_known::annotations::CRONJOB_TIME_ZONE;

use super::job::is_finished;
use crate::pod_control::metadata_from_template;
use schedule::{MAX_MISSED_SCHEDULES, Schedule};

mod schedule;

const SCHEDULED_TIMESTAMP_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";

const SYSTEM_NAMESPACE: &str = "kube-system";

/// A CronJob and its Jobs.
#[derive(Debug)]
pub struct CronJobState {
    cron_job: Arc<CronJob>,
    jobs: Vec<Arc<Job>>,
    default_zone: Option<String>,
}

/// Reconciles CronJobs.
#[derive(Debug)]
pub struct CronJobController;

impl Controller for CronJobController {
    const NAME: &'static str = "cronjob";
    type State = CronJobState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("CronJob"),
        Trigger::owner_of("Job"),
        Trigger::keys("Namespace", |cache, changed| {
            if changed.key.name == SYSTEM_NAMESPACE { cache.keys("CronJob") } else { Vec::new() }
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<CronJobState> {
        let cron_job = cache.get_by_key::<CronJob>(key)?;
        let jobs =
            cache.by_index::<Job>("owner", cron_job.metadata.uid.as_deref().unwrap_or_default());
        let default_zone = cache
            .get::<Namespace>("", SYSTEM_NAMESPACE)
            .and_then(|namespace| CRONJOB_TIME_ZONE.get(&namespace.metadata));
        Some(CronJobState { cron_job, jobs, default_zone })
    }

    fn reconcile(state: &CronJobState, now: Timestamp) -> Plan {
        let cron_job = &*state.cron_job;
        let spec = &cron_job.spec;
        if cron_job.metadata.deletion_timestamp.is_some() {
            return Plan::new();
        }

        let status = cron_job.status.clone().unwrap_or_default();
        let mut plan = cleanup_finished_jobs(Plan::new(), cron_job, spec, &state.jobs);
        let ActiveJobs { mut active, events } = sync_active_list(cron_job, &state.jobs);
        plan = plan.push_each(events, |event| event);

        let mut last_schedule = status.last_schedule_time.as_ref().map(|t| t.0);
        match decide_schedule(state, last_schedule, now) {
            ScheduleDecision::Wait(wait) => {
                if let Some(wait) = wait {
                    plan = plan.requeue_after(wait);
                }
            }
            ScheduleDecision::Skip(event_type, reason, message, wait) => {
                plan = plan.push(Action::event(cron_job, event_type, reason, message));
                if let Some(wait) = wait {
                    plan = plan.requeue_after(wait);
                }
            }
            ScheduleDecision::AlreadyStarted(scheduled_time) => {
                last_schedule = Some(scheduled_time)
            }
            ScheduleDecision::Start(scheduled_time, job, replaced, missed) => {
                if missed > MAX_MISSED_SCHEDULES {
                    let text = "too many missed start times. Set or decrease \
                                .spec.startingDeadlineSeconds or check clock skew";
                    plan = plan.push(Action::event(
                        cron_job,
                        EventType::Warning,
                        "TooManyMissedTimes",
                        text,
                    ));
                }

                active.retain(|reference| {
                    !replaced
                        .iter()
                        .any(|old| old.metadata.uid.as_deref() == reference.uid.as_deref())
                });

                plan = plan.push_each(replaced, |old| {
                    let options =
                        DeleteOptions { propagation: "Background", ..DeleteOptions::default() };
                    Action::delete_with(&*old, options).with_event(
                        cron_job,
                        "SuccessfulDelete",
                        "Deleted job {}",
                    )
                });

                plan = plan.push(
                    Action::create(&*job)
                        .with_event(cron_job, "SuccessfulCreate", "Created job {}")
                        .with_failure_event("FailedCreate", "Error creating job: {}"),
                );

                last_schedule = Some(scheduled_time);
            }
        }

        let succeeded =
            state.jobs.iter().filter_map(|j| j.status.as_ref()?.completion_time.clone());
        let succeeded = succeeded.chain(status.last_successful_time).map(|t| t.0).max();
        let time_or_null = |t: Option<Timestamp>| t.map_or(Value::Null, |t| json!(format_time(t)));
        let active = if active.is_empty() { Value::Null } else { json!(active) };

        plan.status(
            cron_job,
            json!({
                "active": active,
                "lastScheduleTime": time_or_null(last_schedule),
                "lastSuccessfulTime": time_or_null(succeeded),
            }),
        )
    }
}

fn format_time(time: Timestamp) -> String {
    apimachinery::time::format(time)
}

/// Returns whether the controller created the Job. Manually created Jobs do not count for the
/// concurrency policy.
fn is_scheduled(job: &Job) -> bool {
    job.metadata
        .annotations
        .as_ref()
        .is_some_and(|a| a.contains_key(SCHEDULED_TIMESTAMP_ANNOTATION))
}

fn job_name(job: &Job) -> &str {
    job.metadata.name.as_deref().unwrap_or_default()
}

/// The new `status.active` list, with events about finished, missing or unexpected Jobs.
struct ActiveJobs {
    active: Vec<ObjectReference>,
    events: Vec<Action>,
}

/// Compares `status.active` with the Jobs that exist.
fn sync_active_list(cron_job: &CronJob, jobs: &[Arc<Job>]) -> ActiveJobs {
    let listed = cron_job.status.iter().flat_map(|s| s.active.iter().flatten());
    let mut active = Vec::new();
    let mut events = Vec::new();

    for reference in listed {
        let uid = reference.uid.as_deref();
        match jobs.iter().find(|job| job.metadata.uid.as_deref() == uid) {
            Some(job) if !is_finished(job) => active.push(reference.clone()),
            Some(job) => {
                let conditions = job.status.iter().flat_map(|s| s.conditions.iter().flatten());
                let is_terminal = |c: &str| matches!(c, "Complete" | "Failed");
                let outcome =
                    conditions.filter(|c| c.status == "True").find(|c| is_terminal(&c.type_));
                let outcome = outcome.map_or("", |c| c.type_.as_str());
                let message = format!("Saw completed job: {}, condition: {outcome}", job_name(job));
                events.push(Action::event(cron_job, EventType::Normal, "SawCompletedJob", message));
            }
            None => {
                let name = reference.name.as_deref().unwrap_or_default();
                let message = format!("Active job went missing: {name}");
                events.push(Action::event(cron_job, EventType::Normal, "MissingJob", message));
            }
        }
    }

    for job in jobs.iter().filter(|job| !is_finished(job)) {
        if active.iter().any(|listed| listed.uid == job.metadata.uid) {
            continue;
        }

        if is_scheduled(job) {
            active.push(object_reference(&**job));
        } else {
            let message = format!(
                "Saw a job that the controller did not create or forgot: {}",
                job_name(job)
            );
            events.push(Action::event(cron_job, EventType::Warning, "UnexpectedJob", message));
        }
    }

    ActiveJobs { active, events }
}

/// The scheduling decision for one reconcile.
enum ScheduleDecision {
    /// Nothing is due. Holds the time until the next run.
    Wait(Option<Duration>),
    /// Skip the run and record an event: type, reason, message and requeue delay.
    Skip(EventType, &'static str, String, Option<Duration>),
    /// The Job for this scheduled time already exists.
    AlreadyStarted(Timestamp),
    /// Create a Job: scheduled time, the Job, the Jobs it replaces, and the number of start times
    /// since the last run.
    Start(Timestamp, Box<Job>, Vec<Arc<Job>>, usize),
}

/// Decides whether a run is due, and applies the starting deadline and the concurrency policy.
fn decide_schedule(
    state: &CronJobState,
    last_schedule: Option<Timestamp>,
    now: Timestamp,
) -> ScheduleDecision {
    let CronJobState { cron_job, jobs, default_zone } = state;
    let spec = &cron_job.spec;
    if spec.suspend == Some(true) {
        return ScheduleDecision::Wait(None);
    }

    let schedule = match Schedule::parse(spec, default_zone.as_deref()) {
        Ok(schedule) => schedule,
        Err((reason, message)) => {
            return ScheduleDecision::Skip(EventType::Warning, reason, message, None);
        }
    };

    let created = cron_job.metadata.creation_timestamp.as_ref().map_or(now, |t| t.0);
    let deadline = spec.starting_deadline_seconds;
    let earliest = last_schedule.unwrap_or(created);

    let earliest = match deadline.and_then(|s| Timestamp::from_second(now.as_second() - s).ok()) {
        Some(limit) => earliest.max(limit),
        None => earliest,
    };

    let due = schedule.due_between(earliest, now);

    // `@every` counts from the last run, not from now.
    let until_next = schedule.next(due.last.unwrap_or(earliest)).map(|until_next| {
        Duration::try_from(until_next.duration_since(now)).unwrap_or_default()
            + Duration::from_millis(100)
    });

    let Some(scheduled_time) = due.last else { return ScheduleDecision::Wait(until_next) };
    let job = job_from_template(cron_job, spec, scheduled_time, &schedule);
    if jobs.iter().any(|existing| existing.metadata.name == job.metadata.name) {
        return if last_schedule == Some(scheduled_time) {
            ScheduleDecision::Wait(until_next)
        } else {
            ScheduleDecision::AlreadyStarted(scheduled_time)
        };
    }

    let is_running = |job: &&Arc<Job>| !is_finished(job) && is_scheduled(job);
    let running: Vec<Arc<Job>> = jobs.iter().filter(is_running).cloned().collect();
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !running.is_empty() => {
            let text = "Not starting job because prior execution is running and concurrency policy is Forbid";
            ScheduleDecision::Skip(
                EventType::Normal,
                "JobAlreadyActive",
                text.to_owned(),
                until_next,
            )
        }
        Some("Replace") => {
            ScheduleDecision::Start(scheduled_time, Box::new(job), running, due.count)
        }
        _ => ScheduleDecision::Start(scheduled_time, Box::new(job), Vec::new(), due.count),
    }
}

/// Builds the Job for a scheduled time. The name is derived from the time, which prevents
/// duplicates.
fn job_from_template(
    cron_job: &CronJob,
    spec: &CronJobSpec,
    scheduled_time: Timestamp,
    schedule: &Schedule,
) -> Job {
    let template = spec.job_template.clone();
    let mut metadata = metadata_from_template(template.metadata);
    metadata.finalizers = None;

    let cron_name = cron_job.metadata.name.as_deref().unwrap_or_default();
    metadata.name = Some(format!("{cron_name}-{}", scheduled_time.as_second() / 60));
    metadata.namespace.clone_from(&cron_job.metadata.namespace);
    metadata.owner_references = Some(vec![controller_ref(cron_job)]);

    let local_time =
        scheduled_time.to_zoned(schedule.zone.clone()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string();
    let local_time =
        local_time.strip_suffix("+00:00").map_or(local_time.clone(), |utc| format!("{utc}Z"));
    metadata
        .annotations
        .get_or_insert_default()
        .insert(SCHEDULED_TIMESTAMP_ANNOTATION.to_owned(), local_time);

    Job { metadata, spec: template.spec, status: None }
}

/// Deletes the oldest finished Jobs that exceed the history limits.
fn cleanup_finished_jobs(
    plan: Plan,
    cron_job: &CronJob,
    spec: &CronJobSpec,
    jobs: &[Arc<Job>],
) -> Plan {
    let mut plan = plan;
    let limits = [
        ("Complete", spec.successful_jobs_history_limit.unwrap_or(3)),
        ("Failed", spec.failed_jobs_history_limit.unwrap_or(1)),
    ];

    for (outcome, limit) in limits {
        let has_outcome = |job: &&Arc<Job>| {
            let conditions = job.status.iter().flat_map(|s| s.conditions.iter().flatten());
            conditions.into_iter().any(|c| c.type_ == outcome && c.status == "True")
                && job.metadata.deletion_timestamp.is_none()
        };

        let mut finished: Vec<&Arc<Job>> = jobs.iter().filter(has_outcome).collect();
        finished.sort_by_key(|job| {
            let started = job.status.as_ref().and_then(|s| s.start_time.as_ref()).map(|t| t.0);
            (started, job.metadata.name.clone())
        });

        let excess = finished.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        plan = plan.push_each(finished.into_iter().take(excess), |job| {
            let options = DeleteOptions { propagation: "Background", ..DeleteOptions::default() };
            Action::delete_with(&**job, options).with_event(
                cron_job,
                "SuccessfulDelete",
                "Deleted job {}",
            )
        });
    }

    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::plan::Op;

    struct Cluster {
        cron_job: CronJob,
        jobs: Vec<Arc<Job>>,
        now: Timestamp,
    }

    fn cluster(more: Value) -> Cluster {
        let mut cron_job = json!({
            "metadata": {"name": "c", "namespace": "ns", "uid": "c", "creationTimestamp": "2026-01-01T00:00:30Z"},
            "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": {"spec": {"containers": []}}}}}
        });

        for (key, value) in more.as_object().into_iter().flatten() {
            cron_job["spec"][key] = value.clone();
        }

        let now = "2026-01-01T00:00:30Z".parse().unwrap();
        Cluster { cron_job: client::json::from_value(cron_job).unwrap(), jobs: Vec::new(), now }
    }

    impl Cluster {
        fn plan(&self) -> Plan {
            let state = CronJobState {
                cron_job: Arc::new(self.cron_job.clone()),
                jobs: self.jobs.clone(),
                default_zone: None,
            };
            CronJobController::reconcile(&state, self.now)
        }

        /// Advances the clock and reconciles. Returns the actions and the number of Jobs.
        fn advance(&mut self, seconds: i64) -> (Vec<String>, usize) {
            self.now = Timestamp::from_second(self.now.as_second() + seconds).unwrap();
            let plan = self.plan();
            let actions = plan.actions.iter().map(ToString::to_string).collect();

            for action in plan.actions {
                match action.op {
                    Op::Create { body, .. } => {
                        let mut job: Job = client::json::from_value(body.as_ref().clone()).unwrap();
                        job.metadata.uid.clone_from(&job.metadata.name);
                        self.jobs.push(Arc::new(job));
                    }
                    Op::Delete { key, .. } => {
                        self.jobs.retain(|j| j.metadata.name.as_deref() != Some(&key.name));
                    }
                    Op::Status { patch, .. } => {
                        self.cron_job.status =
                            client::json::from_value(patch["status"].clone()).unwrap();
                    }
                    _ => {}
                }
            }

            (actions, self.jobs.len())
        }

        fn finish(&mut self) {
            for job in &mut self.jobs {
                Arc::make_mut(job).status = client::json::from_value(json!({
                    "completionTime": "2026-01-01T00:01:05Z",
                    "conditions": [{"type": "Complete", "status": "True"}]
                }))
                .unwrap();
            }
        }
    }

    const NAME: &str = "c-29453761";

    #[test]
    fn creates_one_job_per_scheduled_time() {
        let mut cluster = cluster(json!({}));
        assert_eq!(cluster.advance(10), (vec![], 0));
        assert_eq!(cluster.plan().requeue_after, Some(Duration::from_millis(20_100)));

        let create = format!("create jobs.batch ns/{NAME}");
        assert_eq!(cluster.advance(20).0, [create.as_str(), "status cronjobs.batch ns/c"]);

        let annotations = cluster.jobs[0].metadata.annotations.as_ref().unwrap();
        assert_eq!(annotations[SCHEDULED_TIMESTAMP_ANNOTATION], "2026-01-01T00:01:00Z");

        // The Job is added to `status.active` once it is observed.
        assert_eq!(cluster.advance(1).0, ["status cronjobs.batch ns/c"]);
        assert_eq!(cluster.advance(1).0, Vec::<String>::new());

        // If the status is lost, the Job's name prevents a duplicate.
        cluster.cron_job.status = None;
        assert_eq!(cluster.advance(1), (vec!["status cronjobs.batch ns/c".to_owned()], 1));
        cluster.finish();
        assert_eq!(cluster.advance(1).0, ["event c SawCompletedJob", "status cronjobs.batch ns/c"]);
        assert!(cluster.cron_job.status.as_ref().unwrap().last_successful_time.is_some());
    }

    #[test]
    fn concurrency_policy_is_honoured() {
        for (policy, jobs) in [("Allow", 2), ("Forbid", 1), ("Replace", 1)] {
            let mut cluster = cluster(json!({"concurrencyPolicy": policy}));
            cluster.advance(30);
            assert_eq!(cluster.advance(60).1, jobs, "{policy}");
            let newest = cluster.jobs.last().unwrap().metadata.name.as_deref() != Some(NAME);
            assert_eq!(newest, policy != "Forbid", "{policy}");
        }
    }

    #[test]
    fn manual_job_does_not_block_schedule() {
        let mut cluster = cluster(json!({"concurrencyPolicy": "Forbid"}));
        let job = json!({"metadata": {"name": "by-hand", "namespace": "ns", "uid": "h"}});
        cluster.jobs.push(Arc::new(client::json::from_value(job).unwrap()));
        let (actions, jobs) = cluster.advance(30);
        assert_eq!((actions[0].as_str(), jobs), ("event c UnexpectedJob", 2));
    }

    #[test]
    fn run_past_starting_deadline_is_skipped() {
        let mut cluster = cluster(json!({"startingDeadlineSeconds": 10}));
        assert_eq!(cluster.advance(45).1, 0);
        assert_eq!(cluster.advance(50).1, 1);
    }

    #[test]
    fn suspended_cronjob_creates_no_jobs() {
        let mut cluster = cluster(json!({"suspend": true}));
        assert_eq!(cluster.advance(300).1, 0);
        assert_eq!(cluster.plan().requeue_after, None);
    }

    #[test]
    fn history_limit_prunes_old_jobs() {
        let mut cluster = cluster(json!({"successfulJobsHistoryLimit": 2}));
        for _ in 0..6 {
            cluster.advance(60);
            cluster.finish();
        }

        assert_eq!(cluster.advance(1).1, 2);
    }
}
