//! Tests the Job controller against simulated pods.

use super::*;
use client::plan::Op;
use proptest::prelude::*;

struct Cluster {
    job: Job,
    pods: Vec<Arc<Pod>>,
    /// The current time in Unix seconds.
    now: i64,
    /// The number of pods created so far, used to name the next one.
    created: usize,
    /// The reasons of recorded events, and `deleted` when the Job is deleted.
    events: Vec<String>,
}

/// Returns a cluster with one Job, whose spec fields are replaced by `spec_overrides`.
fn cluster(spec_overrides: Value) -> Cluster {
    let mut job = json!({
        "metadata": {"name": "j", "namespace": "ns", "uid": "j"},
        "spec": {
            "parallelism": 1, "completions": 1, "backoffLimit": 6,
            "selector": {"matchLabels": {"job": "j"}},
            "template": {
                "metadata": {"labels": {"job": "j"}},
                "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}
            }
        }
    });

    for (key, value) in spec_overrides.as_object().into_iter().flatten() {
        job["spec"][key] = value.clone();
    }

    let job = client::json::from_value(job).unwrap();
    Cluster { job, pods: Vec::new(), now: 1000, created: 0, events: Vec::new() }
}

impl Cluster {
    fn plan(&self) -> Plan {
        let state = JobState {
            job: Arc::new(self.job.clone()),
            owned: self.pods.clone(),
            orphans: Vec::new(),
            namespace_terminating: false,
        };
        JobController::reconcile(&state, Timestamp::from_second(self.now).unwrap())
    }

    /// Reconciles and applies at most `limit` actions. Returns the number of planned actions.
    fn step(&mut self, limit: usize) -> usize {
        let plan = self.plan();
        let count = plan.actions.len();
        plan.actions.into_iter().take(limit).for_each(|action| self.apply(action.op));
        count
    }

    /// Reconciles until the plan is empty.
    fn converge(&mut self) {
        for _ in 0..20 {
            if self.step(usize::MAX) == 0 {
                return;
            }
        }

        panic!("did not converge: {:?}", self.plan());
    }

    fn apply(&mut self, op: Op) {
        let has_name = |pod: &Arc<Pod>, key: &Key| pod.metadata.name.as_deref() == Some(&key.name);
        match op {
            Op::Create { body, .. } => {
                let mut pod: Pod = client::json::from_value(body.as_ref().clone()).unwrap();
                self.created += 1;
                pod.metadata.name = Some(format!("p{}", self.created));
                pod.metadata.uid.clone_from(&pod.metadata.name);

                let timestamp = Timestamp::from_second(self.now).unwrap();
                pod.metadata.creation_timestamp =
                    Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(timestamp));
                pod.status = client::json::from_value(json!({"phase": "Running"})).unwrap();
                self.pods.push(Arc::new(pod));
            }
            Op::Patch { patch: client::Patch::Merge(change), .. } => {
                let annotations = change["metadata"]["annotations"].clone();
                self.job.metadata.annotations = client::json::from_value(annotations).ok();
            }
            // The only other patch removes a pod's tracking finalizer.
            Op::Patch { key, .. } => {
                for pod in self.pods.iter_mut().filter(|p| has_name(p, &key)) {
                    Arc::make_mut(pod).metadata.finalizers = None;
                }
                self.remove_deleted_pods();
            }
            Op::Delete { kind, key, .. } if kind.resource == "pods" => {
                let timestamp = Timestamp::from_second(self.now).unwrap();
                for pod in self.pods.iter_mut().filter(|p| has_name(p, &key)) {
                    Arc::make_mut(pod).metadata.deletion_timestamp =
                        Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(timestamp));
                }

                self.remove_deleted_pods();
            }
            Op::Status { patch, .. } => {
                let mut status = json!(self.job.status);
                for (key, value) in patch["status"].as_object().unwrap() {
                    status[key] = value.clone();
                }
                self.job.status = client::json::from_value(status).unwrap();
            }
            Op::Event { reason, .. } => self.events.push(reason),
            Op::Delete { .. } => self.events.push("deleted".into()),
        }
    }

    /// Removes deleted pods that have no finalizers.
    fn remove_deleted_pods(&mut self) {
        self.pods.retain(|p| p.metadata.deletion_timestamp.is_none() || is_tracked(p));
    }

    fn running_pods(&self) -> Vec<String> {
        let running = self.pods.iter().filter(|p| phase(p) == "Running" && is_active(p));
        running.map(|p| p.metadata.name.clone().unwrap()).collect()
    }

    fn exit_pod(&mut self, name: &str, code: i32) {
        let phase = if code == 0 { "Succeeded" } else { "Failed" };
        let timestamp = Timestamp::from_second(self.now).unwrap().to_string();
        for pod in self.pods.iter_mut().filter(|p| p.metadata.name.as_deref() == Some(name)) {
            Arc::make_mut(pod).status = client::json::from_value(json!({
                "phase": phase,
                "containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                    "state": {"terminated": {"exitCode": code, "finishedAt": timestamp}}}]
            }))
            .unwrap();
        }
    }

    fn exit_all_pods(&mut self, code: i32) {
        self.running_pods().into_iter().for_each(|name| self.exit_pod(&name, code));
    }

    fn status(&self) -> JobStatus {
        self.job.status.clone().unwrap()
    }

    /// Returns the Job's (active, succeeded, failed) counts.
    fn counts(&self) -> (i32, i32, i32) {
        let status = self.status();
        let n = |count: Option<i32>| count.unwrap_or(0);
        (n(status.active), n(status.succeeded), n(status.failed))
    }

    /// Returns the reason of a true condition.
    fn condition_reason(&self, condition_type: &str) -> Option<String> {
        let conditions = self.status().conditions.unwrap_or_default();
        conditions.into_iter().find(|c| c.type_ == condition_type && c.status == "True")?.reason
    }
}

#[test]
fn runs_up_to_parallelism_until_completions() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": 3}));
    cluster.converge();
    assert_eq!(cluster.counts(), (2, 0, 0));
    cluster.exit_all_pods(0);
    cluster.converge();
    assert_eq!(cluster.counts(), (1, 2, 0));
    cluster.exit_all_pods(0);
    cluster.converge();
    assert_eq!(cluster.counts(), (0, 3, 0));
    assert_eq!(cluster.condition_reason("Complete").as_deref(), Some("CompletionsReached"));
    assert_eq!(cluster.events, ["Completed"]);
    assert!(cluster.status().completion_time.is_some());
}

#[test]
fn failures_back_off_until_backoff_limit() {
    let mut cluster = cluster(json!({"backoffLimit": 1}));
    cluster.converge();
    cluster.exit_all_pods(1);
    cluster.converge();

    assert_eq!(
        (cluster.counts(), cluster.plan().requeue_after),
        ((0, 0, 1), Some(Duration::from_secs(10)))
    );

    cluster.now += 10;
    cluster.converge();
    assert_eq!(cluster.counts(), (1, 0, 1));
    cluster.exit_all_pods(1);
    cluster.converge();
    assert_eq!(cluster.counts(), (0, 0, 2));
    assert_eq!(cluster.condition_reason("Failed").as_deref(), Some("BackoffLimitExceeded"));
}

#[test]
fn backoff_survives_pod_deletion_and_resets_on_success() {
    let mut cluster = cluster(json!({"completions": 2}));
    // Columns: exit code, expected backoff in seconds.
    for (code, wait_s) in [(1, 10), (1, 20), (1, 40), (0, 0), (1, 10)] {
        cluster.converge();
        cluster.exit_all_pods(code);
        cluster.converge();
        cluster.pods.retain(|pod| !is_terminal(pod));
        assert_eq!(cluster.plan().requeue_after.unwrap_or_default().as_secs(), wait_s);
        cluster.now += 100;
    }
}

#[test]
fn each_index_succeeds_once() {
    let mut cluster =
        cluster(json!({"parallelism": 2, "completions": 3, "completionMode": "Indexed"}));
    cluster.converge();

    let pod = &cluster.pods[1];
    let spec = pod.spec.as_ref().unwrap();
    assert_eq!(spec.hostname.as_deref(), Some("j-1"));
    assert_eq!(spec.containers[0].env.as_ref().unwrap()[0].name, "JOB_COMPLETION_INDEX");
    cluster.exit_pod("p2", 0);
    cluster.converge();
    assert_eq!(cluster.status().completed_indexes.as_deref(), Some("1"));
    cluster.exit_all_pods(0);
    cluster.converge();
    assert_eq!(cluster.status().completed_indexes.as_deref(), Some("0-2"));
    assert_eq!(cluster.condition_reason("Complete").as_deref(), Some("CompletionsReached"));
    assert_eq!(cluster.created, 3);
}

#[test]
fn failed_index_does_not_block_others() {
    let mut cluster =
        cluster(json!({"parallelism": 2, "completions": 2, "completionMode": "Indexed",
        "backoffLimitPerIndex": 1, "backoffLimit": 100}));
    cluster.converge();
    cluster.exit_pod("p1", 1);
    cluster.exit_pod("p2", 0);
    cluster.converge();
    cluster.now += 10;
    cluster.converge();
    assert_eq!(indexes::failures_before(cluster.pods.last().unwrap()), 1);
    cluster.exit_all_pods(1);
    cluster.converge();
    assert_eq!(cluster.status().failed_indexes.as_deref(), Some("0"));
    assert_eq!(cluster.condition_reason("Failed").as_deref(), Some("FailedIndexes"));
    assert_eq!(cluster.counts(), (0, 1, 2));
}

#[test]
fn a_suspended_job_has_no_pods_and_counts_none() {
    let mut cluster = cluster(json!({}));
    cluster.converge();
    cluster.job.spec.as_mut().unwrap().suspend = Some(true);
    cluster.converge();
    assert_eq!((cluster.counts(), cluster.pods.len()), ((0, 0, 0), 0));
    assert_eq!(cluster.condition_reason("Suspended").as_deref(), Some("JobSuspended"));
    assert!(cluster.status().start_time.is_none());
    cluster.job.spec.as_mut().unwrap().suspend = Some(false);
    cluster.converge();
    assert_eq!(cluster.counts(), (1, 0, 0));
    assert_eq!(cluster.events, ["Suspended", "Resumed"]);
}

#[test]
fn pod_failure_policy_ignores_or_fails_job() {
    let rule = |action: &str, code: i32| json!({"action": action, "onExitCodes": {"operator": "In", "values": [code]}});
    let policy = json!({"podFailurePolicy": {"rules": [rule("Ignore", 3), rule("FailJob", 42)]}});
    let mut cluster = cluster(policy);
    cluster.converge();
    cluster.exit_all_pods(3);
    cluster.converge();

    // An ignored failure is not counted, but still causes backoff.
    assert_eq!(cluster.plan().requeue_after, Some(Duration::from_secs(10)));
    cluster.now += 10;
    cluster.converge();
    assert_eq!(cluster.counts(), (1, 0, 0));
    cluster.exit_all_pods(42);
    cluster.converge();
    assert_eq!(cluster.condition_reason("Failed").as_deref(), Some("PodFailurePolicy"));

    let conditions = cluster.status().conditions.unwrap();
    let message = conditions[0].message.as_deref();
    assert_eq!(
        message,
        Some("Container c for pod ns/p2 failed with exit code 42 matching FailJob rule at index 1")
    );
}

#[test]
fn success_policy_terminates_remaining_pods() {
    let mut cluster =
        cluster(json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "0"}]}}));
    cluster.converge();
    cluster.exit_pod("p1", 0);
    cluster.converge();
    assert_eq!(cluster.condition_reason("Complete").as_deref(), Some("SuccessPolicy"));
    assert_eq!(cluster.running_pods().len(), 0);
}

#[test]
fn active_deadline_fails_job_and_ttl_deletes_it() {
    let mut cluster = cluster(json!({"activeDeadlineSeconds": 5, "ttlSecondsAfterFinished": 60}));
    cluster.converge();
    cluster.now += 5;
    assert_eq!(cluster.plan().requeue_after, None, "a delay of zero would be a busy loop");
    cluster.converge();
    assert_eq!(cluster.condition_reason("Failed").as_deref(), Some("DeadlineExceeded"));
    assert_eq!(cluster.counts(), (0, 0, 1));
    assert_eq!(cluster.plan().requeue_after, Some(Duration::from_secs(60)));
    cluster.now += 60;
    assert_eq!(cluster.step(usize::MAX), 1);
    assert_eq!(cluster.events, ["DeadlineExceeded", "deleted"]);
}

#[test]
fn ignored_failures_carry_over_per_index() {
    let mut cluster = cluster(json!({"completionMode": "Indexed", "backoffLimitPerIndex": 1,
        "podFailurePolicy": {"rules": [
            {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [3]}}]}}));
    cluster.converge();

    for wait in [10, 20, 40] {
        cluster.exit_all_pods(3);
        cluster.converge();
        assert_eq!(cluster.plan().requeue_after, Some(Duration::from_secs(wait)));
        cluster.now += i64::try_from(wait).unwrap();
        cluster.converge();
    }

    let last = cluster.pods.last().unwrap();
    assert_eq!((indexes::failures_before(last), indexes::ignored_before(last)), (0, 3));
    assert_eq!(cluster.counts(), (1, 0, 0));
}

#[test]
fn index_whose_pod_was_rejected_is_retried() {
    let mut cluster = cluster(json!({"completionMode": "Indexed", "backoffLimitPerIndex": 3}));
    cluster.converge();

    let pod = Arc::make_mut(&mut cluster.pods[0]);
    let created = Timestamp::from_second(cluster.now).unwrap();
    pod.metadata.creation_timestamp = client::json::from_value(json!(created)).unwrap();
    pod.status = client::json::from_value(json!({"phase": "Failed"})).unwrap();
    cluster.converge();
    assert_eq!(cluster.created, 1);

    cluster.now += 10;
    cluster.converge();
    assert_eq!(cluster.created, 2);
}

#[test]
fn pods_beyond_the_completions_are_removed_and_not_counted() {
    let mut cluster = cluster(json!({"parallelism": 3, "completions": 3}));
    cluster.converge();
    cluster.exit_pod("p1", 0);
    cluster.job.spec.as_mut().unwrap().completions = Some(1);
    cluster.converge();
    assert_eq!((cluster.counts(), cluster.pods.len()), ((0, 1, 0), 1));
    assert_eq!(cluster.events, ["Completed"]);
}

#[test]
fn excess_successes_emit_warning() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": 2}));
    cluster.converge();
    cluster.exit_all_pods(0);
    cluster.job.spec.as_mut().unwrap().completions = Some(1);
    cluster.converge();
    assert_eq!(cluster.events, ["TooManySucceededPods", "Completed"]);
}

#[test]
fn externally_managed_job_only_gets_ttl_cleanup() {
    let mut cluster =
        cluster(json!({"managedBy": "example.com/queue", "ttlSecondsAfterFinished": 5}));
    assert!(cluster.plan().is_empty());
    cluster.job.status = client::json::from_value(json!({"conditions": [{"type": "Complete",
        "status": "True", "lastTransitionTime": "1970-01-01T00:16:40Z"}]}))
    .unwrap();
    assert_eq!(cluster.plan().requeue_after, Some(Duration::from_secs(5)));
    cluster.now += 5;
    cluster.step(usize::MAX);
    assert_eq!(cluster.events, ["deleted"]);
}

proptest! {
    /// Each pod is counted exactly once, even if plans are only partly applied.
    #[test]
    fn every_pod_is_counted_once(
        steps in prop::collection::vec((0..6_usize, 0..4_u8), 1..80),
        indexed in any::<bool>(),
    ) {
        let mode = if indexed { "Indexed" } else { "NonIndexed" };
        let mut cluster = cluster(json!({"parallelism": 3, "completions": 5, "completionMode": mode, "backoffLimit": 1000}));
        let mut successes = 0;
        let mut failures = 0;
        for (limit, outcome) in steps {
            cluster.step(limit);
            if let Some(name) = cluster.running_pods().first().cloned() {
                match outcome {
                    0 => {
                        cluster.exit_pod(&name, 0);
                        successes += 1;
                    }
                    1 => {
                        cluster.exit_pod(&name, 1);
                        failures += 1;
                    }
                    _ => {}
                }
            }
            // Advance past the longest backoff.
            cluster.now += 700;
        }
        for _ in 0..40 {
            cluster.step(usize::MAX);
            cluster.now += 700;
        }
        let (_, succeeded, failed) = cluster.counts();
        prop_assert_eq!((succeeded, failed), (successes, failures));
        prop_assert!(succeeded <= 5);
        prop_assert_eq!(cluster.condition_reason("Complete").is_some(), succeeded == 5);
    }
}

fn count_creates(plan: &Plan) -> usize {
    plan.actions.iter().filter(|action| matches!(action.op, Op::Create { .. })).count()
}

#[test]
fn success_policy_may_name_billions_of_indexes() {
    let rule = json!({"succeededIndexes": format!("0-{}", i32::MAX - 1)});
    let cluster = cluster(json!({
        "completionMode": "Indexed", "completions": i32::MAX, "successPolicy": {"rules": [rule]},
    }));

    assert_eq!(count_creates(&cluster.plan()), 1);
}

#[test]
fn indexed_job_with_a_large_template_creates_pods_in_small_batches() {
    let mut cluster = cluster(
        json!({"completionMode": "Indexed", "completions": 100_000, "parallelism": 100_000}),
    );
    let template = cluster.job.spec.as_mut().unwrap().template.spec.as_mut().unwrap();
    template.containers[0].args = Some(vec!["x".repeat(500_000)]);

    assert!((1..10).contains(&count_creates(&cluster.plan())));
}
