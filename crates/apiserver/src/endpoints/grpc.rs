//! The gRPC front end, used by Ironclad's own components and by automation. It builds the same
//! `Request`s as the REST front end.

use std::pin::Pin;
use std::sync::Arc;

use api::resource::Resource;
use apimachinery::error::{ApiError, ResourceName};
use apimachinery::raw_json::{FieldFilter, members};
use apimachinery::value::Value;
use auth::User;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use tonic::{Request as Call, Response as Reply, Status};
use wire::apiserver as pb;
use wire::apiserver::objects_server::Objects;

use crate::authorization::rbac::Attributes;
use crate::registry::Api;
use crate::registry::watch::{EventKind, WatchEvent};
use crate::request::{
    Action, Body, DeleteOptions, FieldValidation, Format, ListOptions, Outcome, PatchType, Request,
    WatchOptions, WriteOptions,
};
use crate::storage::cacher::entry::{Entry, metadata_brace};

/// An idle watch gets a bookmark after this long, so that it can resume from a recent revision.
const BOOKMARK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);

pub(crate) mod explain;
mod streams;

/// Maximum number of batch items processed concurrently.
const BATCH_CONCURRENCY: usize = 128;

/// Maximum number of items in one batch.
const MAX_BATCH_ITEMS: usize = 10_000;

/// Maximum number of fields in a projection, and maximum depth of each field path.
const MAX_PROJECTION_FIELDS: usize = 100;
const MAX_FIELD_DEPTH: usize = 32;

/// Maximum number of objects in one list chunk.
const CHUNK_ITEMS: usize = 500;

/// A list chunk ends with the object that brings it to this size. With the largest object it stays
/// below 4 MiB, the default message limit of gRPC clients.
const CHUNK_BYTES: usize = 1 << 20;

/// Implements the `Objects`, `Node` and `Images` gRPC services.
#[derive(Debug, Clone)]
pub(crate) struct GrpcService {
    pub(crate) api: Arc<Api>,
    pub(crate) ctx: daemon::Context,
}

/// A `Status` larger than this is truncated. It is sent twice in headers, and clients accept only
/// 16 KiB of headers.
const MAX_STATUS_BYTES: usize = 4 << 10;
const TRUNCATED_MESSAGE_CHARS: usize = 600;

/// Converts an API error to a gRPC status that carries the Kubernetes `Status` in its metadata.
fn to_grpc_status(error: &ApiError) -> Status {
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

/// Returns the Kubernetes `Status` of an error, truncated if it exceeds `MAX_STATUS_BYTES`.
fn bounded_status(error: &ApiError) -> Value {
    let mut body = error.to_status();
    if body.to_bytes().len() > MAX_STATUS_BYTES {
        let message: String =
            error.message().chars().take(TRUNCATED_MESSAGE_CHARS).chain(" …".chars()).collect();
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
        let object = projection.apply(entry.bytes.clone(), Vec::new())?;
        bytes += prost::Message::encoded_len(&object);
        chunk.push(object);
    }

    Ok(chunk)
}

fn authenticated_user<T>(call: &Call<T>) -> Result<Arc<User>, Status> {
    let user = call.extensions().get::<Arc<User>>().cloned();
    user.ok_or_else(|| to_grpc_status(&ApiError::Unauthorized))
}

/// Selects the fields of an object that are sent to the client.
#[derive(Debug, Clone, Default)]
struct Projection {
    keep: FieldFilter,
    /// If table cells are requested, the resource that defines the columns and the clock for ages.
    cells: Option<(Arc<Resource>, daemon::Clock)>,
}

impl Projection {
    fn all_fields() -> Self {
        let mut projection = Self::default();
        projection.keep.set(&[""; 0], true);
        projection
    }

    /// Keeps only the given dotted paths and the identifying metadata. An empty list keeps
    /// everything.
    fn from_fields(fields: &[String], managed_fields: bool) -> Self {
        let mut projection = Self::all_fields();
        if !fields.is_empty() {
            projection.keep = FieldFilter::default();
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

    fn apply(&self, json: Bytes, warnings: Vec<String>) -> Result<pb::Object, ApiError> {
        let mut cells = Vec::new();
        if let Some((resource, clock)) = &self.cells {
            let value = apimachinery::codec::json::parse(&json)?;
            cells = api::printers::table_cells(resource, &value, clock.now())
                .iter()
                .map(cell_text)
                .collect();
        }

        let json =
            if self.keep.keeps_everything() { json } else { self.keep.project(&json).into() };
        let mut object = pb::Object { warnings, cells, ..pb::Object::default() };

        for (name, value) in metadata_members(&json) {
            let field = match name {
                b"namespace" => &mut object.namespace,
                b"name" => &mut object.name,
                b"uid" => &mut object.uid,
                b"resourceVersion" => {
                    object.revision = decode_string(value).parse().unwrap_or(0);
                    continue;
                }
                _ => continue,
            };
            *field = decode_string(value);
        }

        Ok(pb::Object { json, ..object })
    }
}

/// Iterates over the members of an object's metadata without parsing the object.
fn metadata_members(json: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let metadata = metadata_brace(json).map_or(&[][..], |at| &json[at..]);
    members(metadata).map(|(name, at)| (name, &metadata[at]))
}

/// Builds the batch item reply that identifies a written object.
fn item_reply(json: &[u8]) -> pb::ItemReply {
    let mut reply = pb::ItemReply::default();
    for (name, value) in metadata_members(json) {
        match name {
            b"name" => reply.name = decode_string(value),
            b"uid" => reply.uid = decode_string(value),
            b"resourceVersion" => reply.revision = decode_string(value).parse().unwrap_or(0),
            _ => {}
        }
    }

    reply
}

fn decode_string(json: &[u8]) -> String {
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

fn write_options(given: Option<pb::Options>) -> Result<WriteOptions, ApiError> {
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

impl GrpcService {
    fn resolve_resource(&self, key: &pb::Key) -> Result<Arc<Resource>, ApiError> {
        let name = key.resource.clone().unwrap_or_default();
        let catalog = self.api.catalog.load();
        catalog.find(&name.group, &name.version, &name.resource).cloned().ok_or(
            ApiError::NotFound {
                resource: ResourceName::new(name.group, "resources"),
                name: name.resource,
            },
        )
    }

    fn build_request(
        &self,
        user: Arc<User>,
        key: Option<pb::Key>,
        subresource: String,
        action: Action,
    ) -> Result<Request, ApiError> {
        let key = key.ok_or_else(|| ApiError::bad_request("key is required"))?;
        let resource = self.resolve_resource(&key)?;
        let request = Request::new_get(user, resource, &subresource, &key.namespace, &key.name);
        Ok(Request { action, ..request })
    }

    fn build_projection(
        &self,
        requested: Option<pb::Projection>,
        key: Option<&pb::Key>,
    ) -> Result<Projection, Status> {
        let requested = requested.unwrap_or_default();
        check_fields(&requested.fields).map_err(|error| to_grpc_status(&error))?;

        let resource =
            key.filter(|_| requested.cells).and_then(|key| self.resolve_resource(key).ok());
        Ok(Projection {
            cells: resource.map(|resource| (resource, self.ctx.clock.clone())),
            ..Projection::from_fields(&requested.fields, requested.managed_fields)
        })
    }

    fn create_request(
        &self,
        user: Arc<User>,
        message: pb::CreateRequest,
    ) -> Result<Request, ApiError> {
        let action = Action::Create {
            body: json_body(message.json),
            options: write_options(message.options)?,
        };
        self.build_request(user, message.key, message.subresource, action)
    }

    /// Runs a request on a collection.
    async fn run(
        &self,
        user: Arc<User>,
        key: Option<pb::Key>,
        action: Action,
    ) -> Result<Outcome, Status> {
        let run =
            async { self.api.call(self.build_request(user, key, String::new(), action)?).await };
        run.await.map_err(|error| to_grpc_status(&error))
    }

    /// Runs a request that returns one object.
    async fn run_single(
        &self,
        request: Result<Request, ApiError>,
    ) -> Result<Reply<pb::Object>, Status> {
        self.run_single_projected(request, &Projection::all_fields()).await
    }

    async fn run_single_projected(
        &self,
        request: Result<Request, ApiError>,
        projection: &Projection,
    ) -> Result<Reply<pb::Object>, Status> {
        let run = async {
            let request = request?;
            let collected_warnings = request.warnings.clone();
            match self.api.call(request).await? {
                Outcome::Object { object, .. } => {
                    projection.apply(object.json, collected_warnings.all())
                }
                Outcome::Status { status, .. } => {
                    let json = status.to_bytes().into();
                    let warnings = collected_warnings.all();
                    Ok(pb::Object { json, warnings, ..pb::Object::default() })
                }
                Outcome::List(_) | Outcome::Watch(_) => {
                    Err(ApiError::Internal("not a single object".into()))
                }
            }
        };

        run.await.map(Reply::new).map_err(|error| to_grpc_status(&error))
    }

    /// Runs the items of a batch concurrently and returns their results in order.
    async fn run_batch<T, F, R>(
        &self,
        items: Vec<T>,
        run_item: F,
    ) -> Result<Reply<pb::BatchReply>, Status>
    where
        F: Fn(T) -> R,
        R: Future<Output = Result<Outcome, ApiError>>,
    {
        if items.len() > MAX_BATCH_ITEMS {
            let message = format!("a batch has at most {MAX_BATCH_ITEMS} items");
            return Err(to_grpc_status(&ApiError::bad_request(message)));
        }

        let results = futures::stream::iter(items).map(run_item).buffered(BATCH_CONCURRENCY);
        let items = results
            .map(|result| match result {
                Ok(Outcome::Object { object, .. }) => item_reply(&object.json),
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
impl Objects for GrpcService {
    type ListStream = Streamed<pb::ListChunk>;
    type WatchStream = Streamed<pb::WatchEvent>;

    async fn get(&self, call: Call<pb::GetRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let action = Action::Get { version: message.resource_version };

        let projection = match message.projection {
            None => Projection::all_fields(),
            given => self.build_projection(given, message.key.as_ref())?,
        };

        let request = self.build_request(user, message.key, message.subresource, action);
        self.run_single_projected(request, &projection).await
    }

    async fn list(&self, call: Call<pb::ListRequest>) -> Result<Reply<Self::ListStream>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let projection = self.build_projection(message.projection, message.key.as_ref())?;

        let action = Action::List(ListOptions {
            labels: message.label_selector,
            fields: message.field_selector,
            limit: usize::try_from(message.limit).unwrap_or(0),
            continue_token: message.continue_token,
            version: message.resource_version,
            version_match: message.resource_version_match,
        });

        let Outcome::List(list) = self.run(user, message.key, action).await? else {
            return Err(Status::internal("not a list"));
        };

        let revision = list.revision;
        let mut items = list.items.into_iter();
        let mut token = Some(list.continue_token);

        let chunks = std::iter::from_fn(move || {
            let chunk = next_chunk(&mut items, &projection);

            // The last chunk carries the token, and is sent even when it is empty.
            let last = items.len() == 0;
            let token = if last { Some(token.take()?) } else { None };
            Some(chunk.map_err(|error| to_grpc_status(&error)).map(|items| pb::ListChunk {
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
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let projection = self.build_projection(message.projection, message.key.as_ref())?;
        let initial = message.revision == 0;
        let version = if initial { String::new() } else { message.revision.to_string() };

        let action = Action::Watch(WatchOptions {
            list: ListOptions {
                labels: message.label_selector,
                fields: message.field_selector,
                version,
                version_match: if initial { "NotOlderThan".into() } else { String::new() },
                ..ListOptions::default()
            },
            bookmarks: true,
            initial_events: initial.then_some(true),
            timeout: None,
        });

        let Outcome::Watch(watcher) = self.run(user, message.key, action).await? else {
            return Err(Status::internal("not a watch"));
        };

        // Events are not buffered. The connection polls for the next one when it can send, until an
        // error ends the stream.
        let events = futures::stream::try_unfold(watcher, |mut watcher| async {
            loop {
                let event = match tokio::time::timeout(BOOKMARK_INTERVAL, watcher.next()).await {
                    Ok(event) => Some(event.map_err(|error| to_grpc_status(&error))?),
                    Err(_quiet) => watcher.bookmark(),
                };

                if let Some(event) = event {
                    return Ok::<_, Status>(Some((event, watcher)));
                }
            }
        });

        let events = events.map(move |event| to_watch_event(event?, &projection));
        Ok(Reply::new(Box::pin(events.take_until(self.ctx.shutdown.clone().cancelled_owned()))))
    }

    async fn create(&self, call: Call<pb::CreateRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = authenticated_user(&call)?;
        self.run_single(self.create_request(user, call.into_inner())).await
    }

    async fn create_many(
        &self,
        call: Call<pb::CreateManyRequest>,
    ) -> Result<Reply<pb::BatchReply>, Status> {
        let user = authenticated_user(&call)?;
        self.run_batch(call.into_inner().items, |message| {
            let request = self.create_request(user.clone(), message);
            async move { self.api.call(request?).await }
        })
        .await
    }

    async fn update(&self, call: Call<pb::UpdateRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let options = write_options(message.options).map_err(|error| to_grpc_status(&error))?;
        let action = Action::Update { body: json_body(message.json), options };
        self.run_single(self.build_request(user, message.key, message.subresource, action)).await
    }

    async fn patch(&self, call: Call<pb::PatchRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let (kind, format) = match message.r#type() {
            pb::patch_request::Type::Merge => (PatchType::Merge, Format::Json),
            pb::patch_request::Type::Json => (PatchType::Json, Format::Json),
            pb::patch_request::Type::Strategic => (PatchType::Strategic, Format::Json),
            pb::patch_request::Type::Apply => (PatchType::Apply, Format::Yaml),
        };

        let options = write_options(message.options).map_err(|error| to_grpc_status(&error))?;
        let body = Body { bytes: message.body, format };
        let action = Action::Patch { kind, body, force: message.force, options };
        self.run_single(self.build_request(user, message.key, message.subresource, action)).await
    }

    async fn delete(&self, call: Call<pb::DeleteRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let action = Action::Delete(DeleteOptions {
            uid: non_empty(message.uid),
            version: non_empty(message.resource_version),
            grace_period_seconds: message.grace_period_seconds,
            propagation: non_empty(message.propagation_policy),
            dry_run: message.dry_run,
            ..DeleteOptions::default()
        });
        self.run_single(self.build_request(user, message.key, String::new(), action)).await
    }

    async fn delete_collection(
        &self,
        call: Call<pb::DeleteCollectionRequest>,
    ) -> Result<Reply<pb::DeleteCollectionReply>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let action = Action::DeleteCollection {
            list: ListOptions {
                labels: message.label_selector,
                fields: message.field_selector,
                ..ListOptions::default()
            },
            options: DeleteOptions {
                grace_period_seconds: message.grace_period_seconds,
                propagation: non_empty(message.propagation_policy),
                dry_run: message.dry_run,
                ..DeleteOptions::default()
            },
        };

        let deleted = match self.run(user, message.key, action).await? {
            Outcome::List(list) => i64::try_from(list.items.len()).unwrap_or(i64::MAX),
            _ => 0,
        };
        Ok(Reply::new(pb::DeleteCollectionReply { deleted }))
    }

    async fn bind(&self, call: Call<pb::BindRequest>) -> Result<Reply<pb::BatchReply>, Status> {
        let user = authenticated_user(&call)?;
        let pods = self.api.resource("", "v1", "pods");
        let options = WriteOptions { manager: "scheduler".into(), ..WriteOptions::default() };

        self.run_batch(call.into_inner().items, |item| {
            let user = user.clone();
            let pods = pods.clone();
            let options = options.clone();

            async move {
                let body = json_body(Bytes::new());
                let request = Request {
                    action: Action::Create { body, options: options.clone() },
                    ..Request::new_get(user, pods, "binding", &item.namespace, &item.name)
                };

                // Build the Binding that a REST client would send.
                let binding = apimachinery::json!({
                    "apiVersion": "v1", "kind": "Binding",
                    "metadata": {
                        "name": request.name.as_str(), "namespace": request.namespace.as_str(),
                        "uid": item.uid,
                    },
                    "target": {"kind": "Node", "name": item.node},
                });

                let bound = self.api.apply_binding(&request, binding, &options);
                self.api.authorize_and_observe(&request, bound).await
            }
        })
        .await
    }

    async fn update_status(
        &self,
        call: Call<pb::UpdateStatusRequest>,
    ) -> Result<Reply<pb::BatchReply>, Status> {
        let user = authenticated_user(&call)?;
        self.run_batch(call.into_inner().items, |item| {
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
                self.api.call(self.build_request(user, item.key, "status".into(), action)?).await
            }
        })
        .await
    }

    async fn resources(
        &self,
        call: Call<pb::ResourcesRequest>,
    ) -> Result<Reply<pb::ResourcesReply>, Status> {
        let user = authenticated_user(&call)?;
        let path = Attributes { verb: "get", path: "/apis", ..Attributes::default() };
        self.api.authorizer.check(&user, &path).map_err(|error| to_grpc_status(&error))?;

        let wants_changed = call.get_ref().changed;
        if wants_changed {
            self.api.wait_until_fresh().await.map_err(|error| to_grpc_status(&error))?;
        }

        let changed = |row: &Resource| {
            let verb = "watch";
            let group = &*row.group;
            let resource = &*row.plural;
            let all = Attributes { verb, group, resource, ..Attributes::default() };
            let is_visible = wants_changed
                && row.verbs.iter().any(|has| has == verb)
                && self.api.authorizer.allows(&user, &all);
            if is_visible { self.api.resource_cache(row).last_change_revision() } else { 0 }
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

fn column(column: &api::resource::Column) -> pb::Column {
    pb::Column { name: column.name.to_string(), wide: column.priority > 0 }
}

/// Rejects a projection that is too expensive, since every field is looked up in every object.
fn check_fields(fields: &[String]) -> Result<(), ApiError> {
    let deep = |field: &String| field.split('.').nth(MAX_FIELD_DEPTH).is_some();
    if fields.len() <= MAX_PROJECTION_FIELDS && !fields.iter().any(deep) {
        return Ok(());
    }

    Err(ApiError::bad_request(format!(
        "a projection has at most {MAX_PROJECTION_FIELDS} fields, each at most {MAX_FIELD_DEPTH} names deep"
    )))
}

fn to_watch_event(event: WatchEvent, projection: &Projection) -> Result<pb::WatchEvent, Status> {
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
        let object = projection
            .apply(event.entry.bytes.clone(), Vec::new())
            .map_err(|e| to_grpc_status(&e))?;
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
    fn projection_size_is_limited() {
        let deep = |names: usize| vec!["a"; names].join(".");
        let is_rejected = |fields: Vec<String>| check_fields(&fields).is_err();
        assert!(!is_rejected(vec!["spec".to_owned(); MAX_PROJECTION_FIELDS]));
        assert!(is_rejected(vec!["spec".to_owned(); MAX_PROJECTION_FIELDS + 1]));

        assert!(
            !is_rejected(vec![deep(MAX_FIELD_DEPTH)])
                && is_rejected(vec![deep(MAX_FIELD_DEPTH + 1)])
        );
    }

    #[test]
    fn large_status_is_truncated_to_fit_headers() {
        let mut errors = apimachinery::error::FieldErrors::new();
        (0..1000).for_each(|i| errors.invalid(format_args!("spec.ä[{i}]"), "ä", "must not be ä"));

        let status = to_grpc_status(&ApiError::invalid("", "Pod", "a", errors));
        let headers = status.metadata().clone().into_headers();
        let bytes: usize = headers.values().map(|value| value.len()).sum();
        assert!(bytes + 3 * status.message().len() < 12 << 10);
        assert!(status.message().starts_with("Pod \"a\" is invalid: [spec.ä[0]"));
    }
}
