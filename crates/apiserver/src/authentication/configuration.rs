//! The AuthenticationConfiguration file: JWT issuers and anonymous access.
//!
//! Upstream: `k8s.io/apiserver/pkg/apis/apiserver`. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#using-authentication-configuration>.

use config_file::{ConfigFile, ConfigFileError, null_as_default};
use rustls::RootCertStore;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;

use super::jwt::JwtIssuer;
use super::jwt::claims::{ClaimMapper, ClaimMappings, ClaimValidationRule, UserValidationRule};
use super::jwt::key_set::KeySource;
use crate::config_validation::{InvalidField, check_type, check_unique};

/// Maximum number of issuers, as upstream.
const MAX_ISSUERS: usize = 64;

const API_VERSIONS: &[&str] = &[
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct AuthenticationConfiguration {
    api_version: String,
    kind: String,
    #[serde(deserialize_with = "null_as_default")]
    jwt: Vec<JwtEntry>,
    anonymous: Option<AnonymousAccess>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct JwtEntry {
    issuer: Issuer,
    #[serde(deserialize_with = "null_as_default")]
    claim_validation_rules: Vec<ClaimValidationRule>,
    claim_mappings: ClaimMappings,
    #[serde(deserialize_with = "null_as_default")]
    user_validation_rules: Vec<UserValidationRule>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Issuer {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: String,
    certificate_authority: String,
    #[serde(deserialize_with = "null_as_default")]
    audiences: Vec<String>,
    audience_match_policy: String,
    egress_selector_type: String,
}

/// Which requests without credentials run as `system:anonymous`. The others get 401.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct AnonymousAccess {
    enabled: bool,
    /// Empty means all paths.
    #[serde(deserialize_with = "null_as_default")]
    conditions: Vec<AnonymousCondition>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct AnonymousCondition {
    path: String,
}

impl AnonymousAccess {
    /// Returns whether a request for exactly this URL path may be anonymous.
    pub(crate) fn allows(&self, path: &str) -> bool {
        self.enabled
            && (self.conditions.is_empty() || self.conditions.iter().any(|c| c.path == path))
    }
}

/// The settings outside the file that it must agree with.
#[derive(Debug, Clone)]
pub(crate) struct ServerSettings {
    /// The issuer of service account tokens.
    pub(crate) own_issuer: String,
    /// The `authentication.anonymous` setting.
    pub(crate) anonymous: bool,
}

/// A validated AuthenticationConfiguration, with its expressions compiled.
#[derive(Debug)]
pub(crate) struct CompiledConfiguration {
    pub(crate) issuers: Vec<JwtIssuer>,
    pub(crate) anonymous: AnonymousAccess,
}

impl CompiledConfiguration {
    /// Returns the configuration of a server that has no file.
    pub(crate) fn without_file(settings: &ServerSettings) -> Self {
        let anonymous = AnonymousAccess { enabled: settings.anonymous, conditions: Vec::new() };
        Self { issuers: Vec::new(), anonymous }
    }

    /// Parses and validates a file.
    ///
    /// # Errors
    ///
    /// Returns the line and reason of the first mistake.
    pub(crate) fn parse(
        file: &ConfigFile,
        settings: &ServerSettings,
    ) -> Result<Self, ConfigFileError> {
        Self::compile(file.parse()?, settings).map_err(|invalid| invalid.locate(file))
    }

    fn compile(
        config: AuthenticationConfiguration,
        settings: &ServerSettings,
    ) -> Result<Self, InvalidField> {
        check_type(&config.api_version, &config.kind, API_VERSIONS, "AuthenticationConfiguration")?;

        if config.jwt.len() > MAX_ISSUERS {
            return Err(InvalidField::new("jwt", format!("must have at most {MAX_ISSUERS} items")));
        }
        check_unique("jwt", ".issuer.url", config.jwt.iter().map(|jwt| &jwt.issuer.url))?;
        let discovery_urls = config.jwt.iter().map(|jwt| &jwt.issuer.discovery_url);
        check_unique("jwt", ".issuer.discoveryURL", discovery_urls)?;

        let mut compiled = Self::without_file(settings);
        for (i, entry) in config.jwt.into_iter().enumerate() {
            let issuer = compile_issuer(entry, settings);
            compiled.issuers.push(issuer.map_err(|error| error.within(&format!("jwt[{i}]")))?);
        }

        if let Some(anonymous) = config.anonymous {
            if !anonymous.enabled && !anonymous.conditions.is_empty() {
                let reason = "enabled should be set to true when conditions are defined";
                return Err(InvalidField::new("anonymous.conditions", reason));
            }
            if anonymous.enabled && !settings.anonymous {
                let reason = "contradicts the setting authentication.anonymous = false. Remove one";
                return Err(InvalidField::new("anonymous.enabled", reason));
            }
            compiled.anonymous = anonymous;
        }

        Ok(compiled)
    }
}

fn compile_issuer(entry: JwtEntry, settings: &ServerSettings) -> Result<JwtIssuer, InvalidField> {
    validate_issuer(&entry.issuer, settings).map_err(|error| error.within("issuer"))?;
    let mapper = ClaimMapper::compile(
        entry.claim_validation_rules,
        entry.claim_mappings,
        entry.user_validation_rules,
    )?;

    let Issuer { url, discovery_url, certificate_authority, audiences, .. } = entry.issuer;
    let discovery_url = match discovery_url.as_str() {
        "" => format!("{}/.well-known/openid-configuration", url.trim_end_matches('/')),
        _ => discovery_url,
    };

    let source = KeySource { issuer: url, discovery_url, ca: certificate_authority };
    Ok(JwtIssuer { source, audiences, mapper })
}

fn validate_issuer(issuer: &Issuer, settings: &ServerSettings) -> Result<(), InvalidField> {
    validate_url("url", &issuer.url)?;
    if issuer.url == settings.own_issuer {
        return Err(InvalidField::new("url", "must not be the issuer of service account tokens"));
    }

    if !issuer.discovery_url.is_empty() {
        validate_url("discoveryURL", &issuer.discovery_url)?;
        if issuer.discovery_url.trim_end_matches('/') == issuer.url.trim_end_matches('/') {
            return Err(InvalidField::new("discoveryURL", "must be different from url"));
        }
    }

    if issuer.audiences.is_empty() || issuer.audiences.iter().any(String::is_empty) {
        let reason = "must list at least one audience, such as the client ID, and no empty one";
        return Err(InvalidField::new("audiences", reason));
    }
    check_unique("audiences", "", &issuer.audiences)?;

    match (issuer.audience_match_policy.as_str(), issuer.audiences.len()) {
        ("MatchAny", _) | ("", 1) => {}
        _ => {
            let reason = "must be MatchAny. Only a single audience may leave it empty";
            return Err(InvalidField::new("audienceMatchPolicy", reason));
        }
    }

    // Ironclad has no egress selector. The API server reaches both networks directly.
    if !["", "controlplane", "cluster"].contains(&issuer.egress_selector_type.as_str()) {
        return Err(InvalidField::new("egressSelectorType", "must be controlplane or cluster"));
    }

    if !issuer.certificate_authority.is_empty() {
        parse_ca_bundle(&issuer.certificate_authority)
            .map_err(|error| InvalidField::new("certificateAuthority", error))?;
    }
    Ok(())
}

fn validate_url(field: &str, url: &str) -> Result<(), InvalidField> {
    let uri = url.parse::<http::Uri>().ok().filter(|uri| uri.scheme_str() == Some("https"));
    let Some(authority) = uri.as_ref().and_then(http::Uri::authority) else {
        return Err(InvalidField::new(field, format!("{url:?} is not an https URL")));
    };

    if authority.as_str().contains('@') || url.contains(['?', '#']) {
        let reason = "must not contain a username, password, query or fragment";
        return Err(InvalidField::new(field, reason));
    }
    Ok(())
}

/// Why a CA bundle is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum CaBundleError {
    #[error("contains no PEM-encoded certificate")]
    Empty,
    #[error("is not valid PEM: {0}")]
    Pem(#[from] rustls_pki_types::pem::Error),
    #[error("contains an invalid certificate: {0}")]
    Certificate(#[from] rustls::Error),
}

/// Parses one or more PEM-encoded CA certificates.
pub(super) fn parse_ca_bundle(pem: &str) -> Result<RootCertStore, CaBundleError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(certificate?)?;
    }

    if roots.is_empty() { Err(CaBundleError::Empty) } else { Ok(roots) }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn compile(config: Value) -> Result<CompiledConfiguration, InvalidField> {
        let settings = ServerSettings { own_issuer: "https://own".into(), anonymous: true };
        CompiledConfiguration::compile(serde_json::from_value(config).unwrap(), &settings)
    }

    fn valid() -> Value {
        let jwt = |url: &str| {
            json!({
                "issuer": {"url": url, "audiences": ["a"]},
                "claimMappings": {"username": {"claim": "sub", "prefix": ""}},
            })
        };
        json!({
            "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
            "jwt": [jwt("https://one/"), jwt("https://two")],
        })
    }

    #[test]
    fn discovery_url_defaults_to_the_well_known_path() {
        let compiled = compile(valid()).unwrap();
        let url = &compiled.issuers[0].source.discovery_url;
        assert_eq!(url, "https://one/.well-known/openid-configuration");
    }

    #[test]
    fn invalid_issuer_is_reported_with_its_field() {
        for (key, value, field) in [
            ("url", json!("http://two"), "url"),
            ("url", json!("https://user@two"), "url"),
            ("url", json!("https://two?a"), "url"),
            ("url", json!("https://one/"), "url"),
            ("url", json!("https://own"), "url"),
            ("discoveryURL", json!("https://two/"), "discoveryURL"),
            ("audiences", json!([]), "audiences"),
            ("audiences", json!(["a", "a"]), "audiences[1]"),
            ("audiences", json!(["a", "b"]), "audienceMatchPolicy"),
            ("certificateAuthority", json!("/etc/ca.crt"), "certificateAuthority"),
        ] {
            let mut config = valid();
            config["jwt"][1]["issuer"][key] = value;
            assert_eq!(compile(config).unwrap_err().field, format!("jwt[1].issuer.{field}"));
        }
    }

    #[test]
    fn anonymous_conditions_match_whole_paths() {
        let mut config = valid();
        config["anonymous"] = json!({"enabled": true, "conditions": [{"path": "/livez"}]});
        let anonymous = compile(config.clone()).unwrap().anonymous;
        assert_eq!(
            ["/livez", "/livez/etcd", "/"].map(|p| anonymous.allows(p)),
            [true, false, false]
        );

        config["anonymous"]["enabled"] = json!(false);
        assert_eq!(compile(config).unwrap_err().field, "anonymous.conditions");
    }
}
