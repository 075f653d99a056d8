//! The `Manifests` gRPC service, which applies manifests and follows rollouts as the caller.

use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use apimachinery::error::{ApiError, ResourceName};
use apimachinery::value::Value;
use apimachinery::{codec, manifest, meta};
use auth::User;
use component_helpers::rollout::rollout_status;
use futures::TryStreamExt as _;
use tonic::{Request as Call, Response as Reply, Status};
use wire::apiserver as pb;
use wire::apiserver::manifests_server::Manifests;
use wire::apiserver::objects_server::Objects as _;
use wire::apiserver::watch_event::Type as EventType;

use super::authorization::ObjectCall;
use super::projection::item_reply;
use super::{
    GrpcService, ResponseStream, authenticated_user, json_struct, non_empty, to_grpc_status,
    write_options,
};
use crate::endpoints::audit_details;
use crate::registry::Outcome;
use crate::request::{Action, Body, Format, PatchType, WriteOptions};

/// Maximum number of objects in one call.
const MAX_OBJECTS: usize = 1000;

const DEFAULT_FIELD_MANAGER: &str = "grpc";
const DEFAULT_NAMESPACE: &str = "default";

/// How long an object waits for its kind to be served, if the same call has applied a CRD.
const CRD_TIMEOUT: Duration = Duration::from_secs(10);
const CRD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What the objects of one `Apply` call have in common.
struct ApplyContext {
    user: Arc<User>,
    default_namespace: String,
    force: bool,
    options: WriteOptions,
}

#[tonic::async_trait]
impl Manifests for GrpcService {
    type WaitForRolloutStream = ResponseStream<pb::RolloutProgress>;

    async fn apply(&self, call: Call<pb::ApplyRequest>) -> Result<Reply<pb::ApplyReply>, Status> {
        let user = authenticated_user(&call)?;
        let pb::ApplyRequest { manifest, objects, namespace, force, options } = call.into_inner();
        let objects = parse_objects(&manifest, objects).map_err(|error| to_grpc_status(&error))?;

        let mut options = options.unwrap_or_default();
        if options.field_manager.is_empty() {
            options.field_manager = DEFAULT_FIELD_MANAGER.into();
        }
        let mut context = ApplyContext {
            user,
            default_namespace: namespace_or_default(namespace),
            force,
            options: write_options(Some(options)).map_err(|error| to_grpc_status(&error))?,
        };

        let total = objects.len();
        let mut applied: Vec<pb::AppliedObject> = Vec::new();
        for object in objects {
            let may_be_new_kind = !context.options.dry_run
                && applied.iter().any(|earlier| earlier.kind == "CustomResourceDefinition");
            if may_be_new_kind {
                self.wait_until_served(&object).await;
            }

            let description = format!("{} {:?}", object.kind, object.name);
            match Box::pin(self.apply_object(&mut context, object)).await {
                Ok(object) => applied.push(object),
                Err(error) => {
                    let status = to_grpc_status(&error);
                    let position = applied.len() + 1;
                    let message = format!(
                        "cannot apply object {position} of {total}, {description:.300}: {}",
                        status.message()
                    );
                    return Err(Status::with_metadata(
                        status.code(),
                        message,
                        status.metadata().clone(),
                    ));
                }
            }
        }

        Ok(Reply::new(pb::ApplyReply { objects: applied }))
    }

    async fn wait_for_rollout(
        &self,
        call: Call<pb::WaitForRolloutRequest>,
    ) -> Result<Reply<Self::WaitForRolloutStream>, Status> {
        let (metadata, extensions, message) = call.into_parts();
        let pb::WaitForRolloutRequest { kind, namespace, name } = message;

        let invalid = |message| Err(to_grpc_status(&ApiError::bad_request(message)));
        let plural = match kind.as_str() {
            "Deployment" => "deployments",
            "StatefulSet" => "statefulsets",
            "DaemonSet" => "daemonsets",
            _ => return invalid("kind must be Deployment, StatefulSet or DaemonSet"),
        };
        if name.is_empty() || name.contains([',', '=', '\\']) {
            return invalid("name must be the name of the workload");
        }

        let resource =
            pb::Resource { group: "apps".into(), version: "v1".into(), resource: plural.into() };
        let watch = pb::WatchRequest {
            key: Some(pb::Key {
                resource: Some(resource),
                namespace: namespace_or_default(namespace),
                name: String::new(),
            }),
            field_selector: format!("metadata.name={name}"),
            ..pb::WatchRequest::default()
        };
        let events = self.watch(Call::from_parts(metadata, extensions, watch)).await?.into_inner();

        let not_found = ApiError::NotFound { resource: ResourceName::new("apps", plural), name };
        let rollout = RolloutWatch { events, not_found, last: None };
        let progress = futures::stream::try_unfold(rollout, |mut rollout| async {
            Ok(rollout.next_progress().await?.map(|progress| (progress, rollout)))
        });
        Ok(Reply::new(Box::pin(progress)))
    }
}

fn namespace_or_default(namespace: String) -> String {
    non_empty(namespace).unwrap_or_else(|| DEFAULT_NAMESPACE.into())
}

/// An object to apply. It is kept encoded, which takes far less memory than a tree.
struct EncodedObject {
    api_version: String,
    kind: String,
    namespace: String,
    name: String,
    json: bytes::Bytes,
}

/// Parses all objects of a call, so that a malformed one fails it before anything is written.
fn parse_objects(
    manifest: &str,
    structs: Vec<prost_types::Struct>,
) -> Result<Vec<EncodedObject>, ApiError> {
    let documents = manifest::parse(manifest)?;
    if !(1..=MAX_OBJECTS).contains(&(documents.len() + structs.len())) {
        let message = format!("a call must have between 1 and {MAX_OBJECTS} objects");
        return Err(ApiError::BadRequest(message));
    }

    let from_documents = documents
        .iter()
        .map(|document| encode_object(&document.object, format_args!("line {}", document.line)));
    let from_structs = structs.into_iter().enumerate().map(|(index, object)| {
        let object = json_struct::from_struct(object).ok_or_else(|| {
            ApiError::BadRequest(format!(
                "objects[{index}] has a number that a Struct cannot hold exactly. Send it as a \
                 manifest instead"
            ))
        })?;
        encode_object(&object, format_args!("objects[{index}]"))
    });
    from_documents.chain(from_structs).collect()
}

fn encode_object(
    object: &Value,
    position: std::fmt::Arguments<'_>,
) -> Result<EncodedObject, ApiError> {
    let invalid = |problem: &str| Err(ApiError::BadRequest(format!("{position}: {problem}")));
    if !manifest::is_identified(object) {
        return invalid(manifest::UNIDENTIFIED_MESSAGE);
    }

    let json = object.to_bytes();
    if json.len() > codec::MAX_BODY_BYTES {
        return invalid("the object is larger than 3 MiB");
    }

    let (api_version, kind) = meta::type_meta(object);
    Ok(EncodedObject {
        api_version: api_version.into(),
        kind: kind.into(),
        namespace: meta::namespace(object).into(),
        name: meta::name(object).into(),
        json: json.into(),
    })
}

impl GrpcService {
    fn find_resource_of(&self, object: &EncodedObject) -> Option<Arc<Resource>> {
        let (group, version) = meta::split_api_version(&object.api_version);
        self.registry.storage.catalog.load().find_kind(group, version, &object.kind).cloned()
    }

    /// Waits up to `CRD_TIMEOUT` for the kind of `object` to be served.
    async fn wait_until_served(&self, object: &EncodedObject) {
        let deadline = tokio::time::Instant::now() + CRD_TIMEOUT;
        while self.find_resource_of(object).is_none() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(CRD_POLL_INTERVAL).await;
        }
    }

    async fn apply_object(
        &self,
        context: &mut ApplyContext,
        object: EncodedObject,
    ) -> Result<pb::AppliedObject, ApiError> {
        let resource = self.find_resource_of(&object).ok_or_else(|| {
            ApiError::BadRequest(format!(
                "no matches for kind {:?} in version {:?}. Apply its CRD first",
                object.kind, object.api_version
            ))
        })?;

        let namespace = match non_empty(object.namespace) {
            _ if !resource.namespaced => String::new(),
            declared => declared.unwrap_or_else(|| context.default_namespace.clone()),
        };
        let key = pb::Key {
            resource: Some(pb::Resource {
                group: resource.group.to_string(),
                version: resource.version.to_string(),
                resource: resource.plural.to_string(),
            }),
            namespace,
            name: object.name,
        };
        let action = Action::Patch {
            kind: PatchType::Apply,
            body: Body { bytes: object.json, format: Format::Yaml },
            force: context.force,
            options: context.options.clone(),
        };
        let user = context.user.clone();
        let call = ObjectCall { user, key: Some(key.clone()), subresource: String::new(), action };

        let mut warnings = Vec::new();
        let outcome = audit_details::record_batch_item(async {
            let request = self.authorizer.authorize_objects(call).await?;
            let outcome = self.execute(&request).await;
            warnings = request.warnings.all();
            outcome
        });
        let Outcome::Object { object: stored, created } = outcome.await? else {
            return Err(ApiError::Internal("not a single object".into()));
        };

        if created && context.options.dry_run && manifest::is_read_by_admission(&object.kind) {
            context.options.assumed.push(Arc::new(codec::json::parse(&stored.json)?));
        }

        let pb::ItemReply { uid, revision, .. } = item_reply(&stored.json);
        Ok(pb::AppliedObject {
            key: Some(key),
            kind: object.kind,
            uid,
            revision,
            created,
            warnings,
        })
    }
}

/// Turns the watch events of one workload into the progress of its rollout.
struct RolloutWatch {
    events: ResponseStream<pb::WatchEvent>,
    /// The error for when the workload does not exist.
    not_found: ApiError,
    /// What was last sent to the client.
    last: Option<pb::RolloutProgress>,
}

impl RolloutWatch {
    /// Waits until the progress changes. Returns `None` once it has reported a complete rollout.
    async fn next_progress(&mut self) -> Result<Option<pb::RolloutProgress>, Status> {
        if self.last.as_ref().is_some_and(|last| last.done) {
            return Ok(None);
        }

        while let Some(event) = self.events.try_next().await? {
            let is_missing = event.initial_done && self.last.is_none();
            let json = match event.r#type() {
                EventType::Added | EventType::Modified => event.object.unwrap_or_default().json,
                EventType::Bookmark if !is_missing => continue,
                EventType::Bookmark | EventType::Deleted => {
                    return Err(to_grpc_status(&self.not_found));
                }
            };

            let workload = codec::json::parse(&json).map_err(|error| to_grpc_status(&error))?;
            let status = rollout_status(&workload)
                .map_err(|error| Status::failed_precondition(error.to_string()))?;

            let progress = Some(pb::RolloutProgress { message: status.line, done: status.done });
            if progress != self.last {
                self.last.clone_from(&progress);
                return Ok(progress);
            }
        }

        // Ending normally would tell the client that the rollout is complete.
        Err(Status::unavailable("the API server is shutting down. Repeat the call"))
    }
}
