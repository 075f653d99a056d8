//! The REST front end: converts authorized HTTP requests to `Request`s and renders their outcomes.
//! It has no resource-specific code.
//!
//! Upstream: `k8s.io/apiserver/pkg/endpoints`.

use std::sync::Arc;

use api::field_selector::FieldSelector;
use api::resource::Resource;
use apimachinery::error::ApiError;
use http::request::Parts;
use http::{Method, StatusCode, header};
use storage_format::encryption;
use tonic::body::Body as HttpBody;

use super::aggregator::Aggregator;
use super::audit_details;
use super::discovery::Discovery;
use super::errors::error_response;
use super::filters::{BufferedBody, request_user};
use super::message::{HttpRequest, HttpResponse, full_response};
use super::negotiation;
use super::node_tunnel::TunnelHandler;
use super::query::Query;
use super::request_info::{RequestTarget, ResourcePath, RestRequestInfo, Verb};
use super::streaming::StreamingHandler;
use crate::endpoints::discovery::cache::revalidate;
use crate::endpoints::encryption::EncryptionHandler;
use crate::flow_control::FlowController;
use crate::registry::delete::is_ready_for_removal;
use crate::registry::{Outcome, Registry};
use crate::request::{Action, Body, Request};

mod list;
pub(crate) mod options;
mod outcome;
mod pretty;
mod response;
mod watch;

use outcome::render_outcome;
use watch::EncodedEventCache;

/// Serves the REST requests that have passed the filter chain.
#[derive(Debug)]
pub(crate) struct RestHandler {
    registry: Arc<Registry>,
    aggregator: Arc<Aggregator>,
    discovery: Discovery,
    streaming: StreamingHandler,
    flow_controller: Arc<FlowController>,
    encryption: EncryptionHandler,
    tunnels: TunnelHandler,
    encoded_events: Arc<EncodedEventCache>,
    ctx: daemon::Context,
}

impl RestHandler {
    pub(crate) fn new(
        registry: Arc<Registry>,
        aggregator: Arc<Aggregator>,
        discovery: Discovery,
        streaming: StreamingHandler,
        flow_controller: Arc<FlowController>,
        ctx: daemon::Context,
    ) -> Self {
        let encryption =
            EncryptionHandler::new(registry.storage.clone(), registry.history.clone(), ctx.clone());
        let tunnels = TunnelHandler::new(streaming.nodes.dialer.clone(), &ctx.metrics);
        let encoded_events = Arc::default();
        Self {
            registry,
            aggregator,
            discovery,
            streaming,
            flow_controller,
            encryption,
            tunnels,
            encoded_events,
            ctx,
        }
    }

    /// Serves one request, rendering any error as a `Status`.
    pub(crate) async fn serve(&self, request: HttpRequest, info: &RestRequestInfo) -> HttpResponse {
        let (mut parts, mut body) = request.into_parts();
        match self.route(&mut parts, &mut body, info).await {
            Ok(response) => response,
            Err(error) => {
                super::message::drain(&parts.headers, body).await;
                if error == ApiError::NoSuchPath && !self.is_builtin_group(&info.target) {
                    return full_response(
                        StatusCode::NOT_FOUND,
                        "text/plain; charset=utf-8",
                        "404 page not found\n",
                    );
                }

                error_response(&error, accept(&parts))
            }
        }
    }

    /// Returns whether `target` is in a built-in API group. Only those answer an unknown path with a
    /// `Status`.
    fn is_builtin_group(&self, target: &RequestTarget) -> bool {
        let group = match target {
            RequestTarget::Group(group)
            | RequestTarget::Version { group, .. }
            | RequestTarget::Resource(ResourcePath { group, .. }) => group,
            RequestTarget::Groups { .. }
            | RequestTarget::Distribution(_)
            | RequestTarget::Other => "",
        };

        let catalog = self.registry.storage.catalog.load();
        catalog.all().iter().any(|resource| !resource.has_crd() && resource.group == group)
    }

    /// Routes a request to an extension API server, a resource, discovery or a non-resource path.
    async fn route(
        &self,
        parts: &mut Parts,
        body: &mut HttpBody,
        info: &RestRequestInfo,
    ) -> Result<HttpResponse, ApiError> {
        let user = request_user(&parts.extensions)?;
        if let Some(remote) = self.aggregator.find_for_path(&info.path, &info.target) {
            let body = std::mem::take(body);
            return Box::pin(remote.proxy(&self.aggregator, &self.ctx, parts, body, &user)).await;
        }

        let is_get_only =
            info.path == "/version" || info.target == RequestTarget::Groups { legacy: true };
        if is_get_only && parts.method != Method::GET {
            return Err(ApiError::MethodNotAllowed);
        }

        let path = match &info.target {
            RequestTarget::Resource(path) => path,
            RequestTarget::Other => {
                if info.path == tunnel::PATH {
                    return self.tunnels.serve(&user, parts, &self.ctx);
                }

                if let Some(page) = self.flow_controller.debug_page(&info.path) {
                    return Ok(full_response(StatusCode::OK, "text/plain; charset=utf-8", page));
                }

                if let Some(command) = info.path.strip_prefix(encryption::protocol::PATH_PREFIX) {
                    let body = std::mem::take(body);
                    return Box::pin(self.encryption.serve(&user, &parts.method, command, body))
                        .await;
                }

                let response =
                    self.discovery.serve_non_resource(&info.path, &info.query, accept(parts));
                return Ok(revalidate(&parts.headers, Box::pin(response).await?));
            }
            target => {
                self.registry.storage.wait_for_catalog().await;
                let response = self.discovery.serve_discovery(target, accept(parts))?;
                return Ok(revalidate(&parts.headers, response));
            }
        };

        let resource = self.find_resource(path).await.ok_or(ApiError::NoSuchPath)?;
        let request = Request::new_get(user, resource, None, &path.namespace, &path.name);

        // The request was authorized in the path's namespace. That grants nothing on a
        // cluster-scoped resource.
        if request.namespace != path.namespace {
            return Err(ApiError::NoSuchPath);
        }

        if request.resource.namespaced && path.namespace.is_empty() && !path.name.is_empty() {
            return Err(ApiError::NoSuchPath);
        }

        let request = request.with_subresource_name(&path.subresource)?;
        if let Some(subresource) = path.streaming_subresource() {
            let body = std::mem::take(body);
            let serving = self.streaming.serve(parts, body, &request, subresource, info);
            return Box::pin(serving).await;
        }

        let verb = info.verb.ok_or(ApiError::MethodNotAllowed)?;
        let response = self.serve_resource(parts, request, verb, &info.query).await?;

        let is_pretty = verb != Verb::Watch && pretty::is_requested(&parts.headers, &info.query);
        Ok(if is_pretty { pretty::indent(response) } else { response })
    }

    async fn find_resource(&self, path: &ResourcePath) -> Option<Arc<Resource>> {
        let storage = &self.registry.storage;
        let find = || storage.find_resource(&path.group, &path.version, &path.resource);
        if let Some(resource) = find() {
            return Some(resource);
        }

        // The resource may belong to a CRD that was just established.
        Box::pin(storage.wait_for_catalog()).await;
        find()
    }

    /// Runs `verb` in the registry and renders the outcome.
    async fn serve_resource(
        &self,
        parts: &mut Parts,
        mut request: Request,
        verb: Verb,
        query: &Query,
    ) -> Result<HttpResponse, ApiError> {
        let accepted = negotiation::negotiate_for_resource(accept(parts), &request.resource, verb)?;
        let is_review = !request.resource.stored && request.resource.has_verb("create");
        if is_review && accepted.transform != negotiation::ResponseTransform::Plain {
            // A review has no object metadata, so it cannot be shown as a Table or as partial
            // metadata.
            return Err(negotiation::not_acceptable());
        }

        request.action = parse_action(verb, &request.resource, parts, query)?;
        validate_path_name(&request)?;

        let deprecated = Some(request.resource.deprecation.to_string());
        request.warnings.add(deprecated.filter(|d| !d.is_empty()));

        audit_details::record_request(&request);
        let result = self.registry.run(&request).await;
        result.iter().for_each(|outcome| audit_details::record_outcome(&request, outcome));

        let mut response = match result {
            Ok(Outcome::Watch(watcher)) => watch::watch_response(
                &self.encoded_events,
                &self.ctx,
                parts,
                *watcher,
                accepted,
                query,
            )?,
            Ok(outcome) => {
                let is_pending = is_pending_cascading_delete(&request, &outcome);
                let mut response =
                    render_outcome(&self.ctx.clock, &request, outcome, accepted, query).await?;
                if is_pending {
                    *response.status_mut() = StatusCode::ACCEPTED;
                }
                response
            }
            Err(error) => error_response(&error, accept(parts)),
        };
        response::add_warning_headers(&mut response, &request.warnings);

        Ok(response)
    }
}

/// Returns the `Accept` header.
fn accept(parts: &Parts) -> Option<&str> {
    parts.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok())
}

/// Checks the object name in the path, and that a field selector agrees with it.
fn validate_path_name(request: &Request) -> Result<(), ApiError> {
    let name = request.name.as_str();
    if name.is_empty() {
        return Ok(());
    }

    let problems = apimachinery::names::validate_path_segment(name);
    if !problems.is_empty() {
        return Err(ApiError::BadRequest(format!(
            "Name parameter invalid: {name:?}: {}",
            problems.join(";")
        )));
    }

    let selector = FieldSelector::parse(request.action.field_selector())?;
    if !selector.is_empty() && selector.requires_exact_match("metadata.name") != Some(name) {
        return Err(ApiError::bad_request(
            "fieldSelector metadata.name doesn't match requested name",
        ));
    }

    Ok(())
}

/// Returns whether a delete with `orphanDependents=false` has left the object terminating. Only
/// this deprecated option makes upstream respond with 202.
fn is_pending_cascading_delete(request: &Request, outcome: &Outcome) -> bool {
    let (Action::Delete(options), Outcome::Object { object, .. }) = (&request.action, outcome)
    else {
        return false;
    };

    options.orphan == Some(false)
        && apimachinery::codec::json::parse_stored(&object.json).is_ok_and(|object| {
            apimachinery::meta::deletion_timestamp(&object).is_some()
                && !is_ready_for_removal(&request.resource, &object)
        })
}

/// Parses the options for `verb`.
fn parse_action(
    verb: Verb,
    resource: &Resource,
    parts: &Parts,
    query: &Query,
) -> Result<Action, ApiError> {
    let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());

    // The body is unread only if the path belonged to an extension API server a moment ago.
    let body = || match parts.extensions.get::<BufferedBody>() {
        Some(BufferedBody(bytes)) => Ok(bytes.clone()),
        None => Err(ApiError::Unavailable("service unavailable".into())),
    };

    Ok(match verb {
        Verb::Get if query.flag("export") => {
            return Err(ApiError::bad_request(
                "the export parameter, deprecated since v1.14, is no longer supported",
            ));
        }
        Verb::Get => Action::Get { version: query.text("resourceVersion") },
        Verb::List => Action::List(options::list_options(query, options::ListPurpose::List)?),
        Verb::Watch => Action::Watch(options::watch_options(query)?),
        Verb::Create => {
            let options = options::write_options(parts, query, None)?;
            let format = negotiation::request_format(content_type)?;
            Action::Create { body: Body { bytes: body()?, format }, options }
        }
        Verb::Update => {
            let options = options::write_options(parts, query, None)?;
            let format = negotiation::request_format(content_type)?;
            Action::Update { body: Body { bytes: body()?, format }, options }
        }
        Verb::Patch => {
            let (kind, format) = negotiation::patch_type(content_type).map_err(|error| {
                if resource.custom { ApiError::UnsupportedPatchType } else { error }
            })?;
            let options = options::write_options(parts, query, Some(kind))?;
            let force = query.flag("force");

            let bytes = body()?;
            Action::Patch { kind, body: Body { bytes, format }, force, options }
        }
        Verb::Delete => Action::Delete(options::delete_options(query, body()?, content_type)?),
        Verb::DeleteCollection => Action::DeleteCollection {
            list: options::list_options(query, options::ListPurpose::List)?,
            options: options::delete_options(query, body()?, content_type)?,
        },
    })
}
