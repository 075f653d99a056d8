//! TLS certificates from the Secrets that Ingresses reference, selected by SNI.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use anyhow::Context as _;
use arc_swap::ArcSwap;
use client::Cache;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

/// The key of the default certificate, which comes from a TLS entry without hosts.
const DEFAULT_HOST: &str = "*";

/// A cloneable handle to the certificates by host pattern. Updates apply to new connections.
#[derive(Debug, Clone, Default)]
pub(crate) struct CertificateStore(Arc<ArcSwap<HashMap<String, Arc<CertifiedKey>>>>);

impl CertificateStore {
    /// Loads the certificates that `ingresses` reference. Invalid ones are logged and skipped.
    pub(crate) fn update(&self, ingresses: &[Arc<Ingress>], cache: &Cache) {
        let mut hosts = HashMap::new();
        let mut implicit = HashMap::new();

        // Iterate in reverse, so that the oldest Ingress wins a conflict.
        for ingress in ingresses.iter().rev() {
            let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();

            // Entries can repeat a Secret thousands of times, so each is parsed once.
            let mut parsed = HashMap::new();
            let mut key_for_rules = None;
            for tls in ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten()) {
                let Some(name) = &tls.secret_name else { continue };
                let Some(secret) = cache.get::<Secret>(namespace, name) else { continue };
                let key = parsed.entry(name).or_insert_with(|| {
                    let warn = |error: &anyhow::Error| {
                        let error = format!("{error:#}");
                        tracing::warn!(
                            namespace = namespace,
                            name,
                            error,
                            "ignoring invalid TLS Secret"
                        );
                    };
                    load_from_secret(&secret).inspect_err(warn).ok()
                });
                let Some(key) = key else { continue };

                if tls.hosts.as_ref().is_none_or(Vec::is_empty) {
                    key_for_rules = Some(key.clone());
                }
                let tls_hosts = tls.hosts.iter().flatten().map(|host| host.to_lowercase());
                hosts.extend(tls_hosts.map(|host| (host, key.clone())));
            }

            if let Some(key) = key_for_rules {
                let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
                let rule_hosts = rules.filter_map(|rule| Some(rule.host.as_ref()?.to_lowercase()));
                implicit.extend(rule_hosts.map(|host| (host, key.clone())));
                hosts.insert(DEFAULT_HOST.to_owned(), key);
            }
        }

        // An entry without hosts covers its own Ingress's hosts that have no other certificate.
        implicit.retain(|host: &String, _| find(&hosts, host).is_none());
        hosts.extend(implicit);
        self.0.store(Arc::new(hosts));
    }

    /// Returns the certificate for a host, by exact name or wildcard.
    pub(crate) fn find(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        find(&self.0.load(), &host.to_lowercase())
    }

    /// Returns a TLS server configuration that uses these certificates.
    pub(crate) fn server_config(&self) -> anyhow::Result<Arc<ServerConfig>> {
        daemon::net::tls::install_provider();
        let builder = daemon::net::tls_policy::server_builder()?.with_no_client_auth();
        let mut config = builder.with_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

fn find(hosts: &HashMap<String, Arc<CertifiedKey>>, host: &str) -> Option<Arc<CertifiedKey>> {
    let wildcard = || Some(format!("*.{}", host.split_once('.')?.1));
    hosts.get(host).or_else(|| hosts.get(&wildcard()?)).cloned()
}

impl ResolvesServerCert for CertificateStore {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let by_sni = hello.server_name().and_then(|host| self.find(host));
        by_sni.or_else(|| self.find(DEFAULT_HOST)).or_else(|| FALLBACK_CERTIFICATE.clone())
    }
}

/// A self-signed fallback, for example until a certificate is issued. Clients that skip
/// verification can connect, and others report a clear error.
static FALLBACK_CERTIFICATE: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let generate = || {
        let generated = rcgen::generate_simple_self_signed(["ingress.local".to_owned()])?;
        parse_key_pair(
            generated.cert.pem().as_bytes(),
            generated.signing_key.serialize_pem().as_bytes(),
        )
    };

    generate()
        .inspect_err(|error| tracing::warn!(%error, "failed to generate the fallback certificate"))
        .ok()
});

/// Strips a cached Secret down to its certificate and key. Secrets of any type may have them.
pub(crate) fn strip_secret(secret: &mut Secret) {
    (secret.metadata.annotations, secret.metadata.managed_fields) = (None, None);
    if let Some(data) = &mut secret.data {
        data.retain(|key, _| key == "tls.crt" || key == "tls.key");
    }
}

pub(crate) fn load_from_secret(secret: &Secret) -> anyhow::Result<Arc<CertifiedKey>> {
    let field = |key: &str| {
        let data = secret.data.as_ref().and_then(|data| data.get(key));
        data.map(|bytes| bytes.0.as_slice()).with_context(|| format!("no {key}"))
    };
    parse_key_pair(field("tls.crt")?, field("tls.key")?)
}

fn parse_key_pair(chain: &[u8], key: &[u8]) -> anyhow::Result<Arc<CertifiedKey>> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>();
    let key = PrivateKeyDer::from_pem_slice(key).context("tls.key")?;
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).context("tls.key")?;
    let certified = CertifiedKey::new(chain.context("tls.crt")?, key);

    match certified.keys_match() {
        // rustls cannot parse X.509 v1 certificates, but clients accept them.
        Ok(()) | Err(rustls::Error::InvalidCertificate(_)) => Ok(Arc::new(certified)),
        Err(error) => Err(error).context("tls.crt and tls.key"),
    }
}
