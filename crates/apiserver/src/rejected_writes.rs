//! Reports the writes that the cluster's own daemons keep having rejected, which otherwise only their
//! logs would show. Kubernetes has no counterpart.
//!
//! Such a write gets an Event, from which the diagnosis makes a Problem. The Event's name follows from
//! the write, so the API server that accepts the write at last deletes it, whichever has created it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use apimachinery::error::{ApiError, FieldReason};
use apimachinery::{Subresource, meta, time};
use auth::identity::MASTERS;
use bytes::Bytes;
use daemon::{Clock, Context};
use diagnosis::{CLUSTER_EVENT_NAMESPACE, MAX_RETRY_SECONDS, REJECTED_WRITE_REASON};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::sync::mpsc;

use crate::controllers::own_objects::internal_write_options;
use crate::history::{field_manager, is_automatic};
use crate::registry::Registry;
use crate::request::{Action, Body, DeleteOptions, Format, MANAGER, PatchType, Request};
use crate::storage::Storage;

const EVENT_NAME_PREFIX: &str = "rejected-write.";

/// A write is reported once it was rejected this often, and for this long.
const MIN_REJECTIONS: u32 = 3;
const MIN_DURATION: Duration = Duration::from_secs(20);

/// How often its Event is then updated at most.
const UPDATE_INTERVAL: Duration = Duration::from_secs(15);

/// The host agent's field managers whose rejected writes show in a status of their own.
const SELF_REPORTING_MANAGERS: [&str; 4] =
    ["ironclad-manifests", "ironclad-helm", "ironclad-compose", "ironclad-access"];

const MAX_TRACKED_WRITES: usize = 4096;
const MAX_QUEUED_EVENTS: usize = 256;

/// The API's limit for the message of an Event, and for its `reportingInstance`.
const MAX_MESSAGE_BYTES: usize = 1024;
const MAX_INSTANCE_BYTES: usize = 128;

/// The rejections of one write since its last success. Durations are on the monotonic clock.
#[derive(Debug)]
struct Streak {
    count: u32,
    first: Duration,
    last: Duration,
    next_report: Duration,
}

impl Streak {
    fn new(now: Duration) -> Self {
        Self { count: 0, first: now, last: now, next_report: now + MIN_DURATION }
    }

    fn is_abandoned(&self, now: Duration) -> bool {
        now.saturating_sub(self.last).as_secs() > MAX_RETRY_SECONDS.into()
    }

    /// Counts a rejection, and returns whether it is time to report.
    fn add(&mut self, now: Duration) -> bool {
        if self.is_abandoned(now) {
            *self = Self::new(now);
        }
        self.count = self.count.saturating_add(1);
        self.last = now;

        let is_due = self.count >= MIN_REJECTIONS && now >= self.next_report;
        if is_due {
            self.next_report = now + UPDATE_INTERVAL;
        }
        is_due
    }
}

/// The object on which a write is reported: its own or, for a new object, its controller.
struct Subject {
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
    /// Empty for an object that does not exist.
    uid: String,
}

/// Follows the results of the writes that arrive over gRPC, which all daemons use.
#[derive(Debug)]
pub(crate) struct RejectedWrites {
    storage: Arc<Storage>,
    clock: Clock,
    /// By the name of the Event.
    streaks: Mutex<HashMap<String, Streak>>,
    event_writes: mpsc::Sender<Request>,
}

impl RejectedWrites {
    /// Starts the task that writes the Events.
    pub(crate) fn start(registry: Arc<Registry>, ctx: &Context) -> Self {
        let storage = registry.storage.clone();
        let (event_writes, mut queue) = mpsc::channel::<Request>(MAX_QUEUED_EVENTS);

        ctx.tasks.spawn(ctx.shutdown.clone().run_until_cancelled_owned(async move {
            while let Some(request) = queue.recv().await {
                if let Err(error) = registry.run(&request).await {
                    tracing::debug!(%error, "failed to write the event of a rejected write");
                }
            }
        }));
        Self { storage, clock: ctx.clock.clone(), streaks: Mutex::default(), event_writes }
    }

    /// Notes the result of any request.
    pub(crate) fn observe(&self, request: &Request, error: Option<&ApiError>) {
        if !is_write_of_daemon(request) {
            return;
        }

        match error {
            None => self.note_success(request),
            Some(error) if is_rejection(error) => self.note_rejection(request, error),
            Some(_) => {}
        }
    }

    fn note_success(&self, request: &Request) {
        // Nearly all writes end here.
        let namespace = event_namespace(request);
        let has_events = !events_in(&self.storage, namespace).is_empty();
        if !has_events && self.streaks.lock().is_empty() {
            return;
        }

        let name = event_name(request, &self.subject(request));
        self.streaks.lock().remove(&name);

        let events = self.storage.resource_cache(&events_resource(&self.storage));
        if events.get(&format!("{namespace}/{name}")).is_some() {
            self.write_event(namespace, &name, Action::Delete(DeleteOptions::default()));
        }
    }

    fn note_rejection(&self, request: &Request, error: &ApiError) {
        let subject = self.subject(request);
        let may_create = match request.action {
            Action::Create { .. } | Action::Patch { kind: PatchType::Apply, .. } => {
                request.subresource.is_none()
            }
            _ => false,
        };
        // A node is denied what it asks about a pod that is gone.
        if subject.uid.is_empty() && !may_create {
            return;
        }

        let name = event_name(request, &subject);
        let Some((count, first_time)) = self.count_rejection(&name) else { return };

        let namespace = event_namespace(request);
        let Subject { api_version, kind, namespace: own_namespace, name: own_name, uid } = subject;
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": name},
            "involvedObject": {
                "apiVersion": api_version, "kind": kind, "namespace": own_namespace,
                "name": own_name, "uid": uid,
            },
            "type": "Warning", "reason": REJECTED_WRITE_REASON, "action": describe_write(request),
            "message": cut(&describe_error(error), MAX_MESSAGE_BYTES),
            "reportingComponent": MANAGER,
            "reportingInstance": cut(&request.user.name, MAX_INSTANCE_BYTES),
            "eventTime": time::format_micro(first_time),
            "firstTimestamp": time::format(first_time),
            "lastTimestamp": time::format(self.clock.now()),
            "count": count,
        });

        let body = Body { bytes: event.to_string().into(), format: Format::Yaml };
        let options = internal_write_options();
        let apply = Action::Patch { kind: PatchType::Apply, body, force: true, options };
        self.write_event(namespace, &name, apply);
    }

    /// Returns the number of rejections and the time of the first, if it is time to report them.
    fn count_rejection(&self, name: &str) -> Option<(u32, Timestamp)> {
        let now = self.clock.monotonic();
        let mut streaks = self.streaks.lock();
        if !streaks.contains_key(name) {
            streaks.retain(|_, streak| !streak.is_abandoned(now));
            if streaks.len() >= MAX_TRACKED_WRITES {
                return None;
            }
        }

        let streak = streaks.entry(name.to_owned()).or_insert_with(|| Streak::new(now));
        if !streak.add(now) {
            return None;
        }
        let lasted = SignedDuration::try_from(now.saturating_sub(streak.first)).ok()?;
        Some((streak.count, self.clock.now().checked_sub(lasted).ok()?))
    }

    /// The next rejection repeats a write that is lost, and an Event that is not deleted goes stale.
    fn write_event(&self, namespace: &str, name: &str, action: Action) {
        let events = events_resource(&self.storage);
        let _full =
            self.event_writes.try_send(Request::internal(events, None, namespace, name, action));
    }

    fn subject(&self, request: &Request) -> Subject {
        let Resource { group, version, kind, namespaced, .. } = &*request.resource;
        let mut subject = Subject {
            api_version: format!("{group}/{version}").trim_start_matches('/').to_owned(),
            kind: kind.to_string(),
            namespace: if *namespaced { request.namespace.clone() } else { String::new() },
            name: request.name.clone(),
            uid: String::new(),
        };

        if let (Action::Create { body, .. }, None) = (&request.action, request.subresource) {
            let object = apimachinery::codec::json::parse(&body.bytes).unwrap_or_default();
            let Some(owner) = meta::controller(&object) else {
                return Subject { name: meta::name(&object).to_owned(), ..subject };
            };

            let [api_version, kind, name, uid] =
                ["apiVersion", "kind", "name", "uid"].map(|field| owner[field].text().to_owned());
            return Subject { api_version, kind, name, uid, ..subject };
        }

        if let Some(entry) = self.storage.resource_cache(&request.resource).get(&request.key()) {
            subject.uid = meta::uid(&entry.parsed()).to_owned();
        }
        subject
    }
}

/// Returns the Events of the rejected writes that are reported in a namespace.
pub(crate) fn events_in(storage: &Storage, namespace: &str) -> Vec<Bytes> {
    let events = storage.resource_cache(&events_resource(storage));
    let entries = events.list(&format!("{namespace}/{EVENT_NAME_PREFIX}"), "");
    entries.iter().map(|(_, entry)| entry.json()).collect()
}

fn events_resource(storage: &Storage) -> Arc<Resource> {
    storage.resource("", "v1", "events")
}

fn is_write_of_daemon(request: &Request) -> bool {
    let is_dry_run = match &request.action {
        Action::Create { options, .. }
        | Action::Update { options, .. }
        | Action::Patch { options, .. } => options.dry_run,
        Action::Delete(options) => options.dry_run,
        _ => return false,
    };

    // The host agent has an administrator's credentials, and people write no status.
    let is_host_agent = request.user.in_group(MASTERS) && {
        let manager = field_manager(request);
        request.subresource == Some(Subresource::Status)
            || (manager.starts_with("ironclad") && !SELF_REPORTING_MANAGERS.contains(&manager))
    };
    let is_lasting = request.resource.stored && request.resource.plural != "events" && !is_dry_run;
    is_lasting && (is_host_agent || is_automatic(request))
}

/// The other errors say that the daemon's view is outdated, or that it has to wait.
fn is_rejection(error: &ApiError) -> bool {
    matches!(error.status().0, 400 | 403 | 405 | 413 | 415 | 422 | 500)
}

fn event_namespace(request: &Request) -> &str {
    if request.resource.namespaced { &request.namespace } else { CLUSTER_EVENT_NAMESPACE }
}

/// It leaves out the UID, which the success of a deletion no longer finds.
fn event_name(request: &Request, subject: &Subject) -> String {
    let Subject { kind, namespace, name, .. } = subject;
    let writer = (&request.user.name, field_manager(request));
    let write = (writer, describe_write(request), kind, namespace, name);
    format!("{EVENT_NAME_PREFIX}{:.20}", hex::encode(Sha256::digest(format!("{write:?}"))))
}

/// Returns words such as `update pods/status`.
fn describe_write(request: &Request) -> String {
    let verb = match request.action {
        Action::Patch { .. } => "update",
        _ => request.action.verb(),
    };
    let subresource = Subresource::name_or_empty(request.subresource);
    format!("{verb} {}/{subresource}", request.resource.plural).trim_end_matches('/').to_owned()
}

/// Leaves out the invalid values, which can be a termination message or part of a Secret.
fn describe_error(error: &ApiError) -> String {
    let ApiError::Invalid { errors, .. } = error else { return error.to_string() };

    let described = errors.iter().map(|error| match &error.reason {
        FieldReason::Forbidden(detail)
        | FieldReason::Invalid(_, detail)
        | FieldReason::InvalidAs(_, detail) => format!("{}: {detail}", error.field),
        _ => format!("{}: {}", error.field, error.reason_name()),
    });
    Vec::from_iter(described).join("; ")
}

fn cut(text: &str, max_bytes: usize) -> &str {
    let end = (0..=text.len().min(max_bytes)).rfind(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_reported_only_while_its_rejections_go_on() {
        for (rejected_at, reported_at) in [
            (&[0, 1, 2, 3, 4][..], &[][..]),
            (&[0, 100], &[]),
            (&[0, 10, 20, 30, 40], &[20, 40]),
            (&[0, 10, 5000, 5010], &[]),
        ] {
            let mut streak = Streak::new(Duration::ZERO);
            let mut reported: Vec<u64> = Vec::new();
            for second in rejected_at {
                if streak.add(Duration::from_secs(*second)) {
                    reported.push(*second);
                }
            }
            assert_eq!(reported, reported_at, "{rejected_at:?}");
        }
    }
}
