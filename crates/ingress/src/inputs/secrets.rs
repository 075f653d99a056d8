//! The parts of Secrets and ConfigMaps that routes can use, and the names of their copies for
//! workers.

use anyhow::Context as _;
use client::Key;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use sha2::{Digest as _, Sha256};
use well_known::annotations::{ACME_DIRECTORY, COPY_OF};
use well_known::ingress_nodes;

use crate::routing::tls::Certificate;

pub(crate) const CERTIFICATE_KEY: &str = "tls.crt";
pub(crate) const PRIVATE_KEY_KEY: &str = "tls.key";
pub(crate) const CA_KEY: &str = "ca.crt";
pub(crate) const CRL_KEY: &str = "ca.crl";
pub(crate) const HTPASSWD_KEY: &str = "auth";

/// Marks a Secret that cert-manager has written.
pub(crate) const CERT_MANAGER_ANNOTATION: &str = "cert-manager.io/certificate-name";

/// Names a Secret or a ConfigMap.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DataRef {
    pub(crate) kind: &'static str,
    pub(crate) key: Key,
}

impl DataRef {
    pub(crate) fn secret(key: Key) -> Self {
        Self { kind: "Secret", key }
    }

    pub(crate) fn config_map(key: Key) -> Self {
        Self { kind: "ConfigMap", key }
    }

    /// Returns the name of the Secret from which workers read it.
    pub(crate) fn copy_name(&self) -> String {
        format!(
            "ironclad-ingress-{:.32}",
            hex::encode(Sha256::digest(format!("{}/{}", self.kind, self.key)))
        )
    }
}

/// Returns whether workers can read a Secret.
pub(crate) fn is_for_workers(secret: &Secret) -> bool {
    secret.metadata.namespace.as_deref() == Some(ingress_nodes::NAMESPACE)
        && secret.type_.as_deref() == Some(ingress_nodes::SECRET_COPY_TYPE)
}

/// Strips a cached Secret down to what routes can use. Secrets of any type may have that.
pub(crate) fn trim_secret(secret: &mut Secret) {
    secret.metadata.managed_fields = None;
    if let Some(annotations) = &mut secret.metadata.annotations {
        annotations
            .retain(|key, _| [ACME_DIRECTORY, CERT_MANAGER_ANNOTATION, COPY_OF].contains(&&**key));
    }

    let keeps_all = is_for_workers(secret);
    if let Some(data) = secret.data.as_mut().filter(|_| !keeps_all) {
        data.retain(|key, _| {
            [CERTIFICATE_KEY, PRIVATE_KEY_KEY, CA_KEY, CRL_KEY, HTPASSWD_KEY].contains(&&**key)
        });
    }
}

/// Strips a cached ConfigMap down to its CA bundle and revocation lists.
pub(crate) fn trim_config_map(config_map: &mut ConfigMap) {
    config_map.metadata.annotations = None;
    if let Some(data) = &mut config_map.binary_data {
        data.retain(|key, _| key == CRL_KEY);
    }
    if let Some(data) = &mut config_map.data {
        data.retain(|key, _| key == CA_KEY || key == CRL_KEY);
    }
}

pub(crate) fn value<'a>(secret: &'a Secret, key: &str) -> anyhow::Result<&'a [u8]> {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.map(|bytes| bytes.0.as_slice()).with_context(|| format!("no {key}"))
}

pub(crate) fn certificate(secret: &Secret) -> anyhow::Result<Certificate> {
    Certificate::parse(value(secret, CERTIFICATE_KEY)?, value(secret, PRIVATE_KEY_KEY)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_account_token_never_enters_the_cache() {
        let secret = serde_json::json!({
            "type": "kubernetes.io/service-account-token",
            "data": {"token": "c2VjcmV0", "ca.crt": "Y2E="},
        });
        let mut secret: Secret = serde_json::from_value(secret).unwrap();

        trim_secret(&mut secret);
        assert_eq!(Vec::from_iter(secret.data.unwrap().into_keys()), [CA_KEY]);
    }
}
