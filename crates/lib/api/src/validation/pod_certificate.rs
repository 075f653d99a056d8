//! Validation of PodCertificateRequest, and of the projection for which a node creates one (KEP-4317).
//!
//! Upstream: `pkg/apis/certificates/validation`.

use apimachinery::error::{FieldErrors, FieldPath, add_invalid};
use apimachinery::value::Value;
use apimachinery::{names, time};
use base64::Engine as _;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_SIG_ED25519;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509CertificationRequest, X509Error};
use x509_parser::public_key::PublicKey;

use super::certificates::validate_signer_name;
use super::meta::validate_conditions;
use super::{is_condition_true, validate_domain_prefixed_path, validate_enum, validate_immutable};
use crate::x509;

const KEY_TYPES: [&str; 6] =
    ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];
const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];

const MIN_LIFETIME_SECONDS: i64 = 3600;
const MAX_LIFETIME_SECONDS: i64 = 91 * 86_400;
const MAX_KUBERNETES_LIFETIME_SECONDS: i64 = 86_400;

/// The least time between the start of a refresh and either end of the lifetime.
const REFRESH_MARGIN_SECONDS: i64 = 600;

const MAX_UID_BYTES: usize = 128;
const MAX_REQUEST_BYTES: usize = 10 << 10;
const MAX_CHAIN_BYTES: usize = 100 << 10;
const MAX_ANNOTATIONS_BYTES: usize = 256 << 10;

const REQUEST_PATH: &str = "spec.stubPKCS10Request";
const CHAIN_PATH: &str = "status.certificateChain";

/// Returns the condition with which a signer has answered a request.
pub(crate) fn outcome(request: &Value) -> Option<&'static str> {
    OUTCOMES.into_iter().find(|kind| is_condition_true(request, kind))
}

fn max_lifetime_seconds(signer: &str) -> i64 {
    let domain = signer.split('/').next().unwrap_or_default();
    match domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") {
        true => MAX_KUBERNETES_LIFETIME_SECONDS,
        false => MAX_LIFETIME_SECONDS,
    }
}

/// Validates a `podCertificate` source of a projected volume, except for its paths.
pub(super) fn validate_projection(path: FieldPath<'_>, source: &Value, errs: &mut FieldErrors) {
    let signer = source["signerName"].text();
    validate_signer_name(format_args!("{path}.signerName"), signer, errs);
    validate_user_annotations(
        format_args!("{path}.userAnnotations"),
        &source["userAnnotations"],
        errs,
    );
    validate_enum(format_args!("{path}.keyType"), &source["keyType"], &KEY_TYPES, errs);

    let max = max_lifetime_seconds(signer);
    let (seconds, bound) = match source["maxExpirationSeconds"].as_int() {
        Some(seconds @ ..MIN_LIFETIME_SECONDS) => (seconds, format!(">= {MIN_LIFETIME_SECONDS}")),
        Some(seconds) if seconds > max => (seconds, format!("<= {max}")),
        _ => return,
    };
    let detail = format!("if provided, maxExpirationSeconds must be {bound}");
    errs.invalid(format_args!("{path}.maxExpirationSeconds"), seconds, detail);
}

fn validate_user_annotations(path: FieldPath<'_>, annotations: &Value, errs: &mut FieldErrors) {
    for (key, _) in annotations.members() {
        let key = key.to_lowercase();
        add_invalid(path, &key, names::validate_qualified_name(&key), errs);
        validate_domain_prefixed_path(path, &key, errs);
    }

    let bytes: usize =
        annotations.members().map(|(key, value)| key.len() + value.text().len()).sum();
    if bytes > MAX_ANNOTATIONS_BYTES {
        errs.too_long(path, MAX_ANNOTATIONS_BYTES);
    }
}

/// Validates a PodCertificateRequest, whose spec is immutable.
pub fn validate_request(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    if old.is_some() {
        return validate_immutable(new, old, &["spec"], errs);
    }

    let spec = &new["spec"];
    let signer = spec["signerName"].text();
    validate_signer_name(format_args!("spec.signerName"), signer, errs);
    validate_user_annotations(
        format_args!("spec.unverifiedUserAnnotations"),
        &spec["unverifiedUserAnnotations"],
        errs,
    );

    for subject in ["pod", "serviceAccount", "node"] {
        let name = spec[&*format!("{subject}Name")].text();
        add_invalid(
            format_args!("spec.{subject}Name"),
            name,
            names::validate_dns_subdomain(name),
            errs,
        );
        match spec[&*format!("{subject}UID")].text() {
            "" => errs.invalid(format_args!("spec.{subject}UID"), "", "must not be empty"),
            uid if uid.len() > MAX_UID_BYTES => {
                errs.too_long(format_args!("spec.{subject}UID"), MAX_UID_BYTES)
            }
            _ => {}
        }
    }

    let seconds = spec["maxExpirationSeconds"].as_int().unwrap_or_default();
    let max = max_lifetime_seconds(signer);
    if !(MIN_LIFETIME_SECONDS..=max).contains(&seconds) {
        let detail = format!("must be in the range [{MIN_LIFETIME_SECONDS}, {max}]");
        errs.invalid("spec.maxExpirationSeconds", seconds, detail);
    }

    let der = request_der(new);
    if der.len() > MAX_REQUEST_BYTES {
        errs.too_long(REQUEST_PATH, MAX_REQUEST_BYTES);
    } else if let Err(detail) = check_stub_request(&der) {
        errs.invalid(REQUEST_PATH, "<value omitted>", detail);
    }
}

fn request_der(request: &Value) -> Vec<u8> {
    let encoded = request["spec"]["stubPKCS10Request"].text();
    base64::engine::general_purpose::STANDARD.decode(encoded).unwrap_or_default()
}

/// Checks that a PKCS#10 request proves the possession of a key of one of `KEY_TYPES`.
fn check_stub_request(der: &[u8]) -> Result<(), &'static str> {
    let Ok(([], request)) = X509CertificationRequest::from_der(der) else {
        return Err("must be a valid PKCS#10 CSR");
    };

    let key = &request.certification_request_info.subject_pki;
    let is_p521 = match key.parsed() {
        Ok(PublicKey::RSA(key)) if [3072, 4096].contains(&key.key_size()) => false,
        Ok(PublicKey::RSA(_)) => return Err("RSA keys must have modulus size 3072 or 4096"),
        Ok(PublicKey::EC(point)) => match point.key_size() {
            256 | 384 => false,
            528 => true,
            _ => return Err("elliptic public keys must use curve P256, P384, or P521"),
        },
        _ if key.algorithm.algorithm == OID_SIG_ED25519 => false,
        _ => return Err("unknown public key type; supported types are Ed25519, ECDSA, and RSA"),
    };

    match request.verify_signature() {
        Ok(()) => Ok(()),
        Err(X509Error::SignatureUnsupportedAlgorithm)
            if is_p521 && x509::has_valid_p521_signature(&request) =>
        {
            Ok(())
        }
        Err(_) => Err("invalid signature"),
    }
}

/// Validates a signer's answer. It is given once, and a certificate must fit the request.
pub fn validate_request_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let Some(old) = old else { return };
    let status = &new["status"];

    for (index, condition) in status["conditions"].items().iter().enumerate() {
        let path = format_args!("status.conditions[{index}]");
        validate_enum(format_args!("{path}.type"), &condition["type"], &OUTCOMES, errs);
        validate_enum(format_args!("{path}.status"), &condition["status"], &["True"], errs);
        if index > 0 {
            let detail =
                r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#;
            errs.invalid(format_args!("{path}.type"), condition["type"].clone(), detail);
        }
    }
    validate_conditions(format_args!("status.conditions"), &status["conditions"], errs);
    if !errs.is_empty() || *status == old["status"] {
        return;
    }

    let detail = match (outcome(old), outcome(new)) {
        (Some(_), _) => "immutable after PodCertificateRequest is issued, denied, or failed",
        (None, None) => {
            r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#
        }
        (None, Some("Issued")) => return validate_issued(new, errs),
        (None, Some(_)) if status.members().all(|(name, _)| name == "conditions") => return,
        (None, Some(_)) => {
            "non-condition status fields must be empty when denying or failing the PodCertificateRequest"
        }
    };
    errs.invalid("status", "<value omitted>", detail);
}

fn validate_issued(request: &Value, errs: &mut FieldErrors) {
    let chain = request["status"]["certificateChain"].text();
    if chain.len() > MAX_CHAIN_BYTES {
        return errs.too_long(CHAIN_PATH, MAX_CHAIN_BYTES);
    }

    let blocks = pem::parse_many(chain).unwrap_or_default();
    let certificates: Result<Vec<_>, _> = blocks.iter().map(x509::parse_certificate).collect();
    let detail = match certificates.as_deref() {
        _ if blocks.iter().any(|block| block.tag() != "CERTIFICATE") => {
            "issued certificate chain must consist entirely of CERTIFICATE PEM blocks"
        }
        Err(_) => "a certificate does not parse as valid X.509",
        Ok([]) => "issued certificate chain must contain at least one certificate",
        Ok([leaf, ..]) if has_invalid_dns_name(leaf) => {
            "leaf certificate should not contain a DNSName with an empty label"
        }
        Ok([leaf, ..]) if !is_for_key_of(leaf, &request_der(request)) => {
            "leaf certificate was not issued to the requested public key"
        }
        Ok([leaf, ..]) => return validate_times(request, leaf, errs),
    };
    errs.invalid(CHAIN_PATH, chain, detail);
}

fn has_invalid_dns_name(leaf: &X509Certificate<'_>) -> bool {
    let extension = leaf.subject_alternative_name().ok().flatten();
    let mut names = extension.iter().flat_map(|extension| &extension.value.general_names);
    names.any(
        |name| matches!(name, GeneralName::DNSName(name) if name.split('.').any(str::is_empty)),
    )
}

fn is_for_key_of(leaf: &X509Certificate<'_>, request_der: &[u8]) -> bool {
    X509CertificationRequest::from_der(request_der).is_ok_and(|(_, request)| {
        let requested = &request.certification_request_info.subject_pki;
        requested.subject_public_key == leaf.public_key().subject_public_key
    })
}

fn validate_times(request: &Value, leaf: &X509Certificate<'_>, errs: &mut FieldErrors) {
    let not_before = leaf.validity().not_before.timestamp();
    let not_after = leaf.validity().not_after.timestamp();
    let refresh_period = not_before + REFRESH_MARGIN_SECONDS..=not_after - REFRESH_MARGIN_SECONDS;

    for (field, allowed, detail) in [
        (
            "notBefore",
            not_before..=not_before,
            "must be set to the NotBefore time encoded in the leaf certificate",
        ),
        (
            "notAfter",
            not_after..=not_after,
            "must be set to the NotAfter time encoded in the leaf certificate",
        ),
        (
            "beginRefreshAt",
            refresh_period,
            "must be in the range [notbefore+10min, notafter-10min]",
        ),
    ] {
        let text = request["status"][field].text();
        match time::parse(text) {
            None => errs.required(format_args!("status.{field}"), detail),
            Some(time) if allowed.contains(&time.as_second()) => {}
            Some(_) => errs.invalid(format_args!("status.{field}"), text, detail),
        }
    }

    let lifetime = not_after - not_before;
    let max = request["spec"]["maxExpirationSeconds"].as_int().unwrap_or_default();
    if lifetime < MIN_LIFETIME_SECONDS {
        errs.invalid(CHAIN_PATH, lifetime, "leaf certificate lifetime must be >= 1 hour");
    } else if lifetime > max {
        let detail =
            format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max})");
        errs.invalid(CHAIN_PATH, lifetime, detail);
    }
}

#[cfg(test)]
mod tests {
    use apimachinery::json;
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn request_for(key: &KeyPair) -> Value {
        let stub = CertificateParams::default().serialize_request(key).unwrap();
        let stub = base64::engine::general_purpose::STANDARD.encode(stub.der());
        json!({"spec": {
            "signerName": "example.com/mesh", "maxExpirationSeconds": 86_400, "stubPKCS10Request": stub,
            "podName": "p", "podUID": "1", "nodeName": "n", "nodeUID": "2",
            "serviceAccountName": "s", "serviceAccountUID": "3",
        }})
    }

    #[test]
    fn request_proves_possession_of_a_supported_key() {
        for algorithm in
            [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P521_SHA512, &rcgen::PKCS_ED25519]
        {
            let request = request_for(&KeyPair::generate_for(algorithm).unwrap());
            let mut errs = FieldErrors::new();
            validate_request(&request, None, &mut errs);
            assert!(errs.is_empty(), "{algorithm:?}: {errs:?}");

            let mut forged = request_der(&request);
            *forged.last_mut().unwrap() ^= 1;
            assert_eq!(check_stub_request(&forged), Err("invalid signature"));
        }
    }

    #[test]
    fn certificate_is_issued_once_and_for_the_requested_key() {
        let [key, other_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
        let pending = request_for(&key);
        let issued_to = |key: &KeyPair| {
            let mut params = CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(2030, 1, 1);
            params.not_after = rcgen::date_time_ymd(2030, 1, 2);

            let mut request = pending.clone();
            request.set("status", json!({
                "conditions": [{"type": "Issued", "status": "True", "reason": "Signed", "lastTransitionTime": "2030-01-01T00:00:00Z"}],
                "certificateChain": params.self_signed(key).unwrap().pem(),
                "notBefore": "2030-01-01T00:00:00Z", "notAfter": "2030-01-02T00:00:00Z",
                "beginRefreshAt": "2030-01-01T12:00:00Z",
            }));
            request
        };
        let faults = |new: &Value, old: &Value| {
            let mut errs = FieldErrors::new();
            validate_request_status(new, Some(old), &mut errs);
            Vec::from_iter(errs.iter().map(|error| error.field.clone()))
        };

        assert_eq!(faults(&issued_to(&key), &pending), [""; 0]);
        assert_eq!(faults(&issued_to(&other_key), &pending), [CHAIN_PATH]);
        assert_eq!(faults(&issued_to(&key), &issued_to(&key)), ["status"]);
    }
}
