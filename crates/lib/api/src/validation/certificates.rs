//! Validation of CertificateSigningRequest.
//!
//! Upstream: `pkg/apis/certificates/validation`.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::{FieldPath, validate_enum};
use crate::x509;
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
const MIN_EXPIRATION_SECONDS: i64 = 600;

/// Validates a CertificateSigningRequest. The spec is checked only on create, because it is
/// immutable.
pub fn validate_csr(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_csr_conditions(new, errs);
    if old.is_some() {
        return;
    }

    let spec = &new["spec"];
    if let Err(error) = x509::check_certificate_request(spec["request"].text()) {
        errs.invalid("spec.request", spec["request"].clone(), error.to_string());
    }

    let usages = spec["usages"].items();
    if usages.is_empty() {
        errs.required("spec.usages", "");
    }

    for (i, usage) in usages.iter().enumerate() {
        validate_enum(format_args!("spec.usages[{i}]"), usage, &USAGES, errs);
    }

    let mut seen = BTreeSet::new();
    for (i, usage) in usages.iter().enumerate() {
        let field_path = format_args!("spec.usages[{i}]");
        if !seen.insert(usage.text()) {
            errs.duplicate(field_path, usage.clone());
        }
    }

    match spec["signerName"].text() {
        "kubernetes.io/legacy-unknown" => errs.invalid(
            "spec.signerName",
            "kubernetes.io/legacy-unknown",
            "the legacy signerName is not allowed via this API version",
        ),
        signer => validate_signer_name(format_args!("spec.signerName"), signer, errs),
    }

    if spec["expirationSeconds"].as_int().is_some_and(|seconds| seconds < MIN_EXPIRATION_SECONDS) {
        let detail = "may not specify a duration less than 600 seconds (10 minutes)";
        errs.invalid("spec.expirationSeconds", spec["expirationSeconds"].clone(), detail);
    }
}

/// Validates a status or approval update of a CertificateSigningRequest.
pub fn validate_csr_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    validate_csr_conditions(new, errs);

    let certificate = &new["status"]["certificate"];
    let is_changed = old.is_none_or(|old| old["status"]["certificate"] != *certificate);
    if is_changed
        && !certificate.is_empty()
        && let Err(error) = x509::check_certificate_chain(certificate.text())
    {
        errs.invalid("status.certificate", "<certificate data>", error.to_string());
    }
}

/// Validates changes to a CSR's conditions and certificate.
///
/// Terminal conditions cannot be removed, only the `approval` subresource may approve or deny, and
/// an issued certificate is immutable.
pub fn validate_csr_status_transition(
    new: &Value,
    old: &Value,
    is_approval: bool,
    errs: &mut FieldErrors,
) {
    for kind in ["Approved", "Denied", "Failed"] {
        let conditions_of = |v: &Value| -> Vec<Value> {
            let conditions = v["status"]["conditions"].items().iter();
            conditions.filter(|c| c["type"].text() == kind).cloned().collect()
        };

        let new_conditions = conditions_of(new);
        let previous = conditions_of(old);
        let verb = match new_conditions.len().cmp(&previous.len()) {
            Ordering::Less => "remove",
            _ if is_approval || kind == "Failed" || new_conditions == previous => continue,
            Ordering::Greater => "add",
            Ordering::Equal => "modify",
        };

        let detail = format!("updates may not {verb} a condition of type {kind:?}");
        errs.forbidden("status.conditions", detail);
    }

    let previous = &old["status"]["certificate"];
    if !previous.is_empty() && new["status"]["certificate"] != *previous {
        let detail = "updates may not modify existing certificate content";
        errs.forbidden("status.certificate", detail);
    }
}

/// Validates a signer name of the form `example.com/signer-name`.
pub(super) fn validate_signer_name(
    field_path: FieldPath<'_>,
    signer: &str,
    errs: &mut FieldErrors,
) {
    if signer.is_empty() {
        return errs.required(field_path, "");
    }

    let parts: Vec<&str> = signer.split('/').collect();
    let [domain, path] = parts.as_slice() else {
        let detail =
            "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        errs.invalid(field_path, signer, detail);
        return;
    };

    if domain.len() > 253 {
        errs.too_long(field_path, 253);
    }

    for label in domain.split('.') {
        let messages = names::validate_dns_label(label);
        for message in &messages {
            errs.invalid(field_path, *domain, format!("validating label {label:?}: {message}"));
        }
        if !messages.is_empty() {
            break;
        }
    }

    if !domain.contains('.') {
        let detail = "should be a domain with at least two segments separated by dots";
        errs.invalid(field_path, *domain, detail);
    }

    for label in path.split('.') {
        let messages = names::validate_dns_subdomain(label);
        for message in &messages {
            errs.invalid(field_path, *path, format!("validating label {label:?}: {message}"));
        }
        if !messages.is_empty() {
            break;
        }
    }
}

fn validate_csr_conditions(new: &Value, errs: &mut FieldErrors) {
    let path = "status.conditions";
    let mut kinds = BTreeSet::new();
    for (i, c) in new["status"]["conditions"].items().iter().enumerate() {
        let field_path = format!("{path}[{i}]");
        let kind = c["type"].text();
        let status = &c["status"];

        if kind.is_empty() {
            errs.required(format!("{field_path}.type"), "");
        }

        let supported: &[&str] = match kind {
            "Approved" | "Denied" | "Failed" => &["True"],
            _ => &["False", "True", "Unknown"],
        };

        let field = format_args!("{field_path}.status");
        if status.text().is_empty() {
            errs.required(field, "");
        } else if !supported.contains(&status.text()) {
            errs.not_supported(field, status.clone(), supported);
        }

        let exclusive_with = match kind {
            "Approved" => "Denied",
            "Denied" => "Approved",
            _ => "-",
        };

        if kinds.contains(exclusive_with) {
            errs.invalid(path, kind, "Approved and Denied conditions are mutually exclusive");
        }
        if !kinds.insert(kind) {
            errs.duplicate(format!("{field_path}.type"), kind);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_approval_subresource_may_approve() {
        let request = |kinds: &[&str]| {
            let conditions =
                kinds.iter().map(|kind| apimachinery::json!({"type": *kind, "status": "True"}));
            let conditions: Vec<Value> = conditions.collect();
            apimachinery::json!({"status": {"conditions": conditions}})
        };

        let cases: [(&[&str], &[&str], bool, usize); 5] = [
            (&[], &["Approved"], true, 0),
            (&[], &["Approved"], false, 1),
            (&[], &["Failed"], false, 0),
            (&["Approved"], &[], true, 1),
            (&["Approved"], &["Approved", "Failed"], false, 0),
        ];

        for (old, new, is_approval, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_csr_status_transition(&request(new), &request(old), is_approval, &mut errs);
            assert_eq!(errs.len(), expected, "{old:?} {new:?} {is_approval}");
        }
    }

    #[test]
    fn signer_name_requires_domain() {
        let cases = [
            ("kubernetes.io/kube-apiserver-client", 0),
            ("example.com/a.b", 0),
            ("", 1),
            ("local/a", 1),
            ("example.com", 1),
            ("Example.com/a", 1),
        ];

        for (signer, expected) in cases {
            let mut errs = FieldErrors::new();
            validate_signer_name(format_args!("s"), signer, &mut errs);
            assert_eq!(errs.len(), expected, "{signer}");
        }
    }
}
