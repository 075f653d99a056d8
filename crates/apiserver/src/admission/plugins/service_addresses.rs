//! Requires a cluster-wide permission to make a Service take an address that no allocator gave it.
//! Every node diverts the Service's ports on such an address, even a foreign one (CVE-2020-8554).
//! Kubernetes can only forbid `externalIPs` for everyone.

use std::collections::BTreeSet;

use apimachinery::error::ApiError;
use apimachinery::value::Value;
use collect_btree::CollectBTree as _;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::AdmissionAttributes;
use crate::authorization::rbac::Attributes;

/// Bounds the authorization checks of one request.
const CHECKED_ADDRESSES_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct ServiceAddresses;

#[async_trait]
impl ValidatingPlugin for ServiceAddresses {
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if !attrs.resource.group.is_empty() || attrs.resource.plural != "services" {
            return Ok(());
        }
        let new = &*attrs.object;
        let old = attrs.old.unwrap_or(&Value::Null);

        // A new port takes more of the traffic of the addresses that the Service already has.
        let mut taken = external_ips(new);
        if attrs.request.subresource.is_some() {
            taken = &load_balancer_ips(new) - &load_balancer_ips(old);
            if taken.is_empty() || is_load_balancer_controller(attrs).await {
                return Ok(());
            }
        } else if ports(new).is_subset(&ports(old)) {
            taken = &taken - &external_ips(old);
        }

        if taken.is_empty() || may_use(attrs, "").await {
            return Ok(());
        }
        for (position, address) in taken.into_iter().enumerate() {
            if position >= CHECKED_ADDRESSES_MAX || !may_use(attrs, address).await {
                return Err(attrs.forbidden(format!(
                    "the Service would take the traffic to {address}, so it needs the cluster-wide \
                     permission to use externalips.ironclad.io, which the ClusterRole \
                     ironclad:external-ip-user grants. Use the type LoadBalancer instead"
                )));
            }
        }
        Ok(())
    }
}

/// Returns whether the user may take `address`, or any address if that is empty.
async fn may_use(attrs: &AdmissionAttributes<'_>, address: &str) -> bool {
    let usage = Attributes {
        verb: "use",
        group: kinds::GROUP,
        resource: "externalips",
        name: address,
        ..Attributes::default()
    };
    attrs.authorizer.allows(&attrs.request.user, &usage).await
}

/// Returns whether the user may write the status of the Services of all namespaces.
async fn is_load_balancer_controller(attrs: &AdmissionAttributes<'_>) -> bool {
    let everywhere = Attributes { namespace: "", name: "", ..attrs.request.attributes() };
    attrs.authorizer.allows(&attrs.request.user, &everywhere).await
}

fn external_ips(service: &Value) -> BTreeSet<&str> {
    service["spec"]["externalIPs"].items().iter().map(Value::text).collect_set()
}

fn load_balancer_ips(service: &Value) -> BTreeSet<&str> {
    let entries = service["status"]["loadBalancer"]["ingress"].items().iter();
    entries.map(|entry| entry["ip"].text()).filter(|ip| !ip.is_empty()).collect_set()
}

fn ports(service: &Value) -> BTreeSet<(&str, Option<i64>)> {
    let ports = service["spec"]["ports"].items().iter();
    ports.map(|port| (port["protocol"].text(), port["port"].as_int())).collect_set()
}
