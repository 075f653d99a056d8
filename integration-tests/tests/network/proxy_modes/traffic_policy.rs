//! `Local` traffic policies on a node without endpoints, and `loadBalancerSourceRanges`.

use std::sync::Arc;

use proxy::model::LocalNode;
use serde_json::{Value, from_value, json};

use super::{
    CLIENT, CLUSTER_IP, LOAD_BALANCER_IP, NODE, Netns, ProxyMode, ServiceModel, TestProxy, probe,
};

pub(super) fn local_traffic_policies(mode: ProxyMode) {
    let server = Netns::new([10, 244, 0, 5].into());
    let pod = Netns::new([10, 244, 0, 6].into());
    let external_client = Netns::new(CLIENT);
    server.serve();

    let service = json!({"metadata": {"name": "web"}, "spec": {
        "clusterIP": CLUSTER_IP, "externalIPs": [LOAD_BALANCER_IP], "ports": [{"port": 80, "nodePort": 30080}],
        "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local",
    }});

    let _served = serve(mode, service, &server);
    // `externalTrafficPolicy` does not apply to pods or the node, but it does to external clients.
    pod.run(|| probe(LOAD_BALANCER_IP, 80)).unwrap();
    probe(NODE, 30080).unwrap();
    assert!(external_client.run(|| probe(NODE, 30080)).is_err());
    // `internalTrafficPolicy` drops cluster IP traffic, because no endpoint is local.
    assert!(pod.run(|| probe(CLUSTER_IP, 80)).is_err());
}

pub(super) fn source_ranges(mode: ProxyMode) {
    let server = Netns::new([10, 244, 0, 5].into());
    let allowed_client = Netns::new(CLIENT);
    let blocked_client = Netns::new([192, 168, 77, 9].into());
    server.serve();

    let service = json!({"metadata": {"name": "web"}, "spec": {
        "type": "LoadBalancer", "clusterIP": CLUSTER_IP, "ports": [{"port": 80, "nodePort": 30080}],
        "loadBalancerSourceRanges": ["192.168.77.0/29"],
    }, "status": {"loadBalancer": {"ingress": [{"ip": LOAD_BALANCER_IP}]}}});

    let _served = serve(mode, service, &server);
    // Source ranges restrict the load balancer address but not the NodePort.
    allowed_client.run(|| probe(LOAD_BALANCER_IP, 80)).unwrap();
    assert!(blocked_client.run(|| probe(LOAD_BALANCER_IP, 80)).is_err());
    blocked_client.run(|| probe(NODE, 30080)).unwrap();
}

/// Programs a Service whose only endpoint is on another node.
fn serve(mode: ProxyMode, service: Value, server: &Netns) -> TestProxy {
    let slice = json!({
        "metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
        "ports": [{"port": 8080}], "endpoints": [{"addresses": [server.address], "nodeName": "n2"}],
    });

    let service = Arc::new(from_value(service).unwrap());
    let slice = Arc::new(from_value(slice).unwrap());
    let mut test_proxy = TestProxy::new(mode);

    test_proxy.set(ServiceModel::new(
        &[service],
        &[slice],
        LocalNode { node: "n1", ..LocalNode::default() },
    ));

    test_proxy
}
