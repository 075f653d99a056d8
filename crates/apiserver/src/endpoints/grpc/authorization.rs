//! Authorizes gRPC calls, after the filter chain has bounded their size and tonic has decoded them.
//!
//! Each call, and each item of a batch, needs the same permission as its REST equivalent. The
//! services have no other access to the authorizer, and get their `Request`s only from here. This
//! is therefore also where a call is described to the audit log.

use std::sync::Arc;
use std::time::Duration;

use api::resource::Resource;
use apimachinery::Subresource;
use apimachinery::error::{ApiError, ResourceName};
use apimachinery::value::Value;
use auth::User;
use auth::node_component::is_node_component;
use daemon::Clock;
use wire::apiserver as pb;

use crate::audit;
use crate::authorization::Authorizer;
use crate::authorization::rbac::Attributes;
use crate::endpoints::audit_details;
use crate::endpoints::request_info::{RestRequestInfo, StreamingSubresource, Verb};
use crate::history::HISTORY_VERB;
use crate::metrics::Metrics;
use crate::registry::Outcome;
use crate::rejected_writes::RejectedWrites;
use crate::request::{Action, Request};
use crate::storage::Storage;

/// An operation of the `Objects` service that has not been authorized yet.
pub(super) struct ObjectCall {
    pub(super) user: Arc<User>,
    pub(super) key: Option<pb::Key>,
    /// The name that the client sent, which may be unknown. Empty for the object itself.
    pub(super) subresource: String,
    pub(super) action: Action,
}

/// Authorizes the decoded messages of all gRPC services.
#[derive(Debug)]
pub(crate) struct CallAuthorizer {
    authorizer: Arc<Authorizer>,
    storage: Arc<Storage>,
    metrics: Metrics,
    rejected_writes: RejectedWrites,
    clock: Clock,
}

impl CallAuthorizer {
    pub(crate) fn new(
        authorizer: Arc<Authorizer>,
        storage: Arc<Storage>,
        metrics: Metrics,
        rejected_writes: RejectedWrites,
        clock: Clock,
    ) -> Self {
        Self { authorizer, storage, metrics, rejected_writes, clock }
    }

    /// Authorizes an operation on objects, and returns the request to run. Pass its result to
    /// [`Self::observe`].
    ///
    /// # Errors
    ///
    /// Returns 400 without a key, 403 if the user lacks permission, and only then 404 if the
    /// resource does not exist or the subresource is unknown.
    pub(super) async fn authorize_objects(&self, call: ObjectCall) -> Result<Request, ApiError> {
        let ObjectCall { user, key, subresource, action } = call;
        let key = key.ok_or_else(|| ApiError::bad_request("key is required"))?;

        // The storage key joins both, so a slash would reach another object than the authorized one.
        if key.namespace.contains('/') || key.name.contains('/') {
            return Err(ApiError::bad_request("a name or namespace may not contain '/'"));
        }

        let gvr = key.resource.unwrap_or_default();

        let unresolved = Attributes {
            verb: action.verb(),
            group: &gvr.group,
            version: &gvr.version,
            resource: &gvr.resource,
            subresource: &subresource,
            namespace: &key.namespace,
            name: &key.name,
            ..Attributes::default()
        };

        let Some(resource) = self.storage.find_resource(&gvr.group, &gvr.version, &gvr.resource)
        else {
            // Authorize first, so that a 404 does not reveal which resources exist.
            let fields = action.field_selector();
            let labels = action.label_selector();
            let attributes = Attributes { fields, labels, ..unresolved };
            audit_details::record_grpc_operation(&attributes, None)?;
            self.authorizer.check_with_selector(&user, attributes).await?;

            return Err(ApiError::NotFound {
                resource: ResourceName::new(gvr.group, "resources"),
                name: gvr.resource,
            });
        };

        let request = Request::new_get(user.clone(), resource, None, &key.namespace, &key.name);
        let request = Request { action, ..request };
        let attributes = Attributes { subresource: &subresource, ..request.attributes() };
        audit_details::record_grpc_operation(&attributes, None)?;

        let Err(denied) = self.authorizer.check_with_selector(&user, attributes).await else {
            return request.with_subresource_name(&subresource);
        };
        self.metrics.observe_request(&request.resource, &attributes, 403, Duration::ZERO);
        if let Ok(request) = request.clone().with_subresource_name(&subresource) {
            self.rejected_writes.observe(&request, Some(&denied));
        }

        // A cluster-scoped resource drops the namespace. Saying so would reveal that it exists.
        if !key.namespace.is_empty() && !request.resource.namespaced {
            let attributes = Attributes { namespace: &key.namespace, ..attributes };
            self.authorizer.check_with_selector(&user, attributes).await?;
        }
        Err(denied)
    }

    /// Authorizes a get or list of an aggregated API exactly as the REST request for `uri`.
    pub(super) async fn authorize_remote_read(
        &self,
        user: &User,
        uri: &http::Uri,
    ) -> Result<(), ApiError> {
        let info = RestRequestInfo::new(&http::Method::GET, uri);
        if !matches!(info.verb, Some(Verb::Get | Verb::List)) {
            return Err(ApiError::MethodNotAllowed);
        }

        audit_details::record_grpc_operation(&info.attributes(), None)?;
        self.authorizer.check_with_selector(user, info.attributes()).await?;
        Ok(())
    }

    /// Awaits the `work` of an authorized request, and records it in the request metrics and the
    /// audit log.
    pub(super) async fn observe(
        &self,
        request: &Request,
        work: impl Future<Output = Result<Outcome, ApiError>>,
    ) -> Result<Outcome, ApiError> {
        audit_details::record_request(request);
        let started = self.clock.monotonic();
        let result = work.await;
        let latency = self.clock.monotonic().saturating_sub(started);

        let code = match &result {
            Ok(Outcome::Object { created: true, .. }) => 201,
            Ok(Outcome::Status { code, .. }) => *code,
            Ok(_) => 200,
            Err(error) => error.status().0,
        };
        self.metrics.observe_request(&request.resource, &request.attributes(), code, latency);
        self.rejected_writes.observe(request, result.as_ref().err());

        if let (Some(context), Ok(outcome)) = (audit::current(), &result) {
            context.set_status(code, None);
            audit_details::record_outcome(request, outcome);
        }

        result
    }

    /// Returns whether `user` may watch all objects of a resource.
    pub(super) async fn may_watch(&self, user: &User, resource: &Resource) -> bool {
        let attributes = Attributes {
            verb: "watch",
            group: &resource.group,
            resource: &resource.plural,
            ..Attributes::default()
        };
        self.authorizer.allows(user, &attributes).await
    }

    /// Returns whether `user` has a permission that decides what a response includes.
    pub(super) async fn allows(&self, user: &User, attributes: &Attributes<'_>) -> bool {
        self.authorizer.allows(user, attributes).await
    }

    /// Authorizes a read of the history. One of all resources is filtered instead, so it needs only
    /// an authenticated user.
    pub(super) async fn authorize_history(
        &self,
        user: &User,
        selected: &Attributes<'_>,
    ) -> Result<(), ApiError> {
        audit_details::record_grpc_operation(
            &Attributes { subresource: "history", ..*selected },
            None,
        )?;

        // A node's rights follow from what is on it now, and say nothing about earlier objects and
        // values of the same name.
        if user.node().is_some() || is_node_component(&user.name) {
            return Err(ApiError::ForbiddenPath("a node cannot read the history".to_owned()));
        }

        match selected.resource {
            "" if user.in_group(auth::identity::AUTHENTICATED) => Ok(()),
            "" => Err(ApiError::Unauthorized),
            _ => self.authorizer.check(user, selected).await,
        }
    }

    /// Authorizes an operation on a namespaced object that no RoleBinding may grant.
    pub(super) async fn authorize_cluster_wide(
        &self,
        user: &User,
        attributes: &Attributes<'_>,
    ) -> Result<(), ApiError> {
        audit_details::record_grpc_operation(attributes, None)?;
        self.authorizer.check(user, &Attributes { namespace: "", ..*attributes }).await
    }

    /// Authorizes logs, exec, attach or port forwarding, and returns the request for the pod.
    pub(super) async fn authorize_pod_stream(
        &self,
        user: Arc<User>,
        subresource: StreamingSubresource,
        namespace: &str,
        name: &str,
        options: Option<&Value>,
    ) -> Result<Request, ApiError> {
        let verb = if subresource.is_interactive() { Verb::Create } else { Verb::Get };
        self.authorize_pod(user, verb, subresource.subresource(), namespace, name, options).await
    }

    /// Authorizes reading the logs of a pod after its deletion, which Kubernetes allows nobody.
    pub(super) async fn authorize_deleted_pod(&self, logs: &Request) -> Result<(), ApiError> {
        let attributes = Attributes { verb: HISTORY_VERB, subresource: "", ..logs.attributes() };
        self.authorizer.check(&logs.user, &attributes).await
    }

    /// Authorizes an exec to act as another user than the container's. That is for those who could
    /// also create a pod with that user.
    pub(super) async fn authorize_any_container_user(
        &self,
        exec: &Request,
    ) -> Result<(), ApiError> {
        let attributes =
            Attributes { verb: "create", subresource: "", name: "", ..exec.attributes() };
        self.authorizer.check(&exec.user, &attributes).await
    }

    /// Authorizes a check of host ports, which tells no more than creating a Service would.
    pub(super) async fn authorize_port_check(
        &self,
        user: &User,
        namespace: &str,
    ) -> Result<(), ApiError> {
        let attributes = Attributes {
            verb: "create",
            version: "v1",
            resource: "services",
            namespace,
            ..Attributes::default()
        };
        audit_details::record_grpc_operation(
            &Attributes { subresource: "hostports", ..attributes },
            None,
        )?;
        self.authorizer.check(user, &attributes).await
    }

    /// Authorizes asking for a pod's scheduling explanation, and returns the request for the pod.
    pub(super) async fn authorize_explain(
        &self,
        user: Arc<User>,
        namespace: &str,
        name: &str,
    ) -> Result<Request, ApiError> {
        self.authorize_pod(user, Verb::Get, Subresource::Why, namespace, name, None).await
    }

    /// Authorizes answering scheduling explanations, which only a user that may bind pods can do.
    pub(super) async fn authorize_scheduler(&self, user: &Arc<User>) -> Result<(), ApiError> {
        self.authorize_pod(user.clone(), Verb::Create, Subresource::Binding, "", "", None)
            .await
            .map(drop)
    }

    /// Authorizes reading a page of the kubelet API, such as `stats/summary` or `pods`. Each needs
    /// the `nodes` subresource that the kubelet requires for it (KEP-2862).
    pub(super) async fn authorize_node_page(
        &self,
        user: &User,
        node: &str,
        page: &str,
    ) -> Result<(), ApiError> {
        let check = |subresource| self.authorize_node(user, Verb::Get, subresource, node);

        let narrow = match page.split('/').next().unwrap_or_default() {
            subresource @ ("stats" | "metrics") => return check(subresource).await,
            subresource @ ("healthz" | "configz") => subresource,
            "pods" | "runningpods" => "pods",
            _ => return check("proxy").await,
        };
        match check(narrow).await {
            Ok(()) => Ok(()),
            Err(_) => check("proxy").await,
        }
    }

    /// Authorizes a node's download of a release, which goes with reading the ClusterUpgrade.
    pub(super) async fn authorize_release_download(&self, user: &User) -> Result<(), ApiError> {
        let attributes = Attributes {
            verb: "get",
            group: kinds::GROUP,
            version: kinds::VERSION,
            resource: "clusterupgrades",
            name: kinds::cluster_upgrade::NAME,
            ..Attributes::default()
        };
        audit_details::record_grpc_operation(&attributes, None)?;
        self.authorizer.check(user, &attributes).await
    }

    /// Authorizes listing a node's images or volumes. That needs `get` on `nodes/inventory`, which gives
    /// no control of the node, or else `proxy_verb` on `nodes/proxy`.
    pub(super) async fn authorize_node_inventory(
        &self,
        user: &User,
        proxy_verb: Verb,
        node: &str,
    ) -> Result<(), ApiError> {
        let inventory = Attributes {
            verb: "get",
            version: "v1",
            resource: "nodes",
            subresource: "inventory",
            name: node,
            ..Attributes::default()
        };
        if self.authorizer.allows(user, &inventory).await {
            return self.authorize_node(user, Verb::Get, inventory.subresource, node).await;
        }
        self.authorize_node_proxy(user, proxy_verb, node).await
    }

    /// Authorizes an operation on a node's images or volumes, which needs `nodes/proxy`.
    pub(super) async fn authorize_node_proxy(
        &self,
        user: &User,
        verb: Verb,
        node: &str,
    ) -> Result<(), ApiError> {
        self.authorize_node(user, verb, "proxy", node).await
    }

    async fn authorize_pod(
        &self,
        user: Arc<User>,
        verb: Verb,
        subresource: Subresource,
        namespace: &str,
        name: &str,
        options: Option<&Value>,
    ) -> Result<Request, ApiError> {
        let pods = self.storage.resource("", "v1", "pods");
        let request = Request::new_get(user, pods, Some(subresource), namespace, name);

        let attributes = Attributes { verb: verb.as_str(), ..request.attributes() };
        audit_details::record_grpc_operation(&attributes, options)?;
        self.authorizer.check(&request.user, &attributes).await?;
        Ok(request)
    }

    async fn authorize_node(
        &self,
        user: &User,
        verb: Verb,
        subresource: &str,
        name: &str,
    ) -> Result<(), ApiError> {
        let attributes = Attributes {
            verb: verb.as_str(),
            version: "v1",
            resource: "nodes",
            subresource,
            name,
            ..Attributes::default()
        };
        audit_details::record_grpc_operation(&attributes, None)?;
        self.authorizer.check(user, &attributes).await
    }
}
