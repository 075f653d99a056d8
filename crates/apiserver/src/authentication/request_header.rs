//! Authenticates requests from an authenticating proxy (front proxy), which names the user in
//! request headers and proves its own identity with a client certificate.
//!
//! Upstream: `k8s.io/apiserver/pkg/authentication/request/headerrequest`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#authenticating-proxy>.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use auth::User;
use daemon::net::tls::Peer;
use http::{HeaderMap, HeaderName};
use rustls::CertificateError;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::UnixTime;

use super::configuration::parse_ca_bundle;
use crate::config::RequestHeaderConfig;

const SETTING: &str = "authentication.request_header";

/// What a client certificate that passed the TLS handshake is good for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CertificateRole {
    /// The front-proxy CA did not issue it, so the client CA did.
    Client,
    FrontProxy,
    /// It may come from the front-proxy CA, but is not allowed or no longer valid.
    Nothing,
}

/// Recognizes front proxies and reads their headers.
#[derive(Debug)]
pub(crate) struct RequestHeaderAuthenticator {
    /// The front-proxy CA bundle as PEM. The listener must accept its certificates too.
    pub(crate) ca: String,
    verifier: Arc<dyn ClientCertVerifier>,
    allowed_names: Vec<String>,
    username_headers: Vec<HeaderName>,
    uid_headers: Vec<HeaderName>,
    group_headers: Vec<HeaderName>,
    extra_prefixes: Vec<HeaderName>,
}

impl RequestHeaderAuthenticator {
    /// Reads the front-proxy CA. Returns `None` if none is configured.
    ///
    /// # Errors
    ///
    /// Fails if a setting is invalid, or if the CA is also in `client_ca`.
    pub(crate) fn load(
        config: &RequestHeaderConfig,
        client_ca: &str,
    ) -> anyhow::Result<Option<Self>> {
        let Some(path) = &config.client_ca_file else { return Ok(None) };

        let origin = format!("{SETTING}.client_ca_file: {}", path.display());
        let ca = std::fs::read_to_string(path).context(origin.clone())?;
        let roots = parse_ca_bundle(&ca).context(origin.clone())?;

        // Otherwise every client could claim to be any user.
        let client_roots = parse_ca_bundle(client_ca).map(|store| store.roots).unwrap_or_default();
        let shares_key = roots.roots.iter().any(|root| {
            client_roots.iter().any(|c| c.subject_public_key_info == root.subject_public_key_info)
        });
        ensure!(
            !shares_key,
            "{origin}: this CA also signs client certificates. Create a CA for the proxy alone"
        );
        ensure!(
            !config.username_headers.is_empty(),
            "{SETTING}.username_headers must not be empty"
        );

        Ok(Some(Self {
            verifier: WebPkiClientVerifier::builder_with_provider(
                Arc::new(roots),
                daemon::net::tls::provider(),
            )
            .build()
            .context(origin)?,
            ca,
            allowed_names: config.allowed_names.clone(),
            username_headers: header_names("username_headers", &config.username_headers)?,
            uid_headers: header_names("uid_headers", &config.uid_headers)?,
            group_headers: header_names("group_headers", &config.group_headers)?,
            extra_prefixes: header_names("extra_headers_prefix", &config.extra_headers_prefix)?,
        }))
    }

    /// Finds out which of the two CAs that the listener accepts issued the peer's certificate.
    pub(super) fn certificate_role(&self, peer: &Peer, now: jiff::Timestamp) -> CertificateRole {
        let Some(leaf) = peer.certificate() else { return CertificateRole::Nothing };
        let now = UnixTime::since_unix_epoch(now.as_duration().unsigned_abs());

        let is_allowed = || {
            self.allowed_names.is_empty()
                || User::from_certificate(leaf)
                    .is_some_and(|u| self.allowed_names.contains(&u.name))
        };

        match self.verifier.verify_client_cert(leaf, peer.intermediates(), now) {
            Ok(_) if is_allowed() => CertificateRole::FrontProxy,
            // The signature errors occur if both CAs have the same name.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer
                | CertificateError::BadSignature
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            )) => CertificateRole::Client,
            _ => CertificateRole::Nothing,
        }
    }

    /// Removes the identity headers, so that nothing behind the API server trusts them, and returns
    /// the user that they name. The result counts only if a front proxy sent the request.
    pub(super) fn take_user(&self, headers: &mut HeaderMap) -> Option<User> {
        let name = take_values(headers, &self.username_headers).into_iter().next();
        let uid = take_values(headers, &self.uid_headers).into_iter().next().unwrap_or_default();
        let groups = take_values(headers, &self.group_headers);
        let mut user = User { uid, groups, ..User::default() };

        for prefix in &self.extra_prefixes {
            let has_prefix = |name: &&HeaderName| name.as_str().starts_with(prefix.as_str());
            let names: Vec<HeaderName> = headers.keys().filter(has_prefix).cloned().collect();

            for name in names {
                let key = name.as_str().strip_prefix(prefix.as_str()).unwrap_or_default();
                let key =
                    percent_encoding::percent_decode_str(key).decode_utf8_lossy().into_owned();
                user.extra.entry(key).or_default().extend(take_values(headers, &[name]));
            }
        }

        Some(User { name: name?, ..user })
    }
}

fn header_names(key: &str, names: &[String]) -> anyhow::Result<Vec<HeaderName>> {
    let parse = |name: &String| {
        name.parse().ok().with_context(|| format!("{SETTING}.{key}: {name:?} is not a header name"))
    };
    names.iter().map(parse).collect()
}

/// Removes the headers, and returns their non-empty values in order.
fn take_values(headers: &mut HeaderMap, names: &[HeaderName]) -> Vec<String> {
    let mut values = Vec::new();
    for name in names {
        let texts = headers.get_all(name).iter().filter_map(|v| str::from_utf8(v.as_bytes()).ok());
        values.extend(texts.filter(|text| !text.is_empty()).map(str::to_owned));
        headers.remove(name);
    }

    values
}
