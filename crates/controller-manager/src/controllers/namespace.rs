//! The namespace controller: deletes the pods of a terminating namespace, then its other content,
//! then removes its finalizer. Conditions report what remains.
//!
//! Upstream: `pkg/controller/namespace`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::client::Scope;
use client::{Cache, Client, Key, Kind, Patch, Subresource};
use daemon::{Backoff, Clock, Context};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use wire::apiserver::ResourceKind;

use crate::partial_object::decode_metadata;

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// The `spec.finalizers` entry that this controller owns.
const FINALIZER: &str = "kubernetes";

/// Each condition type with its reason and message when there is no problem.
const CONDITIONS: [[&str; 3]; 5] = [
    [
        "NamespaceDeletionDiscoveryFailure",
        "ResourcesDiscovered",
        "All resources successfully discovered",
    ],
    [
        "NamespaceDeletionGroupVersionParsingFailure",
        "ParsedGroupVersions",
        "All legacy kube types successfully parsed",
    ],
    [
        "NamespaceDeletionContentFailure",
        "ContentDeleted",
        "All content successfully deleted, may be waiting on finalization",
    ],
    ["NamespaceContentRemaining", "ContentRemoved", "All content successfully removed"],
    ["NamespaceFinalizersRemaining", "ContentRemoved", "All content successfully removed"],
];

/// Runs the namespace controller until `leading` is cancelled.
pub async fn run(client: Client, cache: Cache, ctx: Context, leading: CancellationToken) {
    let (changed, mut changes) = tokio::sync::watch::channel(());
    cache.on_change::<Namespace>(move |_| changed.send_replace(()));

    let mut in_progress = BTreeSet::new();
    let (done, mut finished) = tokio::sync::mpsc::channel::<Key>(64);
    loop {
        for namespace in cache.list::<Namespace>() {
            let key = Key::from_meta(&namespace.metadata);
            if !needs_finalizing(&namespace) || !in_progress.insert(key.clone()) {
                continue;
            }

            let client = client.clone();
            let leading = leading.clone();
            let done = done.clone();
            let clock = ctx.clock.clone();

            ctx.tasks.spawn(async move {
                tokio::select! {
                    () = leading.cancelled() => {}
                    () = delete_until_empty(&client, &clock, &key.name) => {}
                }

                // The receiver is gone once leadership is lost.
                let _ = done.send(key).await;
            });
        }

        tokio::select! {
            () = leading.cancelled() => return,
            key = finished.recv() => { key.map(|key| in_progress.remove(&key)); }
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns whether the namespace is terminating and still has this controller's finalizer.
fn needs_finalizing(namespace: &Namespace) -> bool {
    let mut finalizers = namespace.spec.iter().flat_map(|spec| spec.finalizers.iter().flatten());
    namespace.metadata.deletion_timestamp.is_some() && finalizers.any(|f| f == FINALIZER)
}

/// Deletes a namespace's content, retrying with backoff until none remains.
async fn delete_until_empty(client: &Client, clock: &Clock, name: &str) {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        match sync_namespace(client, clock, name).await {
            Ok(true) => return,
            Ok(false) => tracing::debug!(name, "namespace is not empty yet"),
            Err(error) if error.is_not_found() => return,
            Err(error) => {
                tracing::info!(name, %error, "failed to delete namespace content, will retry")
            }
        }

        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Runs one deletion pass and updates the conditions. Returns `true` when the namespace is
/// finalized.
async fn sync_namespace(client: &Client, clock: &Clock, name: &str) -> Result<bool, client::Error> {
    // Read from the API server, because the cache may hold an earlier namespace of the same name.
    let mut namespace: Namespace = client.get("", name).await?;
    if !needs_finalizing(&namespace) {
        return Ok(true);
    }

    let mut remaining = RemainingContent::default();
    remaining.delete_all_content(client, name).await;

    let existing = namespace.status.as_ref().and_then(|s| s.conditions.clone()).unwrap_or_default();
    let conditions = remaining.conditions(&existing, clock.now());
    if conditions != existing {
        let uid = &namespace.metadata.uid;
        let patch = json!({"metadata": {"uid": uid}, "status": {"conditions": conditions}});
        namespace = client.patch_status("", name, Patch::Merge(patch)).await?;
    }

    if !remaining.is_empty() {
        return Ok(false);
    }

    let finalizers = namespace.spec.get_or_insert_default().finalizers.get_or_insert_default();
    finalizers.retain(|f| f != FINALIZER);
    client.update_subresource(&namespace, Subresource::Finalize).await?;
    Ok(true)
}

/// The content that remains after a deletion pass.
#[derive(Debug, Default)]
struct RemainingContent {
    /// Set if API discovery failed.
    discovery_error: Option<String>,
    failures: Vec<String>,
    /// Number of remaining objects per resource.
    objects: BTreeMap<String, usize>,
    /// Number of remaining objects per finalizer.
    by_finalizer: BTreeMap<String, usize>,
}

impl RemainingContent {
    fn is_empty(&self) -> bool {
        self.discovery_error.is_none() && self.failures.is_empty() && self.objects.is_empty()
    }

    /// Deletes all namespaced objects. Other resources wait until the pods are gone, because pods
    /// may depend on them.
    async fn delete_all_content(&mut self, client: &Client, name: &str) {
        let resources = match client.resources().await {
            Ok(resources) => resources,
            Err(error) => return self.discovery_error = Some(error.to_string()),
        };

        let supports =
            |resource: &ResourceKind, verb: &str| resource.verbs.iter().any(|v| v == verb);
        let kinds = resources
            .into_iter()
            .filter(|r| r.namespaced && supports(r, "list") && supports(r, "delete"));
        let kinds = kinds.filter_map(|resource| resource.resource).map(|r| Kind {
            group: r.group,
            version: r.version,
            resource: r.resource,
        });

        let (pods, others): (Vec<Kind>, Vec<Kind>) =
            kinds.partition(|kind| kind.group.is_empty() && kind.resource == "pods");
        for kinds in [pods, others] {
            for kind in kinds {
                if let Err(error) = self.delete_collection(client, name, &kind).await {
                    self.failures.push(error.to_string());
                }
            }

            if !self.is_empty() {
                return;
            }
        }
    }

    async fn delete_collection(
        &mut self,
        client: &Client,
        name: &str,
        kind: &Kind,
    ) -> Result<(), client::Error> {
        let scope = Scope {
            namespace: name.to_owned(),
            projection: vec!["metadata.finalizers".into()],
            ..Scope::default()
        };

        if client.list_raw(kind, &scope).await?.0.is_empty() {
            return Ok(());
        }

        client.delete_collection_raw(kind, &scope).await?;
        for object in client.list_raw(kind, &scope).await?.0 {
            *self.objects.entry(format!("{}.{}", kind.resource, kind.group)).or_default() += 1;
            let metadata = decode_metadata(&object.json).unwrap_or_default();
            for finalizer in metadata.finalizers.into_iter().flatten() {
                *self.by_finalizer.entry(finalizer).or_default() += 1;
            }
        }

        Ok(())
    }

    /// Returns the reason and message if the condition type reports a problem.
    fn problem_for(&self, kind: &str) -> Option<(&'static str, String)> {
        let list = |counts: &BTreeMap<String, usize>, describe: fn(&String, &usize) -> String| {
            counts.iter().map(|(name, count)| describe(name, count)).collect::<Vec<_>>().join(", ")
        };

        match kind {
            "NamespaceDeletionDiscoveryFailure" => {
                self.discovery_error.clone().map(|error| ("DiscoveryFailed", error))
            }
            "NamespaceDeletionContentFailure" if !self.failures.is_empty() => {
                let mut failures = self.failures.clone();
                failures.sort();

                let message = format!(
                    "Failed to delete all resource types, {} remaining: {}",
                    failures.len(),
                    failures.join(", ")
                );
                Some(("ContentDeletionFailed", message))
            }
            "NamespaceContentRemaining" if !self.objects.is_empty() => {
                let details =
                    list(&self.objects, |kind, n| format!("{kind} has {n} resource instances"));
                Some(("SomeResourcesRemain", format!("Some resources are remaining: {details}")))
            }
            "NamespaceFinalizersRemaining" if !self.by_finalizer.is_empty() => {
                let details = list(&self.by_finalizer, |finalizer, n| {
                    format!("{finalizer} in {n} resource instances")
                });
                let message =
                    format!("Some content in the namespace has finalizers remaining: {details}");

                Some(("SomeFinalizersRemain", message))
            }
            _ => None,
        }
    }

    /// Returns the new conditions, preserving those of other types.
    fn conditions(
        &self,
        existing: &[NamespaceCondition],
        now: Timestamp,
    ) -> Vec<NamespaceCondition> {
        // API timestamps have second precision.
        let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
        let mut updated = existing.to_vec();
        for [kind, ok_reason, ok_message] in CONDITIONS {
            let problem = self.problem_for(kind);
            let status = if problem.is_some() { "True" } else { "False" };
            let (reason, message) = problem.unwrap_or((ok_reason, ok_message.to_owned()));
            let position = updated.iter().position(|c| c.type_ == kind);
            let unchanged = position.map(|at| &updated[at]).filter(|c| c.status == status);

            let condition = NamespaceCondition {
                type_: kind.to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message),
                last_transition_time: unchanged
                    .map_or(Some(Time(now)), |c| c.last_transition_time.clone()),
            };

            match position {
                Some(at) => updated[at] = condition,
                None => updated.push(condition),
            }
        }

        updated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn conditions_report_remaining_content() {
        let remaining = RemainingContent {
            objects: BTreeMap::from([("pods.".to_owned(), 2), ("jobs.batch".to_owned(), 1)]),
            by_finalizer: BTreeMap::from([("example.com/x".to_owned(), 2)]),
            ..RemainingContent::default()
        };

        let first = remaining.conditions(&[], at(10));
        let summary = |all: &[NamespaceCondition], kind: &str| {
            let one = all.iter().find(|c| c.type_ == kind).unwrap().clone();
            let unchanged = one.last_transition_time.unwrap().0.as_second();
            format!("{} {unchanged} {} {}", one.status, one.reason.unwrap(), one.message.unwrap())
        };

        assert_eq!(
            summary(&first, "NamespaceContentRemaining"),
            "True 10 SomeResourcesRemain Some resources are remaining: \
             jobs.batch has 1 resource instances, pods. has 2 resource instances"
        );

        assert_eq!(
            summary(&first, "NamespaceFinalizersRemaining"),
            "True 10 SomeFinalizersRemain Some content in the namespace has finalizers remaining: \
             example.com/x in 2 resource instances"
        );

        let ok_reason =
            "ContentDeleted All content successfully deleted, may be waiting on finalization";
        assert_eq!(
            summary(&first, "NamespaceDeletionContentFailure"),
            format!("False 10 {ok_reason}")
        );

        assert_eq!(
            remaining.conditions(&first, at(20)),
            first,
            "unchanged content should keep the conditions"
        );

        let done = RemainingContent::default().conditions(&first, at(30));
        let gone = "ContentRemoved All content successfully removed";
        assert_eq!(summary(&done, "NamespaceContentRemaining"), format!("False 30 {gone}"));

        assert_eq!(
            summary(&done, "NamespaceDeletionContentFailure"),
            format!("False 10 {ok_reason}")
        );
    }

    proptest::proptest! {
        #[test]
        fn conditions_converge_and_report_every_blocker(looks: Vec<[bool; 3]>) {
            let mut all: Vec<NamespaceCondition> = Vec::new();
            for sync_namespace in looks {
                let [discovery_error, failure, object] = sync_namespace.map(|is| is.then(String::new));
                let objects = object.into_iter().zip([1]).collect();
                let remaining = RemainingContent { discovery_error, failures: Vec::from_iter(failure), objects, ..RemainingContent::default() };
                all = remaining.conditions(&all, at(1));
                assert_eq!(remaining.conditions(&all, at(2)), all);
                assert_eq!(remaining.is_empty(), all.iter().all(|c| c.status == "False"));
            }
        }
    }
}
