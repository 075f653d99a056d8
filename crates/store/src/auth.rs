//! etcd authentication and role-based access control: users, roles and key permissions.
//!
//! Auth changes are replicated like other operations. Each proposal carries its caller, which is
//! authorized at apply time. Error messages match etcd's because clients compare them. Passwords
//! are stored only as hashes.
//!
//! Upstream: etcd's `server/auth`.

pub mod password;
pub mod tokens;

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use wire::authpb::Permission;
use wire::authpb::permission::Type;
use wire::etcdserverpb::request_op::Request;
use wire::etcdserverpb::{
    AuthUserAddRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};

use crate::mvcc::{KeyRange, Leases, Op};
use crate::proposal::{AuthChange, AuthInfo, AuthOp, Proposer, Session};

/// Name of the superuser and of the role that grants every permission.
pub const ROOT: &str = "root";

/// The replicated users and roles.
#[derive(Clone, PartialEq, Message)]
pub struct AuthStore {
    /// Whether authentication is enabled.
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    #[prost(uint64, tag = "2")]
    change_count: u64,
    /// Users by name.
    #[prost(btree_map = "string, message", tag = "3")]
    pub users: BTreeMap<String, User>,
    /// Roles by name.
    #[prost(btree_map = "string, message", tag = "4")]
    pub roles: BTreeMap<String, Role>,
}

/// An etcd user and its granted roles.
#[derive(Clone, PartialEq, Message)]
pub struct User {
    /// The password hash. Empty for a user who authenticates by client certificate.
    #[prost(string, tag = "1")]
    pub password: String,
    /// Names of roles, sorted.
    #[prost(string, repeated, tag = "2")]
    pub roles: Vec<String>,
    /// The user can authenticate only by client certificate.
    #[prost(bool, tag = "3")]
    pub no_password: bool,
}

/// A named set of key permissions.
#[derive(Clone, PartialEq, Message)]
pub struct Role {
    /// The granted key ranges, sorted by start key.
    #[prost(message, repeated, tag = "1")]
    pub permissions: Vec<Permission>,
}

/// The effect of an auth change on tokens, which are not part of the persisted state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenEffect {
    /// Tokens are unaffected.
    Unchanged,
    /// Issues a token. Holds the user name and the secret.
    Issue(String, String),
    /// Invalidates the tokens of one user.
    InvalidateUser(String),
    /// Invalidates all tokens.
    InvalidateAll,
}

/// An authentication, authorization or user management failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // The messages, which are etcd's, describe each variant.
pub enum AuthError {
    #[error("etcdserver: root user does not exist")]
    NoRootUser,
    #[error("etcdserver: root user does not have root role")]
    NoRootRole,
    #[error("etcdserver: user name already exists")]
    UserExists,
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    #[error("etcdserver: user name not found")]
    UserNotFound,
    #[error("etcdserver: role name already exists")]
    RoleExists,
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    Failed,
    #[error("auth: authentication failed, password was given for no password user")]
    NoPasswordUser,
    #[error("etcdserver: permission not given")]
    NotGiven,
    #[error("etcdserver: permission denied")]
    Denied,
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    #[error("etcdserver: authentication is not enabled")]
    NotEnabled,
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    #[error("etcdserver: invalid auth management")]
    InvalidManagement,
    #[error("etcdserver: revision of auth store is old")]
    OldRevision,
}

impl AuthStore {
    /// Returns the auth revision, which starts at 1 and increases with each change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.change_count + 1
    }

    /// Applies an auth change and returns its effect on tokens.
    ///
    /// # Errors
    /// Fails, leaving the state unchanged, if the change is invalid.
    pub fn apply(&mut self, change: &AuthChange) -> Result<TokenEffect, AuthError> {
        let Some(op) = &change.op else { return Err(AuthError::InvalidManagement) };
        let mut effect = TokenEffect::Unchanged;
        // Each arm yields whether the store changed, which bumps the auth revision.
        let changed = match op {
            AuthOp::Authenticate(session) => return self.issue_token(session),
            AuthOp::Enable(_) => return self.enable().map(|()| TokenEffect::Unchanged),
            AuthOp::Disable(_) => {
                effect = TokenEffect::InvalidateAll;
                std::mem::take(&mut self.enabled)
            }
            AuthOp::UserAdd(request) => self.add_user(request)?,
            AuthOp::UserDelete(request) => {
                if self.enabled && request.name == ROOT {
                    return Err(AuthError::InvalidManagement);
                }

                self.users.remove(&request.name).ok_or(AuthError::UserNotFound)?;
                effect = TokenEffect::InvalidateUser(request.name.clone());
                true
            }
            AuthOp::UserChangePassword(request) => {
                let user = self.user_mut(&request.name)?;
                if !user.no_password {
                    user.password.clone_from(&request.hashed_password);
                }

                effect = TokenEffect::InvalidateUser(request.name.clone());
                true
            }
            AuthOp::UserGrant(request) => self.grant_role(&request.user, &request.role)?,
            AuthOp::UserRevoke(request) => self.revoke_role(&request.name, &request.role)?,
            AuthOp::RoleAdd(request) => self.add_role(&request.name)?,
            AuthOp::RoleDelete(request) => self.delete_role(&request.role)?,
            AuthOp::RoleGrant(request) => {
                let permission = request.perm.as_ref().ok_or(AuthError::NotGiven)?;
                self.grant_permission(&request.name, permission)?
            }
            AuthOp::RoleRevoke(request) => {
                self.revoke_permission(&request.role, &request.key, &request.range_end)?
            }
        };

        self.change_count += u64::from(changed);
        Ok(effect)
    }

    /// Authorizes an operation at apply time.
    ///
    /// # Errors
    /// Fails if the proposer lacks permission.
    pub fn authorize(
        &self,
        proposer: &Proposer,
        op: &Op,
        leases: &Leases,
    ) -> Result<(), AuthError> {
        let Proposer::Client(caller) = proposer else { return Ok(()) };
        if !self.enabled {
            return Ok(());
        }

        match op {
            Op::Put(put) => self.authorize_put(caller, put, leases),
            Op::Delete(delete) => self.authorize_delete(caller, delete),
            Op::Txn(txn) => self.authorize_txn(caller, txn, leases),
            Op::Grant(_) => self.require_user(proposer),
            Op::Revoke(request) => {
                self.require_user(proposer)?;
                self.authorize_lease_keys(caller, request.id, leases)
            }
            Op::Auth(AuthChange { op: Some(AuthOp::Authenticate(_)) }) => Ok(()),
            Op::Compact(_) | Op::Alarm(_) | Op::Auth(_) => self.require_admin(proposer),
        }
    }

    /// Authorizes a range read.
    ///
    /// # Errors
    /// Fails unless the caller may read the entire range.
    pub fn authorize_read(
        &self,
        proposer: &Proposer,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), AuthError> {
        let Proposer::Client(caller) = proposer else { return Ok(()) };
        self.authorize_range(caller, Type::Read, key, range_end)
    }

    /// Authorizes a read-only transaction.
    ///
    /// # Errors
    /// Fails unless the caller may read every range in both branches.
    pub fn authorize_read_txn(
        &self,
        proposer: &Proposer,
        txn: &TxnRequest,
    ) -> Result<(), AuthError> {
        let Proposer::Client(caller) = proposer else { return Ok(()) };
        self.authorize_txn(caller, txn, &Leases::default())
    }

    /// Requires an authenticated caller if auth is enabled.
    ///
    /// # Errors
    /// Fails if the caller is anonymous or the user does not exist.
    pub fn require_user(&self, proposer: &Proposer) -> Result<(), AuthError> {
        let Proposer::Client(caller) = proposer else { return Ok(()) };
        match self.enabled {
            false => Ok(()),
            true if caller.user.is_empty() => Err(AuthError::UserEmpty),
            true if self.users.contains_key(&caller.user) => Ok(()),
            true => Err(AuthError::Denied),
        }
    }

    /// Requires the `root` role if auth is enabled.
    ///
    /// # Errors
    /// Fails if the caller does not have it.
    pub fn require_admin(&self, proposer: &Proposer) -> Result<(), AuthError> {
        let Proposer::Client(caller) = proposer else { return Ok(()) };
        self.require_user(proposer)?;

        if !self.enabled || self.has_role(&caller.user, ROOT) {
            return Ok(());
        }

        Err(AuthError::Denied)
    }

    /// Whether a user has a role.
    #[must_use]
    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.iter().any(|r| r == role))
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users.get_mut(name).ok_or(AuthError::UserNotFound)
    }

    fn issue_token(&self, session: &Session) -> Result<TokenEffect, AuthError> {
        if !self.enabled {
            return Err(AuthError::NotEnabled);
        }

        // The password may have changed since it was checked.
        if session.revision != self.revision() {
            return Err(AuthError::OldRevision);
        }
        Ok(TokenEffect::Issue(session.user.clone(), session.secret.clone()))
    }

    /// Enables authentication. As in etcd, this does not bump the auth revision.
    fn enable(&mut self) -> Result<(), AuthError> {
        if !self.users.contains_key(ROOT) {
            return Err(AuthError::NoRootUser);
        }
        if !self.has_role(ROOT, ROOT) {
            return Err(AuthError::NoRootRole);
        }

        self.enabled = true;
        Ok(())
    }

    fn add_user(&mut self, request: &AuthUserAddRequest) -> Result<bool, AuthError> {
        if request.name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(AuthError::UserExists);
        }

        let no_password = request.options.is_some_and(|options| options.no_password);
        let password = if no_password { "" } else { &request.hashed_password };
        let user = User { password: password.to_owned(), roles: Vec::new(), no_password };
        self.users.insert(request.name.clone(), user);

        Ok(true)
    }

    fn grant_role(&mut self, user: &str, role: &str) -> Result<bool, AuthError> {
        let role_exists = role == ROOT || self.roles.contains_key(role);
        let user = self.user_mut(user)?;
        if !role_exists {
            return Err(AuthError::RoleNotFound);
        }

        match user.roles.binary_search_by(|existing| existing.as_str().cmp(role)) {
            Ok(_) => Ok(false),
            Err(index) => {
                user.roles.insert(index, role.to_owned());
                Ok(true)
            }
        }
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<bool, AuthError> {
        if self.enabled && name == ROOT && role == ROOT {
            return Err(AuthError::InvalidManagement);
        }

        let user = self.user_mut(name)?;
        let before = user.roles.len();
        user.roles.retain(|existing| existing != role);
        if user.roles.len() == before { Err(AuthError::RoleNotGranted) } else { Ok(true) }
    }

    fn add_role(&mut self, name: &str) -> Result<bool, AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(AuthError::RoleExists);
        }

        self.roles.insert(name.to_owned(), Role::default());
        Ok(true)
    }

    fn delete_role(&mut self, name: &str) -> Result<bool, AuthError> {
        if self.enabled && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }

        self.roles.remove(name).ok_or(AuthError::RoleNotFound)?;
        for user in self.users.values_mut() {
            user.roles.retain(|role| role != name);
        }

        Ok(true)
    }

    fn grant_permission(&mut self, role: &str, permission: &Permission) -> Result<bool, AuthError> {
        let key_range = KeyRange::new(permission.key.clone(), permission.range_end.clone());
        if permission.key.is_empty() || key_range.is_empty() {
            return Err(AuthError::InvalidManagement);
        }

        let role = self.roles.get_mut(role).ok_or(AuthError::RoleNotFound)?;
        let has_same_range = |existing: &&mut Permission| {
            (&existing.key, &existing.range_end) == (&permission.key, &permission.range_end)
        };

        if let Some(existing) = role.permissions.iter_mut().find(has_same_range) {
            existing.perm_type = permission.perm_type;
            return Ok(true);
        }

        let index = role.permissions.partition_point(|existing| existing.key <= permission.key);
        role.permissions.insert(index, permission.clone());
        Ok(true)
    }

    fn revoke_permission(
        &mut self,
        role: &str,
        key: &Bytes,
        end: &Bytes,
    ) -> Result<bool, AuthError> {
        let role = self.roles.get_mut(role).ok_or(AuthError::RoleNotFound)?;
        let before = role.permissions.len();
        role.permissions.retain(|existing| (&existing.key, &existing.range_end) != (key, end));

        if role.permissions.len() == before {
            return Err(AuthError::PermissionNotGranted);
        }

        Ok(true)
    }

    fn authorize_put(
        &self,
        caller: &AuthInfo,
        put: &PutRequest,
        leases: &Leases,
    ) -> Result<(), AuthError> {
        let no_range_end = Bytes::new();
        self.authorize_range(caller, Type::Write, &put.key, &no_range_end)?;

        // Attaching a key to a lease requires write access to every key already on that lease.
        self.authorize_lease_keys(caller, put.lease, leases)?;
        if put.prev_kv {
            self.authorize_range(caller, Type::Read, &put.key, &no_range_end)?;
        }

        Ok(())
    }

    fn authorize_delete(
        &self,
        caller: &AuthInfo,
        delete: &DeleteRangeRequest,
    ) -> Result<(), AuthError> {
        self.authorize_range(caller, Type::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.authorize_range(caller, Type::Read, &delete.key, &delete.range_end)?;
        }
        Ok(())
    }

    /// Authorizes both branches, so that a denial does not reveal the result of the comparison.
    fn authorize_txn(
        &self,
        caller: &AuthInfo,
        txn: &TxnRequest,
        leases: &Leases,
    ) -> Result<(), AuthError> {
        for compare in &txn.compare {
            self.authorize_range(caller, Type::Read, &compare.key, &compare.range_end)?;
        }

        let ops = txn.success.iter().chain(&txn.failure);
        ops.filter_map(|RequestOp { request }| request.as_ref()).try_for_each(|op| match op {
            Request::RequestRange(r) => {
                self.authorize_range(caller, Type::Read, &r.key, &r.range_end)
            }
            Request::RequestPut(r) => self.authorize_put(caller, r, leases),
            Request::RequestDeleteRange(r) => self.authorize_delete(caller, r),
            Request::RequestTxn(r) => self.authorize_txn(caller, r, leases),
        })
    }

    fn authorize_lease_keys(
        &self,
        caller: &AuthInfo,
        lease: i64,
        leases: &Leases,
    ) -> Result<(), AuthError> {
        let mut keys = leases.find(lease).into_iter().flat_map(|lease| &lease.keys);
        keys.try_for_each(|key| self.authorize_range(caller, Type::Write, key, &Bytes::new()))
    }

    /// Checks that the caller's roles together grant `access` to the whole key range.
    fn authorize_range(
        &self,
        caller: &AuthInfo,
        access: Type,
        key: &Bytes,
        end: &Bytes,
    ) -> Result<(), AuthError> {
        if !self.enabled {
            return Ok(());
        }
        if caller.revision == 0 || caller.user.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if caller.revision < self.revision() {
            return Err(AuthError::OldRevision);
        }

        let user = self.users.get(&caller.user).ok_or(AuthError::Denied)?;
        if user.roles.iter().any(|role| role == ROOT) {
            return Ok(());
        }

        let granted = user.roles.iter().filter_map(|role| self.roles.get(role));
        let granted = granted.flat_map(|role| &role.permissions);
        let granted =
            granted.filter(|p| p.perm_type() == access || p.perm_type() == Type::Readwrite);
        let intervals = granted.map(|p| Interval::new(&p.key, &p.range_end)).collect();
        if covers(intervals, &Interval::new(key, end)) { Ok(()) } else { Err(AuthError::Denied) }
    }
}

/// A half-open key range. An end of `None` is unbounded.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Interval(Bytes, Option<Bytes>);

impl Interval {
    fn new(key: &Bytes, range_end: &Bytes) -> Self {
        let end = match range_end.as_ref() {
            [] => Some(Bytes::from([key.as_ref(), &[0]].concat())),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        Self(key.clone(), end)
    }
}

/// Returns whether the union of the granted intervals contains `requested`.
fn covers(mut granted: Vec<Interval>, requested: &Interval) -> bool {
    granted.sort();
    let mut covered_until = requested.0.clone();
    for Interval(from, to) in granted {
        if from > covered_until {
            break;
        }

        match to {
            None => return true,
            Some(to) => covered_until = covered_until.max(to),
        }
    }

    covered_until > requested.0 && requested.1.as_ref().is_some_and(|end| covered_until >= *end)
}

#[cfg(test)]
mod tests;
