//! The etcd Auth service, and authentication of callers by token or client certificate.

use std::sync::atomic::Ordering;

use tonic::{Request, Response, Status};
use wire::authpb::Permission;
use wire::authpb::permission::Type;
use wire::etcdserverpb::auth_server::Auth;
#[allow(clippy::wildcard_imports)]
// The service has 17 request types and as many response types.
use wire::etcdserverpb::*;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::Services;
use super::errors::unexpected_reply;
use crate::auth::{AuthError, ROOT, password};
use crate::error::RequestError;
use crate::mvcc::{Op, Reply};
use crate::proposal::{AuthChange, AuthInfo, AuthOp, Proposer, Session};

/// Length of a token's secret. Twenty letters carry more than 110 bits.
const SECRET_LETTERS: usize = 20;
const LETTERS: &[u8; 52] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// Maximum authentication attempts when the auth revision changes concurrently.
const AUTHENTICATE_ATTEMPTS_MAX: usize = 8;

/// The credentials presented with a request.
#[derive(Debug, Clone, Default)]
pub(super) struct Credentials {
    token: Option<String>,
    certificate_user: Option<String>,
}

impl Credentials {
    pub(super) fn from_request<T>(request: &Request<T>) -> Self {
        let metadata = request.metadata();
        let token = metadata.get("token").or_else(|| metadata.get("authorization"));
        let certificate = request.extensions().get().and_then(daemon::net::tls::Peer::certificate);

        let certificate_user = certificate.and_then(|leaf| {
            let (_, certificate) = X509Certificate::from_der(leaf).ok()?;
            let name = certificate.subject().iter_common_name().next()?.as_str().ok()?;
            Some(name.to_owned())
        });
        Self { token: token.and_then(|t| t.to_str().ok()).map(str::to_owned), certificate_user }
    }
}

impl Services {
    /// Authenticates the caller of a request.
    pub(super) fn authenticate_request<'s, T>(
        &'s self,
        request: &Request<T>,
    ) -> impl Future<Output = Result<Proposer, Status>> + Send + use<'s, T> {
        let enabled = self.server.auth_enabled.load(Ordering::Acquire);

        // The forwarding member has already authenticated the client.
        let forwarded = self.forward_to.is_none();
        let credentials = (enabled && !forwarded).then(|| Credentials::from_request(request));
        async move {
            match credentials {
                None if forwarded => Ok(Proposer::Store),
                None => Ok(Proposer::anonymous()),
                Some(credentials) => Ok(self.identify(&credentials).await?),
            }
        }
    }

    /// Resolves credentials to a user. A token takes precedence over a client certificate.
    pub(super) async fn identify(
        &self,
        credentials: &Credentials,
    ) -> Result<Proposer, RequestError> {
        let server = &self.server;
        let user = match &credentials.token {
            Some(token) => Some(self.user_for_token(token).await?),
            None => credentials.certificate_user.clone(),
        };

        let revision = server.applied.read().auth.revision();
        Ok(user
            .map_or_else(Proposer::anonymous, |user| Proposer::Client(AuthInfo { user, revision })))
    }

    async fn user_for_token(&self, token: &str) -> Result<String, RequestError> {
        let server = &self.server;
        let lookup_user = || server.tokens.lock().authenticate(token, server.clock.monotonic());
        // A token ends with the index of the Raft entry that issued it.
        let index = token.rsplit_once('.').and_then(|(_, index)| index.parse::<u64>().ok());
        let index = index.ok_or(AuthError::InvalidToken)?;

        if index > server.applied.read().entry_id.index {
            // Another member issued the token, and this one has not applied that entry yet.
            server.linearizable_read().await?;
        }

        Ok(lookup_user().ok_or(AuthError::InvalidToken)?)
    }

    /// Returns the request body if the caller is a known user.
    pub(super) async fn require_user<T>(&self, request: Request<T>) -> Result<T, Status> {
        let proposer = self.authenticate_request(&request).await?;
        self.server.applied.read().auth.require_user(&proposer).map_err(RequestError::Auth)?;
        Ok(request.into_inner())
    }

    /// Returns the request body if the caller has the `root` role.
    pub(super) async fn require_admin<T>(&self, request: Request<T>) -> Result<T, Status> {
        let proposer = self.authenticate_request(&request).await?;
        self.server.applied.read().auth.require_admin(&proposer).map_err(RequestError::Auth)?;
        Ok(request.into_inner())
    }

    async fn change_auth<T>(
        &self,
        request: Request<T>,
        op: impl FnOnce(T) -> AuthOp,
    ) -> Result<Option<ResponseHeader>, Status> {
        let proposer = self.authenticate_request(&request).await?;
        self.propose_auth_change(&proposer, op(request.into_inner())).await
    }

    async fn propose_auth_change(
        &self,
        proposer: &Proposer,
        op: AuthOp,
    ) -> Result<Option<ResponseHeader>, Status> {
        match self.server.propose(proposer, &Op::Auth(AuthChange { op: Some(op) })).await? {
            Reply::Auth => Ok(Some(self.server.current_header())),
            _ => Err(unexpected_reply()),
        }
    }

    /// Runs `read` on the auth store after a linearizable read barrier. `read` must authorize the
    /// caller.
    async fn read_auth<T, R>(
        &self,
        request: Request<T>,
        read: impl FnOnce(&crate::auth::AuthStore, &Proposer, T) -> Result<R, AuthError>,
    ) -> Result<(Option<ResponseHeader>, R), Status> {
        let proposer = self.authenticate_request(&request).await?;
        self.server.linearizable_read().await?;

        let applied = self.server.applied.read();
        let result =
            read(&applied.auth, &proposer, request.into_inner()).map_err(RequestError::Auth)?;
        Ok((Some(self.server.header(applied.mvcc.revision())), result))
    }

    /// Hashes a new password. That is slow, so the caller must have the `root` role first.
    async fn hash_password(&self, proposer: &Proposer, password: String) -> Result<String, Status> {
        // This member may not yet have applied the change that granted the role.
        self.server.linearizable_read().await?;
        self.server.applied.read().auth.require_admin(proposer).map_err(RequestError::Auth)?;

        let salt = rand::random();
        let hashed = self.ctx.tasks.spawn_blocking(move || password::hash(&password, salt)).await;
        hashed.map_err(|error| Status::internal(error.to_string()))
    }

    /// Verifies the password and proposes a session. Returns the token, or `OldRevision` if the
    /// auth store changed during the check.
    async fn authenticate_once(&self, user: &str, password: &str) -> Result<String, RequestError> {
        let (stored_hash, revision) = {
            let auth = &self.server.applied.read().auth;
            if !auth.enabled {
                return Err(AuthError::NotEnabled.into());
            }

            let user_entry = auth.users.get(user).ok_or(AuthError::Failed)?;
            if user_entry.no_password {
                return Err(AuthError::NoPasswordUser.into());
            }

            (user_entry.password.clone(), auth.revision())
        };

        let password = password.to_owned();
        let matches =
            self.ctx.tasks.spawn_blocking(move || password::matches(&password, &stored_hash)).await;

        if !matches.unwrap_or(false) {
            return Err(AuthError::Failed.into());
        }

        let secret = (0..SECRET_LETTERS).map(|_| {
            let letter = usize::from(rand::random_range(0..52u8));
            char::from(LETTERS[letter])
        });

        let session = Session { user: user.to_owned(), secret: secret.collect(), revision };
        let change = AuthChange { op: Some(AuthOp::Authenticate(session)) };
        match self.server.propose(&Proposer::anonymous(), &Op::Auth(change)).await? {
            Reply::Token(token) => Ok(token),
            _ => Err(RequestError::Auth(AuthError::Failed)),
        }
    }
}

#[tonic::async_trait]
impl Auth for Services {
    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> Result<Response<AuthEnableResponse>, Status> {
        let header = self.change_auth(request, AuthOp::Enable).await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let header = self.change_auth(request, AuthOp::Disable).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let header = self.change_auth(request, AuthOp::UserDelete).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let header = self.change_auth(request, AuthOp::UserGrant).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let header = self.change_auth(request, AuthOp::UserRevoke).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> Result<Response<AuthRoleAddResponse>, Status> {
        let header = self.change_auth(request, AuthOp::RoleAdd).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let header = self.change_auth(request, AuthOp::RoleDelete).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let header = self.change_auth(request, AuthOp::RoleGrant).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let header = self.change_auth(request, AuthOp::RoleRevoke).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        let (header, (enabled, auth_revision)) = self
            .read_auth(request, |auth, proposer, _| {
                auth.require_admin(proposer)?;
                Ok((auth.enabled, auth.revision()))
            })
            .await?;
        Ok(Response::new(AuthStatusResponse { header, enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let AuthenticateRequest { name, password } = request.into_inner();
        self.server.linearizable_read().await?;

        for _ in 0..AUTHENTICATE_ATTEMPTS_MAX {
            match self.authenticate_once(&name, &password).await {
                Err(RequestError::Auth(AuthError::OldRevision)) => {}
                token => {
                    let header = Some(self.server.current_header());
                    let token = token?;
                    return Ok(Response::new(AuthenticateResponse { header, token }));
                }
            }
        }

        Err(RequestError::Auth(AuthError::OldRevision).into())
    }

    async fn user_add(
        &self,
        request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        let proposer = self.authenticate_request(&request).await?;
        let mut user = request.into_inner();
        let password = std::mem::take(&mut user.password);

        user.hashed_password = match user.options {
            Some(options) if options.no_password => String::new(),
            _ => self.hash_password(&proposer, password).await?,
        };

        let header = self.propose_auth_change(&proposer, AuthOp::UserAdd(user)).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let proposer = self.authenticate_request(&request).await?;
        let mut user = request.into_inner();
        user.hashed_password =
            self.hash_password(&proposer, std::mem::take(&mut user.password)).await?;
        let header = self.propose_auth_change(&proposer, AuthOp::UserChangePassword(user)).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> Result<Response<AuthUserGetResponse>, Status> {
        let (header, roles) = self
            .read_auth(request, |auth, proposer, query| {
                let is_self = matches!(proposer, Proposer::Client(c) if c.user == query.name);
                auth.require_admin(proposer)
                    .or_else(|denied| if is_self { Ok(()) } else { Err(denied) })?;
                let user = auth.users.get(&query.name).ok_or(AuthError::UserNotFound)?;
                Ok(user.roles.clone())
            })
            .await?;
        Ok(Response::new(AuthUserGetResponse { header, roles }))
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        let (header, users) = self
            .read_auth(request, |auth, proposer, _| {
                auth.require_admin(proposer)?;
                Ok(auth.users.keys().cloned().collect())
            })
            .await?;
        Ok(Response::new(AuthUserListResponse { header, users }))
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        let (header, perm) = self
            .read_auth(request, |auth, proposer, query| {
                let has_role =
                    matches!(proposer, Proposer::Client(c) if auth.has_role(&c.user, &query.role));
                auth.require_admin(proposer)
                    .or_else(|denied| if has_role { Ok(()) } else { Err(denied) })?;

                let role = auth.roles.get(&query.role).ok_or(AuthError::RoleNotFound)?;
                Ok(if query.role == ROOT { root_permissions() } else { role.permissions.clone() })
            })
            .await?;
        Ok(Response::new(AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Result<Response<AuthRoleListResponse>, Status> {
        let (header, roles) = self
            .read_auth(request, |auth, proposer, _| {
                auth.require_admin(proposer)?;
                Ok(auth.roles.keys().cloned().collect())
            })
            .await?;
        Ok(Response::new(AuthRoleListResponse { header, roles }))
    }
}

/// Returns the implicit permissions of the `root` role: read and write on all keys.
fn root_permissions() -> Vec<Permission> {
    let range_end = bytes::Bytes::from_static(&[0]);
    vec![Permission { perm_type: Type::Readwrite.into(), key: bytes::Bytes::new(), range_end }]
}
