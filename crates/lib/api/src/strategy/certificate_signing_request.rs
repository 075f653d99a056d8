//! The CertificateSigningRequest (CSR) strategy: the server records the requester, only `approval`
//! approves or denies, and only `status` sets the certificate.

use apimachinery::time::Timestamp;
use apimachinery::value::Value;
use apimachinery::{Subresource, meta};

use super::{prepare_for_status_update, restore_field};
use crate::resource::{Resource, Strategy, SubresourceStrategy};
use crate::validation::certificates::validate_csr_status_transition;

pub(crate) const STRATEGY: Strategy = Strategy {
    set_requester: Some(set_requester),
    prepare_for_update,
    subresources: &[
        SubresourceStrategy {
            subresource: Subresource::Approval,
            prepare: prepare_approval,
            validate: |new, old, errs| validate_csr_status_transition(new, old, true, errs),
        },
        SubresourceStrategy {
            subresource: Subresource::Status,
            prepare: prepare_status,
            validate: |new, old, errs| validate_csr_status_transition(new, old, false, errs),
        },
    ],
    prepare_for_write: set_condition_times,
    has_unowned_spec: true,
    status_reset_fields: &[&["f:status", "f:conditions"]],
    ..Strategy::DEFAULT
};

/// Replaces the requester that the client stated with the authenticated one.
fn set_requester(csr: &mut Value, user_info: &Value) {
    for field in ["username", "uid", "groups", "extra"] {
        match user_info.get(field) {
            Some(value) => csr.set_at(&["spec", field], value.clone()),
            None => {
                csr.remove_at(&["spec", field]);
            }
        }
    }
}

/// Keeps a CSR's spec, which is immutable.
fn prepare_for_update(new: &mut Value, old: &Value) {
    restore_field(new, old, "spec");
}

/// Restricts the `approval` subresource to the status, apart from the certificate.
fn prepare_approval(csr: &mut Value, old: &Value, resource: &Resource) {
    prepare_for_status_update(csr, old, resource);

    // Only the signer may set the certificate, through the status subresource.
    let certificate_path = ["status", "certificate"];
    match old.at(&certificate_path) {
        Some(certificate) => csr.set_at(&certificate_path, certificate.clone()),
        None => drop(csr.remove_at(&certificate_path)),
    }
}

/// Restores a CSR's Approved and Denied conditions, which a signer's status update cannot change.
/// Validation rejects an update that adds or removes one.
fn prepare_status(csr: &mut Value, old: &Value, resource: &Resource) {
    prepare_for_status_update(csr, old, resource);

    for condition_type in ["Approved", "Denied"] {
        let Some(stored) = meta::condition(old, condition_type) else { continue };
        let mut conditions =
            csr.at_mut(&["status", "conditions"]).into_iter().flat_map(Value::items_mut);
        if let Some(condition) = conditions.find(|c| c["type"].text() == condition_type) {
            *condition = stored.clone();
        }
    }
}

/// Defaults the timestamps of a CertificateSigningRequest's conditions.
fn set_condition_times(csr: &mut Value, old: Option<&Value>, now: Timestamp) {
    let now = Value::from(apimachinery::time::format(now));
    let mut conditions = csr["status"]["conditions"].items().to_vec();
    for condition in &mut conditions {
        let mut old_conditions = old.iter().flat_map(|old| old["status"]["conditions"].items());
        let previous = old_conditions
            .find(|c| c["type"] == condition["type"] && c["status"] == condition["status"]);
        let since = previous
            .map(|previous| &previous["lastTransitionTime"])
            .filter(|timestamp| !timestamp.is_null());

        for (field, timestamp) in
            [("lastUpdateTime", &now), ("lastTransitionTime", since.unwrap_or(&now))]
        {
            if condition[field].is_null() {
                condition.set(field, timestamp.clone());
            }
        }
    }

    if !conditions.is_empty() {
        csr.set_at(&["status", "conditions"], Value::Array(conditions));
    }
}
