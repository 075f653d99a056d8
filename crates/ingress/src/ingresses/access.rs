//! Resolves the references in an Ingress's access control annotations. If one fails, the Ingress
//! denies all requests.

use std::sync::Arc;

use client::Key;
use http::uri::Authority;
use well_known::annotations::AUTH_FOR_NAMESPACES;

use super::annotations::{AuthUrl, ClientCertificateAnnotations, ExternalAuthAnnotations};
use crate::inputs::secrets::DataRef;
use crate::inputs::{BackendError, DataError, Inputs, PortRef};
use crate::routing::filter::{AuthServer, ExternalAuth};
use crate::routing::route::Backend;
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
        mode: annotations.mode,
        forwards_certificate: annotations.is_forwarded,
    };
    inputs.client_auth(settings).ok_or(AccessError::Tls)
}

pub(super) fn external_auth(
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
