//! Evaluates NetworkPolicies for a TCP connection from the API server to a pod. The server is no
//! pod, so only an `ipBlock`, or a rule without peers, admits it.
//!
//! Specified by <https://kubernetes.io/docs/concepts/services-networking/network-policies/>.

use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;
use ipnet::IpNet;

/// Returns whether the `policies` of its namespace let `source` connect to `port` of `pod`.
pub(super) fn admits(policies: &[Arc<Value>], pod: &Value, source: IpAddr, port: u16) -> bool {
    if pod["spec"]["hostNetwork"].as_bool() == Some(true) {
        return true;
    }

    let mut is_isolated = false;
    for spec in policies.iter().map(|policy| &policy["spec"]).filter(|spec| isolates(spec, pod)) {
        is_isolated = true;
        for rule in spec["ingress"].items() {
            if is_empty_or_any(&rule["from"], |peer| has_address(&peer["ipBlock"], source))
                && is_empty_or_any(&rule["ports"], |entry| has_port(entry, pod, port.into()))
            {
                return true;
            }
        }
    }
    !is_isolated
}

fn isolates(spec: &Value, pod: &Value) -> bool {
    let selector = &spec["podSelector"];
    let is_selected = selector.is_null()
        || LabelSelector::from_object(selector).ok().is_none_or(|selector| selector.matches(pod));
    is_selected && spec["policyTypes"].items().iter().any(|kind| kind.text() == "Ingress")
}

fn is_empty_or_any(list: &Value, matches: impl FnMut(&Value) -> bool) -> bool {
    list.items().is_empty() || list.items().iter().any(matches)
}

fn has_address(block: &Value, address: IpAddr) -> bool {
    let contains =
        |cidr: &Value| cidr.text().parse::<IpNet>().is_ok_and(|cidr| cidr.contains(&address));
    contains(&block["cidr"]) && !block["except"].items().iter().any(contains)
}

fn has_port(entry: &Value, pod: &Value, port: i64) -> bool {
    let is_tcp = |port: &Value| matches!(port["protocol"].text(), "" | "TCP");
    let wanted = &entry["port"];

    let is_listed = match wanted.as_int() {
        Some(first) => (first..=entry["endPort"].as_int().unwrap_or(first)).contains(&port),
        None if wanted.is_null() => true,
        None => {
            let containers = pod["spec"]["containers"].items().iter();
            containers.flat_map(|container| container["ports"].items()).any(|declared| {
                declared["name"].text() == wanted.text()
                    && declared["containerPort"].as_int() == Some(port)
                    && is_tcp(declared)
            })
        }
    };
    is_listed && is_tcp(entry)
}

#[cfg(test)]
mod tests {
    use apimachinery::json;

    use super::*;

    #[test]
    fn api_server_is_admitted_only_by_its_address_or_by_a_rule_without_peers() {
        let ports = json!([{"name": "web", "containerPort": 8080}]);
        let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"ports": ports}]}});
        let admits = |spec: Value| {
            admits(&[Arc::new(json!({"spec": spec}))], &pod, [192, 0, 2, 1].into(), 8080)
        };

        for (rules, expected) in [
            (json!([]), false),
            (json!([{}]), true),
            (json!([{"from": [{"namespaceSelector": {}}]}]), false),
            (json!([{"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]), true),
            (
                json!([{"from": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["192.0.2.0/24"]}}]}]),
                false,
            ),
            (json!([{"ports": [{"port": "web"}]}]), true),
            (json!([{"ports": [{"port": 8000, "endPort": 9000}]}]), true),
            (json!([{"ports": [{"port": 80}, {"port": "metrics"}, {"protocol": "UDP"}]}]), false),
        ] {
            let spec =
                json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": (rules.clone())});
            assert_eq!(admits(spec), expected, "{rules:?}");
        }

        assert!(admits(json!({"podSelector": {}, "policyTypes": ["Egress"]})));
        assert!(admits(
            json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"]})
        ));
    }
}
