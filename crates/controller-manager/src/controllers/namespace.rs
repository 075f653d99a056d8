//! Namespaces that are being deleted: their pods go first, then the rest of their content, then their finalizer, and with it
//! they. Conditions say what is left and why.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::client::Scope;
use client::{Cache, Client, Key, Kind, Patch};
use daemon::{Backoff, Clock, Context};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use wire::apiserver::ResourceKind;

const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_MOST: Duration = Duration::from_secs(5);
/// The finalizer that is ours to take off.
const FINALIZER: &str = "kubernetes";
/// Each condition, with reason and message while all is well.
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

/// Empties namespaces until `leading` ends.
pub async fn run(client: Client, cache: Cache, ctx: Context, leading: CancellationToken) {
    let (changed, mut changes) = tokio::sync::watch::channel(());
    cache.on_change::<Namespace>(move |_| changed.send_replace(()));
    let mut working = BTreeSet::new();
    let (done, mut ended) = tokio::sync::mpsc::channel::<Key>(64);
    loop {
        for namespace in cache.list::<Namespace>() {
            let key = Key::of(&namespace.metadata);
            if !waits(&namespace) || !working.insert(key.clone()) {
                continue;
            }
            let (client, leading, done) = (client.clone(), leading.clone(), done.clone());
            let clock = ctx.clock.clone();
            ctx.tasks.job(async move {
                tokio::select! {
                    () = leading.cancelled() => {}
                    () = empty(&client, &clock, &key.name) => {}
                }
                // Nobody listens any more once leadership is lost.
                let _ = done.send(key).await;
            });
        }
        tokio::select! {
            () = leading.cancelled() => return,
            key = ended.recv() => { key.map(|key| working.remove(&key)); }
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Whether a namespace waits for us to empty it.
fn waits(namespace: &Namespace) -> bool {
    let mut finalizers = namespace.spec.iter().flat_map(|spec| spec.finalizers.iter().flatten());
    namespace.metadata.deletion_timestamp.is_some() && finalizers.any(|f| f == FINALIZER)
}

/// Deletes all there is in a namespace, again and again until nothing is left.
async fn empty(client: &Client, clock: &Clock, name: &str) {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MOST);
    loop {
        match look(client, clock, name).await {
            Ok(true) => return,
            Ok(false) => tracing::debug!(name, "namespace is not empty yet"),
            Err(error) if error.is_not_found() => return,
            Err(error) => tracing::info!(name, %error, "could not empty, trying again"),
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}

/// Deletes what can be deleted now and says what is left; whether that was all.
async fn look(client: &Client, clock: &Clock, name: &str) -> Result<bool, client::Error> {
    // The cache may still show an earlier one of this name.
    let mut namespace: Namespace = client.get("", name).await?;
    if !waits(&namespace) {
        return Ok(true);
    }
    let mut left = Left::default();
    left.sweep(client, name).await;
    let present = namespace.status.as_ref().and_then(|s| s.conditions.clone()).unwrap_or_default();
    let conditions = left.conditions(&present, clock.now());
    if conditions != present {
        let uid = &namespace.metadata.uid;
        let change = json!({"metadata": {"uid": uid}, "status": {"conditions": conditions}});
        namespace = client.patch("", name, "status", Patch::Merge(change)).await?;
    }
    if !left.is_nothing() {
        return Ok(false);
    }
    let finalizers = namespace.spec.get_or_insert_default().finalizers.get_or_insert_default();
    finalizers.retain(|f| f != FINALIZER);
    client.update(&namespace, "finalize").await?;
    Ok(true)
}

/// What is left of a namespace's content.
#[derive(Debug, Default)]
struct Left {
    /// Why the kinds could not be read.
    unknown: Option<String>,
    failures: Vec<String>,
    /// Objects by kind.
    objects: BTreeMap<String, usize>,
    /// Objects by what holds them.
    held: BTreeMap<String, usize>,
}

impl Left {
    fn is_nothing(&self) -> bool {
        self.unknown.is_none() && self.failures.is_empty() && self.objects.is_empty()
    }

    /// Deletes every object of every kind. Pods may still need the rest, so that it waits for them.
    async fn sweep(&mut self, client: &Client, name: &str) {
        let rows = match client.resources().await {
            Ok(rows) => rows,
            Err(error) => return self.unknown = Some(error.to_string()),
        };
        let has = |row: &ResourceKind, verb: &str| row.verbs.iter().any(|v| v == verb);
        let kinds = rows.into_iter().filter(|r| r.namespaced && has(r, "list") && has(r, "delete"));
        let kinds = kinds.filter_map(|row| row.resource).map(|r| Kind {
            group: r.group,
            version: r.version,
            resource: r.resource,
        });
        let (pods, others): (Vec<Kind>, Vec<Kind>) =
            kinds.partition(|kind| kind.group.is_empty() && kind.resource == "pods");
        for kinds in [pods, others] {
            for kind in kinds {
                if let Err(error) = self.delete(client, name, &kind).await {
                    self.failures.push(error.to_string());
                }
            }
            if !self.is_nothing() {
                return;
            }
        }
    }

    async fn delete(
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
        client.delete_all_raw(kind, &scope).await?;
        for object in client.list_raw(kind, &scope).await?.0 {
            *self.objects.entry(format!("{}.{}", kind.resource, kind.group)).or_default() += 1;
            let object: serde_json::Value =
                serde_json::from_slice(&object.json).unwrap_or_default();
            for holder in object["metadata"]["finalizers"].as_array().into_iter().flatten() {
                let holder = holder.as_str().unwrap_or_default().to_owned();
                *self.held.entry(holder).or_default() += 1;
            }
        }
        Ok(())
    }

    /// What is wrong by each condition: reason and message.
    fn wrong(&self, kind: &str) -> Option<(&'static str, String)> {
        let list = |what: &BTreeMap<String, usize>, how: fn(&String, &usize) -> String| {
            what.iter().map(|(name, count)| how(name, count)).collect::<Vec<_>>().join(", ")
        };
        match kind {
            "NamespaceDeletionDiscoveryFailure" => {
                self.unknown.clone().map(|why| ("DiscoveryFailed", why))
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
                let all =
                    list(&self.objects, |kind, n| format!("{kind} has {n} resource instances"));
                Some(("SomeResourcesRemain", format!("Some resources are remaining: {all}")))
            }
            "NamespaceFinalizersRemaining" if !self.held.is_empty() => {
                let all =
                    list(&self.held, |holder, n| format!("{holder} in {n} resource instances"));
                let message =
                    format!("Some content in the namespace has finalizers remaining: {all}");
                Some(("SomeFinalizersRemain", message))
            }
            _ => None,
        }
    }

    /// The conditions to come; those of others stay.
    fn conditions(
        &self,
        present: &[NamespaceCondition],
        now: Timestamp,
    ) -> Vec<NamespaceCondition> {
        // The API keeps whole seconds.
        let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
        let mut all = present.to_vec();
        for [kind, well, all_well] in CONDITIONS {
            let wrong = self.wrong(kind);
            let status = if wrong.is_some() { "True" } else { "False" };
            let (reason, message) = wrong.unwrap_or((well, all_well.to_owned()));
            let known = all.iter().position(|c| c.type_ == kind);
            let since = known.map(|at| &all[at]).filter(|c| c.status == status);
            let next = NamespaceCondition {
                type_: kind.to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message),
                last_transition_time: since
                    .map_or(Some(Time(now)), |c| c.last_transition_time.clone()),
            };
            match known {
                Some(at) => all[at] = next,
                None => all.push(next),
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn conditions_say_what_is_left_and_since_when() {
        let left = Left {
            objects: BTreeMap::from([("pods.".to_owned(), 2), ("jobs.batch".to_owned(), 1)]),
            held: BTreeMap::from([("example.com/x".to_owned(), 2)]),
            ..Left::default()
        };
        let first = left.conditions(&[], at(10));
        let said = |all: &[NamespaceCondition], kind: &str| {
            let one = all.iter().find(|c| c.type_ == kind).unwrap().clone();
            let since = one.last_transition_time.unwrap().0.as_second();
            format!("{} {since} {} {}", one.status, one.reason.unwrap(), one.message.unwrap())
        };
        assert_eq!(
            said(&first, "NamespaceContentRemaining"),
            "True 10 SomeResourcesRemain Some resources are remaining: \
             jobs.batch has 1 resource instances, pods. has 2 resource instances"
        );
        assert_eq!(
            said(&first, "NamespaceFinalizersRemaining"),
            "True 10 SomeFinalizersRemain Some content in the namespace has finalizers remaining: \
             example.com/x in 2 resource instances"
        );
        let well =
            "ContentDeleted All content successfully deleted, may be waiting on finalization";
        assert_eq!(said(&first, "NamespaceDeletionContentFailure"), format!("False 10 {well}"));
        assert_eq!(left.conditions(&first, at(20)), first, "nothing new");
        let done = Left::default().conditions(&first, at(30));
        let gone = "ContentRemoved All content successfully removed";
        assert_eq!(said(&done, "NamespaceContentRemaining"), format!("False 30 {gone}"));
        assert_eq!(said(&done, "NamespaceDeletionContentFailure"), format!("False 10 {well}"));
    }

    proptest::proptest! {
        #[test]
        fn conditions_settle_and_name_whatever_holds_a_namespace(looks: Vec<[bool; 3]>) {
            let mut all: Vec<NamespaceCondition> = Vec::new();
            for look in looks {
                let [unknown, failure, object] = look.map(|is| is.then(String::new));
                let objects = object.into_iter().zip([1]).collect();
                let left = Left { unknown, failures: Vec::from_iter(failure), objects, ..Left::default() };
                all = left.conditions(&all, at(1));
                assert_eq!(left.conditions(&all, at(2)), all);
                assert_eq!(left.is_nothing(), all.iter().all(|c| c.status == "False"));
            }
        }
    }
}
