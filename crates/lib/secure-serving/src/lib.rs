//! The HTTPS port of the scheduler and the controller manager, and the delegated authentication
//! that the node agent shares with them.
//!
//! `/healthz`, `/livez` and `/readyz` are open to everyone. `/metrics` needs the verb `get` on that
//! non-resource URL, which the ClusterRole `system:monitoring` grants.
//!
//! Upstream: `SecureServingOptions` in `k8s.io/apiserver/pkg/server/options`.

pub mod delegated;
mod recent_grants;

use std::path::Path;

use anyhow::Context as _;
use auth::User;
use auth::pki::{CertKeyPair, CertificateAuthority, LEAF_VALIDITY, Subject};
use client::Client;
use daemon::net::health_endpoints::{health_response, metrics_response, not_found, response};
use daemon::net::optional_listener::{FullResponse, OptionalListener};
use daemon::net::tls::{ClientIdentity, ServerTls, TlsFiles};
use daemon::{Context, ListenAddress};
use http::StatusCode;
use http::request::Parts;
use k8s_openapi::api::authorization::v1::{NonResourceAttributes, SubjectAccessReviewSpec};
use serde_json::json;

use delegated::Authentication;
pub use recent_grants::{Decision, RecentGrants};

/// Where and how a component serves HTTPS.
#[derive(Debug, Clone, Copy)]
pub struct SecureServing<'a> {
    /// The configuration key of `address`, for messages.
    pub setting: &'static str,
    /// Where to listen.
    pub address: ListenAddress,
    /// The serving certificate, and the CA of client certificates. Without a certificate, a
    /// self-signed one is generated in memory, as upstream does.
    pub files: &'a TlsFiles,
    /// The path of the cluster's CA certificate, which is used if `files` has no CA.
    pub cluster_ca: Option<&'a Path>,
}

impl SecureServing<'_> {
    /// Serves the daemon's health and metrics until shutdown. `client` sends the reviews.
    ///
    /// # Errors
    /// If a configured certificate or key is unreadable or invalid.
    pub fn start(self, client: &Client, ctx: &Context) -> anyhow::Result<()> {
        let Self { setting, address, .. } = self;
        if address == ListenAddress::NONE {
            return Ok(());
        }

        let tls = self.server_tls(ctx).and_then(|tls| tls.config());
        let tls = tls.with_context(|| format!("cannot set up TLS for {setting}"))?;
        daemon::metrics::track_certificates(&ctx.metrics, &self.files.cert);

        let client = client.clone();
        let grants = RecentGrants::default();
        let handler_ctx = ctx.clone();
        OptionalListener { setting, address, tls: Some(tls) }.spawn(ctx, move |request| {
            handle_request(request, client.clone(), grants.clone(), handler_ctx.clone())
        });
        Ok(())
    }

    fn server_tls(&self, ctx: &Context) -> anyhow::Result<ServerTls> {
        let CertKeyPair { cert, key } = match self.files.identity()? {
            Some(ClientIdentity { cert, key }) => CertKeyPair { cert, key },
            None => self_signed_certificate(ctx.clock.now().as_second())?,
        };

        let read = |path: &Path| {
            std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
        };
        let client_ca = self.files.ca.as_deref().or(self.cluster_ca).map(read).transpose()?;

        // A client may authenticate with a token instead.
        Ok(ServerTls { cert, key, client_ca, client_required: false })
    }
}

/// Generates a certificate for `localhost` from a CA that is then discarded.
fn self_signed_certificate(now: i64) -> anyhow::Result<CertKeyPair> {
    let subject = Subject::client("localhost", None).serving(["localhost", "127.0.0.1"]);
    Ok(CertificateAuthority::generate("localhost-ca", now)?.issue(&subject, now, LEAF_VALIDITY)?)
}

async fn handle_request(
    request: Parts,
    client: Client,
    grants: RecentGrants,
    ctx: Context,
) -> FullResponse {
    let path = request.uri.path();
    if let Some(response) = health_response(path, &ctx.health) {
        return response;
    }
    if path != "/metrics" {
        return not_found();
    }

    match grants.decide(&request, &ctx.clock, review_access(&request, &client)).await {
        Ok(Decision::Allowed) => metrics_response(ctx.metrics.render()),
        Ok(Decision::Denied(response)) => response,
        Err(error) => {
            tracing::warn!(%error, "delegated authentication or authorization failed");
            let message = "cannot ask the API server whether this request is allowed";
            status_response(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
        }
    }
}

/// Asks the API server whether the request is allowed.
async fn review_access(
    request: &Parts,
    client: &Client,
) -> Result<Decision<FullResponse>, client::Error> {
    let user = match delegated::authenticate(client, request).await? {
        Authentication::User(user) => user,
        Authentication::Anonymous => User::anonymous(),
        Authentication::InvalidToken => {
            return Ok(Decision::Denied(status_response(
                StatusCode::UNAUTHORIZED,
                "Unauthorized",
                "Unauthorized",
            )));
        }
    };

    // As upstream, an administrator's certificate works without the API server.
    if user.in_group(auth::identity::MASTERS) {
        return Ok(Decision::Allowed);
    }

    let path = request.uri.path();
    let verb = request.method.as_str().to_lowercase();
    let attributes =
        NonResourceAttributes { path: Some(path.to_owned()), verb: Some(verb.clone()) };
    let action =
        SubjectAccessReviewSpec { non_resource_attributes: Some(attributes), ..Default::default() };
    if delegated::is_allowed(client, &user, action).await? {
        return Ok(Decision::Allowed);
    }

    let message = format!("forbidden: User {:?} cannot {verb} path {path:?}", user.name);
    Ok(Decision::Denied(status_response(StatusCode::FORBIDDEN, "Forbidden", &message)))
}

fn status_response(code: StatusCode, reason: &str, message: &str) -> FullResponse {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": message, "reason": reason, "code": code.as_u16(),
    });
    response(code, "application/json", status.to_string())
}
