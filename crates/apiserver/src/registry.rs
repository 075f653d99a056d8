//! The verbs, once for all kinds.
//!
//! [`Api::call`] is what both doors come to: it authorizes the request and runs its verb. A verb reads from the
//! cache, decides with the pure functions of `api`, and commits one conditional transaction.

use std::sync::Arc;

use api::catalog::{Catalog, Resource};
use apimachinery::error::ApiError;
use arc_swap::ArcSwap;
use auth::User;
use daemon::Clock;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;

use crate::authentication::Authenticator;
use crate::authorization::Authorizer;
use crate::authorization::rbac::Attributes;
use crate::egress::node_client::Nodes;
use crate::endpoints::discovery::cache;
use crate::request::{Action, OWN, Outcome, Request, Warnings};
use crate::storage::cacher::entry::Entry;
use crate::storage::cacher::reflector::Newest;
use crate::storage::cacher::{Cache, Shelf};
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

/// The registry and all it stands on.
#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) catalog: ArcSwap<Catalog>,
    /// The revision up to which the catalog shows the definitions of custom resources.
    pub(crate) defined: tokio::sync::watch::Sender<i64>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) etcd: Etcd,
    pub(crate) newest: Newest,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) authenticator: Authenticator,
    pub(crate) network: resources::service::Network,
    pub(crate) nodes: Nodes,
    pub(crate) clock: Clock,
    pub(crate) leases: commit::Leases,
    /// Apart, since who has the turn for an object may need one for a claim too.
    pub(crate) claim_turns: create::Turns,
    pub(crate) object_turns: create::Turns,
    pub(crate) metrics: crate::metrics::Metrics,
    pub(crate) bodies: crate::endpoints::rest::Bodies,
    pub(crate) chunks: crate::endpoints::rest::Chunks,
    pub(crate) documents: cache::Documents,
    pub(crate) readings: resource_metrics::Readings,
    pub(crate) aggregate: crate::endpoints::aggregator::Aggregate,
}

/// The store's failure as the client hears of it.
pub(crate) fn store_error(error: StoreError) -> ApiError {
    match error {
        StoreError::Compacted => ApiError::Expired(
            "The provided continue parameter is too old to display a consistent list result. You can start a new \
             list without the continue parameter."
                .into(),
        ),
        StoreError::TooLarge => ApiError::TooLarge("etcdserver: request is too large".into()),
        StoreError::Full => ApiError::Internal(
            "etcdserver: mvcc: database space exceeded: the store's disk is full, or its quota used up. Make room, and writes go on"
                .into(),
        ),
        StoreError::Future => ApiError::Internal("revision in the future".into()),
        StoreError::Timeout | StoreError::Unavailable(_) => {
            tracing::warn!(%error, "store did not answer");
            ApiError::Unavailable("the store is not available at the moment; try again".into())
        }
    }
}

impl Request {
    /// What the request is, to whom it may concern.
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

    /// To read an object, or a part of it.
    pub(crate) fn read(
        user: Arc<User>,
        resource: Arc<Resource>,
        subresource: &str,
        namespace: &str,
        name: &str,
    ) -> Self {
        // Or what a user may do in a namespace of its own would hold for objects that are in none.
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

    /// One of this server itself.
    pub(crate) fn own(
        resource: Arc<Resource>,
        subresource: &str,
        (namespace, name): (&str, &str),
        action: Action,
    ) -> Self {
        let user = Arc::new(User::authenticated(OWN, &[auth::identity::MASTERS]));
        Self { action, ..Self::read(user, resource, subresource, namespace, name) }
    }

    /// A write that follows from this one: nobody is asked about it any more.
    pub(crate) fn following(&self) -> Self {
        Self { action: Action::Get { version: String::new() }, ..self.clone() }
    }

    /// The object's key within its shelf.
    pub(crate) fn key(&self) -> String {
        shelf_key(&self.resource, &self.namespace, &self.name)
    }

    /// 404 for the object the request names.
    pub(crate) fn not_found(&self) -> ApiError {
        ApiError::NotFound { resource: self.resource.resource_name(), name: self.name.clone() }
    }
}

/// `namespace/name`, or `name`.
pub(crate) fn shelf_key(resource: &Resource, namespace: &str, name: &str) -> String {
    if resource.namespaced { format!("{namespace}/{name}") } else { name.to_owned() }
}

impl Api {
    /// Authorizes a request and runs it.
    ///
    /// # Errors
    /// What Kubernetes answers.
    pub(crate) async fn call(&self, request: Request) -> Result<Outcome, ApiError> {
        self.counted(&request, self.run(&request)).await
    }

    /// Authorizes a request, lets `work` do it, and counts the answer.
    pub(crate) async fn counted(
        &self,
        request: &Request,
        work: impl Future<Output = Result<Outcome, ApiError>>,
    ) -> Result<Outcome, ApiError> {
        let began = self.clock.monotonic();
        let answer = match self.authorizer.check_selection(&request.user, request.attributes()) {
            Ok(()) => work.await,
            Err(refused) => Err(refused),
        };
        let code = match &answer {
            Ok(Outcome::Object { created: true, .. }) => 201,
            Ok(_) => 200,
            Err(error) => error.status().0,
        };
        let took = self.clock.monotonic().saturating_sub(began);
        self.metrics.answered(request, request.action.verb(), code, took);
        answer
    }

    /// Runs a request that was authorized. Each verb is boxed by itself: a read needs little of the room of a write.
    pub(crate) fn run<'a>(
        &'a self,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<Outcome, ApiError>> {
        let resource = &request.resource;
        let takes = |verb| resource.has_verb(verb) || resource.custom;
        match &request.action {
            _ if !request.subresource.is_empty() => Box::pin(self.subresource(request)),
            action if !takes(action.verb()) => Box::pin(async { Err(ApiError::MethodNotAllowed) }),
            _ if !resource.stored && resource.group == resource_metrics::GROUP => {
                Box::pin(self.used(request))
            }
            _ if !resource.stored && resource.plural == "bindings" => {
                Box::pin(self.bind_request(request))
            }
            _ if !resource.stored => Box::pin(resources::reviews::answer(self, request)),
            Action::Get { version } => Box::pin(self.read(request, version)),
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

    /// The shelf of a resource.
    pub(crate) fn shelf(&self, resource: &Resource) -> Arc<Shelf> {
        self.cache.shelf(&resource.storage_prefix)
    }

    /// A built-in resource of the present catalog.
    pub(crate) fn resource(&self, group: &str, version: &str, plural: &str) -> Arc<Resource> {
        let catalog = self.catalog.load();
        catalog.find(group, version, plural).cloned().unwrap_or_else(|| {
            // Only asked for rows that the catalog is built with.
            panic!("no built-in resource {plural}.{version}.{group}")
        })
    }

    /// Waits until the cache shows everything acknowledged before this call.
    pub(crate) async fn catch_up(&self) -> Result<i64, ApiError> {
        let newest = self.newest.revision().await.map_err(store_error)?;
        if self.cache.wait(newest).await {
            return Ok(newest);
        }
        Err(ApiError::Timeout {
            message: "the watch cache is behind the store".into(),
            retry_after_s: Some(1),
        })
    }

    /// Waits until the cache has reached the resourceVersion a reader asks for; "" means the newest.
    pub(crate) async fn reach(&self, version: &str) -> Result<i64, ApiError> {
        if version.is_empty() {
            return self.catch_up().await;
        }
        self.reach_revision(list::parse_version(version)?).await
    }

    /// The same for a number; 504 if that is yet to come.
    pub(crate) async fn reach_revision(&self, asked: i64) -> Result<i64, ApiError> {
        if asked > 0 && !self.cache.wait(asked).await {
            let (asked, current) = (asked.unsigned_abs(), self.cache.revision().unsigned_abs());
            return Err(ApiError::VersionTooLarge { asked, current });
        }
        Ok(self.cache.revision())
    }

    /// An object as everyone would read it now, if it is there.
    pub(crate) async fn find(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, ApiError> {
        self.catch_up().await?;
        Ok(self.shelf(resource).get(&shelf_key(resource, namespace, name)))
    }

    /// An object straight from the store.
    pub(crate) async fn stored(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Entry>>, ApiError> {
        let key = keys::object(resource, namespace, name);
        let (found, _) = self.etcd.get(&key).await.map_err(store_error)?;
        Ok(found.as_ref().map(Entry::of))
    }
}
