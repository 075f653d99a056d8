//! Mirrors the objects of one resource. Upstream: `Reflector` in `k8s.io/client-go/tools/cache`.
//!
//! Unlike `client::Cache`, it handles kinds found at run time, keeps table cells, and reports
//! errors such as a missing permission to its readers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::client::Scope;
use client::{Client, Error, Key, Kind};
use daemon::{Backoff, Clock};
use tokio::time::{MissedTickBehavior, interval, sleep};
use wire::apiserver as pb;
use wire::apiserver::watch_event::Type;

use super::feed::Publisher;
use crate::health::{self, Health};
use crate::object::Object;

/// Events that arrive within this interval are published together.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// How often progressing objects are judged again, since they degrade with time alone.
const REASSESS_INTERVAL: Duration = Duration::from_secs(10);

/// How often objects are read if they cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(3);

/// The objects that a reflector mirrors.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Query {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    /// Selects one object.
    pub(super) name: Option<String>,
    pub(super) field_selector: String,
    /// Whether objects have all their fields, or only `summary_fields`.
    pub(super) is_complete: bool,
    pub(super) is_watchable: bool,
}

impl Query {
    /// Selects all fields.
    pub(crate) fn complete(self) -> Self {
        Self { is_complete: true, ..self }
    }

    /// Selects only the objects in which a field has this value.
    pub(crate) fn matching(self, field: &str, value: &str) -> Self {
        Self { field_selector: field_selector(field, value), ..self }
    }

    /// Returns the key for a gRPC request about the selected object.
    pub(crate) fn key(&self) -> pb::Key {
        let Kind { group, version, resource } = self.kind.clone();
        pb::Key {
            resource: Some(pb::Resource { group, version, resource }),
            namespace: self.namespace.clone(),
            name: self.name.clone().unwrap_or_default(),
        }
    }

    pub(super) fn scope(&self) -> Scope {
        let by_name = self.name.as_ref().map(|name| field_selector("metadata.name", name));

        Scope {
            namespace: self.namespace.clone(),
            fields: by_name.unwrap_or_else(|| self.field_selector.clone()),
            projection: if self.is_complete { Vec::new() } else { summary_fields(&self.kind) },
            cells: true,
            ..Scope::default()
        }
    }
}

fn field_selector(field: &str, value: &str) -> String {
    format!("{field}={}", value.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\="))
}

/// Returns the fields that lists, the overview and the map need.
fn summary_fields(kind: &Kind) -> Vec<String> {
    let every_kind = [
        "metadata.creationTimestamp",
        "metadata.deletionTimestamp",
        "metadata.labels",
        "metadata.ownerReferences",
        "status.phase",
        "status.conditions.type",
        "status.conditions.status",
        "status.conditions.reason",
    ];

    let this_kind: &[&str] = match (kind.group.as_str(), kind.resource.as_str()) {
        ("", "pods") => &[
            "spec.nodeName",
            "spec.resources",
            "spec.containers.resources",
            "spec.initContainers.resources",
            "spec.initContainers.restartPolicy",
            "spec.volumes.persistentVolumeClaim",
            "status.reason",
            "status.containerStatuses.name",
            "status.containerStatuses.state",
            "status.containerStatuses.containerID",
            "status.containerStatuses.restartCount",
            "status.initContainerStatuses",
        ],
        ("", "nodes") => &["spec.unschedulable", "status.allocatable"],
        ("", "services") => &["spec.selector", "spec.type", "spec.externalName"],
        ("", "componentstatuses") => &["conditions"],
        ("" | "events.k8s.io", "events") => &[
            "involvedObject",
            "type",
            "reason",
            "message",
            "count",
            "series",
            "lastTimestamp",
            "eventTime",
        ],
        ("apps", "replicasets") => &[
            "metadata.annotations",
            "spec.replicas",
            "spec.template.metadata.labels",
            "spec.template.spec.containers.image",
            "status",
        ],
        ("apps", "controllerrevisions") => {
            &["revision", "data.spec.template.spec.containers.image"]
        }
        ("apps" | "batch", _) | ("", "replicationcontrollers") => {
            &["spec.replicas", "spec.suspend", "spec.template.metadata.labels", "status"]
        }
        ("networking.k8s.io", "ingresses") => &["spec.rules", "spec.defaultBackend"],
        ("gateway.networking.k8s.io", _) => {
            &["spec.hostnames", "spec.parentRefs", "spec.rules.backendRefs", "status"]
        }
        _ => &[],
    };

    every_kind.iter().chain(this_kind).map(ToString::to_string).collect()
}

/// The state of a reflector at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    /// Ordered by namespace and name. During an outage, these are the last known objects.
    pub(crate) objects: Vec<Arc<Object>>,
    /// Whether `objects` is a complete list. Until then, it grows as the first list arrives.
    pub(crate) is_synced: bool,
    pub(crate) error: Option<Error>,
}

impl Snapshot {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Object> + Clone {
        self.objects.iter().map(Arc::as_ref)
    }

    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<&Object> {
        let found = self.objects.binary_search_by(|object| {
            (object.namespace.as_str(), object.name.as_str()).cmp(&(namespace, name))
        });
        Some(&self.objects[found.ok()?])
    }

    pub(crate) fn filter(&self, is_kept: impl Fn(&Object) -> bool) -> Self {
        let objects = self.objects.iter().filter(|object| is_kept(object)).cloned().collect();
        Self { objects, is_synced: self.is_synced, error: self.error.clone() }
    }
}

/// Returns whether an error is the API server's decision about this request, and not an outage.
pub(crate) fn is_rejection(error: &Error) -> bool {
    matches!(error.code(), 400 | 403..=405)
}

/// Publishes snapshots until the task is aborted.
pub(super) async fn run(
    client: Client,
    clock: Clock,
    query: Query,
    publisher: Publisher<Snapshot>,
) {
    let reflector = Reflector { client, clock, query, publisher };
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);

    loop {
        // A user who may not watch the objects may still be allowed to read them.
        let watched = if reflector.query.is_watchable {
            Some(reflector.watch(&mut backoff).await)
        } else {
            None
        };
        let result = match watched {
            Some(Ok(())) => Ok(backoff.delay()),
            Some(Err(error)) if error.is_expired() => Ok(backoff.delay()),
            Some(Err(error)) if !error.is_forbidden() => Err(error),
            _ => reflector.read_once().await.map(|()| POLL_INTERVAL),
        };

        let delay = result.unwrap_or_else(|error| {
            let delay = if is_rejection(&error) { POLL_INTERVAL } else { backoff.delay() };
            reflector.publish_error(error);
            delay
        });
        sleep(delay).await;
    }
}

struct Reflector {
    client: Client,
    clock: Clock,
    query: Query,
    publisher: Publisher<Snapshot>,
}

impl Reflector {
    /// Runs one watch. It starts with a full list, which is also correct after a restore.
    async fn watch(&self, backoff: &mut Backoff) -> Result<(), Error> {
        let mut events = self.client.watch_raw(&self.query.kind, &self.query.scope(), 0).await?;
        let mut objects = BTreeMap::new();
        let mut is_synced = false;
        let mut has_changes = false;

        let mut reassess_timer = interval(REASSESS_INTERVAL);
        let mut publish_timer = interval(PUBLISH_INTERVAL);
        publish_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                event = events.message() => {
                    let Some(event) = event? else { return Ok(()) };
                    if event.initial_done {
                        is_synced = true;
                        has_changes = true;
                        backoff.reset();
                    }
                    has_changes |= self.apply(event, &mut objects)?;
                }
                _ = reassess_timer.tick() => has_changes |= self.reassess(&mut objects),
                _ = publish_timer.tick(), if has_changes => {
                    // A page can show its first rows early, but a part never replaces a whole.
                    if is_synced || !self.publisher.borrow().is_synced {
                        self.publish(objects.values().cloned().collect(), is_synced);
                    }
                    has_changes = false;
                }
            }
        }
    }

    /// Applies an event, and returns whether it changed an object.
    fn apply(
        &self,
        event: pb::WatchEvent,
        objects: &mut BTreeMap<Key, Arc<Object>>,
    ) -> Result<bool, Error> {
        let event_type = event.r#type();
        let object = event.object.unwrap_or_default();
        let key = Key::new(&object.namespace, &object.name);

        match event_type {
            Type::Bookmark => return Ok(false),
            Type::Deleted => objects.remove(&key),
            Type::Added | Type::Modified => objects.insert(key, self.decode(object)?),
        };
        Ok(true)
    }

    /// Judges progressing objects again, and returns whether a status changed.
    fn reassess(&self, objects: &mut BTreeMap<Key, Arc<Object>>) -> bool {
        let mut has_changes = false;
        for object in objects.values_mut().filter(|object| object.health() == Health::Progressing) {
            let status = health::assess(&object.value, self.clock.now());
            if status != object.status {
                Arc::make_mut(object).status = status;
                has_changes = true;
            }
        }

        has_changes
    }

    async fn read_once(&self) -> Result<(), Error> {
        let scope = self.query.scope();
        let mut objects = match &self.query.name {
            Some(name) => vec![self.client.get_projected(&self.query.kind, name, &scope).await?],
            None => self.client.list_raw(&self.query.kind, &scope).await?.0,
        };

        objects.sort_by_cached_key(|object| Key::new(&object.namespace, &object.name));
        let objects = objects.into_iter().map(|object| self.decode(object));
        self.publish(objects.collect::<Result<_, _>>()?, true);
        Ok(())
    }

    fn decode(&self, object: pb::Object) -> Result<Arc<Object>, Error> {
        Object::decode(object, self.clock.now()).map(Arc::new)
    }

    fn publish(&self, objects: Vec<Arc<Object>>, is_synced: bool) {
        self.publisher.send_replace(Arc::new(Snapshot { objects, is_synced, error: None }));
    }

    fn publish_error(&self, error: Error) {
        let last = self.publisher.borrow().clone();
        if last.error.as_ref().is_some_and(|last| last.code() == error.code()) {
            return;
        }

        let is_synced = last.is_synced && !is_rejection(&error);
        let objects = if is_synced { last.objects.clone() } else { Vec::new() };
        self.publisher.send_replace(Arc::new(Snapshot { objects, is_synced, error: Some(error) }));
    }
}
