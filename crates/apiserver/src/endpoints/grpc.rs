//! The gRPC front: the same requests and outcomes as REST, for our daemons and for automation.

use std::pin::Pin;
use std::sync::Arc;

use api::catalog::Resource;
use apimachinery::codec::raw_json::{Keep, members};
use apimachinery::error::{ApiError, ResourceName};
use apimachinery::value::Value;
use auth::User;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use tonic::{Request as Call, Response as Reply, Status};
use wire::apiserver as pb;
use wire::apiserver::objects_server::Objects;

use crate::authorization::rbac::Attributes;
use crate::registry::Api;
use crate::registry::watch::{Event, EventKind};
use crate::request::{
    Action, Body, DeleteOptions, FieldValidation, Format, ListOptions, Outcome, PatchType, Request,
    WatchOptions, WriteOptions,
};
use crate::storage::cacher::entry::{Entry, metadata_brace};

/// A watch that was quiet for so long is told how far it is, so that it can go on from there.
const BOOKMARK_AFTER: std::time::Duration = std::time::Duration::from_secs(60);
pub(crate) mod explain;
mod streams;

/// Items of a batch that are carried out at the same time.
const BATCH_PARALLEL: usize = 128;
/// Items of one batch.
const BATCH_ITEMS_MAX: usize = 10_000;
/// Fields of one projection, and the names that lead to one.
const FIELDS_MAX: usize = 100;
const FIELD_DEPTH_MAX: usize = 32;
/// Objects of one list chunk.
const CHUNK_ITEMS: usize = 500;
/// A list chunk ends with the object that brings it to this size. With the largest object it stays
/// below 4 MiB, the default message limit of gRPC clients.
const CHUNK_BYTES: usize = 1 << 20;

/// The object service.
#[derive(Debug, Clone)]
pub(crate) struct Service {
    pub(crate) api: Arc<Api>,
    pub(crate) ctx: daemon::Context,
}

/// A longer `Status` is shortened to its first characters: it travels in headers, twice, and clients take 16 KiB of those.
const STATUS_BYTES_MAX: usize = 4 << 10;
const SHORT_CHARACTERS: usize = 600;

/// An API error as a gRPC status, the Kubernetes `Status` in its metadata.
fn status(error: &ApiError) -> Status {
    use tonic::Code;
    let code = match error.status().0 {
        400 | 405 | 406 | 413 | 415 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        409 if matches!(error, ApiError::AlreadyExists { .. }) => Code::AlreadyExists,
        409 => Code::Aborted,
        410 => Code::OutOfRange,
        429 => Code::ResourceExhausted,
        503 => Code::Unavailable,
        504 => Code::DeadlineExceeded,
        _ => Code::Internal,
    };
    let body = bounded_status(error);
    let mut status = Status::new(code, body.str_at(&["message"]).unwrap_or_default());
    let value = tonic::metadata::MetadataValue::from_bytes(&body.to_bytes());
    status.metadata_mut().insert_bin("ironclad-status-bin", value);
    status
}

/// The Kubernetes `Status` of an error, shortened if it exceeds [`STATUS_BYTES_MAX`].
fn bounded_status(error: &ApiError) -> Value {
    let mut body = error.to_status();
    if body.to_bytes().len() > STATUS_BYTES_MAX {
        let message: String =
            error.message().chars().take(SHORT_CHARACTERS).chain(" …".chars()).collect();
        body.set("message", message.as_str());
        body.remove_at(&["details", "causes"]);
    }
    body
}

/// Takes the objects of the next list chunk from `entries`.
fn next_chunk(
    entries: &mut impl Iterator<Item = Arc<Entry>>,
    projection: &Projection,
) -> Result<Vec<pb::Object>, ApiError> {
    let mut chunk = Vec::new();
    let mut bytes = 0;

    while chunk.len() < CHUNK_ITEMS
        && bytes < CHUNK_BYTES
        && let Some(entry) = entries.next()
    {
        let object = projection.object(entry.bytes.clone(), Vec::new())?;
        bytes += prost::Message::encoded_len(&object);
        chunk.push(object);
    }

    Ok(chunk)
}

fn user<T>(call: &Call<T>) -> Result<Arc<User>, Status> {
    let user = call.extensions().get::<Arc<User>>().cloned();
    user.ok_or_else(|| status(&ApiError::Unauthorized))
}

/// Which parts of an object travel.
#[derive(Debug, Clone, Default)]
struct Projection {
    keep: Keep,
    /// The kind whose table's cells go with it, and the clock for ages.
    cells: Option<(Arc<Resource>, daemon::Clock)>,
}

impl Projection {
    fn whole() -> Self {
        let mut projection = Self::default();
        projection.keep.set(&[""; 0], true);
        projection
    }

    /// Only these dotted paths, and what says which object it is; all where there are none.
    fn of(fields: &[String], managed_fields: bool) -> Self {
        let mut projection = Self::whole();
        if !fields.is_empty() {
            projection.keep = Keep::default();
            let always = ["name", "namespace", "uid", "resourceVersion"].map(|f| ["metadata", f]);
            always.iter().for_each(|path| projection.keep.set(path, true));
            for field in ["apiVersion", "kind"].into_iter().chain(fields.iter().map(String::as_str))
            {
                projection.keep.set(&field.split('.').collect::<Vec<_>>(), true);
            }
        }
        if !managed_fields {
            projection.keep.set(&["metadata", "managedFields"], false);
        }
        projection
    }

    fn object(&self, json: Bytes, warnings: Vec<String>) -> Result<pb::Object, ApiError> {
        let mut cells = Vec::new();
        if let Some((row, clock)) = &self.cells {
            let value = apimachinery::codec::json::parse(&json)?;
            cells = api::printers::cells(row, &value, clock.now()).iter().map(cell_text).collect();
        }
        let json = if self.keep.is_all() { json } else { self.keep.copy(&json).into() };
        let mut object = pb::Object { warnings, cells, ..pb::Object::default() };
        for (name, value) in metadata(&json) {
            let place = match name {
                b"namespace" => &mut object.namespace,
                b"name" => &mut object.name,
                b"uid" => &mut object.uid,
                b"resourceVersion" => {
                    object.revision = text(value).parse().unwrap_or(0);
                    continue;
                }
                _ => continue,
            };
            *place = text(value);
        }
        Ok(pb::Object { json, ..object })
    }
}

/// The members of an object's metadata.
fn metadata(json: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let metadata = metadata_brace(json).map_or(&[][..], |at| &json[at..]);
    members(metadata).map(|(name, at)| (name, &metadata[at]))
}

/// What is said of an object that an item of a batch has written.
fn made(json: &[u8]) -> pb::ItemReply {
    let mut reply = pb::ItemReply::default();
    for (name, value) in metadata(json) {
        match name {
            b"name" => reply.name = text(value),
            b"uid" => reply.uid = text(value),
            b"resourceVersion" => reply.revision = text(value).parse().unwrap_or(0),
            _ => {}
        }
    }
    reply
}

fn text(json: &[u8]) -> String {
    match json {
        [b'"', plain @ .., b'"'] if !plain.contains(&b'\\') => {
            String::from_utf8_lossy(plain).into()
        }
        _ => apimachinery::codec::json::parse(json)
            .map(|value| value.text().to_owned())
            .unwrap_or_default(),
    }
}

fn cell_text(cell: &Value) -> String {
    match cell {
        Value::Null => String::new(),
        cell => cell.as_str().map_or_else(|| cell.to_string(), str::to_owned),
    }
}

fn options(given: Option<pb::Options>) -> Result<WriteOptions, ApiError> {
    let given = given.unwrap_or_default();
    let validation = match given.field_validation.as_str() {
        "" | "Warn" => FieldValidation::Warn,
        "Ignore" => FieldValidation::Ignore,
        "Strict" => FieldValidation::Strict,
        other => {
            let mut errors = apimachinery::error::FieldErrors::new();
            errors.not_supported("fieldValidation", other, &["Ignore", "Strict", "Warn"]);
            return Err(ApiError::invalid("meta.k8s.io", "Options", "", errors));
        }
    };
    let manager_given = !given.field_manager.is_empty();
    let manager = if manager_given { given.field_manager } else { "unknown".into() };
    Ok(WriteOptions {
        dry_run: given.dry_run,
        manager,
        manager_given,
        validation,
        named_by_key: true,
    })
}

fn json_body(bytes: Bytes) -> Body {
    Body { bytes, format: Format::Json }
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|t| !t.is_empty())
}

impl Service {
    fn row(&self, key: &pb::Key) -> Result<Arc<Resource>, ApiError> {
        let name = key.resource.clone().unwrap_or_default();
        let catalog = self.api.catalog.load();
        catalog.find(&name.group, &name.version, &name.resource).cloned().ok_or(
            ApiError::NotFound {
                resource: ResourceName::new(name.group, "resources"),
                name: name.resource,
            },
        )
    }

    fn request(
        &self,
        user: Arc<User>,
        key: Option<pb::Key>,
        subresource: String,
        action: Action,
    ) -> Result<Request, ApiError> {
        let key = key.ok_or_else(|| ApiError::bad_request("key is required"))?;
        let resource = self.row(&key)?;
        let request = Request::read(user, resource, &subresource, &key.namespace, &key.name);
        Ok(Request { action, ..request })
    }

    fn projection(
        &self,
        wanted: Option<pb::Projection>,
        key: Option<&pb::Key>,
    ) -> Result<Projection, Status> {
        let wanted = wanted.unwrap_or_default();
        check_fields(&wanted.fields).map_err(|error| status(&error))?;
        let row = key.filter(|_| wanted.cells).and_then(|key| self.row(key).ok());
        Ok(Projection {
            cells: row.map(|row| (row, self.ctx.clock.clone())),
            ..Projection::of(&wanted.fields, wanted.managed_fields)
        })
    }

    fn creation(&self, user: Arc<User>, ask: pb::CreateRequest) -> Result<Request, ApiError> {
        let action = Action::Create { body: json_body(ask.json), options: options(ask.options)? };
        self.request(user, ask.key, ask.subresource, action)
    }

    /// Runs a request for the objects of a kind.
    async fn run(
        &self,
        user: Arc<User>,
        key: Option<pb::Key>,
        action: Action,
    ) -> Result<Outcome, Status> {
        let run = async { self.api.call(self.request(user, key, String::new(), action)?).await };
        run.await.map_err(|error| status(&error))
    }

    /// Runs a request whose outcome is one object.
    async fn one(&self, request: Result<Request, ApiError>) -> Result<Reply<pb::Object>, Status> {
        self.one_of(request, &Projection::whole()).await
    }

    async fn one_of(
        &self,
        request: Result<Request, ApiError>,
        projection: &Projection,
    ) -> Result<Reply<pb::Object>, Status> {
        let run = async {
            let request = request?;
            let said = request.warnings.clone();
            match self.api.call(request).await? {
                Outcome::Object { object, .. } => projection.object(object.json, said.all()),
                Outcome::Status { status, .. } => {
                    let (json, warnings) = (status.to_bytes().into(), said.all());
                    Ok(pb::Object { json, warnings, ..pb::Object::default() })
                }
                Outcome::List(_) | Outcome::Watch(_) => {
                    Err(ApiError::Internal("not a single object".into()))
                }
            }
        };
        run.await.map(Reply::new).map_err(|error| status(&error))
    }

    /// Carries out the items of a batch and answers for each, in order.
    async fn batch<T, F, R>(&self, items: Vec<T>, each: F) -> Result<Reply<pb::BatchReply>, Status>
    where
        F: Fn(T) -> R,
        R: Future<Output = Result<Outcome, ApiError>>,
    {
        if items.len() > BATCH_ITEMS_MAX {
            let message = format!("a batch has at most {BATCH_ITEMS_MAX} items");
            return Err(status(&ApiError::bad_request(message)));
        }
        let answers = futures::stream::iter(items).map(each).buffered(BATCH_PARALLEL);
        let items = answers
            .map(|result| match result {
                Ok(Outcome::Object { object, .. }) => made(&object.json),
                Ok(_) => pb::ItemReply::default(),
                Err(error) => {
                    let status = bounded_status(&error).to_bytes().into();
                    pb::ItemReply { status, ..pb::ItemReply::default() }
                }
            })
            .collect()
            .await;
        Ok(Reply::new(pb::BatchReply { items }))
    }
}

type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Objects for Service {
    type ListStream = Streamed<pb::ListChunk>;
    type WatchStream = Streamed<pb::WatchEvent>;

    async fn get(&self, call: Call<pb::GetRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        let action = Action::Get { version: ask.resource_version };
        let projection = match ask.projection {
            None => Projection::whole(),
            given => self.projection(given, ask.key.as_ref())?,
        };
        let request = self.request(user, ask.key, ask.subresource, action);
        self.one_of(request, &projection).await
    }

    async fn list(&self, call: Call<pb::ListRequest>) -> Result<Reply<Self::ListStream>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        let projection = self.projection(ask.projection, ask.key.as_ref())?;
        let action = Action::List(ListOptions {
            labels: ask.label_selector,
            fields: ask.field_selector,
            limit: usize::try_from(ask.limit).unwrap_or(0),
            continue_token: ask.continue_token,
            version: ask.resource_version,
            version_match: ask.resource_version_match,
        });
        let Outcome::List(list) = self.run(user, ask.key, action).await? else {
            return Err(Status::internal("not a list"));
        };
        let (revision, mut items) = (list.revision, list.items.into_iter());
        let mut token = Some(list.continue_token);
        let chunks = std::iter::from_fn(move || {
            let chunk = next_chunk(&mut items, &projection);
            // The last chunk carries the token, and is sent even when it is empty.
            let last = items.len() == 0;
            let token = if last { Some(token.take()?) } else { None };
            Some(chunk.map_err(|error| status(&error)).map(|items| pb::ListChunk {
                revision,
                items,
                continue_token: token.unwrap_or_default(),
            }))
        });
        Ok(Reply::new(Box::pin(futures::stream::iter(chunks))))
    }

    async fn watch(
        &self,
        call: Call<pb::WatchRequest>,
    ) -> Result<Reply<Self::WatchStream>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        let projection = self.projection(ask.projection, ask.key.as_ref())?;
        let initial = ask.revision == 0;
        let version = if initial { String::new() } else { ask.revision.to_string() };
        let action = Action::Watch(WatchOptions {
            list: ListOptions {
                labels: ask.label_selector,
                fields: ask.field_selector,
                version,
                version_match: if initial { "NotOlderThan".into() } else { String::new() },
                ..ListOptions::default()
            },
            bookmarks: true,
            initial_events: initial.then_some(true),
            timeout: None,
        });
        let Outcome::Watch(watcher) = self.run(user, ask.key, action).await? else {
            return Err(Status::internal("not a watch"));
        };
        // Nothing is queued: the connection asks for events when it has room, until an error ends them.
        let events = futures::stream::try_unfold(watcher, |mut watcher| async {
            loop {
                let event = match tokio::time::timeout(BOOKMARK_AFTER, watcher.next()).await {
                    Ok(event) => Some(event.map_err(|error| status(&error))?),
                    Err(_quiet) => watcher.bookmark(),
                };
                if let Some(event) = event {
                    return Ok::<_, Status>(Some((event, watcher)));
                }
            }
        });
        let events = events.map(move |event| convert(event?, &projection));
        Ok(Reply::new(Box::pin(events.take_until(self.ctx.shutdown.clone().cancelled_owned()))))
    }

    async fn create(&self, call: Call<pb::CreateRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = user(&call)?;
        self.one(self.creation(user, call.into_inner())).await
    }

    async fn create_many(
        &self,
        call: Call<pb::CreateManyRequest>,
    ) -> Result<Reply<pb::BatchReply>, Status> {
        let user = user(&call)?;
        self.batch(call.into_inner().items, |ask| {
            let request = self.creation(user.clone(), ask);
            async move { self.api.call(request?).await }
        })
        .await
    }

    async fn update(&self, call: Call<pb::UpdateRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        let options = options(ask.options).map_err(|error| status(&error))?;
        let action = Action::Update { body: json_body(ask.json), options };
        self.one(self.request(user, ask.key, ask.subresource, action)).await
    }

    async fn patch(&self, call: Call<pb::PatchRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        let (kind, format) = match ask.r#type() {
            pb::patch_request::Type::Merge => (PatchType::Merge, Format::Json),
            pb::patch_request::Type::Json => (PatchType::Json, Format::Json),
            pb::patch_request::Type::Strategic => (PatchType::Strategic, Format::Json),
            pb::patch_request::Type::Apply => (PatchType::Apply, Format::Yaml),
        };
        let options = options(ask.options).map_err(|error| status(&error))?;
        let body = Body { bytes: ask.body, format };
        let action = Action::Patch { kind, body, force: ask.force, options };
        self.one(self.request(user, ask.key, ask.subresource, action)).await
    }

    async fn delete(&self, call: Call<pb::DeleteRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        let action = Action::Delete(DeleteOptions {
            uid: non_empty(ask.uid),
            version: non_empty(ask.resource_version),
            grace_s: ask.grace_period_seconds,
            propagation: non_empty(ask.propagation_policy),
            dry_run: ask.dry_run,
            ..DeleteOptions::default()
        });
        self.one(self.request(user, ask.key, String::new(), action)).await
    }

    async fn delete_collection(
        &self,
        call: Call<pb::DeleteCollectionRequest>,
    ) -> Result<Reply<pb::DeleteCollectionReply>, Status> {
        let user = user(&call)?;
        let ask = call.into_inner();
        let action = Action::DeleteCollection {
            list: ListOptions {
                labels: ask.label_selector,
                fields: ask.field_selector,
                ..ListOptions::default()
            },
            options: DeleteOptions {
                grace_s: ask.grace_period_seconds,
                propagation: non_empty(ask.propagation_policy),
                dry_run: ask.dry_run,
                ..DeleteOptions::default()
            },
        };
        let deleted = match self.run(user, ask.key, action).await? {
            Outcome::List(list) => i64::try_from(list.items.len()).unwrap_or(i64::MAX),
            _ => 0,
        };
        Ok(Reply::new(pb::DeleteCollectionReply { deleted }))
    }

    async fn bind(&self, call: Call<pb::BindRequest>) -> Result<Reply<pb::BatchReply>, Status> {
        let user = user(&call)?;
        let pods = self.api.resource("", "v1", "pods");
        let options = WriteOptions { manager: "scheduler".into(), ..WriteOptions::default() };
        self.batch(call.into_inner().items, |item| {
            let (user, pods, options) = (user.clone(), pods.clone(), options.clone());
            async move {
                let body = json_body(Bytes::new());
                let request = Request {
                    action: Action::Create { body, options: options.clone() },
                    ..Request::read(user, pods, "binding", &item.namespace, &item.name)
                };
                // What the scheduler would send over HTTP.
                let binding = apimachinery::json!({
                    "apiVersion": "v1", "kind": "Binding",
                    "metadata": {
                        "name": request.name.as_str(), "namespace": request.namespace.as_str(),
                        "uid": item.uid,
                    },
                    "target": {"kind": "Node", "name": item.node},
                });
                let bound = self.api.assign(&request, binding, &options);
                self.api.counted(&request, bound).await
            }
        })
        .await
    }

    async fn update_status(
        &self,
        call: Call<pb::UpdateStatusRequest>,
    ) -> Result<Reply<pb::BatchReply>, Status> {
        let user = user(&call)?;
        self.batch(call.into_inner().items, |item| {
            let user = user.clone();
            async move {
                let mut patch = apimachinery::codec::json::parse(&item.merge_patch)?;
                for (field, value) in
                    [("uid", &item.uid), ("resourceVersion", &item.resource_version)]
                {
                    if !value.is_empty() {
                        patch.set_at(&["metadata", field], value.as_str());
                    }
                }
                let manager = user.name.rsplit(':').next().unwrap_or_default().to_owned();
                let options = WriteOptions { manager, ..WriteOptions::default() };
                let action = Action::Patch {
                    kind: if item.strategic { PatchType::Strategic } else { PatchType::Merge },
                    body: json_body(patch.to_bytes().into()),
                    force: false,
                    options,
                };
                self.api.call(self.request(user, item.key, "status".into(), action)?).await
            }
        })
        .await
    }

    async fn resources(
        &self,
        call: Call<pb::ResourcesRequest>,
    ) -> Result<Reply<pb::ResourcesReply>, Status> {
        let user = user(&call)?;
        let path = Attributes { verb: "get", path: "/apis", ..Attributes::default() };
        self.api.authorizer.check(&user, &path).map_err(|error| status(&error))?;
        let wants_changed = call.get_ref().changed;
        if wants_changed {
            self.api.catch_up().await.map_err(|error| status(&error))?;
        }
        let changed = |row: &Resource| {
            let (verb, group, resource) = ("watch", &*row.group, &*row.plural);
            let all = Attributes { verb, group, resource, ..Attributes::default() };
            let is_told = wants_changed
                && row.verbs.iter().any(|has| has == verb)
                && self.api.authorizer.allows(&user, &all);
            if is_told { self.api.shelf(row).changed() } else { 0 }
        };
        let texts = |list: &[std::borrow::Cow<'static, str>]| -> Vec<String> {
            list.iter().map(ToString::to_string).collect()
        };
        let catalog = self.api.catalog.load();
        let kinds = catalog.all().iter().map(|row| pb::ResourceKind {
            resource: Some(pb::Resource {
                group: row.group.to_string(),
                version: row.version.to_string(),
                resource: row.plural.to_string(),
            }),
            kind: row.kind.to_string(),
            singular: row.singular.to_string(),
            short_names: texts(&row.short_names),
            categories: texts(&row.categories),
            namespaced: row.namespaced,
            verbs: texts(&row.verbs),
            subresources: row.subresources.iter().map(|s| s.name.to_string()).collect(),
            columns: row.columns.iter().map(column).collect(),
            changed: changed(row),
        });
        Ok(Reply::new(pb::ResourcesReply { kinds: kinds.collect() }))
    }
}

fn column(column: &api::printers::Column) -> pb::Column {
    pb::Column { name: column.name.to_string(), wide: column.priority > 0 }
}

/// Refuses a projection that would hold everybody up: each of its fields is looked for in each object.
fn check_fields(fields: &[String]) -> Result<(), ApiError> {
    let deep = |field: &String| field.split('.').nth(FIELD_DEPTH_MAX).is_some();
    if fields.len() <= FIELDS_MAX && !fields.iter().any(deep) {
        return Ok(());
    }
    Err(ApiError::bad_request(format!(
        "a projection has at most {FIELDS_MAX} fields, each at most {FIELD_DEPTH_MAX} names deep"
    )))
}

fn convert(event: Event, projection: &Projection) -> Result<pb::WatchEvent, Status> {
    use pb::watch_event::Type;
    let kind = match event.kind {
        EventKind::Added => Type::Added,
        EventKind::Modified => Type::Modified,
        EventKind::Deleted => Type::Deleted,
        EventKind::Bookmark => Type::Bookmark,
    };
    let object = if kind == Type::Bookmark {
        pb::Object { revision: event.entry.revision, ..pb::Object::default() }
    } else {
        let object =
            projection.object(event.entry.bytes.clone(), Vec::new()).map_err(|e| status(&e))?;
        pb::Object { revision: event.entry.revision, ..object }
    };
    Ok(pb::WatchEvent {
        r#type: kind.into(),
        object: Some(object),
        initial_done: event.initial_end,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_projection_is_bounded() {
        let deep = |names: usize| vec!["a"; names].join(".");
        let refused = |fields: Vec<String>| check_fields(&fields).is_err();
        assert!(!refused(vec!["spec".to_owned(); FIELDS_MAX]));
        assert!(refused(vec!["spec".to_owned(); FIELDS_MAX + 1]));
        assert!(!refused(vec![deep(FIELD_DEPTH_MAX)]) && refused(vec![deep(FIELD_DEPTH_MAX + 1)]));
    }

    #[test]
    fn an_error_with_many_causes_fits_into_headers() {
        let mut errors = apimachinery::error::FieldErrors::new();
        (0..1000).for_each(|i| errors.invalid(format_args!("spec.ä[{i}]"), "ä", "must not be ä"));
        let status = status(&ApiError::invalid("", "Pod", "a", errors));
        let headers = status.metadata().clone().into_headers();
        let bytes: usize = headers.values().map(|value| value.len()).sum();
        assert!(bytes + 3 * status.message().len() < 12 << 10);
        assert!(status.message().starts_with("Pod \"a\" is invalid: [spec.ä[0]"));
    }
}
