//! Table printers for the `certificates.k8s.io` API group.

use super::{age_cell, cell_or, labels_cell, name_cell};
use apimachinery::meta;
use apimachinery::time::{self, Timestamp};
use apimachinery::value::Value;

/// Returns the table cells of a CertificateSigningRequest.
pub fn print_csr(obj: &Value, now: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let duration = match spec["expirationSeconds"].as_int() {
        Some(s) => time::human_duration(s),
        None => "<none>".to_owned(),
    };

    let has_condition = |kind: &str| meta::condition(obj, kind).is_some();
    let mut state = if has_condition("Denied") {
        "Denied"
    } else if has_condition("Approved") {
        "Approved"
    } else {
        "Pending"
    }
    .to_owned();

    if has_condition("Failed") {
        state.push_str(",Failed");
    }
    if !obj["status"]["certificate"].text().is_empty() {
        state.push_str(",Issued");
    }

    vec![
        name_cell(obj),
        age_cell(obj, now),
        cell_or(&spec["signerName"], "<none>"),
        spec["username"].text().into(),
        duration.into(),
        state.into(),
    ]
}

/// Returns the table cells of a ClusterTrustBundle.
pub fn print_trust_bundle(obj: &Value, _: Timestamp) -> Vec<Value> {
    vec![name_cell(obj), cell_or(&obj["spec"]["signerName"], "<none>")]
}

/// Returns the table cells of a PodCertificateRequest.
pub fn print_pod_certificate_request(obj: &Value, _: Timestamp) -> Vec<Value> {
    let spec = &obj["spec"];
    let fields = ["podName", "serviceAccountName", "nodeName", "signerName"];

    let mut cells = vec![name_cell(obj)];
    cells.extend(fields.map(|field| spec[field].text().into()));
    cells.push(crate::validation::pod_certificate::outcome(obj).unwrap_or("Pending").into());
    cells.push(labels_cell(&spec["unverifiedUserAnnotations"]));
    cells
}
