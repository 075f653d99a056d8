//! The generic registry: one implementation of each API verb for all resources. Upstream:
//! `k8s.io/apiserver/pkg/registry/generic/registry`.
//!
//! `Registry::run` runs the verb of a request that a front end has authorized. A verb reads from the
//! watch cache, computes the result with the pure functions of the `api` crate and the resource's
//! `Strategy`, and commits one conditional transaction.

use std::sync::Arc;
use std::time::Duration;

use api::resource::{Backend, Resource};
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use bytes::Bytes;
use daemon::Clock;
use daemon::KeyedMutex;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;

use crate::admission::plugins::{Plugins, resource_quota};
use crate::admission::{self, AdmissionAttributes};
use crate::authentication::Authenticator;
use crate::authorization::Authorizer;
use crate::egress::node_client::NodeConnections;
use crate::egress::node_dialer::NodeDialer;
use crate::history::History;
use crate::registry::watch::Watcher;
use crate::request::{Action, List, Object, Request};
use crate::storage::Storage;
use crate::storage::txn::TxnExtras;
use resources::resource_metrics::ResourceMetrics;
use resources::service::ServiceNetwork;

pub(crate) mod commit;
pub(crate) mod conversion;
pub(crate) mod create;
pub(crate) mod decode;
pub(crate) mod delete;
pub(crate) mod field_tracking;
pub(crate) mod list;
pub(crate) mod resources;
pub(crate) mod subresource;
pub(crate) mod update;
pub(crate) mod watch;

/// Runs the API verbs. Each verb's methods are in the submodule of that name.
#[derive(Debug)]
pub(crate) struct Registry {
    pub(crate) storage: Arc<Storage>,
    pub(crate) history: Arc<History>,
    pub(crate) service_network: ServiceNetwork,
    pub(crate) clock: Clock,
    /// Connects to admission and conversion webhooks.
    dialer: Arc<NodeDialer>,
    /// Answers access reviews, and the checks that depend on an object's contents.
    authorizer: Arc<Authorizer>,
    /// Answers TokenReviews and signs the tokens of TokenRequests.
    authenticator: Arc<Authenticator>,
    admission_plugins: Plugins,
    resource_metrics: ResourceMetrics,
    event_ttl: Duration,
    event_lease_cache: commit::EventLeaseCache,
    /// Separate from `object_locks`, because a writer that holds an object's lock may also need an
    /// allocation lock.
    /// These serialize writers that lost a race for a quota or an object. If all retried at once,
    /// only one would win each round. A holder may wait for a webhook, so each key has its own.
    allocation_locks: KeyedMutex,
    object_locks: KeyedMutex,
}

/// The settings that the registry needs.
pub(crate) struct RegistryOptions {
    pub(crate) service_network: ServiceNetwork,
    /// How long Events are kept. Zero disables their expiry.
    pub(crate) event_ttl: Duration,
    pub(crate) history: Arc<History>,
}

impl Registry {
    pub(crate) fn new(
        storage: Arc<Storage>,
        authorizer: Arc<Authorizer>,
        authenticator: Arc<Authenticator>,
        admission_plugins: Plugins,
        nodes: Arc<NodeConnections>,
        options: RegistryOptions,
        clock: Clock,
    ) -> Self {
        let RegistryOptions { service_network, event_ttl, history } = options;

        Self {
            dialer: nodes.dialer.clone(),
            resource_metrics: ResourceMetrics::new(storage.clone(), nodes, clock.clone()),
            storage,
            history,
            service_network,
            clock,
            authorizer,
            authenticator,
            admission_plugins,
            event_ttl,
            event_lease_cache: commit::EventLeaseCache::default(),
            allocation_locks: KeyedMutex::default(),
            object_locks: KeyedMutex::default(),
        }
    }

    /// Runs admission on the body of a subresource whose kind is `resource`. See
    /// [`admission::admit_subresource`].
    pub(crate) async fn admit_subresource(
        &self,
        request: &Request,
        resource: &Resource,
        object: &mut Value,
        old: Option<&Value>,
    ) -> Result<(), ApiError> {
        let mut attrs = AdmissionAttributes {
            plugins: &self.admission_plugins,
            storage: &self.storage,
            dialer: &self.dialer,
            authorizer: &self.authorizer,
            request,
            resource,
            object,
            old,
        };
        admission::admit_subresource(&mut attrs).await
    }

    /// Runs the ResourceQuota admission plugin, if it is enabled. See
    /// [`resource_quota::charge_quota`].
    fn charge_quota(
        &self,
        resource: &Resource,
        object: &Value,
        old: Option<&Value>,
        extras: &mut TxnExtras,
    ) -> Result<(), ApiError> {
        if !self.admission_plugins.resource_quota {
            return Ok(());
        }

        resource_quota::charge_quota(&self.storage, self.clock.now(), resource, object, old, extras)
    }

    /// Runs an authorized request. Each verb is boxed separately, because a read's future is much
    /// smaller than a write's.
    pub(crate) fn run<'a>(
        &'a self,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Outcome, ApiError>> {
        let resource = &request.resource;
        if let Some(subresource) = request.subresource {
            return Box::pin(self.run_subresource(request, subresource));
        }
        if !resource.custom && !resource.has_verb(request.action.verb()) {
            return Box::pin(async { Err(ApiError::MethodNotAllowed) });
        }

        match resource.backend {
            Backend::Store => self.run_stored(request),
            Backend::Binding => Box::pin(self.create_binding(request)),
            Backend::ComponentStatus => Box::pin(resources::component_status::serve(self, request)),
            Backend::Metrics => Box::pin(self.resource_metrics.serve(request)),
            Backend::Review(review) => {
                Box::pin(resources::reviews::create_review(self, request, review))
            }
        }
    }

    fn run_stored<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Result<Outcome, ApiError>> {
        match &request.action {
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

    /// Waits until the watch cache reaches the requested `resourceVersion`. An empty one means the
    /// latest.
    pub(crate) async fn wait_for_resource_version(&self, version: &str) -> Result<i64, ApiError> {
        if version.is_empty() {
            return self.storage.wait_until_fresh().await;
        }
        self.storage.wait_for_revision(list::parse_version(version)?).await
    }
}

/// The result of a successful request.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// An object, and whether the request created it.
    Object { object: Object, created: bool },
    /// One page of a list.
    List(List),
    /// An open watch.
    Watch(Box<Watcher>),
    /// A success `Status` and its HTTP code.
    Status { status: Value, code: u16 },
}

impl Outcome {
    /// Wraps the JSON of an existing object of the request's kind.
    pub(crate) fn object(json: Bytes) -> Self {
        Self::Object { object: Object { json, kind: None }, created: false }
    }

    /// Wraps the JSON of an object that the request created.
    pub(crate) fn created(json: Bytes) -> Self {
        Self::Object { object: Object { json, kind: None }, created: true }
    }
}
