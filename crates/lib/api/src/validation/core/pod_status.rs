//! Validation of pod status updates.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use collect_btree::CollectBTree as _;

use super::pod::validate_pod_annotation_update;
use crate::validation::{
    FIELD_IMMUTABLE, FieldPath, add_invalid, field_values, index_by_name, validate_enum,
};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

const NON_NEGATIVE_INTEGER: &str = "must be a non-negative integer";

/// Validates a pod status update.
pub fn validate_pod_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let Some(old) = old else { return };
    validate_pod_annotation_update(new, old, errs);

    let status = &new["status"];
    let old_status = &old["status"];
    let has_negative_generation =
        |v: &Value| v["observedGeneration"].as_int().is_some_and(|generation| generation < 0);

    for (i, condition) in status["conditions"].items().iter().enumerate() {
        let field_path = format!("status.conditions[{i}]");
        let kind = condition["type"].text();
        if has_negative_generation(condition) {
            let shown = condition["observedGeneration"].clone();
            errs.invalid(format!("{field_path}.observedGeneration"), shown, NON_NEGATIVE_INTEGER);
        }

        if !matches!(kind, "PodScheduled" | "Ready" | "Initialized") {
            add_invalid(
                format_args!("{field_path}.Type"),
                kind,
                names::validate_qualified_name(kind),
                errs,
            );
        }
    }

    let node = status["nominatedNodeName"].text();
    if !node.is_empty() && node != old_status["nominatedNodeName"].text() {
        add_invalid(
            format_args!("status.nominatedNodeName"),
            node,
            names::validate_dns_subdomain(node),
            errs,
        );

        if !old["spec"]["nodeName"].text().is_empty() {
            let detail = "may not be set on pods that are already bound to a node";
            errs.forbidden("status.nominatedNodeName", detail);
        }
    }

    if has_negative_generation(status) {
        errs.invalid(
            "status.observedGeneration",
            status["observedGeneration"].clone(),
            NON_NEGATIVE_INTEGER,
        );
    }

    if status["qosClass"] != old_status["qosClass"] {
        errs.invalid("status.qosClass", status["qosClass"].text(), FIELD_IMMUTABLE);
    }

    for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        validate_container_state_transitions(list, new, old, errs);
        for (i, container) in status[list].items().iter().enumerate() {
            validate_container_status(format_args!("status.{list}[{i}]"), container, errs);
        }
    }

    validate_claim_statuses(new, errs);
    validate_extended_resource_claim_status(new, old, errs);
    validate_ips("pod", status, errs);
    validate_ips("host", status, errs);
    validate_device_health(new, errs);
}

/// Validates the user IDs in a container status.
fn validate_container_status(field_path: FieldPath<'_>, container: &Value, errs: &mut FieldErrors) {
    let user = &container["user"]["linux"];
    let mut validate_id = |field: FieldPath<'_>, v: &Value| {
        // IDs above the range are accepted, because an image may use them and its pod could
        // otherwise report no status.
        if v.as_int().is_some_and(|n| n < 0) {
            let detail = format!("must be between 0 and {}, inclusive", i32::MAX);
            errs.invalid(format!("{field_path}.user.linux.{field}"), v.clone(), detail);
        }
    };
    validate_id(format_args!("uid"), &user["uid"]);
    validate_id(format_args!("gid"), &user["gid"]);

    for (i, group) in user["supplementalGroups"].items().iter().enumerate() {
        validate_id(format_args!("supplementalGroups[{i}]"), group);
    }
}

/// Validates the `allocatedResourcesStatus` of each container (KEP-4680).
fn validate_device_health(pod: &Value, errs: &mut FieldErrors) {
    for (list, spec_list) in [
        ("containerStatuses", "containers"),
        ("initContainerStatuses", "initContainers"),
        ("ephemeralContainerStatuses", "ephemeralContainers"),
    ] {
        // Most pods have no devices, and their spec need not be parsed.
        let names_by_container =
            std::cell::LazyCell::new(|| allocated_resource_names(&pod["spec"][spec_list]));
        for (i, status) in pod["status"][list].items().iter().enumerate() {
            let path = format_args!("status.{list}[{i}].allocatedResourcesStatus");
            let resources = status["allocatedResourcesStatus"].items();
            if spec_list == "ephemeralContainers" && !resources.is_empty() {
                errs.forbidden(path, "must not be specified in container status");
                continue;
            }

            for (j, resource) in resources.iter().enumerate() {
                let names = names_by_container.get(status["name"].text());
                validate_resource_status(format_args!("{path}[{j}]"), resource, names, errs);
            }
        }
    }
}

/// Returns the names that each container's requests and claims have in its status.
fn allocated_resource_names(containers: &Value) -> BTreeMap<&str, BTreeSet<String>> {
    let names_of = |resources: &Value| {
        let claims =
            resources["claims"].items().iter().map(|claim| match claim["request"].text() {
                "" => format!("claim:{}", claim["name"].text()),
                request => format!("claim:{}/{request}", claim["name"].text()),
            });
        resources["requests"].members().map(|(name, _)| name.to_owned()).chain(claims).collect_set()
    };

    containers.items().iter().map(|c| (c["name"].text(), names_of(&c["resources"]))).collect_map()
}

fn validate_resource_status(
    path: FieldPath<'_>,
    resource: &Value,
    allowed_names: Option<&BTreeSet<String>>,
    errs: &mut FieldErrors,
) {
    const MAX_MESSAGE_BYTES: usize = 1024;

    let name = resource["name"].text();
    if allowed_names.is_some_and(|names| !names.contains(name)) {
        let detail = if name.starts_with("claim:") {
            "must match one of the container's resource claims in a format \
             'claim:<claimName>/<request>' or 'claim:<claimName>' if request is empty"
        } else {
            "must match one of the container's resource requests"
        };
        errs.invalid(format_args!("{path}.name"), name, detail);
    }

    let mut ids = BTreeSet::new();
    for (i, device) in resource["resources"].items().iter().enumerate() {
        let path = format_args!("{path}.resources[{i}]");
        let states = ["Healthy", "Unhealthy", "Unknown"];
        validate_enum(format_args!("{path}.health"), &device["health"], &states, errs);

        match device["message"].as_str() {
            Some("") => {
                errs.required(format_args!("{path}.message"), "must be non-empty if specified")
            }
            Some(text) if text.len() > MAX_MESSAGE_BYTES => {
                errs.too_long(format_args!("{path}.message"), MAX_MESSAGE_BYTES)
            }
            _ => {}
        }

        let id = device["resourceID"].text();
        if !ids.insert(id) {
            errs.duplicate(format_args!("{path}.resourceID"), id);
        }
    }
}

/// Validates a change to the mapping from extended resources to device requests (KEP-5004).
fn validate_extended_resource_claim_status(pod: &Value, old: &Value, errs: &mut FieldErrors) {
    let path = "status.extendedResourceClaimStatus";
    let status = &pod["status"]["extendedResourceClaimStatus"];
    if status.is_null() || *status == old["status"]["extendedResourceClaimStatus"] {
        return;
    }

    if status["requestMappings"].is_empty() {
        let detail = "at least one request mapping is required";
        errs.required(format_args!("{path}.requestMappings"), detail);
    }

    let mut containers = index_by_name(&pod["spec"]["initContainers"]);
    containers.extend(index_by_name(&pod["spec"]["containers"]));
    let mut seen = BTreeSet::new();
    for (i, mapping) in status["requestMappings"].items().iter().enumerate() {
        let item = format_args!("{path}.requestMappings[{i}]");
        let keys = ["containerName", "resourceName", "requestName"];
        let [container, resource, request] = keys.map(|key| mapping[key].text());
        match containers.get(container) {
            None => errs.invalid(
                format_args!("{item}.containerName"),
                container,
                "must match the name of an entry in spec.initContainers.name or \
                 spec.containers.name",
            ),
            Some(container) if !container["resources"]["requests"].has(resource) => errs.invalid(
                format_args!("{item}.resourceName"),
                resource,
                "must match the extended resource name of an entry in \
                 spec.initContainers.resources.requests or spec.containers.resources.requests",
            ),
            Some(_) => {}
        }

        let messages = names::validate_dns_label(request);
        add_invalid(format_args!("{path}.requestName"), request, messages, errs);
        if !seen.insert([container, resource, request]) {
            for key in keys {
                errs.duplicate(format_args!("{item}.{key}"), mapping[key].text());
            }
        }
    }

    let path = format_args!("{path}.resourceClaimName");
    match status["resourceClaimName"].text() {
        "" => errs.required(path, ""),
        name => add_invalid(path, name, names::validate_dns_subdomain(name), errs),
    }
}

/// Validates that a terminated container stays terminated unless its restart policy restarts it.
fn validate_container_state_transitions(
    status_list: &str,
    new: &Value,
    old: &Value,
    errs: &mut FieldErrors,
) {
    if old["status"][status_list]
        .items()
        .iter()
        .all(|old_container| !old_container["state"].has("terminated"))
    {
        return;
    }

    let spec = &old["spec"];
    let spec_list = match status_list {
        "containerStatuses" => "containers",
        "initContainerStatuses" => "initContainers",
        _ => "ephemeralContainers",
    };

    let all_containers = || {
        ["containers", "initContainers"]
            .into_iter()
            .flat_map(|status_list| spec[status_list].items())
    };
    let restarts_all = |rule: &Value| rule["action"].text() == "RestartAllContainers";
    let has_restart_all =
        all_containers().flat_map(|c| c["restartPolicyRules"].items()).any(restarts_all);

    if has_restart_all && spec_list != "ephemeralContainers" {
        return;
    }

    let containers = index_by_name(&spec[spec_list]);
    let new_statuses = index_by_name(&new["status"][status_list]);
    for (i, old_container) in old["status"][status_list].items().iter().enumerate() {
        let terminated = &old_container["state"]["terminated"];
        let restarts = |code: i64| {
            let container = containers.get(old_container["name"].text());
            container.is_some_and(|c| should_restart(c, spec, code))
        };

        if terminated.is_null()
            || (spec_list != "ephemeralContainers"
                && restarts(terminated["exitCode"].as_int().unwrap_or(0)))
        {
            continue;
        }

        let current = new_statuses.get(old_container["name"].text());
        if current.is_some_and(|c| !c["state"].has("terminated")) {
            let detail = "may not be transitioned to non-terminated state";
            errs.forbidden(format!("status.{status_list}[{i}].state"), detail);
        }
    }
}

/// Returns whether a container restarts after this exit code, by its restart rules, its own policy,
/// or else the pod's.
fn should_restart(container: &Value, spec: &Value, code: i64) -> bool {
    for rule in container["restartPolicyRules"].items() {
        let codes = &rule["exitCodes"];
        let listed = codes["values"].items().iter().any(|v| v.as_int() == Some(code));
        if (codes["operator"].text() == "In") == listed {
            return true;
        }
    }

    let container_policy = container["restartPolicy"].text();
    match if container_policy.is_empty() { spec["restartPolicy"].text() } else { container_policy }
    {
        "Always" => true,
        "OnFailure" => code != 0,
        _ => false,
    }
}

/// Validates that `resourceClaimStatuses` match the claims in the spec.
fn validate_claim_statuses(new: &Value, errs: &mut FieldErrors) {
    let declared = LazyCell::new(|| field_values(new["spec"]["resourceClaims"].items(), "name"));
    let mut seen = BTreeSet::new();
    for (i, claim) in new["status"]["resourceClaimStatuses"].items().iter().enumerate() {
        let field_path = format_args!("status.resourceClaimStatuses[{i}]");
        if !declared.contains(claim["name"].text()) {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            errs.invalid(format!("{field_path}.name"), claim["name"].text(), detail);
        }

        if !seen.insert(claim["name"].text()) {
            errs.duplicate(format!("{field_path}.name"), claim["name"].text());
        }

        if let Some(name) = claim["resourceClaimName"].as_str() {
            add_invalid(
                format_args!("{field_path}.resourceClaimName"),
                name,
                names::validate_dns_subdomain(name),
                errs,
            );
        }
    }
}

/// Validates `podIPs` or `hostIPs`, as selected by `prefix`: at most one per IP family, and the
/// first equals the singular field.
fn validate_ips(prefix: &str, status: &Value, errs: &mut FieldErrors) {
    let singular = format!("{prefix}IP");
    let plural = format!("{prefix}IPs");
    let singular_ip = status[singular.as_str()].text();
    let list = status[plural.as_str()].items();
    let field_path = format_args!("status.{plural}");

    if prefix == "host" && list.is_empty() {
        return;
    }

    let mut families = Vec::new();
    for (i, ip) in list.iter().enumerate() {
        let ip = crate::validation::ip::validate_ip(
            format_args!("{field_path}[{i}]"),
            ip["ip"].text(),
            errs,
        );
        families.extend(ip.map(|ip| ip.is_ipv4()));
    }

    let shown = || crate::go_format::to_go_field_names(&status[plural.as_str()]);
    if list.len() > 2 || (families.len() == 2 && families[0] == families[1]) {
        errs.invalid(field_path, shown(), "may specify no more than one IP for each IP family");
    }

    if singular_ip.is_empty() != list.is_empty() && prefix == "pod" {
        errs.invalid(
            field_path,
            shown(),
            "podIP and podIPs must either both be set or both be unset",
        );
    } else if list.first().is_some_and(|ip| ip["ip"].text() != singular_ip) {
        let detail = format!("must be equal to `{singular}`");
        errs.invalid(format!("{field_path}[0].ip"), list[0]["ip"].text(), detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_status_updates_are_rejected() {
        let ended = apimachinery::json!([{"name": "c", "state": {"terminated": {"exitCode": 0}}}]);
        let old = apimachinery::json!({
            "spec": {"restartPolicy": "OnFailure", "containers": [{"name": "c"}]},
            "status": {"qosClass": "BestEffort", "containerStatuses": ended}
        });

        let cases = [
            (apimachinery::json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}]}), vec![]),
            (
                apimachinery::json!({"containerStatuses": [{"name": "c", "state": {"running": {}}}]}),
                vec!["status.containerStatuses[0].state"],
            ),
            (
                apimachinery::json!({"conditions": [{"type": "a b"}, {"type": "Ready"}], "nominatedNodeName": "N"}),
                vec!["status.conditions[0].Type", "status.nominatedNodeName"],
            ),
            (apimachinery::json!({"qosClass": "Burstable"}), vec!["status.qosClass"]),
            (apimachinery::json!({"podIP": "10.0.0.1"}), vec!["status.podIPs"]),
            (
                apimachinery::json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.2"}, {"ip": "10.0.0.3"}]}),
                vec!["status.podIPs", "status.podIPs[0].ip"],
            ),
            (
                apimachinery::json!({"resourceClaimStatuses": [{"name": "x"}]}),
                vec!["status.resourceClaimStatuses[0].name"],
            ),
        ];

        for (change, expected) in cases {
            let mut new = old.clone();
            for (key, value) in change.members() {
                new.set_at(&["status", key], value.clone());
            }

            let mut errs = FieldErrors::new();
            validate_pod_status(&new, Some(&old), &mut errs);

            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, expected, "{change}");
        }
    }
}
