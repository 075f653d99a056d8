//! Serves `Objects.Get` and `Objects.List` for aggregated APIs, by sending the equivalent REST
//! request to the extension API server on behalf of the caller.

use std::sync::Arc;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use auth::User;
use bytes::Bytes;
use daemon::net::channel::SHARED_FAILURE_KEY;
use http_body_util::{BodyExt as _, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tonic::body::Body;
use wire::apiserver as pb;

use super::{GrpcService, to_grpc_status};
use crate::endpoints::aggregator::RemoteApiService;

/// Maximum size of an extension API server's response.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// The characters that are escaped in a path segment.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'*');

/// The items and metadata of a list from an extension API server.
pub(super) struct RemoteList {
    pub(super) items: Vec<Bytes>,
    pub(super) revision: i64,
    pub(super) continue_token: String,
}

impl GrpcService {
    /// Returns the extension API server that serves `key`. It never replaces a built-in resource,
    /// so autoscaling on CPU and memory does not depend on metrics-server.
    pub(super) fn find_remote(&self, key: Option<&pb::Key>) -> Option<Arc<RemoteApiService>> {
        let pb::Resource { group, version, resource } = key?.resource.as_ref()?;
        let remote = self.aggregator.find(group, version)?;
        let local = self.registry.storage.find_resource(group, version, resource);
        local.is_none().then_some(remote)
    }

    /// Gets one object as JSON.
    pub(super) async fn get_remote(
        &self,
        remote: &RemoteApiService,
        user: &User,
        message: pb::GetRequest,
    ) -> Result<Bytes, ApiError> {
        let query = [("resourceVersion", message.resource_version.as_str())];
        let uri = rest_uri(message.key, &message.subresource, query)?;
        Ok(self.read_remote(remote, user, uri).await?.to_bytes().into())
    }

    /// Gets one page of a list.
    pub(super) async fn list_remote(
        &self,
        remote: &RemoteApiService,
        user: &User,
        message: pb::ListRequest,
    ) -> Result<RemoteList, ApiError> {
        let limit = if message.limit > 0 { message.limit.to_string() } else { String::new() };
        let options = [
            ("labelSelector", message.label_selector.as_str()),
            ("fieldSelector", message.field_selector.as_str()),
            ("limit", limit.as_str()),
            ("continue", message.continue_token.as_str()),
            ("resourceVersion", message.resource_version.as_str()),
            ("resourceVersionMatch", message.resource_version_match.as_str()),
        ];
        let further = message.parameters.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let uri = rest_uri(message.key, &message.subresource, options.into_iter().chain(further))?;

        let list = self.read_remote(remote, user, uri).await?;
        Ok(RemoteList {
            items: list["items"].items().iter().map(|item| item.to_bytes().into()).collect(),
            revision: list["metadata"]["resourceVersion"].text().parse().unwrap_or(0),
            continue_token: list["metadata"]["continue"].text().to_owned(),
        })
    }

    /// Authorizes and sends a GET request, and parses the response.
    async fn read_remote(
        &self,
        remote: &RemoteApiService,
        user: &User,
        uri: http::Uri,
    ) -> Result<Value, ApiError> {
        self.authorizer.authorize_remote_read(user, &uri).await?;

        let (mut head, ()) = http::Request::new(()).into_parts();
        head.uri = uri;
        head.headers
            .insert(http::header::ACCEPT, http::HeaderValue::from_static("application/json"));
        let response =
            remote.proxy(&self.aggregator, &self.ctx, &head, Body::empty(), user).await?;

        let status = response.status();
        let failure = |cause: &dyn std::fmt::Display| {
            let RemoteApiService { group, version, .. } = remote;
            ApiError::Unavailable(format!("the APIService {version}.{group} failed: {cause}"))
        };
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| failure(&error))?.to_bytes();

        match apimachinery::codec::json::parse(&body) {
            Ok(object) if status.is_success() => Ok(object),
            Ok(object) if object["kind"].text() == "Status" => {
                Err(ApiError::Status(Box::new(object)))
            }
            _ if status == http::StatusCode::NOT_FOUND => Err(ApiError::NoSuchPath),
            _ if status.is_success() => Err(failure(&"the response is not JSON")),
            _ => Err(failure(&status)),
        }
    }
}

/// Converts an error to a status that makes no client fail over, because every API server would
/// reach the same extension API server.
pub(super) fn remote_status(error: &ApiError) -> tonic::Status {
    let mut status = to_grpc_status(error);
    status
        .metadata_mut()
        .insert(SHARED_FAILURE_KEY, tonic::metadata::MetadataValue::from_static("1"));
    status
}

/// Builds the REST path and query for a key. Empty parameters are left out.
fn rest_uri<'a>(
    key: Option<pb::Key>,
    subresource: &str,
    parameters: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<http::Uri, ApiError> {
    let pb::Key { resource, namespace, name } = key.unwrap_or_default();
    let pb::Resource { group, version, resource } = resource.unwrap_or_default();
    let scope = if namespace.is_empty() { "" } else { "namespaces" };
    let segments: [&str; 8] =
        ["apis", &group, &version, scope, &namespace, &resource, &name, subresource];

    // The extension API server must not read another path than the one that is authorized.
    let mut uri = String::new();
    for segment in segments.into_iter().filter(|segment| !segment.is_empty()) {
        if matches!(segment, "." | "..") || segment.contains(['/', '%']) {
            return Err(ApiError::BadRequest(format!("{segment:?} is not a valid path segment")));
        }
        uri.push('/');
        uri.extend(utf8_percent_encode(segment, ESCAPED));
    }

    let parameters = parameters.into_iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish();
    if !query.is_empty() {
        uri = format!("{uri}?{query}");
    }

    uri.parse().map_err(|_| ApiError::bad_request("the key or the selectors are too long"))
}
