//! NetworkPolicies hold while the API server cannot decode one of the objects that they depend on.

use anyhow::ensure;
use proxy::ProxyMode;
use serde_json::json;
use testkit::fake_api::FakeApi;

use super::netns::Netns;
use super::node::{TestNode, wait_for_proxy};
use super::{CLUSTER_IP, config};

const GROUP: &str = "networking.k8s.io";
const POLICIES: &str = "networkpolicies";

fn wait_until_reachable(node: &TestNode, pod: &Netns) {
    wait_for_proxy("the pod is reachable", || {
        ensure!(node.client_reaches(pod.address, 8080));
        Ok(())
    });
}

/// The proxy starts without rules, as after a reboot.
pub(super) fn other_namespaces_keep_their_policies() {
    let api = FakeApi::new();
    api.put_undecodable("", "pods", "other", "damaged");
    api.put_undecodable("", "namespaces", "", "other");
    api.put_undecodable("", "services", "other", "damaged");
    api.put_undecodable("discovery.k8s.io", "endpointslices", "other", "damaged");
    api.put_undecodable(GROUP, POLICIES, "other", "damaged");

    let node = TestNode::start_on(api, config(ProxyMode::Nftables));
    assert!(node.client_reaches(CLUSTER_IP, 80));
    assert!(!node.client_reaches(node.isolated.address, 8080));

    node.api.remove(GROUP, POLICIES, "ns", "closed");
    wait_until_reachable(&node, &node.isolated);
}

/// The proxy is running, and must list again, as after a restart of the API server.
pub(super) fn policy_isolates_its_namespace_until_it_is_deleted() {
    let node = TestNode::start(config(ProxyMode::Nftables));
    wait_until_reachable(&node, &node.web);

    node.api.put_undecodable(GROUP, POLICIES, "ns", "damaged");
    node.api.expire();
    node.api.close_watches();
    wait_for_proxy("the namespace is isolated", || {
        ensure!(!node.client_reaches(node.web.address, 8080));
        Ok(())
    });

    node.api.remove(GROUP, POLICIES, "ns", "damaged");
    wait_until_reachable(&node, &node.web);
    assert!(!node.client_reaches(node.isolated.address, 8080));
}

pub(super) fn policy_that_the_proxy_cannot_parse_isolates_its_namespace() {
    let node = TestNode::start(config(ProxyMode::Nftables));
    wait_until_reachable(&node, &node.web);

    let metadata = json!({"namespace": "ns", "name": "damaged"});
    node.api.put(GROUP, POLICIES, json!({"metadata": metadata, "spec": {"policyTypes": 1}}));
    wait_for_proxy("the namespace is isolated", || {
        ensure!(!node.client_reaches(node.web.address, 8080));
        Ok(())
    });

    node.api.remove(GROUP, POLICIES, "ns", "damaged");
    wait_until_reachable(&node, &node.web);
}

pub(super) fn absent_pod_is_blocked_even_without_its_node() {
    let node = TestNode::start(config(ProxyMode::Nftables));
    wait_until_reachable(&node, &node.web);

    node.api.remove("", "nodes", "", "n1");
    node.api.remove("", "pods", "ns", "p5");
    wait_for_proxy("the pod is blocked", || {
        ensure!(!node.client_reaches(node.web.address, 8080));
        Ok(())
    });

    node.api.remove(GROUP, POLICIES, "ns", "closed");
    wait_until_reachable(&node, &node.isolated);

    node.api.remove("", "pods", "ns", "p7");
    wait_for_proxy("the client is blocked", || {
        ensure!(!node.client_reaches(node.isolated.address, 8080));
        Ok(())
    });
}
