//! Validation of ClusterTrustBundle (KEP-3257).
//!
//! Upstream: `pkg/apis/certificates/validation`.

use std::collections::BTreeMap;

use apimachinery::error::{FieldErrors, add_invalid};
use apimachinery::value::Value;
use apimachinery::{meta, names};
use pem::Pem;

use super::FIELD_IMMUTABLE;
use super::certificates::validate_signer_name;
use crate::x509;

const MAX_BUNDLE_BYTES: usize = 1 << 20;

/// Validates a ClusterTrustBundle. Certificates that an update keeps are not parsed again.
pub fn validate_trust_bundle(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let signer = new["spec"]["signerName"].text();
    let name = meta::name(new);
    add_invalid(format_args!("metadata.name"), name, name_errors(name, signer), errs);

    if !signer.is_empty() {
        validate_signer_name(format_args!("spec.signerName"), signer, errs);
    }
    if old.is_some_and(|old| old["spec"]["signerName"].text() != signer) {
        errs.invalid("spec.signerName", signer, FIELD_IMMUTABLE);
    }

    let bundle = new["spec"]["trustBundle"].text();
    if bundle.len() > MAX_BUNDLE_BYTES {
        errs.too_long("spec.trustBundle", MAX_BUNDLE_BYTES);
    } else if old.is_none_or(|old| old["spec"]["trustBundle"].text() != bundle) {
        for detail in bundle_errors(&pem::parse_many(bundle).unwrap_or_default()) {
            errs.invalid("spec.trustBundle", "<value omitted>", detail);
        }
    }
}

/// The name of a signer's bundle starts with the signer's, so that its permissions cover no other.
fn name_errors(name: &str, signer: &str) -> Vec<String> {
    let prefix = format!("{}:", signer.replace('/', ":"));
    match name.strip_prefix(&prefix) {
        _ if signer.is_empty() && name.contains(':') => {
            vec![
                r#"ClusterTrustBundle without signer name must not have ":" in its name"#
                    .to_owned(),
            ]
        }
        _ if signer.is_empty() => names::validate_dns_subdomain(name),
        Some(rest) => names::validate_dns_subdomain(rest),
        None => vec![format!(
            "ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"
        )],
    }
}

fn bundle_errors(blocks: &[Pem]) -> Vec<String> {
    if blocks.is_empty() {
        return vec!["at least one trust anchor must be provided".to_owned()];
    }

    let faults = blocks
        .iter()
        .enumerate()
        .filter_map(|(index, block)| Some(format!("entry {index} {}", anchor_fault(block)?)));
    let faults = Vec::from_iter(faults);
    if !faults.is_empty() {
        return faults;
    }

    let mut indices = BTreeMap::<&[u8], Vec<String>>::new();
    for (index, block) in blocks.iter().enumerate() {
        indices.entry(block.contents()).or_default().push(index.to_string());
    }
    let repeated = indices.into_values().filter(|indices| indices.len() > 1);
    repeated
        .map(|indices| format!("duplicate trust anchor (indices [{}])", indices.join(" ")))
        .collect()
}

fn anchor_fault(block: &Pem) -> Option<String> {
    if block.tag() != "CERTIFICATE" {
        return Some(format!("has bad block type: {}", block.tag()));
    }

    let fault = match x509::parse_certificate(block) {
        _ if block.headers().iter().next().is_some() => "has PEM block headers",
        Err(_) => "does not parse as X.509",
        Ok(certificate) if !certificate.is_ca() => "does not have the CA bit set",
        Ok(_) => return None,
    };
    Some(fault.to_owned())
}
