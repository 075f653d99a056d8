//! The API writes that a reconcile requests, and the executor that applies them.
//!
//! A reconcile function returns a `Plan`, which the loop in `crate::controller` passes to the
//! `Executor`. Controllers never hold a client that can write.
//!
//! Patches and deletes have a UID precondition, and status updates also have a `resourceVersion`
//! precondition. The first failure aborts the plan, because later actions may depend on earlier
//! ones, and the key is reconciled again. A create that is rejected because its namespace is
//! terminating does not count as a failure.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use client::{Action, Plan};
//! use serde_json::json;
//! # use k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::Pod};
//!
//! # fn example(replica_set: &ReplicaSet, surplus_pods: &[Pod]) -> Plan {
//! Plan::new()
//!     .push_each(surplus_pods, |pod| {
//!         Action::delete(pod).with_event(replica_set, "SuccessfulDelete", "Deleted pod: {}")
//!     })
//!     .status(replica_set, json!({"replicas": 3}))
//!     .requeue_after(Duration::from_secs(30))
//! # }
//! ```

use std::borrow::Cow;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use apimachinery::Subresource;
use bytes::Bytes;
use futures::StreamExt;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};

use crate::client::{Client, DeleteOptions, Error, Key, Kind, Object, Patch, status_patch};
use crate::events::{EventType, Recorder};
use crate::informer::Expectation;

/// Maximum number of concurrent requests for one plan.
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// Size of the first batch of creates. Batches double (slow start) up to `MAX_CREATE_BATCH_SIZE`
/// objects or `MAX_CREATE_BATCH_BYTES`. The server processes a whole batch concurrently, so a batch
/// meets its deadline even if a webhook takes ten seconds per object.
const INITIAL_CREATE_BATCH_SIZE: usize = 8;
const MAX_CREATE_BATCH_SIZE: usize = 128;
const MAX_CREATE_BATCH_BYTES: usize = 1 << 20;

/// Maximum number of create batches in flight: one is sent while the server processes the other.
const MAX_CONCURRENT_CREATE_BATCHES: usize = 2;

/// One step of a `Plan`: an API write or an event.
#[derive(Clone, Debug, PartialEq)]
pub struct Action {
    /// The operation to perform.
    pub op: Op,
    outcome_events: Option<OutcomeEvents>,
    /// An owner that must exist and must not be terminating.
    owner: Option<Box<RequiredOwner>>,
}

/// Identifies the owner given to `Action::unless_owner_terminating`.
#[derive(Clone, Debug, PartialEq)]
struct RequiredOwner {
    kind: Kind,
    key: Key,
    uid: String,
}

/// The operation that an `Action` performs.
#[derive(Clone, Debug, PartialEq)]
pub enum Op {
    /// Creates an object.
    Create {
        /// The kind of the object.
        kind: Kind,
        /// The namespace of the object. Empty if it is cluster-scoped.
        namespace: String,
        /// The name for display: `metadata.name`, or `generateName` followed by `*`.
        name: String,
        /// The object. Identical replicas share one value.
        body: Arc<Value>,
    },
    /// Patches an object or one of its subresources.
    Patch {
        /// The kind of the object.
        kind: Kind,
        /// The namespace and name of the object.
        key: Key,
        /// The subresource, or `None` for the object itself.
        subresource: Option<Subresource>,
        /// The patch. Merge patches include the UID as a precondition.
        patch: Patch,
    },
    /// Merge-patches the status of an object.
    Status {
        /// The kind of the object.
        kind: Kind,
        /// The namespace and name of the object.
        key: Key,
        /// The UID precondition.
        uid: String,
        /// The `resourceVersion` precondition. Empty matches any version.
        resource_version: String,
        /// The merge patch, of the form `{"status": …}`.
        patch: Value,
    },
    /// Deletes an object.
    Delete {
        /// The kind of the object.
        kind: Kind,
        /// The namespace and name of the object.
        key: Key,
        /// Preconditions, grace period and propagation policy.
        options: DeleteOptions,
    },
    /// Records an event.
    Event {
        /// The object that the event is about.
        involved_object: ObjectReference,
        /// Whether the event is a warning.
        event_type: EventType,
        /// The machine-readable reason.
        reason: String,
        /// The human-readable message.
        message: String,
    },
}

/// The events that report the outcome of an action.
#[derive(Clone, Debug, PartialEq)]
struct OutcomeEvents {
    involved_object: ObjectReference,
    on_success: EventTemplate,
    on_failure: Option<EventTemplate>,
}

#[derive(Clone, Debug, PartialEq)]
struct EventTemplate {
    reason: &'static str,
    /// `{}` is replaced by the object's name or the error.
    message: Cow<'static, str>,
}

impl Action {
    /// Creates `object`.
    #[must_use]
    pub fn create<T: Object>(object: &T) -> Self {
        let meta = object.metadata();
        let generated = || meta.generate_name.as_ref().map(|prefix| format!("{prefix}*"));
        let op = Op::Create {
            kind: Kind::of::<T>(),
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().or_else(generated).unwrap_or_default(),
            body: Arc::new(object.body()),
        };
        Self::from(op)
    }

    /// Deletes `object` with a UID precondition and the default grace period and propagation
    /// policy.
    #[must_use]
    pub fn delete<T: Object>(object: &T) -> Self {
        Self::delete_with(object, DeleteOptions::default())
    }

    /// Deletes `object` with the given options and a UID precondition.
    #[must_use]
    pub fn delete_with<T: Object>(object: &T, mut options: DeleteOptions) -> Self {
        let meta = object.metadata();
        options.uid = meta.uid.clone().unwrap_or_default();
        Self::from(Op::Delete { kind: Kind::of::<T>(), key: Key::from_meta(meta), options })
    }

    /// Applies a JSON merge patch to `object`, with a UID precondition.
    #[must_use]
    pub fn merge<T: Object>(object: &T, patch_body: Value) -> Self {
        Self::patch(object, None, Patch::Merge(patch_body))
    }

    /// Applies a strategic merge patch to `object`, with a UID precondition.
    #[must_use]
    pub fn strategic<T: Object>(object: &T, patch_body: Value) -> Self {
        Self::patch(object, None, Patch::Strategic(patch_body))
    }

    /// Patches the `status` subresource of `object`. Unlike [`Self::status`], it has no
    /// `resourceVersion` precondition.
    #[must_use]
    pub fn patch_status<T: Object>(object: &T, patch: Patch) -> Self {
        Self::patch(object, Some(Subresource::Status), patch)
    }

    /// Patches `object` or one of its subresources. Merge patches get a UID precondition; JSON
    /// patches must contain their own `test` operations.
    fn patch<T: Object>(object: &T, subresource: Option<Subresource>, mut patch: Patch) -> Self {
        let meta = object.metadata();
        let precondition = json!({"metadata": {"uid": meta.uid}});
        match &mut patch {
            Patch::Merge(body) | Patch::Strategic(body) => merge_json(body, precondition),
            Patch::Apply { .. } | Patch::Json(_) => {}
        }

        let kind = Kind::of::<T>();
        let key = Key::from_meta(meta);
        Self::from(Op::Patch { kind, key, subresource, patch })
    }

    /// Applies a JSON merge patch with a `resourceVersion` precondition.
    #[must_use]
    pub fn merge_if_unchanged<T: Object>(object: &T, mut patch_body: Value) -> Self {
        let version = &object.metadata().resource_version;
        merge_json(&mut patch_body, json!({"metadata": {"resourceVersion": version}}));
        Self::merge(object, patch_body)
    }

    /// Applies `object` with server-side apply, forcing conflicts. The component is the field
    /// manager.
    #[must_use]
    pub fn apply<T: Object>(object: &T) -> Self {
        let key = Key::from_meta(object.metadata());
        let body = object.body();
        let patch = Patch::Apply { body, force: true };
        Self::from(Op::Patch { kind: Kind::of::<T>(), key, subresource: None, patch })
    }

    /// Merge-patches the status of `object`, with UID and `resourceVersion` preconditions.
    #[must_use]
    pub fn status<T: Object>(object: &T, status: Value) -> Self {
        let meta = object.metadata();
        Self::from(Op::Status {
            kind: Kind::of::<T>(),
            key: Key::from_meta(meta),
            uid: meta.uid.clone().unwrap_or_default(),
            resource_version: meta.resource_version.clone().unwrap_or_default(),
            patch: json!({ "status": status }),
        })
    }

    /// Sets the replica count through the `scale` subresource.
    #[must_use]
    pub fn scale(kind: Kind, key: Key, replicas: i64) -> Self {
        let patch = Patch::Merge(json!({"spec": {"replicas": replicas}}));
        Self::from(Op::Patch { kind, key, subresource: Some(Subresource::Scale), patch })
    }

    /// Records an event about `involved_object`.
    #[must_use]
    pub fn event<T: Object>(
        involved_object: &T,
        event_type: EventType,
        reason: &str,
        message: impl Into<String>,
    ) -> Self {
        let involved_object = object_reference(involved_object);
        let reason = reason.to_owned();
        Self::from(Op::Event { involved_object, event_type, reason, message: message.into() })
    }

    /// Makes the action fail with a conflict if a live read shows that `owner` is being deleted.
    /// The cache may see orphaned dependents before it sees the owner's deletion. Not supported for
    /// creates.
    #[must_use]
    pub fn unless_owner_terminating<T: Object>(mut self, owner: &T) -> Self {
        let meta = owner.metadata();
        self.owner = Some(Box::new(RequiredOwner {
            kind: Kind::of::<T>(),
            key: Key::from_meta(meta),
            uid: meta.uid.clone().unwrap_or_default(),
        }));

        self
    }

    /// Records a `Normal` event on success. `{}` in the message is replaced by the name of the
    /// written object.
    #[must_use]
    pub fn with_event<T: Object>(
        mut self,
        involved_object: &T,
        reason: &'static str,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        let on_success = EventTemplate { reason, message: message.into() };
        self.outcome_events = Some(OutcomeEvents {
            involved_object: object_reference(involved_object),
            on_success,
            on_failure: None,
        });

        self
    }

    /// Records a `Warning` event on failure, for the object given to `with_event`. `{}` in the
    /// message is replaced by the error.
    #[must_use]
    pub fn with_failure_event(
        mut self,
        reason: &'static str,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        if let Some(outcome_events) = &mut self.outcome_events {
            outcome_events.on_failure = Some(EventTemplate { reason, message: message.into() });
        }
        self
    }
}

impl From<Op> for Action {
    fn from(op: Op) -> Self {
        Self { op, outcome_events: None, owner: None }
    }
}

impl std::fmt::Display for Action {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.op {
            Op::Create { kind, namespace, name, .. } => {
                write!(f, "create {kind} {}", Key::new(namespace, name))
            }
            Op::Patch { kind, key, subresource: None, .. } => {
                write!(f, "patch {kind} {key}")
            }
            Op::Patch { kind, key, subresource: Some(subresource), .. } => {
                write!(f, "patch {kind}/{subresource} {key}")
            }
            Op::Status { kind, key, .. } => write!(f, "status {kind} {key}"),
            Op::Delete { kind, key, .. } => write!(f, "delete {kind} {key}"),
            Op::Event { involved_object, reason, .. } => {
                let name = involved_object.name.as_deref().unwrap_or_default();
                write!(f, "event {name} {reason}")
            }
        }
    }
}

/// The result of a reconcile: the actions to apply, and when to requeue.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The actions, in order.
    pub actions: Vec<Action>,
    /// Reconciles the key again after this delay, even if nothing changes.
    pub requeue_after: Option<Duration>,
    /// Whether the plan must be confirmed against an up-to-date cache. See
    /// `Plan::require_fresh_cache`.
    pub needs_fresh_cache: bool,
}

impl Plan {
    /// Creates an empty plan.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds one action.
    #[must_use]
    pub fn push(mut self, action: Action) -> Self {
        self.actions.push(action);
        self
    }

    /// Adds an action for each item.
    #[must_use]
    pub fn push_each<I: IntoIterator>(
        mut self,
        items: I,
        f: impl FnMut(I::Item) -> Action,
    ) -> Self {
        self.actions.extend(items.into_iter().map(f));
        self
    }

    /// Adds an action if there is one.
    #[must_use]
    pub fn push_optional(mut self, action: Option<Action>) -> Self {
        self.actions.extend(action);
        self
    }

    /// Adds a merge patch of the status of `object`, unless the patch would change nothing.
    #[must_use]
    pub fn status<T: Object>(self, object: &T, status: Value) -> Self {
        let current = object.body();
        if is_noop_merge_patch(current.get("status").unwrap_or(&Value::Null), &status) {
            return self;
        }
        self.push(Action::status(object, status))
    }

    /// Requeues the key after at most `delay`.
    #[must_use]
    pub fn requeue_after(mut self, delay: Duration) -> Self {
        self.requeue_after = Some(self.requeue_after.map_or(delay, |d| d.min(delay)));
        self
    }

    /// Applies the plan only if reconciling gives the same result after the watched kinds have
    /// caught up with the server.
    ///
    /// Use this for irreversible actions that follow from an object being absent from the cache,
    /// because watches of different kinds are not ordered.
    #[must_use]
    pub fn require_fresh_cache(self) -> Self {
        Self { needs_fresh_cache: !self.is_empty(), ..self }
    }

    /// Keeps only the status updates, which stay valid if another action was rejected.
    #[must_use]
    pub fn retain_status_updates(mut self) -> Self {
        self.actions.retain(|action| matches!(action.op, Op::Status { .. }));
        self
    }

    /// Returns whether the plan has no actions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.actions.is_empty()
    }
}

/// Returns an `ObjectReference` to `object`, for use in events.
#[must_use]
pub fn object_reference<T: Object>(object: &T) -> ObjectReference {
    let meta = object.metadata();
    ObjectReference {
        api_version: Some(T::API_VERSION.to_owned()),
        kind: Some(T::KIND.to_owned()),
        name: meta.name.clone(),
        namespace: meta.namespace.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path: None,
    }
}

/// Returns a controller owner reference to `owner`. Upstream: `metav1.NewControllerRef`.
#[must_use]
pub fn controller_ref<T: Object>(owner: &T) -> OwnerReference {
    let meta = owner.metadata();
    OwnerReference {
        api_version: T::API_VERSION.to_owned(),
        kind: T::KIND.to_owned(),
        name: meta.name.clone().unwrap_or_default(),
        uid: meta.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Returns whether the merge patch `patch` would leave `current` unchanged.
#[must_use]
pub fn is_noop_merge_patch(current: &Value, patch: &Value) -> bool {
    match (current, patch) {
        (Value::Null, Value::Object(patch)) => patch.values().all(Value::is_null),
        (Value::Object(current), Value::Object(patch)) => patch.iter().all(|(name, value)| {
            let current_value = current.get(name).unwrap_or(&Value::Null);
            // The API treats an absent field, an empty list and null as equal.
            let empty = |v: &Value| v.is_null() || v.as_array().is_some_and(Vec::is_empty);
            is_noop_merge_patch(current_value, value) || (empty(current_value) && empty(value))
        }),
        (current, patch) => current == patch,
    }
}

/// Recursively merges the members of `extra` into `body`.
fn merge_json(body: &mut Value, extra: Value) {
    match (body, extra) {
        (Value::Object(body), Value::Object(extra)) => {
            for (name, value) in extra {
                merge_json(body.entry(name).or_insert(Value::Null), value);
            }
        }
        (body, extra) => *body = extra,
    }
}

/// Returns whether `next` may run concurrently with `group`. An action that replaces an object, or
/// may depend on an object of another kind, has to wait.
fn can_run_concurrently(group: &[Action], next: &Action) -> bool {
    match (group.last().map(|last| &last.op), &next.op) {
        (Some(Op::Create { kind: previous, .. }), Op::Create { kind, .. }) => previous == kind,
        (Some(Op::Create { .. } | Op::Delete { .. }), Op::Delete { .. }) => true,
        (_, Op::Patch { kind, key, .. }) => group.iter().all(|previous| {
            matches!(&previous.op, Op::Patch { kind: other, key: patched, .. } if other == kind && patched != key)
        }),
        _ => false,
    }
}

/// The outcome of applying a `Plan`.
#[derive(Debug, Default)]
pub struct PlanResult {
    /// The writes that the cache must observe before the key is reconciled again.
    pub expectations: Vec<Expectation>,
    /// The first error, if an action failed.
    pub error: Option<Error>,
}

/// Applies plans through the API server.
#[derive(Clone, Debug)]
pub struct Executor {
    pub(crate) client: Client,
    events: Recorder,
}

impl Executor {
    /// Creates an executor that writes through `client` and records events through `events`.
    #[must_use]
    pub fn new(client: Client, events: Recorder) -> Self {
        Self { client, events }
    }

    /// Returns a copy that records events as `component`.
    #[must_use]
    pub fn for_component(&self, component: &str) -> Self {
        Self { client: self.client.clone(), events: self.events.for_component(component) }
    }

    /// Applies `plan`.
    ///
    /// Adjacent creates are batched. Adjacent deletes, and adjacent patches of different objects of
    /// one kind, run concurrently, up to `MAX_CONCURRENT_REQUESTS` at a time. Everything else runs
    /// in order. No action starts after a failure, because whatever rejects one pod is likely to
    /// reject the others.
    pub async fn run(&self, plan: Plan) -> PlanResult {
        let mut plan_result = PlanResult::default();
        let mut remaining = plan.actions.into_iter().peekable();
        while let Some(first) = remaining.next() {
            let mut group = vec![first];
            while let Some(next) = remaining.next_if(|next| can_run_concurrently(&group, next)) {
                group.push(next);
            }

            if group.len() > 1 && group.iter().all(|a| matches!(a.op, Op::Create { .. })) {
                self.create_in_batches(group, &mut plan_result).await;
                if plan_result.error.is_some() {
                    break;
                }
                continue;
            }

            let failed = AtomicBool::new(false);
            let calls = futures::stream::iter(group)
                .take_while(|_| ready(!failed.load(Ordering::Relaxed)))
                .map(|action| async {
                    let result = self.apply_action(action).await;
                    failed.fetch_or(result.is_err(), Ordering::Relaxed);
                    result
                });

            let results: Vec<_> = calls.buffered(MAX_CONCURRENT_REQUESTS).collect().await;
            for result in results {
                match result {
                    Ok(expectation) => plan_result.expectations.extend(expectation),
                    Err(error) => drop(plan_result.error.get_or_insert(error)),
                }
            }

            if plan_result.error.is_some() {
                break;
            }
        }

        plan_result
    }

    /// Sends creates in batches of growing size, like upstream's `slowStartBatch`.
    async fn create_in_batches(&self, actions: Vec<Action>, plan_result: &mut PlanResult) {
        let mut remaining = actions.into_iter().peekable();
        let mut batch_size = INITIAL_CREATE_BATCH_SIZE;

        // Identical replicas are serialized only once.
        let mut last_body = Arc::new(Value::Null);
        let mut encoded = Bytes::new();
        let mut calls = std::iter::from_fn(|| {
            let mut items = Vec::new();
            let mut pending = Vec::new();
            let mut bytes = 0;

            while let Some(action) =
                remaining.next_if(|_| items.len() < batch_size && bytes < MAX_CREATE_BATCH_BYTES)
            {
                tracing::debug!(%action, "applying action");
                let Op::Create { kind, namespace, body, .. } = action.op else { continue };
                if !Arc::ptr_eq(&last_body, &body) {
                    encoded = Bytes::from(body.to_string());
                    last_body = body;
                }

                bytes += encoded.len();
                items.push(self.client.create_request(&kind, &namespace, encoded.clone()));
                pending.push((kind, namespace, action.outcome_events));
            }

            batch_size = MAX_CREATE_BATCH_SIZE.min(2 * batch_size);
            (!items.is_empty()).then_some((items, pending))
        });

        let failed = AtomicBool::new(false);
        let call = |(items, pending): (_, Vec<_>)| async {
            let replies = self.client.create_many(items).await;
            let replies = replies.unwrap_or_else(|error| vec![Err(error)]);
            failed.fetch_or(replies.iter().any(Result::is_err), Ordering::Relaxed);
            pending.into_iter().zip(replies).collect::<Vec<_>>()
        };

        // Send the first batch alone: if it is rejected, the rest would be too.
        let first = calls.next().map(&call);
        let later_batches = futures::stream::iter(calls)
            .take_while(|_| ready(!failed.load(Ordering::Relaxed)))
            .map(&call)
            .buffered(MAX_CONCURRENT_CREATE_BATCHES);

        let mut responses =
            pin!(futures::stream::iter(first).then(|first| first).chain(later_batches));
        while let Some(responses) = responses.next().await {
            for ((kind, namespace, outcome_events), reply) in responses {
                let result = reply.map(|pending| {
                    let key = Key::new(namespace, pending.name);
                    let uid = pending.uid;
                    Some(Expectation { kind, key, uid, revision: pending.revision, deleted: false })
                });

                let result = result.map_err(ActionError::from);
                if let Some(outcome_events) = outcome_events {
                    self.record_outcome_event(outcome_events, &result);
                }

                match result {
                    Ok(expectation) => plan_result.expectations.extend(expectation),
                    Err(failed) if failed.error.is_namespace_terminating() => {}
                    Err(failed) => drop(plan_result.error.get_or_insert(failed.error)),
                }
            }
        }
    }

    /// Applies one action, including its owner check and its events.
    async fn apply_action(&self, action: Action) -> Result<Option<Expectation>, Error> {
        tracing::debug!(action = %action, "applying action");
        if let Some(RequiredOwner { kind, key, uid }) = action.owner.as_deref() {
            let owner = self.client.get_raw(kind, &key.namespace, &key.name).await?;
            let owner_json = serde_json::from_slice::<Value>(&owner.json);
            if owner.uid != *uid
                || !owner_json.is_ok_and(|o| o["metadata"]["deletionTimestamp"].is_null())
            {
                let reason = "Conflict".to_owned();
                let message = format!("{kind} {key} is being deleted");
                return Err(Error::Api { code: 409, reason, message, retry_after: None });
            }
        }

        let result = self.send_request(action.op).await;
        if let Some(outcome_events) = action.outcome_events {
            self.record_outcome_event(outcome_events, &result);
        }

        match result {
            // NotFound is success for a delete, and makes a status update unnecessary.
            Err(ActionError { error, ignore_not_found: true }) if error.is_not_found() => Ok(None),
            Err(ActionError { error, .. }) if error.is_namespace_terminating() => Ok(None),
            Err(failed) => Err(failed.error),
            Ok(expectation) => Ok(expectation),
        }
    }

    async fn send_request(&self, op: Op) -> Result<Option<Expectation>, ActionError> {
        let client = &self.client;
        let expectation = match op {
            Op::Create { kind, namespace, body, .. } => {
                let body = Bytes::from(body.to_string());
                let created = client.create_raw(&kind, &namespace, body).await?;
                let key = Key::new(created.namespace, created.name);

                Expectation {
                    kind,
                    key,
                    uid: created.uid,
                    revision: created.revision,
                    deleted: false,
                }
            }
            Op::Patch { kind, key, subresource, patch } => {
                let patched = client.send_patch(&kind, &key, subresource, patch).await?;
                Expectation {
                    kind,
                    key,
                    uid: patched.uid,
                    revision: patched.revision,
                    deleted: false,
                }
            }
            Op::Status { kind, key, uid, resource_version, patch } => {
                let item = status_patch(&kind, &key, &uid, &resource_version, &patch);
                let reply = client
                    .update_status(vec![item])
                    .await
                    .map_err(ActionError::ignore_not_found)?;

                let no_reply = || Error::Codec("batch response has no item".to_owned());
                let revision =
                    reply.into_iter().next().ok_or_else(no_reply).map_err(ActionError::from)?;
                let revision = revision.map_err(ActionError::ignore_not_found)?;

                Expectation { kind, key, uid, revision, deleted: false }
            }
            Op::Delete { kind, key, options } => {
                let uid = options.uid.clone();
                let reply = client.delete_raw(&kind, &key, options).await;
                let deleted_object = reply.map_err(ActionError::ignore_not_found)?;
                Expectation { kind, key, uid, revision: deleted_object.revision, deleted: true }
            }
            Op::Event { involved_object, event_type, reason, message } => {
                self.events.record(involved_object, event_type, &reason, message);
                return Ok(None);
            }
        };

        Ok(Some(expectation))
    }

    fn record_outcome_event(
        &self,
        outcome_events: OutcomeEvents,
        result: &Result<Option<Expectation>, ActionError>,
    ) {
        match result {
            Ok(expectation) => {
                let name = expectation.as_ref().map_or("", |e| e.key.name.as_str());
                let EventTemplate { reason, message } = outcome_events.on_success;
                self.events.record(
                    outcome_events.involved_object,
                    EventType::Normal,
                    reason,
                    message.replace("{}", name),
                );
            }
            Err(ActionError { error, .. }) if error.is_namespace_terminating() => {}
            Err(ActionError { error, .. }) => {
                let Some(EventTemplate { reason, message }) = outcome_events.on_failure else {
                    return;
                };
                let message = message.replace("{}", &error.to_string());
                self.events.record(
                    outcome_events.involved_object,
                    EventType::Warning,
                    reason,
                    message,
                );
            }
        }
    }
}

struct ActionError {
    error: Error,
    ignore_not_found: bool,
}

impl ActionError {
    fn ignore_not_found(error: Error) -> Self {
        Self { error, ignore_not_found: true }
    }
}

impl From<Error> for ActionError {
    fn from(error: Error) -> Self {
        Self { error, ignore_not_found: false }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    fn pod() -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "a", "namespace": "d", "uid": "u1", "resourceVersion": "7"},
            "spec": {"containers": []},
            "status": {"phase": "Running", "podIP": "10.0.0.1"},
        }))
        .unwrap()
    }

    #[test]
    fn unchanged_status_adds_no_action() {
        let same = json!({"phase": "Running", "message": null, "conditions": []});
        assert!(Plan::new().status(&pod(), same).is_empty());
        let plan = Plan::new().status(&pod(), json!({"phase": "Failed"}));
        assert_eq!(plan.actions[0].to_string(), "status pods d/a");
    }

    #[test]
    fn patches_include_uid_precondition() {
        let action =
            Action::merge_if_unchanged(&pod(), json!({"metadata": {"labels": {"x": "y"}}}));
        let Op::Patch { patch: Patch::Merge(body), .. } = action.op else {
            panic!("expected a merge patch")
        };

        let want = json!({"metadata": {"labels": {"x": "y"}, "uid": "u1", "resourceVersion": "7"}});
        assert_eq!(body, want);
    }

    #[test]
    fn requeue_after_keeps_shortest_delay() {
        let plan = Plan::new()
            .requeue_after(Duration::from_secs(9))
            .requeue_after(Duration::from_secs(3))
            .requeue_after(Duration::from_secs(5));
        assert_eq!(plan.requeue_after, Some(Duration::from_secs(3)));
    }
}
