//! The TLS versions and cipher suites that all listeners of a process accept.
//!
//! Upstream: the `--tls-min-version` and `--tls-cipher-suites` flags, in
//! `k8s.io/component-base/cli/flag`.

use std::sync::{Arc, LazyLock, OnceLock};

use anyhow::bail;
use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, ConfigBuilder, ServerConfig, SupportedCipherSuite, WantsVerifier};
use serde::{Deserialize, Serialize};

/// The TLS 1.2 cipher suites that rustls implements, by their names in Go's `crypto/tls`.
const TLS12_SUITES: &[(&str, CipherSuite)] = {
    use CipherSuite as C;
    &[
        ("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", C::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
        ("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", C::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
        (
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
            C::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
        (
            "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
            C::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
        ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", C::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
        ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", C::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
        ("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", C::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
        (
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
            C::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        ),
    ]
};

/// The other names that Kubernetes accepts. They have no effect: as in Go, the TLS 1.3 suites are
/// always enabled, and rustls does not implement suites without forward secrecy or AEAD.
const IGNORED_SUITES: &[&str] = &[
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

static INSTALLED: OnceLock<TlsPolicy> = OnceLock::new();

/// The TLS versions and cipher suites that all listeners of a process accept.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsPolicy {
    /// The oldest TLS version that listeners accept: `VersionTLS12` or `VersionTLS13`.
    /// kube-apiserver: `--tls-min-version`.
    pub min_version: TlsVersion,
    /// The TLS 1.2 cipher suites that listeners accept, by their Go names. Empty accepts ECDHE with
    /// AES-GCM or ChaCha20-Poly1305. kube-apiserver: `--tls-cipher-suites`.
    pub cipher_suites: Vec<String>,
}

/// A version of the TLS protocol, by its name in Go.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[default]
    #[serde(rename = "VersionTLS12")]
    Tls12,
    /// TLS 1.3.
    #[serde(rename = "VersionTLS13")]
    Tls13,
}

impl TlsPolicy {
    /// Checks the names of the cipher suites.
    ///
    /// # Errors
    /// If a name is unknown, or the list leaves TLS 1.2 without a cipher suite.
    pub fn validate(&self) -> anyhow::Result<()> {
        let supported =
            || TLS12_SUITES.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");

        for name in &self.cipher_suites {
            if tls12_suite(name).is_none() && !IGNORED_SUITES.contains(&name.as_str()) {
                bail!("cipher_suites: unknown cipher suite {name:?}. Choose from {}", supported());
            }
        }

        let has_tls12_suite = self.cipher_suites.is_empty()
            || self.cipher_suites.iter().any(|name| tls12_suite(name).is_some());
        if self.min_version == TlsVersion::Tls12 && !has_tls12_suite {
            bail!(
                "cipher_suites: none is a supported TLS 1.2 cipher suite. Set min_version to \
                 VersionTLS13, or add one of {}",
                supported()
            );
        }

        Ok(())
    }

    /// Applies the policy to the listeners that this process starts from now on. Only the first
    /// call has an effect.
    pub fn install(&self) {
        INSTALLED.get_or_init(|| self.clone());
    }

    fn allows(&self, suite: SupportedCipherSuite) -> bool {
        match suite {
            SupportedCipherSuite::Tls13(_) => true,
            SupportedCipherSuite::Tls12(_) if self.min_version == TlsVersion::Tls13 => false,
            SupportedCipherSuite::Tls12(_) => {
                self.cipher_suites.is_empty()
                    || self
                        .cipher_suites
                        .iter()
                        .any(|name| tls12_suite(name) == Some(suite.suite()))
            }
        }
    }
}

fn tls12_suite(name: &str) -> Option<CipherSuite> {
    TLS12_SUITES.iter().find(|(known, _)| *known == name).map(|(_, suite)| *suite)
}

/// Returns the crypto provider of all TLS connections, which is aws-lc.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();

        // Go's TLS also prefers AES-128, which costs about a sixth less than AES-256.
        let preferred = rustls::CipherSuite::TLS13_AES_128_GCM_SHA256;
        provider.cipher_suites.sort_by_key(|suite| suite.suite() != preferred);
        Arc::new(provider)
    });
    PROVIDER.clone()
}

/// Starts the configuration of a listener that follows the installed [`TlsPolicy`].
///
/// # Errors
/// If the crypto provider supports none of the allowed cipher suites.
pub fn server_builder() -> anyhow::Result<ConfigBuilder<ServerConfig, WantsVerifier>> {
    let policy = INSTALLED.get().cloned().unwrap_or_default();

    let mut provider = CryptoProvider::clone(&provider());
    provider.cipher_suites.retain(|suite| policy.allows(*suite));

    let versions: &[_] = match policy.min_version {
        TlsVersion::Tls12 => &[&rustls::version::TLS13, &rustls::version::TLS12],
        TlsVersion::Tls13 => &[&rustls::version::TLS13],
    };
    Ok(ServerConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(versions)?)
}
