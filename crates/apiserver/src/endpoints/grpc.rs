//! The gRPC front end, used by Ironclad's own components and by automation. It builds the same
//! `Request`s as the REST front end, and `authorization` checks each of them.

use std::pin::Pin;
use std::sync::Arc;

use apimachinery::Subresource;
use apimachinery::error::ApiError;
use auth::User;
use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use tonic::service::Routes;
use tonic::{Request as Call, Response as Reply, Status, Streaming};
use wire::apiserver as pb;
use wire::apiserver::objects_server::Objects;

use super::aggregator::Aggregator;
use super::audit_details;
use super::errors::{bounded_status, to_grpc_status};
use super::filters::{BODY_TIMEOUT, body_timeout_error, request_user};
use crate::audit;
use crate::egress::node_client::NodeConnections;
use crate::endpoints::grpc::projection::{Projection, check_fields, item_reply};
use crate::registry::watch::{EventKind, WatchEvent};
use crate::registry::{Outcome, Registry};
use crate::request::{
    Action, Body, DeleteOptions, FieldValidation, Format, ListOptions, PatchType, Request,
    WatchOptions, WriteOptions,
};
use authorization::{CallAuthorizer, ObjectCall};
pub(crate) use blobs::release_store;
pub(crate) use containers::NODE_CALL_LIMITS;

/// An idle watch gets a bookmark after this long, so that it can resume from a recent revision.
const BOOKMARK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);

/// Response metadata of a watch. A client must relist if the value differs from that of its last list.
const HISTORY_ID_KEY: &str = "ironclad-history-id";

mod aggregated;
pub(crate) mod authorization;
mod blobs;
mod containers;
mod diagnose;
pub(crate) mod explain;
mod history;
mod host_ports;
mod json_struct;
mod manifests;
pub(crate) mod projection;
mod streams;
mod time_slice;
mod usage_history;
mod volumes;

/// Maximum number of batch items processed concurrently.
const BATCH_CONCURRENCY: usize = 128;

/// Maximum number of objects in one list chunk.
const CHUNK_ITEMS: usize = 500;

/// A list chunk ends with the object that brings it to this size. With the largest object it stays
/// below 4 MiB, the default message limit of gRPC clients.
const CHUNK_BYTES: usize = 1 << 20;

/// Implements the `Objects`, `Manifests`, `History`, `Node`, `Images`, `Blobs`, `ImageSources`,
/// `Containers`, `HostPorts` and `Volumes` gRPC services.
#[derive(Debug, Clone)]
pub(crate) struct GrpcService {
    pub(crate) registry: Arc<Registry>,
    pub(crate) authorizer: Arc<CallAuthorizer>,
    pub(crate) aggregator: Arc<Aggregator>,
    pub(crate) nodes: Arc<NodeConnections>,
    pub(crate) images: Arc<crate::image_registry::ImageRegistry>,
    /// Enforces the [`NODE_CALL_LIMITS`].
    pub(crate) node_calls: Arc<daemon::KeyedLimiter>,
    /// The files of a cluster upgrade, if this server keeps any.
    pub(crate) releases: Option<oci::blob_server::BlobServer>,
    pub(crate) ctx: daemon::Context,
}

/// Builds the router for the gRPC services.
pub(crate) fn routes(service: GrpcService, checker: Arc<super::health::HealthChecker>) -> Routes {
    let reflection = daemon::reflection_service(
        wire::DESCRIPTORS,
        &[
            "ironclad.api.v1.Containers",
            "ironclad.api.v1.Diagnosis",
            "ironclad.api.v1.History",
            "ironclad.api.v1.HostPorts",
            "ironclad.api.v1.Images",
            "ironclad.api.v1.Manifests",
            "ironclad.api.v1.Node",
            "ironclad.api.v1.Objects",
            "ironclad.api.v1.Placement",
        ],
    );

    let (reporter, health) = tonic_health::server::health_reporter();
    let node = pb::node_server::NodeServer::new(service.clone());
    let images = pb::images_server::ImagesServer::new(service.clone());
    let containers = pb::containers_server::ContainersServer::new(service.clone());
    let host_ports = pb::host_ports_server::HostPortsServer::new(service.clone());
    let volumes = pb::volumes_server::VolumesServer::new(service.clone());
    let blobs = pb::blobs_server::BlobsServer::new(service.clone());
    let image_sources = pb::image_sources_server::ImageSourcesServer::new(service.clone());
    let history = pb::history_server::HistoryServer::new(service.clone());
    let objects = pb::objects_server::ObjectsServer::new(service.clone());
    let manifests = pb::manifests_server::ManifestsServer::new(service.clone());
    service.ctx.tasks.spawn_loop("health checks", checker.monitor(reporter));

    let placement = explain::ExplainService::new(
        service.registry.storage.clone(),
        service.authorizer.clone(),
        service.ctx.clone(),
    );
    let diagnosis = diagnose::DiagnosisService::new(service, placement.clone());
    let diagnosis = pb::diagnosis_server::DiagnosisServer::new(diagnosis);
    let placement = pb::placement_server::PlacementServer::new(placement);

    Routes::new(objects)
        .add_service(manifests)
        .add_service(history)
        .add_service(node)
        .add_service(images)
        .add_service(containers)
        .add_service(host_ports)
        .add_service(volumes)
        .add_service(blobs)
        .add_service(image_sources)
        .add_service(diagnosis)
        .add_service(placement)
        .add_service(reflection)
        .add_service(health)
        .prepare()
}

/// Takes the objects of the next list chunk from `entries`.
fn next_chunk(
    entries: &mut impl Iterator<Item = Bytes>,
    projection: &Projection,
) -> Result<Vec<pb::Object>, ApiError> {
    let mut chunk = Vec::new();
    let mut bytes = 0;

    while chunk.len() < CHUNK_ITEMS
        && bytes < CHUNK_BYTES
        && let Some(json) = entries.next()
    {
        let object = projection.apply(json, Vec::new())?;
        bytes += prost::Message::encoded_len(&object);
        chunk.push(object);
    }

    Ok(chunk)
}

fn authenticated_user<T>(call: &Call<T>) -> Result<Arc<User>, Status> {
    request_user(call.extensions()).map_err(|error| to_grpc_status(&error))
}

/// Waits for the first message of a client stream. The call cannot be authorized before that, so
/// the wait is bounded.
async fn first_message<T>(input: &mut Streaming<T>) -> Result<Option<T>, Status> {
    let message = tokio::time::timeout(BODY_TIMEOUT, input.message()).await;
    message.unwrap_or_else(|_| Err(to_grpc_status(&body_timeout_error())))
}

fn write_options(options: Option<pb::Options>) -> Result<WriteOptions, ApiError> {
    let options = options.unwrap_or_default();
    let validation = match options.field_validation.as_str() {
        "" | "Warn" => FieldValidation::Warn,
        "Ignore" => FieldValidation::Ignore,
        "Strict" => FieldValidation::Strict,
        unsupported => {
            let mut errors = apimachinery::error::FieldErrors::new();
            errors.not_supported("fieldValidation", unsupported, &["Ignore", "Strict", "Warn"]);
            return Err(ApiError::invalid("meta.k8s.io", "Options", "", errors));
        }
    };

    if !options.dry_run && !options.assumed.is_empty() {
        return Err(ApiError::BadRequest("only a dry run can assume objects".to_owned()));
    }
    let assumed = options.assumed.iter().map(|object| apimachinery::codec::json::parse(object));

    let manager_given = !options.field_manager.is_empty();
    let manager = if manager_given { options.field_manager } else { "unknown".into() };
    Ok(WriteOptions {
        dry_run: options.dry_run,
        assumed: assumed.map(|object| object.map(Arc::new)).collect::<Result<_, _>>()?,
        manager,
        manager_given,
        validation,
        named_by_key: true,
        ..WriteOptions::default()
    })
}

fn json_body(bytes: Bytes) -> Body {
    Body { bytes, format: Format::Json }
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|t| !t.is_empty())
}

fn create_call(user: Arc<User>, message: pb::CreateRequest) -> Result<ObjectCall, ApiError> {
    let options = write_options(message.options)?;
    let action = Action::Create { body: json_body(message.json), options };
    Ok(ObjectCall { user, key: message.key, subresource: message.subresource, action })
}

impl GrpcService {
    fn build_projection(
        &self,
        requested: Option<pb::Projection>,
        key: Option<&pb::Key>,
    ) -> Result<Projection, Status> {
        let requested = requested.unwrap_or_default();
        check_fields(&requested.fields).map_err(|error| to_grpc_status(&error))?;

        let name = key.filter(|_| requested.cells).and_then(|key| key.resource.as_ref());
        let resource = name.and_then(|name| {
            self.registry.storage.find_resource(&name.group, &name.version, &name.resource)
        });
        Ok(Projection {
            cells: resource.map(|resource| (resource, self.ctx.clock.clone())),
            as_struct: requested.as_struct,
            ..Projection::from_fields(&requested.fields, requested.managed_fields)
        })
    }

    /// Runs an authorized request in the registry.
    async fn execute(&self, request: &Request) -> Result<Outcome, ApiError> {
        self.authorizer.observe(request, self.registry.run(request)).await
    }

    /// Runs a request on a collection.
    async fn run(
        &self,
        user: Arc<User>,
        key: Option<pb::Key>,
        action: Action,
    ) -> Result<Outcome, Status> {
        let call = ObjectCall { user, key, subresource: String::new(), action };
        let run = async { self.execute(&self.authorizer.authorize_objects(call).await?).await };
        run.await.map_err(|error| to_grpc_status(&error))
    }

    /// Runs a request that returns one object.
    async fn run_single(&self, call: ObjectCall) -> Result<Reply<pb::Object>, Status> {
        self.run_single_projected(call, &Projection::all_fields()).await
    }

    /// Runs an update or patch. `action` builds it from the parsed write options.
    async fn run_write(
        &self,
        user: Arc<User>,
        key: Option<pb::Key>,
        subresource: String,
        options: Option<pb::Options>,
        action: impl FnOnce(WriteOptions) -> Action,
    ) -> Result<Reply<pb::Object>, Status> {
        let options = write_options(options).map_err(|error| to_grpc_status(&error))?;
        self.run_single(ObjectCall { user, key, subresource, action: action(options) }).await
    }

    async fn run_single_projected(
        &self,
        call: ObjectCall,
        projection: &Projection,
    ) -> Result<Reply<pb::Object>, Status> {
        let run = async {
            let request = self.authorizer.authorize_objects(call).await?;
            match self.execute(&request).await? {
                Outcome::Object { object, .. } => {
                    projection.apply(object.json, request.warnings.all())
                }
                Outcome::Status { status, .. } => {
                    let json = status.to_bytes().into();
                    let warnings = request.warnings.all();

                    // A client that waits for a deletion must not wait for a recreated object.
                    let uid = status["details"]["uid"].text().to_owned();
                    Ok(pb::Object { uid, json, warnings, ..pb::Object::default() })
                }
                Outcome::List(_) | Outcome::Watch(_) => {
                    Err(ApiError::Internal("not a single object".into()))
                }
            }
        };

        run.await.map(Reply::new).map_err(|error| to_grpc_status(&error))
    }

    /// Streams the JSON `items` of a list in chunks.
    fn list_reply(
        &self,
        mut items: impl ExactSizeIterator<Item = Bytes> + Send + Unpin + 'static,
        revision: i64,
        continue_token: String,
        projection: Projection,
    ) -> Reply<ResponseStream<pb::ListChunk>> {
        let mut token = Some(continue_token);
        let chunks = std::iter::from_fn(move || {
            let chunk = next_chunk(&mut items, &projection);

            // The last chunk carries the token, and is sent even when it is empty.
            let is_last_chunk = items.len() == 0;
            let token = if is_last_chunk { Some(token.take()?) } else { None };
            Some(chunk.map_err(|error| to_grpc_status(&error)).map(|items| pb::ListChunk {
                revision,
                items,
                continue_token: token.unwrap_or_default(),
            }))
        });
        let chunks = time_slice::run_stream(self.ctx.clock.clone(), futures::stream::iter(chunks));
        Reply::new(Box::pin(chunks))
    }

    /// Binds one pod to a node.
    async fn bind_pod(&self, user: Arc<User>, item: pb::Binding) -> Result<Outcome, ApiError> {
        let pods =
            pb::Resource { group: String::new(), version: "v1".into(), resource: "pods".into() };
        let key = pb::Key { resource: Some(pods), namespace: item.namespace, name: item.name };
        let options = WriteOptions { manager: "scheduler".into(), ..WriteOptions::default() };
        let action = Action::Create { body: json_body(Bytes::new()), options: options.clone() };

        let call = ObjectCall {
            user,
            key: Some(key),
            subresource: Subresource::Binding.to_string(),
            action,
        };
        let request = self.authorizer.authorize_objects(call).await?;

        // Build the Binding that a REST client would send.
        let binding = apimachinery::json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {
                "name": request.name.as_str(), "namespace": request.namespace.as_str(),
                "uid": item.uid,
            },
            "target": {"kind": "Node", "name": item.node},
        });

        if let Some(context) =
            audit::current().filter(|context| context.records(audit::Level::Request))
        {
            context.set_request_object(binding.clone());
        }

        let bound = self.registry.apply_binding(&request, binding, &options);
        self.authorizer.observe(&request, bound).await
    }

    /// Patches the status of one object.
    async fn patch_status(
        &self,
        user: Arc<User>,
        item: pb::StatusPatch,
    ) -> Result<Outcome, ApiError> {
        let if_set = |text: String| (!text.is_empty()).then_some(text);
        let options = WriteOptions {
            manager: user.name.rsplit(':').next().unwrap_or_default().to_owned(),
            required_uid: if_set(item.uid),
            required_version: if_set(item.resource_version),
            ..WriteOptions::default()
        };
        let action = Action::Patch {
            kind: if item.strategic { PatchType::Strategic } else { PatchType::Merge },
            body: json_body(item.merge_patch),
            force: false,
            options,
        };

        let subresource = Subresource::Status.to_string();
        let call = ObjectCall { user, key: item.key, subresource, action };
        self.execute(&self.authorizer.authorize_objects(call).await?).await
    }

    /// Runs the items of a batch concurrently and returns their results in order. The body limit
    /// filter has bounded their number.
    async fn run_batch<T, F, R>(
        &self,
        items: Vec<T>,
        run_item: F,
    ) -> Result<Reply<pb::BatchReply>, Status>
    where
        F: Fn(T) -> R,
        R: Future<Output = Result<Outcome, ApiError>>,
    {
        let slice = time_slice::TimeSlice::new(&self.ctx.clock);
        let running = futures::stream::iter(items)
            .map(|item| slice.run_item(audit_details::record_batch_item(run_item(item))));
        let results = running.buffered(BATCH_CONCURRENCY);
        let items = results
            .map(|result| match result {
                Ok(Outcome::Object { object, .. }) => item_reply(&object.json),
                Ok(_) => pb::ItemReply::default(),
                Err(error) => {
                    let status = bounded_status(&error).to_bytes().into();
                    pb::ItemReply { status, ..pb::ItemReply::default() }
                }
            })
            .collect();
        Ok(Reply::new(pb::BatchReply { items: slice.run_batch(items).await }))
    }
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Objects for GrpcService {
    type ListStream = ResponseStream<pb::ListChunk>;
    type WatchStream = ResponseStream<pb::WatchEvent>;

    async fn get(&self, call: Call<pb::GetRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = authenticated_user(&call)?;
        let mut message = call.into_inner();
        let projection = match message.projection.take() {
            None => Projection::all_fields(),
            requested => self.build_projection(requested, message.key.as_ref())?,
        };

        if let Some(remote) = self.find_remote(message.key.as_ref()) {
            let json = Box::pin(self.get_remote(&remote, &user, message)).await;
            let object = json.and_then(|json| projection.apply(json, Vec::new()));
            return object.map(Reply::new).map_err(|error| aggregated::remote_status(&error));
        }

        let action = Action::Get { version: message.resource_version };
        let call = ObjectCall { user, key: message.key, subresource: message.subresource, action };
        self.run_single_projected(call, &projection).await
    }

    async fn list(&self, call: Call<pb::ListRequest>) -> Result<Reply<Self::ListStream>, Status> {
        let user = authenticated_user(&call)?;
        let mut message = call.into_inner();
        let projection = self.build_projection(message.projection.take(), message.key.as_ref())?;

        if let Some(remote) = self.find_remote(message.key.as_ref()) {
            let list = Box::pin(self.list_remote(&remote, &user, message)).await;
            let list = list.map_err(|error| aggregated::remote_status(&error))?;
            let items = list.items.into_iter();
            return Ok(self.list_reply(items, list.revision, list.continue_token, projection));
        }
        if !message.subresource.is_empty() || !message.parameters.is_empty() {
            let message = "subresource and parameters are supported only for aggregated APIs";
            return Err(to_grpc_status(&ApiError::bad_request(message)));
        }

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

        let items = list.items.into_iter().map(|entry| entry.json());
        Ok(self.list_reply(items, list.revision, list.continue_token, projection))
    }

    async fn watch(
        &self,
        call: Call<pb::WatchRequest>,
    ) -> Result<Reply<Self::WatchStream>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let projection = self.build_projection(message.projection, message.key.as_ref())?;
        let wants_initial_events = message.revision == 0;
        let version =
            if wants_initial_events { String::new() } else { message.revision.to_string() };

        let action = Action::Watch(WatchOptions {
            list: ListOptions {
                labels: message.label_selector,
                fields: message.field_selector,
                version,
                version_match: if wants_initial_events {
                    "NotOlderThan".into()
                } else {
                    String::new()
                },
                ..ListOptions::default()
            },
            bookmarks: true,
            initial_events: wants_initial_events.then_some(true),
            timeout: None,
            skip_undecodable: message.skip_undecodable,
            relevant_fields: message.skip_unchanged.then(|| projection.relevant_fields()),
        });

        let Outcome::Watch(watcher) = self.run(user, message.key, action).await? else {
            return Err(Status::internal("not a watch"));
        };

        let history_id_at = self.registry.storage.cache.history_ids();
        let start_revision = watcher.revision();
        let history_id = history_id_at(start_revision);

        // Events are not buffered. The connection polls for the next one when it can send, until an
        // error ends the stream.
        let events = futures::stream::try_unfold(watcher, |mut watcher| async {
            loop {
                let event = match tokio::time::timeout(BOOKMARK_INTERVAL, watcher.next()).await {
                    Ok(event) => Some(event.map_err(|error| to_grpc_status(&error))?),
                    Err(_elapsed) => watcher.bookmark(),
                };

                if let Some(event) = event {
                    return Ok::<_, Status>(Some((event, watcher)));
                }
            }
        });

        let mut sent_id = history_id;
        let events = events.map(move |event| {
            let event = event?;

            // An initial event has the revision of its object, which is before the start.
            let id = history_id_at(event.entry.revision.max(start_revision));
            let changed_id = if std::mem::replace(&mut sent_id, id) == id { 0 } else { id };
            Ok(pb::WatchEvent { history_id: changed_id, ..to_watch_event(event, &projection)? })
        });
        let events = time_slice::run_stream(self.ctx.clock.clone(), events);
        let events = events.take_until(self.ctx.shutdown.clone().cancelled_owned());

        let mut reply = Reply::<Self::WatchStream>::new(Box::pin(events));
        reply.metadata_mut().insert(HISTORY_ID_KEY, history_id.into());
        Ok(reply)
    }

    async fn create(&self, call: Call<pb::CreateRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = authenticated_user(&call)?;
        let call = create_call(user, call.into_inner()).map_err(|error| to_grpc_status(&error))?;
        self.run_single(call).await
    }

    async fn create_many(
        &self,
        call: Call<pb::CreateManyRequest>,
    ) -> Result<Reply<pb::BatchReply>, Status> {
        let user = authenticated_user(&call)?;
        self.run_batch(call.into_inner().items, |message| {
            let call = create_call(user.clone(), message);
            async move { self.execute(&self.authorizer.authorize_objects(call?).await?).await }
        })
        .await
    }

    async fn update(&self, call: Call<pb::UpdateRequest>) -> Result<Reply<pb::Object>, Status> {
        let user = authenticated_user(&call)?;
        let message = call.into_inner();
        let body = json_body(message.json);
        let action = |options| Action::Update { body, options };
        self.run_write(user, message.key, message.subresource, message.options, action).await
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

        let body = Body { bytes: message.body, format };
        let action = |options| Action::Patch { kind, body, force: message.force, options };
        self.run_write(user, message.key, message.subresource, message.options, action).await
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
        self.run_single(ObjectCall { user, key: message.key, subresource: String::new(), action })
            .await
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
        self.run_batch(call.into_inner().items, |item| self.bind_pod(user.clone(), item)).await
    }

    async fn update_status(
        &self,
        call: Call<pb::UpdateStatusRequest>,
    ) -> Result<Reply<pb::BatchReply>, Status> {
        let user = authenticated_user(&call)?;
        self.run_batch(call.into_inner().items, |item| self.patch_status(user.clone(), item)).await
    }

    async fn resources(
        &self,
        call: Call<pb::ResourcesRequest>,
    ) -> Result<Reply<pb::ResourcesReply>, Status> {
        let user = authenticated_user(&call)?;
        let wants_changed = call.get_ref().changed;
        if wants_changed {
            self.registry
                .storage
                .wait_until_fresh()
                .await
                .map_err(|error| to_grpc_status(&error))?;
        }

        // A resource's last change is reported only to users who may watch it.
        let catalog = self.registry.storage.catalog.load_full();
        let mut revisions = Vec::new();
        for resource in catalog.all() {
            let is_visible = wants_changed
                && resource.has_verb("watch")
                && self.authorizer.may_watch(&user, resource).await;
            let revision = is_visible
                .then(|| self.registry.storage.resource_cache(resource).last_change_revision());
            revisions.push(revision.unwrap_or_default());
        }

        let to_strings = |list: &[std::borrow::Cow<'static, str>]| -> Vec<String> {
            list.iter().map(ToString::to_string).collect()
        };

        let kinds =
            catalog.all().iter().zip(revisions).map(|(resource, changed)| pb::ResourceKind {
                resource: Some(pb::Resource {
                    group: resource.group.to_string(),
                    version: resource.version.to_string(),
                    resource: resource.plural.to_string(),
                }),
                kind: resource.kind.to_string(),
                singular: resource.singular.to_string(),
                short_names: to_strings(&resource.short_names),
                categories: to_strings(&resource.categories),
                namespaced: resource.namespaced,
                verbs: to_strings(&resource.verbs),
                subresources: resource.subresources.iter().map(|s| s.name.to_string()).collect(),
                columns: resource.columns.iter().map(to_proto_column).collect(),
                changed,
            });

        Ok(Reply::new(pb::ResourcesReply { kinds: kinds.collect() }))
    }
}

fn to_proto_column(column: &api::resource::Column) -> pb::Column {
    pb::Column { name: column.name.to_string(), wide: column.priority > 0 }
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
        let object = projection.apply_to_entry(&event.entry).map_err(|e| to_grpc_status(&e))?;
        pb::Object { revision: event.entry.revision, ..object }
    };

    Ok(pb::WatchEvent {
        r#type: kind.into(),
        object: Some(object),
        initial_done: event.initial_end,
        history_id: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
