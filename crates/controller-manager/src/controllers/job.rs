//! The Job controller, including TTL-after-finished cleanup.
//!
//! Each pod carries a tracking finalizer, so that it is counted exactly once (KEP-2307). Its UID is
//! first added to `status.uncountedTerminatedPods`, then the finalizer is removed, then the UID
//! moves to the counters. Each step is derived from current state, so a lost write is repeated.
//!
//! Upstream: `pkg/controller/job`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::client::DeleteOptions;
use client::plan::controller_ref;
use client::{Action, Cache, Controller, EventType, Key, Plan, Trigger};
use collect_btree::CollectBTree as _;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::{
    self as core, EnvVar, EnvVarSource, Namespace, ObjectFieldSelector,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use serde_json::{Value, json};

use crate::creation_limits::{CreationBatch, PendingPodLimit};
use crate::pod_control::{
    ClaimedObjects, adoptable_pods, claim_objects, is_active, is_ready, is_terminal,
    metadata_from_template, phase, potential_adopters, rank_for_deletion, selects_object,
};
use crate::slim_pod::Pod;
use conditions::{FinishedCondition, JobResult, new_condition, set_condition};
use index_set::IndexSet;
use orphans::{is_tracked, track_adopted_pods, untrack};
use policy::FailureAction;

mod backoff;
mod conditions;
mod index_set;
mod indexes;
pub mod orphans;
mod policy;

/// Finalizer that keeps a pod until it is counted.
const JOB_TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";

/// The environment variable that gives the containers of an Indexed Job their index.
const COMPLETION_INDEX_ENV_VAR: &str = "JOB_COMPLETION_INDEX";

/// Maximum number of pods created or deleted per reconcile.
const BURST_PODS: usize = 500;

/// Maximum length of each list in `status.uncountedTerminatedPods`.
const UNCOUNTED_MAX: usize = 500;

/// A Job and its pods.
#[derive(Debug)]
pub struct JobState {
    job: Arc<Job>,
    /// Pods controlled by the Job, whether or not they match its selector.
    owned: Vec<Arc<Pod>>,
    /// Matching pods without a controller.
    orphans: Vec<Arc<Pod>>,
    /// The namespace is terminating: it waits for the pods and rejects new ones.
    namespace_terminating: bool,
}

/// Reconciles Jobs.
#[derive(Debug)]
pub struct JobController;

fn selector(job: &Job) -> Option<&LabelSelector> {
    job.spec.as_ref()?.selector.as_ref()
}

fn has_condition(job: &Job, condition: &str) -> bool {
    let conditions = job.status.iter().flat_map(|s| s.conditions.iter().flatten());
    conditions.into_iter().any(|c| c.type_ == condition && c.status == "True")
}

/// Returns whether the Job has a `Complete` or `Failed` condition.
#[must_use]
pub fn is_finished(job: &Job) -> bool {
    has_condition(job, "Complete") || has_condition(job, "Failed")
}

/// Returns whether `spec.managedBy` names another controller.
fn is_externally_managed(job: &Job) -> bool {
    let manager = job.spec.as_ref().and_then(|s| s.managed_by.as_deref());
    manager.is_some_and(|manager| manager != "kubernetes.io/job-controller")
}

impl Controller for JobController {
    const NAME: &'static str = "job";
    type State = JobState;
    const TRIGGERS: &'static [Trigger] = &[
        Trigger::own("Job"),
        Trigger::owner_of("Pod"),
        Trigger::keys("Namespace", |cache, changed| {
            let jobs = cache.by_index::<Job>("namespace", &changed.key.name);
            jobs.iter().map(|job| Key::from_meta(&job.metadata)).collect()
        }),
        Trigger::keys("Pod", |cache, changed| {
            potential_adopters::<Job, Pod>(cache, changed, |set, pod| {
                selects_object(selector(set), pod)
            })
        }),
    ];

    fn observe(cache: &Cache, key: &Key) -> Option<JobState> {
        let job = cache.get_by_key::<Job>(key)?;
        let owned = cache.by_index::<Pod>("owner", job.metadata.uid.as_deref().unwrap_or_default());
        let namespace = cache.get::<Namespace>("", &key.namespace);
        let namespace_terminating =
            namespace.is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some());

        Some(JobState {
            owned,
            orphans: adoptable_pods(cache, &key.namespace, selector(&job)),
            job,
            namespace_terminating,
        })
    }

    fn reconcile(state: &JobState, now: Timestamp) -> Plan {
        let job = &*state.job;
        let Some(spec) = &job.spec else { return Plan::new() };
        if is_externally_managed(job) {
            // The TTL also applies to externally managed Jobs.
            return delete_after_ttl(Plan::new(), job, spec, now);
        }

        if state.namespace_terminating
            || job.metadata.deletion_timestamp.is_some()
            || is_finished(job)
        {
            let tracked = state.owned.iter().filter(|pod| is_tracked(pod));
            let plan = Plan::new().push_each(tracked, |pod| untrack(pod));
            return delete_after_ttl(plan, job, spec, now);
        }

        let ClaimedObjects { plan, owned } =
            claim_objects(Plan::new(), job, selector(job), &state.owned, &state.orphans);
        if !plan.is_empty() {
            return track_adopted_pods(plan);
        }

        let status = job.status.clone().unwrap_or_default();
        JobSync { job, spec, status: &status, pods: &owned, now }.run(plan)
    }
}

/// Deletes a finished Job once `ttlSecondsAfterFinished` has elapsed.
fn delete_after_ttl(plan: Plan, job: &Job, spec: &JobSpec, now: Timestamp) -> Plan {
    let Some(ttl_s) = spec.ttl_seconds_after_finished else { return plan };
    if job.metadata.deletion_timestamp.is_some() {
        return plan;
    }

    let conditions = job.status.iter().flat_map(|s| s.conditions.iter().flatten());
    let terminal = conditions.filter(|c| matches!(c.type_.as_str(), "Complete" | "Failed"));
    let finished_at =
        terminal.filter(|c| c.status == "True").find_map(|c| c.last_transition_time.as_ref());
    let Some(finished_at) = finished_at else { return plan };
    let remaining = finished_at.0.as_second() + i64::from(ttl_s) - now.as_second();

    if remaining > 0 {
        return plan.requeue_after(Duration::from_secs(remaining.unsigned_abs()));
    }

    let options = DeleteOptions { propagation: "Foreground", ..DeleteOptions::default() };
    plan.push(Action::delete_with(job, options))
}

/// The inputs of one Job reconcile.
struct JobSync<'a> {
    job: &'a Job,
    spec: &'a JobSpec,
    status: &'a JobStatus,
    pods: &'a [Arc<Pod>],
    now: Timestamp,
}

/// The pod accounting for the new status.
#[derive(Debug, Default)]
struct PodCounts {
    succeeded: i32,
    failed: i32,
    /// Pods that are recorded in the status, so that their finalizers can be removed.
    to_untrack: Vec<Arc<Pod>>,
    uncounted_succeeded: Vec<String>,
    uncounted_failed: Vec<String>,
    completed: IndexSet,
    failed_indexes: IndexSet,
    /// The failure message if a pod matched a `FailJob` rule.
    fail_job_message: Option<String>,
}

impl<'a> JobSync<'a> {
    fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    fn completions(&self) -> i32 {
        self.spec.completions.unwrap_or(0)
    }

    fn replaces_only_failed_pods(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
            || self.spec.pod_failure_policy.is_some()
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    fn has_failed(&self, pod: &Pod) -> bool {
        phase(pod) == "Failed"
            || (!self.replaces_only_failed_pods()
                && pod.metadata.deletion_timestamp.is_some()
                && phase(pod) != "Succeeded")
    }

    fn active_pods(&self) -> Vec<&'a Pod> {
        self.pods.iter().map(|p| &**p).filter(|p| is_active(p)).collect()
    }

    /// Plans the status update, then finalizer removals, then pod creations and deletions.
    fn run(&self, plan: Plan) -> Plan {
        let counts = self.count_pods();
        let outcome = self.finished_condition(&counts);
        let active = self.active_pods();
        let is_terminating =
            |p: &&Arc<Pod>| p.metadata.deletion_timestamp.is_some() && !is_terminal(p);
        let terminating = self.pods.iter().filter(is_terminating).count();
        let mut pod_changes = Plan::new();
        let mut remaining_active = active.len();

        if outcome.is_some() {
            // Keep the finalizers, so that the deleted pods are counted.
            let to_delete = active.iter().take(BURST_PODS);
            pod_changes = pod_changes.push_each(to_delete, |pod| {
                Action::delete(*pod).with_event(self.job, "SuccessfulDelete", "Deleted pod: {}")
            });
            remaining_active = active.len().saturating_sub(BURST_PODS);
        } else if status_has_condition(self.status, "Suspended") || self.is_suspended() {
            if self.is_suspended() {
                pod_changes = self.delete_uncounted(pod_changes, active.clone());
                remaining_active = 0;
            }
        } else {
            pod_changes = self.manage_pods(pod_changes, &counts, &active, terminating);
        }

        // The Job has settled once no pod runs, terminates or is still to be counted.
        let has_uncounted =
            !counts.uncounted_succeeded.is_empty() || !counts.uncounted_failed.is_empty();
        let tracked = self.pods.iter().any(|pod| {
            is_tracked(pod) && !counts.to_untrack.iter().any(|r| r.metadata.uid == pod.metadata.uid)
        });
        let is_settled = remaining_active == 0
            && active.is_empty()
            && terminating == 0
            && !has_uncounted
            && !tracked;
        let backoff_patch = self.record_failures().filter(|_| outcome.is_none());
        let plan = self
            .update_status(plan, &counts, outcome, is_settled, terminating)
            .push_optional(backoff_patch);
        let plan = plan.push_each(&counts.to_untrack, |pod| untrack(pod));
        let mut plan = Plan { actions: [plan.actions, pod_changes.actions].concat(), ..plan };

        // After the deadline, only a change of the terminating pods can advance the Job.
        let until_deadline = self.time_until_deadline().filter(|wait| !wait.is_zero());
        for wait in [pod_changes.requeue_after, until_deadline].into_iter().flatten() {
            plan = plan.requeue_after(wait);
        }

        plan
    }

    /// Accounts for terminated pods.
    fn count_pods(&self) -> PodCounts {
        let old = self.status.uncounted_terminated_pods.clone().unwrap_or_default();
        let old_succeeded = old.succeeded.unwrap_or_default();
        let old_failed = old.failed.unwrap_or_default();
        let completions = self.completions();

        let mut counts = PodCounts {
            succeeded: self.status.succeeded.unwrap_or(0),
            failed: self.status.failed.unwrap_or(0),
            completed: indexes::parse(self.status.completed_indexes.as_deref(), completions),
            failed_indexes: indexes::parse(self.status.failed_indexes.as_deref(), completions),
            ..PodCounts::default()
        };

        // Move recorded pods whose finalizers are gone to the counters.
        let has_finalizer = |uid: &String| {
            self.pods.iter().any(|p| p.metadata.uid.as_ref() == Some(uid) && is_tracked(p))
        };

        for (uids, failed) in [(&old_succeeded, false), (&old_failed, true)] {
            for uid in uids {
                match (has_finalizer(uid), failed) {
                    (true, false) => counts.uncounted_succeeded.push(uid.clone()),
                    (true, true) => counts.uncounted_failed.push(uid.clone()),
                    (false, false) => counts.succeeded += 1,
                    (false, true) => counts.failed += 1,
                }
            }
        }

        let finishing = status_has_condition(self.status, "FailureTarget");
        let success_criteria_met = status_has_condition(self.status, "SuccessCriteriaMet");
        for pod in self.pods.iter().filter(|pod| is_tracked(pod)) {
            // Pods that still run after the Job has succeeded do not count as failed.
            if success_criteria_met && !is_terminal(pod) {
                counts.to_untrack.push(pod.clone());
                continue;
            }
            self.count_pod(pod, finishing || success_criteria_met, &mut counts);
        }

        if self.is_indexed() {
            counts.succeeded = i32::try_from(counts.completed.len()).unwrap_or(i32::MAX);
        }

        counts
    }

    /// Accounts for one tracked pod. If the Job is `finishing`, a terminating pod counts as failed.
    fn count_pod(&self, pod: &Arc<Pod>, finishing: bool, counts: &mut PodCounts) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let index = indexes::completion_index(pod).filter(|index| *index < self.completions());
        if phase(pod) == "Succeeded" {
            if counts.uncounted_failed.contains(&uid) {
                // The pod was already counted as failed when its deletion began.
            } else if self.is_indexed() {
                if let Some(index) = index {
                    counts.completed.insert(index);
                }
            } else if !counts.uncounted_succeeded.contains(&uid) {
                if counts.uncounted_succeeded.len() >= UNCOUNTED_MAX {
                    return;
                }
                counts.uncounted_succeeded.push(uid);
            }

            counts.to_untrack.push(pod.clone());
            return;
        }

        let is_ending = is_terminal(pod) || pod.metadata.deletion_timestamp.is_some();
        if !(self.has_failed(pod) || finishing && is_ending) {
            return;
        }

        let failure_action = policy::match_failure_policy(self.spec, pod);
        if let FailureAction::FailJob(message) = &failure_action {
            counts.fail_job_message.get_or_insert_with(|| message.clone());
        }

        if let (Some(limit), Some(index)) = (self.spec.backoff_limit_per_index, index) {
            let failures =
                indexes::failures_before(pod) + i32::from(failure_action != FailureAction::Ignore);
            if failure_action == FailureAction::FailIndex || failures > limit {
                counts.failed_indexes.insert(index);
            } else if !self.has_replacement(pod, index)
                && !counts.completed.contains(index)
                && !finishing
            {
                // Keep the pod: it holds the index's failure count until a replacement exists.
                return;
            }
        }

        if failure_action != FailureAction::Ignore && !counts.uncounted_failed.contains(&uid) {
            if counts.uncounted_failed.len() >= UNCOUNTED_MAX {
                return;
            }
            if !self.is_indexed() || index.is_some() {
                counts.uncounted_failed.push(uid);
            }
        }

        counts.to_untrack.push(pod.clone());
    }

    /// Returns whether a newer pod exists for the index.
    fn has_replacement(&self, pod: &Pod, index: i32) -> bool {
        let created = |p: &Pod| p.metadata.creation_timestamp.as_ref().map(|t| t.0);
        self.pods.iter().any(|other| {
            indexes::completion_index(other) == Some(index)
                && other.metadata.uid != pod.metadata.uid
                && (created(other), indexes::failures_before(other))
                    > (created(pod), indexes::failures_before(pod))
        })
    }

    /// Returns the Job's terminal condition, or `None` if it should keep running.
    fn finished_condition(&self, counts: &PodCounts) -> Option<FinishedCondition> {
        // An outcome is final once an interim condition records it.
        let conditions = self.status.conditions.iter().flatten();
        let decided = conditions.filter(|c| c.status == "True").find_map(|c| {
            let result = match c.type_.as_str() {
                "FailureTarget" => JobResult::Failed,
                "SuccessCriteriaMet" => JobResult::Complete,
                _ => return None,
            };

            let reason = known_reason(c.reason.as_deref().unwrap_or_default());
            Some(FinishedCondition {
                result,
                reason,
                message: c.message.clone().unwrap_or_default(),
            })
        });

        if decided.is_some() {
            return decided;
        }
        if let Some(message) = &counts.fail_job_message {
            return Some(FinishedCondition::failed("PodFailurePolicy", message));
        }

        let failed = |reason, text: &str| Some(FinishedCondition::failed(reason, text));
        let total_failed =
            counts.failed + i32::try_from(counts.uncounted_failed.len()).unwrap_or(i32::MAX);
        let limit = self.spec.backoff_limit.unwrap_or(6);

        if total_failed > limit || self.restarts_exceed(limit) {
            return failed("BackoffLimitExceeded", "Job has reached the specified backoff limit");
        }
        if self.time_until_deadline() == Some(Duration::ZERO) {
            return failed("DeadlineExceeded", "Job was active longer than specified deadline");
        }

        let completed_count = counts.completed.len();
        let failed_count = counts.failed_indexes.len();
        let completions = usize::try_from(self.completions()).unwrap_or(0);

        if self.is_indexed() && self.spec.backoff_limit_per_index.is_some() {
            let max_failed = self.spec.max_failed_indexes.and_then(|n| usize::try_from(n).ok());
            if max_failed.is_some_and(|max_failed| failed_count > max_failed) {
                let message = "Job has exceeded the specified maximal number of failed indexes";
                return failed("MaxFailedIndexesExceeded", message);
            }

            if failed_count > 0 && completed_count + failed_count >= completions {
                return failed("FailedIndexes", "Job has failed indexes");
            }
        }

        if let Some(message) = policy::match_success_policy(self.spec, &counts.completed) {
            return Some(FinishedCondition::complete("SuccessPolicy", message));
        }

        let total_succeeded =
            counts.succeeded + i32::try_from(counts.uncounted_succeeded.len()).unwrap_or(0);
        let complete = match self.spec.completions {
            _ if self.is_suspended() && self.spec.completions != Some(0) => false,
            // Wait for surplus pods to be removed, because they must not be counted.
            Some(desired) => total_succeeded >= desired && self.active_pods().is_empty(),
            None => total_succeeded > 0 && self.active_pods().is_empty(),
        };

        let message = "Reached expected number of succeeded pods";
        complete.then(|| FinishedCondition::complete("CompletionsReached", message))
    }

    /// Returns whether container restarts under `restartPolicy: OnFailure` have reached the backoff
    /// limit.
    fn restarts_exceed(&self, limit: i32) -> bool {
        let template = self.spec.template.spec.as_ref();
        if template.and_then(|s| s.restart_policy.as_deref()) != Some("OnFailure") {
            return false;
        }

        let running = self.pods.iter().filter(|p| matches!(phase(p), "Running" | "Pending"));
        let statuses = running.flat_map(|p| &p.status).flat_map(|s| {
            let inits = s.init_container_statuses.iter().flatten();
            s.container_statuses.iter().flatten().chain(inits)
        });

        let restarts: i32 = statuses.map(|c| c.restart_count).sum();
        if limit == 0 { restarts > 0 } else { restarts >= limit }
    }

    /// Returns the time until `activeDeadlineSeconds`, or `None` if it is unset or the Job is not
    /// running.
    fn time_until_deadline(&self) -> Option<Duration> {
        if self.is_suspended() {
            return None;
        }

        let start_time = self.status.start_time.as_ref()?.0.as_second();
        let remaining = start_time + self.spec.active_deadline_seconds? - self.now.as_second();
        Some(Duration::from_secs(u64::try_from(remaining).unwrap_or(0)))
    }

    /// Deletes pods without counting them.
    fn delete_uncounted(&self, plan: Plan, pods: Vec<&Pod>) -> Plan {
        let mut plan = plan;
        for pod in pods.into_iter().take(BURST_PODS) {
            if is_tracked(pod) {
                plan = plan.push(untrack(pod));
            }
            let delete = Action::delete(pod);
            plan = plan.push(delete.with_event(self.job, "SuccessfulDelete", "Deleted pod: {}"));
        }

        plan
    }

    /// Creates or deletes pods to reach the desired number of active pods.
    fn manage_pods(
        &self,
        plan: Plan,
        counts: &PodCounts,
        active: &[&Pod],
        terminating: usize,
    ) -> Plan {
        let total_succeeded =
            counts.succeeded + i32::try_from(counts.uncounted_succeeded.len()).unwrap_or(0);
        let parallelism = self.spec.parallelism.unwrap_or(1);
        let desired = match self.spec.completions {
            None if total_succeeded > 0 => i32::try_from(active.len()).unwrap_or(i32::MAX),
            None => parallelism,
            Some(completions) => {
                let failed_count = i32::try_from(counts.failed_indexes.len()).unwrap_or(0);
                (completions - total_succeeded - failed_count).min(parallelism).max(0)
            }
        };
        let desired = usize::try_from(desired).unwrap_or(0);

        // Surplus pods are those with an invalid or duplicate index, then the lowest ranked.
        let mut surplus: Vec<&Pod> = Vec::new();
        if self.is_indexed() {
            let mut seen_indexes = BTreeSet::new();
            surplus.extend(active.iter().copied().filter(|pod| {
                let index = indexes::completion_index(pod);
                index.is_none_or(|i| i >= self.completions() || !seen_indexes.insert(i))
            }));
        }

        let mut ranked: Vec<&Pod> = active.to_vec();
        ranked.retain(|p| !surplus.iter().any(|e| e.metadata.uid == p.metadata.uid));
        rank_for_deletion(&mut ranked);
        surplus.extend(ranked.iter().copied().take(ranked.len().saturating_sub(desired)));
        if !surplus.is_empty() {
            return self.delete_uncounted(plan, surplus);
        }

        let not_yet_replaceable = if self.replaces_only_failed_pods() { terminating } else { 0 };
        let missing = desired.saturating_sub(active.len() + not_yet_replaceable).min(BURST_PODS);
        if missing == 0 {
            return plan;
        }

        let limit = PendingPodLimit::new(self.pods, &self.spec.template);
        if let Some(warning) = limit.warning(self.job) {
            return plan.push(warning);
        }
        let missing = missing.min(limit.available());

        if self.is_indexed() {
            return self.create_indexed_pods(plan, counts, missing);
        }
        if let Some(wait) = self.remaining_backoff(None) {
            return plan.requeue_after(wait);
        }

        // The clones share one pod.
        plan.push_each(std::iter::repeat_n(self.create_pod(None), missing), |create| create)
    }

    /// Creates up to `missing` pods for the lowest pending indexes that are not backing off.
    fn create_indexed_pods(&self, plan: Plan, counts: &PodCounts, missing: usize) -> Plan {
        let per_index = self.spec.backoff_limit_per_index.is_some();
        if !per_index && let Some(wait) = self.remaining_backoff(None) {
            return plan.requeue_after(wait);
        }

        let active_indexes: BTreeSet<i32> = self
            .pods
            .iter()
            .filter(|p| !is_terminal(p) && !self.has_failed(p))
            .filter_map(|p| indexes::completion_index(p))
            .collect_set();

        let finished = counts.completed.union(&counts.failed_indexes);
        let pending = finished
            .missing_below(self.completions())
            .filter(|index| !active_indexes.contains(index));
        let mut batch = CreationBatch::default();
        let mut plan = plan;
        let mut created = 0;

        for index in pending {
            if created == missing || batch.is_full() {
                break;
            }

            let wait = if per_index { self.remaining_backoff(Some(index)) } else { None };
            match wait {
                Some(wait) => plan = plan.requeue_after(wait),
                None => {
                    created += 1;
                    plan = plan.push(batch.add(self.create_pod(Some(index))));
                }
            }
        }

        plan
    }

    /// Returns the action that creates a pod, with a completion index for Indexed Jobs.
    fn create_pod(&self, index: Option<i32>) -> Action {
        let template = self.spec.template.clone();
        let mut metadata = metadata_from_template(template.metadata);
        let name = self.job.metadata.name.as_deref().unwrap_or_default();
        metadata.generate_name = Some(format!("{name}-"));
        metadata.namespace.clone_from(&self.job.metadata.namespace);
        metadata.owner_references = Some(vec![controller_ref(self.job)]);

        let finalizers = metadata.finalizers.get_or_insert_default();
        finalizers.push(JOB_TRACKING_FINALIZER.to_owned());

        let mut spec = template.spec.unwrap_or_default();
        if let Some(index) = index {
            metadata.generate_name = Some(indexes::generate_name(name, index));
            let annotations = metadata.annotations.get_or_insert_default();
            annotations.insert(indexes::COMPLETION_INDEX.to_owned(), index.to_string());

            if self.spec.backoff_limit_per_index.is_some() {
                let [failures, ignored] = self.index_failure_counts(index);
                annotations
                    .insert(indexes::FAILURE_COUNT_ANNOTATION.to_owned(), failures.to_string());

                if ignored > 0 {
                    annotations.insert(
                        indexes::IGNORED_FAILURE_COUNT_ANNOTATION.to_owned(),
                        ignored.to_string(),
                    );
                }
            }

            let labels = metadata.labels.get_or_insert_default();
            labels.insert(indexes::COMPLETION_INDEX.to_owned(), index.to_string());
            spec.hostname = Some(format!("{name}-{index}"));

            let inits = spec.init_containers.iter_mut().flatten();

            for container in spec.containers.iter_mut().chain(inits) {
                let env = container.env.get_or_insert_default();
                if env.iter().all(|e| e.name != COMPLETION_INDEX_ENV_VAR) {
                    env.push(completion_index_env_var());
                }
            }
        }

        let pod = core::Pod { metadata, spec: Some(spec), status: None };
        Action::create(&pod)
            .with_event(self.job, "SuccessfulCreate", "Created pod: {}")
            .with_failure_event("FailedCreate", "Error creating: {}")
    }

    /// Returns the counted and the ignored failures of an index.
    fn index_failure_counts(&self, index: i32) -> [i32; 2] {
        let pods = self.pods.iter().filter(|p| indexes::completion_index(p) == Some(index));
        let failures = pods.filter(|p| self.has_failed(p)).map(|pod| {
            let ignored =
                i32::from(policy::match_failure_policy(self.spec, pod) == FailureAction::Ignore);
            [indexes::failures_before(pod) + 1 - ignored, indexes::ignored_before(pod) + ignored]
        });
        failures.max_by_key(|counts| counts.iter().sum::<i32>()).unwrap_or_default()
    }

    /// Adds the status update and the events for its transitions.
    fn update_status(
        &self,
        plan: Plan,
        counts: &PodCounts,
        outcome: Option<FinishedCondition>,
        is_settled: bool,
        terminating: usize,
    ) -> Plan {
        let active = self.active_pods();
        let ready = active.iter().filter(|p| is_ready(p)).count();
        let null_if_zero = |n: usize| if n == 0 { Value::Null } else { json!(n) };
        let count_or_null = |n: i32| if n == 0 { Value::Null } else { json!(n) };
        let uids_or_null =
            |uids: &[String]| if uids.is_empty() { Value::Null } else { json!(uids) };
        let update = self.update_conditions(counts, outcome.as_ref(), is_settled);

        let start_time = match &self.status.start_time {
            _ if self.is_suspended() && outcome.is_none() => None,
            Some(time) => Some(time.clone()),
            None => Some(Time(self.now)),
        };

        let indexed = self.is_indexed();
        let per_index = self.spec.backoff_limit_per_index.is_some();
        let plan = plan.status(
            self.job,
            json!({
                "active": null_if_zero(active.len()),
                "ready": ready,
                "terminating": terminating,
                "succeeded": count_or_null(counts.succeeded),
                "failed": count_or_null(counts.failed),
                "startTime": start_time,
                "completionTime": update.completion_time,
                "completedIndexes": if indexed { indexes_json(&counts.completed) } else { Value::Null },
                "failedIndexes": if per_index { json!(indexes::format_indexes(&counts.failed_indexes)) } else { Value::Null },
                "uncountedTerminatedPods": {
                    "succeeded": uids_or_null(&counts.uncounted_succeeded),
                    "failed": uids_or_null(&counts.uncounted_failed),
                },
                "conditions": update.conditions,
            }),
        );

        plan.push_each(update.events, |event| event)
    }

    /// Computes the new conditions. `is_settled` means that the pod counts can no longer change.
    fn update_conditions(
        &self,
        counts: &PodCounts,
        outcome: Option<&FinishedCondition>,
        is_settled: bool,
    ) -> ConditionUpdate {
        let mut conditions = self.status.conditions.clone().unwrap_or_default();
        let mut set = |condition_type: &str, status: &str, reason: &str, message: &str| {
            set_condition(
                &mut conditions,
                new_condition(condition_type, status, reason, message, self.now),
            )
        };
        let mut events = Vec::new();
        let mut completion_time = None;

        if self.is_suspended() && outcome.is_none() {
            if set("Suspended", "True", "JobSuspended", "Job suspended") {
                events.push(Action::event(
                    self.job,
                    EventType::Normal,
                    "Suspended",
                    "Job suspended",
                ));
            }
        } else if status_has_condition(self.status, "Suspended")
            && set("Suspended", "False", "JobResumed", "Job resumed")
        {
            events.push(Action::event(self.job, EventType::Normal, "Resumed", "Job resumed"));
        }

        if let Some(FinishedCondition { result, reason, message }) = outcome {
            let just_decided = set(result.interim_condition(), "True", reason, message);

            // Add the terminal condition only once the counts can no longer change.
            if is_settled && !just_decided {
                set(result.terminal_condition(), "True", reason, message);
                if *result == JobResult::Complete {
                    if self.spec.completions.is_some_and(|desired| counts.succeeded > desired) {
                        let text = "Too many succeeded pods running after completion count reached";
                        events.push(Action::event(
                            self.job,
                            EventType::Warning,
                            "TooManySucceededPods",
                            text,
                        ));
                    }

                    completion_time = Some(Time(self.now));
                    events.push(Action::event(
                        self.job,
                        EventType::Normal,
                        "Completed",
                        "Job completed",
                    ));
                } else {
                    events.push(Action::event(self.job, EventType::Warning, reason, message));
                }
            }
        }

        ConditionUpdate { conditions, events, completion_time }
    }
}

/// A Job's new conditions, with the events for their transitions.
struct ConditionUpdate {
    conditions: Vec<JobCondition>,
    events: Vec<Action>,
    /// Set if the Job completes in this reconcile.
    completion_time: Option<Time>,
}

/// Returns the variable that exposes the completion index label through the downward API.
fn completion_index_env_var() -> EnvVar {
    let field_ref = ObjectFieldSelector {
        api_version: Some("v1".to_owned()),
        field_path: format!("metadata.labels['{}']", indexes::COMPLETION_INDEX),
    };

    EnvVar {
        name: COMPLETION_INDEX_ENV_VAR.to_owned(),
        value: None,
        value_from: Some(EnvVarSource { field_ref: Some(field_ref), ..EnvVarSource::default() }),
    }
}

fn indexes_json(indexes: &IndexSet) -> Value {
    if indexes.is_empty() { Value::Null } else { json!(indexes::format_indexes(indexes)) }
}

fn status_has_condition(status: &JobStatus, condition: &str) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|c| c.type_ == condition && c.status == "True")
}

/// Maps a condition reason from the status to its static string. Unknown reasons become empty.
fn known_reason(reason: &str) -> &'static str {
    const REASONS: [&str; 8] = [
        "PodFailurePolicy",
        "BackoffLimitExceeded",
        "DeadlineExceeded",
        "MaxFailedIndexesExceeded",
        "FailedIndexes",
        "SuccessPolicy",
        "CompletionsReached",
        "JobSuspended",
    ];

    REASONS.into_iter().find(|candidate| *candidate == reason).unwrap_or_default()
}

#[cfg(test)]
mod tests;
