//! Maps store errors to gRPC statuses. etcd clients compare both the code and the message.

use tonic::{Code, Status};

use crate::auth::AuthError;
use crate::error::RequestError;
use crate::membership::MemberError;
use crate::mvcc::Error;

/// Converts an MVCC error to a gRPC status.
#[must_use]
pub fn mvcc_status(error: Error) -> Status {
    let code = match error {
        Error::Compacted | Error::FutureRevision | Error::LeaseTtlTooLarge => Code::OutOfRange,
        Error::LeaseNotFound => Code::NotFound,
        Error::LeaseExists => Code::FailedPrecondition,
        Error::KeyNotFound
        | Error::EmptyKey
        | Error::ValueProvided
        | Error::LeaseProvided
        | Error::DuplicateKey
        | Error::TooManyOps
        | Error::InvalidSort
        | Error::RequestTooLarge => Code::InvalidArgument,
        Error::NoSpace => Code::ResourceExhausted,
        Error::Corrupt => Code::DataLoss,
    };

    Status::new(code, error.to_string())
}

impl From<RequestError> for Status {
    fn from(request_error: RequestError) -> Self {
        match request_error {
            RequestError::Mvcc(error) => mvcc_status(error),
            RequestError::Members(error) => member_status(error),
            RequestError::Auth(error) => auth_status(error),
            RequestError::NotLeader => Self::failed_precondition(request_error.to_string()),
            RequestError::TooMany => Self::resource_exhausted(request_error.to_string()),
            RequestError::Timeout | RequestError::LeaderLost | RequestError::Stopped => {
                Self::unavailable(request_error.to_string())
            }
        }
    }
}

/// Converts an auth error to a gRPC status.
#[must_use]
pub fn auth_status(error: AuthError) -> Status {
    let code = match error {
        AuthError::UserEmpty
        | AuthError::RoleEmpty
        | AuthError::Failed
        | AuthError::NotGiven
        | AuthError::InvalidManagement
        | AuthError::OldRevision => Code::InvalidArgument,
        AuthError::Denied => Code::PermissionDenied,
        AuthError::InvalidToken => Code::Unauthenticated,
        AuthError::NoPasswordUser => Code::Unknown,
        _ => Code::FailedPrecondition,
    };

    Status::new(code, error.to_string())
}

/// Formats a status as grpc-go does, for fields where clients compare it as text.
#[must_use]
pub fn format_like_go(status: &Status) -> String {
    // grpc-go prints the name of the code.
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}

/// Converts a membership error to a gRPC status.
#[must_use]
pub fn member_status(error: MemberError) -> Status {
    let code = match error {
        MemberError::NotFound => Code::NotFound,
        MemberError::Unhealthy => Code::Unavailable,
        MemberError::Empty => Code::InvalidArgument,
        MemberError::Exists
        | MemberError::AddressExists
        | MemberError::NotLearner
        | MemberError::LearnerNotReady
        | MemberError::TooManyLearners
        | MemberError::NotEnoughStarted => Code::FailedPrecondition,
    };
    Status::new(code, error.to_string())
}

/// The cluster has no leader.
#[must_use]
pub fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// This member is not the leader.
#[must_use]
pub fn not_leader() -> Status {
    RequestError::NotLeader.into()
}

/// A learner received a request that only voters serve.
#[must_use]
pub fn not_supported_for_learner() -> Status {
    Status::unavailable("etcdserver: rpc not supported for learner")
}

/// The reply type does not match the operation, which is a bug in the store.
#[must_use]
pub fn unexpected_reply() -> Status {
    Status::internal("etcdserver: unexpected reply type")
}
