//! An in-memory implementation of the gRPC object service, for testing controllers and agents. Seed
//! it with `FakeApi::put` and connect a client to `FakeApi::channel`.
//!
//! It supports revisions, UIDs, `generateName`, merge patches (strategic and apply patches are
//! treated as merge patches), preconditions, finalizers, graceful pod deletion, resumable watches,
//! and label and simple field selectors. It does no validation, defaulting or authorization.
//!
//! `FakeApi::expire` drops the history so that resumed watches get 410, and
//! `FakeApi::close_watches` closes all watches.
//!
//! ```ignore
//! let api = FakeApi::new();
//! api.put("", "pods", json!({"metadata": {"name": "a", "namespace": "d"}}));
//! let client = Client::new(api.channel(), "test");
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};
use wire::apiserver as pb;
use wire::apiserver::objects_server::{Objects, ObjectsServer};
use wire::apiserver::watch_event::Type;

const STREAM_EVENTS_MAX: usize = 64;

type Id = (String, String, String); // "group/resource", namespace, name

#[derive(Clone)]
struct HistoryEntry {
    revision: i64,
    kind: Type,
    id: Id,
    object: Value,
    before: Option<Value>,
}

#[derive(Default)]
struct State {
    revision: i64,
    id_counter: u64,
    objects: BTreeMap<Id, Value>,
    undecodable: BTreeSet<Id>,
    history: Vec<HistoryEntry>,
    oldest_revision: i64,
    epoch: u64,
}

/// An in-memory API server. Clones share their state.
#[derive(Clone)]
pub struct FakeApi {
    state: Arc<Mutex<State>>,
    changes: watch::Sender<u64>,
}

impl Default for FakeApi {
    fn default() -> Self {
        Self::new()
    }
}

impl FakeApi {
    /// Creates a server with no objects.
    #[must_use]
    pub fn new() -> Self {
        Self { state: Arc::default(), changes: watch::Sender::new(0) }
    }

    /// Returns an in-process channel to the server.
    #[must_use]
    pub fn channel(&self) -> daemon::Channel {
        let routes = tonic::service::Routes::new(ObjectsServer::new(self.clone()));
        daemon::net::channel::in_memory(routes, ())
    }

    /// Creates or replaces an object, as if some other client had.
    pub fn put(&self, group: &str, resource: &str, object: Value) {
        let id = object_id(group, resource, &object);
        let mut state = self.lock();
        let uid = state.objects.get(&id).map(|o| o["metadata"]["uid"].clone());
        let mut object = object;

        if let Some(uid) = uid {
            object["metadata"]["uid"] = uid;
        }

        state.store(id, object);
        drop(state);
        self.changes.send_modify(|n| *n += 1);
    }

    /// Adds an object that fails the lists and new watches that include it, until it is removed.
    pub fn put_undecodable(&self, group: &str, resource: &str, namespace: &str, name: &str) {
        let id = (format!("{group}/{resource}"), namespace.to_owned(), name.to_owned());
        self.lock().undecodable.insert(id);
    }

    /// Removes an object, as if some other client had.
    pub fn remove(&self, group: &str, resource: &str, namespace: &str, name: &str) {
        let id = (format!("{group}/{resource}"), namespace.to_owned(), name.to_owned());
        self.lock().remove(&id);
        self.changes.send_modify(|n| *n += 1);
    }

    /// Returns an object, if it exists.
    #[must_use]
    pub fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Value> {
        let id = (format!("{group}/{resource}"), namespace.to_owned(), name.to_owned());
        self.lock().objects.get(&id).cloned()
    }

    /// All objects of a resource, in key order.
    #[must_use]
    pub fn all(&self, group: &str, resource: &str) -> Vec<Value> {
        let prefix = format!("{group}/{resource}");
        let state = self.lock();
        state.objects.iter().filter(|(id, _)| id.0 == prefix).map(|(_, o)| o.clone()).collect()
    }

    /// Returns the latest revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.lock().revision
    }

    /// Waits until `done` returns true, checking after each write.
    pub async fn wait_for(&self, done: impl Fn(&Self) -> bool) {
        let mut changes = self.changes.subscribe();
        while !done(self) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Drops the history, so that watches resumed from an earlier revision get 410.
    pub fn expire(&self) {
        let mut state = self.lock();
        state.revision += 1;
        state.oldest_revision = state.revision;
        state.history.clear();
    }

    /// Closes all watches, as a server restart does.
    pub fn close_watches(&self) {
        self.lock().epoch += 1;
        self.changes.send_modify(|n| *n += 1);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write<T>(&self, f: impl FnOnce(&mut State) -> Result<T, Status>) -> Result<T, Status> {
        let result = f(&mut self.lock());
        self.changes.send_modify(|n| *n += 1);
        result
    }
}

impl State {
    fn store(&mut self, id: Id, mut object: Value) -> Value {
        self.revision += 1;
        let meta = &mut object["metadata"];
        if meta["uid"].is_null() {
            self.id_counter += 1;
            meta["uid"] = json!(format!("uid-{}", self.id_counter));
        }

        meta["resourceVersion"] = json!(self.revision.to_string());
        let before = self.objects.insert(id.clone(), object.clone());
        let kind = if before.is_some() { Type::Modified } else { Type::Added };
        let revision = self.revision;
        self.history.push(HistoryEntry { revision, kind, id, object: object.clone(), before });

        object
    }

    fn remove(&mut self, id: &Id) -> Option<Value> {
        self.undecodable.remove(id);
        let mut object = self.objects.remove(id)?;
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());

        let revision = self.revision;
        let before = Some(object.clone());
        let kind = Type::Deleted;
        let id = id.clone();
        self.history.push(HistoryEntry { revision, kind, id, object: object.clone(), before });

        Some(object)
    }

    fn check_decodable(
        &self,
        resource: &str,
        namespace: &str,
        field_selector: &str,
    ) -> Result<(), Status> {
        let name = field_selector.strip_prefix("metadata.name=");
        let is_listed = |id: &Id| {
            id.0 == resource
                && (namespace.is_empty() || id.1 == namespace)
                && name.is_none_or(|name| id.2 == name)
        };
        if self.undecodable.iter().any(is_listed) {
            return Err(status_error(500, "StorageReadError", "cannot decode a stored value"));
        }
        Ok(())
    }

    fn get_or_not_found(&self, id: &Id) -> Result<Value, Status> {
        let not_found = || status_error(404, "NotFound", &format!("{} {:?} not found", id.0, id.2));
        self.objects.get(id).cloned().ok_or_else(not_found)
    }

    fn patch(&mut self, id: Id, patch: &Value) -> Result<Value, Status> {
        let mut object = self.get_or_not_found(&id)?;
        for field in ["uid", "resourceVersion"] {
            let expected = &patch["metadata"][field];
            if !expected.is_null()
                && expected != &json!("")
                && *expected != object["metadata"][field]
            {
                return Err(status_error(409, "Conflict", "the object has been modified"));
            }
        }

        let before = object.clone();
        merge(&mut object, patch);

        if object == before {
            return Ok(object);
        }

        let finalized = object["metadata"]["finalizers"].as_array().is_none_or(Vec::is_empty);
        let in_grace_period =
            object["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0) > 0;
        if !object["metadata"]["deletionTimestamp"].is_null() && finalized && !in_grace_period {
            self.store(id.clone(), object.clone());
            return Ok(self.remove(&id).unwrap_or(object));
        }

        Ok(self.store(id, object))
    }

    fn delete(&mut self, id: &Id, request: &pb::DeleteRequest) -> Result<Value, Status> {
        let mut object = self.get_or_not_found(id)?;
        let meta = &object["metadata"];
        let differs = |expected: &str, actual: &Value| !expected.is_empty() && actual != expected;

        if differs(&request.uid, &meta["uid"])
            || differs(&request.resource_version, &meta["resourceVersion"])
        {
            return Err(status_error(409, "Conflict", "precondition failed"));
        }

        let is_bound_pod = id.0 == "/pods" && object["spec"]["nodeName"].is_string();
        let default_grace = if is_bound_pod { 30 } else { 0 };
        let grace = request.grace_period_seconds.unwrap_or(default_grace);
        let has_finalizers =
            object["metadata"]["finalizers"].as_array().is_some_and(|f| !f.is_empty());

        if has_finalizers || (is_bound_pod && grace > 0) {
            object["metadata"]["deletionTimestamp"] = json!("2024-01-01T00:00:00Z");
            object["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
            return Ok(self.store(id.clone(), object));
        }

        Ok(self.remove(id).unwrap_or(object))
    }
}

/// Builds a gRPC error with a Kubernetes `Status` attached, as the API server does.
fn status_error(code: u16, reason: &str, message: &str) -> Status {
    let grpc = match code {
        404 => tonic::Code::NotFound,
        409 => tonic::Code::Aborted,
        410 => tonic::Code::OutOfRange,
        _ => tonic::Code::InvalidArgument,
    };

    let mut status = Status::new(grpc, message);
    let body = status_json(code, reason, message);
    let value = tonic::metadata::MetadataValue::from_bytes(body.as_bytes());
    status.metadata_mut().insert_bin("ironclad-status-bin", value);

    status
}

fn status_json(code: u16, reason: &str, message: &str) -> String {
    json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": code,
        "reason": reason, "message": message})
    .to_string()
}

fn object_id(group: &str, resource: &str, object: &Value) -> Id {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default().to_owned();
    (format!("{group}/{resource}"), text("namespace"), text("name"))
}

fn id(key: Option<&pb::Key>) -> Result<Id, Status> {
    let key = key.ok_or_else(|| status_error(400, "BadRequest", "no key"))?;
    let resource = key.resource.clone().unwrap_or_default();
    let name = format!("{}/{}", resource.group, resource.resource);
    Ok((name, key.namespace.clone(), key.name.clone()))
}

fn parse_json(bytes: &[u8]) -> Result<Value, Status> {
    serde_json::from_slice(bytes).map_err(|e| status_error(400, "BadRequest", &e.to_string()))
}

/// Applies a JSON merge patch (RFC 7386).
fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };

    if !target.is_object() {
        *target = json!({});
    }

    for (name, value) in patch {
        if value.is_null() {
            if let Some(members) = target.as_object_mut() {
                members.remove(name);
            }
        } else {
            merge(&mut target[name.as_str()], value);
        }
    }
}

fn object(value: &Value) -> pb::Object {
    let text = |field: &str| value["metadata"][field].as_str().unwrap_or_default().to_owned();
    pb::Object {
        namespace: text("namespace"),
        name: text("name"),
        uid: text("uid"),
        revision: text("resourceVersion").parse().unwrap_or(0),
        json: value.to_string().into(),
        ..pb::Object::default()
    }
}

/// Returns whether an object matches the selectors. Supports comma-separated `a=b`, `a!=b`, `a` and
/// `!a`.
fn matches_selectors(value: &Value, labels: &str, fields: &str) -> bool {
    let term_matches =
        |term: &str, lookup: &dyn Fn(&str) -> Option<String>| match term.split_once("!=") {
            Some((name, expected)) => lookup(name).as_deref() != Some(expected),
            None => match term.split_once('=') {
                Some((name, expected)) => {
                    lookup(name).unwrap_or_default() == expected.trim_start_matches('=')
                }
                None => lookup(term.trim_start_matches('!')).is_some() != term.starts_with('!'),
            },
        };

    let label = |name: &str| value["metadata"]["labels"][name].as_str().map(str::to_owned);
    let field = |path: &str| {
        let found = path.split('.').fold(value, |at, part| &at[part]);
        found.as_str().map(str::to_owned)
    };

    labels.split(',').filter(|t| !t.is_empty()).all(|t| term_matches(t, &label))
        && fields.split(',').filter(|t| !t.is_empty()).all(|t| term_matches(t, &field))
}

#[tonic::async_trait]
impl Objects for FakeApi {
    type ListStream = Pin<Box<dyn Stream<Item = Result<pb::ListChunk, Status>> + Send>>;
    type WatchStream = Pin<Box<dyn Stream<Item = Result<pb::WatchEvent, Status>> + Send>>;

    async fn get(&self, request: Request<pb::GetRequest>) -> Result<Response<pb::Object>, Status> {
        let found = self.lock().get_or_not_found(&id(request.get_ref().key.as_ref())?)?;
        Ok(Response::new(object(&found)))
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<Self::ListStream>, Status> {
        let request = request.into_inner();
        let (resource, namespace, _) = id(request.key.as_ref())?;
        let state = self.lock();
        state.check_decodable(&resource, &namespace, &request.field_selector)?;

        let items = state.objects.iter().filter(|(id, o)| {
            id.0 == resource
                && (namespace.is_empty() || id.1 == namespace)
                && matches_selectors(o, &request.label_selector, &request.field_selector)
        });

        let chunk = pb::ListChunk {
            revision: state.revision,
            items: items.map(|(_, o)| object(o)).collect(),
            continue_token: String::new(),
        };
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(chunk)))))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let watcher = Watcher::new(self, request.into_inner())?;
        let (sender, receiver) = tokio::sync::mpsc::channel(STREAM_EVENTS_MAX);
        let api = self.clone();
        let changes = self.changes.subscribe();

        #[allow(clippy::disallowed_methods)] // ends with its stream
        tokio::spawn(watcher.run(api, changes, sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver).map(Ok))))
    }

    async fn create(
        &self,
        request: Request<pb::CreateRequest>,
    ) -> Result<Response<pb::Object>, Status> {
        let request = request.into_inner();
        let mut body = parse_json(&request.json)?;
        let (resource, namespace, _) = id(request.key.as_ref())?;

        if request.subresource == "token" {
            body["status"] =
                json!({"token": "a-token", "expirationTimestamp": "2100-01-01T00:00:00Z"});
            return Ok(Response::new(object(&body)));
        }

        let created = self.write(|state| {
            if body["metadata"]["name"].is_null() {
                state.id_counter += 1;
                let prefix = body["metadata"]["generateName"].as_str().unwrap_or_default();
                body["metadata"]["name"] = json!(format!("{prefix}{}", state.id_counter));
            }

            if !namespace.is_empty() {
                body["metadata"]["namespace"] = json!(namespace);
            }

            let name = body["metadata"]["name"].as_str().unwrap_or_default().to_owned();
            let id = (resource, namespace, name);
            if state.objects.contains_key(&id) {
                let text = format!("{} {:?} already exists", id.0, id.2);
                return Err(status_error(409, "AlreadyExists", &text));
            }

            Ok(state.store(id, body))
        })?;

        Ok(Response::new(object(&created)))
    }

    async fn update(
        &self,
        request: Request<pb::UpdateRequest>,
    ) -> Result<Response<pb::Object>, Status> {
        let request = request.into_inner();
        let id = id(request.key.as_ref())?;
        let body = parse_json(&request.json)?;

        let updated = self.write(|state| {
            let current = state.get_or_not_found(&id)?;
            let expected = &body["metadata"]["resourceVersion"];
            if !expected.is_null() && *expected != current["metadata"]["resourceVersion"] {
                return Err(status_error(409, "Conflict", "the object has been modified"));
            }

            let mut body = body;
            body["metadata"]["uid"] = current["metadata"]["uid"].clone();
            Ok(state.store(id, body))
        })?;
        Ok(Response::new(object(&updated)))
    }

    async fn patch(
        &self,
        request: Request<pb::PatchRequest>,
    ) -> Result<Response<pb::Object>, Status> {
        let request = request.into_inner();
        let id = id(request.key.as_ref())?;
        let body = parse_json(&request.body)?;

        let patched = self.write(|state| {
            if request.r#type() == pb::patch_request::Type::Apply
                && !state.objects.contains_key(&id)
            {
                return Ok(state.store(id, body));
            }
            state.patch(id, &body)
        })?;
        Ok(Response::new(object(&patched)))
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::Object>, Status> {
        let request = request.into_inner();
        let id = id(request.key.as_ref())?;
        Ok(Response::new(object(&self.write(|state| state.delete(&id, &request))?)))
    }

    async fn delete_collection(
        &self,
        request: Request<pb::DeleteCollectionRequest>,
    ) -> Result<Response<pb::DeleteCollectionReply>, Status> {
        let request = request.into_inner();
        let (resource, namespace, _) = id(request.key.as_ref())?;
        let deleted = self.write(|state| {
            let ids: Vec<Id> = state
                .objects
                .iter()
                .filter(|(id, o)| {
                    id.0 == resource
                        && (namespace.is_empty() || id.1 == namespace)
                        && matches_selectors(o, &request.label_selector, &request.field_selector)
                })
                .map(|(id, _)| id.clone())
                .collect();

            let options = pb::DeleteRequest {
                grace_period_seconds: request.grace_period_seconds,
                ..Default::default()
            };

            for id in &ids {
                state.delete(id, &options)?;
            }

            Ok(ids.len())
        })?;

        let deleted = i64::try_from(deleted).unwrap_or(i64::MAX);
        Ok(Response::new(pb::DeleteCollectionReply { deleted }))
    }

    async fn create_many(
        &self,
        request: Request<pb::CreateManyRequest>,
    ) -> Result<Response<pb::BatchReply>, Status> {
        let mut items = Vec::new();
        for item in request.into_inner().items {
            let created = self.create(Request::new(item)).await;
            items.push(item_reply(
                created.and_then(|created| parse_json(&created.into_inner().json)),
            ));
        }

        Ok(Response::new(pb::BatchReply { items }))
    }

    async fn bind(
        &self,
        request: Request<pb::BindRequest>,
    ) -> Result<Response<pb::BatchReply>, Status> {
        let items = request.into_inner().items.into_iter().map(|item| {
            let id = ("/pods".to_owned(), item.namespace, item.name);
            self.write(|state| {
                let bound = state.get_or_not_found(&id)?["spec"]["nodeName"].is_string();
                if bound {
                    return Err(status_error(409, "Conflict", "pod is already assigned to a node"));
                }

                let node = json!({"metadata": {"uid": item.uid}, "spec": {"nodeName": item.node}});
                state.patch(id, &node)
            })
        });
        Ok(Response::new(pb::BatchReply { items: items.map(item_reply).collect() }))
    }

    async fn update_status(
        &self,
        request: Request<pb::UpdateStatusRequest>,
    ) -> Result<Response<pb::BatchReply>, Status> {
        let items = request.into_inner().items.into_iter().map(|item| {
            let id = id(item.key.as_ref())?;
            let mut patch = parse_json(&item.merge_patch)?;

            // Lists are always replaced, so drop strategic merge directives from them.
            let fields =
                patch["status"].as_object_mut().into_iter().flat_map(|status| status.values_mut());
            fields
                .filter_map(Value::as_array_mut)
                .for_each(|list| list.retain(|element| element["$patch"].is_null()));

            if !item.uid.is_empty() {
                patch["metadata"]["uid"] = json!(item.uid);
            }
            if !item.resource_version.is_empty() {
                patch["metadata"]["resourceVersion"] = json!(item.resource_version);
            }

            self.write(|state| state.patch(id, &patch))
        });

        Ok(Response::new(pb::BatchReply { items: items.map(item_reply).collect() }))
    }

    async fn resources(
        &self,
        _: Request<pb::ResourcesRequest>,
    ) -> Result<Response<pb::ResourcesReply>, Status> {
        Ok(Response::new(pb::ResourcesReply::default()))
    }
}

fn item_reply(result: Result<Value, Status>) -> pb::ItemReply {
    match result {
        Ok(value) => {
            let created = object(&value);
            let revision = created.revision;
            let name = created.name;
            let uid = created.uid;
            pb::ItemReply { revision, name, uid, status: Default::default() }
        }
        Err(status) => {
            let attached = status.metadata().get_bin("ironclad-status-bin");
            let bytes = attached.and_then(|v| v.to_bytes().ok()).unwrap_or_default();
            pb::ItemReply { status: bytes, ..Default::default() }
        }
    }
}

/// The filter and position of one watch.
struct Watcher {
    resource: String,
    request: pb::WatchRequest,
    namespace: String,
    revision: i64,
    epoch: u64,
    initial: bool,
}

impl Watcher {
    fn new(api: &FakeApi, request: pb::WatchRequest) -> Result<Self, Status> {
        let (resource, namespace, _) = id(request.key.as_ref())?;
        let state = api.lock();
        if request.revision != 0 && request.revision < state.oldest_revision {
            return Err(status_error(410, "Expired", "too old resource version"));
        }
        if request.revision == 0 && !request.skip_undecodable {
            state.check_decodable(&resource, &namespace, &request.field_selector)?;
        }

        let revision = request.revision;
        let epoch = state.epoch;
        let initial = request.revision == 0;
        Ok(Self { resource, request, namespace, revision, epoch, initial })
    }

    async fn run(
        mut self,
        api: FakeApi,
        mut changes: watch::Receiver<u64>,
        sender: tokio::sync::mpsc::Sender<pb::WatchEvent>,
    ) {
        loop {
            let Some(events) = self.next(&api.lock()) else { return };
            for event in events {
                if sender.send(event).await.is_err() {
                    return;
                }
            }

            tokio::select! {
                () = sender.closed() => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns the events since the last call, or `None` if the watch must close.
    fn next(&mut self, state: &State) -> Option<Vec<pb::WatchEvent>> {
        if state.epoch != self.epoch || (self.revision < state.oldest_revision && !self.initial) {
            return None;
        }

        let mut events = Vec::new();
        if std::mem::take(&mut self.initial) {
            let matching = state.objects.iter().filter(|(id, o)| self.matches(id, o));
            events.extend(matching.map(|(_, o)| event(Type::Added, o, state.revision)));

            let bookmark = pb::Object { revision: state.revision, ..Default::default() };
            let object = Some(bookmark);
            let done = pb::WatchEvent { r#type: 0, object, initial_done: true, history_id: 0 };
            events.push(done);
        } else {
            for entry in state.history.iter().filter(|p| p.revision > self.revision) {
                let matched_before =
                    entry.before.as_ref().is_some_and(|b| self.matches(&entry.id, b));
                let matches_now =
                    entry.kind != Type::Deleted && self.matches(&entry.id, &entry.object);
                let kind = match (matched_before, matches_now) {
                    (false, true) => Type::Added,
                    (true, true) => Type::Modified,
                    (true, false) => Type::Deleted,
                    (false, false) => Type::Bookmark,
                };

                let mut event = event(kind, &entry.object, entry.revision);
                if kind == Type::Bookmark {
                    let revision = entry.revision;
                    event.object = Some(pb::Object { revision, ..Default::default() });
                }

                events.push(event);
            }
        }

        self.revision = state.revision;
        Some(events)
    }

    fn matches(&self, id: &Id, value: &Value) -> bool {
        id.0 == self.resource
            && (self.namespace.is_empty() || id.1 == self.namespace)
            && matches_selectors(value, &self.request.label_selector, &self.request.field_selector)
    }
}

fn event(kind: Type, value: &Value, revision: i64) -> pb::WatchEvent {
    let mut object = object(value);
    if kind == Type::Deleted {
        object.revision = revision;
    }
    pb::WatchEvent { r#type: kind.into(), object: Some(object), ..Default::default() }
}
