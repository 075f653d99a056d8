//! Resolves the references in an Ingress's access control annotations. If one fails, the Ingress
//! denies all requests.

use std::sync::Arc;

use client::Key;
use http::header::AUTHORIZATION;
use http::uri::Authority;
use well_known::annotations::AUTH_FOR_NAMESPACES;

use super::annotations::{
    Annotations, AuthUrl, ClientCertificateAnnotations, ExternalAuthAnnotations,
};
use crate::inputs::secrets::DataRef;
use crate::inputs::{BackendError, DataError, Inputs, PortRef};
use crate::routing::backend::Backend;
use crate::routing::filter::{AuthServer, ExternalAuth, Filter, HeaderEdit};
use crate::routing::header_rules::HeaderTemplate;
use crate::routing::template::Template;
use crate::routing::tls::{BackendTlsSettings, ClientAuth, ClientAuthSettings};

/// Why access control cannot be set up.
#[derive(Debug, thiserror::Error)]
pub(super) enum AccessError {
    #[error("{0}.")]
    Data(#[from] DataError),
    #[error("auth-url: {0}")]
    Backend(#[from] BackendError),
    #[error(
        "auth-url names Service {0} of another namespace, which needs the annotation \
         {AUTH_FOR_NAMESPACES}={1}."
    )]
    ForeignService(Key, String),
    #[error("auth-url must name a Service or a DNS name, not an IP address.")]
    IpAddress,
    #[error("The certificates or the server name cannot be used for TLS.")]
    Tls,
    #[error("ssl-passthrough does not decrypt requests, so it cannot check them.")]
    Passthrough,
}

pub(super) fn client_auth(
    annotations: &ClientCertificateAnnotations,
    namespace: &str,
    inputs: &Inputs<'_>,
) -> Result<Arc<ClientAuth>, AccessError> {
    let settings = ClientAuthSettings {
        ca: inputs.ca_bundle(&DataRef::secret(Key::new(namespace, &annotations.secret)))?,
        depth_max: annotations.depth_max,
        mode: annotations.mode,
        forwards_certificate: annotations.is_forwarded,
    };
    inputs.client_auth(settings).ok_or(AccessError::Tls)
}

/// Returns the filters that can reject or answer a request, in their order.
pub(super) fn admission_filters(
    annotations: &Annotations,
    namespace: &str,
    inputs: &Inputs<'_>,
) -> Result<Vec<Filter>, AccessError> {
    let mut checks = Vec::new();
    if let Some(auth) = &annotations.basic_auth {
        let users = inputs.htpasswd(&Key::new(namespace, &auth.secret))?;
        checks.push(Filter::BasicAuth { users, challenge: auth.challenge.clone() });
    }
    if let Some(auth) = &annotations.external_auth {
        checks.push(Filter::ExternalAuth(external_auth(auth, namespace, inputs)?));
    }

    let mut filters = Vec::from_iter(annotations.denied_sources.clone().map(Filter::DenySources));
    let allowed = annotations.allowed_sources.clone().map(Filter::AllowSources);
    if annotations.satisfies_any && !checks.is_empty() {
        checks = vec![Filter::AnyOf(allowed.into_iter().chain(checks).collect())];
    } else {
        filters.extend(allowed);
    }
    filters.extend(annotations.filters_before_auth.iter().chain(&annotations.redirect).cloned());
    filters.extend(checks);

    // The password is not the backend's business.
    let is_replaced = annotations
        .external_auth
        .as_ref()
        .is_some_and(|auth| auth.response_headers.contains(&AUTHORIZATION));
    if annotations.basic_auth.is_some() && !is_replaced {
        filters.push(Filter::RequestHeaders(vec![HeaderEdit::Remove(AUTHORIZATION)]));
    }
    Ok(filters)
}

/// Returns what remains of a filter on a path that needs no login.
pub(super) fn without_login(filter: &Filter) -> Vec<Filter> {
    match filter {
        Filter::BasicAuth { .. } => Vec::new(),
        Filter::AnyOf(checks) => checks.iter().flat_map(without_login).collect(),
        // The backend still trusts the authentication server's headers.
        Filter::ExternalAuth(auth) => {
            let names = auth.response_headers.iter().cloned();
            let removals = names.map(|name| HeaderTemplate { name, value: Template::default() });
            vec![Filter::RequestHeaderTemplates(removals.collect())]
        }
        other => vec![other.clone()],
    }
}

fn external_auth(
    annotations: &ExternalAuthAnnotations,
    namespace: &str,
    inputs: &Inputs<'_>,
) -> Result<ExternalAuth, AccessError> {
    let url = &annotations.url;
    let server = match &url.authority {
        None => AuthServer::SameHost,
        Some(authority) => auth_server(url, authority, namespace, inputs)?,
    };

    Ok(ExternalAuth {
        server,
        target: url.target.clone(),
        method: annotations.method.clone(),
        sign_in: annotations.sign_in.clone(),
        response_headers: annotations.response_headers.clone(),
        request_headers: annotations.request_headers.clone(),
        always_sets_cookies: annotations.always_sets_cookies,
    })
}

fn auth_server(
    url: &AuthUrl,
    authority: &Authority,
    namespace: &str,
    inputs: &Inputs<'_>,
) -> Result<AuthServer, AccessError> {
    let host = authority.host().trim_end_matches('.');
    if host.starts_with('[') || host.parse::<std::net::IpAddr>().is_ok() {
        return Err(AccessError::IpAddress);
    }

    let port = authority.port_u16().unwrap_or(if url.is_https { 443 } else { 80 });
    let tls = |ca: Option<String>| {
        let settings = BackendTlsSettings {
            ca,
            server_name: Some(host.to_owned()),
            ..BackendTlsSettings::default()
        };
        url.is_https.then(|| inputs.backend_tls(settings).ok_or(AccessError::Tls)).transpose()
    };

    let key =
        if host.contains('.') { inputs.service_key(host) } else { Some(Key::new(namespace, host)) };
    let Some(key) = key else {
        let external = Some((host.to_owned(), port));
        let tls = tls(Some(String::new()))?;
        return Ok(AuthServer::Named(Backend { external, tls, ..Backend::default() }));
    };

    let clients =
        inputs.service(&key).and_then(|service| AUTH_FOR_NAMESPACES.get(&service.metadata));
    let is_client = clients.iter().flatten().any(|client| client == namespace || client == "*");
    if key.namespace != namespace && !is_client {
        return Err(AccessError::ForeignService(key, namespace.to_owned()));
    }

    let backend =
        Backend { tls: tls(None)?, ..inputs.backend(&key, PortRef::Tcp(port.into()))?.backend };
    let host = authority.as_str().parse().map_err(|_| AccessError::IpAddress)?;
    Ok(AuthServer::Service(backend, host))
}
