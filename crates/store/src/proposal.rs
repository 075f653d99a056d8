//! The authentication data in a Raft proposal: who proposed it, and changes to users and roles.

use prost::Message;
use wire::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
};

/// The originator of an operation, used for authorization.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposer {
    /// The store itself, for example when a lease expires. Always authorized.
    Store,
    /// An API client.
    Client(AuthInfo),
}

/// The authenticated identity of a client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthInfo {
    /// The user name. Empty for an anonymous client.
    pub user: String,
    /// The auth revision at which the client was authenticated, or 0 if anonymous.
    pub revision: u64,
}

/// A replicated change to users or roles, or a token issuance.
#[derive(Clone, PartialEq, Message)]
pub struct AuthChange {
    /// The operation to apply.
    #[prost(oneof = "AuthOp", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub op: Option<AuthOp>,
}

/// An operation on the auth store.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum AuthOp {
    /// Enables authentication.
    #[prost(message, tag = "1")]
    Enable(AuthEnableRequest),
    /// Disables authentication.
    #[prost(message, tag = "2")]
    Disable(AuthDisableRequest),
    /// Adds a user. The password is already hashed.
    #[prost(message, tag = "3")]
    UserAdd(AuthUserAddRequest),
    /// Deletes a user.
    #[prost(message, tag = "4")]
    UserDelete(AuthUserDeleteRequest),
    /// Changes a user's password.
    #[prost(message, tag = "5")]
    UserChangePassword(AuthUserChangePasswordRequest),
    /// Grants a role to a user.
    #[prost(message, tag = "6")]
    UserGrant(AuthUserGrantRoleRequest),
    /// Revokes a role from a user.
    #[prost(message, tag = "7")]
    UserRevoke(AuthUserRevokeRoleRequest),
    /// Adds a role.
    #[prost(message, tag = "8")]
    RoleAdd(AuthRoleAddRequest),
    /// Deletes a role.
    #[prost(message, tag = "9")]
    RoleDelete(AuthRoleDeleteRequest),
    /// Grants a permission to a role.
    #[prost(message, tag = "10")]
    RoleGrant(AuthRoleGrantPermissionRequest),
    /// Revokes a permission from a role.
    #[prost(message, tag = "11")]
    RoleRevoke(AuthRoleRevokePermissionRequest),
    /// Issues a token to a user whose password was verified.
    #[prost(message, tag = "12")]
    Authenticate(Session),
}

/// A login whose password the proposing member has verified.
#[derive(Clone, PartialEq, Message)]
pub struct Session {
    /// The user name.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The secret part of the token.
    #[prost(string, tag = "2")]
    pub secret: String,
    /// The auth revision at which the password was verified.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

impl Proposer {
    /// Returns an unauthenticated client.
    #[must_use]
    pub fn anonymous() -> Self {
        Self::Client(AuthInfo::default())
    }
}
