//! Rules of requests for certificates.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::{At, among};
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
const LIFE_S_MIN: i64 = 600;

/// CertificateSigningRequest. The request itself cannot be changed later.
pub fn signing_request(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    conditions(new, errs);
    if old.is_some() {
        return;
    }
    let spec = &new["spec"];
    if !is_request(spec["request"].text()) {
        let text = "PEM block type must be CERTIFICATE REQUEST";
        errs.invalid("spec.request", spec["request"].clone(), text);
    }
    let usages = spec["usages"].items();
    if usages.is_empty() {
        errs.required("spec.usages", "");
    }
    let mut before = BTreeSet::new();
    for (i, usage) in usages.iter().enumerate() {
        let at = format_args!("spec.usages[{i}]");
        among(at, usage, &USAGES, errs);
        if !before.insert(usage.text()) {
            errs.duplicate(at, usage.clone());
        }
    }
    match spec["signerName"].text() {
        "kubernetes.io/legacy-unknown" => errs.invalid(
            "spec.signerName",
            "kubernetes.io/legacy-unknown",
            "the legacy signerName is not allowed via this API version",
        ),
        n => signer_name(format_args!("spec.signerName"), n, errs),
    }
    if spec["expirationSeconds"].as_int().is_some_and(|n| n < LIFE_S_MIN) {
        let text = "may not specify a duration less than 600 seconds (10 minutes)";
        errs.invalid("spec.expirationSeconds", spec["expirationSeconds"].clone(), text);
    }
}

/// The status of one, by approval or by its signer.
pub fn signing_status(new: &Value, _: Option<&Value>, errs: &mut FieldErrors) {
    conditions(new, errs);
}

/// What was decided of a request stays so. It is decided through `approval` alone, and its signer answers it once.
pub fn decisions(new: &Value, old: &Value, approval: bool, errs: &mut FieldErrors) {
    for kind in ["Approved", "Denied", "Failed"] {
        let of = |v: &Value| -> Vec<Value> {
            let all = v["status"]["conditions"].items().iter();
            all.filter(|c| c["type"].text() == kind).cloned().collect()
        };
        let (now, was) = (of(new), of(old));
        let verb = match now.len().cmp(&was.len()) {
            Ordering::Less => "remove",
            _ if approval || kind == "Failed" || now == was => continue,
            Ordering::Greater => "add",
            Ordering::Equal => "modify",
        };
        let text = format!("updates may not {verb} a condition of type {kind:?}");
        errs.forbidden("status.conditions", text);
    }
    let was = &old["status"]["certificate"];
    if !was.is_empty() && new["status"]["certificate"] != *was {
        let text = "updates may not modify existing certificate content";
        errs.forbidden("status.certificate", text);
    }
}

/// Whether this is the text form of a request, in base64.
fn is_request(coded: &str) -> bool {
    use base64::Engine as _;
    let plain = base64::engine::general_purpose::STANDARD.decode(coded).unwrap_or_default();
    let text = String::from_utf8_lossy(&plain);
    text.contains("-----BEGIN CERTIFICATE REQUEST-----")
        && text.contains("-----END CERTIFICATE REQUEST-----")
}

/// A domain and a path below it.
pub(super) fn signer_name(at: At<'_>, n: &str, errs: &mut FieldErrors) {
    if n.is_empty() {
        errs.required(at, "");
    }
    let parts: Vec<&str> = n.split('/').collect();
    let [domain, path] = parts.as_slice() else {
        let text =
            "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        errs.invalid(at, n, text);
        return;
    };
    if domain.len() > 253 {
        errs.too_long(at, 253);
    }
    for label in domain.split('.') {
        for wrong in names::dns_label(label) {
            errs.invalid(at, *domain, format!("validating label {label:?}: {wrong}"));
        }
    }
    if !domain.contains('.') {
        let text = "should be a domain with at least two segments separated by dots";
        errs.invalid(at, *domain, text);
    }
    for label in path.split('.') {
        for wrong in names::dns_subdomain(label) {
            errs.invalid(at, *path, format!("validating label {label:?}: {wrong}"));
        }
    }
}

fn conditions(new: &Value, errs: &mut FieldErrors) {
    let path = "status.conditions";
    let mut kinds = BTreeSet::new();
    for (i, c) in new["status"]["conditions"].items().iter().enumerate() {
        let (at, kind, status) = (format!("{path}[{i}]"), c["type"].text(), &c["status"]);
        if kind.is_empty() {
            errs.required(format!("{at}.type"), "");
        }
        let known: &[&str] = match kind {
            "Approved" | "Denied" | "Failed" => &["True"],
            _ => &["False", "True", "Unknown"],
        };
        let field = format_args!("{at}.status");
        if status.text().is_empty() {
            errs.required(field, "");
        } else if !known.contains(&status.text()) {
            errs.not_supported(field, status.clone(), known);
        }
        let other = match kind {
            "Approved" => "Denied",
            "Denied" => "Approved",
            _ => "-",
        };
        if kinds.contains(other) {
            errs.invalid(path, kind, "Approved and Denied conditions are mutually exclusive");
        }
        if !kinds.insert(kind) {
            errs.duplicate(format!("{at}.type"), kind);
        }
    }
    let certificate = &new["status"]["certificate"];
    if !certificate.is_empty() && !is_certificate(certificate.text()) {
        let text = "must contain at least one CERTIFICATE PEM block";
        errs.invalid("status.certificate", "<certificate data>", text);
    }
}

fn is_certificate(coded: &str) -> bool {
    use base64::Engine as _;
    let plain = base64::engine::general_purpose::STANDARD.decode(coded).unwrap_or_default();
    String::from_utf8_lossy(&plain).contains("-----BEGIN CERTIFICATE-----")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_approval_decides() {
        let request = |kinds: &[&str]| {
            let all =
                kinds.iter().map(|kind| apimachinery::json!({"type": *kind, "status": "True"}));
            let all: Vec<Value> = all.collect();
            apimachinery::json!({"status": {"conditions": all}})
        };
        let cases: [(&[&str], &[&str], bool, usize); 5] = [
            (&[], &["Approved"], true, 0),
            (&[], &["Approved"], false, 1),
            (&[], &["Failed"], false, 0),
            (&["Approved"], &[], true, 1),
            (&["Approved"], &["Approved", "Failed"], false, 0),
        ];
        for (old, new, approval, wanted) in cases {
            let mut errs = FieldErrors::new();
            decisions(&request(new), &request(old), approval, &mut errs);
            assert_eq!(errs.len(), wanted, "{old:?} {new:?} {approval}");
        }
    }

    #[test]
    fn signers_have_a_domain() {
        let cases = [
            ("kubernetes.io/kube-apiserver-client", 0),
            ("example.com/a.b", 0),
            ("", 2),
            ("local/a", 1),
            ("example.com", 1),
            ("Example.com/a", 1),
        ];
        for (n, wanted) in cases {
            let mut errs = FieldErrors::new();
            signer_name(format_args!("s"), n, &mut errs);
            assert_eq!(errs.len(), wanted, "{n}");
        }
    }
}
