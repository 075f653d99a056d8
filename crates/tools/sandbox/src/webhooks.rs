//! Redirects the webhooks in preloaded manifests to a server that the command runs on localhost.
//! Simulated pods serve nothing, so a webhook behind a Service could never be reached.
//!
//! Upstream: `WebhookInstallOptions` in controller-runtime's envtest.

use std::net::Ipv4Addr;

use apimachinery::value::Value;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::net::TcpSocket;

/// The address and CA of the command's webhook server.
pub(crate) struct WebhookServer {
    port: u16,
    ca_bundle: String,
    /// Bound but not listening. The kernel then assigns the port to no other socket, but a server
    /// that sets `SO_REUSEADDR` can listen on it.
    _reservation: TcpSocket,
}

impl WebhookServer {
    /// Reserves a port. `ca` is the PEM certificate that verifies the server.
    pub(crate) fn reserve(ca: &str) -> std::io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;

        let port = socket.local_addr()?.port();
        Ok(Self { port, ca_bundle: STANDARD.encode(ca), _reservation: socket })
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Redirects the webhooks of a Mutating- or ValidatingWebhookConfiguration.
    pub(crate) fn redirect_admission(&self, configuration: &mut Value) {
        let webhooks = configuration.get_mut("webhooks").and_then(Value::as_array_mut);
        webhooks.into_iter().flatten().for_each(|webhook| self.redirect(webhook));
    }

    /// Redirects the conversion webhook of a CRD.
    pub(crate) fn redirect_conversion(&self, crd: &mut Value) {
        let conversion = crd.get_mut("spec").and_then(|spec| spec.get_mut("conversion"));
        if let Some(webhook) = conversion.and_then(|conversion| conversion.get_mut("webhook")) {
            self.redirect(webhook);
        }
    }

    fn redirect(&self, webhook: &mut Value) {
        let Some(config) = webhook.get_mut("clientConfig") else { return };

        if let Some(service) = config.remove("service").filter(|service| !service.is_null()) {
            let path = service["path"].text().trim_start_matches('/');
            config.set("url", format!("https://127.0.0.1:{}/{path}", self.port));
            config.remove("caBundle");
        }

        let url = config["url"].text().parse::<http::Uri>().unwrap_or_default();
        let is_local = matches!(url.host(), Some("127.0.0.1" | "localhost" | "[::1]"));
        if is_local && config["caBundle"].text().is_empty() {
            config.set("caBundle", self.ca_bundle.as_str());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn services_are_redirected_and_local_urls_get_the_ca() {
        let server = WebhookServer::reserve("ca").unwrap();
        let url = format!("https://127.0.0.1:{}/convert", server.port());
        let crd = |config| json!({"spec": {"conversion": {"webhook": {"clientConfig": config}}}});
        let own_ca = json!({"url": "https://localhost:1", "caBundle": "b3du"});
        let remote = json!({"url": "https://example.org"});

        for (given, expected) in [
            (
                json!({"service": {"name": "s", "path": "/convert"}, "caBundle": "Cg=="}),
                json!({"url": url, "caBundle": "Y2E="}),
            ),
            (
                json!({"url": "https://localhost:1"}),
                json!({"url": "https://localhost:1", "caBundle": "Y2E="}),
            ),
            (own_ca.clone(), own_ca),
            (remote.clone(), remote),
        ] {
            let mut object = crd(given).into();
            server.redirect_conversion(&mut object);
            assert_eq!(serde_json::Value::from(&object), crd(expected));
        }
    }
}
