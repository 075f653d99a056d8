//! The Service strategy: keeps server-allocated values that an update omits, and drops fields
//! that the new type does not use.
//!
//! Upstream: `patchAllocatedValues` and `dropTypeDependentFields` in `pkg/registry/core/service`.

use crate::resource::Strategy;
use crate::service_type::{
    is_externally_accessible, needs_cluster_ip, needs_health_check_node_port, needs_node_port,
    service_type,
};
use apimachinery::value::Value;

pub(crate) const STRATEGY: Strategy = Strategy {
    prepare_for_create,
    prepare_for_update,
    allocates_service_addresses: true,
    ..Strategy::RETURN_DELETED
};

/// Carries over allocated values from the old Service if the new type still needs them.
fn prepare_for_update(new: &mut Value, old: &Value) {
    let (Some(new_spec), old_spec) = (new.get_mut("spec"), &old["spec"]) else { return };
    patch_allocated_values(new_spec, old_spec);
    normalize_cluster_ips(new_spec, old_spec);
    drop_type_dependent_fields(new_spec, old_spec);
    drop_unused_traffic_policy(new_spec);

    if service_type(new_spec) != "LoadBalancer" {
        new.remove_at(&["status", "loadBalancer", "ingress"]);
    }
}

/// Fills in `clusterIPs` from `clusterIP` for a new Service.
fn prepare_for_create(service: &mut Value) {
    service.get_mut("spec").into_iter().for_each(drop_unused_traffic_policy);

    let cluster_ip = service["spec"]["clusterIP"].clone();
    if !cluster_ip.is_empty() && service["spec"]["clusterIPs"].is_empty() {
        service.set_at(&["spec", "clusterIPs"], vec![cluster_ip]);
    }
}

fn drop_unused_traffic_policy(spec: &mut Value) {
    if !needs_cluster_ip(spec) {
        spec.remove("internalTrafficPolicy");
    }
}

fn patch_allocated_values(new_spec: &mut Value, old_spec: &Value) {
    if needs_cluster_ip(new_spec) && needs_cluster_ip(old_spec) {
        if new_spec["clusterIP"].is_empty() {
            copy_field(new_spec, old_spec, "clusterIP");
        }
        if new_spec["clusterIPs"].is_empty() {
            copy_field(new_spec, old_spec, "clusterIPs");
        }

        // Unchanged cluster IPs keep their families and policy. Otherwise the allocator decides.
        if new_spec["clusterIPs"] == old_spec["clusterIPs"] {
            for key in ["ipFamilies", "ipFamilyPolicy"] {
                if !new_spec.has(key) {
                    copy_field(new_spec, old_spec, key);
                }
            }
        }
    }

    let allocates_node_ports = |spec: &Value| {
        let allocation_disabled = spec["allocateLoadBalancerNodePorts"].as_bool() == Some(false);
        needs_node_port(spec) && !(allocation_disabled && service_type(spec) == "LoadBalancer")
    };

    if allocates_node_ports(new_spec) && allocates_node_ports(old_spec) {
        keep_node_ports(new_spec, old_spec);
    }

    if needs_health_check_node_port(new_spec)
        && needs_health_check_node_port(old_spec)
        && new_spec["healthCheckNodePort"].is_empty()
    {
        copy_field(new_spec, old_spec, "healthCheckNodePort");
    }
}

/// Carries over node ports by port name, unless another port of the new Service already uses the
/// number.
fn keep_node_ports(new_spec: &mut Value, old_spec: &Value) {
    let node_port_of = |p: &Value| p["nodePort"].as_int().unwrap_or(0);
    let used: Vec<i64> =
        new_spec["ports"].items().iter().map(node_port_of).filter(|p| *p != 0).collect();
    let Some(ports) = new_spec.get_mut("ports") else { return };

    for port in ports.items_mut().iter_mut().filter(|p| node_port_of(p) == 0) {
        let old_port =
            old_spec["ports"].items().iter().find(|p| p["name"].text() == port["name"].text());
        if let Some(kept) = old_port.map(node_port_of).filter(|p| *p != 0 && !used.contains(p)) {
            port.set("nodePort", kept);
        }
    }
}

/// Updates `clusterIPs` for clients that change only `clusterIP`.
fn normalize_cluster_ips(new_spec: &mut Value, old_spec: &Value) {
    if new_spec["clusterIP"] == old_spec["clusterIP"]
        || new_spec["clusterIPs"] != old_spec["clusterIPs"]
    {
        return;
    }

    match new_spec["clusterIP"].clone() {
        cluster_ip if cluster_ip.is_empty() => {
            new_spec.remove("clusterIPs");
        }
        cluster_ip => new_spec.set("clusterIPs", vec![cluster_ip]),
    }
}

/// Drops the fields that only the old type needed, unless the client changed them.
fn drop_type_dependent_fields(new_spec: &mut Value, old_spec: &Value) {
    let became_external_name = needs_cluster_ip(old_spec) && !needs_cluster_ip(new_spec);
    let left_load_balancer =
        service_type(old_spec) == "LoadBalancer" && service_type(new_spec) != "LoadBalancer";

    for (unneeded, keys) in [
        (became_external_name, &["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"][..]),
        (
            needs_health_check_node_port(old_spec) && !needs_health_check_node_port(new_spec),
            &["healthCheckNodePort"],
        ),
        (left_load_balancer, &["allocateLoadBalancerNodePorts", "loadBalancerClass"]),
        (
            is_externally_accessible(old_spec) && !is_externally_accessible(new_spec),
            &["externalTrafficPolicy"],
        ),
    ] {
        for key in keys.iter().filter(|_| unneeded) {
            if new_spec[*key] == old_spec[*key] {
                new_spec.remove(key);
            }
        }
    }

    let node_ports_of = |spec: &Value| -> Vec<i64> {
        spec["ports"].items().iter().map(|p| p["nodePort"].as_int().unwrap_or(0)).collect()
    };
    let old_ports = node_ports_of(old_spec);
    let has_new_node_port =
        node_ports_of(new_spec).iter().any(|number| *number != 0 && !old_ports.contains(number));

    if needs_node_port(old_spec) && !needs_node_port(new_spec) && !has_new_node_port {
        for port in new_spec.get_mut("ports").map(Value::items_mut).unwrap_or_default() {
            port.remove("nodePort");
        }
    }
}

fn copy_field(new_spec: &mut Value, old_spec: &Value, key: &str) {
    if let Some(value) = old_spec.get(key) {
        new_spec.set(key, value.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn updated(new: &str, old: &str) -> String {
        let parse = |text: &str| apimachinery::codec::json::parse(text.as_bytes()).unwrap();
        let mut new_spec = Value::object();
        let mut old_spec = Value::object();
        new_spec.set("spec", parse(new));
        old_spec.set("spec", parse(old));
        prepare_for_update(&mut new_spec, &old_spec);

        new_spec["spec"].to_string()
    }

    #[test]
    fn update_keeps_allocated_and_drops_unused_fields() {
        let cases = [
            (
                r#"{"type":"ClusterIP"}"#,
                r#"{"clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],"type":"ClusterIP"}"#,
                r#"{"clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],"type":"ClusterIP"}"#,
            ),
            (
                r#"{"type":"ClusterIP"}"#,
                r#"{"clusterIPs":["1"],"ipFamilies":["IPv4"],"ipFamilyPolicy":"SingleStack"}"#,
                r#"{"clusterIPs":["1"],"ipFamilies":["IPv4"],"ipFamilyPolicy":"SingleStack","type":"ClusterIP"}"#,
            ),
            (
                r#"{"ports":[{"name":"a"},{"name":"b","nodePort":1}],"type":"NodePort"}"#,
                r#"{"ports":[{"name":"a","nodePort":2},{"name":"b","nodePort":3}],"type":"NodePort"}"#,
                r#"{"ports":[{"name":"a","nodePort":2},{"name":"b","nodePort":1}],"type":"NodePort"}"#,
            ),
            (
                r#"{"clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],"type":"ExternalName"}"#,
                r#"{"clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],"type":"ClusterIP"}"#,
                r#"{"type":"ExternalName"}"#,
            ),
            (
                r#"{"externalTrafficPolicy":"Local","healthCheckNodePort":7,"ports":[{"nodePort":1}],"type":"ClusterIP"}"#,
                r#"{"externalTrafficPolicy":"Local","healthCheckNodePort":7,"ports":[{"nodePort":1}],"type":"LoadBalancer"}"#,
                r#"{"ports":[{}],"type":"ClusterIP"}"#,
            ),
        ];

        for (new, old, expected) in cases {
            assert_eq!(updated(new, old), expected);
        }
    }

    #[test]
    fn allocated_values_follow_service_type() {
        let node_port = r#"{"type":"NodePort","clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],"externalTrafficPolicy":"Cluster",
            "ports":[{"name":"a","port":1,"nodePort":30001},{"name":"b","port":2,"nodePort":30002}]}"#;
        let cases = [
            // A full replace from a manifest.
            (
                node_port,
                r#"{"type":"NodePort","ports":[{"name":"b","port":3},{"name":"c","port":4},{"name":"a","port":1}]}"#,
                r#"{"type":"NodePort","clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],
                "ports":[{"name":"b","port":3,"nodePort":30002},{"name":"c","port":4},{"name":"a","port":1,"nodePort":30001}]}"#,
            ),
            // A node port that moved to another entry is not assigned twice.
            (
                node_port,
                r#"{"type":"NodePort","ports":[{"name":"a","port":1},{"name":"b","port":2,"nodePort":30001}]}"#,
                r#"{"type":"NodePort","clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],
                "ports":[{"name":"a","port":1},{"name":"b","port":2,"nodePort":30001}]}"#,
            ),
            // A patch that changes only the type.
            (
                node_port,
                r#"{"type":"ClusterIP","clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],"externalTrafficPolicy":"Cluster",
                "ports":[{"name":"a","port":1,"nodePort":30001},{"name":"b","port":2,"nodePort":30002}]}"#,
                r#"{"type":"ClusterIP","clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"],
                "ports":[{"name":"a","port":1},{"name":"b","port":2}]}"#,
            ),
            (
                r#"{"type":"ClusterIP","clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"]}"#,
                r#"{"type":"ExternalName","externalName":"x.example","clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"]}"#,
                r#"{"type":"ExternalName","externalName":"x.example"}"#,
            ),
            // A changed cluster IP is left for validation to reject.
            (
                r#"{"clusterIP":"10.0.0.9","clusterIPs":["10.0.0.9"]}"#,
                r#"{"clusterIP":"10.0.0.8","clusterIPs":["10.0.0.9"]}"#,
                r#"{"clusterIP":"10.0.0.8","clusterIPs":["10.0.0.8"]}"#,
            ),
        ];

        let service = |spec: &str| {
            let mut service = Value::object();
            service.set("spec", apimachinery::codec::json::parse(spec.as_bytes()).unwrap());
            service
        };

        for (old, new, expected) in cases {
            let mut got = service(new);
            prepare_for_update(&mut got, &service(old));
            assert_eq!(got, service(expected), "{new}");
        }
    }
}
