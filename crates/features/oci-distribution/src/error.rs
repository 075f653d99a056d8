//! The errors of the registry, with the codes of the OCI distribution specification.

use apimachinery::error::ApiError;
use http::StatusCode;

/// The kind of a failure.
#[allow(missing_docs)] // The specification defines the codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    BlobUnknown,
    UploadUnknown,
    UploadInvalid,
    RangeInvalid,
    DigestInvalid,
    ManifestUnknown,
    ManifestInvalid,
    ManifestTooLarge,
    ManifestBlobUnknown,
    NameInvalid,
    NameUnknown,
    Unauthorized,
    Denied,
    Unsupported,
    TooManyRequests,
    Unavailable,
}

impl ErrorCode {
    /// Returns an error of this kind.
    pub fn with(self, message: impl Into<String>) -> RegistryError {
        RegistryError { code: self, message: message.into() }
    }

    /// Returns the HTTP status, and the code in the response body.
    pub(crate) fn describe(self) -> (StatusCode, &'static str) {
        match self {
            Self::BlobUnknown => (StatusCode::NOT_FOUND, "BLOB_UNKNOWN"),
            Self::UploadUnknown => (StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN"),
            Self::UploadInvalid => (StatusCode::BAD_REQUEST, "BLOB_UPLOAD_INVALID"),
            Self::RangeInvalid => (StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID"),
            Self::DigestInvalid => (StatusCode::BAD_REQUEST, "DIGEST_INVALID"),
            Self::ManifestUnknown => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
            Self::ManifestInvalid => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
            Self::ManifestTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "MANIFEST_INVALID"),
            Self::ManifestBlobUnknown => (StatusCode::BAD_REQUEST, "MANIFEST_BLOB_UNKNOWN"),
            Self::NameInvalid => (StatusCode::BAD_REQUEST, "NAME_INVALID"),
            Self::NameUnknown => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
            Self::Unauthorized => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            Self::Denied => (StatusCode::FORBIDDEN, "DENIED"),
            Self::Unsupported => (StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED"),
            Self::TooManyRequests => (StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS"),
            Self::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
        }
    }
}

/// A failed request to the registry.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct RegistryError {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
}

impl From<ApiError> for RegistryError {
    fn from(error: ApiError) -> Self {
        match error.status().0 {
            401 => {
                ErrorCode::Unauthorized.with("log in with a token of the cluster as the password")
            }
            429 => ErrorCode::TooManyRequests.with(error.message()),
            400..500 => ErrorCode::Denied.with(error.message()),
            _ => ErrorCode::Unavailable.with(error.message()),
        }
    }
}

impl From<oci::InvalidDigest> for RegistryError {
    fn from(error: oci::InvalidDigest) -> Self {
        ErrorCode::DigestInvalid.with(error.to_string())
    }
}

impl From<RegistryError> for tonic::Status {
    /// Avoids `UNAVAILABLE`, which would make the node fail over to another API server.
    fn from(error: RegistryError) -> Self {
        match error.code.describe().0 {
            StatusCode::NOT_FOUND => Self::not_found(error.message),
            StatusCode::FORBIDDEN => Self::permission_denied(error.message),
            StatusCode::BAD_REQUEST => Self::invalid_argument(error.message),
            _ => Self::failed_precondition(error.message),
        }
    }
}
