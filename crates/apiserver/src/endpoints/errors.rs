//! Renders API errors for REST clients and for gRPC clients.

use apimachinery::codec::{protobuf, yaml};
use apimachinery::error::ApiError;
use apimachinery::value::Value;
use daemon::net::channel::SHARED_FAILURE_KEY;
use http::{HeaderValue, StatusCode, header};
use tonic::Status;

use super::message::{HttpResponse, full_response};
use super::negotiation::{PROTOBUF, negotiate_plain_format};
use crate::request::Format;
use crate::storage::etcd::store_unavailable;

/// Renders an error as a `Status` response.
pub(crate) fn error_response(error: &ApiError, accept: Option<&str>) -> HttpResponse {
    let (code, _) = error.status();
    let format = negotiate_plain_format(accept).unwrap_or(Format::Json);
    let status = error.to_status();
    let mut response = encode_status(&status, code, format);
    response.extensions_mut().insert(FailureStatus(status));

    if let Some(seconds) = error.retry_after_s() {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }

    response
}

/// The `Status` of an error response, as a response extension for the audit log.
#[derive(Debug, Clone)]
pub(crate) struct FailureStatus(pub(crate) Value);

pub(super) fn encode_status(status: &Value, code: u16, format: Format) -> HttpResponse {
    let code = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    match format {
        Format::Json => full_response(code, "application/json", status.to_bytes()),
        Format::Yaml => full_response(code, "application/yaml", yaml::encode(status)),
        Format::Protobuf => match apimachinery::schema::find_type(STATUS_TYPE) {
            Some(ty) => full_response(code, PROTOBUF, protobuf::encode(status, ty)),
            None => full_response(code, "application/json", status.to_bytes()),
        },
    }
}

pub(super) const STATUS_TYPE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";

/// A `Status` larger than this is truncated. It is sent twice in headers, and clients accept only
/// 16 KiB of headers.
const MAX_STATUS_BYTES: usize = 4 << 10;
const TRUNCATED_MESSAGE_CHARS: usize = 600;

/// Converts an API error to a gRPC status that carries the Kubernetes `Status` in its metadata.
pub(crate) fn to_grpc_status(error: &ApiError) -> Status {
    use tonic::Code;
    let code = match error.status().0 {
        400 | 405 | 406 | 413 | 415 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        409 if matches!(error, ApiError::AlreadyExists { .. }) => Code::AlreadyExists,
        409 => Code::Aborted,
        410 => Code::OutOfRange,
        429 => Code::ResourceExhausted,
        503 => Code::Unavailable,
        504 => Code::DeadlineExceeded,
        _ => Code::Internal,
    };

    let body = bounded_status(error);
    let mut status = Status::new(code, body.str_at(&["message"]).unwrap_or_default());
    let value = tonic::metadata::MetadataValue::from_bytes(&body.to_bytes());
    status.metadata_mut().insert_bin("ironclad-status-bin", value);

    if code == Code::Unavailable && *error != store_unavailable() {
        status.metadata_mut().insert(SHARED_FAILURE_KEY, 1.into());
    }

    status
}

/// Returns the Kubernetes `Status` of an error, truncated if it exceeds `MAX_STATUS_BYTES`.
pub(super) fn bounded_status(error: &ApiError) -> Value {
    let mut body = error.to_status();
    if body.to_bytes().len() > MAX_STATUS_BYTES {
        let message: String =
            error.message().chars().take(TRUNCATED_MESSAGE_CHARS).chain(" …".chars()).collect();
        body.set("message", message.as_str());
        body.remove_at(&["details", "causes"]);
    }

    body
}
