//! The REST front end: converts HTTP requests to `Request`s and renders their outcomes. It has no
//! resource-specific code.
//!
//! Upstream: `k8s.io/apiserver/pkg/endpoints`.

use std::convert::Infallible;
use std::sync::Arc;

use apimachinery::error::ApiError;
use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request as HttpRequest, Response, StatusCode, header};
use http_body_util::Full;
use tonic::body::Body as HttpBody;

use crate::authentication::impersonate;
use crate::authorization::rbac::Attributes;
use crate::registry::Api;
use crate::request::{Action, Body, Outcome, Request};

mod body;
mod list;
pub(crate) mod negotiation;
pub(crate) mod options;
pub(crate) mod query;
pub(crate) mod response;
mod watch;

use crate::endpoints::request_info::{RequestTarget, ResourcePath};
pub(crate) use crate::endpoints::streaming::proxy::proxy_request;
use crate::endpoints::streaming::{self, upgrade};
use crate::endpoints::{discovery, request_info};
pub(crate) use body::BodyBudget;
use body::BodyPermit;
use query::Query;
pub(crate) use watch::EncodedEventCache;

pub(crate) type HttpResponse = Response<HttpBody>;

/// Serves one HTTP request, rendering any error as a `Status`.
pub(crate) async fn serve(
    api: &Arc<Api>,
    ctx: &daemon::Context,
    request: HttpRequest<HttpBody>,
) -> Result<HttpResponse, Infallible> {
    let (mut parts, mut body) = request.into_parts();
    let accept = parts.headers.get(header::ACCEPT).and_then(|v| v.to_str().ok()).map(str::to_owned);
    let result = route(api, ctx, &mut parts, &mut body, accept.as_deref()).await;

    if result.is_err() && !parts.headers.contains_key(header::EXPECT) {
        body::drain(body).await;
    }

    Ok(result.unwrap_or_else(|error| response::error_response(&error, accept.as_deref())))
}

/// Authenticates the request and routes it to an extension API server, a resource, discovery or a
/// non-resource path.
async fn route(
    api: &Arc<Api>,
    ctx: &daemon::Context,
    parts: &mut Parts,
    body: &mut HttpBody,
    accept: Option<&str>,
) -> Result<HttpResponse, ApiError> {
    upgrade::extract_websocket_token(parts);
    let user = api.authenticator.authenticate(parts)?;
    let path = parts.uri.path().to_owned();
    let target = request_info::parse(&path);
    let query = Query::new(parts.uri.query().unwrap_or(""));
    let method = parts.method.as_str().to_ascii_lowercase();

    let attrs = match &target {
        RequestTarget::Resource(path) => {
            path_attributes(path, request_verb(&parts.method, path, &query).unwrap_or(&method))
        }
        _ => Attributes { verb: &method, path: &path, ..Attributes::default() },
    };

    let user = impersonate(user, &parts.headers, &api.authorizer, &attrs)?;
    if let Some(remote) = api.aggregator.find_for_path(&path, &target) {
        api.authorizer.check(&user, &attrs)?;
        return Box::pin(remote.proxy(api, ctx, parts, std::mem::take(body), &user)).await;
    }

    if let RequestTarget::Resource(path) = target {
        return serve_resource(api, ctx, parts, body, user, path, accept).await;
    }

    api.authorizer.check(&user, &attrs)?;
    match &target {
        RequestTarget::Groups { .. } | RequestTarget::Group(_) | RequestTarget::Version { .. } => {
            crate::controllers::crd::wait_for_catalog(api).await;
            discovery::serve_discovery(api, &target, accept)
        }
        _ => {
            discovery::serve_non_resource(api, ctx, &path, parts.uri.query().unwrap_or(""), accept)
        }
    }
}

#[allow(clippy::too_many_arguments)] // the arguments are the parts of one HTTP request
async fn serve_resource(
    api: &Arc<Api>,
    ctx: &daemon::Context,
    parts: &mut Parts,
    body: &mut HttpBody,
    user: Arc<auth::User>,
    path: ResourcePath,
    accept: Option<&str>,
) -> Result<HttpResponse, ApiError> {
    let find = || api.catalog.load().find(&path.group, &path.version, &path.resource).cloned();
    let mut found = find();

    // The resource may belong to a CRD that was just established.
    if found.is_none() {
        Box::pin(crate::controllers::crd::wait_for_catalog(api)).await;
        found = find();
    }

    let query = Query::new(parts.uri.query().unwrap_or(""));
    let method = parts.method.clone();
    let new_request = |resource| {
        Request::new_get(user.clone(), resource, &path.subresource, &path.namespace, &path.name)
    };
    let Some(mut request) =
        found.map(new_request).filter(|request| request.namespace == path.namespace)
    else {
        // Authorize first, so that a 404 does not reveal which resources exist.
        let verb = request_verb(&method, &path, &query).unwrap_or("");
        api.authorizer.check(&user, &path_attributes(&path, verb))?;
        return Err(ApiError::NoSuchPath);
    };

    if streaming::is_streaming(&request) {
        let api = api.clone();
        return Box::pin(streaming::serve_streaming(
            api,
            ctx,
            parts,
            std::mem::take(body),
            request,
            &path,
            &query,
        ))
        .await;
    }

    let verb = request_verb(&method, &path, &query).ok_or(ApiError::MethodNotAllowed)?;
    let started = api.clock.monotonic();
    let result = authorize_and_run(api, ctx, parts, body, &mut request, verb, &query, accept).await;
    let code = result.as_ref().map_or_else(|error| error.status().0, |r| r.status().as_u16());
    let latency = api.clock.monotonic().saturating_sub(started);

    api.metrics.observe_request(&request, verb, code, latency);
    result
}

/// Authorizes and runs a request for a resource.
#[allow(clippy::too_many_arguments)] // the arguments are the parts of one HTTP request
async fn authorize_and_run(
    api: &Arc<Api>,
    ctx: &daemon::Context,
    parts: &mut Parts,
    body: &mut HttpBody,
    request: &mut Request,
    verb: &'static str,
    query: &Query,
    accept: Option<&str>,
) -> Result<HttpResponse, ApiError> {
    let fields = query.text("fieldSelector");
    let attrs = Attributes { verb, fields: &fields, ..request.attributes() };
    api.authorizer.check_with_selector(&request.user, attrs)?;

    let accepted = negotiation::negotiate_response(accept, request.resource.custom)?;
    let is_review = !request.resource.stored && request.resource.has_verb("create");
    if is_review && accepted.transform != negotiation::ResponseTransform::Plain {
        // A review has no object metadata, so it cannot be shown as a Table or as partial metadata.
        return Err(negotiation::not_acceptable());
    }

    let mut permit = api.body_budget.permit();
    request.action = parse_action(verb, parts, body, &mut permit, query).await?;

    let deprecated = Some(request.resource.deprecation.to_string());
    request.warnings.add(deprecated.filter(|d| !d.is_empty()));

    let mut response = match api.run(request).await {
        Ok(Outcome::Watch(watcher)) => {
            watch::watch_response(api, ctx, parts, *watcher, accepted, query)?
        }
        Ok(outcome) => response::render_outcome(api, request, outcome, accepted, query).await?,
        Err(error) => response::error_response(&error, accept),
    };
    response::add_warning_headers(&mut response, &request.warnings);

    Ok(response)
}

/// Derives the API verb from the method, path and query.
pub(crate) fn request_verb(
    method: &Method,
    path: &ResourcePath,
    query: &Query,
) -> Option<&'static str> {
    let has_name = !path.name.is_empty();
    Some(match *method {
        Method::GET if path.watch => "watch",
        Method::GET if has_name => "get",
        Method::GET if query.flag("watch") => "watch",
        Method::GET => "list",
        Method::POST if !has_name || !path.subresource.is_empty() => "create",
        Method::PUT if has_name => "update",
        Method::PATCH if has_name => "patch",
        Method::DELETE if has_name => "delete",
        Method::DELETE => "deletecollection",
        _ => return None,
    })
}

/// Parses the options and reads the body for `verb`.
async fn parse_action(
    verb: &str,
    parts: &Parts,
    body: &mut HttpBody,
    permit: &mut BodyPermit<'_>,
    query: &Query,
) -> Result<Action, ApiError> {
    let content_type = parts.headers.get(header::CONTENT_TYPE).and_then(|v| v.to_str().ok());
    Ok(match verb {
        "get" => Action::Get { version: query.text("resourceVersion") },
        "list" => Action::List(options::list_options(query, false)?),
        "watch" => Action::Watch(options::watch_options(query)?),
        "create" => {
            let options = options::write_options(parts, query)?;
            let format = negotiation::request_format(content_type)?;
            Action::Create {
                body: Body { bytes: permit.read(std::mem::take(body)).await?, format },
                options,
            }
        }
        "update" => {
            let options = options::write_options(parts, query)?;
            let format = negotiation::request_format(content_type)?;
            Action::Update {
                body: Body { bytes: permit.read(std::mem::take(body)).await?, format },
                options,
            }
        }
        "patch" => {
            let (kind, format) = negotiation::patch_type(content_type)?;
            let mut options = options::write_options(parts, query)?;
            if kind == crate::request::PatchType::Apply && !options.manager_given {
                options.manager.clear();
            }

            let force = query.flag("force");
            if force && kind != crate::request::PatchType::Apply {
                let mut errors = apimachinery::error::FieldErrors::new();
                errors.forbidden("force", "may not be specified for non-apply patch");
                return Err(ApiError::invalid("meta.k8s.io", "PatchOptions", "", errors));
            }

            let bytes = permit.read(std::mem::take(body)).await?;
            Action::Patch { kind, body: Body { bytes, format }, force, options }
        }
        "delete" => Action::Delete(options::delete_options(
            query,
            permit.read(std::mem::take(body)).await?,
            content_type,
        )?),
        "deletecollection" => Action::DeleteCollection {
            list: options::list_options(query, false)?,
            options: options::delete_options(
                query,
                permit.read(std::mem::take(body)).await?,
                content_type,
            )?,
        },
        _ => return Err(ApiError::MethodNotAllowed),
    })
}

/// Builds a response with a complete in-memory body.
pub(crate) fn full_response(
    code: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> HttpResponse {
    let mut response = Response::new(HttpBody::new(Full::new(body.into())));
    *response.status_mut() = code;
    let value = header::HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, value);
    response
}

/// Builds the authorization attributes for `verb` on a resource path.
fn path_attributes<'a>(path: &'a ResourcePath, verb: &'a str) -> Attributes<'a> {
    Attributes {
        verb,
        group: &path.group,
        resource: &path.resource,
        subresource: &path.subresource,
        namespace: &path.namespace,
        name: &path.name,
        ..Attributes::default()
    }
}
