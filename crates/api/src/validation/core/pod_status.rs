//! Rules of what nodes and controllers write about pods.

use std::collections::BTreeSet;

use super::pod::annotation_changes;
use crate::validation::{At, IMMUTABLE, among, by_name, reasons, texts};
use apimachinery::error::FieldErrors;
use apimachinery::names;
use apimachinery::value::Value;

const GENERATION: &str = "must be a non-negative integer";

/// A write to the status of a pod.
pub fn pod_status(new: &Value, old: Option<&Value>, errs: &mut FieldErrors) {
    let Some(old) = old else { return };
    annotation_changes(new, old, errs);
    let (n, o) = (&new["status"], &old["status"]);
    let negative = |v: &Value| v["observedGeneration"].as_int().is_some_and(|n| n < 0);
    for (i, condition) in n["conditions"].items().iter().enumerate() {
        let (at, kind) = (format!("status.conditions[{i}]"), condition["type"].text());
        if negative(condition) {
            let shown = condition["observedGeneration"].clone();
            errs.invalid(format!("{at}.observedGeneration"), shown, GENERATION);
        }
        if !matches!(kind, "PodScheduled" | "Ready" | "Initialized") {
            reasons(format_args!("{at}.Type"), kind, names::qualified(kind), errs);
        }
    }
    let node = n["nominatedNodeName"].text();
    if !node.is_empty() && node != o["nominatedNodeName"].text() {
        reasons(format_args!("status.nominatedNodeName"), node, names::dns_subdomain(node), errs);
        if !old["spec"]["nodeName"].text().is_empty() {
            let text = "may not be set on pods that are already bound to a node";
            errs.forbidden("status.nominatedNodeName", text);
        }
    }
    if negative(n) {
        errs.invalid("status.observedGeneration", n["observedGeneration"].clone(), GENERATION);
    }
    if n["qosClass"] != o["qosClass"] {
        errs.invalid("status.qosClass", n["qosClass"].text(), IMMUTABLE);
    }
    for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        ended(list, new, old, errs);
        for (i, container) in n[list].items().iter().enumerate() {
            reported(format_args!("status.{list}[{i}]"), container, errs);
        }
    }
    claims(new, errs);
    addresses("pod", n, errs);
    addresses("host", n, errs);
}

/// What a node tells of a container's user and devices.
fn reported(at: At<'_>, container: &Value, errs: &mut FieldErrors) {
    let user = &container["user"]["linux"];
    let mut id = |field: At<'_>, v: &Value| {
        // Larger ones are let in: an image may have them, and its pod would have no status at all.
        if v.as_int().is_some_and(|n| n < 0) {
            let text = format!("must be between 0 and {}, inclusive", i32::MAX);
            errs.invalid(format!("{at}.user.linux.{field}"), v.clone(), text);
        }
    };
    id(format_args!("uid"), &user["uid"]);
    id(format_args!("gid"), &user["gid"]);
    for (i, group) in user["supplementalGroups"].items().iter().enumerate() {
        id(format_args!("supplementalGroups[{i}]"), group);
    }
    for (i, resource) in container["allocatedResourcesStatus"].items().iter().enumerate() {
        for (j, device) in resource["resources"].items().iter().enumerate() {
            let at = format_args!("{at}.allocatedResourcesStatus[{i}].resources[{j}].health");
            among(at, &device["health"], &["Healthy", "Unhealthy", "Unknown"], errs);
        }
    }
}

/// A container that has ended and is not started again stays ended.
fn ended(list: &str, new: &Value, old: &Value, errs: &mut FieldErrors) {
    if old["status"][list].items().iter().all(|was| !was["state"].has("terminated")) {
        return;
    }
    let spec = &old["spec"];
    let of_spec = match list {
        "containerStatuses" => "containers",
        "initContainerStatuses" => "initContainers",
        _ => "ephemeralContainers",
    };
    let all = || ["containers", "initContainers"].into_iter().flat_map(|list| spec[list].items());
    let restarts_all = |rule: &Value| rule["action"].text() == "RestartAllContainers";
    let any = all().flat_map(|c| c["restartPolicyRules"].items()).any(restarts_all);
    if any && of_spec != "ephemeralContainers" {
        return;
    }
    let (containers, news) = (by_name(&spec[of_spec]), by_name(&new["status"][list]));
    for (i, was) in old["status"][list].items().iter().enumerate() {
        let ended = &was["state"]["terminated"];
        let again = |code: i64| {
            let container = containers.get(was["name"].text());
            container.is_some_and(|c| starts_again(c, spec, code))
        };
        if ended.is_null()
            || (of_spec != "ephemeralContainers" && again(ended["exitCode"].as_int().unwrap_or(0)))
        {
            continue;
        }
        let now = news.get(was["name"].text());
        if now.is_some_and(|c| !c["state"].has("terminated")) {
            let text = "may not be transitioned to non-terminated state";
            errs.forbidden(format!("status.{list}[{i}].state"), text);
        }
    }
}

/// Whether a container is started again after it ended so: by its own rules first, then as its pod says.
fn starts_again(container: &Value, spec: &Value, code: i64) -> bool {
    for rule in container["restartPolicyRules"].items() {
        let codes = &rule["exitCodes"];
        let listed = codes["values"].items().iter().any(|v| v.as_int() == Some(code));
        if (codes["operator"].text() == "In") == listed {
            return true;
        }
    }
    let own = container["restartPolicy"].text();
    match if own.is_empty() { spec["restartPolicy"].text() } else { own } {
        "Always" => true,
        "OnFailure" => code != 0,
        _ => false,
    }
}

/// The claims that were made for a pod are those it asks for.
fn claims(new: &Value, errs: &mut FieldErrors) {
    let (asked, mut before) =
        (texts(new["spec"]["resourceClaims"].items(), "name"), BTreeSet::new());
    for (i, claim) in new["status"]["resourceClaimStatuses"].items().iter().enumerate() {
        let at = format_args!("status.resourceClaimStatuses[{i}]");
        if !asked.contains(claim["name"].text()) {
            let text = "must match the name of an entry in `spec.resourceClaims`";
            errs.invalid(format!("{at}.name"), claim["name"].text(), text);
        }
        if !before.insert(claim["name"].text()) {
            errs.duplicate(format!("{at}.name"), claim["name"].text());
        }
        if let Some(name) = claim["resourceClaimName"].as_str() {
            reasons(format_args!("{at}.resourceClaimName"), name, names::dns_subdomain(name), errs);
        }
    }
}

/// The addresses of the pod, or of its host: one for each family, the first of them twice.
fn addresses(of: &str, status: &Value, errs: &mut FieldErrors) {
    let (one, many) = (format!("{of}IP"), format!("{of}IPs"));
    let (first, list) = (status[one.as_str()].text(), status[many.as_str()].items());
    let at = format_args!("status.{many}");
    if of == "host" && list.is_empty() {
        return;
    }
    let mut families = Vec::new();
    for (i, ip) in list.iter().enumerate() {
        let ip = crate::validation::ip::ip(format_args!("{at}[{i}]"), ip["ip"].text(), errs);
        families.extend(ip.map(|ip| ip.is_ipv4()));
    }
    let shown = || crate::validation::internal(&status[many.as_str()]);
    if list.len() > 2 || (families.len() == 2 && families[0] == families[1]) {
        errs.invalid(at, shown(), "may specify no more than one IP for each IP family");
    }
    if first.is_empty() != list.is_empty() && of == "pod" {
        errs.invalid(at, shown(), "podIP and podIPs must either both be set or both be unset");
    } else if list.first().is_some_and(|ip| ip["ip"].text() != first) {
        let text = format!("must be equal to `{one}`");
        errs.invalid(format!("{at}[0].ip"), list[0]["ip"].text(), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_says_nothing_that_cannot_be() {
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
        for (change, wanted) in cases {
            let mut new = old.clone();
            for (key, value) in change.members() {
                new.set_at(&["status", key], value.clone());
            }
            let mut errs = FieldErrors::new();
            pod_status(&new, Some(&old), &mut errs);
            let fields: Vec<&str> = errs.iter().map(|e| e.field.as_str()).collect();
            assert_eq!(fields, wanted, "{change}");
        }
    }
}
