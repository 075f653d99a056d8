//! Serves the requests below `/v2/`. The caller has authorized each request.
//!
//! It implements the [OCI distribution specification] 1.1. As an extension, the data of an upload may
//! have `Content-Encoding: gzip`.
//!
//! [OCI distribution specification]: https://github.com/opencontainers/distribution-spec

mod blobs;
mod manifests;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use http_body_util::Full;
use oci::registry::Repository;
use serde_json::json;
use tonic::body::Body as HttpBody;

use crate::backend::RegistryBackend;
use crate::error::{ErrorCode, RegistryError};
use crate::namespace_blobs::NamespaceBlobs;
use crate::path::{DistributionPath, Endpoint};

const DIGEST_HEADER: &str = "docker-content-digest";

type HttpResponse = http::Response<HttpBody>;
type Result<T> = std::result::Result<T, RegistryError>;

/// A request for one repository.
struct RepositoryRequest<'a> {
    registry: &'a dyn RegistryBackend,
    repository: &'a Repository,
    blobs: NamespaceBlobs,
    parts: &'a Parts,
    query: Vec<(String, String)>,
}

impl RepositoryRequest<'_> {
    fn header(&self, name: header::HeaderName) -> Option<&str> {
        self.parts.headers.get(name)?.to_str().ok()
    }

    /// Returns the first value of a query parameter.
    fn parameter(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns the path of something in the repository, such as `blobs/DIGEST`.
    fn location(&self, rest: impl std::fmt::Display) -> String {
        format!("/v2/{}/{rest}", self.repository)
    }
}

/// Serves one request. If it fails, a part of `body` may remain unread.
pub fn serve<'a>(
    registry: &'a dyn RegistryBackend,
    path: &'a DistributionPath,
    parts: &'a Parts,
    body: &'a mut HttpBody,
) -> BoxFuture<'a, HttpResponse> {
    Box::pin(async move {
        let result =
            match path {
                DistributionPath::Base => Ok(json_response("application/json", &json!({}))),
                DistributionPath::Invalid => Err(ErrorCode::NameInvalid
                    .with("a repository is named NAMESPACE/NAME, in lowercase")),
                DistributionPath::Repository(repository, endpoint) => {
                    route(registry, repository, endpoint, parts, body).await
                }
            };

        result.map_or_else(|error| error_response(&error), with_version)
    })
}

async fn route(
    registry: &dyn RegistryBackend,
    repository: &Repository,
    endpoint: &Endpoint,
    parts: &Parts,
    body: &mut HttpBody,
) -> Result<HttpResponse> {
    let permit = registry.admit(&repository.namespace).await?;
    let blobs = registry.open(&repository.namespace).await?;
    let query = parts.uri.query().unwrap_or_default();
    let query = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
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
    let body = HttpBody::new(Full::new(Bytes::from(body.to_string())));
    response(StatusCode::OK, &[("content-type", content_type)]).map(|_| body)
}

fn with_version(mut response: HttpResponse) -> HttpResponse {
    set_header(&mut response, "docker-distribution-api-version", "registry/2.0");

    // Tenants choose the content, so a browser must not run it in the API server's origin.
    set_header(&mut response, "x-content-type-options", "nosniff");
    set_header(&mut response, "content-security-policy", "sandbox");
    response
}

/// Renders an error as the specification requires.
pub fn error_response(error: &RegistryError) -> HttpResponse {
    let (status, code) = error.code.describe();
    let body = json!({"errors": [{"code": code, "message": error.message}]});
    let mut response = json_response("application/json", &body);
    *response.status_mut() = status;

    if status == StatusCode::UNAUTHORIZED {
        set_header(&mut response, "www-authenticate", "Basic realm=\"Ironclad\"");
    }
    with_version(response)
}

/// Turns the password of HTTP basic authentication into a bearer token. The user name is ignored.
pub fn use_password_as_token(headers: &mut HeaderMap) {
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
