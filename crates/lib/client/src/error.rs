//! The error of an API request, and its conversion from gRPC and Kubernetes statuses.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;

/// The metadata key under which a gRPC error carries the Kubernetes Status as JSON.
pub const STATUS_KEY: &str = "ironclad-status-bin";

/// An error from an API request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The server responded with a failure Status.
    #[error("{message}")]
    Api {
        /// The HTTP status code.
        code: u16,
        /// The machine-readable reason, such as `NotFound`.
        reason: String,
        /// The human-readable message.
        message: String,
        /// How long to wait before retrying, if the server specified it.
        retry_after: Option<Duration>,
    },
    /// The server could not be reached, or the connection broke.
    #[error("API server: {0}")]
    Transport(String),
    /// An object could not be encoded or decoded.
    #[error("object: {0}")]
    Codec(String),
}

impl Error {
    /// Returns the reason of the Status, or an empty string for other errors.
    #[must_use]
    pub fn reason(&self) -> &str {
        match self {
            Self::Api { reason, .. } => reason,
            _ => "",
        }
    }

    /// Returns the HTTP code of the Status, or 0 for other errors.
    #[must_use]
    pub fn code(&self) -> u16 {
        match self {
            Self::Api { code, .. } => *code,
            _ => 0,
        }
    }

    /// Returns whether the object does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.reason() == "NotFound"
    }

    /// Returns whether the object changed since it was read, or a precondition failed.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.reason() == "Conflict"
    }

    /// Returns whether an object with this name already exists.
    #[must_use]
    pub fn is_already_exists(&self) -> bool {
        self.reason() == "AlreadyExists"
    }

    /// Returns whether the requested revision has expired (410 Gone), so the caller must relist.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.code() == 410
    }

    /// Returns whether the API server cannot be reached or cannot serve, as during its restart.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Transport(_) | Self::Api { code: 503, .. })
    }

    /// Returns whether the server cannot decode a stored object that the request needs (KEP-3926).
    #[must_use]
    pub fn is_storage_read_error(&self) -> bool {
        self.reason() == "StorageReadError"
    }

    /// Returns whether the request was forbidden.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        self.reason() == "Forbidden"
    }

    /// Returns whether the request was rejected as invalid. Retrying it unchanged will not help.
    #[must_use]
    pub fn is_invalid(&self) -> bool {
        matches!(self.code(), 400 | 422)
    }

    /// Returns whether a create was rejected because the namespace is terminating.
    #[must_use]
    pub fn is_namespace_terminating(&self) -> bool {
        self.is_forbidden() && self.to_string().contains("because it is being terminated")
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        let attached = status.metadata().get_bin(STATUS_KEY).and_then(|v| v.to_bytes().ok());
        if let Some(error) = attached.and_then(|json| from_status_json(&json)) {
            return error;
        }

        let (code, reason) = match status.code() {
            tonic::Code::NotFound => (404, "NotFound"),
            tonic::Code::AlreadyExists => (409, "AlreadyExists"),
            tonic::Code::Aborted => (409, "Conflict"),
            tonic::Code::PermissionDenied => (403, "Forbidden"),
            tonic::Code::Unauthenticated => (401, "Unauthorized"),
            tonic::Code::InvalidArgument => (400, "BadRequest"),
            tonic::Code::ResourceExhausted => (429, "TooManyRequests"),
            tonic::Code::OutOfRange => (410, "Expired"),
            code => return Self::Transport(format!("{code:?}: {}", status.message())),
        };

        let message = status.message().to_owned();
        Self::Api { code, reason: reason.to_owned(), message, retry_after: None }
    }
}

pub(crate) fn from_status_json(json: &[u8]) -> Option<Error> {
    let status: Status = serde_json::from_slice(json).ok()?;
    let seconds = status.details.as_ref().and_then(|d| d.retry_after_seconds);

    // The message of a rejected eviction is generic. Only its cause names the PDB.
    let mut message = status.message.unwrap_or_default();
    for cause in status.details.into_iter().filter_map(|details| details.causes).flatten() {
        if let (Some("DisruptionBudget"), Some(detail)) = (cause.reason.as_deref(), cause.message) {
            message = format!("{message} {detail}");
        }
    }

    Some(Error::Api {
        code: u16::try_from(status.code.unwrap_or(500)).unwrap_or(500),
        reason: status.reason.unwrap_or_default(),
        message,
        retry_after: seconds.and_then(|s| u64::try_from(s).ok()).map(Duration::from_secs),
    })
}

/// The result of an API request.
pub type Result<T> = std::result::Result<T, Error>;
