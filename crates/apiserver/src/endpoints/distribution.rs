//! The HTTP API of the cluster's registry, below `/v2/`. The filter chain has authorized each request.
//!
//! It implements the [OCI distribution specification] 1.1. As an extension, the data of an upload may
//! have `Content-Encoding: gzip`.
//!
//! [OCI distribution specification]: https://github.com/opencontainers/distribution-spec

mod blobs;
mod manifests;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use oci::registry::Repository;
use serde_json::json;
use tonic::body::Body as HttpBody;

use super::distribution_path::{DistributionPath, Endpoint};
use super::message::{HttpRequest, HttpResponse, drain, full_response};
use super::query::Query;
use crate::image_registry::{ErrorCode, ImageRegistry, NamespaceBlobs, RegistryError};

const DIGEST_HEADER: &str = "docker-content-digest";

type Result<T> = std::result::Result<T, RegistryError>;

/// A request for one repository.
struct RepositoryRequest<'a> {
    registry: &'a ImageRegistry,
    repository: &'a Repository,
    blobs: NamespaceBlobs,
    parts: &'a Parts,
    query: &'a Query,
}

impl RepositoryRequest<'_> {
    fn header(&self, name: header::HeaderName) -> Option<&str> {
        self.parts.headers.get(name)?.to_str().ok()
    }

    /// Returns the path of something in the repository, such as `blobs/DIGEST`.
    fn location(&self, rest: impl std::fmt::Display) -> String {
        format!("/v2/{}/{rest}", self.repository)
    }
}

/// Serves one request.
pub(super) async fn serve(
    registry: &ImageRegistry,
    request: HttpRequest,
    path: &DistributionPath,
    query: &Query,
) -> HttpResponse {
    let (parts, mut body) = request.into_parts();
    let result = match path {
        DistributionPath::Base => Ok(json_response("application/json", &json!({}))),
        DistributionPath::Invalid => {
            Err(ErrorCode::NameInvalid.with("a repository is named NAMESPACE/NAME, in lowercase"))
        }
        DistributionPath::Repository(repository, endpoint) => {
            route(registry, repository, endpoint, &parts, query, &mut body).await
        }
    };

    drain(&parts.headers, body).await;
    result.map_or_else(|error| error_response(&error), with_version)
}

async fn route(
    registry: &ImageRegistry,
    repository: &Repository,
    endpoint: &Endpoint,
    parts: &Parts,
    query: &Query,
    body: &mut HttpBody,
) -> Result<HttpResponse> {
    let permit = registry.admit(&repository.namespace).await?;
    let blobs = registry.open(&repository.namespace).await?;
    let request = RepositoryRequest { registry, repository, blobs, parts, query };

    match (endpoint, parts.method.clone()) {
        (Endpoint::Manifest(version), Method::GET | Method::HEAD) => {
            request.get_manifest(version).await
        }
        (Endpoint::Manifest(version), Method::PUT) => request.put_manifest(version, body).await,
        (Endpoint::Manifest(version), Method::DELETE) => request.delete_manifest(version).await,
        (Endpoint::Tags, Method::GET) => request.list_tags(),
        (Endpoint::Referrers(digest), Method::GET) => request.list_referrers(digest),

        (Endpoint::Blob(digest), Method::GET | Method::HEAD) => {
            request.get_blob(digest, permit).await
        }
        (Endpoint::Blob(_), Method::DELETE) => Err(ErrorCode::Unsupported.with(
            "a namespace's repositories share their blobs. Unused ones are deleted by themselves",
        )),
        (Endpoint::Uploads, Method::POST) => request.start_upload(body).await,
        (Endpoint::Upload(id), Method::GET | Method::PATCH | Method::PUT) => {
            request.continue_upload(id, body).await
        }
        (Endpoint::Upload(id), Method::DELETE) => {
            request.blobs.cancel_upload(id).await.map(|()| response(StatusCode::NO_CONTENT, &[]))
        }
        _ => Err(ErrorCode::Unsupported.with("this method is not supported")),
    }
}

/// Builds a response without a body. Headers with invalid values are left out.
fn response(status: StatusCode, headers: &[(&'static str, &str)]) -> HttpResponse {
    let mut response = HttpResponse::default();
    *response.status_mut() = status;
    headers.iter().for_each(|(name, value)| set_header(&mut response, name, value));
    response
}

fn set_header(response: &mut HttpResponse, name: &'static str, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}

fn json_response(content_type: &'static str, body: &serde_json::Value) -> HttpResponse {
    full_response(StatusCode::OK, content_type, body.to_string())
}

fn with_version(mut response: HttpResponse) -> HttpResponse {
    set_header(&mut response, "docker-distribution-api-version", "registry/2.0");

    // Tenants choose the content, so a browser must not run it in the API server's origin.
    set_header(&mut response, "x-content-type-options", "nosniff");
    set_header(&mut response, "content-security-policy", "sandbox");
    response
}

/// Renders an error as the specification requires.
pub(super) fn error_response(error: &RegistryError) -> HttpResponse {
    let (status, code) = error.code.describe();
    let body = json!({"errors": [{"code": code, "message": error.message}]});
    let mut response = full_response(status, "application/json", body.to_string());

    if status == StatusCode::UNAUTHORIZED {
        set_header(&mut response, "www-authenticate", "Basic realm=\"Ironclad\"");
    }
    with_version(response)
}

/// Turns the password of HTTP basic authentication into a bearer token. The user name is ignored.
pub(super) fn use_password_as_token(headers: &mut HeaderMap) {
    let bearer = || {
        let encoded = headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Basic ")?;
        let decoded = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
        let token = decoded.rsplit_once(':')?.1.trim();
        HeaderValue::from_str(&format!("Bearer {token}")).ok().filter(|_| !token.is_empty())
    };

    if let Some(bearer) = bearer() {
        headers.insert(header::AUTHORIZATION, bearer);
    }
}
