//! The DenyServiceExternalIPs admission plugin: rejects new values in a Service's
//! `spec.externalIPs`, with which a tenant could intercept traffic to any address (CVE-2020-8554).
//!
//! Upstream: `plugin/pkg/admission/network/denyserviceexternalips`.

use std::collections::HashSet;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;

#[derive(Debug)]
pub(super) struct DenyServiceExternalIps;

#[async_trait]
impl ValidatingPlugin for DenyServiceExternalIps {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.is_resource("", "services") {
            return Ok(());
        }

        let existing = attrs.old.map(external_ips).unwrap_or_default();
        if external_ips(attrs.object).is_subset(&existing) {
            return Ok(());
        }

        Err(attrs.forbidden("Use of external IPs is denied by admission control"))
    }
}

fn external_ips(service: &Value) -> HashSet<&str> {
    service["spec"]["externalIPs"].items().iter().map(Value::text).collect()
}
