//! The typed client for the API server's gRPC object service. It corresponds to client-go's
//! clientset and dynamic client.
//!
//! `Client` is cheap to clone. Every request has a deadline, except watches, which end with the
//! connection. Pass `""` as the namespace for cluster-scoped kinds.
//!
//! Errors carry the server's Status. Inspect them with `Error::is_not_found`, `Error::is_conflict`
//! and similar methods.
//!
//! ```no_run
//! use client::{Client, Patch};
//! use k8s_openapi::api::core::v1::Pod;
//! use serde_json::json;
//!
//! # async fn example(channel: daemon::Channel) -> Result<(), client::Error> {
//! let client = Client::new(channel, "example-controller");
//! let pod: Pod = client.get("default", "web").await?;
//!
//! let labels = json!({"metadata": {"labels": {"tier": "frontend"}}});
//! client.patch::<Pod>("default", "web", Patch::Merge(labels)).await?;
//! # Ok(())
//! # }
//! ```

mod calls;

use std::sync::Arc;

use apimachinery::Subresource;
use bytes::Bytes;
use daemon::{Channel, Context};
use k8s_openapi::Resource;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use typed_objects::Object;
use wire::apiserver as pb;
use wire::apiserver::objects_client::ObjectsClient;

use crate::batch::send_in_chunks;
pub use crate::error::{Error, Result, STATUS_KEY};
use crate::metrics::RequestMetrics;

/// Maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Number of objects requested per page of a list.
const LIST_PAGE_SIZE: i64 = 500;

/// A watch that the server has accepted.
pub(crate) struct OpenWatch {
    pub(crate) events: tonic::Streaming<pb::WatchEvent>,
    /// Revisions are comparable only between watches with the same ID.
    pub(crate) history_id: Option<String>,
}

/// Namespace and name of an object; the namespace is empty for cluster-scoped kinds.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The namespace, or empty for a cluster-scoped object.
    pub namespace: String,
    /// The object's `metadata.name`.
    pub name: String,
}

impl Key {
    /// Creates a key from a namespace and a name.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { namespace: namespace.into(), name: name.into() }
    }

    /// Returns the key of the object with this metadata.
    #[must_use]
    pub fn from_meta(meta: &ObjectMeta) -> Self {
        Self {
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
        }
    }
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}

/// A group, version and resource, for callers that discover kinds at run time. Upstream:
/// `GroupVersionResource`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Kind {
    /// API group, empty for core.
    pub group: String,
    /// Version, such as `v1`.
    pub version: String,
    /// Plural resource name, such as `pods`.
    pub resource: String,
}

impl Kind {
    /// Returns the group, version and resource of `T`.
    #[must_use]
    pub fn of<T: Resource>() -> Self {
        Self {
            group: T::GROUP.to_owned(),
            version: T::VERSION.to_owned(),
            resource: T::URL_PATH_SEGMENT.to_owned(),
        }
    }

    pub(crate) fn key(&self, namespace: &str, name: &str) -> Option<pb::Key> {
        Some(pb::Key {
            resource: Some(pb::Resource {
                group: self.group.clone(),
                version: self.version.clone(),
                resource: self.resource.clone(),
            }),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.group.is_empty() {
            f.write_str(&self.resource)
        } else {
            write!(f, "{}.{}", self.resource, self.group)
        }
    }
}

/// A patch body and its type.
#[derive(Clone, Debug, PartialEq)]
pub enum Patch {
    /// JSON merge patch.
    Merge(serde_json::Value),
    /// Strategic merge patch.
    Strategic(serde_json::Value),
    /// JSON patch: a list of operations.
    Json(serde_json::Value),
    /// Server-side apply.
    Apply {
        /// The fields that the field manager wants to own.
        body: serde_json::Value,
        /// Take ownership of conflicting fields from other managers.
        force: bool,
    },
}

/// Selects the objects and fields that a list or watch returns. The default is all objects, without
/// managed fields.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// One namespace, or all when empty.
    pub namespace: String,
    /// Label selector in its text form.
    pub labels: String,
    /// Field selector in its text form.
    pub fields: String,
    /// Dotted paths of the fields to return. Empty means all fields.
    pub projection: Vec<String>,
    /// Also return the object's table cells.
    pub cells: bool,
    /// Also return `metadata.managedFields`.
    pub managed_fields: bool,
    /// Start a watch without the objects that the server cannot decode, instead of failing.
    pub skip_undecodable: bool,
    /// Leave out the changes that affect no projected field. The `resourceVersion` of an object is
    /// then too old for a conditional write.
    pub skip_unchanged: bool,
}

impl Scope {
    fn projection(&self) -> Option<pb::Projection> {
        Some(pb::Projection {
            fields: self.projection.clone(),
            cells: self.cells,
            managed_fields: self.managed_fields,
            ..pb::Projection::default()
        })
    }
}

/// Preconditions and options for a delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// The UID precondition. Empty matches any object.
    pub uid: String,
    /// The `resourceVersion` precondition. Empty matches any version.
    pub resource_version: String,
    /// The grace period in seconds. `None` uses the object's default.
    pub grace_period_seconds: Option<i64>,
    /// The propagation policy: `Orphan`, `Background`, `Foreground`, or empty for the kind's
    /// default.
    pub propagation: &'static str,
}

/// A client for the API server that writes as one field manager.
#[derive(Clone)]
pub struct Client {
    objects: ObjectsClient<Channel>,
    field_manager: String,
    is_dry_run: bool,
    /// The objects that a dry run treats as stored.
    assumed: Vec<Bytes>,
    metrics: Option<Arc<RequestMetrics>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("field_manager", &self.field_manager).finish()
    }
}

impl Client {
    /// Creates a client over `channel`. `field_manager` is usually the component's name.
    #[must_use]
    pub fn new(channel: Channel, field_manager: &str) -> Self {
        let objects = ObjectsClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        Self {
            objects,
            field_manager: field_manager.to_owned(),
            is_dry_run: false,
            assumed: Vec::new(),
            metrics: None,
        }
    }

    /// Records this client's requests in the daemon's `rest_client_*` metrics.
    #[must_use]
    pub fn with_metrics(self, ctx: &Context) -> Self {
        Self { metrics: Some(Arc::new(RequestMetrics::new(ctx))), ..self }
    }

    /// Returns a client that writes as another field manager.
    #[must_use]
    pub fn with_field_manager(&self, field_manager: &str) -> Self {
        Self { field_manager: field_manager.to_owned(), ..self.clone() }
    }

    /// Returns a client whose creates, updates, patches and deletes are checked, but not stored.
    #[must_use]
    pub fn dry_run(&self) -> Self {
        Self { is_dry_run: true, ..self.clone() }
    }

    /// Has the further requests of a [`Self::dry_run`] client treat the result of an earlier one as stored.
    pub fn assume(&mut self, object: pb::Object) {
        self.assumed.push(object.json);
    }

    /// Returns the field manager used for writes.
    #[must_use]
    pub fn field_manager(&self) -> &str {
        &self.field_manager
    }

    /// Gets the latest version of an object.
    ///
    /// # Errors
    /// `NotFound`, or any other API or transport error.
    pub async fn get<T: Object>(&self, namespace: &str, name: &str) -> Result<T> {
        parse(&self.get_raw(&Kind::of::<T>(), namespace, name).await?)
    }

    /// Gets an object of any kind, without decoding it.
    ///
    /// # Errors
    /// `NotFound`, or any other API or transport error.
    pub async fn get_raw(&self, kind: &Kind, namespace: &str, name: &str) -> Result<pb::Object> {
        let key = kind.key(namespace, name);
        let request = pb::GetRequest { key, ..Default::default() };
        self.call_get(request).await
    }

    /// Gets the `scale` subresource of an object.
    ///
    /// # Errors
    /// `NotFound`, or any other API or transport error.
    pub async fn get_scale(&self, kind: &Kind, key: &Key) -> Result<pb::Object> {
        let key = kind.key(&key.namespace, &key.name);
        let subresource = Subresource::Scale.to_string();
        let request = pb::GetRequest { key, subresource, ..Default::default() };
        self.call_get(request).await
    }

    /// Gets an object using the namespace and projection of `scope`. The selectors are ignored.
    ///
    /// # Errors
    /// `NotFound`, or any other API or transport error.
    pub async fn get_projected(
        &self,
        kind: &Kind,
        name: &str,
        scope: &Scope,
    ) -> Result<pb::Object> {
        let key = kind.key(&scope.namespace, name);
        let request = pb::GetRequest { key, projection: scope.projection(), ..Default::default() };
        self.call_get(request).await
    }

    /// Lists the objects in `scope` and returns them with the list's revision.
    ///
    /// # Errors
    /// Any API, transport or decoding error.
    pub async fn list<T: Object>(&self, scope: &Scope) -> Result<(Vec<T>, i64)> {
        let (objects, revision) = self.list_raw(&Kind::of::<T>(), scope).await?;
        Ok((objects.iter().map(parse).collect::<Result<_>>()?, revision))
    }

    /// Like `list`, for any kind and without decoding. Follows continue tokens.
    ///
    /// # Errors
    /// Any API or transport error.
    pub async fn list_raw(&self, kind: &Kind, scope: &Scope) -> Result<(Vec<pb::Object>, i64)> {
        self.list_pages(pb::ListRequest {
            key: kind.key(&scope.namespace, ""),
            label_selector: scope.labels.clone(),
            field_selector: scope.fields.clone(),
            limit: LIST_PAGE_SIZE,
            projection: scope.projection(),
            ..Default::default()
        })
        .await
    }

    /// Lists the items that an aggregated API serves at a path that may have a name and a
    /// subresource, such as `pods/*/METRIC`. `parameters` are added to the query.
    ///
    /// # Errors
    /// Any API or transport error.
    pub async fn list_aggregated(
        &self,
        kind: &Kind,
        key: &Key,
        subresource: &str,
        labels: &str,
        parameters: &[(&str, &str)],
    ) -> Result<Vec<pb::Object>> {
        let request = pb::ListRequest {
            key: kind.key(&key.namespace, &key.name),
            subresource: subresource.to_owned(),
            label_selector: labels.to_owned(),
            parameters: parameters.iter().map(|&(key, value)| (key.into(), value.into())).collect(),
            ..Default::default()
        };
        Ok(self.list_pages(request).await?.0)
    }

    /// Sends a list request and follows its continue tokens.
    async fn list_pages(&self, mut request: pb::ListRequest) -> Result<(Vec<pb::Object>, i64)> {
        let mut objects = Vec::new();
        let mut revision = 0;

        loop {
            let mut stream = self.call_list(request.clone()).await?;
            request.continue_token.clear();
            while let Some(chunk) = stream.message().await? {
                revision = chunk.revision;
                objects.extend(chunk.items);
                request.continue_token = chunk.continue_token;
            }

            if request.continue_token.is_empty() {
                return Ok((objects, revision));
            }
        }
    }

    /// Watches for changes after `revision`. Revision 0 sends all existing objects first. Prefer a
    /// `Cache`, which resumes broken watches.
    ///
    /// # Errors
    /// If the watch cannot be started.
    pub async fn watch_raw(
        &self,
        kind: &Kind,
        scope: &Scope,
        revision: i64,
    ) -> Result<tonic::Streaming<pb::WatchEvent>> {
        Ok(self.open_watch(kind, scope, revision).await?.events)
    }

    /// Like `watch_raw`, but also returns the history that the events belong to.
    pub(crate) async fn open_watch(
        &self,
        kind: &Kind,
        scope: &Scope,
        revision: i64,
    ) -> Result<OpenWatch> {
        let request = pb::WatchRequest {
            key: kind.key(&scope.namespace, ""),
            label_selector: scope.labels.clone(),
            field_selector: scope.fields.clone(),
            revision,
            projection: scope.projection(),
            skip_undecodable: scope.skip_undecodable,
            skip_unchanged: scope.skip_unchanged,
        };

        self.call_watch(request).await
    }

    /// Creates an object, which may use `generateName`.
    ///
    /// # Errors
    /// `AlreadyExists`, `Invalid`, or any other API or transport error.
    pub async fn create<T: Object>(&self, object: &T) -> Result<T> {
        let key = Key::from_meta(object.metadata());
        parse(&self.create_raw(&Kind::of::<T>(), &key.namespace, to_json(&object.body())?).await?)
    }

    /// Creates an object of any kind. `body` is the object as JSON.
    ///
    /// # Errors
    /// `AlreadyExists`, `Invalid`, or any other API or transport error.
    pub async fn create_raw(
        &self,
        kind: &Kind,
        namespace: &str,
        body: Bytes,
    ) -> Result<pb::Object> {
        let request = self.create_request(kind, namespace, body);
        self.call_create(request).await
    }

    /// Builds one item for `create_many`. `body` is the object as JSON.
    #[must_use]
    pub fn create_request(&self, kind: &Kind, namespace: &str, body: Bytes) -> pb::CreateRequest {
        let key = kind.key(namespace, "");
        let options = self.write_options();
        pb::CreateRequest { key, subresource: String::new(), json: body, options }
    }

    /// Creates objects in a batch. Returns one result per item, in order, with the assigned name,
    /// UID and revision.
    ///
    /// # Errors
    /// If the request fails as a whole.
    pub async fn create_many(
        &self,
        items: Vec<pb::CreateRequest>,
    ) -> Result<Vec<Result<pb::ItemReply>>> {
        let send = |items| self.call_create_many(pb::CreateManyRequest { items });
        send_in_chunks(items, |item| item.json.len(), send).await
    }

    /// Posts `body` to a subresource, such as the `token` of a ServiceAccount.
    ///
    /// # Errors
    /// Any API, transport or decoding error.
    pub async fn post<T, B, R>(&self, key: &Key, subresource: Subresource, body: &B) -> Result<R>
    where
        T: Object,
        B: Serialize,
        R: DeserializeOwned,
    {
        let kind = Kind::of::<T>();
        let body = to_json(body)?;
        let reply = self.post_raw(&kind, key, subresource, body).await?;
        typed_objects::json::from_slice(&reply.json).map_err(|e| Error::Codec(e.to_string()))
    }

    /// Like `post`, for any kind and without decoding. `body` is JSON.
    ///
    /// # Errors
    /// Any API or transport error.
    pub async fn post_raw(
        &self,
        kind: &Kind,
        key: &Key,
        subresource: Subresource,
        body: Bytes,
    ) -> Result<pb::Object> {
        let request = pb::CreateRequest {
            key: kind.key(&key.namespace, &key.name),
            subresource: subresource.to_string(),
            json: body,
            options: self.write_options(),
        };
        self.call_create(request).await
    }

    /// Replaces an object. Prefer a patch, because an update drops the fields that the Rust type
    /// does not know.
    ///
    /// # Errors
    /// `Conflict` if the object changed since it was read, or any other API or transport error.
    pub async fn update<T: Object>(&self, object: &T) -> Result<T> {
        self.send_update(object, None).await
    }

    /// Replaces the part of an object that `subresource` may change, such as its status.
    ///
    /// # Errors
    /// `Conflict` if the object changed since it was read, or any other API or transport error.
    pub async fn update_subresource<T: Object>(
        &self,
        object: &T,
        subresource: Subresource,
    ) -> Result<T> {
        self.send_update(object, Some(subresource)).await
    }

    async fn send_update<T: Object>(
        &self,
        object: &T,
        subresource: Option<Subresource>,
    ) -> Result<T> {
        let key = Key::from_meta(object.metadata());
        let request = pb::UpdateRequest {
            key: Kind::of::<T>().key(&key.namespace, &key.name),
            subresource: Subresource::name_or_empty(subresource).to_owned(),
            json: to_json(&object.body())?,
            options: self.write_options(),
        };
        parse(&self.call_update(request).await?)
    }

    /// Patches an object.
    ///
    /// # Errors
    /// `NotFound`, `Conflict`, or any other API or transport error.
    pub async fn patch<T: Object>(&self, namespace: &str, name: &str, patch: Patch) -> Result<T> {
        let key = Key::new(namespace, name);
        parse(&self.patch_raw(&Kind::of::<T>(), &key, patch).await?)
    }

    /// Patches the status of an object.
    ///
    /// # Errors
    /// `NotFound`, `Conflict`, or any other API or transport error.
    pub async fn patch_status<T: Object>(
        &self,
        namespace: &str,
        name: &str,
        patch: Patch,
    ) -> Result<T> {
        self.patch_subresource(namespace, name, Subresource::Status, patch).await
    }

    /// Patches a subresource that has the kind of its object, such as the `resize` of a pod.
    ///
    /// # Errors
    /// `NotFound`, `Conflict`, or any other API or transport error.
    pub async fn patch_subresource<T: Object>(
        &self,
        namespace: &str,
        name: &str,
        subresource: Subresource,
        patch: Patch,
    ) -> Result<T> {
        let key = Key::new(namespace, name);
        parse(&self.send_patch(&Kind::of::<T>(), &key, Some(subresource), patch).await?)
    }

    /// Patches an object of any kind.
    ///
    /// # Errors
    /// `NotFound`, `Conflict`, or any other API or transport error.
    pub async fn patch_raw(&self, kind: &Kind, key: &Key, patch: Patch) -> Result<pb::Object> {
        self.send_patch(kind, key, None, patch).await
    }

    /// Patches the `scale` subresource of an object, and returns the `Scale`.
    ///
    /// # Errors
    /// `NotFound`, `Conflict`, or any other API or transport error.
    pub async fn patch_scale(&self, kind: &Kind, key: &Key, patch: Patch) -> Result<pb::Object> {
        self.send_patch(kind, key, Some(Subresource::Scale), patch).await
    }

    pub(crate) async fn send_patch(
        &self,
        kind: &Kind,
        key: &Key,
        subresource: Option<Subresource>,
        patch: Patch,
    ) -> Result<pb::Object> {
        use pb::patch_request::Type;
        let (patch_type, body, force) = match patch {
            Patch::Merge(body) => (Type::Merge, body, false),
            Patch::Strategic(body) => (Type::Strategic, body, false),
            Patch::Json(body) => (Type::Json, body, false),
            Patch::Apply { body, force } => (Type::Apply, body, force),
        };

        let request = pb::PatchRequest {
            key: kind.key(&key.namespace, &key.name),
            subresource: Subresource::name_or_empty(subresource).to_owned(),
            r#type: patch_type.into(),
            body: to_json(&body)?,
            force,
            options: self.write_options(),
        };
        self.call_patch(request).await
    }

    /// Deletes an object.
    ///
    /// # Errors
    /// `NotFound`, `Conflict` if a precondition fails, or any other API or transport error.
    pub async fn delete<T: Object>(
        &self,
        namespace: &str,
        name: &str,
        options: DeleteOptions,
    ) -> Result<()> {
        self.delete_raw(&Kind::of::<T>(), &Key::new(namespace, name), options).await.map(drop)
    }

    /// Deletes an object of any kind and returns its last state.
    ///
    /// # Errors
    /// `NotFound`, `Conflict` if a precondition fails, or any other API or transport error.
    pub async fn delete_raw(
        &self,
        kind: &Kind,
        key: &Key,
        options: DeleteOptions,
    ) -> Result<pb::Object> {
        let request = pb::DeleteRequest {
            key: kind.key(&key.namespace, &key.name),
            uid: options.uid,
            resource_version: options.resource_version,
            grace_period_seconds: options.grace_period_seconds,
            propagation_policy: options.propagation.to_owned(),
            dry_run: self.is_dry_run,
        };
        self.call_delete(request).await
    }

    /// Deletes all objects of a kind in `scope` and returns their number.
    ///
    /// # Errors
    /// Any API or transport error.
    pub async fn delete_collection_raw(&self, kind: &Kind, scope: &Scope) -> Result<i64> {
        let request = pb::DeleteCollectionRequest {
            key: kind.key(&scope.namespace, ""),
            label_selector: scope.labels.clone(),
            field_selector: scope.fields.clone(),
            ..Default::default()
        };
        Ok(self.call_delete_collection(request).await?.deleted)
    }

    /// Binds pods to nodes. Returns one result per binding, in order, with the revision of the
    /// write.
    ///
    /// # Errors
    /// If the request fails as a whole.
    pub async fn bind(&self, items: Vec<pb::Binding>) -> Result<Vec<Result<i64>>> {
        let send = |items| self.call_bind(pb::BindRequest { items });
        let replies = send_in_chunks(items, |_| 0, send).await?;
        Ok(replies.into_iter().map(|reply| Ok(reply?.revision)).collect())
    }

    /// Merge-patches the status of several objects. Returns one result per item, in order, with the
    /// revision of the write. Build the items with `status_patch`.
    ///
    /// # Errors
    /// If the request fails as a whole.
    pub async fn update_status(&self, items: Vec<pb::StatusPatch>) -> Result<Vec<Result<i64>>> {
        let send = |items| self.call_update_status(pb::UpdateStatusRequest { items });
        let replies = send_in_chunks(items, |item| item.merge_patch.len(), send).await?;
        Ok(replies.into_iter().map(|reply| Ok(reply?.revision)).collect())
    }

    /// Returns the resources that the server serves (discovery).
    ///
    /// # Errors
    /// Any API or transport error.
    pub async fn resources(&self) -> Result<Vec<pb::ResourceKind>> {
        let request = pb::ResourcesRequest { changed: false };
        Ok(self.call_resources(request).await?.kinds)
    }

    /// Like `resources`, but also sets `changed` to the revision of the last write, for each
    /// resource that the caller may watch in full.
    ///
    /// # Errors
    /// Any API or transport error.
    pub async fn last_changes(&self) -> Result<Vec<pb::ResourceKind>> {
        let request = pb::ResourcesRequest { changed: true };
        Ok(self.call_resources(request).await?.kinds)
    }

    fn write_options(&self) -> Option<pb::Options> {
        Some(pb::Options {
            field_manager: self.field_manager.clone(),
            dry_run: self.is_dry_run,
            assumed: self.assumed.clone(),
            ..Default::default()
        })
    }
}

/// Builds one item for `Client::update_status`. `merge_patch` has the form `{"status": …}`. An
/// empty `resource_version` makes the patch unconditional.
#[must_use]
pub fn status_patch(
    kind: &Kind,
    key: &Key,
    uid: &str,
    resource_version: &str,
    merge_patch: &serde_json::Value,
) -> pb::StatusPatch {
    pb::StatusPatch {
        key: kind.key(&key.namespace, &key.name),
        uid: uid.to_owned(),
        resource_version: resource_version.to_owned(),
        merge_patch: Bytes::from(merge_patch.to_string()),
        strategic: false,
    }
}

/// Decodes an object and sets its `resourceVersion` from the revision.
///
/// # Errors
/// If the JSON does not match the type.
pub fn parse<T: Object>(object: &pb::Object) -> Result<T> {
    let mut typed = T::read(&object.json).map_err(|e| {
        Error::Codec(format!("{} {}/{}: {e}", T::KIND, object.namespace, object.name))
    })?;

    if object.revision != 0 {
        typed.metadata_mut().resource_version = Some(object.revision.to_string());
    }
    Ok(typed)
}

fn to_json(value: &impl Serialize) -> Result<Bytes> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|e| Error::Codec(e.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attached_status_overrides_grpc_code() {
        let mut status = tonic::Status::unknown("x");
        let json = br#"{"kind":"Status","code":410,"reason":"Expired","message":"too old"}"#;
        let value = tonic::metadata::MetadataValue::from_bytes(json);
        status.metadata_mut().insert_bin(STATUS_KEY, value);

        let error = Error::from(status);
        assert!(error.is_expired());
        assert_eq!(error.to_string(), "too old");
    }

    #[test]
    fn grpc_code_is_mapped_without_attached_status() {
        assert!(Error::from(tonic::Status::not_found("x")).is_not_found());
        assert!(Error::from(tonic::Status::aborted("x")).is_conflict());
        assert!(matches!(Error::from(tonic::Status::unavailable("x")), Error::Transport(_)));
    }
}
