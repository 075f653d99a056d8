//! Authorization checks for Dynamic Resource Allocation (DRA): admin access to devices, and changes
//! to a ResourceClaim's allocation and device status.
//!
//! Upstream has no admission plugin for these, and checks them in the ResourceClaim registry
//! strategy. See
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#admin-access>
//! and granular status authorization (KEP-4817).

use std::collections::BTreeSet;

use apimachinery::Subresource;
use apimachinery::error::{ApiError, FieldErrors};
use apimachinery::value::Value;
use collect_btree::CollectBTree as _;
use tonic::async_trait;

use super::ValidatingPlugin;
use crate::admission::{AdmissionAttributes, matching};
use crate::authorization::rbac::Attributes;

const GROUP: &str = "resource.k8s.io";

/// Admin access is allowed only in namespaces where this label is `true`.
const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";

/// The user `extra` key that names the node of a bound service account token.
const NODE_NAME_EXTRA_KEY: &str = "authentication.kubernetes.io/node-name";

#[derive(Debug)]
pub(super) struct DynamicResourceAllocation;

#[async_trait]
impl ValidatingPlugin for DynamicResourceAllocation {
    /// Checks a write of a ResourceClaim or ResourceClaimTemplate.
    async fn validate(&self, attrs: &AdmissionAttributes<'_>) -> Result<(), ApiError> {
        if attrs.resource.group != GROUP {
            return Ok(());
        }

        let mut errors = FieldErrors::new();
        let spec = &attrs.object["spec"];
        let requests = "spec.devices.requests";

        match (attrs.resource.plural.as_ref(), attrs.request.subresource) {
            ("resourceclaims", None) if attrs.old.is_none() => {
                validate_admin_access(attrs, requests, &spec["devices"]["requests"], &mut errors);
            }
            ("resourceclaimtemplates", None) if attrs.old.is_none() => {
                validate_admin_access(
                    attrs,
                    requests,
                    &spec["spec"]["devices"]["requests"],
                    &mut errors,
                );
            }
            ("resourceclaims", Some(Subresource::Status)) => {
                authorize_status_update(attrs, &mut errors).await
            }
            _ => {}
        }

        if errors.is_empty() {
            return Ok(());
        }

        let name = apimachinery::meta::name(attrs.object);
        Err(ApiError::invalid(GROUP, &attrs.resource.kind, name, errors))
    }
}

/// Rejects `adminAccess` in a list of requests or allocation results unless the namespace allows
/// it.
fn validate_admin_access(
    attrs: &AdmissionAttributes<'_>,
    path: &str,
    list: &Value,
    errors: &mut FieldErrors,
) {
    let has_admin_access = |item: &Value| {
        [&item["adminAccess"], &item["exactly"]["adminAccess"]].contains(&&Value::Bool(true))
    };
    let Some(i) = list.items().iter().position(has_admin_access) else { return };
    let namespace = matching::request_namespace(attrs);

    if namespace.is_none_or(|namespace| {
        apimachinery::meta::label(&namespace, ADMIN_ACCESS_LABEL) != Some("true")
    }) {
        let message = format!(
            "admin access to devices requires the `{ADMIN_ACCESS_LABEL}: true` label on the \
             containing namespace"
        );
        errors.forbidden(format_args!("{path}[{i}].adminAccess"), message);
    }
}

/// Authorizes a status update against the synthetic `binding` and `driver` subresources.
async fn authorize_status_update(attrs: &AdmissionAttributes<'_>, errors: &mut FieldErrors) {
    let new = &attrs.object["status"];
    let null = Value::Null;
    let old = attrs.old.map_or(&null, |old| &old["status"]);

    if old["allocation"].is_null() {
        let results = &new["allocation"]["devices"]["results"];
        validate_admin_access(attrs, "status.allocation.devices.results", results, errors);
    }

    let base = attrs.request.attributes();
    let verb = base.verb;
    if ["allocation", "reservedFor"].iter().any(|key| old[*key] != new[*key]) {
        let attributes = Attributes { subresource: "binding", namespace: "", name: "", ..base };
        if let Err(error) = attrs.authorizer.require(&attrs.request.user, &attributes).await {
            let message = format!(
                "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", \
                 verb=\"{verb}\" permission: {error}"
            );
            errors.forbidden("status.allocation", message);
        }
    }

    // Deallocation also clears the device status, which needs no per-driver permission.
    if new["allocation"].is_null() {
        return;
    }

    // A driver that runs on the allocated node may use the narrower `associated-node` verb.
    let mut verbs = vec![format!("arbitrary-node:{verb}")];
    let token_node = attrs.request.user.extra.get(NODE_NAME_EXTRA_KEY).map(Vec::as_slice);
    if let (Some([node]), Some(allocated_node)) = (token_node, single_node_name(&new["allocation"]))
        && node == allocated_node
        && attrs.request.user.name.starts_with("system:serviceaccount:")
    {
        verbs.insert(0, format!("associated-node:{verb}"));
    }

    for driver in changed_drivers(&new["devices"], &old["devices"]) {
        let mut denials = Vec::new();
        for verb in &verbs {
            let attributes = Attributes { verb, subresource: "driver", name: driver, ..base };
            match attrs.authorizer.require(&attrs.request.user, &attributes).await {
                Ok(()) => break,
                Err(error) => denials.push(error),
            }
        }

        if let Some(error) = denials.first().filter(|_| denials.len() == verbs.len()) {
            let message = format!(
                "changing status.devices requires resource=\"resourceclaims/driver\", \
                 verb=\"[{}]\" permission: {error}",
                verbs.join(" ")
            );
            errors.forbidden("status.devices", message);
        }
    }
}

/// Returns the drivers whose device status entries were added, changed or removed.
fn changed_drivers<'v>(new: &'v Value, old: &'v Value) -> BTreeSet<&'v str> {
    let drivers_only_in = |list: &'v Value, baseline: &'v Value| {
        let baseline_entries: BTreeSet<String> =
            baseline.items().iter().map(ToString::to_string).collect_set();
        let changed =
            list.items().iter().filter(move |item| !baseline_entries.contains(&item.to_string()));
        changed.map(|item| item["driver"].text())
    };
    drivers_only_in(new, old).chain(drivers_only_in(old, new)).collect_set()
}

/// Returns the node's name if the allocation is restricted to exactly one node by name.
fn single_node_name(allocation: &Value) -> Option<&str> {
    let [term] = allocation["nodeSelector"]["nodeSelectorTerms"].items() else { return None };
    let [field] = term["matchFields"].items() else { return None };
    let [name] = field["values"].items() else { return None };
    let by_name = field["key"].text() == "metadata.name" && field["operator"].text() == "In";
    name.as_str().filter(|_| by_name && term["matchExpressions"].is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_drivers_includes_added_changed_and_removed() {
        let old = apimachinery::json!([{"driver": "a", "device": "1"}, {"driver": "b", "device": "1"}, {"driver": "c"}]);
        let new = apimachinery::json!([{"driver": "a", "device": "1"}, {"driver": "b", "device": "2"}, {"driver": "d"}]);
        assert_eq!(changed_drivers(&new, &old).into_iter().collect::<Vec<_>>(), ["b", "c", "d"]);
        assert!(changed_drivers(&new, &new).is_empty());
    }

    #[test]
    fn single_node_name_requires_exact_name_selector() {
        let node_for = |field: Value| {
            let mut term = Value::object();
            term.set("matchFields", Value::from(vec![field]));
            let mut allocation = Value::object();
            allocation.set_at(&["nodeSelector", "nodeSelectorTerms"], Value::from(vec![term]));
            single_node_name(&allocation).map(str::to_owned)
        };

        let name = apimachinery::json!({"key": "metadata.name", "operator": "In", "values": ["n"]});
        assert_eq!(node_for(name).as_deref(), Some("n"));

        let two =
            apimachinery::json!({"key": "metadata.name", "operator": "In", "values": ["n", "m"]});
        assert_eq!(node_for(two), None);

        let not =
            apimachinery::json!({"key": "metadata.name", "operator": "NotIn", "values": ["n"]});
        assert_eq!(node_for(not), None);
    }
}
