//! The generic registry: one implementation of each API verb for all resources. Upstream:
//! `k8s.io/apiserver/pkg/registry/generic/registry`.
//!
//! `Api::call` authorizes a request and runs its verb. A verb reads from the watch cache, computes
//! the result with the pure functions of the `api` crate, and commits one conditional transaction.

use std::sync::Arc;

use api::catalog::Catalog;
use api::resource::Resource;
use apimachinery::error::ApiError;
use arc_swap::ArcSwap;
use auth::User;
use daemon::Clock;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;

use crate::authentication::Authenticator;
use crate::authorization::Authorizer;
use crate::authorization::rbac::Attributes;
use crate::egress::node_client::NodeConnections;
use crate::endpoints::discovery::cache;
use crate::request::{APISERVER_USER, Action, Outcome, Request, Warnings};
use crate::storage::cacher::entry::Entry;
use crate::storage::cacher::reflector::ProgressRequester;
use crate::storage::cacher::{ResourceCache, WatchCache};
use crate::storage::etcd::{Etcd, StoreError};
use crate::storage::keys;
use resources::resource_metrics;

pub(crate) mod commit;
pub(crate) mod conversion;
pub(crate) mod create;
pub(crate) mod decode;
pub(crate) mod delete;
pub(crate) mod list;
pub(crate) mod resources;
pub(crate) mod subresource;
pub(crate) mod update;
pub(crate) mod watch;

/// The API server's shared state: the registry and everything that it depends on.
#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) catalog: ArcSwap<Catalog>,
    /// The revision up to which the catalog reflects the CRDs.
    pub(crate) catalog_revision: tokio::sync::watch::Sender<i64>,
    pub(crate) cache: Arc<WatchCache>,
    pub(crate) etcd: Etcd,
    pub(crate) latest_revision: ProgressRequester,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) authenticator: Authenticator,
    pub(crate) service_network: resources::service::ServiceNetwork,
    pub(crate) nodes: NodeConnections,
    pub(crate) clock: Clock,
    pub(crate) event_lease_cache: commit::EventLeaseCache,
    /// Separate from `object_locks`, because a writer that holds an object's lock may also need an
    /// allocation lock.
    pub(crate) allocation_locks: create::StripedLock,
    pub(crate) object_locks: create::StripedLock,
    pub(crate) metrics: crate::metrics::Metrics,
    pub(crate) body_budget: crate::endpoints::rest::BodyBudget,
    pub(crate) encoded_events: crate::endpoints::rest::EncodedEventCache,
    pub(crate) discovery_cache: cache::DiscoveryCache,
    pub(crate) usage_samples: resource_metrics::SampleCache,
    pub(crate) aggregator: crate::endpoints::aggregator::Aggregator,
}

/// Converts a storage error to an API error.
pub(crate) fn store_error(error: StoreError) -> ApiError {
    match error {
        StoreError::Compacted => ApiError::Expired(
            "The provided continue parameter is too old to display a consistent list result. You can start a new \
             list without the continue parameter."
                .into(),
        ),
        StoreError::TooLarge => ApiError::TooLarge("etcdserver: request is too large".into()),
        StoreError::Full => ApiError::Internal(
            "etcdserver: mvcc: database space exceeded: the store's disk is full or its \
                 quota is exhausted. Free up space to resume writes"
                .into(),
        ),
        StoreError::FutureRevision => ApiError::Internal("revision in the future".into()),
        StoreError::Timeout | StoreError::Unavailable(_) => {
            tracing::warn!(%error, "store request failed");
            ApiError::Unavailable("the store is not available at the moment; try again".into())
        }
    }
}

impl Request {
    /// Returns the request's authorization attributes.
    pub(crate) fn attributes(&self) -> Attributes<'_> {
        Attributes {
            verb: self.action.verb(),
            group: &self.resource.group,
            resource: &self.resource.plural,
            subresource: &self.subresource,
            namespace: &self.namespace,
            name: &self.name,
            fields: match &self.action {
                Action::List(list) => &list.fields,
                Action::Watch(watch) => &watch.list.fields,
                _ => "",
            },
            path: "",
        }
    }

    /// Builds a `get` request for an object or subresource.
    pub(crate) fn new_get(
        user: Arc<User>,
        resource: Arc<Resource>,
        subresource: &str,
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
            subresource: subresource.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            action: Action::Get { version: String::new() },
            warnings: Warnings::default(),
        }
    }

    /// Builds a request made by the API server itself.
    pub(crate) fn internal(
        resource: Arc<Resource>,
        subresource: &str,
        (namespace, name): (&str, &str),
        action: Action,
    ) -> Self {
        let user = Arc::new(User::authenticated(APISERVER_USER, &[auth::identity::MASTERS]));
        Self { action, ..Self::new_get(user, resource, subresource, namespace, name) }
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
}

/// Returns an object's key in its resource cache: `namespace/name`, or `name` if it is
/// cluster-scoped.
pub(crate) fn cache_key(resource: &Resource, namespace: &str, name: &str) -> String {
    if resource.namespaced { format!("{namespace}/{name}") } else { name.to_owned() }
}

impl Api {
    /// Authorizes a request and runs it.
    ///
    /// # Errors
    ///
    /// Returns the API error for the client.
    pub(crate) async fn call(&self, request: Request) -> Result<Outcome, ApiError> {
        self.authorize_and_observe(&request, self.run(&request)).await
    }

    /// Authorizes a request, awaits `work` if it is allowed, and records request metrics.
    pub(crate) async fn authorize_and_observe(
        &self,
        request: &Request,
        work: impl Future<Output = Result<Outcome, ApiError>>,
    ) -> Result<Outcome, ApiError> {
        let started = self.clock.monotonic();
        let result = match self.authorizer.check_with_selector(&request.user, request.attributes())
        {
            Ok(()) => work.await,
            Err(denied) => Err(denied),
        };

        let code = match &result {
            Ok(Outcome::Object { created: true, .. }) => 201,
            Ok(_) => 200,
            Err(error) => error.status().0,
        };

        let latency = self.clock.monotonic().saturating_sub(started);
        self.metrics.observe_request(request, request.action.verb(), code, latency);
        result
    }

    /// Runs an authorized request. Each verb is boxed separately, because a read's future is much
    /// smaller than a write's.
    pub(crate) fn run<'a>(
        &'a self,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Outcome, ApiError>> {
        let resource = &request.resource;
        let supports = |verb| resource.has_verb(verb) || resource.custom;
        match &request.action {
            _ if !request.subresource.is_empty() => Box::pin(self.run_subresource(request)),
            action if !supports(action.verb()) => {
                Box::pin(async { Err(ApiError::MethodNotAllowed) })
            }
            _ if !resource.stored && resource.group == resource_metrics::METRICS_GROUP => {
                Box::pin(self.serve_resource_metrics(request))
            }
            _ if !resource.stored && resource.plural == "bindings" => {
                Box::pin(self.create_binding(request))
            }
            _ if !resource.stored => Box::pin(resources::reviews::create_review(self, request)),
            Action::Get { version } => Box::pin(self.get(request, version)),
            Action::List(options) => Box::pin(self.list(request, options).map_ok(Outcome::List)),
            Action::Watch(options) => Box::pin(self.watch(request, options)),
            Action::Create { body, options } => Box::pin(self.create(request, body, options)),
            Action::Update { body, options } => Box::pin(self.update(request, body, options)),
            Action::Patch { kind, body, force, options } => {
                Box::pin(self.patch(request, *kind, body, *force, options))
            }
            Action::Delete(options) => Box::pin(self.delete(request, options)),
            Action::DeleteCollection { list, options } => {
                Box::pin(self.delete_collection(request, list, options))
            }
        }
    }

    /// Returns the watch cache of a resource.
    pub(crate) fn resource_cache(&self, resource: &Resource) -> Arc<ResourceCache> {
        self.cache.resource(&resource.storage_prefix)
    }

    /// Looks up a built-in resource in the current catalog. Panics if there is none.
    pub(crate) fn resource(&self, group: &str, version: &str, plural: &str) -> Arc<Resource> {
        let catalog = self.catalog.load();
        catalog.find(group, version, plural).cloned().unwrap_or_else(|| {
            // Callers pass only resources that every catalog contains.
            panic!("no built-in resource {plural}.{version}.{group}")
        })
    }

    /// Waits until the watch cache reflects every write acknowledged before this call, and returns
    /// that revision.
    pub(crate) async fn wait_until_fresh(&self) -> Result<i64, ApiError> {
        let latest_revision = self.latest_revision.revision().await.map_err(store_error)?;
        if self.cache.wait_for_revision(latest_revision).await {
            return Ok(latest_revision);
        }

        Err(ApiError::Timeout {
            message: "the watch cache is behind the store".into(),
            retry_after_s: Some(1),
        })
    }

    /// Waits until the watch cache reaches the requested `resourceVersion`. An empty one means the
    /// latest.
    pub(crate) async fn wait_for_resource_version(&self, version: &str) -> Result<i64, ApiError> {
        if version.is_empty() {
            return self.wait_until_fresh().await;
        }
        self.wait_for_revision(list::parse_version(version)?).await
    }

    /// Waits until the watch cache reaches a revision. Returns 504 if it does not in time.
    pub(crate) async fn wait_for_revision(&self, asked: i64) -> Result<i64, ApiError> {
        if asked > 0 && !self.cache.wait_for_revision(asked).await {
            let asked = asked.unsigned_abs();
            let current = self.cache.revision().unsigned_abs();
            return Err(ApiError::VersionTooLarge { requested: asked, current });
        }

        Ok(self.cache.revision())
    }

    /// Reads an object with a consistent read from the watch cache.
    pub(crate) async fn get_consistent(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, ApiError> {
        self.wait_until_fresh().await?;
        Ok(self.resource_cache(resource).get(&cache_key(resource, namespace, name)))
    }

    /// Reads an object directly from the store.
    pub(crate) async fn get_from_store(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, ApiError> {
        let key = keys::object_key(resource, namespace, name);
        let (found, _) = self.etcd.get(&key).await.map_err(store_error)?;
        Ok(found.as_ref().map(Entry::from_stored))
    }
}
