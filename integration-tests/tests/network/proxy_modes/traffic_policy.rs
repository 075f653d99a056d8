//! Who may use a Service: traffic policies `Local` on a node that has no pod of it, and source ranges.

use std::sync::Arc;

use proxy::model::Place;
use serde_json::{Value, from_value, json};

use super::{BALANCER, CLIENT, CLUSTER, Mode, Model, NODE, Served, Space, ask};

pub(super) fn insiders(mode: Mode) {
    let (server, pod) = (Space::new([10, 244, 0, 5].into()), Space::new([10, 244, 0, 6].into()));
    let outsider = Space::new(CLIENT);
    server.serve();
    let service = json!({"metadata": {"name": "web"}, "spec": {
        "clusterIP": CLUSTER, "externalIPs": [BALANCER], "ports": [{"port": 80, "nodePort": 30080}],
        "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local",
    }});
    let _served = serve(mode, service, &server);
    pod.run(|| ask(BALANCER, 80)).unwrap();
    ask(NODE, 30080).unwrap();
    assert!(outsider.run(|| ask(NODE, 30080)).is_err());
    assert!(pod.run(|| ask(CLUSTER, 80)).is_err());
}

pub(super) fn source_ranges(mode: Mode) {
    let server = Space::new([10, 244, 0, 5].into());
    let (friend, stranger) = (Space::new(CLIENT), Space::new([192, 168, 77, 9].into()));
    server.serve();
    let service = json!({"metadata": {"name": "web"}, "spec": {
        "type": "LoadBalancer", "clusterIP": CLUSTER, "ports": [{"port": 80, "nodePort": 30080}],
        "loadBalancerSourceRanges": ["192.168.77.0/29"],
    }, "status": {"loadBalancer": {"ingress": [{"ip": BALANCER}]}}});
    let _served = serve(mode, service, &server);
    friend.run(|| ask(BALANCER, 80)).unwrap();
    assert!(stranger.run(|| ask(BALANCER, 80)).is_err());
    stranger.run(|| ask(NODE, 30080)).unwrap();
}

/// Serves a Service whose one pod is on another node.
fn serve(mode: Mode, service: Value, server: &Space) -> Served {
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
        "ports": [{"port": 8080}], "endpoints": [{"addresses": [server.address], "nodeName": "n2"}],
    });
    let (service, slice) =
        (Arc::new(from_value(service).unwrap()), Arc::new(from_value(slice).unwrap()));
    let mut served = Served::new(mode);
    served.set(Model::new(&[service], &[slice], Place { node: "n1", ..Place::default() }));
    served
}
