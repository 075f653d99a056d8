//! The sockets of Gateways.

use super::*;

const GROUP: &str = "gateway.networking.k8s.io";

#[test]
fn port_that_another_process_has_gets_no_traffic() {
    let bind = |port| TcpListener::bind(("127.0.0.1", port)).ok();
    let other_process = (20_000..30_000).find_map(bind).unwrap();
    let node_port = other_process.local_addr().unwrap().port() + 10_000;

    let api = fake_cluster(&[], json!({}));
    for plural in ["gatewayclasses", "gateways"] {
        api.put(
            "apiextensions.k8s.io",
            "customresourcedefinitions",
            json!({
                "metadata": {"name": format!("{plural}.{GROUP}")},
                "spec": {"versions": [{"name": "v1", "served": true}]},
                "status": {"conditions": [{"type": "Established", "status": "True"}]},
            }),
        );
    }
    api.put("", "nodes", json!({
        "metadata": {"name": "n1", "labels": {well_known::ingress_nodes::CONTROL_PLANE_LABEL: ""}},
        "status": {
            "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }));

    let class = json!({"controllerName": "ironclad.io/gateway"});
    api.put(GROUP, "gatewayclasses", json!({"metadata": {"name": "ironclad"}, "spec": class}));
    let listener = json!({"name": "db", "protocol": "TCP", "port": 5432});
    let spec = json!({"gatewayClassName": "ironclad", "listeners": [listener]});
    api.put(
        GROUP,
        "gateways",
        json!({"metadata": {"namespace": "ns", "name": "db"}, "spec": spec}),
    );

    // The fake API server allocates no node ports, and so the Service is complete from the start.
    let uid = api.get(GROUP, "gateways", "ns", "db").unwrap()["metadata"]["uid"].clone();
    let owner = json!({"apiVersion": "v1", "kind": "Gateway", "name": "db", "uid": uid});
    let service = json!({
        "metadata": {"namespace": "ns", "name": "gateway-db", "ownerReferences": [owner]},
        "spec": {"ipFamilies": ["IPv4"], "ports": [{"port": 5432, "protocol": "TCP", "nodePort": node_port}]},
    });
    api.put("", "services", service);

    let config = ingress::Config { node_name: "n1".to_owned(), ..ingress::Config::default() };
    with_config(&api.clone(), config, move |_, _| {
        let is_ready = || {
            let slice = api.get("discovery.k8s.io", "endpointslices", "ns", "gateway-db-ipv4");
            let slice = slice.ok_or_else(|| anyhow::anyhow!("it does not exist"))?;
            Ok(slice["endpoints"][0]["conditions"]["ready"] == true)
        };
        assert!(!eventually_blocking(DEFAULT_TIMEOUT, "the slice is written", is_ready).unwrap());
    });
}
