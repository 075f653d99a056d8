//! Finds a deleted pod in the history, by its own name or by that of its Job.

use apimachinery::meta;
use apimachinery::time::human_duration;
use apimachinery::value::Value;
use change_history::History;
use daemon::Clock;
use wire::apiserver::{Change, ListChangesRequest, ObjectKey};

use crate::context::{Session, items};

/// How many deletions in the namespace are searched for the pods of a Job.
const MAX_SEARCHED_PODS: u32 = 10_000;
/// How many of a Job's pods are compared to find its last attempt.
const MAX_JOB_PODS: usize = 20;

/// The last version of a deleted pod.
pub(super) struct DeletedPod {
    pub(super) pod: Value,
    deleted_millis: i64,
    /// The names of the other deleted pods of its Job.
    siblings: Vec<String>,
}

impl DeletedPod {
    /// Says on standard error that the logs are those of a deleted pod.
    pub(super) fn announce(&self) {
        let seconds = (Clock::system().now().as_millisecond() - self.deleted_millis) / 1000;
        let age = human_duration(seconds.max(0));
        eprintln!("Using pod/{}, which was deleted {age} ago", meta::name(&self.pod));
        if !self.siblings.is_empty() {
            eprintln!("Other deleted pods of its Job: {}", self.siblings.join(", "));
        }
    }

    fn job_uid(&self) -> Option<&str> {
        let owners = items(&self.pod, &["metadata", "ownerReferences"]);
        owners.iter().find(|owner| owner["kind"].text() == "Job")?["uid"].as_str()
    }
}

/// Lists the deletions of the pods called `name`, or of all if it is empty, newest first.
pub(crate) async fn deletions(
    session: &Session,
    name: &str,
    request: ListChangesRequest,
) -> anyhow::Result<Vec<Change>> {
    let object = ObjectKey {
        resource: "pods".to_owned(),
        namespace: session.namespace.clone(),
        name: name.to_owned(),
        ..ObjectKey::default()
    };
    let request =
        ListChangesRequest { object: Some(object), deletions: true, automatic: true, ..request };

    let mut changes = History::new(session.channel()).list(request).await?.changes;
    changes.retain(|change| !change.former_namespace);
    Ok(changes)
}

/// Returns the last deleted pod with this name.
pub(super) async fn find_pod(session: &Session, name: &str) -> anyhow::Result<Option<DeletedPod>> {
    let request = ListChangesRequest { limit: 1, versions: true, ..ListChangesRequest::default() };
    let Some(change) = deletions(session, name, request).await?.pop() else { return Ok(None) };
    anyhow::ensure!(change.unreadable.is_empty(), "cannot read pod/{name}: {}", change.unreadable);

    let pod = apimachinery::codec::json::parse(&change.before)?;
    Ok(Some(DeletedPod { pod, deleted_millis: change.time_millis, siblings: Vec::new() }))
}

/// Returns the deleted pod that a Job started last. Without `job_uid`, the Job is the last one that
/// had this name.
pub(super) async fn find_job_pod(
    session: &Session,
    job: &str,
    job_uid: Option<&str>,
) -> anyhow::Result<Option<DeletedPod>> {
    let request = ListChangesRequest { limit: MAX_SEARCHED_PODS, ..ListChangesRequest::default() };
    let mut changes = deletions(session, "", request).await?;
    changes.retain(|change| change.controller.strip_prefix("Job/") == Some(job));

    let mut pods = Vec::new();
    for key in changes.iter().take(MAX_JOB_PODS).filter_map(|change| change.object.as_ref()) {
        pods.extend(find_pod(session, &key.name).await?);
    }

    let job_uid = job_uid.or(pods.first().and_then(DeletedPod::job_uid)).map(str::to_owned);
    pods.retain(|pod| {
        pod.job_uid() == job_uid.as_deref() && !pod.pod["spec"]["nodeName"].text().is_empty()
    });
    pods.sort_by_key(|pod| meta::creation_timestamp(&pod.pod).map(str::to_owned));

    let last = pods.pop();
    let siblings = pods.iter().map(|sibling| meta::name(&sibling.pod).to_owned()).collect();
    Ok(last.map(|last| DeletedPod { siblings, ..last }))
}
