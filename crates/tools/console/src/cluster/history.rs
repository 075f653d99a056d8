//! Follows a part of the journal of changes, which has no watch.

use std::sync::Arc;
use std::time::Duration;

use change_history::DiffLine::{Added, Context, Removed};
use change_history::{Diff, DiffLine, History, HistoryError, diff_of, object_of};
use client::Key;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use wire::apiserver as pb;

use super::feed::Publisher;
use super::{ClusterSession, describe_error};
use crate::object::{containers, parse};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a request is at least this many times its duration, which bounds the load.
const IDLE_FACTOR: u32 = 5;

/// A larger diff is left out of the timeline. The dialog that undoes it still shows it.
const MAX_DIFF_BYTES: usize = 16 << 10;

/// The latest result of a request for changes. `None` until the first one returns.
pub(crate) type JournalResult = Option<Result<Journal, HistoryError>>;

#[derive(Debug)]
pub(crate) struct Journal {
    /// Newest first.
    pub(crate) entries: Vec<Entry>,
    pub(crate) gaps: Vec<pb::Gap>,
}

/// A change without its versions, which include the values of Secrets.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) change: pb::Change,
    pub(crate) time: Timestamp,
    /// The plural name with the group, such as `deployments.apps`.
    pub(crate) resource: String,
    pub(crate) key: Key,
    /// `None` if it is too large.
    pub(crate) diff: Option<Diff>,
    /// The containers that a pod had.
    pub(crate) containers: Vec<String>,
}

impl Entry {
    fn new(change: pb::Change) -> Self {
        let pb::ObjectKey { group, resource, namespace, name } = object_of(&change);
        let diff = diff_of(&change);
        let length = |(Added(text) | Removed(text) | Context(text)): &DiffLine| text.len();
        let bytes: usize = diff.hunks.iter().flatten().map(length).sum();

        let pod = (resource == "pods").then(|| parse::<Pod>(&change.before).ok()).flatten();
        let specs = pod.iter().flat_map(|pod| &pod.spec);
        let names = specs.flat_map(containers).map(|container| container.name.clone());

        Self {
            time: Timestamp::from_millisecond(change.time_millis).unwrap_or_default(),
            resource: format!("{resource}.{group}").trim_end_matches('.').to_owned(),
            key: Key { namespace, name },
            diff: (bytes <= MAX_DIFF_BYTES).then_some(diff),
            containers: names.collect(),
            change: pb::Change { before: Default::default(), after: Default::default(), ..change },
        }
    }
}

/// Returns the entries of a successful request.
pub(crate) fn entries(result: &JournalResult) -> &[Entry] {
    result.iter().flatten().next().map_or(&[], |journal| &journal.entries)
}

/// Describes a failure to the user.
pub(crate) fn describe(error: &HistoryError) -> String {
    match error {
        HistoryError::Api(error) => describe_error(error),
        error => format!("{error}."),
    }
}

/// Publishes the changes until the task is aborted. A request for one ID is not repeated.
pub(super) async fn run(
    cluster: Arc<ClusterSession>,
    request: pb::ListChangesRequest,
    publisher: Publisher<JournalResult>,
) {
    let history = History::new(cluster.connection.channel.clone());

    loop {
        let started_at = cluster.clock.monotonic();
        let last = publisher.borrow().clone();
        match read_if_changed(&history, &request, &last).await.transpose() {
            Some(Err(HistoryError::Api(error))) if error.is_unavailable() && last.is_some() => {}
            Some(result) => drop(publisher.send_replace(Arc::new(Some(result)))),
            None => {}
        }

        if request.id != 0 && !entries(&publisher.borrow()).is_empty() {
            return;
        }
        let pause = (cluster.clock.monotonic() - started_at) * IDLE_FACTOR;
        tokio::time::sleep(pause.max(POLL_INTERVAL)).await;
    }
}

/// Lists the changes without their versions first, because those are large and rarely new.
async fn read_if_changed(
    history: &History,
    request: &pb::ListChangesRequest,
    last: &JournalResult,
) -> Result<Option<Journal>, HistoryError> {
    if let Some(Ok(last)) = last {
        let listed =
            history.list(pb::ListChangesRequest { versions: false, ..request.clone() }).await?;
        let known_ids = last.entries.iter().map(|entry| entry.change.id);
        if listed.gaps == last.gaps && listed.changes.iter().map(|change| change.id).eq(known_ids) {
            return Ok(None);
        }
    }

    let listed = history.list(request.clone()).await?;
    let entries = listed.changes.into_iter().map(Entry::new).collect();
    Ok(Some(Journal { entries, gaps: listed.gaps }))
}
