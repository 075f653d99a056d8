//! The transport-independent requests that the REST and gRPC front ends pass to the registry.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::resource::Resource;
use apimachinery::Subresource;
use apimachinery::error::ApiError;
use apimachinery::raw_json::FieldFilter;
use apimachinery::value::Value;
use auth::User;
use bytes::Bytes;
use parking_lot::Mutex;
use storage_format::keys::cache_key;

use crate::authorization::rbac::Attributes;

/// The user of the API server's own requests. A client can have the same name, so
/// [`Request::is_internal`] compares addresses.
static APISERVER_USER: LazyLock<Arc<User>> =
    LazyLock::new(|| Arc::new(User::authenticated("system:apiserver", &[auth::identity::MASTERS])));

/// The encoding of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    Yaml,
    Protobuf,
}

/// An undecoded object or patch.
#[derive(Debug, Clone)]
pub(crate) struct Body {
    pub(crate) bytes: Bytes,
    pub(crate) format: Format,
}

/// How to handle unknown and duplicate fields (`fieldValidation`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum FieldValidation {
    Ignore,
    #[default]
    Warn,
    Strict,
}

/// The options common to create, update and patch.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteOptions {
    /// Run every step except persisting the result.
    pub(crate) dry_run: bool,
    /// What earlier dry runs would have created. Empty unless this is a dry run.
    pub(crate) assumed: Vec<Arc<Value>>,
    /// The `fieldManager`, defaulted from the client's user agent.
    pub(crate) manager: String,
    /// Whether the client set `fieldManager` explicitly.
    pub(crate) manager_given: bool,
    pub(crate) validation: FieldValidation,
    /// Whether an apply configuration may omit its name. gRPC allows that, and REST does not.
    pub(crate) named_by_key: bool,
    /// The UID that a merge patch requires, as if it were in its metadata.
    pub(crate) required_uid: Option<String>,
    /// The same for the `resourceVersion`.
    pub(crate) required_version: Option<String>,
}

/// The format of a patch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PatchType {
    Json,
    Merge,
    Strategic,
    Apply,
}

/// The selectors, pagination and `resourceVersion` of a list.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListOptions {
    pub(crate) labels: String,
    pub(crate) fields: String,
    pub(crate) limit: usize,
    pub(crate) continue_token: String,
    pub(crate) version: String,
    pub(crate) version_match: String,
}

/// The options of a watch.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatchOptions {
    pub(crate) list: ListOptions,
    pub(crate) bookmarks: bool,
    pub(crate) initial_events: Option<bool>,
    pub(crate) timeout: Option<Duration>,
    /// Leave undecodable objects out of the initial events, instead of failing.
    pub(crate) skip_undecodable: bool,
    /// If set, a modification is sent only if it changes one of these fields.
    pub(crate) relevant_fields: Option<FieldFilter>,
}

/// The options of a delete.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeleteOptions {
    pub(crate) uid: Option<String>,
    pub(crate) version: Option<String>,
    pub(crate) grace_period_seconds: Option<i64>,
    pub(crate) propagation: Option<String>,
    /// The deprecated `orphanDependents` flag.
    pub(crate) orphan: Option<bool>,
    pub(crate) dry_run: bool,
    /// The raw `dryRun` values, kept for validation.
    pub(crate) dry_run_given: Vec<String>,
    /// `ignoreStoreReadErrorWithClusterBreakingPotential` (KEP-3926).
    pub(crate) ignore_read_errors: bool,
}

/// An API verb with its body and options.
#[derive(Debug, Clone)]
pub(crate) enum Action {
    Get { version: String },
    List(ListOptions),
    Watch(WatchOptions),
    Create { body: Body, options: WriteOptions },
    Update { body: Body, options: WriteOptions },
    Patch { kind: PatchType, body: Body, force: bool, options: WriteOptions },
    Delete(DeleteOptions),
    DeleteCollection { list: ListOptions, options: DeleteOptions },
}

impl Action {
    /// Returns the field selector of a request on a collection, or else an empty string.
    pub(crate) fn field_selector(&self) -> &str {
        self.list_options().map_or("", |list| &list.fields)
    }

    /// Returns the label selector of a request on a collection, or else an empty string.
    pub(crate) fn label_selector(&self) -> &str {
        self.list_options().map_or("", |list| &list.labels)
    }

    fn list_options(&self) -> Option<&ListOptions> {
        match self {
            Self::List(list) | Self::DeleteCollection { list, .. } => Some(list),
            Self::Watch(watch) => Some(&watch.list),
            _ => None,
        }
    }

    /// Returns the verb as RBAC names it.
    pub(crate) fn verb(&self) -> &'static str {
        match self {
            Self::Get { .. } => "get",
            Self::List(_) => "list",
            Self::Watch(_) => "watch",
            Self::Create { .. } => "create",
            Self::Update { .. } => "update",
            Self::Patch { .. } => "patch",
            Self::Delete(_) => "delete",
            Self::DeleteCollection { .. } => "deletecollection",
        }
    }
}

/// A resource request from either front end.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) user: Arc<User>,
    pub(crate) resource: Arc<Resource>,
    /// `None` for the object itself.
    pub(crate) subresource: Option<Subresource>,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) action: Action,
    pub(crate) warnings: Warnings,
}

impl Request {
    /// Returns the request's authorization attributes.
    pub(crate) fn attributes(&self) -> Attributes<'_> {
        Attributes {
            verb: self.action.verb(),
            group: &self.resource.group,
            version: &self.resource.version,
            resource: &self.resource.plural,
            subresource: Subresource::name_or_empty(self.subresource),
            namespace: &self.namespace,
            name: &self.name,
            fields: self.action.field_selector(),
            labels: self.action.label_selector(),
            path: "",
        }
    }

    /// Builds a `get` request for an object or subresource.
    pub(crate) fn new_get(
        user: Arc<User>,
        resource: Arc<Resource>,
        subresource: Option<Subresource>,
        namespace: &str,
        name: &str,
    ) -> Self {
        // Drop the namespace for cluster-scoped resources. Otherwise a user's namespaced
        // permissions would apply to them.
        let namespace = match (resource.namespaced, &*resource.group, &*resource.plural) {
            (true, ..) => namespace,
            (false, "", "namespaces") => name,
            (false, ..) => "",
        };

        Self {
            user,
            resource,
            subresource,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            action: Action::Get { version: String::new() },
            warnings: Warnings::default(),
        }
    }

    /// Directs the request to the subresource that a client named. An empty name changes nothing.
    ///
    /// # Errors
    ///
    /// Returns 404 if no resource has such a subresource.
    pub(crate) fn with_subresource_name(self, name: &str) -> Result<Self, ApiError> {
        if name.is_empty() {
            return Ok(self);
        }

        let subresource = Subresource::parse(name).ok_or_else(|| self.no_such_subresource())?;
        Ok(Self { subresource: Some(subresource), ..self })
    }

    /// Builds a request made by the API server itself.
    pub(crate) fn internal(
        resource: Arc<Resource>,
        subresource: Option<Subresource>,
        namespace: &str,
        name: &str,
        action: Action,
    ) -> Self {
        let user = APISERVER_USER.clone();
        Self { action, ..Self::new_get(user, resource, subresource, namespace, name) }
    }

    /// Returns whether the API server itself makes this request.
    pub(crate) fn is_internal(&self) -> bool {
        Arc::ptr_eq(&self.user, &APISERVER_USER)
    }

    /// Builds the request for a write that results from this one. Policies and webhooks skip it.
    pub(crate) fn derived(&self) -> Self {
        Self { action: Action::Get { version: String::new() }, ..self.clone() }
    }

    /// Returns the object's key in its resource cache.
    pub(crate) fn key(&self) -> String {
        cache_key(&self.resource, &self.namespace, &self.name)
    }

    /// Builds the 404 error for the requested object.
    pub(crate) fn not_found(&self) -> ApiError {
        ApiError::NotFound { resource: self.resource.resource_name(), name: self.name.clone() }
    }

    /// Builds the 404 error for a subresource that the resource does not have.
    pub(crate) fn no_such_subresource(&self) -> ApiError {
        if self.resource.custom { self.not_found() } else { ApiError::NoSuchPath }
    }
}

/// The warnings to return with the response, whether it succeeds or fails. Derived requests share
/// them, and retries may add duplicates.
#[derive(Debug, Clone, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub(crate) fn add(&self, texts: impl IntoIterator<Item = String>) {
        self.0.lock().extend(texts);
    }

    /// Returns the warnings without duplicates, in the order they were added.
    pub(crate) fn all(&self) -> Vec<String> {
        let mut seen = HashSet::new();
        self.0.lock().iter().filter(|text| seen.insert(*text)).cloned().collect()
    }
}

/// One object in a response.
#[derive(Debug, Clone)]
pub(crate) struct Object {
    /// The object's JSON, including its `resourceVersion`.
    pub(crate) json: Bytes,
    /// The object's group and kind, if they differ from the request's, as for `Scale` and
    /// `TokenRequest`.
    pub(crate) kind: Option<(String, String)>,
}

/// A list of objects at one revision.
#[derive(Debug)]
pub(crate) struct List {
    pub(crate) revision: i64,
    pub(crate) items: Vec<Arc<crate::storage::cacher::entry::Entry>>,
    pub(crate) continue_token: String,
    pub(crate) remaining: Option<i64>,
}

/// The field manager of the API server's own writes.
pub(crate) const MANAGER: &str = "kube-apiserver";
