//! The certificates that Ingresses name, chosen by the host that a client asks for.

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

/// In place of a host, for a certificate that names none: it is shown where no other fits.
const ANY: &str = "*";

/// Certificates by host, as Ingresses write it. Clones share them; a new set is used from the next connection on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Certificates(Arc<ArcSwap<HashMap<String, Arc<CertifiedKey>>>>);

impl Certificates {
    /// Takes those that `ingresses` name among the Secrets of `cache`. One that cannot be used is told, and left out.
    pub(crate) fn set(&self, ingresses: &[Arc<Ingress>], cache: &Cache) {
        let (mut hosts, mut unnamed) = (HashMap::new(), HashMap::new());
        // The first that names a host has the last word.
        for ingress in ingresses.iter().rev() {
            let place = ingress.metadata.namespace.as_deref().unwrap_or_default();
            // Entries can repeat a Secret thousands of times, so each is parsed once.
            let mut parsed = HashMap::new();
            let mut key_for_rules = None;
            for tls in ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten()) {
                let Some(name) = &tls.secret_name else { continue };
                let Some(secret) = cache.get::<Secret>(place, name) else { continue };
                let key = parsed.entry(name).or_insert_with(|| {
                    let warn = |error: &anyhow::Error| {
                        let error = format!("{error:#}");
                        tracing::warn!(namespace = place, name, error, "certificate of no use");
                    };
                    certified(&secret).inspect_err(warn).ok()
                });
                let Some(key) = key else { continue };

                if tls.hosts.as_ref().is_none_or(Vec::is_empty) {
                    key_for_rules = Some(key.clone());
                }
                let named = tls.hosts.iter().flatten().map(|host| host.to_lowercase());
                hosts.extend(named.map(|host| (host, key.clone())));
            }

            if let Some(key) = key_for_rules {
                let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
                let own = rules.filter_map(|rule| Some(rule.host.as_ref()?.to_lowercase()));
                unnamed.extend(own.map(|host| (host, key.clone())));
                hosts.insert(ANY.to_owned(), key);
            }
        }
        // One without hosts is first for those of its own Ingress that have no other.
        unnamed.retain(|host: &String, _| find(&hosts, host).is_none());
        hosts.extend(unnamed);
        self.0.store(Arc::new(hosts));
    }

    /// The certificate for a host, by its name or by a wildcard.
    pub(crate) fn find(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        find(&self.0.load(), &host.to_lowercase())
    }

    /// The TLS side of a server that shows them.
    pub(crate) fn config(&self) -> Arc<ServerConfig> {
        daemon::net::tls::install_provider();
        let builder = ServerConfig::builder().with_no_client_auth();
        let mut config = builder.with_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Arc::new(config)
    }
}

fn find(hosts: &HashMap<String, Arc<CertifiedKey>>, host: &str) -> Option<Arc<CertifiedKey>> {
    let wildcard = || Some(format!("*.{}", host.split_once('.')?.1));
    hosts.get(host).or_else(|| hosts.get(&wildcard()?)).cloned()
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = hello.server_name().and_then(|host| self.find(host));
        named.or_else(|| self.find(ANY)).or_else(|| MAKESHIFT.clone())
    }
}

/// Shown where there is no other, such as before one is issued: a client that does not check gets through, the others can say why not.
static MAKESHIFT: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let make = || {
        let made = rcgen::generate_simple_self_signed(["ingress.local".to_owned()])?;
        pair(made.cert.pem().as_bytes(), made.signing_key.serialize_pem().as_bytes())
    };
    make().inspect_err(|error| tracing::warn!(%error, "no makeshift certificate")).ok()
});

/// A Secret of any type may have a certificate. Nothing else of it is kept in memory.
pub(crate) fn trim(secret: &mut Secret) {
    (secret.metadata.annotations, secret.metadata.managed_fields) = (None, None);
    if let Some(data) = &mut secret.data {
        data.retain(|key, _| key == "tls.crt" || key == "tls.key");
    }
}

fn certified(secret: &Secret) -> anyhow::Result<Arc<CertifiedKey>> {
    let part = |key: &str| {
        let data = secret.data.as_ref().and_then(|data| data.get(key));
        data.map(|bytes| bytes.0.as_slice()).with_context(|| format!("no {key}"))
    };
    pair(part("tls.crt")?, part("tls.key")?)
}

fn pair(chain: &[u8], key: &[u8]) -> anyhow::Result<Arc<CertifiedKey>> {
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>();
    let key = PrivateKeyDer::from_pem_slice(key).context("tls.key")?;
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).context("tls.key")?;
    let certified = CertifiedKey::new(chain.context("tls.crt")?, key);
    match certified.keys_match() {
        // rustls reads none of version 1, which clients take.
        Ok(()) | Err(rustls::Error::InvalidCertificate(_)) => Ok(Arc::new(certified)),
        Err(error) => Err(error).context("tls.crt and tls.key"),
    }
}
